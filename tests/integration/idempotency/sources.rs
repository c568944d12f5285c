//! A forwarder identifies its source by the ID that is stored with the source topic.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use streamlane::{config::TopicSettings, idempotency::Forwarder, testing::PrivateServer, *};

use crate::support::*;

const METADATA: &str = "re:m:{orders}";
const STREAM: &str = "re:s:{orders}:0";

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

    fn forward(&self, to: &Forwarder) {
        let streams = self.open();
        let consumer = streams.consumer("orders").name("c");
        let consumer = consumer.forwarding_handler(to.clone(), |m, out| {
            out.push(Record::new("Ship", m.body()));
            Ok(())
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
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
    for creator in [
        Creator::Streamlane,
        Creator::RedisEvents,
        Creator::StreamOwner,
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
            for site in [&first, &second] {
                site.forward(&target.forwarder);
                assert_eq!(site.dead_letters(), 0);
                site.rewind();
            }
            assert_eq!(target.bodies(), ["a1", "a2", "b1", "b2"], "{creator:?}");
        }
    }
}

#[test]
fn sites_with_one_redis_events_source_share_only_their_dedupe_ids() {
    let target = Target::start();
    let to = target.forwarder.clone();
    let to = to
        .replace_redis_events("forward", ["orders"], |m| Ok(body_text(m)))
        .unwrap();
    for body in ["a", "b"] {
        let site = Site::start(Creator::Streamlane);
        site.add(1, "event-1");
        site.add(2, body);
        site.forward(&to);
    }
    assert_eq!(target.bodies(), ["event-1", "a", "b"]);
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
        let markers = run_command(&target.server, &["KEYS", "re:{shipping}:forwarded:*"]);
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
