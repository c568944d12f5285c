//! Applies cuts to a stream, and counts the deleted messages.

use std::time::Duration;

use super::plan::{Cut, Reason};
use crate::{
    config::Trim,
    error::Result,
    metrics::{PartitionTrims, TrimReason},
    net::{
        Connection,
        commands::{self, StreamInfo, TrimOptions, TrimStrategy},
        scripts::scripts,
    },
    wire::StreamId,
};

scripts! {
    TRIM_PROCESSED = "trim_processed", "allow-oom", [];
    TRIM_PACKED = "trim_packed", "allow-oom", [
        map, stream_id, "../../net/commands/prelude/packed", "../../net/commands/prelude/packed_trim"
    ];
}

pub(super) struct Trimmer<'a> {
    pub(super) stream: &'a [u8],
    pub(super) is_packed: bool,
    pub(super) trim: Trim,
    pub(super) counts: &'a PartitionTrims,
    /// The timeout of one request.
    pub(super) timeout: Duration,
    /// Called between steps; returns whether to continue.
    pub(super) should_continue: &'a mut dyn FnMut(u64) -> bool,
}

impl Trimmer<'_> {
    /// Returns the number of deleted messages. After an error, some may have been deleted.
    pub(super) fn apply(&mut self, c: &mut Connection, cut: Cut) -> Result<u64> {
        let (exact, counted_as) = match cut.reason {
            Reason::Ack => (true, TrimReason::Ack),
            Reason::Age => (self.trim != Trim::Approx, TrimReason::Age),
            Reason::AgeUpToPosition => (self.trim != Trim::Approx, TrimReason::MinId),
            Reason::Length | Reason::Memory => (self.trim == Trim::Exact, TrimReason::MinId),
            Reason::BeforeForced => (true, TrimReason::MinId),
            Reason::Headroom => (self.trim == Trim::Exact, TrimReason::MaxLen),
        };

        let Self {
            stream,
            is_packed,
            timeout,
            ..
        } = *self;
        let options = TrimOptions { exact, timeout };
        let proceed = &mut *self.should_continue;
        let deleted = if cut.keep == 0 && !is_packed {
            commands::trim(c, stream, TrimStrategy::MinId(cut.before), options, proceed)?
        } else {
            let surplus = Surplus {
                before: cut.before,
                keep: cut.keep,
                limit: u64::MAX,
            };
            trim_processed(c, stream, is_packed, surplus, options, proceed)?
        };

        self.counts.add(counted_as, deleted);
        Ok(deleted)
    }
}

/// The messages that [`trim_processed`] deletes.
#[derive(Clone, Copy)]
pub(crate) struct Surplus {
    /// The lowest ID to keep.
    pub(crate) before: StreamId,
    /// The minimum number of messages that remain.
    pub(crate) keep: u64,
    /// The maximum number of messages to delete. A packed stream only obeys 0.
    pub(crate) limit: u64,
}

/// Deletes the oldest messages, and returns their number. The timeout is for each round trip, and `should_continue` is
/// called between them.
pub(crate) fn trim_processed(
    c: &mut Connection,
    stream: &[u8],
    is_packed: bool,
    Surplus {
        before,
        keep,
        limit,
    }: Surplus,
    TrimOptions { exact, timeout }: TrimOptions,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    if before == StreamId::MIN || limit == 0 {
        return Ok(0);
    }
    if is_packed {
        return trim_packed(c, stream, before, keep, timeout, should_continue);
    }

    let mut within_node = "~";
    if exact {
        // `XTRIM` within a node that has deleted entries can corrupt it; see `commands::trim`.
        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        within_node = if info.deleted < info.first {
            "="
        } else {
            "xdel"
        };
    }

    let mut deleted = 0;
    loop {
        let left = limit.saturating_sub(deleted);
        let args = (before.to_string(), keep, left, within_node);
        let step: u64 = TRIM_PROCESSED.invoke(c, stream, args, timeout)?;
        deleted += step;
        if step == 0 || !should_continue(deleted) {
            return Ok(deleted);
        }
    }
}

/// Like [`commands::trim`]. Deletes the entries before `before`, but keeps at least `keep` messages. Returns the
/// number of deleted messages.
fn trim_packed(
    c: &mut Connection,
    key: &[u8],
    before: StreamId,
    keep: u64,
    timeout: Duration,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    let mut all = 0;
    loop {
        let done: u64 = TRIM_PACKED.invoke(c, key, (before.to_string(), keep), timeout)?;
        all += done;
        if done == 0 || !should_continue(all) {
            return Ok(all);
        }
    }
}
