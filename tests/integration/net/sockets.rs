//! Slow, unresponsive, closed and idle connections.

use std::{
    sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::StartFrom,
    testing::{Direction, Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

/// Returns the body of an entry in partition 0.
fn body_of(server: &PrivateServer, topic: &str, id: StreamId) -> String {
    let key = format!("re:s:{{{topic}}}:0");
    let id = id.to_string();
    let found = server.command(&["XRANGE", &key, &id, &id]).unwrap();
    let fields = found.items()[0].items()[1].items().to_vec();
    let at = fields.iter().position(|f| f.text() == "b").unwrap();
    fields[at + 1].text()
}

#[track_caller]
fn assert_timeout_message(e: &Error, words: &[&str]) {
    let text = e.to_string();
    for word in words {
        assert!(text.contains(word), "{word} is not in: {text}");
    }
    assert!(e.is_retryable(), "{e:?}");
    assert!(
        !text.contains("os error") && !text.contains("temporarily unavailable"),
        "{text}"
    );
}

#[test]
fn late_reply_is_not_matched_to_next_request() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "late", 1).publish_timeout(ms(500));
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("late").unwrap();
    publisher.publish("k", "T", "first").unwrap();

    relay.fault_existing(Direction::Replies, Fault::Delay(ms(1200)));
    let e = publisher.publish("k", "T", "slow").unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Timeout, Outcome::Unknown)
    );
    let address = relay.addr().to_string();
    assert_timeout_message(&e, &["publish on re:s:{late}:0", &address, "500 ms"]);

    let patient = publisher.clone().with_timeout(WAIT_TIMEOUT);
    let id = patient.publish("k", "T", "next").unwrap();
    assert_eq!(body_of(&server, "late", id), "next");
}

fn brief_server_hang_causes_only_timeouts(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let settings = settings(&server.url(), topic, 1).publish_timeout(ms(500));
    let streams = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer(topic)
            .delivery(delivery)
            .name("c")
            .block_timeout(ms(100))
            .read_timeout(ms(300)),
        &seen,
    )
    .start()
    .unwrap();
    wait_until_running(&consumer);

    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", "before").unwrap();
    let mut sleeper = server.client().unwrap();
    sleeper.send(&["DEBUG", "SLEEP", "1.2"]).unwrap();

    let started = Instant::now();
    let mut ids = Vec::new();
    let mut timeouts = 0;
    while started.elapsed() < ms(2500) {
        let body = (ids.len() + timeouts).to_string();
        match publisher.publish("k", "T", &body) {
            Ok(id) => ids.push((body, id)),
            Err(_) => timeouts += 1,
        }
        thread::sleep(ms(2));
    }
    assert!(timeouts > 0, "some publishes should time out");

    for (body, id) in [ids.first(), ids.last()].into_iter().flatten() {
        assert_eq!(&body_of(&server, topic, *id), body);
    }

    consumer.drain(WAIT_TIMEOUT).unwrap();
    let bodies = seen.all();
    let mut handled = bodies.iter();
    for (body, _) in &ids {
        assert!(handled.any(|b| b == body), "{body} is lost or out of order");
    }

    let mut once = bodies.clone();
    once.sort();
    once.dedup();
    assert_eq!(once.len(), bodies.len(), "something was handled twice");
}
in_modes!(brief_server_hang_causes_only_timeouts: ordered, work_queue, leased_queue);

fn idle_reads_outlast_command_timeout(Mode { delivery, .. }: Mode) {
    let server = server();
    let url = format!(
        "127.0.0.1:{},syncTimeout=200,connectTimeout=5000",
        server.port()
    );
    for block in [HOUR, ms(1500)] {
        let topic = &*unique_topic();
        let streams = open(&url, topic, 2);
        let seen = Seen::default();
        let consumer = recording(
            streams
                .consumer(topic)
                .delivery(delivery)
                .name("c")
                .block_timeout(block),
            &seen,
        )
        .start()
        .unwrap();
        wait_until_running(&consumer);
        wait_until("the lane connections", || {
            connections(&server, topic).len() == total_lanes(delivery, 2)
        });
        let before = connections(&server, topic);

        // No connection may be replaced during this time.
        thread::sleep(ms(3500));
        assert_eq!(connections(&server, topic), before);
        assert!(consumer.partitions().iter().all(|p| p.connects == 1));

        publish(&streams, topic, 0..1);
        seen.wait_for(1);
        assert_eq!(warned(topic), [""; 0]);
    }

    let streams = open(&url, "idle0", 1);
    let forever = streams
        .consumer("idle0")
        .delivery(delivery)
        .block_timeout(Duration::ZERO);
    let e = recording(forever, &Seen::default()).start().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(e.to_string().contains("block_timeout"), "{e}");
}
in_modes!(idle_reads_outlast_command_timeout: ordered, work_queue, leased_queue);

