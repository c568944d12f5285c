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
    for round in 0..rounds {
        for turn in 0..cases.len() {
            let i = (round + turn) % cases.len();
            samples[i].push((cases[i].run)()?);
        }
    }
    Ok(samples)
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

    let heads = columns.iter().map(|c| format!(" {c} | x |"));
    println!("| |{}", heads.collect::<String>());
    println!("|---|{}", "---|---|".repeat(columns.len()));
    for (case, sample) in cases.iter().zip(&samples) {
        let cells = (0..columns.len()).map(|c| {
            let values = column(sample, c);
            let by = baselines
                .iter()
                .map(|baseline| format!("{:.2}", ratio(&values, &column(&samples[*baseline], c))));
            let by = by.collect::<Vec<_>>().join(" / ");
            format!(" {} | {by} |", spread(&values))
        });
        println!("| {} |{}", case.label, cells.collect::<String>());
    }

    Ok(())
}

/// Formats `median [min-max]`.
pub(crate) fn spread(results: &[f64]) -> String {
    let min = results.iter().copied().fold(f64::INFINITY, f64::min);
    let max = results.iter().copied().fold(0.0, f64::max);
    let middle = median(results.to_vec());
    let digits = usize::from(middle < 100.0);
    format!("{middle:.digits$} [{min:.digits$}-{max:.digits$}]")
}

fn median(mut results: Vec<f64>) -> f64 {
    results.sort_by(f64::total_cmp);
    results[results.len() / 2]
}
