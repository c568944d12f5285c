//! Per-lane state and counters, readable from any thread. The per-message path neither locks nor
//! allocates.
//!
//! - `dead_letters`: counts operations on dead letters.
//! - `errors`: counts failures by action and error type.
//! - `events`: sums losses and dead letters over the lanes of a partition.
//! - `histogram`: histograms with fixed buckets.
//! - `replies`: counts expired requests and unsent replies.
//! - `timed_call`: the deadline of a handler call.

mod dead_letters;
mod errors;
mod events;
mod histogram;
mod replies;
mod timed_call;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant, SystemTime},
};

use self::errors::ErrorCounters;
pub(crate) use self::{
    dead_letters::{DeadLetterCounts, DeadLetterStats},
    errors::{ErrorAction, ErrorCount},
    events::LaneEvents,
    histogram::{AGE_BOUNDS, Bounds, DURATION_BOUNDS, Histogram, HistogramSnapshot, SIZE_BOUNDS},
    replies::{ReplyCounts, ReplySnapshot},
};
use super::{Cause, Fault};
use crate::{
    base::{Escaped, LogThrottle, clock, lock::Mutex},
    error::Error,
    wire::StreamId,
};

/// A lane that does not start its next read within this time is no longer caught up, whatever it waits for.
const MAX_TIME_BETWEEN_READS_MS: u64 = 500;

/// The state of a lane, the thread that reads one partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[non_exhaustive]
pub enum LaneState {
    /// The lane has not read anything yet.
    #[default]
    Starting,
    /// The lane is processing messages or waiting for new ones.
    Running,
    /// The lane keeps retrying one message, because the handler blocked on it, its position
    /// cannot be committed, its effects are not durable yet or the dead-letter stream is full. Also the state of a
    /// queue's lanes while too many retries are waiting.
    Blocked,
    /// The server is unreachable. The lane keeps retrying.
    Disconnected,
    /// The server rejects reads (for example while loading), a message exceeds `max_message_bytes`, or user code such as
    /// `on_assigned` panicked. The lane keeps retrying. Also the state of a live reader whose topic does not match its
    /// settings.
    Refused,
    /// The stored position is ahead of the stream and does not belong to it. The lane waits for an
    /// operator to reset it.
    Ahead,
    /// The partition's lease may have expired, or another instance may have taken it. The lane waits for a renewal.
    LeaseExpired,
    /// The lane was paused by [`Consumer::pause`](crate::Consumer::pause) or `Admin::pause`.
    Paused,
    /// The lane has exited.
    Stopped,
}

impl LaneState {
    pub(crate) const ALL: [Self; 9] = [
        Self::Starting,
        Self::Running,
        Self::Blocked,
        Self::Disconnected,
        Self::Refused,
        Self::Ahead,
        Self::LeaseExpired,
        Self::Paused,
        Self::Stopped,
    ];
}

/// Counters shared by all threads of a consumer. Not updated on the hot path.
#[derive(Debug, Default)]
pub(crate) struct ConsumerCounters {
    pub(crate) errors: ErrorCounters,
    /// Failed position commits.
    flush_failures: AtomicU64,
    /// The error of the last background commit of positions, if it failed.
    commit_error: Mutex<Option<Error>>,
    /// The partitions whose last commit was abandoned. The first stop request clears it.
    pub(crate) uncommitted: Mutex<BTreeSet<u32>>,
    /// Time spent waiting for a `max_in_flight` permit, in ns. Excludes calls that did not wait.
    pub(crate) permit_wait: Histogram,
    /// Calls that exceeded `handler_timeout` and still run, without a worker that waits for them.
    pub(crate) abandoned_calls: AtomicU32,
    /// Set if the consumer has a reply handler.
    pub(crate) replies: OnceLock<ReplyCounts>,
}

impl ConsumerCounters {
    /// Records that processed messages of a partition will not be committed.
    pub(crate) fn record_uncommitted(&self, partition: u32) {
        self.uncommitted.lock().insert(partition);
    }

    pub(crate) fn record_commit_error(&self, error: &Error) {
        *self.commit_error.lock() = Some(error.clone());
        self.flush_failures.fetch_add(1, Relaxed);
    }

    pub(crate) fn clear_commit_error(&self) {
        *self.commit_error.lock() = None;
    }

    pub(crate) fn commit_error(&self) -> Option<Error> {
        self.commit_error.lock().clone()
    }

