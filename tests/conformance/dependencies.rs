//! A handler whose dependency is down, hangs or is set up wrongly.

use std::thread;

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    event_sourcing::{RedisViewStore, ViewStore},
    health::{Cause, Status},
    state::{Command, KeyedState},
    testing::Disposition::*,
    *,
};

use super::{
    Case, Instance,
    case::{assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

fn publish_with_own_keys(case: &Case, count: usize) {
    for n in 0..count {
        case.send(&Record::new("T", "fail").key(n.to_string()).partition(0));
    }
}

/// Waits until both health and the stored lane reports, which `streamlane status` shows, have this reason.
#[track_caller]
fn wait_for_reason(case: &Case, instance: &Instance, cause: Cause, text: &str) {
    wait_until(&format!("{cause} with {text:?}"), || {
        let reasons = instance.streams.health().problems;
        reasons
            .iter()
            .any(|r| r.cause == cause && r.reason.contains(text))
    });
    wait_until("the lane report", || {
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        let lanes = progress.partitions[0]
            .lanes
            .iter()
            .chain(&progress.retry_lanes);
        let mut problems = lanes.flat_map(|lane| &lane.problems);
        problems.any(|p| p.cause == cause && p.reason.contains(text))
    });
}

pub fn failed_messages_do_not_delay_later_ones(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail"; 100]);
    case.publish(0, &["a"]);
    assert_eq!(case.consume(|b| b.retries(0), case.handler()), 100);
    assert_eq!(case.processed.len(), 1);
}

/// Most calls succeed, as in a handler that ignores some types. Failed retries count only while nothing succeeds.
pub fn failing_calls_are_reported_under_every_policy(mode: Mode) {
    let bodies: &[&str] = if mode.is_retry {
        &["fail"]
    } else {
        &["a", "b", "fail"]
    };
    for policy in retrying_policies(mode).chain([OnError::Discard]) {
        let case = Case::new(mode, 1);
        case.publish(0, &bodies.repeat(12));
        let instance = case.start(|b| match policy {
            OnError::Discard => b.on_error(policy),
            _ => retrying(policy, 1)(b),
        });
        wait_for_reason(&case, &instance, Cause::Failing, "calls fail; last error: ");
        assert!(instance.streams.health().is_live());
    }
}

pub fn undecodable_stored_value_blocks_and_uses_no_attempt(mode: Mode) {
    const BALANCES: KeyedState<u64> = KeyedState::new("balances");

    let case = Case::new(mode, 1);
    case.redis("SET re:kv:{balances}:k {}");
    let balances = case.streams.state_reader(BALANCES);
    let error = balances.get("k").unwrap_err().to_string();
    assert_contains(&error, &["balances", "#[serde(default)]"]);

    let outbox = || case.streams.outbox("views").unwrap();
    RedisViewStore::new(outbox(), "c", "v")
        .unwrap()
        .set("k", &true)
        .unwrap();
    let views = RedisViewStore::<u64>::new(outbox(), "c", "v").unwrap();

    case.publish(0, &["a"]);
    let handler = move |m: &Message<'_>| {
        match m.attempt() {
            1 => balances.get("k")?,
            2 => views.get("k")?,
            _ => None,
        };
        Ok(())
    };
    assert_eq!(case.consume(|b| b.retries(0), handler), 0);
    assert_eq!(case.attempts("a"), [1, 2, 3]);
}

/// `streamlane status` suggests `skip` for the message that the lane names.
pub fn blocked_batch_names_only_a_message_that_is_known_to_fail(mode: Mode) {
    for records_progress in [false, true] {
        let case = Case::new(mode, 1);
        let ids = case.publish(0, &["a", "b", "c", "d", "block", "e"]);
        let obey = case.handler();
        let builder = mode.builder(&case.streams, &case.topic);
        let was_alone = Switch::default();
        let on_alone = was_alone.clone();
        let builder = builder.batch_handler(move |batch| {
            if batch.len() == 1 && batch.get(0).unwrap().body() == b"block" {
                on_alone.turn_on();
            }
            if records_progress {
                return mark_each(batch, &obey);
            }
            mark_together(batch, &obey)
        });
        let consumer = builder.start().unwrap();

        let blocked = || {
            let mut lanes = consumer.partitions().into_iter();
            lanes.find(|p| p.state == LaneState::Blocked)
        };
        wait_until("a blocked lane", || blocked().is_some());
        assert_eq!(
            blocked().unwrap().message_id,
            (records_progress || was_alone.is_on()).then_some(ids[4])
        );
    }
}

pub fn timeout_of_a_batch_fails_no_untried_message(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "b", "c", "d"]);
    let seen = Seen::default();
    let record = seen.clone();
    let handler = move |batch: &Batch<'_>| {
        record.push(body_text(&batch.get(0).unwrap()));
        batch.done(1);
        if batch.len() == 1 {
            return Ok(());
        }
        wait_until("the timeout", || batch.check_cancelled().is_err());
        Err("cancelled".into())
    };

    let dead_letters = case.run(|b| b.retries(0).handler_timeout(SECOND).batch_handler(handler));
    assert_eq!(dead_letters, 0);
    assert_eq!(sorted(seen.all()), ["a", "b", "c", "d"]);
}

pub fn rebalance_does_not_wait_for_an_overdue_call(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["hold"]);
    case.publish(1, &["hold"]);
    let is_released = Switch::default();
    let handler = {
        let is_released = is_released.clone();
        move |_: &Message<'_>| {
            while !is_released.is_on() {
                thread::sleep(SOON);
            }
            Ok(())
        }
    };
    let timeout = 3 * SECOND;
    let configure = |b: ConsumerBuilder| b.lease_renew(leases::RENEW);
    let first = case
        .start_as("a", |b| configure(b).handler_timeout(timeout), handler)
        .unwrap();
    case.calls.wait_for(2);

    let second = case.start_as("b", configure, case.handler()).unwrap();
    let calls = case.calls.wait_for(3);
    assert!(calls[2].started - calls[0].started > timeout / 2);

    // Neither the late result nor the cancelled call of the new owner is committed.
    is_released.turn_on();
    case.processed.wait_for(2);
    let _ = first.stop();
    let _ = second.stop();
    let unprocessed: Vec<_> = case.restart().iter().map(|c| c.partition).collect();
    assert_eq!(unprocessed, [calls[2].partition]);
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
        let mut session = case.streams.admin().session().unwrap();
        let unknown = session.call(&Command::new("UNKNOWN"), WAIT_TIMEOUT);
        errors.push(unknown.unwrap_err());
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
        case.assert_retry_delays("a", &[1, 2, 4, 8].map(|n| n * SECOND));
    } else {
        let instance = case.start_as("a", |b| b.retries(0), handler).unwrap();
        let reason = instance.wait_for_state(LaneState::Blocked).reason;
        assert_contains(&reason, &[&id, "NOPERM"]);
        is_fixed.turn_on();
        instance.finish();
    }
    assert_eq!(case.processed.len(), 1);
}

pub fn applied_error_is_not_retried(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        let error = super::batches::applied_error(&case);

        case.publish(0, &["a"]);
        let handler = move |_: &Message<'_>| Err(error.clone())?;
        assert_eq!(case.consume(retrying(policy, 3), handler), 1);
        assert_eq!(case.attempts("a"), [1]);
    }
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

    let configure = |b: ConsumerBuilder| b.retries(0).handler_timeout(SOON);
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
