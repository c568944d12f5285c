//! Moves money between accounts in a process that keeps killing itself, and checks that the books balance.
//!
//! Run with `cargo run --example payments [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{env, process, time::Duration};

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use streamlane::{
    HandlerResult, Message, Record, Settings, Streams,
    outbox::{Command, HandlerTransaction},
};

const ACCOUNTS: [&str; 4] = ["ann", "bob", "cem", "dia"];
const OPENING_BALANCE: i64 = 500;
const PAYMENTS: usize = 1000;

#[derive(Serialize, Deserialize)]
struct Payment {
    from: String,
    to: String,
    cents: i64,
}

/// Books or declines one payment. Its commands and its result take effect exactly once.
fn pay(m: &Message<'_>, tx: &mut HandlerTransaction<'_>, results: &str) -> HandlerResult {
    let payment: Payment = m.json()?;
    let (from, to) = (tx.state_key(&payment.from), tx.state_key(&payment.to));
    if tx.read(&Command::new("GET").key(&from))?.int() < Some(payment.cents) {
        return Ok(tx.send(results, &Record::new("Declined", m.body()))?);
    }
    tx.command(Command::new("DECRBY").key(from).arg(payment.cents))?;
    tx.command(Command::new("INCRBY").key(to).arg(payment.cents))?;
    Ok(tx.send(results, &Record::new("Paid", m.body()))?)
}

/// Processes the backlog, but sends itself `SIGKILL` in the middle of payment number `fatal`.
fn work(url: &str, topic: &str, fatal: String) -> support::Result {
    let streams = Streams::open(Settings::default().url(url).instance_name("worker"))?;
    let results = format!("{topic}-results");
    let consumer = streams.consumer(topic).name("payments");
    let consumer = consumer.transactional_handler(move |m, tx| {
        pay(m, tx, &results)?;
        if m.correlation_id() == *fatal {
            kill_process(getpid(), Signal::KILL)?;
        }
        Ok(())
    });
    consumer.start()?.drain(Duration::from_mins(1))?;
    Ok(())
}

fn main() -> support::Result {
    if let [_, url, topic, fatal] = &env::args().collect::<Vec<_>>()[..] {
        return work(url, topic, fatal.clone());
    }
    let sandbox = support::Sandbox::start("payments")?;
    let (streams, topic) = (Streams::connect(&sandbox.url)?, &sandbox.topic);
    let bank = streams.outbox(topic)?;
    for account in ACCOUNTS {
        let open = Command::new("SET").key(bank.state_key(account)?);
        let _ = bank
            .transaction()
            .command(open.arg(OPENING_BALANCE))
            .commit()?;
    }
    let publisher = streams.publisher(topic)?;
    for n in 0..PAYMENTS {
        let payment = Payment {
            from: ACCOUNTS[n % 4].into(),
            to: ACCOUNTS[(n + 1 + n % 3) % 4].into(),
            cents: i64::try_from(n * 37 % 400)?,
        };
        let record = Record::json("Pay", &payment)?.key(&payment.from);
        publisher.send(&record.correlation_id(n.to_string()))?;
    }

    for fatal in ["150", "500", "850", "none"] {
        let mut worker = process::Command::new(env::current_exe()?);
        let status = worker.args([&sandbox.url, topic, fatal]).status()?;
        println!("worker ended with {status}");
    }

    // Each payment has one result, and the results explain every balance.
    let results = streams
        .admin()
        .recent(format!("{topic}-results"), 2 * PAYMENTS)?;
    assert_eq!(results.len(), PAYMENTS);
    for account in ACCOUNTS {
        let mut expected = OPENING_BALANCE;
        for result in results.iter().filter(|r| r.message_type() == "Paid") {
            let paid: Payment = result.json()?;
            expected +=
                paid.cents * (i64::from(paid.to == account) - i64::from(paid.from == account));
        }
        let balance = bank.read(&Command::new("GET").key(bank.state_key(account)?))?;
        assert!(balance.int() == Some(expected) && expected >= 0);
        println!("{account} has {expected} cents");
    }
    println!("{PAYMENTS} payments, each applied once");
    Ok(())
}
