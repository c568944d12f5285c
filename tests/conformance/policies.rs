//! Error policies, and the actions that a handler can request.

use std::{sync::Mutex, thread, time::Duration};

use streamlane::{
    admin::dead_letters::DeadLetterReason,
    config::{Delivery, OnError},
    consumer::{ConsumerBuilder, LaneState},
    handler::Action,
    health::{Cause, Status},
    testing::Disposition::*,
    *,
};

use super::{
    Case,
    case::{LATER, assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

pub fn best_effort_skips_only_the_failed_message(mode: Mode) {
    let case = Case::new(mode, 1);
    let ids = case.publish(0, &["a", "fail", "b"]);
    let best_effort = |b: ConsumerBuilder| b.on_error(OnError::Discard);
    assert_eq!(
        case.expect(best_effort, &[Processed, Skipped, Processed]),
        1
    );
    assert!(case.calls.all().iter().all(|call| call.attempt == 1));
    let line = case.only_line(&["ERROR", "handler failed", "event=message_skipped"]);
    let id = format!("consumer=c id={} type=fail attempt=1", ids[1]);
    assert_contains(&line, &[&id, "LedgerDown", "the ledger is down"]);
}

pub fn failure_logs_are_throttled(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail"; 50]);
    case.expect(|b| b.on_error(OnError::Discard), &[Skipped; 50]);
    case.only_line(&["ERROR"]);
    assert_eq!(case.logged(&["handler failed"]).len(), 50);
}

pub fn message_is_dead_lettered_after_its_retries(mode: Mode) {
    for (policy, retries) in retrying_policies(mode).flat_map(|p| [(p, 0), (p, 3)]) {
        let case = Case::new(mode, 1);
        case.publish(0, &["a", "fail", "b"]);
        let failures = case.expect(
            retrying(policy, retries),
            &[Processed, DeadLettered, Processed],
        );
        assert_eq!(failures, u64::from(retries) + 1);
        assert_eq!(case.attempts("fail"), (1..=retries + 1).collect::<Vec<_>>());

        for letter in case.dead_letters() {
            assert_eq!((letter.attempts, letter.deliveries), (retries, retries + 1));
        }

        let lines = case.logged(&["handler failed"]);
        assert_eq!(lines.len() as u64, failures, "{lines:#?}");
        for (attempt, line) in (1..).zip(&lines) {
            assert_contains(line, &[&format!("attempt={attempt})")]);
        }
    }
}

pub fn successful_retry_creates_no_dead_letter(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["fail 2", "later 2", "fail 1"]);
        // All messages of a batch have the attempt number of the first.
        let configure = |b| retrying(policy, 2)(b).batch_size(1);
        assert_eq!(case.expect(configure, &[Processed; 3]), 5);
        assert_eq!(case.attempts("fail 2"), [1, 2, 3]);
        assert_eq!(case.attempts("later 2"), [1, 2, 3]);
    }
}

/// Shortens the delays, but selects no policy.
fn default_policy(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder.retry_backoff_with(|_| ms(1)).batch_size(1)
}

pub fn default_policy_retries_errors_except_in_a_transaction(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "fail 3", "b"]);
    let (failed, calls) = if mode.is_transactional {
        (DeadLettered, 1)
    } else {
        (Processed, 3)
    };
    assert_eq!(
        case.expect(default_policy, &[Processed, failed, Processed]),
        calls
    );
}

pub fn default_policy_dead_letters_and_only_queues_retry_a_panic(mode: Mode) {
    let case = Case::new(mode, 1);
    let body = match mode {
        _ if !mode.is_polled => "panic",
        _ if mode.is_queue() => "fail",
        _ => "dead",
    };
    case.publish(0, &["a", body, "b"]);
    let calls = if mode.is_queue() { 6 } else { 1 };
    assert_eq!(
        case.expect(default_policy, &[Processed, DeadLettered, Processed]),
        calls
    );
}

