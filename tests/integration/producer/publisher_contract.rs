//! Behaviour common to all publish APIs: validation, statistics, trace propagation and rejections.
#![allow(clippy::disallowed_methods, clippy::unwrap_used)]

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use streamlane::{
    config::TopicSettings,
    idempotency::{ForwardResult, SourcePosition},
    metrics::PublishStats,
    producer::Record,
    testing::{Direction, Fault, Relay},
    trace::Traceparent,
    *,
};

use super::publishing::{entries, length, open_with_timeout};
use crate::support::*;

const DAY: Duration = Duration::from_hours(24);

/// The message fields that every API supports.
#[derive(Clone, Copy, Debug, Default)]
pub struct TestMessage<'a> {
    pub key: &'a str,
    pub body: &'a str,
    pub partition: Option<u32>,
}

impl<'a> TestMessage<'a> {
    fn outgoing(self) -> Record<'a> {
        let m = Record::new("T", self.body).key(self.key);
        match self.partition {
            Some(p) => m.partition(p),
            None => m,
        }
    }
}

/// Publishes a message and returns its ID. The state store returns the ID in the state stream.
pub type PublishFn = Box<dyn Fn(TestMessage<'_>) -> Result<StreamId>>;

/// Source of unique dedupe IDs and positions.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Returns a named publish function for each API.
pub fn publish_apis(streams: &Streams, topic: &str) -> Vec<(&'static str, PublishFn)> {
    let publisher = || streams.publisher(topic).unwrap();
    let (shared, dedicated, batch, once) = (publisher(), publisher(), publisher(), publisher());
    let buffered = streams.buffered(topic).unwrap();
    let outbox = streams.outbox(topic).unwrap();
    let (store, forwarder) = (
        streams.state_store(topic).unwrap(),
        streams.forwarder(topic).unwrap(),
    );
    let next = || NEXT_ID.fetch_add(1, Relaxed);
    let draft = |p: &Publisher, m: TestMessage<'_>, id: Option<&str>| {
        let draft = p.message("T", m.body).key(m.key);
        let draft = match m.partition {
            Some(p) => draft.partition(p),
            None => draft,
        };
        match id {
            Some(id) => draft.dedupe(id, DAY).publish().map(|p| p.id),
            None => draft.publish(),
        }
    };
    let only = |mut results: Vec<Result<StreamId>>| {
        assert_eq!(results.len(), 1);
        results.remove(0)
    };
    let dedicated =
        move |m: TestMessage<'_>| only(dedicated.dedicated().publish_batch(&[m.outgoing()]));
    vec![
        ("shared", Box::new(move |m| draft(&shared, m, None))),
        ("dedicated", Box::new(dedicated)),
        (
            "batch",
            Box::new(move |m| only(batch.publish_batch(&[m.outgoing()]))),
        ),
        (
            "once",
            Box::new(move |m| draft(&once, m, Some(&next().to_string()))),
        ),
        (
            "buffered",
            Box::new(move |m| {
                let mut receipt = buffered.enqueue_tracked(&m.outgoing())?;
                receipt.wait(WAIT_TIMEOUT).expect("receipt should resolve")
            }),
        ),
        (
            "outbox",
            Box::new(move |m| {
                let commit = outbox.transaction().publish(m.outgoing()).commit()?;
                Ok(commit.committed().unwrap().ids[0])
            }),
        ),
        (
            "state store",
            Box::new(move |m| Ok(store.append_always("s", &[m.outgoing()])?[0])),
        ),
        (
            "forwarder",
            Box::new(move |m| {
                let source = SourcePosition::in_order("s", StreamId::new(next(), 0));
                let forwarding = forwarder.forward(&source, &[m.outgoing()])?;
                match forwarding {
                    ForwardResult::Forwarded(ids) => Ok(ids[0]),
                    other => panic!("{other:?}"),
                }
            }),
        ),
    ]
}

fn status(streams: &Streams) -> PublishStats {
    streams.publish_stats().pop().unwrap()
}

/// Returns `[stored, refused, unknown]`.
fn counted(streams: &Streams) -> [u64; 3] {
    let s = status(streams);
    [s.stored.iter().sum(), s.refused, s.unknown]
}

#[test]
fn all_apis_update_stats_add_traceparent_and_enforce_size_limit() {
    let server = server();
    let all = settings(&server.url(), "orders", 2).max_message_bytes(1000);
    let topic = TopicSettings::default().partitions(2).state_metadata(true);
    let streams = Streams::open(all.with_topic("orders", topic)).unwrap();
    let trace = Traceparent::new([7; 16], [8; 8], 1);
    streams.trace_with(move || Some(trace)).unwrap();
    for (api, send) in publish_apis(&streams, "orders") {
        let before = counted(&streams);
        send(TestMessage {
            key: "k",
            body: api,
            partition: Some(1),
        })
        .unwrap();
        let last = entries(&server, "orders", 1).pop().unwrap().1;
        let wanted = ["b", api, "t", "T", "k", "k", "p"].map(str::to_owned);
        assert_eq!(last[..7], wanted, "{api}");
        assert_eq!(last[7], trace.to_string(), "{api}");

        let body = "x".repeat(1000);
        let large = TestMessage {
            key: "k",
            body: &body,
            partition: None,
        };
        let e = send(large).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::TooLarge, Outcome::NotApplied),
            "{api}: {e}"
        );
        let [stored, refused, unknown] = before;
        let now = [stored + 1, refused + 1, unknown];
        assert_eq!(counted(&streams), now, "{api}");
    }
    assert_eq!(length(&server, "orders", 0), 0);
}

