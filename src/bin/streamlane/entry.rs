//! `streamlane entry`, and the entry formatting shared with other commands.

use serde_json::{Value, json};
use streamlane::{PayloadState, StoredEntry, StreamId};

use crate::{
    end::{End, Result},
    open::Global,
    out::{Out, shown},
    place::date,
    stderr::say,
    text::{Bytes, insert},
};

/// Show one stream entry
///
///   streamlane entry orders 3 1726000000000-0
///   streamlane entry orders 3 1726000000000-0 --raw > body
///
/// An external payload (ClaimCheck) is fetched regardless of its size.
///
/// Exits with status 1 if the entry or its payload is missing.
///
/// JSON output: one object with "topic", "partition", "id", "at", "type", "key",
/// "correlation_id", "traceparent", "headers" (objects with "name" and "value"),
/// "body", "external", "payload" (fetched, not_fetched or missing for an external
/// payload, otherwise null), "fields" (all raw fields, in the same form as
/// headers). Values that are not UTF-8 are hex-encoded, as in "body_hex".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Entry {
    /// Topic name
    topic: String,
    /// Partition number
    partition: u32,
    /// Entry ID
    id: StreamId,

    /// Print only the raw body
    #[arg(long, conflicts_with = "json")]
    raw: bool,
}

impl Entry {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let found = global
            .admin()?
            .entry(&self.topic, self.partition, self.id)?;
        let Some(entry) = found else {
            say(format_args!(
                "entry not found (topic={} partition={} id={})",
                self.topic, self.partition, self.id
            ));
            return Ok(End::Wrong);
        };
        let mut out = Out::of(global);
        if self.raw {
            body(&entry, &mut out)?;
        } else {
            let mut object = object(&entry);
            let fields = entry.fields.iter().map(|(n, v)| pair(n, v));
            object["fields"] = fields.collect();
            out.object(&object)?;
            out.line(&entry)?;
        }
        out.flush()?;
        Ok(End::well(!matches!(
            entry.payload(),
            Some(PayloadState::Gone(_))
        )))
    }
}

/// Writes the raw body, or reports on stderr why it is unavailable.
pub(crate) fn body(entry: &StoredEntry, out: &mut Out) -> Result<()> {
    match (entry.body(), entry.payload()) {
        (None, Some(payload)) => say(format_args!(
            "body unavailable: {payload} (topic={} partition={} id={})",
            entry.topic, entry.partition, entry.id
        )),
        (body, _) => out.raw(body.unwrap_or_default())?,
    }
    Ok(())
}

/// Returns the JSON name of a payload state.
pub(crate) fn payload(state: Option<PayloadState>) -> Option<&'static str> {
    Some(match state? {
        PayloadState::Here => "fetched",
        PayloadState::Gone(_) => "missing",
        _ => "not_fetched",
    })
}

pub(crate) fn object(entry: &StoredEntry) -> Value {
    let mut object = json!({
        "topic": entry.topic,
        "partition": entry.partition,
        "id": entry.id.to_string(),
        "at": date(entry.id.timestamp()),
        "external": entry.is_apart(),
        "payload": payload(entry.payload()),
    });
    for (name, value) in [
        ("type", entry.message_type()),
        ("key", entry.key()),
        ("correlation_id", entry.field(b"c")),
        ("traceparent", entry.field(b"p")),
        ("body", entry.body()),
    ] {
        insert(&mut object, name, value.map(Bytes));
    }
    object["headers"] = headers_json(entry.headers());
    object
}

pub(crate) fn headers_json(headers: streamlane::Headers<'_>) -> Value {
    headers.iter().flatten().map(|(n, v)| pair(n, v)).collect()
}

fn pair(name: &[u8], value: &[u8]) -> Value {
    let mut pair = json!({});
    insert(&mut pair, "name", Some(Bytes(name)));
    insert(&mut pair, "value", Some(Bytes(value)));
    pair
}

/// Formats an entry as one line of text.
pub(crate) fn line(entry: &StoredEntry) -> String {
    let text = |bytes: Option<&[u8]>| bytes.map_or("-".into(), shown);
    let body = match (entry.body(), entry.payload()) {
        (Some(body), _) => shown(body),
        (None, Some(payload)) => format!("({payload})"),
        (None, None) => "(none)".into(),
    };
    format!(
        "{} p{} {} {} {} {body}",
        date(entry.id.timestamp()),
        entry.partition,
        entry.id,
        text(entry.message_type()),
        text(entry.key()),
    )
}
