//! Generates closed-loop publishing load for the duration of a round.

use std::thread;

use hdrhistogram::Histogram;

use crate::{
    Bench, BenchResult,
    machine::{ClockSample, now_ns, sleep_until},
};

pub(crate) const COLUMNS: [&str; 5] = [
    "k msg/s",
    "call p50 us",
    "call p99 us",
    "client CPU ns/msg",
    "server CPU ns/msg",
];

/// Time allowed for threads to spawn, so that they start together.
const HEAD_START_NS: u64 = 2_000_000;

/// Runs one caller that publishes `messages` messages per call.
pub(crate) fn run_single(
    bench: &Bench,
    messages: usize,
    call: impl FnMut() -> BenchResult<()> + Send,
) -> BenchResult<Vec<f64>> {
    run_concurrent(bench, messages, vec![call])
}

/// Runs each caller on its own thread.
pub(crate) fn run_concurrent<C>(
    bench: &Bench,
    messages: usize,
    mut callers: Vec<C>,
) -> BenchResult<Vec<f64>>
where
    C: FnMut() -> BenchResult<()> + Send,
{
    let pid = bench.server_pid()?;
    let window = bench.options.window.as_nanos() as u64;
    let warm_up = window / 10 / callers.len() as u64;
    for call in &mut callers {
        time(call, now_ns() + warm_up)?;
    }

    let before = ClockSample::now(pid);
    let start = now_ns() + HEAD_START_NS;
    let times = thread::scope(|s| {
        let threads: Vec<_> = callers
            .iter_mut()
            .map(|call| {
                s.spawn(move || {
                    sleep_until(start);
                    time(call, start + window)
                })
            })
            .collect();
        let mut all = Histogram::<u64>::new(3)?;
        for thread in threads {
            all += thread.join().map_err(|_| "a caller panicked")??;
        }
        BenchResult::Ok(all)
    })?;
    let after = ClockSample::now(pid);
    let n = (times.len() * messages as u64) as f64;

    Ok(vec![
        n * 1e6 / (after.at - start) as f64,
        times.value_at_quantile(0.5) as f64 / 1e3,
        times.value_at_quantile(0.99) as f64 / 1e3,
        (after.client - before.client) as f64 / n,
        (after.server - before.server) as f64 / n,
    ])
}

/// Calls at least once and repeats until the [`now_ns`] deadline. Returns the call latencies.
pub(crate) fn time(
    call: &mut impl FnMut() -> BenchResult<()>,
    until: u64,
) -> BenchResult<Histogram<u64>> {
    let mut times = Histogram::new(3)?;
    let mut last = now_ns();
    loop {
        call()?;
        let now = now_ns();
        times.record(now - last)?;
        last = now;
        if now >= until {
            return Ok(times);
        }
    }
}