fn reply_within_read_slack_is_accepted(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer(topic)
            .delivery(delivery)
            .name("c")
            .block_timeout(SECOND),
        &seen,
    )
    .start()
    .unwrap();
    wait_until_running(&consumer);

    // Longer than BLOCK, so that one read is certain to be late.
    let mut sleeper = server.client().unwrap();
    let mut adder = server.client().unwrap();
    sleeper.send(&["DEBUG", "SLEEP", "1.8"]).unwrap();
    adder
        .send(&["XADD", &stream_key(topic, 0), "*", "t", "T", "b", "kept"])
        .unwrap();
    assert_eq!(seen.wait_for(1), ["kept"]);

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["kept"]);
    assert_eq!(consumer.partitions()[0].connects, 1);
    assert_eq!(warned(&format!("topic={topic} partition=")), [""; 0]);
}
in_modes!(reply_within_read_slack_is_accepted: ordered, work_queue, leased_queue);

/// Starts a stub server with one partition. `read` supplies the reply to the nth `XREAD`, counting
/// from 1.
fn scripted(read: impl Fn(usize) -> StubResponse + Send + 'static) -> Stub {
    let mut reads = 0;
    Stub::start(move |args, _| match &args[0][..] {
        b"HMGET" if args[1].starts_with(b"re:m:") => {
            StubResponse::Reply(one_partition_metadata(args))
        }
        b"HMGET" => StubResponse::Reply(Reply::Array(vec![Reply::Nil; args.len() - 2])),
        // Only partition 0 has a stream.
        b"EXISTS" if args.len() > 2 => StubResponse::Reply(Reply::Int(0)),
        b"EXISTS" | b"HSET" | b"HSETNX" | b"HLEN" => StubResponse::Reply(Reply::Int(1)),
        b"HGET" if args[1].starts_with(b"re:o:") => StubResponse::Reply(Reply::Nil),
        b"TIME" => StubResponse::Reply(Reply::Array(vec![Reply::bulk("1"), Reply::bulk("1")])),
        // The consumer registers.
        b"EVAL" if args[3].starts_with(b"re:c:") => StubResponse::Reply(Reply::bulk("")),
        // Its metadata is stored, and its source ID is 1.
        b"EVAL" | b"EVALSHA" if args[3].starts_with(b"re:m:") => StubResponse::Reply(Reply::Int(1)),
        _ if uses_lease(args) => StubResponse::Reply(owner_reply(args)),
        b"HGETALL" | b"ZRANGE" => StubResponse::Reply(Reply::Array(Vec::new())),
        b"XREAD" => {
            reads += 1;
            read(reads)
        }
        _ => StubResponse::Default,
    })
    .unwrap()
}

/// Returns an `XREAD` reply with one message.
fn one_message() -> Vec<u8> {
    let fields = ["t", "T", "b", "kept"].map(Reply::bulk).to_vec();
    let entry = Reply::Array(vec![Reply::bulk("5-1"), Reply::Array(fields)]);
    let stream = vec![Reply::bulk("re:s:{stub}:0"), Reply::Array(vec![entry])];
    Reply::Array(vec![Reply::Array(stream)]).to_bytes()
}

