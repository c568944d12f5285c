//! The JSON representation of values that several commands print.

use std::time::Duration;

use serde_json::Value;

use crate::input::ONE_OBJECT_PER_LINE;

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Inserts UTF-8 bytes as a string under `name`, other bytes as hex under `<name>_hex`, and `None`
/// as null.
pub(crate) fn insert(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(str::from_utf8).transpose() {
        Ok(text) => object[name] = text.into(),
        Err(_) => object[format!("{name}_hex")] = bytes.map(hex::encode).into(),
    }
}

/// Returns the bytes that [`insert`] has stored under `name`.
pub(crate) fn get(object: &Value, name: &str) -> Result<Option<Vec<u8>>, String> {
    let invalid = || format!("has an invalid {name:?}");
    match (&object[name], &object[format!("{name}_hex")]) {
        (Value::Null, Value::Null) => Ok(None),
        (Value::String(text), Value::Null) => Ok(Some(text.clone().into_bytes())),
        (Value::Null, Value::String(digits)) => {
            hex::decode(digits).map(Some).map_err(|_| invalid())
        }
        _ => Err(invalid()),
    }
}

/// Parses a line that has one object. The error completes the sentence "line N".
pub(crate) fn parse_object(line: &[u8]) -> Result<Value, String> {
    let object: Value = serde_json::from_slice(line)
        .map_err(|e| format!("is not JSON {}", locate_error(line, &e)))?;
    if !object.is_object() {
        return Err(format!("is not an object; {ONE_OBJECT_PER_LINE}"));
    }
    Ok(object)
}

/// Describes where a line is invalid. The position in serde's own text would always be in line 1.
pub(crate) fn locate_error(line: &[u8], e: &serde_json::Error) -> String {
    let column = e.column();
    if e.is_eof() || line.trim_ascii().starts_with(b"[") {
        return format!("at column {column}; {ONE_OBJECT_PER_LINE}");
    }
    format!("at column {column}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_utf8_is_hex_encoded() {
        let mut object = serde_json::json!({});
        insert(&mut object, "key", Some("grün".as_bytes()));
        insert(&mut object, "body", Some(&[0, 0xff]));
        insert(&mut object, "type", None);
        assert_eq!(
            object,
            serde_json::json!({ "key": "grün", "body_hex": "00ff", "type": null })
        );
    }
}