pub fn default_policy_blocks_a_message_that_must_not_be_skipped(mode: Mode) {
    let never_skip = |b: ConsumerBuilder| b.classify(|_| Some(Action::NeverSkip));
    let case = Case::new(mode, 1);
    case.publish(0, &["fail"]);
    case.expect(|b| never_skip(default_policy(b)), &[Blocked]);
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["fail"]);
        case.expect(|b| never_skip(retrying(policy, 0)(b)), &[Blocked]);
    }
}

/// Returns the error of a publish to a server that is out of memory.
fn out_of_memory(case: &Case) -> Error {
    let publisher = case.streams.publisher(&case.topic).unwrap();
    case.redis("CONFIG SET maxmemory 1");
    let e = publisher.publish("k", "T", "x").unwrap_err();
    case.redis("CONFIG SET maxmemory 0");
    e
}

pub fn retryable_library_error_blocks_and_uses_no_attempt(mode: Mode) {
    let case = Case::new(mode, 1);
    let e = out_of_memory(&case);
    case.publish(0, &["a"]);
    let handler = move |m: &Message<'_>| match m.attempt() {
        1 => Err(e.clone())?,
        2 => Err(anyhow::Error::new(e.clone()).context("cannot ship"))?,
        3 => Err(Box::<dyn std::error::Error + Send + Sync>::from(e.clone()))?,
        4 => Err(event_sourcing::StoreError::from(e.clone()))?,
        5 => Err(LedgerDown)?,
        _ => Ok(()),
    };

    let policy = retrying_policies(mode).last().unwrap();
    if mode.is_double {
        case.consume(retrying(policy, 1), handler);
        case.assert_retry_delays("a", &[SECOND, SECOND, SECOND, SECOND, ms(1)]);
    } else {
        let instance = case.start_as("a", retrying(policy, 1), handler).unwrap();
        assert_contains(
            &instance.wait_for_state(LaneState::Blocked).reason,
            &["OOM"],
        );
        instance.wait_for_cause(Cause::Full);
        instance.finish();
    }
    assert_eq!(case.attempts("a"), [1, 2, 3, 4, 5, 6]);
    assert_eq!(case.processed.len(), 1);
}

pub fn library_error_follows_the_policy_if_it_is_permanent_or_classified(mode: Mode) {
    let case = Case::new(mode, 1);
    let full = out_of_memory(&case);
    let invalid = case.streams.publisher("").unwrap_err();
    case.publish(0, &["full", "invalid"]);
    let classify = |f: &Failure| f.to_string().contains("OOM").then_some(Action::ApplyPolicy);
    let handler = move |m: &Message<'_>| match m.body() {
        b"full" => Err(full.clone())?,
        _ => Err(invalid.clone())?,
    };

    let configure = |b| default_policy(b).classify(classify);
    assert_eq!(case.consume(configure, handler), 2);
}

pub fn use_redis_events_defaults(case: &mut Case) {
    let topics = case.settings.topics.clone();
    case.settings = redis_events_settings(&case.server.url());
    case.settings.topics = topics;
}

pub fn redis_events_defaults_skip_every_ordinary_error(mode: Mode) {
    let mut case = Case::new(mode, 1);
    use_redis_events_defaults(&mut case);
    let e = out_of_memory(&case);
    case.publish(0, &["fail", "full", "a"]);
    let obey = case.handler();

    let handler = move |m: &Message<'_>| match m.body() {
        b"full" => Err(e.clone())?,
        _ => obey(m),
    };
    let dead_letters = case.consume(default_policy, handler);

    // RedisEvents has no leased queues.
    if mode.delivery == Delivery::LeasedQueue {
        assert_eq!((dead_letters, case.calls.len()), (2, 13));
    } else {
        assert_eq!(dead_letters, 0);
        assert_eq!(bodies(&case.calls.all()), ["a", "fail", "full"]);
        case.only_line(&["ERROR", "event=message_skipped"]);
    }
    assert_eq!(bodies(&case.processed.all()), ["a"]);
}

