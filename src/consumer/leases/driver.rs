//! The assignment task. It shares its threads only with other assignment tasks.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    Lease,
    mailbox::{CLOSE, NOTIFY, RENEW_NOW, RebalanceListener},
    renewer::Renewer,
};
use crate::{
    background::{ExitSignal, NextStep, Task},
    base::clock,
    error::Result,
    net::{PooledConnection, STOP},
};

/// The consumer's side of the assignment task.
pub(crate) struct AssignmentCallbacks {
    pub(crate) lanes: Arc<dyn RebalanceListener>,
    /// Receives the result of the first renewal.
    pub(crate) on_started: Option<Box<dyn FnOnce(Result<()>) + Send>>,
    /// Runs after the final release.
    pub(crate) on_released: Option<Box<dyn FnOnce() + Send>>,
}

/// Starts the task that renews the leases until the consumer stops.
pub(crate) fn spawn_renewer(
    lease: &Arc<Lease>,
    callbacks: AssignmentCallbacks,
) -> Result<ExitSignal> {
    let driver = Driver {
        renewer: Renewer::new(lease, &callbacks.lanes),
        callbacks,
        next_renewal: clock::now(),
        shutdown_deadline: None,
        release_deadline: None,
    };
    lease.tasks.spawn(lease, driver)
}

struct Driver {
    renewer: Renewer,
    callbacks: AssignmentCallbacks,
    next_renewal: Instant,
    shutdown_deadline: Option<Instant>,
    /// Set at shutdown: the time by which the remaining leases expire.
    release_deadline: Option<Instant>,
}

impl Task for Driver {
    fn step(&mut self) -> Option<NextStep> {
        if self.renewer.mailbox().is_aborted() {
            return None;
        }

        if self.release_deadline.is_none() && self.is_renewal_due() {
            // Clear first, so that later signals cause another step.
            self.renewer.mailbox().interrupt().clear(RENEW_NOW | NOTIFY);
            if self.is_shutdown_due() {
                self.shut_down();
            } else {
                self.renew();
            }
        }

        if let Some(deadline) = self.release_deadline {
            self.renewer.mailbox().interrupt().clear(NOTIFY);
            let has_unreleased = self.renewer.release_late();
            let is_waiting = has_unreleased && clock::now() < deadline;
            return is_waiting.then(|| NextStep::at(deadline, STOP | NOTIFY));
        }

        let sleep = self.renewer.before_sleep().max(Duration::from_millis(1));
        let due = self.next_renewal.min(clock::now() + sleep);
        Some(NextStep::at(due, STOP | NOTIFY | self.renewal_signals()))
    }

    fn connection(&mut self) -> &mut PooledConnection {
        self.renewer.connection()
    }
}

impl Driver {
    fn renewal_signals(&self) -> u32 {
        match self.shutdown_deadline {
            Some(_) => RENEW_NOW | NOTIFY,
            None => RENEW_NOW | CLOSE,
        }
    }

    /// Returns whether a renewal is scheduled, requested, or needed for a mailbox event.
    fn is_renewal_due(&mut self) -> bool {
        let mailbox = self.renewer.mailbox();
        let signals = mailbox.interrupt().bits();
        mailbox.interrupt().clear(signals & NOTIFY);
        signals & self.renewal_signals() != 0
            || signals & NOTIFY != 0 && mailbox.has_events()
            || self.renewer.poll()
            || clock::now() >= self.next_renewal
    }

    fn is_shutdown_due(&mut self) -> bool {
        if !self.renewer.mailbox().is_closing() {
            return false;
        }
        let timeout = self.renewer.lease().env.settings.shutdown_timeout;
        let deadline = *self.shutdown_deadline.get_or_insert(clock::now() + timeout);
        self.callbacks.lanes.all_done() || clock::now() >= deadline
    }

    fn renew(&mut self) {
        self.next_renewal = clock::now(); // A renewal that panics is repeated.
        let result = self.renewer.renew();
        let delay = match &result {
            Ok(delay) => *delay,
            Err(e) => self.renewer.on_failure(e),
        };
        if let Some(on_started) = self.callbacks.on_started.take() {
            on_started(result.map(drop));
        }

        let next = clock::now() + delay.min(self.renewer.lease().renew());
        self.next_renewal = self
            .shutdown_deadline
            .map_or(next, |deadline| deadline.min(next));
    }

    fn shut_down(&mut self) {
        // Set first, so that a shutdown that panics is not repeated.
        self.release_deadline = Some(clock::now() + self.renewer.lease().ttl());
        let on_released = self.callbacks.on_released.take();
        self.renewer.shut_down(|| {
            if let Some(on_released) = on_released {
                on_released();
            }
        });
    }
}
