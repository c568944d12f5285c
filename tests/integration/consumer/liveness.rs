//! Consumers make progress and stop in time despite misbehaving servers and handlers.

use std::{
    sync::{Arc, Mutex, mpsc},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Assignment, Commit, Delivery, OnError},
    consumer::LaneState,
    testing::{Direction, Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

/// Starts a stub server with one partition and two messages. `other` can override any reply.
fn two_messages(
    topic: &str,
    mut other: impl FnMut(&[Vec<u8>]) -> Option<StubResponse> + Send + 'static,
) -> Stub {
    let stream = format!("re:s:{{{topic}}}:0");
    let meta = format!("re:m:{{{topic}}}");
    Stub::start(move |args, _| {
        if let Some(answer) = other(args) {
            return answer;
        }

        let entry = |id: &str| {
            let fields = ["b", id, "t", "T", "k", "K"].map(Reply::bulk).to_vec();
            Reply::Array(vec![Reply::bulk(id), Reply::Array(fields)])
        };
        StubResponse::Reply(match &args[0][..] {
            b"HMGET" if args[1] == meta.as_bytes() => one_partition_metadata(args),
            b"HMGET" => Reply::Array(vec![Reply::Nil; args.len() - 2]),
            // Only partition 0 has a stream.
            b"EXISTS" if args.len() > 2 => Reply::Int(0),
            b"EXISTS" | b"HSET" | b"HSETNX" | b"HLEN" => Reply::Int(1),
            b"HGET" if args[1].starts_with(b"re:o:") => Reply::Nil,
            b"TIME" => Reply::Array(vec![Reply::bulk("1"), Reply::bulk("1")]),
            // The consumer registers.
            b"EVAL" if args[3].starts_with(b"re:c:") => Reply::bulk(""),
            // Its metadata is stored, and its source ID is 1.
            b"EVAL" | b"EVALSHA" if args[3] == meta.as_bytes() => Reply::Int(1),
            _ if uses_lease(args) => owner_reply(args),
            b"HGETALL" | b"ZRANGE" => Reply::Array(Vec::new()),
            b"XREAD" if args.last().unwrap() == b"0-0" => {
                let entries = Reply::Array(vec![entry("1-0"), entry("2-0")]);
                Reply::Array(vec![Reply::Array(vec![Reply::bulk(&stream), entries])])
            }
            _ => return StubResponse::Default,
        })
    })
    .unwrap()
}

#[test]
fn reconnect_backs_off_when_server_closes_on_every_commit() {
    capture_logs();
    let mut reads = false;
    let stub = two_messages("hangs-up", move |args| {
        reads |= args[0] == b"XREAD";
        (reads && uses_lease(args) && args[3] == b"re:p:{hangs-up}:c")
            .then_some(StubResponse::Close)
    });
    let streams = open(&stub.url(), "hangs-up", 1);
    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer("hangs-up")
            .name("c")
            .shutdown_timeout(SHORT)
            .commit(Commit::Message),
        &seen,
    )
    .start()
    .unwrap();
    seen.wait_for(1);

    thread::sleep(Duration::from_secs(3));
    let connects = stub.accepted();
    // The backoff reaches a second after 16 attempts.
    assert!(connects < 35, "{connects} connections in 3 s");
    assert_eq!(
        seen.len(),
        1,
        "the second message must wait for the first commit"
    );
    drop(consumer);
}

fn drain_times_out_when_server_is_unresponsive(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), topic, 4).connect_timeout(WAIT_TIMEOUT);
    let streams = Streams::open(settings).unwrap();
    let builder = streams.consumer(topic).delivery(delivery).name("c");
    let builder = recording(builder.shutdown_timeout(SHORT), &Seen::default());
    let consumer = builder.start().unwrap();
    wait_until_running(&consumer);

    relay.fault(Direction::Replies, Fault::BlackHole);
    let start = Instant::now();
    consumer.drain(Duration::from_millis(300)).unwrap_err();
    assert!(start.elapsed() < WAIT_TIMEOUT / 2, "{:?}", start.elapsed());
}
in_modes!(drain_times_out_when_server_is_unresponsive: ordered, work_queue, leased_queue);

fn drain_includes_partitions_added_since_the_last_refresh(mode: Mode) {
    let mut assignments = vec![Assignment::Lease];
    if !mode.is_queue() {
        assignments.push(Assignment::Static { index: 0, count: 1 });
    }

    for assignment in assignments {
        let server = server();
        let seen = Seen::default();
        let topic = &*unique_topic();
        let streams = Streams::open(settings(&server.url(), topic, 1).topic_refresh(HOUR)).unwrap();
        let builder = streams.consumer(topic).delivery(mode.delivery).name("c");
        let consumer = recording(builder.assignment(assignment), &seen)
            .start()
            .unwrap();
        wait_until_running(&consumer);

        grow_topic(&server, topic, 2);
        publish_to(&open(&server.url(), topic, 2), topic, 1, &["new"]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 1);
    }
}
in_modes!(drain_includes_partitions_added_since_the_last_refresh: ordered, work_queue, leased_queue);

