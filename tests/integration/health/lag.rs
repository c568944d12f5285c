//! Consumer lag, sampled from the server independently of the handlers.

use std::{thread, time::Duration};

use streamlane::{
    config::Delivery,
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Status},
    *,
};

use crate::support::*;

fn queue(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("c").block_timeout(SHORT);
    builder.delivery(Delivery::WorkQueue).batch_size(1)
}

fn either(streams: &Streams, topic: &str, is_queue: bool) -> ConsumerBuilder {
    if is_queue {
        queue(streams, topic)
    } else {
        streams.consumer(topic).name("c").block_timeout(SHORT)
    }
}

#[test]
fn lag_is_unknown_when_server_cannot_compute_it() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "lag-unknown", 1);
    let gate = HandlerGate::default();
    publish(&streams, "lag-unknown", 0..5);
    let consumer = gate.on(queue(&streams, "lag-unknown")).start().unwrap();
    gate.release(1);
    gate.wait_for(1);

    let key = stream_key("lag-unknown", 0);
    let all = server.command(&["XRANGE", &key, "-", "+"]).unwrap();
    let fourth = all.items()[3].items()[0].text();
    server.command(&["XDEL", &key, &fourth]).unwrap();
    let s = fresh_sample(&streams, "lag-unknown", 0);
    assert_eq!((s.unread, s.lag_entries), (None, None), "{s:?}");
    assert_eq!((s.stream_length, s.pending), (Some(4), Some(1)), "{s:?}");
    assert!(!s.caught_up && s.lag > Some(Duration::ZERO), "{s:?}");

    gate.open();
    wait_until("the consumer to catch up", || {
        let s = partition_status(&streams, "lag-unknown", 0).unwrap();
        s.caught_up && s.unread == Some(0)
    });

    // The result also holds while the lane is not reading.
    consumer.pause();
    wait_until("the lane to pause", || {
        partition_status(&streams, "lag-unknown", 0).unwrap().state == LaneState::Paused
    });
    let s = fresh_sample(&streams, "lag-unknown", 0);
    assert_eq!((s.unread, s.caught_up), (Some(0), true), "{s:?}");
}

#[test]
fn caught_up_is_based_on_ids_not_server_lag() {
    let server = server();
    for (topic, is_queue) in [("caught-up-queue", true), ("caught-up-ordered", false)] {
        let streams = open_with_fast_sampling(&server, topic, 1);
        let gate = HandlerGate::default();
        publish(&streams, topic, 0..5);
        let builder = either(&streams, topic, is_queue);
        let consumer = gate.on(builder.batch_size(1)).start().unwrap();
        gate.wait_for(0);

        let key = stream_key(topic, 0);
        server
            .command(&["XTRIM", &key, "MAXLEN", "=", "1"])
            .unwrap();
        let s = fresh_sample(&streams, topic, 0);
        assert_eq!(s.lag_entries, Some(1), "{topic}: {s:?}");

        gate.open();
        wait_until("the consumer to catch up", || {
            partition_status(&streams, topic, 0).unwrap().caught_up
        });

        consumer.pause();
        wait_until("the lane to pause", || {
            partition_status(&streams, topic, 0).unwrap().state == LaneState::Paused
        });
        let s = fresh_sample(&streams, topic, 0);
        assert!(s.caught_up, "{topic}: {s:?}");
        let zero = Some(Duration::ZERO);
        assert_eq!((s.lag_entries, s.lag), (Some(0), zero), "{topic}: {s:?}");
        assert_eq!(s.stream_length, Some(1));
    }
}

