//! Which consumers receive a message that the replica lacks.

use streamlane::config::{Commit, TopicSettings};

use super::*;

/// A way to consume.
#[derive(Clone, Copy)]
struct Way {
    topology: Topology,
    mode: Mode,
    commit: Commit,
    /// Without this, the lane has a `poll_interval`.
    blocks: bool,
    forwards: bool,
}

impl Way {
    const ORDERED: Self = Self::of(Mode::ORDERED);

    const fn of(mode: Mode) -> Self {
        Self {
            topology: Topology::Pair,
            mode,
            commit: Commit::Interval,
            blocks: true,
            forwards: false,
        }
    }

    fn on(self, topology: Topology) -> Self {
        Self { topology, ..self }
    }

    fn commit(self, commit: Commit) -> Self {
        Self { commit, ..self }
    }

    fn without_blocking(self) -> Self {
        let blocks = false;
        Self { blocks, ..self }
    }

    fn forwarding(self) -> Self {
        let forwards = true;
        Self { forwards, ..self }
    }

    fn configure(self, builder: ConsumerBuilder, gaps: &Seen<String>) -> ConsumerBuilder {
        let gaps = gaps.clone();
        let builder = builder
            .commit(self.commit)
            .on_gap(move |gap| gaps.push(format!("{gap:?}")));
        if self.blocks {
            builder.block_timeout(LONG_BLOCK)
        } else {
            without_blocking(builder, SOON)
        }
    }

    /// Returns the client, and a handle that stops the consumer when it is dropped.
    fn start(
        self,
        servers: &Deployment,
        calls: &Calls,
        gaps: &Seen<String>,
    ) -> (Streams, Box<dyn Send>) {
        let handler = calls.handler();
        if !self.forwards {
            let instance = servers.consume(self.mode, |b| self.configure(b, gaps), handler);
            return (instance.streams.clone(), Box::new(instance));
        }

        let streams = servers.open();
        let forwarder = streams.forwarder("forwarded").unwrap();
        let builder = self.configure(self.mode.builder(&streams, &servers.topic), gaps);
        let builder = builder.forwarding_handler(forwarder, move |m, outputs| {
            outputs.push(Record::new("T", m.body()));
            handler(m)
        });
        (streams, Box::new(builder.start().unwrap()))
    }

    fn wait_until_blocked(self, servers: &Deployment) {
        // The retry lane of a spread topic is on the other primary.
        let lanes = match self.topology {
            Topology::Spread => 1,
            _ => total_lanes(self.mode.delivery, 1),
        };
        wait_until("the lanes to block in their reads", || {
            let blocked = blocked_lanes(servers.primary());
            let reading = blocked.iter().filter(|lane| lane.contains(" cmd=xread"));
            !self.blocks || reading.count() == lanes
        });
    }
}

/// The body of each unreplicated message describes the lane at its arrival.
fn assert_only_replicated_messages_are_delivered(way: Way) {
    let servers = Deployment::start(way.topology, way.mode);
    let (calls, gaps) = (Calls::default(), Seen::default());
    let mut premature = Vec::new();
    let mut check_and_thaw = |body| {
        premature.extend(calls.receives(body).then_some(body));
        servers.catch_up();
        calls.wait_for(body);
    };

    servers.freeze();
    servers.store(&["not started"]);
    let (streams, _consumer) = way.start(&servers, &calls, &gaps);
    check_and_thaw("not started");
    servers.wait_until_in_sync(&streams); // If the start has taken seconds, the replica may have left.

    way.wait_until_blocked(&servers);
    servers.freeze();
    servers.store(&["blocked"]);
    check_and_thaw("blocked");

    servers.store(&["hold"]);
    calls.wait_for("hold");
    servers.freeze();
    servers.store(&["busy"]);
    calls.gate.open();
    check_and_thaw("busy");

    way.wait_until_blocked(&servers);
    let thawed = calls.seen.all();
    servers.freeze();
    servers.store(&["lost"]);
    calls.receives("lost");
    servers.fail_over();
    servers.store(&["after the failover"]);
    calls.wait_for("after the failover");

    premature.extend(calls.attempts("lost").iter().map(|_| "lost"));
    let mut reports = gaps.all();
    reports.extend(logged(&["event=tail_lost", &servers.topic]));
    assert!(
        premature.is_empty() && reports.is_empty(),
        "delivered without the replica: {premature:?}, reported: {reports:#?}"
    );
    let once = ["not started", "blocked", "hold", "busy"].map(|body| (body.to_owned(), 1));
    assert_eq!(thawed, once);
}

