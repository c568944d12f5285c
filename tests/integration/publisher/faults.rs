//! Publishing while the server is paused, stopped or rejecting writes.

use std::{
    os::unix::thread::JoinHandleExt,
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{BufferedPublisherSettings, TopicSettings},
    health::{Cause, Status},
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::*;

const PUBLISH_TIMEOUT: Duration = Duration::from_millis(300);

fn open_with(url: &str, topic: &str, timeout: Duration, retry_for: Duration) -> Streams {
    // Lingering makes the first batch large enough to fill the socket buffer.
    let publisher = BufferedPublisherSettings::default().linger(Duration::from_millis(20));
    let publisher = publisher.delivery_timeout(retry_for);
    Streams::open(
        settings(url, topic, 1)
            .publish_timeout(timeout)
            .with_buffered_publisher(topic, publisher),
    )
    .unwrap()
}

fn run(server: &PrivateServer, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    server.command(&words).unwrap();
}

fn is_failing(streams: &Streams) -> bool {
    streams
        .health()
        .problems
        .iter()
        .any(|r| r.cause == Cause::Failing)
}

#[derive(Clone, Copy)]
struct Stall {
    /// Whether the publisher connects before the stall.
    connected: bool,
    /// Whether the server is stopped (SIGSTOP). Otherwise it only pauses writes.
    stop: bool,
    /// The number of messages to enqueue.
    count: usize,
    /// The size of each body in bytes.
    size: usize,
    outage: Duration,
}

/// Enqueues messages during a stall, and checks that they are stored after it.
fn outlast(topic: &str, stall: Stall) {
    let Stall {
        connected,
        stop,
        count,
        size,
        outage,
    } = stall;

    let server = server();
    let streams = open_with(&server.tcp_url(), topic, PUBLISH_TIMEOUT, 6 * WAIT_TIMEOUT);
    let mut buffered = streams.buffered(topic).unwrap();
    if connected {
        buffered.enqueue(&Record::new("T", "first")).unwrap();
        buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    }

    if stop {
        server.pause().unwrap();
    } else {
        run(&server, "CLIENT PAUSE 100000 WRITE");
    }

    let body = vec![b'x'; size];
    for _ in 0..count {
        buffered.enqueue(&Record::new("T", &body)).unwrap();
    }
    wait_until("a health report", || is_failing(&streams));
    let report = buffered.flush(outage);
    assert_eq!(report.queued, count as u64, "{topic}: {report:?}");

    if stop {
        server.resume().unwrap();
    } else {
        run(&server, "CLIENT UNPAUSE");
    }

    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(
        stream_len(&server, topic, 0).cast_unsigned(),
        count as u64 + u64::from(connected)
    );
    assert!(
        !connected || !warned(&format!("event=buffered_publish_retry topic={topic} ")).is_empty()
    );
    wait_until("recovery", || streams.health().status == Status::Healthy);
}

#[test]
fn buffered_messages_outlast_a_stall() {
    let paused = Stall {
        connected: true,
        stop: false,
        count: 2000,
        size: 10,
        outage: 2 * PUBLISH_TIMEOUT,
    };
    outlast("paused", paused);

    let paused_at_start = Stall {
        connected: false,
        ..paused
    };
    outlast("paused-at-start", paused_at_start);

    let stopped = Stall {
        stop: true,
        ..paused
    };
    outlast("stopped", stopped);

    let stopped_in_send = Stall {
        count: 1,
        size: 7 << 20,
        outage: 4 * PUBLISH_TIMEOUT,
        ..stopped
    };
    outlast("stopped-in-send", stopped_in_send);
}

#[test]
fn buffered_publisher_replaces_a_dead_connection() {
    thread::scope(|s| {
        s.spawn(|| leave_dead_connection(&server(), false));
        s.spawn(|| leave_dead_connection(&cluster::single_node_cluster(), true));
    });
}

/// Drops the requests of open connections only, with the default timeouts.
fn leave_dead_connection(server: &PrivateServer, is_spread: bool) {
    let relay = Relay::to(server).unwrap();
    let port = relay.addr().port();
    run(server, &format!("CONFIG SET cluster-announce-port {port}"));
    run(server, "CONFIG SET cluster-announce-ip 127.0.0.1");
    let topic = TopicSettings::default().co_locate_partitions(!is_spread);
    let settings = Settings::default().url(relay.url());
    let streams = Streams::open(settings.with_topic("dropped", topic)).unwrap();
    let buffered = streams.buffered("dropped").unwrap();

    let send = || {
        let mut receipt = buffered.enqueue_tracked(&Record::new("T", "x")).unwrap();
        let result = receipt.wait(25 * SECOND);
        result.map_err(|e| format!("{e}, spread: {is_spread}"))
    };
    send().unwrap();
    relay.fault_existing(Direction::Requests, Fault::Swallow);
    send().unwrap();
    assert_eq!(publish_stats(&streams).stored.iter().sum::<u64>(), 2);
}

#[test]
fn a_dead_connection_is_no_outage_while_others_get_replies() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), "t", 1).topic_refresh(HOUR);
    let streams = Streams::open(settings.publish_timeout(ms(1900))).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let dead = publisher.dedicated();
    dead.publish("k", "T", "x").unwrap();
    relay.fault_existing(Direction::Requests, Fault::Swallow);
    let working = publisher.dedicated();
    working.publish("k", "T", "x").unwrap();

    dead.publish("k", "T", "x").unwrap_err();
    working.publish("k", "T", "x").unwrap();
    let health = streams.health();
    assert_ne!(health.status, Status::Unhealthy, "{health}");
}

