//! Decides when a group's `entries-read` is the ordinal of its last delivered entry.
//!
//! The counter is too low after unread entries are trimmed, and a failover of Redis 7.0 leaves it stale. It is trusted
//! as follows:
//!
//! | Rule | Method | Used by |
//! |---|---|---|
//! | If it has advanced beyond the ordinal that a checkpoint stored | `ordinal_since` | Admin, health |
//! | If no entry was removed from the stream | `ordinal_in_complete` | Lag only, in admin and health |
//! | Only its increase, if no unread entry was trimmed meanwhile | `anchor` | Health, which has an earlier sample |
//! | If the group has read the whole stream | `stream` | Health |
//! | Always, as an estimate | `estimate_delivered`, `estimate_processed` | Retention |
//!
//! `consumer/queue/checkpoint.lua` applies the first rule on the server, and corrects the counter.

use crate::{
    net::commands::{GroupInfo, StreamInfo},
    wire::{Ordinal, StreamId},
};

/// The progress of a group according to `XINFO GROUPS`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupSample {
    /// `last-delivered-id`.
    pub(crate) delivered: StreamId,
    /// The number of delivered but unacknowledged entries.
    pub(crate) pending: u64,
    /// `entries-read`, which Redis cannot always provide.
    read: Option<u64>,
    /// Whether Redis reports a `lag` of 0.
    is_at_end: bool,
}

impl From<&GroupInfo> for GroupSample {
    fn from(group: &GroupInfo) -> Self {
        Self {
            delivered: group.delivered,
            pending: group.pending,
            read: group.read,
            is_at_end: group.lag == Some(0),
        }
    }
}

impl GroupSample {
    #[cfg(test)]
    pub(crate) fn new(delivered: StreamId, pending: u64, read: Option<u64>) -> Self {
        Self {
            delivered,
            pending,
            read,
            is_at_end: false,
        }
    }

    /// Returns the group's ordinal, given the one that a checkpoint has `stored`.
    pub(super) fn ordinal_since(&self, stored: Ordinal) -> Option<u64> {
        let has_advanced = |read: &u64| stored.id < self.delivered && *read > stored.entries;
        stored.at(self.delivered).or(self.read.filter(has_advanced))
    }

    /// Returns the group's ordinal, if the stream still has all its entries.
    pub(super) fn ordinal_in_complete(&self, stream: &StreamInfo) -> Option<u64> {
        self.read.filter(|_| stream.removed == 0)
    }

    /// Returns the unchecked number of delivered entries. A wrong number misstates the backlog. It cannot
    /// delete an unprocessed message, because IDs bound each deletion.
    pub(crate) fn estimate_delivered(&self) -> Option<u64> {
        self.read
    }

    /// Like [`estimate_delivered`](Self::estimate_delivered), without the pending entries.
    pub(crate) fn estimate_processed(&self) -> Option<u64> {
        Some(self.estimate_delivered()?.saturating_sub(self.pending))
    }

    /// Derives the state of a stream of `length` entries from a group that has read all of them. The oldest entry is
    /// unknown, and does not matter to such a group.
    pub(crate) fn stream(&self, length: u64) -> Option<StreamInfo> {
        // A start time can be after the end of the stream.
        let is_at_entry = self.is_at_end && !self.delivered.is_time_boundary();
        let added = self.read.filter(|_| is_at_entry)?;
        let newest = (length > 0).then_some(self.delivered);
        Some(StreamInfo {
            first: newest,
            newest,
            last: self.delivered,
            added,
            removed: added.checked_sub(length)?,
            ..StreamInfo::default()
        })
    }

    /// Computes the group's ordinal. A checkpoint has `stored` an ordinal before this sample was taken, and `last` is the
    /// result for the previous sample.
    pub(crate) fn anchor(
        &self,
        stream: &StreamInfo,
        stored: Option<Ordinal>,
        last: Option<LagAnchor>,
    ) -> Option<LagAnchor> {
        let id = self.delivered;
        let ordinal = match stream.first {
            Some(first) if id < first => stream.removed,
            // A checkpoint can correct `entries-read`, which invalidates the anchor of the previous sample.
            Some(_) if id < stream.newest.unwrap_or(stream.last) => stored
                .and_then(|stored| self.ordinal_since(stored))
                .or_else(|| self.mid_stream_ordinal(stream, last))?,
            _ => stream.added,
        };
        let read = self.read;
        Some(LagAnchor { id, ordinal, read })
    }

    /// Computes the ordinal of a group that is between the first and last entry.
    fn mid_stream_ordinal(&self, stream: &StreamInfo, last: Option<LagAnchor>) -> Option<u64> {
        if let Some(last) = last {
            if last.id == self.delivered {
                return Some(last.ordinal);
            }
            // The increase is valid only if no entry after the previous anchor was trimmed.
            let intact = stream.removed <= last.ordinal || stream.first <= Some(last.id);
            if last.id < self.delivered && intact {
                return Some(last.ordinal + self.read?.checked_sub(last.read?)?);
            }
        }

        self.ordinal_in_complete(stream)
    }
}

/// A stream ID for which the number of entries added up to it is known exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LagAnchor {
    id: StreamId,
    ordinal: u64,
    read: Option<u64>,
}

impl LagAnchor {
    /// Returns the number of entries after the anchor.
    pub(crate) fn unread(&self, stream: &StreamInfo) -> Option<u64> {
        stream.entries_after(self.id, Some(self.ordinal))
    }
}

#[cfg(test)]
mod tests;
