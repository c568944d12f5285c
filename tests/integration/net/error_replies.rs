//! Servers that are reachable but reject connections or commands.

use std::{fmt::Debug, thread, time::Instant};

use streamlane::{
    config::{Commit, Delivery},
    consumer::LaneState,
    health::Cause,
    testing::{Aof, PrivateServer, Reply},
    *,
};

use crate::support::{
    harness::{Stub, StubResponse},
    *,
};

#[track_caller]
fn assert_rejected(e: &Error, class: ServerErrorKind, code: &str, retryable: bool) {
    let actual = (e.server_error_kind(), e.server_code(), e.outcome());
    assert_eq!(
        actual,
        (Some(class), Some(code), Outcome::NotApplied),
        "{e}"
    );
    assert_eq!(e.is_retryable(), retryable, "{e}");
}

/// Asserts that each partition logged at most one warning or error, besides the `expected` events.
#[track_caller]
fn assert_few_warnings(topic: &str, partitions: u32, expected: &[&str]) {
    for p in 0..partitions {
        let mut lines = warned(&format!("topic={topic} partition={p} "));
        lines.retain(|l| !expected.iter().any(|event| l.contains(event)));
        assert!(lines.len() <= 1, "{lines:#?}");
    }
}

fn database_is_selected_after_every_reconnect(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let url = format!("{}/5", server.tcp_url());
    let streams = open(&url, topic, 2);
    let seen = Seen::default();
    let consumer = streams.consumer(topic).delivery(delivery).name("c");
    let consumer = recording(consumer.commit_interval(ms(5)), &seen)
        .start()
        .unwrap();

    let publisher = streams.publisher(topic).unwrap();
    let dedicated = publisher.dedicated();
    let mut stored = 0;
    for _ in 0..50 {
        for n in 0..4 {
            stored += usize::from(publisher.publish("", "T", n.to_string()).is_ok());
        }
        stored += usize::from(dedicated.publish("", "T", "dedicated").is_ok());
        server
            .command(&["CLIENT", "KILL", "TYPE", "normal"])
            .unwrap();
    }

    wait_until("publishing to resume", || {
        publisher.publish("", "T", "last").is_ok()
    });

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert!(seen.len() > stored, "{} of {stored}", seen.len());
    assert_eq!(server.command(&["DBSIZE"]).unwrap().int(), Some(0));
    let keys = server.command(&["INFO", "keyspace"]).unwrap().text();
    assert!(keys.contains("db5:"), "{keys}");
}
in_modes!(database_is_selected_after_every_reconnect: ordered, work_queue, leased_queue);

#[test]
fn unknown_database_is_a_configuration_error() {
    let server = server();
    let url = format!("{}/99", server.tcp_url());
    let started = Instant::now();
    let e = Streams::open(settings(&url, "base", 2)).unwrap_err();
    assert!(started.elapsed() < 5 * SECOND);
    assert_eq!(e.kind(), ErrorKind::Config);
    let address = format!("127.0.0.1:{}", server.port());
    for word in ["database 99", "databases", &address] {
        assert!(e.to_string().contains(word), "{word}: {e}");
    }
}