    pub(crate) fn flush_failures(&self) -> u64 {
        self.flush_failures.load(Relaxed)
    }
}

/// A counter in [`LaneStats`].
#[derive(Clone, Copy, Debug)]
pub(crate) enum LaneCounter {
    Handled,
    Skipped,
    /// Dead-lettered messages.
    DeadLettered,
    /// Dead letters trimmed to make room for newer ones.
    DeadLettersEvicted,
    /// Messages scheduled for an out-of-order retry.
    Retried,
    /// Acknowledged messages (queue modes).
    Acked,
    /// Delivery attempts that failed because the external payload was missing.
    PayloadMissing,
    /// Acknowledgements rejected because another member had taken over.
    LateAcks,
    Failures,
    Filtered,
    /// Reads that returned no entries, which proves that the lane had caught up.
    EmptyReads,
    Connects,
    /// Detected gaps, of known or unknown size.
    Gaps,
    /// Messages known to be lost in gaps.
    Lost,
    /// Gaps of unknown size. Must remain the last variant.
    UnsizedGaps,
}

impl LaneCounter {
    const COUNT: usize = Self::UnsizedGaps as usize + 1;
}

/// A recent handler error. Sorts by time.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
struct LastError {
    /// The time on the coarse clock; 0 if there was no error.
    at_ms: u64,
    text: String,
}

/// The state of a lane or worker at one instant.
pub(crate) struct StateSnapshot {
    pub(crate) state: LaneState,
    pub(crate) fault: Fault,
    /// The time spent in the state.
    pub(crate) elapsed: Duration,
}

/// One lane's state and counters.
#[derive(Debug, Default)]
pub(crate) struct LaneStats {
    state: AtomicU8,
    /// When the state was entered, on the coarse clock.
    since_ms: AtomicU64,
    /// Why the lane is blocked, unable to read or stopped.
    fault: Mutex<Fault>,
    /// A problem of a running lane, and when it ends on the coarse clock.
    note: Mutex<Option<(Fault, u64)>>,
    last_error: Mutex<LastError>,
    counters: [AtomicU64; LaneCounter::COUNT],
    /// Set from the first connection attempt until an attempt succeeds.
    is_connecting: AtomicBool,
    /// Set while the lane waits for its turn to make a TLS handshake.
    is_waiting_for_turn: AtomicBool,
    /// For ordered lanes: the number of entries ever added up to the cursor, plus one. 0 if
    /// unknown.
    read_ordinal: AtomicU64,
    /// Replaces `read_ordinal` from a reset until the lane resumes. It is separate because a failover check takes
    /// `read_ordinal` for that of the last entry read.
    reset_ordinal: AtomicU64,
    /// Set if the lane reloads the latest messages after a gap, so that a trim loses nothing.
    heals_gaps: AtomicBool,
    /// Start of the current handler call on the coarse clock; 0 if none is running.
    call_since_ms: AtomicU64,
    pub(crate) call_timer: timed_call::CallTimer,
    /// Time of the last gap on the coarse clock; 0 if none.
    last_gap_ms: AtomicU64,
    pub(super) gap_throttle: Mutex<LogThrottle>,
    /// Limits the records about deleted pending entries.
    pub(super) deleted_throttle: Mutex<LogThrottle>,
    /// When a payload was last found to be missing, on the coarse clock; 0 if never.
    payload_missing_ms: AtomicU64,
    /// When a failed message was last skipped, on the coarse clock; 0 if never.
    skipped_ms: AtomicU64,
    /// When the last wait for the rate limit ends, on the coarse clock; 0 if there was none.
    rate_limited_ms: AtomicU64,
    /// When the last wait for an in-place retry ends, on the coarse clock; 0 if there was none.
    retry_due_ms: AtomicU64,
    /// Until this time on the coarse clock, the last empty read shows that the lane is caught up.
    caught_up_until_ms: AtomicU64,
    /// Time of the last empty read on the coarse clock; 0 if none.
    caught_up_ms: AtomicU64,
    /// Consecutive failed handler calls for the in-flight messages.
    failed_calls: AtomicU32,
    /// For ordered lanes with workers: the oldest message that was read and is unprocessed.
    held_by: Mutex<Option<StreamId>>,
    /// Duration of each uninterrupted run of deliveries, in ns.
    pub(crate) durations: Histogram,
    /// Number of messages in each uninterrupted run of deliveries.
    pub(crate) sizes: Histogram,
    /// Age of the first message at the start of each such run, in ms.
    pub(crate) ages: Histogram,
    /// The state and counters of each pool worker that has processed this lane's messages.
    workers: Mutex<BTreeMap<u32, Arc<Self>>>,
}

