//! The public types that describe a metric and its values.

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum InstrumentKind {
    /// A monotonic count. It starts at 0 with the client or the consumer or, for
    /// [most lane metrics](crate::metrics#interpreting-the-values), when the partition is assigned.
    Counter,
    /// A current value. If it is unknown or not applicable, the series is omitted instead of
    /// reporting 0.
    Gauge,
    /// A bucketed distribution of the values recorded since the client or, for consumer metrics, the consumer started.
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
