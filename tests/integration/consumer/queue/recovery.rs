//! Recovery from deleted groups, concurrent group creation, and late or lost read replies.

use std::{
    sync::{
        Arc, Barrier,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Commit, Delivery},
    consumer::{ConsumerBuilder, GapCause, LaneId, LaneState},
    testing::{Direction, Fault, Relay, Reply},
    *,
};

use crate::support::{
    harness::StubResponse,
    proxy::{has_arg, intercepting_proxy, is_command, strip_block},
    queue::*,
    *,
};

/// A command and its arguments, without the key.
type KeyCommand = &'static [&'static str];

#[test]
fn read_reply_later_than_block_time_is_tolerated() {
    let server = server();
    let topic = "recovery-late";
    let front = intercepting_proxy(&server, |args, client| {
        let (wait, request) = strip_block(args);
        let wait = wait.filter(|_| {
            is_command(args, "XREADGROUP") && has_arg(args, &stream_key("recovery-late", 0))
        })?;
        client.send(&request).unwrap();
        Some(match client.receive().unwrap() {
            Reply::Nil => StubResponse::Delay(wait.mul_f64(1.9), b"*-1\r\n".to_vec()),
            reply => StubResponse::Reply(reply),
        })
    });

    let seen = Seen::default();
    let streams = open(&front.url(), topic, 1);
    let builder = member(&streams, topic).block_timeout(ms(500));
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until_running(&consumer);

    thread::sleep(ms(1500));
    publish(&open(&server.url(), topic, 1), topic, 0..5);
    assert_eq!(seen.wait_for(5), numbers(0..5));
    assert_drained(&server, topic, 1);
    let status = &consumer.partitions()[0];
    assert_eq!((status.connects, status.failures), (1, 0), "{status:?}");
    assert_eq!(warned(topic), [""; 0]);
}

#[test]
fn entries_of_lost_read_reply_are_processed_after_reconnect() {
    let server = server();
    let topic = "recovery-silent";
    let relay = Relay::to(&server).unwrap();
    let seen = Seen::default();
    let streams = open(&relay.url(), topic, 1);

    // The claim idle time is five minutes, so reclaiming plays no part here.
    let builder = worker(&streams, topic).block_timeout(ms(5000));
    let consumer = recording(builder, &seen).start().unwrap();
    let direct = open(&server.url(), topic, 1);
    publish(&direct, topic, 0..1);
    seen.wait_for(1);
    assert_drained(&server, topic, 1);
    wait_until_lanes_block(&server, topic, 2);

    relay.fault_existing(Direction::Replies, Fault::Swallow);
    publish(&direct, topic, 1..4);

    // The entry is pending, but the member never received it.
    wait_until("an entry to become pending", || {
        pending_count(&server, &stream_key(topic, 0)) >= 1
    });

    thread::sleep(ms(200));
    assert_eq!(seen.len(), 1);
    relay.heal();
    relay.close();
    let begun = Instant::now();
    let all = seen.wait_for(4);
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    assert_eq!(all, numbers(0..4), "pending entries precede new ones");
    assert_drained(&server, topic, 1);
    assert!(consumer.partitions()[0].connects > 1);
}