fn drain_leaves_a_backlog_only_to_a_member_that_renews(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let seen = Seen::default();
    let streams = open(&server.url(), topic, 1);
    let start = || {
        let builder = streams.consumer(topic).delivery(delivery).name("c");
        recording(builder, &seen).start().unwrap()
    };

    let run = |line: String| server.command(&line.split(' ').collect::<Vec<_>>());
    let id = "11c7db43-78ec-ec85-be43-a32aea5fd96e";
    let name = "peer#0a1b2c3d";
    let stream = stream_key(topic, 0);
    let owners = format!("re:o:{{{topic}}}:c");
    publish_to(&streams, topic, 0, &["waiting"]);
    run(format!("HSET {owners} i:{id} {id}|{name}")).unwrap();
    if delivery != Delivery::WorkQueue {
        run(format!("HSET {owners} 0 {id}|{name}")).unwrap();
    }
    if delivery != Delivery::Ordered {
        run(format!("XGROUP CREATE {stream} c 0")).unwrap();
        run(format!("XREADGROUP GROUP c {name} STREAMS {stream} >")).unwrap();
    }

    assert_eq!(
        start().drain(SECOND).unwrap_err().kind(),
        ErrorKind::Timeout
    );

    let consumer = start();
    let drain = thread::spawn(move || consumer.drain(WAIT_TIMEOUT));
    let mut ttl = 60;
    wait_until("the drain", || {
        // Renew in both expiry modes. Older servers reject HEXPIRE.
        ttl += 60;
        let _ = run(format!("HEXPIRE {owners} {ttl} FIELDS 1 i:{id}"));
        run(format!("ZADD re:e:{{{topic}}}:c XX INCR 1 i:{id}")).unwrap();
        drain.is_finished()
    });

    drain.join().unwrap().unwrap();
    assert_eq!(seen.len(), 0);
}
in_modes!(drain_leaves_a_backlog_only_to_a_member_that_renews: ordered, work_queue, leased_queue);

/// The lease of a RedisEvents member is its only heartbeat, and its next owner uses the same field.
#[test]
fn drain_distinguishes_the_renewal_of_a_foreign_lease_from_its_takeover() {
    const EXTEND: &str = "
        redis.call('HSET', KEYS[1], 0, ARGV[1])
        if redis.pcall('HEXPIRE', KEYS[1], 600, 'FIELDS', 1, 0).err then
          redis.call('ZINCRBY', KEYS[2], 600000, 0)
        end";

    for (owner, timeout, expected) in [
        ("f|foreign", WAIT_TIMEOUT, Ok(())),
        ("g|successor", 3 * SECOND, Err(ErrorKind::Timeout)),
    ] {
        let (server, streams, _) = topic_with_messages("t", 1);
        leases::add_foreign_member(&server, "t", "60000", &["0"]);
        let builder = streams.consumer("t").name("c");
        let consumer = builder.handler(|_| Ok(())).start().unwrap();

        let [owners, expiries] = leases::lease_keys("t");
        let mut monitor = server.client().unwrap();
        monitor.command(&["MONITOR"]).unwrap();
        let drain = thread::spawn(move || consumer.drain(timeout));
        wait_until("the drain to read the expiry", || {
            let line = monitor.receive().unwrap().text();
            !line.contains(" lua]")
                && (line.contains("] \"HPTTL\"") || line.contains("] \"ZSCORE\""))
        });

        run_command(&server, &["EVAL", EXTEND, "2", &owners, &expiries, owner]);
        assert_eq!(drain.join().unwrap().map_err(|e| e.kind()), expected);
    }
}

/// Complete entries in a partially received reply count as progress.
#[test]
fn slow_link_delivers_messages_from_partial_replies() {
    let topic = "slow-link";
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open(&relay.url(), topic, 1);
    let seen = Seen::default();
    let consumer = streams
        .consumer(topic)
        .name("c")
        .read_timeout(Duration::from_millis(300));
    let consumer = recording(consumer, &seen).start().unwrap();
    wait_until_running(&consumer);

    consumer.pause();
    let body = "x".repeat(300);
    publish_to(&open(&server.url(), topic, 1), topic, 0, &[&*body; 40]);
    wait_until("the lane to pause", || {
        consumer.partitions()[0].state == LaneState::Paused
    });

    relay.fault(Direction::Replies, Fault::Trickle(Duration::from_millis(1)));
    consumer.resume();

    // Stream checks are slow on this link and delay the reads, so each message gets its own timeout.
    for n in 1..=10 {
        seen.wait_for(n);
    }

    relay.heal();
    seen.wait_for(40);
    assert_eq!(seen.len(), 40);
}

