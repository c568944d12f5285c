//! Listing, describing, creating, growing and deleting topics.

use std::time::Duration;

use streamlane::{
    config::{Delivery, StartFrom, TopicSettings, Trim},
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use crate::support::*;

fn registered_topics(server: &PrivateServer) -> Vec<String> {
    let all = server.command(&["ZRANGE", "re:topics", "0", "-1"]).unwrap();
    all.items().iter().map(testing::Reply::text).collect()
}

/// Returns all keys, sorted.
fn keys(server: &PrivateServer) -> Vec<String> {
    let all = server.command(&["KEYS", "*"]).unwrap();
    let mut all: Vec<_> = all.items().iter().map(testing::Reply::text).collect();
    all.sort();
    all
}

fn create_topic(streams: &Streams, topic: &str, partitions: u32) {
    let settings = TopicSettings::default().partitions(partitions);
    assert!(streams.admin().create(topic, settings).unwrap());
}

#[test]
fn topics_are_registered_once_and_listed_in_order() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    for n in (0..25).rev() {
        publish(&streams, &format!("listed-{n:02}"), 0..3);
    }

    let once = call_count(&server, "zadd");
    assert_eq!(once, 25, "one ZADD per process and topic");
    let seen = Seen::default();
    let read = recording(streams.consumer("listed-read").name("c"), &seen);
    let consumer = read.start().unwrap();
    publish(&streams, "listed-00", 3..5);
    assert!(registered_topics(&server).contains(&"listed-read".to_owned()));

    let admin = streams.admin();
    let mut all = Vec::new();
    let mut after = None;
    let mut pages = 0;
    loop {
        let page = admin.topics(after.as_deref(), 10).unwrap();
        assert!(page.items.len() <= 10);
        all.extend(page.items);
        pages += 1;
        after = page.next;
        if after.is_none() {
            break;
        }
    }

    let mut expected: Vec<_> = (0..25).map(|n| format!("listed-{n:02}")).collect();
    expected.push("listed-read".into());
    assert_eq!((all, pages), (expected, 3));
    let exact = admin.topics(Some("listed-15"), 10).unwrap();
    assert_eq!((exact.items.len(), exact.next), (10, None));
    assert_eq!(admin.topics(Some("m"), 10).unwrap().items.len(), 0);
    assert_eq!(call_count(&server, "scan"), 0, "listing must not use SCAN");
    drop(consumer);
}

#[test]
fn denied_registry_write_warns_once_and_topic_works() {
    let server = server();
    server
        .command(&[
            "ACL",
            "SETUSER",
            "plain",
            "on",
            ">pw",
            "~re:*:{unlisted*",
            "&*",
            "+@all",
        ])
        .unwrap();

    let settings = Settings::default().url(server.tcp_url());
    let streams = Streams::open(settings.username("plain").password("pw")).unwrap();
    publish(&streams, "unlisted-a", 0..3);
    publish(&streams, "unlisted-b", 0..3);
    let seen = Seen::default();
    let read = recording(streams.consumer("unlisted-a").name("c"), &seen);
    let consumer = read.start().unwrap();
    seen.wait_for(3);

    let warnings = warned("event=topic_register_failed topic=unlisted-");
    let about: Vec<_> = warnings
        .iter()
        .filter(|l| l.contains("re:topics"))
        .collect();
    assert_eq!(about.len(), 1, "{warnings:?}");
    assert!(about[0].contains(" (+zadd +zmscore ~re:topics) "));
    assert!(registered_topics(&server).is_empty());

    drop(consumer);
    let adopted = connect_admin(&server).adopt().unwrap();
    assert_eq!(adopted, ["unlisted-a", "unlisted-b"]);
    assert_eq!(registered_topics(&server), adopted);
    assert!(
        connect_admin(&server).adopt().unwrap().is_empty(),
        "all topics are already registered"
    );
}

#[test]
fn registry_is_restored_after_flushall() {
    let server = server();
    let settings = settings(&server.url(), "listed-again", 2);
    let streams = Streams::open(settings.topic_refresh(Duration::from_millis(20))).unwrap();
    let seen = Seen::default();
    let read = recording(streams.consumer("listed-again").name("c"), &seen);
    let consumer = read.start().unwrap();
    assert_eq!(registered_topics(&server), ["listed-again"]);

    server.command(&["FLUSHALL"]).unwrap();
    wait_until("the topic to be listed again", || {
        registered_topics(&server) == ["listed-again"]
    });
    drop(consumer);
}

