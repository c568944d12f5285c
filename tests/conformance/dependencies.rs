//! A handler whose dependency is down, hangs or is set up wrongly.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Status},
    testing::Disposition::*,
    *,
};

use super::{
    Case, Instance,
    case::{assert_contains, bodies, retrying, retrying_policies},
    policies::use_redis_events_defaults,
};
use crate::support::*;

/// Makes each wait in a run of failures as long as possible.
fn slowest(builder: ConsumerBuilder) -> ConsumerBuilder {
    builder.slow_down(Duration::from_secs(10))
}

fn publish_with_own_keys(case: &Case, count: usize) {
    for n in 0..count {
        case.send(&Record::new("T", "fail").key(n.to_string()).partition(0));
    }
}

/// Replays never slow a lane down, so the retry modes first defer each message.
fn fail_unless_replayed(mode: Mode, m: &Message<'_>) -> HandlerResult {
    if mode.is_retry && m.attempt() == 1 {
        return Err(LedgerDown).or_retry_after(SOON);
    }
    Err(LedgerDown)?
}

/// Waits until both health and the stored lane reports, which `streamlane status` shows, have this reason.
#[track_caller]
fn wait_for_reason(case: &Case, instance: &Instance, cause: Cause, text: &str) {
    wait_until(&format!("{cause} with {text:?}"), || {
        let reasons = instance.streams.health().reasons;
        reasons
            .iter()
            .any(|r| r.cause == cause && r.message.contains(text))
    });
    wait_until("the lane report", || {
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        let mut lanes = progress.partitions[0]
            .lanes
            .iter()
            .chain(&progress.retry_lanes);
        lanes.any(|lane| lane.cause == cause && lane.reason.contains(text))
    });
}

pub fn run_of_failures_slows_the_consumer_down(mode: Mode) {
    let case = Case::new(mode, 1);
    publish_with_own_keys(&case, 40);
    let handler = move |m: &Message<'_>| fail_unless_replayed(mode, m);
    let instance = case
        .start_as("a", |b| slowest(b).retries(0), handler)
        .unwrap();
    wait_for_reason(&case, &instance, Cause::Failing, "in a row");

    thread::sleep(SHORT);
    assert!(instance.streams.health().is_live());
    assert_prompt("the stop", || instance.stop());
    let failed = case.dead_letters().len();
    assert!((10..=20).contains(&failed), "{failed}");
    assert_eq!(case.restart().len(), 40 - failed);
    case.only_line(&["WARN", "event=partition_slowed"]);
}

pub fn first_success_ends_the_slowdown(mode: Mode) {
    let case = Case::new(mode, 1);
    let calls = AtomicU32::new(0);
    publish_with_own_keys(&case, 100);
    let handler = move |_: &Message<'_>| match calls.fetch_add(1, Relaxed) {
        ..12 => Err(LedgerDown)?,
        _ => Ok(()),
    };
    let instance = case.start_as("a", |b| b.retries(0), handler).unwrap();

    // At the last delay, the remaining messages would take longer than this wait.
    case.processed.wait_for(88);
    instance.finish();
    assert_eq!(case.dead_letters().len(), 12);
}

in_modes!(successful_retry_ends_the_slowdown: work_queue, pool, leased_queue);

fn successful_retry_ends_the_slowdown(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail 1"; 40]);
    let configure = |b| slowest(b).retry_backoff(SHORT);
    case.expect(configure, &[Processed; 40]);
}

pub fn isolated_failures_retries_and_invalid_messages_cost_no_wait(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail", "a"].repeat(12));
    case.publish(0, &["dead", "json"].repeat(12));
    let obey = case.handler();
    let handler = move |m: &Message<'_>| match m.body() {
        b"json" => Ok(m.json()?),
        _ => obey(m),
    };

    let policy = retrying_policies(mode).last().unwrap();
    assert_eq!(
        case.consume(|b| slowest(retrying(policy, 1)(b)), handler),
        36
    );
    assert_eq!(case.logged(&["event=partition_slowed"]), [""; 0]);
}

