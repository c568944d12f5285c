#![allow(clippy::float_cmp)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    sync::Arc,
    time::Duration,
};

use super::{
    lane_id::LaneId,
    lane_stats::{
        DURATION_BOUNDS, DeadLetterCounts, ErrorCount, Histogram, LaneState, SIZE_BOUNDS,
    },
    partition_status::PartitionStatus,
    publish_stats::PublishStats,
    trim_stats::TrimReason,
    *,
};
use crate::net::ReplicaStatus;

#[path = "../../tests/support/prometheus.rs"]
mod prometheus;
// The part of the harness that `prometheus` uses.
#[allow(unreachable_pub)]
#[path = "../../tests/support/harness/not_run.rs"]
mod harness;

const SPECIAL_CHARS: &str = "a:b\"c\\d\ne";

/// A partition status with nonzero metric values.
fn status(topic: &str, consumer: &str, partition: LaneId) -> PartitionStatus {
    PartitionStatus {
        topic: topic.into(),
        consumer: consumer.into(),
        partition,
        state: LaneState::Blocked,
        reason: "why".into(),
        in_state: Duration::from_secs(3),
        handled: 1,
        retried: 1,
        late: 1,
        pending: Some(1),
        unread: Some(1),
        oldest_idle: Some(Duration::from_secs(1)),
        max_deliveries: Some(2),
        lag_entries: Some(1),
        lag: Some(Duration::from_secs(1)),
        sample_age: Some(Duration::from_secs(1)),
        stream_length: Some(20),
        connects: 1,
        handler_elapsed: Some(Duration::from_millis(5)),
        ..PartitionStatus::default()
    }
}

fn published(topic: &str) -> PublishStats {
    PublishStats {
        topic: topic.into(),
        stored: vec![11, 12],
        refused: 1,
        unknown: 1,
        possible_duplicates: 0,
        repeated: 1,
        dropped: 1,
        returned: 1,
        queued: 1,
        scheduled: 1,
        moved: 1,
        postponed: 1,
    }
}

fn trims() -> Vec<super::trim_stats::TrimStats> {
    let all = super::trim_stats::TrimCounters::default();
    let trims = all.for_partition(SPECIAL_CHARS, 0);
    for reason in TrimReason::ALL {
        trims.add(reason, 2);
    }
    trims.add_unread(1);
    trims.record_release(SPECIAL_CHARS);
    all.report_trimmed_before_start(SPECIAL_CHARS, 0, SPECIAL_CHARS, 3);
    all.snapshot()
}

/// A snapshot that populates every metric of a queue consumer.
fn full() -> MetricsSnapshot {
    let sizes = Histogram::default();
    let times = Histogram::default();
    sizes.record(&SIZE_BOUNDS, 7);
    times.record(&DURATION_BOUNDS, 1_500_000);

    let lane = |partition| LaneSnapshot {
        status: status(SPECIAL_CHARS, "c", partition),
        acked: 3,
        running_calls: 1,
    };

    let topic: Arc<str> = SPECIAL_CHARS.into();
    MetricsSnapshot {
        replicas: vec![ReplicaStatus {
            server: "primary:6379".into(),
            in_sync: 1,
            connected: 2,
        }],
        problems: vec![(Cause::Blocked, 1)],
        topics: vec![TopicSnapshot {
            published: published(SPECIAL_CHARS),
            durations: times.snapshot(),
            has_queue: true,
            requests: Some(super::RequestCounts::default().snapshot()),
        }],
        backlogs: vec![Backlog {
            topic: SPECIAL_CHARS.into(),
            percent: 80,
            server_memory: Some(super::ServerMemory {
                used: 10,
                limit: Some(100),
            }),
            ..Backlog::default()
        }],
        consumers: vec![ConsumerSnapshot {
            topic,
            name: "c".into(),
            is_queue: true,
            lanes: vec![lane(0.into()), lane(LaneId::Retry)],
            events: [0.into(), LaneId::Retry]
                .map(|id| (id, LaneEvents::default()))
                .into(),
            owned: 1,
            unowned: 1,
            eligible: 2,
            max_partitions: Some(1),
            max_in_flight: Some(4),
            filtered: 5,
            durations: times.snapshot(),
            sizes: sizes.snapshot(),
            ages: HistogramSnapshot::default(),
            errors: vec![ErrorCount {
                action: "block",
                type_name: "LedgerDown",
                count: 2,
            }],
            flush_failures: 1,
            replies: Some(super::ReplyCounts::default().snapshot()),
            permit_waits: times.snapshot(),
            dead_letters: Some(3),
        }],
        trimmed: trims(),
        dead_letters: vec![(
            (SPECIAL_CHARS.into(), "c".into()),
            DeadLetterCounts {
                replayed: times.snapshot(),
                replay_failures: 1,
                deleted: 1,
                trimmed: 1,
            },
        )],
    }
}

