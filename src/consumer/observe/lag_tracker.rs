//! Tracks the latest server sample and the progress times of a partition for the lifetime of its
//! lane.

use std::time::Duration;

use super::group_replies::PendingSample;
use crate::{
    base::{CheckBackoff, clock, lock::Mutex},
    health::PartitionStatus,
    metrics::{LaneCounter, LaneState, LaneStats},
    net::commands::StreamInfo,
    topic::progress::{GroupSample, LagAnchor},
    wire::{Ordinal, Position, StreamId},
};

/// A sample is fresh for this long or for four intervals, whichever is longer.
/// A few failed samples thus do not make the lag unknown.
const MIN_FRESH_FOR: Duration = Duration::from_mins(1);
/// The number of one-minute buckets in the dead-letter window.
const WINDOW_MINUTES: usize = 10;
const MINUTE_MS: u64 = 60_000;

/// The lag state of one partition. Timestamps use the coarse clock.
#[derive(Debug)]
pub(crate) struct LagTracker {
    /// How long a sample stays fresh.
    fresh_ms: u64,
    /// Whether progress is stored in a consumer group.
    is_queue: bool,
    state: Mutex<LagState>,
}

#[derive(Debug, Default)]
struct LagState {
    /// The latest sample.
    sample: Option<LagSample>,
    /// When the next sample is due.
    due_ms: u64,
    backoff: CheckBackoff,
    /// Whether a sampling error was already logged.
    error_logged: bool,
    /// Whether the current run of rejected group queries was already logged.
    group_error_logged: bool,
    /// Whether trimmed unread messages were already logged.
    gap_logged: bool,
    anchor: Option<LagAnchor>,
    /// The last observed position, or the group's last delivered ID.
    position: Option<StreamId>,
    /// When the position last changed.
    position_since_ms: u64,
    /// When the current position was first seen to be behind the tail.
    behind_ms: Option<u64>,
    /// Queue modes: the last observed sum of the counters of processed messages.
    processed: u64,
    /// An earlier tail that is not processed yet, and when it was sampled. Its age stands in for the
    /// lag if the IDs are not times.
    waiting: Option<(StreamId, u64)>,
    dead_letters: WindowCounter,
}

/// The server state from one round trip. `stream` is `None` if the stream does not exist.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ServerSample {
    pub(crate) stream: Option<StreamInfo>,
    pub(crate) group: Option<GroupSample>,
    /// The group's stored ordinal, if requested.
    pub(crate) ordinal: Option<Ordinal>,
    pub(crate) pending_sample: PendingSample,
    /// The length of the dead-letter stream, if requested.
    pub(crate) dead_letters: Option<u64>,
    /// The age of the oldest unfinished retry or replay, if requested.
    pub(crate) retry_age: Option<Duration>,
    /// The due time of the first delayed message, if requested.
    pub(crate) first_delayed_ms: Option<u64>,
}

/// The server state combined with the consumer's position at sampling time.
#[derive(Clone, Copy, Debug)]
struct LagSample {
    taken_ms: u64,
    reply: ServerSample,
    lag: Option<u64>,
    /// Queue modes: an upper bound on the age of the oldest undelivered entry.
    oldest_age: Option<Duration>,
    /// Queue modes: the age of the second oldest pending entry.
    pending_age: Option<Duration>,
    /// How long the first delayed message has been due.
    delayed_age: Option<Duration>,
}

impl LagSample {
    fn stream(&self) -> StreamInfo {
        self.reply.stream.unwrap_or_default()
    }

    fn tail(&self) -> StreamId {
        self.stream().newest.unwrap_or_default()
    }
}

impl LagTracker {
    pub(crate) fn new(is_queue: bool, interval: Duration) -> Self {
        let state = LagState {
            position_since_ms: clock::coarse_ms(),
            ..LagState::default()
        };
        Self {
            fresh_ms: MIN_FRESH_FOR.max(4 * interval).as_millis() as u64,
            is_queue,
            state: Mutex::new(state),
        }
    }