#[test]
fn password_with_special_characters_works_and_is_redacted() {
    const PASSWORD: &str = "p@s#s/%25+:=?&x";
    const ENCODED: &str = "p%40s%23s%2F%2525%2B%3A%3D%3F%26x";

    let server = PrivateServer::builder()
        .tcp()
        .password(PASSWORD)
        .start()
        .unwrap();
    let address = format!("127.0.0.1:{}", server.port());
    let mut printed = Vec::new();
    let mut print = |value: &dyn Debug| printed.push(format!("{value:?} {value:#?}"));
    let mut errors = Vec::new();

    let by_url = settings(&format!("redis://:{ENCODED}@{address}"), "secret", 1);
    let by_fields = settings(&address, "secret", 1)
        .username("default")
        .password(PASSWORD);
    let by_option = settings(&format!("{address},password={PASSWORD}"), "secret", 1);
    for settings in [by_url, by_fields, by_option] {
        print(&settings);
        let streams = Streams::open(settings).unwrap();
        let seen = Seen::default();
        let consumer = recording(streams.consumer("secret").name("c"), &seen);
        print(&consumer);

        let consumer = consumer.start().unwrap();
        let publisher = streams.publisher("secret").unwrap();
        publisher.publish("k", "T", "hello").unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), ["hello"]);
        print(&(&streams, &publisher, &consumer, consumer.partitions()));
    }

    let raw = format!("redis://:{PASSWORD}@{address}");
    let e = Streams::connect(raw).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);

    for word in ["password", "%23"] {
        assert!(e.to_string().contains(word), "{word}: {e}");
    }

    errors.push(e);
    for wrong in [format!("{PASSWORD}!"), String::new()] {
        let wrong = settings(&address, "secret", 1).password(&*wrong);
        let started = Instant::now();
        let e = Streams::open(wrong).unwrap_err();
        assert!(
            started.elapsed() < 5 * SECOND,
            "authentication errors are not retried"
        );
        assert_eq!(e.server_error_kind(), Some(ServerErrorKind::Auth), "{e}");
        assert!(
            e.to_string().contains(&address) && !e.is_retryable(),
            "{e:?}"
        );
        errors.push(e);
    }

    print(&errors);
    printed.extend(errors.iter().map(ToString::to_string));
    printed.extend(logged(&[]));
    for text in printed {
        assert!(
            !text.contains(PASSWORD) && !text.contains(ENCODED),
            "{text}"
        );
    }
}

#[test]
fn client_name_is_sanitized_and_optional() {
    let server = server();
    let rules = [
        "ACL", "SETUSER", "plain", "on", ">pw", "~*", "&*", "+@all", "-client",
    ];
    server.command(&rules).unwrap();

    let restricted = format!("redis://plain:pw@127.0.0.1:{}", server.port());
    for (url, listed) in [(&*restricted, 0), (&server.tcp_url(), 1)] {
        let streams = open(url, "greet", 1);
        let seen = Seen::default();
        let consumer = recording(streams.consumer("greet").name("büro eins"), &seen)
            .start()
            .unwrap();
        publish(&streams, "greet", 0..1);
        seen.wait_for(1);
        wait_until_running(&consumer);
        assert_eq!(
            connections(&server, "streams-rd:greet:b-ro-eins:p0").len(),
            listed
        );

        consumer.drain(WAIT_TIMEOUT).unwrap();
        let positions = server.command(&["EXISTS", "re:p:{greet}:büro eins"]);
        assert_eq!(positions.unwrap().int(), Some(1));
    }
    assert_eq!(warned("greet"), [""; 0]);
}

fn maxclients_is_reported_without_reconnect_storm(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.tcp_url(), topic, 16);
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", "first").unwrap();
    let mut admin = server.client().unwrap();

    // This client, the publisher and the delay scheduler.
    let present = 3;
    wait_until("the startup connection to close", || {
        let clients = admin.command(&["CLIENT", "LIST"]).unwrap().text();
        clients.lines().count() == present
    });

    let mut limit = |n: usize| {
        let n = n.to_string();
        admin.command(&["CONFIG", "SET", "maxclients", &n]).unwrap();
    };
    limit(present);
    let full = settings(&server.tcp_url(), topic, 16).start_timeout(ms(1500));
    let e = Streams::open(full).unwrap_err();
    assert_rejected(&e, ServerErrorKind::Transient, "ERR", true);

    let address = format!("127.0.0.1:{}", server.port());
    for word in ["connect", "maxclients", &address] {
        assert!(e.to_string().contains(word), "{word}: {e}");
    }

    // Allow enough connections for startup and some of the lanes.
    limit(present + 7);
    let seen = Seen::default();
    let consumer = recording(streams.consumer(topic).delivery(delivery).name("c"), &seen)
        .start()
        .unwrap();

    let running_lanes = || {
        let all = consumer.partitions();
        all.iter().filter(|p| p.state == LaneState::Running).count()
    };
    wait_until("some lanes to run", || running_lanes() >= 3);
    let is_reported = || streams.health().description.contains("maxclients");
    wait_until("health to mention maxclients", is_reported);
    wait_until("the lanes without a connection to be reported", || {
        let problems = streams.health().problems;
        let mut of_lanes = problems.iter().filter(|p| p.subject.starts_with(topic));
        of_lanes.any(|p| p.status == health::Status::Unhealthy)
    });

    let mut rejected = || {
        let info = admin.command(&["INFO", "stats"]).unwrap().text();
        let line = info
            .lines()
            .find_map(|l| l.strip_prefix("rejected_connections:"));
        line.unwrap().trim().parse::<u64>().unwrap()
    };

    let began = Instant::now();
    let before = rejected();
    thread::sleep(4 * SECOND);
    let connects = rejected() - before;
    let took = began.elapsed();

    // The attempts of all lanes together slow down to one per second.
    assert!(
        (1..=took.as_secs() + 50).contains(&connects),
        "{connects} in {took:?}"
    );

    admin
        .command(&["CONFIG", "SET", "maxclients", "1000"])
        .unwrap();
    let raised_at = Instant::now();
    wait_until("all lanes to run", || {
        running_lanes() == consumer.partitions().len()
    });
    assert!(
        raised_at.elapsed() < 5 * SECOND,
        "{:?}",
        raised_at.elapsed()
    );
    assert_few_warnings(topic, 16, &[]);
}
in_modes!(maxclients_is_reported_without_reconnect_storm: ordered, work_queue, leased_queue);

