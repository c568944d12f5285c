//! Measures the server CPU time per node for a topic that is spread over a cluster.

use std::time::Duration;

use streamlane::{
    Message, Record, Settings, Streams,
    config::{Delivery, TopicSettings, WhenFull},
};

use crate::{
    Bench, BenchResult, TYPE, drain,
    harness::PrivateCluster,
    machine::ClockSample,
    report::{Case, compare},
    setup,
};

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 48;
const BODY: usize = 100;
const BATCH: u32 = 480;
const LABELS: [&str; 2] = ["1 primary", "3 primaries"];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    for mode in [Delivery::Ordered, Delivery::WorkQueue] {
        let title = format!(
            "cluster: server CPU to publish and consume, {mode:?}, {PARTITIONS} partitions, {BODY} B"
        );
        if !LABELS.iter().any(|row| bench.options.wants(&title, row)) {
            continue;
        }

        let one = PrivateCluster::start(1, 0)?;
        let three = PrivateCluster::start(3, 0)?;
        let columns = [
            "busiest node ns/msg",
            "lease node ns/msg",
            "all nodes ns/msg",
        ];

        let cases = vec![
            Case::baseline(LABELS[0], || run(bench, &one, mode)),
            Case::new(LABELS[1], || run(bench, &three, mode)),
        ];
        compare(&bench.options, &title, &columns, cases)?;
    }

    Ok(())
}

fn run(bench: &Bench, cluster: &PrivateCluster, mode: Delivery) -> BenchResult<Vec<f64>> {
    let topic = TopicSettings::default()
        .partitions(PARTITIONS)
        .co_locate_partitions(false)
        .when_full(WhenFull::DropOldest)
        .max_len(100_000_000);
    let streams = Streams::open(
        Settings::default()
            .url(cluster.url())
            .with_topic(TOPIC, topic),
    )?;
    let publisher = streams.publisher(TOPIC)?;
    let body = drain::body(BODY);
    let batch: Vec<_> = (0..BATCH)
        .map(|n| Record::new(TYPE, &body).partition(n % PARTITIONS))
        .collect();
    let batches = bench.options.entries.div_ceil(BATCH.into());
    let pids = cluster
        .nodes()
        .iter()
        .filter_map(|node| Some((node.port(), node.pid()?)));
    let before: Vec<_> = pids
        .map(|(port, pid)| (port, pid, ClockSample::now(pid).server))
        .collect();

    for _ in 0..batches {
        publisher
            .send_batch(&batch)
            .into_iter()
            .try_for_each(|id| id.map(drop))?;
    }

    let consumer = streams
        .consumer(TOPIC)
        .name(setup::group())
        .delivery(mode)
        .handler(|_: &Message<'_>| Ok(()))
        .start()?;
    consumer.drain(Duration::from_mins(5))?;

    let lease_port = cluster.owner(TOPIC)?.port();
    let mut results = vec![0.0; 3];
    for (port, pid, before) in before {
        let cpu =
            (ClockSample::now(pid).server - before) as f64 / (batches * u64::from(BATCH)) as f64;
        results[0] = cpu.max(results[0]);
        results[1] += if port == lease_port { cpu } else { 0.0 };
        results[2] += cpu;
    }

    drop(consumer);
    drop(publisher);
    streams.admin().delete(TOPIC).discard().force().apply()?;
    Ok(results)
}
