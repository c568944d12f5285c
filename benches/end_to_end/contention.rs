//! Compares a shared publisher with a mutex-guarded socket and with one socket per thread.
//!
//! The mutex is unfair: the releasing thread usually reacquires it before waiters wake. This lowers
//! its median latency, so compare the 99th percentile too.

use parking_lot::Mutex;

use crate::{
    Bench, BenchResult, KEY, TYPE,
    baseline::{RawConnection, xadd},
    drain,
    load::{self, run_concurrent},
    report::{Case, compare},
};

pub(crate) const TOPIC: &str = "contention";

const BODY: usize = 100;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let body = drain::body(BODY);
    let bytes = xadd(TOPIC, &body);
    let round_trip = |connection: &mut RawConnection| -> BenchResult<()> {
        connection.send(&bytes)?;
        Ok(connection.ids(1)?)
    };

    let publisher = bench.streams.publisher(TOPIC)?;
    let publish = || -> BenchResult<()> {
        publisher.publish(KEY, TYPE, &body)?;
        Ok(())
    };

    let one = Mutex::new(bench.connect()?);
    for &threads in &bench.options.threads {
        let title = format!("shared publisher: {BODY} B, threads: {threads}");
        let mut each = Vec::new();
        for _ in 0..threads {
            each.push(bench.connect()?);
        }

        let cases = vec![
            Case::baseline("a mutex around a socket", || {
                run_concurrent(bench, 1, vec![|| round_trip(&mut one.lock()); threads])
            }),
            Case::baseline("a socket per thread", || {
                let callers = each.iter_mut().map(|connection| || round_trip(connection));
                run_concurrent(bench, 1, callers.collect())
            }),
            Case::new("shared publisher", || {
                run_concurrent(bench, 1, vec![publish; threads])
            }),
        ];
        compare(&bench.options, &title, &load::COLUMNS, cases)?;
    }

    Ok(())
}
