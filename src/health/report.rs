//! Health report types.

use std::{fmt, time::Duration};

use serde::{Serialize, Serializer};

use crate::{
    base::clock,
    metrics::{Backlog, Cause},
    net::ReplicaStatus,
    topic::Ownership,
    wire::StreamId,
};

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
    /// The error, if the server of a consumer rejects `PING` because it rejects all writes (`MISCONF`).
    pub write_rejection: Option<String>,
    /// Problems to report as they are, such as failing publishes and messages lost in a failover. An application can
    /// add its own.
    pub problems: Vec<Problem>,
    /// The backlogs of the topics in use.
    pub backlogs: Vec<Backlog>,
    /// The replicas of each primary, which are reported as they are.
    pub replicas: Vec<ReplicaStatus>,
    /// The consumers (`topic/consumer`) whose start is in progress.
    pub starting: Vec<String>,
    /// The consumers whose last start failed.
    pub failed_starts: Vec<FailedStart>,
    /// The number of consumers. Live readers count only after `Streams::stop`.
    pub consumers: usize,
    /// The number of those consumers that were not stopped on request.
    pub consumers_started: usize,
    /// Descriptions of thread failures that require a process restart.
    pub liveness_failures: Vec<String>,
}

/// The failed start of a consumer, in a [`HealthContext`].
#[derive(Clone, Default, Debug)]
#[non_exhaustive]
pub struct FailedStart {
    /// The consumer, as `topic/consumer`.
    pub subject: String,
    /// The text of the error.
    pub error: String,
    /// The time since the failure.
    pub age: Duration,
    /// Whether it was a live reader, whose failed start does not affect readiness.
    pub is_live_reader: bool,
}

/// The health of all consumers and publishers of a client. Displays as one line, and implements `Serialize`.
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
    /// The cause of the first problem.
    pub cause: Cause,
    /// A human-readable summary of the problems, joined by `; `. It describes the first problem of each
    /// cause and counts the others. Empty when healthy.
    pub description: String,
    /// All detected problems, by descending status and then by cause. If the worst is a full topic, the cause that
    /// delays its slowest consumer comes first.
    pub problems: Vec<Problem>,
    /// Descriptions of failures that require a process restart. See [`is_live`](Self::is_live).
    pub liveness_failures: Vec<String>,
    /// The replicas of each primary on which this client's writes or reads wait for the replicas in sync. They do not
    /// affect the status.
    pub replicas: Vec<ReplicaStatus>,
    pub(super) is_ready: bool,
}

/// A problem of a process, a topic, a consumer or a partition. Displays as its reason and duration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Problem {
    /// Whether the problem makes the process degraded or unhealthy.
    pub status: Status,
    /// The cause.
    pub cause: Cause,
    /// The affected partition (`topic[partition]/consumer`), consumer (`topic/consumer`) or topic. Empty
    /// if the whole process is affected.
    pub subject: String,
    /// A description, only for display.
    pub reason: String,
    /// The affected message, if known.
    pub message_id: Option<StreamId>,
    /// How long the problem has lasted, if the lane's state shows it. Serialized as `duration_ms`.
    #[serde(rename = "duration_ms", serialize_with = "serialize_ms")]
    pub duration: Option<Duration>,
}

impl Problem {
    /// Creates a problem of the whole process.
    pub fn new(status: Status, cause: Cause, reason: impl Into<String>) -> Self {
        Self {
            status,
            cause,
            subject: String::new(),
            reason: reason.into(),
            message_id: None,
            duration: None,
        }
    }

    pub(crate) fn with_subject(mut self, subject: impl Into<String>) -> Self {
        self.subject = subject.into();
        self
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)?;
        if self.duration.is_some() {
            write!(f, " ({} for {})", self.cause, seconds(self.duration))?;
        }
        Ok(())
    }
}

#[expect(clippy::ref_option, reason = "serde passes a reference")]
fn serialize_ms<S: Serializer>(time: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    time.map(clock::ceil_ms).serialize(to)
}

pub(super) fn seconds(time: Option<Duration>) -> String {
    format!("{:.1} s", time.unwrap_or_default().as_secs_f64())
}

impl Health {
    /// Returns `false` if the process should be restarted. Served at `/healthz` (feature `http`).
    ///
    /// Liveness fails if a thread exited unexpectedly, a panic has dropped a consumer, a handler call exceeds
    /// `degraded_stalled`, a pool has abandoned too many calls after `handler_timeout`, a position exceeds
    /// `unhealthy_behind`, a consumer's topic was recreated with another `co_locate_partitions`, or
    /// `on_error = "fail"` has stopped all consumers.
    ///
    /// It does not fail because of a Redis outage, a pause, an idle topic or a partition stopped by its error policy,
    /// since a restart would not help. Nor does it fail for a consumer whose `on_fail` hook was called.
    pub fn is_live(&self) -> bool {
        self.liveness_failures.is_empty()
    }

    /// Returns `true` if the process has started and can use Redis. Served at `/readyz` (feature `http`).
    ///
    /// Readiness fails while a consumer starts, while Redis is unreachable or rejects reads or lease renewals, and if
    /// every consumer has failed to start or was stopped on request. It does not fail because of handler errors, lag
    /// or a full topic, even if the status is [`Unhealthy`](Status::Unhealthy). Those affect all instances at once,
    /// so a probe would take the whole service offline. Live readers that start, fail to start or stop do not affect it.
    pub fn is_ready(&self) -> bool {
        self.is_ready
    }
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.description.as_str() {
            "" => write!(f, "{:?}", self.status),
            description => write!(f, "{:?} ({}): {description}", self.status, self.cause),
        }
    }
}