pub fn replays_that_fail_again_cost_no_wait(mode: Mode) {
    let case = Case::for_replays(mode, 1);
    publish_with_own_keys(&case, 20);
    case.consume(|b| b.retries(0).slow_down(Duration::ZERO), case.handler());
    let admin = dead_letter_admin(&case.streams, &case.topic);
    assert_eq!(admin.replay_all(100).unwrap().replayed, 20);
    let instance = case.start(|b| slowest(b).retries(0));
    case.calls.wait_for(40);
    instance.finish();
    assert_eq!(case.logged(&["event=partition_slowed"]), [""; 0]);
}

/// At 10 s for each message, the failing key takes minutes.
#[test]
fn other_keys_pass_a_key_that_keeps_failing() {
    let case = Case::new(Mode::KEYED, 1);
    case.publish(0, &["fail"; 50]);
    let _instance = case.start(|b| b.slow_down(SOON));
    case.calls.wait_for(10);
    case.send(&Record::new("T", "a").key("other").partition(0));
    case.processed.wait_for(1);
}

in_modes!(slowed_instance_leaves_jobs_to_others: work_queue, batch_queue);

/// The reads from before the slowdown end within the first 19 jobs.
fn slowed_instance_leaves_jobs_to_others(mode: Mode) {
    let case = Case::new(mode, 1);
    publish_with_own_keys(&case, 60);
    let configure = |b: ConsumerBuilder| b.retries(0).batch_size(10);
    let _instance = case.start(|b| configure(b).slow_down(Duration::from_micros(50)));
    case.calls.wait_for(22);
    let pending = pending_count(&case.server, &stream_key(&case.topic, 0));
    assert!(pending <= 1, "{pending}");
}

pub fn skip_and_redis_events_defaults_never_slow_down(mode: Mode) {
    for policy in [OnError::Skip, OnError::DeadLetter] {
        let mut case = Case::new(mode, 1);
        if policy == OnError::DeadLetter {
            use_redis_events_defaults(&mut case);
        }

        publish_with_own_keys(&case, 20);
        let retries = |b| match policy {
            OnError::Skip => slowest(b),
            _ => slowest(b).retries(0),
        };
        case.consume(|b| retries(b).on_error(policy), case.handler());
        assert_eq!(case.logged(&["event=partition_slowed"]), [""; 0]);
    }
}

pub fn failed_batch_is_followed_by_single_messages(mode: Mode) {
    let case = Case::new(mode, 1);
    let sizes = Seen::default();
    publish_with_own_keys(&case, 12);
    let record = sizes.clone();
    let dead_letters = case.run(|b| {
        let b = if mode.has_pool { b.concurrency(1) } else { b };
        let b = b.retries(0).batch_size(4).slow_down(Duration::ZERO);
        b.batch_handler(move |batch| {
            let failure = fail_unless_replayed(mode, &batch.get(0).unwrap()).unwrap_err();
            if failure.action().is_none() {
                record.push(batch.len());
            }
            Err(failure)
        })
    });
    let batches = sizes.all().into_iter().filter(|size| *size > 1).count();
    assert!(dead_letters == 12 && batches <= 1, "{:?}", sizes.all());
}

pub fn setup_fault_blocks_and_uses_no_attempt(mode: Mode) {
    let case = Case::new(mode, 1);
    let publisher = case.streams.publisher("output").unwrap();
    case.redis("ACL SETUSER default -xadd");
    let mut errors = vec![publisher.publish("k", "T", "x").unwrap_err()];
    case.redis("ACL SETUSER default +xadd");

    if mode.is_double {
        // The test consumer does not wait, so it can afford more causes.
        let closed = case.streams.buffered("output").unwrap();
        let _ = closed.close(WAIT_TIMEOUT);
        errors.push(closed.enqueue(&Record::new("T", "x")).unwrap_err());
        errors.push(Streams::connect("no URL://").unwrap_err());
    }

    let id = case.publish(0, &["a"])[0].to_string();
    let is_fixed = Switch::default();
    let handler = {
        let is_fixed = is_fixed.clone();
        move |m: &Message<'_>| match errors.get(m.attempt() as usize - 1) {
            Some(e) => Err(e.clone())?,
            None if mode.is_double || is_fixed.is_on() => Ok(()),
            None => Err(errors[0].clone())?,
        }
    };

    if mode.is_double {
        case.consume(|b| b.retries(0), handler);
        case.assert_retry_delays("a", &[SECOND, 2 * SECOND, 4 * SECOND]);
    } else {
        let instance = case.start_as("a", |b| b.retries(0), handler).unwrap();
        let reason = instance.wait_for_state(LaneState::Blocked).reason;
        assert_contains(&reason, &[&id, "NOPERM"]);
        is_fixed.turn_on();
        instance.finish();
    }
    assert_eq!(case.processed.len(), 1);
}