/// Flushes once during a blocking read and once during a handler call.
#[test]
fn group_is_recreated_after_flushall_and_logged_once() {
    let server = server();
    let topic = "recovery-flushed";
    let seen = Seen::default();
    let streams = open(&server.url(), topic, 1);
    let held = Arc::new(AtomicBool::new(false));
    let all = seen.clone();
    let hold = Arc::clone(&held);
    let consumer =
        member(&streams, topic)
            .block_timeout(ms(5000))
            .handler(move |m: &Message<'_>| {
                all.push(body_text(m));
                while hold.load(SeqCst) {
                    thread::sleep(ms(2));
                }
                Ok(())
            });
    let consumer = consumer.start().unwrap();

    let loss_logs = || {
        let mut lines = warned(&stream_key(topic, 0));
        lines.retain(|l| l.contains("event=group_lost"));
        lines
    };

    let is_checkpointed = |id: StreamId| {
        let mark = ["HGET", &format!("re:p:{{{topic}}}:c:meta"), "0:group"];
        let mark = server.command(&mark).unwrap().text();
        // Both the checkpoint and the member's status show no pending entries.
        mark == format!(" {id}") && consumer.partitions()[0].pending == Some(0)
    };

    let ids = publish_to(&streams, topic, 0, &["0", "1"]);
    seen.wait_for(2);
    wait_until("the group checkpoint", || is_checkpointed(ids[1]));

    server.command(&["FLUSHALL"]).unwrap();
    let ids = publish_to(&streams, topic, 0, &["2"]);
    let begun = Instant::now();
    seen.wait_for(3);
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    let lines = loss_logs();
    assert_eq!(lines.len(), 1, "{lines:#?}");

    // The log describes the last checkpoint.
    assert!(lines[0].contains("first_pending=none"), "{}", lines[0]);
    wait_until("the group checkpoint", || is_checkpointed(ids[0]));

    held.store(true, SeqCst);
    publish_to(&streams, topic, 0, &["3"]);
    seen.wait_for(4);

    server.command(&["FLUSHALL"]).unwrap();
    held.store(false, SeqCst);
    publish_to(&streams, topic, 0, &["4"]);
    let begun = Instant::now();
    seen.wait_for(5);
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());
    assert_eq!(loss_logs().len(), 2, "{:#?}", loss_logs());
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all(), numbers(0..5), "each message is processed once");
    assert_eq!(consumer.partitions()[0].gaps, 2);
}

/// A recreated stream can reuse entry IDs.
#[test]
fn reused_id_in_recreated_stream_is_delivered() {
    let server = server();
    let topic = "recovery-same-id";
    let key = stream_key(topic, 0);
    let seen = Seen::default();
    let streams = open(&server.url(), topic, 1);
    let held = Arc::new(AtomicBool::new(true));
    let all = seen.clone();
    let hold = Arc::clone(&held);
    let consumer = member(&streams, topic).handler(move |m: &Message<'_>| {
        all.push(body_text(m));
        while hold.load(SeqCst) {
            thread::sleep(ms(2));
        }
        Ok(())
    });
    let consumer = consumer.start().unwrap();

    let add = |body| {
        let add = ["XADD", &key, "5-1", "b", body, "t", "T"];
        server.command(&add).unwrap();
    };
    add("0");
    seen.wait_for(1);

    server.command(&["DEL", &key]).unwrap();
    add("1");
    held.store(false, SeqCst);
    assert_eq!(seen.wait_for(2), numbers(0..2));
    assert_drained(&server, topic, 1);
    drop(consumer);
}

/// The error that a blocked reader gets depends on the command and the server version.
#[test]
fn blocked_reader_recovers_from_stream_removal() {
    let server = server();
    let cases: [(&str, KeyCommand); 5] = [
        ("recovery-del", &["DEL"]),
        ("recovery-unlink", &["UNLINK"]),
        ("recovery-expire", &["PEXPIRE", "1"]),
        ("recovery-flush", &["FLUSHDB"]),
        ("recovery-set", &["SET", "x"]),
    ];
    for (case, command) in cases {
        for delivery in [Delivery::WorkQueue, Delivery::LeasedQueue] {
            let topic = &format!("{case}-{delivery:?}");
            let key = stream_key(topic, 0);
            let seen = Seen::default();
            let streams = open(&server.url(), topic, 1);
            let builder = member(&streams, topic)
                .delivery(delivery)
                .block_timeout(ms(1000));
            let consumer = recording(builder, &seen).start().unwrap();
            publish(&streams, topic, 0..1);
            seen.wait_for(1);

            thread::sleep(ms(20)); // Let the lane block again.
            let mut command: Vec<&str> = command.to_vec();
            if command[0] != "FLUSHDB" {
                command.insert(1, &key);
            }

            server.command(&command).unwrap();
            if command[0] == "SET" {
                wait_until("the Refused state", || {
                    consumer.partitions()[0].state == LaneState::Refused
                });
                server.command(&["DEL", &key]).unwrap();
            } else if command[0] == "PEXPIRE" {
                wait_until("the stream to expire", || {
                    server.command(&["EXISTS", &key]).unwrap() == Reply::Int(0)
                        || !warned(&key).is_empty()
                });
            }

            let begun = Instant::now();
            publish(&streams, topic, 1..2);
            assert_eq!(seen.wait_for(2), numbers(0..2), "{topic}");
            let took = begun.elapsed();
            assert!(took < RECLAIM_LIMIT, "{topic}: {took:?}");
            wait_until_running(&consumer);
        }
    }
}