    /// Records the lane's position and its total number of dead letters.
    pub(crate) fn record_progress(&self, position: Position, dead_letters: u64) {
        let now_ms = clock::coarse_ms();
        let mut state = self.state.lock();
        state.dead_letters.update(dead_letters, now_ms);
        if !self.is_queue && position.version > 0 {
            state.update_position(position.id, now_ms);
        }
    }

    /// Returns the dead-letter count, if it was sampled with this partition.
    pub(crate) fn dead_letters(&self) -> Option<u64> {
        self.state.lock().sample.as_ref()?.reply.dead_letters
    }

    /// Returns the stream of the latest sample, unless an ordered lane has passed its end. A queue has none, because it
    /// can delete the entries that it reads.
    pub(crate) fn known_stream(&self, position: Position) -> Option<StreamInfo> {
        let stream = self.state.lock().sample.as_ref()?.reply.stream;
        stream.filter(|stream| !self.is_queue && stream.is_valid_position(position.id))
    }

    /// Returns `false` if the lane has found nothing to read. A paused lane does not read, so its latest sample decides.
    pub(crate) fn may_have_backlog(&self, stats: &LaneStats) -> bool {
        if stats.state() != LaneState::Paused {
            return !stats.is_caught_up();
        }

        let lag = self.state.lock().sample.and_then(|sample| sample.lag);
        lag != Some(0)
    }

    pub(crate) fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.state.lock().due_ms
    }

    /// Records the duration of a sample and returns the minimum delay until the next one.
    pub(crate) fn next_delay_ms(&self, took_ms: u64) -> u64 {
        self.state.lock().backoff.next_delay_ms(took_ms)
    }

    /// Records a sample, given the position at the time of the request.
    pub(crate) fn record_sample(&self, position: Position, reply: &ServerSample, due_ms: u64) {
        let now_ms = clock::coarse_ms();
        let wall_ms = clock::unix_ms(clock::wall());
        let mut state = self.state.lock();
        let is_known = !self.is_queue && position.version > 0;
        let position = is_known.then_some((position.id, position.ordinal));
        state.apply_sample(position, reply, now_ms, wall_ms);
        state.due_ms = due_ms;
        state.error_logged = false;
    }

    /// Returns the number of trimmed unread messages, only when it first becomes nonzero.
    pub(crate) fn missing(&self, stats: &LaneStats) -> Option<u64> {
        let mut state = self.state.lock();
        let sample = state.sample.as_ref()?;
        let missing = stats.missing(sample.stream().removed);
        let was_logged = std::mem::replace(&mut state.gap_logged, missing > 0);
        (missing > 0 && !was_logged).then_some(missing)
    }

    /// Discards the sample after an error reply. Returns `true` if the error was not yet logged.
    pub(crate) fn record_rejection(&self, due_ms: u64) -> bool {
        let mut state = self.state.lock();
        state.sample = None;
        state.anchor = None;
        state.behind_ms = None;
        state.due_ms = due_ms;
        !std::mem::replace(&mut state.error_logged, true)
    }

    /// Records whether the group queries of a sample were rejected. Returns `true` for the first of
    /// consecutive rejections.
    pub(crate) fn record_group_result(&self, rejected: bool) -> bool {
        let was_logged = std::mem::replace(&mut self.state.lock().group_error_logged, rejected);
        rejected && !was_logged
    }

    /// Fills in the lag fields of `status`, whose state and position must already be set.
    pub(crate) fn fill_status(&self, stats: &LaneStats, status: &mut PartitionStatus) {
        self.record_progress(status.position, status.dead_lettered);
        let now_ms = clock::coarse_ms();
        let wall_ms = clock::unix_ms(clock::wall());
        let lane = LaneReads {
            is_reading: status.state == LaneState::Running,
            last_read_empty: stats.is_caught_up(),
            last_empty_read_ms: stats.caught_up_ms(),
        };
        let acked = stats.get(LaneCounter::Acked);
        let processed = acked + status.handled + status.retried + status.dead_lettered;

        let mut state = self.state.lock();
        if self.is_queue {
            state.update_processed(processed, now_ms);
        }
        state.fill_status(self, lane, status, now_ms, wall_ms);

        if status.sample_is_fresh
            && let Some(sample) = &state.sample
        {
            status.missing = stats.missing(sample.stream().removed);
        }
    }
}

