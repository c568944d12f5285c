//! Draws the live view and tracks its scroll position.

use std::ops::ControlFlow;

use ratatui::{
    Frame,
    crossterm::event::{KeyCode, KeyEvent, KeyModifiers},
    layout::{
        Constraint::{self, Fill, Length},
        Layout,
    },
    style::Stylize,
    text::{Line, Text},
    widgets::{Row, Table},
};
use streamlane::admin::consumers::{
    ConsumerKind, ConsumerProgress, PartitionProgress, ProgressState,
};

use crate::{
    commands::status::{headline, owner, summary},
    output::{
        self,
        format::{escape, format_count, format_duration, format_id, format_time, truncate},
    },
    overview::{
        Overview, lag, max_age,
        rates::{RateTracker, Rates, Totals, format_rate},
        total_lag, worst_state,
    },
};

/// The view of one consumer.
pub(crate) struct Screen<'a> {
    pub(crate) endpoint: &'a str,
    pub(crate) progress: &'a ConsumerProgress,
    /// Indexed by partition.
    pub(crate) rates: &'a [Rates],
    pub(crate) total: Totals,
    /// The error that makes the displayed data stale, or else the most severe problem.
    pub(crate) error: Option<&'a str>,
}

/// The screen width from which the position and tail columns are shown.
const WIDE: u16 = 128;

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The scroll state.
#[derive(Default)]
pub(super) struct View {
    /// The first visible row. `draw` clamps it to the table.
    offset: usize,
    page_rows: usize,
}

impl View {
    /// Scrolls, or returns `Break` for a quit key.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> ControlFlow<()> {
        let control = key.modifiers.contains(KeyModifiers::CONTROL);
        self.offset = match key.code {
            KeyCode::Char('q' | 'Q') => return ControlFlow::Break(()),
            KeyCode::Char('c' | 'd') if control => return ControlFlow::Break(()),
            KeyCode::Up | KeyCode::Char('k') => self.offset.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => self.offset.saturating_add(1),
            KeyCode::PageUp => self.offset.saturating_sub(self.page_rows),
            KeyCode::PageDown => self.offset.saturating_add(self.page_rows),
            KeyCode::Home => 0,
            KeyCode::End => usize::MAX,
            _ => self.offset,
        };
        ControlFlow::Continue(())
    }

    pub(super) fn draw(&mut self, screen: &Screen<'_>, frame: &mut Frame<'_>) {
        let progress = screen.progress;
        let [top, body, bottom] =
            Layout::vertical([Length(4), Fill(1), Length(1)]).areas(frame.area());
        let server = format!("{}  {}", screen.endpoint, format_time(progress.at));
        let title = escape(format!("{} / {}  ", progress.topic, progress.consumer));
        let error = screen.error.map_or(String::new(), |e| format!("! {e}"));
        let error = truncate(&escape(error), top.width.into());
        let header = [
            title.bold(),
            summary(progress).into(),
            total_rates(screen.total).into(),
            error.red(),
        ];
        frame.render_widget(Line::from(server).right_aligned(), top);
        frame.render_widget(Text::from_iter(header), top);

        let mut rows: Vec<_> = progress.partitions.iter().collect();
        let total = rows.len();
        let end = self.scroll(total, body.height.saturating_sub(1));
        let mut footer = "Press q or Ctrl-C to quit".to_owned();
        if self.page_rows < total {
            rows.sort_by_key(|p| urgency(p.state));
            let urgent = rows.iter().filter(|p| p.state.needs_attention()).count();
            let first = self.offset + 1;
            footer = format!(
                "Rows {first}-{end} of {total}, {urgent} need attention. ↑↓ scroll, q quit"
            );
        }
        frame.render_widget(table(screen, &rows[self.offset..end], body.width), body);
        frame.render_widget(footer, bottom);
    }

    /// Draws the result of [`consumer_lines`].
    pub(super) fn draw_lines(
        &mut self,
        endpoint: &str,
        lines: &[String],
        error: Option<&str>,
        frame: &mut Frame<'_>,
    ) {
        let [top, body, bottom] =
            Layout::vertical([Length(1), Fill(1), Length(1)]).areas(frame.area());
        let end = self.scroll(lines.len(), body.height);
        frame.render_widget(
            error.map_or(endpoint.bold(), |e| escape(format!("! {e}")).red()),
            top,
        );
        frame.render_widget(
            lines[self.offset..end]
                .iter()
                .map(String::as_str)
                .collect::<Text<'_>>(),
            body,
        );
        frame.render_widget("↑↓ scroll, q quit", bottom);
    }

    /// Clamps the scroll position to `total` rows, and returns the end of the visible ones.
    fn scroll(&mut self, total: usize, height: u16) -> usize {
        self.page_rows = usize::from(height).min(total);
        self.offset = self.offset.min(total - self.page_rows);
        self.offset + self.page_rows
    }
}

