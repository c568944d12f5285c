//! Parses the values that both forms of an address have, and builds their errors.

use crate::error::{Error, Result};

const ENCODING_HINT: &str = "percent-encode these characters in a URL's user name or password: % as %25, @ as %40, : as \
 %3A, / as %2F, ? as %3F, # as %23";

/// Splits a URL into its scheme and the rest. Returns `None` for a list of options, even if a value contains `://`.
pub(super) fn split_scheme(text: &str) -> Option<(&str, &str)> {
    text.split_once("://")
        .filter(|(scheme, _)| !scheme.contains([',', '=']))
}

pub(super) fn invalid(part: &str, reason: &str) -> Error {
    Error::config(format!("invalid server address: the {part} {reason}"))
}

/// Like [`invalid`], with a hint about percent-encoding.
pub(super) fn badly_encoded(part: &str, reason: &str) -> Error {
    invalid(part, &format!("{reason}; {ENCODING_HINT}"))
}

pub(super) fn split_optional(text: &str, at: char) -> (&str, Option<&str>) {
    match text.split_once(at) {
        Some((before, after)) => (before, Some(after)),
        None => (text, None),
    }
}

pub(super) fn parse_database(part: &str, text: &str) -> Result<u32> {
    text.parse()
        .map_err(|_| invalid(part, "must be a database number (0 or greater)"))
}

pub(super) fn parse_bool(part: &str, text: &str) -> Result<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "1" | "yes" => Ok(true),
        "false" | "0" | "no" => Ok(false),
        _ => Err(invalid(part, "must be true or false")),
    }
}