impl LaneStats {
    /// Adds to a counter. Only the lane's thread may call this.
    #[inline]
    pub(crate) fn add(&self, counter: LaneCounter, n: u64) {
        count(&self.counters[counter as usize], n);
    }

    /// Like [`add`](Self::add), for a counter that several threads write.
    pub(crate) fn add_shared(&self, counter: LaneCounter, n: u64) {
        self.counters[counter as usize].fetch_add(n, Relaxed);
    }

    /// Returns a counter, summed over the lane and its workers.
    pub(crate) fn get(&self, counter: LaneCounter) -> u64 {
        self.fold(0, |sum, s| sum + s.counters[counter as usize].load(Relaxed))
    }

    /// Returns the stats that pool worker `index` writes for this lane.
    pub(crate) fn for_worker(&self, index: u32) -> Arc<Self> {
        Arc::clone(self.workers.lock().entry(index).or_default())
    }

    /// Returns the stats for the messages that workers have returned because they are blocked.
    pub(crate) fn for_waiting_messages(&self) -> Arc<Self> {
        self.for_worker(u32::MAX)
    }

    /// Folds over the lane's own stats and those of its workers.
    pub(crate) fn fold<T>(&self, init: T, f: impl Fn(T, &Self) -> T) -> T {
        self.workers
            .lock()
            .values()
            .fold(f(init, self), |acc, worker| f(acc, worker))
    }

    /// Records the age of a message that the application received `at` this time. Only the lane's thread may call this.
    pub(crate) fn record_age(&self, id: StreamId, at: SystemTime) {
        // The IDs of an existing stream need not be times.
        if id.checked_timestamp().is_some() {
            // The server's clock may be ahead of this one.
            let age_ms = clock::unix_ms(at).saturating_sub(id.ms());
            self.ages.record(&AGE_BOUNDS, age_ms);
        }
    }

    /// Returns the worker that has been blocked or failing for the longest time, if the lane itself is running.
    pub(crate) fn failing_worker(&self) -> Option<Arc<Self>> {
        use LaneState::{Blocked, Disconnected, Refused, Running};
        let workers = self.workers.lock();
        let failing = workers
            .values()
            .filter(|w| matches!(w.state(), Blocked | Disconnected | Refused));
        failing
            .max_by_key(|w| w.in_state_ms())
            .filter(|_| self.state() == Running)
            .cloned()
    }

    /// Returns the number of running handler calls.
    pub(crate) fn running_calls(&self) -> usize {
        self.fold(0, |n, s| {
            n + usize::from(s.call_since_ms.load(Relaxed) != 0)
        })
    }

    /// Returns `true` if calls are running, and all have exceeded `handler_timeout`.
    pub(crate) fn has_only_overdue_calls(&self) -> bool {
        let overdue = self.fold(0, |n, s| {
            n + usize::from(s.call_timer.overdue_call().is_some())
        });
        overdue > 0 && overdue == self.running_calls()
    }

    pub(crate) fn set_connecting(&self, is_connecting: bool) {
        self.is_connecting.store(is_connecting, Relaxed);
    }

    pub(crate) fn is_connecting(&self) -> bool {
        self.is_connecting.load(Relaxed)
    }

    pub(crate) fn set_waiting_for_turn(&self, is_waiting: bool) {
        self.is_waiting_for_turn.store(is_waiting, Relaxed);
    }

    pub(crate) fn is_waiting_for_turn(&self) -> bool {
        self.is_waiting_for_turn.load(Relaxed)
    }

    /// Sets the state. Re-entering the current state does not restart its timer.
    pub(crate) fn set_state(&self, state: LaneState, reason: &str) {
        if self.state() == state && reason.is_empty() {
            return;
        }
        self.enter(state, Fault::new(Cause::Healthy, None, reason));
    }

    /// Sets the state to [`Stopped`](LaneState::Stopped), with a cause. A stop on request has none.
    pub(crate) fn stop_after_failure(&self, reason: &str) {
        self.enter(LaneState::Stopped, Fault::new(Cause::Stopped, None, reason));
    }

