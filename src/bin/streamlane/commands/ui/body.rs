//! Formats a body as indented JSON, as text, or in hex.

use std::fmt::Write;

use serde::de::IgnoredAny;
use streamlane::__private::escape_json;

use crate::output::format::escape;

const HEX_LINE_BYTES: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Format {
    Json,
    Text,
    Hex,
}

impl Format {
    pub(super) fn of(bytes: &[u8]) -> Self {
        let is_binary = |c: char| c.is_ascii_control() && !"\t\n\r\x1b".contains(c);
        match str::from_utf8(bytes) {
            Ok(text) if serde_json::from_str::<IgnoredAny>(text).is_ok() => Self::Json,
            Ok(text) if !text.contains(is_binary) => Self::Text,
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

    /// Formats bytes of this format, and stops at about `max_len` bytes of output. Also returns the number of input
    /// bytes that the output covers.
    pub(super) fn apply(self, bytes: &[u8], max_len: usize) -> (String, usize) {
        match (self, str::from_utf8(bytes)) {
            (Self::Json, Ok(json)) => indent(json, max_len),
            (Self::Text, Ok(text)) => keep_lines(text, max_len),
            _ => hex_dump(bytes, max_len),
        }
    }
}

/// Changes only the whitespace of valid JSON. Parsing it would round numbers, sort keys and drop repeated keys.
fn indent(json: &str, max_len: usize) -> (String, usize) {
    let mut out = String::new();
    let mut depth = 0;
    let mut is_in_string = false;
    let mut is_escaped = false;
    let mut previous = ' ';
    for (at, c) in json.char_indices() {
        if out.len() >= max_len {
            return (escape_json(&out), at);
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
    (escape_json(&out), json.len())
}

/// Escapes the control characters except tabs and line breaks.
fn keep_lines(text: &str, max_len: usize) -> (String, usize) {
    let len = (0..=max_len.min(text.len())).rfind(|n| text.is_char_boundary(*n));
    let shown = &text[..len.unwrap_or(0)];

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
