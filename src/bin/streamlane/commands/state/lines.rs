//! The JSON lines that `state export` writes and `state import` reads.
//!
//! The text of a value is copied in both directions, because parsing it would round large numbers.

use std::{collections::BTreeMap, io::BufRead, time::SystemTime};

use jiff::Timestamp;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use streamlane::{__private::escape_json, admin::state::StateEntry};

use crate::{
    exit::{CliError, Result},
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

    let line = match str::from_utf8(&entry.value) {
        Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => {
            // In JSON, these characters occur only between tokens.
            let value = text.replace(['\n', '\r', '\t'], "");
            let fields = object.to_string();
            format!("{},\"value\":{value}}}", fields.trim_end_matches('}'))
        }
        _ => {
            json::insert(&mut object, "malformed", Some(&entry.value));
            object.to_string()
        }
    };
    escape_json(&line) + "\n"
}

/// Reads all lines, and skips blank ones.
pub(super) fn read(input: impl BufRead) -> Result<Vec<StateEntry>> {
    let mut entries = Vec::new();
    for (n, line) in (1_u64..).zip(input.split(b'\n')) {
        let line = line?;
        if !line.trim_ascii().is_empty() {
            let error = |reason| CliError::usage(format!("nothing was changed: line {n} {reason}"));
            entries.push(parse(&line).map_err(error)?);
        }
    }
    Ok(entries)
}

/// The error completes the sentence "line N".
fn parse(line: &[u8]) -> std::result::Result<StateEntry, String> {
    let line = str::from_utf8(line).map_err(|_| "is not UTF-8")?;
    serde_json::from_str::<IgnoredAny>(line)
        .map_err(|e| format!("is not valid JSON at column {}", e.column()))?;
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
