//! Health checks and partition status.
//!
//! [`Streams::health`](crate::Streams::health) returns a [`Health`] report without contacting
//! Redis. Use [`Health::is_live`] and [`Health::is_ready`] for probes. Each problem has
//! a [`Cause`].
//!
//! [`PartitionStatus`] has the lag and counters of one partition. [`evaluate`] and
//! [`evaluate_partition`] apply the rules to statuses that you supply.

// Measuring: the `sampler` thread feeds each lane's `lag_tracker`, which uses `group_lag` for queues.
// Each lane feeds its own `failure_rate`.
// Evaluating: `rules` produces the types in `report`, and `http` serves them.
// For operators: `lane_history` derives the `lane_report` that an instance stores in Redis.

mod failure_rate;
mod group_lag;
#[cfg(feature = "http")]
mod http;
mod lag_tracker;
mod lane_history;
pub(crate) mod lane_report;
mod report;
mod rules;
mod sampler;

#[cfg(feature = "http")]
pub(crate) use self::http::HttpResponse;
#[cfg(feature = "http")]
pub use self::http::HttpServer;

pub(crate) use self::{
    failure_rate::FailureRate,
    lag_tracker::LagTracker,
    lane_history::LaneHistory,
    rules::liveness_failure,
    sampler::{SampleTarget, Sampler},
};
pub use self::{
    report::{Health, HealthContext, Reason, Status},
    rules::{evaluate, evaluate_partition},
};
pub use crate::{
    metrics::{
        cause::Cause,
        partition_status::{PartitionStatus, Thresholds},
    },
    net::KnownServerBug,
};