/// Injects the error texts of different server versions.
#[test]
fn group_is_recreated_for_every_missing_group_error() {
    for (n, error) in (0..).zip([
        "NOGROUP No such key 's' or consumer group 'c' in XREADGROUP with GROUP option",
        "UNBLOCKED the stream key no longer exists",
        "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
        "ERR no such key",
    ]) {
        let server = server();
        let topic = &format!("nogroup-error-{n}");
        let key = stream_key(topic, 0);
        let gone = Arc::new(AtomicU32::new(0));
        let times = Arc::clone(&gone);
        let stream = key.clone();
        let front = intercepting_proxy(&server, move |args, _| {
            if !is_command(args, "XREADGROUP") || !has_arg(args, &stream) { return None; }
            let remaining = times.try_update(SeqCst, SeqCst, |n| n.checked_sub(1));
            remaining.is_ok().then(|| StubResponse::Reply(Reply::Error(error.into())))
        });

        let seen = Seen::default();
        let streams = open(&front.url(), topic, 1);
        let consumer = recording(member(&streams, topic), &seen).start().unwrap();
        let direct = open(&server.url(), topic, 1);
        publish(&direct, topic, 0..1);
        seen.wait_for(1);

        server.command(&["XGROUP", "DESTROY", &key, "c"]).unwrap();
        gone.store(2, SeqCst);
        publish(&direct, topic, 1..3);
        let begun = Instant::now();
        wait_until("the new messages", || seen.all().contains(&"2".into()));
        assert!(begun.elapsed() < RECLAIM_LIMIT, "{error}: {:?}", begun.elapsed());
        assert!(seen.all().contains(&"1".into()), "{error}");
        assert_eq!(gone.load(SeqCst), 0, "{error}");
        wait_until_running(&consumer);
        drop(consumer);
    }
}

#[test]
fn concurrent_starts_create_one_group_without_warnings() {
    let server = server();
    let topic = "recovery-at-once";
    let seen = Seen::default();
    let barrier = Barrier::new(20);
    let members: Vec<_> = thread::scope(|s| {
        let start = |n| {
            let server = &server;
            let seen = &seen;
            let barrier = &barrier;
            move || {
                let streams = open_as_pod(server, topic, 1, &format!("pod-{n}"));
                barrier.wait();
                recording(worker(&streams, topic), seen).start().unwrap()
            }
        };

        let all: Vec<_> = (0..20).map(|n| s.spawn(start(n))).collect();
        all.into_iter().map(|t| t.join().unwrap()).collect()
    });

    for key in [stream_key(topic, 0), format!("re:rt:{{{topic}}}:c")] {
        let groups = server.command(&["XINFO", "GROUPS", &key]).unwrap();
        assert_eq!(groups.items().len(), 1, "{key}");
        let at = xinfo_field(&groups.items()[0], "last-delivered-id").text();
        assert_eq!(at, "0-0", "{key}");
    }

    publish(&open(&server.url(), topic, 1), topic, 0..400);
    seen.wait_for(400);
    assert_drained(&server, topic, 1);
    assert_eq!(sort_numeric(seen.all()), numbers(0..400));
    assert_eq!(warned(topic), [""; 0]);
    drop(members);
}