pub fn timeout_cancels_a_call_and_its_failure_uses_an_attempt(mode: Mode) {
    let case = Case::new(mode, 1);
    let id = case.publish(0, &["hold"])[0];
    let policy = retrying_policies(mode).last().unwrap();
    let configure = |b| retrying(policy, 1)(b).handler_timeout(SHORT);
    assert_eq!(case.expect(configure, &[DeadLettered]), 2);
    let line = ["ERROR", "event=handler_timed_out", &format!("id={id})")];
    assert!(!case.logged(&line).is_empty());
}

pub fn hung_call_is_reported_and_only_a_pool_ignores_its_result(mode: Mode) {
    let case = Case::new(mode, 1);
    let is_released = Switch::default();
    let id = case.publish(0, &["a", "hang", "b"])[1].to_string();
    let handler = {
        let is_released = is_released.clone();
        move |m: &Message<'_>| {
            wait_until("the release", || m.body() != b"hang" || is_released.is_on());
            Ok(())
        }
    };

    let abandons = mode.has_pool && mode.is_queue();
    let configure = |b: ConsumerBuilder| {
        let b = if abandons { b.concurrency(1) } else { b };
        b.retries(0).handler_timeout(SECOND)
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    wait_for_reason(&case, &instance, Cause::Stalled, &id);
    wait_until("the log", || {
        !case.logged(&["event=handler_timed_out", &id]).is_empty()
    });
    let health = instance.streams.health();
    assert!(health.status == Status::Degraded && health.is_live());

    if abandons {
        instance.finish();
        assert_eq!(bodies(&case.processed.all()), ["a", "b"]);
        assert_contains(&case.dead_letters()[0].error, &["handler_timeout"]);
    }

    is_released.turn_on();
    case.processed.wait_for(3);
    if !abandons {
        instance.finish();
    }

    let failed = u64::from(abandons);
    let totals = (
        instance.total(|p| p.handled),
        instance.total(|p| p.failures),
    );
    assert_eq!(totals, (3 - failed, failed));
}

#[test]
fn liveness_fails_while_a_pool_has_too_many_abandoned_calls() {
    let case = Case::new(Mode::POOL, 1);
    let is_released = Switch::default();
    publish_with_own_keys(&case, 30);
    let handler = {
        let is_released = is_released.clone();
        move |_: &Message<'_>| {
            wait_until("the release", || is_released.is_on());
            Ok(())
        }
    };

    let configure = |b: ConsumerBuilder| b.retries(0).handler_timeout(SOON).slow_down(ms(0));
    let instance = case.start_as("a", configure, handler).unwrap();
    case.calls.wait_for(16 + WORKERS as usize);

    thread::sleep(SHORT);
    assert_eq!(case.calls.len(), 16 + WORKERS as usize);
    let failures = instance.streams.health().liveness_failures;
    assert_contains(&failures[0], &["16 calls", "handler_timeout"]);

    is_released.turn_on();
    wait_until("liveness", || instance.streams.health().is_live());
    instance.finish();
}

#[test]
fn abandoned_batch_fails_only_the_message_that_hangs() {
    let case = Case::new(Mode::POOL_BATCH, 1);
    case.publish(0, &["a", "hold", "b"]);
    let configure = |b: ConsumerBuilder| b.retries(0).handler_timeout(SECOND);
    case.expect(configure, &[Processed, DeadLettered, Processed]);
}
