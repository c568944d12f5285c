//! The comparison that plain `cargo bench` prints: publish latency, latency to the handler, and throughput.

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::{
    Bench, BenchResult, drain, latency, publish,
    report::{self, Case, Samples, column, compare, median, print_table},
};

const BODY_BYTES: usize = 100;
const PUBLISH_BATCH: usize = 100;
const READ_BATCH: u32 = 1000;
/// About evenly spaced on the logarithmic axis of `chart.py`.
const PERCENTILES: [f64; 7] = [50.0, 75.0, 90.0, 97.0, 99.0, 99.7, 99.9];

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    if bench.options.only.is_some() {
        return Ok(());
    }

    let body = &drain::body(BODY_BYTES);

    eprintln!("\nstep 1 of 3: publish latency");
    blocking_publish(bench, body)?;

    eprintln!("\nstep 2 of 3: latency to the handler");
    publish_to_handler(bench)?;

    eprintln!("\nstep 3 of 3: throughput");
    batches(bench, body)?;
    drain::compare_modes(bench, body, READ_BATCH)
}

fn blocking_publish(bench: &Bench, body: &[u8]) -> BenchResult<()> {
    let bare = || Ok(percentiles(&publish::bare_latency(bench, body)?));
    let mut cases = vec![
        Case::baseline("bare socket", bare),
        Case::new("bare socket again", bare),
        Case::new("streamlane", || {
            Ok(percentiles(&publish::shared_latency(bench, body)?))
        }),
    ];

    // The `redis` crate is built without TLS.
    if !bench.options.tls {
        cases.push(Case::new("redis crate", || {
            Ok(percentiles(&publish::redis_crate_latency(bench, body)?))
        }));
    }

    let method = format!("One thread publishes {BODY_BYTES} B and waits for each reply.");
    compare_percentiles(bench, "blocking publish", &method, cases)
}

fn publish_to_handler(bench: &Bench) -> BenchResult<()> {
    if bench.options.tls {
        eprintln!("skipped: latency to the handler is not measured with --tls");
        return Ok(());
    }

    let messages = bench.options.paced;
    let bare = || {
        Ok(percentiles(
            &latency::baseline(bench, BODY_BYTES, messages)?.times,
        ))
    };
    let cases = vec![
        Case::baseline("bare socket", bare),
        Case::new("bare socket again", bare),
        Case::new("streamlane", || {
            Ok(percentiles(
                &latency::lane(bench, BODY_BYTES, messages, Duration::ZERO)?.times,
            ))
        }),
        Case::new("redis crate", || {
            Ok(percentiles(
                &latency::redis_crate(bench, BODY_BYTES, messages)?.times,
            ))
        }),
    ];

    let method = format!(
        "A bare socket publishes {} messages/s of {BODY_BYTES} B, and each client reads them.",
        latency::RATE
    );
    compare_percentiles(bench, "publish to handler", &method, cases)
}

fn batches(bench: &Bench, body: &[u8]) -> BenchResult<()> {
    // The indexes are those of `load::COLUMNS`.
    let costs = |all: Vec<f64>| vec![all[0], all[3], all[4]];
    let cases = vec![
        Case::baseline("bare socket, untrimmed", || {
            publish::untrimmed_pipeline(bench, body, PUBLISH_BATCH).map(costs)
        }),
        Case::new("send_batch", || {
            publish::shared_batches(bench, body, PUBLISH_BATCH).map(costs)
        }),
    ];

    let title = format!("throughput: publishing, {BODY_BYTES} B, batches of {PUBLISH_BATCH}");
    compare(&bench.options, &title, &drain::COLUMNS, cases)
}

/// Returns the [`PERCENTILES`] in microseconds.
fn percentiles(times: &Histogram<u64>) -> Vec<f64> {
    let micros = PERCENTILES.map(|p| times.value_at_percentile(p) as f64 / 1e3);
    micros.into()
}

/// Runs the cases, of which the first is the baseline, and prints the input of `chart.py`.
fn compare_percentiles(
    bench: &Bench,
    title: &str,
    method: &str,
    mut cases: Vec<Case<'_>>,
) -> BenchResult<()> {
    let results = report::measure(bench.options.rounds, &mut cases)?;

    let mut rows = vec![row("us", |c| format!("p{}", PERCENTILES[c]))];
    for (case, samples) in cases.iter().zip(&results) {
        let time = |c| format!("{:.1}", median(column(samples, c)));
        rows.push(row(&case.label, time));
    }

    for (case, samples) in cases.iter().zip(&results).skip(1) {
        let label = format!("x {}", case.label);
        rows.push(row(&label, |c| ratio(samples, &results[0], c)));
    }

    println!("\n**percentiles: {title}**\n\n{method}");
    println!("x: ratio to the bare socket. Its second run shows the noise.\n");
    print_table(&rows);
    Ok(())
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
