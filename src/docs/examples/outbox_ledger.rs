//! Updates a balance and publishes an event in one transaction, once per deposit.
//!
//! Run with `cargo run --example outbox_ledger [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{sync::mpsc, time::Duration};

use streamlane::{
    Streams,
    outbox::{Command, Condition, Outbox},
    producer::Record,
};

/// Books a deposit and returns the new balance, or `None` if its ID was already booked.
///
/// The condition makes the call safe to retry after a lost reply.
fn deposit(outbox: &Outbox, id: &str, cents: i64) -> streamlane::Result<Option<i64>> {
    let balance = outbox.state_key("balance:ann")?;
    let receipt = outbox.state_key(format!("deposit:{id}"))?;
    let result = outbox
        .transaction()
        .when(Condition::key_not_exists(&receipt))
        .command(Command::new("INCRBY").key(&balance).arg(cents))
        .command(Command::new("SET").key(&receipt).arg(cents))
        .publish(Record::new("Deposited", &cents.to_string()).key("ann"))
        .commit()?;
    Ok(result.committed().and_then(|done| done.replies[0].int()))
}

fn main() -> support::Result {
    let sandbox = support::Sandbox::start("ledger")?;
    let streams = Streams::connect(&sandbox.url)?;

    let outbox = streams.outbox(&sandbox.topic)?;
    assert_eq!(deposit(&outbox, "first", 500)?, Some(500));
    assert_eq!(deposit(&outbox, "first", 500)?, None);
    assert_eq!(deposit(&outbox, "second", 250)?, Some(750));

    let (sender, events) = mpsc::channel();
    let consumer = streams
        .consumer(&sandbox.topic)
        .name("audit")
        .handler(move |event| {
            let cents: i64 = str::from_utf8(event.body())?.parse()?;
            println!("{} deposited {cents} cents", event.key());
            sender.send(cents)?;
            Ok(())
        })
        .start()?;
    consumer.drain(Duration::from_secs(30))?;

    assert_eq!(events.try_iter().collect::<Vec<_>>(), [500, 250]);
    Ok(())
}
