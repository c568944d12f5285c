//! Runs the guide's projection that accumulates deposits.

use streamlane::{
    Record, Streams,
    consumer::LaneState,
    testing::{Relay, eventually},
};

use super::totals::{TOTALS, start_totals};
use crate::support::{replication::Replicated, *};

const ACCOUNTS: [&str; 6] = ["ann", "bob", "cem", "dia", "eva", "fay"];

/// Deposits one cent `count` times into each account.
fn deposit(streams: &Streams, count: usize) {
    let store = streams.event_store("accounts").unwrap();
    let events = vec![Record::new("Deposited", r#"{"cents":1}"#); count];
    for account in ACCOUNTS {
        store.append_always(account, &events).unwrap();
    }
}

#[track_caller]
fn assert_totals(streams: &Streams, cents: u64) {
    let reader = streams.state_reader(TOTALS);
    let totals = || ACCOUNTS.map(|account| reader.get(account).unwrap().unwrap_or(0));
    eventually(WAIT_TIMEOUT, || totals() == [cents; 6]);
    assert_eq!(totals(), [cents; 6]);
}

#[test]
fn guide_shows_the_tested_projection() {
    let page = include_str!("../../../src/event_sourcing/examples.md");
    assert!(page.contains(&format!("```rust\n{}```", include_str!("totals.rs"))));
}

#[test]
fn totals_survive_a_failover_that_loses_their_writes() {
    let pair = Replicated::start();
    let address = Relay::to(&pair.primary).unwrap();
    let streams = open(&address.url(), "accounts", 1);
    let consumer = start_totals(&streams).unwrap();
    deposit(&streams, 1);
    assert_totals(&streams, 1);

    // The replica gets these events, but not their totals.
    consumer.pause();
    wait_for_state(&consumer, 0, LaneState::Paused);
    deposit(&streams, 3);
    pair.catch_up();
    pair.stall();
    consumer.resume();
    assert_totals(&streams, 4);

    pair.primary.kill();
    pair.promote();
    let survivor = open(&pair.replica.url(), "accounts", 1);
    assert_totals(&survivor, 1);
    deposit(&survivor, 1);

    address.redirect_to(&pair.replica).unwrap();
    address.reset();
    assert_totals(&survivor, 5);
}

#[test]
fn totals_that_start_after_a_growth_include_every_deposit() {
    let server = server();
    deposit(&open(&server.url(), "accounts", 1), 20);
    grow_topic(&server, "accounts", 4);
    let streams = open(&server.url(), "accounts", 4);
    deposit(&streams, 1);

    start_totals(&streams).unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_totals(&streams, 21);
}

#[test]
fn totals_ignore_other_events_and_block_at_an_invalid_deposit() {
    let server = server();
    let streams = open(&server.url(), "accounts", 1);
    let publisher = streams.publisher("accounts").unwrap();
    publisher.publish("ann", "Withdrawn", "{}").unwrap();
    deposit(&streams, 1);
    publisher.publish("ann", "Deposited", "{}").unwrap();
    deposit(&streams, 1);

    let consumer = start_totals(&streams).unwrap();
    wait_for_state(&consumer, 0, LaneState::Blocked);
    assert_totals(&streams, 1);
}
