//! Primaries with their replicas. Clients, replicas and sentinels reach a server through its relay.

use std::{net::Ipv4Addr, thread};

use streamlane::testing::{PrivateServer, Relay, ServerBuilder, eventually};

use crate::support::{
    harness::PrivateCluster,
    replication::{follow, *},
    *,
};

pub(super) const PASSWORD: &str = "marked-fault-password";
/// The settings that point other hosts to the relay.
const ANNOUNCED_PORTS: [&str; 3] = [
    "replica-announce-port",
    "cluster-announce-port",
    "cluster-announce-tls-port",
];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Topology {
    /// A primary and its replicas. The test promotes and demotes them.
    Standalone,
    Sentinel,
    Cluster,
}

pub(super) struct Deployment {
    topology: Topology,
    tls: bool,
    /// The number of replicas of each primary.
    replicas: usize,
    cluster: Option<PrivateCluster>,
    /// The servers, unless they belong to the cluster.
    servers: Vec<PrivateServer>,
    sentinels: Vec<PrivateServer>,
    relays: Vec<Relay>,
}

#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) server: &'a PrivateServer,
    pub(super) relay: &'a Relay,
}

impl Node<'_> {
    pub(super) fn set(self, name: &str, value: &str) {
        assert_eq!(query(self.server, &["CONFIG", "SET", name, value]), "OK");
    }

    /// Only planned failovers are allowed. On a busy machine, others could promote a server that has
    /// not resynchronized, and `WAIT` cannot prevent that loss.
    pub(super) fn allow_promotion(self, allow: bool) {
        self.set("replica-priority", if allow { "100" } else { "0" });
        self.set(
            "cluster-replica-no-failover",
            if allow { "no" } else { "yes" },
        );
    }

    pub(super) fn replicate(self, primary: Self) {
        follow(self.server, primary.port()).unwrap();
    }

    pub(super) fn port(self) -> u16 {
        self.relay.addr().port()
    }

    fn info(self, field: &str) -> String {
        let info = query(self.server, &["INFO", "replication"]);
        let value = info
            .lines()
            .find_map(|l| l.strip_prefix(field)?.strip_prefix(':'));
        value.unwrap_or_default().to_owned()
    }

    fn is_primary(self) -> bool {
        self.info("role") == "master"
    }

    fn offset(self) -> u64 {
        self.info("master_repl_offset").parse().unwrap()
    }
}

impl Deployment {
    pub(super) fn start(
        topology: Topology,
        base: &ServerBuilder,
        tls: bool,
        replicas: usize,
    ) -> Self {
        let builder = base
            .clone()
            .tcp()
            .config(format!("user app on >{PASSWORD} ~* +@all"))
            .config("repl-diskless-sync no")
            // A replica reconnects after this time if its packets are dropped.
            .config("repl-timeout 10")
            .config("repl-ping-replica-period 1")
            .config("replica-priority 0")
            .config("cluster-replica-no-failover yes")
            .config("cluster-allow-replica-migration no");
        let mut this = Self {
            topology,
            tls,
            cluster: None,
            replicas,
            servers: Vec::new(),
            sentinels: Vec::new(),
            relays: Vec::new(),
        };
        if topology == Topology::Cluster {
            // With the default of one second, a busy machine repeats the TLS handshakes endlessly.
            let builder =
                builder
                    .arg("--cluster-node-timeout")
                    .arg(if tls { "3000" } else { "1500" });
            this.cluster = Some(PrivateCluster::start_with(&builder, 3, replicas).unwrap());
        } else {
            this.servers
                .resize_with(1 + replicas, || builder.clone().start().unwrap());
        }

        let relay =
            |s: &PrivateServer| Relay::to_addr((Ipv4Addr::LOCALHOST, s.port()).into()).unwrap();
        this.relays = this.servers().iter().map(relay).collect();
        for node in this.nodes() {
            for name in ANNOUNCED_PORTS {
                node.set(name, &node.port().to_string());
            }
        }

        if topology != Topology::Cluster {
            for n in 1..=replicas {
                this.node(n).replicate(this.node(0));
            }
        }

        if topology == Topology::Sentinel {
            // The TLS handshakes after a failover delay the new primary, which must not cause a second failover.
            let (down_after, timeout) = if tls { (3000, 4000) } else { (800, 1500) };
            let builder = sentinel_for(base.clone(), this.node(0).port())
                .config(format!(
                    "sentinel down-after-milliseconds {SERVICE} {down_after}"
                ))
                .config(format!("sentinel failover-timeout {SERVICE} {timeout}"));
            this.sentinels
                .resize_with(3, || builder.clone().start().unwrap());
            this.sentinels.iter().for_each(shorten_timers);
        }
        this.wait_until_stable();
        this
    }

