//! The effects of handlers when the server loses its latest writes.

use std::sync::Arc;

use streamlane::{
    config::{Commit, TopicSettings},
    state::KeyedState,
};

use super::*;

#[test]
fn no_ticket_names_the_seat_of_another_order_after_a_failover() {
    const SEATS: KeyedState<u32> = KeyedState::new("seats");

    check_rows(ORDERED_AND_QUEUE, |mode| {
        let servers = Deployment::start(Topology::Pair, Mode::TRANSACTIONAL);
        let tickets = TopicSettings::default().partitions(1);
        let streams = Streams::open(servers.settings().with_topic("tickets", tickets)).unwrap();
        let mailed = Calls::default();
        let mailer = mode.builder(&streams, "tickets").handler(mailed.handler());
        let _mailer = mailer.start().unwrap();

        let seller = streams.consumer(&servers.topic).name("c");
        let seller = seller.transactional_handler(|m, tx| {
            let seat = tx.get(SEATS, "hall")?.unwrap_or(0) + 1;
            tx.set(SEATS, "hall", &seat)?;
            let ticket = format!("{} has seat {seat}", body_text(m));
            Ok(tx.send("tickets", &Record::new("T", ticket))?)
        });
        let _seller = seller.start().unwrap();
        servers.store(&["ann"]);
        mailed.wait_for("ann has seat 1");

        servers.freeze();
        servers.store(&["bob"]);
        wait_until("the second ticket", || {
            stream_len(servers.primary(), "tickets", 0) == 2
        });
        mailed.receives("bob has seat 2");
        servers.fail_over();
        servers.store(&["cem"]);
        mailed.wait_for("cem has seat 2");

        assert_eq!(mailed.attempts("bob has seat 2"), [0; 0]);
    });
}

/// The handler writes through its own client, after the last write that the server keeps.
fn assert_lost_writes_are_repeated(topology: Topology) {
    const MESSAGES: u32 = 30;

    let rows = [
        ("ordered", Mode::ORDERED),
        ("concurrency", Mode::KEYED),
        ("work queue", Mode::WORK_QUEUE),
        ("leased queue", Mode::LEASED_QUEUE),
    ];
    check_rows(rows, |mode| {
        let servers = Arc::new(Deployment::start(topology, mode));
        servers.store(&numbers(0..MESSAGES));

        let gate = HandlerGate::default();
        let (own, entry) = (Arc::clone(&servers), gate.clone());
        let write = move |m: &Message<'_>| {
            entry.enter(m)?;
            let command = ["SADD", "written", &body_text(m)];
            own.primary().command(&command).map(drop).or_block()
        };
        let _consumer = servers.consume(mode, |b| b.batch_size(10), write);
        let written = || command_int(servers.primary(), &["SCARD", "written"]);
        let has_all = || written() == i64::from(MESSAGES);

        gate.wait_for(0);
        servers.freeze();
        gate.open();
        wait_until("the writes", has_all);

        servers.fail_over();
        let is_complete = testing::eventually(WAIT_TIMEOUT, has_all);
        assert!(is_complete, "{} of {MESSAGES} writes remain", written());
    });
}

#[test]
fn handler_repeats_the_writes_that_a_failover_loses() {
    assert_lost_writes_are_repeated(Topology::Pair);
}

#[test]
fn handler_repeats_the_writes_that_a_restart_loses() {
    assert_lost_writes_are_repeated(Topology::Lone);
}

#[test]
fn call_that_outlasts_a_failover_is_repeated() {
    let rows = [
        ("ordered", (Mode::ORDERED, Commit::Interval)),
        ("commit message", (Mode::ORDERED, Commit::Message)),
        ("concurrency", (Mode::KEYED, Commit::Interval)),
        ("polling", (Mode::POLLING, Commit::Interval)),
        ("work queue", (Mode::WORK_QUEUE, Commit::Interval)),
        ("pool", (Mode::POOL, Commit::Interval)),
        ("leased queue", (Mode::LEASED_QUEUE, Commit::Interval)),
    ];
    check_rows(rows, |(mode, commit)| {
        let servers = Arc::new(Deployment::start(Topology::Pair, mode));
        let (write, finish) = (HandlerGate::default(), Switch::default());
        let (own, entry, exit) = (Arc::clone(&servers), write.clone(), finish.clone());
        let handler = move |m: &Message<'_>| {
            entry.enter(m)?;
            own.primary().command(&["SET", "written", "1"]).or_block()?;
            // Unlike a gate, this succeeds even if the call is cancelled.
            wait_until("the failover", || exit.is_on());
            Ok(())
        };
        let _consumer = servers.consume(mode, |b| b.commit(commit), handler);
        servers.store(&["only"]);

        write.wait_for(0);
        servers.freeze();
        write.open();
        wait_until("the write", || exists(servers.primary(), "written"));
        servers.fail_over();

        // Idle connections reach the new primary in this time.
        thread::sleep(2 * QUIET_TIME);
        finish.turn_on();
        wait_until("the repetition", || exists(servers.primary(), "written"));
    });
}