fn series(snapshot: &MetricsSnapshot) -> BTreeSet<(String, Vec<String>)> {
    let mut found = BTreeSet::new();
    visit(snapshot, &mut |sample| {
        let names: Vec<_> = sample.labels.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, sample.instrument.labels);
        let labels = sample.labels.iter().map(|(_, value)| (*value).to_owned());
        let name = sample.instrument.name.to_owned();
        assert!(found.insert((name, labels.collect())), "{sample:?}");
    });
    found
}

#[test]
fn prometheus_output_parses_with_special_characters_in_labels() {
    let metrics = Metrics::new(Arc::new(|| Some(full())));
    let text = metrics.to_prometheus();
    let families = prometheus::parse(&text).unwrap_or_else(|e| panic!("{e}\n{text}"));
    let of = |name: &str| {
        let found = families.get(name).unwrap_or_else(|| panic!("{name}"));
        found
            .series
            .iter()
            .map(|(_, series)| series)
            .collect::<Vec<_>>()
    };
    let published = of("streams_published_total");
    assert_eq!(published[0].0["topic"], SPECIAL_CHARS);
    assert_eq!((&*published[1].0["partition"], published[1].1), ("1", 12.0));

    let errors = of("streams_errors_total");
    assert_eq!(errors[0].0["exception_type"], "LedgerDown");
    let consumed = of("streams_consumed_total");
    let partitions: Vec<_> = consumed.iter().map(|s| &*s.0["partition"]).collect();
    assert_eq!(partitions, ["0", "retry"]);

    let durations = &families["streams_batch_duration_seconds"];
    let at = |end: &str| {
        let matches =
            |s: &&(String, prometheus::Series)| s.1.0.get("le").is_some_and(|le| le == end);
        durations.series.iter().find(matches).unwrap().1.1
    };
    assert_eq!((at("0.001"), at("0.0025"), at("+Inf")), (0.0, 1.0, 1.0));
    let sum = durations.series.iter().find(|s| s.0.ends_with("_sum"));
    assert_eq!(sum.unwrap().1.1, 0.0015);

    for (row, name) in INSTRUMENTS.iter().zip(names()) {
        let instrument = row.instrument;
        let help = families.get(&name).map(|f| &*f.help);
        // Queues store no positions.
        let expected = instrument.name != "streams.positions.flush_failures";
        assert_eq!(help, expected.then_some(instrument.help), "{name}");
    }
}

fn names() -> impl Iterator<Item = String> {
    INSTRUMENTS.iter().map(|row| {
        let name = super::prometheus::family_name(&row.instrument);
        match row.instrument.kind {
            InstrumentKind::Counter => name + "_total",
            _ => name,
        }
    })
}

#[test]
fn unknown_values_and_released_lanes_are_omitted() {
    let mut snapshot = full();
    let all = series(&snapshot);
    let c = &mut snapshot.consumers[0];
    c.lanes.truncate(1);
    c.lanes[0].status = PartitionStatus {
        topic: SPECIAL_CHARS.into(),
        consumer: "c".into(),
        ..PartitionStatus::default()
    };

    c.unowned = 0;
    c.max_partitions = None;
    c.max_in_flight = None;
    c.dead_letters = None;
    snapshot.topics[0].has_queue = false;

    let rest = series(&snapshot);
    let removed: BTreeSet<&str> = all
        .difference(&rest)
        .filter(|(_, labels)| !labels.contains(&"retry".to_owned()))
        .map(|(name, _)| &**name)
        .collect();
    let expected = [
        "streams.backpressure.wait",
        "streams.buffer.queued",
        "streams.dead.length",
        "streams.lag.entries",
        "streams.lag.ms",
        "streams.partitions.leased.max",
        "streams.pending",
        "streams.pending.max_deliveries",
        "streams.pending.oldest_idle_ms",
        "streams.sample.age_ms",
        "streams.stream.length",
        "streams.unread",
    ];
    assert_eq!(removed.into_iter().collect::<Vec<_>>(), expected);
    assert!(!rest.iter().any(|(_, l)| l.contains(&"retry".to_owned())));

    // A lane that was stopped on request exports no series.
    let status = &mut snapshot.consumers[0].lanes[0].status;
    status.state = LaneState::Stopped;
    status.is_state_requested = true;
    let left = series(&snapshot);
    let partitions = left.iter().filter(|(name, _)| *name == "streams.consumed");
    assert_eq!(partitions.count(), 0);
}

#[test]
fn stream_length_uses_newest_sample() {
    let mut snapshot = full();
    let mut second = full().consumers.remove(0);
    second.name = "d".into();
    let status = &mut second.lanes[0].status;
    status.stream_length = Some(30);
    status.sample_age = Some(Duration::ZERO);
    snapshot.consumers.push(second);

    for _ in 0..2 {
        let mut lengths = Vec::new();
        visit(&snapshot, &mut |sample| {
            if sample.instrument.name == "streams.stream.length" {
                let is_30 = sample.value == Value::Gauge(30.0);
                lengths.push((sample.labels[1].1.to_owned(), is_30));
            }
        });
        assert_eq!(lengths, [("0".to_owned(), true)]);
        snapshot.consumers.reverse();
    }
}

