//! Delayed messages are published exactly once, in order and never early, by any running consumer or publisher.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use streamlane::{
    config::{TopicSettings, Trim},
    metrics::PublishStats,
    publisher::DeliveryTime,
    publisher::ScheduledMessage,
    testing::{Aof, Direction, Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{
    proxy::{cutting_proxy, is_command},
    *,
};

const SHORT_DELAY: Duration = Duration::from_millis(50);

/// Returns the server time in milliseconds.
fn server_ms(server: &PrivateServer) -> u64 {
    let time = server.command(&["TIME"]).unwrap();
    let part = |i: usize| time.items()[i].int().unwrap().cast_unsigned();
    part(0) * 1000 + part(1) / 1000
}

fn due_ms(delayed: &ScheduledMessage) -> u64 {
    delayed
        .due()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_millis() as u64
}

/// Returns the command that makes a scheduled message due immediately.
fn make_due_command(queue: &str, delayed: &ScheduledMessage) -> [String; 4] {
    let handle = delayed.to_string();
    let id = handle.rsplit(' ').next().unwrap();
    ["ZADD", queue, "1", id].map(String::from)
}

fn total(server: &PrivateServer, topic: &str, partitions: u32) -> i64 {
    (0..partitions).map(|p| stream_len(server, topic, p)).sum()
}

/// Returns all delay queue keys.
fn keys(server: &PrivateServer) -> Vec<String> {
    let keys = server.command(&["KEYS", "re:[dx][il]:*"]).unwrap();
    keys.items().iter().map(Reply::text).collect()
}

fn status(streams: &Streams, topic: &str) -> PublishStats {
    streams
        .publish_stats()
        .into_iter()
        .find(|s| s.topic == topic)
        .unwrap()
}

#[test]
fn delayed_messages_are_published_in_due_order() {
    let server = server();
    let streams = open(&server.url(), "later", 1);
    let publisher = streams.publisher("later").unwrap();
    let delay = |body: &str, d: u64| {
        let m = Record::new("T", body).key("k");
        publisher.schedule(&m, DeliveryTime::After(ms(d))).unwrap()
    };

    let before = server_ms(&server);
    let last = delay("last", 5000);
    let after = server_ms(&server);
    assert!(
        (before + 5000..=after + 5001).contains(&due_ms(&last)),
        "{before} {last} {after}: the due time should use the server clock"
    );

    let first = delay("first", 3000);
    let due_at = first.due() + ms(200);

    // Messages due in the same millisecond keep their scheduling order.
    let same = (0..50).map(|n| {
        let body = format!("same-{n}");
        let m = Record::new("T", &body).key("k");
        publisher.schedule(&m, DeliveryTime::At(due_at)).unwrap()
    });
    let same: Vec<_> = same.collect();
    let now = publisher.publish("k", "T", "now").unwrap();
    assert!(
        same.iter()
            .all(|d| d.due() == due_at && !d.repeated() && d.partition() == 0)
    );
    wait_until("all to be published", || {
        stream_len(&server, "later", 0) == 53
    });

    let all = entries(&server, "later", 0);
    let mut order = vec!["now".to_owned(), "first".to_owned()];
    order.extend((0..50).map(|n| format!("same-{n}")));
    order.push("last".to_owned());
    assert_eq!(stored_bodies(&server, "later", 0), order);
    let id = |n: usize| all[n].0.parse::<StreamId>().unwrap();
    assert!(id(0) == now && id(1).ms() >= due_ms(&first) && id(2).ms() >= due_ms(&same[0]));
    assert!(id(52).ms() >= due_ms(&last), "must not be published early");
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });

    let status = status(&streams, "later");
    assert_eq!(
        (status.scheduled, status.moved, status.postponed),
        (52, 52, 0)
    );
    assert_eq!((status.stored, status.refused), (vec![1], 0));
}

/// Builds the nth edge-case message. A macro, because the publisher types differ.
macro_rules! nth {
    ($n:expr, $all:expr, $large:expr) => {{
        let (message_type, body): (&[u8], &[u8]) = match $n {
            1 => (b"", b""),
            2 => (b"T", b""),
            3 => ($all, $all),
            4 => (b"T", $large),
            _ => (b"T", b"B"),
        };
        let record = Record::new(message_type, body);
        match $n {
            2 => record.key("").correlation_id("").traceparent(""),
            3 => record.key($all).correlation_id($all).traceparent($all),
            4 => record.key("k"),
            5 => record.header("a", "").header("b", $all),
            _ => record,
        }
    }};
}

