//! With default settings, a failover loses no acknowledged write.

use std::{thread, time::Duration};

use streamlane::testing::{Fault, PrivateServer};

use super::{
    TOPIC,
    deployment::{
        Deployment,
        Topology::{self, Cluster, Endpoint, Hosts, Sentinel},
    },
    table::{run_cases, select},
    writers::{Api, Writers, count_stored},
};
use crate::{support::*, topology::serial_guard};

/// Longer than the 3 s after which a replica is no longer in sync.
const FREEZE_TIME: Duration = ms(3500);
/// How long the old primary accepts writes after a promotion. A client that stops waiting for the promoted replica
/// after 3 s loses the later writes.
const SPLIT_BRAIN_TIME: Duration = ms(4500);

#[derive(Clone, Copy, Debug)]
enum Failure {
    /// The replication links are delayed by 25 ms, and the primary is killed.
    DelayedLink,
    /// The replication links freeze for 1 s, and the primary is killed.
    FrozenLink,
    /// The primary freezes, is replaced, and thaws.
    FrozenPrimary,
    /// A replica is promoted while the primary accepts writes.
    Promotion,
    /// The primary and the client are cut off from the replicas and the sentinels.
    Isolation,
    /// The same, but the primary keeps one of its two replicas. It disconnects the other one after `repl-timeout`.
    Split { repl_timeout: &'static str },
}

impl Failure {
    /// Causes the failure and a failover. Returns the new primary.
    fn inject(self, deployment: &Deployment) -> &PrivateServer {
        let kill_after = |fault, duration| {
            deployment.fault_links(fault);
            thread::sleep(duration);
            deployment.kill_primary();
            deployment.fail_over()
        };
        let demote_later = |new_primary| {
            thread::sleep(SPLIT_BRAIN_TIME);
            deployment.demote_primary(new_primary);
            new_primary
        };

        match self {
            Self::DelayedLink => kill_after(Fault::Delay(ms(25)), ms(500)),
            Self::FrozenLink => kill_after(Fault::BlackHole, SECOND),
            Self::FrozenPrimary => {
                deployment.primary().pause().unwrap();
                thread::sleep(FREEZE_TIME);
                let new_primary = deployment.fail_over();
                deployment.primary().resume().unwrap();
                demote_later(new_primary)
            }
            Self::Promotion => demote_later(deployment.fail_over()),
            Self::Isolation => {
                deployment.isolate_primary();
                thread::sleep(SECOND);
                let new_primary = deployment.fail_over();
                thread::sleep(SPLIT_BRAIN_TIME);
                deployment.end_isolation();
                new_primary
            }
            Self::Split { repl_timeout } => {
                let config = ["CONFIG", "SET", "repl-timeout", repl_timeout];
                run_command(deployment.primary(), &config);
                deployment.split();
                thread::sleep(SPLIT_BRAIN_TIME + SECOND);
                deployment.fail_over_after_split()
            }
        }
    }
}

fn assert_nothing_is_lost((topology, failure): (Topology, Failure)) {
    let deployment = Deployment::start(topology);
    let writers = Writers::start(&open(&deployment.url(), TOPIC, 1), &Api::ALL);
    let new_primary = failure.inject(&deployment);
    writers.wait_for_progress();
    let logs = writers.finish();

    let stored = count_stored(new_primary);
    let mut lost_by_api = Vec::new();
    let mut duplicates = Vec::new();
    for log in &logs {
        let bodies = log.acknowledged.all();
        let lost = bodies.iter().filter(|b| !stored.contains_key(*b)).count();
        if lost > 0 {
            lost_by_api.push((log.api, lost));
        }
        if log.api.is_send() {
            duplicates.extend(bodies.into_iter().filter(|b| stored.get(b) > Some(&1)));
        }
    }

    let acknowledged: usize = logs.iter().map(|log| log.acknowledged.len()).sum();
    let errors: usize = logs.iter().map(|log| log.errors.len()).sum();
    let lost: usize = lost_by_api.iter().map(|(_, lost)| lost).sum();
    println!("{topology:?}, {failure:?}: lost {lost} of {acknowledged}, {errors} errors");
    assert_eq!(lost_by_api, [], "acknowledged writes were lost");
    assert_eq!(duplicates, [""; 0], "messages were stored twice");
}

#[test]
fn failover_loses_no_acknowledged_write() {
    use Failure::{DelayedLink, FrozenLink, FrozenPrimary, Isolation, Promotion};

    let sample = [
        (Sentinel(1), FrozenPrimary),
        (Sentinel(2), Isolation),
        (Sentinel(2), Promotion),
        (Endpoint(1), Promotion),
        (Hosts(1), Promotion),
        (Cluster(1), FrozenLink),
        (Hosts(1), FrozenLink),
        (Endpoint(1), DelayedLink),
    ];
    let topologies = [Sentinel(2), Sentinel(1), Hosts(1), Endpoint(1), Cluster(1)];
    let all = [DelayedLink, FrozenLink, FrozenPrimary, Promotion]
        .into_iter()
        .flat_map(|failure| topologies.map(|topology| (topology, failure)))
        .chain([(Sentinel(2), Isolation), (Sentinel(1), Isolation)]);
    run_cases(&select(&sample, all), assert_nothing_is_lost);
}

#[test]
fn partition_that_leaves_the_primary_one_replica_loses_no_acknowledged_write() {
    let split = |repl_timeout| Failure::Split { repl_timeout };
    let sample = [(Sentinel(2), split("3")), (Cluster(2), split("3"))];
    let longer = [(Sentinel(2), split("60")), (Cluster(2), split("60"))];
    let all = sample.into_iter().chain(longer);
    run_cases(&select(&sample, all), assert_nothing_is_lost);
}

/// The second replica keeps confirming writes that the promoted replica never receives.
#[test]
fn replica_that_follows_the_old_primary_causes_no_loss_after_the_endpoint_moves() {
    let _serial = serial_guard();
    assert_nothing_is_lost((Endpoint(2), Failure::Promotion));
}
