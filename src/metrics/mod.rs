//! Counters, gauges and histograms for publishers and consumers.
//!
//! [`Streams::metrics`](crate::Streams::metrics) returns a [`Metrics`] handle. Use
//! [`Metrics::visit`] to export each [`Sample`] to any monitoring system. The
//! [reference](#reference) lists all metrics.
//!
#![doc = include_str!("../docs/links.txt")]
// Hidden from clippy, because the descriptions in its table are Prometheus help texts, which have no backticks.
#![cfg_attr(any(doc, doctest), doc = include_str!("reference.md"))]

// Recording: `lane_stats`, `publish_stats`, `request_stats` and `trim_stats` hold the counters. `loss` counts and logs
// missing messages, and `gap` describes them for the user. `cause` names the problems, and `lane_id` the lanes.
// `backlog` describes how full a partition and its server are, and `answer_rate` whether requests are answered.
// Reading: `snapshot` and `partition_status` hold copies of them, `instruments` defines each metric,
// `reader` turns a snapshot into the types in `sample`, and `prometheus` encodes those.

mod answer_rate;
mod backlog;
pub(crate) mod cause;
pub(crate) mod gap;
mod instruments;
pub(crate) mod lane_id;
pub(crate) mod lane_stats;
mod loss;
pub(crate) mod partition_status;
#[cfg(feature = "prometheus")]
mod prometheus;
mod publish_stats;
mod reader;
mod request_stats;
mod sample;
mod snapshot;
mod trim_stats;

use std::{fmt, sync::Arc};

use self::instruments::INSTRUMENTS;
#[cfg(feature = "admin")]
pub(crate) use self::lane_stats::DeadLetterCounts;
pub(crate) use self::{
    answer_rate::RequestTotals,
    cause::{Cause, Fault},
    lane_id::LaneId,
    lane_stats::{
        ConsumerCounters, DURATION_BOUNDS, DeadLetterStats, ErrorAction, HistogramSnapshot,
        LaneCounter, LaneEvents, LaneState, LaneStats, ReplyCounts, SIZE_BOUNDS, StateSnapshot,
    },
    loss::{Loss, report_loss},
    publish_stats::{PublishCounter, PublishCounts, PublishCountsByTopic},
    request_stats::RequestCounts,
    snapshot::{ConsumerSnapshot, LaneSnapshot, MetricsSnapshot, TopicSnapshot},
    trim_stats::{PartitionTrims, TrimCounters},
};
pub use self::{
    backlog::{Backlog, ServerMemory},
    publish_stats::PublishStats,
    sample::{Instrument, InstrumentKind, Sample, Value},
    trim_stats::{TrimReason, TrimStats},
};

/// A handle that reads the current metrics of a [`Streams`](crate::Streams).
///
/// [`instruments`](Self::instruments) lists the metrics. The handle is cheap to clone and holds a
/// weak reference: it reports no samples after the client is dropped. A `Streams` handle or a
/// [`Consumer`](crate::Consumer) keeps the client alive.
///
/// With the `prometheus` feature, this is a `prometheus_client::collector::Collector`.
#[derive(Clone)]
pub struct Metrics {
    source: Arc<MetricsSource>,
}

/// Takes a snapshot, or returns `None` if the `Streams` was dropped.
type MetricsSource = dyn Fn() -> Option<MetricsSnapshot> + Send + Sync;

impl Metrics {
    pub(crate) fn new(source: Arc<MetricsSource>) -> Self {
        Self { source }
    }

    /// Returns all metric definitions, in the order used by [`visit`](Self::visit).
    pub fn instruments() -> impl ExactSizeIterator<Item = &'static Instrument> {
        INSTRUMENTS.iter().map(|row| &row.instrument)
    }

    /// Calls `visitor` with every current sample, grouped by instrument.
    ///
    /// Does not contact Redis. Locks are held briefly to take a snapshot, and never while the
    /// visitor runs.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// use streamlane::metrics::{Sample, Value};
    ///
    /// streams.metrics().visit(&mut |sample: &Sample<'_>| {
    ///     if let Value::Counter(n) = sample.value {
    ///         println!("{} {:?} {n}", sample.instrument.name, sample.labels);
    ///     }
    /// });
    /// # Ok(()) }
    /// ```
    pub fn visit(&self, visitor: &mut dyn FnMut(&Sample<'_>)) {
        if let Some(snapshot) = (self.source)() {
            visit(&snapshot, visitor);
        }
    }

    /// Renders all samples in the Prometheus text format (`text/plain; version=0.0.4`).
    ///
    /// Dots in names become underscores. Counters end in `_total`. Durations are converted to
    /// seconds and end in `_seconds`.
    #[cfg(feature = "prometheus")]
    pub fn to_prometheus(&self) -> String {
        prometheus::to_text(self.clone())
    }
}

#[cfg(feature = "prometheus")]
impl prometheus_client::collector::Collector for Metrics {
    fn encode(&self, encoder: prometheus_client::encoding::DescriptorEncoder<'_>) -> fmt::Result {
        prometheus::encode(&(self.source)().unwrap_or_default(), encoder)
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn visit(snapshot: &MetricsSnapshot, visitor: &mut dyn FnMut(&Sample<'_>)) {
    for metric in INSTRUMENTS {
        metric.read(snapshot, visitor);
    }
}

#[cfg(test)]
mod tests;