#[test]
fn late_read_reconnects_only_beyond_read_slack() {
    const NIL: &[u8] = b"*-1\r\n";

    for (slack, connects) in [(3000, 1), (100, 2)] {
        // The second reply takes 1.9 times BLOCK, and the third has a message.
        let stub = scripted(|n| match n {
            1 => StubResponse::Bytes(NIL.to_vec()),
            2 => StubResponse::Delay(ms(950), NIL.to_vec()),
            3 => StubResponse::Bytes(one_message()),
            _ => StubResponse::Delay(ms(400), NIL.to_vec()),
        });
        let streams = open(&stub.url(), "stub", 1);
        let seen = Seen::default();
        let reads = streams.consumer("stub").name("c").block_timeout(ms(500));
        let consumer = recording(reads.read_timeout(ms(slack)), &seen)
            .start()
            .unwrap();

        seen.wait_for(1);
        wait_until("two more reads", || stub.count("XREAD") >= 5);
        assert_eq!(seen.all(), ["kept"]);
        let p = &consumer.partitions()[0];
        assert_eq!((p.connects, p.failures), (connects, 0));
    }
}

fn dead_link_is_detected_within_timeouts(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), topic, 1)
        .connect_timeout(2 * SECOND)
        .publish_timeout(4 * SECOND);
    let streams = Streams::open(settings).unwrap();
    let block = 3 * SECOND;
    let slack = SECOND;
    let publisher = streams.publisher(topic).unwrap();

    let seen = Seen::default();
    let consumer = recording(
        streams
            .consumer(topic)
            .delivery(delivery)
            .name("c")
            .block_timeout(block)
            .read_timeout(slack),
        &seen,
    )
    .start()
    .unwrap();
    wait_until_running(&consumer);

    // After this message the lane starts a new idle read, which is still blocked at the cut.
    publisher.publish("k", "T", "before").unwrap();
    seen.wait_for(1);
    wait_until_idle(&streams);
    wait_until_lanes_block(&server, topic, total_lanes(delivery, 1));

    relay.fault_existing(Direction::Requests, Fault::BlackHole);
    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    let cut = Instant::now();
    server
        .command(&["XADD", &stream_key(topic, 0), "*", "t", "T", "b", "direct"])
        .unwrap();
    publisher.publish("k", "T", "resent").unwrap();
    assert!(cut.elapsed() < 4 * SECOND, "{:?}", cut.elapsed());
    assert_eq!(seen.wait_for(3), ["before", "direct", "resent"]);

    let took = cut.elapsed();
    assert!(took <= block + slack + 2 * SECOND, "{took:?}");
    let address = relay.addr().to_string();
    wait_for_log(&[
        "WARN",
        "event=server_silent",
        &address,
        "no reply within 1000 ms",
    ]);

    let id = publisher.publish("k", "T", "after").unwrap();
    assert_eq!(seen.wait_for(4)[3], "after");
    wait_until("a commit over another connection", || {
        is_committed(&server, delivery, topic, 0, id)
    });
}
in_modes!(dead_link_is_detected_within_timeouts: ordered, work_queue, leased_queue);

#[test]
fn failed_check_is_logged_with_the_key_of_its_stream() {
    // The failover check of an ordered lane.
    let server = server();
    let topic = "between-reads";
    let mut has_read = false;
    let front = proxy::intercepting_proxy(&server, move |args, _| {
        has_read |=
            args[0].starts_with(b"XREAD") && args.iter().any(|arg| arg.starts_with(b"re:s:"));
        (has_read && proxy::is_command(args, "INFO")).then_some(StubResponse::Close)
    });
    let streams = open(&front.url(), topic, 1);
    let builder = streams.consumer(topic).name("c").block_timeout(SHORT);
    let _consumer = recording(builder, &Seen::default()).start().unwrap();
    wait_until("a read", || front.count("XREAD") > 0);

    publish(&open(&server.url(), topic, 1), topic, 0..1);
    let operation = format!("check the stream on {}", stream_key(topic, 0));
    // The first failure of an outage is logged at debug level.
    let lines = wait_for_log(&["request failed, retrying", &operation]);
    assert!(!lines[0].contains("applied"), "{lines:?}");
}

