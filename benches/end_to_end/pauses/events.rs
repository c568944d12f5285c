//! The events, and the servers on which they are staged.

use std::{thread, time::Duration};

use streamlane::testing::{Direction, Fault, PrivateServer, Relay, eventually};

use super::service::{INSTANCES, SLOT_KEY, Service};
use crate::{BenchResult, harness::PrivateCluster};

const TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Event {
    pub(super) label: &'static str,
    pub(super) topology: Topology,
    /// The seconds of traffic from the start of the event.
    pub(super) seconds: u32,
    /// Whether the first instance connects through a relay.
    pub(super) has_relay: bool,
    /// Whether all partitions but one are idle before the event.
    pub(super) starts_idle: bool,
    /// Causes the event. The duration is the length of a second, which a smoke test shortens.
    pub(super) stage: fn(&Servers, &mut Service, Duration) -> BenchResult<()>,
}

const NOTHING: Event = Event {
    label: "no event",
    topology: Topology::Single,
    seconds: 3,
    has_relay: false,
    starts_idle: false,
    stage: |_, _, _| Ok(()),
};

pub(super) const EVENTS: [Event; 9] = [
    NOTHING,
    Event {
        label: "an instance joins",
        stage: |_, service, _| service.add_instance(),
        ..NOTHING
    },
    Event {
        label: "an instance stops",
        stage: |_, service, _| service.stop_oldest(),
        ..NOTHING
    },
    Event {
        label: "rolling deployment",
        seconds: 7,
        stage: |_, service, second| deploy(service, second),
        ..NOTHING
    },
    Event {
        label: "a machine is lost",
        seconds: 10,
        has_relay: true,
        stage: |_, service, _| service.cut_off_first(),
        ..NOTHING
    },
    Event {
        label: "FAILOVER",
        topology: Topology::Pair,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "CLUSTER FAILOVER",
        topology: Topology::Cluster,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "silent server, busy partitions",
        topology: Topology::OneAddress,
        seconds: 7,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
    Event {
        label: "silent server, idle partitions",
        topology: Topology::OneAddress,
        seconds: 7,
        starts_idle: true,
        stage: |servers, _, _| fail_over(servers),
        ..NOTHING
    },
];

/// Replaces each instance after its successor has started.
fn deploy(service: &mut Service, second: Duration) -> BenchResult<()> {
    for _ in 0..INSTANCES {
        service.add_instance()?;
        thread::sleep(second);

        service.stop_oldest()?;
        thread::sleep(second);
    }
    Ok(())
}

/// Moves the primary role to a replica, in the way that is usual for the topology.
fn fail_over(servers: &Servers) -> BenchResult<()> {
    match servers {
        Servers::Single(_) => return Err("a single server cannot fail over".into()),
        Servers::Pair([primary, _]) => {
            primary.command(&["FAILOVER"])?;
        }
        Servers::Cluster(cluster) => {
            let nodes = cluster.nodes();
            let port = cluster.owner(SLOT_KEY)?.port();
            let owner = nodes.iter().position(|node| node.port() == port);
            let replica = &nodes[owner.ok_or("the slot has no owner")? + CLUSTER_PRIMARIES];
            replica.command(&["CLUSTER", "FAILOVER"])?;
        }
        Servers::OneAddress([primary, replica], relay) => {
            relay.fault(Direction::Requests, Fault::BlackHole);
            relay.fault(Direction::Replies, Fault::BlackHole);

            // A message that the replica lacks would be lost, and so have no wait to measure.
            let mut client = primary.client()?;
            client.command(&["INCR", SLOT_KEY])?;
            client.command(&["WAIT", "1", "10000"])?;
            replica.command(&["REPLICAOF", "NO", "ONE"])?;
            primary.command(&["CLIENT", "PAUSE", "600000", "WRITE"])?;

            relay.redirect_to(replica)?;
            relay.fault_new(Direction::Requests, Fault::Pass);
            relay.fault_new(Direction::Replies, Fault::Pass);
        }
    }
    Ok(())
}

#[derive(Clone, Copy)]
pub(super) enum Topology {
    Single,
    /// A primary and its replica, which the connection string lists.
    Pair,
    /// A primary and its replica behind one address, as on managed Redis.
    OneAddress,
    Cluster,
}

/// Each has one replica.
const CLUSTER_PRIMARIES: usize = 3;

pub(super) enum Servers {
    Single([PrivateServer; 1]),
    Pair([PrivateServer; 2]),
    OneAddress([PrivateServer; 2], Relay),
    Cluster(PrivateCluster),
}

impl Servers {
    pub(super) fn start(topology: Topology) -> BenchResult<Self> {
        Ok(match topology {
            Topology::Single => Self::Single([PrivateServer::builder().tcp().start()?]),
            Topology::Pair => Self::Pair(start_pair()?),
            Topology::OneAddress => {
                let pair = start_pair()?;
                let relay = Relay::to(&pair[0])?;
                Self::OneAddress(pair, relay)
            }
            Topology::Cluster => Self::Cluster(PrivateCluster::start(CLUSTER_PRIMARIES, 1)?),
        })
    }

    pub(super) fn nodes(&self) -> &[PrivateServer] {
        match self {
            Self::Single(nodes) => nodes,
            Self::Pair(nodes) | Self::OneAddress(nodes, _) => nodes,
            Self::Cluster(cluster) => cluster.nodes(),
        }
    }

    pub(super) fn url(&self) -> String {
        match self {
            Self::Single([server]) => server.tcp_url(),
            Self::Pair([a, b]) => format!("redis://127.0.0.1:{},127.0.0.1:{}", a.port(), b.port()),
            Self::OneAddress(_, relay) => relay.url(),
            Self::Cluster(cluster) => cluster.url(),
        }
    }
}

/// Starts a primary and its replica.
fn start_pair() -> BenchResult<[PrivateServer; 2]> {
    let builder = PrivateServer::builder()
        .tcp()
        .config("repl-diskless-sync no");
    let primary = builder.clone().start()?;
    let replica = builder.start()?;
    replica.command(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()])?;

    let is_linked = || {
        let info = primary.command(&["INFO", "replication"]);
        info.is_ok_and(|info| info.text().contains("state=online"))
    };
    if !eventually(TIMEOUT, is_linked) {
        return Err("timed out waiting for the replica".into());
    }
    Ok([primary, replica])
}
