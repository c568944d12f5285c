//! Requests during restarts, failovers and changes of a cluster.

use std::{thread, time::Instant};

use streamlane::{
    config::TopicSettings,
    health::Status,
    state::KeyedState,
    testing::{Aof, Relay},
    *,
};

use super::*;
use crate::support::{
    harness::PrivateCluster,
    replication::{Replicated, host_list},
};

const EXECUTED: KeyedState<u32> = KeyedState::new("executed");

/// Starts a consumer that replies with the number of requests that have taken effect.
fn start_counter(streams: &Streams) -> Consumer {
    let engine = streams
        .consumer("t")
        .name("c")
        .transactional_reply_handler(|_, tx| {
            let n = tx.get(EXECUTED, "k")?.unwrap_or(0) + 1;
            tx.set(EXECUTED, "k", &n)?;
            Ok(n.to_string())
        });
    engine.start().unwrap()
}

#[track_caller]
fn assert_fails_in_time(requester: &Requester, body: &str, timeout: Duration) -> Error {
    let started = Instant::now();
    let e = ask_within(requester, body, timeout).unwrap_err();
    assert!(
        started.elapsed() < timeout + SCHEDULING_SLACK,
        "{:?}: {e}",
        started.elapsed()
    );
    e
}

#[track_caller]
fn wait_until_requests_succeed(requester: &Requester) {
    wait_until("a reply", || {
        ask_within(requester, "again", ms(200)).is_ok()
    });
}

#[test]
fn calls_end_in_time_during_an_outage_and_succeed_after_it() {
    type Fault = fn(&PrivateServer);
    let faults: [(Fault, Fault); 2] = [
        (|s| s.kill(), |s| s.restart().unwrap()),
        (|s| s.pause().unwrap(), |s| s.resume().unwrap()),
    ];

    for (start, end) in faults {
        let server = server();
        let (streams, seen) = (open(&server.url(), "t", 1), Seen::default());
        let _engine = Kind::Ordered
            .engine(&streams, "t", echo(&seen))
            .start()
            .unwrap();
        let requester = open(&server.url(), "t", 1).requester("t").unwrap();
        ask(&requester, "before").unwrap();

        start(&server);
        let large = "x".repeat(100_000);
        thread::scope(|s| {
            for (body, timeout) in [
                ("a", ms(5)),
                ("b", ms(50)),
                ("c", ms(1500)),
                (&large, ms(700)),
            ] {
                let requester = &requester;
                s.spawn(move || {
                    (0..2).for_each(|_| drop(assert_fails_in_time(requester, body, timeout)));
                });
            }
        });

        end(&server);
        wait_until_requests_succeed(&requester);
        assert!(
            seen.all()[1..].iter().all(|body| body == "again"),
            "{:.20?}",
            seen.all()
        );
    }
}

#[test]
fn requester_that_is_created_during_an_outage_stores_nothing_until_it_ends() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "t", 1).connect_timeout(ms(200))).unwrap();
    server.kill();

    let requester = streams.requester("t").unwrap();
    assert_eq!(
        assert_fails_in_time(&requester, "lost", ms(50)).outcome(),
        Outcome::NotApplied
    );

    server.restart().unwrap();
    let seen = Seen::default();
    let _engine = Kind::Ordered
        .engine(&open(&server.url(), "t", 1), "t", echo(&seen))
        .start()
        .unwrap();
    assert_eq!(ask(&requester, "first").unwrap(), "first");
    assert_eq!(stored_bodies(&server, "t", 0), ["first"]);
}

#[test]
fn waiting_call_survives_the_loss_of_its_connections() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let (streams, gate) = (open(&relay.url(), "t", 1), HandlerGate::default());
    let entry = gate.clone();
    let handle = move |m: &Message<'_>| entry.enter(m).map(|()| body_text(m));
    let _engine = Kind::Ordered.engine(&streams, "t", handle).start().unwrap();
    let requester = streams.requester("t").unwrap();

    thread::scope(|s| {
        let call = s.spawn(|| ask(&requester, "x"));
        gate.wait_for(0);
        relay.reset();
        gate.open();
        assert_eq!(call.join().unwrap().unwrap(), "x");
    });
}

