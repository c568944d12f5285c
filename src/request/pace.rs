//! Decides from the recent calls whether a request can still be answered in time. Pure logic.
//!
//! Under overload, each request reaches the handler just before its deadline. Without this, most replies would be late.

use std::time::Duration;

/// The number of durations that count.
const WINDOW: usize = 16;
/// This many of the longest are ignored.
const OUTLIERS: usize = 2;

/// Requests are skipped only for this many calls after one has missed its deadline. The usual call says little about a
/// request of a quicker kind, so it counts only under overload.
const CALLS_AFTER_MISS: u32 = 200;

/// Covers the delivery of a reply, and the rounding of a commit's deadline to a millisecond.
const REPLY_TIME: Duration = Duration::from_millis(2);
/// A transaction with replies stays open for at most this multiple of a commit's duration.
const MAX_WAIT_IN_COMMITS: u32 = 10;

#[derive(Default)]
pub(super) struct Durations {
    recent: [Duration; WINDOW],
    next: usize,
}

impl Durations {
    pub(super) fn record(&mut self, duration: Duration) {
        self.recent[self.next] = duration;
        self.next = (self.next + 1) % WINDOW;
    }

    fn usual(&self) -> Duration {
        let mut sorted = self.recent;
        *sorted.select_nth_unstable(WINDOW - 1 - OUTLIERS).1
    }
}

/// The recent durations of one consumer.
#[derive(Default)]
pub(super) struct Pace {
    calls: Durations,
    /// The number of further calls for which the consumer counts as overloaded.
    overloaded_for: u32,
    /// Empty for a plain handler.
    pub(super) commits: Durations,
}

impl Pace {
    pub(super) fn record_call(&mut self, took: Duration) {
        self.calls.record(took);
        self.overloaded_for = self.overloaded_for.saturating_sub(1);
    }

    /// Records a request whose deadline has passed before its reply.
    pub(super) fn record_miss(&mut self) {
        self.overloaded_for = CALLS_AFTER_MISS;
    }

    /// Returns the time that the next call needs to be confirmed.
    fn needed(&self) -> Duration {
        let work = self.calls.usual() + self.commits.usual();
        if work.is_zero() {
            return work;
        }
        work + work / 4 + REPLY_TIME
    }

    /// Returns whether a request should start. Some time is left for others to share its commit.
    ///
    /// One that has half of its timeout starts however slow the recent calls were. Its call then corrects the estimate.
    pub(super) fn may_start(&self, left: Duration, timeout: Duration) -> bool {
        self.overloaded_for == 0
            || left >= timeout / 2
            || left >= self.needed() + self.commits.usual() * (MAX_WAIT_IN_COMMITS / 2)
    }

    /// Returns whether a transaction must commit before the next call. Its first deadline is in `left`, and its first reply
    /// has `waited`.
    pub(super) fn must_commit(&self, left: Duration, waited: Duration) -> bool {
        let max_wait = self.commits.usual() * MAX_WAIT_IN_COMMITS;
        left < self.needed() || !max_wait.is_zero() && waited + self.calls.usual() > max_wait
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn pace(calls_us: &[u64], commit_us: u64) -> Pace {
        let mut pace = Pace::default();
        for us in calls_us {
            pace.record_call(Duration::from_micros(*us));
            pace.record_miss();
            pace.commits.record(Duration::from_micros(commit_us));
        }
        pace
    }

    #[test]
    fn request_starts_if_it_has_the_time_of_a_usual_call() {
        let recovered = [&[900_000; 16][..], &[2000; 14]].concat();
        for (calls_us, commit_us, left_ms, starts) in [
            (&[][..], 0, 1, true),
            (&[2000; 16], 0, 4, false),
            (&[2000; 16], 0, 5, true),
            (&[2000; 16], 400, 6, false),
            (&[2000; 16], 400, 7, true),
            (&[2000, 2000, 900_000, 900_000], 0, 5, true),
            (&[900_000; 3], 0, 1000, false),
            (&[9_000_000; 3], 0, 2500, true),
            (&recovered, 0, 5, true),
        ] {
            let left = Duration::from_millis(left_ms);
            assert_eq!(
                pace(calls_us, commit_us).may_start(left, Duration::from_secs(5)),
                starts,
                "{calls_us:?} {commit_us} {left_ms}"
            );
        }
    }

    #[test]
    fn requests_are_skipped_only_for_a_while_after_a_miss() {
        let mut pace = pace(&[2000; 16], 0);
        for _ in 0..CALLS_AFTER_MISS {
            assert!(!pace.may_start(REPLY_TIME, Duration::MAX));
            pace.record_call(REPLY_TIME);
        }
        assert!(pace.may_start(REPLY_TIME, Duration::MAX));
    }

    #[test]
    fn replies_wait_only_for_calls_that_are_short_and_in_time() {
        for (call_us, left_ms, waited_ms, commits) in [
            (10, 50, 0, false),
            (10, 50, 3, true),
            (10, 2, 0, true),
            (2000, 50, 0, false),
            (2000, 50, 2, true),
            (5000, 5000, 0, true),
        ] {
            let [left, waited] = [left_ms, waited_ms].map(Duration::from_millis);
            assert_eq!(
                pace(&[call_us; 16], 300).must_commit(left, waited),
                commits,
                "{call_us} {left_ms} {waited_ms}"
            );
        }
    }
}
