//! Turns a snapshot into the labeled samples of one metric.

use std::collections::BTreeSet;

use smallvec::SmallVec;

use super::{
    lane_stats::{
        AGE_BOUNDS, Bounds, DURATION_BOUNDS, DeadLetterCounts, HistogramSnapshot, LaneEvents,
        SIZE_BOUNDS,
    },
    sample::{Instrument, InstrumentKind, Sample, Value},
    snapshot::{ConsumerSnapshot, LaneSnapshot, MetricsSnapshot, TopicSnapshot},
    trim_stats::{TrimReason, TrimStats},
};

/// The unit of durations. Readers return nanoseconds, which the [`Emitter`] converts.
pub(super) const MS: &str = "ms";

/// An instrument and the source of its samples.
pub(super) struct Metric {
    pub(super) instrument: Instrument,
    reader: SampleSource,
}

/// Reads one value per topic, consumer, lane and so on. `None` omits the series.
#[derive(Clone, Copy)]
pub(super) enum SampleSource {
    Topic(fn(&TopicSnapshot) -> Option<u64>),
    Consumer(fn(&ConsumerSnapshot) -> Option<u64>),
    ConsumerHistogram(fn(&ConsumerSnapshot) -> Option<&HistogramSnapshot>),
    Lane(fn(&LaneSnapshot) -> Option<u64>),
    QueueLane(fn(&LaneSnapshot) -> Option<u64>),
    /// A counter that outlasts its lane, unless it is 0.
    Events(fn(&LaneEvents) -> u64),
    DeadLetters(fn(&DeadLetterCounts) -> u64),
    Trims(fn(&TrimStats, TrimReason) -> u64),
    /// The label names, and a function that emits every series.
    Custom(
        &'static [&'static str],
        fn(&MetricsSnapshot, &mut Emitter<'_>),
    ),
}

pub(super) const BY_PARTITION: &[&str] = &["topic", "partition"];
pub(super) const BY_CONSUMER: &[&str] = &["topic", "consumer"];
pub(super) const BY_LANE: &[&str] = &["topic", "partition", "consumer"];

pub(super) struct MetricName {
    kind: InstrumentKind,
    name: &'static str,
    unit: &'static str,
}

impl InstrumentKind {
    pub(super) const fn named(self, name: &'static str, unit: &'static str) -> MetricName {
        MetricName {
            kind: self,
            name,
            unit,
        }
    }
}

impl Metric {
    pub(super) const fn new(
        MetricName { kind, name, unit }: MetricName,
        help: &'static str,
        reader: SampleSource,
    ) -> Self {
        let labels: &[&str] = match reader {
            SampleSource::Topic(_) => &["topic"],
            SampleSource::Consumer(_)
            | SampleSource::ConsumerHistogram(_)
            | SampleSource::DeadLetters(_) => BY_CONSUMER,
            SampleSource::Lane(_) | SampleSource::QueueLane(_) | SampleSource::Events(_) => BY_LANE,
            SampleSource::Trims(_) => &["topic", "partition", "reason"],
            SampleSource::Custom(labels, _) => labels,
        };

        let instrument = Instrument {
            name,
            kind,
            unit,
            labels,
            help,
        };
        Self { instrument, reader }
    }

    pub(super) fn read(&self, snapshot: &MetricsSnapshot, visitor: &mut dyn FnMut(&Sample<'_>)) {
        let mut out = Emitter {
            instrument: &self.instrument,
            visitor,
        };
        match self.reader {
            SampleSource::Topic(read) => {
                for topic in &snapshot.topics {
                    out.number(&[&topic.published.topic], read(topic));
                }
            }
            SampleSource::Consumer(read) => {
                for c in &snapshot.consumers {
                    out.number(&[&c.topic, &c.name], read(c));
                }
            }
            SampleSource::ConsumerHistogram(read) => {
                for c in &snapshot.consumers {
                    out.histogram(&[&c.topic, &c.name], read(c));
                }
            }
            SampleSource::Lane(read) | SampleSource::QueueLane(read) => {
                let all = matches!(self.reader, SampleSource::Lane(_));
                for c in snapshot.consumers.iter().filter(|c| all || c.is_queue) {
                    for lane in c.live() {
                        let partition = lane.status.partition.to_string();
                        out.number(&[&c.topic, &partition, &c.name], read(lane));
                    }
                }
            }
            SampleSource::Events(read) => {
                for c in &snapshot.consumers {
                    let live: BTreeSet<_> = c.live().map(|lane| lane.status.partition).collect();
                    for (lane, events) in &c.events {
                        let count = read(events);
                        if count > 0 || live.contains(lane) {
                            out.number(&[&c.topic, &lane.to_string(), &c.name], count);
                        }
                    }
                }
            }
            SampleSource::DeadLetters(read) => {
                for ((topic, consumer), counts) in &snapshot.dead_letters {
                    out.number(&[topic, consumer], read(counts));
                }
            }
            SampleSource::Trims(read) => {
                for t in &snapshot.trimmed {
                    for reason in TrimReason::ALL {
                        let labels = [&t.topic, &t.partition.to_string(), reason.as_str()];
                        out.number(&labels, read(t, reason));
                    }
                }
            }
            SampleSource::Custom(_, read) => read(snapshot, &mut out),
        }
    }
}

/// Passes the samples of one instrument to a visitor. Label values are in the instrument's order.
pub(super) struct Emitter<'a> {
    instrument: &'a Instrument,
    visitor: &'a mut dyn FnMut(&Sample<'_>),
}

#[expect(clippy::cast_precision_loss, reason = "samples are floating-point")]
impl Emitter<'_> {
    pub(super) fn number(&mut self, labels: &[&str], n: impl Into<Option<u64>>) {
        match (n.into(), self.instrument.kind) {
            (None, _) => {}
            (Some(n), InstrumentKind::Counter) => self.emit(labels, Value::Counter(n)),
            (Some(n), _) => self.emit(labels, Value::Gauge(n as f64 / self.divisor())),
        }
    }

    pub(super) fn histogram(&mut self, labels: &[&str], histogram: Option<&HistogramSnapshot>) {
        let Some(histogram) = histogram else { return };
        let bounds = match self.instrument.unit {
            MS => &DURATION_BOUNDS,
            _ => &SIZE_BOUNDS,
        };
        self.emit_histogram(labels, histogram, bounds, self.divisor());
    }

    /// Emits a histogram of ages, which are already in milliseconds.
    pub(super) fn ages(&mut self, labels: &[&str], histogram: &HistogramSnapshot) {
        self.emit_histogram(labels, histogram, &AGE_BOUNDS, 1.0);
    }

    /// Returns the number that converts a reader's value to the instrument's unit.
    fn divisor(&self) -> f64 {
        if self.instrument.unit == MS { 1e6 } else { 1.0 }
    }

    fn emit_histogram(
        &mut self,
        labels: &[&str],
        histogram: &HistogramSnapshot,
        bounds: &Bounds,
        divisor: f64,
    ) {
        let value = Value::Histogram {
            bounds: &bounds.map(|bound| bound as f64 / divisor),
            counts: &histogram.counts,
            sum: histogram.sum as f64 / divisor,
            count: histogram.total(),
        };
        self.emit(labels, value);
    }

    fn emit(&mut self, labels: &[&str], value: Value<'_>) {
        debug_assert_eq!(labels.len(), self.instrument.labels.len());
        let names = self.instrument.labels.iter().copied();
        let labels: SmallVec<_, 4> = names.zip(labels.iter().copied()).collect();
        (self.visitor)(&Sample {
            instrument: self.instrument,
            labels: &labels,
            value,
        });
    }
}
