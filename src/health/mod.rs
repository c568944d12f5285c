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

// `retry_ages` reads the ages of the messages that have left their partition. `consumer::observe` measures the rest.
// Evaluating: `diagnosis` finds the problems of a partition. `rules` adds those of the process, and produces the types
// in `report`, which `http` serves.
// For operators: `lane_report` has the diagnosis as an instance stores it in Redis.

mod diagnosis;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
#[cfg(feature = "http")]
mod http;
pub(crate) mod lane_report;
mod report;
mod retry_ages;
mod rules;

#[cfg(feature = "http")]
pub(crate) use self::http::HttpResponse;
#[cfg(feature = "http")]
pub use self::http::HttpServer;

pub(crate) use self::{
    diagnosis::EVENT_WINDOW,
    retry_ages::RetryAges,
    rules::{earlier_losses, liveness_failure},
};
pub use self::{
    diagnosis::diagnose,
    report::{FailedStart, Health, HealthContext, Problem, Status},
    rules::evaluate,
};
pub use crate::{
    metrics::{
        cause::Cause,
        partition_status::{PartitionStatus, Thresholds},
    },
    net::ReplicaStatus,
};
