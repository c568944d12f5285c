//! A primary whose replicas connect through a relay, in each kind of deployment.
//!
//! Only the test starts a failover. On a busy machine, automatic failure detection would start unplanned ones.

use std::{net::Ipv4Addr, thread};

use streamlane::testing::{Direction, Fault, PrivateServer, Relay, ServerBuilder};

use super::TOPIC;
use crate::support::{
    harness::PrivateCluster,
    queue::xinfo_field,
    replication::{follow, *},
    *,
};

/// The name and password of the sentinels' ACL user.
const SENTINEL_USER: &str = "sentinel";

/// The way in which clients find the primary, with the number of its replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Topology {
    Sentinel(usize),
    /// The URL lists the primary and its replicas.
    Hosts(usize),
    /// One address, which moves to the new primary like a DNS name.
    Endpoint(usize),
    /// Two shards. The faults affect the first.
    Cluster(usize),
}

enum Servers {
    /// The primary, followed by its replicas.
    Standalone(Vec<PrivateServer>),
    Cluster(PrivateCluster),
}

pub(super) struct Deployment {
    topology: Topology,
    servers: Servers,
    /// The relay from the replicas to the first primary. Cluster clients use it too.
    link: Relay,
    /// The number of connections that `link` accepted before the first client.
    replica_connections: u64,
    sentinels: Vec<PrivateServer>,
    /// The relays from clients to each sentinel, or the single endpoint.
    client_relays: Vec<Relay>,
}

impl Deployment {
    /// Starts the servers, and waits until a new client counts every replica as in sync.
    pub(super) fn start(topology: Topology) -> Self {
        let servers = match topology {
            Topology::Sentinel(replicas)
            | Topology::Hosts(replicas)
            | Topology::Endpoint(replicas) => {
                let start = |_| server_builder().start().unwrap();
                Servers::Standalone((0..=replicas).map(start).collect())
            }
            Topology::Cluster(replicas) => {
                let builder = server_builder().arg("--cluster-node-timeout").arg("60000");
                Servers::Cluster(PrivateCluster::start_with(&builder, 2, replicas).unwrap())
            }
        };
        let mut this = Self {
            topology,
            link: tcp_relay(servers.shard()[0]),
            servers,
            replica_connections: 0,
            sentinels: Vec::new(),
            client_relays: Vec::new(),
        };

        this.link_replicas();
        match topology {
            Topology::Sentinel(_) => this.start_sentinels(),
            Topology::Endpoint(_) => this.client_relays = vec![tcp_relay(this.primary())],
            Topology::Hosts(_) | Topology::Cluster(_) => {}
        }
        this.wait_for_replicas();
        this.replica_connections = this.link.accepted();
        this
    }

    fn link_port(&self) -> String {
        self.link.addr().port().to_string()
    }

    fn link_replicas(&self) {
        let port = self.link_port();
        if let Topology::Cluster(_) = self.topology {
            let announce = ["CONFIG", "SET", "cluster-announce-port", &port];
            run_command(self.primary(), &announce);
        } else {
            for replica in self.replicas() {
                follow(replica, self.link.addr().port()).unwrap();
            }
        }

        let source = format!("master_port:{port}\r\nmaster_link_status:up");
        wait_until("the replication links", || {
            let is_linked = |replica| replication_info(replica).contains(&source);
            self.replicas().into_iter().all(is_linked)
        });
    }

    fn start_sentinels(&mut self) {
        let builder = sentinel_for(PrivateServer::builder(), self.primary().port())
            .config(format!("sentinel down-after-milliseconds {SERVICE} 60000"))
            .config(format!("sentinel auth-user {SERVICE} {SENTINEL_USER}"))
            .config(format!("sentinel auth-pass {SERVICE} {SENTINEL_USER}"));
        self.sentinels
            .resize_with(3, || builder.clone().start().unwrap());
        self.client_relays = self.sentinels.iter().map(tcp_relay).collect();

        // A sentinel starts no failover for `tilt-period` after the machine has stalled it.
        let timers = "SENTINEL DEBUG info-period 500 tilt-period 500";
        for sentinel in &self.sentinels {
            run_command(sentinel, &timers.split(' ').collect::<Vec<_>>());
        }

        let replicas = self.replicas().len().to_string();
        for sentinel in &self.sentinels {
            wait_until("the sentinel to discover all servers", || {
                sentinel_state(sentinel, ["num-slaves", "num-other-sentinels"]) == [&replicas, "2"]
            });
        }
    }

