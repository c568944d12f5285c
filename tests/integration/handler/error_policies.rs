//! Error policies and per-error actions of handlers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use streamlane::{
    config::OnError,
    consumer::LaneState,
    handler::{Action, MessageHandler},
    health::{Rule, Status},
    *,
};

use crate::support::*;

#[test]
fn best_effort_skips_only_the_failed_message() {
    let (_server, streams, ids) = topic_with_messages("skips", 10);
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = streams
        .consumer("skips")
        .name("c")
        .handler(move |m| {
            calls.push(format!("{} {}", body_text(m), m.attempt()));
            match &*body_text(m) {
                "3" => Err(LedgerDown)?,
                "7" => Err("an explicit skip".into()),
                _ => Ok(()),
            }
        })
        .start()
        .unwrap();
    let stopped = consumer.drain(WAIT_TIMEOUT).unwrap();
    let once: Vec<String> = (0..10).map(|n| format!("{n} 1")).collect();
    assert_eq!(seen.all(), once);
    assert_eq!(stopped.positions, [ids[9]]);
    let status = &consumer.partitions()[0];
    assert_eq!((status.handled, status.skipped, status.failures), (8, 2, 2));
}

#[test]
fn stop_partition_keeps_position_and_other_partitions_continue() {
    type Fails = fn() -> Failure;
    let explicit: Fails = || Err::<(), _>(LedgerDown).or_stop().unwrap_err();
    let ordinary: Fails = || LedgerDown.into();
    let server = server();
    for (topic, policy, fails, reason) in [
        (
            "stopping",
            OnError::StopPartition,
            ordinary,
            "OnError StopPartition",
        ),
        ("asking", OnError::BestEffort, explicit, "stop requested"),
    ] {
        let streams = open(&server.url(), topic, 2);
        let ids = publish_to(&streams, topic, 0, &["a0", "a1", "poison", "a3"]);
        publish_to(&streams, topic, 1, &["b0"]);
        let seen = Seen::default();
        let record = seen.clone();
        let builder = || {
            let record = record.clone();
            let builder = streams.consumer(topic).name("c").on_error(policy);
            builder.handler(move |m| {
                record.push(body_text(m));
                if body_text(m) == "poison" {
                    Err(fails())
                } else {
                    Ok(())
                }
            })
        };
        let consumer = builder().start().unwrap();
        let status = wait_for_state(&consumer, 0, LaneState::Stopped);
        let id = ids[2].to_string();
        for part in [reason, &id, "LedgerDown", "the ledger is down"] {
            assert!(status.reason.contains(part), "{part}: {}", status.reason);
        }
        publish_to(&streams, topic, 1, &["b1"]);
        wait_until("the other partition to continue", || {
            seen.all().contains(&"b1".into())
        });
        let health = streams.health();
        assert_eq!(
            (health.status, health.rule),
            (Status::Degraded, Rule::Stopped)
        );
        assert!(
            health.description.contains(&format!("{topic}[0]/c")),
            "{}",
            health.description
        );
        assert_eq!(consumer.stop().positions[0], ids[1]);
        assert_eq!(stored_position(&server, topic, "c", 0), Some(ids[1]));
        assert!(
            !seen.all().contains(&"a3".into()),
            "no later message is processed"
        );
        assert_eq!(
            logged(&[
                "WARN",
                &format!("topic={topic} partition=0 consumer=c"),
                "event=partition_stopped"
            ])
            .len(),
            1
        );
        drop(consumer);
        // A restart redelivers the failed message.
        let before = seen.len();
        let consumer = builder().start().unwrap();
        assert_eq!(seen.wait_for(before + 1)[before], "poison");
        wait_for_state(&consumer, 0, LaneState::Stopped);
    }
}

#[test]
fn fail_policy_stops_all_consumers_and_wait_returns_error() {
    let (server, streams, ids) = topic_with_messages("failing", 3);
    publish(&streams, "other", 0..5);
    let seen = Seen::default();
    let other = recording(streams.consumer("other").name("c"), &seen);
    let other = other.start().unwrap();
    seen.wait_for(5);
    let record = seen.clone();
    let failing = streams
        .consumer("failing")
        .name("c")
        .on_error(OnError::Fail)
        .handler(move |m| {
            record.push(body_text(m));
            if body_text(m) == "1" {
                Err(LedgerDown)?;
            }
            Ok(())
        })
        .start()
        .unwrap();
    let e = streams.wait().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Handler);
    let error_text = e.to_string();
    for part in [
        "topic=failing partition=0 consumer=c",
        &ids[1].to_string(),
        "the ledger is down",
    ] {
        assert!(error_text.contains(part), "{part}: {error_text}");
    }
    for consumer in [&failing, &other] {
        for p in consumer.partitions() {
            assert_eq!(p.state, LaneState::Stopped, "{p}");
        }
    }
    assert_eq!(seen.all()[5..], ["0", "1"]);
    assert_eq!(stored_position(&server, "failing", "c", 0), Some(ids[0]));
    let again = streams.wait().unwrap_err();
    assert_eq!(
        again.to_string(),
        error_text,
        "every wait returns the same error"
    );
    for e in [e, again] {
        let source = std::error::Error::source(&e);
        assert!(
            source.is_some_and(|source| source.is::<LedgerDown>()),
            "{e}"
        );
    }
}

