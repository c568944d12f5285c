//! Named delayed messages, and the resending of calls that schedule or cancel.

use std::{
    thread,
    time::{SystemTime, UNIX_EPOCH},
};

use streamlane::{
    config::{EntryFormat, TopicSettings},
    publisher::{DeliveryTime, Publish, ScheduledMessage},
    testing::{Direction, Fault, MemoryPublisher, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{replication::Replicated, round_trips::RoundTrips, timers::*, *};

const NOW: DeliveryTime = DeliveryTime::At(UNIX_EPOCH);

fn record(body: &str) -> Record<'_> {
    Record::new("T", body)
}

fn keys(server: &PrivateServer, pattern: &str) -> Vec<String> {
    let keys = run_command(server, &["KEYS", pattern]);
    keys.items().iter().map(Reply::text).collect()
}

#[test]
fn name_replaces_the_message_its_time_and_its_partition() {
    let server = server();
    let streams = open(&server.url(), "t", 2);
    let publisher = streams.publisher("t").unwrap();
    for name in ["a", "b", "7"] {
        let old = record("old").partition(0);
        publisher.schedule_named(name, &old, IN_AN_HOUR).unwrap();
    }
    let unnamed = publisher.schedule(&record("x"), IN_AN_HOUR).unwrap();

    // Another process shares the names, also after the topic has grown.
    grow_topic(&server, "t", 4);
    let other = open(&server.url(), "t", 4).publisher("t").unwrap();
    let new = record("new").partition(3);
    other
        .schedule_named("a", &new, DeliveryTime::After(DAY))
        .unwrap();
    assert!(other.cancel_named("7").unwrap() && !other.cancel_named("7").unwrap());
    assert_eq!(sorted(timers(&streams, "t")), ["a=new", "b=old", "x"]);
    assert_eq!(timers(&streams, "t")[2], "a=new");

    other.dedicated().schedule_named("a", &new, NOW).unwrap();
    wait_until("the delivery", || stream_len(&server, "t", 3) == 1);
    assert!(!publisher.cancel_named("a").unwrap());
    assert!(publisher.cancel_named("b").unwrap() && publisher.cancel(&unnamed).unwrap());
    assert_eq!(stream_len(&server, "t", 0), 0);

    assert!(keys(&server, "re:d[il]:{t}").is_empty());
    for marker in keys(&server, "re:once:*") {
        assert_ne!(command_int(&server, &["PTTL", &marker]), -1, "{marker}");
    }
}

#[test]
fn equal_due_times_keep_the_order_of_scheduling_or_of_names() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let memory = MemoryPublisher::new(1);
    let real = streams.publisher("t").unwrap();
    let due = DeliveryTime::At(SystemTime::now() + HOUR);

    // The last name starts like a generated ID.
    let names = ["b", "a !", "9000000000000000-x"];
    for publisher in [&real as &dyn Publish, &memory] {
        for (name, body) in names.iter().zip(["0", "1", "2"]) {
            publisher.schedule_named(name, &record(name), due).unwrap();
            publisher.schedule(&record(body), due).unwrap();
        }
    }

    let expected = ["0", "1", "2", names[2], names[1], names[0]];
    let delayed = streams.admin().delayed("t");
    delayed.run_now(&delayed.ids().unwrap()).unwrap();
    wait_until("the delivery", || stream_len(&server, "t", 0) == 6);
    assert_eq!(stored_bodies(&server, "t", 0), expected);

    assert_eq!(memory.scheduled_names(), expected[3..]);
    memory.publish_scheduled();
    let messages = memory.messages();
    let bodies: Vec<_> = messages.iter().map(|m| body_text(&m.message())).collect();
    assert_eq!(bodies, expected);
}

#[test]
fn replacement_that_races_with_the_scheduler_loses_and_repeats_nothing() {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    let mut published = Vec::new();
    for n in 1..=100 {
        let body = n.to_string();
        let replaced = record("replaced");
        publisher
            .schedule_named("a", &replaced, IN_AN_HOUR)
            .unwrap();
        publisher.schedule_named("a", &record(&body), NOW).unwrap();

        thread::sleep(ms(n % 4));
        if n % 25 == 0 {
            wait_until("the scheduler to win", || !exists(&server, "re:dl:{t}"));
        }
        if !publisher.cancel_named("a").unwrap() {
            published.push(body);
        }
    }

    assert_eq!(stored_bodies(&server, "t", 0), published);
    assert!(keys(&server, "re:d[il]:{t}").is_empty());
}

