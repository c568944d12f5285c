//! Detects that many of a lane's handler calls fail. This is only reported, and changes no delivery.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    base::{clock, lock::Mutex},
    health::EVENT_WINDOW,
    metrics::{LaneCounter, LaneStats},
};

/// A lane is failing if it has handled at most `MAX_SUCCESSES` messages since the oldest of its last `FAILURES`
/// failures.
const FAILURES: usize = 10;
const MAX_SUCCESSES: u64 = 40;

/// A lane is no longer failing this long after its last failure. If nothing succeeds either, `EVENT_WINDOW` applies,
/// because the calls of a quiet topic, or those of deferred messages, can be minutes apart.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The last failures of a lane and its workers.
#[derive(Debug)]
pub(crate) struct FailureRate {
    stats: Arc<LaneStats>,
    failures: Mutex<Failures>,
}

#[derive(Default, Debug)]
struct Failures {
    /// Oldest first.
    recent: VecDeque<RecordedFailure>,
    /// The number of failures since `handled_by_consumer` has changed.
    consecutive: usize,
    handled_by_consumer: u64,
    /// Whether `handled_by_consumer` changed when it was last recorded.
    has_progress: bool,
}

#[derive(Clone, Copy, Debug)]
struct RecordedFailure {
    at: Instant,
    /// The number of messages that the lane had handled.
    handled: u64,
}

impl FailureRate {
    pub(crate) fn new(stats: Arc<LaneStats>) -> Self {
        Self {
            stats,
            failures: Mutex::default(),
        }
    }

    /// Records that a call has failed this many messages.
    pub(crate) fn record(&self, messages: usize) {
        let failure = RecordedFailure {
            at: clock::now(),
            handled: self.stats.get(LaneCounter::Handled),
        };
        let mut failures = self.failures.lock();
        failures.consecutive = failures.consecutive.saturating_add(messages);
        for _ in 0..messages.min(FAILURES) {
            if failures.recent.len() == FAILURES {
                failures.recent.pop_front();
            }
            failures.recent.push_back(failure);
        }
    }

    /// Records how many messages all lanes of the consumer have handled. In a queue, a retry succeeds in another lane.
    pub(crate) fn record_progress(&self, handled_by_consumer: u64) {
        let mut failures = self.failures.lock();
        failures.has_progress = failures.handled_by_consumer != handled_by_consumer;
        if failures.has_progress {
            failures.handled_by_consumer = handled_by_consumer;
            failures.consecutive = 0;
        }
    }

    /// Returns `true` if the lane is failing, and no lane of the consumer succeeds.
    pub(crate) fn is_failing_without_progress(&self) -> bool {
        let is_stuck = {
            let failures = self.failures.lock();
            !failures.has_progress && failures.consecutive >= FAILURES
        };
        is_stuck && self.is_failing()
    }

    pub(crate) fn is_failing(&self) -> bool {
        let handled = self.stats.get(LaneCounter::Handled);
        let failures = self.failures.lock();
        let Some(last) = failures.recent.get(FAILURES - 1) else {
            return false;
        };

        let max_age = if failures.consecutive >= FAILURES {
            EVENT_WINDOW
        } else {
            MAX_AGE
        };
        last.at.elapsed() < max_age && handled <= failures.recent[0].handled + MAX_SUCCESSES
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn lane_is_failing_if_ten_of_the_last_fifty_messages_failed() {
        for (calls, messages, successes_after_each, expected) in [
            (9, 1, 0, false),
            (10, 1, 0, true),
            (100, 1, 4, true),
            (100, 1, 5, false),
            (1, 100, 40, true),
            (1, 100, 41, false),
        ] {
            let rate = FailureRate::new(Arc::default());
            for _ in 0..calls {
                rate.record(messages);
                rate.stats.add(LaneCounter::Handled, successes_after_each);
            }
            assert_eq!(
                rate.is_failing(),
                expected,
                "{calls} {messages} {successes_after_each}"
            );
        }
    }

    #[test]
    fn retries_are_failing_only_while_nothing_succeeds() {
        for (failures_per_tick, successes_per_tick, expected) in
            [(1, 30, false), (300, 10_000, false), (1, 0, true)]
        {
            let rate = FailureRate::new(Arc::default());
            for tick in 0..20 {
                rate.record_progress(tick * successes_per_tick);
                rate.record(failures_per_tick);
            }

            assert!(rate.is_failing());
            assert_eq!(rate.is_failing_without_progress(), expected);
        }
    }
}
