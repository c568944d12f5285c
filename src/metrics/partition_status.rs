//! The status snapshot of a partition.

use std::{fmt, sync::Arc, time::Duration};

use super::{Cause, LaneId, LaneState, RequestTotals};
use crate::{
    config::{ConsumerSettings, Delivery},
    wire::{Position, StreamId},
};

/// A snapshot of one partition of a consumer.
///
/// Lag, stream and pending fields are sampled from Redis every 15 s; see
/// [`sample_age`](Self::sample_age). Unknown values are `None`. Sampling needs the `XINFO`
/// permission, plus `XPENDING` in the queue modes, and logs a warning if it is denied. Counters
/// start at 0 each time the partition is assigned to this instance.
///
/// [`diagnose`](crate::health::diagnose) returns its problems, and the [metrics](crate::metrics#reference) have more counters.
/// The `Default` value has no sample and the default thresholds, for use in tests.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct PartitionStatus {
    /// The topic.
    pub topic: Arc<str>,
    /// The consumer's name.
    pub consumer: Arc<str>,
    /// Whether the consumer is a live reader.
    pub(crate) is_live_reader: bool,
    /// The partition, or the retry lane of a queue.
    pub partition: LaneId,
    /// The state of the lane.
    pub state: LaneState,
    /// Whether the lane is paused or stopped because the application asked for it, which is not a problem.
    pub is_state_requested: bool,
    /// A description of the lane's problem, only for display. Empty if it has none.
    pub reason: String,
    /// The message that the reason refers to. `None` for a failed batch in which no single message is known to fail.
    pub message_id: Option<StreamId>,
    /// The partition of that message, if it holds up the lane. A retry lane has messages of all partitions.
    pub(crate) message_partition: Option<u32>,
    /// The error of a recent failed handler call, or empty. It is updated at most ten times per second.
    pub last_error: String,
    /// Whether 10 of the last 50 attempts have failed, the latest within 15 s. After 10 failures in a row with no success
    /// in any partition, that time is 10 minutes. Attempts that block do not count.
    pub(crate) is_failing: bool,
    /// The consumer's recent requests in all partitions of this instance, if most have timed out or failed.
    pub(crate) unanswered: Option<RequestTotals>,
    /// The time spent in the current state.
    pub in_state: Duration,
    /// The position up to which messages are processed. Always the default value for a
    /// [queue](crate::config::Delivery).
    pub position: Position,
    /// The oldest unprocessed message, which the position cannot pass. Only set for an ordered consumer with
    /// [`concurrency`](crate::consumer::ConsumerBuilder::concurrency), while it has read such a message.
    pub held_by: Option<StreamId>,
    /// Why the position is not stored in Redis, while background commits fail.
    pub commit_error: Option<String>,
    /// The cause of `commit_error`.
    pub(crate) commit_cause: Cause,
    /// Whether a message has waited for the consumer's `rate_limit` within the last 2 s.
    pub is_rate_limited: bool,
    /// The time since the position changed, checked once per second. Queue modes use the group's
    /// last delivered ID.
    pub position_unchanged: Option<Duration>,
    /// Whether the lane's last read was empty or, if it is not reading, a fresh sample shows no
    /// backlog. `false` while the lane waits for a worker or delivers a replay.
    ///
    /// It can stay `false` while messages keep arriving. To check that a live reader has handled its backlog, use
    /// [`Consumer::is_loaded`](crate::Consumer::is_loaded).
    pub caught_up: bool,
    /// The exact number of unprocessed messages (queue modes: undelivered messages). `None` if it
    /// cannot be determined, for example after `XDEL`.
    pub lag_entries: Option<u64>,
    /// The age of the oldest unfinished message, counted from when it was due, which `degraded_lag` limits. The
    /// [guide](crate::health#lag) lists the messages that count.
    ///
    /// For unread messages it is an upper bound, and zero if [caught up](Self::caught_up). If the stream's IDs are
    /// [not times](StreamId::checked_timestamp), this is the time since a sample first showed the backlog.
    /// `None` while the lane is starting, unless a sample has found unread messages.
    pub lag: Option<Duration>,
    /// Leased queues: the age of the second oldest pending message, as of the last sample. The oldest may be a long job.
    /// Work queues and retry lanes: how long the lane has held jobs that wait for another job, or for a pause to end.
    pub(crate) pending_lag: Option<Duration>,
    /// The age of the oldest unfinished retry or replay, as of the last sample.
    pub(crate) retry_lag: Option<Duration>,
    /// How long the first delayed message had been due at the last sample.
    pub(crate) delayed_lag: Option<Duration>,
    /// The stream length, including messages that were already read.
    pub stream_length: Option<u64>,
    /// The ID of the newest entry, or `0-0` if the stream is empty.
    pub tail: Option<StreamId>,
    /// The age of the last sample, if any.
    pub sample_age: Option<Duration>,
    /// Whether the sample is recent enough for health rules: at most one minute or four intervals
    /// old, whichever is longer.
    pub sample_is_fresh: bool,
    /// How long the position has been behind the tail without progress or a wait for a retry. `None` if it
    /// is not behind or the sample is stale.
    pub behind_for: Option<Duration>,
    /// Messages handled successfully since start. It can omit a transaction whose commit got no reply.
    pub handled: u64,
    /// Messages skipped after a failure under `on_error = "discard"`.
    pub skipped: u64,
    /// Messages dead-lettered since start. See `Admin::dead_letters`.
    pub dead_lettered: u64,
    /// Messages dead-lettered in about the last 10 minutes.
    pub(crate) recent_dead_letters: u64,
    /// The consumer's stored dead letters, as of the last sample. Set on only one of its partitions.
    pub dead_letters: Option<u64>,
    /// Queue modes: messages scheduled for retry since start.
    pub retried: u64,
    /// Queue modes: messages not yet delivered to any member, as of the last sample.
    pub unread: Option<u64>,
    /// Queue modes: messages delivered to any member but not acknowledged, as of the last sample.
    /// They are not counted in [`unread`](Self::unread).
    pub pending: Option<u64>,
    /// Failed handler calls since start, including each retry of a blocked message.
    pub failures: u64,
    /// Gaps detected since start. A gap occurs when messages are removed before they are read.
    pub gaps: u64,
    /// Messages known to be lost in gaps.
    pub lost: u64,
    /// Unread messages that were already trimmed at the last sample, or 0 if unknown. They move to
    /// `lost` when the lane reaches the gap, or immediately in the queue modes.
    pub missing: u64,
    /// The time since a message's external payload (`claim_check_above`) was last found to be missing.
    pub(crate) since_payload_missing: Option<Duration>,
    /// The time since a message was last [skipped](Self::skipped).
    pub(crate) since_skip: Option<Duration>,
    /// Describes how the `filter` of another running instance differs, if one does.
    pub(crate) filter_difference: Option<String>,
    /// The duration of the current handler call, if any.
    pub handler_elapsed: Option<Duration>,
    /// The current or latest local attempt at the in-flight message, starting at 1. It is 0 if no
    /// message is in flight.
    pub attempt: u32,
    /// The limits that the health rules apply.
    pub thresholds: Thresholds,

    // Inputs of the health rules and the metrics, which the tests of this crate also read.
    /// The cause that a blocked or running lane has reported with the [`reason`](Self::reason), or else
    /// [`Healthy`](Cause::Healthy). [`diagnose`](crate::health::diagnose) gives the full diagnosis.
    #[doc(hidden)]
    pub reported_cause: Cause,
    /// Queue modes: messages completed after another member claimed them, and therefore handled
    /// twice.
    #[doc(hidden)]
    pub late: u64,
    /// Queue modes: the longest idle time among the first 100 pending messages. The idle time is
    /// reset periodically while a handler runs.
    #[doc(hidden)]
    pub oldest_idle: Option<Duration>,
    /// Queue modes: the highest delivery count among the first 100 pending messages.
    #[doc(hidden)]
    pub max_deliveries: Option<u64>,
    /// Entries rejected by the consumer's filter since start.
    #[doc(hidden)]
    pub filtered: u64,
    /// Connections opened since start. An idle lane also reconnects after a pause, or to do other work.
    #[doc(hidden)]
    pub connects: u64,
    /// The time since the last gap was detected.
    #[doc(hidden)]
    pub since_gap: Option<Duration>,
}

