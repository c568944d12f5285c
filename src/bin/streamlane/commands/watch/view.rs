//! Renders the live view as a pure function of the sample and the screen size.

use streamlane::admin::{ConsumerProgress, PartitionProgress, ProgressState};

use super::history::Rates;
use crate::{
    demo::text::with_commas,
    out::{escape, truncate},
    status::{id, lag, number, owner, state_name, summary},
    time_args::format_time,
};

pub(crate) struct Screen<'a> {
    pub(crate) endpoint: &'a str,
    pub(crate) progress: &'a ConsumerProgress,
    /// Indexed by partition.
    pub(crate) rates: &'a [Rates],
    /// The error that makes the displayed data stale.
    pub(crate) error: Option<&'a str>,
}

/// The number of header and footer lines.
const RESERVED_LINES: usize = 6;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Column {
    Partition,
    State,
    Lag,
    Pending,
    Rate,
    Spark,
    Position,
    Tail,
    Owner,
}

impl Column {
    fn name(self) -> &'static str {
        match self {
            Self::Partition => "part",
            Self::State => "state",
            Self::Lag => "lag",
            Self::Pending => "pending",
            Self::Rate => "rate/s",
            Self::Spark => "rate history",
            Self::Position => "position",
            Self::Tail => "tail",
            Self::Owner => "owner",
        }
    }

    fn is_number(self) -> bool {
        matches!(
            self,
            Self::Partition | Self::Lag | Self::Pending | Self::Rate
        )
    }
}

/// Renders the screen, clipped to `width` and `height`.
pub(crate) fn view(screen: &Screen<'_>, width: usize, height: usize) -> Vec<String> {
    let all = screen.progress;
    let mut lines = vec![
        justify(
            &format!(
                "{} / {}",
                escape(all.topic.as_bytes()),
                escape(all.consumer.as_bytes())
            ),
            &format!("{}  {}", screen.endpoint, format_time(all.at)),
            width,
        ),
        summary(all),
        total_rates(screen),
        screen.error.map_or(String::new(), |reason| {
            format!("! {}", escape(reason.as_bytes()))
        }),
    ];
    let columns = columns(width, all.is_group);
    lines.push(row(&columns, |c| c.name().to_owned()));
    let max_rows = height.saturating_sub(RESERVED_LINES);
    let (chosen, left_out) = choose(&all.partitions, max_rows);
    for p in chosen {
        let rates = screen.rates.get(p.partition as usize);
        let spark = columns.iter().find(|(c, _)| *c == Column::Spark);
        let spark = spark.map_or(0, |(_, width)| *width);
        lines.push(row(&columns, |c| cell(c, p, rates, spark)));
    }
    if all.partitions.is_empty() {
        lines.push("topic does not exist".to_owned());
    }
    if let Some(left_out) = left_out {
        lines.push(left_out);
    }
    while lines.len() + 1 < height {
        lines.push(String::new());
    }
    lines.push("Press q or Ctrl-C to quit".to_owned());
    lines.truncate(height);
    let fitting = lines.iter().map(|line| truncate(line.trim_end(), width));
    fitting.collect()
}

/// Returns the columns and their widths. Position and tail appear only on wide screens.
fn columns(width: usize, is_group: bool) -> Vec<(Column, usize)> {
    let mut columns = vec![
        (Column::Partition, 5),
        (Column::State, 10),
        (Column::Lag, 10),
        (Column::Rate, 8),
        (Column::Spark, 12),
        (Column::Owner, 13),
    ];
    if is_group {
        columns.insert(3, (Column::Pending, 9));
    }
    let mut left = width.saturating_sub(columns.iter().map(|(_, w)| w + 2).sum());
    let before_owner = |columns: &Vec<_>| columns.len() - 1;
    for column in [Column::Position, Column::Tail] {
        if left >= 24 + 2 {
            columns.insert(before_owner(&columns), (column, 22));
            left -= 24;
        }
    }
    let (spark, more) = (left / 2, left - left / 2);
    for (column, width) in &mut columns {
        match column {
            Column::Spark => *width += spark.min(48),
            Column::Owner => *width += more + spark.saturating_sub(48),
            _ => {}
        }
    }
    columns
}