#[test]
fn xread_blocks_for_the_configured_time_plus_jitter() {
    let server = server();
    let streams = open(&server.url(), "millis", 1);
    let mut monitor = server.client().unwrap();
    monitor.command(&["MONITOR"]).unwrap();

    for block in [1000, 250_000, 999_000, 1_500_000, 500] {
        let block = Duration::from_micros(block);
        let reads = streams.consumer("millis").name("c").block_timeout(block);
        let consumer = match recording(reads, &Seen::default()).start() {
            Ok(consumer) => consumer,
            Err(e) => {
                assert!(block < ms(1) && e.kind() == ErrorKind::Config, "{e}");
                continue;
            }
        };

        let wanted = block.as_millis().max(1);
        let jittered = wanted..=wanted + (wanted / 10).min(100);
        let next_block_ms = || loop {
            let line = monitor.receive().unwrap().text();
            if let Some((_, rest)) = line.split_once("\"XREAD\" \"BLOCK\" \"") {
                let block_ms: u128 = rest.split('"').next().unwrap().parse().unwrap();
                // BLOCK is capped at one second until the first read succeeds.
                assert!(
                    jittered.contains(&block_ms) || block_ms == wanted.min(1000),
                    "{line}"
                );
                break block_ms;
            }
        };

        assert!(
            std::iter::repeat_with(next_block_ms)
                .take(10)
                .any(|t| t > wanted || wanted < 10)
        );
        let _ = consumer.stop();

        // Discard the remaining MONITOR output of this consumer.
        let mark = wanted.to_string();
        server.command(&["ECHO", &mark]).unwrap();
        while !monitor.receive().unwrap().text().contains("\"ECHO\"") {}
    }
}

#[test]
fn handshake_timeout_names_server() {
    let mute = Stub::start(|_, _| StubResponse::Nothing).unwrap();
    let server = server();
    server.pause().unwrap();

    let frozen = format!("127.0.0.1:{}", server.port());
    for address in [frozen, mute.addr().to_string()] {
        let settings = settings(&address, "t", 1).publish_timeout(TOO_LONG);
        let open = || Streams::open(settings.connect_timeout(ms(400)));
        let e = assert_prompt("the handshake", open).unwrap_err();
        assert_eq!(
            (e.kind(), e.outcome()),
            (ErrorKind::Connect, Outcome::NotApplied)
        );
        assert_timeout_message(&e, &["connect at", &address, "HELLO", "within 400 ms"]);
    }

    server.resume().unwrap();
}