impl PartitionStatus {
    /// Returns the highest age of the unfinished messages that are not among the unread ones.
    pub(crate) fn other_lag(&self) -> Option<Duration> {
        self.pending_lag.max(self.retry_lag).max(self.delayed_lag)
    }

    /// Returns whether the lane was paused by the application rather than by an operator.
    pub(crate) fn is_paused_by_application(&self) -> bool {
        self.state == LaneState::Paused && self.is_state_requested
    }

    /// Returns whether the lane was stopped on request rather than by a failure.
    pub(crate) fn was_stopped_on_request(&self) -> bool {
        self.state == LaneState::Stopped && self.is_state_requested
    }
}

impl fmt::Display for PartitionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}[{}]/{}", self.topic, self.partition, self.consumer)
    }
}

/// The limits at which a partition becomes degraded or unhealthy, from the consumer's settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Thresholds {
    /// The duration after which a handler call is stalled (`degraded_stalled`). Zero disables the
    /// rule.
    pub degraded_stalled: Duration,
    /// The time after which a blocked partition is unhealthy (`unhealthy_blocked`). Zero disables the rule.
    pub unhealthy_blocked: Duration,
    /// The time without progress after which a partition with a backlog is unhealthy
    /// (`unhealthy_behind`). Zero disables the rule.
    pub unhealthy_behind: Duration,
    /// The lag above which a partition is degraded (`degraded_lag`). Zero disables the rule.
    pub degraded_lag: Duration,
    /// The time without messages after which a consumer is degraded (`degraded_silence`).
    /// Zero disables the rule.
    pub degraded_silence: Duration,
    /// The idle time of a pending message above which a partition is degraded: the larger of
    /// 15 minutes and `claim_idle`. Zero disables the rule.
    pub degraded_pending: Duration,
    /// The delivery count at which a pending message degrades the partition.
    /// Zero disables the rule.
    pub degraded_deliveries: u64,
    /// The number of dead letters within about 10 minutes that degrades the partition. Zero disables the rule.
    pub degraded_dead_letters: u64,
    /// The number of stored dead letters that degrades the consumer: half of `dead_letters_max_len`.
    /// Zero under `dead_letters_evict`, which disables the rule.
    pub degraded_stored_dead_letters: u64,
}