#[test]
fn running_clients_restore_their_entries_in_the_registry() {
    let server = server();
    let settings = settings(&server.url(), "read", 1).topic_refresh(ms(20));
    let streams = Streams::open(settings).unwrap();
    let _publisher = streams.publisher("written").unwrap();
    let builder = streams.consumer("read").name("c");
    let _consumer = recording(builder, &Seen::default()).start().unwrap();

    // Another score breaks the order that paging needs.
    for damage in [
        &["ZREM", "re:topics", "written"][..],
        &["DEL", "re:topics"],
        &["ZADD", "re:topics", "1", "read"],
    ] {
        run_command(&server, damage);
        wait_until(damage[0], || {
            command_int(&server, &["ZCOUNT", "re:topics", "0", "0"]) == 2
        });
    }
    assert_eq!(registered_topics(&server), ["read", "written"]);
}

#[test]
fn describe_matches_server_state() {
    let server = server();
    // A refresh would restore the metadata that this test deletes.
    let settings = settings(&server.url(), "described", 3).topic_refresh(NEVER);
    let streams = Streams::open(settings.instance_name("svc-0")).unwrap();
    let admin = streams.admin();
    assert_eq!(admin.describe("described").unwrap(), None);

    let first = publish_to(&streams, "described", 0, &["a", "b", "c"]);
    publish_to(&streams, "described", 2, &["d"]);
    server
        .command(&["XDEL", "re:s:{described}:0", &first[2].to_string()])
        .unwrap();

    let publisher = streams.publisher("described").unwrap();
    for _ in 0..2 {
        let later = Record::new("T", "later").key("k");
        publisher
            .schedule(&later, DeliveryTime::After(Duration::from_hours(1)))
            .unwrap();
    }

    let seen = Seen::default();
    let read = streams.consumer("described").name("reads");
    let read = recording(read.start_from(StartFrom::Beginning), &seen);
    drop(read.start().unwrap());
    let queue = worker(&streams, "described")
        .name("works")
        .start_from(StartFrom::Beginning);
    drop(recording(queue, &seen).start().unwrap());

    for p in 0..3 {
        let key = format!("re:s:{{described}}:{p}");
        let make = ["XGROUP", "CREATE", &key, "foreign", "0"];
        assert_eq!(command_text(&server, &make), "OK");
    }

    let description = admin.describe("described").unwrap().unwrap();
    assert_eq!(
        (description.partitions.len(), description.entries()),
        (3, 3)
    );
    assert!(description.has_metadata && description.co_located);
    assert_eq!(description.listed, Some(true));
    assert_eq!(
        (description.delayed, description.max_len),
        (2, Some(1_000_000))
    );
    assert_eq!(description.partitioner.as_deref(), Some("xxh3"));
    let created_at = command_text(&server, &["HGET", "re:m:{described}", "createdUtc"]);
    let created_at = created_at.split('.').next().unwrap().to_owned();
    let created = description.created.unwrap().elapsed().unwrap();
    assert!(
        created < Duration::from_hours(1) && created_at.starts_with("20"),
        "{created_at}"
    );

    let p = &description.partitions[0];
    assert_eq!((p.partition, &*p.key), (0, "re:s:{described}:0"));
    assert_eq!((p.length, p.added, p.exists), (2, 3, true));
    assert_eq!((p.first, p.last), (Some(first[0]), Some(first[1])));
    assert_eq!((p.last_generated, p.groups), (first[2], 2));
    let memory = command_int(&server, &["MEMORY", "USAGE", "re:s:{described}:0"]);
    assert_eq!(p.memory, Some(memory.cast_unsigned()));
    assert_eq!(
        description.memory(),
        description.partitions.iter().map(|p| p.memory).sum()
    );
    assert_eq!(
        (
            description.partitions[1].length,
            description.partitions[1].first
        ),
        (0, None)
    );

    let names = admin.consumers("described").unwrap();
    let consumers = names.iter().map(|name| {
        let c = admin.progress("described", name).unwrap();
        (
            &**name,
            c.kind == admin::consumers::ConsumerKind::Group,
            c.registered,
        )
    });
    let consumers: Vec<_> = consumers.collect();
    assert_eq!(
        consumers,
        [
            ("foreign", true, false),
            ("reads", false, true),
            ("works", true, true)
        ]
    );

    // Without metadata, the partition count comes from the streams.
    server.command(&["DEL", "re:m:{described}"]).unwrap();
    let description = admin.describe("described").unwrap().unwrap();
    assert_eq!(
        (
            description.partitions.len(),
            description.has_metadata,
            description.created
        ),
        (3, false, None)
    );
}

