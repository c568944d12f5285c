//! Adding partitions to a live topic, and recovering lost topic metadata.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    config::{Commit, StartFrom, TopicSettings},
    consumer::ConsumerBuilder,
    message::Text,
    testing::PrivateServer,
    *,
};

use crate::support::*;

/// Partition, type, key and body of each processed message.
type Handled = Seen<(u32, String, String, String)>;

/// Connects without a configured partition count.
fn open_unconfigured(server: &PrivateServer, refresh: Duration) -> Streams {
    let settings = Settings::default().url(server.url());
    Streams::open(settings.topic_refresh(refresh)).unwrap()
}

fn create_topic(server: &PrivateServer, topic: &str, partitions: u32) {
    let streams = open(&server.url(), topic, partitions);
    streams
        .publisher(topic)
        .unwrap()
        .publish("k", "Made", "")
        .unwrap();
}

fn handling(builder: ConsumerBuilder, seen: &Handled) -> ConsumerBuilder {
    let seen = seen.clone();
    builder.handler(move |m| {
        let text = |t: Text<'_>| t.to_string();
        let body = String::from_utf8_lossy(m.body()).into_owned();
        seen.push((m.partition(), text(m.message_type()), text(m.key()), body));
        Ok(())
    })
}

fn stored_partition_count(server: &PrivateServer, topic: &str) -> String {
    let meta = format!("re:m:{{{topic}}}");
    server
        .command(&["HGET", &meta, "partitions"])
        .unwrap()
        .text()
}

#[test]
fn metadata_that_cannot_be_restored_does_not_hide_the_growth_of_another_topic() {
    let server = server();
    let seen = Handled::default();
    let streams = open_unconfigured(&server, SHORT);
    let start = |topic| handling(streams.consumer(topic).name("c"), &seen).start();
    let consumers = ["a", "b"].map(|topic| start(topic).unwrap());

    let mut admin = server.client().unwrap();
    for command in [
        "ACL SETUSER admin on nopass ~* +@all",
        "AUTH admin x",
        "ACL SETUSER default resetkeys %R~* ~re:[^m]* ~re:m:{b}",
        "DEL re:m:{a}",
    ] {
        admin
            .command(&command.split(' ').collect::<Vec<_>>())
            .unwrap();
    }

    run_command(&server, &["HSET", "re:m:{b}", "partitions", "4"]);
    wait_until("the new partitions", || {
        consumers[1].partitions().len() == 4
    });
}

#[test]
fn publishers_and_consumers_discover_new_partitions() {
    let server = server();
    create_topic(&server, "grows", 2);
    let streams = open_unconfigured(&server, SOON);
    let seen = Handled::default();
    let consumer = handling(streams.consumer("grows").name("c"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let mut apis = publish_apis(&streams, "grows");
    let kept = streams.publisher("grows").unwrap().dedicated();
    apis.push(("kept", Box::new(move |m| kept.publish(m.key, "T", m.body))));
    let mut sent = 0;

    let mut round = |n: u32| {
        for (api, send) in &apis {
            let key = format!("{api}-{n}");
            let body = n.to_string();
            let m = TestMessage {
                key: &key,
                body: &body,
                partition: None,
            };
            send(m).unwrap_or_else(|e| panic!("{api}: {e}"));
            sent += 1;
        }
    };

    (0..20).for_each(&mut round);
    grow_topic(&server, "grows", 6);
    wait_until("the consumer to discover the new partitions", || {
        consumer.partitions().len() == 6
    });
    wait_until_running(&consumer);

    (20..60).for_each(&mut round);
    let handled = seen.wait_for(sent + 1);
    assert_eq!(handled.len(), sent + 1, "nothing is handled twice");

    for (api, _) in &apis {
        let uses_new_partitions = |after: bool| {
            let ours = handled
                .iter()
                .filter(|(_, _, key, _)| key.starts_with(&format!("{api}-")));
            let mut late = ours.filter(|(.., n)| (n.parse::<u32>().unwrap() >= 20) == after);
            late.any(|(p, ..)| *p >= 2)
        };
        assert!(
            !uses_new_partitions(false) && uses_new_partitions(true),
            "{api} does not go to the new partitions"
        );
    }

    let partitions = consumer.partitions();
    assert!(partitions.iter().all(|p| p.connects == 1), "{partitions:?}");

    // A restart resumes from the committed positions.
    consumer.drain(WAIT_TIMEOUT).unwrap();
    let again = handling(streams.consumer("grows").name("c"), &seen)
        .start()
        .unwrap();
    again.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), sent + 1);

    // Explicit partitions are validated against the new count.
    let publisher = streams.publisher("grows").unwrap();
    publisher.send(&Record::new("T", "").partition(5)).unwrap();
    publisher
        .send(&Record::new("T", "").partition(6))
        .unwrap_err();
}

