//! Queue retries: isolation, delays and attempt counts.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Delivery, OnError, Trim},
    health::PartitionStatus,
    publisher::DeliveryTime,
    testing::{Aof, PrivateServer, Reply, eventually},
    *,
};

use crate::support::{queue::*, *};

/// 200 always-failing messages keep the retry lane busy.
#[test]
fn failing_retries_do_not_delay_other_messages() {
    const PAUSE: Duration = ms(400);

    let server = server();
    let topic = "retries-many";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let all = seen.clone();
    let builder = member(&streams, topic)
        .on_error(OnError::Retry)
        .retries(3)
        .retry_jitter(0);
    let builder = builder.retry_backoff(PAUSE).retry_backoff_max(PAUSE * 2);
    let consumer = builder.handler(move |m: &Message<'_>| {
        all.push(TimedCall::now(m));
        match body_text(m).split_once(' ') {
            Some(("bad", _)) => Err("no such account".into()),
            Some(("good", _)) if m.attempt() == 1 => Err("not yet".into()),
            _ => Ok(()),
        }
    });
    let _consumer = consumer.start().unwrap();
    let publisher = streams.publisher(topic).unwrap();
    let publish = |body: String| publisher.publish("k", "T", body).unwrap();
    for n in 0..200 {
        publish(format!("bad {n}"));
    }

    publish("good one".into());
    let calls = |prefix: &str| -> Vec<TimedCall> {
        let mut all = seen.all();
        all.retain(|call| call.body.starts_with(prefix));
        all
    };
    wait_until("the first failures", || calls("good").len() == 1);

    let begun = Instant::now();
    for n in 0..100 {
        publish(format!("new {n}"));
    }
    wait_until("the new messages", || calls("new").len() == 100);
    let took = begun.elapsed();
    assert!(took < RECLAIM_LIMIT, "new messages were delayed: {took:?}");
    wait_until("the successful retry", || calls("good").len() == 2);

    let good = calls("good");
    let late = good[1]
        .time
        .duration_since(good[0].time)
        .saturating_sub(PAUSE);
    assert!(late < RECLAIM_LIMIT, "{late:?} late");
    wait_until("dead letters", || {
        read_dead_letters(&streams, topic).len() == 200
    });
    assert_drained(&server, topic, 1);

    // Check the backoff between attempts.
    let bad = calls("bad");
    assert_eq!(bad.len(), 800, "four attempts each");
    for n in 0..200 {
        let body = format!("bad {n}");
        let mut attempts: Vec<_> = bad.iter().filter(|call| call.body == body).collect();
        attempts.sort_by_key(|call| call.attempt);
        for (pair, pause) in attempts.windows(2).zip([PAUSE, PAUSE * 2, PAUSE * 2]) {
            assert_eq!(pair[1].attempt, pair[0].attempt + 1, "{body}");
            let delay = pair[1].time.duration_since(pair[0].time);
            // Allow for the server's millisecond resolution.
            assert!(
                delay + ms(2) >= pause,
                "{body}: {delay:?} after {}",
                pair[0].attempt
            );
        }
    }
}