    /// Sets the state to [`Blocked`](LaneState::Blocked). Only [`Cause::Blocked`] blames the message.
    pub(crate) fn block(&self, fault: Fault) {
        self.enter(LaneState::Blocked, fault);
    }

    /// Counts the time in the current state from `start`, if that is earlier.
    pub(crate) fn backdate(&self, start: Instant) {
        let start_ms = clock::coarse_ms().saturating_sub(start.elapsed().as_millis() as u64);
        self.since_ms.fetch_min(start_ms.max(1), Relaxed);
    }

    /// Sets the state and its cause.
    pub(crate) fn enter(&self, state: LaneState, fault: Fault) {
        // The lock also covers the state, for `read_state`.
        let mut current = self.fault.lock();
        if self.state() != state {
            self.since_ms.store(clock::coarse_ms(), Relaxed);
            self.state.store(state as u8, Relaxed);
        }
        *current = fault;
    }

    /// Reports a call that has exceeded `handler_timeout`, until a minute after it `has_returned`.
    pub(crate) fn check_timeout(&self, has_returned: bool, lane: impl std::fmt::Display) {
        if let Some(fault) = self.call_timer.check(has_returned, lane) {
            self.note(fault, Duration::from_mins(1));
        }
    }

    /// Reports a problem of a running lane for `duration`, and replaces the previous one.
    #[cold]
    pub(crate) fn note(&self, fault: Fault, duration: Duration) {
        let until_ms = clock::coarse_ms().saturating_add(clock::ceil_ms(duration));
        *self.note.lock() = Some((fault, until_ms));
    }

    pub(crate) fn clear_note(&self) {
        *self.note.lock() = None;
    }

    /// Returns the unexpired note of the lane or its workers whose cause sorts first.
    pub(crate) fn current_note(&self) -> Fault {
        self.fold(Fault::default(), |first, s| match &*s.note.lock() {
            Some((note, until_ms))
                if note.cause < first.cause && clock::coarse_ms() < *until_ms =>
            {
                note.clone()
            }
            _ => first,
        })
    }

    /// Whether the lane has no connection or its last read failed.
    pub(crate) fn cannot_read(&self) -> bool {
        self.is_connecting() || matches!(self.state(), LaneState::Disconnected | LaneState::Refused)
    }

    pub(crate) fn state(&self) -> LaneState {
        LaneState::ALL[usize::from(self.state.load(Relaxed)) % LaneState::ALL.len()]
    }

    /// Returns the state together with its own fault and duration, even during a change.
    pub(crate) fn read_state(&self) -> StateSnapshot {
        let fault = self.fault.lock();
        StateSnapshot {
            state: self.state(),
            fault: fault.clone(),
            elapsed: Duration::from_millis(self.in_state_ms()),
        }
    }

    /// Returns the milliseconds spent in the current state.
    pub(crate) fn in_state_ms(&self) -> u64 {
        match self.since_ms.load(Relaxed) {
            0 => 0,
            since => clock::coarse_ms().saturating_sub(since),
        }
    }

    /// Records the start of a handler call. `now_ms` is on the coarse clock.
    #[inline]
    pub(crate) fn start_call(&self, now_ms: u64) {
        self.call_since_ms.store(now_ms, Relaxed);
    }

    #[inline]
    pub(crate) fn end_call(&self) {
        self.call_since_ms.store(0, Relaxed);
    }

    /// Returns the elapsed milliseconds of the oldest running handler call, if any.
    pub(crate) fn in_call_ms(&self) -> Option<u64> {
        self.fold(None, |max, s| match s.call_since_ms.load(Relaxed) {
            0 => max,
            since => max.max(Some(clock::coarse_ms().saturating_sub(since))),
        })
    }

    /// Records that the lane starts a read. If it is caught up, it remains so while that read blocks.
    #[inline]
    pub(crate) fn start_read(&self, now_ms: u64) {
        if now_ms < self.caught_up_until_ms.load(Relaxed) {
            self.caught_up_until_ms.store(u64::MAX, Relaxed);
        }
    }

    /// Records the end of a read, and whether it was empty with all earlier messages processed.
    #[inline]
    pub(crate) fn end_read(&self, is_caught_up: bool) {
        let mut until_ms = 0;
        if is_caught_up {
            self.restart_lag();
            until_ms = clock::coarse_ms() + MAX_TIME_BETWEEN_READS_MS;
        }
        self.caught_up_until_ms.store(until_ms, Relaxed);
    }

