//! The last checkpoint of an ordered consumer of a spread topic.

use std::time::Duration;

use streamlane::{
    Consumer, Record, Settings, Streams,
    config::TopicSettings,
    testing::{PrivateServer, eventually},
};

use super::serial_guard;
use crate::support::{cluster::*, harness::PrivateCluster, *};

const TOPIC: &str = "wide";
const PARTITIONS: u32 = 4;

/// A cluster that detects no failures, and a partition that is on another node than its position.
struct Fixture {
    cluster: PrivateCluster,
    settings: Settings,
    partition: u32,
    key: String,
    seen: Seen<String>,
}

impl Fixture {
    fn new(cluster: PrivateCluster, settings: Settings) -> Self {
        capture_logs();
        for node in cluster.nodes() {
            run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
        }

        let key = |partition| format!("re:s:{TOPIC}:{partition}");
        let port = |key: &str| cluster.owner(key).unwrap().port();
        let partition = (0..PARTITIONS).find(|p| port(&key(*p)) != port(TOPIC));
        let partition = partition.unwrap();
        let topic = TopicSettings::default()
            .partitions(PARTITIONS)
            .co_locate_partitions(false);
        Self {
            settings: settings.url(cluster.url()).with_topic(TOPIC, topic),
            cluster,
            partition,
            key: key(partition),
            seen: Seen::default(),
        }
    }

    fn node(&self) -> &PrivateServer {
        self.cluster.owner(&self.key).unwrap()
    }

    /// Processes one message. The first message of a stream causes a check, which stores the checkpoint before any stop.
    fn with_first_message(self) -> Self {
        self.process(1, LONG).drain(LONG).unwrap();
        self
    }

    /// Starts a consumer, and waits until it has processed `count` messages that follow its first checkpoint.
    fn process(&self, count: usize, shutdown_timeout: Duration) -> Consumer {
        let streams = Streams::open(self.settings.clone()).unwrap();
        let builder = streams.consumer(TOPIC).name("c");
        let builder = builder.shutdown_timeout(shutdown_timeout);
        let consumer = recording(builder, &self.seen).start().unwrap();
        wait_until_idle(&streams);

        let total = self.seen.len() + count;
        let records = vec![Record::new("T", "").partition(self.partition); count];
        let acks = streams.publisher(TOPIC).unwrap().send_batch(&records);
        assert!(acks.iter().all(Result::is_ok));
        self.seen.wait_for(total);
        consumer
    }

    fn has_current_checkpoint(&self) -> bool {
        let hash = format!("re:p:{{{}}}:c:meta", self.key);
        let field = format!("{}:position", self.partition);
        let checkpoint = command_text(self.node(), &["HGET", &hash, &field]);

        let positions = self.cluster.owner(TOPIC).unwrap();
        let position = stored_position(positions, TOPIC, "c", self.partition);
        checkpoint == position.unwrap().to_string()
    }

    /// Drains a consumer, calls `change`, and checks that the next consumer repeats nothing.
    fn assert_stop_is_final(&self, change: impl FnOnce()) {
        // A stop has little time for its one attempt, so on a busy machine it can fail.
        wait_up_to(LONG, "a stop to store its checkpoint", || {
            self.process(100, LONG).drain(LONG).unwrap();
            self.has_current_checkpoint()
        });

        let processed = self.seen.len();
        change();
        self.process(1, LONG).drain(LONG).unwrap();
        assert_eq!(self.seen.len(), processed + 1);
    }
}

#[test]
fn planned_failover_after_a_stop_repeats_nothing() {
    let _serial = serial_guard();
    let fixture = Fixture::new(PrivateCluster::start(2, 1).unwrap(), Settings::default());
    let fixture = fixture.with_first_message();
    fixture.assert_stop_is_final(|| {
        let nodes = fixture.cluster.nodes();
        let old = fixture.node().port();
        let replica = &nodes[nodes.iter().position(|n| n.port() == old).unwrap() + 2];

        // Redis aborts a manual failover after 5 s, so retry.
        let has_moved = || fixture.node().port() == replica.port();
        wait_up_to(LONG, "the failover", || {
            replica.command(&["CLUSTER", "FAILOVER"]).ok();
            eventually(5 * SECOND, has_moved)
        });
        fixture.cluster.wait_healthy().unwrap();
    });
}