#[test]
fn unread_and_pending_counts_are_exact() {
    let server = server();
    for (topic, is_queue) in [("lag-exact-queue", true), ("lag-exact-ordered", false)] {
        let streams = open_with_fast_sampling(&server, topic, 1);
        let gate = HandlerGate::default();
        let builder = either(&streams, topic, is_queue)
            .batch_size(1)
            .block_timeout(2 * SECOND);
        let consumer = gate.on(builder).start().unwrap();
        wait_until_running(&consumer);

        // one unread, none pending
        // A lane that is paused between two reads can still send the second.
        wait_until_lanes_block(&server, topic, 1 + usize::from(is_queue));
        consumer.pause();
        wait_until_lanes_block(&server, topic, 0);

        publish(&streams, topic, 0..1);
        let s = fresh_sample(&streams, topic, 0);
        let of_queue = |n| is_queue.then_some(n);
        assert_eq!((s.lag_entries, s.unread), (Some(1), of_queue(1)), "{s:?}");
        assert_eq!((s.pending.unwrap_or(0), s.caught_up), (0, false), "{s:?}");

        // none unread, one pending
        consumer.resume();
        gate.wait_for(0);
        let s = fresh_sample(&streams, topic, 0);
        let left = u64::from(!is_queue);
        assert_eq!(
            (s.lag_entries, s.unread),
            (Some(left), of_queue(0)),
            "{s:?}"
        );
        assert_eq!(s.pending, of_queue(1), "{s:?}");
        assert!(s.handler_elapsed.is_some() && s.attempt == 1, "{s:?}");

        // Step through 1000 messages.
        publish_batch(&streams, topic, 1..1000);
        let mut done = 0;
        for more in [0, 1, 499, 498] {
            gate.release(more);
            done += more;
            gate.wait_for(done);
            let s = fresh_sample(&streams, topic, 0);
            let not_done = 1000 - done as u64;
            let unread = if is_queue { not_done - 1 } else { not_done };
            assert_eq!(s.lag_entries, Some(unread), "{done}: {s:?}");
            assert_eq!(s.pending, of_queue(1), "{done}: {s:?}");
            assert!(!s.caught_up, "{done}: {s:?}");
        }

        gate.open();
        wait_until("the consumer to catch up", || {
            let s = partition_status(&streams, topic, 0).unwrap();
            s.caught_up && s.lag_entries == Some(0) && s.handled == 1000
        });
        let s = fresh_sample(&streams, topic, 0);
        assert_eq!((s.unread, s.pending), (of_queue(0), of_queue(0)), "{s:?}");
        assert_eq!(s.stream_length, Some(1000));
    }
}

#[test]
fn missing_stream_has_zero_lag() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "lag-there", 1);
    let none = recording(streams.consumer("lag-none").name("c"), &Seen::default());
    let none = none.start().unwrap();
    let gate = HandlerGate::default();
    let there = gate
        .on(streams.consumer("lag-there").name("c"))
        .start()
        .unwrap();
    wait_until_running(&none);
    wait_until_running(&there);

    publish(&streams, "lag-there", 0..3);
    gate.wait_for(0);
    for there in [true, false] {
        for p in 0..2 {
            let s = fresh_sample(&streams, "lag-none", p);
            assert_eq!(s.stream_length, Some(0));
            assert_eq!((s.lag_entries, s.tail), (Some(0), Some(StreamId::MIN)));
            assert_eq!(s.lag, Some(Duration::ZERO));

            let deleted = command_int(&server, &["DEL", &stream_key("lag-none", p)]);
            assert_eq!(deleted == 1, there);
        }
    }

    assert_eq!(streams.health().status, Status::Healthy);
    let s = fresh_sample(&streams, "lag-there", 0);
    assert_eq!((s.stream_length, s.lag_entries), (Some(3), Some(3)));
    assert_eq!(warned("lag-none"), Vec::<String>::new());

    // Sampling picks the stream up once it exists.
    publish(&streams, "lag-none", 0..1);
    wait_until("the stream to be seen", || {
        (0..2).any(|p| fresh_sample(&streams, "lag-none", p).stream_length == Some(1))
    });
    gate.open();
}

