//! Repeatedly kills a consumer process under load.

use std::{collections::BTreeMap, time::Duration};

use streamlane::{
    Message,
    config::Commit,
    testing::{PrivateServer, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{event_logs::Logs, harness::Report, number_from_env, process::is_child, rng::Rng},
    workload::{
        CONSUMER, SLACK, TOPIC, WAIT_TIMEOUT,
        load::Load,
        open, positions_key, stalls,
        worker::{self, CommitPolicy, Worker, WorkerConfig},
    },
};

const INTERVAL: Duration = Duration::from_millis(50);

#[test]
fn kill_redelivers_only_messages_since_last_commit() {
    if is_child(worker::JOB) {
        return worker::entry();
    }

    let _serial = serial_guard();
    let report = run_kill_loop(&Scenario {
        name: "within an interval",
        commit_policy: CommitPolicy::Within(INTERVAL),
        pause: Duration::from_millis(20),
        work: Duration::ZERO,
    });
    assert!(
        !report.duplicates.is_empty(),
        "the kills should interrupt busy lanes"
    );
}

#[test]
fn kill_with_commit_per_message_redelivers_at_most_one_message() {
    let _serial = serial_guard();
    // Keep the lanes busy about half of the time.
    let report = run_kill_loop(&Scenario {
        name: "each message",
        commit_policy: CommitPolicy::EachMessage,
        pause: Duration::from_millis(20),
        work: Duration::from_micros(500),
    });
    let mut repeated: BTreeMap<_, u32> = BTreeMap::new();
    for d in &report.duplicates {
        let lane = (d.again_by.instance.clone(), d.message.partition);
        *repeated.entry(lane).or_default() += 1;
    }

    repeated.retain(|_, n| *n > 1);
    assert!(
        repeated.is_empty(),
        "more than one redelivery per lane: {repeated:?}"
    );
}

#[test]
fn each_consumer_has_at_most_one_connection_for_positions_and_resets() {
    let _serial = serial_guard();
    let server = PrivateServer::start().unwrap();
    let streams = open(&server.url(), PARTITIONS);
    let start = |name: &str, commit| {
        let consumer = streams.consumer(TOPIC).name(name).commit(commit);
        consumer.handler(|_: &Message<'_>| Ok(())).start().unwrap()
    };
    let _sync_consumer = start("careful", Commit::Message);
    let lazy = start(CONSUMER, Commit::Interval);
    let publisher = streams.publisher(TOPIC).unwrap();

    // Wait for two flushes, which gives both flushers time to connect.
    for _ in 0..2 {
        let key = positions_key();
        let stored = || server.command(&["HGETALL", &key]).unwrap();
        let before = stored();
        publisher.publish("key", "T", "body").unwrap();
        let flushed = || stored() != before;
        assert!(eventually(WAIT_TIMEOUT, flushed), "{:?}", lazy.partitions());
    }

    let clients = || server.command(&["CLIENT", "LIST"]).unwrap().text();
    let count = |clients: &str, role| clients.matches(&format!(" name=streams-{role}")).count();
    let lanes = 2 * PARTITIONS as usize;
    let has_all_lanes = || count(&clients(), "rd:") == lanes;
    assert!(eventually(WAIT_TIMEOUT, has_all_lanes), "{}", clients());

    // The flushers share a connection, unless their steps overlap.
    let clients = clients();
    let flushers = count(&clients, "positions:");
    assert!((1..=2).contains(&flushers), "{clients}");

    // No connection has another role.
    let others = [
        "credit:", "delays:", "leases:", "pub:", "sampler:", "topics:", "wakeups:",
    ];
    let others: usize = others.map(|role| count(&clients, role)).iter().sum();
    assert_eq!(count(&clients, ""), lanes + flushers + others, "{clients}");
}

struct Scenario {
    name: &'static str,
    commit_policy: CommitPolicy,
    /// Interval between published batches.
    pause: Duration,
    /// Processing time per message.
    work: Duration,
}

/// Repeatedly starts and kills a worker, alternating between message and batch handlers.
fn run_kill_loop(scenario: &Scenario) -> Report {
    let description = scenario.name;
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(10);
    let mut rng = Rng::new(description);
    let server = PrivateServer::start().unwrap();
    let logs = Logs::of(&server);
    let load = Load::start(
        &open(&server.url(), PARTITIONS),
        &logs.published,
        scenario.pause,
        PARTITIONS,
    );

    let worker_config = |n: u64| WorkerConfig {
        commit_policy: scenario.commit_policy,
        work: scenario.work,
        batches: n % 2 == 1,
        ..WorkerConfig::new(&server, &logs, format!("life-{n}"), PARTITIONS)
    };
    for n in 0..kills {
        let worker = Worker::start(worker_config(n));
        // Kill some workers during startup.
        if n < 2 || !rng.one_in(6) {
            worker.await_ready();
            load.resume();

            // Let some workers of each kind run long enough to expose a missing commit.
            rng.wait_ms(if n % 10 < 2 { 1200..1500 } else { 50..300 });
            let log_size = || logs.handled.metadata().unwrap().len();
            let before = log_size();
            let busy = || log_size() > before;
            assert!(
                eventually(WAIT_TIMEOUT, busy),
                "the worker should make progress"
            );
        } else {
            let has_started = || !worker.log_output().is_empty();
            assert!(eventually(WAIT_TIMEOUT, has_started), "no log output");
        }

        rng.wait_ms(0..20);
        worker.kill();
        load.pause();
    }

    eprintln!("{description}: {}", load.finish());
    Worker::start(worker_config(kills)).drain();
    let report = stalls::check_with_window(&logs, INTERVAL + SLACK);
    assert_eq!(
        report.counts.killed,
        2 * kills,
        "each kill is recorded twice"
    );
    report
}
