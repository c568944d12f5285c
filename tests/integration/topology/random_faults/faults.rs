//! The faults and their random order.

use std::{thread, time::Duration};

use streamlane::testing::{Direction, Fault, Reply};

use super::deployment::{Deployment, Node, Topology, shorten_timers};
use crate::support::{rng::Rng, *};

#[derive(Clone, Copy, Debug)]
enum FaultKind {
    /// The primary has an outage, and returns after its replica has taken over.
    Failover(Outage),
    /// The replica stops receiving writes, and is promoted after the primary is killed.
    LaggingFailover,
    /// The replica is promoted while the primary accepts writes.
    Switchover,
    /// The primary has an outage without a failover.
    Primary(Outage),
    Replica(Outage),
    LaggingReplica,
    /// The primary executes commands, but its replies are lost and its connections are reset.
    LostReplies,
    OutOfMemory,
    KillSentinel,
    /// The slot of a stream stays half migrated for the duration.
    Reshard,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Outage {
    Kill,
    Pause,
    Partition,
}

impl Outage {
    fn begin(self, node: Node<'_>) {
        match self {
            Self::Kill => node.server.kill(),
            Self::Pause => node.server.pause().unwrap(),
            Self::Partition => {
                node.relay.fault(Direction::Requests, Fault::BlackHole);
                node.relay.fault(Direction::Replies, Fault::BlackHole);
            }
        }
    }

    fn end(self, node: Node<'_>) {
        match self {
            Self::Kill => Deployment::restart(node),
            Self::Pause => node.server.resume().unwrap(),
            Self::Partition => node.relay.heal(),
        }
    }
}

/// Draws every kind of fault once before it repeats any.
pub(super) struct Schedule {
    rng: Rng,
    kinds: Vec<FaultKind>,
    remaining: Vec<FaultKind>,
}

impl Schedule {
    pub(super) fn new(rng: Rng, topology: Topology) -> Self {
        let mut kinds = vec![
            FaultKind::Failover(Outage::Kill),
            FaultKind::Failover(Outage::Pause),
            FaultKind::Failover(Outage::Partition),
            FaultKind::LaggingFailover,
            FaultKind::Switchover,
            FaultKind::Primary(Outage::Pause),
            FaultKind::Primary(Outage::Partition),
            FaultKind::Replica(Outage::Kill),
            FaultKind::Replica(Outage::Pause),
            FaultKind::LaggingReplica,
            FaultKind::LostReplies,
            FaultKind::OutOfMemory,
        ];
        match topology {
            Topology::Standalone => {}
            Topology::Sentinel => kinds.push(FaultKind::KillSentinel),
            Topology::Cluster => kinds.extend([FaultKind::Reshard; 3]),
        }
        Self {
            rng,
            kinds,
            remaining: Vec::new(),
        }
    }

    pub(super) fn next_fault(&mut self) -> PlannedFault {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.kinds);
        }
        let at = self.rng.below(self.remaining.len() as u64);
        PlannedFault {
            kind: self.remaining.swap_remove(at as usize),
            target: self.rng.below(60) as usize,
            delay: self.rng.ms(0..200),
            duration: self.rng.ms(200..1200),
        }
    }
}

#[derive(Debug)]
pub(super) struct PlannedFault {
    kind: FaultKind,
    /// Selects the shard, sentinel or stream.
    target: usize,
    /// The time between the last recovery and this fault.
    pub(super) delay: Duration,
    duration: Duration,
}

impl PlannedFault {
    /// Causes the fault and removes it. Calls `on_promotion` before a replaced primary returns.
    pub(super) fn inject(&self, deployment: &Deployment, on_promotion: impl FnOnce()) {
        let [primary, replica] = deployment.shard(self.target);
        let hold = || thread::sleep(self.duration);
        match self.kind {
            FaultKind::Failover(outage) => self.fail_over(deployment, Some(outage), on_promotion),
            FaultKind::Switchover => self.fail_over(deployment, None, on_promotion),
            FaultKind::LaggingFailover => without_replication(replica, || {
                hold();
                self.fail_over(deployment, Some(Outage::Kill), on_promotion);
            }),
            FaultKind::LaggingReplica => without_replication(replica, hold),
            FaultKind::Primary(outage) => {
                outage.begin(primary);
                hold();
                outage.end(primary);
            }
            FaultKind::Replica(outage) => {
                outage.begin(replica);
                hold();
                outage.end(replica);
                if deployment.topology() == Topology::Standalone {
                    replica.replicate(primary);
                }
            }
            FaultKind::LostReplies => {
                primary
                    .relay
                    .fault_existing(Direction::Replies, Fault::Swallow);
                hold();
                primary.relay.reset();
            }
            FaultKind::OutOfMemory => {
                primary.set("maxmemory", "1");
                hold();
                primary.set("maxmemory", "0");
            }
            FaultKind::KillSentinel => {
                let sentinel = deployment.sentinel(self.target);
                sentinel.kill();
                hold();
                sentinel.restart().unwrap();
                shorten_timers(sentinel);
            }
            FaultKind::Reshard => {
                let mut streams = Vec::new();
                for shard in 0..3 {
                    let keys = run_command(deployment.shard(shard)[0].server, &["KEYS", "re:s:*"]);
                    streams.extend(keys.items().iter().map(Reply::text).map(|key| (key, shard)));
                }
                streams.sort();
                let (key, shard) = &streams[self.target % streams.len()];
                let [to, _] = deployment.shard(shard + 1);
                deployment
                    .cluster()
                    .move_slot_while(key, to.server, hold)
                    .unwrap();
            }
        }
    }

    fn fail_over(
        &self,
        deployment: &Deployment,
        outage: Option<Outage>,
        on_promotion: impl FnOnce(),
    ) {
        let [primary, replica] = deployment.shard(self.target);
        replica.allow_promotion(true);
        if let Some(outage) = outage {
            outage.begin(primary);
        }
        match (deployment.topology(), outage) {
            (Topology::Standalone, Some(_)) => {
                thread::sleep(self.duration);
                deployment.force_failover(replica);
            }
            // The cluster bus does not use the relay, so the other nodes detect no failure.
            (_, None) | (Topology::Cluster, Some(Outage::Partition)) => {
                deployment.force_failover(replica);
            }
            _ => {}
        }
        deployment.wait_for_promotion(replica);
        replica.allow_promotion(false);
        on_promotion();
        if let Some(outage) = outage {
            outage.end(primary);
        }
        if deployment.topology() == Topology::Standalone {
            // Both servers are primaries during this time.
            thread::sleep(self.duration);
            primary.replicate(replica);
        }
    }
}

fn without_replication(replica: Node<'_>, f: impl FnOnce()) {
    replica.set("masterauth", "wrong");
    run_command(replica.server, &["CLIENT", "KILL", "TYPE", "master"]);
    f();
    replica.set("masterauth", "");
}
