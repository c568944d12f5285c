//! Graceful joins and leaves rebalance quickly and cause no duplicates.

use std::{collections::BTreeMap, time::Duration};

use super::{
    aof,
    fleet::{Fleet, LONG_TTL, RENEW},
    leases::LeaseTable,
    serial_guard,
};
use crate::{
    support::harness::{Kind, Rules, now_ns},
    workload::{SLACK, stalls, worker::CommitPolicy},
};

/// Documented time limit for a takeover after a graceful stop.
const HANDOVER_LIMIT: Duration = Duration::from_secs(1);

#[test]
fn graceful_rebalance_takes_under_a_second_without_duplicates() {
    let _serial = serial_guard();
    rolling_restart(CommitPolicy::EachMessage);
}

/// The commit interval is so long that only the handover commits positions.
#[test]
fn position_is_committed_before_partition_is_released() {
    let _serial = serial_guard();
    rolling_restart(CommitPolicy::Within(Duration::from_mins(1)));
}

fn rolling_restart(commit_policy: CommitPolicy) {
    let mut fleet = Fleet::under_load(commit_policy);
    fleet.lease_ttl = LONG_TTL;
    let pods = ["a", "b", "c"];
    for pod in pods {
        fleet.join(pod);
    }

    fleet.await_balanced(3);
    let mut leaves = Vec::new();
    for pod in pods.repeat(2) {
        let owned = LeaseTable::read(&fleet.server).of(pod);
        let instance = fleet.workers[pod].job.instance.clone();
        fleet.workers[pod].await_ready();
        let stopped_at = now_ns();
        leaves.push((stopped_at, instance, owned));
        let stopped = fleet.leave(pod);
        fleet.await_balanced(2);
        let owned = stalls::running_time_since(stopped_at);
        fleet.join(pod);
        fleet.await_balanced(3);

        // The time includes the start of the consumer, but not the loading of the test binary.
        let now = now_ns();
        let log = fleet.workers[pod].log_output();
        let first_line_ms: u64 = log.split(' ').next().unwrap().parse().unwrap();
        let joined = stalls::running_time(first_line_ms * 1_000_000, now);
        eprintln!("{pod} ended in {stopped:?}; all owned after {owned:?}; back after {joined:?}");
        assert!(owned < HANDOVER_LIMIT + SLACK, "{owned:?}");

        // Other members detect a new process at their next lease renewal.
        assert!(joined < RENEW + HANDOVER_LIMIT + SLACK, "{joined:?}");
    }

    fleet.await_published(1001);
    fleet.finish_load();
    fleet.end();
    let report = fleet.logs.check(Rules::default());
    assert!(report.counts.handled > 1000);

    let mut starts: BTreeMap<u32, Vec<(u64, String)>> = BTreeMap::new();
    fleet.logs.each_handled(|e| {
        if e.kind == Kind::Started {
            let starts = starts.entry(e.partition).or_default();
            starts.push((e.time_ns, e.instance.to_string()));
        }
    });

    for (stopped_at, instance, partitions) in leaves {
        for p in partitions {
            let others = starts[&p]
                .iter()
                .filter(|(ns, by)| *ns > stopped_at && *by != instance);
            let first = others
                .map(|(ns, _)| *ns)
                .min()
                .expect("another instance should take over");
            let took = stalls::running_time(stopped_at, first);
            assert!(
                took < HANDOVER_LIMIT + SLACK,
                "{p}, after {instance}: {took:?}"
            );
        }
    }

    fleet.server.stop().unwrap();
    aof::positions_only_rise(&fleet.server);
}
