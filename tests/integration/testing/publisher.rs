//! The publishing traits and `MemoryPublisher`.

use std::sync::Arc;

use streamlane::{
    config::TopicSettings,
    publisher::DeliveryTime,
    publisher::{Enqueue, Partitioner, Publish},
    testing::{MemoryPublisher, TestMessage, error, server_error},
    *,
};

use crate::support::*;

struct ByLength;

impl Partitioner for ByLength {
    fn name(&self) -> &'static str {
        "length"
    }

    fn partition(&self, key: &[u8], partitions: u32) -> u32 {
        key.len() as u32 % partitions
    }
}

/// Uses every operation of both traits.
fn exercise(publisher: &impl Publish, buffered: &mut impl Enqueue) {
    for n in 1..20 {
        publisher.publish("k".repeat(n), "T", "B").unwrap();
    }

    publisher
        .send(&Record::json("J", &[1, 2]).unwrap().key("j"))
        .unwrap();
    let message = || Record::new("T", "B");
    let full = message().partition(3).header("a", "b").correlation_id("c");
    publisher
        .send(&full.traceparent("p").max_retries(2))
        .unwrap();

    let once = |id| message().dedupe(id, DAY);
    let [first, again] = ["now"; 2].map(|id| publisher.send(&once(id)).unwrap());
    assert_eq!(
        (first.repeated, again.repeated, again.id),
        (false, true, first.id)
    );
    let delayed = |id| publisher.schedule(&once(id), DeliveryTime::After(HOUR));
    let [first, again] = ["later"; 2].map(|id| delayed(id).unwrap());
    assert_eq!((first.repeated(), again.repeated()), (false, true));
    let published = delayed("now").unwrap();
    assert!(published.repeated() && !publisher.cancel(&published).unwrap());
    assert!(publisher.cancel(&again).unwrap() && !publisher.cancel(&first).unwrap());

    let record = || Record::new("T", "B").key("k");
    let large = [0; 1001];
    let mut results = publisher.send_batch(&[Record::new("T", &large), record()]);
    assert_publish_fails(results.remove(0), ErrorKind::TooLarge, Outcome::NotApplied);

    results.remove(0).unwrap();
    let larger = MemoryPublisher::new(5);
    let foreign = larger.schedule(
        &Record::new("T", "B").partition(4),
        DeliveryTime::After(HOUR),
    );
    for e in [
        publisher.cancel(&foreign.unwrap()).unwrap_err(),
        publisher.send(&message().partition(4)).unwrap_err(),
        publisher
            .schedule(&message(), DeliveryTime::After(DAY * 4000))
            .unwrap_err(),
        publisher.send(&once(" ")).unwrap_err(),
        publisher.send(&once("later")).unwrap_err(),
        buffered.enqueue(&Record::new("", "B")).unwrap_err(),
        buffered.enqueue(&record().dedupe("id", DAY)).unwrap_err(),
    ] {
        assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
    }

    buffered.try_enqueue(&record()).unwrap();
    buffered
        .enqueue(&Record::json("J", "text").unwrap().key("jj"))
        .unwrap();
    assert_eq!(buffered.flush(WAIT_TIMEOUT).stored, 2);

    let receipt = buffered.enqueue_tracked(&Record::new("T", "tracked").key("k"));
    receipt.unwrap().wait(WAIT_TIMEOUT).unwrap();
}

#[test]
fn memory_publisher_stores_the_same_entries_as_redis() {
    let server = server();
    let default = TopicSettings::default().partitions(4);
    let settings = Settings::default()
        .url(server.url())
        .max_message_bytes(1000)
        .with_topic("custom", default.clone().partitioner(ByLength))
        .with_topic("default", default);

    let streams = Streams::open(settings.clone()).unwrap();
    let dedicated = streams.publisher("custom").unwrap().dedicated();
    let publishers: [(_, Arc<dyn Publish>); _] = [
        ("default", Arc::new(streams.publisher("default").unwrap())),
        ("custom", Arc::new(dedicated)),
    ];
    for (topic, real) in publishers {
        let memory = MemoryPublisher::with_settings(&settings, topic).unwrap();
        exercise(&real, &mut streams.buffered(topic).unwrap());
        exercise(&memory, &mut memory.clone());
        real.publish("k", "T", "last").unwrap();
        memory.publish("k", "T", "last").unwrap();

        let mut recorded = vec![Vec::<Vec<String>>::new(); 4];
        for m in memory.messages().iter().map(TestMessage::message) {
            let fields = m.fields().flat_map(<[_; 2]>::from);
            let fields = fields.map(|text| String::from_utf8_lossy(text).into());
            recorded[m.partition() as usize].push(fields.collect());
        }

        for (p, recorded) in (0..).zip(recorded) {
            let stored = entries(&server, topic, p).into_iter().map(|entry| entry.1);
            assert_eq!(stored.collect::<Vec<_>>(), recorded, "{topic}[{p}]");
        }
    }
}