    pub(super) fn url(&self) -> String {
        let scheme = if self.tls { "rediss" } else { "redis" };
        if self.topology == Topology::Sentinel {
            let hosts = host_list(&self.sentinels);
            return format!("{scheme}+sentinel://app:{PASSWORD}@{hosts}/{SERVICE}");
        }
        let hosts: Vec<_> = self.relays.iter().map(|r| r.addr().to_string()).collect();
        format!("{scheme}://app:{PASSWORD}@{}", hosts.join(","))
    }

    pub(super) fn topology(&self) -> Topology {
        self.topology
    }

    pub(super) fn cluster(&self) -> &PrivateCluster {
        self.cluster.as_ref().unwrap()
    }

    /// Returns any sentinel but the first, which the test needs during a failover.
    pub(super) fn sentinel(&self, n: usize) -> &PrivateServer {
        &self.sentinels[1 + n % 2]
    }

    fn servers(&self) -> &[PrivateServer] {
        self.cluster
            .as_ref()
            .map_or(&self.servers, PrivateCluster::nodes)
    }

    fn node(&self, index: usize) -> Node<'_> {
        Node {
            server: &self.servers()[index],
            relay: &self.relays[index],
        }
    }

    fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        (0..self.relays.len()).map(|index| self.node(index))
    }

    fn shards(&self) -> usize {
        self.relays.len() / (1 + self.replicas)
    }

    /// Returns the primary of a shard, followed by its replicas. `n` wraps around.
    pub(super) fn members(&self, n: usize) -> Vec<Node<'_>> {
        let mut all: Vec<_> = self
            .nodes()
            .skip(n % self.shards())
            .step_by(self.shards())
            .collect();
        all.sort_by_cached_key(|node| !node.is_primary());
        all
    }

    /// Returns the primary and one replica of a shard. `n` selects both, and wraps around.
    pub(super) fn shard(&self, n: usize) -> [Node<'_>; 2] {
        let members = self.members(n);
        [members[0], members[1 + n % self.replicas]]
    }

    /// Runs a command on the primary that has `key`.
    pub(super) fn command(&self, key: &str, args: &[&str]) {
        let owner = self.cluster.as_ref().map(|c| c.owner(key).unwrap());
        run_command(owner.unwrap_or_else(|| self.shard(0)[0].server), args);
    }

    /// Restarts a killed server. It has no data, or the data of its last full synchronization.
    pub(super) fn restart(node: Node<'_>) {
        let ports = ANNOUNCED_PORTS.map(|name| format!("--{name} {}", node.port()));
        let args = format!("{} --replica-priority 0", ports.join(" "));
        node.server
            .restart_with(&args.split(' ').collect::<Vec<_>>())
            .unwrap();
        wait_for("the data to load", || {
            query(node.server, &["INFO", "persistence"]).contains("\nloading:0")
        });
        // Sentinel may have saved the configuration while replication was disabled.
        node.set("masterauth", "");
    }

    /// Starts a failover without waiting for the primary to fail.
    pub(super) fn force_failover(&self, replica: Node<'_>) {
        match self.topology {
            Topology::Standalone => promote(replica.server),
            // A slow failover is aborted. Repeating the command is harmless, because only this
            // replica may be promoted.
            Topology::Sentinel => wait_for("the failover", || {
                let _ = self.sentinels[0].command(&["SENTINEL", "FAILOVER", SERVICE]);
                announced_port(&self.sentinels[0]) == replica.port()
            }),
            // The replica abandons the election if the votes take more than five seconds.
            Topology::Cluster => wait_for("the failover", || {
                let _ = replica.server.command(&["CLUSTER", "FAILOVER", "FORCE"]);
                eventually(ms(6000), || {
                    thread::sleep(ms(40));
                    replica.is_primary()
                })
            }),
        }
    }

    pub(super) fn wait_for_promotion(&self, replica: Node<'_>) {
        wait_for("the promotion", || {
            replica.is_primary()
                && self
                    .sentinels
                    .first()
                    .is_none_or(|s| announced_port(s) == replica.port())
        });
    }

    /// Waits until all replicas are synchronized, and all servers agree on the roles. Repoints chained replicas.
    pub(super) fn wait_until_stable(&self) {
        for n in 0..self.shards() {
            wait_for("replication", || {
                let members = self.members(n);
                let primary = members[0];
                if self.topology == Topology::Cluster {
                    repoint_chained_replicas(primary, &members[1..]);
                }

                let offset = primary.offset();
                members[1..].iter().enumerate().all(|(i, replica)| {
                    replica.info("master_link_status") == "up"
                        && primary.info(&format!("slave{i}")).contains("state=online")
                        && replica.info("master_replid") == primary.info("master_replid")
                        && replica.offset() >= offset
                        && self.is_announced(primary, *replica)
                })
            });
        }
    }

    fn is_announced(&self, primary: Node<'_>, replica: Node<'_>) -> bool {
        if self.topology == Topology::Cluster {
            return self.servers().iter().all(|server| {
                // A replica of another shard can still be loading its data, and then rejects both commands.
                let ask = |what| server.command(&["CLUSTER", what]).map(|reply| reply.text());
                let (Ok(nodes), Ok(info)) = (ask("NODES"), ask("INFO")) else {
                    return false;
                };

                let has_role = |node: Node<'_>, role| {
                    let address = format!(":{}@", node.port());
                    nodes
                        .lines()
                        .any(|l| l.contains(&address) && l.contains(role))
                };
                has_role(primary, "master")
                    && has_role(replica, "slave")
                    && !nodes.contains("fail ")
                    && info.contains("cluster_state:ok")
            });
        }

        self.sentinels.iter().all(|sentinel| {
            let state = run_command(sentinel, &["SENTINEL", "MASTER", SERVICE]);
            let field = |name| queue::xinfo_field(&state, name).text();
            field("port") == primary.port().to_string()
                && ["flags", "num-slaves", "num-other-sentinels"].map(field)
                    == ["master", &self.replicas.to_string(), "2"]
        })
    }
}