    /// Waits until every replica is online and has acknowledged a write.
    pub(super) fn wait_for_replicas(&self) {
        let key = format!("{{{TOPIC}}}:replicated");
        wait_until("the replicas to acknowledge a write", || {
            run_command(self.primary(), &["INCR", &key]);
            thread::sleep(SOON);
            let listed = self.listed_replicas();
            let is_ready = |r: &&String| r.contains("state=online") && !r.contains("offset=0,");
            listed.iter().filter(is_ready).count() == self.replicas().len()
        });
    }

    /// Returns the line of each replica in the first primary's `INFO`.
    pub(super) fn listed_replicas(&self) -> Vec<String> {
        let info = replication_info(self.primary());
        let lines = info.lines().filter(|line| line.contains(",state="));
        lines.map(Into::into).collect()
    }

    pub(super) fn url(&self) -> String {
        match self.topology {
            Topology::Sentinel(_) => {
                let relays = self.client_relays.iter();
                let hosts: Vec<_> = relays.map(|relay| relay.addr().to_string()).collect();
                format!("redis+sentinel://{}/{SERVICE}", hosts.join(","))
            }
            Topology::Endpoint(_) => self.client_relays[0].url(),
            Topology::Hosts(_) | Topology::Cluster(_) => {
                format!("redis://{}", host_list(self.servers.all()))
            }
        }
    }

    /// Returns the first primary, also after a failover.
    pub(super) fn primary(&self) -> &PrivateServer {
        self.servers.shard()[0]
    }

    /// Returns the replicas of the first primary, also after a failover.
    pub(super) fn replicas(&self) -> Vec<&PrivateServer> {
        self.servers.shard().split_off(1)
    }

    /// Applies a fault to both directions of every replication link.
    pub(super) fn fault_links(&self, fault: Fault) {
        for connection in 1..=self.replica_connections {
            self.link.fault_connection(connection, fault);
        }
    }

    /// Kills the primary, and discards the data in transit to its replicas.
    pub(super) fn kill_primary(&self) {
        self.fault_links(Fault::BlackHole);
        self.primary().kill();
        self.link.refuse_new(true).unwrap();
        self.link.reset();
    }

    pub(super) fn restart_replica(&self, replica: &PrivateServer) {
        match self.topology {
            Topology::Cluster(_) => replica.restart(),
            _ => replica.restart_with(&["--replicaof", "127.0.0.1", &self.link_port()]),
        }
        .unwrap();
    }

    /// Separates the primary and the clients from the replicas and the sentinels.
    pub(super) fn isolate_primary(&self) {
        self.link.fault(Direction::Requests, Fault::BlackHole);
        self.link.fault(Direction::Replies, Fault::BlackHole);
        self.isolate_sentinels();
    }

    fn isolate_sentinels(&self) {
        for relay in &self.client_relays {
            relay.fault(Direction::Requests, Fault::BlackHole);
            relay.fault(Direction::Replies, Fault::BlackHole);
        }
        // Clients and sentinels use the same address of the primary, so a relay cannot separate them.
        run_command(self.primary(), &["ACL", "SETUSER", SENTINEL_USER, "-@all"]);
    }

    /// Leaves the primary and the clients one of two replicas, and separates them from the other replica and from the
    /// sentinels or the other cluster primary.
    pub(super) fn split(&self) {
        self.link
            .fault_connection(self.replica_connections, Fault::BlackHole);
        if let Topology::Cluster(_) = self.topology {
            self.servers.all()[1].pause().unwrap();
        } else {
            self.isolate_sentinels();
        }
    }

    /// Kills the servers on the primary's side of a [split](Self::split), and promotes the other replica.
    pub(super) fn fail_over_after_split(&self) -> &PrivateServer {
        let mut replicas = self.replicas();
        replicas.sort_by_key(|r| run_command(r, &["ROLE"]).items()[4].int());
        let [cut_off, other] = replicas[..] else {
            panic!("a split needs two replicas");
        };
        self.kill_primary();
        other.kill();

        if let Topology::Cluster(_) = self.topology {
            self.servers.all()[1].resume().unwrap();
            run_command(cut_off, &["CLUSTER", "FAILOVER", "TAKEOVER"]);
            return cut_off;
        }
        self.client_relays.iter().for_each(Relay::heal);
        let silence = [
            "SENTINEL",
            "SET",
            SERVICE,
            "down-after-milliseconds",
            "2000",
        ];
        run_command(&self.sentinels[0], &silence);
        self.fail_over_with_sentinel()
    }

