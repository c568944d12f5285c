//! Retention limits belong to the topic, not to the process that publishes.

use std::time::Duration;

use streamlane::{
    __private::forward_at,
    admin::{
        Admin,
        topics::{AlterTopic, RetentionLimits},
    },
    config::{Delivery, StartFrom, TopicSettings, Trim, WhenFull},
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use crate::support::{retention::*, *};

fn unset() -> TopicSettings {
    TopicSettings::default().partitions(1)
}

fn exact(max_len: u64) -> TopicSettings {
    dropping().partitions(1).max_len(max_len).trim(Trim::Exact)
}

fn process(url: &str, topic: &str, settings: TopicSettings) -> Streams {
    let all = Settings::default()
        .url(url)
        .topic_refresh(Duration::from_millis(50));
    Streams::open(all.with_topic(topic, settings)).unwrap()
}

fn create(server: &PrivateServer, topic: &str, settings: TopicSettings) -> Admin {
    let admin = process(&server.url(), topic, unset()).admin();
    assert!(
        admin
            .create(topic, settings.when_full(WhenFull::DropOldest))
            .unwrap()
    );
    admin
}

/// Appends without trimming, like a service with a larger limit.
fn append(server: &PrivateServer, topic: &str, count: u32) {
    let script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'b', 'x', 't', 'T', 'k', '') end return 1";
    command_int(
        server,
        &[
            "EVAL",
            script,
            "1",
            &stream_key(topic, 0),
            &count.to_string(),
        ],
    );
}

fn recorded(admin: &Admin, topic: &str) -> RetentionLimits {
    admin.alter(topic).preview().unwrap().before
}

fn warnings(event: &str, topic: &str) -> usize {
    warned(&format!("event={event} topic={topic} ")).len()
}

#[test]
fn every_publishing_path_follows_the_record_at_start_and_while_running() {
    assert_every_path_trims_exactly(Trim::Exact);
}

#[test]
fn every_publishing_path_trims_exactly_with_external_payloads() {
    assert_every_path_trims_exactly(Trim::Approx);
}

fn assert_every_path_trims_exactly(trim: Trim) {
    let server = server();
    let topic = "limits-paths";
    let admin = create(&server, topic, exact(11_000).trim(trim));
    append(&server, topic, 11_000);
    let streams = process(&server.url(), topic, unset().claim_check_above(64 << 10));
    let publisher = streams.publisher(topic).unwrap();
    let buffered = streams.buffered(topic).unwrap();
    let outbox = streams.outbox(topic).unwrap();
    let store = streams.event_store(topic).unwrap();
    let forwarder = streams.forwarder(topic).unwrap();

    let dedicated = publisher.dedicated();
    let message = || Record::new("T", "x").key("k");
    let newest = || admin.describe(topic).unwrap().unwrap().partitions[0].last_generated;
    for limit in [11_000, 5, 8] {
        if limit < 11_000 {
            admin.alter(topic).max_len(limit).discard().apply().unwrap();
            wait_until("the new limit", || {
                publisher.publish("k", "T", "x").unwrap();
                stream_len(&server, topic, 0) == limit.cast_signed()
            });
        }

        let dedupe = limit.to_string();
        let source = ("source", newest());
        let paths: [(&str, &mut dyn FnMut() -> bool); 10] = [
            ("single", &mut || publisher.publish("k", "T", "x").is_ok()),
            ("batch", &mut || {
                publisher.send_batch(&[message()])[0].is_ok()
            }),
            ("dedicated", &mut || {
                dedicated.publish("k", "T", "x").is_ok()
            }),
            ("dedupe", &mut || {
                publisher
                    .send(&Record::new("T", "x").dedupe(&dedupe, HOUR))
                    .is_ok()
            }),
            ("claim check", &mut || {
                publisher.publish("k", "T", vec![0; 70_000]).is_ok()
            }),
            ("delayed", &mut || {
                publisher
                    .schedule(
                        &Record::new("T", "x"),
                        DeliveryTime::After(Duration::from_millis(1)),
                    )
                    .is_ok()
            }),
            ("buffered", &mut || buffered.enqueue(&message()).is_ok()),
            ("outbox", &mut || {
                outbox.transaction().send(&message()).commit().is_ok()
            }),
            ("event store", &mut || {
                store.append_always("a", &[Record::new("T", "x")]).is_ok()
            }),
            ("forwarder", &mut || {
                forward_at(&forwarder, source, &[message()]).is_ok()
            }),
        ];
        for (path, publish) in paths {
            let before = newest();
            assert!(publish(), "{path}");
            wait_until(path, || newest() > before);
            assert_eq!(stream_len(&server, topic, 0), limit.cast_signed(), "{path}");
        }
    }
}

