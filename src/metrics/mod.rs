//! The metrics API. The [guide](crate::guide::metrics) lists all metrics.

pub(crate) mod lane_stats;
pub(crate) mod partition_status;
mod publish_stats;
mod snapshot;
mod table;
mod text;
mod trim_stats;

use std::{fmt, sync::Arc};

use self::table::{INSTRUMENTS, MetricDef};
pub(crate) use self::{
    lane_stats::{
        ConsumerCounters, DURATION_BOUNDS, DeadLetterCounts, DeadLetterStats, ErrorAction,
        HistogramSnapshot, LaneState, LaneStats, SIZE_BOUNDS, count,
    },
    publish_stats::{PublishCounter, PublishCounts, PublishCountsByTopic},
    snapshot::{ConsumerSnapshot, LaneSnapshot, MetricsSnapshot, TopicSnapshot},
    trim_stats::{PartitionTrims, TrimCounters},
};
pub use self::{
    publish_stats::PublishStats,
    trim_stats::{TrimReason, TrimStats},
};

/// A handle that reads the current metrics of a [`Streams`](crate::Streams).
///
/// [`instruments`](Self::instruments) lists the metrics. The handle is cheap to clone and holds a
/// weak reference: it reports no samples after the last `Streams` handle is dropped.
#[derive(Clone)]
pub struct Metrics {
    source: Arc<dyn MetricsSource>,
}

pub(crate) trait MetricsSource: Send + Sync {
    /// Takes a snapshot, or returns `None` if the `Streams` was dropped.
    fn snapshot(&self) -> Option<MetricsSnapshot>;
}

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InstrumentKind {
    /// A monotonic count. It starts at 0 with the process or, for lane metrics, when the partition
    /// is assigned.
    Counter,
    /// A current value. If it is unknown or not applicable, the series is omitted instead of
    /// reporting 0.
    Gauge,
    /// A bucketed distribution of the values recorded since the process started.
    Histogram,
}

/// The definition of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Instrument {
    /// The name, such as `streams.published`.
    pub name: &'static str,
    /// The metric type.
    pub kind: InstrumentKind,
    /// The unit, such as `messages` or `ms`.
    pub unit: &'static str,
    /// The label names, in the order used by samples.
    pub labels: &'static [&'static str],
    /// A short description.
    pub help: &'static str,
}

/// One value of an instrument.
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub struct Sample<'a> {
    /// The metric that this sample belongs to.
    pub instrument: &'a Instrument,
    /// The label names and values, in the instrument's order.
    pub labels: &'a [(&'static str, &'a str)],
    /// The value.
    pub value: Value<'a>,
}

/// The value of a [`Sample`], in the unit of its instrument.
#[derive(Clone, Copy, PartialEq, Debug)]
#[non_exhaustive]
pub enum Value<'a> {
    /// A counter value.
    Counter(u64),
    /// A gauge value.
    Gauge(f64),
    /// A histogram.
    #[non_exhaustive]
    Histogram {
        /// The inclusive upper bounds of the buckets, ascending. The last bucket is unbounded.
        bounds: &'a [f64],
        /// The non-cumulative count of each bucket. Has one more element than `bounds`.
        counts: &'a [u64],
        /// The sum of all values.
        sum: f64,
        /// The number of values.
        count: u64,
    },
}

impl Metrics {
    pub(crate) fn new(source: Arc<dyn MetricsSource>) -> Self {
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
        if let Some(snapshot) = self.source.snapshot() {
            visit(&snapshot, visitor);
        }
    }

    /// Renders all samples in the Prometheus text format (`text/plain; version=0.0.4`).
    ///
    /// Dots in names become underscores. Counters end in `_total`, and millisecond values end in
    /// `_ms`.
    pub fn to_prometheus(&self) -> String {
        let mut out = String::new();
        self.write_prometheus(&mut out);
        out
    }

    /// Like [`to_prometheus`](Self::to_prometheus), but appends to `out`.
    pub fn write_prometheus(&self, out: &mut String) {
        let mut writer = text::PrometheusWriter::new(out);
        self.visit(&mut |sample| writer.write(sample));
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").finish_non_exhaustive()
    }
}

fn visit(snapshot: &MetricsSnapshot, visitor: &mut dyn FnMut(&Sample<'_>)) {
    for MetricDef { instrument, read } in INSTRUMENTS {
        read(
            snapshot,
            &mut Emitter {
                instrument,
                visitor,
            },
        );
    }
}

/// Passes the samples of one instrument to the visitor.
struct Emitter<'a> {
    instrument: &'static Instrument,
    visitor: &'a mut dyn FnMut(&Sample<'_>),
}

impl Emitter<'_> {
    /// Emits a sample. `labels` holds the label values in the instrument's order.
    fn send(&mut self, labels: &[&str], value: Value<'_>) {
        debug_assert_eq!(labels.len(), self.instrument.labels.len());
        let names = self.instrument.labels.iter().copied();
        let labels: smallvec::SmallVec<[_; 4]> = names.zip(labels.iter().copied()).collect();
        (self.visitor)(&Sample {
            instrument: self.instrument,
            labels: &labels,
            value,
        });
    }
}

#[cfg(test)]
mod tests;
