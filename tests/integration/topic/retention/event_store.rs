//! The topic of an event store keeps its events, unless someone has chosen a limit.

use streamlane::{
    config::{TopicSettings, Trim, WhenFull},
    state::EventStore,
    testing::PrivateServer,
    *,
};

use crate::support::*;

fn unset() -> TopicSettings {
    TopicSettings::default().partitions(1)
}

fn process(server: &PrivateServer, topic: &str, of_topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
    Streams::open(settings.with_topic(topic, of_topic)).unwrap()
}

fn recorded_trim(server: &PrivateServer, topic: &str) -> Trim {
    let description = connect_admin(server).describe(topic).unwrap();
    description.unwrap().limits.trim
}

fn append(store: &EventStore, count: usize) {
    let events = vec![Record::new("T", "x"); 500];
    for _ in 0..count / events.len() {
        store.append_always("entity", &events).unwrap();
    }
}

#[test]
fn store_stops_trimming_unless_the_creator_chose_a_limit() {
    type Create = fn(&Streams, &str);
    let creators: [Create; 5] = [
        |s, topic| drop(s.event_store(topic).unwrap()),
        |s, topic| assert!(s.publisher(topic).unwrap().publish("k", "T", "x").is_ok()),
        |s, topic| drop(s.outbox(topic).unwrap()),
        |s, topic| drop(s.consumer(topic).name("c").start_polling().unwrap()),
        |s, topic| assert!(s.admin().create(topic, s.settings().topic(topic)).unwrap()),
    ];
    let rows = [
        (unset(), Trim::None),
        (unset().max_backlog(50), Trim::None),
        (unset().max_len(10_000), Trim::Approx),
        (unset().trim(Trim::Exact), Trim::Exact),
        (unset().when_full(WhenFull::DropOldest), Trim::Approx),
    ];

    let server = server();
    for (creator, create) in creators.into_iter().enumerate() {
        for (row, (of_topic, expected)) in rows.iter().enumerate() {
            let topic = format!("t{creator}-{row}");
            let first = process(&server, &topic, of_topic.clone());
            create(&first, &topic);
            if creator > 0 {
                assert_ne!(recorded_trim(&server, &topic), Trim::None, "{topic}");
            }

            let later = process(&server, &topic, unset());
            let _store = later.event_store(&topic).unwrap();
            assert_eq!(recorded_trim(&server, &topic), *expected, "{topic}");
        }
    }
}

#[test]
fn store_that_rebuilds_lost_metadata_keeps_its_events() {
    let server = server();
    for (topic, of_topic, expected) in [
        ("kept", unset(), Trim::None),
        ("limited", unset().max_len(100), Trim::Approx),
    ] {
        let open = || process(&server, topic, of_topic.clone()).event_store(topic);
        append(&open().unwrap(), 500);
        let metadata = format!("re:m:{{{topic}}}");
        assert_eq!(command_int(&server, &["DEL", &metadata]), 1);

        let _store = open().unwrap();
        assert_eq!(recorded_trim(&server, topic), expected, "{topic}");
    }
}

#[test]
fn limit_of_an_operator_outlasts_running_and_new_stores() {
    let server = server();
    let admin = admin_with_topic(&server, "aged", 1);
    let alter = admin.alter("aged").max_len(10_000);
    alter.retention(Some(HOUR)).apply().unwrap();
    let streams = process(&server, "t", unset());
    let _stores = ["aged", "t"].map(|topic| streams.event_store(topic).unwrap());
    assert_eq!(recorded_trim(&server, "aged"), Trim::Approx);

    admin.alter("t").max_len(100).apply().unwrap();
    for streams in [streams, process(&server, "t", unset())] {
        let _store = streams.event_store("t").unwrap();
        assert_eq!(recorded_trim(&server, "t"), Trim::Approx);
    }
}

#[test]
fn length_setting_that_comes_after_the_store_is_logged() {
    let server = server();
    let topic = "events-late-limit";
    let _store = process(&server, topic, unset()).event_store(topic).unwrap();
    let late = process(&server, topic, unset().max_len(100));
    let _publisher = late.publisher(topic).unwrap();

    assert_eq!(recorded_trim(&server, topic), Trim::None);
    let lines = warned(&format!("event=retention_setting_ignored topic={topic} "));
    case::assert_contains(&lines.concat(), &["--trim approx"]);
}

#[test]
fn later_projection_gets_every_event_while_a_plain_topic_is_trimmed() {
    // A small backlog limit shortens the resend window, which delays trimming.
    let of_topic = || unset().max_backlog(40_000);
    let server = server();
    let consume = |topic, name| {
        let streams = process(&server, topic, of_topic());
        let seen = Seen::default();
        let builder = streams.consumer(topic).name(name).commit_interval(SOON);
        let consumer = recording(builder, &seen).start().unwrap();
        (streams, consumer, seen)
    };

    // The projection creates the topic, and its process has read the default limits.
    let (_streams, _first, seen) = consume("events", "first");
    let store = process(&server, "events", of_topic()).event_store("events");
    let store = store.unwrap();
    append(&store, 20_000);
    seen.wait_for(20_000);
    append(&store, 10_000);

    // This topic is filled later, so the events would be trimmed first.
    let (streams, _plain, _) = consume("plain", "first");
    let _outbox = streams.outbox("plain").unwrap();
    let publisher = streams.publisher("plain").unwrap();
    let batch = vec![Record::new("T", "x"); 500];
    let mut sent = 0;
    wait_until("the plain topic to be trimmed", || {
        assert!(publisher.send_batch(&batch).iter().all(Result::is_ok));
        sent += 500;
        stream_len(&server, "plain", 0) < sent
    });

    let (_streams, later, seen) = consume("events", "later");
    append(&store, 500);
    later.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), 30_500);
}