#[test]
fn on_fail_hook_runs_once_and_only_its_consumer_stops() {
    let server = server();
    let streams = open(&server.url(), "hooked", 2);
    let (seen, hooked) = (Seen::default(), Seen::default());
    let other = recording(streams.consumer("bystander").name("c"), &seen);
    let other = other.start().unwrap();
    // Both partitions fail; the first failure stops the consumer.
    publish_to(&streams, "hooked", 0, &["0"]);
    publish_to(&streams, "hooked", 1, &["1"]);
    let hook_errors = hooked.clone();
    let consumer = streams
        .consumer("hooked")
        .name("c")
        .on_error(OnError::Fail)
        .on_fail(move |e| hook_errors.push(e.to_string()))
        .handler(|_| Err(LedgerDown)?)
        .start()
        .unwrap();
    hooked.wait_for(1);
    wait_for_state(&consumer, 0, LaneState::Stopped);
    wait_for_state(&consumer, 1, LaneState::Stopped);
    assert_eq!(hooked.len(), 1, "{:?}", hooked.all());
    publish(&streams, "bystander", 0..3);
    seen.wait_for(3);
    wait_until_running(&other);
}

#[test]
fn block_retries_message_while_other_partitions_continue() {
    let server = server();
    for classified in [false, true] {
        let topic = if classified { "classified" } else { "blocked" };
        let streams = open(&server.url(), topic, 2);
        let ids = publish_to(&streams, topic, 0, &["a0", "stubborn", "a2"]);
        let (seen, tries, others) = (Seen::default(), Seen::default(), Seen::default());
        let (record, attempts, flow) = (seen.clone(), tries.clone(), others.clone());
        let mut builder = streams
            .consumer(topic)
            .name("c")
            .persist_interval(Duration::from_millis(20));
        if classified {
            builder = builder.classify(|e| e.is::<LedgerDown>().then_some(Action::Block));
        }
        let consumer = builder
            .handler(move |m| {
                if m.partition() == 1 {
                    flow.push(body_text(m));
                    return Ok(());
                }
                record.push(format!("{} {}", body_text(m), m.attempt()));
                if body_text(m) == "stubborn" {
                    attempts.push(Instant::now());
                    if m.attempt() < 3 {
                        return if classified {
                            Err(LedgerDown)?
                        } else {
                            Err(LedgerDown).or_block()
                        };
                    }
                }
                Ok(())
            })
            .start()
            .unwrap();
        let status = wait_for_state(&consumer, 0, LaneState::Blocked);
        for part in [&*ids[1].to_string(), "the ledger is down"] {
            assert!(status.reason.contains(part), "{part}: {}", status.reason);
        }
        assert_eq!(streams.health().rule, Rule::Blocked);
        publish_to(&streams, topic, 1, &["b0", "b1"]);
        others.wait_for(2);
        wait_until("the preceding message to be committed", || {
            stored_position(&server, topic, "c", 0) == Some(ids[0])
        });
        assert_eq!(consumer.position(0).unwrap().id, ids[0]);
        let all = ["a0 1", "stubborn 1", "stubborn 2", "stubborn 3", "a2 1"];
        assert_eq!(seen.wait_for(5), all);
        let tries = tries.all();
        let waits = [tries[1] - tries[0], tries[2] - tries[1]];
        assert!(
            waits[0] >= Duration::from_secs(1) && waits[1] >= Duration::from_secs(2),
            "{waits:?}"
        );
        wait_for_state(&consumer, 0, LaneState::Running);
        wait_until("the last message to be committed", || {
            stored_position(&server, topic, "c", 0) == Some(ids[2])
        });
        assert_eq!(streams.health().rule, Rule::Healthy);
        assert_eq!(consumer.partitions()[0].failures, 2);
        let line = logged(&[
            &format!("topic={topic} partition=0 consumer=c"),
            "recovered after 3 attempts",
        ]);
        assert!(line.len() == 1 && line[0].starts_with("INFO"), "{line:?}");
    }
}