fn rejected_reads_back_off_and_resume(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let user = |more: &str| {
        let rules = [
            "ACL", "SETUSER", "reader", "on", ">pw", "~*", "&*", "+@all", more,
        ];
        server.command(&rules).unwrap();
    };

    let read = if delivery == Delivery::Ordered {
        "xread"
    } else {
        "xreadgroup"
    };
    user("+@all");
    let url = format!("redis://reader:pw@127.0.0.1:{}", server.port());
    let streams = open(&url, topic, 4);
    let seen = Seen::default();

    // Only a new read is rejected.
    let consumer = streams.consumer(topic).block_timeout(SECOND);
    let consumer = recording(consumer.delivery(delivery).name("c"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let refuse = |inject: &dyn Fn(), fix: &dyn Fn(), class: &str, tag: &str| {
        inject();
        wait_until("health to report the error", || {
            let health = streams.health();
            health.cause == Cause::Refused && health.description.contains(class)
        });
        assert!(
            consumer
                .partitions()
                .iter()
                .any(|p| p.state == LaneState::Refused)
        );

        let began = Instant::now();
        let before = server_stat(&server, "total_connections_received");
        let reads = server_stat(&server, "total_error_replies");
        let used = lane_threads(topic).1;
        thread::sleep(2 * SECOND);

        let connects = server_stat(&server, "total_connections_received") - before - 2; // Exclude the two INFO connections.
        let reads = server_stat(&server, "total_error_replies") - reads;
        let used = lane_threads(topic).1.saturating_sub(used);
        let took = began.elapsed();
        assert!(connects <= took.as_secs() + 1, "{connects} in {took:?}");
        assert!(
            (1..=total_lanes(delivery, 4) as u64 * (took.as_secs() + 1)).contains(&reads),
            "{reads} refused reads in {took:?}"
        );
        assert!(used < took.mul_f64(0.02), "{used:?} in {took:?}");

        fix();
        let fixed_at = Instant::now();
        let handled = seen.len();
        for p in 0..4 {
            let publisher = streams.publisher(topic).unwrap();
            publisher.send(&Record::new("T", tag).partition(p)).unwrap();
        }
        seen.wait_for(handled + 4);
        assert!(fixed_at.elapsed() < 5 * SECOND, "{:?}", fixed_at.elapsed());
    };

    refuse(
        &|| user(&format!("-{read}")),
        &|| user("+@all"),
        "NOPERM",
        "permitted",
    );

    let key = &stream_key(topic, 2);
    refuse(
        &|| {
            server.command(&["SET", key, "no stream"]).unwrap();
        },
        &|| {
            server.command(&["DEL", key]).unwrap();
        },
        "WRONGTYPE",
        "retyped",
    );

    // Replacing the stream is also reported as a loss.
    let losses = [
        "event=gap_detected",
        "event=unread_trimmed",
        "event=group_lost",
    ];
    assert_few_warnings(topic, 4, &losses);

    for p in 0..4 {
        let lane = format!("topic={topic} partition={p} consumer=c");
        let log_lines = logged(&["INFO reading resumed", &lane]);
        let outages = if p == 2 { 2 } else { 1 };
        assert_eq!(log_lines.len(), outages, "{log_lines:?}");
    }
}
in_modes!(rejected_reads_back_off_and_resume: ordered, work_queue, leased_queue);

#[test]
fn noreplicas_rejects_publishes_and_defers_commits() {
    for commit in [Commit::Interval, Commit::Batch] {
        let topic = format!("few{commit:?}");
        let server = PrivateServer::builder()
            .tcp()
            .aof(Aof::EverySecond)
            .start()
            .unwrap();
        let streams = open(&server.url(), &topic, 4);
        let seen = Seen::default();
        let consumer = streams.consumer(&topic).name("c").commit(commit);
        let consumer = match commit {
            Commit::Interval => consumer.commit_interval(ms(20)),
            _ => consumer,
        };
        let publisher = streams.publisher(&topic).unwrap();
        let consumer = recording(consumer, &seen).start().unwrap();
        consumer.pause();

        let mut ids = Vec::new();
        for p in 0..4 {
            let record = Record::new("T", "kept").partition(p);
            ids.push(publisher.send(&record).unwrap().id);
        }

        let need = |n: &str| server.command(&["CONFIG", "SET", "min-replicas-to-write", n]);
        need("1").unwrap();
        consumer.resume();
        let e = publisher.publish("k", "T", "refused").unwrap_err();
        assert_rejected(&e, ServerErrorKind::Transient, "NOREPLICAS", true);
        let key = format!("publish on re:s:{{{topic}}}:");
        assert!(e.to_string().contains(&key), "{e}");
        seen.wait_for(4);

        let began = Instant::now();
        let before = server_stat(&server, "total_connections_received");
        thread::sleep(2 * SECOND);
        let connects = server_stat(&server, "total_connections_received") - before - 1;

        // In a sync mode, each lane may reconnect once.
        assert!(connects <= 4 + began.elapsed().as_secs(), "{connects}");
        need("0").unwrap();
        let stored = |id: &StreamId| {
            let key = format!("re:p:{{{topic}}}:c");
            let all = server.command(&["HGETALL", &key]).unwrap();
            let text = format!("{id}|");
            all.items().iter().any(|v| v.text().starts_with(&text))
        };

        let fixed_at = Instant::now();
        wait_until("all positions to be stored", || ids.iter().all(stored));
        assert!(fixed_at.elapsed() < 5 * SECOND, "{:?}", fixed_at.elapsed());

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), ["kept"; 4]);
        assert_few_warnings(&topic, 4, &[]);
        let lines = warned(&format!("topic={topic} consumer=c"));
        let is_renewal = |line: &&String| line.contains("event=lease_renewal_failed");
        let renewals = lines.iter().filter(is_renewal).count();
        assert!(renewals <= 1 && lines.len() - renewals <= 1, "{lines:#?}");
    }
}