    /// Records that the lane polls, and sleeps for `delay` before its next read.
    pub(crate) fn allow_delay(&self, delay: Duration) {
        if self.is_caught_up() {
            self.caught_up_until_ms
                .fetch_add(clock::ceil_ms(delay), Relaxed);
        }
    }

    /// Records that no unprocessed message is older than the current time.
    pub(crate) fn restart_lag(&self) {
        self.caught_up_ms.store(clock::coarse_ms().max(1), Relaxed);
    }

    /// Returns `true` if the last read was empty, and the lane has not waited for anything but messages since.
    pub(crate) fn is_caught_up(&self) -> bool {
        clock::coarse_ms() < self.caught_up_until_ms.load(Relaxed)
    }

    /// Returns the time of the last empty read, on the coarse clock.
    pub(crate) fn caught_up_ms(&self) -> Option<u64> {
        match self.caught_up_ms.load(Relaxed) {
            0 => None,
            at => Some(at),
        }
    }

    pub(crate) fn set_failed_calls(&self, n: u32) {
        self.failed_calls.store(n, Relaxed);
    }

    /// Returns the current or latest attempt number, or 0 if no message is in flight.
    pub(crate) fn attempt(&self) -> u32 {
        self.fold(0, |max, s| {
            let runs = s.call_since_ms.load(Relaxed) != 0;
            let failed = s.failed_calls.load(Relaxed);
            max.max(failed.saturating_add(u32::from(runs)))
        })
    }

    pub(crate) fn set_held_by(&self, id: Option<StreamId>) {
        *self.held_by.lock() = id;
    }

    pub(crate) fn held_by(&self) -> Option<StreamId> {
        *self.held_by.lock()
    }

    /// Records the number of entries ever added up to the cursor.
    pub(crate) fn set_read_ordinal(&self, ordinal: Option<u64>) {
        self.read_ordinal
            .store(ordinal.map_or(0, |n| n + 1), Relaxed);
    }

    /// Records the number of entries ever added up to where the lane will resume after a reset.
    pub(crate) fn set_reset_ordinal(&self, ordinal: Option<u64>) {
        self.reset_ordinal
            .store(ordinal.map_or(0, |n| n + 1), Relaxed);
    }

    pub(crate) fn read_ordinal(&self) -> Option<u64> {
        self.read_ordinal.load(Relaxed).checked_sub(1)
    }

    pub(crate) fn set_heals_gaps(&self) {
        self.heals_gaps.store(true, Relaxed);
    }

    /// Returns how many of the `removed` entries the lane has lost, or 0 if unknown.
    pub(crate) fn missing(&self, removed: u64) -> u64 {
        if self.heals_gaps.load(Relaxed) {
            return 0;
        }
        let after_reset = self.reset_ordinal.load(Relaxed).checked_sub(1);
        let ordinal = self.read_ordinal().or(after_reset);
        ordinal.map_or(0, |n| removed.saturating_sub(n))
    }

    /// Records a gap. `alarming` is false if possibly nothing was lost.
    pub(super) fn record_gap(&self, lost: Option<u64>, alarming: bool) {
        let count = |counter, n| self.add_shared(counter, n); // Other threads also record gaps.
        if alarming {
            count(LaneCounter::Gaps, 1);
            self.last_gap_ms.store(clock::coarse_ms().max(1), Relaxed);
        }
        match lost {
            Some(n) => count(LaneCounter::Lost, n),
            None => count(LaneCounter::UnsizedGaps, 1),
        }
    }

    #[cold]
    pub(crate) fn record_payload_missing(&self) {
        self.add(LaneCounter::PayloadMissing, 1);
        self.payload_missing_ms
            .store(clock::coarse_ms().max(1), Relaxed);
    }

    pub(crate) fn record_skipped(&self, messages: u64) {
        self.add(LaneCounter::Skipped, messages);
        self.skipped_ms.store(clock::coarse_ms().max(1), Relaxed);
    }

    /// Records that a message waits for its next attempt. A worker can leave several messages waiting.
    pub(crate) fn record_retry_wait(&self, delay: Duration) {
        let due_ms = clock::coarse_ms().saturating_add(clock::ceil_ms(delay));
        self.retry_due_ms.fetch_max(due_ms, Relaxed);
    }