pub fn redis_events_defaults_block_under_every_policy(mode: Mode) {
    for policy in [None, Some(OnError::StopPartition), Some(OnError::Fail)] {
        let mut case = Case::new(mode, 1);
        use_redis_events_defaults(&mut case);
        // The test consumer does not wait, so it can show the whole backoff.
        let delays = [1, 2, 4, 8, 16, 30, 30].map(Duration::from_secs);
        let failures = if mode.is_double { delays.len() } else { 1 };
        let body = format!("block {failures}");
        case.publish(0, &[&body]);
        let configure = |b: ConsumerBuilder| match policy {
            Some(policy) => b.on_error(policy),
            None => b,
        };
        case.expect(configure, &[Processed]);
        case.assert_retry_delays(&body, &delays[..failures]);
    }
}

pub fn queue_reads_no_new_jobs_while_too_many_retries_wait(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail 1"; 20]);
    let limited = |b: ConsumerBuilder| b.retry_max_waiting(3).batch_size(1);
    let instance = case.start(|b| limited(b).retry_backoff(HOUR).retry_backoff_max(HOUR));
    let lane = instance.wait_for_state(LaneState::Blocked);
    assert_contains(&lane.reason, &["retries are waiting", "the limit is 3"]);
    instance.wait_for_cause(Cause::Failing);

    thread::sleep(3 * SHORT);
    let in_flight = if mode.has_pool { WORKERS + 1 } else { 0 };
    let calls = case.calls.len() as u32;
    assert!((3..=3 + in_flight).contains(&calls), "{calls}");

    let key = format!("re:r:{{{}}}:c", case.topic);
    wait_until("all jobs", || {
        case.redis(&format!("ZUNIONSTORE {key} 1 {key} WEIGHTS 0")); // Makes the retries due.
        case.processed.len() == 20
    });
    instance.wait_for_cause(Cause::Healthy);
    instance.finish();
}

pub fn requested_dead_letter_overrides_the_policy(mode: Mode) {
    let policies = [OnError::Discard, OnError::StopPartition, OnError::Fail];
    for policy in policies.into_iter().chain(retrying_policies(mode)) {
        let case = Case::new(mode, 1);
        case.publish(0, &["a", "dead", "b", "fail", "c"]);
        let classify = |e: &Failure| e.is::<LedgerDown>().then_some(Action::DeadLetter);
        let expected = [Processed, DeadLettered, Processed, DeadLettered, Processed];
        assert_eq!(
            case.expect(|b| b.on_error(policy).classify(classify), &expected),
            2
        );

        for letter in case.dead_letters() {
            let history = (letter.attempts, letter.deliveries, letter.reason);
            assert_eq!(history, (0, 1, Some(DeadLetterReason::Handler)));
        }
    }
}

pub fn retry_does_not_wait_for_a_blocking_read(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b.block_timeout(LONG_BLOCK).on_error(OnError::Discard));
    instance.wait_for_all(LaneState::Running);
    thread::sleep(SHORT); // The first read of a lane is short.
    case.publish(0, &["later 1"]);
    assert_prompt("the retry", || case.processed.wait_for(1));
}

pub fn custom_backoff_receives_the_retry_number(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        let numbers = Seen::default();
        case.publish(0, &["fail 3"]);
        let record = numbers.clone();

        let backoff = move |nth| {
            record.push(nth);
            assert!(nth != 2, "no delay");
            LATER * nth
        };
        case.expect(
            |b| retrying(policy, 5)(b).retry_backoff_with(backoff),
            &[Processed],
        );
        assert_eq!(numbers.all(), [1, 2, 3]);
        case.assert_retry_delays("fail 3", &[LATER, Duration::ZERO, LATER * 3]);
        case.only_line(&["event=panicked"]);
    }
}