fn busy_or_paused_server_loses_no_messages(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    server
        .command(&["CONFIG", "SET", "lua-time-limit", "100"])
        .unwrap();
    let streams = open(&server.url(), topic, 4);
    let seen = Seen::default();
    let handled = seen.clone();

    let consumer = streams.consumer(topic).delivery(delivery).name("c");
    let consumer = if delivery == Delivery::Ordered {
        consumer.block_timeout(ms(300)).read_ahead(false)
    } else {
        // Idle queue lanes must stay in their reads. They pipeline a gap check with each read,
        // and reconnect to cancel the read if the check is rejected.
        consumer.block_timeout(10 * SECOND)
    };

    let consumer = consumer
        .read_timeout(10 * SECOND)
        .commit_interval(ms(20))
        .handler(move |m| {
            handled.push(String::from_utf8_lossy(m.body()).into_owned());
            // Make the next read arrive while the script is running.
            if m.body() == b"0" {
                thread::sleep(ms(500));
            }
            Ok(())
        })
        .start()
        .unwrap();
    let publisher = streams.publisher(topic).unwrap();
    wait_until_running(&consumer);

    wait_until("all lanes to block", || {
        blocked_lanes(&server).len() == consumer.partitions().len()
    });

    publisher.publish("k", "T", "0").unwrap();
    seen.wait_for(1);

    let mut script = server.client().unwrap();
    let spin = "local t = redis.call('TIME') local till = t[1] * 1000 + t[2] / 1000 + 3000 \
                repeat t = redis.call('TIME') until t[1] * 1000 + t[2] / 1000 > till";
    script.send(&["EVAL", spin, "0"]).unwrap();

    let mut busy = 0;
    let mut stored = vec!["0".to_owned()];
    let began = Instant::now();
    while began.elapsed() < 4 * SECOND {
        let body = (stored.len() + busy).to_string();
        match publisher.publish("k", "T", &body) {
            Ok(_) => stored.push(body),
            Err(e) => {
                assert_rejected(&e, ServerErrorKind::Transient, "BUSY", true);
                busy += 1;
            }
        }
        thread::sleep(ms(20));
    }
    assert!(busy > 0, "the server was never busy");
    seen.wait_for(stored.len());

    server
        .command(&["CLIENT", "PAUSE", "3000", "WRITE"])
        .unwrap();
    let began = Instant::now();
    publisher.publish("k", "T", "paused").unwrap();
    assert!(
        began.elapsed() > SECOND,
        "the publish should wait for the pause"
    );

    stored.push("paused".to_owned());
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), stored);

    for p in consumer.partitions() {
        assert_eq!((p.failures, p.skipped, p.connects), (0, 0, 1), "{p}");
    }
    assert_few_warnings(topic, 4, &[]);
    let log_lines = warned(&format!("topic={topic} partition="));
    assert!(
        log_lines.iter().any(|l| l.contains("BUSY")),
        "no lane logged BUSY"
    );
}
in_modes!(busy_or_paused_server_loses_no_messages: ordered, work_queue, leased_queue);

