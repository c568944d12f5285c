//! Measures what the wait for one replica costs a consumer: latency, the rate of a backlog, and writes while it is idle.

use std::{thread, time::Instant};

use streamlane::{
    Message, Streams,
    config::{Delivery, TopicSettings},
    testing::{PrivateServer, eventually},
};

use super::{GROUP, open};
use crate::{
    Bench, BenchResult, KEY, TIMEOUT, TYPE,
    baseline::stream,
    drain, latency,
    meter::Meter,
    options::Options,
    paced::{self, Client, Durability, Load},
    report::{Case, compare},
    setup,
};

const DELIVERIES: [(&str, Delivery); 2] = [
    ("ordered", Delivery::Ordered),
    ("work queue", Delivery::WorkQueue),
];
const OPTED_OUT: &str = "wait_for_replicas = 0";
const DEFAULT: &str = "default";

/// Leaves a sender that waits for the replica idle most of the time.
const RATE: u64 = 1000;
const PACED_PARTITIONS: u32 = 4;
const PACED_SECONDS: u32 = 2;

const IDLE_TOPIC: &str = "idle";
const IDLE_COLUMNS: [&str; 2] = ["AOF B/s", "replication B/s"];

pub(super) fn measure(bench: &Bench) -> BenchResult<()> {
    let (primary, replica) = start_pair(bench, "appendonly no")?;
    compare_latencies(&primary, "fresh link")?;
    compare_backlogs(&primary)?;

    fail_over_and_back(&primary.server, &replica)?;
    compare_latencies(&primary, "after a failover")?;
    drop((primary, replica));

    let (primary, _replica) = start_pair(bench, "appendonly yes")?;
    compare_idle_writes(&primary)
}

/// Starts a primary with this line of configuration, and its replica.
fn start_pair(bench: &Bench, config: &str) -> BenchResult<(Bench, PrivateServer)> {
    let config = ["repl-diskless-sync no", config];
    let primary = Bench::start(bench.options.clone(), bench.placement.clone(), &config)?;
    let replica = primary.start_server()?;
    setup::replicate(&primary.server, &replica)?;
    Ok((primary, replica))
}

/// Restores the roles with a partial resynchronization, after which the replica's socket can lack `TCP_NODELAY`.
fn fail_over_and_back(primary: &PrivateServer, replica: &PrivateServer) -> BenchResult<()> {
    setup::wait_for_replicas(primary)?;
    for [new, old] in [[replica, primary], [primary, replica]] {
        new.command(&["REPLICAOF", "NO", "ONE"])?;
        setup::replicate(new, old)?;
    }

    let stats = primary.command(&["INFO", "stats"])?.text();
    if stats.contains("sync_partial_ok:0") {
        return Err("the failover needed a full synchronization; run the benchmark again".into());
    }
    Ok(())
}

fn compare_latencies(bench: &Bench, link: &str) -> BenchResult<()> {
    let load = |durability| Load {
        threads: 1,
        partitions: PACED_PARTITIONS,
        is_busy: false,
        duration: bench.options.event_second * PACED_SECONDS,
        rate: RATE,
        event: None,
        durability,
    };

    for (name, delivery) in DELIVERIES {
        let mut client = Client::default();
        client.consumer = client.consumer.delivery(delivery);
        let library = |durability| {
            let latencies = paced::library(bench, load(durability), &client)?;
            Ok(latency::columns(&latencies))
        };

        let cases = vec![
            Case::baseline("bare sockets: read, SET and WAIT", || {
                let latencies = paced::bare_as(bench, load(Durability::Replica), delivery)?;
                Ok(latency::columns(&latencies))
            }),
            Case::baseline(OPTED_OUT, || library(Durability::OptedOut)),
            Case::new(DEFAULT, || library(Durability::Replica)),
        ];
        let title = format!(
            "{GROUP} consumers, latency, {link}, {name}, {RATE} messages/s, from the due time"
        );
        compare(&bench.options, &title, &latency::COLUMNS, cases)?;
    }
    Ok(())
}