pub fn publisher_can_only_lower_the_retry_limit(mode: Mode) {
    for policy in retrying_policies(mode).chain([OnError::Discard]) {
        let case = Case::new(mode, 1);
        let record = |body| Record::new("T", body).partition(0);
        case.send(&record("fail none").max_retries(0));
        case.send(&record("fail one").header("a", "b").max_retries(1));
        case.send(&record("fail more").max_retries(100));
        for garbage in ["", "-1", "x", "99999999999999999999999"] {
            case.send(&record("fail odd").header("streamlane-max-retries", garbage));
        }

        if policy == OnError::Discard {
            assert_eq!(case.expect(|b| b.on_error(policy), &[Skipped; 7]), 7);
            continue;
        }

        case.expect(retrying(policy, 2), &[DeadLettered; 7]);
        let calls =
            ["none", "one", "more", "odd"].map(|s| case.attempts(&format!("fail {s}")).len());
        assert_eq!(calls, [1, 2, 3, 4 * 3]);
    }
}

pub fn stopped_or_blocked_message_stays_unprocessed(mode: Mode) {
    let never_skip = |b: ConsumerBuilder| b.classify(|_| Some(Action::NeverSkip));
    for (body, policy, outcome) in [
        ("stop", OnError::Discard, PartitionStopped),
        ("fail", OnError::StopPartition, PartitionStopped),
        ("fail", OnError::Fail, ConsumerFailed),
        ("block", OnError::DeadLetter, Blocked),
        ("fail", OnError::Discard, Blocked),
    ] {
        let case = Case::new(mode, 1);
        case.publish(0, &[body]);
        case.expect(|b| never_skip(b.on_error(policy)), &[outcome]);
    }
}

pub fn stopped_or_blocked_message_holds_up_later_ones(mode: Mode) {
    for (body, outcome) in [
        ("stop", PartitionStopped),
        ("block", Blocked),
        ("fail", ConsumerFailed),
    ] {
        let case = Case::new(mode, 1);
        case.publish(0, &["a", body, "b"]);
        case.expect(
            |b| b.on_error(OnError::Fail),
            &[Processed, outcome, Pending],
        );
        assert_eq!(case.attempts("b"), [0; 0]);
    }
}

pub fn stopped_or_blocked_partition_does_not_hold_up_others(mode: Mode) {
    for (body, outcome) in [("stop", PartitionStopped), ("block", Blocked)] {
        let case = Case::new(mode, 2);
        case.publish(0, &[body]);
        case.publish(1, &["a", "b"]);
        case.expect(|b| b, &[outcome, Processed, Processed]);
    }
}

pub fn blocked_message_holds_up_other_keys_only_without_a_pool(mode: Mode) {
    let case = Case::new(mode, 1);
    for body in ["block", "a", "b"] {
        case.send(&Record::new("T", body).key(body).partition(0));
    }
    let others = if mode.has_pool { Processed } else { Pending };
    case.expect(|b| b, &[Blocked, others, others]);
}

pub fn stopped_partition_is_reported(mode: Mode) {
    for (body, policy, cause) in [
        ("fail", OnError::StopPartition, "on_error stop_partition"),
        ("stop", OnError::Discard, "stop requested"),
    ] {
        let case = Case::new(mode, 2);
        let id = case.publish(0, &[body])[0].to_string();
        let instance = case.start(|b| b.on_error(policy));
        let lane = instance.wait_for_state(LaneState::Stopped);
        assert_contains(
            &lane.reason,
            &[cause, &id, "LedgerDown", "the ledger is down"],
        );
        instance.wait_for_cause(Cause::Stopped);

        let health = instance.streams.health();
        assert_eq!(health.status, Status::Degraded);
        assert_contains(&health.description, &[&lane.to_string()]);
        let e = instance.with(|c| c.drain(WAIT_TIMEOUT)).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Stopped);
        assert_contains(&e.to_string(), &["Stopped", &lane.to_string()]);
        case.only_line(&["WARN", "event=partition_stopped"]);
    }
}

