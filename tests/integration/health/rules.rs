//! Health reports during failures, as seen by a polling probe.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    config::{ConsumerSettings, Delivery},
    consumer::{Gap, GapCause},
    health::{Cause, Health, Status},
    testing::{Aof, PrivateServer},
    *,
};

use crate::support::*;

/// Connects with a short sample interval and one configured consumer.
fn streams(
    server: &PrivateServer,
    topic: &str,
    partitions: u32,
    configure: impl FnOnce(ConsumerSettings) -> ConsumerSettings,
) -> Streams {
    let settings = settings(&server.url(), topic, partitions).sample_interval(SECOND);
    let consumer = configure(
        ConsumerSettings::new(topic)
            .name("c")
            .block_timeout(ms(200)),
    );
    Streams::open(settings.with_consumer(consumer)).unwrap()
}

/// Polls the health report in the background until dropped.
struct HealthPoller {
    seen: Arc<Mutex<Vec<(Instant, Health)>>>,
    stop_flag: Arc<AtomicBool>,
    thread: Option<thread::JoinHandle<()>>,
}

impl HealthPoller {
    fn of(streams: &Streams) -> Self {
        let seen = Arc::<Mutex<Vec<_>>>::default();
        let stop_flag = Arc::<AtomicBool>::default();
        let all = seen.clone();
        let end = stop_flag.clone();
        let streams = streams.clone();
        let thread = thread::spawn(move || {
            while !end.load(SeqCst) {
                all.lock().unwrap().push((Instant::now(), streams.health()));
                thread::sleep(ms(20));
            }
        });

        Self {
            seen,
            stop_flag,
            thread: Some(thread),
        }
    }

    /// Waits for a new report with this rule.
    #[track_caller]
    fn wait_for(&self, cause: Cause) -> Health {
        let since = Instant::now();
        let mut found = None;
        let found_it = testing::eventually(WAIT_TIMEOUT, || {
            let seen = self.seen.lock().unwrap();
            let last = seen.last().filter(|(at, _)| *at >= since);
            found = last
                .filter(|(_, health)| health.cause == cause)
                .map(|(_, health)| health.clone());
            found.is_some()
        });
        assert!(
            found_it,
            "{cause:?}: {:?}",
            self.seen.lock().unwrap().last()
        );
        found.unwrap()
    }

    /// Returns the reports since the given time, collapsing consecutive ones with the same rule.
    fn since(&self, from: Instant) -> Vec<Health> {
        let seen = self.seen.lock().unwrap();
        let mut all: Vec<Health> = seen
            .iter()
            .filter(|(at, _)| *at >= from)
            .map(|(_, health)| health.clone())
            .collect();
        all.dedup_by_key(|health| health.cause);
        all
    }
}

