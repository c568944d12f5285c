//! Partition status, health checks and metrics.

mod health;
#[cfg(feature = "http")]
mod http;
mod judge;
mod life;
mod metrics;
mod sample;
mod sampler;
mod sight;
mod status;

pub use health::{
    Health, HealthContext, HealthData, IdleConsumer, PartitionHealth, Reason, Rule, Status,
};
#[cfg(feature = "http")]
pub use http::HttpServer;
#[cfg(feature = "http")]
pub(crate) use http::{HttpResponse, Routes};
pub use judge::{evaluate, evaluate_partition, find_idle};
pub(crate) use life::{ThreadStatus, liveness_failures};
pub(crate) use metrics::{
    ConsumerSnapshot, LaneSnapshot, MetricsSnapshot, MetricsSource, TopicSnapshot,
};
pub use metrics::{Instrument, InstrumentKind, Metrics, Sample, Value};
pub(crate) use sampler::{SampleSource, SampleTarget, Sampler, SamplerConfig};
pub(crate) use sight::LagTracker;
pub use status::PartitionStatus;