#[test]
fn a_setting_that_differs_from_the_record_only_logs_its_command() {
    let server = server();
    let aged = |hours| exact(50).retention(HOUR * hours);
    let rejecting = || unset().when_full(WhenFull::Reject);
    let chosen = || unset().max_len(10_000);
    let patient = aged(1).clamp_release_threshold(0.9);

    // Columns: the topic, the service's settings, the options of the command, and whether health is Degraded.
    let rows = [
        (unset(), unset().max_len(100), "--max-len 100", false),
        (chosen(), unset().max_len(20_000), "--max-len 20000", false),
        (unset(), unset().max_backlog(5), "--max-backlog 5", false),
        (unset(), unset().trim(Trim::Exact), "--trim exact", false),
        (unset(), dropping(), "--when-full drop_oldest", false),
        (
            unset(),
            dropping().max_len(5000).retention(HOUR),
            "--max-len 5000 --when-full drop_oldest --retention 3600s",
            false,
        ),
        (exact(50), exact(5), "--max-len 5", false),
        (exact(50), exact(500), "--max-len 500", true),
        (exact(50), rejecting(), "--when-full reject", true),
        (exact(50), unset().trim(Trim::None), "--trim none", true),
        (aged(2), aged(1), "--retention 3600s", false),
        (aged(1), aged(2), "--retention 7200s", true),
        (aged(1), patient, "--clamp-release-threshold 0.9", true),
    ];
    for (i, (created, settings, options, is_degraded)) in rows.into_iter().enumerate() {
        let topic = &format!("limits-differ{i}");
        let admin = connect_admin(&server);
        admin.create(topic, created).unwrap();
        let expected = recorded(&admin, topic);

        // A topic that was used counts even if it is empty now.
        append(&server, topic, 1);
        command_int(&server, &["XTRIM", &stream_key(topic, 0), "MAXLEN", "0"]);

        let streams = process(&server.url(), topic, settings);
        publish(&streams, topic, 0..10);
        let consumer = streams.consumer(topic).name("c").start_from(StartFrom::Now);
        let _consumer = recording(consumer, &Seen::default()).start().unwrap();
        assert_eq!(recorded(&admin, topic), expected, "{options}");
        assert_eq!(stream_len(&server, topic, 0), 10, "{options}");

        let command = format!("topics alter {topic} {options} --dry-run");
        assert_eq!(warned(&command).len(), 1, "{command}");
        let is_reported = || format!("{:?}", streams.health()).contains(&command);
        assert_eq!(is_reported(), is_degraded, "{command}");

        let alter = admin.alter(topic).when_full(WhenFull::Reject);
        alter.apply().unwrap();
        wait_until("health to recover", || !is_reported());
    }
}

#[test]
fn settings_choose_the_open_limits_of_a_topic_that_was_never_used() {
    let server = server();
    let rejecting = unset().when_full(WhenFull::Reject);

    // Columns: the settings of the consumer that creates the topic; the resulting limits.
    for (first, when_full, max_len) in [
        (unset(), WhenFull::Reject, 5),
        (unset().max_len(10_000), WhenFull::Reject, 10_000),
        (rejecting, WhenFull::Reject, 5),
        (dropping().partitions(1), WhenFull::DropOldest, 5),
    ] {
        let topic = &unique_topic();
        let creator = process(&server.url(), topic, first);
        let consumer = recording(creator.consumer(topic).name("c"), &Seen::default());
        let _consumer = consumer.start().unwrap();

        for settings in [exact(5), exact(50)] {
            let streams = process(&server.url(), topic, settings);
            streams.publisher(topic).unwrap();
        }

        // The creator reads the record again, and must not restore its own.
        publish(&creator, topic, 0..1);
        let limits = recorded(&creator.admin(), topic);
        assert_eq!((limits.when_full, limits.max_len), (when_full, max_len));
    }
}

