//! A cluster of private servers.

use std::{io, thread, time::Duration};

use streamlane::testing::{PrivateServer, Reply, ServerBuilder, eventually};

use super::{engine::info_field, replicas::is_linked};

/// The timeout for the nodes to converge, which can take seconds on a busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);
const SLOTS: usize = 16_384;

/// A temporary Redis Cluster made of [`PrivateServer`] nodes.
///
/// Each node can be killed, paused and restarted individually. All methods may be called from any
/// thread.
#[derive(Debug)]
pub struct PrivateCluster {
    nodes: Vec<PrivateServer>,
}

impl PrivateCluster {
    /// Starts `primaries` nodes that share the slots evenly, each with `replicas` replicas.
    ///
    /// Blocks until the cluster is ready, for up to a minute per setup step. A primary that is
    /// unresponsive for one second fails over.
    pub fn start(primaries: usize, replicas: usize) -> io::Result<Self> {
        Self::start_with(&PrivateServer::builder(), primaries, replicas)
    }

    /// Like [`start`](Self::start), but configures each node with `builder`, for example for TLS.
    pub fn start_with(
        builder: &ServerBuilder,
        primaries: usize,
        replicas: usize,
    ) -> io::Result<Self> {
        let node = || {
            builder
                .clone()
                .tcp()
                .config("cluster-enabled yes")
                .config("cluster-node-timeout 1000")
                .config("cluster-replica-validity-factor 0")
                .config("repl-diskless-sync-delay 0")
                .config("repl-ping-replica-period 1")
                .start()
        };

        let nodes = (0..primaries * (1 + replicas)).map(|_| node());
        let cluster = Self {
            nodes: nodes.collect::<io::Result<_>>()?,
        };
        cluster.bootstrap(primaries)?;
        Ok(cluster)
    }

    fn bootstrap(&self, primaries: usize) -> io::Result<()> {
        for (i, node) in self.nodes.iter().enumerate() {
            node.command(&["CLUSTER", "SET-CONFIG-EPOCH", &(i + 1).to_string()])?;
            if i < primaries {
                let first = (i * SLOTS / primaries).to_string();
                let last = ((i + 1) * SLOTS / primaries - 1).to_string();
                node.command(&["CLUSTER", "ADDSLOTSRANGE", &first, &last])?;
            }
        }

        self.meet()?;
        for (i, replica) in self.nodes.iter().enumerate().skip(primaries) {
            let id = node_id(&self.nodes[i % primaries])?;
            let follows = || replica.command(&["CLUSTER", "REPLICATE", &id]).is_ok();
            wait("configuring a replica", follows)?;
        }

        let linked = || self.nodes[primaries..].iter().all(is_linked);
        wait("waiting for the replication links", linked)?;
        self.wait_converged(|_| true)
    }

    /// Connects every node to all others.
    fn meet(&self) -> io::Result<()> {
        const SETTING: &str = "cluster-node-timeout";

        let set_timeout = |ms: &str| {
            self.nodes
                .iter()
                .try_for_each(|node| node.command(&["CONFIG", "SET", SETTING, ms]).map(drop))
        };

        let Some(first) = self.nodes.first() else {
            return Ok(());
        };
        let configured = first.command(&["CONFIG", "GET", SETTING])?;

        // Redis abandons a handshake after the node timeout, which is too short for TLS on a busy machine.
        set_timeout(&TIMEOUT.as_millis().to_string())?;
        for (i, node) in self.nodes.iter().enumerate() {
            for other in &self.nodes[..i] {
                node.command(&["CLUSTER", "MEET", "127.0.0.1", &other.port().to_string()])?;
            }
        }

        let knows_all = |node: &PrivateServer| {
            let known = node
                .command(&["CLUSTER", "NODES"])
                .map(|reply| reply.text());
            known.is_ok_and(|k| k.lines().count() == self.nodes.len() && !k.contains("handshake"))
        };
        wait("waiting for the nodes to meet", || {
            self.nodes.iter().all(knows_all)
        })?;

        set_timeout(&configured.items().get(1).map_or_default(Reply::text))
    }

    /// Waits until every running node reports `cluster_state:ok` and its `CLUSTER INFO` satisfies
    /// the predicate.
    fn wait_converged(&self, holds: impl Fn(&str) -> bool) -> io::Result<()> {
        let is_healthy = |node: &PrivateServer| {
            let info = node.command(&["CLUSTER", "INFO"]);
            info.is_ok_and(|i| i.text().contains("cluster_state:ok") && holds(&i.text()))
        };
        wait("waiting for the cluster to converge", || {
            let mut running = self.nodes.iter().filter(|n| n.pid().is_some());
            running.all(is_healthy)
        })
    }

