//! Age-based retention, and protection of unread messages.

use std::{thread, time::Duration};

use streamlane::{
    admin::trim::TrimTo,
    config::{AckDelete, Delivery, TopicSettings, Trim, WhenFull},
    metrics::TrimReason,
    testing::PrivateServer,
    *,
};

use crate::support::{retention::*, *};

/// Waits for the counter, which is updated only after the trim's reply arrives.
#[track_caller]
fn assert_trimmed(streams: &Streams, reason: TrimReason, n: u64) {
    wait_for_trim("the trim counter", || trimmed(streams, reason) >= n);
    assert_eq!(trimmed(streams, reason), n);
}

fn trimmed(streams: &Streams, reason: TrimReason) -> u64 {
    streams
        .trim_stats()
        .iter()
        .map(|t| t.messages(reason))
        .sum()
}

#[test]
fn old_entries_are_trimmed_up_to_slowest_consumer() {
    let server = server();
    add_expired_topic(&server, "slowest", 200);

    // Neither consumer is registered.
    set_position(&server, "slowest", "slow", 50);
    set_position(&server, "slowest", "fast", 120);
    let (streams, _publisher) =
        open_trimmer(&server.url(), "slowest", retention_settings(HOUR), "p");
    wait_for_trim("the processed entries to be trimmed", || {
        stream_len(&server, "slowest", 0) == 150
    });

    let first = server
        .command(&["XRANGE", &stream_key("slowest", 0), "-", "+", "COUNT", "1"])
        .unwrap()
        .items()[0]
        .items()[0]
        .text();
    assert_eq!(first, old_id(50), "the entry at the position is kept");
    wait_until("the warning", || {
        warned("event=retention_blocked topic=slowest ")
            .iter()
            .any(|l| l.contains("consumer=slow "))
    });

    server.command(&["DEL", "re:p:{slowest}:slow"]).unwrap();
    wait_for_trim("trimming up to the next consumer", || {
        stream_len(&server, "slowest", 0) == 80
    });

    server.command(&["DEL", "re:p:{slowest}:fast"]).unwrap();
    wait_for_trim("all entries to be trimmed", || {
        stream_len(&server, "slowest", 0) == 0
    });
    assert_trimmed(&streams, TrimReason::MinId, 120);
    assert_trimmed(&streams, TrimReason::Age, 80);
    assert!(
        streams
            .trim_stats()
            .iter()
            .all(|t| t.unread == 0 && t.released.is_empty())
    );
    assert_eq!(logged(&["ERROR", "topic=slowest"]), [""; 0]);
}

#[test]
fn publisher_that_also_consumes_trims_the_partitions_that_it_does_not_own() {
    for (when_full, is_transactional) in [
        (WhenFull::Reject, false),
        (WhenFull::DropOldest, false),
        (WhenFull::Reject, true),
    ] {
        let server = server();
        let topic = &*unique_topic();
        let limits = retention_settings(HOUR).partitions(2).when_full(when_full);
        let settings = Settings::default().url(server.url());
        let settings = settings.with_topic(topic, limits).topic_refresh(SECOND);
        let streams = Streams::open(settings).unwrap();
        let builder = streams.consumer(topic).name("c");
        let builder = builder.partition_filter(|p| p == 1).handler(|_| Ok(()));
        let _consumer = builder.start().unwrap();

        let output = topic.to_owned();
        let forward = streams.consumer("input").name("c");
        let forward = forward.transactional_handler(move |_, tx| {
            Ok(tx.send(&output, &Record::new("T", "").partition(1))?)
        });
        let _forwarder = forward.start().unwrap();
        if is_transactional {
            publish_to(&streams, "input", 0, &[""]);
        } else {
            publish_to(&streams, topic, 1, &[""]);
        }
        wait_until("the message", || stream_len(&server, topic, 1) == 1);
        sleep_trim_intervals();

        set_position(&server, topic, "c", 9);
        add_old_entries(&server, topic, 0..10);
        wait_for_trim("the trim", || stream_len(&server, topic, 0) <= 1);
    }
}