    /// Records that no message waits for its next attempt any longer.
    pub(crate) fn end_retry_wait(&self) {
        self.retry_due_ms.store(clock::coarse_ms(), Relaxed);
    }

    /// Returns the longest time for which the lane can have been stalled. Waiting for a retry is no stall, but a call
    /// can hang meanwhile.
    pub(crate) fn max_stall(&self) -> Duration {
        let due_ms = self.fold(0, |at, s| at.max(s.retry_due_ms.load(Relaxed)));
        let overdue_ms = clock::coarse_ms().saturating_sub(due_ms);
        Duration::from_millis(overdue_ms.max(self.in_call_ms().unwrap_or(0)))
    }

    pub(crate) fn record_rate_limit_wait(&self, ms: u64) {
        self.rate_limited_ms.store(clock::coarse_ms() + ms, Relaxed);
    }

    /// Returns `true` if the lane or one of its workers has recently waited for the rate limit.
    pub(crate) fn is_rate_limited(&self) -> bool {
        /// Spans the calls between two waits, so that the result does not flap.
        const WINDOW_MS: u64 = 2000;
        let at = self.fold(0, |at, s| at.max(s.rate_limited_ms.load(Relaxed)));
        at != 0 && clock::coarse_ms() < at + WINDOW_MS
    }

    /// Records a handler error. Calls `describe` at most every 100 ms, because every message may fail.
    #[cold]
    pub(crate) fn record_error(&self, describe: impl FnOnce() -> String) {
        let now_ms = clock::coarse_ms();
        let last_ms = self.last_error.lock().at_ms;
        if last_ms == 0 || now_ms >= last_ms + 100 {
            // `describe` runs user code, so the lock is not held.
            let text = Escaped(describe()).to_string();
            *self.last_error.lock() = LastError {
                at_ms: now_ms.max(1),
                text,
            };
        }
    }

    /// Returns the latest handler error of the lane or its workers.
    pub(crate) fn last_error(&self) -> String {
        let latest = self.fold(LastError::default(), |latest, stats| {
            latest.max(stats.last_error.lock().clone())
        });
        latest.text
    }

    pub(crate) fn fault(&self) -> Fault {
        self.fault.lock().clone()
    }
}

/// Adds to a single-writer counter without a locked instruction.
#[inline]
fn count(counter: &AtomicU64, n: u64) {
    counter.store(counter.load(Relaxed) + n, Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reentering_state_updates_reason_but_not_timer() {
        let m = LaneStats::default();
        assert_eq!((m.state(), m.in_state_ms()), (LaneState::Starting, 0));
        for state in LaneState::ALL {
            m.set_state(state, "why");
            assert_eq!(m.state(), state);
        }

        let since = m.since_ms.load(Relaxed);
        m.set_state(LaneState::Stopped, "another reason");
        assert_eq!(
            (m.fault().reason.as_str(), m.since_ms.load(Relaxed)),
            ("another reason", since)
        );

        m.set_state(LaneState::Stopped, "");
        assert_eq!(m.fault().reason, "another reason");
        m.set_state(LaneState::Running, "");
        assert_eq!(m.fault().reason, "");
    }

    #[test]
    fn changing_state_is_read_with_its_own_reason() {
        let m = LaneStats::default();
        std::thread::scope(|s| {
            let worker = s.spawn(|| {
                for _ in 0..50_000 {
                    m.block(Fault::new(Cause::Blocked, None, "why"));
                    m.set_state(LaneState::Running, "");
                }
            });

            while !worker.is_finished() {
                let now = m.read_state();
                assert_eq!(now.state == LaneState::Blocked, now.fault.reason == "why");
            }
        });
    }

    #[test]
    fn attempt_counts_failed_and_running_calls() {
        let m = LaneStats::default();
        assert_eq!(m.attempt(), 0);
        m.start_call(7);
        assert_eq!(m.attempt(), 1);

        m.end_call();
        m.set_failed_calls(1);
        assert_eq!(m.attempt(), 1, "should report the failed attempt");

        m.start_call(8);
        assert_eq!(m.attempt(), 2);
        m.end_call();
        m.set_failed_calls(0);
        assert_eq!(m.attempt(), 0);
    }

    #[test]
    fn counters_add_up() {
        let m = LaneStats::default();
        m.add(LaneCounter::Handled, 2);
        m.add(LaneCounter::Handled, 3);
        assert_eq!(m.get(LaneCounter::Handled), 5);
    }
}
