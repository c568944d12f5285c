//! Encodes samples with `prometheus-client`, following the Prometheus naming conventions.

use std::{collections::BTreeSet, fmt};

use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet, text},
    metrics::MetricType,
    registry::Registry,
};

use super::{
    instruments::INSTRUMENTS,
    reader::MS,
    sample::{Instrument, InstrumentKind, Sample, Value},
    snapshot::MetricsSnapshot,
};

/// Returns the name of the metric family, without the `_total` suffix of counters.
pub(super) fn family_name(instrument: &Instrument) -> String {
    let name = instrument.name.replace('.', "_");
    match instrument.unit {
        MS => format!("{}_seconds", name.trim_end_matches("_ms")),
        _ => name,
    }
}

/// Encodes every family that has samples.
pub(super) fn encode(
    snapshot: &MetricsSnapshot,
    mut encoder: DescriptorEncoder<'_>,
) -> fmt::Result {
    for metric in INSTRUMENTS {
        let mut is_empty = true;
        metric.read(snapshot, &mut |_| is_empty = false);
        if is_empty {
            continue;
        }

        let kind = match metric.instrument.kind {
            InstrumentKind::Counter => MetricType::Counter,
            InstrumentKind::Gauge => MetricType::Gauge,
            InstrumentKind::Histogram => MetricType::Histogram,
        };
        let name = family_name(&metric.instrument);
        let mut family = encoder.encode_descriptor(&name, metric.instrument.help, None, kind)?;
        let mut result = Ok(());
        metric.read(snapshot, &mut |sample| {
            if result.is_ok() {
                result = encode_sample(sample, &mut family);
            }
        });
        result?;
    }

    Ok(())
}

fn encode_sample(sample: &Sample<'_>, family: &mut MetricEncoder<'_>) -> fmt::Result {
    let labels: Vec<_> = sample
        .labels
        .iter()
        .map(|(k, v)| (k.replace('.', "_"), *v))
        .collect();
    let mut series = family.encode_family(&labels)?;
    let to_base_unit = |n: f64| match sample.instrument.unit {
        // Whole nanoseconds keep rounding errors out of the `le` labels.
        MS => (n * 1e6).round() / 1e9,
        _ => n,
    };
    match sample.value {
        Value::Counter(n) => series.encode_counter::<NoLabelSet, _, f64>(&n, None),
        Value::Gauge(n) => series.encode_gauge(&to_base_unit(n)),
        Value::Histogram {
            bounds,
            counts,
            sum,
            count,
        } => {
            let buckets: Vec<_> = bounds
                .iter()
                .chain(&[f64::INFINITY])
                .zip(counts)
                .map(|(le, n)| (to_base_unit(*le), *n))
                .collect();
            series.encode_histogram::<NoLabelSet>(to_base_unit(sum), count, &buckets, None)
        }
    }
}

/// Renders version 0.0.4 of the text format, which every scraper and `promtool` accept.
///
/// `prometheus-client` only writes `OpenMetrics`, where the `HELP` and `TYPE` lines of a counter
/// lack the `_total` suffix.
pub(super) fn to_text(collector: impl Collector) -> String {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(collector));
    let mut open_metrics = String::new();
    let mut out = String::new();

    // Writing to a `String` cannot fail.
    let _ = text::encode_registry(&mut open_metrics, &registry);
    let counters: BTreeSet<_> = open_metrics
        .lines()
        .filter_map(|line| line.strip_circumfix("# TYPE ", " counter"))
        .collect();
    for line in open_metrics.split_inclusive('\n') {
        match line.strip_prefix("# ").and_then(|l| l.split(' ').nth(1)) {
            Some(name) if counters.contains(name) => {
                out += &line.replacen(name, &format!("{name}_total"), 1);
            }
            _ => out += line,
        }
    }

    out
}
