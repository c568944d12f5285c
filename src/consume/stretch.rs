//! Measures the duration and size of delivery runs.
//!
//! A run is one batch handler call, or consecutive message handler calls from one read. A failure
//! or a wait ends it. This needs two clock reads per run instead of per message.

use std::time::Instant;

use crate::{
    Persist, clock,
    monitor::{SIZES, TIMES},
};

use super::{deliver::Handler, lane::Lane, progress::Progress};

/// The delivery run being timed.
#[derive(Default)]
pub(super) struct Stretch {
    /// `None` if no run is in progress.
    since: Option<Instant>,
    /// The index of the run's first message.
    first: usize,
}

impl<P: Progress> Lane<P> {
    /// Starts a run at message `start`, unless one is in progress.
    #[inline]
    pub(super) fn stretches_from(&mut self, start: usize) {
        if self.stretch.since.is_none() {
            self.stretch = Stretch {
                since: Some(clock::now()),
                first: start,
            };
        }
    }

    /// Returns `true` if every handler call is timed separately.
    pub(super) fn stretches_no_further(&self) -> bool {
        // The commit round trip after each message must not count as handler time.
        matches!(self.handler, Handler::Batches(_)) || self.plan.persist == Persist::SyncMessage
    }

    /// Records the current run, which ends before message `end`.
    pub(super) fn stretch_ends(&mut self, end: usize) {
        let Some(since) = self.stretch.since.take() else {
            return;
        };
        let took = clock::now().duration_since(since).as_nanos() as u64;
        self.monitor.durations.record(&TIMES, took);
        let many = end.saturating_sub(self.stretch.first);
        self.monitor.sizes.record(&SIZES, many as u64);
    }
}