#[test]
fn delayed_entry_matches_directly_published_entry() {
    let server = server();
    let streams = open(&server.url(), "bytes", 1);
    let publisher = streams.publisher("bytes").unwrap();
    let dedicated = publisher.dedicated();
    let all: &Vec<u8> = &(0..=255).collect();
    let large = &all.repeat(40_000);
    let mut expected = 0;

    let mut published = |description| {
        expected += 1;
        wait_until(description, || stream_len(&server, "bytes", 0) == expected);
    };
    for n in 0..6 {
        publisher.send(&nth!(n, all, large)).unwrap();
        published("the direct message");
        let later = DeliveryTime::After(SHORT_DELAY);
        publisher.schedule(&nth!(n, all, large), later).unwrap();
        published("the delayed message");
        let past = DeliveryTime::At(UNIX_EPOCH);
        dedicated.schedule(&nth!(n, all, large), past).unwrap();
        published("the overdue message");
    }

    let range = server
        .command(&["XRANGE", "re:s:{bytes}:0", "-", "+"])
        .unwrap();
    let fields: Vec<_> = range.items().iter().map(|e| &e.items()[1]).collect();
    for (n, same) in fields.chunks(3).enumerate() {
        let (direct, token) = same[0].items().split_last_chunk::<2>().unwrap();
        assert_eq!(token[0].text(), "u");
        assert!(
            direct == same[1].items() && same[1] == same[2],
            "message {n}"
        );
    }
}

#[test]
fn past_due_time_publishes_immediately_and_out_of_range_is_rejected() {
    let server = server();
    let streams = open(&server.url(), "times", 1);
    let publisher = streams.publisher("times").unwrap();
    let record = || Record::new("T", "B").key("k");
    let due_times = [UNIX_EPOCH, SystemTime::now() - HOUR, SystemTime::now()];
    for due_at in due_times {
        publisher
            .schedule(&record(), DeliveryTime::At(due_at))
            .unwrap();
    }

    publisher
        .schedule(&record(), DeliveryTime::After(Duration::ZERO))
        .unwrap();
    wait_until("all messages to be published", || {
        stream_len(&server, "times", 0) == 4
    });

    let years = 366 * 24 * HOUR;
    for (refused, named) in [
        (
            publisher.schedule(&record(), DeliveryTime::At(UNIX_EPOCH - SHORT_DELAY)),
            "1970",
        ),
        (
            publisher.schedule(&record(), DeliveryTime::At(SystemTime::now() + 11 * years)),
            "10 years",
        ),
        (
            publisher.schedule(&record(), DeliveryTime::At(UNIX_EPOCH + 5000 * years)),
            "10 years",
        ),
        (
            publisher.schedule(&record(), DeliveryTime::After(11 * years)),
            "10 years",
        ),
        (
            publisher.schedule(&record(), DeliveryTime::After(Duration::MAX)),
            "10 years",
        ),
    ] {
        let e = refused.unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Argument, Outcome::NotApplied),
            "{e}"
        );
        assert!(e.to_string().contains(named), "{e}");
    }

    let far = publisher
        .schedule(&record(), DeliveryTime::After(9 * years))
        .unwrap();
    assert!(publisher.cancel(&far).unwrap());

    let large = vec![b'x'; 6_000_000];
    let small = settings(&server.url(), "times", 1).max_message_bytes(5_000_000);
    let small = Streams::open(small).unwrap().publisher("times").unwrap();
    let e = small
        .schedule(&Record::new("T", &large), DeliveryTime::After(SHORT_DELAY))
        .unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::TooLarge, Outcome::NotApplied),
        "{e}"
    );

    let status = status(&streams, "times");
    assert_eq!((status.scheduled, status.refused), (5, 5));
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });
}

