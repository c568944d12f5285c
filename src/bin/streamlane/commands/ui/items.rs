//! Reads one message, dead letter or scheduled message with all its fields.

use std::{slice, time::SystemTime};

use streamlane::{
    StreamId,
    admin::{
        Admin,
        dead_letters::{DeadLetter, DeadLetterReason},
        entries::{PayloadState, StoredEntry},
        scheduled::Schedule,
    },
    message::Headers,
};

use super::{
    route::{Item, Scope},
    rows::{replay_command, replay_obstacle, run_command},
};
use crate::output::{
    entry,
    format::{counted, format_time},
};

/// The name of the fact that holds the message key.
pub(super) const KEY: &str = "Key";

/// A name and a stored value. Neither is escaped.
pub(super) type Field = (Vec<u8>, Vec<u8>);

#[derive(Default)]
pub(super) struct Details {
    /// An empty value is absent.
    pub(super) facts: Vec<(&'static str, Vec<u8>)>,
    pub(super) headers: Vec<Field>,
    /// The body, and the raw fields of an entry that is not in the standard format. Each can be downloaded.
    pub(super) parts: Vec<Field>,
    pub(super) error: Option<String>,
    /// The partition and ID of the message that failed.
    pub(super) original: Option<(u32, StreamId)>,
    pub(super) command: Option<String>,
}

/// Returns `None` if the item does not exist.
pub(super) fn read(
    admin: &Admin,
    scope: &Scope,
    item: &Item,
) -> streamlane::Result<Option<Details>> {
    let (topic, consumer) = scope.names();
    match item {
        Item::Message(partition, id) => {
            Ok(admin.entry(topic, *partition, *id)?.as_ref().map(message))
        }
        Item::Latest(key) => Ok(admin.latest(topic, key)?.as_ref().map(message)),
        Item::DeadLetter(id) => {
            let query = admin.dead_letters(topic, consumer);
            Ok(query.get(*id)?.map(|letter| Details {
                command: replay_command(&letter, scope, &query),
                ..dead_letter(&letter)
            }))
        }
        Item::Delayed(id) => read_scheduled(admin, scope, &admin.delayed(topic), id),
        Item::Retry(id) => read_scheduled(admin, scope, &admin.retries(topic, consumer), id),
    }
}

fn message(entry: &StoredEntry) -> Details {
    let mut details = Details::default();
    details.add("ID", entry.id().to_string());
    details.add_time("Published", entry.id().checked_timestamp());
    details.add_message(entry);
    details
}

fn read_scheduled(
    admin: &Admin,
    scope: &Scope,
    schedule: &Schedule,
    id: &str,
) -> streamlane::Result<Option<Details>> {
    let Some(mut entry) = schedule.get(id)? else {
        return Ok(None);
    };
    admin.fetch_payloads(slice::from_mut(&mut entry.message))?;

    let label = if entry::is_replay(&entry) {
        "Error before the replay"
    } else {
        "Last error"
    };
    let mut details = Details {
        command: run_command(&entry, scope),
        error: entry.error.as_ref().map(|e| format!("{label}: {e}")),
        ..Details::default()
    };
    details.add("ID", id);
    details.add_time("Due", Some(entry.due));
    if let Scope::Consumer(..) = scope {
        let message = &entry.message;
        details.add(
            "Next attempt",
            entry::next_attempt(&entry).unwrap_or_default(),
        );
        details.add_time("Published", message.id().checked_timestamp());
        details.original = Some((message.partition(), message.id()));
    }
    details.add_message(&entry.message);
    Ok(Some(details))
}

fn dead_letter(letter: &DeadLetter) -> Details {
    let mut details = Details {
        error: Some(letter.error.clone()),
        original: Some((letter.partition, letter.first_id)),
        ..Details::default()
    };
    details.add("ID", letter.id.to_string());
    details.add_time("Published", letter.first_id.checked_timestamp());
    details.add_time("First failure", Some(letter.first_failure));
    details.add_time("Last failure", Some(letter.last_failure));
    details.add(
        "Reason",
        letter.reason.map_or("?", DeadLetterReason::as_str),
    );
    details.add("Retries", letter.attempts.to_string());
    details.add("Deliveries", letter.deliveries.to_string());
    let replayed = letter.replayed.map(|id| format_time(id.timestamp()));
    let obstacle = replay_obstacle(letter).map(|obstacle| format!("no: {obstacle}"));
    details.add("Replayed", replayed.or(obstacle).unwrap_or("no".into()));

    details.add("Partition", letter.partition.to_string());
    details.add("Type", letter.message_type().unwrap_or_default());
    details.add(KEY, letter.key().unwrap_or_default());
    details.add(
        "Correlation ID",
        letter.correlation_id().unwrap_or_default(),
    );
    details.add("Trace context", letter.traceparent().unwrap_or_default());
    details.add_content(letter.headers(), letter.body(), letter.payload());
    if entry::raw_fields(letter).is_some() || letter.headers().check().is_err() {
        details.add_fields(letter.fields.iter().map(|(n, v)| (&n[..], &v[..])));
    }
    details
}

impl Details {
    fn add(&mut self, name: &'static str, value: impl AsRef<[u8]>) {
        self.facts.push((name, value.as_ref().into()));
    }

    fn add_time(&mut self, name: &'static str, time: Option<SystemTime>) {
        self.add(name, time.map_or_default(format_time));
    }

    fn add_message(&mut self, entry: &StoredEntry) {
        self.add("Partition", entry.partition().to_string());
        self.add("Type", entry.message_type());
        self.add(KEY, entry.key());
        self.add("Correlation ID", entry.correlation_id());
        self.add(
            "Trace context",
            entry.traceparent().map_or(&[][..], |t| t.as_bytes()),
        );
        let body = entry.has_body().then(|| entry.body());
        self.add_content(entry.headers(), body, entry.payload());

        let malformed = entry
            .malformed()
            .map(|e| format!("The message is malformed: {e}"));
        if entry.is_from_existing_stream() || malformed.is_some() {
            self.add_fields(entry.fields());
        }
        self.error = malformed.or(self.error.take());
    }

    fn add_content(
        &mut self,
        headers: Headers<'_>,
        body: Option<&[u8]>,
        payload: Option<PayloadState>,
    ) {
        let size = body.map(|body| counted(body.len() as u64, "byte", "bytes"));
        let size: Vec<_> = size
            .into_iter()
            .chain(payload.map(|p| p.to_string()))
            .collect();
        self.add("Body size", size.join(", "));

        let valid = headers.iter().map_while(Result::ok);
        self.headers = valid.map(|(n, v)| (n.into(), v.into())).collect();
        self.parts
            .extend(body.map(|body| (b"Body".into(), body.into())));
    }

    fn add_fields<'a>(&mut self, fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) {
        let parts = fields.map(|(name, value)| ([b"Field ", name].concat(), value.into()));
        self.parts.extend(parts);
    }
}