pub fn blocked_partition_is_reported_and_retried_with_backoff(mode: Mode) {
    let case = Case::new(mode, 1);
    let ids = case.publish(0, &["a", "fail 2"]);
    let instance = case.start(|b| b.classify(|e| e.is::<LedgerDown>().then_some(Action::Block)));
    let lane = instance.wait_for_state(LaneState::Blocked);
    assert_contains(&lane.reason, &[&ids[1].to_string(), "the ledger is down"]);
    instance.wait_for_cause(Cause::Blocked);
    case.processed.wait_for(2);
    assert_eq!(case.attempts("fail 2"), [1, 2, 3]);
    case.assert_retry_delays("fail 2", &[SECOND, 2 * SECOND]);

    // A flaky dependency blocks and recovers repeatedly, which must not bypass the log throttle.
    case.publish(0, &["fail 1"]);
    case.processed.wait_for(3);
    instance.wait_for_all(LaneState::Running);
    instance.wait_for_cause(Cause::Healthy);

    instance.finish();
    assert_eq!(instance.total(|p| p.failures), 3);
    let recovery = case.only_line(&["INFO", "recovered after"]);
    assert_contains(&recovery, &["3 attempts"]);
}

pub fn messages_before_a_dead_letter_without_room_are_committed(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["dead"]);
    case.consume(|b| b, case.handler());
    let ids = case.publish(0, &["a", "b", "dead"]);
    let instance = case.start(|b| b.dead_letters_max_len(1));
    instance.wait_for_state(LaneState::Blocked);
    wait_until("the commit", || {
        if mode.is_queue() {
            return instance.metric("streams.acked") == 2;
        }
        stored_position(&case.server, &case.topic, "c", 0) == Some(ids[1])
    });
}

/// A crash during the block would otherwise repeat them.
pub fn messages_before_a_blocked_one_are_committed(mode: Mode) {
    let case = Case::new(mode, 1);
    let ids = case.publish(0, &["a", "b", "c", "d", "block"]);
    let instance = case.start(|b| b);
    instance.wait_for_state(LaneState::Blocked);
    wait_until("the commit", || {
        if mode.is_queue() {
            return instance.metric("streams.acked") == 4;
        }
        stored_position(&case.server, &case.topic, "c", 0) == Some(ids[3])
    });
}

pub fn fail_policy_stops_all_consumers_and_wait_returns_the_error(mode: Mode) {
    let case = Case::new(mode, 1);
    let ids = case.publish(0, &["hold"]);
    let instance = case.start(|b| b.on_error(OnError::Fail));
    let other = instance
        .streams
        .consumer(unique_topic())
        .name("c")
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    case.gate.open();
    case.processed.wait_for(1);

    let id = case.publish(0, &["fail"])[0].to_string();
    let e = instance.streams.wait().unwrap_err();
    let again = instance.streams.wait().unwrap_err();
    assert_eq!(
        (e.kind(), e.to_string()),
        (ErrorKind::Handler, again.to_string())
    );
    assert_contains(
        &e.to_string(),
        &[&format!("topic={} ", case.topic), &id, "the ledger is down"],
    );
    assert!(
        instance
            .streams
            .partitions()
            .iter()
            .all(|p| p.state == LaneState::Stopped)
    );
    assert!(
        other
            .partitions()
            .iter()
            .all(|p| p.state == LaneState::Stopped)
    );
    assert_eq!(case.processed.all()[0].id, ids[0]);
    assert_eq!(bodies(&case.restart()), ["fail"]);
}