/// Returns a table of all consumers, those that need attention first, followed by the problems. The lines are escaped.
pub(super) fn consumer_lines(overview: &Overview, rates: &RateTracker) -> Vec<String> {
    let mut consumers: Vec<_> = overview.consumers().map(|c| (c, rates.total(c))).collect();
    consumers.sort_by_key(|(c, _)| urgency(worst_state(c)));
    let table = output::table::Table::new(&consumers)
        .left("topic", |(c, _)| &c.topic)
        .left("consumer", |(c, _)| &c.consumer)
        .left("state", |(c, _)| worst_state(c).as_str())
        .right("lag", |(c, _)| total_lag(c))
        .right("oldest age", |(c, _)| {
            max_age(c).map_or("?".into(), format_duration)
        })
        .right("in/s", |(_, total)| format_rate(total.added))
        .right("out/s", |(_, total)| format_rate(total.processed))
        .right("catch up", |(_, total)| catch_up(*total));
    let problems = overview
        .problems
        .iter()
        .map(|problem| escape(headline(problem)));
    table
        .to_string()
        .lines()
        .map(String::from)
        .chain(problems)
        .collect()
}

fn catch_up(total: Totals) -> String {
    match (total.catch_up, total.processed) {
        (Some(time), _) if time.is_zero() => "-".into(),
        (Some(time), _) => format_duration(time),
        (None, Some(_)) => "never".into(),
        (None, None) => "?".into(),
    }
}

fn table(screen: &Screen<'_>, partitions: &[&PartitionProgress], width: u16) -> Table<'static> {
    let (mut header, mut widths) = (Vec::new(), Vec::<Constraint>::new());
    let mut rows = vec![Vec::new(); partitions.len()];
    let mut used = 0;
    let mut column = |name: &str, size, align: fn(_) -> Line<'static>, cell: &CellFn<'_>| {
        // Omit columns that do not fit, because shrinking them would cut digits off.
        used += if let Length(n) = size { n + 1 } else { 1 };
        if used > width {
            return;
        }
        header.push(align(Line::from(name.to_owned())));
        widths.push(size);
        for (row, p) in rows.iter_mut().zip(partitions) {
            row.push(align(Line::from(cell(p))));
        }
    };
    let (left, right) = (Line::left_aligned, Line::right_aligned);
    let rates = |p: &PartitionProgress| screen.rates.get(p.partition as usize);
    let samples = 12 + (width.saturating_sub(WIDE) / 2).min(48);
    column("partition", Length(9), right, &|p| p.partition.to_string());
    column("state", Length(10), left, &|p| p.state.as_str().into());
    column("lag", Length(11), right, &|p| truncate(&lag(p), 11));
    if screen.progress.kind == ConsumerKind::Group {
        column("pending", Length(9), right, &|p| {
            truncate(&format_count(p.pending), 9)
        });
    }
    column("rate/s", Length(9), right, &|p| {
        format_rate(rates(p).and_then(Rates::latest))
    });
    column("recent rates", Length(samples), left, &|p| {
        rates(p).map_or(String::new(), |rates| sparkline(rates, samples.into()))
    });
    if width >= WIDE {
        column("position", Length(22), left, &|p| format_id(p.position));
        column("tail", Length(22), left, &|p| format_id(p.tail));
    }
    column("owner", Fill(1), left, &owner);
    Table::new(rows.into_iter().map(Row::new), widths).header(Row::new(header).bold())
}

type CellFn<'a> = dyn Fn(&PartitionProgress) -> String + 'a;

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

fn urgency(state: ProgressState) -> u8 {
    match state {
        state if state.needs_attention() => 0,
        state if state < ProgressState::NoStream || state == ProgressState::Behind => 1,
        _ => 2,
    }
}

/// Formats the total publish and processing rates.
fn total_rates(total: Totals) -> String {
    let (added, processed) = (format_rate(total.added), format_rate(total.processed));
    format!(
        "published {added}/s, processed {processed}/s, time to catch up: {}",
        catch_up(total)
    )
}

#[cfg(test)]
mod tests;
