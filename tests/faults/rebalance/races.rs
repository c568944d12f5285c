//! Races between processes: simultaneous startup and commits from a stale owner.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::testing::eventually;

use super::{
    PARTITIONS,
    allowed_duplicates::AllowedDuplicates,
    aof, exclusive_ownership,
    fleet::{Fleet, INTERVAL, LONG_TTL, TTL, WINDOW},
    serial_guard,
};
use crate::{
    support::harness::{Kind, Rules, now_ns},
    workload::{WAIT_TIMEOUT, worker::CommitPolicy},
};

#[test]
fn twenty_processes_start_concurrently_without_warnings() {
    let _serial = serial_guard();
    let mut fleet = Fleet::new(CommitPolicy::Within(INTERVAL));
    fleet.lease_ttl = LONG_TTL;
    for n in 0..20 {
        fleet.join(&format!("pod-{n}"));
    }

    fleet.await_balanced(20);
    for p in 0..PARTITIONS {
        fleet.publish(p, 10);
    }

    fleet.settle();
    fleet.end();
    let report = fleet.logs.check(Rules::default());
    assert_eq!(report.counts.handled, u64::from(10 * PARTITIONS));
    assert_eq!(fleet.warnings(), [""; 0]);
}

#[test]
fn owner_frozen_mid_batch_cannot_overwrite_new_owners_position() {
    const PARTITION: u32 = 3;

    let _serial = serial_guard();
    let mut fleet = Fleet::new(CommitPolicy::Within(INTERVAL));
    fleet.work = Duration::from_millis(20);
    fleet.join("frozen");
    fleet.await_balanced(1);
    fleet.publish(PARTITION, 50);

    let begun = || {
        let mut n = 0;
        fleet
            .logs
            .each_handled(|e| n += u32::from(e.kind == Kind::Started));
        n >= 5
    };
    assert!(
        eventually(WAIT_TIMEOUT, begun),
        "the worker should have started processing"
    );

    fleet.workers["frozen"].freeze();
    let thaw = Instant::now() + 3 * TTL;

    fleet.work = Duration::from_millis(1);
    fleet.join("other");
    fleet.await_leases("the second worker owns all partitions", |claims| {
        let others = claims.owners.values().filter(|o| o.contains("|other#"));
        others.count() as u32 == PARTITIONS
    });
    fleet.publish(PARTITION, 100);
    fleet.settle();
    assert!(
        Instant::now() < thaw,
        "the takeover should finish during the freeze"
    );
    thread::sleep(thaw.saturating_duration_since(Instant::now()));

    let thawed = now_ns();
    fleet.workers["frozen"].thaw();
    fleet.await_balanced(2);
    thread::sleep(2 * INTERVAL);
    let lines = ["frozen", "other"].map(|pod| fleet.workers[pod].log_output());
    for (pod, lines) in ["frozen", "other"].iter().zip(&lines) {
        assert!(lines.contains(", epoch "), "{pod}: {lines}");
    }
    assert!(lines[0].contains("event=leases_expired"), "{}", lines[0]);
    fleet.end();

    let mut begun = 0;
    let mut finished = 0;
    fleet.logs.each_handled(|e| match e.kind {
        Kind::Started if e.time_ns >= thawed => begun += 1,
        Kind::Handled if e.time_ns >= thawed => finished += 1,
        _ => {}
    });
    assert_eq!(begun, 0, "no handler call may start after the freeze");
    assert!(
        finished <= 1,
        "only the in-flight call may finish: {finished}"
    );

    AllowedDuplicates::check(&fleet.logs, WINDOW);
    fleet.server.stop().unwrap();
    exclusive_ownership::assert_exclusive(&fleet);
    let stored = aof::positions_only_rise(&fleet.server);
    let stored: Vec<_> = stored.iter().filter(|s| s.partition == PARTITION).collect();
    let writer_runs = stored.chunk_by(|a, b| a.writer == b.writer).count();
    assert_eq!(
        writer_runs, 2,
        "commits of the two owners must not interleave: {stored:#?}"
    );
}