pub fn on_fail_hook_runs_once_and_only_its_consumer_stops(mode: Mode) {
    let case = Case::new(mode, 2);
    let errors = Seen::default();
    let seen = Seen::default();
    case.publish(0, &["fail"]);
    case.publish(1, &["fail"]);

    let record = errors.clone();
    let instance = case.start(|b| {
        b.on_error(OnError::Fail)
            .on_fail(move |e| record.push(e.kind()))
    });
    errors.wait_for(1);
    instance.wait_for_all(LaneState::Stopped);

    let topic = unique_topic();
    let _other = recording(instance.streams.consumer(&topic).name("c"), &seen)
        .start()
        .unwrap();
    publish(&instance.streams, &topic, 0..1);
    seen.wait_for(1);
    assert_eq!(errors.all(), [ErrorKind::Handler]);
}

pub fn panic_affects_only_its_message(mode: Mode) {
    let case = Case::new(mode, 1);
    if mode.is_polled {
        // The panic reaches the application, and the next poll returns the message again.
        case.publish(0, &["a"]);
        let is_first = std::sync::atomic::AtomicBool::new(true);
        let dead_letters = case.consume(
            |b| b,
            move |_| {
                assert!(
                    !is_first.swap(false, std::sync::atomic::Ordering::Relaxed),
                    "out of ink"
                );
                Ok(())
            },
        );
        assert_eq!((case.attempts("a"), dead_letters), (vec![1, 1], 0));
        return;
    }

    case.publish(0, &["a", "panic", "b"]);
    let expected = [Processed, Skipped, Processed];
    assert_eq!(case.expect(|b| b.on_error(OnError::Discard), &expected), 1);

    case.only_line(&["ERROR", "the handler panicked: out of ink"]);
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["panic 1", "panic"]);
        assert_eq!(
            case.expect(retrying(policy, 1), &[Processed, DeadLettered]),
            3
        );
    }
}

pub fn handler_state_lasts_until_a_panic(mode: Mode) {
    let case = Case::new(mode, 1);
    let seen = Seen::default();
    case.publish(0, &["a", "b", "panic", "c", "d"]);
    let record = seen.clone();

    // Each call records the bodies that its handler has received.
    let factory = move |_| {
        let state = Mutex::new(String::new());
        let record = record.clone();
        move |m: &Message<'_>| -> HandlerResult {
            state.lock().unwrap().push_str(&body_text(m));
            record.push(state.lock().unwrap().clone());
            assert!(m.body() != b"panic");
            Ok(())
        }
    };

    case.run(|b| match b.on_error(OnError::Discard) {
        b if mode.has_batch_handler => b.batch_handler_factory(move |p| {
            let handler = factory(p);
            move |batch: &Batch<'_>| mark_each(batch, &handler)
        }),
        b => b.handler_factory(factory),
    });

    if mode.has_pool {
        assert_eq!(
            seen.all()
                .iter()
                .filter(|state| state.contains("panic"))
                .count(),
            1
        );
        assert_eq!(seen.len(), 5);
    } else {
        assert_eq!(seen.all(), ["a", "ab", "abpanic", "c", "cd"]);
    }
}

pub fn lowest_retry_limit_applies_to_a_whole_batch(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        let seen = Seen::default();
        for (body, limit) in [("a", 9), ("b", 1), ("c", 9)] {
            case.send(&Record::new("T", body).partition(0).max_retries(limit));
        }

        let record = seen.clone();
        let dead_lettered = case.run(|b| {
            retrying(policy, 3)(b).batch_handler(move |batch| {
                record.push(batch.iter().map(|m| body_text(&m)).collect::<String>());
                Err(LedgerDown)?
            })
        });
        assert_eq!(dead_lettered, 3);

        // Scheduled retries may form other batches.
        let calls = seen.all();
        let count = |body| calls.iter().filter(|call| call.contains(body)).count();
        let alone = calls.iter().filter(|call| *call == "b").count();
        assert!(
            (1..=2).contains(&alone) && count("b") - alone <= 2,
            "{calls:?}"
        );
        assert!(count("b") >= 2 && count("a") >= 4, "{calls:?}");
    }
}