#[test]
fn a_stall_longer_than_retry_for_is_reported_as_unknown() {
    let server = server();
    let streams = open_with(
        &server.url(),
        "expired",
        PUBLISH_TIMEOUT,
        8 * PUBLISH_TIMEOUT,
    );
    let mut buffered = streams.buffered("expired").unwrap();

    let mut send = || {
        buffered.enqueue(&Record::new("T", "x")).unwrap();
        buffered.flush(WAIT_TIMEOUT)
    };
    wait_until("a connection", || send().is_clean());

    server.pause().unwrap();
    let start = Instant::now();
    assert_eq!(send().unknown, 1);
    assert!(start.elapsed() > 7 * PUBLISH_TIMEOUT);
}

#[test]
#[expect(unsafe_code, reason = "there is no safe way to signal one thread")]
fn a_signal_does_not_extend_the_publish_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(5);

    signal_hook::flag::register(libc::SIGUSR1, Arc::default()).unwrap();
    let server = server();
    let streams = open_with(&server.url(), "signals", TIMEOUT, Duration::ZERO);
    let mut callers = Vec::new();
    for i in 0..publish_apis(&streams, "signals").len() {
        let streams = streams.clone();
        let (step, steps) = mpsc::sync_channel(0);
        let thread = thread::spawn(move || {
            let (way, send) = publish_apis(&streams, "signals").swap_remove(i);
            send(TestMessage::default()).unwrap();
            let _ = steps.recv(); // Report that the first publish is complete.
            let _ = steps.recv(); // Wait until the server is paused.

            let start = Instant::now();
            send(TestMessage::default()).unwrap_err();
            let elapsed = start.elapsed();
            let _ = steps.recv(); // Stay alive until the signal is sent.
            (way, elapsed)
        });
        step.send(()).unwrap();
        callers.push((thread, step));
    }

    server.pause().unwrap();
    for (_, step) in &callers {
        step.send(()).unwrap();
    }

    thread::sleep(TIMEOUT * 9 / 10);
    for (thread, _) in &callers {
        // SAFETY: the thread has not been joined, and the signal has a handler.
        unsafe { libc::pthread_kill(thread.as_pthread_t() as _, libc::SIGUSR1) };
    }

    for (thread, step) in callers {
        drop(step);
        let (way, elapsed) = thread.join().unwrap();
        assert!(
            (TIMEOUT * 19 / 20..TIMEOUT * 9 / 5).contains(&elapsed),
            "{way}: {elapsed:?}"
        );
    }
}

/// Commands that make the server reject publishes, and commands that undo them.
const FAULTS: [[&str; 2]; 3] = [
    [
        "CONFIG SET min-replicas-to-write 1",
        "CONFIG SET min-replicas-to-write 0",
    ],
    ["ACL SETUSER default -xadd", "ACL SETUSER default +xadd"],
    ["SET re:s:{rejected}:0 x", "DEL re:s:{rejected}:0"],
];

#[test]
fn health_is_degraded_while_publishes_are_rejected() {
    let server = server();
    let open = || open_with(&server.url(), "rejected", 2 * SECOND, Duration::ZERO);
    for [fault, fix] in FAULTS {
        for i in 0..publish_apis(&open(), "rejected").len() {
            let streams = open();
            let (way, send) = publish_apis(&streams, "rejected").swap_remove(i);
            for when in ["at start", "while running"] {
                run(&server, fault);
                send(TestMessage::default()).unwrap_err();
                assert_eq!(
                    streams.health().cause,
                    Cause::Refused,
                    "{way}, {fault}, {when}"
                );

                run(&server, fix);
                send(TestMessage::default()).unwrap();
                send(TestMessage {
                    partition: Some(9),
                    ..TestMessage::default()
                })
                .unwrap_err();
                assert_eq!(
                    streams.health().cause,
                    Cause::Healthy,
                    "{way}, {fault}, {when}"
                );
            }
        }
    }
}

#[test]
fn health_is_degraded_while_delayed_messages_are_rejected() {
    // A wrong type postpones single messages instead of failing the request.
    let causes = [Cause::Refused, Cause::Refused, Cause::Failing];
    for ([fault, _], cause) in FAULTS.into_iter().zip(causes) {
        let server = server();
        let streams = open(&server.url(), "rejected", 1);
        let publisher = streams.publisher("rejected").unwrap();

        // Several, so that one is still waiting when the fault starts on a slow machine.
        for seconds in [10, 3, 1] {
            publisher
                .schedule(
                    &Record::new("T", "x"),
                    DeliveryTime::After(Duration::from_secs(seconds)),
                )
                .unwrap();
        }

        run(&server, fault);
        wait_until(fault, || streams.health().cause == cause);
    }
}

#[test]
fn error_in_an_outage_names_its_cause_once() {
    for fault in [Fault::CutAfter(0), Fault::Swallow] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let streams = open_with_timeout(&relay.url(), "t", 2 * SECOND);
        let publisher = streams.publisher("t").unwrap();
        publisher.publish("k", "T", "x").unwrap();
        relay.fault(Direction::Replies, fault);

        // Only the first message is sent.
        for _ in 0..2 {
            let text = publisher.publish("k", "T", "x").unwrap_err().to_string();
            assert!(text.matches(": ").count() <= 3, "{text}");
            for part in ["; ", "127.0.0.1", "reset by peer", "closed the", "within"] {
                assert!(text.matches(part).count() <= 1, "{text}");
            }
        }
    }
}
