//! Flushes the buffered publishers of a client that stops, and reports their losses.
//!
//! A stopping lane drops its handler, which can close a buffered publisher. Each queue is therefore tracked until it is
//! closed, and the error of a drop is kept, so that the result of a stop does not depend on handles.

use std::{ptr, sync::Arc, time::Instant};

use super::{accounting::Totals, queue::SharedQueue, report::FlushReport};
use crate::{
    base::{clock, lock::Mutex},
    error::{Error, Result},
};

/// Tracks each queue until it is closed, because another thread can drop its last handle during the stop.
#[derive(Default)]
pub(crate) struct BufferedShutdown(Mutex<State>);

#[derive(Default)]
struct State {
    open: Vec<OpenQueue>,
    has_begun: bool,
    /// The error of the first publisher that was dropped without storing its messages.
    abandoned: Option<Error>,
}

#[derive(Clone)]
struct OpenQueue {
    shared: Arc<SharedQueue>,
    /// The totals when the stop began.
    baseline: Totals,
}

impl OpenQueue {
    fn totals(&self) -> Totals {
        self.shared.accounting.lock().snapshot(0).totals
    }

    /// Flushes until `shutdown_timeout` has passed since `start`.
    fn flush(&self, start: Instant) -> Result<()> {
        let timeout = self.shared.settings.shutdown_timeout;
        let result = self.shared.flush(timeout.saturating_sub(start.elapsed()));
        self.shared.note_stop_flush(&result);

        let new = result.totals - self.baseline;
        let report = FlushReport::new(&self.shared, result, new);
        report
            .into_result()
            .map_err(|e| self.shared.context.add_context(e))
    }
}

impl BufferedShutdown {
    pub(super) fn add(&self, shared: &Arc<SharedQueue>) {
        self.0.lock().open.push(OpenQueue {
            shared: Arc::clone(shared),
            baseline: Totals::default(),
        });
    }

    /// Removes a closed queue. If `abandoned` is set, every later flush fails.
    pub(super) fn remove(&self, shared: &SharedQueue, abandoned: Option<Error>) {
        let mut state = self.0.lock();
        state
            .open
            .retain(|queue| !ptr::eq(Arc::as_ptr(&queue.shared), shared));
        if state.abandoned.is_none() {
            state.abandoned = abandoned;
        }
    }

    /// Returns a queue's totals when the stop began, or its current totals before that. Returns `None` if it is closed.
    pub(super) fn baseline(&self, shared: &Arc<SharedQueue>) -> Option<Totals> {
        let state = self.0.lock();
        let queue = state
            .open
            .iter()
            .find(|queue| Arc::ptr_eq(&queue.shared, shared))?;
        Some(if state.has_begun {
            queue.baseline
        } else {
            queue.totals()
        })
    }

    /// Starts counting losses. Only the first call has an effect.
    pub(crate) fn begin(&self) {
        let mut state = self.0.lock();
        if state.has_begun {
            return;
        }

        state.has_begun = true;
        for queue in &mut state.open {
            queue.baseline = queue.totals();
        }
    }

    /// Flushes all queues. Blocks for up to their longest `shutdown_timeout`.
    pub(crate) fn flush(&self) -> Result<()> {
        let open = self.0.lock().open.clone();
        let start = clock::now();
        // A failure must not skip the other publishers.
        let results: Vec<_> = open.iter().map(|queue| queue.flush(start)).collect();

        match self.0.lock().abandoned.clone() {
            Some(e) => Err(e),
            None => results.into_iter().collect(),
        }
    }
}