/// The result of the lane's own recent reads.
#[derive(Clone, Copy)]
struct LaneReads {
    is_reading: bool,
    /// Whether the last read returned no entries.
    last_read_empty: bool,
    last_empty_read_ms: Option<u64>,
}

impl LagState {
    /// Records the current position, or the group's last delivered ID.
    fn update_position(&mut self, position: StreamId, now_ms: u64) {
        if self.position != Some(position) {
            if self.position.is_some() {
                self.position_since_ms = now_ms;
            }
            self.position = Some(position);
            self.behind_ms = None;
        }
        let tail = self.sample.as_ref().map(LagSample::tail);
        let is_behind = tail.is_some_and(|tail| tail > position);
        self.behind_ms = is_behind.then(|| self.behind_ms.unwrap_or(now_ms));
    }

    /// Records a queue's progress within a batch, which does not change the last delivered ID.
    fn update_processed(&mut self, processed: u64, now_ms: u64) {
        if processed > self.processed {
            self.processed = processed;
            self.behind_ms = self.behind_ms.and(Some(now_ms));
        }
    }

    /// Returns the age of an entry that is next to be processed.
    fn age(&self, id: StreamId, now_ms: u64, wall_ms: u64) -> Option<Duration> {
        if id.checked_timestamp().is_some() {
            return Some(Duration::from_millis(wall_ms.saturating_sub(id.ms())));
        }
        let (_, sampled_ms) = self.waiting?;
        Some(Duration::from_millis(now_ms.saturating_sub(sampled_ms)))
    }

    fn apply_sample(
        &mut self,
        position: Option<(StreamId, Option<u64>)>,
        reply: &ServerSample,
        now_ms: u64,
        wall_ms: u64,
    ) {
        let stream = reply.stream.unwrap_or_default();
        let group = reply.group;
        self.anchor = group.and_then(|g| g.anchor(&stream, reply.ordinal, self.anchor));

        let lag = match (position, self.anchor, group) {
            (Some((id, ordinal)), ..) => stream.entries_after(id, ordinal),
            (None, Some(anchor), _) => anchor.unread(&stream),
            (None, None, Some(group)) => stream.entries_after(group.delivered, None),
            // Without a position, the lag is known only if the stream is empty.
            (None, None, None) => (stream.length() == 0).then_some(0),
        };

        let reached = group.map(|g| g.delivered).or(position.map(|(id, _)| id));
        if self.waiting.is_none_or(|(id, _)| Some(id) <= reached) {
            self.waiting = stream.newest.map(|id| (id, now_ms));
        }

        let oldest_age = group.and_then(|g| {
            if lag == Some(0) {
                return Some(Duration::ZERO);
            }
            let since = g.delivered.max(stream.first.unwrap_or_default());
            self.age(since, now_ms, wall_ms)
        });
        let waiting = reply.pending_sample.waiting;
        let sample = LagSample {
            taken_ms: now_ms,
            reply: *reply,
            lag,
            oldest_age,
            pending_age: waiting.and_then(|id| self.age(id, now_ms, wall_ms)),
            delayed_age: reply
                .first_delayed_ms
                .and_then(|due_ms| wall_ms.checked_sub(due_ms))
                .map(Duration::from_millis),
        };
        self.sample = Some(sample);

        // The tail may have changed, so recheck whether the position is behind it.
        let position = group.map(|g| g.delivered).or(self.position);
        if let Some(position) = position {
            self.update_position(position, now_ms);
        }
    }