pub fn undecodable_body_fails_without_a_call(mode: Mode) {
    #[derive(serde::Deserialize)]
    struct Number(u8);

    impl MessageType for Number {
        const MESSAGE_TYPE: &'static str = "T";
    }

    let case = Case::new(mode, 1);
    let seen = Seen::default();
    for body in ["1", "two", "3"] {
        case.send(&Record::new("T", body).key("k").partition(0));
    }

    let record = seen.clone();
    let handler = move |Number(n), _: &Message<'_>| {
        record.push(n);
        Ok(())
    };
    assert_eq!(case.run(|b| default_policy(b).json_handler(handler)), 1);
    assert_eq!(sorted(seen.all()), [1, 3]);
}

/// Adds three malformed entries between two valid ones.
fn add_malformed(case: &Case) {
    for fields in [
        "b first t T",
        "t T k key",
        "b x k key",
        "b x t T h 9:short",
        "b last t T",
    ] {
        case.append(0, fields);
    }
}

pub fn malformed_entry_fails_without_a_call_unless_it_is_in_a_batch(mode: Mode) {
    if mode.has_batch_handler || mode.is_polled {
        let case = Case::new(mode, 1);
        add_malformed(&case);
        case.expect(|b| b, &[Processed; 5]);
        let malformed = case.calls.all().into_iter().map(|call| call.is_malformed);
        assert_eq!(
            malformed.collect::<Vec<_>>(),
            [false, true, true, true, false]
        );
        return;
    }

    for policy in retrying_policies(mode).chain([OnError::Discard]) {
        let case = Case::new(mode, 1);
        add_malformed(&case);
        let end = if policy == OnError::Discard {
            Skipped
        } else {
            DeadLettered
        };
        assert_eq!(
            case.expect(
                |b| b.on_error(policy),
                &[Processed, end, end, end, Processed]
            ),
            3
        );
        assert_eq!(bodies(&case.calls.all()), ["first", "last"]);
        assert!(!case.logged(&["the entry is malformed"]).is_empty());
        let mut reasons = case.dead_letters().into_iter().map(|letter| letter.reason);
        assert!(reasons.all(|reason| reason == Some(DeadLetterReason::Malformed)));
    }

    let case = Case::new(mode, 1);
    case.append(0, "t T");
    case.expect(|b| b.on_error(OnError::StopPartition), &[PartitionStopped]);
}

in_modes!(work_queue_delivers_the_retries_that_a_leased_queue_has_left: work_queue, pool);

fn work_queue_delivers_the_retries_that_a_leased_queue_has_left(mode: Mode) {
    let case = Case::new(mode, 1);
    let key = format!("re:rt:{{{}}}:c", case.topic);
    case.redis(&format!(
        "XADD {key} * ! 3 !partition 0 !first 1-0 b a t T k k"
    ));
    case.redis(&format!("XGROUP CREATE {key} c 0"));
    case.redis(&format!("XREADGROUP GROUP c partition-0 STREAMS {key} >"));

    let _instance = case.start(|b| b);
    case.processed.wait_for(1);
}

pub fn long_error_is_shortened(mode: Mode) {
    for policy in [OnError::Discard, OnError::StopPartition, OnError::Fail] {
        let case = Case::new(mode, 1);
        case.publish(0, &["a"]);
        let handler = |_: &Message<'_>| Err("é".repeat(100_000).into());
        let instance = case.start_as("a", |b| b.on_error(policy), handler).unwrap();
        let event = match policy {
            OnError::Discard => "event=message_skipped",
            OnError::Fail => "event=consumer_failed",
            _ => "event=partition_stopped",
        };
        wait_until("the log record", || !case.logged(&[event, "éé"]).is_empty());

        let partitions = instance.streams.partitions();
        let reasons = partitions.iter().map(|p| p.reason.len());
        let lines = case.logged(&[]).into_iter().map(|line| line.len());
        let longest = lines.chain(reasons).max();
        assert!(longest < Some(10_000), "{policy:?}: {longest:?}");
    }
}