/// There is no ordering between a key's old and new partition.
#[test]
fn growth_keeps_key_order_within_each_partition() {
    let server = server();
    create_topic(&server, "order", 2);
    let streams = open_unconfigured(&server, SOON);
    let seen = Handled::default();
    let consumer = handling(streams.consumer("order").name("c"), &seen)
        .start()
        .unwrap();
    let done = AtomicBool::new(false);
    let sent = thread::scope(|s| {
        let stop_guard = StopOnDrop(&done);
        let publishing = s.spawn(|| {
            let publisher = streams.publisher("order").unwrap();
            let mut n = 0;
            while !done.load(Relaxed) {
                publisher
                    .publish(format!("key-{}", n % 40), "T", n.to_string())
                    .unwrap();
                n += 1;
            }
            n
        });

        for partitions in [3, 7] {
            grow_topic(&server, "order", partitions);
            let there = || seen.all().iter().any(|(p, ..)| *p == partitions - 1);
            wait_until("messages in the last partition", there);
        }

        drop(stop_guard);
        publishing.join().unwrap()
    });
    let handled = seen.wait_for(sent + 1);
    assert_eq!(handled.len(), sent + 1);

    let mut last = BTreeMap::new();
    let mut spans = BTreeMap::<_, Vec<(u32, u32)>>::new();
    for (p, _, key, n) in handled.into_iter().filter(|(_, t, ..)| t == "T") {
        let n: u32 = n.parse().unwrap();
        let before = last.insert((key.clone(), p), n);
        assert!(
            before.is_none_or(|before| before < n),
            "{key}: {n} after {before:?} in {p}"
        );
        spans.entry(key).or_default().push((n, p));
    }

    for (key, mut span) in spans {
        span.sort_unstable();
        span.dedup_by_key(|(_, p)| *p);
        assert!(span.len() <= 3, "{key} moved more than twice: {span:?}");
    }
    drop(consumer);
}

#[test]
fn new_partition_is_read_from_start_regardless_of_start_from() {
    let server = server();
    create_topic(&server, "early", 1);
    let seen = Handled::default();
    let streams = open_unconfigured(&server, Duration::from_millis(500));

    let start = |name: &str| {
        let consumer = streams.consumer("early").name(name);
        let consumer = consumer.start_from(StartFrom::Now);
        handling(consumer, &seen).start().unwrap()
    };
    let runs = start("runs");
    let stopped = start("stopped");
    let _ = stopped.stop();

    let unstored = streams
        .consumer("early")
        .name("unstored")
        .commit(Commit::Never);
    let unstored = handling(unstored.start_from(StartFrom::Now), &seen)
        .start()
        .unwrap();
    grow_topic(&server, "early", 3);
    let other = open(&server.url(), "early", 3);
    publish_to(&other, "early", 2, &["a", "b"]);
    seen.wait_for(4);
    assert_eq!(
        stored_position(&server, "early", "runs", 1),
        Some(StreamId::MIN),
        "the initial position is committed immediately"
    );
    assert_eq!(stored_position(&server, "early", "stopped", 1), None);

    let stopped = start("stopped");
    let handled = seen.wait_for(6);
    assert_eq!(
        handled
            .iter()
            .filter(|(p, .., body)| *p == 2 && body == "b")
            .count(),
        3
    );
    drop((runs, stopped, unstored));

    // Later restarts resume from the committed position.
    publish_to(&other, "early", 1, &["c"]);
    let back = start("runs");
    back.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), 7);
}

