//! Polling from the application's own loop.

use std::{sync::mpsc, thread, time::Duration};

use streamlane::{
    config::{Delivery, OnError},
    consumer::{LaneState, PolledBatch, PollingConsumer},
    testing::Reply,
    *,
};

use crate::support::*;

#[track_caller]
fn next(consumer: &mut PollingConsumer) -> PolledBatch<'_> {
    consumer.poll(WAIT_TIMEOUT).unwrap().expect("a batch")
}

/// Commits exactly `n` messages, a few at a time, and drops every other batch.
fn process(consumer: &mut PollingConsumer, n: usize) -> Vec<String> {
    let mut bodies = Vec::new();
    while bodies.len() < n {
        drop(next(consumer));
        let batch = next(consumer);
        let max = (n - bodies.len()).min(30);
        bodies.extend(batch.messages().take(max).map(|m| body_text(&m)));
        batch.commit_first(max);
    }
    bodies
}

fn only_committed_messages_are_stored_as_processed(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let (server, streams, ids) = topic_with_messages(topic, 300);
    let start = || {
        streams
            .consumer(topic)
            .name("c")
            .delivery(delivery)
            .start_polling()
            .unwrap()
    };
    let mut consumer = start();
    assert_eq!(process(&mut consumer, 100), numbers(0..100));
    assert_eq!(next(&mut consumer).get(0).unwrap().attempt(), 1);
    let _ = assert_prompt("stop", || consumer.stop());
    assert_eq!(consumer.try_poll().unwrap_err().kind(), ErrorKind::Stopped);
    assert!(delivery != Delivery::Ordered || is_committed(&server, delivery, topic, 0, ids[99]));

    let mut consumer = start();
    assert_eq!(sort_numeric(process(&mut consumer, 200)), numbers(100..300));
    assert!(consumer.try_poll().unwrap().is_none());
    assert!(consumer.poll(SOON).unwrap().is_none());

    drop(consumer);
    assert!(is_committed(&server, delivery, topic, 0, ids[299]));
}
in_modes!(only_committed_messages_are_stored_as_processed: ordered, work_queue, leased_queue);

fn failed_message_is_retried_then_dead_lettered(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let server = server();
    let streams = open(&server.url(), topic, 2);
    publish_to(&streams, topic, 1, &["a", "bad", "b"]);

    let builder = streams.consumer(topic).name("c").delivery(delivery);
    let builder = match delivery {
        Delivery::Ordered => builder
            .on_error(OnError::DeadLetter)
            .retries(2)
            .retry_backoff_with(|_| SOON),
        _ => builder
            .on_error(OnError::Retry)
            .retries(2)
            .retry_backoff(SOON)
            .retry_backoff_max(SOON),
    };

    let mut consumer = builder.start_polling().unwrap();
    let mut calls = Vec::new();
    for _ in 0..5 {
        drop(next(&mut consumer));
        let batch = next(&mut consumer);
        let m = batch.get(0).unwrap();
        calls.push(format!("{}{}", body_text(&m), m.attempt()));
        assert_eq!(batch.partition(), 1);
        if m.body() == b"bad" {
            batch.fail(0, "no such account");
        } else {
            batch.commit_first(1);
        }
    }

    assert_eq!(sorted(calls), ["a1", "b1", "bad1", "bad2", "bad3"]);
    wait_until("a dead letter", || {
        streams.partitions().iter().any(|p| p.dead_lettered == 1)
    });
}
in_modes!(failed_message_is_retried_then_dead_lettered: ordered, work_queue, leased_queue);

#[test]
fn each_commits_only_up_to_a_failure_or_cancellation() {
    for cancel in [false, true] {
        let topic = &format!("poll-each-{cancel}");
        let (server, streams, ids) = topic_with_messages(topic, 4);
        let builder = streams
            .consumer(topic)
            .name("c")
            .on_error(OnError::StopPartition);
        let mut consumer = builder.start_polling().unwrap();
        let mut calls = 0;
        std::thread::scope(|scope| {
            next(&mut consumer).each(|message| {
                calls += 1;
                if calls == 3 {
                    return Err("no such account".into());
                }
                if cancel && calls == 2 {
                    scope.spawn(|| streams.stop().unwrap());
                    wait_until("the cancellation", || message.is_interrupted());
                }
                Ok(())
            });
        });
        let _ = consumer.stop();
        assert_eq!(calls, if cancel { 2 } else { 3 });
        assert_eq!(stored_position(&server, topic, "c", 0), Some(ids[1]));
    }
}

#[test]
fn poll_returns_the_failure_that_stopped_the_consumer() {
    let (server, streams, ids) = topic_with_messages("poll-stop", 3);
    let builder = streams
        .consumer("poll-stop")
        .name("c")
        .on_error(OnError::Fail);
    let mut consumer = builder.start_polling().unwrap();
    next(&mut consumer).fail(1, "no such account");

    let e = assert_prompt("poll", || consumer.poll(Duration::MAX).unwrap_err());
    assert!(
        e.kind() == ErrorKind::Stopped && e.to_string().contains(&ids[1].to_string()),
        "{e}"
    );

    let _ = consumer.stop();
    assert_eq!(stored_position(&server, "poll-stop", "c", 0), Some(ids[0]));
}

