//! Health report types.

use std::{fmt, time::Duration};

use serde::Serialize;

use crate::{assignment::Ownership, metrics::Backlog};

/// The health of a process or a partition.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub enum Status {
    /// Working normally.
    Healthy,
    /// Working, but needs attention.
    Degraded,
    /// Unable to process some or all messages.
    Unhealthy,
}

/// Defines the rule enum together with each variant's name and status, to keep them in sync.
macro_rules! rules {
    (
        $(#[$attr:meta])*
        pub enum $name:ident { $( $(#[$vattr:meta])* $variant:ident: $status:ident, )+ }
    ) => {
        $(#[$attr])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
        #[non_exhaustive]
        pub enum $name { $( $(#[$vattr])* $variant, )+ }

        impl $name {
            /// All rules, in priority order.
            pub const ALL: &'static [Self] = &[$( Self::$variant ),+];

            /// Returns the status that results when this rule matches.
            pub const fn status(self) -> Status {
                match self { $( Self::$variant => Status::$status, )+ }
            }

            /// Returns the variant name.
            pub const fn name(self) -> &'static str {
                match self { $( Self::$variant => stringify!($variant), )+ }
            }
        }
    };
}

rules! {
    /// A health rule. Variants are listed in priority order.
    ///
    #[doc = include_str!("../docs/health.md")]
    pub enum Rule {
        /// Redis is unreachable, the last commit of positions timed out, or a request timed out in the last 15 s and the
        /// server has not replied since.
        ConnectionDown: Unhealthy,
        /// Several listed servers are primaries, or the sentinels announce different ones.
        MultiplePrimaries: Unhealthy,
        /// Redis rejects reads of a partition, its lane panicked, or a live reader's topic does not match its settings.
        Refused: Unhealthy,
        /// A stored position is beyond the end of its stream, and an operator must reset it.
        PositionAhead: Unhealthy,
        /// A newer process uses the same instance name, so this instance stopped consuming.
        Superseded: Unhealthy,
        /// This instance's leases expired. It delivers no messages until it reacquires them.
        LeaseExpired: Unhealthy,
        /// A partition is blocked because its consumer has `dead_letters_max_len` dead letters, or they use a tenth of
        /// `maxmemory`.
        DeadLettersFull: Unhealthy,
        /// A partition has been blocked for longer than `unhealthy_blocked`.
        BlockedTooLong: Unhealthy,
        /// A running partition with a backlog has made no progress for `unhealthy_behind`.
        BehindTail: Unhealthy,
        /// Consumers exist, but all of them were stopped on request or failed to start.
        NoConsumerStarted: Unhealthy,
        /// Every partition was stopped by the error policy.
        AllPartitionsStopped: Unhealthy,
        /// A partition's backlog or server is full, and a publish by this process was rejected.
        TopicFull: Unhealthy,
        /// A call that starts a consumer has not returned, or partitions are starting and none is being read yet.
        /// Also applies until a consumer's first lease renewal, and while a restarted consumer owns nothing because
        /// its previous process still holds the leases.
        Starting: Degraded,
        /// A consumer failed to start in the last 10 minutes and has not started since.
        StartFailed: Degraded,
        /// A partition is blocked by a failing message that must not be skipped, or by too many waiting retries.
        Blocked: Degraded,
        /// A partition was stopped by the error policy.
        Stopped: Degraded,
        /// A handler call has been running for longer than `degraded_stalled`.
        Stalled: Degraded,
        /// An operator [paused](crate::admin::Admin::pause) a partition.
        Paused: Degraded,
        /// A partition's estimated lag exceeds `degraded_lag`.
        Lagging: Degraded,
        /// A partition's backlog has reached 80% of `max_backlog` or `max_backlog_bytes`, or its server 75% of `maxmemory`.
        BacklogHigh: Degraded,
        /// Partitions have been unassigned for longer than one lease renewal interval.
        /// Also applies while partitions are [orphaned](Ownership::orphaned).
        Unassigned: Degraded,
        /// In the last 10 minutes, a failover or restart of Redis was found to have lost messages that this process
        /// published or read.
        TailLost: Degraded,
        /// Unread messages were found to be missing in the last 10 minutes.
        Gap: Degraded,
        /// An external payload (`claim_check_above`) was found to be missing in the last 10 minutes.
        PayloadMissing: Degraded,
        /// Queue modes: a pending message has been idle for longer than 15 minutes.
        PendingTooLong: Degraded,
        /// Queue modes: a pending message was delivered at least 10 times.
        DeliveredTooOften: Degraded,
        /// The position of a partition cannot be committed, so a restart would redeliver processed messages.
        CommitFailing: Degraded,
        /// This instance dead-lettered at least 100 messages of a partition
        /// within 10 minutes.
        DeadLetters: Degraded,
        /// A consumer's dead letters have reached half of `dead_letters_max_len`.
        DeadLettersHalfFull: Degraded,
        /// The latest publish to a topic failed within the last 10 minutes, or publishes keep failing between
        /// successes. Invalid messages and a full buffer do not count.
        PublishFailing: Degraded,
        /// No sentinel reports a primary, so a failover would not be noticed.
        SentinelsDown: Degraded,
        /// A caught-up consumer has received no messages for longer than `degraded_silence`.
        Idle: Degraded,
        /// No other rule matches.
        Healthy: Healthy,
    }
}

/// The process-wide inputs of a health evaluation. The default has no consumers and no failures.
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct HealthContext {
    /// The partition assignment of each consumer.
    pub ownership: Vec<Ownership>,
    /// The connection error, if Redis is unreachable.
    pub connection_error: Option<String>,
    /// A description of the conflict, if several listed servers are primaries.
    pub primary_conflict: Option<String>,
    /// The error, if Sentinel is used and no sentinel reports a primary.
    pub sentinel_error: Option<String>,
    /// The topics to which publishing fails, each with its latest error.
    pub publish_failures: Vec<(String, String)>,
    /// The backlogs of the topics in use, each with whether it is full and has rejected a publish by this process.
    pub backlogs: Vec<(Backlog, bool)>,
    /// The topics that recently lost messages in a failover, each with a description.
    pub lost_tails: Vec<(String, String)>,
    /// The consumers (`topic/consumer`) whose start is in progress.
    pub starting: Vec<String>,
    /// The consumers whose last start failed, each with the error and the time since then.
    pub failed_starts: Vec<(String, String, Duration)>,
    /// The number of consumers.
    pub consumers: usize,
    /// The number of consumers that were not stopped on request.
    pub consumers_started: usize,
    /// Descriptions of thread failures that require a process restart.
    pub liveness_failures: Vec<String>,
}

/// The health of all consumers and publishers in a process. Displays as one line, and implements `Serialize`.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
/// let health = streams.health();
/// if !health.is_ready() {
///     eprintln!("{health}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// The overall status.
    pub status: Status,
    /// The highest-priority rule that matches.
    pub rule: Rule,
    /// A human-readable summary of the problems in priority order, joined by `; `. It describes the
    /// first match of each rule and counts the others. Empty when healthy.
    pub description: String,
    /// All detected problems, in priority order.
    pub reasons: Vec<Reason>,
    /// Descriptions of failures that require a process restart. See [`is_live`](Self::is_live).
    pub liveness_failures: Vec<String>,
    /// Machine-readable details.
    pub data: HealthData,
}

/// One detected health problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Reason {
    /// The rule that matched.
    pub rule: Rule,
    /// The affected partition (`topic[partition]/consumer`), consumer (`topic/consumer`) or topic. Empty
    /// if the whole process is affected.
    pub subject: String,
    /// A human-readable description.
    pub message: String,
}

/// Machine-readable health details. Only [`consumers`](Self::consumers) includes consumers that
/// were stopped on request.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize)]
#[non_exhaustive]
pub struct HealthData {
    /// The number of consumers.
    pub consumers: usize,
    /// The number of consumers that were not stopped on request.
    pub consumers_started: usize,
    /// The number of partitions in this process, including those stopped by a failure.
    pub partitions: usize,
    /// The number of blocked partitions.
    pub partitions_blocked: usize,
    /// The number of stopped partitions.
    pub partitions_stopped: usize,
    /// The number of partitions that have not completed their first read.
    pub partitions_starting: usize,
    /// The number of partitions whose position is before the last sampled end of the stream.
    pub partitions_behind: usize,
    /// The partition with the highest lag and that lag, if known.
    pub worst_lag: Option<(String, Duration)>,
    /// The lag of that partition in messages, if known.
    pub worst_lag_entries: Option<u64>,
    /// The connection error, if Redis is unreachable.
    pub connection: Option<String>,
    /// A partition that exceeds `unhealthy_behind`, and its time without progress.
    pub behind: Option<(String, Duration)>,
    /// Whether a partition has been unassigned for too long or has conflicting owners.
    pub ownership_degraded: bool,
    /// A consumer that exceeds `degraded_silence`.
    pub idle_consumer: Option<String>,
}

impl HealthData {
    /// Returns the details as key-value pairs, using the RedisEvents key names.
    ///
    /// Durations are integer milliseconds. Unknown values are omitted.
    pub fn pairs(&self) -> Vec<(&'static str, String)> {
        let mut pairs = vec![
            ("consumers", self.consumers.to_string()),
            ("consumersStarted", self.consumers_started.to_string()),
            ("partitions", self.partitions.to_string()),
            ("partitionsBlocked", self.partitions_blocked.to_string()),
            ("partitionsStopped", self.partitions_stopped.to_string()),
            ("partitionsStarting", self.partitions_starting.to_string()),
            ("partitionsBehind", self.partitions_behind.to_string()),
        ];
        if let Some((partition, lag)) = &self.worst_lag {
            pairs.push(("worstLagMs", lag.as_millis().to_string()));
            pairs.push(("worstLagPartition", partition.clone()));
        }
        if let Some(entries) = self.worst_lag_entries {
            pairs.push(("worstLagEntries", entries.to_string()));
        }
        pairs.extend(self.connection.clone().map(|error| ("connection", error)));
        if let Some((partition, time)) = &self.behind {
            pairs.push(("behindPartition", partition.clone()));
            pairs.push(("behindMs", time.as_millis().to_string()));
        }
        pairs.push(("ownershipDegraded", self.ownership_degraded.to_string()));
        pairs.extend(self.idle_consumer.clone().map(|c| ("silentConsumer", c)));
        pairs
    }
}

impl Health {
    /// Returns `false` if the process should be restarted. Served at `/healthz` (feature `http`).
    ///
    /// Liveness fails if a thread exited unexpectedly, a handler call exceeds `degraded_stalled`, or
    /// [`BehindTail`](Rule::BehindTail) matches. It does not fail because of a Redis outage, a
    /// pause, an idle topic or a partition stopped by its error policy, since a restart would not
    /// help.
    pub fn is_live(&self) -> bool {
        self.liveness_failures.is_empty()
    }

    /// Returns `true` if the process has finished starting and is not
    /// [`Unhealthy`](Status::Unhealthy).
    pub fn is_ready(&self) -> bool {
        self.status != Status::Unhealthy && self.rule != Rule::Starting
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.description.as_str() {
            "" => write!(f, "{:?}", self.status),
            description => write!(f, "{:?} ({:?}): {description}", self.status, self.rule),
        }
    }
}
