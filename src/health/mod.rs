//! Health checks and partition status.
//!
//! [`Streams::health`](crate::Streams::health) returns a [`Health`] report without contacting
//! Redis. Use [`Health::is_live`] and [`Health::is_ready`] for probes. Each problem has
//! a [`Cause`].
//!
//! [`PartitionStatus`] has the lag and counters of one partition. [`evaluate`] and
//! [`diagnose`] apply the rules to statuses that you supply.
//!
#![doc = include_str!("../docs/links.txt")]
#![doc = include_str!("causes.md")]

// Measuring: the `sampler` thread feeds each lane's `lag_tracker`, and parses `group_replies` for queues.
// It reads `retry_ages` for the messages that have left their partition.
// Each lane feeds its own `failure_rate`.
// Evaluating: `diagnosis` finds the problems of a partition. `rules` adds those of the process, and produces the types
// in `report`, which `http` serves.
// For operators: `lane_report` has the diagnosis as an instance stores it in Redis.

mod diagnosis;
mod failure_rate;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod group_replies;
#[cfg(feature = "http")]
mod http;
mod lag_tracker;
pub(crate) mod lane_report;
mod report;
mod retry_ages;
mod rules;
mod sampler;

#[cfg(feature = "http")]
pub(crate) use self::http::HttpResponse;
#[cfg(feature = "http")]
pub use self::http::HttpServer;

pub use self::{
    diagnosis::diagnose,
    report::{FailedStart, Health, HealthContext, Problem, Status},
    rules::evaluate,
};
pub(crate) use self::{
    failure_rate::FailureRate,
    lag_tracker::LagTracker,
    retry_ages::RetryAges,
    rules::{earlier_losses, liveness_failure},
    sampler::{SampleTarget, Sampler},
};
pub use crate::{
    metrics::{
        cause::Cause,
        partition_status::{PartitionStatus, Thresholds},
    },
    net::ReplicaStatus,
};