#[test]
fn waiting_batch_is_withheld_while_paused_or_fenced() {
    let (server, streams, _) = topic_with_messages("poll-fence", 3);
    let builder = streams
        .consumer("poll-fence")
        .name("c")
        .lease_ttl(SECOND)
        .lease_renew(SHORT);
    let mut consumer = builder.start_polling().unwrap();
    drop(next(&mut consumer));
    consumer.consumer().pause();
    assert!(consumer.poll(SHORT).unwrap().is_none());
    consumer.consumer().resume();

    let held = next(&mut consumer);
    run_command(&server, &["CLIENT", "PAUSE", "60000", "WRITE"]);
    wait_until("the lease to expire", || held.check_cancelled().is_err());

    drop(held);
    assert!(consumer.poll(SHORT).unwrap().is_none());
    run_command(&server, &["CLIENT", "UNPAUSE"]);
    assert_eq!(process(&mut consumer, 3), numbers(0..3));
}

#[test]
fn loop_that_stops_polling_is_reported_as_stalled() {
    let (server, streams, _) = topic_with_messages("poll-stall", 1);
    let mut consumer = streams
        .consumer("poll-stall")
        .name("c")
        .degraded_stalled(SECOND)
        .start_polling()
        .unwrap();

    thread::sleep(SHORT);
    let lanes = connections(&server, "streams-rd");
    assert!(lanes.is_empty(), "read before the first poll");

    drop(next(&mut consumer));
    wait_for_state(consumer.consumer(), 0, LaneState::Running);
    let is_stalled = || format!("{:?}", streams.health()).contains("degraded_stalled");
    wait_until("the stall to be reported", is_stalled);

    next(&mut consumer).commit();
    wait_until("recovery", || !is_stalled());
}

fn suspected_poison_message_is_counted_only_when_polled(Mode { delivery, .. }: Mode) {
    let topic = &*unique_topic();
    let (server, streams, ids) = topic_with_messages(topic, 1);
    let stream = format!("re:s:{{{topic}}}:0");
    let meta = format!("re:p:{{{topic}}}:c:meta");
    let id = ids[0].to_string();
    let mut consumer = streams
        .consumer(topic)
        .name("c")
        .delivery(delivery)
        .start_polling()
        .unwrap();

    if delivery == Delivery::Ordered {
        run_command(
            &server,
            &["HSET", &meta, "0:deliveries", &format!("0-0 {id} 2 {id} 3")],
        );
    } else {
        run_command(
            &server,
            &["XREADGROUP", "GROUP", "c", "old", "STREAMS", &stream, ">"],
        );
        run_command(
            &server,
            &["XCLAIM", &stream, "c", "old", "0", &id, "RETRYCOUNT", "3"],
        );
    }

    let count = || {
        if delivery == Delivery::Ordered {
            let stored = command_text(&server, &["HGET", &meta, "0:deliveries"]);
            Reply::Int(stored.rsplit(' ').next().unwrap().parse().unwrap())
        } else {
            run_command(&server, &["XPENDING", &stream, "c", "-", "+", "1"]).items()[0].items()[3]
                .clone()
        }
    };

    consumer.consumer().pause();
    assert!(consumer.try_poll().unwrap().is_none());
    consumer.consumer().resume();
    wait_for_state(consumer.consumer(), 0, LaneState::Running);

    thread::sleep(SHORT);
    wait_until("the old count", || count() == Reply::Int(3));
    drop(next(&mut consumer));
    let batch = next(&mut consumer);
    assert_eq!((batch.len(), count()), (1, Reply::Int(4)));
}
in_modes!(suspected_poison_message_is_counted_only_when_polled: ordered, leased_queue);

fn on_ready_reports_every_batch_and_the_end(Mode { delivery, .. }: Mode) {
    for fails in [false, true] {
        let topic = &*unique_topic();
        let (_server, streams, _) = topic_with_messages(topic, 20);
        let builder = streams.consumer(topic).name("c").delivery(delivery);
        let mut consumer = builder.on_error(OnError::Fail).start_polling().unwrap();
        if fails {
            // A batch is ready before the registration. In the other case, the lanes wait for the first poll.
            drop(next(&mut consumer));
            thread::sleep(SOON);
        }

        let (wake, woken) = mpsc::sync_channel(1);
        consumer.on_ready(move || {
            let _ = wake.try_send(());
            assert!(!fails, "a panic must not affect the lane");
        });

        let mut batches = 0;
        let end = loop {
            woken.recv_timeout(WAIT_TIMEOUT).expect("a wake-up");
            let polled = loop {
                match consumer.try_poll() {
                    Ok(Some(batch)) if fails && batches == 19 => batch.fail(0, "no"),
                    Ok(Some(batch)) => batch.commit_first(1),
                    other => break other.map(drop),
                }
                batches += 1;
            };
            if let Err(e) = polled {
                break e;
            }
            if batches == 20 && !fails {
                let _ = woken.try_recv();
                let _ = consumer.stop();
            }
        };

        assert_eq!(end.kind(), ErrorKind::Stopped);
        assert_eq!(batches, 20);
    }
}
in_modes!(on_ready_reports_every_batch_and_the_end: ordered, work_queue, leased_queue);