#[test]
fn discovered_growth_is_shared_within_process() {
    let server = server();
    create_topic(&server, "grow-log", 2);
    let streams = open_unconfigured(&server, NEVER);
    let consumer = handling(streams.consumer("grow-log").name("c"), &Handled::default());
    let consumer = consumer.start().unwrap();
    let old = streams.publisher("grow-log").unwrap();
    old.publish("k", "T", "").unwrap();
    grow_topic(&server, "grow-log", 4);
    old.send(&Record::new("T", "").partition(3)).unwrap_err();
    assert_eq!(consumer.partitions().len(), 2);

    streams
        .publisher("grow-log")
        .unwrap()
        .publish("k", "T", "")
        .unwrap();
    old.send(&Record::new("T", "").partition(3)).unwrap();
    wait_until("the consumer to discover the new partitions", || {
        consumer.partitions().len() == 4
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn concurrent_growth_keeps_largest_count() {
    let server = server();
    let admin = admin_with_topic(&server, "race", 1);
    for n in [2, 5, 9] {
        let grow = |partitions| {
            // Fails if the topic has already grown further.
            let _ = admin.grow("race", partitions).apply();
        };
        thread::scope(|s| {
            for partitions in n..=n + 2 {
                s.spawn(move || grow(partitions));
            }
        });
        assert_eq!(stored_partition_count(&server, "race"), (n + 2).to_string());
    }
}

#[test]
fn corrupt_metadata_of_live_topic_is_restored_and_logged() {
    let server = server();
    create_topic(&server, "damaged", 3);
    let streams = open_unconfigured(&server, SOON);
    let publisher = streams.publisher("damaged").unwrap();
    publisher.publish("k", "T", "").unwrap();

    let meta = "re:m:{damaged}";
    let damages: [(&[&str], &str); 3] = [
        (&["DEL", meta], "was missing"),
        (&["HSET", meta, "partitions", "2"], "only 2 partitions"),
        (&["HSET", meta, "partitions", "many"], "was missing"),
    ];
    for (i, (damage, expected_text)) in damages.iter().enumerate() {
        let log_count = || {
            logged(&[
                "ERROR",
                "event=topic_metadata_restored",
                "topic=damaged in_use=3",
                expected_text,
            ])
            .len()
        };
        let before = log_count();
        server.command(damage).unwrap();

        wait_until("the metadata to be restored", || {
            stored_partition_count(&server, "damaged") == "3"
        });
        wait_until("an error log", || log_count() > before);
        let all = server.command(&["HGETALL", meta]).unwrap().items().len();
        assert_eq!(all, 16, "damage {i}");
        publisher.send(&Record::new("T", "").partition(2)).unwrap();
    }

    assert_eq!(
        server
            .command(&["EXISTS", "re:s:{damaged}:3"])
            .unwrap()
            .int(),
        Some(0)
    );
}

#[test]
fn lost_metadata_is_rebuilt_from_remaining_keys() {
    let server = server();
    let lose = |topic: &str, partitions: u32| {
        create_topic(&server, topic, partitions);
        let consumer = open_unconfigured(&server, NEVER).consumer(topic).name("c");
        let consumer = handling(consumer, &Handled::default()).start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        server
            .command(&["DEL", &format!("re:m:{{{topic}}}")])
            .unwrap();
    };

    let error_count = |topic: &str| {
        logged(&[
            "ERROR",
            &format!("from the existing partitions (event=topic_metadata_restored topic={topic} "),
        ])
        .len()
    };

    lose("streams", 70); // More partitions than one probe covers.
    let publisher = open_unconfigured(&server, NEVER)
        .publisher("streams")
        .unwrap();
    publisher.publish("k", "T", "").unwrap();
    assert_eq!(
        (
            stored_partition_count(&server, "streams"),
            error_count("streams")
        ),
        ("70".into(), 1)
    );

    // If the last streams are also gone, the positions reveal the count.
    lose("positions", 5);
    for p in 3..5 {
        server
            .command(&["DEL", &format!("re:s:{{positions}}:{p}")])
            .unwrap();
    }

    let consumer = open_unconfigured(&server, NEVER)
        .consumer("positions")
        .name("c");
    let consumer = handling(consumer, &Handled::default()).start().unwrap();
    assert_eq!(
        (consumer.partitions().len(), error_count("positions")),
        (5, 1)
    );

    // So does a lease.
    lose("claims", 2);
    server
        .command(&["HSET", "re:o:{claims}:c", "3", "other", "i:x", "y"])
        .unwrap();
    let consumer = open_unconfigured(&server, NEVER)
        .consumer("claims")
        .name("c");
    let consumer = handling(consumer, &Handled::default()).start().unwrap();
    let known = consumer.ownership().owners.len();
    assert_eq!((known, error_count("claims")), (4, 1));

    // A configured count applies only if it is higher.
    lose("configured", 3);
    create_topic(&server, "configured", 2);
    assert_eq!(stored_partition_count(&server, "configured"), "3");

    server.command(&["DEL", "re:m:{configured}"]).unwrap();
    create_topic(&server, "configured", 4);
    assert_eq!(
        (
            stored_partition_count(&server, "configured"),
            error_count("configured")
        ),
        ("4".into(), 2)
    );

    // A new topic logs no error.
    create_topic(&server, "fresh", 2);
    assert_eq!(error_count("fresh"), 0);
}

#[test]
fn failing_metadata_refresh_warns_once_and_recovers() {
    let server = server();
    create_topic(&server, "no-meta", 2);
    let streams = open_unconfigured(&server, Duration::from_millis(10));
    let seen = Handled::default();
    let consumer = handling(streams.consumer("no-meta").name("c"), &seen)
        .start()
        .unwrap();
    let publisher = streams.publisher("no-meta").unwrap();
    publisher.publish("k", "T", "0").unwrap();

    let meta = "re:m:{no-meta}";
    server.command(&["RENAME", meta, "aside"]).unwrap();
    server.command(&["SET", meta, "no hash"]).unwrap();
    let log_count = || logged(&["WARN", "event=background_task_failed", meta]).len();
    wait_until("a warning", || log_count() > 0);

    for n in 1..50 {
        publisher.publish("k", "T", n.to_string()).unwrap();
        thread::sleep(Duration::from_millis(4));
    }
    seen.wait_for(51);
    assert_eq!(log_count(), 1);

    server.command(&["DEL", meta]).unwrap();
    server.command(&["RENAME", "aside", meta]).unwrap();
    grow_topic(&server, "no-meta", 4);
    wait_until("growth to be noticed again", || {
        consumer.partitions().len() == 4
    });
}

#[test]
fn growth_is_detected_after_server_restart() {
    let server = server();
    create_topic(&server, "away", 2);
    let streams = open_unconfigured(&server, SOON);
    let consumer = handling(streams.consumer("away").name("c"), &Handled::default());
    let consumer = consumer.start().unwrap();
    server.command(&["SAVE"]).unwrap();

    for partitions in [3, 4] {
        server.restart().unwrap();
        grow_topic(&server, "away", partitions);
        server.command(&["SAVE"]).unwrap();
        wait_until("growth to be noticed", || {
            consumer.partitions().len() == partitions as usize
        });
    }
    wait_until_running(&consumer);

    let begun = std::time::Instant::now();
    drop((consumer, streams));
    assert!(
        begun.elapsed() < WAIT_TIMEOUT / 2,
        "the refresh thread should stop promptly"
    );
    assert!(connections(&server, "streams-topics").is_empty());
}

#[test]
fn partition_count_survives_lost_metadata() {
    let server = server();
    let streams = open(&server.url(), "lost-metadata", 3);
    publish_to(&streams, "lost-metadata", 0, &["0"]);
    publish_to(&streams, "lost-metadata", 2, &["2"]);
    run_command(&server, &["DEL", "re:m:{lost-metadata}"]);

    // This client has no configured partition count.
    let settings = Settings::default().url(server.url());
    let follower = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let _consumer = recording(worker(&follower, "lost-metadata"), &seen)
        .start()
        .unwrap();
    let mut all = seen.wait_for(2);
    all.sort();
    assert_eq!(all, ["0", "2"]);
    assert_eq!(
        run_command(&server, &["HGET", "re:m:{lost-metadata}", "partitions"]).text(),
        "3"
    );
}

#[test]
fn concurrent_creators_agree_on_one_partition_count() {
    let server = server();
    let url = &server.url();
    let counts = thread::scope(|s| {
        let create = |partitions| {
            s.spawn(move || {
                let streams = open(url, "create-race", partitions);
                publish(&streams, "create-race", 0..1);
                publish_stats(&streams).stored.len()
            })
        };
        let creators = [2, 3, 4, 5, 6, 7, 8, 9].map(create);
        creators.map(|creator| creator.join().unwrap())
    });

    let recorded: usize = stored_partition_count(&server, "create-race")
        .parse()
        .unwrap();
    assert_eq!(counts, [recorded; 8]);
}

#[test]
fn topic_under_other_keys_is_refused_instead_of_created_again() {
    let server = server();
    let spread = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default().with_topic("same-streams", spread);
    let streams = Streams::open(settings.url(server.url())).unwrap();

    // RedisEvents without hash tags, and a spread topic that has lost its metadata.
    run_command(&server, &["HSET", "re:m:untagged", "partitions", "1"]);
    run_command(&server, &["HSET", "re:m:same-streams", "partitions", "1"]);
    for (topic, cause) in [
        ("untagged", "hash tags turned off"),
        ("same-streams", "hash tags turned off"),
        ("spread", "co_locate_partitions"),
    ] {
        run_command(
            &server,
            &["XADD", &format!("re:s:{topic}:0"), "*", "b", "x"],
        );

        let start = |b: ConsumerBuilder| {
            b.handler_factory(|_| |_: &Message<'_>| Ok(()))
                .start()
                .map(drop)
        };
        let publish = || streams.publisher(topic)?.publish("k", "T", "B").map(drop);
        for result in [
            start(streams.consumer(topic).name("c")),
            start(streams.reader(topic)),
            publish(),
        ] {
            let e = result.unwrap_err();
            assert!(e.to_string().contains(cause), "{e}");
        }

        assert_eq!(
            command_int(&server, &["EXISTS", &format!("re:m:{{{topic}}}")]),
            0
        );
    }
}

fn ignored_setting_warnings(topic: &str) -> usize {
    let event = format!("event=partitions_setting_ignored topic={topic} ");
    logged(&["WARN", &event]).len()
}

#[test]
fn recorded_count_wins_in_every_publishing_api() {
    let server = server();
    for configured in [2, 4, 8] {
        let topic = &*unique_topic();
        admin_with_topic(&server, topic, 4);
        let streams = open(&server.url(), topic, configured);
        let to = |partition| TestMessage {
            partition: Some(partition),
            ..TestMessage::default()
        };

        for (api, send) in publish_apis(&streams, topic) {
            send(to(3)).unwrap_or_else(|e| panic!("{api}: {e}"));
            assert_eq!(
                send(to(4)).unwrap_err().kind(),
                ErrorKind::Argument,
                "{api}"
            );
        }

        let publisher = streams.publisher(topic).unwrap();
        let schedule =
            |p| publisher.schedule(&to(p).outgoing(), publisher::DeliveryTime::After(DAY));
        assert!(publisher.cancel(&schedule(3).unwrap()).unwrap());
        assert_eq!(schedule(4).unwrap_err().kind(), ErrorKind::Argument);

        let queued = streams.buffered(topic).unwrap().enqueue(&to(4).outgoing());
        let e = assert_publish_fails(queued, ErrorKind::Argument, Outcome::NotApplied);
        assert!(e.to_string().contains("out of range"), "{e}");

        let reader = handling(streams.reader(topic), &Handled::default());
        assert_eq!(reader.start().unwrap().partitions().len(), 4);
        assert_eq!(stored_partition_count(&server, topic), "4");
        assert_eq!(
            ignored_setting_warnings(topic),
            usize::from(configured != 4)
        );
    }
}

#[test]
fn recorded_count_wins_for_a_message_that_is_buffered_during_an_outage() {
    let server = server();
    admin_with_topic(&server, "t", 4);
    let streams = open(&server.url(), "t", 2);
    run_command(&server, &["SAVE"]);
    server.kill();

    let buffered = streams.buffered("t").unwrap();
    buffered
        .enqueue(&Record::new("T", "").partition(3))
        .unwrap();
    server.restart().unwrap();
    wait_until("the message", || {
        command_int(&server, &["XLEN", &stream_key("t", 3)]) == 1
    });
}

#[test]
fn recorded_count_wins_in_a_running_process_even_with_imported_settings() {
    let server = server();
    let url = server.url();
    for settings in [Settings::default().url(&url), redis_events_settings(&url)] {
        let topic = &*unique_topic();
        let settings = settings.with_topic(topic, TopicSettings::default().partitions(2));
        let streams = Streams::open(settings.topic_refresh(SHORT)).unwrap();
        let _publisher = streams.publisher(topic).unwrap();

        grow_topic(&server, topic, 4);
        publish_to(&streams, topic, 3, &["new"]);
        let seen = Handled::default();
        let _consumer = handling(streams.consumer(topic).name("c"), &seen)
            .start()
            .unwrap();
        seen.wait_for(1);
        wait_until("one warning", || ignored_setting_warnings(topic) == 1);
    }
}

#[test]
fn recorded_count_wins_when_a_lost_topic_is_recreated() {
    let server = server();
    for configured in [2, 8] {
        for loss in [&["FLUSHALL"][..], &["DEL", "re:m:{t}"]] {
            admin_with_topic(&server, "t", 4);
            let streams = open(&server.url(), "t", configured);
            streams.publisher("t").unwrap();

            run_command(&server, loss);
            streams.publisher("t").unwrap();
            assert_eq!(stored_partition_count(&server, "t"), "4");
        }
    }
}

fn growth_needs_force_while_an_ordered_consumer_has_a_backlog(mode: Mode) {
    let case = case::Case::new(mode, 2);
    let admin = case.streams.admin();
    let grow = |partitions| admin.grow(&case.topic, partitions);
    let _instance = case.start(|b| b);
    assert_eq!(grow(3).apply().unwrap(), 2);
    assert_eq!(
        grow(65_537).apply().unwrap_err().kind(),
        ErrorKind::Argument
    );

    case.publish(1, &["hold"]);
    case.gate.wait_for(0);
    assert_eq!(grow(3).apply().unwrap(), 3, "no key moves");
    if mode.delivery == config::Delivery::WorkQueue {
        assert_eq!(grow(6).apply().unwrap(), 3);
        return;
    }

    assert_eq!(grow(6).preview().unwrap().reordered, ["c"]);
    assert_eq!(grow(6).apply().unwrap_err().kind(), ErrorKind::Argument);
    assert_eq!(grow(6).force().apply().unwrap(), 3);
}
in_modes!(growth_needs_force_while_an_ordered_consumer_has_a_backlog: ordered, transactional, packed, work_queue, leased_queue);
