//! Renders lists and searches.

use maud::{Html, html};

use super::{
    latest::Current,
    lists::{PAGE_LEN, Page},
    route::{List, Order, Progress, Scope},
    rows::Row,
    widgets::{self, empty},
};
use crate::{
    output::format::{counted, escape, format_time, with_commas},
    suggestion::command_line,
};

const EXACT_MATCH: &str =
    "The match is exact: enter the whole key as its page shows it, with the same case and spaces.";
/// The number of partition links on each side of the current partition.
const PARTITION_LINKS: u32 = 16;

pub(super) struct ListPage<'a> {
    pub(super) scope: &'a Scope,
    pub(super) list: List,
    /// The key or ID that was searched for, or empty.
    pub(super) find: &'a str,
    pub(super) earlier: Progress,
    pub(super) partitions: u32,
    /// Whether the list has the messages of a topic with `keep_latest`.
    pub(super) keeps_latest: bool,
    /// The number of items in the whole list, if it is known.
    pub(super) total: Option<u64>,
}

impl ListPage<'_> {
    pub(super) fn render(&self, page: &Page) -> Html {
        html! {
            (self.search_form())
            @if let Some(current) = &page.current { (self.current(current)) }
            @if self.find.is_empty() { (self.selector()) (self.listing(page)) }
            @else if !matches!(self.list, List::Latest(_)) { (self.search(page)) }
        }
    }

    fn search_form(&self) -> Html {
        let (list, label) = match self.list {
            List::Messages(..) => (List::MESSAGES, "Key or ID"),
            List::Latest(_) => (self.list.first_page(), "Key"),
            List::DeadLetters(..) => (self.list.first_page(), "Key or ID"),
            List::Delayed(_) | List::Retries(_) => return html! {},
        };
        html! {
            form role="search" {
                @for (name, value) in form_urlencoded::parse(&self.scope.url(Some(list)).as_bytes()[1..]) {
                    input type="hidden" name=(name) value=(value);
                }
                input type="search" name="find" value=(self.find) placeholder=(label) aria-label=(label);
                button { "Search" }
            }
        }
    }

    /// Renders the state of the key that was searched for.
    fn current(&self, current: &Current) -> Html {
        html! {
            section.card #current {
                h2 { "Current value" }
                @match current {
                    Current::Value(row) => (self.row(row)),
                    Current::Deleted(time) => p.row { "The key was deleted at " (time) "." },
                    Current::Unknown => p.row {
                        "The key has no value. It is unknown, or it was deleted and the deletion is no longer stored. "
                        (EXACT_MATCH)
                    },
                    Current::Failed(error) => div.row { p.error { (escape(error)) } },
                }
                @if let List::Latest(_) = self.list {
                    nav { a href=(self.scope.search_url(Some(List::MESSAGES), self.find)) { "Search the retained messages" } }
                }
            }
        }
    }

    /// Links to the other partitions, or to the other order.
    fn selector(&self) -> Html {
        let link = |list, text: &str| {
            let current = (list == self.list.first_page()).then_some("page");
            html! { a href=(self.scope.url(Some(list))) aria-current=[current] { (text) } }
        };
        html! {
            @if let List::Messages(current, _) = self.list {
                @let first = current.unwrap_or(0).saturating_sub(PARTITION_LINKS);
                @let end = self.partitions.min(first.saturating_add(2 * PARTITION_LINKS));
                nav.selector {
                    small { "Partition" }
                    (link(List::MESSAGES, "All"))
                    @for p in first..end { (link(List::Messages(Some(p), None), &p.to_string())) }
                    @if end < self.partitions { (link(List::Messages(Some(end), None), "More")) }
                }
            } @else if let List::DeadLetters(..) = self.list {
                nav.selector {
                    (link(List::DEAD_LETTERS, "Newest first"))
                    (link(List::DeadLetters(Order::OldestFirst, None), "Oldest first"))
                }
            }
        }
    }

    fn listing(&self, page: &Page) -> Html {
        let (title, if_empty) = match self.list {
            List::Messages(None, _) => ("Newest first", "No messages"),
            List::Messages(..) => ("Newest first", "No messages in this partition"),
            List::Latest(_) => ("In no particular order", "No key has a value"),
            List::Delayed(_) => ("By due time", "No delayed messages"),
            List::DeadLetters(..) => ("Dead letters", "No dead letters"),
            List::Retries(_) => ("By due time", "No stored retries"),
        };

        let first = self.list.first_page();
        let is_only_page = self.list == first && page.next.is_none();
        if is_only_page && page.items.is_empty() {
            return empty(if_empty, "Refresh the page to check again.", None);
        }
        html! {
            section.card {
                h2 { @if page.items.is_empty() { "End of the list" } @else { (title) } }
                @if page.is_cut_off || page.items.iter().any(|row| row.command.is_some()) { (widgets::password_note()) }
                @for item in &page.items { (self.row(item)) }
                @if page.is_cut_off {
                    div.row {
                        p { "The topic has more keys than this list can show. Search for a key, or print all of them:" }
                        (widgets::command(&command_line("latest {T}", self.scope.names().0, "")))
                    }
                }
                @if !is_only_page {
                    nav {
                        @if self.list != first { a href=(self.scope.url(Some(first))) { "← First page" } }
                        @if page.next.is_some() { a rel="next" href=(self.scope.url(page.next)) { "Next page →" } }
                    }
                }
            }
        }
    }

    /// Renders one step. The script follows the link to the next step, and appends its results.
    fn search(&self, page: &Page) -> Html {
        let progress = Progress {
            searched: self.earlier.searched.saturating_add(page.searched),
            found: self.earlier.found.saturating_add(page.items.len() as u64),
        };

        // A frequent key would fill the browser's memory, so the search pauses after each page of results.
        let pages = |progress: Progress| progress.found / PAGE_LEN as u64;
        let continues = !page.has_id_match && pages(progress) == pages(self.earlier);
        let has_dead_letters = matches!(self.list, List::DeadLetters(..));
        let items = |n| {
            if has_dead_letters {
                counted(n, "dead letter", "dead letters")
            } else {
                counted(n, "message", "messages")
            }
        };
        let direction = match self.list {
            List::DeadLetters(Order::OldestFirst, _) => "up to",
            _ => "back to",
        };
        html! {
            section.card #results {
                div.heading #progress {
                    h2 { (with_commas(progress.found)) " found " @if self.keeps_latest { "in the retained messages" } }
                    @if let Some(next @ (List::Messages(_, Some(id)) | List::DeadLetters(_, Some(id)))) = page.next {
                        @let total = self.total.map(|total| total.max(progress.searched));
                        small {
                            "Searched " @if total.is_some() { (with_commas(progress.searched)) " of " }
                            (items(total.unwrap_or(progress.searched))) ", " (direction) " " (id.checked_timestamp().map_or(id.to_string(), format_time)) "."
                        }
                        @if let Some(total) = total { progress value=(progress.searched) max=(total) {} }
                        a rel="next" href=(self.scope.step_url(next, self.find, progress)) data-continues[continues] {
                            span.if-idle { "Continue the search" } span.if-searching { "Stop" }
                        }
                    } @else {
                        small { "Searched to the end: " (items(progress.searched)) "." }
                    }
                    @if progress.found == 0 { small.hint { (EXACT_MATCH) } }
                }
                @if has_dead_letters { (widgets::password_note()) }
                @for item in &page.items { (self.row(item)) }
            }
        }
    }

    fn row(&self, row: &Row) -> Html {
        html! {
            article.row {
                div {
                    @if !row.message_type.is_empty() { strong { (row.message_type) } }
                    @if !row.key.is_empty() { span { small { "key " } code { (row.key) } } }
                    a.item href=(self.scope.item_url(&row.item)) { small { "ID " } code { (row.id) } }
                    small { (row.time) }
                    small { (row.note) }
                    @if row.is_replayed { span.badge.ok { "replayed" } }
                }
                @if let Some(error) = &row.error { p.error { (error) } }
                @if !row.body.is_empty() { pre { (row.body) } }
                @if let Some(line) = &row.command { (widgets::command(line)) }
            }
        }
    }
}
