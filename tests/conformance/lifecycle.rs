//! Stopping, pausing, draining and rebalancing.

use std::{
    any::Any,
    sync::{Arc, OnceLock},
    thread,
    time::Instant,
};

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    health::Cause,
    *,
};

use super::{
    Case,
    case::{assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

pub fn stop_interrupts_blocking_reads(mode: Mode) {
    let case = Case::new(mode, 2);
    for is_paused in [false, true] {
        let instance = case.start(|b| b.block_timeout(LONG_BLOCK));
        instance.wait_for_all(LaneState::Running);
        if is_paused {
            instance.with(Consumer::pause);
            case.publish(0, &["a"]);
        }

        let reports = assert_prompt("stopping from several threads", || {
            thread::scope(|s| {
                let waiting = s.spawn(|| instance.streams.wait());
                let other = s.spawn(|| instance.with(Consumer::stop));
                let reports = [instance.stop(), other.join().unwrap(), instance.stop()];
                waiting.join().unwrap().unwrap();
                reports
            })
        });
        let first = format!("{:?}", reports[0]);
        assert!(reports.iter().all(|report| format!("{report:?}") == first));
        assert!(reports[0].still_running.is_empty() && reports[0].uncommitted.is_empty());
        instance.wait_for_all(LaneState::Stopped);
    }

    assert_eq!(case.calls.len(), 0);
    let builder = mode
        .configure(case.streams.consumer(unique_topic()))
        .block_timeout(LONG_BLOCK);
    let consumer: Box<dyn Any> = if mode.is_polled {
        Box::new(builder.start_polling().unwrap())
    } else {
        Box::new(mode.set_handler(builder, |_| Ok(())).start().unwrap())
    };
    assert_prompt("dropping", || drop(consumer));
    assert_eq!(case.logged(&["WARN"]), [""; 0]);
}

pub fn stop_commits_processed_messages_and_starts_no_more_calls(mode: Mode) {
    let case = Case::new(mode, 2);
    let slow = |_: &Message<'_>| {
        thread::sleep(ms(2));
        Ok(())
    };
    for round in 0..3 {
        for p in 0..2 {
            case.publish(p, &numbers(round * 80 + p * 40..round * 80 + p * 40 + 40));
        }

        let instance = case
            .start_as("a", |b| b.commit_interval(NEVER), slow)
            .unwrap();
        case.calls.wait_for(case.calls.len() + 10);

        let _ = instance.stop();
        let calls = case.calls.len();
        assert_eq!(case.processed.len(), calls);

        thread::sleep(SOON);
        assert_eq!(case.calls.len(), calls);
    }

    let all = [case.calls.all(), case.restart()].concat();
    assert_eq!(bodies(&all), sorted(numbers(0..240)));
    assert_eq!(case.unexpected_warnings(), [""; 0]);
}

/// Each round has more messages than the look-ahead of 32 reads.
pub fn messages_pass_a_deferred_one_and_are_not_repeated_by_the_next_owner(mode: Mode) {
    let case = Case::new(mode, 1);
    let configure = |b: ConsumerBuilder| b.batch_size(2).commit_interval(NEVER);
    for round in 1..=3 {
        case.send(&Record::new("T", "later").key("waiting").partition(0));
        case.publish(0, &numbers(100 * (round - 1)..100 * round));
        let pod = format!("pod{round}");
        let instance = case.start_as(&pod, configure, case.handler()).unwrap();
        case.processed.wait_for(100 * round as usize);
        let _ = instance.stop();
    }
    assert_eq!(bodies(&case.processed.all()), sorted(numbers(0..300)));

    case.consume(|b| b, |_| Ok(()));
    assert_eq!(bodies(&case.processed.all()[300..]), ["later"; 3]);
}

pub fn error_of_a_cancelled_call_is_not_a_failure(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b.on_error(OnError::Discard));
    case.publish(0, &["a", "hold"]);
    case.processed.wait_for(1);
    case.gate.wait_for(0);

    let _ = instance.stop();
    assert_eq!(
        (
            instance.total(|p| p.handled),
            instance.total(|p| p.failures)
        ),
        (1, 0)
    );
    assert_eq!(bodies(&case.restart()), ["hold"]);
}