#[test]
fn recent_and_unacknowledged_entries_are_kept() {
    let server = server();
    for topic in ["young", "group"] {
        add_expired_topic(&server, topic, 10);
    }

    let group = stream_key("group", 0);
    for n in 0..2 {
        // Groups created by another client.
        let at = if n == 0 { "0" } else { "$" };
        let name = format!("g{n}");
        server
            .command(&["XGROUP", "CREATE", &group, &name, at])
            .unwrap();
    }

    let read = [
        "XREADGROUP",
        "GROUP",
        "g0",
        "m",
        "COUNT",
        "8",
        "STREAMS",
        &group,
        ">",
    ];
    server.command(&read).unwrap();
    for n in [0, 1, 2, 5] {
        server.command(&["XACK", &group, "g0", &old_id(n)]).unwrap();
    }

    let (_streams, publisher) = open_trimmer(&server.url(), "young", retention_settings(HOUR), "p");
    let (_others, _publisher) = open_trimmer(&server.url(), "group", retention_settings(HOUR), "q");
    for n in 0..5 {
        publisher.publish("k", "T", n.to_string()).unwrap();
    }
    wait_for_trim("the old entries to be trimmed", || {
        stream_len(&server, "young", 0) == 5
    });
    wait_for_trim("the processed entries to be trimmed", || {
        stream_len(&server, "group", 0) == 7
    });

    sleep_trim_intervals();
    assert_eq!(
        (
            stream_len(&server, "young", 0),
            stream_len(&server, "group", 0)
        ),
        (5, 7)
    );
    assert!(
        !warned("event=retention_blocked topic=group ").is_empty(),
        "group g0 should block trimming"
    );

    for n in [3, 4, 6, 7] {
        server.command(&["XACK", &group, "g0", &old_id(n)]).unwrap();
    }
    wait_for_trim("the newly acknowledged entries to be trimmed", || {
        stream_len(&server, "group", 0) == 3
    });
    assert_eq!(warned("topic=young "), [""; 0]);
}

#[test]
fn caught_up_and_stateless_consumers_do_not_block_trim() {
    let server = server();
    add_expired_topic(&server, "idle", 30);
    set_position(&server, "idle", "done", 29);
    let register = "re:c:{idle}";
    server
        .command(&["HSET", register, "forgetful", "nothing"])
        .unwrap();

    // The stream exceeds the release threshold, so a blocking consumer would show up in `released`.
    let settings = retention_settings(HOUR).max_len(10);
    let (streams, _publisher) = open_trimmer(&server.url(), "idle", settings, "p");
    wait_for_trim("all entries to be trimmed", || {
        stream_len(&server, "idle", 0) == 0
    });
    assert_trimmed(&streams, TrimReason::Age, 30);
    assert_eq!(streams.trim_stats()[0].released.len(), 0);
    assert_eq!(warned("topic=idle "), [""; 0]);

    add_old_entries(&server, "idle", 30..31);
    sleep_trim_intervals();
    assert_eq!(
        stream_len(&server, "idle", 0),
        1,
        "the unread entry is kept"
    );
}

#[test]
fn registered_consumer_without_position_blocks_trim() {
    let server = server();
    add_expired_topic(&server, "fresh", 30);
    server
        .command(&["HSET", "re:c:{fresh}", "new", "positions"])
        .unwrap();

    let (_streams, _publisher) =
        open_trimmer(&server.url(), "fresh", retention_settings(HOUR), "p");
    wait_until("the warning", || {
        warned("event=retention_blocked topic=fresh ")
            .iter()
            .any(|l| l.contains("consumer=new"))
    });
    assert_eq!(stream_len(&server, "fresh", 0), 30);

    server.command(&["HDEL", "re:c:{fresh}", "new"]).unwrap();
    wait_for_trim("all entries to be trimmed", || {
        stream_len(&server, "fresh", 0) == 0
    });
}

