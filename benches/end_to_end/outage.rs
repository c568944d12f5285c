//! Measures how long a call with a short timeout blocks during an outage, on an idle and a busy core.

use std::{thread, time::Duration};

use hdrhistogram::Histogram;
use streamlane::Streams;

use crate::{
    Bench, BenchResult, KEY, TYPE,
    machine::{now_ns, with_busy_thread},
    report::{Case, compare},
};

const CALL_TIMEOUT: Duration = Duration::from_millis(2);
/// Longer than the silence after which a publisher replaces its connection.
const OUTAGE_SECONDS: u32 = 2;

#[derive(Clone, Copy)]
enum Outage {
    Killed,
    Frozen,
}

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let mut cases = Vec::new();
    for (server, outage) in [("killed", Outage::Killed), ("frozen", Outage::Frozen)] {
        for (core, is_busy) in [("idle", false), ("busy", true)] {
            let label = format!("{server} server, {core} core");
            cases.push(Case::new(label, move || round(bench, outage, is_busy)));
        }
    }

    let title = format!("outage: a publish with a timeout of {CALL_TIMEOUT:?}");
    compare(
        &bench.options,
        &title,
        &["p50 us", "p99 us", "max us"],
        cases,
    )
}

fn round(bench: &Bench, outage: Outage, is_busy: bool) -> BenchResult<Vec<f64>> {
    let server = bench.start_server()?;
    let streams = Streams::connect(server.tcp_url())?;
    let publisher = streams.publisher("outage")?;
    publisher.publish(KEY, TYPE, "before")?;
    let publisher = publisher.with_timeout(CALL_TIMEOUT);

    match outage {
        Outage::Killed => server.kill(),
        Outage::Frozen => server.pause()?,
    }

    let mut times = Histogram::<u64>::new(3)?;
    let end = now_ns() + (bench.options.event_second * OUTAGE_SECONDS).as_nanos() as u64;
    with_busy_thread(is_busy, || -> BenchResult<()> {
        while now_ns() < end {
            // Without a pause, the calls that fail at once would outnumber all others.
            thread::sleep(CALL_TIMEOUT);

            let start = now_ns();
            if publisher.publish(KEY, TYPE, "during").is_err() {
                times.record(now_ns() - start)?;
            }
        }
        Ok(())
    })?;

    // Dropping the client would otherwise wait for its requests to the frozen server.
    server.kill();
    Ok([0.5, 0.99, 1.0]
        .map(|q| times.value_at_quantile(q) as f64 / 1e3)
        .into())
}
