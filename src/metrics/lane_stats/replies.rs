//! The counters of a consumer with a reply handler.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Debug, Default)]
pub(crate) struct ReplyCounts {
    pub(crate) expired: AtomicU64,
    pub(crate) unsent: AtomicU64,
}

#[derive(Clone, Copy)]
pub(crate) struct ReplySnapshot {
    pub(crate) expired: u64,
    pub(crate) unsent: u64,
}

impl ReplyCounts {
    pub(crate) fn snapshot(&self) -> ReplySnapshot {
        ReplySnapshot {
            expired: self.expired.load(Relaxed),
            unsent: self.unsent.load(Relaxed),
        }
    }
}