pub fn handler_can_stop_its_own_consumer(mode: Mode) {
    let case = Case::new(mode, 1);
    let client = Arc::new(OnceLock::<Streams>::new());
    let own = Arc::downgrade(&client);
    let handler = move |m: &Message<'_>| {
        assert_prompt("stop", || own.upgrade().unwrap().get().unwrap().stop()).unwrap();
        assert!(m.is_interrupted());
        Ok(())
    };
    let instance = case.start_as("a", |b| b, handler).unwrap();
    client.set(instance.streams.clone()).unwrap();
    case.publish(0, &["a", "b", "c"]);

    instance.wait_for_all(LaneState::Stopped);
    let _ = assert_prompt("stop", || instance.stop());
    assert!(case.calls.len() == 1 || mode.has_pool);
    assert_eq!(case.processed.len(), case.calls.len());
    assert_eq!(
        bodies(&[case.calls.all(), case.restart()].concat()),
        ["a", "b", "c"]
    );
}

pub fn stop_interrupts_a_backoff(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["fail"]);
    let instance = case.start(|b| {
        b.on_error(OnError::DeadLetter)
            .retries(1)
            .retry_backoff(HOUR)
            .retry_backoff_max(HOUR)
    });
    wait_until("the failure", || instance.total(|p| p.failures) == 1);
    assert!(
        assert_prompt("stop", || instance.stop())
            .still_running
            .is_empty()
    );
    assert_eq!((case.calls.len(), case.dead_letters().len()), (1, 0));
    assert_eq!(bodies(&case.restart()), ["fail"]);
}

/// Returns a handler that ignores cancellation and returns only after the switch is on.
fn stuck_until(switch: &Switch) -> impl Fn(&Message<'_>) -> HandlerResult + use<> {
    let switch = switch.clone();
    move |_| {
        wait_until("the test to release the handler", || switch.is_on());
        Ok(())
    }
}

pub fn stop_reports_a_stuck_handler_after_the_shutdown_timeout(mode: Mode) {
    let case = Case::new(mode, 2);
    let release = Switch::default();
    case.publish(1, &["a"]);
    let instance = case
        .start_as("a", |b| b.shutdown_timeout(SECOND), stuck_until(&release))
        .unwrap();
    case.calls.wait_for(1);

    // Repeated stops share one timeout.
    assert_prompt("stop", || {
        for _ in 0..30 {
            instance.streams.stop().unwrap_err();
        }
    });

    case.only_line(&[
        "WARN",
        "event=shutdown_timed_out",
        &format!("-{}\"", case.topic),
    ]);

    // A polling loop that holds a batch cannot call `stop`.
    if !mode.is_polled {
        let lane = if mode.is_retry {
            consumer::LaneId::Retry
        } else {
            1.into()
        };

        // The owner of a partition also waits for its retry.
        let waiting =
            (mode.is_retry && mode.delivery == config::Delivery::LeasedQueue).then_some(1.into());
        assert_eq!(
            instance.stop().still_running,
            waiting.into_iter().chain([lane]).collect::<Vec<_>>()
        );
    }

    release.turn_on();
    instance.wait_for_all(LaneState::Stopped);
    assert!(instance.stop().still_running.is_empty());
}

pub fn stalled_handler_is_reported(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SAMPLE_INTERVAL);
    case.publish(0, &["hold"]);
    let instance = case.start(|b| b.degraded_stalled(SECOND));
    instance.wait_for_cause(Cause::Stalled);
    assert!(!instance.streams.health().is_live());
    assert!(instance.metric("streams.handler.busy_ms") >= 1000);
    assert_eq!(instance.metric("streams.in_flight"), 1);
    wait_for_log(&["ERROR", "event=handler_stalled", &case.topic]);

    case.gate.open();
    instance.wait_for_cause(Cause::Healthy);
    assert!(instance.streams.health().is_live());
}

pub fn paused_consumer_starts_no_calls_and_stays_healthy(mode: Mode) {
    let case = Case::new(mode, 2);
    let instance = case.start(|b| b);
    instance.wait_for_all(LaneState::Running);

    instance.with(Consumer::pause);
    case.publish(0, &["a"]);
    case.publish(1, &["b"]);
    instance.wait_for_all(LaneState::Paused);

    thread::sleep(3 * SHORT); // Longer than a read.
    assert_eq!(
        (case.calls.len(), instance.streams.health().cause),
        (0, Cause::Healthy)
    );

    instance.with(Consumer::resume);
    instance.finish();
    assert_eq!(bodies(&case.calls.all()), ["a", "b"]);
    assert!(case.calls.all().iter().all(|call| call.attempt == 1));
}

