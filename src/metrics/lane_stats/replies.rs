//! The counters of a consumer with a reply handler.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(crate) struct ReplyCounts {
    /// Replies, rejections and failures that were stored before their deadline.
    pub(crate) answered: AtomicU64,
    /// Those that were stored after it.
    pub(crate) late: AtomicU64,
    pub(crate) expired: AtomicU64,
    pub(crate) unsent: AtomicU64,
    /// Failed requests that have no dead letter.
    pub(crate) dropped: AtomicU64,
}

#[derive(Clone, Copy)]
pub(crate) struct ReplySnapshot {
    pub(crate) expired: u64,
    pub(crate) unsent: u64,
    pub(crate) dropped: u64,
}

impl ReplyCounts {
    pub(crate) fn snapshot(&self) -> ReplySnapshot {
        ReplySnapshot {
            expired: self.expired.load(Relaxed),
            unsent: self.unsent.load(Relaxed),
            dropped: self.dropped.load(Relaxed),
        }
    }
}
