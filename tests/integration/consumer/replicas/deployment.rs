//! Servers with one topic, whose latest writes a test can lose.

use std::net::Ipv4Addr;

use streamlane::{
    config::{EntryFormat, TopicSettings},
    consumer::ConsumerBuilder,
    testing::{Fault, PrivateServer, Relay},
    *,
};

use crate::support::{
    harness::PrivateCluster,
    instance::Instance,
    replication::{Replicated, host_list, is_linked},
    *,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Topology {
    /// A server without a replica, which restarts from a snapshot.
    Lone,
    Pair,
    Cluster,
    /// A cluster that has the stream and the consumer's keys on different primaries.
    Spread,
}

pub struct Deployment {
    /// Unique within the process. It has one partition.
    pub topic: String,
    topic_settings: TopicSettings,
    servers: Servers,
    has_failed_over: Switch,
}

enum Servers {
    Lone(PrivateServer),
    Pair(Box<Replicated>),
    Cluster(Shard),
}

/// A cluster whose first node has the stream. Clients and its replica reach that node through the relay.
struct Shard {
    cluster: PrivateCluster,
    /// The index of the first node's replica.
    replica: usize,
    relay: Relay,
    /// The number of connections that the relay accepted before any client's.
    links: u64,
}

impl Shard {
    /// Also returns the topic.
    fn start(is_spread: bool) -> (Self, String) {
        let primaries = 1 + usize::from(is_spread);
        let builder = PrivateServer::builder().arg("--cluster-node-timeout");
        let cluster = PrivateCluster::start_with(&builder.arg("60000"), primaries, 1).unwrap();
        let nodes = cluster.nodes();
        let owner = |key: &str| cluster.owner(key).unwrap().port();
        let fits = |topic: &String| {
            owner(&format!("re:s:{topic}:0")) == nodes[0].port()
                && owner(&positions_key(topic)) == nodes[primaries - 1].port()
        };
        let mut topics = std::iter::repeat_with(unique_topic).take(1000);
        let topic = topics.find(fits).unwrap();

        let relay = Relay::to_addr((Ipv4Addr::LOCALHOST, nodes[0].port()).into()).unwrap();
        let port = relay.addr().port().to_string();
        run_command(
            &nodes[0],
            &["CONFIG", "SET", "cluster-announce-port", &port],
        );
        wait_until("the replica to use the relay", || {
            let knows_relay = |node: &PrivateServer| {
                command_text(node, &["CLUSTER", "NODES"]).contains(&format!(":{port}@"))
            };
            nodes.iter().all(knows_relay) && relay.accepted() > 0 && is_linked(&nodes[primaries])
        });

        let shard = Self {
            links: relay.accepted(),
            replica: primaries,
            cluster,
            relay,
        };
        (shard, topic)
    }

    fn set_link(&self, fault: Fault) {
        for number in 1..=self.links {
            self.relay.fault_connection(number, fault);
        }
    }
}

impl Deployment {
    /// Starts the servers, and creates the topic in the format that `mode` needs.
    pub fn start(topology: Topology, mode: Mode) -> Self {
        capture_logs();
        let (servers, topic) = match topology {
            Topology::Lone => (Servers::Lone(server()), unique_topic()),
            Topology::Pair => (Servers::Pair(Replicated::start().into()), unique_topic()),
            Topology::Cluster | Topology::Spread => {
                let (shard, topic) = Shard::start(topology == Topology::Spread);
                (Servers::Cluster(shard), topic)
            }
        };

        let mut topic_settings = TopicSettings::default()
            .partitions(1)
            .co_locate_partitions(topology != Topology::Spread);
        if mode.is_packed {
            topic_settings = topic_settings.format(EntryFormat::Packed);
        }

        let this = Self {
            topic,
            topic_settings,
            servers,
            has_failed_over: Switch::default(),
        };
        let admin = this.open().admin();
        admin
            .create(&this.topic, this.topic_settings.clone())
            .unwrap();
        this.catch_up();

        // A new client counts a replica as in sync only if it has acknowledged data.
        wait_until("the replica's acknowledgement", || {
            let info = command_text(this.primary(), &["INFO", "replication"]);
            topology == Topology::Lone
                || info.contains(",state=online,") && !info.contains(",offset=0,")
        });
        this
    }

    pub fn settings(&self) -> Settings {
        let url = match &self.servers {
            Servers::Lone(server) => server.url(),
            Servers::Pair(pair) => host_list([&pair.primary, &pair.replica]),
            Servers::Cluster(shard) => shard.cluster.url(),
        };
        let settings = Settings::default().url(url).publish_timeout(WAIT_TIMEOUT);
        settings.with_topic(&self.topic, self.topic_settings.clone())
    }

    pub fn open(&self) -> Streams {
        Streams::open(self.settings()).unwrap()
    }

    /// Opens a client whose topic has `wait_for_replicas = 0`.
    pub fn open_without_waits(&self) -> Streams {
        let topic = self.topic_settings.clone().wait_for_replicas(0);
        Streams::open(self.settings().with_topic(&self.topic, topic)).unwrap()
    }

    /// Starts the consumer `c` in a client that does not publish.
    pub fn consume(
        &self,
        mode: Mode,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
        handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> Instance {
        let streams = self.open();
        let builder = configure(mode.builder(&streams, &self.topic));
        Instance::start(mode, streams, builder, handler).unwrap()
    }

    /// Stores messages on the primary, and does not wait for the replica.
    pub fn store(&self, bodies: &[impl AsRef<str>]) {
        let records = bodies.iter().map(AsRef::as_ref);
        let records: Vec<_> = records.map(|b| Record::new("T", b).key(b)).collect();
        let streams = self.open_without_waits();
        for result in streams.publisher(&self.topic).unwrap().send_batch(&records) {
            result.unwrap();
        }

        // A running client would report the loss of its messages.
        streams.stop().unwrap();
    }

    /// Returns the server that now has the stream.
    pub fn primary(&self) -> &PrivateServer {
        self.primary_and_replica()[usize::from(self.has_failed_over.is_on())]
    }

    /// Returns the replica, or the only server.
    pub fn replica(&self) -> &PrivateServer {
        self.primary_and_replica()[1]
    }

    fn primary_and_replica(&self) -> [&PrivateServer; 2] {
        match &self.servers {
            Servers::Lone(server) => [server; 2],
            Servers::Pair(pair) => [&pair.primary, &pair.replica],
            Servers::Cluster(s) => [0, s.replica].map(|n| &s.cluster.nodes()[n]),
        }
    }

    pub fn replication_offset(&self) -> u64 {
        replication_offset(self.primary())
    }

    /// Thaws the link, and waits until the replica has all writes so far.
    pub fn catch_up(&self) {
        match &self.servers {
            Servers::Lone(_) => return,
            Servers::Pair(pair) => pair.resume(),
            Servers::Cluster(shard) => shard.set_link(Fault::Pass),
        }

        let offset = self.replication_offset();
        wait_until("the replica to catch up", || {
            is_linked(self.replica()) && replication_offset(self.replica()) >= offset
        });
    }

    /// Waits until `client` has seen the replica catch up.
    pub fn wait_until_in_sync(&self, client: &Streams) {
        let offset = self.replication_offset();
        wait_until("the replica's acknowledgement", || {
            let info = command_text(self.primary(), &["INFO", "replication"]);
            let mut fields = info.split(',');
            let acknowledged = fields.find_map(|field| field.strip_prefix("offset=")?.parse().ok());
            acknowledged >= Some(offset)
        });

        std::thread::sleep(ms(500)); // Two polls.
        wait_until("the replica to be in sync", || {
            client.health().replicas.iter().all(|of| of.in_sync == 1)
        });
    }

    /// Makes [`Self::fail_over`] keep all earlier writes, and lose all later ones.
    pub fn freeze(&self) {
        self.catch_up();
        match &self.servers {
            Servers::Lone(server) => drop(run_command(server, &["SAVE"])),
            Servers::Pair(pair) => pair.stall(),
            Servers::Cluster(shard) => shard.set_link(Fault::BlackHole),
        }
    }

    /// Kills the primary and promotes the replica, or restarts the only server.
    pub fn fail_over(&self) {
        self.primary().kill();
        match &self.servers {
            Servers::Lone(server) => server.restart().unwrap(),
            Servers::Pair(pair) => pair.promote(),
            Servers::Cluster(_) => {
                run_command(self.replica(), &["CLUSTER", "FAILOVER", "TAKEOVER"]);
            }
        }
        self.has_failed_over.turn_on();
    }
}

fn replication_offset(server: &PrivateServer) -> u64 {
    let info = command_text(server, &["INFO", "replication"]);
    let mut lines = info.lines();
    let offset = lines.find_map(|line| line.strip_prefix("master_repl_offset:"));
    offset.unwrap().parse().unwrap()
}
