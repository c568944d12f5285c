//! A second `forward` for one source message publishes its records or fails. It never counts as a duplicate.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
};

use streamlane::{
    consumer::{ConsumerBuilder, LaneState},
    idempotency::{ForwardResult, Forwarder, SourcePosition},
    testing::{Disposition, PrivateServer, TestConsumer, TestMessage},
    *,
};

use crate::support::{case::assert_contains, *};

type Source = fn(&Message<'_>) -> SourcePosition<'static>;

fn shipped(server: &PrivateServer) -> Vec<String> {
    let all = (0..2).flat_map(|p| entries(server, "shipping", p));
    all.map(|(_, fields)| fields[1].clone()).collect()
}

fn ship(to: &Forwarder, source: &SourcePosition<'_>, body: &str) -> Result<ForwardResult> {
    to.forward(source, &[Record::new("Ship", body).partition(0)])
}

fn of(message: &Message<'_>) -> SourcePosition<'static> {
    SourcePosition::from_message(message)
}

#[test]
fn loop_blocks_its_partition_until_the_calls_are_numbered() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let orders = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    publish_to(&streams, "orders", 0, &orders);
    let start = |number: fn(SourcePosition<'static>, usize) -> SourcePosition<'static>| {
        let to = streams.forwarder("shipping").unwrap();
        let consumer = streams.consumer("orders").name("c").handler(move |m| {
            for i in 0..3 {
                ship(&to, &number(of(m), i), &format!("{}.{i}", body_text(m)))?;
            }
            Ok(())
        });
        consumer.start().unwrap()
    };

    let consumer = start(|source, _| source);
    let mut reason = String::new();
    wait_until("the partition to block", || {
        let status = consumer.partitions().pop();
        assert!(status.as_ref().is_none_or(|p| p.handled == 0));
        let blocked = status.filter(|p| p.state == LaneState::Blocked);
        blocked.map(|p| reason = p.reason).is_some()
    });
    assert_contains(
        &reason,
        &["1 record(s) of the first", "SourcePosition::part"],
    );
    let _ = consumer.stop();
    assert_eq!(shipped(&server), ["0.0"]);

    // The second run is a redelivery of every message.
    let all: Vec<_> = (0..30).map(|n| format!("{}.{}", n / 3, n % 3)).collect();
    for _ in 0..2 {
        start(SourcePosition::part).drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(shipped(&server), all);
        run_command(&server, &["DEL", "re:p:{orders}:c", "re:p:{orders}:c:meta"]);
    }
}

#[test]
fn second_call_is_refused_unless_it_is_independent() {
    let server = server();
    let connect = |url: &str, topic| open(url, topic, 2).forwarder(topic).unwrap();
    let to = connect(&server.url(), "shipping");
    let reconnected = connect(&server.url(), "shipping");
    let renamed = to.clone().name("audit").unwrap();
    let other_topic = connect(&server.url(), "billing");
    let second_server = crate::support::server();
    let other_server = connect(&second_server.url(), "shipping");

    let own_id: Source = |m| of(m).dedupe_id(m.id().to_string().into_bytes());
    let named: Source = |m| SourcePosition::from_message_named(m, "test:0/test");
    let cases: [(&str, &Forwarder, Source, bool); 9] = [
        ("same forwarder", &to, of, false),
        ("another client", &reconnected, of, false),
        ("same marker", &renamed, of, false),
        ("same mark", &to, own_id, false),
        ("same name", &to, named, false),
        ("own mark and marker", &renamed, own_id, true),
        ("another part", &to, |m| of(m).part(1), true),
        ("another topic", &other_topic, of, true),
        ("another server", &other_server, of, true),
    ];
    for (name, second, source, is_independent) in cases {
        let message = TestMessage::new("k", "T", "");
        for is_redelivery in [false, true] {
            let m = message.message();
            let is_expected = |r| (r == ForwardResult::AlreadyForwarded) == is_redelivery;
            assert!(is_expected(ship(&to, &of(&m), "same").unwrap()), "{name}");

            let call = || ship(second, &source(&m), "same");
            match thread::scope(|s| s.spawn(call).join().unwrap()) {
                Ok(result) => assert!(is_independent && is_expected(result), "{name}"),
                Err(e) => assert!(!is_independent && e.kind() == ErrorKind::Config, "{name}"),
            }
        }
    }
}

#[test]
fn reused_custom_position_is_refused_with_other_records_but_not_after_an_error() {
    let server = server();
    let to = open(&server.url(), "shipping", 2).forwarder("shipping");
    let to = to.unwrap();
    let new_source = || SourcePosition::in_order("s", StreamId::new(1, 0));
    let source = new_source();
    let invalid = Record::new("Ship", "").partition(2);
    to.forward(&source, &[invalid]).unwrap_err();
    ship(&to, &source, "a").unwrap();

    let repeated = Some(ForwardResult::AlreadyForwarded);
    assert_eq!(ship(&to, &source, "a").ok(), repeated);
    assert_eq!(ship(&to, &new_source(), "a, later").ok(), repeated);
    assert_eq!(ship(&to, &source, "b").ok(), None);
    ship(&to, &source.part(1), "b").unwrap();
    assert_eq!(shipped(&server), ["a", "b"]);
}

/// Returns a handler that forwards three parts, and fails after the second in its first call. Each record is different.
fn interrupted_loop(streams: &Streams) -> impl Fn(&Message<'_>) -> HandlerResult + use<> {
    let to = streams.forwarder("shipping").unwrap();
    let calls = AtomicUsize::new(0);
    move |m| {
        let call = calls.fetch_add(1, Relaxed);
        for i in 0..3 {
            if (call, i) == (0, 2) {
                return Err("interrupted".into());
            }
            ship(&to, &of(m).part(i), &format!("part {i} of call {call}"))?;
        }
        Ok(())
    }
}

const RESUMED: [&str; 3] = ["part 0 of call 0", "part 1 of call 0", "part 2 of call 1"];

#[test]
fn retry_forwards_the_missing_parts_with_every_kind_of_handler() {
    let kinds: [fn(ConsumerBuilder, &Streams) -> ConsumerBuilder; 3] = [
        |builder, streams| builder.handler(interrupted_loop(streams)),
        |builder, streams| {
            let handle = interrupted_loop(streams);
            builder.batch_handler(move |batch| batch.each(&handle))
        },
        |builder, streams| {
            let handle = interrupted_loop(streams);
            builder.transactional_handler(move |m, _| handle(m))
        },
    ];
    for kind in kinds {
        let server = server();
        let streams = open(&server.url(), "shipping", 2);
        let configure = |builder: ConsumerBuilder| kind(builder.name("c").retries(1), &streams);
        let mut consumer = TestConsumer::new("orders", configure).unwrap();
        let reports = consumer.deliver_all(&["a", "b"].map(|key| TestMessage::new(key, "T", "")));
        assert!(
            reports
                .iter()
                .all(|r| r.disposition == Disposition::Processed)
        );

        let shipped = shipped(&server);
        assert_eq!(shipped[..3], RESUMED);
        assert_eq!(shipped.len(), 6);
    }
}

#[test]
fn retry_of_a_polled_message_is_not_a_second_call() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    publish(&streams, "orders", 0..1);
    let handle = interrupted_loop(&streams);
    let mut consumer = streams
        .consumer("orders")
        .name("c")
        .retries(1)
        .start_polling()
        .unwrap();
    for _ in 0..2 {
        consumer.poll(WAIT_TIMEOUT).unwrap().unwrap().each(&handle);
    }
    assert_eq!(shipped(&server), RESUMED);
}

#[test]
fn call_after_a_conflict_is_not_a_second_call() {
    const COUNTS: state::KeyedState<u32> = state::KeyedState::new("counts");

    let server = server();
    let streams = open(&server.url(), "orders", 1);
    publish(&streams, "orders", 0..1);
    let to = streams.forwarder("shipping").unwrap();
    let client = parking_lot::Mutex::new(server.client().unwrap());
    let is_first = AtomicBool::new(true);
    let results = Seen::default();
    let seen = results.clone();
    let builder = streams.consumer("orders").name("c");
    let builder = builder.transactional_handler(move |m, tx| {
        tx.get(COUNTS, "k")?;
        if is_first.swap(false, Relaxed) {
            client.lock().command(&["INCR", "re:kv:{counts}:k"])?;
        }
        seen.push(ship(&to, &of(m), "a").is_ok());
        Ok(())
    });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let results = results.all();
    assert!(
        results.len() >= 2 && !results.contains(&false),
        "{results:?}"
    );
    assert_eq!(shipped(&server), ["a"]);
}
