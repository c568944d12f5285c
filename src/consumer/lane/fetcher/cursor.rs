//! The last ID that a lane has read, together with its ordinal.

use crate::{consumer::partition::ReadPosition, message::Prefix, wire::StreamId};

/// The end of the last read. The ordinals of that read's entries follow from it.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Cursor {
    id: StreamId,
    /// The ordinal before the last read, if it is known. That of a queue never is.
    base: Option<u64>,
    /// The number of entries in the last read.
    entries: u32,
}

impl Cursor {
    pub(crate) fn id(&self) -> StreamId {
        self.id
    }

    pub(crate) fn position(&self) -> ReadPosition {
        ReadPosition {
            id: self.id,
            ordinal: self.ordinal(self.entries),
        }
    }

    /// Returns the ordinal before the last read.
    pub(crate) fn base(&self) -> Option<u64> {
        self.base
    }

    /// Returns the ordinal of the `nth` entry of the last read.
    #[inline]
    pub(crate) fn ordinal(&self, nth: u32) -> Option<u64> {
        self.base.map(|base| base + u64::from(nth))
    }

    /// Corrects the ordinal before the last read.
    pub(crate) fn set_base(&mut self, base: u64) {
        self.base = Some(base);
    }

    /// Moves without a read. The ID must not change while a read is outstanding.
    pub(crate) fn move_to(&mut self, to: ReadPosition) {
        *self = Self {
            id: to.id,
            base: to.ordinal,
            entries: 0,
        };
    }

    /// Moves past a read of `entries`, which ends at `last`.
    pub(super) fn advance(&mut self, last: StreamId, entries: u32) {
        self.move_to(self.position());
        self.id = last;
        self.entries = entries;
    }

    /// Moves back within the last read, so that the entries after `kept` are read again.
    pub(crate) fn shorten(&mut self, kept: Prefix) {
        if let Some(last) = kept.last {
            self.id = last;
            self.entries = kept.entries;
        }
    }
}
