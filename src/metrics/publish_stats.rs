//! Per-topic publish counters.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Instant,
};

use super::{
    Cause,
    lane_stats::{DURATION_BOUNDS, Histogram},
    request_stats::RequestCounts,
};
use crate::{
    base::{LogThrottle, clock, lock::Mutex},
    error::{Error, ErrorKind, Outcome},
    wire::RoundRobin,
};

/// The counters of one topic, shared by all its publishers in this process.
#[derive(Debug, Default)]
pub(crate) struct PublishCounts {
    pub(crate) round_robin: RoundRobin,
    /// Indexed by partition. Publishers clone the counters, so incrementing takes no lock.
    stored: Mutex<Vec<Arc<AtomicU64>>>,
    totals: [AtomicU64; COUNTER_COUNT],
    /// The duration of each blocking call, in ns.
    pub(crate) durations: Histogram,
    last_failure: Mutex<Option<LastFailure>>,
    /// Whether a wait for durability has ever failed.
    has_failed_wait: AtomicBool,
    /// The number of calls and chunks that were confirmed since then.
    confirmed: AtomicU64,
    /// Limits the warnings about resends that are not safe.
    pub(crate) resend_log: Mutex<LogThrottle>,
    /// Set by the first requester.
    pub(crate) requests: OnceLock<RequestCounts>,
}

/// How long a failure is reported if no publish succeeds after it.
/// Equals `EVENT_WINDOW`, for which health reports other past events.
const FAILURE_TTL_MS: u64 = 600_000;
/// Failures less than this far apart belong to one incident.
const INCIDENT_GAP_MS: u64 = 10_000;
/// After this many relapses in one incident, recovery needs more than twice the successes that any relapse
/// has followed.
const MAX_RELAPSES: u64 = 3;

/// The latest failure to publish. Recovery is derived from the counters, so a success costs nothing extra.
#[derive(Debug, Default)]
struct LastFailure {
    at_ms: u64,
    /// The number of successes before the failure.
    successes: u64,
    /// How often publishing failed again after a success, as when only one partition rejects writes.
    relapses: u64,
    /// The most successes between two failures of the incident.
    longest_run: u64,
    cause: Cause,
    reason: String,
}

impl LastFailure {
    fn update(&mut self, now_ms: u64, successes: u64) {
        if now_ms.saturating_sub(self.at_ms) >= INCIDENT_GAP_MS {
            self.relapses = 0;
            self.longest_run = 0;
        } else if successes != self.successes {
            self.relapses += 1;
            let run = successes.saturating_sub(self.successes);
            self.longest_run = self.longest_run.max(run);
        }
        self.at_ms = now_ms;
        self.successes = successes;
    }

    fn is_ongoing(&self, now_ms: u64, successes: u64) -> bool {
        let age = now_ms.saturating_sub(self.at_ms);
        if successes == self.successes {
            age < FAILURE_TTL_MS
        } else {
            let run = successes.saturating_sub(self.successes);
            self.relapses >= MAX_RELAPSES && run <= 2 * self.longest_run && age < INCIDENT_GAP_MS
        }
    }
}

const COUNTER_COUNT: usize = 10;

/// A topic-wide counter. See [`PublishStats`] for the meaning of each.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PublishCounter {
    Refused,
    Unknown,
    PossibleDuplicates,
    Repeated,
    Dropped,
    Returned,
    Queued,
    Scheduled,
    Moved,
    Postponed,
}

/// Publish counters by topic name.
pub(crate) type PublishCountsByTopic = Mutex<BTreeMap<String, Arc<PublishCounts>>>;

/// Records the duration of a blocking call when it is dropped, so that every way to return is covered.
#[must_use]
pub(crate) struct PublishTimer<'a> {
    durations: &'a Histogram,
    started: Instant,
}

impl Drop for PublishTimer<'_> {
    #[inline]
    fn drop(&mut self) {
        let took = clock::now().duration_since(self.started);
        self.durations
            .record_shared(&DURATION_BOUNDS, took.as_nanos() as u64);
    }
}