#[test]
fn attempt_number_spans_claims_and_retries_until_replay() {
    let server = server();
    let topic = "retries-attempts";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let ids = publish_to(&streams, topic, 0, &["x"]);
    orphan(&server, &stream_key(topic, 0), 1);

    let all = seen.clone();
    let builder = member(&streams, topic)
        .on_error(OnError::Retry)
        .retries(2)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT)
        .claim_idle(ms(300))
        .claim_interval(ms(50));
    let consumer = builder.handler(move |m: &Message<'_>| {
        all.push((m.attempt(), m.id(), m.partition()));
        // Long enough for an idle time reset, which must not count as a delivery.
        thread::sleep(ms(400));
        Err("no such account".into())
    });
    let _consumer = consumer.start().unwrap();
    wait_until("a dead letter", || {
        read_dead_letters(&streams, topic).len() == 1
    });

    let of = |attempt| (attempt, ids[0], 0);
    assert_eq!(seen.all(), [of(2), of(3), of(4)]);
    let letter = read_dead_letters(&streams, topic).remove(0);
    assert_eq!((letter.attempts, letter.deliveries), (2, 4));
    assert_eq!((letter.first_id, letter.partition), (ids[0], 0));

    // A replay restarts the count.
    let all = streams.admin().dead_letters(topic, "c");
    let replay = all.replay(&[letter.id]).unwrap();
    assert_eq!(replay.replayed, 1, "{replay:?}");
    wait_until("another dead letter", || {
        read_dead_letters(&streams, topic).len() == 2
    });
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all()[3..], [of(1), of(2), of(3)]);

    let again = &read_dead_letters(&streams, topic)[1];
    assert_eq!((again.attempts, again.deliveries), (2, 3));
    assert_eq!(again.first_id, ids[0], "the original ID is kept");
    let length = server.command(&["XLEN", &stream_key(topic, 0)]).unwrap();
    assert_eq!(length, Reply::Int(1), "the topic stream is unchanged");
}

#[test]
fn retries_are_not_visible_to_other_groups() {
    let server = server();
    let streams = open(&server.url(), "private-retry", 1);
    let seen = Seen::default();
    let others = Seen::default();
    let builder = retrying(&streams, "private-retry");
    let _c = builder
        .handler(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    let d = second_group(&streams, "private-retry").handler(recording_handler(&others, |_| false));
    let d = d.start().unwrap();
    publish(&streams, "private-retry", 0..3);
    wait_for_dead_letters(&streams, "private-retry", 3);
    wait_until_drained(&server, "private-retry", 1);

    d.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        (seen.len(), stream_len(&server, "private-retry", 0)),
        (9, 3)
    );
    assert_eq!(bodies(&others.all()), ["0", "1", "2"]);
    assert!(others.all().iter().all(|call| call.attempt == 1));
}

#[test]
fn retries_and_delays_respect_max_len() {
    let server = server();
    let layout = crate::support::retention::dropping()
        .partitions(1)
        .max_len(10)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "retry-maxlen", 1).with_topic("retry-maxlen", layout);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("retry-maxlen").unwrap();
    publish(&streams, "retry-maxlen", 0..10);

    let seen = Seen::default();
    let builder = retrying(&streams, "retry-maxlen");
    let _consumer = builder
        .handler(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    wait_for_dead_letters(&streams, "retry-maxlen", 10);
    wait_until_drained(&server, "retry-maxlen", 1);
    assert_eq!(
        (seen.len(), stream_len(&server, "retry-maxlen", 0)),
        (30, 10)
    );

    for n in 0..10 {
        let body = format!("late-{n}");
        publisher
            .schedule(&Record::new("T", &body), DeliveryTime::After(TICK))
            .unwrap();
    }

    let all = dead_letter_admin(&streams, "retry-maxlen");
    wait_until("the delayed messages to be dead-lettered", || {
        all.count().unwrap() == 20
    });

    all.replay_all(1000).unwrap();
    wait_until("the replayed messages to be dead-lettered", || {
        all.count().unwrap() == 40
    });
    wait_until_drained(&server, "retry-maxlen", 1);
    assert_eq!(stream_len(&server, "retry-maxlen", 0), 10);
}

