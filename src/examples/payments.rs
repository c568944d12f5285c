//! Moves money between accounts in a process that keeps killing itself, and checks that the books balance.
//!
//! Run with `cargo run --example payments [REDIS_URL]`.
#![allow(clippy::print_stdout)]

mod support;

use std::{env, process, time::Duration};

use rustix::process::{Signal, getpid, kill_process};
use serde::{Deserialize, Serialize};
use streamlane::{
    HandlerResult, Message, MessageType, Record, Settings, Streams,
    state::{HandlerTransaction, KeyedState},
};

const BALANCES: KeyedState<i64> = KeyedState::new("balances");
const ACCOUNTS: [&str; 4] = ["ann", "bob", "cem", "dia"];
const OPENING_BALANCE: i64 = 500;
const PAYMENTS: usize = 900;

#[derive(Serialize, Deserialize)]
struct Payment {
    from: String,
    to: String,
    cents: i64,
}

impl MessageType for Payment {
    const MESSAGE_TYPE: &'static str = "Pay";
}

/// Books or declines one payment. The new balances and the result take effect exactly once.
fn pay(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let Payment { from, to, cents } = m.typed()?;
    let funds = tx.get(BALANCES, &from)?.unwrap_or(OPENING_BALANCE);
    if cents < 0 || funds < cents {
        return Ok(tx.send("results", &Record::new("Declined", m.body()))?);
    }

    tx.set(BALANCES, &from, &(funds - cents))?;
    let savings = tx.get(BALANCES, &to)?.unwrap_or(OPENING_BALANCE);
    tx.set(BALANCES, &to, &(savings + cents))?;
    Ok(tx.send("results", &Record::new("Paid", m.body()))?)
}

/// The hash tag in the prefix puts both topics and the balances into one slot, which a cluster needs.
fn connect(url: &str, bank: &str) -> streamlane::Result<Streams> {
    let settings = Settings::default().url(url).instance_name("worker");
    Streams::open(settings.key_prefix(format!("{{{bank}}}:")))
}

/// Processes the backlog, but sends itself `SIGKILL` in the middle of payment number `fatal`.
fn work(streams: &Streams, fatal: String) -> support::Result {
    let consumer = streams.consumer("payments").name("bank");
    let consumer = consumer.transactional_handler(move |m, tx| {
        pay(m, tx)?;
        if m.correlation_id() == *fatal {
            kill_process(getpid(), Signal::KILL)?;
        }
        Ok(())
    });
    consumer.start()?.drain(Duration::from_mins(1))?;
    Ok(())
}

fn main() -> support::Result {
    if let [_, url, bank, fatal] = &env::args().collect::<Vec<_>>()[..] {
        return work(&connect(url, bank)?, fatal.clone());
    }

    let sandbox = support::Sandbox::start("payments")?;
    let streams = connect(&sandbox.url, &sandbox.topic)?;
    let publisher = streams.publisher("payments")?;
    for n in 0..PAYMENTS {
        let payment = Payment {
            from: ACCOUNTS[n % 4].into(),
            to: ACCOUNTS[(n + 1 + n % 3) % 4].into(),
            cents: i64::try_from(n * 37 % 400)?,
        };
        let record = Record::typed(&payment)?.key(&payment.from);
        publisher.send(&record.correlation_id(n.to_string()))?;
    }

    // These payments have the same key, so each worker reaches its own.
    for fatal in ["148", "500", "848", "none"] {
        let mut worker = process::Command::new(env::current_exe()?);
        let status = worker
            .args([&sandbox.url, &sandbox.topic, fatal])
            .status()?;
        println!("worker ended with {status}");
    }

    // Each payment has one result, and the results explain every balance.
    let results = streams.admin().recent("results", PAYMENTS + 1)?;
    let balances = streams.state_reader(BALANCES);
    assert_eq!(results.len(), PAYMENTS);

    for account in ACCOUNTS {
        let mut expected = OPENING_BALANCE;
        for result in results.iter().filter(|r| r.message_type() == "Paid") {
            let paid: Payment = result.json()?;
            if paid.to == account {
                expected += paid.cents;
            }
            if paid.from == account {
                expected -= paid.cents;
            }
        }
        assert!(balances.get(account)? == Some(expected) && expected >= 0);
        println!("{account} has {expected} cents");
    }

    println!("{PAYMENTS} payments, each applied once");
    Ok(())
}