pub fn pause_during_a_backlog_repeats_and_loses_nothing(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &numbers(0..60));
    let slow = |_: &Message<'_>| {
        thread::sleep(ms(5));
        Ok(())
    };
    let instance = case.start_as("a", |b| b.batch_size(5), slow).unwrap();
    for calls in [7, 33] {
        case.calls.wait_for(calls);
        instance.with(Consumer::pause);

        // A call that has passed its check for a pause is not counted yet.
        thread::sleep(SHORT);
        wait_until("the calls to end", || {
            instance.with(Consumer::in_flight) == 0
        });

        let idle_since = Instant::now();
        thread::sleep(SHORT);
        assert!(
            case.calls
                .all()
                .iter()
                .all(|call| call.started < idle_since)
        );
        instance.with(Consumer::resume);
    }

    instance.finish();
    assert_eq!(bodies(&case.calls.all()), sorted(numbers(0..60)));
}

pub fn paused_partition_does_not_hold_up_others(mode: Mode) {
    let case = Case::new(mode, 2);
    let instance = case.start(|b| b.batch_size(1));
    instance.wait_for_all(LaneState::Running);
    assert!(instance.with(|c| c.pause_partition(0) && !c.pause_partition(2)));

    case.publish(0, &numbers(0..5));
    for n in 1..=2 {
        case.publish(1, &["a"]);
        case.processed.wait_for(n);
    }

    thread::sleep(3 * SHORT); // Longer than a read.
    assert_eq!(bodies(&case.calls.all()), ["a", "a"]);
    let lanes = instance.streams.partitions();
    assert_eq!(
        [lanes[0].state, lanes[1].state],
        [LaneState::Paused, LaneState::Running]
    );
    assert_eq!(instance.streams.health().cause, Cause::Healthy);

    // Only the read in progress may take a message from other instances.
    assert!(!mode.is_queue() || pending_count(&case.server, &case.stream_key(0)) <= 1);
    assert!(instance.with(|c| c.resume_partition(0) && !c.resume_partition(2)));

    instance.finish();
    assert_eq!(
        bodies(&case.calls.all()),
        ["0", "1", "2", "3", "4", "a", "a"]
    );
    assert!(case.calls.all().iter().all(|call| call.attempt == 1));
}

pub fn stored_pause_survives_a_restart_and_is_reported(mode: Mode) {
    let case = Case::new(mode, 2);
    let admin = case.streams.admin();
    let topic = &case.topic;
    let are_paused = || {
        admin
            .progress(topic, "c")
            .unwrap()
            .partitions
            .iter()
            .map(|p| p.lanes.iter().any(|lane| lane.cause() == Cause::Paused))
            .collect::<Vec<_>>()
    };

    let first = case.start(|b| b);
    admin.pause(topic, "c", Some(1)).unwrap();
    wait_until("the instance to report the pause", || {
        are_paused() == [false, true]
    });

    admin.pause(topic, "c", None).unwrap();
    let _ = first.stop();
    case.publish(0, &["a"]);
    case.publish(1, &["b"]);
    let second = case.start(|b| b);
    second.with(Consumer::resume); // Does not end an operator's pause.
    wait_until("the next instance to report the pause", || {
        are_paused() == [true; 2]
    });

    let health = second.streams.health();
    assert!(
        health.cause == Cause::Paused && health.is_ready() && health.is_live(),
        "{health}"
    );
    assert_eq!(case.calls.len(), 0);

    admin.resume(topic, "c", None).unwrap();
    second.finish();
    assert_eq!(bodies(&case.calls.all()), ["a", "b"]);
}

pub fn drain_processes_the_backlog_and_its_retries(mode: Mode) {
    let case = Case::new(mode, 2);
    let policy = retrying_policies(mode).last().unwrap();
    for round in 0..6 {
        let instance = case.start(retrying(policy, 2));
        if round % 2 == 0 {
            instance.wait_for_all(LaneState::Running); // The other rounds drain during the start.
        }
        case.publish(0, &["a", "fail 2"]);
        case.publish(1, &["b"]);
        instance.with(|c| c.drain(WAIT_TIMEOUT)).unwrap();
        assert_eq!(case.processed.len(), 3 * (round + 1));
        instance.wait_for_all(LaneState::Stopped);
    }
    assert_eq!(case.restart().len(), 0);
}