#[test]
fn retry_due_time_uses_server_clock() {
    let server = server();
    let streams = open(&server.url(), "server-clock", 1);
    let clock = || {
        let time = run_command(&server, &["TIME"]);
        let part = |i: usize| time.items()[i].text().parse::<i64>().unwrap();
        part(0) * 1000 + part(1) / 1000
    };

    let hour = Duration::from_hours(1);
    let seen = Seen::default();
    let builder = worker(&streams, "server-clock")
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(hour)
        .retry_backoff_max(hour)
        .retry_jitter(0);

    let handle = recording_handler(&seen, |m| m.attempt() == 1);
    let _consumer = builder.handler(handle).start().unwrap();
    let before = clock();
    publish(&streams, "server-clock", 0..1);

    let due = || {
        run_command(
            &server,
            &["ZRANGE", "re:r:{server-clock}:c", "0", "-1", "WITHSCORES"],
        )
    };
    wait_until("the retry to be scheduled", || due().items().len() == 2);

    let after = clock();
    let item = due().items()[0].text();
    let at = due().items()[1].text();
    let at: i64 = at.parse().unwrap();
    assert!(
        (before + 3_600_000..=after + 3_600_000).contains(&at),
        "{before} {at} {after}"
    );

    // The stored score alone determines when the retry is due.
    thread::sleep(ms(300));
    assert_eq!(seen.len(), 1);

    let soon = (clock() + 200).to_string();
    run_command(&server, &["ZADD", "re:r:{server-clock}:c", &soon, &item]);
    let handled = seen.wait_for(2);
    assert!(clock() >= soon.parse().unwrap(), "{handled:?}");
    wait_until_drained(&server, "server-clock", 1);
}

/// Adds an entry to the retry stream.
fn add_retry(server: &PrivateServer, topic: &str, id: &str, partition: &str, body: &str) {
    let key = format!("re:rt:{{{topic}}}:c");
    let own = ["!", "6", "!partition", partition, "!first", "4-0", "!since"];
    let more = [
        "0",
        "!attempts",
        "0",
        "!deliveries",
        "0",
        "b",
        body,
        "t",
        "T",
    ];
    let add = [&["XADD", &*key, id][..], &own, &more].concat();
    server.command(&add).unwrap();
}

#[test]
fn retries_with_same_id_from_different_streams_are_both_kept() {
    let server = server();
    let topic = "one-id";
    let streams = open(&server.url(), topic, 1);
    streams.publisher(topic).unwrap();
    server
        .command(&["XADD", &stream_key(topic, 0), "5-0", "b", "new", "t", "T"])
        .unwrap();
    add_retry(&server, topic, "5-0", "0", "replayed");

    let seen = Seen::default();
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            if m.attempt() == 1 {
                Err("not yet")?;
            }
            seen.push(body_text(m));
            Ok(())
        }
    };

    let _consumer = worker(&streams, topic)
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(Duration::from_secs(1))
        .retry_backoff_max(Duration::from_secs(1))
        .handler(handle)
        .start()
        .unwrap();
    let mut all = seen.wait_for(2);
    all.sort();
    assert_eq!(all, ["new", "replayed"]);
}

#[test]
fn retry_waits_while_the_factory_panics() {
    let server = server();
    let topic = "no-handler";
    let streams = open(&server.url(), topic, 2);
    streams.publisher(topic).unwrap();
    for (partition, body) in [("0", "a"), ("1", "b"), ("0", "c")] {
        add_retry(&server, topic, "*", partition, body);
    }

    let seen = Seen::default();
    let is_fixed = Switch::default();
    let factory = {
        let seen = seen.clone();
        let is_fixed = is_fixed.clone();
        move |p| {
            let thread = thread::current();
            let retries = thread.name().is_some_and(|name| name.contains("retries"));
            assert!(p == 0 || !retries || is_fixed.is_on(), "no database");
            let seen = seen.clone();
            move |m: &Message<'_>| -> HandlerResult {
                seen.push(body_text(m));
                Ok(())
            }
        }
    };

    let consumer = worker(&streams, topic)
        .on_error(OnError::Retry)
        .retries(0)
        .handler_factory(factory)
        .start()
        .unwrap();
    wait_until("the cause to be reported", || {
        let cause = "the handler factory panicked for partition 1: no database";
        streams.health().description.contains(cause)
    });

    is_fixed.turn_on();
    seen.wait_for(3);
    let _ = consumer.stop();
    assert_eq!(seen.all(), ["a", "b", "c"]);
    assert_eq!(pending_count(&server, &format!("re:rt:{{{topic}}}:c")), 0);
}

