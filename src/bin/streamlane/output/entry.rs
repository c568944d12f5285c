//! Formats stream entries as text and JSON.

use serde_json::{Value, json};
use streamlane::admin::entries::{PayloadState, StoredEntry};

use crate::output::{
    format::{escape, format_time},
    json,
    stderr::print_err,
};

/// Returns the body, or an empty slice after reporting on stderr why it is unavailable.
pub(crate) fn raw_body(entry: &StoredEntry) -> &[u8] {
    if let (None, Some(payload)) = (entry.body(), entry.payload()) {
        print_err(format_args!(
            "body unavailable: {payload} (topic={} partition={} id={})",
            entry.topic, entry.partition, entry.id
        ));
    }
    entry.body().unwrap_or_default()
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
        "at": entry.id.checked_timestamp().map(format_time),
        "external": entry.has_external_payload(),
        "payload": payload(entry.payload()),
    });
    json::insert(&mut object, "type", entry.message_type());
    json::insert(&mut object, "key", entry.key());
    let standard = |name| {
        entry
            .field(name)
            .filter(|_| !entry.is_from_existing_stream())
    };
    json::insert(&mut object, "correlation_id", standard(b"c"));
    json::insert(&mut object, "traceparent", standard(b"p"));
    json::insert(&mut object, "body", entry.body());
    object["headers"] = headers_json(entry.headers());
    if entry.is_from_existing_stream() {
        object["fields"] = entry.fields.iter().map(|(n, v)| pair(n, v)).collect();
    }
    object
}

pub(crate) fn headers_json(headers: streamlane::message::Headers<'_>) -> Value {
    headers.iter().flatten().map(|(n, v)| pair(n, v)).collect()
}

pub(crate) fn pair(name: &[u8], value: &[u8]) -> Value {
    let mut pair = json!({});
    json::insert(&mut pair, "name", Some(name));
    json::insert(&mut pair, "value", Some(value));
    pair
}

/// Formats an entry as one line of text.
pub(crate) fn line(entry: &StoredEntry) -> String {
    let text = |bytes: Option<&[u8]>| bytes.map_or("-".into(), escape);
    let body = match (entry.body(), entry.payload()) {
        (Some(body), _) => escape(body),
        (None, Some(payload)) => format!("({payload})"),
        (None, None) if entry.is_from_existing_stream() => {
            let fields = entry
                .fields
                .iter()
                .map(|(n, v)| format!("{}={}", escape(n), escape(v)));
            fields.collect::<Vec<_>>().join(" ")
        }
        (None, None) => "(none)".into(),
    };
    format!(
        "{} p{} {} {} {} {body}",
        entry.id.checked_timestamp().map_or("-".into(), format_time),
        entry.partition,
        entry.id,
        text(entry.message_type()),
        text(entry.key()),
    )
}
