//! A handler returns `Ok` for work that it has not done, or receives a message that is not meant for it.

use std::thread;

use streamlane::{
    consumer::ConsumerBuilder,
    handler::{Schema, typed, typed_batch, typed_owned},
    message::Json,
    *,
};

use super::{
    Case,
    case::{assert_contains, bodies, retrying, retrying_policies},
};
use crate::support::*;

/// Abandons the message `long` when it is cancelled, and does not return the error.
#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn give_up(m: &Message<'_>) -> HandlerResult {
    let is_over = || m.body() != b"long" || m.check_cancelled().is_err();
    wait_until("the cancellation", is_over);
    Ok(())
}

pub fn ok_after_a_cancellation_leaves_the_message_unprocessed(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "long"]);
    let instance = case.start_as("a", |b| b, give_up).unwrap();
    case.calls.wait_for(2);

    let _ = instance.stop();
    assert_eq!(instance.total(|p| p.failures), 0);
    assert_eq!(bodies(&case.restart()), ["long"]);
}

pub fn ok_after_a_timeout_uses_an_attempt(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["long", "b"]);
    let policy = retrying_policies(mode).last().unwrap();
    let configure = |b| retrying(policy, 1)(b).handler_timeout(SECOND);

    assert_eq!(case.consume(configure, give_up), 1);
    assert_eq!(case.attempts("long"), [1, 2]);
    assert_eq!(case.attempts("b").len(), 1);
}

#[test]
fn timeout_after_the_last_message_is_done_stops_no_partition() {
    for mode in [Mode::BATCH, Mode::BATCH_QUEUE] {
        let case = Case::new(mode, 1);
        case.publish(0, &["long", "b"]);
        let seen = Seen::default();
        let record = seen.clone();
        let handler = move |batch: &Batch<'_>| -> HandlerResult {
            for (i, message) in batch.iter().enumerate() {
                give_up(&message)?;
                record.push(body_text(&message));
                batch.done(i + 1);
                batch.check_cancelled()?;
            }
            Ok(())
        };

        case.run(|b| {
            b.on_error(streamlane::config::OnError::StopPartition)
                .batch_size(1)
                .handler_timeout(SECOND)
                .batch_handler(handler)
        });
        assert_eq!(seen.all(), ["long", "b"], "{mode:?}");
    }
}

#[test]
fn loop_that_ends_at_a_stop_commits_only_what_it_has_marked() {
    for mode in [
        Mode::BATCH,
        Mode::BATCH_QUEUE,
        Mode::POOL_TIMED,
        Mode::POLLING,
        Mode::POLLING_QUEUE,
    ] {
        for marks_progress in [true, false] {
            let case = Case::new(mode, 1);
            case.publish(0, &["a", "b", "c"]);
            let builder = mode.builder(&case.streams, &case.topic);
            let started = Seen::default();
            let record = started.clone();

            // Processes the first message of the topic, and returns how many are done.
            let work = move |first: Message<'_>| {
                let done = usize::from(first.body() == b"a");
                record.push(done);
                wait_until("the stop", || first.check_cancelled().is_err());
                done
            };
            let stop = || {
                wait_until("the first call", || started.all().contains(&1));
                case.streams.stop().unwrap();
            };

            if mode.is_polled {
                let mut consumer = builder.start_polling().unwrap();
                let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
                thread::scope(|s| {
                    s.spawn(stop);
                    match work(batch.get(0).unwrap()) {
                        done if marks_progress => batch.commit_first(done),
                        _ => batch.commit(),
                    }
                });
            } else {
                let builder = builder.batch_handler(move |batch| {
                    let done = work(batch.get(0).unwrap());
                    if marks_progress {
                        batch.done(done);
                    }
                    Ok(())
                });
                let _consumer = builder.start().unwrap();
                stop();
            }

            let rest = &["a", "b", "c"][usize::from(marks_progress)..];
            assert_eq!(bodies(&case.restart()), rest, "{mode:?}");
        }
    }
}

