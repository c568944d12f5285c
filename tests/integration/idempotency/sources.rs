//! A forwarder identifies its source by the ID that is stored with the source topic.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use streamlane::{
    config::{Delivery, TopicSettings},
    consumer::{ConsumerBuilder, LaneState},
    idempotency::{ForwardResult, Forwarder, SourcePosition},
    testing::{Disposition, PrivateServer, TestConsumer, TestMessage},
    *,
};

use crate::support::*;

const METADATA: &str = "re:m:{orders}";
const STREAM: &str = "re:s:{orders}:0";

type Source = fn(&Message<'_>) -> SourcePosition<'static>;

fn forwarding(consumer: ConsumerBuilder, to: &Forwarder, source: Source) -> ConsumerBuilder {
    let to = to.clone();
    consumer.handler(move |m| {
        to.forward(&source(m), &[Record::new("Ship", m.body())])?;
        Ok(())
    })
}

fn unix_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    u64::try_from(now.as_millis()).unwrap()
}

/// A server with the topic `shipping`.
struct Target {
    forwarder: Forwarder,
    server: PrivateServer,
}

impl Target {
    fn start() -> Self {
        let server = server();
        let streams = open(&server.url(), "shipping", 1);
        Self {
            forwarder: streams.forwarder("shipping").unwrap(),
            server,
        }
    }

    fn bodies(&self) -> Vec<String> {
        let all = entries(&self.server, "shipping", 0);
        all.iter().map(|(_, fields)| fields[1].clone()).collect()
    }
}

/// The client that has created a topic.
#[derive(Clone, Copy, Debug)]
enum Creator {
    Streamlane,
    RedisEvents,
    StreamOwner,
}

/// A server with the topic `orders`.
struct Site {
    server: PrivateServer,
    topic: TopicSettings,
    stream: &'static str,
}

impl Site {
    fn start(creator: Creator) -> Self {
        let mut site = Self {
            server: server(),
            topic: TopicSettings::default().partitions(1),
            stream: STREAM,
        };
        match creator {
            Creator::Streamlane => drop(site.open().publisher("orders").unwrap()),
            Creator::RedisEvents => site.run(&["HSET", METADATA, "partitions", "1", "v", "1"]),
            Creator::StreamOwner => {
                site.stream = "events";
                site.topic = TopicSettings::default()
                    .stream_keys(["events"])
                    .body_field("b");
            }
        }
        site
    }

    fn run(&self, command: &[&str]) {
        run_command(&self.server, command);
    }

    fn open(&self) -> Streams {
        open_with_topic(&self.server.url(), "orders", self.topic.clone())
    }

    fn add(&self, ms: u64, body: &str) {
        self.run(&["XADD", self.stream, &format!("{ms}-0"), "b", body, "t", "T"]);
    }

    fn forward_with(&self, name: &str, to: &Forwarder, source: Source) {
        let streams = self.open();
        let consumer = forwarding(streams.consumer("orders").name(name), to, source);
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    }

    fn forward(&self, to: &Forwarder) {
        self.forward_with("c", to, SourcePosition::from_message);
    }

    fn rewind(&self) {
        self.run(&["DEL", "re:p:{orders}:c", "re:p:{orders}:c:meta"]);
    }

    fn dead_letters(&self) -> i64 {
        command_int(&self.server, &["XLEN", "re:d:{orders}:c"])
    }

    fn source_id(&self) -> String {
        command_text(&self.server, &["HGET", METADATA, "sourceId"])
    }
}

#[test]
fn sites_with_equal_names_and_message_ids_are_separate_sources() {
    for (creator, second_name) in [
        (Creator::Streamlane, "forward"),
        (Creator::Streamlane, "second"),
        (Creator::RedisEvents, "forward"),
        (Creator::StreamOwner, "forward"),
    ] {
        let target = Target::start();
        let now = unix_ms();
        let first = Site::start(creator);
        first.add(now - 2, "a1");
        first.add(now, "a2");
        let second = Site::start(creator);
        second.add(now - 2, "b1");
        second.add(now - 1, "b2");

        for _ in 0..2 {
            for (site, name) in [(&first, "forward"), (&second, second_name)] {
                site.forward(&target.forwarder.clone().name(name).unwrap());
                assert_eq!(site.dead_letters(), 0);
                site.rewind();
            }
            assert_eq!(target.bodies(), ["a1", "a2", "b1", "b2"], "{creator:?}");
        }
    }
}

#[test]
fn custom_dedupe_id_is_shared_by_all_sites() {
    let target = Target::start();
    for _ in 0..2 {
        let site = Site::start(Creator::Streamlane);
        site.add(unix_ms(), "event-1");
        site.forward_with("c", &target.forwarder, |m| {
            SourcePosition::from_message(m).dedupe_id(m.body().to_vec())
        });
    }
    assert_eq!(target.bodies(), ["event-1"]);
}

#[test]
fn recreated_topic_is_a_new_source() {
    let target = Target::start();
    let site = Site::start(Creator::Streamlane);
    for body in ["old", "new"] {
        site.add(5, body);
        site.forward(&target.forwarder);
        site.run(&["FLUSHALL"]);
    }
    assert_eq!(target.bodies(), ["old", "new"]);
}