impl PublishCounts {
    /// Starts timing a blocking call. Call it before any wait, and once however often the call resends.
    #[inline]
    pub(crate) fn time_call(&self) -> PublishTimer<'_> {
        PublishTimer {
            durations: &self.durations,
            started: clock::now(),
        }
    }

    /// Returns the per-partition counters, creating any that are missing.
    pub(crate) fn stored(&self, partitions: usize) -> Vec<Arc<AtomicU64>> {
        let mut stored = self.stored.lock();
        let wanted = partitions.max(stored.len());
        stored.resize_with(wanted, Arc::default);
        stored[..partitions].to_vec()
    }

    pub(crate) fn add(&self, count: PublishCounter, n: u64) {
        self.totals[count as usize].fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn get(&self, count: PublishCounter) -> u64 {
        self.totals[count as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn sub(&self, count: PublishCounter, n: u64) {
        self.totals[count as usize].fetch_sub(n, Ordering::Relaxed);
    }

    /// Counts a failed publish according to its outcome.
    pub(crate) fn count_failure(&self, e: &Error) {
        let count = match e.outcome() {
            Outcome::NotApplied => PublishCounter::Refused,
            Outcome::Applied | Outcome::Unknown => PublishCounter::Unknown,
        };
        self.add(count, 1);
        self.record_error(e);
    }

    /// Records an error for the health check. Ignores invalid messages, backpressure and shutdown.
    #[cold]
    pub(crate) fn record_error(&self, e: &Error) {
        use ErrorKind::{Argument, BufferFull, Stopped, TooLarge, TopicFull};
        if !matches!(
            e.kind(),
            Argument | TooLarge | BufferFull | TopicFull | Stopped
        ) {
            self.record_failure(Cause::of_publish(e), e);
        }
    }

    /// Records a failure for the health check.
    pub(crate) fn record_failure(&self, cause: Cause, reason: impl Display) {
        let mut last = self.last_failure.lock();
        let last = last.get_or_insert_default();
        last.update(clock::coarse_ms(), self.successes());
        last.cause = cause;
        last.reason.clear();
        let _ = write!(last.reason, "{reason}");
    }

    /// Returns the latest error and its cause while publishing is failing.
    pub(crate) fn failure(&self) -> Option<(Cause, String)> {
        let last = self.last_failure.lock();
        let last = last.as_ref()?;
        last.is_ongoing(clock::coarse_ms(), self.successes())
            .then(|| (last.cause, last.reason.clone()))
    }

    /// Counts writes that are as durable as the topic requires, even if they needed no wait, or whose wait has failed.
    /// After the first failure, storing a message no longer counts as recovery.
    #[inline]
    pub(crate) fn count_confirmation(&self, succeeded: bool) {
        if !succeeded {
            self.has_failed_wait.store(true, Ordering::Relaxed);
        } else if self.has_failed_wait.load(Ordering::Relaxed) {
            self.confirmed.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn successes(&self) -> u64 {
        if self.has_failed_wait.load(Ordering::Relaxed) {
            return self.confirmed.load(Ordering::Relaxed);
        }
        let stored = self.stored.lock();
        let stored: u64 = stored.iter().map(|n| n.load(Ordering::Relaxed)).sum();
        stored
            + self.get(PublishCounter::Repeated)
            + self.get(PublishCounter::Scheduled)
            + self.get(PublishCounter::Moved)
    }

    pub(crate) fn status(&self, topic: &str) -> PublishStats {
        let stored = self.stored.lock();
        PublishStats {
            topic: topic.to_owned(),
            stored: stored.iter().map(|n| n.load(Ordering::Relaxed)).collect(),
            refused: self.get(PublishCounter::Refused),
            unknown: self.get(PublishCounter::Unknown),
            possible_duplicates: self.get(PublishCounter::PossibleDuplicates),
            repeated: self.get(PublishCounter::Repeated),
            dropped: self.get(PublishCounter::Dropped),
            returned: self.get(PublishCounter::Returned),
            queued: self.get(PublishCounter::Queued),
            scheduled: self.get(PublishCounter::Scheduled),
            moved: self.get(PublishCounter::Moved),
            postponed: self.get(PublishCounter::Postponed),
        }
    }
}

/// Publish statistics for one topic, summed over all its publishers in one [`Streams`](crate::Streams).
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize)]
#[non_exhaustive]
pub struct PublishStats {
    /// The topic name.
    pub topic: String,
    /// Number of messages stored, by partition.
    pub stored: Vec<u64>,
    /// Number of messages definitely not stored: rejected by Redis or the client, or never sent.
    pub refused: u64,
    /// Number of messages that failed, but may have been stored. Messages that failed
    /// as [`NotDurable`](ErrorKind::NotDurable) count both here and as stored.
    pub unknown: u64,
    /// Number of messages that were resent although the first attempt may also be stored: the old connection could
    /// not be closed, or the entries that a buffered publisher had to search were deleted.
    pub possible_duplicates: u64,
    /// Number of duplicates suppressed by a dedupe ID.
    pub repeated: u64,
    /// Number of messages dropped from a full queue.
    pub dropped: u64,
    /// Number of messages returned unsent by a buffered publisher.
    pub returned: u64,
    /// Number of messages currently queued in a buffered publisher.
    pub queued: u64,
    /// Number of messages scheduled for later delivery. Not included in `stored`.
    pub scheduled: u64,
    /// Number of delayed messages that this process published, regardless of which process
    /// scheduled them.
    pub moved: u64,
    /// Number of times a due message was missing or had to be postponed by a second or a minute.
    /// The log has the details.
    pub postponed: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recurring_failures_end_after_an_unusually_long_run_of_successes() {
        let now = 1 << 30;
        for run in [1, 15, 1000] {
            let mut last = LastFailure::default();
            for n in 0..=10 {
                last.update(now, n * run);
            }
            assert!(last.is_ongoing(now, 12 * run));
            assert!(!last.is_ongoing(now, 12 * run + 1));
        }
    }

    #[test]
    fn a_success_clears_a_failure_unless_failures_keep_recurring() {
        let mut last = LastFailure::default();
        let now = 1 << 30;
        for successes in 0..=MAX_RELAPSES {
            last.update(now, successes);
            assert!(last.is_ongoing(now + FAILURE_TTL_MS - 1, successes));
            assert!(!last.is_ongoing(now + FAILURE_TTL_MS, successes));
            assert_eq!(
                last.is_ongoing(now, successes + 1),
                successes == MAX_RELAPSES
            );
            assert!(!last.is_ongoing(now + INCIDENT_GAP_MS, successes + 1));
        }

        last.update(now + INCIDENT_GAP_MS, 9);
        assert!(!last.is_ongoing(now + INCIDENT_GAP_MS, 10));
    }
}