#[test]
fn wrong_type_key_warns_once_and_other_partitions_are_sampled() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "no-stream", 2);
    let consumer = recording(streams.consumer("no-stream").name("c"), &Seen::default())
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let key = stream_key("no-stream", 0);
    server.command(&["DEL", &key]).unwrap();
    server.command(&["SET", &key, "text"]).unwrap();
    publish_to(&streams, "no-stream", 1, &["a", "b"]);
    wait_until("the lag to be unknown", || {
        let s = partition_status(&streams, "no-stream", 0).unwrap();
        s.stream_length.is_none() && s.sample_age.is_none() && s.lag_entries.is_none()
    });

    for _ in 0..3 {
        let s = fresh_sample(&streams, "no-stream", 1);
        assert_eq!((s.stream_length, s.lag_entries), (Some(2), Some(0)));
    }

    let about = logged(&[
        "WARN",
        "event=lag_sample_failed topic=no-stream partition=0 consumer=c",
    ]);
    assert_eq!(about.len(), 1, "{about:?}");

    server.command(&["DEL", &key]).unwrap();
    wait_until("the lag to be known again", || {
        let s = partition_status(&streams, "no-stream", 0).unwrap();
        s.stream_length == Some(0)
    });
}

#[test]
fn denied_sampling_warns_once_and_consuming_continues() {
    let server = server();
    let user = ["ACL", "SETUSER", "blind", "on", ">x", "~*", "+@all"];
    server.command(&user).unwrap();
    let deny = ["ACL", "SETUSER", "blind", "-xinfo", "-xpending"];
    server.command(&deny).unwrap();

    let url = server.tcp_url().replace("//", "//blind:x@");
    let settings = settings(&url, "no-rights", 1).sample_interval(SAMPLE_INTERVAL);
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let consumer = recording(streams.consumer("no-rights").name("c"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    publish(&streams, "no-rights", 0..3);
    seen.wait_for(3);
    wait_until("the warning", || {
        !logged(&[
            "WARN",
            "event=lag_sample_failed topic=no-rights partition=0 consumer=c",
            "NOPERM",
        ])
        .is_empty()
    });

    thread::sleep(2 * SAMPLE_INTERVAL);
    let lines = logged(&[
        "WARN",
        "event=lag_sample_failed topic=no-rights partition=0 consumer=c",
    ]);
    assert_eq!(lines.len(), 1, "{lines:?}");
    let s = partition_status(&streams, "no-rights", 0).unwrap();
    assert_eq!((s.stream_length, s.tail), (None, None));

    // The lane can still determine on its own that it has caught up.
    wait_until("the lane to have caught up", || {
        let s = partition_status(&streams, "no-rights", 0).unwrap();
        (s.caught_up, s.lag_entries) == (true, Some(0))
    });
    assert_eq!(streams.health().status, Status::Healthy);
}

#[test]
fn lag_updates_while_handler_is_stuck_and_is_removed_with_partition() {
    let server = server();
    let pod = |name: &str| {
        let settings = settings(&server.url(), "lag-stuck", 2)
            .instance_name(name)
            .sample_interval(SAMPLE_INTERVAL);
        Streams::open(settings).unwrap()
    };
    let streams = pod("a");
    let gate = HandlerGate::default();
    let own_builder = streams
        .consumer("lag-stuck")
        .name("c")
        .lease_ttl(Duration::from_secs(1))
        .lease_renew(SHORT);
    let consumer = gate
        .on(own_builder.shutdown_timeout(SAMPLE_INTERVAL))
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let lag = |n| {
        wait_until("the lag to be seen", || {
            partition_status(&streams, "lag-stuck", 0).is_some_and(|s| s.lag_entries == Some(n))
        });
    };

    // The handler is stuck.
    publish_to(&streams, "lag-stuck", 0, &["0", "1"]);
    gate.wait_for(0);

    lag(2);
    publish_to(&streams, "lag-stuck", 0, &["2", "3", "4"]);
    lag(5);
    let s = partition_status(&streams, "lag-stuck", 0).unwrap();
    assert!(
        s.sample_age.unwrap() < WAIT_TIMEOUT && !s.caught_up,
        "{s:?}"
    );
    assert!(s.lag > Some(Duration::ZERO), "{s:?}");

    // The lane is paused with a backlog.
    consumer.pause();
    gate.open();
    publish_to(&streams, "lag-stuck", 0, &["5"]);
    wait_until("the lane to pause", || {
        let s = partition_status(&streams, "lag-stuck", 0).unwrap();
        s.state == LaneState::Paused && s.lag_entries > Some(0)
    });

    consumer.resume();
    lag(0);

    // A reassigned partition is no longer reported here.
    let peer = pod("b");
    let other = peer
        .consumer("lag-stuck")
        .name("c")
        .lease_ttl(Duration::from_secs(1))
        .lease_renew(SHORT);
    let other = recording(other, &Seen::default()).start().unwrap();

    let shown = |s: &Streams| {
        s.partitions()
            .iter()
            .map(|p| p.partition)
            .collect::<Vec<_>>()
    };
    wait_until("each instance to own one partition", || {
        shown(&streams).len() == 1 && shown(&peer).len() == 1
    });
    assert_ne!(shown(&streams), shown(&peer));
    let [ours, theirs] = [&consumer, &other].map(|c| c.ownership().me.unwrap().epoch);
    assert!(!ours.is_empty() && ours != theirs);

    drop(other);
    drop(consumer);
    assert_eq!(shown(&streams), Vec::<u32>::new());
}

#[test]
fn stopped_partition_is_still_sampled() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "stopped-lag", 2);
    let consumer = streams
        .consumer("stopped-lag")
        .name("c")
        .handler(|_: &Message<'_>| Err("it is over").or_stop())
        .start()
        .unwrap();
    wait_until_running(&consumer);

    publish_to(&streams, "stopped-lag", 1, &["0"]);
    wait_until("the partition to stop", || {
        partition_status(&streams, "stopped-lag", 1).unwrap().state == LaneState::Stopped
    });

    publish_to(&streams, "stopped-lag", 1, &["1", "2"]);
    wait_until("the lag to be sampled", || {
        partition_status(&streams, "stopped-lag", 1)
            .unwrap()
            .lag_entries
            == Some(3)
    });

    let s = partition_status(&streams, "stopped-lag", 1).unwrap();
    assert!(s.behind_for.is_some(), "{s:?}");
    let other = partition_status(&streams, "stopped-lag", 0).unwrap();
    assert_eq!((other.caught_up, other.lag_entries), (true, Some(0)));
}

#[test]
fn sampling_works_with_large_messages() {
    const BODY: usize = 200_000;

    let server = server();
    let streams = open_with_fast_sampling(&server, "large-lag", 4);
    let publisher = streams.publisher("large-lag").unwrap();
    let body = vec![b'x'; BODY];
    for p in 0..4 {
        let draft = Record::new("T", &body).partition(p);
        publisher.send(&draft).unwrap();
    }

    let gate = HandlerGate::default();
    let consumer = streams.consumer("large-lag").name("c");
    let consumer = gate.on(consumer).start().unwrap();
    gate.wait_for(3);

    // Slow replies lower the sample rate, so rely on the first sample.
    for p in 0..4 {
        wait_until("the lag to be sampled", || {
            let s = partition_status(&streams, "large-lag", p).unwrap();
            (s.stream_length, s.lag_entries) == (Some(1), Some(1))
        });
    }
    assert_ne!(streams.health().cause, Cause::Unreachable);

    let sent = server_stat(&server, "total_net_output_bytes");
    gate.open();
    drop(consumer);
    assert_eq!(sent / BODY as u64, 4, "only the lanes download messages");
}

/// `XINFO STREAM` copies two messages, and every member of a work queue samples every partition.
#[test]
fn idle_queue_is_sampled_without_reading_messages_until_its_lane_is_wedged() {
    let server = server();
    let wedged = Switch::default();
    let is_wedged = wedged.clone();
    let proxy = proxy::intercepting_proxy(&server, move |args, _| {
        let is_dropped = is_wedged.is_on() && proxy::is_command(args, "XREADGROUP");
        is_dropped.then(|| harness::StubResponse::Delay(SHORT, b"*-1\r\n".to_vec()))
    });
    let settings = settings(&proxy.url(), "idle", 1).sample_interval(SAMPLE_INTERVAL);
    let settings = settings.connect_timeout(TOO_LONG).publish_timeout(TOO_LONG);
    let streams = Streams::open(settings).unwrap();
    let consumer = queue(&streams, "idle").handler(|_| Ok(())).start().unwrap();
    let tail = publish_to(&streams, "idle", 0, &["0", "1", "2"])[2];
    wait_until("the jobs", || consumer.partitions()[0].handled == 3);
    let key = stream_key("idle", 0);
    run_command(&server, &["XTRIM", &key, "MAXLEN", "2"]);

    // A lane that gets no CPU time for a while is not caught up.
    wait_up_to(2 * TOO_LONG, "samples without XINFO STREAM", || {
        let monitor = Monitor::of(&server);
        let s = fresh_sample(&streams, "idle", 0);
        assert_eq!((s.stream_length, s.tail), (Some(2), Some(tail)), "{s:?}");
        assert_eq!((s.unread, s.behind_for), (Some(0), None), "{s:?}");
        let requests = monitor.commands(&server, &["XINFO", "STREAM"]);
        requests.iter().all(|words| words[2] != key)
    });

    wedged.turn_on();
    let tail = publish_to(&streams, "idle", 0, &["3", "4"])[1];
    wait_up_to(TOO_LONG, "the backlog to be found", || {
        let s = partition_status(&streams, "idle", 0).unwrap();
        s.tail == Some(tail) && s.behind_for.is_some()
    });

    // Counting within a trimmed stream depends on the earlier samples.
    consumer.pause();
    wait_for_state(&consumer, 0, LaneState::Paused);
    assert_eq!(fresh_sample(&streams, "idle", 0).unread, Some(2));
}

/// Both checks space out slow requests. A single stall of the server must not have that effect.
#[test]
fn one_slow_reply_does_not_suspend_lag_samples_or_gap_checks() {
    // The lane checks for gaps unless its handler is blocked.
    for (topic, sample_interval, blocked) in [("stall-lag", SECOND, 1), ("stall-gap", NEVER, 0)] {
        let server = server();
        let started = Switch::default();
        let checks = Seen::default();
        let proxy = proxy::intercepting_proxy(&server, {
            let started = started.clone();
            let checks = checks.clone();
            move |args, _| {
                let is_check = args
                    .iter()
                    .any(|arg| String::from_utf8_lossy(arg).contains("'XINFO', 'STREAM'"));
                if started.is_on() && is_check {
                    checks.push(topic);
                    if checks.len() == 2 {
                        thread::sleep(ms(500));
                    }
                }
                None
            }
        });
        let settings = settings(&proxy.url(), topic, 1).sample_interval(sample_interval);
        let streams = Streams::open(settings).unwrap();
        publish(&streams, topic, 0..blocked);
        let builder = streams.consumer(topic).name("c").block_timeout(SHORT);
        let consumer = HandlerGate::default().on(builder).start().unwrap();
        wait_until_running(&consumer);

        started.turn_on();
        checks.wait_for(3);
    }
}

#[test]
fn start_on_a_quiet_topic_reports_no_lag() {
    let server = server();
    let topic = &*unique_topic();
    let streams = open(&server.url(), topic, 1);
    add_many(&server, &stream_key(topic, 0), 0..1);

    let start = || {
        let builder = streams.consumer(topic).name("c");
        builder.handler(|_| Ok(())).start().unwrap()
    };
    start().drain(WAIT_TIMEOUT).unwrap();

    let _consumer = start();
    wait_until("the first read", || {
        partition_status(&streams, topic, 0).is_some_and(|s| {
            assert!(s.lag < Some(HOUR), "{s:?}");
            s.state == LaneState::Running && s.caught_up
        })
    });
}