#[test]
fn dead_consumer_stops_blocking_trim_at_threshold() {
    let server = server();
    let settings = retention_settings(SECOND)
        .when_full(config::WhenFull::DropOldest)
        .max_len(100)
        .clamp_release_threshold(0.5);
    let (streams, _publisher) = open_trimmer(&server.url(), "dead", settings, "p");

    let send = |n: u32| {
        // The entries share one timestamp, so that they reach the age limit together.
        let script = "local now = redis.call('TIME')
            local id = string.format('%d-*', now[1] * 1000 + math.floor(now[2] / 1000))
            for _ = 1, ARGV[1] do redis.call('XADD', KEYS[1], 'MAXLEN', 100, id, 'b', '0', 't', 'T') end";
        server
            .command(&["EVAL", script, "1", "re:s:{dead}:0", &n.to_string()])
            .unwrap();
    };
    send(1);

    let seen = Seen::default();
    let consumer = recording(streams.consumer("dead").name("dead-b"), &seen);
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["0"]);

    send(49);
    wait_until("the warning", || {
        let words = warned("event=retention_blocked topic=dead ").into_iter();
        words.filter(|l| l.contains("consumer=dead-b")).count() == 1
    });
    assert!(
        stream_len(&server, "dead", 0) >= 49,
        "unread entries are kept"
    );
    let errors = || logged(&["ERROR", "event=retention_forced topic=dead ", "dead-b"]);
    assert_eq!(errors().len(), 0, "the backlog is below the threshold");

    // Ten times max_len.
    send(1000);
    wait_for_trim("the unread entries to be trimmed", || {
        errors().len() == 1 && stream_len(&server, "dead", 0) == 0
    });

    let stats = || {
        streams
            .trim_stats()
            .into_iter()
            .find(|t| t.topic == "dead")
            .unwrap()
    };
    wait_for_trim("the unread entries to be counted", || {
        let gone = stats().messages(TrimReason::Age) + stats().messages(TrimReason::MaxLen);
        // Only the first entry was read, and XADD may already have trimmed it.
        stats().unread >= 100 && (0..=1).contains(&(gone - stats().unread))
    });
    assert_eq!(stats().released.get("dead-b"), Some(&1));
    assert!(errors()[0].contains("consumer=dead-b count="));

    // New entries are protected until the threshold is reached again.
    send(20);
    sleep_trim_intervals();
    assert_eq!((stream_len(&server, "dead", 0), errors().len()), (20, 1));

    send(80);
    wait_for_trim("the second loss to be logged", || {
        stats().released.get("dead-b") == Some(&2) && errors().len() == 2
    });
    wait_for_trim("all entries to be trimmed", || {
        stream_len(&server, "dead", 0) == 0
    });
}

#[test]
fn forced_trim_keeps_recent_entries_that_fit() {
    let server = server();
    add_expired_topic(&server, "room", 40);
    set_position(&server, "room", "slow", 9);
    let settings = retention_settings(HOUR).max_len(100);
    let (streams, publisher) = open_trimmer(&server.url(), "room", settings, "p");
    wait_for_trim("the processed entries to be trimmed", || {
        stream_len(&server, "room", 0) == 31
    });

    for n in 0..55 {
        publisher.publish("k", "T", n.to_string()).unwrap();
    }

    // Length 86 exceeds the threshold of 80. The target is 66, and 55 entries are recent.
    wait_for_trim("the old entries to be trimmed", || {
        stream_len(&server, "room", 0) == 55
    });
    assert_trimmed(&streams, TrimReason::Age, 30);
    wait_for_trim("the unread counter", || streams.trim_stats()[0].unread > 0);
    let done = &streams.trim_stats()[0];
    assert_eq!((done.unread, done.messages(TrimReason::MinId)), (30, 10));
    assert_eq!(done.messages(TrimReason::MaxLen), 0);
}