impl Drop for Deployment {
    /// Prints the end of each server's log after a failure.
    fn drop(&mut self) {
        if !thread::panicking() {
            return;
        }
        eprintln!("{:?}", self.relays);
        for server in self.servers().iter().chain(&self.sentinels) {
            let log = server.log();
            for line in log.lines().skip(log.lines().count().saturating_sub(25)) {
                eprintln!("server {}: {line}", server.port());
            }
        }
    }
}

/// Makes each replica of a replica follow the shard's primary, as an operator would.
///
/// In Redis 8.8, a replica that learns of a failover from the demoted primary keeps following that node. `WAIT`
/// then does not count it. See <https://github.com/redis/redis/issues/15472>.
fn repoint_chained_replicas(primary: Node<'_>, replicas: &[Node<'_>]) {
    for replica in replicas {
        let port = replica.info("master_port");
        let source = replicas.iter().find(|n| n.port().to_string() == port);

        // A shard briefly has two primaries after a failover, so the new one can be among `replicas`.
        if source.is_none_or(|source| source.is_primary()) {
            continue;
        }

        // The command fails until the replica knows of the promotion. The caller tries again.
        let id = query(primary.server, &["CLUSTER", "MYID"]);
        let _ = replica.server.command(&["CLUSTER", "REPLICATE", &id]);
    }
}

/// Retries, because Sentinel closes the connections of a server whose role it changes.
fn query(server: &PrivateServer, command: &[&str]) -> String {
    let reply = (0..5).find_map(|_| server.command(command).ok());
    reply.expect("the server should reply").text()
}

/// Polls less often and for longer than `wait_until`.
#[track_caller]
fn wait_for(description: &str, condition: impl Fn() -> bool) {
    let poll = || {
        thread::sleep(ms(40));
        condition()
    };
    assert!(
        eventually(cluster::LONG, poll),
        "timed out waiting for {description}"
    );
}

/// Makes a sentinel react within about a second instead of ten.
///
/// After four times `publish-period`, a sentinel demotes a primary that it does not know of. That must be longer than a
/// fault can hide a promotion from the leader, or the failover is undone.
pub(super) fn shorten_timers(sentinel: &PrivateServer) {
    let command = "SENTINEL DEBUG info-period 300 ping-period 200 ask-period 200 publish-period 1500 tilt-period 500";
    assert_eq!(
        command_text(sentinel, &command.split(' ').collect::<Vec<_>>()),
        "OK"
    );
}