#[test]
fn delayed_message_can_be_cancelled_by_handle_or_its_string_form() {
    let server = server();
    let streams = open(&server.url(), "withdrawn", 2);
    let publisher = streams.publisher("withdrawn").unwrap();
    let delay = |key: &str, after: Duration| {
        let m = Record::new("T", key).key(key);
        publisher.schedule(&m, DeliveryTime::After(after)).unwrap()
    };
    let [first, second] = ["a", "b"].map(|key| delay(key, HOUR));
    let [third, fourth] = ["c", "d"].map(|key| delay(key, ms(600)));
    assert!(publisher.cancel(&first).unwrap());
    assert!(!publisher.cancel(&first).unwrap(), "already cancelled");

    let written = second.to_string();
    let other = open(&server.url(), "withdrawn", 2)
        .publisher("withdrawn")
        .unwrap();
    let read: ScheduledMessage = written.parse().unwrap();
    assert_eq!(read, second);
    assert!(other.dedicated().cancel(&read).unwrap());
    wait_until("the uncancelled messages", || {
        total(&server, "withdrawn", 2) == 2
    });

    let left: BTreeSet<_> = (0..2)
        .flat_map(|p| stored_bodies(&server, "withdrawn", p))
        .collect();
    assert_eq!(left, ["c", "d"].map(String::from).into());
    assert!(!publisher.cancel(&third).unwrap() && !other.cancel(&fourth).unwrap());
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });

    // A handle with an out-of-range partition.
    let beyond: ScheduledMessage = format!("7 {}", &written[2..]).parse().unwrap();
    let e = publisher.cancel(&beyond).unwrap_err();
    assert_eq!(
        (e.kind(), e.operation()),
        (ErrorKind::Argument, "cancel"),
        "{e}"
    );
}

#[test]
fn lost_cancel_reply_reports_unknown() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open(&relay.url(), "withdrawn-later", 1);
    let publisher = streams.publisher("withdrawn-later").unwrap();
    let m = Record::new("T", "B");
    let delayed = publisher.schedule(&m, DeliveryTime::After(HOUR)).unwrap();
    relay.fault(Direction::Replies, Fault::CutAfter(0));

    let e = publisher.cancel(&delayed).unwrap_err();
    assert_eq!(
        (e.operation(), e.outcome()),
        ("cancel", Outcome::Unknown),
        "{e}"
    );
}

#[test]
fn partition_of_a_keyless_message_is_fixed_at_scheduling_time() {
    let server = server();
    let streams = open(&server.url(), "grown", 2);
    let publisher = streams.publisher("grown").unwrap();
    let names: Vec<_> = (0..40).map(|n| n.to_string()).collect();
    let delayed: Vec<_> = names
        .iter()
        .map(|k| {
            let m = Record::new("T", k);
            publisher
                .schedule(&m, DeliveryTime::After(ms(1500)))
                .unwrap()
        })
        .collect();

    let keyless: BTreeSet<_> = (0..4)
        .map(|_| {
            let m = Record::new("T", "keyless");
            publisher
                .schedule(&m, DeliveryTime::After(ms(1500)))
                .unwrap()
                .partition()
        })
        .collect();
    assert_eq!(
        keyless.len(),
        2,
        "keyless messages are assigned round-robin"
    );
    grow_topic(&server, "grown", 6);
    let large = open(&server.url(), "grown", 6).publisher("grown").unwrap();

    // The first publisher does not know this partition yet.
    let m = Record::new("T", "new").partition(5);
    large
        .schedule(&m, DeliveryTime::After(Duration::ZERO))
        .unwrap();
    wait_until("all messages to be published", || {
        total(&server, "grown", 6) == 45
    });

    for (delayed, k) in delayed.iter().zip(&names) {
        let there = stored_bodies(&server, "grown", delayed.partition());
        assert!(there.contains(k), "{delayed}");
    }
    assert_eq!(stored_bodies(&server, "grown", 5), ["new"]);
}

#[test]
fn non_colocated_partitions_have_separate_delay_queues() {
    let server = server();
    let not_colocated = TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false);

    let settings = settings(&server.url(), "apart", 4).with_topic("apart", not_colocated);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("apart").unwrap();
    for n in 0..40 {
        let key = n.to_string();
        let id = format!("id-{n}");
        let m = Record::new("T", &key).key(&key).dedupe(&id, HOUR);
        let delay = if n == 0 { HOUR } else { ms(300) };
        let delayed = publisher.schedule(&m, DeliveryTime::After(delay)).unwrap();
        let stream = format!("re:s:apart:{}", delayed.partition());
        if n == 0 {
            assert_eq!(
                command_int(&server, &["EXISTS", &format!("re:dl:{{{stream}}}")]),
                1
            );
            assert_eq!(
                command_int(&server, &["EXISTS", &format!("re:di:{{{stream}}}")]),
                1
            );
            assert_eq!(
                command_int(&server, &["EXISTS", &format!("re:once:{{{stream}}}:id-0")]),
                1
            );

            let make_due = make_due_command(&format!("re:dl:{{{stream}}}"), &delayed);
            server.command(&make_due).unwrap();
        }
    }

    let streams_of = |p: u32| format!("re:s:apart:{p}");
    wait_until("all messages to be published", || {
        (0..4)
            .map(|p| command_int(&server, &["XLEN", &streams_of(p)]))
            .sum::<i64>()
            == 40
    });
    assert!((0..4).all(|p| command_int(&server, &["XLEN", &streams_of(p)]) > 0));
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });
}