/// Another process creates the topic between the metadata read and the stream probe.
#[test]
fn concurrent_topic_creation_is_not_reported_as_lost_metadata() {
    let server = server();
    let topic = "recovery-meanwhile";
    publish(&open(&server.url(), topic, 1), topic, 0..1);
    let metadata_reads = AtomicU32::new(0);
    let front = intercepting_proxy(&server, move |args, _| {
        let is_target = is_command(args, "HMGET") && has_arg(args, "re:m:{recovery-meanwhile}");
        if !is_target {
            return None;
        }
        let earlier_reads = metadata_reads.fetch_add(1, SeqCst);
        (earlier_reads == 0)
            .then(|| StubResponse::Reply(Reply::Array(vec![Reply::Nil; args.len() - 2])))
    });

    let seen = Seen::default();
    let streams = open(&front.url(), topic, 1);
    let _consumer = recording(member(&streams, topic), &seen).start().unwrap();
    seen.wait_for(1);
    assert!(front.count("HMGET") > 1);
    assert_eq!(warned(topic), [""; 0]);
}

/// Reading pending entries never blocks, so the member must switch to `>` to avoid a busy loop.
#[test]
fn restarted_member_processes_pending_entries_then_blocks() {
    let server = server();
    let topic = "recovery-restarted";
    let streams = open_as_pod(&server, topic, 1, "fixed");
    let refuses = worker(&streams, topic).batch_handler(|_| Err("not now").or_block());
    publish(&streams, topic, 0..3);

    let refuses = refuses.start().unwrap();
    wait_until("three pending entries", || {
        pending_count(&server, &stream_key(topic, 0)) == 3
    });

    let _ = refuses.stop();
    assert_eq!(pending_count(&server, &stream_key(topic, 0)), 3);

    let seen = Seen::default();
    let builder = worker(&streams, topic).block_timeout(ms(1000));
    let begun = Instant::now();
    let consumer = recording(builder, &seen).start().unwrap();
    assert_eq!(seen.wait_for(3), numbers(0..3));
    assert!(begun.elapsed() < RECLAIM_LIMIT, "{:?}", begun.elapsed());

    publish(&streams, topic, 3..5);
    seen.wait_for(5);
    assert_drained(&server, topic, 1);
    wait_until_running(&consumer);

    thread::sleep(ms(1200));
    server.command(&["CONFIG", "RESETSTAT"]).unwrap();
    let begun = Instant::now();
    let seconds = 4;
    thread::sleep(Duration::from_secs(seconds));
    let all = server.command(&["INFO", "commandstats"]).unwrap().text();
    let passed = begun.elapsed().as_secs_f64();

    let calls = |name: &str| -> f64 {
        let begins = format!("cmdstat_{name}:calls=");
        let found = all.lines().find_map(|l| l.strip_prefix(&*begins));
        found.map_or(0.0, |rest| rest.split(',').next().unwrap().parse().unwrap())
    };

    // Two lanes read: the partition lane and the retry lane.
    let reads = calls("xreadgroup") / 2.0 / passed;
    assert!((0.1..2.0).contains(&reads), "{reads} reads a second: {all}");
    assert_eq!(seen.all(), numbers(0..5));
}