fn fetch_size_shrinks_to_fit_output_buffer_limit(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let limit = "normal 1048576 0 0";
    let limit = ["CONFIG", "SET", "client-output-buffer-limit", limit];
    server.command(&limit).unwrap();

    let streams = open(&server.url(), topic, 1);
    let publisher = streams.publisher(topic).unwrap();
    let bodies: Vec<_> = (0..40)
        .map(|n| format!("{n}{}", "x".repeat(100_000)))
        .collect();
    for body in &bodies {
        publisher.publish("k", "T", body).unwrap();
    }

    let seen = Seen::default();
    let recorded = seen.clone();

    // A work queue would size its reads by the speed of a message handler.
    let handler = queue::batched(move |m| {
        recorded.push(String::from_utf8_lossy(m.body()).into_owned());
        Ok(())
    });
    let consumer = streams
        .consumer(topic)
        .delivery(delivery)
        .name("c")
        .batch_handler(handler)
        .start()
        .unwrap();
    seen.wait_for(40);

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert!(
        seen.all() == bodies,
        "messages lost, duplicated or reordered"
    );
    let p = &consumer.partitions()[0];
    assert!(p.connects > 1, "the limit should have closed a connection");
    assert_few_warnings(topic, 1, &[]);
}
in_modes!(fetch_size_shrinks_to_fit_output_buffer_limit: ordered, work_queue, leased_queue);

#[test]
fn old_server_or_proxy_is_refused_with_its_name_and_the_required_version() {
    let cases: [(&[&str], &str); 4] = [
        (&["version", "6.2.14"], "Redis 6.2.14"),
        (&["server", "redis", "version", "6.0.0"], "Redis 6.0.0"),
        (&["server", "envoy", "version", "6.0.0"], "envoy 6.0.0"),
        (&["version", "1.2.0", "server", "a\nb"], "a\\nb 1.2.0"),
    ];
    for (hello, expected) in cases {
        let stub = Stub::start(move |args, _| match &args[0][..] {
            b"HELLO" => StubResponse::Reply(Reply::Array(
                hello.iter().copied().map(Reply::bulk).collect(),
            )),
            _ => StubResponse::Default,
        })
        .unwrap();
        let error = Streams::open(settings(&stub.url(), "old", 1)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Config, "{error}");

        let message = error.to_string();
        assert!(
            message.contains(expected) && message.contains("Redis 7.0"),
            "{message}"
        );
    }
}
