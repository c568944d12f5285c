//! Sends more requests than a handler can answer within their timeout, and counts how many of its calls are confirmed.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use streamlane::{Record, Streams, config::TopicSettings, state::KeyedState};

use crate::{
    Bench, BenchResult, KEY, TIMEOUT, TYPE,
    machine::{minimize_timer_slack, now_ns, sleep_until},
    report::{Case, compare},
};

const TOPIC: &str = "orders";
const CALLERS: usize = 32;
const CALL_NS: u64 = 2_000_000;
const REQUEST_TIMEOUT: Duration = Duration::from_millis(50);
const EXECUTED: KeyedState<u64> = KeyedState::new("executed");
const COLUMNS: [&str; 3] = ["executed/s", "confirmed %", "busy with those %"];

#[derive(Clone, Copy, PartialEq)]
enum Kind {
    Plain,
    Transactional,
    TransactionalRequester,
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let rows = [
        ("plain handler", Kind::Plain),
        ("transactional handler", Kind::Transactional),
        (
            "transactional handler and requester",
            Kind::TransactionalRequester,
        ),
    ];
    let on_new_server = move |kind| {
        run(
            &Bench::start(bench.options.clone(), bench.placement.clone(), &[])?,
            kind,
        )
    };
    let cases = rows.map(|(label, kind)| Case::new(label, move || on_new_server(kind)));
    let title = "requests: 32 callers, calls of 2 ms, timeout 50 ms";
    compare(&bench.options, title, &COLUMNS, cases.into())
}

/// Returns the duration of the call in nanoseconds.
fn work() -> u64 {
    minimize_timer_slack();
    let started = now_ns();
    sleep_until(started + CALL_NS);
    now_ns() - started
}

fn run(bench: &Bench, kind: Kind) -> BenchResult<Vec<f64>> {
    let open = || {
        let settings = bench.streams.settings().clone();
        Streams::open(settings.with_topic(TOPIC, TopicSettings::default().partitions(1)))
    };
    let (engines, gateway) = (open()?, open()?);
    let calls = Arc::new(AtomicU64::new(0));

    let builder = engines.consumer(TOPIC).name("engine");
    let builder = if kind == Kind::Plain {
        let calls = Arc::clone(&calls);
        builder.reply_handler_factory(move |_| {
            let calls = Arc::clone(&calls);
            move |_| {
                calls.fetch_add(1, Relaxed);
                Ok(Record::json("", &work())?)
            }
        })
    } else {
        builder.transactional_reply_handler(|_, tx| {
            let executed = tx.get(EXECUTED, KEY)?.unwrap_or(0);
            tx.set(EXECUTED, KEY, &(executed + 1))?;
            Ok(work())
        })
    };
    let engine = builder.start()?;

    let requester = match kind {
        Kind::TransactionalRequester => gateway.transactional_requester(TOPIC)?,
        _ => gateway.requester(TOPIC)?,
    };
    let order = Record::new(TYPE, "").key(KEY);
    requester.request(&order, TIMEOUT)?;

    let (confirmed, busy_ns) = (AtomicU64::new(0), AtomicU64::new(0));
    let started = now_ns();
    let end = started + 3 * bench.options.event_second.as_nanos() as u64;
    thread::scope(|s| {
        for _ in 0..CALLERS {
            s.spawn(|| {
                while now_ns() < end {
                    if let Ok(took) = requester
                        .request(&order, REQUEST_TIMEOUT)
                        .and_then(|reply| reply.json())
                    {
                        confirmed.fetch_add(1, Relaxed);
                        busy_ns.fetch_add(took, Relaxed);
                    }
                }
            });
        }
    });
    let elapsed_ns = (now_ns() - started) as f64;
    engine.drain(TIMEOUT)?;

    let committed = engines.state_reader(EXECUTED).get(KEY)?.unwrap_or(0);
    let executed = (committed + calls.load(Relaxed) - 1).max(1) as f64;
    Ok(vec![
        executed * 1e9 / elapsed_ns,
        100.0 * confirmed.into_inner() as f64 / executed,
        100.0 * busy_ns.into_inner() as f64 / elapsed_ns,
    ])
}
