//! Summarizes messages, dead letters and scheduled messages for lists.

use streamlane::admin::{
    dead_letters::{DeadLetter, DeadLetters},
    entries::StoredEntry,
    scheduled::ScheduledEntry,
};

use super::{
    body::is_binary,
    keys,
    route::{Item, Scope},
};
use crate::{
    output::{
        entry,
        format::{counted, escape, format_time, truncate},
    },
    suggestion::command_line,
};

/// The page of the item has the rest.
const MAX_TEXT_CHARS: usize = 500;
const MAX_HEX_BYTES: usize = 32;

/// One item, as text of bounded length.
pub(super) struct Row {
    pub(super) item: Item,
    pub(super) id: String,
    pub(super) time: String,
    pub(super) message_type: String,
    pub(super) key: String,
    pub(super) body: String,
    pub(super) note: String,
    pub(super) error: Option<String>,
    pub(super) is_replayed: bool,
    pub(super) command: Option<String>,
}

impl Row {
    pub(super) fn message(entry: &StoredEntry) -> Self {
        let time = entry.id().checked_timestamp();
        Self {
            item: Item::Message(entry.partition(), entry.id()),
            id: entry.id().to_string(),
            time: time.map_or_default(format_time),
            message_type: text(entry.message_type()),
            key: key(entry.key().as_bytes()),
            body: if entry.has_body() {
                body(entry.body())
            } else if entry.is_from_existing_stream() && entry.payload().is_none() {
                fields(entry.fields())
            } else {
                text(entry::body_text(entry))
            },
            note: format!("partition {}", entry.partition()),
            error: None,
            is_replayed: false,
            command: None,
        }
    }

    /// Links to the key, because the message may have been trimmed from its stream.
    pub(super) fn latest(entry: &StoredEntry) -> Self {
        let row = Self::message(entry);
        Self {
            item: Item::latest(entry.key().as_bytes()).unwrap_or(row.item),
            ..row
        }
    }

    pub(super) fn scheduled(entry: &ScheduledEntry, scope: &Scope) -> Self {
        let partition = entry.message.partition();
        let since = if entry.is_scheduled { "" } else { "since " };
        Self {
            item: match scope {
                Scope::Consumer(..) => Item::Retry(entry.id.clone()),
                _ => Item::Delayed(entry.id.clone()),
            },
            id: escape(&entry.id),
            time: format!("due {since}{}", format_time(entry.due)),
            note: match entry::next_attempt(entry) {
                Some(_) if entry::is_replay(entry) => {
                    format!("partition {partition}, replay after this error")
                }
                Some(attempt) => format!("partition {partition}, next attempt {attempt}"),
                None => format!("partition {partition}"),
            },
            error: entry.error.as_ref().map(escape),
            command: run_command(entry, scope),
            ..Self::message(&entry.message)
        }
    }

    pub(super) fn dead_letter(letter: &DeadLetter, scope: &Scope, query: &DeadLetters) -> Self {
        let body = match (letter.body(), entry::raw_fields(letter)) {
            (None, Some(raw)) => fields(raw),
            (bytes, _) => body(bytes.unwrap_or_default()),
        };

        let mut note = format!(
            "message {} of partition {}, retries {}",
            letter.first_id, letter.partition, letter.attempts
        );
        if let Some(obstacle) = replay_obstacle(letter) {
            note = format!("{note}; {obstacle}");
        }

        let time = letter.id.checked_timestamp();
        Self {
            item: Item::DeadLetter(letter.id),
            id: letter.id.to_string(),
            time: time.map_or_default(format_time),
            message_type: text(letter.message_type().unwrap_or_default()),
            key: key(letter.key().unwrap_or_default()),
            body,
            note,
            error: Some(escape(&letter.error)),
            is_replayed: letter.replayed.is_some(),
            command: replay_command(letter, scope, query),
        }
    }
}

/// Returns the command that replays a dead letter, unless the tool would skip it.
pub(super) fn replay_command(
    letter: &DeadLetter,
    scope: &Scope,
    query: &DeadLetters,
) -> Option<String> {
    let (topic, consumer) = scope.names();
    let template = format!("dead-letters replay {{T}} {{C}} {}", letter.id);
    let is_replayable = query.is_replayable(letter);
    is_replayable.then(|| command_line(&template, topic, consumer))
}

/// Explains why an expired request has no replay command. The flag executes it, so it is not offered for pasting.
pub(super) fn replay_obstacle(letter: &DeadLetter) -> Option<&'static str> {
    (letter.is_expired_request() && letter.replayed.is_none())
        .then_some("an expired request, whose replay needs --without-deadline")
}

/// Returns the command that makes an entry due, unless it has left its schedule or its ID cannot be shown exactly.
pub(super) fn run_command(entry: &ScheduledEntry, scope: &Scope) -> Option<String> {
    let id = &entry.id;
    let Scope::Consumer(topic, consumer) = scope else {
        // The ID can be any name, so it takes the placeholder of the consumer to be quoted.
        let (topic, _) = scope.names();
        return (escape(id) == *id).then(|| command_line("delayed run {T} {C}", topic, id));
    };

    // The ID is stored data, and `command_line` quotes only names.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-:.".contains(c);
    let template = format!("retries run {{T}} {{C}} {id}");
    (entry.is_scheduled && id.chars().all(is_plain) && !id.starts_with('-'))
        .then(|| command_line(&template, topic, consumer))
}

fn key(bytes: &[u8]) -> String {
    text(keys::format(bytes))
}

/// Returns the start of a text, or the size and the first bytes of binary data.
fn body(bytes: &[u8]) -> String {
    if !is_binary(bytes) {
        return text(bytes);
    }

    let start: Vec<_> = bytes
        .chunks(1)
        .take(MAX_HEX_BYTES)
        .map(hex::encode)
        .collect();
    let more = if bytes.len() > MAX_HEX_BYTES {
        " …"
    } else {
        ""
    };
    let size = counted(bytes.len() as u64, "byte", "bytes");
    format!("binary, {size}: {}{more}", start.join(" "))
}

fn fields<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let fields = fields
        .take(MAX_TEXT_CHARS)
        .map(|(name, value)| format!("{}={}", text(name), body(value)));
    text(fields.collect::<Vec<_>>().join(" "))
}

fn text(bytes: impl AsRef<[u8]>) -> String {
    let bytes = bytes.as_ref();
    // A character has at most four bytes.
    let start = &bytes[..bytes.len().min(4 * MAX_TEXT_CHARS + 1)];
    truncate(&escape(start), MAX_TEXT_CHARS)
}