#[test]
fn create_applies_settings_and_keeps_existing_topic() {
    let server = server();
    let admin = connect_admin(&server);
    let spread = TopicSettings::default()
        .partitions(5)
        .max_len(77)
        .co_locate_partitions(false);
    assert!(admin.create("made-apart", spread.clone()).unwrap());
    assert_eq!(
        command_text(&server, &["HGET", "re:m:{made-apart}", "maxLen"]),
        "77"
    );
    assert_eq!(command_int(&server, &["EXISTS", "re:s:made-apart:4"]), 1);

    let before = keys(&server);
    let more = TopicSettings::default().partitions(9);
    assert!(!admin.create("made-apart", more).unwrap());
    assert_eq!(keys(&server), before, "the topic is unchanged");
    let d = admin.describe("made-apart").unwrap().unwrap();
    assert_eq!((d.partitions.len(), d.co_located), (5, false));
    let wrong = TopicSettings::default().trim(Trim::None).max_len(5);
    let e = admin.create("made-wrong", wrong).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config, "{e}");

    let e = admin.create("{x}", spread).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
    assert!(admin.describe("made-wrong").unwrap().is_none());
    assert_eq!(registered_topics(&server), ["made-apart"]);
}

#[test]
fn grow_adds_partitions_and_rejects_shrinking() {
    let server = server();
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.topic_refresh(Duration::from_millis(20))).unwrap();
    let admin = streams.admin();
    create_topic(&streams, "grown-up", 2);
    let e = admin.grow("grown-never", 3).apply().unwrap_err();
    assert!(e.to_string().contains("does not exist"), "{e}");

    let seen = Seen::default();
    let read = recording(streams.consumer("grown-up").name("c"), &seen);
    let consumer = read.start().unwrap();
    assert_eq!(admin.grow("grown-up", 4).apply().unwrap(), 2);
    assert_eq!(
        admin.grow("grown-up", 4).apply().unwrap(),
        4,
        "nothing to do"
    );
    wait_until("the new partitions to be read", || {
        consumer.partitions().len() == 4
    });
    wait_until("publishers to discover the new partitions", || {
        let to = streams.publisher("grown-up").unwrap();
        let record = Record::new("T", "x").key("k").partition(3);
        to.send(&record).is_ok()
    });
    seen.wait_for(1);
    consumer.drain(WAIT_TIMEOUT).unwrap();

    let e = admin.grow("grown-up", 1).apply().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument);
    assert!(e.to_string().contains("no unprocessed entries"), "{e}");

    publish_to(&streams, "grown-up", 1, &["y"]);
    publish_to(&streams, "grown-up", 3, &["z"]);
    let e = admin.grow("grown-up", 1).apply().unwrap_err().to_string();
    assert!(e.contains("are in partitions [1,3])"), "{e}");
    let e = admin.grow("grown-up", 2).apply().unwrap_err().to_string();
    assert!(e.contains("are in partitions [3])"), "{e}");

    // Pending entries also count as unread.
    let again = recording(streams.consumer("grown-up").name("c"), &seen);
    again.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let key = "re:s:{grown-up}:2";
    publish_to(&streams, "grown-up", 2, &["w"]);

    let again = recording(streams.consumer("grown-up").name("c"), &seen);
    again.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let e = admin.grow("grown-up", 1).apply().unwrap_err().to_string();
    assert!(e.contains("no unprocessed entries"), "{e}");

    server
        .command(&["XGROUP", "CREATE", key, "g", "0"])
        .unwrap();
    server
        .command(&["XREADGROUP", "GROUP", "g", "m", "STREAMS", key, ">"])
        .unwrap();

    let e = admin.grow("grown-up", 1).apply().unwrap_err().to_string();
    assert!(e.contains("are in partitions [2])"), "{e}");
    assert_eq!(
        command_text(&server, &["HGET", "re:m:{grown-up}", "partitions"]),
        "4"
    );
}

