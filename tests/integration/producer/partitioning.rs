//! Partitioner selection and compatibility between publishers.

use streamlane::{config::TopicSettings, producer::Record, *};

use crate::support::*;

/// Connects with the given partitioner configured for the topic.
fn open_with_partitioner(url: &str, topic: &str, partitioner: &str) -> Streams {
    let topic_settings = TopicSettings::default()
        .partitions(4)
        .partitioner(partitioner);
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
    let sent = murmur.message("T", "B").key("k").partition(3).publish();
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
        let publisher = open_with_partitioner(&url, topic, configured)
            .publisher(topic)
            .unwrap();
        for result in [
            publisher.publish("", "T", "B"),
            publisher.message("T", "B").partition(0).publish(),
            publisher.publish_batch(&[Record::new("T", "B")]).remove(0),
        ] {
            let e = assert_publish_fails(result, ErrorKind::Config, Outcome::NotApplied);
            let text = e.to_string();
            for named in [topic, configured, recorded, "Partitioner"] {
                assert!(text.contains(named), "{named} in {text}");
            }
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
    let murmur = open_with_partitioner(&server.url(), "orders", "murmur2")
        .publisher("orders")
        .unwrap();
    assert_publish_fails(
        murmur.publish("", "T", "B"),
        ErrorKind::Config,
        Outcome::NotApplied,
    );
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
    let mut results = publisher.publish_batch(&batch);
    results.pop().unwrap().unwrap();
    for refused in [results.remove(0), publisher.publish("k", "T", "B")] {
        let e = assert_publish_fails(refused, ErrorKind::Argument, Outcome::NotApplied);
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

#[test]
fn blank_partitioner_is_rejected() {
    let e = Settings::default()
        .connection_string("redis://localhost")
        .with_topic("orders", TopicSettings::default().partitioner(" "))
        .check()
        .unwrap_err();
    assert!(
        e.to_string().contains("Streams:Topics:orders:Partitioner"),
        "{e}"
    );
}