    /// Waits until all slots are served, for example after a [`kill`](PrivateServer::kill).
    pub fn wait_healthy(&self) -> io::Result<()> {
        self.wait_converged(|info| info.contains("cluster_slots_ok:16384\r"))
    }

    /// Returns a `redis:` or `rediss:` URL that lists all nodes.
    pub fn url(&self) -> String {
        let addresses = self.nodes.iter().map(|n| format!("127.0.0.1:{}", n.port()));
        let first = self.nodes[0].tcp_url();
        let scheme = first.split(':').next().unwrap_or_default();
        format!("{scheme}://{}", addresses.collect::<Vec<_>>().join(","))
    }

    /// Returns all nodes, with the initial primaries first.
    pub fn nodes(&self) -> &[PrivateServer] {
        &self.nodes
    }

    /// Returns the [`nodes`](Self::nodes), which keep running.
    pub fn into_nodes(self) -> Vec<PrivateServer> {
        self.nodes
    }

    /// Returns the primary that currently serves `key`.
    pub fn owner(&self, key: &str) -> io::Result<&PrivateServer> {
        let probe = ["EXISTS", key];
        let owns = |n: &&PrivateServer| matches!(n.command(&probe), Ok(Reply::Int(_)));
        let mut owner = None;
        eventually(TIMEOUT, || {
            owner = self.nodes.iter().find(owns);
            owner.is_some()
        });
        owner.ok_or_else(|| io::Error::other(format!("no node serves {key}")))
    }

    /// Sends a command to the node that serves `key`.
    pub fn command<A: AsRef<[u8]>>(&self, key: &str, args: &[A]) -> io::Result<Reply> {
        self.owner(key)?.command(args)
    }

    /// Migrates the slot of `key` to another node, one key at a time.
    pub fn move_slot(&self, key: &str, to: &PrivateServer) -> io::Result<()> {
        self.move_slot_while(key, to, || ())
    }

    /// Like [`move_slot`](Self::move_slot), but calls `halfway` when half of the keys have moved.
    /// Multi-key commands can fail with `TRYAGAIN` at that point.
    pub fn move_slot_while(
        &self,
        key: &str,
        to: &PrivateServer,
        halfway: impl FnOnce(),
    ) -> io::Result<()> {
        let from = self.owner(key)?;
        let source = node_id(from)?;
        let target = node_id(to)?;

        // The target must know the source's epoch in order to take the slot with a higher one.
        let knows_epoch =
            || Some(epoch(to, "cluster_current_epoch")? >= epoch(from, "cluster_my_epoch")?);
        wait("waiting for the epoch to propagate", || {
            knows_epoch() == Some(true)
        })?;

        let slot = from.command(&["CLUSTER", "KEYSLOT", key])?.text();
        to.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source])?;
        from.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target])?;
        let port = to.port().to_string();
        let keys_in_slot = |max: &str| from.command(&["CLUSTER", "GETKEYSINSLOT", &slot, max]);

        // The cluster is down while any primary is, and a failed attempt can leave a copy on the target.
        let migrate = |key: &Reply| {
            let key = key.text();
            let command = ["MIGRATE", "127.0.0.1", &port, &key, "0", "10000", "REPLACE"];
            let is_moved = || from.command(&command).is_ok();
            if is_moved() {
                return Ok(());
            }
            wait("migrating a key", is_moved)
        };

        let keys = keys_in_slot("1000000")?;
        for key in keys.items().iter().step_by(2) {
            migrate(key)?;
        }

        halfway();
        while let Some(key) = keys_in_slot("1")?.items().first() {
            migrate(key)?;
        }

        for node in [to, from] {
            node.command(&["CLUSTER", "SETSLOT", &slot, "NODE", &target])?;
        }
        Ok(())
    }
}

/// Reads an epoch field from `CLUSTER INFO`.
fn epoch(node: &PrivateServer, name: &str) -> Option<u64> {
    let info = node.command(&["CLUSTER", "INFO"]).ok()?.text();
    info_field(&info, name)?.parse().ok()
}

fn node_id(node: &PrivateServer) -> io::Result<String> {
    Ok(node.command(&["CLUSTER", "MYID"])?.text())
}

fn wait(activity: &str, mut is_done: impl FnMut() -> bool) -> io::Result<()> {
    // Each check connects to every node, so frequent checks would slow the nodes down.
    let poll = || {
        thread::sleep(Duration::from_millis(20));
        is_done()
    };
    if eventually(TIMEOUT, poll) {
        return Ok(());
    }
    Err(io::Error::other(format!("timed out {activity}")))
}
