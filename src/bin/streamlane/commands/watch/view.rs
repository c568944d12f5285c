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

use super::rates::Rates;
use crate::commands::status::{lag, owner, state_name, summary};
use crate::output::format::{escape, format_count, format_id, format_time, truncate, with_commas};

pub(crate) struct Screen<'a> {
    pub(crate) endpoint: &'a str,
    pub(crate) progress: &'a ConsumerProgress,
    /// Indexed by partition.
    pub(crate) rates: &'a [Rates],
    /// The error that makes the displayed data stale.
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
            total_rates(screen).into(),
            error.red(),
        ];
        frame.render_widget(Line::from(server).right_aligned(), top);
        frame.render_widget(Text::from_iter(header), top);

        let mut rows: Vec<_> = progress.partitions.iter().collect();
        let total = rows.len();
        self.page_rows = usize::from(body.height.saturating_sub(1)).min(total);
        self.offset = self.offset.min(total - self.page_rows);
        let end = self.offset + self.page_rows;
        let mut footer = "Press q or Ctrl-C to quit".to_owned();
        if self.page_rows < total {
            rows.sort_by_key(|p| urgency(p.state));
            let urgent = rows.iter().filter(|p| p.state.needs_attention()).count();
            let first = self.offset + 1;
            footer = format!(
                "Rows {first}-{end} of {total}, {urgent} need attention. ↑↓ scroll, q quit"
            );
        }
        if rows.is_empty() {
            frame.render_widget("topic does not exist", body);
        } else {
            frame.render_widget(table(screen, &rows[self.offset..end], body.width), body);
        }
        frame.render_widget(footer, bottom);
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
    column("state", Length(10), left, &|p| state_name(p.state).into());
    column("lag", Length(11), right, &|p| truncate(&lag(p), 11));
    if screen.progress.kind == ConsumerKind::Group {
        column("pending", Length(9), right, &|p| {
            truncate(&format_count(p.pending), 9)
        });
    }
    column("rate/s", Length(9), right, &|p| {
        let latest = rates(p).and_then(Rates::latest);
        latest.map_or("?".into(), format_rate)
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

#[expect(clippy::cast_sign_loss, reason = "rates are never negative")]
fn format_rate(rate: f64) -> String {
    match rate {
        0.0 => "0".into(),
        rate if rate < 10.0 => format!("{rate:.1}"),
        rate => with_commas(rate.round() as u64),
    }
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

#[cfg(test)]
mod tests;
