//! No write is acknowledged while a replica in sync lacks it. `write_paths` checks that for each way to write a message.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use streamlane::{config::TopicSettings, publisher::Unconfirmed, *};

use super::{TOPIC, fixtures::*, writes::*};
use crate::support::{replication::Replicated, *};

/// Each retry has its own client, so no earlier write of its connection can cause the wait.
#[test]
fn retry_waits_for_the_attempt_of_another_client() {
    let pair = Replicated::start();
    let url = pair.primary.url();
    let prepared = Prepared::store(&url);
    wait_for_acknowledgement(&pair.primary);
    let connect = |timeout| Streams::open(limited_settings(&url, timeout)).unwrap();

    pair.replica.pause().unwrap();
    let first = open_without_waits(&url);
    for (name, write) in IDEMPOTENT_WRITES {
        write(&first, &prepared).unwrap_or_else(|e| panic!("{name}: {e}"));
    }
    let stored = stream_len(&pair.primary, TOPIC, 0);
    thread::scope(|s| {
        for (name, write) in IDEMPOTENT_WRITES {
            let (streams, prepared) = (connect(FAILING_TIMEOUT), &prepared);
            s.spawn(move || assert_not_durable(name, || write(&streams, prepared)));
        }
    });

    pair.replica.resume().unwrap();
    let streams = connect(WAIT_TIMEOUT);
    for (name, write) in IDEMPOTENT_WRITES {
        write(&streams, &prepared).unwrap_or_else(|e| panic!("{name}: {e}"));
    }
    assert_eq!(stream_len(&pair.replica, TOPIC, 0), stored);
}

#[test]
fn transactional_handler_keeps_committing() {
    let pair = Replicated::start();
    let url = pair.primary.url();
    let output = TopicSettings::default().partitions(1);
    let settings = limited_settings(&url, TOO_LONG).with_topic("output", output);
    let (streams, _publisher) = open_in_sync(&pair.primary, settings);
    let _output = streams.publisher("output").unwrap();
    let consumer = streams.consumer(TOPIC).name("c");
    let consumer = consumer
        .transactional_handler(|m, tx| Ok(tx.send("output", &Record::new("T", m.body()))?))
        .start()
        .unwrap();

    pair.stall();
    let input = open_without_waits(&url);
    for n in 0..3 {
        publish(&input, TOPIC, n..n + 1);
        wait_until("the output", || {
            stored_bodies(&pair.primary, "output", 0) == numbers(0..n + 1)
        });
    }
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(stream_len(&pair.replica, "output", 0), 0);
    assert_eq!(in_sync(&streams), [1]);
}

#[test]
fn short_calls_report_true_outcomes_and_do_not_delay_a_topic_that_opts_out() {
    const UNAWAITED: &str = "unawaited";

    let pair = Replicated::start();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(0);
    let settings = limited_settings(&pair.primary.tcp_url(), WAIT_TIMEOUT);
    let (streams, publisher) = open_in_sync(&pair.primary, settings.with_topic(UNAWAITED, topic));
    let unawaited = streams.publisher(UNAWAITED).unwrap();
    publisher.publish("", "T", "first").unwrap();
    unawaited.publish("", "T", "first").unwrap();

    pair.stall();
    let log = CommandLog::start(&pair.primary);
    let failures = Seen::<(String, Error)>::default();
    let stop = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop = StopOnDrop(&stop);
        for caller in 0..4 {
            let hasty = publisher.clone().with_timeout(SOON);
            let (failures, stop) = (&failures, &stop);
            s.spawn(move || {
                let is_running = |_: &u32| !stop.load(Relaxed);
                for n in (0..u32::MAX).take_while(is_running) {
                    let body = format!("{caller}-{n}");
                    let e = hasty.publish("", "T", &body).unwrap_err();
                    failures.push((body, e));
                }
            });
        }

        wait_until("repeated failures with both outcomes", || {
            unawaited.publish("", "T", "").unwrap();
            let all = failures.all();
            [Outcome::Unknown, Outcome::NotApplied]
                .iter()
                .all(|outcome| {
                    let classes = all.iter().map(|(_, e)| (e.kind(), e.outcome()));
                    let class = (ErrorKind::NotDurable, *outcome);
                    classes.filter(|found| *found == class).count() >= 5
                })
        });
    });

    // This also sends anything that is still queued on the shared connection.
    pair.catch_up();
    publisher.publish("", "T", "last").unwrap();
    let stored = entries(&pair.primary, TOPIC, 0);
    for (body, e) in failures.all() {
        let copies = stored.iter().filter(|(_, fields)| fields[1] == body);
        let ids: Vec<StreamId> = copies.map(|(id, _)| id.parse().unwrap()).collect();
        match (e.kind(), e.outcome()) {
            (ErrorKind::NotDurable | ErrorKind::Timeout, Outcome::NotApplied) => {
                assert!(ids.is_empty(), "{body} is stored: {e}");
            }
            (ErrorKind::NotDurable, Outcome::Unknown) => {
                assert_eq!(ids.len(), 1, "{body}: {e}");
                assert_eq!(Unconfirmed::of(&e).unwrap().ids, ids, "{body}: {e}");
            }
            (ErrorKind::Timeout, Outcome::Unknown) => assert!(ids.len() <= 1, "{body}: {e}"),
            class => panic!("{body} failed as {class:?}: {e}"),
        }
    }

    let commands = log.finish(&pair.primary);
    let waiting = commands.senders(&["WAIT"]);
    let opted_out = commands.senders(&["XADD", &stream_key(UNAWAITED, 0)]);
    assert!(!waiting.is_empty() && !opted_out.is_empty());
    assert!(waiting.is_disjoint(&opted_out), "{waiting:?} {opted_out:?}");
}
