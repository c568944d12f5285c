//! The counters of a consumer with a reply handler.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::metrics::answer_rate::{AnswerRate, RequestTotals};

#[derive(Debug, Default)]
pub(crate) struct ReplyCounts {
    /// Replies and rejections that were stored before their deadline.
    pub(crate) answered: AtomicU64,
    /// Failures that were stored before their deadline.
    pub(crate) failed: AtomicU64,
    /// Requests that were answered, or have failed, after it.
    pub(crate) late: AtomicU64,
    pub(crate) expired: AtomicU64,
    /// Skipped requests that do not count towards health, because lag shows a consumer that is so far behind.
    pub(crate) long_expired: AtomicU64,
    pub(crate) unsent: AtomicU64,
    /// Failed requests that have no dead letter.
    pub(crate) dropped: AtomicU64,
    rate: AnswerRate,
}

#[derive(Clone, Copy)]
pub(crate) struct ReplySnapshot {
    pub(crate) answered: u64,
    pub(crate) late: u64,
    pub(crate) expired: u64,
    pub(crate) unsent: u64,
    pub(crate) dropped: u64,
}

impl ReplyCounts {
    /// Returns the recent requests if most have timed out or failed. Call every second.
    pub(crate) fn check_answers(&self) -> Option<RequestTotals> {
        let unanswered = [&self.failed, &self.late, &self.expired, &self.unsent];
        self.rate.check(|| RequestTotals {
            answered: self.answered.load(Relaxed),
            unanswered: unanswered.iter().map(|n| n.load(Relaxed)).sum(),
        })
    }

    pub(crate) fn snapshot(&self) -> ReplySnapshot {
        ReplySnapshot {
            answered: self.answered.load(Relaxed),
            late: self.late.load(Relaxed),
            expired: self.expired.load(Relaxed) + self.long_expired.load(Relaxed),
            unsent: self.unsent.load(Relaxed),
            dropped: self.dropped.load(Relaxed),
        }
    }
}
