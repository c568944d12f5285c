//! Dead letters and skipped messages commit together with the messages around them.

use std::{sync::Arc, time::Instant};

use streamlane::{
    config::OnError,
    testing::{Direction, PrivateServer, Relay},
};

use super::{faults::cut_once, *};
use crate::support::{case::assert_contains, round_trips::RoundTrips};

const LETTERS: &str = "re:d:{orders}:c";

/// Reads keyed state, and then rejects the bodies that are not numbers.
fn book_numbers(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    tx.get(BALANCES, "account")?;
    book(m, tx)?;
    match m.body() {
        b"dead" => Err(LedgerDown).or_dead_letter(),
        b"fail" => Err(LedgerDown)?,
        _ => Ok(m.json::<u32>().map(drop)?),
    }
}

fn dead_lettered(bank: &Bank) -> Vec<StreamId> {
    let letters = read_dead_letters(&bank.streams, "orders");
    letters.iter().map(|letter| letter.first_id).collect()
}

/// Counts the round trips of the transactions, and those in which the lane stores a dead letter.
fn count_round_trips(trips: &RoundTrips) -> usize {
    let mut lane = trips.of("streams-rd");
    lane.retain(|requests| requests.contains(LETTERS));
    lane.len() + trips.of("streams-txn").len()
}

#[test]
fn failed_message_costs_at_most_one_round_trip() {
    const FAILURES: usize = 100;

    for (body, policy) in [
        ("dead", OnError::DeadLetter),
        ("fail", OnError::DeadLetter),
        ("{undecodable", OnError::DeadLetter),
        ("fail", OnError::Discard),
    ] {
        let server = server();
        let direct = Bank::open(&server.url());
        let booked = numbers(0..FAILURES as u32);
        let bodies: Vec<_> = booked.iter().flat_map(|n| [body, n]).collect();
        let ids = direct.order(&bodies);

        let trips = RoundTrips::to(&server);
        let bank = Bank::open(trips.url());
        let builder = match policy {
            OnError::Discard => bank.builder().on_error(policy),
            _ => bank.builder().retries(0),
        };
        let builder = builder.lease_ttl(NEVER).takeover_timeout(NEVER);
        let start = Instant::now();
        let consumer = builder.transactional_handler(book_numbers).start().unwrap();
        wait_until("the backlog", || {
            consumer.partitions().iter().any(|p| p.handled == 100)
        });

        let count = count_round_trips(&trips);

        // On a slow machine, a new transaction of four round trips starts every 100 ms.
        let early_commits = start.elapsed().as_millis() as usize / 100;
        assert!(
            count <= FAILURES + 4 * early_commits,
            "{body} {policy:?}: {count}"
        );
        direct.assert_booked(&booked);

        let mut failed: Vec<_> = ids.into_iter().step_by(2).collect();
        failed.retain(|_| policy != OnError::Discard);
        assert_eq!(dead_lettered(&direct), failed);

        let lane = consumer.partitions().remove(0);
        let letters = failed.len() as u64;
        assert_eq!(
            [
                lane.handled,
                lane.failures,
                lane.dead_lettered,
                lane.skipped
            ],
            [100, 100, letters, 100 - letters]
        );
    }
}

#[test]
fn dead_letter_without_a_call_costs_one_round_trip() {
    const MESSAGES: usize = 50;

    for is_requested in [false, true] {
        let server = server();
        let direct = Bank::open(&server.url());
        let ids = direct.order(&["1"; MESSAGES]);
        run_command(&server, &["HSET", "re:pa:{orders}:c", "all", "1"]);
        if is_requested {
            for id in &ids {
                let request = format!("skip:0:{id}");
                run_command(&server, &["HSET", "re:pa:{orders}:c", &request, "1"]);
            }
        } else {
            let counts: Vec<_> = ids.iter().map(|id| format!("{id} 5")).collect();
            let record = format!("0-0 {} 1 {}", ids[MESSAGES - 1], counts.join(" "));
            let meta = "re:p:{orders}:c:meta";
            run_command(&server, &["HSET", meta, "0:deliveries", &record]);
        }

        let trips = RoundTrips::to(&server);
        let bank = Bank::open(trips.url());
        let builder = bank.builder().lease_ttl(NEVER).takeover_timeout(NEVER);
        let _consumer = builder.transactional_handler(book).start().unwrap();
        direct.streams.admin().resume("orders", "c", None).unwrap();
        wait_for_dead_letters(&direct.streams, "orders", MESSAGES);

        // The rest is for the claim, and for the periodic check of the mark.
        let count = count_round_trips(&trips);
        assert!(count < 2 * MESSAGES, "{is_requested}: {count}");

        direct.order(&["2"]);
        direct.assert_booked(&["2"]);
        assert_eq!(dead_lettered(&direct), ids);
    }
}

fn run_words(server: &PrivateServer, command: &str) {
    run_command(server, &command.split(' ').collect::<Vec<_>>());
}