#[test]
fn recorded_age_limit_is_enforced_without_a_setting() {
    let server = server();
    add_old_topic(&server, "recorded", 10);
    let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
    let streams = Streams::open(settings).unwrap();
    let consumer = recording(streams.consumer("recorded").name("c"), &Seen::default());
    let _consumer = consumer.start().unwrap();
    let alter = streams
        .admin()
        .alter("recorded")
        .max_len(1000)
        .retention(Some(SECOND));
    alter.discard().apply().unwrap();
    wait_for_trim("the trim", || stream_len(&server, "recorded", 0) == 0);
}

#[test]
fn dead_letters_expire_without_new_writes() {
    let server = server();
    let streams = open(&server.url(), "letters", 1);
    publish(&streams, "letters", 0..3);
    let consumer = streams
        .consumer("letters")
        .name("c")
        .dead_letters_max_len(1000)
        .dead_letters_max_age(2 * SECOND)
        .handler_factory(|_| {
            |_: &Message<'_>| -> HandlerResult { Err(std::io::Error::other("no")).or_dead_letter() }
        })
        .start()
        .unwrap();

    let key = "re:d:{letters}:c";
    wait_for_trim("the dead letters", || {
        command_int(&server, &["EXISTS", key]) == 1
    });
    wait_for_trim("the dead letters to be trimmed", || {
        command_int(&server, &["XLEN", key]) == 0
    });
    assert_eq!(consumer.partitions()[0].dead_lettered, 3);
}

#[test]
fn consumer_that_is_registered_between_slow_scans_keeps_its_entries() {
    let server = server();
    // Scans of this many keys are several trim intervals apart.
    server.command(&["DEBUG", "POPULATE", "12000"]).unwrap();
    add_expired_topic(&server, "late", 1);
    let (streams, _publisher) = open_trimmer(&server.url(), "late", retention_settings(HOUR), "p");

    // The stream is empty before the last `XTRIM` of the first sweep, which would delete the backdated entries below.
    assert_trimmed(&streams, TrimReason::Age, 1);

    set_position(&server, "late", "foreign", 4);
    run_command(&server, &["HSET", "re:c:{late}", "foreign", "positions"]);

    add_old_entries(&server, "late", 1..11);
    wait_for_trim("another sweep", || stream_len(&server, "late", 0) <= 7);
    assert_eq!(stream_len(&server, "late", 0), 7);
}

#[test]
fn approximate_trim_exceeds_max_len_by_at_most_one_node() {
    for (nodes, more) in [("4096", 100), ("0", 100)] {
        let server = PrivateServer::builder()
            .config(format!("stream-node-max-bytes {nodes}"))
            .start()
            .unwrap();
        for (size, max) in [(10, 10), (10, 300), (20_000, 10), (20_000, 150)] {
            for trim in [Trim::Approx, Trim::Exact] {
                let topic = format!("approx-trim-{size}-{max}-{trim:?}");
                let settings = dropping().partitions(1).max_len(max).trim(trim);
                let (_streams, publisher) = open_trimmer(&server.url(), &topic, settings, "p");
                let body = vec![b'x'; size];
                let all: Vec<_> = (0..500)
                    .map(|_| Record::new("T", &body[..]).key("k"))
                    .collect();
                for stored in publisher.send_batch(&all) {
                    stored.unwrap();
                }

                let len = stream_len(&server, &topic, 0).cast_unsigned();
                let upper_bound = if trim == Trim::Exact { max } else { max + more };
                assert!((max..=upper_bound).contains(&len), "{nodes} {topic}: {len}");
            }
        }

        // The first publish trims a stream that is already far above the limit.
        add_old_topic(&server, "approx-trim", 3000);
        let settings = TopicSettings::default().partitions(1).max_len(100);
        let (_streams, publisher) = open_trimmer(&server.url(), "approx-trim", settings, "p");
        publisher.publish("k", "T", "x").unwrap();
        assert!((100..=200).contains(&stream_len(&server, "approx-trim", 0)));
    }
}

