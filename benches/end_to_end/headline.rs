//! The comparison that plain `cargo bench` prints: the latency of a [typical load](crate::paced), against bare sockets.

use crate::{
    Bench, BenchResult,
    paced::{self, BODY_BYTES, Client, Latencies, Load, PARTITIONS, RATE},
    report::{self, Case, Samples, column, median, print_table},
};

/// About evenly spaced on the logarithmic axis of `chart.py`.
const PERCENTILES: [f64; 7] = [50.0, 75.0, 90.0, 97.0, 99.0, 99.7, 99.9];
/// The interval of the library's housekeeping, so that every run includes one round of it.
const RUN_SECONDS: u32 = 5;
/// The number of publishing threads, and whether a busy thread runs beside them.
const LOADS: [(usize, bool); 4] = [(1, false), (4, false), (1, true), (4, true)];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    if bench.options.only.is_some() {
        return Ok(());
    }

    println!(
        "\n{RATE} typed messages/s of {BODY_BYTES} B with keys, {PARTITIONS} partitions, default settings, a consumer and trimming.\n\
         Each time starts when its message is due. On a busy core, another thread computes all the time.\n\
         The second run of the bare socket shows the noise."
    );

    for (step, (threads, is_busy)) in (1..).zip(LOADS) {
        let load = Load {
            threads,
            partitions: PARTITIONS,
            is_busy,
            duration: bench.options.event_second * RUN_SECONDS,
        };
        eprintln!("\nstep {step} of {}: {}", LOADS.len(), load.label());

        let bare = || Ok(percentiles(&paced::bare(bench, load)?));
        let library = || {
            Ok(percentiles(&paced::library(
                bench,
                load,
                &Client::default(),
            )?))
        };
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
    }
    Ok(())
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
        let time = |c| format!("{:.1}", median(column(samples, first + c)));
        rows.push(row(&case.label, time));
    }

    for (case, samples) in cases.iter().zip(results).skip(1) {
        let label = format!("x {}", case.label);
        rows.push(row(&label, |c| ratio(samples, &results[0], first + c)));
    }

    print_table(&rows);
}

fn ratio(samples: &Samples, baseline: &Samples, c: usize) -> String {
    let ratio = report::ratio(&column(samples, c), &column(baseline, c));
    format!("{ratio:.2}")
}

/// Returns the label and a cell for each percentile.
fn row(label: &str, cell: impl Fn(usize) -> String) -> Vec<String> {
    let mut cells = vec![label.to_owned()];
    cells.extend((0..PERCENTILES.len()).map(cell));
    cells
}
