//! Retry delays, attempt limits, paused partitions and late acknowledgements in queues.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::config::Delivery;
use streamlane::{
    admin::DeadLetterReason,
    config::OnError,
    consumer::LaneState,
    health::PartitionStatus,
    testing::{PrivateServer, eventually},
    *,
};

use super::{
    basics::{SHORT, leased_worker, pending, stream, worker},
    fixtures::{assert_drained, pending_entries, read_dead_letters, text},
};
use crate::{assignment::leases::ms, support::*};

/// The delay requested with `RetryAfter`.
const AFTER: Duration = ms(300);
/// Allowance for the server's millisecond resolution.
const TICK: Duration = ms(2);

/// Body, attempt number and time of each handler call.
type Calls = Seen<(String, u32, Instant)>;

/// Returns the body and attempt number of each call, in order.
fn order(calls: &Calls) -> Vec<(String, u32)> {
    let all = calls.all().into_iter();
    all.map(|(body, attempt, _)| (body, attempt)).collect()
}

/// Sums a status field over all lanes.
fn sum(consumer: &Consumer, of: impl Fn(&PartitionStatus) -> u64) -> u64 {
    consumer.partitions().iter().map(of).sum()
}

/// Publishes a message that always returns `RetryAfter`, followed by a normal one.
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
            .retry(1)
            .retry_delays(2 * WAIT_TIMEOUT, 2 * WAIT_TIMEOUT),
        _ => builder.on_error(policy),
    };
    publish_to(&streams, topic, 0, &["asks", "next"]); // Publish first so that one read returns both.
    let calls = Calls::default();
    let all = calls.clone();
    let consumer = builder.shared(move |m: &Message<'_>| {
        if rescheduled && m.attempt() > 1 {
            // Wait for the second message, to make the order deterministic.
            let other = || all.len() > 1;
            eventually(WAIT_TIMEOUT / 4, other);
        }
        all.push((text(m), m.attempt(), Instant::now()));
        match &*text(m) {
            "asks" => Err("not yet").or_retry_after(AFTER),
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
    let attempts: Vec<_> = all.iter().filter(|(body, ..)| body == "asks").collect();
    let delay = attempts[1].2.duration_since(attempts[0].2);
    assert!(delay + TICK >= AFTER, "{topic}: {delay:?}");

    let skipped = || sum(&consumer, |p| p.skipped);
    if policy == OnError::Retry {
        wait_until("a dead letter", || {
            read_dead_letters(&streams, topic).len() == 1
        });
        let letter = read_dead_letters(&streams, topic).remove(0);
        assert_eq!((letter.attempts, letter.deliveries), (1, 2), "{topic}");
        assert_eq!(letter.reason, Some(DeadLetterReason::Retries), "{topic}");
        assert_eq!(letter.body(), Some(&b"asks"[..]));
    } else {
        wait_until("the message to be skipped", || skipped() == 1);
    }
    assert_drained(server, topic, 1);
    let retries = policy == OnError::Retry;
    assert_eq!(skipped(), u64::from(!retries), "{topic}");
    assert_eq!(
        read_dead_letters(&streams, topic).len(),
        usize::from(retries)
    );
    assert_eq!(
        sum(&consumer, |p| p.retried),
        u64::from(rescheduled),
        "{topic}"
    );
    assert_eq!(sum(&consumer, |p| p.failures), 2, "{topic}");
    assert_eq!(calls.len(), 3, "{topic}: {:?}", calls.all());
}

#[test]
fn retry_after_follows_delivery_mode_and_policy() {
    use Delivery::{LeasedQueue, WorkQueue};
    let server = server();
    thread::scope(|s| {
        for (delivery, policy, topic) in [
            (WorkQueue, OnError::Retry, "asks-shared-retry"),
            (WorkQueue, OnError::BestEffort, "asks-shared-best"),
            (LeasedQueue, OnError::Retry, "asks-owned-retry"),
            (LeasedQueue, OnError::BestEffort, "asks-owned-best"),
        ] {
            let server = &server;
            s.spawn(move || check_retry_after(server, delivery, policy, topic));
        }
    });
}

#[test]
fn late_acknowledgement_is_rejected_counted_and_logged() {
    let server = server();
    let topic = "late-ack";
    let streams = open(&server.url(), topic, 1);
    let (begun, seen) = (Seen::default(), Seen::default());
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let (begun, seen, go) = (begun.clone(), seen.clone(), Arc::clone(&go));
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            wait_until("the test to release the handler", || go.load(SeqCst));
            seen.push(text(m));
            Ok(())
        }
    };
    let worker = worker(&streams, topic).persist_interval(SHORT);
    let consumer = worker.shared(handle).start().unwrap();
    let id = publish_to(&streams, topic, 0, &["held"])[0].to_string();
    begun.wait_for(1);
    let key = stream(topic, 0);
    // An external consumer claims the entry, and keeps it until the idle timeout.
    let claim = ["XCLAIM", &key, "c", "tool", "0", &id];
    assert_eq!(server.command(&claim).unwrap().items().len(), 1);
    go.store(true, SeqCst);
    let late = || consumer.partitions()[0].late;
    wait_until("the late counter", || late() == 1);
    let entries = || {
        let all = pending_entries(&server, &key).into_iter();
        all.map(|(id, name, _)| (id, name)).collect::<Vec<_>>()
    };
    let of_the_other = [(id.clone(), "tool".to_owned())];
    assert_eq!(entries(), of_the_other);

    // Later messages are acknowledged normally.
    publish_to(&streams, topic, 0, &["own"]);
    assert_eq!(seen.wait_for(2), ["held", "own"]);
    wait_until("the second message to be acknowledged", || {
        entries() == of_the_other
    });
    consumer.stop();
    assert_eq!((entries().len(), late(), seen.len()), (1, 1, 2));
    let warnings = warned("event=ack_too_late");
    let warnings: Vec<_> = warnings.iter().filter(|l| l.contains(topic)).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let named = warnings[0].starts_with("WARN") && warnings[0].contains("count=1 ");
    assert!(named && warnings[0].contains(&id), "{warnings:?}");
}