#[test]
fn dedupe_ids_have_the_same_scope_as_in_redis() {
    let server = server();
    for (topic, is_co_located) in [("co-located", true), ("spread", false)] {
        let layout = TopicSettings::default().co_locate_partitions(is_co_located);
        let settings = Settings::default()
            .url(server.url())
            .with_topic(topic, layout.partitions(2));
        let memory = MemoryPublisher::with_settings(&settings, topic).unwrap();
        let real = Streams::open(settings).unwrap().publisher(topic).unwrap();
        for publisher in [&real as &dyn Publish, &memory] {
            let record = |id, partition| Record::new("T", "B").partition(partition).dedupe(id, DAY);
            let sent = [0, 1, 1].map(|p| publisher.send(&record("a", p)).unwrap().repeated);
            let schedule = |p| publisher.schedule(&record("b", p), DeliveryTime::After(HOUR));
            let scheduled = [0, 1, 1].map(|p| schedule(p).unwrap().repeated());
            assert_eq!([sent, scheduled], [[false, is_co_located, true]; 2]);
        }
    }
}

fn take_bodies(publisher: &MemoryPublisher) -> Vec<String> {
    let messages = publisher.take_messages();
    messages.iter().map(|m| body_text(&m.message())).collect()
}

#[test]
fn injected_failures_apply_once() {
    let mut publisher = MemoryPublisher::new(1);
    publisher.fail_next(server_error("OOM no memory"));
    publisher.lose_next_reply();
    let publish = |body| publisher.clone().publish("k", "T", body);
    let e = assert_publish_fails(publish("a"), ErrorKind::Server, Outcome::NotApplied);
    assert_eq!(e.server_error_kind(), Some(ServerErrorKind::OutOfMemory));
    assert_publish_fails(publish("b"), ErrorKind::Timeout, Outcome::Unknown);
    assert_eq!(take_bodies(&publisher), ["b"]);
    let id = publish("c").unwrap();
    assert_eq!(id, publisher.messages()[0].message().id());

    publisher.fail_next(error(ErrorKind::BufferFull, Outcome::NotApplied));
    publisher.fail_next_flush(error(ErrorKind::Connect, Outcome::NotApplied));
    let enqueue = |body: &str| publisher.enqueue(&Record::new("T", body));
    assert_eq!(enqueue("d").unwrap_err().kind(), ErrorKind::BufferFull);

    enqueue("e").unwrap();
    assert!(publisher.flush(HOUR).into_result().is_err());
    assert_eq!(publisher.queued_messages().len(), 1);
    assert!(publisher.flush(HOUR).is_clean());
    assert_eq!(take_bodies(&publisher), ["c", "e"]);
}

#[test]
fn retry_of_a_failed_batch_keeps_the_order_of_each_partition() {
    type Inject = fn(&MemoryPublisher);

    let records = [("first", 0), ("other", 1), ("second", 0)];
    let records = records.map(|(body, p)| Record::new("T", body).partition(p).dedupe(body, DAY));
    let failures: [(Inject, _); _] = [
        (
            |p| p.fail_next(error(ErrorKind::Connect, Outcome::NotApplied)),
            ["other", "first", "second"],
        ),
        (
            |p| p.fail_next(server_error("OOM no memory")),
            ["other", "first", "second"],
        ),
        (
            MemoryPublisher::lose_next_reply,
            ["first", "other", "second"],
        ),
    ];

    for (inject, expected) in failures {
        let memory = MemoryPublisher::new(2);
        let publisher: Arc<dyn Publish> = Arc::new(memory.clone());
        inject(&memory);

        let results = publisher.send_batch(&records);
        assert!(results[0].is_err() && results[1].is_ok());
        let e = results[2].as_ref().unwrap_err();
        assert!(
            e.is_retryable() && e.outcome() == Outcome::NotApplied,
            "{e}"
        );

        assert!(publisher.send_batch(&records).iter().all(Result::is_ok));
        assert_eq!(take_bodies(&memory), expected);
    }
}

#[test]
fn batch_continues_after_a_permanent_error() {
    let publisher = MemoryPublisher::new(1);
    publisher.fail_next(error(ErrorKind::TooLarge, Outcome::NotApplied));
    let results = publisher.send_batch(&[Record::new("T", "a"), Record::new("T", "b")]);
    assert!(results[0].is_err());
    assert_eq!(take_bodies(&publisher), ["b"]);
}

#[test]
fn delayed_keyless_messages_are_spread_and_stored_by_due_time() {
    let publisher = MemoryPublisher::new(2);
    for (body, delay, partition) in [("c", DAY, 0), ("a", HOUR, 1), ("b", 2 * HOUR, 0)] {
        let delayed = publisher.schedule(&Record::new("T", body), DeliveryTime::After(delay));
        assert_eq!(delayed.unwrap().partition(), partition);
    }
    assert_eq!(
        (
            publisher.messages().len(),
            publisher.scheduled_messages().len()
        ),
        (0, 3)
    );

    publisher.publish_scheduled();
    assert_eq!(take_bodies(&publisher), ["a", "b", "c"]);
}

#[test]
fn memory_publisher_refuses_existing_streams() {
    let settings =
        Settings::default().with_topic("t", TopicSettings::default().stream_keys(["cdc"]));
    let error = MemoryPublisher::with_settings(&settings, "t").unwrap_err();
    assert!(error.to_string().contains("stream_keys"), "{error}");
}