#[test]
fn ok_without_a_mark_after_a_timeout_uses_an_attempt() {
    for mode in [Mode::BATCH, Mode::BATCH_QUEUE, Mode::DOUBLE_LEASED_BATCH] {
        let case = Case::new(mode, 1);
        case.publish(0, &["long"]);
        let seen = Seen::default();
        let record = seen.clone();
        let handler = move |batch: &Batch<'_>| {
            let message = batch.get(0).unwrap();
            record.push(message.attempt());
            give_up(&message)
        };

        let policy = retrying_policies(mode).last().unwrap();
        let configure = |b| retrying(policy, 1)(b).handler_timeout(SECOND);
        assert_eq!(case.run(|b| configure(b).batch_handler(handler)), 1);
        assert_eq!(seen.all(), [1, 2], "{mode:?}");
    }
}

pub fn ignored_error_of_a_batch_loses_no_message(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "flaky", "b"]);
    let seen = Seen::default();
    let record = seen.clone();
    let has_failed = Switch::default();
    let handler = move |batch: &Batch<'_>| {
        let _ = mark_each(batch, |m| {
            if m.body() == b"flaky" && !has_failed.is_on() {
                has_failed.turn_on();
                return Err(LedgerDown.into());
            }
            record.push(body_text(m));
            Ok(())
        });
        Ok(())
    };

    assert_eq!(case.run(|b| b.retries(0).batch_handler(handler)), 0);
    assert_eq!(sorted(seen.all()), ["a", "b", "flaky"]);
}

#[derive(serde::Deserialize)]
struct OrderPlaced(u32);

#[derive(serde::Deserialize)]
enum Order {
    OrderPlaced(OrderPlaced),
}

impl MessageType for OrderPlaced {
    const MESSAGE_TYPE: &'static str = "OrderPlaced";
}

impl Schema for OrderPlaced {
    type Of<'a> = Self;
}

/// Returns a handler that records the amount of each order.
fn bill(billed: &Seen<u32>) -> impl Fn(OrderPlaced, &Message<'_>) -> HandlerResult + use<> {
    let billed = billed.clone();
    move |order, _| {
        billed.push(order.0);
        Ok(())
    }
}

pub fn typed_handler_fails_another_type_unless_it_is_filtered(mode: Mode) {
    let forms: [fn(ConsumerBuilder, Seen<u32>) -> ConsumerBuilder; _] = [
        |b, seen| b.json_handler(bill(&seen)),
        |b, seen| b.variant_handler(move |Order::OrderPlaced(order), m| bill(&seen)(order, m)),
        |b, seen| b.handler_factory(move |_| typed_owned(Json::default(), bill(&seen))),
        |b, seen| b.handler_factory(move |_| typed::<OrderPlaced>(Json::default(), bill(&seen))),
        |b, seen| {
            b.batch_handler_factory(move |_| {
                let seen = seen.clone();
                typed_batch::<OrderPlaced>(Json::default(), move |orders, batch| {
                    for order in orders {
                        seen.push(order.0);
                    }
                    batch.done_all();
                    Ok(())
                })
            })
        },
        |b, seen| b.handler(move |m| bill(&seen)(m.typed()?, m)),
    ];
    for (index, form) in forms.into_iter().enumerate() {
        let expected = if index == 1 {
            "::Order;"
        } else {
            "OrderPlaced"
        };
        for filter in [&[][..], &["OrderPlaced"]] {
            let case = Case::new(mode, 1);
            let types = ["OrderPlaced", "OrderRefunded", "orderplaced", "OrderPlaced"];
            for (n, name) in types.into_iter().enumerate() {
                case.send(&Record::json(name, &n).unwrap().partition(0));
            }

            let billed = Seen::default();
            let failed = case.run(|b| form(b.retries(0).filter(filter.to_vec()), billed.clone()));
            assert_eq!(sorted(billed.all()), [0, 3]);
            assert_eq!(failed, if filter.is_empty() { 2 } else { 0 });

            if failed > 0 && !mode.is_double {
                let refund = case.dead_letters().into_iter().min_by_key(|l| l.first_id);
                let parts = ["OrderRefunded", expected, "`filter`"];
                assert_contains(&refund.unwrap().error, &parts);
            }
        }
    }
}