#[test]
fn custom_backoff_receives_attempt_number() {
    let server = server();
    let topic = "own-pauses";
    let streams = open(&server.url(), topic, 1);
    let pause = |nth: u32| ms(40) * nth;
    let (backoff_calls, calls) = (Seen::default(), Calls::default());
    let (nth, all) = (backoff_calls.clone(), calls.clone());
    let builder = worker(&streams, topic).retry(5).retry_backoff(move |n| {
        nth.push(n);
        pause(n)
    });
    let consumer = builder.shared(move |m: &Message<'_>| {
        all.push((text(m), m.attempt(), Instant::now()));
        if m.attempt() < 4 {
            Err("not yet")?;
        }
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    publish(&streams, topic, 0..1);
    let all = calls.wait_for(4);
    assert_drained(&server, topic, 1);
    assert_eq!(backoff_calls.all(), [1, 2, 3]);
    for (n, pair) in (1..).zip(all.windows(2)) {
        assert_eq!((pair[0].1, pair[1].1), (n, n + 1));
        let delay = pair[1].2.duration_since(pair[0].2);
        assert!(delay + TICK >= pause(n), "{delay:?} after {n}");
    }
    assert_eq!(calls.len(), 4);
    assert!(read_dead_letters(&streams, topic).is_empty());
    assert_eq!(sum(&consumer, |p| p.retried), 3);
}

#[test]
fn max_attempts_header_lowers_retry_limit() {
    let server = server();
    let topic = "capped-retry";
    let streams = open(&server.url(), topic, 1);
    let calls = Calls::default();
    let all = calls.clone();
    let builder = worker(&streams, topic)
        .retry(5)
        .retry_delays(ms(20), ms(20));
    let consumer = builder.shared(move |m: &Message<'_>| {
        all.push((text(m), m.attempt(), Instant::now()));
        match m.attempt() {
            1..4 => Err("not yet".into()),
            _ => Ok(()),
        }
    });
    let _consumer = consumer.start().unwrap();
    let publisher = streams.publisher(topic).unwrap();
    let capped = publisher.message("T", "capped").key("k").max_attempts(1);
    let id = capped.publish().unwrap();
    publish_to(&streams, topic, 0, &["other"]);
    wait_until("a dead letter", || {
        read_dead_letters(&streams, topic).len() == 1
    });
    calls.wait_for(6);
    assert_drained(&server, topic, 1);
    let of = |body: &str| {
        let all = order(&calls).into_iter();
        let entries = all.filter(|(b, _)| b == body).map(|(_, attempt)| attempt);
        entries.collect::<Vec<_>>()
    };
    assert_eq!(of("capped"), [1, 2]);
    assert_eq!(
        of("other"),
        [1, 2, 3, 4],
        "other messages keep the configured limit"
    );
    let all = read_dead_letters(&streams, topic);
    assert_eq!((all.len(), all[0].first_id), (1, id));
    assert_eq!((all[0].attempts, all[0].deliveries), (1, 2));
    assert_eq!(all[0].reason, Some(DeadLetterReason::Retries));
}

#[test]
fn queue_partition_can_be_paused_and_resumed() {
    let server = server();
    let topic = "queue-paused";
    let streams = open(&server.url(), topic, 2);
    let seen = Seen::default();
    let worker = worker(&streams, topic).batch_size(1);
    let consumer = recording(worker, &seen).start().unwrap();
    wait_until_running(&consumer);
    assert!(consumer.pause_partition(0) && !consumer.pause_partition(2));
    publish_to(&streams, topic, 0, &["0", "1", "2", "3", "4"]);
    publish_to(&streams, topic, 1, &["passes"]);
    seen.wait_for(1);
    thread::sleep(3 * SHORT); // Allow several reads.
    assert_eq!(seen.all(), ["passes"]);
    let state = |partition: usize| consumer.partitions()[partition].state;
    assert_eq!(
        (state(0), state(1)),
        (LaneState::Paused, LaneState::Running)
    );
    // The read in progress and one read-ahead may still complete.
    let given = pending(&server, &stream(topic, 0));
    assert!(given <= 2, "{given} entries are pending");
    assert!(consumer.resume_partition(0) && !consumer.resume_partition(2));
    assert_eq!(seen.wait_for(6), ["passes", "0", "1", "2", "3", "4"]);
    wait_until_running(&consumer);
    assert_drained(&server, topic, 2);
    assert_eq!(seen.len(), 6);
}
