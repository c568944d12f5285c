//! Partition status, health checks and metrics.

mod group_lag;
#[cfg(feature = "http")]
mod http;
mod lag_tracker;
mod liveness;
mod report;
mod rules;
mod sampler;

#[cfg(feature = "http")]
pub(crate) use self::http::HttpResponse;
#[cfg(feature = "http")]
pub use self::http::HttpServer;
#[cfg(feature = "http")]
pub(crate) use self::http::Routes;
pub(crate) use self::{
    lag_tracker::LagTracker,
    liveness::{ThreadStatus, liveness_failure},
    sampler::{SampleTarget, Sampler},
};
pub use self::{
    report::{
        Health, HealthContext, HealthData, IdleConsumer, PartitionHealth, Reason, Rule, Status,
    },
    rules::{evaluate, evaluate_partition, find_idle},
};
pub use crate::{metrics::partition_status::PartitionStatus, net::KnownServerBug};
