//! The assignment task. It shares its threads only with other assignment tasks.
//!
//! Renewal is separate from reads and commits, so that a slow handler or a large reply cannot delay it. A stuck
//! handler therefore keeps its partition, unless `release_stalled` is set, or the partition is being handed over and
//! the call has exceeded `handler_timeout`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{Lease, mailbox::RebalanceListener, renewer::Renewer};
use crate::{
    background::{ExitSignal, NextStep, Task},
    base::clock,
    client::STOP_RETRY_DELAY,
    error::{Error, ErrorKind, Result},
    net::{
        PooledConnection, STOP,
        signals::{CLOSING, NOTIFY, RENEW_NOW},
    },
};

/// The consumer's side of the assignment task.
pub(crate) struct AssignmentCallbacks {
    pub(crate) lanes: Arc<dyn RebalanceListener>,
    /// Receives the result of the first renewal.
    pub(crate) on_started: Option<Box<dyn FnOnce(Result<()>) + Send>>,
}

/// Starts the task that renews the leases until the consumer stops.
pub(crate) fn spawn_renewer(
    lease: &Arc<Lease>,
    callbacks: AssignmentCallbacks,
) -> Result<ExitSignal> {
    let mut renewer = Renewer::new(lease, &callbacks.lanes);
    renewer.subscribe();

    let driver = Driver {
        renewer,
        callbacks,
        next_renewal: clock::now(),
        error: None,
        stage: Stage::Running,
    };
    lease.tasks.spawn(lease, driver)
}

struct Driver {
    renewer: Renewer,
    callbacks: AssignmentCallbacks,
    next_renewal: Instant,
    /// Set if the last renewal or release has failed, unless an abort has interrupted it.
    error: Option<Error>,
    stage: Stage,
}

#[derive(Clone, Copy)]
enum Stage {
    Running,
    /// Releases each finished partition, and renews the others.
    Stopping,
}

impl Task for Driver {
    fn step(&mut self) -> Option<NextStep> {
        let mailbox = self.renewer.mailbox();
        if mailbox.is_aborted() {
            if mailbox.is_closing() {
                let reason = "no reply within shutdown_timeout";
                let timeout = Error::new(ErrorKind::Timeout, "release leases", reason);
                let error = self.error.take().unwrap_or(timeout);
                self.renewer.shut_down(Some(&error));
            }
            return None;
        }

        match self.stage {
            Stage::Running if mailbox.is_closing() => self.begin_stop(),
            Stage::Running => Some(self.run()),
            Stage::Stopping => self.stop(),
        }
    }

    fn connection(&mut self) -> &mut PooledConnection {
        self.renewer.connection()
    }
}

impl Driver {
    fn run(&mut self) -> NextStep {
        let mailbox = self.renewer.mailbox();
        let notified = mailbox.interrupt().bits() & NOTIFY;
        mailbox.interrupt().clear(notified);

        if notified != 0 && mailbox.has_events() || self.is_renewal_due() {
            self.renew();
        }
        NextStep::at(self.next_wakeup(), STOP | NOTIFY | RENEW_NOW | CLOSING)
    }

    fn next_wakeup(&mut self) -> Instant {
        let sleep = self.renewer.before_sleep().max(Duration::from_millis(1));
        self.next_renewal.min(clock::now() + sleep)
    }

    /// Returns whether a renewal is scheduled, requested, or needed for a change that the poll finds.
    fn is_renewal_due(&mut self) -> bool {
        self.renewer.mailbox().interrupt().bits() & RENEW_NOW != 0
            || self.renewer.poll()
            || clock::now() >= self.next_renewal
    }

    fn renew(&mut self) {
        // Clear first, so that later signals cause another step.
        self.renewer.mailbox().interrupt().clear(RENEW_NOW | NOTIFY);
        self.next_renewal = clock::now(); // A renewal that panics is repeated.

        let result = self.renewer.renew();
        self.record(&result);
        let delay = match &result {
            Ok(delay) => *delay,
            Err(e) => self.retry_delay(e),
        };
        if let Some(on_started) = self.callbacks.on_started.take() {
            on_started(result.map(drop));
        }

        self.next_renewal = clock::now() + delay.min(self.renewer.lease().renew());
    }

    /// Reports a failed request, and returns the delay until the renewal that repeats it.
    fn retry_delay(&mut self, e: &Error) -> Duration {
        let delay = self.renewer.on_failure(e);
        let now = clock::now();
        let deadline = self.renewer.lease().env.stop_deadline_at(now);
        match self.stage {
            Stage::Stopping if e.is_retryable() && now < deadline => STOP_RETRY_DELAY,
            _ => delay,
        }
    }

    fn begin_stop(&mut self) -> Option<NextStep> {
        self.stage = Stage::Stopping;

        // The plan must not return a released partition to this member. Members without partitions normally leave at
        // once, so they avoid the survey that this renewal causes.
        if !self.renewer.mailbox().ownership().owned.is_empty() {
            self.next_renewal = clock::now();
        }
        self.stop()
    }

    fn stop(&mut self) -> Option<NextStep> {
        // Clear first, so that a partition which finishes during this step causes another one.
        self.renewer.mailbox().interrupt().clear(NOTIFY);

        // The deadline ends the commits, but cannot end a call. Its lease is renewed until it returns, and if the
        // process exits first, the other members take over as after any crash.
        let now = clock::now();
        let deadline = self.renewer.lease().env.stop_deadline_at(now);
        let is_overdue = now >= deadline;
        let lanes = &self.callbacks.lanes;
        let unfinished = if is_overdue {
            lanes.running()
        } else {
            lanes.unfinished()
        };
        if lanes.all_done() || is_overdue && unfinished.is_empty() {
            return self.leave(deadline);
        }

        if self.is_renewal_due() {
            self.renew();
            return Some(NextStep::at(clock::now(), 0)); // All partitions may have finished meanwhile.
        }

        // After a failure, releases wait for the next renewal. Otherwise each notification would bypass the retry delay.
        if self.error.is_none() {
            let result = self.renewer.release_finished(&unfinished);
            self.record(&result);
            if let Err(e) = result {
                self.next_renewal = clock::now() + self.retry_delay(&e);
            }
        }

        let mut next = self.next_wakeup();
        if !is_overdue {
            next = next.min(deadline);
        }
        Some(NextStep::at(next, STOP | NOTIFY | RENEW_NOW))
    }

    fn leave(&mut self, deadline: Instant) -> Option<NextStep> {
        let result = self.renewer.leave();
        self.record(&result);

        let retry_at = clock::now() + STOP_RETRY_DELAY;
        if let Err(e) = result {
            let is_retried = e.is_retryable() && retry_at < deadline;
            // The next step handles an abort.
            if is_retried || self.renewer.mailbox().is_aborted() {
                return Some(NextStep::at(retry_at, STOP));
            }
        }

        self.renewer.shut_down(self.error.as_ref());
        None
    }

    fn record<T>(&mut self, result: &Result<T>) {
        if result.is_ok() || !self.renewer.mailbox().is_aborted() {
            self.error = result.as_ref().err().cloned();
        }
    }
}
