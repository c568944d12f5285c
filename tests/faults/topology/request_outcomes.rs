//! Compares what each caller was told with the engine's ledger, after takeovers, freezes, a crash and a failover.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
};

use streamlane::{
    state::{Command, KeyedState},
    testing::{Aof, Direction, Fault, Relay},
    *,
};

use super::serial_guard;
use crate::support::{
    replication::{Replicated, host_list},
    *,
};

const CALLERS: u64 = 8;
const EXECUTIONS: KeyedState<u32> = KeyedState::new("executions");

/// Counts the executions of each order. Some calls are slow, some fail, and some commit with a script.
fn start_engine(url: &str) -> Consumer {
    let streams = open(url, "t", 2);
    let engine = streams.consumer("t").name("engine");
    let engine = engine.lease_ttl(leases::TTL).lease_renew(leases::RENEW);
    let engine = engine.transactional_reply_handler(|m, tx| {
        let order: u64 = m.json()?;
        let count = tx.get(EXECUTIONS, order.to_string())?.unwrap_or(0);
        tx.set(EXECUTIONS, order.to_string(), &(count + 1))?;
        match order % 7 {
            0 => thread::sleep(ms(order % 40)),
            1 => return Err(LedgerDown).or_dead_letter(),
            2 => tx.command(Command::new("INCR").key("raw"))?,
            _ => {}
        }
        Ok(order)
    });
    engine.start().unwrap()
}

/// Sends orders until `is_done`, and records the outcome of each.
fn call(
    requester: &request::Requester,
    first: u64,
    outcomes: &Seen<(u64, Outcome)>,
    is_done: &AtomicBool,
) {
    let orders = (first..).step_by(CALLERS as usize);
    for order in orders.take_while(|_| !is_done.load(SeqCst)) {
        let record = Record::json("Order", &order)
            .unwrap()
            .key(order.to_string());
        let timeout = ms([15, 40, 150, 1500][order as usize / CALLERS as usize % 4]);
        let outcome = match requester.request(&record, timeout) {
            Ok(reply) => {
                assert_eq!(reply.json::<u64>().unwrap(), order);
                Outcome::Applied
            }
            Err(e) => e.outcome(),
        };
        outcomes.push((order, outcome));
        thread::sleep(ms(2));
    }
}

#[test]
fn outcomes_match_the_ledger_across_takeovers_crashes_and_a_failover() {
    let _slot = serial_guard();
    let pair = Replicated::start_with(|server| server.aof(Aof::EverySecond));
    let hosts = host_list([&pair.primary, &pair.replica]);
    let relay = Relay::to(&pair.primary).unwrap();
    let callers = open(&hosts, "t", 2);
    let requester = callers.transactional_requester("t").unwrap();

    let (outcomes, is_done) = (Seen::default(), AtomicBool::new(false));
    let wait_for_replies = |after: &str| {
        let replies = || {
            outcomes
                .all()
                .iter()
                .filter(|(_, o)| *o == Outcome::Applied)
                .count()
        };
        let before = replies();
        wait_until(&format!("replies after {after}"), || {
            replies() > before + 50
        });
    };
    let inject_faults = || {
        let frozen = start_engine(&relay.url());
        wait_for_replies("the start");
        for direction in [Direction::Requests, Direction::Replies] {
            relay.fault(direction, Fault::BlackHole);
            thread::sleep(ms(400));
            relay.heal();
            wait_for_replies("a freeze");
        }

        // Its commits arrive after the takeover.
        relay.fault(Direction::Requests, Fault::BlackHole);
        let successor = start_engine(&hosts);
        wait_for_replies("the takeover");
        relay.heal();
        drop(frozen);

        run_command(&pair.primary, &["CLIENT", "PAUSE", "300", "WRITE"]);
        wait_for_replies("the pause");
        pair.primary.kill();
        pair.primary.restart().unwrap();
        wait_for_replies("the crash");

        pair.catch_up();
        wait_until("the replica in sync", || {
            callers
                .health()
                .replicas
                .iter()
                .all(|primary| primary.in_sync == 1)
        });
        pair.stall();
        thread::sleep(ms(400));
        pair.primary.kill();
        pair.promote();
        wait_for_replies("the failover");
        successor
    };

    let engine = thread::scope(|s| {
        for first in 0..CALLERS {
            let (requester, outcomes, is_done) = (&requester, &outcomes, &is_done);
            s.spawn(move || call(requester, first, outcomes, is_done));
        }
        let injected = s.spawn(inject_faults).join();
        is_done.store(true, SeqCst);
        injected.unwrap()
    });
    engine.drain(TOO_LONG).unwrap();

    let ledger = callers.state_reader(EXECUTIONS);
    let mut counts = BTreeMap::new();
    for (order, outcome) in outcomes.all() {
        let executions = ledger.get(order.to_string()).unwrap().unwrap_or(0);
        let allowed = match outcome {
            Outcome::Applied => 1..=1,
            Outcome::NotApplied => 0..=0,
            Outcome::Unknown => 0..=1,
        };
        assert!(
            allowed.contains(&executions),
            "order {order}: {outcome:?}, {executions} executions"
        );
        *counts.entry(format!("{outcome:?}")).or_insert(0) += 1;
    }

    // Only the calls in flight during the crash and the failover may stay in doubt.
    let count = |outcome: &str| counts.get(outcome).copied().unwrap_or(0);
    assert!(
        count("NotApplied") > 50 && count("Unknown") <= 4 * CALLERS,
        "{counts:?}"
    );
}