#[test]
fn queue_metrics_are_omitted_for_ordered_consumers() {
    let mut snapshot = full();
    let all = series(&snapshot);
    snapshot.consumers[0].is_queue = false;
    let rest = series(&snapshot);

    let names = |of: &BTreeSet<(String, Vec<String>)>| -> BTreeSet<String> {
        of.iter().map(|(name, _)| name.clone()).collect()
    };
    let removed = &names(&all) - &names(&rest);
    let queues = INSTRUMENTS
        .iter()
        .map(|row| row.instrument)
        .filter(|i| i.help.starts_with("Queues: "));
    assert_eq!(removed, queues.map(|i| i.name.to_owned()).collect());

    let added = &names(&rest) - &names(&all);
    assert_eq!(
        added.into_iter().collect::<Vec<_>>(),
        ["streams.positions.flush_failures"]
    );
}

#[test]
fn missing_or_empty_source_produces_no_output() {
    let metrics = Metrics::new(Arc::new(|| None));
    assert_eq!(metrics.to_prometheus(), "");
    assert_eq!(format!("{metrics:?}"), "Metrics { .. }");
    let empty = Metrics::new(Arc::new(|| Some(MetricsSnapshot::default())));
    assert_eq!(empty.to_prometheus(), "");
}

#[test]
fn metric_names_are_well_formed_and_unique() {
    let mut unique: BTreeMap<String, &str> = BTreeMap::new();
    for (row, name) in INSTRUMENTS.iter().zip(names()) {
        let i = &row.instrument;
        assert!(i.name.starts_with("streams."), "{i:?}");
        assert!(i.help.ends_with('.') && !i.help.contains('|'), "{i:?}");
        assert!(unique.insert(name, i.name).is_none(), "{i:?}");
    }
    assert_eq!(Metrics::instruments().len(), INSTRUMENTS.len());
}

#[test]
fn documented_metric_table_matches_code() {
    let mut table = String::from(
        "| Name | Prometheus name | Type | Unit | Labels | Description |\n|---|---|---|---|---|---|\n",
    );
    for (row, name) in INSTRUMENTS.iter().zip(names()) {
        let Instrument {
            name: own,
            kind,
            unit,
            labels,
            help,
        } = row.instrument;
        let kind = format!("{kind:?}").to_lowercase();
        let labels = labels.join("`, `");
        let _ = writeln!(
            table,
            "| `{own}` | `{name}` | {kind} | {unit} | `{labels}` | {help} |"
        );
    }

    let page = include_str!("reference.md");
    assert!(
        page.contains(&table),
        "reference.md is out of date; expected:\n{table}"
    );
}

/// Metrics of a queue and an ordered consumer, which together have every series.
fn every_series() -> Metrics {
    Metrics::new(Arc::new(|| {
        let mut snapshot = full();
        let mut ordered = full().consumers.remove(0);
        ordered.name = "d".into();
        ordered.is_queue = false;
        snapshot.consumers.push(ordered);
        Some(snapshot)
    }))
}

#[test]
fn promtool_accepts_every_series() {
    let text = every_series().to_prometheus();
    let families = prometheus::parse(&text).unwrap();
    assert_eq!(families.len(), INSTRUMENTS.len());
    assert_eq!(
        families["streams_handler_busy_seconds"].series[0].1.1,
        0.005
    );
    prometheus::promtool(&["check", "metrics"], &text);
}

#[test]
fn documented_alert_rules_are_valid_and_use_existing_metrics() {
    let rules = include_str!("../examples/production/alerts.yml");
    let text = [rules, include_str!("../docs/monitoring.md")].concat();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    // The dashboard's tests check its own metrics.
    let is_ours = |w: &&str| w.starts_with("streams_") && !w.starts_with("streams_dashboard_");
    let mut used: BTreeSet<_> = words.filter(is_ours).map(String::from).collect();

    // One pattern selects the counters of events.
    used.remove("streams_");
    let (_, pattern) = rules.split_once("streams_(").unwrap();
    let (events, _) = pattern.split_once(")_total").unwrap();
    used.extend(events.split('|').map(|e| format!("streams_{e}_total")));
    assert!(used.len() > 10, "{used:?}");

    for metric in used {
        assert!(
            names().any(|name| name == metric),
            "{metric} does not exist"
        );
    }
    prometheus::promtool(&["check", "rules", "/dev/stdin"], rules);
}

#[test]
fn collector_uses_prefix_of_user_registry() {
    let mut registry = prometheus_client::registry::Registry::with_prefix("app");
    registry.register_collector(Box::new(every_series()));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    assert!(
        text.contains("# TYPE app_streams_lost counter\napp_streams_lost_total{"),
        "{text}"
    );
    assert_eq!(text.matches("# TYPE app_").count(), INSTRUMENTS.len());
}