fn compare_backlogs(bench: &Bench) -> BenchResult<()> {
    let size = bench.options.bodies[0];
    let topic = drain::topic(size);
    let key = stream(&topic);
    let messages = bench.options.entries_of(size);

    let run = |delivery, replicas| {
        if bench.server.command(&["EXISTS", &key])?.int() == Some(0) {
            setup::fill(bench, &key, &drain::body(size), messages)?;
        }
        setup::destroy_groups(bench, &key)?;
        setup::wait_for_replicas(&bench.server)?;

        let streams = open(bench, &topic, replicas)?;
        let meter = Meter::new(bench, 1, messages)?;
        let of_handler = meter.clone();
        let builder = streams.consumer(&topic).name(setup::group());
        let _consumer = builder
            .delivery(delivery)
            .handler_factory(move |_| {
                let mut lane_meter = of_handler.lane(0);
                move |m: &Message<'_>| {
                    lane_meter.add(1, drain::sum(m.body()));
                    Ok(())
                }
            })
            .start()?;
        meter.wait()?;
        streams.stop()?;
        meter.results(size)
    };

    for (name, delivery) in DELIVERIES {
        let cases = vec![
            Case::baseline(OPTED_OUT, || run(delivery, Some(0))),
            Case::new(DEFAULT, || run(delivery, None)),
        ];
        let title = format!("{GROUP} consumers, replicated backlog, {name}, {size} B");
        compare(&bench.options, &title, &drain::COLUMNS, cases)?;
    }
    bench.server.command(&["DEL", &key])?;
    Ok(())
}

fn compare_idle_writes(bench: &Bench) -> BenchResult<()> {
    // The load of the machine does not change these counts.
    let options = Options {
        rounds: 1,
        ..bench.options.clone()
    };
    let partitions = paced::PARTITIONS;
    let topic = TopicSettings::default().partitions(partitions);

    for (name, delivery) in DELIVERIES {
        let opted_out = topic.clone().wait_for_replicas(0);
        let cases = vec![
            Case::baseline(OPTED_OUT, || idle_writes(bench, delivery, &opted_out)),
            Case::new(DEFAULT, || idle_writes(bench, delivery, &topic)),
        ];
        let title = format!("{GROUP} consumers, idle, {name}, {partitions} partitions");
        compare(&options, &title, &IDLE_COLUMNS, cases)?;
    }
    Ok(())
}

/// Returns the [`IDLE_COLUMNS`] of a consumer that has handled a message.
fn idle_writes(bench: &Bench, delivery: Delivery, topic: &TopicSettings) -> BenchResult<Vec<f64>> {
    bench.server.command(&["FLUSHALL"])?;
    let settings = bench.streams.settings().clone();
    let streams = Streams::open(settings.with_topic(IDLE_TOPIC, topic.clone()))?;
    let builder = streams.consumer(IDLE_TOPIC).name(setup::group());
    let consumer = builder.delivery(delivery).handler(|_| Ok(())).start()?;
    streams.publisher(IDLE_TOPIC)?.publish(KEY, TYPE, "")?;

    let is_idle = || {
        let lanes = consumer.partitions();
        lanes.iter().any(|lane| lane.handled > 0) && lanes.iter().all(|lane| lane.caught_up)
    };
    if !eventually(TIMEOUT, is_idle) {
        return Err("the consumer did not become idle".into());
    }
    // The commit follows within a second.
    thread::sleep(2 * bench.options.event_second);

    let (start, before) = (Instant::now(), written_bytes(&bench.server)?);
    thread::sleep(bench.options.idle_window);
    let (seconds, after) = (start.elapsed().as_secs_f64(), written_bytes(&bench.server)?);
    streams.stop()?;
    Ok([0, 1].map(|n| (after[n] - before[n]) / seconds).into())
}

/// Returns the size of the AOF, and the replication offset.
fn written_bytes(server: &PrivateServer) -> BenchResult<[f64; 2]> {
    let info = server
        .command(&["INFO", "persistence", "replication"])?
        .text();
    let field = |name: &str| -> BenchResult<f64> {
        let value = info.lines().find_map(|line| line.strip_prefix(name));
        Ok(value.ok_or(format!("INFO has no {name}"))?.parse()?)
    };
    Ok([field("aof_current_size:")?, field("master_repl_offset:")?])
}
