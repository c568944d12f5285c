//! Partitioner selection and compatibility between publishers.

use streamlane::{
    __private::forward_at, config::TopicSettings, publisher::DeliveryTime, publisher::Partitioner,
    *,
};

use crate::support::*;

/// Connects with the given partitioner configured for the topic.
fn open_with_partitioner(url: &str, topic: &str, partitioner: &str) -> Streams {
    let topic_settings = TopicSettings::default()
        .partitions(4)
        .partitioner_name(partitioner.into());
    Streams::open(settings(url, topic, 4).with_topic(topic, topic_settings)).unwrap()
}

#[test]
fn mismatched_partitioner_is_rejected() {
    let server = server();
    let record = |topic: &str| {
        let meta = format!("re:m:{{{topic}}}");
        server
            .command(&["HGET", &meta, "partitioner"])
            .unwrap()
            .text()
    };

    let murmur = open_with_partitioner(&server.url(), "orders", "murmur2")
        .publisher("orders")
        .unwrap();
    let sent = murmur.send(&Record::new("T", "B").key("k").partition(3));
    sent.unwrap();
    assert_eq!(record("orders"), "murmur2");

    for (url, topic, configured, recorded) in [
        (server.url(), "orders", "xxh3", "murmur2"),
        (server.url(), "plain", "murmur2", "xxh3"),
    ] {
        if topic == "plain" {
            publish(&open(&url, topic, 4), topic, 0..1);
            assert_eq!(record(topic), "xxh3");
        }

        let result = open_with_partitioner(&url, topic, configured).publisher(topic);
        let e = assert_publish_fails(result, ErrorKind::Config, Outcome::NotApplied);
        let text = e.to_string();
        for named in [topic, configured, recorded, "partitioner setting"] {
            assert!(text.contains(named), "{named} in {text}");
        }

        // Consumers accept any partitioner.
        let seen = Seen::default();
        let streams = open_with_partitioner(&url, topic, configured);
        let _consumer = recording(streams.consumer(topic).name("c"), &seen)
            .start()
            .unwrap();
        seen.wait_for(1);
    }
}

#[test]
fn topic_without_recorded_partitioner_defaults_to_xxh3() {
    let server = server();
    for (field, value) in [("partitions", "4"), ("v", "1")] {
        server
            .command(&["HSET", "re:m:{orders}", field, value])
            .unwrap();
    }

    let murmur = open_with_partitioner(&server.url(), "orders", "murmur2").publisher("orders");
    assert_publish_fails(murmur, ErrorKind::Config, Outcome::NotApplied);
    publish(&open(&server.url(), "orders", 4), "orders", 0..1);
}

#[test]
fn unknown_partitioner_requires_explicit_partition() {
    let server = server();
    let streams = open_with_partitioner(&server.url(), "orders", "murmur2");
    let publisher = streams.publisher("orders").unwrap();
    let batch = [
        Record::new("T", "B").key("k"),
        Record::new("T", "B").key("k").partition(2),
    ];
    let mut results = publisher.send_batch(&batch);
    results.pop().unwrap().unwrap();

    for refused in [results.remove(0), publisher.send(&batch[0])] {
        let e = assert_publish_fails(refused, ErrorKind::Config, Outcome::NotApplied);
        let text = e.to_string();
        assert!(
            text.contains("murmur2") && text.contains("partition"),
            "{text}"
        );
    }

    let lengths = || {
        (0..4)
            .map(|p| stream_len(&server, "orders", p))
            .collect::<Vec<_>>()
    };
    assert_eq!(lengths(), [0, 0, 1, 0]);

    // Keyless messages do not use the partitioner.
    for _ in 0..8 {
        publisher.publish("", "T", "B").unwrap();
    }
    assert_eq!(lengths().iter().sum::<i64>(), 9);
    assert!(lengths().iter().all(|n| *n >= 1), "{:?}", lengths());
    assert_eq!(
        entries(&server, "orders", 2)[0].1,
        ["b", "B", "t", "T", "k", "k"]
    );
}

/// Parses the key as the partition number. Holds its name.
struct Numbered(&'static str);

impl Partitioner for Numbered {
    fn name(&self) -> &'static str {
        self.0
    }

    fn partition(&self, key: &[u8], partitions: u32) -> u32 {
        assert_eq!(partitions, 4);
        str::from_utf8(key).unwrap().parse().unwrap()
    }
}

