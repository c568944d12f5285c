//! The latest message per key in the test doubles.

use streamlane::{
    config::{StartFrom, TopicSettings},
    consumer::ConsumerBuilder,
    publisher::{DeliveryTime, Enqueue, Publish},
    testing::{Disposition, MemoryPublisher, TestConsumer, TestMessage, eventually},
    *,
};

use crate::support::*;

type Calls = Seen<(String, Option<String>)>;

fn latest_settings(partitions: u32) -> Settings {
    let topic = TopicSettings::default().partitions(partitions);
    Settings::default().with_topic("t", topic.keep_latest(true))
}

fn set(key: &'static str, value: &'static str) -> Record<'static> {
    Record::new("T", value).key(key)
}

fn record_calls(reader: ConsumerBuilder, calls: &Calls) -> ConsumerBuilder {
    let calls = calls.clone();
    reader
        .start_from(StartFrom::LatestPerKey)
        .handler(move |m| {
            calls.push((
                m.key().to_string(),
                (!m.is_deletion()).then(|| body_text(m)),
            ));
            Ok(())
        })
}

/// A load has no order between keys.
fn sorted(calls: &Calls) -> Vec<(String, Option<String>)> {
    let mut calls = calls.all();
    calls.sort_by(|a, b| a.0.cmp(&b.0));
    calls
}

#[test]
fn reader_receives_the_same_latest_messages_as_from_redis() {
    let delete = Record::deletion;
    let histories = [
        (0, vec![]),
        (2, vec![set("a", "1"), set("b", "2"), set("a", "3")]),
        (
            1,
            vec![set("a", "1"), set("b", ""), delete("a"), delete("c")],
        ),
        (1, vec![set("a", "1"), delete("a"), set("a", "2")]),
        (1, ["1", "2"].map(|v| set("a", v).dedupe("id", DAY)).into()),
    ];

    for (keys, history) in histories {
        let server = server();
        let settings = latest_settings(2).url(server.url());
        let memory = MemoryPublisher::with_settings(&settings, "t").unwrap();
        let streams = Streams::open(settings).unwrap();
        let real = streams.publisher("t").unwrap();
        let send = |records: &[Record<'_>]| {
            for record in records {
                real.send(record).unwrap();
                memory.send(record).unwrap();
            }
        };
        send(&history);
        memory.take_messages();

        let (expected, calls) = (Calls::default(), Calls::default());
        let reader = record_calls(streams.reader("t"), &expected)
            .start()
            .unwrap();
        let mut double = TestConsumer::reader("t", |r| record_calls(r, &calls)).unwrap();
        reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
        assert_eq!(double.deliver_all(&memory.latest_messages()).len(), keys);
        assert_eq!(sorted(&calls), sorted(&expected), "{history:?}");

        send(&[set("a", "later"), delete("a")]);
        let _ = double.deliver_all(&memory.take_messages());
        eventually(WAIT_TIMEOUT, || expected.all().len() == keys + 2);
        assert_eq!(sorted(&calls), sorted(&expected), "{history:?}");
    }
}

/// Omits the context, such as the name of the topic or of the reader.
fn kind_and_reason(e: &Error) -> (ErrorKind, String) {
    (e.kind(), e.to_string().rsplit_once(": ").unwrap().1.into())
}

fn keyless_errors(publisher: &impl Publish, buffered: &impl Enqueue) -> [(ErrorKind, String); 6] {
    let (record, when) = (Record::new("T", "B"), DeliveryTime::After(HOUR));
    let errors = [
        publisher.send(&record).unwrap_err(),
        publisher.send(&record.clone().partition(1)).unwrap_err(),
        publisher
            .send_batch(&[Record::deletion("")])
            .remove(0)
            .unwrap_err(),
        publisher.schedule(&record, when).unwrap_err(),
        publisher.schedule_named("n", &record, when).unwrap_err(),
        // A real buffered publisher reports the error in the receipt.
        buffered
            .enqueue_tracked(&record)
            .and_then(|mut r| r.wait(WAIT_TIMEOUT))
            .unwrap_err(),
    ];
    errors.map(|e| kind_and_reason(&e))
}

