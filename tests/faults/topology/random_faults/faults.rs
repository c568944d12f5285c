//! The faults and their random order.

use std::{sync::Mutex, thread, time::Duration};

use streamlane::testing::{Direction, Fault, Relay, Reply};

use super::deployment::{Deployment, Node, Topology, shorten_timers};
use crate::support::{rng::Rng, *};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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
    /// One in eight open connections loses all packets from now on, as in a NAT.
    DropConnections,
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

/// Draws every kind of fault once before it repeats any. A second fault overlaps half of them.
pub(super) struct Schedule {
    rng: Rng,
    kinds: Vec<FaultKind>,
    second_kinds: Vec<FaultKind>,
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
            FaultKind::DropConnections,
            FaultKind::OutOfMemory,
        ];

        // These need no commands to a server that the first fault may have stopped.
        let mut second_kinds = vec![
            FaultKind::Primary(Outage::Partition),
            FaultKind::LostReplies,
            FaultKind::DropConnections,
        ];
        match topology {
            Topology::Standalone => {}
            Topology::Sentinel => {
                kinds.push(FaultKind::KillSentinel);
                second_kinds.push(FaultKind::KillSentinel);
            }
            Topology::Cluster => {
                kinds.extend([FaultKind::Reshard; 3]);
                second_kinds.push(FaultKind::Primary(Outage::Pause));
            }
        }

        Self {
            rng,
            kinds,
            second_kinds,
            remaining: Vec::new(),
        }
    }

    pub(super) fn next_fault(&mut self) -> PlannedFault {
        if self.remaining.is_empty() {
            self.remaining.clone_from(&self.kinds);
        }
        let at = self.rng.below(self.remaining.len() as u64);
        let kind = self.remaining.swap_remove(at as usize);
        self.plan(kind)
    }

    /// Returns a failover that loses the latest writes.
    pub(super) fn lagging_failover(&mut self) -> PlannedFault {
        self.plan(FaultKind::LaggingFailover)
    }

    fn plan(&mut self, kind: FaultKind) -> PlannedFault {
        let mut first = PlannedFault {
            kind,
            target: self.rng.below(120) as usize,
            delay: self.rng.ms(0..200),
            duration: self.rng.ms(200..1200),
            second: None,
        };

        let at = self.rng.below(2 * self.second_kinds.len() as u64);
        let kind = self
            .second_kinds
            .get(at as usize)
            .filter(|kind| **kind != first.kind);
        first.second = kind.map(|&kind| {
            Box::new(PlannedFault {
                kind,
                target: self.rng.below(120) as usize,
                delay: self.rng.ms(0..first.duration.as_millis() as u64),
                duration: self.rng.ms(200..2500),
                second: None,
            })
        });
        first
    }
}

/// The connections that [`FaultKind::DropConnections`] has selected. Dropping this closes them.
#[derive(Default)]
pub(super) struct Dropped<'a>(Mutex<Vec<(&'a Relay, u64)>>);

impl Drop for Dropped<'_> {
    fn drop(&mut self) {
        for (relay, number) in self.0.get_mut().unwrap() {
            relay.fault_connection(*number, Fault::CutAfter(0));
        }
    }
}

#[derive(Debug)]
pub(super) struct PlannedFault {
    kind: FaultKind,
    /// Selects the shard, sentinel or stream.
    target: usize,
    /// The time since the last recovery, or since the start of the first fault.
    pub(super) delay: Duration,
    duration: Duration,
    second: Option<Box<Self>>,
}

impl PlannedFault {
    pub(super) fn overlaps(&self) -> bool {
        self.second.is_some()
    }

    /// Moves the fault to the first of a cluster's three shards.
    pub(super) fn aim_at_first_shard(&mut self) {
        self.target -= self.target % 3;
    }

    pub(super) fn fills_server(&self) -> bool {
        self.kind == FaultKind::OutOfMemory
    }

    /// Causes the faults and removes them. Calls `on_promotion` before a replaced primary returns.
    pub(super) fn inject<'a>(
        &self,
        deployment: &'a Deployment,
        on_promotion: impl FnOnce(),
    ) -> Dropped<'a> {
        let dropped = Dropped::default();
        let shard = deployment.shard(self.target);
        thread::scope(|s| {
            if let Some(second) = &self.second {
                // It hits the primary of another shard, or else the replica that may be promoted.
                let other = match (second.kind, deployment.topology()) {
                    (FaultKind::DropConnections, _) => deployment.shard(second.target)[0],
                    (_, Topology::Cluster) => {
                        deployment.shard(self.target + 1 + second.target % 2)[0]
                    }
                    _ => shard[1],
                };

                let dropped = &dropped;
                s.spawn(move || {
                    thread::sleep(second.delay);
                    second.inject_into(deployment, [other; 2], dropped, || {});
                });
            }
            self.inject_into(deployment, shard, &dropped, on_promotion);
        });
        dropped
    }

    fn inject_into<'a>(
        &self,
        deployment: &Deployment,
        [primary, replica]: [Node<'a>; 2],
        dropped: &Dropped<'a>,
        on_promotion: impl FnOnce(),
    ) {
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
            FaultKind::DropConnections => {
                for number in (1..=primary.relay.accepted())
                    .skip(self.target % 8)
                    .step_by(8)
                {
                    primary.relay.fault_connection(number, Fault::BlackHole);
                    dropped.0.lock().unwrap().push((primary.relay, number));
                }
                hold();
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
                    let keys = run_command(deployment.shard(shard)[0].server, &["KEYS", "*re:s:*"]);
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
        let mut others = deployment.members(self.target).split_off(1);
        others.retain(|other| other.port() != replica.port());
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
        if deployment.topology() == Topology::Standalone {
            for other in others {
                other.replicate(replica);
            }
        }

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
