//! Health report types.

use std::{fmt, time::Duration};

use serde::Serialize;

use crate::{
    metrics::{Backlog, Cause},
    topic::Ownership,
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
    /// The topics to which publishing fails, each with the cause and the text of its latest error.
    pub publish_failures: Vec<(String, Cause, String)>,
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
    /// The cause of the first problem.
    pub cause: Cause,
    /// A human-readable summary of the problems, joined by `; `. It describes the first problem of each
    /// cause and counts the others. Empty when healthy.
    pub description: String,
    /// All detected problems, by descending status and then by cause. If the worst is a full topic, the cause that
    /// delays its slowest consumer comes first.
    pub reasons: Vec<Reason>,
    /// Descriptions of failures that require a process restart. See [`is_live`](Self::is_live).
    pub liveness_failures: Vec<String>,
    pub(super) is_ready: bool,
}

/// One detected health problem.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct Reason {
    /// Whether the problem makes the process degraded or unhealthy.
    pub status: Status,
    /// The cause.
    pub cause: Cause,
    /// The affected partition (`topic[partition]/consumer`), consumer (`topic/consumer`) or topic. Empty
    /// if the whole process is affected.
    pub subject: String,
    /// A human-readable description.
    pub message: String,
}

impl Health {
    /// Returns `false` if the process should be restarted. Served at `/healthz` (feature `http`).
    ///
    /// Liveness fails if a thread exited unexpectedly, a handler call exceeds `degraded_stalled`, a pool has
    /// abandoned too many calls after `handler_timeout`, or
    /// a position exceeds `unhealthy_behind`. It does not fail because of a Redis outage, a
    /// pause, an idle topic or a partition stopped by its error policy, since a restart would not
    /// help.
    pub fn is_live(&self) -> bool {
        self.liveness_failures.is_empty()
    }

    /// Returns `true` if the process has started and can use Redis. Served at `/readyz` (feature `http`).
    ///
    /// Readiness fails while a consumer starts, while Redis is unreachable or rejects reads or lease renewals, and if
    /// every consumer has failed to start or was stopped on request. It does not fail because of handler errors, lag
    /// or a full topic, even if the status is [`Unhealthy`](Status::Unhealthy). Those affect all instances at once,
    /// so a probe would take the whole service offline.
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
