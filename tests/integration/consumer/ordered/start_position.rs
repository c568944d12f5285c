//! The initial position: `start_from`.

use std::{
    sync::mpsc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use streamlane::{
    config::{Commit, ConsumerSettings, StartFrom},
    consumer::ConsumerBuilder,
    testing::PrivateServer,
    *,
};

use crate::support::*;

fn timestamp(ms: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(ms)
}

/// Adds an entry with this id, whose body is the id.
fn add(server: &PrivateServer, topic: &str, partition: u32, id: &str) {
    let key = format!("re:s:{{{topic}}}:{partition}");
    server
        .command(&["XADD", &key, id, "b", id, "t", "T", "k", ""])
        .unwrap();
}

/// Two entries before [`PAST_MS`], two at it and one after it.
const IDS: [&str; 5] = [
    "1699999999998-0",
    "1699999999999-7",
    "1700000000000-0",
    "1700000000000-5",
    "1700000000001-0",
];

fn filled(server: &PrivateServer, topic: &str) -> Streams {
    let streams = open(&server.url(), topic, 1);
    for id in IDS {
        add(server, topic, 0, id);
    }
    streams
}

/// Drains the topic and returns the processed bodies.
#[track_caller]
fn run(builder: ConsumerBuilder) -> Vec<String> {
    let seen = Seen::default();
    recording(builder, &seen)
        .start()
        .unwrap()
        .drain(WAIT_TIMEOUT)
        .unwrap();
    seen.all()
}

#[test]
fn start_from_applies_only_without_a_stored_position() {
    let server = server();
    let streams = filled(&server, "missing");
    let builder = |name: &str| streams.consumer("missing").name(name);
    assert_eq!(run(builder("default")), IDS);
    let beginning = builder("beginning").start_from(StartFrom::Beginning);
    assert_eq!(run(beginning), IDS);
    assert!(run(builder("now").start_from(StartFrom::Now)).is_empty());
    let date = streams_with_date(&server, "missing", "date");
    assert_eq!(run(date.consumer("missing").name("date")), IDS[2..]);

    // A restart resumes from the committed position, even with another value.
    add(&server, "missing", 0, "1700000000002-0");
    for (name, from) in [
        ("default", StartFrom::Now),
        ("beginning", StartFrom::Timestamp(timestamp(PAST_MS))),
        ("now", StartFrom::Beginning),
    ] {
        assert_eq!(
            run(builder(name).start_from(from)),
            ["1700000000002-0"],
            "{name}"
        );
    }
}

/// Configures `start_from` with a date.
fn streams_with_date(server: &PrivateServer, topic: &str, name: &str) -> Streams {
    let entry = ConsumerSettings::new(topic)
        .name(name)
        .start_from(StartFrom::Timestamp(timestamp(PAST_MS)));
    Streams::open(settings(&server.url(), topic, 1).with_consumer(entry)).unwrap()
}

#[test]
fn missing_positions_are_resolved_per_partition() {
    let server = server();
    let streams = open(&server.url(), "grown", 2);
    add(&server, "grown", 0, "5-0");
    add(&server, "grown", 0, "6-0");
    add(&server, "grown", 1, "7-0");
    server
        .command(&["HSET", "re:p:{grown}:c", "0", "5-0"])
        .unwrap();

    let mut seen = run(streams.consumer("grown").name("c"));
    seen.sort();
    assert_eq!(
        seen,
        ["6-0", "7-0"],
        "a position without a writer ID is valid"
    );
}

/// A consumer whose lanes do not read until the sender is dropped.
fn start_gated(builder: ConsumerBuilder, seen: &Seen<String>) -> (Consumer, mpsc::Sender<()>) {
    let (hold, held) = mpsc::channel::<()>();
    let held = std::sync::Mutex::new(held);
    let builder = builder.on_assigned(move |_| {
        let _ = held.lock().unwrap().recv();
    });
    (recording(builder, seen).start().unwrap(), hold)
}

#[test]
fn start_from_now_is_resolved_before_start_returns() {
    let server = server();
    for (topic, commit) in [("now", Commit::Interval), ("now-none", Commit::Never)] {
        let streams = open(&server.url(), topic, 2);
        publish_to(&streams, topic, 0, &["old"]);
        let last = publish_to(&streams, topic, 0, &["deleted"])[0];
        let key = format!("re:s:{{{topic}}}:0");
        server.command(&["XDEL", &key, &last.to_string()]).unwrap();
        let seen = Seen::default();
        let builder = streams.consumer(topic).name("c").commit(commit);
        let (consumer, hold) = start_gated(builder.start_from(StartFrom::Now), &seen);

        let kept = (commit != Commit::Never).then_some([last, StreamId::MIN]);
        for p in 0..2 {
            assert_eq!(
                stored_position(&server, topic, "c", p),
                kept.map(|k| k[p as usize]),
                "{topic}"
            );
        }

        // the lanes have not read anything yet
        publish_to(&streams, topic, 0, &["new"]);
        publish_to(&streams, topic, 1, &["new"]);
        drop(hold);
        assert_eq!(seen.wait_for(2), ["new", "new"]);

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 2);
    }
}

#[test]
fn start_date_is_inclusive() {
    let server = server();
    let streams = filled(&server, "dated");
    let seen = Seen::default();
    let builder = streams.consumer("dated").name("c");
    let (consumer, hold) = start_gated(
        builder.start_from(StartFrom::Timestamp(timestamp(PAST_MS))),
        &seen,
    );
    let value = server
        .command(&["HGET", "re:p:{dated}:c", "0"])
        .unwrap()
        .text();

    // i64::MAX is the largest sequence number that all RedisEvents clients can parse.
    assert!(
        value.starts_with("1699999999999-9223372036854775807|"),
        "{value}"
    );

    drop(hold);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), IDS[2..]);
}

#[test]
fn commit_never_applies_start_from_every_time() {
    let server = server();
    let streams = filled(&server, "none");
    let builder = || streams.consumer("none").name("c").commit(Commit::Never);
    for _ in 0..2 {
        assert_eq!(run(builder().start_from(StartFrom::Beginning)), IDS);
        assert_eq!(
            run(builder().start_from(StartFrom::Timestamp(timestamp(PAST_MS)))),
            IDS[2..]
        );
        assert!(run(builder().start_from(StartFrom::Now)).is_empty());
    }

    assert_eq!(
        server.command(&["KEYS", "re:p:*"]).unwrap().items().len(),
        0
    );
}