fn consumers_stop_in_parallel(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.url(), topic, 1);
    publish_to(&streams, topic, 0, &["x"]);
    let entered = Seen::default();
    let (hold, held) = mpsc::channel::<()>();
    let held = Arc::new(Mutex::new(held));
    let consumers: Vec<_> = (0..6)
        .map(|n| {
            let entered = entered.clone();
            let held = held.clone();
            let consumer = streams
                .consumer(topic)
                .delivery(delivery)
                .name(format!("c{n}"));
            let consumer = consumer.shutdown_timeout(Duration::from_secs(1));
            let consumer = consumer.handler(move |_| {
                entered.push(n);
                let _ = held.lock().unwrap().recv();
                Ok(())
            });
            consumer.start().unwrap()
        })
        .collect();
    entered.wait_for(6);

    let start = Instant::now();
    assert_eq!(streams.stop().unwrap_err().kind(), ErrorKind::Timeout);
    let took = start.elapsed();
    drop(hold);
    assert!(took < Duration::from_secs(4), "{took:?}");
    consumers.iter().for_each(wait_until_stopped);
}
in_modes!(consumers_stop_in_parallel: ordered, work_queue, leased_queue);

/// Panics on drop, unless the thread is already unwinding.
struct PanicOnDrop;

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        assert!(thread::panicking(), "dropped");
    }
}

fn panic_in_handler_drop_does_not_restart_failed_lane(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.url(), topic, 1);
    publish_to(&streams, topic, 0, &["x"]);
    let seen = Seen::default();
    let enter = seen.clone();
    let consumer = streams.consumer(topic).delivery(delivery).name("c");
    let consumer = consumer.on_error(OnError::Fail).handler_factory(move |_| {
        let enter = enter.clone();
        let bomb = PanicOnDrop;
        move |m: &Message<'_>| -> HandlerResult {
            let _ = &bomb;
            enter.push(m.id());
            Err("no".into())
        }
    });
    let consumer = consumer.start().unwrap();

    seen.wait_for(1);
    wait_until_stopped(&consumer);
    assert_eq!(streams.wait().unwrap_err().kind(), ErrorKind::Handler);
    assert_eq!(seen.len(), 1);
}
in_modes!(panic_in_handler_drop_does_not_restart_failed_lane: ordered, work_queue, leased_queue);

fn handler_failure_during_start_is_returned_by_wait(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();

    // The first lane can fail while the others are still being started.
    let streams = open(&server.url(), topic, 64);
    publish_to(&streams, topic, 0, &["x"]);
    let builder = streams
        .consumer(topic)
        .delivery(delivery)
        .name("c")
        .on_error(OnError::Fail);
    let _consumer = builder.handler(|_| Err("no".into())).start().unwrap();
    assert_eq!(streams.wait().unwrap_err().kind(), ErrorKind::Handler);
}
in_modes!(handler_failure_during_start_is_returned_by_wait: ordered, work_queue, leased_queue);

#[test]
fn malformed_position_reply_fails_start() {
    for odd in [
        Reply::Status("OK".into()),
        Reply::Nil,
        Reply::Array(vec![Reply::Int(7)]),
    ] {
        let answer = odd.clone();
        let stub = two_messages("odd", move |args| {
            (args[0] == b"HMGET" && args[1].starts_with(b"re:p:"))
                .then(|| StubResponse::Reply(answer.clone()))
        });
        let streams = open(&stub.url(), "odd", 1);
        let seen = Seen::default();
        let started = recording(streams.consumer("odd").name("c"), &seen).start();
        let e = started.map(drop).expect_err("the start should fail");
        assert_eq!(e.kind(), ErrorKind::Protocol, "{odd:?}: {e}");
        assert!(e.to_string().contains("re:p:{odd}:c"), "{e}");
        assert_eq!((stub.count("HSET"), seen.len()), (0, 0));
    }
}

/// Waits for further `XREAD` calls, which shows that the lane has received its commit reply.
fn wait_for_more_reads(server: &PrivateServer) {
    let reads = || call_count(server, "xread");
    let before = reads();
    wait_until("some reads", || reads() > before + 2);
}

