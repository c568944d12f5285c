//! Keys of different prefixes, topics and consumers never collide.

use std::{collections::BTreeMap, time::Duration};

use streamlane::{
    config::{AckDelete, Delivery, OnError, TopicSettings},
    publisher::DeliveryTime,
    *,
};

use crate::support::{queue::*, *};

#[test]
fn topic_and_consumer_names_never_collide_in_keys() {
    let topics = [
        "t", "lock:t", "item:t", "t:0", "r:t", "t:c", "c", "t:meta", "state:t", "once:t",
    ];
    let server = server();
    let mut settings = settings(&server.url(), "t", 1);
    for topic in topics {
        settings = settings.with_topic(topic, TopicSettings::default().partitions(1));
    }

    let streams = Streams::open(settings).unwrap();
    for (topic, consumer) in [
        ("a{b", "c"),
        ("a}", "c"),
        ("{t}", "c"),
        ("t", "c:meta"),
        ("t", "{t}"),
    ] {
        let builder = streams
            .consumer(topic)
            .name(consumer)
            .delivery(Delivery::WorkQueue);
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{topic} {consumer}: {e}");
    }

    // Create retry, dead letter and delay keys for every topic.
    let names = ["c", "c:c", "t"];
    let all: Vec<(&str, &str)> = topics
        .iter()
        .flat_map(|topic| names.map(|name| (*topic, name)))
        .collect();
    let mut consumers = Vec::new();
    for (topic, name) in &all {
        let seen = Seen::default();
        let own_topic = (*topic).to_owned();
        let handle = recording_handler(&seen, move |m| {
            assert_eq!(m.body(), own_topic.as_bytes());
            true
        });
        let builder = streams
            .consumer(*topic)
            .name(*name)
            .delivery(Delivery::WorkQueue);
        let builder = builder
            .on_error(OnError::Retry)
            .retries(1)
            .retry_backoff(TICK)
            .retry_backoff_max(TICK)
            .block_timeout(ms(500));
        consumers.push((builder.handler(handle).start().unwrap(), seen));
    }

    for topic in topics {
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", topic).unwrap();
        let later = Record::new("T", topic).key("k");
        publisher
            .schedule(&later, DeliveryTime::After(Duration::from_hours(1)))
            .unwrap();
    }

    for ((topic, name), (consumer, seen)) in all.iter().zip(consumers) {
        let of = streams.admin().dead_letters(*topic, *name);
        wait_until("the dead letter", || of.count().unwrap() == 1);
        let letter = of.page(None, 2).unwrap().items.remove(0);
        assert_eq!(letter.body(), Some(topic.as_bytes()), "{topic} {name}");
        assert!(letter.error.contains("no such account"), "{letter}");
        let _ = consumer.stop();
        assert_eq!(bodies(&seen.all()), [*topic, *topic], "{name}");
    }

    // Every key except the topic registry has a topic's hash tag.
    let keys = run_command(&server, &["KEYS", "*"]);
    let mut of: BTreeMap<&str, u32> = BTreeMap::new();
    let all = keys.items().iter().map(streamlane::testing::Reply::text);
    for key in all.filter(|key| key != "re:topics") {
        let topic = topics
            .iter()
            .find(|topic| key.contains(&format!(":{{{topic}}}")));
        *of.entry(topic.unwrap_or_else(|| panic!("{key}")))
            .or_default() += 1;
    }
    assert_eq!(of.len(), topics.len(), "{of:?} {keys:?}");
    assert!(of.values().all(|keys| *keys > 8), "{of:?}");
}

#[test]
fn all_keys_use_configured_prefix() {
    let server = server();
    let settings = settings(&server.url(), "own-prefix", 1).key_prefix("own:");
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let fixed = Switch::default();
    let broken = fixed.clone();
    let consumer = worker(&streams, "own-prefix")
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(TICK)
        .retry_backoff_max(TICK);
    let consumer = consumer.handler(recording_handler(&seen, move |_| !broken.is_on()));
    let consumer = consumer.start().unwrap();
    publish(&streams, "own-prefix", 0..2);

    let dead = wait_for_dead_letters(&streams, "own-prefix", 2);
    fixed.turn_on();
    let all = dead_letter_admin(&streams, "own-prefix");
    all.replay(&[dead[0].id]).unwrap();
    all.clone()
        .to_all_consumers()
        .replay(&[dead[1].id])
        .unwrap();
    assert_eq!(seen.wait_for(6).len(), 6);
    assert_eq!(command_int(&server, &["XLEN", "own:s:{own-prefix}:0"]), 3);

    let _ = consumer.stop();
    let keys = run_command(&server, &["KEYS", "*"]);
    let foreign = keys
        .items()
        .iter()
        .filter(|key| !key.text().starts_with("own:"));
    assert_eq!(foreign.count(), 0, "{keys:?}");
    assert!(keys.items().len() > 3, "{keys:?}");
}

#[test]
fn deletion_spares_similarly_named_keys() {
    let server = server();
    let streams = open(&server.url(), "similar-keys", 1);
    let decoys = [
        "similar-keys",
        "c",
        "{similar-keys}",
        "re:similar-keys",
        "re:d:{similar-keys}",
        "re:d:{similar-keys}:c2",
        "re:d:{similar-keys}:c:x",
        "re:s:{similar-keys}:x",
        "re:r:{similar-keys}:d",
        "similar-keys:c",
        "d:{similar-keys}:c",
    ];
    for key in decoys {
        run_command(&server, &["SET", key, "decoy"]);
    }

    publish(&streams, "similar-keys", 0..3);
    let builder = worker(&streams, "similar-keys")
        .on_error(OnError::Retry)
        .retries(0)
        .ack_delete(AckDelete::Immediate);
    let consumer = builder.handler(|_| Err("never")?).start().unwrap();
    let dead = wait_for_dead_letters(&streams, "similar-keys", 3);
    wait_until_drained(&server, "similar-keys", 1);
    assert_eq!(stream_len(&server, "similar-keys", 0), 0);
    assert_eq!(
        dead_letter_admin(&streams, "similar-keys")
            .delete(&[dead[0].id])
            .unwrap(),
        1
    );
    assert_eq!(
        dead_letter_admin(&streams, "similar-keys")
            .delete_all()
            .unwrap(),
        2
    );

    let _ = consumer.stop();
    for key in decoys {
        assert_eq!(run_command(&server, &["GET", key]).text(), "decoy", "{key}");
    }
    assert_eq!(
        dead_letter_admin(&streams, "similar-keys").count().unwrap(),
        0
    );
}
