//! Static assignment across processes. Partitions are never taken over, and a restarted instance
//! resumes from the committed positions.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use streamlane::testing::eventually;

use super::{
    PARTITIONS,
    allowed_duplicates::AllowedDuplicates,
    aof,
    fleet::{Fleet, INTERVAL, RENEW, TTL, WINDOW},
    leases::LeaseTable,
    serial_guard,
};
use crate::{
    support::harness::{Kind, now_ns},
    workload::{SLACK, WAIT_TIMEOUT, worker::CommitPolicy},
};

const HALF: u32 = PARTITIONS / 2;
/// Time limit for logging an ownership change, which must first persist for one renewal interval.
const DETECTION_LIMIT: Duration = RENEW
    .saturating_mul(2)
    .saturating_add(Duration::from_secs(1));

/// `svc-0` owns the first half of the partitions and `svc-1` the second.
const PODS: [&str; 2] = ["svc-0", "svc-1"];

fn join(fleet: &mut Fleet, n: u32) {
    fleet.join_static(PODS[n as usize], n, 2);
}

/// Waits until exactly the instances in `present` are registered with their partitions.
#[track_caller]
fn await_assignment(fleet: &Fleet, present: &[u32]) -> Duration {
    let expected: BTreeSet<(u32, &str)> = present
        .iter()
        .flat_map(|n| (n * HALF..(n + 1) * HALF).map(|p| (p, PODS[*n as usize])))
        .collect();

    let is_expected = |claims: &LeaseTable| {
        let pod = |value: &str| PODS.into_iter().find(|p| value.contains(&format!("|{p}#")));
        let owned: BTreeSet<_> = claims
            .owners
            .iter()
            .filter_map(|(p, v)| Some((*p, pod(v)?)))
            .collect();
        owned == expected
            && claims.owners.len() == expected.len()
            && claims.members.len() == present.len()
    };
    fleet.await_leases(
        &format!("instances {present:?} own their partitions"),
        is_expected,
    )
}

/// Waits until `pod` logs a line containing all of `words` and returns the elapsed time.
#[track_caller]
fn await_log(fleet: &Fleet, pod: &str, words: &[&str]) -> Duration {
    let begun = Instant::now();
    let is_logged = || {
        let lines = fleet.workers[pod].log_output();
        let mut lines = lines.lines();
        lines.any(|l| words.iter().all(|w| l.contains(w)))
    };
    assert!(eventually(WAIT_TIMEOUT, is_logged), "{pod}: {words:?}");
    begun.elapsed()
}

#[test]
fn partitions_of_dead_static_instance_stay_unassigned_and_are_logged() {
    let _serial = serial_guard();
    let mut fleet = Fleet::under_load(CommitPolicy::Within(INTERVAL));
    join(&mut fleet, 0);
    join(&mut fleet, 1);
    await_assignment(&fleet, &[0, 1]);
    fleet
        .workers
        .values()
        .for_each(|worker| worker.await_ready());
    thread::sleep(2 * INTERVAL);

    let killed = now_ns();
    fleet.workers.remove("svc-0").unwrap().kill();
    let gap = "partitions=[0-3]";
    let took = await_log(
        &fleet,
        "svc-1",
        &["ERROR", gap, "event=partitions_unassigned"],
    );
    eprintln!("unassigned partitions logged after {took:?}");
    assert!(took < TTL + DETECTION_LIMIT, "{took:?}");

    await_assignment(&fleet, &[1]);
    let back = now_ns();
    join(&mut fleet, 0);
    eprintln!("reassigned after {:?}", await_assignment(&fleet, &[0, 1]));

    fleet.workers["svc-1"].freeze();
    let thaw = Instant::now() + 3 * TTL;
    let gap = "partitions=[4-7]";
    let took = await_log(
        &fleet,
        "svc-0",
        &["ERROR", gap, "event=partitions_unassigned"],
    );
    assert!(took < TTL + DETECTION_LIMIT, "{took:?}");

    await_assignment(&fleet, &[0]);
    thread::sleep(thaw.saturating_duration_since(Instant::now()));
    fleet.workers["svc-1"].thaw();
    let took = await_assignment(&fleet, &[0, 1]);
    eprintln!("reacquired after {took:?}");
    assert!(took < DETECTION_LIMIT + SLACK, "{took:?}");

    fleet.await_published(1001);
    fleet.settle();
    fleet.end();
    let report = AllowedDuplicates::check(&fleet.logs, WINDOW);
    assert!(report.counts.handled > 1000);

    let mut early = 0;
    fleet.logs.each_handled(|e| {
        if e.kind == Kind::Started {
            let pod = e.instance.split('.').next().unwrap();
            assert_eq!(pod, PODS[(e.partition / HALF) as usize], "{e:?}");
            let waits = e.partition < HALF && (killed..back).contains(&e.time_ns);
            early += u32::from(waits && e.instance != "svc-0.0");
        }
    });
    assert_eq!(early, 0, "static partitions must not be taken over");

    fleet.server.stop().unwrap();
    aof::positions_in_order(&fleet.server, |before, stored| before.id <= stored.id);
}