#[test]
fn doubles_refuse_the_same_uses_of_keep_latest_as_the_library() {
    let server = server();
    let settings = latest_settings(2).url(server.url());
    let memory = MemoryPublisher::with_settings(&settings, "t").unwrap();
    let streams = Streams::open(settings).unwrap();
    let expected = keyless_errors(
        &streams.publisher("t").unwrap(),
        &streams.buffered("t").unwrap(),
    );
    assert_eq!(keyless_errors(&memory, &memory), expected);

    let conflicts: [fn(ConsumerBuilder) -> ConsumerBuilder; _] =
        [|r| r.concurrency(2), |r| r.filter(["T"])];
    for conflict in conflicts {
        let configure = |r| record_calls(conflict(r), &Calls::default());
        let real = configure(streams.reader("t")).start().unwrap_err();
        let double = TestConsumer::reader("t", configure).unwrap_err();
        assert_eq!(kind_and_reason(&double), kind_and_reason(&real));
    }
    TestConsumer::new("t", |c| record_calls(c, &Calls::default())).unwrap_err();
}

#[test]
fn outputs_of_a_test_transaction_need_a_key_with_keep_latest() {
    let settings = latest_settings(1).consumer_name("c");
    let mut consumer = TestConsumer::with_settings(&settings, "in", |c| {
        c.retries(0).transactional_handler(|m, tx| {
            let record = Record::new("T", "B").key(m.key());
            match m.body() {
                b"send" => Ok(tx.send("t", &record)?),
                _ => Ok(tx.schedule("t", &record, DeliveryTime::After(HOUR))?),
            }
        })
    })
    .unwrap();

    for body in ["send", "schedule"] {
        let keyless = consumer.deliver(&TestMessage::new("", "T", body));
        assert!(keyless.errors[0].contains("needs a key"), "{keyless:?}");
        let keyed = consumer.deliver(&TestMessage::new("k", "T", body));
        assert_eq!(keyed.disposition, Disposition::Processed);
    }
}

#[test]
fn first_delivery_is_the_load_of_a_reader_without_a_topic() {
    let start = |from| {
        let handle = |m: &Message<'_>| m.json::<u32>().map(drop).map_err(Into::into);
        TestConsumer::reader("t", |r| r.start_from(from).handler(handle)).unwrap()
    };
    let state = |reader: &TestConsumer| reader.is_loaded().map_err(|e| e.kind());
    let (waiting, incomplete) = (Ok(false), Err(ErrorKind::Incomplete));

    // The states at the start, and after each message.
    for (from, expected) in [
        (StartFrom::Now, [Ok(true); 4]),
        (
            StartFrom::Beginning,
            [waiting, incomplete, incomplete, incomplete],
        ),
        (
            StartFrom::LatestPerKey,
            [waiting, incomplete, Ok(true), incomplete],
        ),
    ] {
        let mut reader = start(from);
        assert_eq!(
            reader.wait_until_loaded(HOUR).is_ok(),
            from == StartFrom::Now
        );
        let mut states = vec![state(&reader)];
        for body in ["bad", "1", "bad"] {
            let _ = reader.deliver(&TestMessage::new("k", "T", body));
            states.push(state(&reader));
        }
        assert_eq!(states, expected, "{from}");
    }

    let consumer = TestConsumer::new("t", |c| c.handler(|_| Ok(()))).unwrap();
    assert_eq!(state(&consumer), Err(ErrorKind::Argument));
}

#[test]
fn reader_of_a_topic_receives_the_changed_keys_after_a_trim() {
    let topic = MemoryPublisher::with_settings(&latest_settings(2), "t").unwrap();
    topic.send(&set("a", "1")).unwrap();
    let calls = Calls::default();
    let mut reader = TestConsumer::reader_of(&topic, |r| record_calls(r, &calls)).unwrap();
    assert!(!reader.is_loaded().unwrap());

    for record in [set("b", "1"), set("b", "2"), Record::deletion("a")] {
        topic.send(&record).unwrap();
    }
    topic.take_messages();
    assert_eq!(reader.deliver_published().len(), 3);
    assert!(reader.is_loaded().unwrap() && reader.deliver_published().is_empty());
    let expected = [("a", Some("1")), ("b", Some("2")), ("a", None)];
    assert_eq!(
        calls.all(),
        expected.map(|(k, v)| (k.into(), v.map(String::from)))
    );
}
