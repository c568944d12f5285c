//! Runs interleaved rounds and prints the result tables.

use crate::{BenchResult, options::Options};

/// A labelled benchmark case. Each run returns one value per column.
pub(crate) struct Case<'a> {
    pub(crate) label: String,
    is_baseline: bool,
    run: Box<dyn FnMut() -> BenchResult<Vec<f64>> + 'a>,
}

impl<'a> Case<'a> {
    pub(crate) fn new(
        label: impl Into<String>,
        run: impl FnMut() -> BenchResult<Vec<f64>> + 'a,
    ) -> Self {
        Self {
            label: label.into(),
            is_baseline: false,
            run: Box::new(run),
        }
    }

    /// Creates a baseline that all cases are compared with.
    pub(crate) fn baseline(
        label: impl Into<String>,
        run: impl FnMut() -> BenchResult<Vec<f64>> + 'a,
    ) -> Self {
        Self {
            is_baseline: true,
            ..Self::new(label, run)
        }
    }
}

/// The results of one case, indexed by round and then by column.
pub(crate) type Samples = Vec<Vec<f64>>;

/// Runs every case once per round, rotating their order to reduce bias.
pub(crate) fn measure(rounds: usize, cases: &mut [Case<'_>]) -> BenchResult<Vec<Samples>> {
    let mut samples = vec![Samples::new(); cases.len()];
    with_progress(rounds, |round| {
        for turn in 0..cases.len() {
            let i = (round + turn) % cases.len();
            samples[i].push((cases[i].run)()?);
        }
        Ok(())
    })?;
    Ok(samples)
}

/// Runs the rounds, and counts them on standard error so that standard output contains only results.
pub(crate) fn with_progress<T>(
    rounds: usize,
    mut run: impl FnMut(usize) -> BenchResult<T>,
) -> BenchResult<Vec<T>> {
    eprint!("round");
    let results = (0..rounds).map(|round| {
        eprint!(" {}/{rounds}", round + 1);
        run(round)
    });
    let results = results.collect();
    eprintln!();
    results
}

pub(crate) fn column(samples: &Samples, c: usize) -> Vec<f64> {
    samples.iter().map(|round| round[c]).collect()
}

/// Returns the median of the per-round ratios.
pub(crate) fn ratio(results: &[f64], by: &[f64]) -> f64 {
    median(results.iter().zip(by).map(|(a, b)| a / b).collect())
}

/// Runs the cases and prints each result with its ratio to each baseline.
pub(crate) fn compare(
    options: &Options,
    title: &str,
    columns: &[&str],
    mut cases: Vec<Case<'_>>,
) -> BenchResult<()> {
    cases.retain(|w| options.wants(title, &w.label));
    if cases.is_empty() {
        return Ok(());
    }

    let samples = measure(options.rounds, &mut cases)?;
    let baselines: Vec<_> = (0..cases.len()).filter(|i| cases[*i].is_baseline).collect();
    let names: Vec<_> = baselines.iter().map(|f| &*cases[*f].label).collect();
    println!("\n**{title}**\n");
    if !names.is_empty() {
        println!("x: ratio to {}\n", names.join(" / "));
    }

    let mut head = vec![String::new()];
    head.extend(columns.iter().flat_map(|&c| [c.into(), "x".into()]));

    let mut rows = vec![head];
    for (case, sample) in cases.iter().zip(&samples) {
        let mut row = vec![case.label.clone()];
        for c in 0..columns.len() {
            let values = column(sample, c);
            let by = baselines
                .iter()
                .map(|baseline| format!("{:.2}", ratio(&values, &column(&samples[*baseline], c))));
            row.extend([spread(&values), by.collect::<Vec<_>>().join(" / ")]);
        }
        rows.push(row);
    }

    print_table(&rows);
    Ok(())
}

/// Prints a Markdown table whose columns also line up in a terminal. The first row is the header.
pub(crate) fn print_table(rows: &[Vec<String>]) {
    let width = |c: usize| rows.iter().map(|row| row[c].len()).max().unwrap_or(0);
    for (r, row) in rows.iter().enumerate() {
        let cells = row.iter().enumerate();
        let cells = cells.map(|(c, cell)| format!("{cell:0$}", width(c)));
        println!("| {} |", cells.collect::<Vec<_>>().join(" | "));

        if r == 0 {
            let rules = (0..row.len()).map(|c| "-".repeat(width(c) + 2));
            println!("|{}|", rules.collect::<Vec<_>>().join("|"));
        }
    }
}

/// Formats `median [min-max]`.
pub(crate) fn spread(results: &[f64]) -> String {
    let digits = usize::from(median(results.to_vec()) < 100.0);
    spread_with_digits(results, digits)
}

/// Like [`spread`], with this many decimal places.
pub(crate) fn spread_with_digits(results: &[f64], digits: usize) -> String {
    let min = results.iter().copied().fold(f64::INFINITY, f64::min);
    let max = results.iter().copied().fold(0.0, f64::max);
    let middle = median(results.to_vec());
    format!("{middle:.digits$} [{min:.digits$}-{max:.digits$}]")
}

pub(crate) fn median(mut results: Vec<f64>) -> f64 {
    results.sort_by(f64::total_cmp);
    results[results.len() / 2]
}
