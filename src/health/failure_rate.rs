//! Detects that many of a lane's handler calls fail. This is only reported, and changes no delivery.

use std::{
    collections::VecDeque,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    base::clock,
    metrics::{LaneCounter, LaneStats},
};

/// A lane is failing if it has handled at most `MAX_SUCCESSES` messages since the oldest of its last `FAILURES`
/// failures.
const FAILURES: usize = 10;
const MAX_SUCCESSES: u64 = 40;

/// A lane is no longer failing this long after its last failure.
const MAX_AGE: Duration = Duration::from_secs(15);

/// The last failures of a lane and its workers.
#[derive(Debug)]
pub(crate) struct FailureRate {
    stats: Arc<LaneStats>,
    /// Oldest first.
    failures: Mutex<VecDeque<RecordedFailure>>,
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
        for _ in 0..messages.min(FAILURES) {
            if failures.len() == FAILURES {
                failures.pop_front();
            }
            failures.push_back(failure);
        }
    }

    pub(crate) fn is_failing(&self) -> bool {
        let handled = self.stats.get(LaneCounter::Handled);
        let failures = self.failures.lock();
        let Some(last) = failures.get(FAILURES - 1) else {
            return false;
        };
        last.at.elapsed() < MAX_AGE && handled <= failures[0].handled + MAX_SUCCESSES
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
}
