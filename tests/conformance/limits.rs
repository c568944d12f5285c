//! Rate limits and deferral.

use std::{thread, time::Instant};

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    health::Cause,
    testing::Disposition::*,
    *,
};

use super::{
    Case,
    case::{LATER, assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

pub fn deferral_uses_no_attempt_and_replaces_the_backoff(mode: Mode) {
    for policy in retrying_policies(mode).chain([OnError::Discard, OnError::Fail]) {
        let case = Case::new(mode, 1);
        case.publish(0, &["later 3"]);
        let configure = |b: ConsumerBuilder| match policy {
            OnError::Discard | OnError::Fail => b.on_error(policy),
            _ => retrying(policy, 0)(b).retry_backoff_with(|_| HOUR),
        };
        assert_eq!(
            case.expect(|b| configure(b).max_deliveries(2), &[Processed]),
            3
        );
        assert_eq!(case.attempts("later 3"), [1, 2, 3, 4]);
        case.assert_retry_delays("later 3", &[LATER; 3]);
    }
}

pub fn deferral_neither_resets_nor_avoids_the_retry_limit(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["a"]);
        let alternate = |m: &Message<'_>| match m.attempt() % 2 {
            0 => Err(LedgerDown)?,
            _ => Err(LedgerDown).or_retry_after(ms(1)),
        };
        if mode.is_double {
            assert_eq!(case.consume(retrying(policy, 1), alternate), 1);
        } else {
            let _instance = case.start_as("a", retrying(policy, 1), alternate).unwrap();
            wait_for_dead_letters(&case.streams, &case.topic, 1);
        }
        assert_eq!(case.attempts("a"), [1, 2, 3, 4]);

        for letter in case.dead_letters() {
            assert_eq!((letter.attempts, letter.deliveries), (1, 4));
        }
    }
}

pub fn deferred_message_stays_unprocessed(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["later"]);
    if mode.is_double {
        case.expect(|b| b, &[Blocked]);
        return;
    }

    let instance = case.start(|b| b);
    case.calls.wait_for(2);
    let _ = instance.stop();
    assert!(!case.logged(&["WARN", "event=message_deferred"]).is_empty());
    assert_eq!(bodies(&case.restart()), ["later"]);
}

pub fn rate_limit_counts_the_calls_and_retries_of_all_instances(mode: Mode) {
    let case = Case::new(mode, 2);
    for partition in 0..2 {
        case.publish(
            partition,
            &["fail 1", "a", "a", "a", "a", "a", "a", "a", "a"],
        );
    }
    let policy = retrying_policies(mode).last().unwrap();

    // A batch counts as one call.
    let is_batched = mode.has_batch_handler || mode.is_polled;
    let size = if is_batched { 1 } else { 100 };
    let configure = |b, period| {
        retrying(policy, 1)(b)
            .batch_size(size)
            .rate_limit(20, period)
    };
    if mode.is_double {
        case.expect(|b| configure(b, HOUR), &[Processed; 18]); // It does not wait.
        return;
    }

    let configure = |b| configure(b, SECOND).lease_renew(SHORT);
    let started = Instant::now();
    let _instances = ["a", "b"].map(|pod| case.start_as(pod, configure, case.handler()).unwrap());
    case.processed.wait_for(18);

    let calls = case.calls.all();
    for (n, time) in (0..).zip(sorted(calls.iter().map(|c| c.started - started).collect())) {
        assert!(time + ms(2) >= ms(50) * n, "call {n} after {time:?}");
    }
}

pub fn waiting_for_the_rate_limit_is_no_stall_or_delivery(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SAMPLE_INTERVAL);
    let configure = |b: ConsumerBuilder| {
        let b = b
            .rate_limit(1, HOUR)
            .degraded_stalled(SECOND)
            .max_deliveries(3)
            .batch_size(1)
            .lease_renew(SHORT);
        if mode.is_queue() {
            b.claim_idle(SECOND)
        } else {
            b
        }
    };

    case.publish(0, &["a", "a", "a"]);
    let [owner, standby] = leases::owner_and_standby(&case.topic);
    let start = |pod| case.start_as(pod, configure, case.handler()).unwrap();
    let mut instance = start(owner);
    case.processed.wait_for(1);

    let other = start(standby);
    thread::sleep(2 * SECOND);
    assert_eq!(instance.streams.health().cause, Cause::Healthy);
    assert_eq!(instance.metric("streams.in_flight"), 0);
    assert_eq!(instance.total(|p| p.is_rate_limited.into()), 1);

    let _ = other.stop();
    for _ in 0..3 {
        let report = assert_prompt("stop", || instance.stop());
        assert!(report.still_running.is_empty() && report.uncommitted.is_empty());
        instance = start(owner);
        instance.wait_for_all(LaneState::Running);
    }

    let _ = instance.stop();
    let attempts: Vec<_> = case.restart().iter().map(|call| call.attempt).collect();
    assert_eq!((case.calls.len(), attempts.len()), (1, 2));

    // Redis counts one read of a queue that a stop cuts off.
    assert!(attempts.iter().all(|n| *n <= 2), "{attempts:?}");
    assert_eq!(case.unexpected_warnings(), [""; 0]);
}

pub fn no_call_starts_while_the_rate_limit_cannot_be_checked(mode: Mode) {
    let case = Case::new(mode, 1);
    let key = format!("re:rl:{{{}}}:c", case.topic);
    case.redis(&format!("HSET {key} a b"));
    case.publish(0, &["a"]);
    let instance = case.start(|b| b.rate_limit(1000, SECOND));
    let lane = instance.wait_for_state(LaneState::Refused);
    assert_contains(&lane.reason, &["rate limit", "WRONGTYPE", &key]);
    assert_eq!(case.calls.len(), 0);

    // This is also the state after the server's clock was set back.
    case.redis(&format!("SET {key} 9000000000000000"));
    assert_eq!(case.processed.wait_for(1)[0].attempt, 1);
    instance.wait_for_cause(Cause::Healthy);
}
