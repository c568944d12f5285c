//! A caller's timeout limits its own call. Connections are opened, replaced and searched independently of it.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::TopicSettings,
    health::Cause,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{cluster::single_node_cluster, *};

const TIMEOUT: Duration = Duration::from_millis(100);

/// Calls `test` with each blocking way to publish, once it is connected through its own relay.
fn for_each_blocking_api(
    server: &PrivateServer,
    timeout: Duration,
    test: impl Fn(&str, &Relay, &Streams, &dyn Fn() -> Result<StreamId>),
) {
    let apis = publish_apis(&open(&server.url(), "t", 1), "t").len();
    for i in 0..apis {
        let relay = Relay::to(server).unwrap();
        let streams = open_with_timeout(&relay.url(), "t", timeout);
        let (way, send) = publish_apis(&streams, "t").swap_remove(i);
        if way.contains("buffered") {
            continue;
        }

        let send = || send(TestMessage::default());
        wait_until(way, || send().is_ok());
        test(way, &relay, &streams, &send);
    }
}

#[test]
fn short_timeout_does_not_mark_the_server_as_down() {
    for_each_blocking_api(&server(), TIMEOUT, |way, relay, streams, send| {
        let start = Instant::now();
        relay.fault(Direction::Replies, Fault::BlackHole);
        for _ in 0..3 {
            send().unwrap_err();
            let is_down = streams.health().cause == Cause::Unreachable;
            assert!(!is_down || start.elapsed() > ms(900), "{way}");
        }

        relay.heal();
        wait_until(way, || send().is_ok());
    });
}

/// Checks that many calls take far less time than they would if each one waited for half of [`TIMEOUT`].
fn assert_fails_at_once(way: &str, send: &dyn Fn() -> Result<StreamId>) {
    let start = Instant::now();
    for _ in 0..1000 {
        assert_eq!(send().unwrap_err().outcome(), Outcome::NotApplied, "{way}");
        assert!(start.elapsed() < 100 * TIMEOUT, "{way}");
    }
}

#[test]
fn short_calls_fail_at_once_while_the_server_is_down() {
    let server = server();
    for_each_blocking_api(&server, TIMEOUT, |way, _, streams, send| {
        server.kill();
        wait_until(way, || send().unwrap_err().kind() == ErrorKind::Connect);
        wait_until(way, || streams.health().cause == Cause::Unreachable);
        assert_fails_at_once(way, send);

        server.restart().unwrap();
        wait_until(way, || send().is_ok());
    });
}

#[test]
fn short_calls_do_not_wait_for_a_patient_caller_that_connects() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "t", 2 * WAIT_TIMEOUT);
    let patient = streams.publisher("t").unwrap();
    let hasty = patient.clone().with_timeout(TIMEOUT);
    let send = || hasty.publish("k", "T", "hasty");

    server.kill();
    wait_until("the outage", || {
        send().unwrap_err().kind() == ErrorKind::Connect
    });
    thread::scope(|s| {
        s.spawn(|| patient.publish("k", "T", "patient").unwrap());
        thread::sleep(SHORT);
        assert_fails_at_once("hasty", &send);
        server.restart().unwrap();
    });
}

#[test]
fn short_calls_start_at_most_one_thread_per_second() {
    crate::support::process::run_isolated(|| {
        static THREADS: AtomicU64 = AtomicU64::new(0);
        config::on_thread_start(|role| {
            THREADS.fetch_add(u64::from(role.to_string() == "connect"), Relaxed);
        })
        .unwrap();

        let server = server();
        let streams = open(&server.url(), "t", 1);
        let publisher = streams.publisher("t").unwrap().with_timeout(ms(2));
        server.kill();

        let start = Instant::now();
        while start.elapsed() < 2 * SECOND {
            publisher.publish("k", "T", "x").unwrap_err();
            thread::sleep(ms(1));
        }
        let threads = THREADS.load(Relaxed);
        assert!(
            (1..=1 + start.elapsed().as_secs()).contains(&threads),
            "{threads}"
        );
    });
}

#[test]
fn dedicated_publisher_stores_the_messages_of_calls_that_time_out() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "t", HOUR);
    let publisher = streams
        .publisher("t")
        .unwrap()
        .with_timeout(ms(5))
        .dedicated();

    server.pause().unwrap();
    for _ in 0..10 {
        let result = publisher.publish("k", "T", "x");
        assert_publish_fails(result, ErrorKind::Timeout, Outcome::Unknown);
    }
    server.resume().unwrap();
    wait_until("the messages", || stream_len(&server, "t", 0) == 10);
}

