//! Formats stream entries as text and JSON.

use serde_json::{Value, json};
use streamlane::{
    admin::entries::{PayloadState, StoredEntry},
    message::Text,
};

use crate::output::{
    format::{escape, format_time},
    json,
    stderr::print_err,
};

/// Returns the body, or an empty slice after reporting on stderr why it is unavailable.
pub(crate) fn raw_body(entry: &StoredEntry) -> &[u8] {
    if let Some(payload) = entry.payload().filter(|_| !entry.has_body()) {
        print_err(format_args!(
            "body unavailable: {payload} (topic={} partition={} id={})",
            entry.topic(),
            entry.partition(),
            entry.id()
        ));
    }
    entry.body()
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
        "topic": entry.topic(),
        "partition": entry.partition(),
        "id": entry.id().to_string(),
        "at": entry.id().checked_timestamp().map(format_time),
        "external": entry.has_external_payload(),
        "payload": payload(entry.payload()),
    });
    for (name, value) in [
        ("type", non_empty(entry.message_type())),
        ("key", non_empty(entry.key())),
        ("correlation_id", non_empty(entry.correlation_id())),
        ("traceparent", entry.traceparent().and_then(non_empty)),
        ("body", entry.has_body().then(|| entry.body())),
    ] {
        json::insert(&mut object, name, value);
    }
    object["headers"] = headers_json(entry.headers());
    if entry.is_from_existing_stream() {
        object["fields"] = entry.fields().map(|(n, v)| pair(n, v)).collect();
    }
    object
}

fn non_empty(text: Text<'_>) -> Option<&[u8]> {
    (!text.is_empty()).then(|| text.as_bytes())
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
    let text = |text| non_empty(text).map_or("-".into(), escape);
    let body = match (entry.has_body().then(|| entry.body()), entry.payload()) {
        (Some(body), _) => escape(body),
        (None, Some(payload)) => format!("({payload})"),
        (None, None) if entry.is_from_existing_stream() => {
            let fields = entry
                .fields()
                .map(|(n, v)| format!("{}={}", escape(n), escape(v)));
            fields.collect::<Vec<_>>().join(" ")
        }
        (None, None) => "(none)".into(),
    };
    format!(
        "{} p{} {} {} {} {body}",
        entry
            .id()
            .checked_timestamp()
            .map_or("-".into(), format_time),
        entry.partition(),
        entry.id(),
        text(entry.message_type()),
        text(entry.key()),
    )
}