#[test]
fn dedupe_id_schedules_message_once() {
    let server = server();
    let streams = open(&server.url(), "once-later", 1);
    let publisher = streams.publisher("once-later").unwrap();
    let record = |body: &'static str| Record::new("T", body).dedupe("id", HOUR);
    let first = publisher
        .schedule(&record("first"), DeliveryTime::After(ms(800)))
        .unwrap();
    let again = publisher
        .schedule(&record("again"), DeliveryTime::At(UNIX_EPOCH))
        .unwrap();
    assert!(!first.repeated() && again.repeated());
    assert_eq!(
        (first.due(), first.to_string()),
        (again.due(), again.to_string())
    );

    let e = publisher.send(&record("at once")).unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Argument, Outcome::NotApplied),
        "{e}"
    );
    assert!(command_int(&server, &["PTTL", "re:once:{once-later}:id"]) > 3_000_000);
    wait_until("the first message", || {
        stream_len(&server, "once-later", 0) == 1
    });
    assert_eq!(stored_bodies(&server, "once-later", 0), ["first"]);

    let late = publisher
        .schedule(&record("late"), DeliveryTime::After(SHORT_DELAY))
        .unwrap();
    assert!(late.repeated() && !publisher.cancel(&late).unwrap());

    // The dedupe ID was first used by a direct publish.
    let id = publisher
        .send(&Record::new("T", "B").dedupe("other", HOUR))
        .unwrap();
    let m = Record::new("T", "B").dedupe("other", HOUR);
    let repeated = publisher
        .schedule(&m, DeliveryTime::After(SHORT_DELAY))
        .unwrap();
    assert!(repeated.repeated() && due_ms(&repeated) == id.id.ms());
    assert!(!publisher.cancel(&repeated).unwrap());
    let status = status(&streams, "once-later");
    assert_eq!((status.scheduled, status.repeated), (1, 3));

    // A malformed dedupe marker.
    command_text(&server, &["SET", "re:once:{once-later}:odd", "~1 x"]);
    let odd = || Record::new("T", "B").dedupe("odd", HOUR);
    let e = publisher
        .schedule(&odd(), DeliveryTime::After(SHORT_DELAY))
        .unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Config, Outcome::NotApplied),
        "{e}"
    );
    assert_eq!(
        publisher.send(&odd()).unwrap_err().kind(),
        ErrorKind::Config
    );
}

#[test]
fn competing_schedulers_publish_each_message_once() {
    let server = server();
    let all = [(); 3].map(|()| open(&server.url(), "shared-delays", 4));
    let seen = Seen::default();
    let consumer = recording(all[0].consumer("shared-delays").name("c"), &seen);
    let consumer = consumer.start().unwrap();

    let publishers = all
        .each_ref()
        .map(|s| s.publisher("shared-delays").unwrap());
    for n in 0..600_u64 {
        let body = n.to_string();
        let m = Record::new("T", &body).key(&body);
        // Vary the delays so that the scheduler lease changes owner.
        publishers[n as usize % 3]
            .schedule(&m, DeliveryTime::After(ms(n * 7919 % 1500)))
            .unwrap();
    }

    let handled = seen.wait_for(600);
    let different: BTreeSet<_> = handled.iter().collect();
    assert_eq!(
        (different.len(), total(&server, "shared-delays", 4)),
        (600, 600)
    );
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });

    let moved = || all.iter().flat_map(Streams::publish_stats).map(|s| s.moved);
    wait_until("the moves to be counted", || moved().sum::<u64>() >= 600);
    assert_eq!(moved().sum::<u64>(), 600);
    let _ = consumer.stop();
}