    pub(super) fn end_isolation(&self) {
        run_command(self.primary(), &["ACL", "SETUSER", SENTINEL_USER, "+@all"]);
        self.client_relays.iter().for_each(Relay::heal);
        self.link.reset();
        self.link.heal();
    }

    /// Promotes a replica without involving the primary, and returns it.
    ///
    /// Only Sentinel and a cluster reconfigure the other replicas.
    pub(super) fn fail_over(&self) -> &PrivateServer {
        let replica = self.replicas()[0];
        match self.topology {
            Topology::Sentinel(_) => return self.fail_over_with_sentinel(),
            Topology::Hosts(_) => promote(replica),
            Topology::Endpoint(_) => {
                promote(replica);
                thread::sleep(ms(300));
                self.client_relays[0].redirect_to(replica).unwrap();
            }
            Topology::Cluster(_) => {
                run_command(replica, &["CLUSTER", "FAILOVER", "TAKEOVER"]);
            }
        }
        replica
    }

    fn fail_over_with_sentinel(&self) -> &PrivateServer {
        let leader = &self.sentinels[0];
        let old_port = self.primary().port().to_string();
        let mut promoted = None;
        wait_up_to(TOO_LONG, "the promotion", || {
            // The sentinel refuses or aborts a failover if its last `INFO` of the replicas is too old.
            let [port, flags] = sentinel_state(leader, ["port", "flags"]);
            if port == old_port && !flags.contains("failover_in_progress") {
                let _ = leader.command(&["SENTINEL", "FAILOVER", SERVICE]);
            }

            thread::sleep(SOON);
            let mut replicas = self.replicas().into_iter();
            promoted = replicas.find(|r| replication_info(r).contains("role:master"));
            promoted.is_some()
        });
        promoted.unwrap()
    }

    /// Returns the relay that stands for the name of a [`Topology::Endpoint`].
    pub(super) fn endpoint(&self) -> &Relay {
        &self.client_relays[0]
    }

    /// Makes the old primary a replica, unless Sentinel or the cluster does that.
    pub(super) fn demote_primary(&self, new_primary: &PrivateServer) {
        if let Topology::Hosts(_) | Topology::Endpoint(_) = self.topology {
            demote(self.primary(), new_primary);
        }
    }
}

impl Servers {
    fn all(&self) -> &[PrivateServer] {
        match self {
            Self::Standalone(servers) => servers,
            Self::Cluster(cluster) => cluster.nodes(),
        }
    }

    /// Returns the first primary of the topic, followed by its replicas.
    fn shard(&self) -> Vec<&PrivateServer> {
        let shards = match self {
            Self::Standalone(_) => 1,
            Self::Cluster(_) => 2,
        };
        self.all().iter().step_by(shards).collect()
    }
}

pub(super) fn server_builder() -> ServerBuilder {
    let user = format!("user {SENTINEL_USER} on >{SENTINEL_USER} ~* &* +@all");
    let builder = PrivateServer::builder().tcp().config(user);
    builder.config("repl-diskless-sync no")
}

/// Unlike [`Relay::to`], connects over TCP, so that a primary lists the IP address of its replica.
fn tcp_relay(server: &PrivateServer) -> Relay {
    Relay::to_addr((Ipv4Addr::LOCALHOST, server.port()).into()).unwrap()
}

/// Returns an empty string after an error, because Sentinel closes the connections of a server that it promotes.
fn replication_info(server: &PrivateServer) -> String {
    let info = server.command(&["INFO", "replication"]);
    info.map_or_default(|reply| reply.text())
}

fn sentinel_state<const N: usize>(sentinel: &PrivateServer, fields: [&str; N]) -> [String; N] {
    let state = run_command(sentinel, &["SENTINEL", "MASTER", SERVICE]);
    fields.map(|name| xinfo_field(&state, name).text())
}
