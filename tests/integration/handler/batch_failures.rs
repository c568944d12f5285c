//! Partial progress and redelivery when a batch handler fails.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::Duration,
};

use streamlane::*;

use crate::support::*;

fn texts(batch: &Batch<'_>) -> String {
    batch
        .messages()
        .map(|m| body_text(&m))
        .collect::<Vec<_>>()
        .join(" ")
}

/// The progress that the handler reports before failing.
enum Progress {
    Unreported,
    Done(usize),
    Each,
}

#[test]
fn best_effort_skips_only_a_message_that_is_known_to_fail() {
    // Batches of five; the first call fails.
    let table: [(&str, Progress, &[&str], u64, u64); 5] = [
        (
            "whole",
            Progress::Unreported,
            &["0 1 2 3 4", "0", "1", "2", "3", "4", "5 6 7 8 9"],
            10,
            0,
        ),
        (
            "done0",
            Progress::Done(0),
            &["0 1 2 3 4", "1 2 3 4", "5 6 7 8 9"],
            9,
            1,
        ),
        (
            "done2",
            Progress::Done(2),
            &["0 1 2 3 4", "2", "3 4", "5 6 7 8 9"],
            10,
            0,
        ),
        (
            "done5",
            Progress::Done(5),
            &["0 1 2 3 4", "5 6 7 8 9"],
            10,
            0,
        ),
        (
            "each",
            Progress::Each,
            &["0 1 2 3 4", "3 4", "5 6 7 8 9"],
            9,
            1,
        ),
    ];
    let server = server();
    for (topic, progress, calls, handled, skipped) in table {
        let streams = open(&server.url(), topic, 1);
        publish_to(
            &streams,
            topic,
            0,
            &["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"],
        );

        let seen = Seen::default();
        let failed = AtomicBool::new(false);
        let record = seen.clone();
        let consumer = streams
            .consumer(topic)
            .name("c")
            .on_error(config::OnError::Discard)
            .batch_size(5)
            .batch_handler(move |batch| {
                record.push(texts(batch));
                if failed.load(SeqCst) {
                    return mark_all(batch);
                }

                match progress {
                    Progress::Each => {
                        return mark_each(batch, |m| {
                            if body_text(m) == "2" && !failed.swap(true, SeqCst) {
                                return Err(LedgerDown.into());
                            }
                            Ok(())
                        });
                    }
                    Progress::Done(n) => batch.done(n),
                    Progress::Unreported => {}
                }

                failed.store(true, SeqCst);
                Err(LedgerDown)?
            })
            .start()
            .unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), calls, "{topic}");

        let status = &consumer.partitions()[0];
        assert_eq!(
            (status.handled, status.skipped),
            (handled, skipped),
            "{topic}"
        );
    }
}

#[test]
fn blocked_batch_resumes_at_first_unprocessed_message() {
    let (server, streams, ids) = topic_with_messages("half", 5);
    let seen = Seen::default();
    let record = seen.clone();
    let committed = Switch::default();
    let may_advance = committed.clone();
    let consumer = streams
        .consumer("half")
        .name("c")
        .commit_interval(Duration::from_millis(20))
        .batch_handler(move |batch| {
            let attempt = batch.get(0).unwrap().attempt();
            record.push(format!("{} ({attempt})", texts(batch)));
            match record.len() {
                1 => batch.done(2),
                2 => {
                    wait_until("the test to read the position", || may_advance.is_on());
                    batch.done(1);
                }
                _ => return mark_all(batch),
            }

            Err(LedgerDown).or_block()
        })
        .start()
        .unwrap();

    seen.wait_for(1);
    wait_until("the partial progress to be committed", || {
        stored_position(&server, "half", "c", 0) == Some(ids[1])
    });

    committed.turn_on();
    assert_eq!(seen.wait_for(3), ["0 1 2 3 4 (1)", "2 3 4 (2)", "3 4 (2)"]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(consumer.stop().positions, [ids[4]]);
    assert_eq!(consumer.partitions()[0].handled, 5);
}

#[test]
fn cancelled_batch_commits_only_processed_messages() {
    let server = server();
    for (topic, returns_ok) in [("ok-off", true), ("error-off", false)] {
        let streams = open(&server.url(), topic, 1);
        let ids = publish_to(&streams, topic, 0, &["0", "1", "2", "3"]);
        let entered = Seen::default();
        let seen = Seen::default();
        let at = entered.clone();
        let record = seen.clone();
        let consumer = streams
            .consumer(topic)
            .name("c")
            .batch_handler(move |batch| {
                // Message 1 blocks until the consumer is stopped.
                let handle = |m: &Message<'_>| {
                    record.push(body_text(m));
                    if body_text(m) == "1" {
                        at.push(());
                        wait_until("cancellation", || m.is_interrupted());
                    }
                };
                if returns_ok {
                    return mark_each(batch, |m| {
                        handle(m);
                        Ok(())
                    });
                }

                for (i, m) in batch.messages().enumerate() {
                    batch.check_cancelled()?;
                    handle(&m);
                    batch.done(i + 1);
                }

                Ok(())
            })
            .start()
            .unwrap();
        entered.wait_for(1);

        let stopped = consumer.stop();
        assert_eq!(seen.all(), ["0", "1"], "{topic}");
        assert_eq!(
            stopped.positions,
            [ids[1]],
            "{topic}: unprocessed messages must not be committed"
        );
        assert_eq!(stored_position(&server, topic, "c", 0), Some(ids[1]));
        let status = &consumer.partitions()[0];
        assert_eq!((status.handled, status.failures), (2, 0), "{topic}");

        drop(consumer);
        let rest = Seen::default();
        let next = recording(streams.consumer(topic).name("c"), &rest)
            .start()
            .unwrap();
        next.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(rest.all(), ["2", "3"], "{topic}");
    }
}