/// Another instance may have advanced the position in the meantime.
#[test]
fn stop_does_not_rewrite_committed_positions() {
    let server = server();
    for commit in [Commit::Batch, Commit::Message, Commit::Interval] {
        let topic = format!("stored-{commit:?}");
        let streams = open(&server.url(), &topic, 1);
        let ids = publish_to(&streams, &topic, 0, &["0", "1", "2"]);
        let consumer = streams
            .consumer(&*topic)
            .name("c")
            .commit(commit)
            .block_timeout(Duration::from_millis(50));
        let consumer = recording(consumer, &Seen::default()).start().unwrap();
        let last = || stored_position(&server, &topic, "c", 0) == Some(ids[2]);
        wait_until("the last position", last);
        wait_for_more_reads(&server);

        let key = format!("re:p:{{{topic}}}:c");
        let further = "99999999999999-7";
        server.command(&["HSET", &key, "0", further]).unwrap();
        assert!(consumer.stop().uncommitted.is_empty());
        let now = stored_position(&server, &topic, "c", 0).unwrap();
        assert_eq!(now.to_string(), further, "{commit:?}");
    }
}

#[test]
fn stop_during_outage_reports_no_unsaved_positions_with_synchronous_commits() {
    let server = server();
    let streams = open(&server.url(), "gone", 1);
    let ids = publish_to(&streams, "gone", 0, &["0", "1"]);
    let consumer = streams
        .consumer("gone")
        .name("c")
        .commit(Commit::Message)
        .shutdown_timeout(SECOND)
        .block_timeout(Duration::from_millis(50));
    let consumer = recording(consumer, &Seen::default()).start().unwrap();
    wait_until("the last position", || {
        stored_position(&server, "gone", "c", 0) == Some(ids[1])
    });
    wait_for_more_reads(&server);

    server.kill();
    assert!(consumer.stop().uncommitted.is_empty());
}

#[test]
fn timed_out_position_connection_is_not_reused() {
    let late = |reply: Reply| {
        let after = Duration::from_millis(800);
        StubResponse::Delay(after, reply.to_bytes())
    };

    let mut asked = 0;
    let mut stores = 0;
    let mut started = false;
    let stub = two_messages("tardy", move |args| {
        started |= args[0] == b"XREAD";
        match &args[0][..] {
            b"HMGET" if args[1].starts_with(b"re:p:") => {
                asked += 1;
                (asked == 1).then(|| late(Reply::Array(vec![Reply::bulk("9-9")])))
            }
            // Only the final position is delayed: an earlier one may or may not be flushed.
            _ if started && uses_lease(args) && args.iter().any(|arg| arg.starts_with(b"2-0|")) => {
                stores += 1;
                (stores == 1).then(|| late(owner_reply(args)))
            }
            _ => None,
        }
    });
    let settings = settings(&stub.url(), "tardy", 1).connect_timeout(Duration::from_millis(500));
    let streams = Streams::open(settings.start_timeout(Duration::from_millis(1))).unwrap();
    let seen = Seen::default();

    let consumer = || {
        let consumer = streams.consumer("tardy").name("c");
        recording(consumer.commit_interval(Duration::from_millis(10)), &seen)
    };
    let e = consumer()
        .start()
        .map(drop)
        .expect_err("the start should time out");
    assert!(e.kind() == ErrorKind::Timeout && e.is_retryable(), "{e}");

    let address = stub.addr().to_string();
    for word in ["re:p:{tardy}:c", &address, "no reply within 500 ms"] {
        assert!(e.to_string().contains(word), "{word}: {e}");
    }

    let _consumer = consumer().start().unwrap();
    assert_eq!(seen.wait_for(2), ["1-0", "2-0"]);
    let stores = || {
        let stores = stub
            .received()
            .into_iter()
            .filter(|s| s.text().contains(" 0 2-0|"));
        stores.map(|s| s.connection).collect::<Vec<_>>()
    };
    wait_until("the position to be stored again", || stores().len() >= 2);
    assert_ne!(stores()[0], stores()[1]);
}

fn stop_interrupts_start_waiting_for_server(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let stub = Stub::start(|args, _| match &args[0][..] {
        b"HMGET" => {
            StubResponse::Reply(Reply::Error("LOADING Redis is loading the dataset".into()))
        }
        _ => StubResponse::Default,
    })
    .unwrap();
    let streams = open(&stub.url(), topic, 1);
    thread::scope(|s| {
        let start = || {
            recording(
                streams.consumer(topic).delivery(delivery).name("c"),
                &Seen::default(),
            )
            .start()
        };
        let starting = s.spawn(start);
        wait_until("a retry", || stub.count("HMGET") > 1);

        streams.stop().unwrap();
        let e = assert_prompt("interrupting the start", || starting.join().unwrap()).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Stopped);
        assert!(e.to_string().contains("LOADING"), "{e}");
    });
}
in_modes!(stop_interrupts_start_waiting_for_server: ordered, work_queue, leased_queue);