/// Sums a status field over all lanes.
fn sum(consumer: &Consumer, of: impl Fn(&PartitionStatus) -> u64) -> u64 {
    consumer.partitions().iter().map(of).sum()
}

#[derive(Clone, Debug)]
struct TimedCall {
    body: String,
    attempt: u32,
    time: Instant,
}

impl TimedCall {
    fn now(m: &Message<'_>) -> Self {
        Self {
            body: body_text(m),
            attempt: m.attempt(),
            time: Instant::now(),
        }
    }
}

type TimedCalls = Seen<TimedCall>;

/// Returns the body and attempt number of each call, in order.
fn order(calls: &TimedCalls) -> Vec<(String, u32)> {
    calls
        .all()
        .into_iter()
        .map(|call| (call.body, call.attempt))
        .collect()
}

/// Allowance for the server's millisecond resolution.
const CLOCK_TOLERANCE: Duration = ms(2);

/// The delay requested with `RetryAfter`.
const AFTER: Duration = ms(300);

/// Publishes a message that returns `RetryAfter` once, followed by a normal one.
fn check_retry_after(server: &PrivateServer, delivery: Delivery, policy: OnError, topic: &str) {
    let streams = open(&server.url(), topic, 1);
    let rescheduled = delivery == Delivery::WorkQueue || policy == OnError::Retry;
    let builder = match delivery {
        Delivery::WorkQueue => worker(&streams, topic),
        _ => leased_worker(&streams, topic),
    };
    let builder = match policy {
        // The configured backoff would time the test out, so `RetryAfter` must override it.
        OnError::Retry => builder
            .on_error(OnError::Retry)
            .retries(1)
            .retry_backoff(2 * WAIT_TIMEOUT)
            .retry_backoff_max(2 * WAIT_TIMEOUT),
        _ => builder.on_error(policy),
    };

    publish_to(&streams, topic, 0, &["asks", "next"]); // Publish first so that one read returns both.
    let calls = TimedCalls::default();
    let all = calls.clone();
    let consumer = builder.handler(move |m: &Message<'_>| {
        if rescheduled && m.attempt() > 1 {
            // Wait for the second message, to make the order deterministic.
            let other = || all.len() > 1;
            eventually(WAIT_TIMEOUT / 4, other);
        }
        all.push(TimedCall::now(m));
        match &*body_text(m) {
            "asks" if m.attempt() == 1 => Err("not yet").or_retry_after(AFTER),
            _ => Ok(()),
        }
    });
    let consumer = consumer.start().unwrap();
    let of = |(body, attempt): (&str, u32)| (body.to_owned(), attempt);
    let expected = if rescheduled {
        [("asks", 1), ("next", 1), ("asks", 2)]
    } else {
        [("asks", 1), ("asks", 2), ("next", 1)]
    };
    calls.wait_for(3);
    assert_eq!(order(&calls), expected.map(of), "{topic}");

    let all = calls.all();
    let attempts: Vec<_> = all.iter().filter(|call| call.body == "asks").collect();
    let delay = attempts[1].time.duration_since(attempts[0].time);
    assert!(delay + CLOCK_TOLERANCE >= AFTER, "{topic}: {delay:?}");

    wait_until("both messages", || sum(&consumer, |p| p.handled) == 2);
    assert_drained(server, topic, 1);
    assert_eq!(
        sum(&consumer, |p| p.retried),
        u64::from(rescheduled),
        "{topic}"
    );
    assert_eq!(sum(&consumer, |p| p.failures), 1, "{topic}");
    assert_eq!(calls.len(), 3, "{topic}: {:?}", calls.all());
}

