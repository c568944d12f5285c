//! Formats a body as indented JSON, as text, or in hex.

use std::fmt::Write;

use serde::de::IgnoredAny;
use streamlane::__private::escape_json;

use crate::output::format::escape;

const HEX_LINE_BYTES: usize = 16;
/// JSON is shown as it is stored if its indented form has more than this many times the limit for the stored bytes.
const MAX_INDENTED_FACTOR: usize = 2;

/// Returns `true` unless the bytes are UTF-8 without control characters, except those that logs contain.
pub(super) fn is_binary(bytes: &[u8]) -> bool {
    let is_control = |b: &u8| b.is_ascii_control() && !b"\t\n\r\x1b".contains(b);
    bytes.iter().any(is_control) || str::from_utf8(bytes).is_err()
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Json,
    Text,
    Hex,
}

impl Format {
    pub(super) fn of(bytes: &[u8]) -> Self {
        match str::from_utf8(bytes) {
            Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => Self::Json,
            Ok(_) if !is_binary(bytes) => Self::Text,
            _ => Self::Hex,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Json => "JSON",
            Self::Text => "text",
            Self::Hex => "binary",
        }
    }

    pub(super) fn file_extension(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Text => "txt",
            Self::Hex => "bin",
        }
    }

    /// Formats bytes of this format, and stops after `left` bytes of JSON or text, or of output in hex. Subtracts what it
    /// has used from `left`. Also returns the number of input bytes that the output covers.
    pub(super) fn apply(self, bytes: &[u8], left: &mut usize) -> (String, usize) {
        let (text, shown) = match (self, str::from_utf8(bytes)) {
            (Self::Json, Ok(json)) => {
                let json = &json[..json.floor_char_boundary(*left)];
                let indented = indent(json, MAX_INDENTED_FACTOR * *left);
                (escape_json(indented.as_deref().unwrap_or(json)), json.len())
            }
            (Self::Text, Ok(text)) => keep_lines(text, *left),
            _ => hex_dump(bytes, *left),
        };

        let used = match self {
            Self::Json => shown.max(text.len() / MAX_INDENTED_FACTOR),
            Self::Text | Self::Hex => text.len(),
        };
        *left = left.saturating_sub(used);
        (text, shown)
    }
}

/// Changes only the whitespace of valid JSON. Parsing it would round numbers, sort keys and drop repeated keys.
/// Returns `None` if the result would exceed `max_len` bytes.
fn indent(json: &str, max_len: usize) -> Option<String> {
    let mut out = String::new();
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut previous = ' ';
    for c in json.chars() {
        if out.len() >= max_len {
            return None;
        }
        if is_in_string {
            is_in_string = is_escaped || c != '"';
            is_escaped = !is_escaped && c == '\\';
            out.push(c);
            continue;
        }
        if c.is_ascii_whitespace() {
            continue;
        }

        // An empty object or array stays on one line.
        let (is_first, is_end) = ("{[".contains(previous), "}]".contains(c));
        depth = depth + usize::from(is_first) - usize::from(is_end);
        if is_first != is_end || previous == ',' {
            out.push('\n');
            out.push_str(&"  ".repeat(depth));
        } else if previous == ':' {
            out.push(' ');
        }
        out.push(c);
        is_in_string = c == '"';
        previous = c;
    }
    Some(out)
}

/// Escapes the control characters except tabs and line breaks.
fn keep_lines(text: &str, max_len: usize) -> (String, usize) {
    let shown = &text[..text.floor_char_boundary(max_len)];

    let mut out = String::new();
    for piece in shown.replace("\r\n", "\n").split_inclusive(['\n', '\t']) {
        let content = piece.trim_end_matches(['\n', '\t']);
        out.extend([&escape(content), &piece[content.len()..]]);
    }
    (out, shown.len())
}

/// Has the offset, the bytes and their ASCII characters in each line.
fn hex_dump(bytes: &[u8], max_len: usize) -> (String, usize) {
    let mut out = String::new();
    for (n, line) in bytes.chunks(HEX_LINE_BYTES).enumerate() {
        let offset = n * HEX_LINE_BYTES;
        if out.len() >= max_len {
            return (out, offset);
        }

        let hex: Vec<_> = line.chunks(1).map(hex::encode).collect();
        let printable = |b: &u8| {
            if matches!(b, b' '..=b'~') {
                char::from(*b)
            } else {
                '.'
            }
        };
        let ascii: String = line.iter().map(printable).collect();
        let width = 3 * HEX_LINE_BYTES;
        let _ = writeln!(out, "{offset:08x}  {:width$} {ascii}", hex.join(" "));
    }
    (out, bytes.len())
}
