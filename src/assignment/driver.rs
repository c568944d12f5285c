//! The loop of the assignment thread. It does no other work, so that nothing can delay a renewal.

use std::time::{Duration, Instant};

use super::{
    config::AssignmentConfig,
    mailbox::{CLOSE, Mailbox, NOTIFY, RENEW_NOW, RebalanceListener},
};
use crate::{
    error::{Error, Result},
    net::{STOP, supervise},
    runtime::clock,
};

/// The steps that differ between leased and static assignment.
pub(super) trait Strategy {
    /// Renews this instance's entries and starts or stops lanes. Returns the delay until the next
    /// renewal.
    fn renew(&mut self) -> Result<Duration>;
    /// Handles a failed renewal and returns the retry delay.
    fn on_failure(&mut self, e: &Error) -> Duration;
    /// Runs before each sleep between renewals, and returns its maximum duration.
    fn before_sleep(&mut self) -> Duration;
    /// Runs after each sleep. Returns `true` to renew early.
    fn poll(&mut self) -> bool;
    /// Releases the partitions when the consumer stops.
    fn shut_down(&mut self, on_released: impl FnOnce());
}

/// Runs a strategy until the consumer stops. `on_started` receives the result of the first renewal,
/// and `on_released` runs after the final release.
pub(super) fn run(
    mut strategy: impl Strategy,
    (config, mailbox): (&AssignmentConfig, &Mailbox),
    lanes: &dyn RebalanceListener,
    on_started: impl FnOnce(Result<()>),
    on_released: impl FnOnce(),
) {
    let (mut on_started, mut on_released) = (Some(on_started), Some(on_released));
    let (interrupt, mut shutdown_deadline) = (mailbox.interrupt(), None);
    supervise(format_args!("{config} thread=leases"), interrupt, || {
        loop {
            // Clear first, so that later signals interrupt the next wait.
            interrupt.clear(RENEW_NOW | NOTIFY);
            if mailbox.is_closing() {
                let deadline =
                    shutdown_deadline.get_or_insert(clock::now() + config.shutdown_timeout);
                if lanes.all_done() || clock::now() >= *deadline {
                    break;
                }
            }
            let result = strategy.renew();
            let delay = match &result {
                Ok(delay) => *delay,
                Err(e) => strategy.on_failure(e),
            };
            if let Some(on_started) = on_started.take() {
                on_started(result.map(drop));
            }
            let next_renewal = clock::now() + delay.min(config.renew);
            wait(&mut strategy, mailbox, next_renewal, shutdown_deadline);
            if mailbox.is_aborted() {
                return;
            }
        }
        // A shutdown that panicked is not repeated.
        if let Some(on_released) = on_released.take() {
            strategy.shut_down(on_released);
        }
    });
}

/// Waits until a renewal is due, requested, or needed for a mailbox event.
fn wait(
    strategy: &mut impl Strategy,
    mailbox: &Mailbox,
    next_renewal: Instant,
    shutdown_deadline: Option<Instant>,
) {
    let interrupt = mailbox.interrupt();
    let (until, ends_wait) = match shutdown_deadline {
        Some(deadline) => (next_renewal.min(deadline), STOP | RENEW_NOW | NOTIFY),
        None => (next_renewal, STOP | RENEW_NOW | CLOSE),
    };
    loop {
        let delay = strategy.before_sleep().min(clock::until(until));
        if clock::now() >= until {
            return;
        }
        if interrupt.sleep(delay.max(Duration::from_millis(1)), ends_wait | NOTIFY) {
            if interrupt.bits() & ends_wait != 0 {
                return;
            }
            interrupt.clear(NOTIFY);
            if mailbox.has_events() {
                return;
            }
        }
        if strategy.poll() {
            return;
        }
    }
}