fn row(columns: &[(Column, usize)], text: impl Fn(Column) -> String) -> String {
    let cells = columns.iter().map(|(column, width)| {
        let text = truncate(&text(*column), *width);
        let fill = " ".repeat(width - text.chars().count());
        if column.is_number() {
            fill + &text
        } else {
            text + &fill
        }
    });
    cells.collect::<Vec<_>>().join("  ")
}

fn cell(column: Column, p: &PartitionProgress, rates: Option<&Rates>, width: usize) -> String {
    match column {
        Column::Partition => p.partition.to_string(),
        Column::State => state_name(p.state).into(),
        Column::Lag => lag(p),
        Column::Pending => number(p.pending),
        Column::Rate => rates
            .and_then(Rates::latest)
            .map_or("?".into(), format_rate),
        Column::Spark => rates.map_or(String::new(), |rates| sparkline(rates, width)),
        Column::Position => id(p.position),
        Column::Tail => id(p.tail),
        Column::Owner => owner(p),
    }
}

/// Draws the latest rates, scaled to their maximum.
fn sparkline(rates: &Rates, width: usize) -> String {
    let from = rates.processed.len().saturating_sub(width);
    let latest = || rates.processed.iter().skip(from);
    let max = latest().flatten().fold(0.0_f64, |max, rate| max.max(*rate));
    latest()
        .map(|rate| rate.map_or(' ', |rate| bar(rate, max)))
        .collect()
}

#[expect(clippy::cast_sign_loss, reason = "rates are never negative")]
fn bar(rate: f64, max: f64) -> char {
    if rate <= 0.0 || max <= 0.0 {
        return BARS[0];
    }
    let last = BARS.len() - 1;
    // Any nonzero rate must look different from zero.
    BARS[((rate / max * 7.0).ceil() as usize).clamp(1, last)]
}

#[expect(clippy::cast_sign_loss, reason = "rates are never negative")]
fn format_rate(rate: f64) -> String {
    match rate {
        0.0 => "0".into(),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => with_commas(rate.round() as u64),
    }
}

/// Selects the partitions that fit, preferring unhealthy and then lagging ones, and summarizes the
/// rest.
fn choose(all: &[PartitionProgress], max_rows: usize) -> (Vec<&PartitionProgress>, Option<String>) {
    if all.len() <= max_rows {
        return (all.iter().collect(), None);
    }
    let mut chosen: Vec<_> = all.iter().collect();
    chosen.sort_by_key(|p| (urgency(p.state), p.partition));
    let left_out = chosen.split_off(max_rows.saturating_sub(1));
    chosen.sort_by_key(|p| p.partition);
    let unhealthy = left_out
        .iter()
        .filter(|p| p.state.needs_attention())
        .count();
    let behind = left_out
        .iter()
        .filter(|p| p.state == ProgressState::Behind)
        .count();
    let text = format!(
        "... and {} more: {unhealthy} need attention, {behind} behind, {} others",
        left_out.len(),
        left_out.len() - unhealthy - behind
    );
    (chosen, Some(text))
}

fn urgency(state: ProgressState) -> u8 {
    match state {
        state if state.needs_attention() => 0,
        ProgressState::Behind => 1,
        _ => 2,
    }
}

/// Formats the total publish and processing rates.
fn total_rates(screen: &Screen<'_>) -> String {
    let sum = |of: fn(&Rates) -> Option<f64>| {
        let known: Vec<_> = screen.rates.iter().filter_map(of).collect();
        if known.is_empty() {
            "?".into()
        } else {
            format_rate(known.iter().sum())
        }
    };
    let (added, processed) = (sum(|r| r.added), sum(Rates::latest));
    format!("published {added}/s, processed {processed}/s")
}

fn justify(left: &str, right: &str, width: usize) -> String {
    let taken = left.chars().count() + right.chars().count();
    format!(
        "{left}{}{right}",
        " ".repeat(width.saturating_sub(taken).max(2))
    )
}

#[cfg(test)]
mod tests;