/// Closes all connections, and checks that `send` uses a new one whose handshake outlasts several calls.
fn check_slow_handshake(way: &str, relay: &Relay, send: &dyn Fn() -> bool) {
    relay.fault_new(Direction::Replies, Fault::BlackHole);
    relay.reset();
    for _ in 0..3 {
        assert!(!send(), "{way}");
    }

    wait_until(way, || {
        // A handshake that starts after this line is held back too, so no call can use a connection that it opened.
        relay.fault_existing(Direction::Replies, Fault::Pass);
        (0..3).any(|_| send())
    });
    relay.heal();
}

#[test]
fn handshake_continues_after_the_timeout() {
    for_each_blocking_api(&server(), TIMEOUT, |way, relay, _, send| {
        check_slow_handshake(way, relay, &|| send().is_ok());
    });
}

#[test]
fn handshake_with_a_cluster_node_continues_after_the_timeout() {
    let server = single_node_cluster();
    let relay = Relay::to(&server).unwrap();
    let port = relay.addr().port().to_string();
    for (name, value) in [("port", &*port), ("ip", "127.0.0.1")] {
        let name = format!("cluster-announce-{name}");
        run_command(&server, &["CONFIG", "SET", &name, value]);
    }

    let spread = TopicSettings::default().co_locate_partitions(false);
    let settings = Settings::default()
        .url(relay.url())
        .publish_timeout(TIMEOUT);
    let streams = Streams::open(settings.with_topic("spread", spread)).unwrap();
    for topic in ["spread", "plain"] {
        let publisher = streams.publisher(topic).unwrap();
        let record = Record::new("T", "x").key("k");
        for record in [record.clone(), record.dedupe("id", HOUR)] {
            let send = || publisher.send(&record).is_ok();
            wait_until(topic, send);
            check_slow_handshake(topic, &relay, &send);
        }
    }
}

#[test]
fn silent_connection_is_replaced_although_all_timeouts_are_short() {
    for_each_blocking_api(&server(), TIMEOUT, |way, relay, _, send| {
        relay.fault_existing(Direction::Requests, Fault::Swallow);
        wait_until(way, || send().is_ok());
    });
}

#[test]
fn call_waits_until_the_primary_has_enough_replicas() {
    let server = server();
    let require = |n| run_command(&server, &["CONFIG", "SET", "min-replicas-to-write", n]);
    for_each_blocking_api(&server, WAIT_TIMEOUT, |way, _, _, send| {
        require("1");
        thread::scope(|s| {
            s.spawn(|| {
                thread::sleep(ms(200));
                require("0");
            });
            send().expect(way);
        });
    });
}

#[test]
fn callers_of_a_failed_connection_share_a_search() {
    const CALLERS: usize = 200;

    for direction in [Direction::Requests, Direction::Replies] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), "t", 10 * SECOND);
        let publisher = &streams.publisher("t").unwrap();
        publisher.publish("k", "T", "first").unwrap();
        publish_batch(&open(&server.url(), "t", 1), "t", 0..5000);

        relay.fault_existing(direction, Fault::Swallow);
        relay.fault_new(Direction::Replies, Fault::Delay(ms(10)));
        let mut returned: Vec<_> = thread::scope(|s| {
            let send = |n: usize| (publisher.publish("k", "T", n.to_string()).unwrap(), n);
            let callers: Vec<_> = (0..CALLERS).map(|n| s.spawn(move || send(n))).collect();
            callers.into_iter().map(|c| c.join().unwrap()).collect()
        });

        // Each search starts with this command. A thread that wakes up late needs another search.
        let searches = call_count(&server, "client|list");
        assert!((1..10).contains(&searches), "{searches}");

        returned.sort_unstable();
        let bodies: Vec<_> = returned.iter().map(|(_, n)| n.to_string()).collect();
        assert_eq!(stored_bodies(&server, "t", 0)[5001..], bodies);
    }
}

#[test]
fn handle_has_its_own_timeout_and_keeps_the_shared_connection() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "t", HOUR);
    let patient = streams.publisher("t").unwrap();
    patient.publish("k", "T", "first").unwrap();
    let hasty = patient.clone().with_timeout(ms(2));

    relay.fault(Direction::Replies, Fault::BlackHole);
    thread::scope(|s| {
        s.spawn(|| patient.publish("k", "T", "patient").unwrap());
        let call = |_| {
            let start = Instant::now();
            let result = hasty.publish("k", "T", "hasty");
            assert_eq!(result.unwrap_err().kind(), ErrorKind::Timeout);
            start.elapsed()
        };
        let mut times: Vec<_> = (0..100).map(call).collect();
        hasty
            .send_batch(&[Record::new("T", "x")])
            .remove(0)
            .unwrap_err();
        relay.heal();

        // Scheduling can only make a call slower.
        times.sort_unstable();
        assert!((1990..3000).contains(&times[0].as_micros()), "{times:?}");
    });

    assert_eq!(call_count(&server, "client|kill"), 0);
    assert_ne!(streams.health().cause, Cause::Unreachable);
}

