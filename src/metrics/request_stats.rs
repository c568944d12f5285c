//! The counters of requesters.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use super::lane_stats::{DURATION_BOUNDS, Histogram, HistogramSnapshot};
use crate::error::{Error, ErrorKind};

/// Shared by all requesters of one topic in this process.
#[derive(Debug, Default)]
pub(crate) struct RequestCounts {
    /// Of every call, in ns.
    durations: Histogram,
    timeouts: AtomicU64,
    rejected: AtomicU64,
    failed: AtomicU64,
}

pub(crate) struct RequestSnapshot {
    pub(crate) durations: HistogramSnapshot,
    pub(crate) timeouts: u64,
    pub(crate) rejected: u64,
    pub(crate) failed: u64,
}

impl RequestCounts {
    /// Counts a call that has ended.
    pub(crate) fn record(&self, took: Duration, error: Option<&Error>) {
        self.durations
            .record_shared(&DURATION_BOUNDS, took.as_nanos() as u64);

        let counter = match error.map(Error::kind) {
            None => return,
            Some(ErrorKind::Timeout) => &self.timeouts,
            Some(ErrorKind::Rejected) => &self.rejected,
            Some(_) => &self.failed,
        };
        counter.fetch_add(1, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> RequestSnapshot {
        RequestSnapshot {
            durations: self.durations.snapshot(),
            timeouts: self.timeouts.load(Relaxed),
            rejected: self.rejected.load(Relaxed),
            failed: self.failed.load(Relaxed),
        }
    }
}
