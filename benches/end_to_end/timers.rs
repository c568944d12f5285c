//! Measures how late timers reach a handler, and what a timer costs a transactional handler.

use std::{
    sync::mpsc,
    time::{Duration, Instant, SystemTime},
};

use hdrhistogram::Histogram;
use streamlane::{
    HandlerResult, Message, Record, Streams,
    publisher::DeliveryTime,
    state::{HandlerTransaction, Outbox},
};

use crate::{
    Bench, BenchResult, TYPE,
    report::{Case, compare},
    setup,
    transactions::{self, pay},
};

const BODY_LEN: usize = 100;
const TIMERS_PER_TRANSACTION: u32 = 500;
/// The timers of the second case are spread over this many seconds.
const SPREAD_SECONDS: u32 = 5;
const DISTANT: DeliveryTime = DeliveryTime::After(Duration::from_hours(1));
const IDLE_TOPIC: &str = "timers-idle";

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    measure_lateness(bench)?;
    measure_rescheduling(bench, 10_000)?;
    measure_rescheduling(bench, 10)
}

fn measure_lateness(bench: &Bench) -> BenchResult<()> {
    let timers = u32::try_from(bench.options.entries / 3)?;
    let spread = bench.options.event_second * SPREAD_SECONDS;
    let cases = vec![
        Case::new("due at once", move || {
            lateness(bench, timers, Duration::ZERO)
        }),
        Case::new(format!("due within {spread:?}"), move || {
            lateness(bench, timers, spread)
        }),
    ];

    let title = format!("timers: {timers} from due time to handler");
    let columns = ["p50 ms", "p99 ms", "max ms"];
    compare(&bench.options, &title, &columns, cases)
}

/// Uses a new topic with the default settings, and an ordered consumer.
fn lateness(bench: &Bench, timers: u32, spread: Duration) -> BenchResult<Vec<f64>> {
    let streams = Streams::open(bench.streams.settings().clone())?;
    let topic = format!("timers-{}", setup::group());
    let outbox = streams.outbox(&topic)?;
    let (sender, calls) = mpsc::channel();
    let builder = streams.consumer(&topic).name("timers").handler(move |m| {
        let n: u32 = m.json()?;
        let _ = sender.send((n, SystemTime::now()));
        Ok(())
    });
    let consumer = builder.start()?;

    let first_due = schedule_soon(&outbox, timers, spread)?;
    let due = |n| first_due + spread * n / timers;

    let mut micros = Histogram::<u64>::new(3)?;
    for _ in 0..timers {
        let (n, called) = calls.recv_timeout(Duration::from_mins(1))?;
        let late = called.duration_since(due(n));
        micros.record(
            late.map_err(|_| "a timer was early")?
                .as_micros()
                .try_into()?,
        )?;
    }

    let _ = consumer.stop();

    let at = |quantile| micros.value_at_quantile(quantile) as f64 / 1e3;
    Ok(vec![at(0.5), at(0.99), at(1.0)])
}

/// Schedules timers that fall due evenly over `spread`, and returns when the first is due.
pub(crate) fn schedule_soon(
    outbox: &Outbox,
    timers: u32,
    spread: Duration,
) -> BenchResult<SystemTime> {
    // The first pass shows how long scheduling takes, so that the second ends before a timer is due.
    let started = Instant::now();
    schedule(outbox, timers, |_| DISTANT)?;
    let first_due = SystemTime::now() + 2 * started.elapsed();
    let due = |n| first_due + spread * n / timers;
    schedule(outbox, timers, |n| DeliveryTime::At(due(n)))?;
    Ok(first_due)
}

fn schedule(outbox: &Outbox, timers: u32, when: impl Fn(u32) -> DeliveryTime) -> BenchResult<()> {
    for first in (0..timers).step_by(TIMERS_PER_TRANSACTION as usize) {
        let mut transaction = outbox.transaction();
        for n in first..timers.min(first + TIMERS_PER_TRANSACTION) {
            let name = format!("order-{n}");
            let record = Record::new(TYPE, format!("{n:BODY_LEN$}")).key(&name);
            transaction = transaction.schedule_named(&name, &record, when(n));
        }
        let _ = transaction.commit()?; // There is no condition that could fail.
    }

    Ok(())
}

/// Each message updates a balance and publishes a receipt. With few accounts, a batch replaces most of its own timers.
fn measure_rescheduling(bench: &Bench, accounts: u64) -> BenchResult<()> {
    let title = format!("timers: wallet, {accounts} accounts");
    let labels = ["no timer", "a timer rescheduled by each message"];
    if !labels
        .iter()
        .any(|label| bench.options.wants(&title, label))
    {
        return Ok(());
    }

    let source = &format!("timers-wallet-{accounts}");
    let streams = &transactions::open(bench.streams.settings().clone(), source)?;
    let messages = bench.options.entries / 6;
    transactions::fill_wallet(streams, source, messages, accounts)?;

    let run = move |handler| transactions::run(streams.consumer(source), messages, handler);
    let cases = vec![
        Case::baseline(labels[0], move || run(pay)),
        Case::new(labels[1], move || run(pay_and_reschedule)),
    ];
    compare(&bench.options, &title, &["messages/s"], cases)
}

fn pay_and_reschedule(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    pay(m, tx)?;
    let timeout = Record::new(TYPE, m.body()).key(m.key());
    Ok(tx.schedule_named(IDLE_TOPIC, m.key().as_str()?, &timeout, DISTANT)?)
}