impl Thresholds {
    pub(crate) fn new(settings: &ConsumerSettings) -> Self {
        // Work queue members share partitions, so no single member can be behind.
        let behind = match settings.delivery {
            Delivery::WorkQueue => Duration::ZERO,
            Delivery::Ordered | Delivery::LeasedQueue => settings.unhealthy_behind,
        };

        // The idle time of an in-flight message may approach `claim_idle` between refreshes.
        let pending = match settings.degraded_pending {
            Duration::ZERO => Duration::ZERO,
            limit => limit.max(settings.claim_idle),
        };

        Self {
            degraded_stalled: settings.degraded_stalled,
            unhealthy_blocked: settings.unhealthy_blocked,
            unhealthy_behind: behind,
            degraded_lag: settings.degraded_lag,
            degraded_silence: settings.degraded_silence,
            degraded_pending: pending,
            degraded_deliveries: settings.degraded_deliveries.into(),
            degraded_dead_letters: settings.degraded_dead_letters.into(),
            degraded_stored_dead_letters: if settings.dead_letters_evict {
                0
            } else {
                settings.dead_letters_max_len.div_ceil(2)
            },
        }
    }
}

impl Default for Thresholds {
    fn default() -> Self {
        Self::new(&ConsumerSettings::default())
    }
}
