//! The JSON lines that `state export` writes and `state import` reads.
//!
//! The text of a value is copied in both directions, because parsing it would round large numbers.

use std::{
    collections::{BTreeMap, HashMap},
    time::SystemTime,
};

use jiff::Timestamp;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use streamlane::{__private::escape_json, admin::state::StateEntry};

use crate::{
    exit::Result,
    input::{LineError, LineReader, is_blank},
    output::{format::format_time, json},
};

/// The fields of a line other than `value`.
const FIELDS: [&str; 6] = [
    "key",
    "key_hex",
    "key_hash",
    "expires_at",
    "malformed",
    "malformed_hex",
];

/// Formats an entry, with a line break.
pub(super) fn format(entry: &StateEntry) -> String {
    let mut object = json!({ "key_hash": entry.key_hash() });
    json::insert(&mut object, "key", Some(&entry.key));
    if let Some(time) = entry.expires_at {
        object["expires_at"] = format_time(time).into();
    }

    let line = if let Some(value) = to_single_line(&entry.value) {
        let fields = object.to_string();
        format!("{},\"value\":{value}}}", fields.trim_end_matches('}'))
    } else {
        json::insert(&mut object, "malformed", Some(&entry.value));
        object.to_string()
    };
    escape_json(&line) + "\n"
}

/// Returns `value` without line breaks and tabs, or `None` if it is not JSON.
pub(super) fn to_single_line(value: &[u8]) -> Option<String> {
    let text = str::from_utf8(value).ok()?;
    serde_json::from_str::<IgnoredAny>(text).ok()?;

    // In JSON, these characters occur only between tokens.
    Some(text.replace(['\n', '\r', '\t'], ""))
}

/// Reads all lines, and skips blank ones.
pub(super) fn read(mut input: LineReader) -> Result<Vec<StateEntry>> {
    let refuse = |e: LineError| e.with_effect("nothing was changed");
    let mut entries = Vec::new();
    let mut line_of_key = HashMap::new();
    while let Some(line) = input.read_line().map_err(refuse)? {
        if is_blank(&line) {
            continue;
        }

        let n = input.number();
        let invalid = |reason| refuse(LineError::Invalid(n, reason));
        let entry = parse(&line).map_err(invalid)?;

        // The import checks the keys too, but it numbers the entries instead of the lines.
        if let Some(first) = line_of_key.insert(entry.key.clone(), n) {
            return Err(invalid(format!("has the same key as line {first}")));
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// The error completes the sentence "line N".
fn parse(line: &[u8]) -> std::result::Result<StateEntry, String> {
    let line = str::from_utf8(line).map_err(|_| "is not UTF-8")?;
    serde_json::from_str::<IgnoredAny>(line).map_err(|e| {
        format!(
            "is not valid JSON {}",
            json::locate_error(line.as_bytes(), &e)
        )
    })?;
    let mut fields = raw_fields(line).ok_or("is not an object with unique fields")?;

    let text = fields.remove("value");
    let mut object = json!({});
    for (name, text) in fields {
        if !FIELDS.contains(&&*name) {
            return Err(format!("has the unknown field {name:?}"));
        }
        let field: Option<String> = serde_json::from_str(text)
            .map_err(|_| format!("has a {name:?} that is not a string"))?;
        object[name] = field.into();
    }

    let key = json::get(&object, "key")?.ok_or("has no \"key\"")?;
    if key.is_empty() {
        return Err("has an empty key".into());
    }

    let value = match (text, json::get(&object, "malformed")?) {
        (Some(text), None) => text.into(),
        (None, Some(bytes)) => bytes,
        _ => return Err("needs either \"value\" or \"malformed\"".into()),
    };

    let mut entry = StateEntry::new(key, value);
    if let Value::String(time) = &object["expires_at"] {
        let time = time.parse::<Timestamp>().and_then(SystemTime::try_from);
        let invalid = "has an \"expires_at\" that is not an RFC 3339 timestamp";
        entry.expires_at = Some(time.map_err(|_| invalid)?);
    }
    Ok(entry)
}

/// Returns the text of each field of valid JSON, or `None` if it is not an object or repeats a field.
fn raw_fields(json: &str) -> Option<BTreeMap<String, &str>> {
    let mut fields = BTreeMap::new();
    let mut rest = json.trim().strip_prefix('{')?.trim_start();
    while rest != "}" {
        let (name, _, after) = split_value::<String>(rest.trim_start_matches(','))?;
        let (_, text, after) = split_value::<IgnoredAny>(after.strip_prefix(':')?)?;
        if fields.insert(name, text).is_some() {
            return None;
        }
        rest = after;
    }
    Some(fields)
}

/// Returns the first JSON value of `json`, its text, and the text after it.
fn split_value<T: DeserializeOwned>(json: &str) -> Option<(T, &str, &str)> {
    let mut values = serde_json::Deserializer::from_str(json).into_iter();
    let value = values.next()?.ok()?;
    let (text, rest) = json.split_at(values.byte_offset());
    Some((value, text.trim_start(), rest.trim_start()))
}
