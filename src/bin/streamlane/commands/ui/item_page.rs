//! Renders the page of one message, dead letter or scheduled message.

use maud::{Html, html};

use super::{
    body::Format,
    items::{Details, KEY},
    keys,
    route::{Item, Scope},
    widgets,
};
use crate::output::format::{escape, with_commas};

/// Limits the parts of one page together, because a browser needs seconds to lay out more.
const MAX_SHOWN_BYTES: usize = 2 << 20;
/// A browser lays out only the blocks that are in view. Indented JSON can have hundreds of thousands of lines.
const BLOCK_LINES: usize = 500;

pub(super) fn title(item: &Item) -> &'static str {
    match item {
        Item::Message(..) => "Message",
        Item::Latest(_) => "Latest message",
        Item::Delayed(_) => "Delayed message",
        Item::DeadLetter(_) => "Dead letter",
        Item::Retry(_) => "Retry",
    }
}

pub(super) fn render(scope: &Scope, item: &Item, details: &Details) -> Html {
    let (topic, _) = scope.names();
    let original = details.original.map(|(partition, id)| {
        let url = Scope::Topic(topic.into()).item_url(&Item::Message(partition, id));
        html! { a href=(url) { code { (id) } } }
    });

    let mut left = MAX_SHOWN_BYTES;
    html! {
        section.card {
            div.heading {
                h2 { (title(item)) }
                button.copy type="button" data-link=(scope.item_url(item)) data-label="Copy link"
                    aria-label="Copy the link to this page" {}
            }
            @if let Some(error) = &details.error {
                div.row { p.error.lines { (Format::Text.apply(error.as_bytes(), &mut error.len()).0) } }
            }
            dl.row.facts.columns {
                @for (name, value) in &details.facts {
                    dt { (name) }
                    dd { @if *name == KEY && !value.is_empty() { code { (keys::format(value)) } } @else { (stored_value(value)) } }
                }
                @if let Some(link) = original { dt { "Original message" } dd { (link) } }
                @if let (Item::Retry(_), None) = (item, &details.error) {
                    dt { "Last error" }
                    dd { "Not stored with this retry. The " (widgets::link(scope, "summary")) " has the consumer's last error." }
                }
            }
            @if let Some(line) = &details.command { div.row { (widgets::command(line)) } (widgets::password_note()) }
        }
        section.card {
            h2 { "Headers " small { (details.headers.len()) } }
            @if !details.headers.is_empty() {
                dl.row.facts {
                    @for (name, value) in &details.headers { dt { (stored_value(name)) } dd { (stored_value(value)) } }
                }
            }
        }
        @for (index, (name, bytes)) in details.parts.iter().enumerate() {
            (part(name, bytes, &scope.download_url(item, index), &mut left))
        }
    }
}

/// Explains why an item may no longer exist.
pub(super) fn missing(scope: &Scope, item: &Item) -> Html {
    let reason = match item {
        Item::Message(..) | Item::DeadLetter(_) => "It may have been trimmed or deleted.",
        Item::Latest(_) => "The key is unknown or was deleted.",
        Item::Delayed(_) => "It may have become due, or been cancelled.",
        Item::Retry(_) => {
            "It may have been processed or cancelled. It also gets a new ID when it becomes due."
        }
    };
    let text = format!("{} {} does not exist. {reason}", title(item), item.label());
    widgets::error(
        "Not found",
        &text,
        &scope.url(Some(item.list())),
        "Back to the list",
    )
}

/// Returns the name of the file for a part. It has only characters that are safe in a header and in a path.
pub(super) fn file_name(item: &Item, bytes: &[u8]) -> String {
    let name = format!("{} {}", title(item).to_lowercase(), item.label());
    let safe = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let name: String = name.chars().map(safe).take(100).collect();
    format!("{name}.{}", Format::of(bytes).file_extension())
}

/// Subtracts the shown bytes from `left`.
fn part(name: &[u8], bytes: &[u8], download_url: &str, left: &mut usize) -> Html {
    let format = Format::of(bytes);
    let (text, shown) = format.apply(bytes, left);
    let lines: Vec<_> = text.split_inclusive('\n').collect();
    html! {
        section.card {
            div.heading {
                h2 { (escape(name)) " " small { @if bytes.is_empty() { "empty" } @else { (format.name()) } } }
                a href=(download_url) { "Download" }
            }
            @if shown < bytes.len() {
                p.row.cut {
                    "This shows the first " (with_commas(shown as u64)) " of " (with_commas(bytes.len() as u64))
                    " bytes. The download has all of them."
                }
            }
            // A browser drops a line break that directly follows `<pre>`.
            @if !text.is_empty() {
                pre.body.hex[format == Format::Hex] { code {
                    @for block in lines.chunks(BLOCK_LINES) { span { (block.concat()) } }
                } }
            }
        }
    }
}

fn stored_value(bytes: &[u8]) -> Html {
    html! {
        @if bytes.is_empty() { small { "none" } }
        @else if str::from_utf8(bytes).is_ok() { code { (escape(bytes)) } }
        @else { small { "hex " } code { (hex::encode(bytes)) } }
    }
}