#[test]
fn adopt_registers_only_valid_topics() {
    let server = server();
    server.command(&["DEBUG", "POPULATE", "5000"]).unwrap();
    for (key, key_type) in [
        ("re:m:{peer}", "hash"),
        ("re:m:{*?[a]}", "hash"),
        ("re:s:{old}:0", "stream"),
        ("re:s:apart:with:colons:7", "stream"),
        ("re:m:peer", "hash"),
        ("re:s:x", "stream"),
        ("re:mine", "hash"),
        ("other:m:{theirs}", "hash"),
    ] {
        let command: &[&str] = match key_type {
            "hash" => &["HSET", key, "partitions", "2"],
            _ => &["XADD", key, "*", "b", ""],
        };
        server.command(command).unwrap();
    }

    let expected = ["*?[a]", "apart:with:colons", "old", "peer"];
    assert_eq!(connect_admin(&server).adopt().unwrap(), expected);
    assert_eq!(registered_topics(&server), expected);
    assert!(connect_admin(&server).describe("apart:with:colons").is_ok());
}

/// Creates a topic with every kind of key that deletion handles.
fn populated_topic(server: &PrivateServer, topic: &str) -> Streams {
    let of_topic = TopicSettings::default()
        .partitions(2)
        .claim_check_above(1024);
    let settings = Settings::default().url(server.url());
    let streams =
        Streams::open(settings.instance_name("svc-0").with_topic(topic, of_topic)).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "Bad", "x").unwrap();
    publisher.publish("k", "Good", vec![b'y'; 4096]).unwrap();

    let record = Record::new("Good", "once").key("k");
    publisher
        .send(&record.dedupe("one", Duration::from_hours(1)))
        .unwrap();
    let later = Record::new("Good", "later").key("k");
    publisher
        .schedule(&later, DeliveryTime::After(Duration::from_hours(1)))
        .unwrap();

    for (name, delivery) in [("o", Delivery::Ordered), ("q", Delivery::WorkQueue)] {
        let seen = Seen::default();
        let consumer = streams.consumer(topic).name(name).delivery(delivery);
        let handled = seen.clone();
        let consumer = consumer.handler_factory(move |_| {
            let handled = handled.clone();
            move |m: &Message<'_>| -> HandlerResult {
                handled.push(m.id());
                if m.message_type() == "Bad" {
                    Err("bad").or_dead_letter()?;
                }
                Ok(())
            }
        });
        let consumer = consumer.start().unwrap();
        seen.wait_for(3);
        consumer.drain(WAIT_TIMEOUT).unwrap();
    }

    let state = format!("re:{{{topic}}}:state:mine");
    server.command(&["SET", &state, "1"]).unwrap();
    streams
}

#[test]
fn delete_removes_only_keys_of_topic() {
    let server = server();
    let other = populated_topic(&server, "gone2");
    let bystander = ["re:s:my:gone:0", "re:m:gone", "re:x:{a}:{gone}"];
    for key in bystander {
        server.command(&["SET", key, "1"]).unwrap();
    }

    let before = keys(&server);
    let streams = populated_topic(&server, "gone");
    let admin = streams.admin();
    let all = keys(&server);
    let delete = admin.delete("gone").discard();
    let preview = delete.preview().unwrap();
    assert_eq!(keys(&server), all, "a preview must not write");
    assert_eq!((preview.partitions, preview.pending), (2, 0));
    assert_eq!(preview.entries, 3);
    assert!(preview.alive.is_empty(), "{preview}");

    let stored = |start: &str| {
        let start = format!("{start}{}}}", preview.topic);
        all.iter().filter(|key| key.starts_with(&start)).count() as u64
    };
    let key_count = |kind: &str| {
        let all = preview.deleted.iter().chain(&preview.kept);
        let found = all.clone().find(|(k, _)| k == kind);
        found.map_or(0, |(_, n)| *n)
    };
    for (kind, n) in [
        ("partitions", 2),
        ("topic metadata", 2),
        ("consumer progress", stored("re:p:{")),
        ("externally stored bodies", 1),
        ("dedupe IDs", 2), // One is the marker of the delayed message.
        ("delayed messages", 2),
        ("dead letters", stored("re:d:{")),
        ("application state", 1),
    ] {
        assert_eq!(key_count(kind), n, "{kind} in\n{preview}");
    }

    let kept: Vec<_> = preview.kept.iter().map(|(kind, _)| &**kind).collect();
    assert_eq!(kept, ["application state", "dead letters"]);

    assert_eq!(delete.apply().unwrap(), preview.keys());
    let mut stays = before.clone();
    let letters = ["d:{gone}:o", "d:{gone}:o:meta", "d:{gone}:q"];
    let letters = letters
        .iter()
        .chain(&["d:{gone}:q:meta", "{gone}:state:mine"]);
    stays.extend(
        letters
            .map(|key| format!("re:{key}"))
            .filter(|key| all.contains(key)),
    );

    stays.sort();
    assert_eq!(keys(&server), stays);
    assert!(admin.describe("gone").unwrap().is_none());
    assert_eq!(registered_topics(&server), ["gone2"]);
    assert_eq!(
        warned("topic deleted on request (event=admin_change topic=gone ").len(),
        1
    );

    assert_eq!(delete.apply().unwrap(), 0, "deletion is idempotent");
    assert!(
        admin
            .delete("gone")
            .dead_letters()
            .discard()
            .apply()
            .unwrap()
            >= 2
    );

    stays.retain(|key| !key.starts_with("re:d:{gone}:"));
    assert_eq!(keys(&server), stays);
    drop(other);
}