#[test]
fn keyed_publish_is_rejected_for_unknown_partitioner() {
    let server = server();
    let open = |topic: TopicSettings| {
        let all = Settings::default().connection_string(server.url());
        Streams::open(all.with_topic("orders", topic)).unwrap()
    };
    let other = || {
        TopicSettings::default()
            .partitioner("murmur2")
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
        assert_eq!(e.kind(), ErrorKind::Argument, "{api}: {e}");
        assert!(e.to_string().contains("murmur2"), "{api}: {e}");
        let to = Some(3);
        send(TestMessage { partition: to, ..m }).unwrap();
    }
    assert_eq!(length(&server, "orders", 3), 8);
    // This client is configured with the default partitioner.
    let streams = open(TopicSettings::default());
    for (api, send) in publish_apis(&streams, "orders") {
        let m = TestMessage {
            key: "k",
            body: api,
            partition: Some(3),
        };
        let e = send(m).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Config, Outcome::NotApplied),
            "{api}: {e}"
        );
    }
    assert_eq!(length(&server, "orders", 3), 8);
    assert_eq!(counted(&streams), [0, 8, 0]);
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
    assert_eq!(status(&streams).stored, [2; 4]);
}

#[test]
fn debug_output_omits_body_and_key() {
    let server = server();
    let streams = open(&server.url(), "orders", 1);
    let m = Record::new("T", "payload").key("person");
    let outbox = streams.outbox("orders").unwrap();
    let publisher = streams.publisher("orders").unwrap();
    let draft = publisher.message("T", "payload").key("person");
    for shown in [
        format!("{m:?}"),
        format!("{:?}", outbox.transaction().publish(m.clone())),
        format!("{draft:?}"),
        format!("{:?}", draft.dedupe("person", DAY)),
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
fn oversized_message_does_not_fail_its_batch() {
    let server = server();
    let set = ["CONFIG", "SET", "proto-max-bulk-len", "1mb"];
    server.command(&set).unwrap();
    let streams = open(&server.url(), "orders", 1);
    let publisher = streams.publisher("orders").unwrap();
    let large = "x".repeat(30 << 20);
    let bodies: Vec<String> = (0..30).map(|n| n.to_string()).collect();
    let body = |n: usize| if n % 10 == 5 { &large } else { &bodies[n] };
    let messages: Vec<_> = (0..30)
        .map(|n| Record::new("T", body(n)).key("k"))
        .collect();
    for (n, result) in publisher.publish_batch(&messages).iter().enumerate() {
        match result {
            Ok(_) => assert_ne!(n % 10, 5),
            Err(e) => assert_eq!((n % 10, e.outcome()), (5, Outcome::NotApplied), "{n}: {e}"),
        }
    }
    let there: Vec<_> = entries(&server, "orders", 0);
    let there: Vec<_> = there.iter().map(|(_, f)| &*f[1]).collect();
    let small = bodies.iter().enumerate().filter(|(n, _)| n % 10 != 5);
    assert_eq!(
        there,
        small.map(|(_, b)| &**b).collect::<Vec<_>>(),
        "in order"
    );
    assert_eq!(counted(&streams), [27, 3, 0]);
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
    let messages = ["a", "b"].map(|body| Record::new("T", body));
    let first = messages[0].clone().traceparent("of its own");
    let messages = [first, messages[1].clone()];
    let publisher = streams.publisher("orders").unwrap();
    let mut results: Vec<Result<StreamId>> = Vec::new();
    let mut publish = || publisher.publish_batch_into(&messages, &mut results);
    catch_unwind(AssertUnwindSafe(&mut publish)).unwrap_err();
    panics.store(false, Relaxed);
    publish();
    let all: Vec<_> = results
        .into_iter()
        .map(|r| r.unwrap().to_string())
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
    let once = || publisher.message("T", "b").dedupe("1", DAY).publish();
    once().unwrap();
    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        let first = s.spawn(once);
        // Times out either before or after acquiring the connection.
        let batch = [Record::new("T", "b"), Record::new("T", "c")];
        let results = publisher.publish_batch(&batch);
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
    let store = streams.state_store("orders").unwrap();
    let event = [Record::new("T", "b")];
    assert!(store.append(" ", 0, &event).is_err());
    assert_eq!(counted(&streams), [0, 1, 0]);
}
