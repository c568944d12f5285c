//! Slows a lane down while one message after another fails, because the cause is then probably an outage.
//!
//! Only the first attempt of a message counts and waits. Its retries have their own backoff. Replays are exempt,
//! because a failure only returns them to the dead letters, and their waits would hold up all other messages.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    base::{clock, exponential},
    handler::NextAction,
    metrics::{Cause, Fault},
};

/// The number of consecutive failures from which each further message waits.
pub(crate) const MIN_FAILURES: u32 = 10;
const MAX_DELAY: Duration = Duration::from_secs(10);

/// The messages that have failed since the last success. A lane shares it with its workers.
#[derive(Debug)]
pub(crate) struct FailureRun {
    /// Zero disables the waits.
    first_delay: Duration,
    /// Only changed under the lock.
    length: AtomicU32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    failed_at: Option<Instant>,
    /// When the last wait ended.
    started_at: Option<Instant>,
    has_failed_batch: bool,
}

impl FailureRun {
    pub(crate) fn new(first_delay: Duration) -> Self {
        Self {
            first_delay,
            length: AtomicU32::new(0),
            state: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.length.load(Relaxed) == 0
    }

    /// Records a failure of `messages` messages after `retries` in-place retries, if it uses an attempt.
    /// Returns `true` if it starts the waits.
    pub(crate) fn record(&self, next: NextAction, retries: u32, messages: usize) -> bool {
        let mut state = self.state.lock();
        match next {
            NextAction::RetryWithBackoff => {} // The retry must have the same messages.
            NextAction::DeadLetter(_) | NextAction::ScheduleRetry(_, None) => {
                state.has_failed_batch |= messages > 1;
            }
            _ => return false,
        }
        state.failed_at = Some(clock::now());
        if retries > 0 {
            return false;
        }

        let length = self.length.fetch_add(1, Relaxed) + 1;
        length == MIN_FAILURES && self.is_slowed()
    }

    /// Records a success.
    #[inline]
    pub(crate) fn end(&self) {
        if !self.is_empty() {
            let mut state = self.state.lock();
            *state = State::default();
            self.length.store(0, Relaxed);
        }
    }

    /// Returns `true` if one call has failed several messages. Until a success, each call then has one message.
    pub(crate) fn has_failed_batch(&self) -> bool {
        self.state.lock().has_failed_batch
    }

    pub(crate) fn is_slowed(&self) -> bool {
        self.length.load(Relaxed) >= MIN_FAILURES && !self.first_delay.is_zero()
    }

    /// Allows the next call, or returns the time at which to try again. If other calls are running, whose results are
    /// unknown, the delay also counts from the last start.
    pub(crate) fn try_start(&self, has_other_calls: bool) -> Result<(), Instant> {
        if !self.is_slowed() {
            return Ok(());
        }

        let mut state = self.state.lock();
        let now = clock::now();
        let nth = (self.length.load(Relaxed) + 1).saturating_sub(MIN_FAILURES);
        let since = state
            .failed_at
            .max(state.started_at.filter(|_| has_other_calls));
        match since.map(|at| at + exponential(nth, self.first_delay, MAX_DELAY, 0)) {
            Some(due) if due > now => return Err(due),
            _ => state.started_at = Some(now),
        }
        Ok(())
    }

    /// Describes the run if it slows the lane down, unless the lane has had no failure for a minute.
    pub(crate) fn fault(&self) -> Option<Fault> {
        let is_recent = self.state.lock().failed_at?.elapsed() < Duration::from_mins(1);
        let length = self.length.load(Relaxed);
        let reason = format_args!("slowed down, because {length} messages have failed in a row");
        (is_recent && self.is_slowed()).then(|| Fault::new(Cause::Failing, None, reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ConsumerSettings;

    #[test]
    fn default_delays_limit_the_failures_of_an_outage() {
        for (seconds, expected) in [(10, 16), (3600, 375)] {
            let run = FailureRun::new(ConsumerSettings::default().slow_down);
            let mut elapsed = Duration::ZERO;
            let mut failures = 0;
            while elapsed < Duration::from_secs(seconds) {
                failures += 1;
                run.record(NextAction::DeadLetter(1), 0, 1);
                // In the future, so that the wait cannot have ended.
                let failed_at = clock::after(Duration::from_hours(1));
                run.state.lock().failed_at = Some(failed_at);
                let due = run.try_start(false).err();
                assert_eq!(due.is_some(), failures >= 10);
                elapsed += due.map_or(Duration::ZERO, |due| due - failed_at);
            }
            assert_eq!(failures, expected);

            run.end();
            assert!(run.try_start(true).is_ok() && run.fault().is_none());
        }
    }
}