#[test]
fn loop_that_ends_at_its_own_flag_loses_no_message() {
    for mode in [Mode::BATCH, Mode::BATCH_QUEUE, Mode::POOL_TIMED] {
        for finished in [0, 2] {
            let case = case::Case::new(mode, 1);
            let bodies = ["a", "b", "c", "d"];
            case.publish(0, &bodies);
            let seen = Seen::default();
            let record = seen.clone();
            let has_left = Switch::default();
            let on_leave = has_left.clone();
            let builder = mode.builder(&case.streams, &case.topic).retries(0);
            let builder = builder.batch_handler(move |batch| {
                for (i, message) in batch.iter().enumerate() {
                    if message.body() >= bodies[finished].as_bytes() {
                        on_leave.turn_on();
                        break;
                    }
                    record.push(body_text(&message));
                    batch.done(i + 1);
                }
                Ok(())
            });
            let consumer = builder.start().unwrap();
            wait_until("the loop to end early", || has_left.is_on());
            seen.wait_for(finished);
            let _ = consumer.stop();

            let rest = case.restart();
            assert_eq!(sorted(seen.all()), bodies[..finished], "{mode:?}");
            assert_eq!(case::bodies(&rest), bodies[finished..], "{mode:?}");
        }
    }
}

#[test]
fn unmarked_messages_are_redelivered_without_using_an_attempt() {
    let (_server, streams, _) = topic_with_messages("pairs", 5);
    let seen = Seen::default();
    let record = seen.clone();
    let consumer = streams.consumer("pairs").name("c");
    let consumer = consumer.batch_handler(move |batch| {
        let attempt = batch.get(0).unwrap().attempt();
        record.push(format!("{} ({attempt})", texts(batch)));
        batch.done(2);
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(seen.all(), ["0 1 2 3 4 (1)", "2 3 4 (1)", "4 (1)"]);
    let status = &consumer.partitions()[0];
    assert_eq!((status.handled, status.failures), (5, 0));
}

#[test]
fn ok_without_a_mark_blocks_under_every_policy() {
    use config::OnError::{DeadLetter, Discard, StopPartition};
    use streamlane::{consumer::ConsumerBuilder, message::Json};

    struct Number;

    impl handler::Schema for Number {
        type Of<'a> = u8;
    }

    let forms: [fn(ConsumerBuilder) -> ConsumerBuilder; _] = [
        |c| c.batch_handler(|_| Ok(())),
        |c| {
            c.batch_handler(|batch| {
                batch.done(0);
                Ok(())
            })
        },
        |c| {
            c.batch_handler_factory(|_| {
                handler::any_type_batch::<Number>(Json::default(), |_, _| Ok(()))
            })
        },
    ];
    let (_server, streams, _) = topic_with_messages("unmarked", 3);
    for (index, form) in forms.into_iter().enumerate() {
        for policy in [DeadLetter, Discard, StopPartition] {
            let mut double = testing::TestConsumer::new("t", |c| form(c.on_error(policy))).unwrap();
            let report = double.deliver(&testing::TestMessage::new("k", "T", "1"));
            assert_eq!(report.disposition, testing::Disposition::Blocked);
            assert!(report.errors[0].contains("batch.done_all()"), "{report:?}");
        }

        let builder = streams.consumer("unmarked").name(format!("c{index}"));
        let consumer = form(builder).start().unwrap();
        let status = wait_for_state(&consumer, 0, consumer::LaneState::Blocked);
        let advice = ["only finished", "batch.done(n)", "batch.done_all()"];
        case::assert_contains(&status.reason, &advice);
        assert_eq!(status.handled, 0);
    }
}