#[test]
fn ordered_consumer_receives_only_replicated_messages() {
    let ways = [
        ("interval", Way::ORDERED),
        ("commit batch", Way::ORDERED.commit(Commit::Batch)),
        ("commit message", Way::ORDERED.commit(Commit::Message)),
        ("poll_interval", Way::ORDERED.without_blocking()),
        ("batch handler", Way::of(Mode::BATCH)),
        ("concurrency", Way::of(Mode::KEYED)),
        ("polling", Way::of(Mode::POLLING)),
        ("packed", Way::of(Mode::PACKED)),
        ("forwarder", Way::ORDERED.forwarding()),
    ];
    check_rows(ways, assert_only_replicated_messages_are_delivered);
}

#[test]
fn queue_receives_only_replicated_messages() {
    let ways = [
        ("work queue", Way::of(Mode::WORK_QUEUE)),
        (
            "poll_interval",
            Way::of(Mode::WORK_QUEUE).without_blocking(),
        ),
        ("batch handler", Way::of(Mode::BATCH_QUEUE)),
        ("pool", Way::of(Mode::POOL)),
        ("polling", Way::of(Mode::POLLING_QUEUE)),
        ("leased queue", Way::of(Mode::LEASED_QUEUE)),
    ];
    check_rows(ways, assert_only_replicated_messages_are_delivered);
}

#[test]
fn consumer_in_a_cluster_receives_only_replicated_messages() {
    let queue = Way::of(Mode::WORK_QUEUE);
    let ways = [
        ("ordered", Way::ORDERED.on(Topology::Cluster)),
        ("work queue", queue.on(Topology::Cluster)),
        ("spread ordered", Way::ORDERED.on(Topology::Spread)),
        ("spread work queue", queue.on(Topology::Spread)),
    ];
    check_rows(ways, assert_only_replicated_messages_are_delivered);
}

/// Such a stream is not in the slot of its topic.
#[test]
fn existing_stream_in_a_cluster_delivers_only_replicated_messages() {
    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Cluster, mode), Calls::default());
        let append = |body| run_command(servers.primary(), &["XADD", "events", "*", "b", body]);
        append("first");

        let topic = TopicSettings::default()
            .stream_keys(["events"])
            .body_field("b");
        let streams = Streams::open(servers.settings().with_topic("existing", topic)).unwrap();
        let builder = mode.builder(&streams, "existing");
        let _consumer = builder.handler(calls.handler()).start().unwrap();
        calls.wait_for("first");
        servers.wait_until_in_sync(&streams);

        for body in ["after a pause", "under traffic"] {
            servers.freeze();
            append(body);
            assert!(!calls.receives(body));
            servers.catch_up();
            calls.wait_for(body);
        }
    });
}

#[test]
fn exempt_consumer_receives_messages_that_the_replica_lacks() {
    type Open = fn(&Deployment) -> Streams;
    let (default, opted_out): (Open, Open) = (Deployment::open, Deployment::open_without_waits);
    let rows = [
        ("live reader", (Mode::LIVE, default)),
        ("transactional", (Mode::TRANSACTIONAL, default)),
        ("ordered, opted out", (Mode::ORDERED, opted_out)),
        ("work queue, opted out", (Mode::WORK_QUEUE, opted_out)),
    ];

    check_rows(rows, |(mode, open)| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let streams = open(&servers);
        let builder = mode.builder(&streams, &servers.topic);
        let _consumer = Instance::start(mode, streams, builder, calls.handler()).unwrap();

        servers.freeze();
        for body in ["first", "second"] {
            servers.store(&[body]);
            calls.wait_for(body);
        }
        assert_eq!(stream_len(servers.replica(), &servers.topic, 0), 0);
    });
}

#[test]
fn blocked_lane_waits_for_a_replica_that_joins_later() {
    check_rows(ORDERED_AND_QUEUE, |mode| {
        let (servers, calls) = (Deployment::start(Topology::Pair, mode), Calls::default());
        let set_password = |password| {
            run_command(
                servers.replica(),
                &["CONFIG", "SET", "masterauth", password],
            )
        };
        set_password("wrong");
        run_command(servers.replica(), &["CLIENT", "KILL", "TYPE", "master"]);
        wait_until("the replica to disconnect", || {
            command_text(servers.primary(), &["INFO", "replication"]).contains("connected_slaves:0")
        });

        let consumer = servers.consume(mode, |b| b.block_timeout(LONG_BLOCK), calls.handler());
        servers.store(&["alone"]);
        calls.wait_for("alone");
        Way::of(mode).wait_until_blocked(&servers);

        set_password("");
        wait_until("the consumer to count the replica", || {
            let primaries = consumer.streams.health().replicas;
            primaries.iter().any(|primary| primary.in_sync == 1)
        });
        servers.freeze();
        servers.store(&["joined"]);
        assert!(!calls.receives("joined"));
        servers.catch_up();
        calls.wait_for("joined");
    });
}