/// Publishes from 200 threads while `outage` runs. Afterwards, the time would not suffice to resend one by one.
fn check_concurrent_resends(
    rules: &str,
    begin: impl FnOnce(&PrivateServer, &Relay),
    outage: impl FnOnce(&PrivateServer),
) {
    let user = format!("user app on >pw ~* +@all {rules}");
    let server = PrivateServer::builder().config(user).start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "t", 1).publish_timeout(16 * SECOND);
    let streams = Streams::open(settings.username("app").password("pw")).unwrap();
    let publisher = streams.publisher("t").unwrap();

    relay.fault_existing(Direction::Replies, Fault::BlackHole);
    begin(&server, &relay);
    let errors: Vec<_> = thread::scope(|s| {
        let send = || publisher.publish("k", "T", "x").err();
        let callers: Vec<_> = (0..200).map(|_| s.spawn(send)).collect();
        outage(&server);
        relay.fault(Direction::Replies, Fault::Delay(ms(100)));

        let results = callers.into_iter().map(|caller| caller.join().unwrap());
        results.flatten().collect()
    });

    assert_eq!(errors.len(), 0, "{}", errors[0]);
    assert_eq!(stream_len(&server, "t", 0), 200);
}

/// Like [`check_concurrent_resends`], for a server that rejects all calls between two commands.
fn check_concurrent_rejections(begin: &[&str], end: &[&str]) {
    let outage = |server: &PrivateServer| {
        wait_until("the rejections", || {
            let stats = run_command(server, &["INFO", "commandstats"]).text();
            stats.contains("rejected_calls=200,")
        });
        run_command(server, end);
    };
    check_concurrent_resends("", |server, _| drop(run_command(server, begin)), outage);
}

#[test]
fn callers_that_cannot_close_their_connection_resend_together() {
    check_concurrent_resends(
        "-@admin",
        |_, relay| relay.fault_existing(Direction::Requests, Fault::Swallow),
        |_| {},
    );
}

#[test]
fn callers_that_lack_replicas_resend_together() {
    let require = |n| ["CONFIG", "SET", "min-replicas-to-write", n];
    check_concurrent_rejections(&require("1"), &require("0"));
}

#[test]
fn callers_of_a_demoted_primary_resend_together() {
    check_concurrent_rejections(
        &["REPLICAOF", "127.0.0.1", "1"],
        &["REPLICAOF", "NO", "ONE"],
    );
}

#[test]
fn frozen_server_is_reported_although_all_timeouts_are_short() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "t", TIMEOUT);
    let publisher = streams.publisher("t").unwrap().dedicated();

    relay.fault(Direction::Replies, Fault::BlackHole);
    wait_until("the outage", || {
        publisher.publish("k", "T", "x").unwrap_err();
        streams.health().cause == Cause::Unreachable
    });
}

#[test]
fn short_timeout_on_a_full_socket_fails_no_other_caller() {
    let server = server();
    let streams = open_with_timeout(&server.url(), "t", 2 * WAIT_TIMEOUT);
    let patient = streams.publisher("t").unwrap();
    let hasty = patient.clone().with_timeout(ms(5));

    server.pause().unwrap();
    thread::scope(|s| {
        s.spawn(|| patient.publish("k", "T", "patient").unwrap());
        for _ in 0..100 {
            hasty.publish("k", "T", vec![b'x'; 60_000]).unwrap_err();
        }
        server.resume().unwrap();
    });

    let bodies = stored_bodies(&server, "t", 0);
    assert_eq!(bodies.iter().filter(|body| *body == "patient").count(), 1);
}

#[test]
fn rejected_resend_is_unknown_while_the_first_request_can_arrive() {
    let server = PrivateServer::builder()
        .config("user app on >pw ~* +@all -@admin")
        .start()
        .unwrap();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "t", 1).publish_timeout(8 * SECOND);
    let streams = Streams::open(settings.username("app").password("pw")).unwrap();
    let publisher = streams.publisher("t").unwrap();

    relay.fault_existing(Direction::Requests, Fault::BlackHole);
    run_command(&server, &["ACL", "SETUSER", "app", "-xadd"]);
    let e = publisher.publish("k", "T", "x").unwrap_err();
    assert_eq!(
        (e.server_code(), e.outcome()),
        (Some("NOPERM"), Outcome::Unknown),
        "{e}"
    );
}
