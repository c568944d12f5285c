//! `current_as_of` advances on an idle or busy topic, and never passes a message that the handler lacks.

use std::{thread, time::Instant};

use streamlane::{consumer::LaneState, testing::PrivateServer};

use super::*;
use crate::support::harness::PrivateCluster;

#[track_caller]
fn wait_until_current(reader: &Consumer, time: Instant) {
    wait_until("a current reader", || {
        reader.current_as_of().unwrap() >= Some(time)
    });
}

/// Asserts that the time stays before `time` for several rounds of checks.
#[track_caller]
fn assert_stays_before(reader: &Consumer, time: Instant) {
    thread::sleep(2 * SHORT);
    assert!(reader.current_as_of().unwrap() < Some(time));
}

#[test]
fn time_never_passes_a_message_that_the_handler_lacks() {
    type Disturb = fn(&PrivateServer, &Streams);
    let cases: [(&str, Disturb); 5] = [
        ("backlog", |_, streams| {
            set(streams, &[("a", "2"), ("b", "2")]);
        }),
        ("gap before a later message", |server, streams| {
            set(streams, &[("a", "2"), ("b", "2")]);
            run_command(server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "1"]);
        }),
        ("gap at the end", |server, streams| {
            set(streams, &[("a", "2"), ("b", "2")]);
            run_command(server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "0"]);
        }),
        ("another client", |server, _| {
            for key in ["a", "b"] {
                let stream = stream_key("t", 0);
                run_command(
                    server,
                    &["XADD", &stream, "*", "b", "2", "t", "T", "k", key],
                );
            }
        }),
        ("growth", |server, _| {
            grow_topic(server, "t", 8);
            let grown = open_latest(&server.url(), TopicSettings::default());
            set(&grown, &[("a", "2"), ("b", "2")]);
        }),
    ];

    let check = |name: &str, disturb: Disturb| {
        let server = server();
        let streams = open_latest(&server.url(), short_topic(1, 100));
        set(&streams, &[("a", "1"), ("b", "1")]);
        let viewer = Settings::default().url(server.url()).topic_refresh(HOUR);
        let viewer = Streams::open(viewer).unwrap();
        let mirror = Mirror::start(&viewer);
        let reader = &mirror.reader;
        assert_eq!(reader.current_as_of().unwrap(), None);
        for _ in 0..3 {
            wait_until_current(reader, Instant::now());
        }

        if name != "growth" {
            reader.pause();
            wait_for_state(reader, 0, LaneState::Paused);
            wait_until("the pause", || blocked_lanes(&server).is_empty());
        }
        disturb(&server, &streams);
        let published = Instant::now();
        if name != "growth" {
            assert_stays_before(reader, published);
        }

        reader.resume();
        wait_until_current(reader, published);
        let expected = values([("a", "2"), ("b", "2")]);
        assert_eq!(*mirror.values.lock().unwrap(), expected, "{name}");
    };
    thread::scope(|scope| {
        for (name, disturb) in cases {
            scope.spawn(move || check(name, disturb));
        }
    });
}

#[test]
fn time_stops_for_a_slow_call_a_failed_key_and_a_frozen_server() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 100));
    set(&streams, &[("a", "1")]);
    let gate = HandlerGate::default();
    let slow = gate.clone();
    let reader = streams.reader("t").start_from(StartFrom::LatestPerKey);
    let reader = reader.handler(move |m| match m.body() {
        b"slow" => slow.enter(m),
        b"bad" => Err(LedgerDown.into()),
        _ => Ok(()),
    });
    let reader = reader.start().unwrap();
    wait_until_current(&reader, Instant::now());

    set(&streams, &[("a", "slow")]);
    assert_stays_before(&reader, Instant::now());
    gate.open();
    wait_until_current(&reader, Instant::now());

    set(&streams, &[("a", "bad"), ("b", "1")]);
    assert_stays_before(&reader, Instant::now());
    set(&streams, &[("a", "2")]);
    wait_until_current(&reader, Instant::now());

    server.pause().unwrap();
    assert_stays_before(&reader, Instant::now() + SOON);
    server.resume().unwrap();
    wait_until_current(&reader, Instant::now());

    reader.stop().into_result().unwrap();
    assert_stays_before(&reader, Instant::now());
    let plain = streams.reader("t").handler(|_| Ok(())).start().unwrap();
    assert_eq!(
        plain.current_as_of().unwrap_err().kind(),
        ErrorKind::Argument
    );
}

#[test]
fn time_advances_under_traffic_in_a_spread_topic() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let topic = short_topic(4, 10_000).co_locate_partitions(false);
    let streams = open_latest(&cluster.url(), topic);
    let publisher = streams.publisher("t").unwrap();
    let mirror = Mirror::start(&streams);

    let (mut published, mut times) = (Vec::new(), Vec::new());
    wait_until("five different times", || {
        for _ in 0..50 {
            let key = published.len().to_string();
            publisher.publish(&key, "T", "1").unwrap();
            published.push((key, Instant::now()));
        }
        let Some(time) = mirror.reader.current_as_of().unwrap() else {
            return false;
        };
        let values = mirror.values.lock().unwrap();
        assert!(
            published
                .iter()
                .all(|(key, at)| *at > time || values.contains_key(key))
        );
        if times.last().is_none_or(|last| time > *last + SOON) {
            times.push(time);
        }
        times.len() == 5
    });
}