#[test]
fn waiting_call_does_not_delay_new_ones_after_a_reconnect() {
    let faults: [fn(&PrivateServer); 2] = [
        |s| drop(run_command(s, &["CLIENT", "KILL", "TYPE", "normal"])),
        |s| {
            let reader = connections(s, "streams-replies")[0].to_string();
            run_command(s, &["CLIENT", "UNBLOCK", &reader, "ERROR"]);
        },
    ];

    for fault in faults {
        let server = server();
        let streams = open(&server.url(), "t", 1);
        let requester = streams.requester("t").unwrap();
        let wait_for_read = |after: u64| {
            wait_until("a blocked read", || {
                let clients = command_text(&server, &["CLIENT", "LIST"]);
                let is_blocked = |c: &str| c.contains("streams-replies") && c.contains("flags=b");
                let is_new = |c: &str| !c.starts_with(&format!("id={after} "));
                clients.lines().any(|c| is_blocked(c) && is_new(c))
            });
        };

        thread::scope(|s| {
            let waiting = s.spawn(|| ask(&requester, "waiting"));
            wait_for_read(0);
            let old = connections(&server, "streams-replies")[0];
            fault(&server);
            wait_for_read(old);

            let new = ask_within(&requester, "new", ms(700));
            let engine = Kind::Ordered.engine(&streams, "t", echo(&Seen::default()));
            let _engine = engine.start().unwrap();
            assert_eq!(waiting.join().unwrap().unwrap(), "waiting");
            assert_fails(new, ErrorKind::Timeout, Outcome::Unknown);
            assert_eq!(stored_bodies(&server, "t", 0), ["waiting", "new"]);
        });
    }
}

#[test]
fn health_reports_requests_that_fail_for_their_reply_stream() {
    let faults = [
        ("CONFIG SET min-replicas-to-write", "1", "0", "NOREPLICAS"),
        ("ACL SETUSER default", "-xread", "+xread", "+xread"),
        ("ACL SETUSER default", "-pexpire", "+pexpire", "+pexpire"),
    ];

    for (command, start, end, cause) in faults {
        let server = server();
        let run = |last| {
            let args: Vec<_> = command.split(' ').chain([last]).collect();
            run_command(&server, &args);
        };
        let streams = open(&server.url(), "t", 1);
        let requester = streams.requester("t").unwrap();
        time_out(&requester, "no handler");
        assert_eq!(streams.health().status, Status::Healthy);

        let old = connections(&server, "streams-replies")[0];
        run(start);
        wait_until("a failed renewal", || {
            !connections(&server, "streams-replies").contains(&old)
        });
        wait_until("the report", || {
            let e = ask_within(&requester, "refused", ms(300)).unwrap_err();
            assert_eq!(e.outcome(), Outcome::NotApplied, "{e}");
            let health = streams.health().to_string();
            health.contains("publishing to t is failing") && health.contains(cause)
        });

        run(end);
        wait_until("a stored request", || {
            drop(ask_within(&requester, "no handler", ms(50)));
            stream_len(&server, "t", 0) > 1
        });
        time_out(&requester, "no handler");
        assert_eq!(streams.health().status, Status::Healthy);
    }
}

/// Starts a call, and returns once the primary has committed it and the replica has only the request.
fn commit_on_the_primary<'s>(
    s: &'s thread::Scope<'s, '_>,
    pair: &Replicated,
    streams: &Streams,
    requester: &'s Requester,
    timeout: Duration,
) -> (Consumer, thread::ScopedJoinHandle<'s, Result<String>>) {
    let engine = start_counter(streams);
    assert_eq!(ask(requester, "").unwrap(), "1");
    wait_until("the replica in sync", || {
        streams
            .health()
            .replicas
            .iter()
            .any(|primary| primary.in_sync == 1)
    });
    engine.pause();
    wait_for_state(&engine, 0, consumer::LaneState::Paused);

    let call = s.spawn(move || ask_within(requester, "", timeout));
    wait_until("the request", || stream_len(&pair.primary, "t", 0) == 2);
    pair.catch_up();
    pair.stall();

    engine.resume();
    let state = streams.state_reader(EXECUTED);
    wait_until("the commit", || state.get("k").unwrap() == Some(2));
    (engine, call)
}