pub fn drain_times_out_while_a_message_is_unprocessed(mode: Mode) {
    for is_paused in [false, true] {
        let case = Case::new(mode, 2);
        let instance = case.start(|b| b);
        instance.wait_for_all(LaneState::Running);

        if is_paused {
            instance.with(Consumer::pause);
        }

        case.publish(1, &["block"]);
        let lane = instance.wait_for_state(if is_paused {
            LaneState::Paused
        } else {
            LaneState::Blocked
        });
        let e = instance.with(|c| c.drain(5 * SHORT)).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Timeout, "{e}");

        if !is_paused {
            assert_contains(
                &e.to_string(),
                &["not drained", "Blocked", &lane.to_string()],
            );
        }
        instance.wait_for_all(LaneState::Stopped);
    }
}

fn with_hooks(
    builder: ConsumerBuilder,
    pod: &'static str,
    events: &Seen<String>,
) -> ConsumerBuilder {
    let assigned = events.clone();
    let revoked = events.clone();
    builder
        .lease_renew(SHORT)
        .on_assigned(move |_| {
            thread::sleep(3 * SHORT); // The handler must wait for this.
            assigned.push(format!("{pod} assigned"));
        })
        .on_revoked(move |_, cause| {
            thread::sleep(3 * SHORT); // The next owner must wait for this.
            revoked.push(format!("{pod} {cause:?}"));
        })
}

pub fn rebalance_hooks_surround_the_calls_of_each_owner(mode: Mode) {
    let case = Case::new(mode, 1);
    let events = Seen::default();
    case.publish(0, &["a"]);
    let start = |pod| {
        let record = events.clone();
        let gate = case.gate.clone();
        let handler = move |m: &Message<'_>| {
            record.push(format!("{pod} called"));
            let result = gate.enter(m);
            thread::sleep(5 * SHORT); // Longer than a hook.
            record.push(format!("{pod} returned"));
            result
        };
        case.start_as(pod, |b| with_hooks(b, pod, &events), handler)
            .unwrap()
    };

    let first = start("a");
    case.gate.wait_for(0);
    let second = start("b");
    let _ = first.stop();
    case.gate.open();
    case.processed.wait_for(1);

    let _ = second.stop();
    let of =
        |pod| ["assigned", "called", "returned", "Released"].map(|event| format!("{pod} {event}"));
    assert_eq!(events.all(), [of("a"), of("b")].concat());
}

pub fn expired_lease_is_revoked_as_lost_and_assigned_again(mode: Mode) {
    let case = Case::new(mode, 1);
    let events = Seen::default();
    let _instance = case.start(|b| with_hooks(b.lease_ttl(2 * SECOND), "a", &events));
    events.wait_for(1);

    case.redis("CLIENT PAUSE 60000 WRITE");
    events.wait_for(2);
    case.redis("CLIENT UNPAUSE");
    assert_eq!(
        events.wait_for(3)[..3],
        ["a assigned", "a Lost", "a assigned"]
    );
}

pub fn nothing_is_delivered_until_on_assigned_succeeds(mode: Mode) {
    let case = Case::new(mode, 1);
    let events = Seen::default();
    case.publish(0, &["a"]);
    let hook = events.clone();
    let record = events.clone();

    let configure = |b: ConsumerBuilder| {
        b.on_revoked(|_, _| panic!("cannot save the state"))
            .on_assigned(move |_| {
                hook.push("assigned");
                assert!(hook.len() > 1, "cannot load the state");
            })
    };

    let handler = move |_: &Message<'_>| {
        record.push("called");
        Ok(())
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    assert_eq!(events.wait_for(3), ["assigned", "assigned", "called"]);

    let _ = instance.stop();
    case.only_line(&["event=panicked", "on_revoked"]);
}

/// A commit can travel with the next read, which a paused lane does not send.
pub fn pause_during_the_last_call_commits_it(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "b", "hold"]);
    let instance = case.start(|b| b);
    case.gate.wait_for(0);

    // A polling loop holds its consumer during the call.
    let admin = case.streams.admin();
    admin.pause(&case.topic, "c", None).unwrap();
    instance.wait_for_state(LaneState::Paused);
    case.gate.open();
    instance.wait_until_committed();
    assert_eq!(bodies(&case.calls.all()), ["a", "b", "hold"]);
}