#[test]
fn retry_after_follows_delivery_mode_and_policy() {
    use Delivery::{LeasedQueue, WorkQueue};

    let server = server();
    thread::scope(|s| {
        for (delivery, policy, topic) in [
            (WorkQueue, OnError::Retry, "asks-shared-retry"),
            (WorkQueue, OnError::Discard, "asks-shared-best"),
            (LeasedQueue, OnError::Retry, "asks-owned-retry"),
            (LeasedQueue, OnError::Discard, "asks-owned-best"),
        ] {
            let server = &server;
            s.spawn(move || check_retry_after(server, delivery, policy, topic));
        }
    });
}

/// Dead-lettering deletes the last retry of a batch, so the lane cannot look it up after the restart.
fn server_restart_does_not_redeliver_processed_retries(Mode { delivery, .. }: Mode) {
    capture_logs();
    let topic = &*unique_topic();
    let server = Arc::new(PrivateServer::builder().aof(Aof::Always).start().unwrap());
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let restarts = Seen::<()>::default();
    let hook_server = Arc::downgrade(&server);
    let hook_restarts = restarts.clone();
    let event = format!("event=message_dead_lettered topic={topic} ");

    // Runs on the lane's thread, before its next acknowledgement.
    on_log(move |line| {
        if line.contains(&event)
            && let Some(server) = hook_server.upgrade()
        {
            server.kill();
            server.restart().unwrap();
            hook_restarts.push(());
        }
    });

    let _consumer = worker(&streams, topic)
        .delivery(delivery)
        .on_error(OnError::Retry)
        .retries(1)
        .retry_backoff(HOUR)
        .retry_backoff_max(HOUR)
        .retry_jitter(0)
        .handler(recording_handler(&seen, |m| {
            m.attempt() == 1 || m.body() == b"2"
        }))
        .start()
        .unwrap();

    publish(&streams, topic, 0..3);
    let queue = format!("re:r:{{{topic}}}:c");
    wait_until("the retries", || {
        command_int(&server, &["ZCARD", &queue]) == 3
    });

    // Halves the due times, so that all retries become due together and in order.
    run_command(
        &server,
        &["ZUNIONSTORE", &queue, "1", &queue, "WEIGHTS", "0.5"],
    );
    restarts.wait_for(1);
    wait_until_drained(&server, topic, 1);
    assert_eq!(bodies(&seen.all()), ["0", "1", "2", "0", "1", "2"]);
}
in_modes!(server_restart_does_not_redeliver_processed_retries: work_queue, leased_queue);

/// A job that is retried with a bad one uses up its attempts, so a brief outage can then dead-letter it.
#[test]
fn most_jobs_of_a_batch_are_retried_without_its_bad_job() {
    let server = server();
    let topic = "retries-apart";
    let streams = open(&server.url(), topic, 1);
    publish_batch(&streams, topic, 0..1008); // The last batch has 512.

    let builder = retrying(&streams, topic).batch_size(1000);
    let builder = builder
        .retry_backoff(5 * SHORT)
        .retry_backoff_max(5 * SHORT);
    let builder = builder.batch_handler(|batch| {
        mark_together(batch, |m| {
            let is_outage = m.attempt() > 2;
            if m.body() == b"700" || is_outage {
                return Err(LedgerDown.into());
            }
            Ok(())
        })
    });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let letters = read_dead_letters(&streams, topic).len();
    assert!((1..=64).contains(&letters), "{letters} dead letters");
}

/// The guide advises these settings for a batch handler.
#[test]
fn retries_in_place_keep_the_size_of_a_batch() {
    let server = server();
    let topic = "retries-in-place";
    let streams = open(&server.url(), topic, 4);
    for partition in 0..4 {
        add_many(&server, &stream_key(topic, partition), 0..112);
    }

    let sizes = Seen::default();
    let stored = sizes.clone();
    let builder = retrying(&streams, topic).on_error(OnError::DeadLetter);
    let builder = builder.batch_handler(move |batch| {
        if batch.iter().any(|m| m.attempt() <= 2) {
            return Err(LedgerDown.into());
        }
        stored.push(batch.len());
        mark_all(batch)
    });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(sorted(sizes.all()), [[16; 4], [32; 4], [64; 4]].concat());
}