/// Starts a consumer that runs `event` at the end of its first call for the body `at`.
fn start_with_event(
    builder: ConsumerBuilder,
    at: &'static str,
    event: impl Fn() + Send + Sync + 'static,
) -> Consumer {
    let is_done = Switch::default();
    let builder = builder.transactional_handler(move |m, tx| {
        let result = book_numbers(m, tx);
        if m.body() == at.as_bytes() && !is_done.is_on() {
            is_done.turn_on();
            event();
        }
        result
    });
    builder.start().unwrap()
}

/// The refusal begins after the transaction has accepted its first dead letter. A stall can commit that one early.
#[test]
fn refused_dead_letter_holds_the_mark_and_the_later_effects() {
    for (refuse, repair, state) in [
        (
            &["SET", LETTERS, "x"][..],
            &["DEL", LETTERS][..],
            LaneState::Refused,
        ),
        (
            &[
                "EVAL",
                "for _ = 1, 2 do redis.call('XADD', KEYS[1], '*', 'a', 'b') end",
                "1",
                LETTERS,
            ],
            &["DEL", LETTERS],
            LaneState::Blocked,
        ),
        (
            &["ACL", "SETUSER", "default", "-xadd", "(+xadd ~re:s:*)"],
            &["ACL", "SETUSER", "default", "+xadd"],
            LaneState::Refused,
        ),
    ] {
        let server = Arc::new(server());
        let bank = Bank::open(&server.url());
        let ids = bank.order(&["1", "dead", "fail", "2"]);
        let target = Arc::clone(&server);
        let builder = bank.builder().dead_letters_max_len(2).retries(0);
        let _consumer = start_with_event(builder, "fail", move || {
            run_command(&target, refuse);
        });
        bank.wait_for_state(state);
        bank.assert_booked(&["1"]);

        let mark = command_text(&server, &["HGET", MARK, "mark"]);
        let mark: StreamId = mark.split(' ').next().unwrap().parse().unwrap();
        assert!(mark < ids[2], "{mark}");

        run_command(&server, repair);
        bank.assert_booked(&["1", "2"]);
        let mut letters = dead_lettered(&bank);
        letters.retain(|id| *id > mark);
        let failed = ids[1..3].iter().filter(|id| **id > mark);
        assert_eq!(letters, failed.copied().collect::<Vec<_>>());
    }
}

#[test]
fn conflict_or_lost_commit_stores_one_dead_letter() {
    for cut in [None, Some(Direction::Requests), Some(Direction::Replies)] {
        let server = Arc::new(server());
        let relay = Arc::new(Relay::to(&server).unwrap());
        let direct = Bank::open(&server.url());
        let bodies = [numbers(0..30), vec!["dead".into(), "30".into()]].concat();
        let ids = direct.order(&bodies);

        let target = Arc::clone(&server);
        let cut = cut.map(|direction| cut_once(&relay, direction));
        let bank = Bank::open(&relay.url());
        let _consumer = start_with_event(bank.builder(), "30", move || match &cut {
            Some(cut) => cut(),
            None => run_words(&target, "SET re:kv:{balances}:account 1"),
        });
        direct.assert_booked(&numbers(0..31));

        direct.order(&["31"]);
        direct.assert_booked(&numbers(0..32));
        assert_eq!(dead_lettered(&direct), [ids[30]]);
    }
}

/// No check foresees that a stream has used its last ID.
#[test]
fn dead_letter_that_fails_inside_exec_stops_the_partition() {
    let server = server();
    let bank = Bank::open(&server.url());
    let ids = bank.order(&["dead"]);
    run_words(&server, &format!("XADD {LETTERS} {} a b", StreamId::MAX));

    for _ in 0..2 {
        let bank = Bank::open(&server.url());
        let _consumer = bank.start(book_numbers);
        let reason = bank.wait_for_state(LaneState::Stopped);
        assert_contains(
            &reason,
            &["dead letters", &ids[0].to_string(), "first copy"],
        );
    }
}

#[test]
fn handler_chooses_the_action_for_an_invalid_read_but_not_for_a_denied_one() {
    let server = server();
    let bank = Bank::open(&server.url());
    let invalid = ["GETBIT -1", "ZRANGE 0 1 SIDEWAYS", "GETBIT x"];
    let ids = bank.order(&[&["GETBIT 1"], &invalid[..], &["GETBIT 2"]].concat());
    let _consumer = bank.start(|m, tx| {
        book(m, tx)?;
        let body = body_text(m);
        let (name, args) = body.split_once(' ').unwrap();
        let read = Command::new(name).key("flags");
        tx.read(&args.split(' ').fold(read, Command::arg))
            .or_dead_letter()?;
        Ok(())
    });
    bank.assert_booked(&["GETBIT 1", "GETBIT 2"]);

    run_command(&server, &["ACL", "SETUSER", "default", "-getbit"]);
    bank.order(&["GETBIT 3"]);
    assert_contains(&bank.wait_for_state(LaneState::Blocked), &["NOPERM"]);
    assert_eq!(dead_lettered(&bank), ids[1..4]);
}