#[test]
fn consumer_only_process_publishes_due_messages() {
    let server = server();
    let gone = open(&server.url(), "left", 1);
    let publisher = gone.publisher("left").unwrap();
    drop(gone);
    let m = Record::new("T", "while it was there");
    publisher
        .schedule(&m, DeliveryTime::After(SHORT_DELAY))
        .unwrap();
    wait_until("the publisher-only process to publish the message", || {
        stream_len(&server, "left", 0) == 1
    });

    let m = Record::new("T", "after it");
    let delayed = publisher.schedule(&m, DeliveryTime::After(HOUR)).unwrap();
    drop(publisher);
    let make_due = make_due_command("re:dl:{left}", &delayed);
    server.command(&make_due).unwrap();

    let seen = Seen::default();
    let streams = open(&server.url(), "left", 1);
    let consumer = recording(streams.consumer("left").name("c"), &seen);
    let consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(2), ["while it was there", "after it"]);
    wait_until("the move to be counted", || {
        streams.publish_stats().iter().any(|s| s.moved == 1)
    });
    let _ = consumer.stop();
}

#[test]
fn scheduler_lease_always_expires_or_is_released() {
    let server = server();
    let streams = open(&server.url(), "leased", 1);
    let publisher = streams.publisher("leased").unwrap();
    let lease = "re:dl:{leased}:mover";

    // Simulate the lease of a killed process.
    command_text(&server, &["SET", lease, "another", "PX", "3000"]);
    let head = server_ms(&server).to_string();
    command_text(&server, &["ZADD", "re:dl:{leased}", &head, "no-item"]);
    let m = Record::new("T", "B");
    let due = publisher
        .schedule(&m, DeliveryTime::After(ms(100)))
        .unwrap();
    assert_eq!(
        command_text(&server, &["GET", lease]),
        "another",
        "the lease is unchanged because this message is not due first"
    );
    wait_until("the message to be published", || {
        stream_len(&server, "leased", 0) == 1
    });

    let late = entries(&server, "leased", 0)[0]
        .0
        .parse::<StreamId>()
        .unwrap()
        .ms()
        - due_ms(&due);
    eprintln!("late by {late} ms");
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });

    // The lease always has a TTL.
    let m = Record::new("T", "B");
    publisher
        .schedule(&m, DeliveryTime::After(ms(1500)))
        .unwrap();

    while stream_len(&server, "leased", 0) < 2 {
        match command_int(&server, &["PTTL", lease]) {
            -2 => {}
            ttl => assert!((0..=3000).contains(&ttl), "{ttl}"),
        }
        std::thread::sleep(ms(5));
    }

    wait_until("the lease to be released once the queue is empty", || {
        command_int(&server, &["EXISTS", lease]) == 0
    });

    // No lease is held for a message that is due much later.
    let m = Record::new("T", "B");
    let far = publisher.schedule(&m, DeliveryTime::After(HOUR)).unwrap();
    std::thread::sleep(ms(1200));
    assert_eq!(command_int(&server, &["EXISTS", lease]), 0);
    assert!(publisher.cancel(&far).unwrap());

    // Shutdown releases the lease.
    let renewals = call_count(&server, "pexpire");
    let m = Record::new("T", "B");
    publisher
        .schedule(&m, DeliveryTime::After(ms(1900)))
        .unwrap();
    wait_until("the scheduler to acquire the lease", || {
        command_int(&server, &["PTTL", lease]) > 0
    });
    wait_until("the scheduler to renew the lease", || {
        call_count(&server, "pexpire") > renewals
    });

    drop((publisher, streams));
    assert_eq!(command_int(&server, &["EXISTS", lease]), 0);
}

#[test]
fn publisher_that_never_polls_leaves_no_lasting_lease() {
    let soon = DeliveryTime::After(ms(500));
    for (is_co_located, is_transaction) in [(true, false), (true, true), (false, false)] {
        let server = PrivateServer::builder().tcp().start().unwrap();

        // The scheduler gets no further than that of a process that exits at once.
        let proxy = cutting_proxy(&server, |args| {
            is_command(args, "EXISTS") && args[1].starts_with(b"re:dl:")
        });
        let topic = TopicSettings::default().co_locate_partitions(is_co_located);
        let streams = open_with_topic(&proxy.url(), "t", topic.clone());
        let m = Record::new("T", "B");
        if is_transaction {
            let outbox = streams.outbox("t").unwrap();
            let result = outbox.transaction().schedule(&m, soon).commit().unwrap();
            assert!(result.committed().is_some());
        } else {
            streams.publisher("t").unwrap().schedule(&m, soon).unwrap();
        }

        for lease in run_command(&server, &["KEYS", "re:dl:*:mover"]).items() {
            let ttl = command_int(&server, &["PTTL", &lease.text()]);
            assert!(ttl <= 100, "{is_co_located}, {is_transaction}: {ttl}");
        }

        let seen = Seen::default();
        let other = open_with_topic(&server.url(), "t", topic);
        let consumer = recording(other.consumer("t").name("c"), &seen);
        let _consumer = consumer.start().unwrap();
        assert_eq!(seen.wait_for(1), ["B"]);
    }
}