#[test]
fn settings_never_turn_reject_into_drop_oldest() {
    let server = server();
    let visits: [fn(&Streams, &str); 3] = [
        |streams, topic| drop(streams.publisher(topic).unwrap()),
        |streams, topic| drop(streams.buffered(topic).unwrap()),
        |streams, topic| {
            let consumer = streams.consumer(topic).name("other").handler(|_| Ok(()));
            drop(consumer.start().unwrap());
        },
    ];
    for visit in visits {
        let topic = &unique_topic();
        let service = process(&server.url(), topic, unset());
        let seen = Seen::default();
        let start = || recording(service.consumer(topic).name("c"), &seen).start();
        drop(start().unwrap());

        visit(&process(&server.url(), topic, exact(300)), topic);
        let when_full = recorded(&service.admin(), topic).when_full;
        assert_eq!(when_full, WhenFull::Reject);
        let command = format!("topics alter {topic} --when-full drop_oldest");
        assert_eq!(warned(&command).len(), 1);

        publish_batch(&service, topic, 0..2000);
        start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all().len(), 2000);
    }
}

#[test]
fn imported_settings_raise_the_record_and_never_lower_it() {
    let server = server();
    let topic = "limits-imported";
    let admin = create(&server, topic, exact(50));
    for (configured, expected) in [(5, 50), (500, 500)] {
        let settings = redis_events_settings(&server.url()).with_topic(topic, exact(configured));
        publish(&Streams::open(settings).unwrap(), topic, 0..1);
        assert_eq!(recorded(&admin, topic).max_len, expected);
    }
}

#[test]
fn a_running_process_restores_a_lost_record_but_does_not_undo_alter() {
    let server = server();
    let topic = "limits-lost";
    let meta = "re:m:{limits-lost}";
    let streams = process(&server.url(), topic, exact(90_000));
    let admin = streams.admin();
    publish(&streams, topic, 0..1);
    admin.alter(topic).max_len(80_000).apply().unwrap();
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", "x").unwrap();
    assert_eq!(recorded(&admin, topic).max_len, 80_000);

    for damage in [
        &["HSET", meta, "maxLen", "10000"][..],
        &["HSET", meta, "maxLen", "x"],
        &["DEL", meta],
    ] {
        server.command(damage).unwrap();
        wait_until("the record to be restored", || {
            recorded(&admin, topic).max_len >= 80_000
        });
    }
}

#[test]
fn a_stream_far_longer_than_the_record_is_not_cut() {
    let server = server();
    for (topic, settings, is_running) in [
        ("limits-long-start", unset(), false),
        ("limits-long-running", unset(), true),
        ("limits-long-ignored", exact(5), false),
        ("limits-long-larger", exact(5000), false),
    ] {
        let admin = create(&server, topic, exact(100));
        if !is_running {
            append(&server, topic, 1000);
        }

        // The publisher outlives its `Streams`, and must still follow the record.
        let publisher = process(&server.url(), topic, settings)
            .publisher(topic)
            .unwrap();
        if is_running {
            publisher.publish("k", "T", "x").unwrap();
            append(&server, topic, 999);
            wait_until("a warning", || warnings("trimming_suspended", topic) > 0);
        }

        publisher.publish("k", "T", "x").unwrap();
        assert_eq!(
            (
                stream_len(&server, topic, 0),
                warnings("trimming_suspended", topic)
            ),
            (1001, 1)
        );

        let e = admin
            .alter(topic)
            .retention(Some(HOUR))
            .apply()
            .unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Argument);
        assert_eq!(
            admin.alter(topic).max_len(100).discard().apply().unwrap(),
            901
        );
        wait_until("trimming to resume", || {
            publisher.publish("k", "T", "x").unwrap();
            stream_len(&server, topic, 0) == 100
        });
    }
}

#[test]
fn raising_the_limit_keeps_trimming_suspended() {
    let server = server();
    let topic = "limits-long-raised";
    create(&server, topic, exact(100));
    append(&server, topic, 1000);
    let publisher = process(&server.url(), topic, exact(5))
        .publisher(topic)
        .unwrap();
    publisher.publish("k", "T", "x").unwrap();

    // Writes the same fields as `alter`, without trimming.
    let meta = "re:m:{limits-long-raised}";
    command_int(
        &server,
        &["HSET", meta, "maxLen", "200", "retentionVersion", "1"],
    );
    wait_until("a refresh", || {
        warnings("retention_setting_ignored", topic) == 2
    });

    publisher.publish("k", "T", "x").unwrap();
    assert_eq!(stream_len(&server, topic, 0), 1002);
}

