//! Renders the status in the Prometheus text format.
//!
//! The names differ from those of the instances, so that a sum cannot count a message twice. Each value covers a whole
//! consumer and is omitted if it is unknown, so that a failed read cannot look like a small lag.

use std::{
    collections::BTreeMap,
    fmt::{Display, Write},
    time::Duration,
};

use streamlane::admin::consumers::{ConsumerKind, ConsumerProgress, PartitionProgress};

use crate::overview::{Overview, Problem, first_cause, live_members};

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// A metric family that is being rendered.
struct Gauge {
    name: String,
    help: &'static str,
    /// Empty until the first sample.
    text: String,
}

impl Gauge {
    fn new(name: &str, help: &'static str) -> Self {
        Self {
            name: format!("streams_dashboard_{name}"),
            help,
            text: String::new(),
        }
    }

    fn add(&mut self, labels: &str, value: impl Display) {
        let Self { name, help, text } = self;
        if text.is_empty() {
            *text = format!("# HELP {name} {help}\n# TYPE {name} gauge\n");
        }

        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{name}{{{labels}}} {value}");
    }
}

pub(super) fn render(overview: &Overview) -> String {
    let mut work = Gauge::new(
        "unprocessed",
        "Unread and pending messages, retries and replays. A large lag can be a lower bound.",
    );
    let mut ages = Gauge::new(
        "oldest_age_seconds",
        "Age of the oldest uncommitted message, retry or overdue delayed message.",
    );
    let mut instances = Gauge::new(
        "instances",
        "Instances that have a heartbeat and have not stopped reporting.",
    );
    let mut states = Gauge::new(
        "state",
        "1 for the first cause among the partitions, or for ok.",
    );
    for consumer in overview.consumers() {
        let labels = labels(&consumer.topic, &consumer.consumer);
        instances.add(&labels, live_members(consumer).len());
        states.add(&format!("{labels},cause=\"{}\"", first_cause(consumer)), 1);
        if consumer.kind == ConsumerKind::Ephemeral {
            continue;
        }

        work.add(&labels, unprocessed(consumer));
        if let Some(age) = exact_age(consumer) {
            ages.add(&labels, age.as_secs_f64());
        }
    }

    let gauges = [work, ages, instances, states, problems(overview)];
    gauges.map(|gauge| gauge.text).concat()
}

fn problems(overview: &Overview) -> Gauge {
    let mut counts = BTreeMap::<String, u64>::new();
    for problem in overview.problems.iter().flat_map(Problem::with_effects) {
        let subject = labels(
            &problem.topic,
            problem.consumer.as_deref().unwrap_or_default(),
        );
        let labels = format!("{subject},cause=\"{}\"", problem.cause);
        *counts.entry(labels).or_default() += 1;
    }

    let mut gauge = Gauge::new(
        "problems",
        "Problems and effects that streamlane status reports.",
    );
    for (labels, count) in counts {
        gauge.add(&labels, count);
    }
    gauge
}

fn labels(topic: &str, consumer: &str) -> String {
    let escape = |name: &str| {
        name.replace('\\', r"\\")
            .replace('"', "\\\"")
            .replace('\n', r"\n")
    };
    format!(
        "topic=\"{}\",consumer=\"{}\"",
        escape(topic),
        escape(consumer)
    )
}

/// Returns the number of messages that need an instance. It can be a lower bound, but is 0 only if there are none.
fn unprocessed(consumer: &ConsumerProgress) -> u64 {
    let unread = |p: &PartitionProgress| match p.lag.or(p.lag_above) {
        Some(lag) => lag,
        None if p.position.is_none() => p.length,
        None => u64::from(p.position < p.tail),
    };

    let delivered = consumer.pending().saturating_add(consumer.retries);
    consumer
        .partitions
        .iter()
        .map(unread)
        .fold(delivered, u64::saturating_add)
}

/// Returns the age of the oldest message, if it is known in every partition.
fn exact_age(consumer: &ConsumerProgress) -> Option<Duration> {
    let mut ages = consumer
        .partitions
        .iter()
        .map(|p| p.oldest_age(consumer.at));
    ages.try_fold(Duration::ZERO, |oldest, age| Some(oldest.max(age?)))
}

#[cfg(test)]
mod tests {
    use streamlane::StreamId;

    use super::*;

    #[test]
    fn a_lag_that_was_not_counted_is_not_zero() {
        for (counted, expected) in [(None, 1), (Some(10_000), 10_000)] {
            let mut p = PartitionProgress::default();
            p.position = Some(StreamId::MIN);
            p.tail = Some(StreamId::MAX);
            p.lag_above = counted;
            let mut consumer = ConsumerProgress::default();
            consumer.partitions = vec![PartitionProgress::default(), p];

            assert_eq!(unprocessed(&consumer), expected);
            assert_eq!(exact_age(&consumer), None);
        }
    }
}