#[test]
fn running_publisher_takes_over_the_lease_for_a_new_first_message() {
    let server = server();
    let lease = "re:dl:{t}:mover";
    command_text(&server, &["SET", lease, "another", "PX", "3600000"]);

    let streams = open(&server.url(), "t", 1);
    let publisher = streams.publisher("t").unwrap();
    let soon = DeliveryTime::After(ms(500));
    publisher.schedule(&Record::new("T", "B"), soon).unwrap();
    assert_ne!(command_text(&server, &["GET", lease]), "another");
    wait_until("the message to be published", || {
        stream_len(&server, "t", 0) == 1
    });
}

#[test]
fn corrupt_delayed_message_is_logged_and_does_not_block_others() {
    let server = server();
    let streams = open(&server.url(), "bad-delays", 2);
    let publisher = streams.publisher("bad-delays").unwrap();
    let record = |body: &'static str, p: u32| Record::new("T", body).partition(p);
    publisher.publish("", "T", "").unwrap();
    command_text(&server, &["SET", "re:s:{bad-delays}:1", "no stream"]);
    command_text(
        &server,
        &["HSET", "re:di:{bad-delays}", "broken", "\u{fffd}"],
    );
    command_text(
        &server,
        &["ZADD", "re:dl:{bad-delays}", "1", "broken", "2", "gone"],
    );
    publisher
        .schedule(&record("stuck", 1), DeliveryTime::After(SHORT_DELAY))
        .unwrap();

    for body in ["one", "two"] {
        publisher
            .schedule(&record(body, 0), DeliveryTime::After(ms(100)))
            .unwrap();
    }
    wait_until("the valid messages", || {
        stored_bodies(&server, "bad-delays", 0).ends_with(&["two".into()])
    });
    assert!(stored_bodies(&server, "bad-delays", 0).contains(&"one".to_owned()));
    wait_until("the failures to be counted", || {
        status(&streams, "bad-delays").postponed == 3
    });
    assert_eq!(
        command_int(&server, &["ZCARD", "re:dl:{bad-delays}"]),
        2,
        "the item without a payload is removed"
    );
    let log_lines = wait_for_log(&["ERROR", "event=delayed_publish_failed", "topic=bad-delays"]);
    assert_eq!(log_lines.len(), 1, "errors are throttled: {log_lines:?}");
    assert!(log_lines[0].contains("id=broken"), "{log_lines:?}");

    // Fix the stream and skip the one-minute retry delay.
    command_text(&server, &["DEL", "re:s:{bad-delays}:1"]);
    let left = server
        .command(&["ZRANGE", "re:dl:{bad-delays}", "0", "-1"])
        .unwrap();
    for id in left.items() {
        command_text(&server, &["ZADD", "re:dl:{bad-delays}", "5", &id.text()]);
    }

    wait_until("the postponed message", || {
        stored_bodies(&server, "bad-delays", 1) == ["stuck"]
    });
}

#[test]
fn delayed_messages_survive_restart_and_oom() {
    capture_logs();
    let server = PrivateServer::builder()
        .tcp()
        .aof(Aof::Always)
        .start()
        .unwrap();
    let streams = open(&server.url(), "restarted", 1);
    let publisher = streams.publisher("restarted").unwrap();

    let delay = |body: &'static str, d: u64| {
        publisher
            .schedule(&Record::new("T", body), DeliveryTime::After(ms(d)))
            .unwrap()
    };
    delay("first", 100);
    wait_until("the first message", || {
        stream_len(&server, "restarted", 0) == 1
    });

    for _ in 0..2 {
        delay("while it was down", 50);
    }

    server.kill();
    server.restart().unwrap();
    wait_until("the messages that fell due during the outage", || {
        stream_len(&server, "restarted", 0) == 3
    });
    let delayed = delay("when it was full", 3_600_000);

    // The transaction prevents the scheduler from publishing before the memory limit applies.
    let mut client = server.client().unwrap();
    client.command(&["MULTI"]).unwrap();
    let make_due = make_due_command("re:dl:{restarted}", &delayed);
    client.command(&make_due).unwrap();
    client
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    client.command(&["EXEC"]).unwrap();

    let e = publisher
        .schedule(&Record::new("T", "no"), DeliveryTime::After(SHORT_DELAY))
        .unwrap_err();
    assert!(
        e.is_retryable() && e.to_string().contains("maxmemory"),
        "{e}"
    );
    wait_until("the message to be published despite the OOM", || {
        stream_len(&server, "restarted", 0) == 4
    });
    wait_until("the delay queue keys to be deleted", || {
        keys(&server).is_empty()
    });
}

