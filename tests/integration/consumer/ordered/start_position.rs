//! The initial position: `start_from` and `start_from_when_missing`.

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
fn new_consumer_uses_start_from_when_missing() {
    let server = server();
    let streams = filled(&server, "missing");
    let builder = |name: &str| streams.consumer("missing").name(name);
    assert_eq!(run(builder("default")), IDS);
    let beginning = builder("beginning").start_from_when_missing(StartFrom::Beginning);
    assert_eq!(run(beginning), IDS);
    assert!(run(builder("now").start_from_when_missing(StartFrom::Now)).is_empty());
    let date = streams_with_date(&server, "missing", "date");
    assert_eq!(run(date.consumer("missing").name("date")), IDS[2..]);
    // A restart resumes from the committed position.
    add(&server, "missing", 0, "1700000000002-0");
    for name in ["default", "beginning", "now"] {
        assert_eq!(run(builder(name)), ["1700000000002-0"], "{name}");
    }
}

/// Configures `start_from_when_missing` with a date.
fn streams_with_date(server: &PrivateServer, topic: &str, name: &str) -> Streams {
    let entry = ConsumerSettings::new(topic)
        .name(name)
        .start_from_when_missing(StartFrom::Timestamp(timestamp(PAST_MS)));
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

#[test]
fn start_from_is_applied_once_per_value() {
    let server = server();
    let streams = filled(&server, "points");
    let builder = || streams.consumer("points").name("c");
    let beginning = || builder().start_from(StartFrom::Beginning);
    let now = || builder().start_from(StartFrom::Now);
    let date = |ms| builder().start_from(StartFrom::Timestamp(timestamp(ms)));
    let none: [&str; 0] = [];
    assert_eq!(run(builder()), IDS);
    assert_eq!(run(beginning()), IDS, "a reset");
    assert_eq!(run(beginning()), none, "once");
    assert_eq!(run(date(PAST_MS)), IDS[2..]);
    assert_eq!(run(date(PAST_MS)), none);
    assert_eq!(
        run(date(PAST_MS + 1)),
        IDS[4..],
        "a new date is applied again"
    );
    add(&server, "points", 0, "1700000000002-0");
    assert_eq!(run(now()), none, "existing entries are skipped");
    add(&server, "points", 0, "1700000000003-0");
    assert_eq!(run(now()), ["1700000000003-0"], "Now is applied only once");
    assert_eq!(run(beginning()).len(), 7);
}

#[test]
fn start_from_is_deferred_while_other_instances_run() {
    let server = server();
    let streams = filled(&server, "shared");
    let beginning = || {
        streams
            .consumer("shared")
            .name("c")
            .start_from(StartFrom::Beginning)
    };
    assert_eq!(run(streams.consumer("shared").name("c")), IDS);
    let other = "i:11c7db43-78ec-ec85-be43-a32aea5fd96e";
    let value = "11c7db43-78ec-ec85-be43-a32aea5fd96e|svc-1";
    server
        .command(&["HSET", "re:o:{shared}:c", other, value])
        .unwrap();
    assert!(run(beginning()).is_empty(), "the position is unchanged");
    let line = logged(&[
        "WARN",
        "event=start_from_ignored key=re:o:{shared}:c",
        "start_from beginning is not applied",
        &other[2..],
    ]);
    assert_eq!(line.len(), 1);
    server.command(&["HDEL", "re:o:{shared}:c", other]).unwrap();
    assert_eq!(run(beginning()), IDS);
}

/// A consumer whose lanes do not read until the sender is dropped.
fn start_gated(builder: ConsumerBuilder, seen: &Seen<String>) -> (Consumer, mpsc::Sender<()>) {
    let (hold, held) = mpsc::channel::<()>();
    let held = std::sync::Mutex::new(held);
    let builder = builder.on_lane_start(move |_| {
        let _ = held.lock().unwrap().recv();
    });
    (recording(builder, seen).start().unwrap(), hold)
}

#[test]
fn start_from_now_is_resolved_before_start_returns() {
    let server = server();
    for (topic, persist) in [("now", Commit::Interval), ("now-none", Commit::Never)] {
        let streams = open(&server.url(), topic, 2);
        publish_to(&streams, topic, 0, &["old"]);
        let last = publish_to(&streams, topic, 0, &["deleted"])[0];
        let key = format!("re:s:{{{topic}}}:0");
        server.command(&["XDEL", &key, &last.to_string()]).unwrap();
        let seen = Seen::default();
        let builder = streams.consumer(topic).name("c").commit(persist);
        let (consumer, hold) = start_gated(builder.start_from(StartFrom::Now), &seen);
        let kept = (persist != Commit::Never).then_some([last, StreamId::MIN]);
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
fn persist_none_applies_start_from_every_time() {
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

#[test]
fn incomplete_start_settings_are_rejected() {
    let server = server();
    let streams = filled(&server, "bad-start");
    let builder = streams
        .consumer("bad-start")
        .name("c")
        .start_from_when_missing(StartFrom::Stored);
    let e = recording(builder, &Seen::default()).start().unwrap_err();
    assert!(
        e.kind() == ErrorKind::Config && e.to_string().contains("start_from_when_missing"),
        "{e}"
    );
}
