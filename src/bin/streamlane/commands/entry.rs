//! `streamlane entry`, and the entry formatting shared with other commands.

use serde_json::{Value, json};
use streamlane::{
    StreamId,
    admin::{PayloadState, StoredEntry},
};

use crate::{
    exit::{Exit, Result},
    global_args::GlobalArgs,
    out::{Output, escape},
    stderr::print_err,
    text::{Bytes, insert},
    time_args::format_time,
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
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let found = global
            .admin()?
            .entry(&self.topic, self.partition, self.id)?;
        let Some(entry) = found else {
            print_err(format_args!(
                "entry not found (topic={} partition={} id={})",
                self.topic, self.partition, self.id
            ));
            return Ok(Exit::CheckFailed);
        };
        let mut out = Output::new(global);
        if self.raw {
            body(&entry, &mut out)?;
        } else {
            let mut object = to_json(&entry);
            let fields = entry.fields.iter().map(|(n, v)| pair(n, v));
            object["fields"] = fields.collect();
            out.object(&object)?;
            out.line(&entry)?;
        }
        out.flush()?;
        Ok(Exit::success_if(!matches!(
            entry.payload(),
            Some(PayloadState::Missing(_))
        )))
    }
}

/// Writes the raw body, or reports on stderr why it is unavailable.
pub(crate) fn body(entry: &StoredEntry, out: &mut Output) -> Result<()> {
    match (entry.body(), entry.payload()) {
        (None, Some(payload)) => print_err(format_args!(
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
        PayloadState::Fetched => "fetched",
        PayloadState::Missing(_) => "missing",
        _ => "not_fetched",
    })
}

pub(crate) fn to_json(entry: &StoredEntry) -> Value {
    let mut object = json!({
        "topic": entry.topic,
        "partition": entry.partition,
        "id": entry.id.to_string(),
        "at": format_time(entry.id.timestamp()),
        "external": entry.has_external_payload(),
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

pub(crate) fn headers_json(headers: streamlane::message::Headers<'_>) -> Value {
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
    let text = |bytes: Option<&[u8]>| bytes.map_or("-".into(), escape);
    let body = match (entry.body(), entry.payload()) {
        (Some(body), _) => escape(body),
        (None, Some(payload)) => format!("({payload})"),
        (None, None) => "(none)".into(),
    };
    format!(
        "{} p{} {} {} {} {body}",
        format_time(entry.id.timestamp()),
        entry.partition,
        entry.id,
        text(entry.message_type()),
        text(entry.key()),
    )
}