    fn fill_status(
        &self,
        tracker: &LagTracker,
        lane: LaneReads,
        status: &mut PartitionStatus,
        now_ms: u64,
        wall_ms: u64,
    ) {
        let since = |then_ms: u64| Duration::from_millis(now_ms.saturating_sub(then_ms));
        let sample = self.sample.as_ref();
        let fresh =
            sample.filter(|sample| now_ms.saturating_sub(sample.taken_ms) <= tracker.fresh_ms);
        status.recent_dead_letters = self.dead_letters.sum(now_ms);
        status.position_unchanged = self.position.map(|_| since(self.position_since_ms));
        status.sample_is_fresh = fresh.is_some();
        status.behind_for = self.behind_ms.filter(|_| fresh.is_some()).map(since);
        status.retry_lag = fresh.and_then(|sample| sample.reply.retry_age);
        status.delayed_lag = fresh.and_then(|sample| sample.delayed_age);

        if let Some(sample) = sample {
            status.sample_age = Some(since(sample.taken_ms));
            status.stream_length = Some(sample.stream().length());
            status.tail = Some(sample.tail());
            status.lag_entries = sample.lag;
            status.oldest_idle = sample.reply.pending_sample.oldest_idle;
            status.max_deliveries = sample.reply.pending_sample.max_deliveries;

            if tracker.is_queue {
                status.unread = sample.lag;
                status.pending = status.pending.or(sample.reply.group.map(|g| g.pending));
            }
        }

        let position = (status.position.version > 0).then_some(status.position.id);
        status.caught_up = match fresh {
            _ if lane.is_reading => lane.last_read_empty,
            Some(sample) if tracker.is_queue => sample.lag == Some(0),
            Some(sample) => position >= Some(sample.tail()),
            None => false,
        };

        // No unprocessed entry can be older than the lane's last empty read.
        let since_empty_read = lane.last_empty_read_ms.map(since);
        let has_no_batch = lane.is_reading && lane.last_read_empty;
        let pending_age = fresh.and_then(|sample| sample.pending_age);
        status.pending_lag = pending_age
            .filter(|_| !has_no_batch)
            .map(|age| age.min(since_empty_read.unwrap_or(age)));

        if status.caught_up {
            status.lag_entries = Some(0);
            status.unread = tracker.is_queue.then_some(0);
            status.lag = Some(Duration::ZERO);
            return;
        }

        if status.state == LaneState::Starting && self.behind_ms.is_none() {
            return; // Nothing shows yet that there are unread entries.
        }

        let (age, since_sample) = if tracker.is_queue {
            (sample.and_then(|sample| sample.oldest_age), None)
        } else {
            let first = sample.and_then(|sample| sample.stream().first);
            let next = position.filter(|id| *id > StreamId::MIN).max(first);
            let age = next.and_then(|id| self.age(id, now_ms, wall_ms));
            // If the sampled tail is processed, no unread entry can be older than the sample.
            let processed = sample.filter(|sample| status.position.id >= sample.tail());
            (age, processed.map(|sample| since(sample.taken_ms)))
        };

        let upper_bounds = [age, since_sample, since_empty_read];
        status.lag = upper_bounds.into_iter().flatten().min();
    }
}

/// A counter with a sliding window of one-minute buckets.
#[derive(Debug, Default)]
struct WindowCounter {
    total: u64,
    /// The minute of the last update.
    minute: u64,
    buckets: [u64; WINDOW_MINUTES],
}

impl WindowCounter {
    /// Adds the increase of `total` to the current bucket.
    fn update(&mut self, total: u64, now_ms: u64) {
        let minute = now_ms / MINUTE_MS;
        for expired in (self.minute + 1..=minute).rev().take(WINDOW_MINUTES) {
            self.buckets[expired as usize % WINDOW_MINUTES] = 0;
        }
        self.minute = self.minute.max(minute);
        self.buckets[self.minute as usize % WINDOW_MINUTES] += total.saturating_sub(self.total);
        self.total = total;
    }

    fn sum(&self, now_ms: u64) -> u64 {
        let minute = now_ms / MINUTE_MS;
        let minutes = (self.minute + 1).saturating_sub(WINDOW_MINUTES as u64)..=self.minute;
        minutes
            .filter(|m| m + WINDOW_MINUTES as u64 > minute)
            .map(|m| self.buckets[m as usize % WINDOW_MINUTES])
            .sum()
    }
}

#[cfg(test)]
mod tests;
