//! The comparison that plain `cargo bench` prints: the latency of a [typical load](crate::paced), against bare sockets.

use crate::{
    Bench, BenchResult,
    paced::{self, BODY_BYTES, Client, Durability, Latencies, Load, PARTITIONS, RATE},
    report::{self, Case, Samples, column, print_table, spread_with_digits},
};

/// About evenly spaced on the logarithmic axis of `chart.py`.
const PERCENTILES: [f64; 7] = [50.0, 75.0, 90.0, 97.0, 99.0, 99.7, 99.9];
/// The interval of the library's housekeeping, so that every run includes one round of it.
pub(crate) const RUN_SECONDS: u32 = 5;
/// The number of publishing threads, and whether a busy thread runs beside them.
const LOADS: [(usize, bool); 4] = [(1, false), (4, false), (1, true), (4, true)];

/// A run with more steal time is disturbed. This is 1% of a run with its warm-up, so more can decide the 99th percentile.
const MAX_STEAL_MS: u64 = 60;
/// Limits the duration of the benchmark on a host that is never calm.
const MAX_ATTEMPTS: usize = 3;
/// In the result of a run, the steal time follows the percentiles.
const STEAL_COLUMN: usize = 2 * PERCENTILES.len();

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    if bench.options.only.is_some() {
        return Ok(());
    }

    println!(
        "\n{RATE} typed messages/s of {BODY_BYTES} B with keys, {PARTITIONS} partitions, default settings, a consumer and trimming.\n\
         Each time starts when its message is due. On a busy core, another thread computes all the time.\n\
         The second run of the bare socket shows the noise.\n\
         A run is disturbed if the host of a virtual machine steals over {MAX_STEAL_MS} ms. It then has up to {MAX_ATTEMPTS} attempts."
    );

    for (step, (threads, is_busy)) in (1..).zip(LOADS) {
        let load = Load {
            threads,
            partitions: PARTITIONS,
            is_busy,
            duration: bench.options.event_second * RUN_SECONDS,
            rate: RATE,
            event: None,
            durability: Durability::Primary,
        };
        eprintln!("\nstep {step} of {}: {}", LOADS.len(), load.label());

        let bare = || calmest_run(bench, || paced::bare(bench, load));
        let library = || calmest_run(bench, || paced::library(bench, load, &Client::default()));
        let mut cases = [
            Case::baseline("bare socket", bare),
            Case::new("bare socket again", bare),
            Case::new("streamlane", library),
        ];
        let results = report::measure(bench.options.rounds, &mut cases)?;

        for (path, first) in [
            ("blocking publish", 0),
            ("to the handler", PERCENTILES.len()),
        ] {
            println!("\n**percentiles: {path}; {}**\n", load.label());
            print_percentiles(&cases, &results, first);
        }
        print_steal(&load.label(), &column(&results.concat(), STEAL_COLUMN));
    }
    Ok(())
}

/// Repeats `run` while it is disturbed. Returns the [`percentiles`] and the steal time of the calmest attempt.
///
/// The latencies must not affect the choice, or it would hide the stalls that a client causes.
fn calmest_run(bench: &Bench, run: impl Fn() -> BenchResult<Latencies>) -> BenchResult<Vec<f64>> {
    let mut columns = Vec::new();
    let mut least_ms = u64::MAX;
    for _ in 0..MAX_ATTEMPTS {
        let before_ms = bench.placement.steal_ms()?;
        let latencies = run()?;
        let steal_ms = bench.placement.steal_ms()?.saturating_sub(before_ms);

        if steal_ms < least_ms {
            least_ms = steal_ms;
            columns = percentiles(&latencies);
        }
        if steal_ms <= MAX_STEAL_MS {
            break;
        }
        eprint!(" (disturbed: {steal_ms} ms)");
    }

    columns.push(least_ms as f64);
    Ok(columns)
}

/// Prints the steal time of the reported runs, and a warning if any of them was disturbed.
pub(crate) fn print_steal(label: &str, steals: &[f64]) {
    let times = spread_with_digits(steals, 0);
    println!("\nsteal time per run: {times} ms ({label})");

    let disturbed = steals
        .iter()
        .filter(|ms| **ms > MAX_STEAL_MS as f64)
        .count();
    if disturbed > 0 {
        println!(
            "warning: {disturbed} of {} runs were disturbed, so the high percentiles for \"{label}\" are unreliable",
            steals.len()
        );
    }
}

/// Returns the [`PERCENTILES`] of the publish and then those to the handler, in microseconds.
fn percentiles(latencies: &Latencies) -> Vec<f64> {
    [&latencies.publish, &latencies.handler]
        .map(|times| PERCENTILES.map(|p| times.value_at_percentile(p) as f64 / 1e3))
        .concat()
}

/// Prints the percentiles that start at column `first`, as the input of `chart.py`. The first case is the baseline.
fn print_percentiles(cases: &[Case<'_>], results: &[Samples], first: usize) {
    let mut rows = vec![row("us", |c| format!("p{}", PERCENTILES[c]))];
    for (case, samples) in cases.iter().zip(results) {
        let time = |c| spread_with_digits(&column(samples, first + c), 0);
        rows.push(row(&case.label, time));
    }

    for (case, samples) in cases.iter().zip(results).skip(1) {
        let label = format!("x {}", case.label);
        rows.push(row(&label, |c| ratio(samples, &results[0], first + c)));
    }

    print_table(&rows);
}

fn ratio(samples: &Samples, baseline: &Samples, c: usize) -> String {
    let rounds = samples.iter().zip(baseline);
    let ratios: Vec<_> = rounds.map(|(run, by)| run[c] / by[c]).collect();
    spread_with_digits(&ratios, 2)
}

/// Returns the label and a cell for each percentile.
fn row(label: &str, cell: impl Fn(usize) -> String) -> Vec<String> {
    let mut cells = vec![label.to_owned()];
    cells.extend((0..PERCENTILES.len()).map(cell));
    cells
}
