//! The task that commits the positions of an ordered consumer.

use std::{sync::Arc, time::Instant};

use super::Supervisor;
use crate::{
    background::{ExitGuard, NextStep, Task},
    base::{clock, log},
    client::STOP_RETRY_DELAY,
    consumer::{leases::RebalanceListener, positions::Flusher},
    net::{
        PooledConnection,
        signals::{CLOSING, LANE_EXITED},
    },
};

/// Runs the flusher, including the final commit.
pub(super) struct FlushTask {
    pub(super) supervisor: Arc<Supervisor>,
    pub(super) flusher: Flusher,
    pub(super) exit_guard: Option<ExitGuard>,
}

impl FlushTask {
    /// Commits during a stop. Returns when to do so again, unless a lane exits earlier.
    fn flush(&mut self, deadline: Instant) -> Instant {
        let supervisor = &self.supervisor;
        // Read before the flush. A lane that exits during it can have progress that the flush has not tried to commit.
        let running = supervisor.running();
        let uncommitted = self.flusher.flush_all();

        let error = supervisor.state.env.counters.commit_error();
        let is_refused = error.is_some_and(|e| !e.is_retryable());
        if uncommitted.is_empty() || !is_refused {
            // Also commits the progress of a lane whose last call hangs.
            return deadline.min(clock::now() + STOP_RETRY_DELAY);
        }

        for partition in uncommitted.into_iter().filter(|p| !running.contains(p)) {
            supervisor.abandon_commit(partition);
            supervisor.discard_uncommitted(partition);
        }
        deadline
    }

    fn finish(&mut self) {
        let supervisor = &self.supervisor;
        let mut uncommitted = supervisor.pending_commits();
        uncommitted.extend(&*supervisor.state.env.counters.uncommitted.lock());
        if !uncommitted.is_empty() {
            log::warn!(
                "stopped without committing all positions, some messages will be \
                 redelivered (event=final_commit_failed {supervisor} partitions={:?})",
                Vec::from_iter(uncommitted)
            );
        }
        drop(self.exit_guard.take());
    }
}

impl Task for FlushTask {
    fn step(&mut self) -> Option<NextStep> {
        if !self.supervisor.is_closing() {
            return Some(self.flusher.step(CLOSING));
        }

        let now = clock::now();
        let deadline = self.supervisor.state.env.stop_deadline_at(now);
        self.supervisor.flush_interrupt.clear(LANE_EXITED);
        if now < deadline {
            let next_flush = self.flush(deadline);
            // The assignment task can now release the partitions that this flush has finished.
            self.supervisor.state.lease.mailbox().notify();
            if !self.supervisor.all_done() {
                return Some(NextStep::at(next_flush, LANE_EXITED));
            }
        }

        self.finish();
        None
    }

    fn connection(&mut self) -> &mut PooledConnection {
        self.flusher.connection()
    }
}
