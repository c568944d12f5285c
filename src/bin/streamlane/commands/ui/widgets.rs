//! The parts that pages share. `html!` escapes markup in every value, and `escape` makes control
//! characters visible.

use maud::{Html, ToHtml, html};
use streamlane::health::Cause;

use super::{
    chart::chart,
    monitor::{Sample, Snapshot},
    route::Scope,
};
use crate::{
    clock,
    output::format::escape,
    overview::{Problem, Severity},
    suggestion::{MASK, command_line, password_variable},
};

/// More problems are shown on request.
const MAX_OPEN_PROBLEMS: usize = 8;

/// A table that is built column by column. A column with the class `wide` is hidden on phones.
pub(super) struct Table<'a, T> {
    rows: &'a [T],
    columns: Vec<Column>,
    note: Option<&'static str>,
}

struct Column {
    title: &'static str,
    class: &'static str,
    cells: Vec<Html>,
}

impl<'a, T> Table<'a, T> {
    pub(super) fn new(rows: &'a [T]) -> Self {
        Self {
            rows,
            columns: Vec::new(),
            note: None,
        }
    }

    pub(super) fn column<R: ToHtml>(
        mut self,
        title: &'static str,
        class: &'static str,
        cell: impl Fn(&T) -> R,
    ) -> Self {
        let cells = self.rows.iter().map(|row| cell(row).to_html()).collect();
        self.columns.push(Column {
            title,
            class,
            cells,
        });
        self
    }

    /// Adds a remark below the rows.
    pub(super) fn note(mut self, text: &'static str) -> Self {
        self.note = Some(text);
        self
    }

    pub(super) fn titled(&self, title: &str) -> Html {
        html! {
            section.card id=(title.to_lowercase()) {
                h2 { (title) " " small { (self.rows.len()) } }
                @if !self.rows.is_empty() {
                    table {
                        tr { @for column in &self.columns { th class=(column.class) { (column.title) } } }
                        @for row in 0..self.rows.len() {
                            tr { @for column in &self.columns { td class=(column.class) { (column.cells[row]) } } }
                        }
                    }
                    @if let Some(note) = self.note { div.row { small { (note) } } }
                }
            }
        }
    }
}

pub(super) fn link(scope: &Scope, text: &str) -> Html {
    html! { a href=(scope.url(None)) { (escape(text)) } }
}

pub(super) fn state_badge(cause: Cause) -> Html {
    let tone = match cause {
        Cause::Healthy => "ok",
        Cause::Paused | Cause::Lagging | Cause::DeadLetters => "warning",
        _ => "critical",
    };
    html! { span class={ "badge " (tone) } { (cause.name()) } }
}

/// Wraps between words, where browsers would also wrap after the hyphens of an option.
pub(super) fn command(line: &str) -> Html {
    html! {
        div.copyable {
            code.command { @for (n, word) in escape(line).split(' ').enumerate() { @if n > 0 { " " } span { (word) } } }
            // The styles add the label, so that it is never part of selected text.
            button.copy type="button" data-label="Copy" aria-label="Copy the command" {}
        }
    }
}

/// Explains how to run commands whose password is masked. Is empty if they run as they are.
pub(super) fn password_note() -> Html {
    html! {
        @if let Some((name, value)) = password_variable() {
            p.row.password { small {
                "Commands show " code { (MASK) } " for the password. Before you paste one, export " code { (name) }
                " with " (value) "."
            } }
        }
    }
}

/// Renders an error with a link back.
pub(super) fn error(title: &str, text: &str, url: &str, link_text: &str) -> Html {
    html! {
        section.card.empty #error {
            h2 { (title) }
            p { (escape(text)) }
            a href=(url) { (link_text) }
        }
    }
}

/// `command` is a subcommand without names.
pub(super) fn empty(title: &str, text: &str, command: Option<&str>) -> Html {
    html! {
        section.card.empty {
            h2 { (title) }
            p { (escape(text)) }
            @if let Some(line) = command { (self::command(&command_line(line, "", ""))) (password_note()) }
        }
    }
}

pub(super) fn figures(figures: &[(&str, String)]) -> Html {
    html! {
        dl.figures { @for (name, value) in figures { div.card { dt { (name) } dd { (value) } } } }
    }
}

pub(super) fn problems(snapshot: &Snapshot, problems: &[&Problem]) -> Html {
    let (first, rest) = problems.split_at(problems.len().min(MAX_OPEN_PROBLEMS));
    html! {
        @if problems.is_empty() {
            @if snapshot.is_connected() { p.banner.ok { strong { "No problems." } } }
        } @else {
            section.card #problems {
                h2 { "Problems " small { (problems.len()) } }
                @if problems.iter().any(|p| p.commands().into_iter().next().is_some()) { (password_note()) }
                @for p in first { (problem(p)) }
                @if !rest.is_empty() {
                    details { summary { (rest.len()) " more" } @for p in rest { (problem(p)) } }
                }
            }
        }
    }
}

fn problem(problem: &Problem) -> Html {
    let scope = match &problem.consumer {
        Some(consumer) => Scope::consumer(&problem.topic, consumer),
        None if problem.topic.is_empty() => Scope::All,
        None => Scope::Topic(problem.topic.clone()),
    };
    let tone = match problem.severity {
        Severity::Error => "critical",
        Severity::Warning => "warning",
    };
    html! {
        article class={ "row problem " (tone) } {
            div { span.badge { (problem.cause.name()) } strong { (link(&scope, &problem.subject())) } }
            p {
                (escape(&problem.summary))
                @for effect in &problem.effects { small.effect { (escape(effect.to_string())) } }
            }
            aside {
                @for line in problem.commands() {
                    @if problem.preview.as_ref() != Some(line) { (command(line)) }
                    @else if let Some(replay) = &problem.replay { small { "Replay, after a confirmation:" } (command(replay)) }
                    @else { small { "Preview, which changes nothing:" } (command(line)) }
                }
            }
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "the values are only displayed")]
pub(super) fn charts(snapshot: &Snapshot, scope: &Scope) -> Html {
    let now_ns = clock::now_ns();
    let series = |label, value: fn(&Sample) -> Option<f64>| {
        let samples = snapshot.history.get(scope).into_iter().flatten();
        let point = |s: &Sample| Some((now_ns.saturating_sub(s.at_ns) as f64 / 1e9, value(s)?));
        (label, samples.map(point).collect())
    };
    let rates = [
        series("published", |s| s.published),
        series("processed", |s| s.processed),
        series("failures", |s| s.failures),
    ];
    html! {
        div.charts {
            (chart("Messages per second", &rates))
            (chart("Lag", &[series("uncommitted messages", |s| Some(s.lag.counted? as f64))]))
        }
    }
}
