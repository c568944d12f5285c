//! The counters of requesters.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::{
    answer_rate::{AnswerRate, RequestTotals},
    lane_stats::{DURATION_BOUNDS, Histogram, HistogramSnapshot},
};
use crate::error::{Error, ErrorKind, Outcome};

/// Shared by all requesters of one topic in this process.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    /// Of every call, in ns.
    durations: Histogram,
    timeouts: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
    /// The calls of transactional requesters without a final answer. They are also in one of the counters above.
    unknown: AtomicU64,
    /// Calls that have returned a reply.
    replied: AtomicU64,
    /// The `failed` calls whose handler has failed. Health reports the others as failed publishes.
    handler_failures: AtomicU64,
    rate: AnswerRate,
}

pub(crate) struct RequestSnapshot {
    pub(crate) durations: HistogramSnapshot,
    pub(crate) timeouts: u64,
    pub(crate) rejected: u64,
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
}

impl RequestCounts {
    /// Counts a call that has ended.
    pub(crate) fn record(&self, took: Duration, error: Option<&Error>, is_transactional: bool) {
        self.durations
            .record_shared(&DURATION_BOUNDS, took.as_nanos() as u64);

        let kind = error.map(Error::kind);
        let counter = match kind {
            None => &self.replied,
            Some(ErrorKind::Timeout) => &self.timeouts,
            Some(ErrorKind::Rejected) => &self.rejected,
            Some(_) => &self.failed,
        };
        counter.fetch_add(1, Relaxed);

        if is_transactional && error.is_some_and(|e| e.outcome() == Outcome::Unknown) {
            self.unknown.fetch_add(1, Relaxed);
        }
        if kind == Some(ErrorKind::Handler) {
            self.handler_failures.fetch_add(1, Relaxed);
        }
        // A client without consumers has no sampler that would record the time.
        if matches!(kind, Some(ErrorKind::Timeout | ErrorKind::Handler)) {
            self.check_answers();
        }
    }

    /// Returns the recent requests if most have timed out or failed.
    pub(crate) fn check_answers(&self) -> Option<RequestTotals> {
        self.rate.check(|| RequestTotals {
            answered: self.replied.load(Relaxed) + self.rejected.load(Relaxed),
            unanswered: self.timeouts.load(Relaxed) + self.handler_failures.load(Relaxed),
        })
    }

    pub(crate) fn snapshot(&self) -> RequestSnapshot {
        RequestSnapshot {
            durations: self.durations.snapshot(),
            timeouts: self.timeouts.load(Relaxed),
            rejected: self.rejected.load(Relaxed),
            failed: self.failed.load(Relaxed),
            unknown: self.unknown.load(Relaxed),
        }
    }
}