#[test]
fn entries_of_lost_reply_precede_new_ones() {
    let server = server();
    for delivery in [Delivery::WorkQueue, Delivery::LeasedQueue] {
        let topic = format!("lost-read-{delivery:?}");
        let relay = Relay::to(&server).unwrap();
        let streams = open(&relay.url(), &topic, 1);
        let seen = Seen::default();
        let builder = worker(&streams, &topic)
            .delivery(delivery)
            .block_timeout(4 * SECOND)
            .read_timeout(2 * SECOND);
        let consumer = recording(builder, &seen).start().unwrap();
        wait_until_running(&consumer);
        let publisher = open(&server.url(), &topic, 1);

        // After this message the lane starts a new read, which is still blocked when "1" arrives.
        publish_to(&publisher, &topic, 0, &["0"]);
        seen.wait_for(1);
        wait_until_drained(&server, &topic, 1);
        wait_until_lanes_block(&server, &topic, 2);

        relay.fault_existing(Direction::Replies, Fault::Swallow);
        publish_to(&publisher, &topic, 0, &["1", "2"]);
        wait_until("an entry to become pending", || {
            pending_count(&server, &stream_key(&topic, 0)) > 0
        });
        publish_to(&publisher, &topic, 0, &["3", "4", "5", "6", "7", "8", "9"]);

        // The wait is far shorter than the claim idle time.
        let all: Vec<String> = (0..10).map(|n| n.to_string()).collect();
        assert_eq!(seen.wait_for(10), all, "{topic}");
        wait_until_drained(&server, &topic, 1);
        assert_eq!(seen.len(), 10);
    }
}

type BuilderFn = fn(&Streams, &str) -> ConsumerBuilder;

#[test]
fn scripts_are_reloaded_after_script_flush() {
    capture_logs();
    let server = server();
    for (topic, kind) in [
        ("no-scripts-a", worker as BuilderFn),
        ("no-scripts-b", leased_worker),
        ("no-scripts-c", |streams, topic| {
            let builder = streams.consumer(topic).name("c");
            builder.commit(Commit::Batch)
        }),
    ] {
        let streams = open(&server.url(), topic, 1);
        let seen = Seen::default();
        let handled = seen.clone();
        let handle = move |m: &Message<'_>| -> HandlerResult {
            thread::sleep(Duration::from_millis(12)); // Slow enough to trigger a gap check.
            handled.push(body_text(m));
            Ok(())
        };
        let consumer = kind(&streams, topic)
            .batch_size(5)
            .handler(handle)
            .start()
            .unwrap();
        wait_until_running(&consumer);

        for round in 0..2 {
            thread::sleep(Duration::from_millis(1100)); // Let the connection count as stable.
            publish(&streams, topic, 0..20);
            seen.wait_for(round * 20 + 10);
            server.command(&["SCRIPT", "FLUSH"]).unwrap();
            seen.wait_for(round * 20 + 20);
        }

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 40, "{topic}");
        assert_eq!(warned(topic), [""; 0]);
    }
}

#[test]
fn group_that_is_ahead_of_the_retry_stream_is_rewound() {
    const AHEAD: &str = "99999999999999-0";

    for is_restarted in [true, false] {
        let server = server();
        let streams = open(&server.url(), "t", 1);
        let calls = Seen::default();
        let gaps = Seen::default();
        let start = || {
            let gaps = gaps.clone();
            retrying(&streams, "t")
                .on_gap(move |gap| gaps.push((gap.partition, gap.cause, gap.position.to_string())))
                .handler(recording_handler(&calls, |m| m.attempt() == 1))
                .start()
                .unwrap()
        };

        let mut consumer = Some(start());
        publish(&streams, "t", 0..1);
        calls.wait_for(2);
        wait_until_drained(&server, "t", 1);

        // With a checkpoint at 0-0, the rewind would also report the processed retry as removed.
        wait_until("a checkpoint after the retry", || {
            let ordinal = command_text(&server, &["HGET", "re:p:{t}:c:meta", "retries:ordinal"]);
            ordinal.ends_with(" 1")
        });

        if is_restarted {
            consumer = None;
        }
        run_command(&server, &["XGROUP", "SETID", "re:rt:{t}:c", "c", AHEAD]);
        let _consumer = consumer.unwrap_or_else(start);

        publish(&streams, "t", 1..2);
        calls.wait_for(4);
        wait_until_drained(&server, "t", 1);
        assert_eq!(bodies(&calls.all()), ["0", "0", "1", "1"]);
        let expected = (LaneId::Retry, GapCause::Ahead, AHEAD.to_owned());
        assert_eq!(gaps.wait_for(1), [expected]);
    }
}
