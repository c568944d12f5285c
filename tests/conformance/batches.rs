//! A batch commits no unfinished message, and rejects no good one.

use streamlane::{config::OnError, consumer::ConsumerBuilder, state::Command, *};

use super::{
    Case,
    case::{bodies, retrying, retrying_policies},
};
use crate::support::*;

/// Stores all of the messages, or none if one is bad.
fn insert(rows: &Seen<String>, messages: &[Message<'_>]) -> HandlerResult {
    for message in messages {
        match message.body() {
            b"refused" => Err(LedgerDown)?,
            b"invalid" => Err(LedgerDown).or_dead_letter()?,
            b"panic" => panic!("the row is too long"),
            _ => {}
        }
    }

    for message in messages {
        rows.push(body_text(message));
    }
    Ok(())
}

/// Sets a handler that inserts and marks `step` messages at a time.
fn inserting(builder: ConsumerBuilder, rows: &Seen<String>, step: usize) -> ConsumerBuilder {
    let rows = rows.clone();
    builder.batch_handler(move |batch| {
        let messages: Vec<_> = batch.iter().collect();
        let mut done = 0;
        for chunk in messages.chunks(step) {
            insert(&rows, chunk)?;
            done += chunk.len();
            batch.done(done);
        }
        Ok(())
    })
}

/// A loop over the messages, an insert in chunks, and one bulk insert.
const STEPS: [usize; 3] = [1, 2, usize::MAX];
const MIXED: [&str; 9] = ["a", "b", "c", "refused", "invalid", "d", "e", "panic", "f"];
const GOOD: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

fn assert_good_rows(mode: Mode, rows: &Seen<String>, step: usize) {
    let is_ordered = !mode.is_queue() && !mode.has_pool;
    let rows = if is_ordered {
        rows.all()
    } else {
        sorted(rows.all())
    };
    assert_eq!(rows, GOOD, "{step} at a time");
}

pub fn only_the_bad_messages_of_a_batch_are_dead_lettered(mode: Mode) {
    for policy in retrying_policies(mode) {
        for step in STEPS {
            let case = Case::new(mode, 1);
            case.publish(0, &MIXED);
            let rows = Seen::default();

            let dead_letters = case.run(|b| inserting(retrying(policy, 1)(b), &rows, step));
            assert_good_rows(mode, &rows, step);
            assert_eq!(dead_letters, 3);
        }
    }
}

pub fn only_the_bad_messages_of_a_batch_are_skipped(mode: Mode) {
    for step in STEPS {
        let case = Case::new(mode, 1);
        case.publish(0, &MIXED);
        let rows = Seen::default();

        if mode.is_live {
            let reader = inserting(mode.builder(&case.streams, &case.topic), &rows, step);
            reader.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        } else {
            case.run(|b| inserting(b.on_error(OnError::Discard), &rows, step));
        }
        assert_good_rows(mode, &rows, step);
    }
}

#[test]
fn batch_is_split_only_after_its_retries_and_only_until_its_end() {
    // Columns: retries, failed calls -> the length of each call, dead letters.
    let table: [(u32, usize, &[usize], usize); _] = [
        (1, 1, &[3, 3, 3], 0),
        (0, 1, &[3, 1, 1, 1, 3], 0),
        (1, 3, &[3, 3, 1, 1, 1, 1, 3], 0),
        (0, usize::MAX, &[3, 1, 1, 1, 3, 1, 1, 1], 6),
        (1, 8, &[3, 3, 1, 1, 1, 1, 1, 1, 3], 3),
    ];
    for (retries, failures, lengths, dead_letters) in table {
        let case = Case::new(Mode::BATCH, 1);
        case.publish(0, &GOOD);
        let calls = Seen::default();
        let record = calls.clone();
        let handler = move |batch: &Batch<'_>| {
            record.push(batch.len());
            if record.len() <= failures {
                return Err(LedgerDown.into());
            }
            mark_all(batch)
        };

        let configure = retrying(OnError::DeadLetter, retries);
        let found = case.run(|b| configure(b).batch_size(3).batch_handler(handler));
        assert_eq!(calls.all(), lengths);
        assert_eq!(found, dead_letters);
    }
}

pub fn batch_whose_failure_was_applied_is_not_called_again(mode: Mode) {
    let case = Case::new(mode, 1);
    let error = applied_error(&case);
    case.publish(0, &GOOD);
    let seen = Seen::default();
    let record = seen.clone();
    let handler = move |batch: &Batch<'_>| {
        batch.iter().for_each(|m| record.push(body_text(&m)));
        Err(error.clone())?
    };

    assert_eq!(case.run(|b| b.batch_handler(handler)), GOOD.len());
    assert_eq!(sorted(seen.all()), GOOD);
}

/// Returns the error of a transaction that Redis has applied in part.
pub fn applied_error(case: &Case) -> Error {
    let outbox = case.streams.outbox("output").unwrap();
    let key = outbox.state_key("text").unwrap();
    case.redis(&format!("SET {key} x"));

    let transaction = outbox.transaction().command(Command::new("INCR").key(key));
    let error = transaction
        .send(&Record::new("T", "x"))
        .commit()
        .unwrap_err();
    assert_eq!(error.outcome(), Outcome::Applied);
    error
}

pub fn done_all_marks_nothing_after_a_stop(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &GOOD);
    let started = Seen::default();
    let record = started.clone();
    let builder = mode.builder(&case.streams, &case.topic);
    let builder = builder.batch_handler(move |batch| {
        record.push(());
        wait_until("the stop", || batch.check_cancelled().is_err());
        mark_all(batch)
    });

    let consumer = builder.start().unwrap();
    started.wait_for(1);
    let _ = consumer.stop();
    assert_eq!(bodies(&case.restart()), GOOD);
}

/// Stores all of the messages, or none if one runs into the timeout.
fn insert_until_cancelled(rows: &Seen<String>, messages: &[Message<'_>]) {
    match messages.iter().find(|m| m.body() == b"long") {
        Some(long) => wait_until("the timeout", || long.check_cancelled().is_err()),
        None => insert(rows, messages).unwrap(),
    }
}

pub fn marking_all_after_a_timeout_rejects_only_the_slow_message(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "long", "b"]);
    let rows = Seen::default();
    let configure = |b: ConsumerBuilder| b.retries(0).handler_timeout(SECOND);

    let dead_letters = if mode.is_polled {
        let builder = configure(mode.builder(&case.streams, &case.topic));
        let mut consumer = builder.start_polling().unwrap();
        wait_until("a result for each message", || {
            if let Some(batch) = consumer.poll(SHORT).unwrap() {
                insert_until_cancelled(&rows, &Vec::from_iter(&batch));
                batch.commit();
            }
            rows.len() + case.dead_letters().len() == 3
        });
        case.dead_letters().len()
    } else {
        let rows = rows.clone();
        case.run(|b| {
            configure(b).batch_handler(move |batch| {
                insert_until_cancelled(&rows, &Vec::from_iter(batch));
                mark_all(batch)
            })
        })
    };

    assert_eq!(sorted(rows.all()), ["a", "b"]);
    assert_eq!(dead_letters, 1);
}