impl Drop for HealthPoller {
    fn drop(&mut self) {
        self.stop_flag.store(true, SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn is_unhealthy(health: &Health) -> bool {
    health.status == Status::Unhealthy
}

#[test]
fn stuck_handler_is_unhealthy_only_after_threshold() {
    let server = server();
    let limit = Duration::from_secs(3);
    let streams = streams(&server, "wedged", 1, |c| {
        c.unhealthy_behind(limit).degraded_lag(ms(1500))
    });
    let gate = HandlerGate::default();
    let consumer = gate.on(streams.consumer("wedged")).start().unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let began = Instant::now();
    publish(&streams, "wedged", 0..1);
    gate.wait_for(0);

    publish(&streams, "wedged", 1..4);
    let health = poller.wait_for(Cause::Lagging);
    assert!(
        health.description.contains("degraded_lag is 1500ms"),
        "{health}"
    );

    let health = poller.wait_for(Cause::Stalled);
    assert!(began.elapsed() >= limit, "{:?}", began.elapsed());
    for part in ["behind the tail", "unhealthy_behind of 3", "wedged[0]/c"] {
        assert!(health.description.contains(part), "{part}: {health}");
    }
    assert!(!health.is_live() && health.is_ready());

    // Processing one message resets the timer.
    gate.release(1);
    let health = poller.wait_for(Cause::Lagging);
    assert!(health.is_live(), "{health}");

    gate.open();
    poller.wait_for(Cause::Healthy);
}

#[test]
fn idle_paused_or_slow_consumer_is_never_unhealthy() {
    let server = server();
    let behind = |c: ConsumerSettings| c.unhealthy_behind(2 * SECOND);
    let streams = streams(&server, "never-unhealthy", 2, behind);
    let busy = streams.consumer("never-unhealthy").lease_renew(ms(200));
    let busy = busy.handler(|m: &Message<'_>| {
        thread::sleep(ms(if m.body() == b"slow" { 100 } else { 0 }));
        Ok(())
    });
    let consumer = busy.start().unwrap();
    wait_until_running(&consumer);

    // A second member without partitions.
    let idle = settings(&server.url(), "never-unhealthy", 2).instance_name("idle");
    let idle = Streams::open(idle.sample_interval(SECOND)).unwrap();
    let none = idle.consumer("never-unhealthy").name("c").max_partitions(0);
    let none = recording(none, &Seen::default()).start().unwrap();
    let pollers = [HealthPoller::of(&streams), HealthPoller::of(&idle)];
    let began = Instant::now();
    pollers[0].wait_for(Cause::Healthy);

    // Exceed the limit while idle, then paused, then lagging but progressing.
    thread::sleep(5 * SECOND / 2);
    consumer.pause();
    publish_to(&streams, "never-unhealthy", 0, &["slow"]);
    thread::sleep(5 * SECOND / 2);
    wait_until("the lag to be sampled", || {
        let all = streams.partitions();
        all.iter().any(|p| p.lag_entries == Some(1))
    });

    consumer.resume();
    publish_to(&streams, "never-unhealthy", 1, &["slow"; 50]);
    wait_until("all messages to be processed", || {
        let all = streams.partitions();
        all.iter().map(|p| p.handled).sum::<u64>() == 51
    });

    for poller in &pollers {
        let bad: Vec<_> = poller
            .since(began)
            .into_iter()
            .filter(is_unhealthy)
            .collect();
        assert!(bad.is_empty(), "{bad:?}");
    }
    assert!(idle.partitions().is_empty() && idle.health().is_live());
    drop(none);
}

#[test]
fn one_stopped_partition_is_degraded_and_all_stopped_is_unhealthy() {
    let server = server();
    let streams = streams(&server, "all-stop", 2, |c| c);
    let builder = streams
        .consumer("all-stop")
        .handler(|_: &Message<'_>| Err("it is over").or_stop());
    let consumer = builder.start().unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    publish_to(&streams, "all-stop", 1, &["x"]);
    let health = poller.wait_for(Cause::Stopped);
    assert!(
        health.description.contains("all-stop[1]/c") && health.description.contains("it is over")
    );
    assert_eq!(
        (health.status, health.is_live(), health.is_ready()),
        (Status::Degraded, true, true)
    );

    publish_to(&streams, "all-stop", 0, &["x"]);
    wait_until("both partitions to stop", || {
        is_unhealthy(&streams.health())
    });
    let health = poller.wait_for(Cause::Stopped);
    assert_eq!((health.is_live(), health.is_ready()), (true, true));
    let _ = consumer.stop();

    // The rule stays, because the error policy stopped the lanes before `stop` did.
    assert_eq!(poller.wait_for(Cause::Stopped).status, Status::Unhealthy);
    drop(consumer);
    poller.wait_for(Cause::Healthy);
}

#[test]
fn stopped_consumer_is_not_ready_until_dropped() {
    let server = server();
    let streams = streams(&server, "reported", 1, |c| c);
    let consumer = recording(streams.consumer("reported"), &Seen::default())
        .start()
        .unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let _ = consumer.stop();
    let health = poller.wait_for(Cause::Stopped);
    assert!(health.is_live() && !health.is_ready());

    drop(consumer);
    poller.wait_for(Cause::Healthy);
}

#[test]
fn expired_leases_are_reported_until_reacquired() {
    let server = server();
    let streams = streams(&server, "lapses", 2, |c| {
        c.lease_ttl(2 * SECOND).lease_renew(ms(200))
    });
    let consumer = recording(streams.consumer("lapses"), &Seen::default())
        .start()
        .unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let replicas = |n: &str| {
        let set = ["CONFIG", "SET", "min-replicas-to-write", n];
        server.command(&set).unwrap();
    };

    let began = Instant::now();
    replicas("1");
    wait_until("the leases to expire", || {
        let health = streams.health();
        assert!(health.is_live(), "{health}");
        !health.is_ready() && health.cause == Cause::Refused
    });

    replicas("0");
    poller.wait_for(Cause::Healthy);
    let causes: Vec<Cause> = poller
        .since(began)
        .iter()
        .map(|health| health.cause)
        .collect();
    assert!(!causes.contains(&Cause::Stopped), "{causes:?}");
    assert!(
        poller.since(began).iter().all(Health::is_live),
        "{causes:?}"
    );
}

#[test]
fn outage_is_reported_promptly_without_failing_liveness() {
    let server = PrivateServer::builder().tcp().aof(Aof::Always);
    capture_logs();
    let server = server.start().unwrap();
    let block = ms(200);
    let slack = ms(800);
    let streams = streams(&server, "away", 2, |c| {
        c.block_timeout(block)
            .read_timeout(slack)
            .unhealthy_behind(SECOND)
    });
    let gate = HandlerGate::default();
    let consumer = gate.on(streams.consumer("away")).start().unwrap();
    wait_until_running(&consumer);

    // One lane stays in its handler throughout.
    publish_to(&streams, "away", 0, &["stands"]);
    gate.wait_for(0);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Stalled);

    for kind in ["hangs", "is dead"] {
        match kind {
            "hangs" => server.pause().unwrap(),
            _ => server.kill(),
        }

        let began = Instant::now();
        let health = poller.wait_for(Cause::Unreachable);
        let took = began.elapsed();
        assert!(took < block + slack + SECOND, "{kind}: {took:?}");
        assert_eq!((health.status, health.is_live()), (Status::Unhealthy, true));

        thread::sleep(2 * SECOND);
        let after = poller.since(began + took);
        assert!(after.iter().all(Health::is_live), "{kind}: {after:?}");

        match kind {
            "hangs" => server.resume().unwrap(),
            _ => server.restart().unwrap(),
        }

        let up = Instant::now();
        wait_until("the connection to recover", || {
            streams.health().cause != Cause::Unreachable
        });
        assert!(up.elapsed() < 5 * SECOND, "{kind}: {:?}", up.elapsed());
    }

    gate.open();
    poller.wait_for(Cause::Healthy);
}

#[test]
fn expired_stream_is_reported_as_gap_not_lag() {
    let server = server();
    let streams = streams(&server, "expired-stream", 1, |c| {
        c.batch_size(1).unhealthy_behind(9 * SECOND)
    });
    let gate = HandlerGate::default();
    let gaps = Seen::<Gap>::default();
    let gap_sink = gaps.clone();
    let builder = streams
        .consumer("expired-stream")
        .read_ahead(false)
        .on_gap(move |gap| gap_sink.push(gap.clone()));
    let consumer = gate.on(builder).start().unwrap();
    wait_until_running(&consumer);

    let began = Instant::now();
    let poller = HealthPoller::of(&streams);
    let ids = publish_to(&streams, "expired-stream", 0, &["0", "1", "2", "3"]);
    gate.release(2);
    gate.wait_for(2);

    let expire = ["PEXPIRE", "re:s:{expired-stream}:0", "3000"];
    server.command(&expire).unwrap();
    wait_until("the stream to expire", || {
        command_int(&server, &["EXISTS", expire[1]]) == 0
            && streams.partitions()[0].stream_length == Some(0)
    });
    let s = streams.partitions()[0].clone();
    assert_eq!(
        (s.stream_length, s.lag_entries),
        (Some(0), Some(0)),
        "{s:?}"
    );
    assert_eq!(s.behind_for, None, "a missing stream has no lag");

    gate.open();
    let gap = gaps.wait_for(1)[0].clone();
    assert_eq!((gap.cause, gap.position), (GapCause::Recreated, ids[2]));
    let health = poller.wait_for(Cause::Lost);
    assert_eq!(health.status, Status::Degraded);

    publish_to(&streams, "expired-stream", 0, &["later"]);
    wait_until("the new message", || consumer.partitions()[0].handled == 4);
    let left = server
        .command(&["PTTL", "re:s:{expired-stream}:0"])
        .unwrap();
    assert_eq!(left.int(), Some(-1));
    assert!(
        poller
            .since(began)
            .iter()
            .all(|health| !is_unhealthy(health))
    );
}

#[test]
fn trimmed_unread_messages_are_counted_in_health() {
    let server = server();
    let streams = streams(&server, "unread-trimmed", 1, |c| {
        c.batch_size(1).commit_interval(ms(20))
    });
    let bodies: Vec<String> = (0..100).map(|n| n.to_string()).collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    let ids = publish_to(&streams, "unread-trimmed", 0, &bodies);
    let gate = HandlerGate::default();
    let consumer = gate
        .on(streams.consumer("unread-trimmed").read_ahead(false))
        .start()
        .unwrap();

    gate.release(10);
    gate.wait_for(10);
    wait_until("ten messages to be committed", || {
        stored_position(&server, "unread-trimmed", "c", 0) == Some(ids[9])
    });

    let _ = consumer.stop();
    drop(consumer);
    let trim = |n: &str| {
        let trim = ["XTRIM", "re:s:{unread-trimmed}:0", "MAXLEN", "=", n];
        server.command(&trim).unwrap();
    };
    trim("5");

    let gate = HandlerGate::default();
    let gaps = Seen::<Gap>::default();
    let gap_sink = gaps.clone();
    let builder = streams
        .consumer("unread-trimmed")
        .read_ahead(false)
        .on_gap(move |gap| gap_sink.push(gap.clone()));
    let consumer = gate.on(builder).start().unwrap();
    let gap = gaps.wait_for(1)[0].clone();

    // First gap: detected at startup.
    let first = Some(ids[95]);
    assert_eq!(
        (gap.position, gap.first, gap.lost),
        (ids[9], first, Some(85))
    );
    let health = HealthPoller::of(&streams).wait_for(Cause::Lost);
    assert!(health.description.contains("85 messages"), "{health}");
    let s = fresh_sample(&streams, "unread-trimmed", 0);
    assert_eq!((s.lag_entries, s.lost, s.gaps), (Some(5), 85, 1), "{s:?}");

    // Second gap: created while the handler is blocked on entry 95.
    gate.wait_for(0);
    publish_to(&streams, "unread-trimmed", 0, &["a", "b", "c"]);
    trim("1");
    gate.open();

    let gap = gaps.wait_for(2)[1].clone();
    assert_eq!((gap.position, gap.lost), (ids[95], Some(6)), "{gap:?}");
    wait_until("the remaining message", || {
        consumer.partitions()[0].handled == 2
    });
    assert_eq!(consumer.partitions()[0].lost, 91);
}

#[test]
fn flushall_degrades_health_without_failing_liveness() {
    let server = server();
    let streams = streams(&server, "flushed", 2, |c| {
        let c = c.lease_ttl(2 * SECOND).lease_renew(ms(200));
        c.unhealthy_behind(2 * SECOND).commit_interval(ms(20))
    });
    let seen = Seen::default();
    let consumer = recording(streams.consumer("flushed"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    for p in 0..2 {
        publish_to(&streams, "flushed", p, &["before"]);
    }
    seen.wait_for(2);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let began = Instant::now();
    server.command(&["FLUSHALL"]).unwrap();
    wait_until("a message to be stored", || {
        let publisher = streams.publisher("flushed").unwrap();
        let draft = |p| Record::new("T", "after").partition(p);
        (0..2).all(|p| publisher.send(&draft(p)).is_ok())
    });
    poller.wait_for(Cause::Lost);
    seen.wait_for(4);

    thread::sleep(2 * SECOND);
    let reports = poller.since(began);
    assert!(reports.iter().all(Health::is_live), "{reports:?}");

    let causes: Vec<Cause> = reports.iter().map(|health| health.cause).collect();
    for never in [Cause::Stalled, Cause::Stopped] {
        assert!(!causes.contains(&never), "{causes:?}");
    }
    assert_eq!(poller.wait_for(Cause::Lost).status, Status::Degraded);
}

#[test]
fn queue_health_reports_idle_redelivered_and_dead_lettered_messages() {
    let server = server();
    let streams = streams(&server, "neglect", 1, |c| {
        let c = c.delivery(Delivery::WorkQueue).claim_idle(ms(500));
        let c = c.claim_interval(3600 * SECOND).degraded_pending(SECOND);
        c.batch_size(1).degraded_dead_letters(2)
    });

    let gate = HandlerGate::default();
    let inner = gate.clone();
    let builder = streams.consumer("neglect").handler(move |m: &Message<'_>| {
        if m.body() == b"hopeless" {
            Err("no").or_dead_letter()?;
        }
        inner.enter(m)
    });
    let consumer = builder.start().unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let ids = publish_to(&streams, "neglect", 0, &["stands"]);
    gate.wait_for(0);

    // The idle time is reset while the handler runs.
    for _ in 0..2 {
        let s = fresh_sample(&streams, "neglect", 0);
        assert!(
            s.oldest_idle.is_some_and(|t| t < WAIT_TIMEOUT) && s.pending == Some(1),
            "{s:?}"
        );
    }

    // Another consumer claims the entry and abandons it.
    let id = ids[0].to_string();
    let take = [
        "XCLAIM",
        "re:s:{neglect}:0",
        "c",
        "ghost",
        "0",
        &id,
        "RETRYCOUNT",
        "12",
    ];
    server.command(&take).unwrap();

    let health = poller.wait_for(Cause::Stalled);
    let causes: Vec<_> = health.problems.iter().map(|r| r.cause).collect();
    assert_eq!(causes, [Cause::Stalled, Cause::Failing], "{health}");
    assert!(
        health.description.contains("delivered 12 times"),
        "{health}"
    );
    assert_eq!(
        (health.status, health.is_live(), health.is_ready()),
        (Status::Degraded, true, true)
    );

    let acknowledge = ["XACK", "re:s:{neglect}:0", "c", &id];
    server.command(&acknowledge).unwrap();
    poller.wait_for(Cause::Healthy);

    gate.open();
    publish_to(&streams, "neglect", 0, &["hopeless", "hopeless"]);
    let health = poller.wait_for(Cause::DeadLetters);
    assert!(
        health
            .description
            .contains("2 messages became dead letters"),
        "{health}"
    );
    drop(consumer);
}

/// A proxy may close a connection that waits in a blocking read.
#[test]
fn closing_idle_connections_does_not_affect_health() {
    let server = server();
    let streams = streams(&server, "quiet", 1, |c| c.block_timeout(10 * SECOND));
    let seen = Seen::default();
    let consumer = recording(streams.consumer("quiet"), &seen).start().unwrap();
    wait_until_running(&consumer);
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Healthy);

    let began = Instant::now();
    let connects = consumer.partitions()[0].connects;
    wait_until("an idle read to be closed", || {
        let clients = server.command(&["CLIENT", "LIST"]).unwrap().text();
        let is_idle = |c: &&str| {
            c.contains("flags=b")
                && c.contains("streams-rd")
                && [" idle=3 ", " idle=4 ", " idle=5 "]
                    .iter()
                    .any(|idle| c.contains(idle))
        };
        let idle = clients.lines().find(is_idle);
        let id = idle.and_then(|c| c.split(['=', ' ']).nth(1));
        id.is_some_and(|id| server.command(&["CLIENT", "KILL", "ID", id]).is_ok())
    });
    wait_until("the lane to reconnect", || {
        consumer.partitions()[0].connects > connects
    });
    assert_eq!(streams.health().cause, Cause::Healthy);

    publish_to(&streams, "quiet", 0, &["x"]);
    seen.wait_for(1);
    let reports = poller.since(began);
    assert!(
        reports.iter().all(|health| health.problems.is_empty()),
        "{reports:?}"
    );
}

#[test]
fn silence_is_reported_until_next_message() {
    let server = server();
    let streams = streams(&server, "silence", 2, |c| c.degraded_silence(3 * SECOND));
    let seen = Seen::default();
    let consumer = recording(streams.consumer("silence"), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    let poller = HealthPoller::of(&streams);
    let health = poller.wait_for(Cause::Idle);
    assert_eq!(health.status, Status::Degraded);
    assert!(
        health.description.contains("degraded_silence is 3s"),
        "{health}"
    );
    assert_eq!(health.problems[0].subject, "silence/c");

    publish_to(&streams, "silence", 1, &["x"]);
    seen.wait_for(1);
    poller.wait_for(Cause::Healthy);
    poller.wait_for(Cause::Idle);
}

/// A blocked lane does not read, so the sampler has to detect the gap.
#[test]
fn gap_behind_blocked_message_is_reported_and_counted_after_reset() {
    capture_logs();
    let server = server();
    let streams = streams(&server, "held-up", 1, |c| c);
    publish(&streams, "held-up", 0..1);
    let seen = Seen::default();
    let handled = seen.clone();

    let handle = move |m: &Message<'_>| -> HandlerResult {
        if m.body() == b"0" {
            Err("the ledger is down").or_block()?;
        }
        handled.push(String::from_utf8_lossy(m.body()).into_owned());
        Ok(())
    };
    let consumer = streams.consumer("held-up").handler(handle).start().unwrap();
    let poller = HealthPoller::of(&streams);
    poller.wait_for(Cause::Blocked);

    publish(&streams, "held-up", 1..501);
    let trim = ["XTRIM", "re:s:{held-up}:0", "MAXLEN", "=", "100"];
    server.command(&trim).unwrap();
    let status = || consumer.partitions()[0].clone();
    wait_until("the missing messages to be sampled", || {
        status().missing > 0
    });

    let reasons = streams.health().problems;
    let gap = reasons.iter().find(|r| r.cause == Cause::Lost).unwrap();
    assert_eq!(status().missing, 400);
    assert!(gap.reason.contains("400 unread messages"), "{gap:?}");
    assert_eq!(
        wait_for_log(&[
            "ERROR",
            "event=unread_trimmed topic=held-up partition=0 consumer=c"
        ])
        .len(),
        1
    );

    let at = status().position.id;
    let blocks = logged(&[
        "topic=held-up partition=0 consumer=c",
        "event=partition_blocked",
    ]);
    let (before, _) = blocks[0].split_once(" type=").unwrap();
    let id: StreamId = before.rsplit('=').next().unwrap().parse().unwrap();
    assert!(at < id);

    let reset = streams.admin().reset("held-up", "c", ResetTo::Id(id));
    reset.discard().force().apply().unwrap();
    seen.wait_for(100);
    wait_until("the lost messages to be counted", || {
        (status().lost, status().missing) == (400, 0)
    });
    assert_eq!(seen.len(), 100);
    assert_eq!(instance::metric(&streams, "streams.gaps.unknown"), 0);
}

#[test]
fn blocked_or_failed_start_is_reported() {
    let server = server();
    let streams = open(&server.url(), "starts", 1);
    let start = |name| {
        streams
            .consumer("starts")
            .name(name)
            .handler(|_| Ok(()))
            .start()
    };

    let mut running = Vec::new();
    for name in ["first", "second"] {
        let positions = format!("re:p:{{starts}}:{name}");
        set_wrong_type(&server, &positions);
        start(name).unwrap_err();
        let health = streams.health();
        assert_ne!(health.status, Status::Healthy);
        assert!(health.description.contains(name), "{health}");
        assert_eq!(health.is_ready(), !running.is_empty(), "{health}");
        assert!(health.is_live());

        run_command(&server, &["DEL", &positions]);
        run_command(&server, &["CLIENT", "PAUSE", "20000", "WRITE"]);
        thread::scope(|scope| {
            let starting = scope.spawn(|| start(name));
            wait_until("the start to be reported", || {
                let health = streams.health();
                !health.is_ready() && health.problems.iter().any(|r| r.cause == Cause::Starting)
            });
            run_command(&server, &["CLIENT", "UNPAUSE"]);
            running.push(starting.join().unwrap().unwrap());
        });
        wait_until("health", || streams.health().status == Status::Healthy);
    }
}

fn missing_payload_degrades_health_under_every_policy(Mode { delivery, .. }: Mode) {
    use streamlane::config::OnError::{DeadLetter, Discard};

    let topic = &*unique_topic();
    let server = server();
    let reference = "0123456789abcdef0123456789abcdef 70000";
    let key = stream_key(topic, 0);
    run_command(
        &server,
        &["XADD", &key, "*", "b", "", "t", "T", "x", reference],
    );

    for policy in [Discard, DeadLetter] {
        let streams = open(&server.url(), topic, 1);
        let mut builder = streams.consumer(topic).name(format!("{policy:?}"));
        if delivery == Delivery::WorkQueue {
            builder = builder.concurrency(2);
        }
        let builder = builder.delivery(delivery).on_error(policy);
        let _consumer = builder.handler(|_| Ok(())).start().unwrap();
        wait_until("degraded health", || streams.health().cause == Cause::Lost);
    }
}
in_modes!(missing_payload_degrades_health_under_every_policy: ordered, work_queue, leased_queue);

#[test]
fn eviction_policy_is_reported_without_config() {
    let server = server();
    let policy = [
        "CONFIG",
        "SET",
        "maxmemory",
        "1gb",
        "maxmemory-policy",
        "volatile-lru",
    ];
    run_command(&server, &policy);
    run_command(&server, &["ACL", "SETUSER", "default", "-config"]);

    let _streams = Streams::connect(server.tcp_url()).unwrap();
    let address = format!(":{})", server.port());
    let lines = logged(&[
        "event=server_not_durable",
        &address,
        "volatile policy",
        "claim_check_above",
    ]);
    assert_eq!(lines.len(), 1);
}
