//! The read settings of a lane.

use std::time::{Duration, Instant};

use crate::message::Filter;

/// A partial reply must complete within this multiple of `slack`. Otherwise the rest is requested
/// again.
const PARTIAL_REPLY_SLACKS: u32 = 10;

/// Immutable read settings of a lane.
#[derive(Clone, Debug)]
pub(crate) struct ReadConfig {
    pub(crate) batch_size: u32,
    pub(crate) batch_bytes: usize,
    /// The `BLOCK` timeout; `None` to poll.
    pub(crate) block: Option<Duration>,
    /// How long to wait for a reply beyond the `BLOCK` timeout.
    pub(crate) slack: Duration,
    /// How long to poll the socket before sleeping in a read.
    pub(crate) spin: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) max_entry_bytes: usize,
    pub(crate) filter: Filter,
    /// The group member for `XREADGROUP`; `None` to use `XREAD`.
    pub(crate) group: Option<GroupIdentity>,
}

/// A member of a consumer group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GroupIdentity {
    pub(crate) group: Box<str>,
    pub(crate) name: Box<str>,
}

impl ReadConfig {
    /// Returns the normal arena size: the target reply size plus headroom for the last entry.
    pub(crate) fn arena_bytes(&self) -> usize {
        self.batch_bytes + self.batch_bytes / 4
    }

    pub(crate) fn reply_timeout(&self) -> Duration {
        self.block.unwrap_or_default() + self.slack
    }

    /// Returns `true` if a reply that started arriving at `began` is overdue.
    pub(super) fn is_late(&self, began: Option<Instant>) -> bool {
        began.is_some_and(|since| since.elapsed() > self.slack * PARTIAL_REPLY_SLACKS)
    }

    /// Replies larger than this are truncated after their last complete entry.
    pub(super) fn max_reply_bytes(&self) -> usize {
        (4 * self.batch_bytes).max(1024 * 1024)
    }
}