#[test]
fn slot_migration_after_a_stop_repeats_nothing() {
    let _serial = serial_guard();
    let fixture = Fixture::new(PrivateCluster::start(2, 0).unwrap(), Settings::default());
    let fixture = fixture.with_first_message();
    fixture.assert_stop_is_final(|| move_slowly(&fixture.cluster, &fixture.key, || {}));
}

#[test]
#[cfg(feature = "tls")]
fn slot_migration_after_a_stop_repeats_nothing_with_tls() {
    let _serial = serial_guard();
    let pki = crate::support::tls::Pki::new();
    let builder = pki.server().arg("--cluster-node-timeout").arg("10000");
    let cluster = PrivateCluster::start_with(&builder, 2, 0).unwrap();
    let fixture = Fixture::new(cluster, pki.trust(Settings::default()));
    let fixture = fixture.with_first_message();
    fixture.assert_stop_is_final(|| move_slowly(&fixture.cluster, &fixture.key, || {}));
}

/// The frozen node also stands for a link that is too slow for the checkpoint.
#[test]
fn frozen_node_does_not_fail_a_stop_or_count_as_an_outage() {
    let _serial = serial_guard();
    let fixture = Fixture::new(PrivateCluster::start(2, 0).unwrap(), Settings::default());
    let fixture = fixture.with_first_message();
    let node = fixture.node();
    let stop = |shutdown_timeout| {
        let consumer = fixture.process(1, shutdown_timeout);
        node.pause().unwrap();
        let report = assert_prompt("the stop", || consumer.stop());
        node.resume().unwrap();
        report.into_result()
    };

    // An earlier test may have used the port.
    let failures = || logged(&["event=connect_failed", &format!(":{}", node.port())]);
    let earlier = failures();
    stop(LONG).unwrap();
    assert_eq!(failures(), earlier);

    // On a busy machine, any stop can miss such a timeout.
    wait_until("a short stop to succeed", || stop(ms(300)).is_ok());
}

#[test]
fn killed_node_does_not_fail_a_stop() {
    let _serial = serial_guard();
    let fixture = Fixture::new(PrivateCluster::start(2, 0).unwrap(), Settings::default());
    let fixture = fixture.with_first_message();
    let consumer = fixture.process(1, LONG);
    fixture.node().kill();

    let report = assert_prompt("the stop", || consumer.stop());
    report.into_result().unwrap();
}

#[test]
fn stop_after_an_unnoticed_loss_skips_nothing() {
    let _serial = serial_guard();
    let fixture = Fixture::new(PrivateCluster::start(2, 0).unwrap(), Settings::default());
    let node = fixture.node();
    let key = &fixture.key;
    let add = |id| run_command(node, &["XADD", key, id, "b", id, "t", "T", "k", ""]);

    // The lane stays in its call, so it stores no checkpoint and does not notice the restart.
    let gate = HandlerGate::default();
    let streams = Streams::open(fixture.settings.clone()).unwrap();
    let consumer = gate.on(streams.consumer(TOPIC).name("c")).start().unwrap();
    wait_until_idle(&streams);
    run_command(node, &["SAVE"]);
    add("3000-0");
    gate.wait_for(0);

    node.kill();
    node.restart().unwrap();
    fixture.cluster.wait_healthy().unwrap();
    add("2000-0");
    add("4000-0");

    // A new connection ends any outage, during which the stop would make no attempt.
    wait_until("the client to reconnect", || {
        streams.admin().describe(TOPIC).is_ok()
    });
    consumer.pause();
    gate.open();
    let positions = fixture.cluster.owner(TOPIC).unwrap();
    wait_until("the commit", || {
        stored_position(positions, TOPIC, "c", fixture.partition) == "3000-0".parse().ok()
    });
    let _ = consumer.stop();

    let builder = streams.consumer(TOPIC).name("c");
    let next = recording(builder, &fixture.seen).start().unwrap();
    next.drain(LONG).unwrap();
    assert_eq!(fixture.seen.all(), ["2000-0", "4000-0"]);
}
