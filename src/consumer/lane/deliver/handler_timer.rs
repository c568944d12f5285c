//! Measures the duration and size of delivery runs.
//!
//! A run is one batch handler call, or consecutive message handler calls from one read. A failure
//! or a wait ends it. This needs two clock reads per run instead of per message.

use std::time::Instant;

use crate::{
    base::clock,
    metrics::{DURATION_BOUNDS, LaneStats, SIZE_BOUNDS},
};

/// The delivery run being timed.
#[derive(Default)]
pub(crate) struct HandlerTimer {
    /// `None` if no run is in progress.
    since: Option<Instant>,
    /// The index of the run's first message.
    first: usize,
}

impl HandlerTimer {
    /// Starts a run at message `start`. Returns `false` if one is already in progress.
    #[inline]
    pub(crate) fn start(&mut self, start: usize) -> bool {
        if self.since.is_some() {
            return false;
        }

        self.since = Some(clock::now());
        self.first = start;
        true
    }

    /// Records the current run, which ends before message `end`.
    pub(crate) fn stop(&mut self, stats: &LaneStats, end: usize) {
        let Some(since) = self.since.take() else {
            return;
        };
        let took = clock::now().duration_since(since).as_nanos() as u64;
        stats.durations.record(&DURATION_BOUNDS, took);
        let count = end.saturating_sub(self.first);
        stats.sizes.record(&SIZE_BOUNDS, count as u64);
    }
}