#[test]
fn settings_add_an_age_limit_only_to_an_empty_topic() {
    let server = server();
    for (topic, length, age) in [("limits-empty", 0, Some(HOUR)), ("limits-used", 1, None)] {
        let admin = create(&server, topic, exact(50));
        append(&server, topic, length);
        let streams = process(&server.url(), topic, exact(50).retention(HOUR));
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", "x").unwrap();
        assert_eq!(recorded(&admin, topic).retention, age);
        let advice = warned(&format!("topics alter {topic} --retention 3600s"));
        assert_eq!(advice.len(), length as usize);

        command_int(&server, &["DEL", &format!("re:m:{{{topic}}}")]);
        let restored = format!("event=topic_metadata_restored topic={topic} ");
        wait_until("the same limit to be restored", || {
            !logged(&[&restored]).is_empty() && recorded(&admin, topic).retention == age
        });
    }
}

#[test]
fn a_delayed_message_uses_the_limit_in_effect_on_delivery() {
    let server = server();
    let topic = "limits-delayed";
    let bucket = "re:dl:{limits-delayed}";
    let streams = process(&server.url(), topic, exact(5));
    let publisher = streams.publisher(topic).unwrap();
    publisher
        .schedule(&Record::new("T", "x"), DeliveryTime::After(HOUR))
        .unwrap();
    streams.admin().alter(topic).max_len(500).apply().unwrap();
    append(&server, topic, 100);

    let item = server
        .command(&["ZRANGE", bucket, "0", "0"])
        .unwrap()
        .items()[0]
        .text();
    command_int(&server, &["ZADD", bucket, "1", &item]);
    wait_until("delivery", || command_int(&server, &["ZCARD", bucket]) == 0);
    assert_eq!(stream_len(&server, topic, 0), 101);
}

#[test]
fn trimming_by_age_and_external_bodies_follow_the_record() {
    let server = server();
    let topic = "limits-age";
    let ten_years = HOUR * 24 * 3650;
    let admin = create(&server, topic, exact(1000).retention(ten_years));
    admin.share(topic).unwrap(); // The consumer has not registered.
    add_old_topic(&server, topic, 30);
    set_position(&server, topic, "c", 9);
    let impatient = exact(5).retention(HOUR).background_trim_interval(SECOND);
    let _impatient = open_trimmer(&server.url(), topic, impatient, "impatient");
    sleep_trim_intervals();
    assert_eq!(stream_len(&server, topic, 0), 30);

    let settings = unset()
        .max_len(5) // Ignored with a warning, which shows the limits that this process uses.
        .claim_check_above(64 << 10)
        .claim_check_ttl(HOUR)
        .background_trim_interval(Duration::from_secs(1));
    let streams = process(&server.url(), topic, settings);
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", vec![0; 70_000]).unwrap();
    let body = server.command(&["KEYS", "re:x:*"]).unwrap().items()[0].text();
    assert!(command_int(&server, &["TTL", &body]) > 3649 * 86_400);

    let alter = admin.alter(topic).retention(Some(HOUR));
    let counts = |alter: &AlterTopic| alter.preview().map(|p| (p.deleted, p.unprocessed)).unwrap();
    assert_eq!(
        counts(&alter.clone().clamp_release_threshold(0.0)),
        (30, 20)
    );
    assert_eq!(counts(&alter), (10, 0));

    alter.apply().unwrap();
    wait_until("processed messages to expire", || {
        stream_len(&server, topic, 0) == 22
    });

    admin.alter(topic).retention(None).apply().unwrap();
    // A trim in flight still has the old limit. It ends before its thread reads the new one.
    let event = format!("event=retention_setting_ignored topic={topic} ");
    wait_until("both processes to read the limits", || {
        logged(&[&event, "retention=none"]).len() >= 2
    });

    set_position(&server, topic, "c", 29);
    sleep_trim_intervals();
    assert_eq!(stream_len(&server, topic, 0), 22);
}