fn numbered(name: &'static str) -> TopicSettings {
    TopicSettings::default()
        .partitions(4)
        .partitioner(Numbered(name))
}

#[test]
fn invalid_partitioner_name_is_rejected() {
    for (topic, problem) in [(numbered(""), "blank"), (numbered("xxh3"), "reserved")] {
        let settings = Settings::default().with_topic("orders", topic);
        let e = settings.check().unwrap_err().to_string();
        assert!(
            e.contains("topics.orders.partitioner") && e.contains(problem),
            "{e}"
        );
    }
}

#[test]
fn custom_partitioner_routes_every_api_and_excludes_other_names() {
    let server = server();
    let streams = open_with_topic(&server.url(), "orders", numbered("v1"));
    let keyed = |key| TestMessage {
        key,
        body: key,
        partition: None,
    };

    let keys = ["0", "1", "2", "3"];
    let apis = publish_apis(&streams, "orders");
    for (api, send) in &apis {
        for (key, problem) in [("4", "returned partition 4"), ("x", "panicked")] {
            let e =
                assert_publish_fails(send(keyed(key)), ErrorKind::Argument, Outcome::NotApplied);
            assert!(e.to_string().contains(problem), "{api}: {e}");
        }
        for key in keys {
            send(keyed(key)).unwrap();
        }
    }

    for other in [numbered("v2"), TopicSettings::default()] {
        let streams = open_with_topic(&server.url(), "orders", other);
        assert_handles_are_rejected(&streams, "orders");
    }

    let publisher = streams.publisher("orders").unwrap();
    for (p, key) in (0..).zip(keys) {
        assert_eq!(stored_bodies(&server, "orders", p), vec![key; apis.len()]);
        let delayed =
            publisher.schedule(&Record::new("T", "B").key(key), DeliveryTime::After(HOUR));
        assert_eq!(delayed.unwrap().partition(), p);
    }
}

#[test]
fn keyless_messages_are_spread_by_every_batching_api() {
    let server = server();
    let streams = open(&server.url(), "jobs", 4);
    let assert_lengths =
        |n| assert_eq!([0, 1, 2, 3].map(|p| stream_len(&server, "jobs", p)), [n; 4]);
    let batch = vec![Record::new("T", "B"); 320];

    let publisher = streams.publisher("jobs").unwrap();
    drop(publisher.send_batch(&batch));
    assert_lengths(80);

    drop(publisher.dedicated().send_batch(&batch));
    assert_lengths(160);

    let mut buffered = streams.buffered("jobs").unwrap();
    batch.iter().try_for_each(|m| buffered.enqueue(m)).unwrap();
    assert!(buffered.flush(WAIT_TIMEOUT).is_clean());
    assert_lengths(240);

    let source = ("s", StreamId::new(1, 0));
    forward_at(&streams.forwarder("jobs").unwrap(), source, &batch).unwrap();
    assert_lengths(320);

    let outbox = streams.outbox("jobs").unwrap();
    let mut transaction = outbox.transaction();
    for _ in 0..320 {
        transaction = transaction.send(&Record::new("T", "B"));
    }
    assert!(transaction.commit().unwrap().committed().is_some());
    assert_lengths(400);
}

#[test]
fn first_publisher_sets_the_partitioner_of_a_topic_that_a_consumer_created() {
    let server = server();
    let consume = |topic| {
        drop(
            worker(&open(&server.url(), topic, 4), topic)
                .start_polling()
                .unwrap(),
        );
    };

    let accepts = |topic, name| {
        let publisher = open_with_partitioner(&server.url(), topic, name).publisher(topic);
        publisher.and_then(|p| p.publish("", "T", "B")).is_ok()
    };
    for (first, second) in [("xxh3", "v1"), ("v1", "xxh3")] {
        consume(first);
        assert!(accepts(first, first) && !accepts(first, second), "{first}");
    }

    run_command(&server, &["DEL", "re:m:{v1}"]);
    consume("v1");
    assert!(accepts("v1", "v1"), "after the metadata was rebuilt");

    consume("used");
    run_command(&server, &["XADD", "re:s:{used}:3", "*", "b", "B", "t", "T"]);
    assert!(!accepts("used", "v1") && accepts("used", "xxh3"));
}
