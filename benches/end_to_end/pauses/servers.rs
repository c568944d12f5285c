//! The servers on which events are staged.

use std::time::Duration;

use streamlane::testing::{Direction, Fault, PrivateServer, Relay, ServerBuilder, eventually};

use crate::{
    BenchResult,
    harness::{PrivateCluster, replicas::follow},
};

pub(super) const TOPIC: &str = "pauses";
/// A key in the cluster slot of the topic.
pub(super) const SLOT_KEY: &str = "probe:{pauses}";
const TIMEOUT: Duration = Duration::from_mins(1);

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
    pub(super) fn start(topology: Topology, builder: &ServerBuilder) -> BenchResult<Self> {
        Ok(match topology {
            Topology::Single => Self::Single([builder.clone().start()?]),
            Topology::Pair => Self::Pair(start_pair(builder)?),
            Topology::OneAddress => {
                let pair = start_pair(builder)?;
                let relay = Relay::to(&pair[0])?;
                Self::OneAddress(pair, relay)
            }
            Topology::Cluster => {
                Self::Cluster(PrivateCluster::start_with(builder, CLUSTER_PRIMARIES, 1)?)
            }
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
            Self::Pair([a, b]) => format!("{},127.0.0.1:{}", a.tcp_url(), b.port()),
            Self::OneAddress(_, relay) => relay.url(),
            Self::Cluster(cluster) => cluster.url(),
        }
    }
}

/// Starts a primary and its replica.
fn start_pair(builder: &ServerBuilder) -> BenchResult<[PrivateServer; 2]> {
    let builder = builder.clone().config("repl-diskless-sync no");
    let primary = builder.clone().start()?;
    let replica = builder.start()?;
    follow(&replica, primary.port())?;

    let is_linked = || {
        let info = primary.command(&["INFO", "replication"]);
        info.is_ok_and(|info| info.text().contains("state=online"))
    };
    if !eventually(TIMEOUT, is_linked) {
        return Err("timed out waiting for the replica".into());
    }
    Ok([primary, replica])
}

/// Moves the primary role to a replica, in the way that is usual for the topology.
pub(super) fn fail_over(servers: &Servers) -> BenchResult<()> {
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
