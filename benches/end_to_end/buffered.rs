//! Compares the buffered publisher's default, which sends at once, with a blocking publish and with lingering.

use std::{thread, time::Duration};

use hdrhistogram::Histogram;
use streamlane::{
    Record, Streams, config::BufferedPublisherSettings, publisher::BufferedPublisher,
};

use crate::{
    Bench, BenchResult, KEY, TYPE, drain,
    latency::{self, RATE, TIMEOUT, TOPIC},
    load::{self, run_single},
    machine::{ClockSample, minimize_timer_slack, now_ns, sleep_until},
    publish::QUEUE,
    report::{Case, compare},
};

const LINGER: Duration = Duration::from_millis(20);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let open = |publisher: BufferedPublisherSettings| {
        let settings = bench.streams.settings().clone();
        Streams::open(settings.with_buffered_publisher(TOPIC, publisher.buffer_size(QUEUE)))?
            .buffered(TOPIC)
    };

    if !bench.options.wants_any_of("buffered:") {
        return Ok(());
    }

    let immediate = &open(BufferedPublisherSettings::default())?;
    let lingering = &open(BufferedPublisherSettings::default().linger(LINGER))?;
    let blocking = &bench.streams.publisher(TOPIC)?;
    let lingering_label = &*format!("enqueue, linger {LINGER:?}");
    for &size in &bench.options.bodies {
        let cases = vec![
            Case::baseline("blocking publish", || {
                paced(bench, size, |m| blocking.send(m).map(drop))
            }),
            Case::new("enqueue", || paced(bench, size, |m| immediate.enqueue(m))),
            Case::new(lingering_label, || {
                paced(bench, size, |m| lingering.enqueue(m))
            }),
        ];
        let title = format!("buffered: call to handler, {size} B, {RATE} messages/s");
        let columns = ["p50 us", "p99 us", "client CPU us/msg", "call p50 ns"];
        compare(&bench.options, &title, &columns, cases)?;

        let cases = vec![
            Case::baseline(lingering_label, || saturate(bench, size, lingering)),
            Case::new("enqueue", || saturate(bench, size, immediate)),
        ];
        let title = format!("buffered: saturation, {size} B");
        compare(&bench.options, &title, &load::COLUMNS, cases)?;
    }

    Ok(())
}

/// Sends timestamped messages to a handler at `RATE`, and also times each call.
fn paced(
    bench: &Bench,
    size: usize,
    send: impl Fn(&Record<'_>) -> streamlane::Result<()> + Sync,
) -> BenchResult<Vec<f64>> {
    let messages = bench.options.paced;
    let mut calls = Histogram::<u64>::new(3)?;
    let publish = || {
        minimize_timer_slack();
        let mut body = drain::body(size);
        let before = ClockSample::now(bench.server_pid()?);
        for i in 0..messages {
            sleep_until(before.at + i * 1_000_000_000 / RATE);
            let start = now_ns();
            body[..8].copy_from_slice(&start.to_le_bytes());
            send(&Record::new(TYPE, &body).key(KEY))?;
            calls.record(now_ns() - start)?;
        }

        let after = ClockSample::now(bench.server_pid()?);
        Ok((after.client - before.client) as f64 / 1e3 / messages as f64)
    };

    // Other threads would inherit the timer slack of this one.
    let round = latency::lane_with(bench, size, messages, Duration::ZERO, || {
        thread::scope(|s| s.spawn(publish).join()).map_err(|_| "the publisher panicked")?
    })?;
    let mut columns = round.columns();
    columns.push(calls.value_at_quantile(0.5) as f64);
    Ok(columns)
}

/// Enqueues at full speed. A full queue blocks the caller, so this measures the sender thread.
fn saturate(bench: &Bench, size: usize, publisher: &BufferedPublisher) -> BenchResult<Vec<f64>> {
    let body = drain::body(size);
    let message = Record::new(TYPE, &body).key(KEY);
    let results = run_single(bench, 1, || Ok(publisher.enqueue(&message)?))?;
    publisher.flush(TIMEOUT).into_result()?;
    Ok(results)
}