#[test]
fn queue_stays_bounded_and_finishes_trimmed_in_flight_entry() {
    let server = server();
    let settings = dropping().partitions(1).max_len(1000);
    let (streams, publisher) = open_trimmer(&server.url(), "bounded-queue", settings, "p");
    let seen = Seen::default();
    let delivered = seen.clone();
    let hold = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let held = hold.clone();

    let consumer = streams
        .consumer("bounded-queue")
        .name("c")
        .delivery(Delivery::WorkQueue)
        .batch_size(1)
        .handler_factory(move |_| {
            let delivered = delivered.clone();
            let held = held.clone();
            move |m: &Message<'_>| -> HandlerResult {
                delivered.push(m.id());
                while m.body() == b"first" && held.load(std::sync::atomic::Ordering::SeqCst) {
                    thread::sleep(Duration::from_millis(5));
                }
                Ok(())
            }
        })
        .start()
        .unwrap();

    publisher.publish("k", "T", "first").unwrap();
    seen.wait_for(1);

    // Trim the first entry while its handler is still running.
    let all: Vec<_> = (0..500).map(|_| Record::new("T", "x").key("k")).collect();
    for _ in 0..40 {
        for stored in publisher.send_batch(&all) {
            stored.unwrap();
        }
    }

    assert!(
        stream_len(&server, "bounded-queue", 0) <= 1100,
        "bounded by default"
    );
    let gone = server
        .command(&[
            "XRANGE",
            &stream_key("bounded-queue", 0),
            "-",
            "+",
            "COUNT",
            "1",
        ])
        .unwrap();
    assert!(gone.items()[0].items()[0].text() > seen.all()[0].to_string());

    hold.store(false, std::sync::atomic::Ordering::SeqCst);
    wait_until("the remaining messages to be processed", || {
        let pending = server
            .command(&["XPENDING", &stream_key("bounded-queue", 0), "c"])
            .unwrap();
        seen.len() > 900 && pending.items()[0].int() == Some(0)
    });

    consumer.drain(WAIT_TIMEOUT).unwrap();
    let status = &consumer.partitions()[0];
    assert_eq!(
        status.handled,
        seen.len() as u64,
        "every delivered message is counted as processed"
    );
}

#[test]
fn ack_delete_counts_only_topic_entries_once() {
    let server = server();
    let (streams, publisher) =
        open_trimmer(&server.url(), "ack-counts", retention_settings(HOUR), "p");

    // Publish first, so that some acknowledgements are pipelined with a read and some are not.
    for body in [["x"; 50].as_slice(), &["again", "bad"], &["x"; 30]].concat() {
        publisher.publish("k", "T", body).unwrap();
    }

    let consumer = streams
        .consumer("ack-counts")
        .name("c")
        .delivery(Delivery::WorkQueue)
        .ack_delete(AckDelete::Immediate)
        .batch_size(7)
        .handler_factory(|_| {
            |m: &Message<'_>| -> HandlerResult {
                match m.body() {
                    b"again" if m.attempt() == 1 => Err("later").or_retry_after(SECOND)?,
                    b"bad" => Err("permanent failure").or_dead_letter()?,
                    _ => {}
                }
                Ok(())
            }
        })
        .start()
        .unwrap();
    let retries = "re:rt:{ack-counts}:c";
    wait_for_trim("all messages to be processed", || {
        let handled: u64 = consumer.partitions().iter().map(|p| p.handled).sum();
        handled == 81
            && stream_len(&server, "ack-counts", 0) == 0
            && command_int(&server, &["XLEN", retries]) == 0
    });

    let _ = consumer.stop();
    assert_trimmed(&streams, TrimReason::Ack, 82);
    assert_eq!(streams.trim_stats().len(), 1, "{:?}", streams.trim_stats());
}