#[test]
fn deleting_topic_with_live_consumers_requires_force() {
    let server = server();
    let streams = open_as_pod(&server, "in-use", 2, "svc-7");
    publish_to(&streams, "in-use", 0, &["a", "b"]);
    let operator = connect_admin(&server);
    for (name, delivery) in [("o", Delivery::Ordered), ("q", Delivery::WorkQueue)] {
        let seen = Seen::default();
        let consumer = streams.consumer("in-use").name(name).delivery(delivery);
        let consumer = recording(consumer, &seen).start().unwrap();
        let delete = operator.delete("in-use");
        let alive = delete.preview().unwrap().alive;
        assert_eq!(alive.len(), 1, "{alive:?}");
        assert!(alive[0].starts_with(&format!("{name}: ")) && alive[0].contains(" svc-7("));

        let before = keys(&server);
        let e = delete.apply().unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Argument, Outcome::NotApplied)
        );
        assert!(e.to_string().contains("svc-7"), "{e}");

        // The running consumer can add keys at any time.
        let mut kept = keys(&server);
        kept.retain(|key| before.contains(key));
        assert_eq!(kept, before);
        consumer.drain(WAIT_TIMEOUT).unwrap();
    }

    // External consumers are detected through their groups.
    let key = "re:s:{in-use}:0";
    server
        .command(&["XGROUP", "CREATE", key, "foreign", "0"])
        .unwrap();
    server
        .command(&[
            "XREADGROUP",
            "GROUP",
            "foreign",
            "m1",
            "COUNT",
            "1",
            "STREAMS",
            key,
            ">",
        ])
        .unwrap();
    let preview = operator.delete("in-use").preview().unwrap();
    assert_eq!(preview.alive, ["foreign: m1"]);
    assert_eq!(preview.pending, 1);

    operator.delete("in-use").apply().unwrap_err();
    let n = operator.delete("in-use").discard().force().apply().unwrap();
    assert_eq!(n, preview.keys());
    assert_eq!(keys(&server).len(), 0);
}

#[test]
fn delete_removes_keys_of_non_colocated_partitions() {
    let server = server();
    let of_topic = TopicSettings::default()
        .partitions(3)
        .co_locate_partitions(false)
        .claim_check_above(1024);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("a:part", of_topic)).unwrap();
    create_topic(&streams, "art", 1);

    let publisher = streams.publisher("a:part").unwrap();
    for p in 0..3 {
        let large = Record::new("T", &[b'y'; 4096]).key("k");
        publisher.send(&large.partition(p)).unwrap();
        let later = Record::new("T", "l").key("k").partition(p);
        publisher
            .schedule(&later, DeliveryTime::After(Duration::from_hours(1)))
            .unwrap();
    }

    server
        .command(&["SET", "re:x:{re:s:b:a:part:1}:00", "1"])
        .unwrap();
    let admin = streams.admin();
    let d = admin.describe("a:part").unwrap().unwrap();
    assert_eq!((d.delayed, d.co_located, d.entries()), (3, false, 3));
    let preview = admin.delete("a:part").preview().unwrap();

    // Per partition: a stream, a payload, its index and two delay keys. Plus the metadata.
    assert_eq!(preview.keys(), 6 * 3 + 1, "{preview}");
    drop(streams);
    assert_eq!(
        admin.delete("a:part").apply().unwrap_err().kind(),
        ErrorKind::Argument
    );
    assert_eq!(admin.delete("a:part").discard().apply().unwrap(), 19);

    let left = [
        "re:m:{art}",
        "re:s:{art}:0",
        "re:topics",
        "re:x:{re:s:b:a:part:1}:00",
    ];
    assert_eq!(keys(&server), left);
}
