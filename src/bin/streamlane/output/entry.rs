//! Formats stream entries as text and JSON, and parses that JSON.

use serde_json::{Value, json};
use streamlane::{
    __private::REQUEST_HEADER,
    Record,
    admin::{
        dead_letters::DeadLetter,
        entries::{PayloadState, StoredEntry},
        scheduled::ScheduledEntry,
    },
    message::Text,
    request::Reply,
};

use crate::args::BuilderExt;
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

pub(crate) fn reply_to_json(reply: &Reply) -> Value {
    let mut object = json!({ "headers": headers_json(reply.headers()) });
    for (name, value) in [
        ("type", non_empty(reply.message_type())),
        ("correlation_id", non_empty(reply.correlation_id())),
        ("traceparent", reply.traceparent().and_then(non_empty)),
        ("body", Some(reply.body())),
    ] {
        json::insert(&mut object, name, value);
    }
    object
}

/// What [`from_json`] does with the header that makes a message a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OnRequest {
    Refuse,
    RemoveDeadline,
    KeepDeadline,
}

/// Converts an object in the format of [`to_json`]. The error completes the sentence "line N".
pub(crate) fn from_json(object: &Value, on_request: OnRequest) -> Result<Record<'static>, String> {
    let get = |name| json::get(object, name);
    let require = |object, name| json::get(object, name)?.ok_or_else(|| format!("has no {name:?}"));
    // An export has null for an empty type.
    let message_type = match get("type")? {
        None if object.get("type").is_some() => Vec::new(),
        _ => require(object, "type")?,
    };
    let mut record = Record::new(message_type, require(object, "body")?)
        .option(get("key")?, Record::key)
        .option(get("correlation_id")?, Record::correlation_id)
        .option(get("traceparent")?, Record::traceparent);
    let headers = match &object["headers"] {
        Value::Array(headers) => &headers[..],
        Value::Null => &[],
        _ => return Err(r#"has an invalid "headers"; use [{"name":...,"value":...}]"#.into()),
    };
    for header in headers {
        let (name, value) = (require(header, "name")?, require(header, "value")?);
        if name != REQUEST_HEADER.as_bytes() || on_request == OnRequest::KeepDeadline {
            record = record.header(name, value);
        } else if on_request == OnRequest::Refuse {
            return Err(
                "is a request, which reply handlers skip after its deadline; pass --without-deadline if they should \
                 execute the copies, or --keep-deadline if not"
                    .into(),
            );
        }
    }
    Ok(record)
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
    let body = body_text(entry);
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

/// Returns the escaped body, or describes why there is none.
pub(crate) fn body_text(entry: &StoredEntry) -> String {
    match (entry.has_body().then(|| entry.body()), entry.payload()) {
        (Some(body), _) => escape(body),
        (None, Some(payload)) => format!("({payload})"),
        (None, None) if entry.is_from_existing_stream() => fields_text(entry.fields()),
        (None, None) => "(none)".into(),
    }
}

/// Describes the next delivery of a retry or a replay. Returns `None` for a delayed message.
///
/// A replay has no number, because an ordered consumer retries it in place, without changing the entry.
pub(crate) fn next_attempt(entry: &ScheduledEntry) -> Option<String> {
    match entry.deliveries {
        0 => is_replay(entry).then(|| "replay".into()),
        n => Some((u64::from(n) + 1).to_string()),
    }
}

/// Returns whether the entry is a replayed dead letter, so that its error is from before the replay.
pub(crate) fn is_replay(entry: &ScheduledEntry) -> bool {
    entry.deliveries == 0 && !entry.is_scheduled
}

/// Formats raw fields as one escaped line.
pub(crate) fn fields_text<'a>(fields: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> String {
    let fields = fields.map(|(n, v)| format!("{}={}", escape(n), escape(v)));
    fields.collect::<Vec<_>>().join(" ")
}

/// Returns the raw fields of a dead letter, unless it is a message in the standard format.
pub(crate) fn raw_fields(letter: &DeadLetter) -> Option<impl Iterator<Item = (&[u8], &[u8])>> {
    // The entry is malformed, or its topic of existing streams was deleted.
    let lacks_body = letter.body().is_none() && letter.payload().is_none();

    let fields = letter.fields.iter().map(|(n, v)| (&n[..], &v[..]));
    (letter.is_from_existing_stream() || lacks_body).then_some(fields)
}
