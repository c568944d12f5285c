//! Describes decoding errors without quoting the body.
//!
//! serde reports a mismatch as a string, which quotes the value that it found. A `Deserialize`
//! implementation can quote anything. Only the parts that come from the target type are kept.

/// The beginnings of serde's messages that continue with a value and `, expected …`.
const MISMATCHES: [&str; 5] = [
    "invalid type",
    "invalid value",
    "invalid length",
    "unknown variant",
    "unknown field",
];

/// serde's names for the kinds of values.
const KINDS: [&str; 10] = [
    "boolean",
    "byte array",
    "character",
    "floating point",
    "integer",
    "map",
    "null",
    "sequence",
    "string",
    "unit",
];

/// The beginnings of serde's messages that name only fields and types.
const WITHOUT_VALUE: [&str; 3] = [
    "missing field `",
    "duplicate field `",
    "data did not match any variant of untagged enum ",
];

/// Returns the parts of a serde error message that do not come from the input.
#[cold]
pub(super) fn redact(message: &str) -> String {
    if WITHOUT_VALUE.iter().any(|start| message.starts_with(start)) {
        return message.into();
    }
    let Some(mismatch) = MISMATCHES.iter().find(|start| message.starts_with(*start)) else {
        return "the Deserialize implementation rejected a value".into();
    };

    let found = message[mismatch.len()..]
        .strip_prefix(": ")
        .unwrap_or_default();
    let mut text = match KINDS.iter().find(|kind| found.starts_with(*kind)) {
        Some(kind) => format!("{mismatch}: {kind}"),
        None => (*mismatch).into(),
    };

    // The value may contain the separator, so search from the end.
    if let Some(at) = message.rfind(", expected ")
        && !message[at..].contains("`, there are no ")
    {
        text += &message[at..];
    }
    text
}