#[test]
fn invalid_calls_change_nothing() {
    let server = server();
    let plain = TopicSettings::default().partitions(2);
    let settings = settings(&server.url(), "t", 2)
        .with_topic("spread", plain.clone().co_locate_partitions(false))
        .with_topic("packed", plain.format(EntryFormat::Packed));
    let streams = Streams::open(settings.clone()).unwrap();
    let long = "x".repeat(1025);
    let far = DeliveryTime::At(SystemTime::now() + 4000 * DAY);

    for (topic, name, kind, text) in [
        ("t", "", ErrorKind::Argument, "blank"),
        ("t", " \n", ErrorKind::Argument, "blank"),
        ("t", &long, ErrorKind::Argument, "1024"),
        (
            "t",
            "1764507500000123-00000000000000ab",
            ErrorKind::Argument,
            "generated",
        ),
        ("spread", "a", ErrorKind::Config, "co_locate_partitions"),
        ("packed", "a", ErrorKind::Config, "packed"),
    ] {
        let real = streams.publisher(topic).unwrap();
        let memory = MemoryPublisher::with_settings(&settings, topic).unwrap();
        for publisher in [&real as &dyn Publish, &memory] {
            let scheduled = publisher.schedule_named(name, &record("x"), IN_AN_HOUR);
            for e in [
                scheduled.unwrap_err(),
                publisher.cancel_named(name).unwrap_err(),
            ] {
                assert_eq!((e.kind(), e.outcome()), (kind, Outcome::NotApplied), "{e}");
                assert!(e.to_string().contains(text), "{e}");
            }
        }
    }
    assert!(keys(&server, "re:d[il]:*").is_empty());

    let real = streams.publisher("t").unwrap();
    let memory = MemoryPublisher::new(2);
    let name = &long[..1024];
    for publisher in [&real as &dyn Publish, &memory] {
        publisher
            .schedule_named(name, &record("old"), IN_AN_HOUR)
            .unwrap();
        for (new, when) in [(record("new"), far), (record("new").dedupe("id", DAY), NOW)] {
            let e = publisher.schedule_named(name, &new, when).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
        }
    }

    // A denied command must not leave the new message with the old time, or a message without a time.
    run_command(&server, &["ACL", "SETUSER", "default", "-zadd", "-hdel"]);
    real.schedule_named(name, &record("new"), NOW).unwrap_err();
    real.cancel_named(name).unwrap_err();
    assert_eq!(timers(&streams, "t"), [format!("{name}=old")]);
    assert!(memory.cancel_named(name).unwrap() && !memory.cancel_named(name).unwrap());
}

/// A call, what another client does after it, and the timers at the end. `a=old` and `old` exist at the start.
type ResendCase = (
    fn(&Publisher, &ScheduledMessage),
    fn(&Publisher),
    &'static [&'static str],
);

fn schedule_new(publisher: &Publisher, _: &ScheduledMessage) {
    publisher
        .schedule_named("a", &record("new"), IN_AN_HOUR)
        .unwrap();
}

fn schedule_later(other: &Publisher) {
    other
        .schedule_named("a", &record("later"), IN_AN_HOUR)
        .unwrap();
}

const RESEND_CASES: [ResendCase; 6] = [
    (
        |p, _| assert!(!p.schedule(&record("new"), IN_AN_HOUR).unwrap().repeated()),
        |_| {},
        &["a=old", "new", "old"],
    ),
    (schedule_new, schedule_later, &["a=later", "old"]),
    (
        schedule_new,
        |other| assert!(other.cancel_named("a").unwrap()),
        &["old"],
    ),
    (
        schedule_new,
        |other| other.schedule_named("a", &record("due"), NOW).unwrap(),
        &["old"],
    ),
    (
        |p, _| assert!(p.cancel_named("a").unwrap()),
        schedule_later,
        &["a=later", "old"],
    ),
    (|p, old| assert!(p.cancel(old).unwrap()), |_| {}, &["a=old"]),
];

/// A publisher behind a relay, and a client with a direct connection.
struct Resender {
    server: PrivateServer,
    relay: Relay,
    streams: Streams,
    other: Publisher,
    old: ScheduledMessage,
}