#[test]
fn retry_after_retries_once_then_applies_policy() {
    let pause = Duration::from_millis(50);
    let server = server();
    for (topic, policy, calls) in [
        (
            "again",
            OnError::BestEffort,
            &[
                "0 1",
                "hopeless 1",
                "hopeless 2",
                "passing 1",
                "passing 2",
                "3 1",
            ][..],
        ),
        (
            "again-stop",
            OnError::StopPartition,
            &["0 1", "hopeless 1", "hopeless 2"],
        ),
    ] {
        let streams = open(&server.url(), topic, 1);
        publish_to(&streams, topic, 0, &["0", "hopeless", "passing", "3"]);
        let (seen, times) = (Seen::default(), Seen::default());
        let (record, clock) = (seen.clone(), times.clone());
        let consumer = streams
            .consumer(topic)
            .name("c")
            .on_error(policy)
            .handler(move |m| {
                record.push(format!("{} {}", body_text(m), m.attempt()));
                clock.push(Instant::now());
                let fails =
                    body_text(m) == "hopeless" || body_text(m) == "passing" && m.attempt() == 1;
                if fails {
                    Err(LedgerDown).or_retry_after(pause)
                } else {
                    Ok(())
                }
            })
            .start()
            .unwrap();
        seen.wait_for(calls.len());
        let stops = policy == OnError::StopPartition;
        assert_eq!(consumer.drain(WAIT_TIMEOUT).is_err(), stops, "{topic}");
        assert_eq!(seen.all(), calls);
        let times = times.all();
        assert!(times[2] - times[1] >= pause);
        assert_eq!(consumer.partitions()[0].skipped, u64::from(!stops));
    }
}

#[test]
fn handler_is_recreated_after_panic() {
    struct Fragile {
        calls: u32,
        seen: Seen<String>,
    }
    impl MessageHandler for Fragile {
        fn handle(&mut self, m: &Message<'_>) -> HandlerResult {
            self.calls += 1;
            self.seen.push(format!("{} {}", body_text(m), self.calls));
            assert!(body_text(m) != "1", "handler of {}", body_text(m));
            Ok(())
        }
    }
    let (_server, streams, ids) = topic_with_messages("panics", 4);
    let (seen, made) = (Seen::default(), Arc::new(AtomicU32::new(0)));
    let (record, makes) = (seen.clone(), Arc::clone(&made));
    let consumer = streams
        .consumer("panics")
        .name("c")
        .messages(move |_| {
            makes.fetch_add(1, SeqCst);
            Fragile {
                calls: 0,
                seen: record.clone(),
            }
        })
        .start()
        .unwrap();
    assert_eq!(consumer.drain(WAIT_TIMEOUT).unwrap().positions, [ids[3]]);
    assert_eq!(seen.all(), ["0 1", "1 2", "2 1", "3 2"]);
    assert_eq!(made.load(SeqCst), 2);
    let line = logged(&[
        "topic=panics partition=0 consumer=c",
        "the handler panicked: handler of 1",
    ]);
    assert!(line.len() == 1 && line[0].starts_with("ERROR"), "{line:?}");
}

#[test]
fn failure_log_includes_context_and_action() {
    let (_server, streams, ids) = topic_with_messages("logfields", 1);
    let consumer = streams
        .consumer("logfields")
        .name("billing")
        .handler(|_| Err(LedgerDown)?)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    let lines = logged(&[
        "topic=logfields partition=0 consumer=billing",
        "handler failed",
    ]);
    assert_eq!(lines.len(), 1, "{lines:?}");
    let id = ids[0].to_string();
    for part in [
        "ERROR",
        &id,
        "type=T",
        "attempt=1",
        "LedgerDown",
        "the ledger is down",
        "event=message_skipped",
    ] {
        assert!(lines[0].contains(part), "{part} in {}", lines[0]);
    }
}

#[test]
fn failure_logs_are_throttled() {
    let (_server, streams, _ids) = topic_with_messages("noisy", 200);
    let consumer = streams
        .consumer("noisy")
        .name("c")
        .handler(|_| Err(LedgerDown)?)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(consumer.partitions()[0].skipped, 200);
    assert!(
        logged(&["ERROR", "topic=noisy partition=0 consumer=c"]).len() <= 3,
        "errors are throttled to one per 30 s"
    );
    assert_eq!(
        logged(&["topic=noisy partition=0 consumer=c", "handler failed"]).len(),
        200,
        "every failure is logged at debug level"
    );
}