#[test]
fn xdel_and_trim_leave_loadable_rdb() {
    let server = server();
    let settings = retention_settings(SECOND);
    let (streams, publisher) = open_trimmer(&server.url(), "loadable-rdb", settings, "p");
    let consumer = streams
        .consumer("loadable-rdb")
        .name("c")
        .delivery(Delivery::WorkQueue)
        .ack_delete(AckDelete::Immediate)
        .handler_factory(|_| {
            |m: &Message<'_>| -> HandlerResult {
                // Retry some messages so that entries are deleted out of order.
                if m.body() == b"waits" && m.attempt() == 1 {
                    Err("later").or_retry_after(SECOND)?;
                }
                Ok(())
            }
        })
        .start()
        .unwrap();

    // Build a node of old entries that ends in a recent tombstone.
    add_expired_topic(&server, "loadable-rdb-hole", 120);
    let kept = retention_settings(HOUR).background_trim_interval(Duration::ZERO);
    let (others, young) = open_trimmer(&server.url(), "loadable-rdb-hole", kept, "q");
    let last = young.publish("k", "T", "x").unwrap().to_string();
    let hole = stream_key("loadable-rdb-hole", 0);
    server.command(&["XDEL", &hole, &last]).unwrap();
    let trim = others.admin().trim("loadable-rdb-hole", TrimTo::Age(HOUR));
    let trims = trim.discard().apply().unwrap().partitions;
    assert_eq!((trims[0].trimmed, trims[0].length), (120, 120));

    let info = server.command(&["XINFO", "STREAM", &hole]).unwrap();
    let nodes = info
        .items()
        .chunks(2)
        .find(|p| p[0].text() == "radix-tree-keys");
    assert_eq!(nodes.unwrap()[1].int(), Some(0), "no empty node is left");

    let stream_info = |name: &str| {
        let stream_info = server
            .command(&["XINFO", "STREAM", &stream_key("loadable-rdb", 0)])
            .unwrap();
        let mut pairs = stream_info.items().chunks(2);
        pairs.find(|p| p[0].text() == name).unwrap()[1]
            .int()
            .unwrap()
    };
    for round in 0..3 {
        for n in 0..250 {
            let body = if n % 3 == 1 { "waits" } else { "x" };
            publisher.publish("k", "T", body).unwrap();
        }

        // An external XDEL past the trim point.
        let last = publisher.publish("k", "T", "by hand").unwrap();
        server
            .command(&["XDEL", &stream_key("loadable-rdb", 0), &last.to_string()])
            .unwrap();
        wait_for_trim("all messages to be processed and deleted", || {
            stream_len(&server, "loadable-rdb", 0) == 0
        });
        assert_eq!(stream_info("radix-tree-keys"), 0, "no empty node is left");
        let reloaded = server.command(&["DEBUG", "RELOAD"]).unwrap();
        assert_eq!(reloaded.text(), "OK", "round {round}");
        server.check_dump().unwrap();
    }

    drop(consumer);
    assert_eq!(
        logged(&["ERROR", "event=retention_", "topic=loadable-rdb"]),
        [""; 0]
    );
}

fn expired_dead_letters_are_logged_and_counted(mode: Mode) {
    // In the second case, the old dead letters leave no room for the new one.
    for max_len in [1000, 3] {
        let case = case::Case::new(mode, 1);
        case.redis("CONFIG SET stream-node-max-entries 1");
        for id in 1..=3 {
            case.redis(&format!("XADD re:d:{{{}}}:c {id}-0 b old", case.topic));
        }
        case.publish(0, &["dead"]);

        let instance = case.start(|b| b.dead_letters_max_len(max_len).dead_letters_max_age(HOUR));
        wait_for_log(&[&format!(
            "event=dead_letters_evicted topic={} consumer=c count=3)",
            case.topic
        )]);
        assert_eq!(instance.metric("streams.dead.trimmed"), 3);
        instance.finish();
        assert_eq!(case.dead_letters().len(), 1);
    }
}
in_modes!(expired_dead_letters_are_logged_and_counted: ordered, work_queue, transactional);