#[test]
fn delayed_publish_applies_max_len() {
    let server = server();
    let layout = crate::support::retention::dropping()
        .partitions(1)
        .max_len(3)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "trimmed-later", 1).with_topic("trimmed-later", layout);
    let publisher = Streams::open(settings)
        .unwrap()
        .publisher("trimmed-later")
        .unwrap();
    for n in 0..10 {
        let body = n.to_string();
        publisher
            .schedule(&Record::new("T", &body), DeliveryTime::After(SHORT_DELAY))
            .unwrap();
    }

    wait_until("the last three messages", || {
        stored_bodies(&server, "trimmed-later", 0) == ["7", "8", "9"]
    });
}

#[test]
fn scheduler_releases_topic_when_last_handle_is_dropped() {
    let server = server();
    let streams = open(&server.url(), "let-go", 1);
    let publisher = streams.publisher("let-go").unwrap();
    let lease = || command_int(&server, &["EXISTS", "re:dl:{let-go}:mover"]) == 1;
    let m = Record::new("T", "B");
    let delayed = publisher.schedule(&m, DeliveryTime::After(HOUR)).unwrap();
    let id = delayed.to_string();
    let id = id.rsplit(' ').next().unwrap();
    wait_until("the lease to be held", || {
        let later = (server_ms(&server) + 1800).to_string();
        command_text(&server, &["ZADD", "re:dl:{let-go}", &later, id]);
        lease()
    });

    let deleted = call_count(&server, "del");
    drop(publisher);
    wait_until("the lease to be released", || {
        call_count(&server, "del") > deleted
    });
    assert!(!lease());
    wait_until("the connection to be closed", || {
        connections(&server, "streams-delays").is_empty()
    });
    drop(streams);
}

#[test]
fn idle_scheduler_only_polls_with_exists() {
    let server = server();
    let streams = open(&server.url(), "quiet-delays", 2);
    let publisher = streams.publisher("quiet-delays").unwrap();
    publisher.publish("k", "T", "B").unwrap();
    wait_until("the scheduler to connect", || {
        !connections(&server, "streams-delays").is_empty()
    });

    let polls = call_count(&server, "exists");
    wait_until("two polls", || call_count(&server, "exists") >= polls + 2);
    assert_eq!(
        call_count(&server, "zrange") + call_count(&server, "evalsha") + call_count(&server, "get"),
        0
    );
    assert!(keys(&server).is_empty());

    assert!(thread_names().iter().any(|name| name == "delays"));
    assert_eq!(connections(&server, "streams-delays").len(), 1);

    drop((publisher, streams));
    wait_until("the scheduler to disconnect", || {
        connections(&server, "streams-delays").is_empty()
    });
}

#[test]
fn corrupt_delay_queue_does_not_affect_other_topics() {
    let server = server();
    let streams = open(&server.url(), "sane", 1);
    command_text(&server, &["SET", "re:dl:{insane}", "no set"]);
    command_text(
        &server,
        &["SET", "re:dl:{another}:mover", "x", "PX", "3000"],
    );
    command_text(&server, &["ZADD", "re:dl:{another}", "1", "x"]);
    command_text(&server, &["SET", "re:di:{another}", "no hash"]);

    let all = ["insane", "another", "sane"].map(|topic| streams.publisher(topic).unwrap());
    for publisher in &all {
        publisher.publish("k", "T", "B").unwrap();
    }

    for n in 1..=3 {
        let m = Record::new("T", "B");
        all[2].schedule(&m, DeliveryTime::After(ms(1000))).unwrap();
        wait_until("the message to be published", || {
            stream_len(&server, "sane", 0) == 1 + n
        });
    }

    wait_until("both errors to be logged", || {
        let log_lines = warned("event=delayed_");
        let of = |description| {
            log_lines
                .iter()
                .any(|l| l.contains("WRONGTYPE") && l.contains(description))
        };
        of("{insane}") && of("topic=another")
    });
}

