//! Writing a dead letter and committing its position is atomic, even if the consumer is killed.

use std::{collections::BTreeSet, time::Duration};

use streamlane::{
    StreamId,
    testing::{PrivateServer, Reply},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{event_logs::Logs, number_from_env, rng::Rng},
    workload::{
        CONSUMER, SLACK, TOPIC,
        load::Load,
        open, positions_key, stalls,
        worker::{CommitPolicy, Worker, WorkerConfig, fails},
    },
};

const INTERVAL: Duration = Duration::from_millis(50);

#[test]
fn dead_letter_and_commit_are_atomic_under_kills() {
    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(8);
    let mut rng = Rng::new("parking");
    let server = PrivateServer::start().unwrap();
    let logs = Logs::of(&server);
    let load = Load::start(
        &open(&server.url(), PARTITIONS),
        &logs.published,
        Duration::from_millis(60),
        PARTITIONS,
    );

    let worker_config = |n: u64| WorkerConfig {
        commit_policy: if n % 4 < 2 {
            CommitPolicy::Within(INTERVAL)
        } else {
            CommitPolicy::EachMessage
        },
        batches: n % 2 == 1,
        dead_letters: true,
        ..WorkerConfig::new(&server, &logs, format!("life-{n}"), PARTITIONS)
    };

    let mut before = 0;
    let mut run = 0;
    while run < kills || before <= kills as usize {
        assert!(
            run < kills + 50,
            "the kills should interrupt dead-lettering"
        );
        let worker = Worker::start(worker_config(run));
        worker.await_ready();

        // Each check reads all entries, so the load must not run during the checks.
        let mut publish = || {
            load.resume();
            load.pause();
            rng.wait_ms(0..8);
        };
        for _ in 0..3 {
            publish();
            assert_consistent(&server); // Also check while the worker runs.
        }

        publish();
        worker.kill();
        let letters = assert_consistent(&server);
        assert!(letters >= before);

        before = letters;
        run += 1;
    }

    eprintln!("dead-lettering: {}; {before} dead letters", load.finish());
    Worker::start(worker_config(run)).drain();
    let letters = assert_consistent(&server);
    let failing: usize = (0..PARTITIONS).map(|p| failing(&server, p).len()).sum();
    assert_eq!(letters, failing, "one dead letter per failed message");

    stalls::check_with_window(&logs, INTERVAL + SLACK);
}

/// Asserts that exactly the committed failing messages have dead letters. Returns their count.
#[track_caller]
fn assert_consistent(server: &PrivateServer) -> usize {
    const SNAPSHOT_SCRIPT: &str =
        "return {redis.call('HGETALL', KEYS[1]), redis.call('XRANGE', KEYS[2], '-', '+')}";

    let letters = format!("re:d:{{{TOPIC}}}:{CONSUMER}");
    let snapshot = ["EVAL", SNAPSHOT_SCRIPT, "2", &positions_key(), &letters];
    let snapshot = server.command(&snapshot).unwrap();
    let mut dead_lettered: Vec<BTreeSet<StreamId>> = vec![BTreeSet::new(); PARTITIONS as usize];
    let entries = snapshot.items()[1].items();
    for entry in entries {
        let field = |name: &str| {
            let mut pairs = entry.items()[1].items().chunks(2);
            pairs.find(|p| p[0].text() == name).unwrap()[1].text()
        };
        let partition: usize = field("!partition").parse().unwrap();
        let id: StreamId = field("!last").parse().unwrap();
        assert!(
            dead_lettered[partition].insert(id),
            "{partition} {id} was dead-lettered twice"
        );
    }

    let positions: Vec<_> = snapshot.items()[0]
        .items()
        .chunks(2)
        .map(|p| (p[0].text(), p[1].text()))
        .collect();
    for (partition, dead_lettered) in (0..PARTITIONS).zip(&dead_lettered) {
        let stored = positions.iter().find(|(p, _)| *p == partition.to_string());
        let position = stored.map_or(StreamId::MIN, |(_, value)| {
            value.split('|').next().unwrap().parse().unwrap()
        });
        let mut committed = failing(server, partition);
        committed.retain(|id| *id <= position);
        assert_eq!(
            *dead_lettered, committed,
            "partition {partition} at {position}"
        );
    }

    entries.len()
}

/// The messages of a partition that fail.
fn failing(server: &PrivateServer, partition: u32) -> BTreeSet<StreamId> {
    let stream = format!("re:s:{{{TOPIC}}}:{partition}");
    let range = server.command(&["XRANGE", &stream, "-", "+"]).unwrap();
    let key = |entry: &Reply| entry.items()[1].items()[5].text();
    let failing = range.items().iter().filter(|e| fails(key(e).as_bytes()));
    failing
        .map(|e| e.items()[0].text().parse().unwrap())
        .collect()
}