#[test]
fn instances_with_and_without_source_ids_share_their_marks() {
    let without_id: Source = |m| SourcePosition::in_order("orders:0/c", m.id());
    let with_id: Source = SourcePosition::from_message;
    let target = Target::start();
    let site = Site::start(Creator::Streamlane);
    let now = unix_ms();
    for (n, source) in (1..).zip([without_id, with_id, without_id, with_id]) {
        site.add(now + n, &n.to_string());
        site.forward_with("c", &target.forwarder, source);
        site.rewind();
    }
    assert_eq!(target.bodies(), ["1", "2", "3", "4"]);
    assert_eq!(site.dead_letters(), 0);
}

#[test]
fn message_of_a_clone_is_dead_lettered_and_its_replay_is_forwarded() {
    let target = Target::start();
    let now = unix_ms();
    let site = Site::start(Creator::Streamlane);
    site.add(now, "original");
    site.forward(&target.forwarder);

    let clone = Site::start(Creator::Streamlane);
    clone.run(&["HSET", METADATA, "sourceId", &site.source_id()]);
    clone.add(now - 1, "clone");
    clone.forward(&target.forwarder);
    assert_eq!(clone.dead_letters(), 1);

    clone.run(&["HDEL", METADATA, "sourceId"]);
    dead_letter_admin(&clone.open(), "orders")
        .replay_all(1)
        .unwrap();
    clone.forward(&target.forwarder);
    assert_eq!(target.bodies(), ["original", "clone"]);
}

#[test]
fn replay_is_harmless_after_the_markers_have_expired() {
    let target = Target::start();
    let brief = target.forwarder.clone();
    let brief = brief.marker_ttl(Duration::from_millis(1)).unwrap();
    let site = Site::start(Creator::Streamlane);
    site.add(unix_ms() - 1, "a");
    site.add(unix_ms(), "b");
    site.forward(&brief);
    wait_until("the markers to expire", || {
        let markers = run_command(&target.server, &["KEYS", "re:dedupe:*"]);
        markers.items().is_empty()
    });

    site.rewind();
    site.forward(&brief);
    assert_eq!(target.bodies(), ["a", "b"]);
    assert!(!warned("event=forward_assumed_duplicate topic=shipping").is_empty());
    assert_eq!(site.dead_letters(), 0);
}

#[test]
fn running_consumer_restores_a_lost_id_even_on_a_full_server() {
    let site = Site::start(Creator::Streamlane);
    let streams = site.open();
    let consumer = streams.consumer("orders").name("c").handler(|_| Ok(()));
    let _consumer = consumer.start().unwrap();
    let has_id = || command_int(&site.server, &["HEXISTS", METADATA, "sourceId"]) == 1;
    assert!(has_id());
    let id = site.source_id();

    site.run(&["CONFIG", "SET", "maxmemory", "1"]);
    site.run(&["HDEL", METADATA, "sourceId"]);
    wait_until("the ID to be restored", has_id);
    assert_eq!(site.source_id(), id);
}

#[test]
fn test_doubles_are_sources_but_live_readers_are_not() {
    let target = Target::start();
    let message = TestMessage::new("k", "T", "x");
    let source = SourcePosition::from_message(&message.message());
    let result = target.forwarder.forward(&source, &[Record::new("T", "x")]);
    assert!(matches!(result, Ok(ForwardResult::Forwarded(_))));

    let configure = |builder| forwarding(builder, &target.forwarder, SourcePosition::from_message);
    let mut consumer = TestConsumer::new("orders", configure).unwrap();
    assert_eq!(
        consumer.deliver(&message).disposition,
        Disposition::Processed
    );
    let mut reader = TestConsumer::reader("orders", configure).unwrap();
    assert_eq!(reader.deliver(&message).disposition, Disposition::Blocked);

    let site = Site::start(Creator::Streamlane);
    let streams = site.open();
    let reader = configure(streams.reader("orders")).start().unwrap();
    publish(&streams, "orders", 0..1);
    wait_until("the refusal", || {
        reader.partitions().iter().any(|p| p.failures > 0)
    });
    assert_eq!(target.bodies(), ["x", "x"]);
}

#[test]
fn unordered_source_blocks_instead_of_dead_lettering() {
    let unordered: [fn(ConsumerBuilder) -> ConsumerBuilder; _] = [
        |b| b.concurrency(4),
        |b| b.delivery(Delivery::WorkQueue),
        |b| b.delivery(Delivery::LeasedQueue),
    ];
    let target = Target::start();
    for configure in unordered {
        let server = server();
        let streams = open(&server.url(), "orders", 1);
        publish(&streams, "orders", 0..3);
        let builder = configure(streams.consumer("orders").name("c").retries(0));
        let builder = forwarding(builder, &target.forwarder, SourcePosition::from_message);
        let consumer = builder.start().unwrap();

        wait_until("a blocked lane", || {
            let mut lanes = consumer.partitions().into_iter();
            lanes.any(|p| p.state == LaneState::Blocked && p.reason.contains("concurrency"))
        });
        let _ = consumer.stop();
        assert!(read_dead_letters(&streams, "orders").is_empty());
    }
}