#[test]
fn missing_acl_permission_is_reported_only_when_scheduling() {
    let server = server();
    let acl = "on >x ~re:topics ~re:s:* ~re:m:* ~re:p:* ~re:o:* ~re:e:* +@all";
    let mut setuser = vec!["ACL", "SETUSER", "poor"];
    setuser.extend(acl.split(' '));
    assert_eq!(command_text(&server, &setuser), "OK");

    let settings = settings(&server.url(), "denied-delays", 1)
        .username("poor")
        .password("x");
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("denied-delays").unwrap();
    publisher.publish("k", "T", "B").unwrap();
    wait_until("a poll to be denied", || {
        !logged(&["failed to poll delayed messages", "denied-delays"]).is_empty()
    });

    let polls = call_count(&server, "exists");
    std::thread::sleep(ms(2500));
    assert!(
        call_count(&server, "exists") <= polls + 1,
        "the scheduler backs off"
    );
    assert!(
        warned("denied-delays").is_empty(),
        "{:?}",
        warned("denied-delays")
    );

    let e = publisher
        .schedule(&Record::new("T", "B"), DeliveryTime::After(SHORT_DELAY))
        .unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::NoPermission),
        "{e}"
    );
    assert!(
        e.to_string().contains("~re:[dx][il]:{denied-delays}*")
            && e.to_string().contains("+zrevrangebyscore"),
        "{e}"
    );
}

#[test]
fn scheduler_logs_required_acl_permissions() {
    for (topic, denied) in [
        ("no-exists", "exists"),
        ("no-zrange", "zrange"),
        ("no-hget", "hget"),
        ("no-time", "time"),
    ] {
        let server = server();
        let deny = format!("-{denied}");
        command_text(
            &server,
            &["ACL", "SETUSER", "part", "on", ">x", "~*", "+@all"],
        );

        let settings = settings(&server.url(), topic, 1)
            .username("part")
            .password("x");
        let streams = Streams::open(settings).unwrap();
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", "B").unwrap();

        let m = Record::new("T", "B");
        publisher.schedule(&m, DeliveryTime::After(HOUR)).unwrap();
        command_text(&server, &["ACL", "SETUSER", "part", &deny]);
        wait_until("a warning", || {
            let log_lines = warned("event=delayed_");
            let grant = [
                &format!(" +{denied} "),
                " +pexpire ",
                " ~re:[dx][il]:{<topic>}*",
            ];
            log_lines
                .iter()
                .any(|l| l.contains(&format!("'{denied}'")) && grant.iter().all(|g| l.contains(g)))
        });

        if denied == "zrange" {
            let polls = call_count(&server, "exists");
            std::thread::sleep(ms(2500));
            assert!(
                call_count(&server, "exists") <= polls + 1,
                "the scheduler backs off"
            );
        }
    }
}

#[test]
fn item_that_cannot_be_removed_is_not_published() {
    let server = server();
    let streams = open(&server.url(), "no-zrem", 1);
    let publisher = streams.publisher("no-zrem").unwrap();
    let message = Record::new("T", "B");
    publisher
        .schedule(&message, DeliveryTime::After(HOUR))
        .unwrap();
    command_text(&server, &["ACL", "SETUSER", "default", "-zrem"]);

    let queue = "re:dl:{no-zrem}";
    let id = run_command(&server, &["ZRANGE", queue, "0", "0"]).items()[0].text();
    command_text(&server, &["ZADD", queue, "1", &id]);
    wait_until("the error", || {
        !logged(&["event=delayed_publish_failed topic=no-zrem)", "+zrem"]).is_empty()
    });

    // Otherwise each retry would publish it again.
    assert_eq!(stream_len(&server, "no-zrem", 0), 0);
}

#[test]
fn items_handled_before_a_general_error_are_reported() {
    let server = server();
    let streams = open(&server.url(), "partial", 1);
    let publisher = streams.publisher("partial").unwrap();
    let message = Record::new("T", "B");
    publisher
        .schedule(&message, DeliveryTime::After(HOUR))
        .unwrap();
    command_text(&server, &["ACL", "SETUSER", "default", "-xadd"]);

    let queue = "re:dl:{partial}";
    let id = server
        .command(&["ZRANGE", queue, "0", "0"])
        .unwrap()
        .items()[0]
        .text();
    command_text(&server, &["ZADD", queue, "1", "missing", "2", &id]);
    wait_until("the general error", || {
        !logged(&["event=delayed_publish_failed topic=partial)"]).is_empty()
    });
    assert_eq!(status(&streams, "partial").postponed, 1);
    assert_eq!(logged(&["topic=partial id=missing"]).len(), 1);
}