#[test]
fn alter_deletes_unprocessed_messages_only_when_forced() {
    let server = server();
    let topic = "limits-alter";
    let admin = create(&server, topic, unset().trim(Trim::None));
    add_old_topic(&server, topic, 30);
    server
        .command(&["XGROUP", "CREATE", &stream_key(topic, 0), "g", &old_id(9)])
        .unwrap();

    let alter = |n| admin.alter(topic).max_len(n);
    for (invalid, kind) in [
        (alter(19), ErrorKind::Argument),
        (alter(0), ErrorKind::Config),
        (alter(50).trim(Trim::None), ErrorKind::Config),
        (alter(50).retention(Some(Duration::ZERO)), ErrorKind::Config),
        (admin.alter("typo").max_len(5), ErrorKind::NotFound),
    ] {
        assert_eq!(invalid.apply().unwrap_err().kind(), kind, "{invalid:?}");
    }

    assert_eq!(
        (recorded(&admin, topic).trim, stream_len(&server, topic, 0)),
        (Trim::None, 30)
    );

    alter(20).apply().unwrap();
    alter(5).discard().apply().unwrap();
    assert_eq!(
        (recorded(&admin, topic).trim, stream_len(&server, topic, 0)),
        (Trim::Approx, 5)
    );
}

#[test]
fn denied_retention_write_warns_and_denied_length_check_fails() {
    let server = server();
    let aged = || exact(10).retention(HOUR);
    for (topic, denied, settings, is_published) in [
        ("limits-noscript", "-@scripting", aged(), true),
        ("limits-nohset", "-hset", aged(), true),
        ("limits-noxlen", "-xlen", unset(), false),
    ] {
        let admin = create(&server, topic, exact(10));
        run_command(
            &server,
            &["ACL", "SETUSER", topic, "on", ">x", "~*", "+@all", denied],
        );

        let all = Settings::default()
            .url(server.url())
            .username(topic)
            .password("x");
        let streams = Streams::open(all.with_topic(topic, settings)).unwrap();
        let result = streams
            .publisher(topic)
            .and_then(|p| p.publish("k", "T", "x"));
        assert_eq!(result.is_ok(), is_published, "{topic}: {result:?}");

        let mut reports = warned(&format!("event=retention_not_recorded topic={topic}"));
        reports.extend(result.err().map(|e| e.to_string()));
        assert!(
            reports.len() == 1 && reports[0].contains("ACL SETUSER"),
            "{reports:?}"
        );
        assert_eq!(recorded(&admin, topic).retention, None);
    }
}

#[test]
fn a_first_start_reports_trimmed_messages_in_every_delivery_mode() {
    let server = server();
    for delivery in [
        Delivery::Ordered,
        Delivery::WorkQueue,
        Delivery::LeasedQueue,
    ] {
        for left in [0, 5] {
            let topic = &format!("limits-first-{delivery:?}{left}");
            add_old_topic(&server, topic, 20);
            command_int(
                &server,
                &["XTRIM", &stream_key(topic, 0), "MAXLEN", &left.to_string()],
            );

            for is_first in [true, false] {
                let streams = process(&server.url(), topic, unset());
                let builder = streams.consumer(topic).name("c").delivery(delivery);
                recording(builder.start_from(StartFrom::Beginning), &Seen::default())
                    .start()
                    .unwrap()
                    .drain(WAIT_TIMEOUT)
                    .unwrap();

                let metrics = streams.metrics().to_prometheus();
                let line = metrics
                    .lines()
                    .find(|l| l.starts_with("streams_trimmed_before_start_total{"));
                let count = line.map(|l| l.rsplit(' ').next().unwrap().parse::<u32>().unwrap());
                assert_eq!(count, is_first.then_some(20 - left), "{topic}");
                assert_eq!(warnings("trimmed_before_start", topic), 1, "{topic}");
            }
        }
    }
}

#[test]
fn exact_max_len_is_enforced_by_xadd() {
    let server = server();
    let layout = dropping().partitions(1).max_len(50).trim(Trim::Exact);
    let settings = settings(&server.url(), "exact-maxlen", 1).with_topic("exact-maxlen", layout);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("exact-maxlen").unwrap();
    for n in 1..=200 {
        publisher.publish("k", "T", n.to_string()).unwrap();
        assert_eq!(stream_len(&server, "exact-maxlen", 0), n.min(50));
    }

    let calls = ["xadd", "xtrim", "xdel", "eval", "evalsha"].map(|c| call_count(&server, c));
    assert_eq!((calls[0], calls[1], calls[2]), (200, 0, 0));
    assert!(
        calls[3] + calls[4] < 10,
        "no script call per message: {calls:?}"
    );
}
