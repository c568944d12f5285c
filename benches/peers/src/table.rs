//! Prints result tables and flags unreliable ones.

use crate::{
    BenchResult,
    options::Options,
    peers::{BASELINE, TYPED},
    report::{Case, column, measure, ratio, spread},
};

/// If the bare socket's speedup over the `redis` crate is below this, the machine was probably
/// busy.
const MIN_SPEEDUP: f64 = 3.5;

/// The name and result index of each column. Ratios use the first column.
pub(crate) type Columns<'a> = &'a [(&'a str, usize)];

/// Runs the cases and prints their table. Returns the ratio of the bare socket to the `redis`
/// crate, if both ran.
pub(crate) fn compare(
    options: &Options,
    title: &str,
    columns: Columns<'_>,
    mut cases: Vec<Case<'_>>,
) -> BenchResult<Option<f64>> {
    cases.retain(|w| options.wants(title, &w.label));
    let Some(((name, main), others)) = columns.split_first().filter(|_| !cases.is_empty()) else {
        return Ok(None);
    };

    let samples = measure(options.rounds, &mut cases)?;
    let find = |label| cases.iter().position(|w| w.label == label);
    let base = |label| Some(column(&samples[find(label)?], *main));
    let typed = base(TYPED);
    let baseline = base(BASELINE);

    println!("\n**{title}**\n");
    let ratios = [format!("x {TYPED}"), format!("x {BASELINE}")];
    let names = others.iter().map(|(name, _)| (*name).to_owned());
    row([String::new(), (*name).into()]
        .into_iter()
        .chain(ratios)
        .chain(names));
    println!("|{}", "---|".repeat(columns.len() + 3));

    for (case, values) in cases.iter().zip(&samples) {
        let results = column(values, *main);
        let ratios = [
            by(&results, typed.as_ref()),
            by(&results, baseline.as_ref()),
        ];
        let others = others.iter().map(|(_, c)| spread(&column(values, *c)));
        let first = [case.label.clone(), spread(&results)];
        row(first.into_iter().chain(ratios).chain(others));
    }

    Ok(baseline
        .zip(typed)
        .map(|(baseline, typed)| ratio(&baseline, &typed)))
}

/// Returns whether a drain result is reliable, and prints a warning if not.
pub(crate) fn is_reliable(times: Option<f64>) -> bool {
    let Some(times) = times.filter(|times| *times < MIN_SPEEDUP) else {
        return true;
    };
    println!("\nUnreliable result: {BASELINE} is {times:.2} x {TYPED}, less than {MIN_SPEEDUP}.");
    false
}

fn by(results: &[f64], base: Option<&Vec<f64>>) -> String {
    base.map_or_else(|| "-".into(), |base| format!("{:.2}", ratio(results, base)))
}

fn row(cells: impl Iterator<Item = String>) {
    println!("| {} |", cells.collect::<Vec<_>>().join(" | "));
}
