//! Measures the duration and size of delivery runs.
//!
//! A run is one batch handler call, or consecutive message handler calls from one read. A failure
//! or a wait ends it. This needs two clock reads per run instead of per message.

use std::time::Instant;

use super::{dispatcher::Handler, run_loop::Lane, tracker::Tracker};
use crate::{
    config::Persist,
    metrics::{DURATION_BOUNDS, SIZE_BOUNDS},
    runtime::clock,
};

/// The delivery run being timed.
#[derive(Default)]
pub(crate) struct HandlerTimer {
    /// `None` if no run is in progress.
    since: Option<Instant>,
    /// The index of the run's first message.
    first: usize,
}

impl<P: Tracker> Lane<P> {
    /// Starts a run at message `start`, unless one is in progress.
    #[inline]
    pub(crate) fn start_timer(&mut self, start: usize) {
        if self.timer.since.is_none() {
            self.timer = HandlerTimer {
                since: Some(clock::now()),
                first: start,
            };
        }
    }

    /// Returns `true` if every handler call is timed separately.
    pub(crate) fn times_each_call(&self) -> bool {
        // The commit round trip after each message must not count as handler time.
        matches!(self.handler, Handler::Batches(_)) || self.config.persist == Persist::SyncMessage
    }

    /// Records the current run, which ends before message `end`.
    pub(crate) fn stop_timer(&mut self, end: usize) {
        let Some(since) = self.timer.since.take() else {
            return;
        };
        let took = clock::now().duration_since(since).as_nanos() as u64;
        self.stats.durations.record(&DURATION_BOUNDS, took);
        let count = end.saturating_sub(self.timer.first);
        self.stats.sizes.record(&SIZE_BOUNDS, count as u64);
    }
}