#[test]
fn commit_is_not_confirmed_before_the_replica_has_it() {
    let pair = Replicated::start();
    let streams = open(&pair.primary.url(), "t", 1);
    let requester = streams.requester("t").unwrap();

    thread::scope(|s| {
        let (_engine, call) = commit_on_the_primary(s, &pair, &streams, &requester, 3 * SECOND);
        let e = assert_fails(call.join().unwrap(), ErrorKind::Timeout, Outcome::Unknown);
        assert!(e.to_string().contains("not durable"), "{e}");

        pair.catch_up();
        assert_eq!(ask(&requester, "").unwrap(), "3");
    });
}

#[test]
fn commit_that_a_failover_loses_is_repeated_and_confirmed_once() {
    let pair = Replicated::start();
    let streams = open(&host_list([&pair.primary, &pair.replica]), "t", 1);
    let requester = streams.requester("t").unwrap();

    thread::scope(|s| {
        let (_engine, call) = commit_on_the_primary(s, &pair, &streams, &requester, TOO_LONG);
        let executed = || command_text(&pair.replica, &["GET", "re:kv:{executed}:k"]);
        assert_eq!(executed(), "1");
        assert!(!call.is_finished());

        pair.primary.kill();
        pair.promote();
        assert_eq!(call.join().unwrap().unwrap(), "2");
        assert_eq!(executed(), "2");
        assert_eq!(ask(&requester, "").unwrap(), "3");
    });
}

#[test]
fn request_and_its_reply_each_wait_for_the_disk() {
    let server = PrivateServer::builder()
        .tcp()
        .aof(Aof::Always)
        .start()
        .unwrap();
    let topic = TopicSettings::default().partitions(1).wait_for_fsync(true);
    let streams = open_with_topic(&server.url(), "t", topic);
    if !has_waitaof(&server) {
        assert_eq!(
            streams.requester("t").unwrap_err().kind(),
            ErrorKind::Config
        );
        return;
    }

    let requester = streams.requester("t").unwrap();
    for kind in [Kind::Ordered, Kind::Transactional] {
        let _engine = kind
            .engine(&streams, "t", echo(&Seen::default()))
            .start()
            .unwrap();
        ask(&requester, "").unwrap();

        let before = call_count(&server, "waitaof");
        ask(&requester, "").unwrap();
        assert_eq!(call_count(&server, "waitaof") - before, 2, "{kind:?}");
    }
}

#[test]
fn requests_work_in_a_cluster_and_follow_a_migration_and_a_failover() {
    capture_logs();
    let cluster = PrivateCluster::start(3, 1).unwrap();
    let spread = TopicSettings::default()
        .partitions(8)
        .co_locate_partitions(false);
    let streams =
        Streams::open(settings(&cluster.url(), "t", 2).with_topic("spread", spread)).unwrap();

    let seen = Seen::default();
    let _spread = Kind::Ordered
        .engine(&streams, "spread", echo(&seen))
        .start()
        .unwrap();
    let requester = streams.requester("spread").unwrap();
    for partition in 0..8 {
        requester
            .request(&Record::new("T", "").partition(partition), WAIT_TIMEOUT)
            .unwrap();
    }
    assert_eq!(seen.len(), 8);

    let _engine = Kind::Transactional
        .engine(&streams, "t", echo(&seen))
        .start()
        .unwrap();
    let requester = streams.requester("t").unwrap();
    assert_eq!(ask(&requester, "x").unwrap(), "x");

    let key = &stream_key("t", 0);
    let source = cluster.owner(key).unwrap().port();
    let target = cluster.nodes()[..3]
        .iter()
        .find(|node| node.port() != source)
        .unwrap();
    cluster.move_slot(key, target).unwrap();
    wait_until_requests_succeed(&requester);

    target.kill();
    assert_fails_in_time(&requester, "lost", ms(50));
    cluster.wait_healthy().unwrap();
    wait_until_requests_succeed(&requester);
}