impl Resender {
    fn for_each_case(test: impl Fn(&Self, Publisher, ResendCase) + Sync) {
        let run = |case| {
            let server = server();
            let relay = Relay::to(&server).unwrap();
            let streams = open(&server.url(), "t", 1);
            let other = streams.publisher("t").unwrap();
            let old = other.schedule(&record("old"), IN_AN_HOUR).unwrap();
            other
                .schedule_named("a", &record("old"), IN_AN_HOUR)
                .unwrap();

            let settings = settings(&relay.url(), "t", 1).instance_name("resender");
            let relayed = Streams::open(settings).unwrap();
            let publisher = relayed.publisher("t").unwrap();
            let fixture = Self {
                server,
                relay,
                streams,
                other,
                old,
            };
            test(&fixture, publisher.with_timeout(WAIT_TIMEOUT), case);
        };
        thread::scope(|s| {
            for case in RESEND_CASES {
                s.spawn(move || run(case));
            }
        });
    }

    fn timers(&self) -> Vec<String> {
        sorted(timers(&self.streams, "t"))
    }
}

#[test]
fn resend_after_a_lost_reply_does_not_undo_later_changes() {
    Resender::for_each_case(|f, publisher, (call, meanwhile, expected)| {
        let before = f.timers();
        f.relay.fault_existing(Direction::Replies, Fault::Swallow);
        thread::scope(|s| {
            s.spawn(|| call(&publisher, &f.old));
            wait_until("the first request", || f.timers() != before);
            meanwhile(&f.other);
            wait_until("the other change", || f.timers() == expected);
            f.relay.reset();
        });
        assert_eq!(f.timers(), expected);
    });
}

/// For the publisher, this is also an idle socket that was dropped silently.
#[test]
fn request_that_arrives_after_its_marker_has_expired_is_not_executed() {
    Resender::for_each_case(|f, publisher, (call, meanwhile, expected)| {
        // The pooled connection precedes the multiplexed one, which is the newest.
        let all = || connections(&f.server, "streams-pub");
        let old_connection = all().into_iter().nth_back(1).unwrap();
        f.relay
            .fault_existing(Direction::Requests, Fault::BlackHole);
        call(&publisher.with_timeout(10 * SECOND), &f.old);
        meanwhile(&f.other);
        wait_until("the other change", || f.timers() == expected);

        for marker in keys(&f.server, "re:once:*") {
            run_command(&f.server, &["DEL", &marker]);
        }
        f.relay.heal();
        wait_until("the old connection to end", || {
            !all().contains(&old_connection)
        });
        assert_eq!(f.timers(), expected);
    });
}

#[test]
fn resend_without_closing_the_old_connection_is_a_possible_duplicate() {
    let server = server();
    run_command(&server, &["ACL", "SETUSER", "default", "-client|list"]);
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "t", WAIT_TIMEOUT);
    let publisher = streams.publisher("t").unwrap();

    // After a lost reply, the marker proves that no request is on its way.
    for (direction, expected) in [(Direction::Replies, 0), (Direction::Requests, 1)] {
        publisher
            .schedule_named("a", &record("x"), IN_AN_HOUR)
            .unwrap();
        relay.fault_existing(direction, Fault::CutAfter(0));
        publisher.schedule(&record("x"), IN_AN_HOUR).unwrap();
        assert_eq!(publish_stats(&streams).possible_duplicates, expected);
    }
    assert_eq!(command_int(&server, &["ZCARD", "re:dl:{t}"]), 3);
}

#[test]
fn durable_calls_send_their_wait_with_the_script() {
    let pair = Replicated::start();
    let relay = RoundTrips::to(&pair.primary);
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Settings::default().url(relay.url()).with_topic("t", topic);
    let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
    let publisher = streams.publisher("t").unwrap();

    // The second pass finds no scripts.
    for expected in [4, 10] {
        let message = publisher.schedule(&record("x"), IN_AN_HOUR).unwrap();
        publisher
            .schedule_named("a", &record("x"), IN_AN_HOUR)
            .unwrap();
        assert_eq!(command_int(&pair.replica, &["ZCARD", "re:dl:{t}"]), 2);
        assert!(publisher.cancel(&message).unwrap() && publisher.cancel_named("a").unwrap());
        assert!(!exists(&pair.replica, "re:dl:{t}"));

        let mut trips = relay.of("streams-pub");
        trips.retain(|trip| trip.contains("re:once:{t}:"));
        assert_eq!(trips.len(), expected);
        assert!(
            trips.iter().all(|trip| trip.contains("\nWAIT\r")),
            "{trips:?}"
        );
        run_command(&pair.primary, &["SCRIPT", "FLUSH"]);
    }

    pair.stall();
    let hasty = publisher.clone().with_timeout(3 * SECOND);
    let e = hasty
        .schedule_named("a", &record("x"), IN_AN_HOUR)
        .unwrap_err();
    assert_eq!(e.outcome(), Outcome::Unknown, "{e}");
}
