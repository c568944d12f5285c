//! Behaviour common to all publish APIs: routing, statistics and debug output. See also `write_paths`.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use streamlane::{
    config::TopicSettings,
    testing::{Direction, Fault, Relay},
    trace::Traceparent,
    *,
};

use crate::support::*;

/// Returns `[stored, refused, unknown]`.
fn counted(streams: &Streams) -> [u64; 3] {
    let s = publish_stats(streams);
    [s.stored.iter().sum(), s.refused, s.unknown]
}

#[test]
fn keyed_publish_is_rejected_for_unknown_partitioner() {
    let server = server();
    let open = |topic: TopicSettings| {
        let all = Settings::default().url(server.url());
        Streams::open(all.with_topic("orders", topic)).unwrap()
    };

    let other = || {
        TopicSettings::default()
            .partitioner_name("murmur2".into())
            .partitions(4)
    };
    let streams = open(other());
    for (api, send) in publish_apis(&streams, "orders") {
        let m = TestMessage {
            key: "k",
            body: api,
            partition: None,
        };
        let e = send(m).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{api}: {e}");
        assert!(e.to_string().contains("murmur2"), "{api}: {e}");
        send(TestMessage {
            partition: Some(3),
            ..m
        })
        .unwrap();
    }
    assert_eq!(stream_len(&server, "orders", 3), 8);

    // This client is configured with the default partitioner.
    assert_handles_are_rejected(&open(TopicSettings::default()), "orders");
}

#[test]
fn keyless_round_robin_is_shared_between_publishers() {
    let server = server();
    let streams = open(&server.url(), "orders", 4);
    let m = TestMessage::default();
    for _ in 0..2 {
        for (_, send) in &publish_apis(&streams, "orders")[..3] {
            send(m).unwrap();
        }
        let temporary = streams.publisher("orders").unwrap();
        temporary.publish("", "T", "b").unwrap();
    }
    assert_eq!(publish_stats(&streams).stored, [2; 4]);
}

#[test]
fn debug_output_of_stored_messages_omits_their_contents() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let store = streams.event_store("t").unwrap();
    let record = Record::new("T", "zzz").key("zzz").header("h", "zzz");
    store.append_always("s", &[record]).unwrap();

    let builder = streams.consumer("t").name("c").retries(0);
    let consumer = builder.handler(|_| Err("failed".into())).start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    let mut poller = streams.consumer("t").name("p").start_polling().unwrap();
    let polled = poller.poll(WAIT_TIMEOUT).unwrap().unwrap();

    let mut leaks = vec![
        format!("{:?}", polled.iter()),
        format!("{:?}", polled.iter().next().unwrap().to_owned()),
        format!("{:?}", store.read("s", StreamId::MIN, 1).unwrap()[0]),
        format!("{:?}", stored_messages(&streams, "t", 0).unwrap()[0]),
        format!("{:?}", read_dead_letters(&streams, "t")[0]),
    ];
    leaks.retain(|text| text.contains("zzz") || text.contains("122, 122, 122"));
    assert!(leaks.is_empty(), "{leaks:#?}");
}

#[test]
fn debug_output_omits_body_and_key() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let m = Record::new("T", "payload").key("person");
    let outbox = streams.outbox("orders").unwrap();
    for shown in [
        format!("{m:?}"),
        format!("{:?}", outbox.transaction().send(&m)),
        format!("{:?}", m.dedupe("person", DAY)),
    ] {
        let bytes = format!("{:?}", b"payload");
        let leaked = [&bytes[1..8], "payload", "person"].map(|t| shown.contains(t));
        assert!(
            shown.contains("body_len: 7") && leaked == [false; 3],
            "{shown}"
        );
    }
}

#[test]
fn panicking_trace_hook_leaves_no_placeholder_results() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let panics = Arc::new(AtomicBool::new(true));
    let hooked = Arc::clone(&panics);
    let hook = move || (!hooked.load(Relaxed)).then_some(Traceparent::new([7; 16], [8; 8], 1));
    streams
        .trace_with(move || Some(hook().expect("no trace")))
        .unwrap();

    let messages = [
        Record::new("T", "a").traceparent("of its own"),
        Record::new("T", "b"),
    ];
    let publisher = streams.publisher("orders").unwrap();
    let mut results = Vec::new();
    let mut publish = || publisher.send_batch_into(&messages, &mut results);
    catch_unwind(AssertUnwindSafe(&mut publish)).unwrap_err();
    panics.store(false, Relaxed);
    publish().unwrap();

    let all: Vec<_> = results
        .into_iter()
        .map(|r| r.unwrap().id.to_string())
        .collect();
    let there: Vec<_> = entries(&server, "orders", 0)
        .into_iter()
        .map(|(id, _)| id)
        .collect();
    assert_eq!(all, there);
}

#[test]
fn timeout_waiting_for_connection_is_counted() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "orders", Duration::from_millis(300));
    let publisher = streams.publisher("orders").unwrap();
    let once = || publisher.send(&Record::new("T", "b").dedupe("1", DAY));
    once().unwrap();
    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        let first = s.spawn(once);
        // Times out either before or after acquiring the connection.
        let batch = [Record::new("T", "b"), Record::new("T", "c")];
        let results = publisher.send_batch(&batch);
        assert!(results.iter().all(Result::is_err));
        assert!(first.join().unwrap().is_err() || once().is_err());
    });
    let [stored, refused, unknown] = counted(&streams);
    assert_eq!((stored, refused + unknown), (1, 3));
}

#[test]
fn invalid_state_append_is_counted_as_refused() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let store = streams.event_store("orders").unwrap();
    let event = [Record::new("T", "b")];
    assert!(store.append(" ", 0, &event).is_err());
    assert_eq!(counted(&streams), [0, 1, 0]);
}