fn killed_connection_is_replaced_without_errors(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open_with_timeout(&server.url(), topic, NEVER);
    let seen = Seen::default();
    let consumer = recording(streams.consumer(topic).delivery(delivery).name("c"), &seen)
        .start()
        .unwrap();
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", "first").unwrap();
    wait_until_running(&consumer);

    let kill = || {
        server
            .command(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap()
    };

    // The call must not wait for any part of its timeout.
    let earlier_adds = call_count(&server, "xadd");
    kill();
    let shared = publisher.clone();
    let second = thread::spawn(move || shared.publish("k", "T", "second"));
    wait_until("the publish", || second.is_finished());
    second.join().unwrap().unwrap();
    assert_eq!(call_count(&server, "xadd"), earlier_adds + 1);

    kill();
    let bodies = ["third", "fourth"];
    let batch = bodies.map(|b| Record::new("T", b).key("k"));
    for stored in publisher.send_batch(&batch) {
        stored.unwrap();
    }

    let calls = AtomicUsize::new(0);
    let stop_flag = AtomicBool::new(false);
    let (ids, errors) = thread::scope(|s| {
        let end = StopOnDrop(&stop_flag);
        let publishing = s.spawn(|| {
            let mut ids = Vec::new();
            let mut errors = Vec::new();
            while !stop_flag.load(Relaxed) {
                let body = (ids.len() + errors.len()).to_string();
                match publisher.publish("k", "T", &body) {
                    Ok(_) => ids.push(body),
                    Err(e) => errors.push((body, e)),
                }
                calls.fetch_add(1, Relaxed);
            }

            (ids, errors)
        });

        let wait_for_calls = || {
            let before = calls.load(Relaxed);
            wait_until("publishing to resume", || calls.load(Relaxed) > before + 2);
        };
        for _ in 0..100 {
            wait_for_calls();
            kill();
        }

        // All of those kills may fall between calls, so also kill a call that the server holds.
        wait_for_calls();
        run_command(&server, &["CLIENT", "PAUSE", "60000", "WRITE"]);
        wait_until("a blocked XADD", || has_blocked_client(&server, "xadd"));

        kill();
        run_command(&server, &["CLIENT", "UNPAUSE"]);
        drop(end);
        publishing.join().unwrap()
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();

    let handled = seen.all();
    for body in &ids {
        assert!(
            handled.contains(body),
            "{body} was stored and never handled"
        );
    }

    assert!(errors.is_empty(), "{errors:?}");
    assert_eq!(
        usize::try_from(stream_len(&server, topic, 0)),
        Ok(4 + ids.len())
    );
}
in_modes!(killed_connection_is_replaced_without_errors: ordered, work_queue, leased_queue);

fn has_blocked_client(server: &PrivateServer, command: &str) -> bool {
    let command = format!(" cmd={command} ");
    command_text(server, &["CLIENT", "LIST"])
        .lines()
        .any(|client| client.contains(" flags=b") && client.contains(&command))
}

/// Only writes can have an unknown outcome.
#[test]
fn read_error_does_not_mention_an_outcome() {
    let server = server();
    let streams = open(&server.url(), "read-outcome", 1);
    let builder = streams
        .consumer("read-outcome")
        .name("c")
        .block_timeout(SECOND / 2); // A longer read is idle, and closing it is no error.
    let consumer = recording(builder, &Seen::default()).start().unwrap();
    wait_until_running(&consumer);
    wait_until_lanes_block(&server, "read-outcome", 1);

    server.kill();
    let errors = || logged(&["topic=read-outcome ", ": read on re:s:"]);
    wait_until("the read error", || !errors().is_empty());
    assert!(!errors().concat().contains("applied"), "{:?}", errors());
}

/// No read times out, so a command that waits for one fails.
#[test]
fn blocking_reads_do_not_delay_other_commands() {
    let server = server();
    let streams = open(&server.url(), "wait16", 16);
    let reads = |name| streams.consumer("wait16").name(name).block_timeout(NEVER);
    let seen = Seen::default();
    let _consumer = recording(reads("c").commit_interval(SHORT), &seen)
        .start()
        .unwrap();
    let publisher = streams.publisher("wait16").unwrap();
    wait_until_idle(&streams);
    wait_until_lanes_block(&server, "wait16", 16);
    let before = connections(&server, "wait16");

    for (n, partition) in [0, 7, 7, 15].into_iter().enumerate() {
        let record = Record::new("T", "x").partition(partition);
        let id = publisher.send(&record).unwrap().id;
        seen.wait_for(n + 1);
        wait_until("the position to be stored", || {
            stored_position(&server, "wait16", "c", partition) == Some(id)
        });
    }

    let other = reads("other").start_from(StartFrom::Now);
    let other = recording(other, &Seen::default()).start().unwrap();
    wait_until_running(&other);
    let report = other.stop();
    assert!(report.still_running.is_empty() && report.uncommitted.is_empty());

    wait_until("the same connections as before", || {
        connections(&server, "wait16") == before
    });
}

/// A request fails if the server closes the connection just as it arrives. No periodic request may therefore fall due
/// when the timeout does, as a renewal does after two seconds by default.
fn server_idle_timeout_causes_no_errors(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let reads = streams.consumer(topic).delivery(delivery).name("c");
    let reads = reads.lease_ttl(DAY).lease_renew(NEVER);

    // Longer than the server's timeout, so that the flusher's connection goes idle.
    let consumer = recording(reads.commit_interval(ms(3000)), &seen)
        .start()
        .unwrap();

    // A lane is blocked in XREAD and therefore exempt. The reclaimer and the leases of a work queue are never idle.
    let idle_clients: &[_] = match delivery {
        config::Delivery::WorkQueue => &["streams-pub:"],
        _ => &["streams-pub:", "streams-positions:", "streams-leases:"],
    };

    let publisher = streams.publisher(topic).unwrap();
    for n in 0..2 {
        let id = publisher.publish("k", "T", n.to_string()).unwrap();
        wait_until("the commit", || {
            is_committed(&server, delivery, topic, 0, id)
        });

        run_command(&server, &["CONFIG", "SET", "timeout", "1"]);
        for name in idle_clients {
            wait_until(name, || connections(&server, name).is_empty());
        }
        run_command(&server, &["CONFIG", "SET", "timeout", "0"]);
    }

    publisher.publish("k", "T", "2").unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["0", "1", "2"]);
    assert_eq!(consumer.partitions()[0].connects, 1);
    assert_eq!(warned(topic), [""; 0]);
}
in_modes!(server_idle_timeout_causes_no_errors: ordered, work_queue, leased_queue);
