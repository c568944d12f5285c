//! Parses the durations and sizes of the settings and the command-line tool.

use std::time::Duration;

use bytesize::ByteSize;
use jiff::{Span, SpanRelativeTo};

/// Parses a duration such as `250ms` or `1h30m`. A day is 24 hours, and only 0 needs no unit.
///
/// Returns `None` for invalid text, a negative duration, or a duration with a comma.
pub fn parse_duration(text: &str) -> Option<Duration> {
    // A `Span` reads a comma as a decimal point, so `1,200s` would be 1.2 seconds.
    if text.contains(',') {
        return None;
    }

    let text = if text == "0" { "0s" } else { text };
    let span: Span = text.parse().ok()?;
    let signed = span.to_duration(SpanRelativeTo::days_are_24_hours());
    signed.ok()?.try_into().ok()
}

/// Parses a number of bytes, such as `4096` or `256MiB`.
///
/// Returns `None` for invalid text, a size with a comma, or a decimal point in a number of single bytes.
pub fn parse_size(text: &str) -> Option<u64> {
    // A `ByteSize` rounds down, so `4.096` and `4.096B` would be 4 bytes.
    if has_fraction_of_byte(text) {
        return None;
    }
    Some(text.parse::<ByteSize>().ok()?.as_u64())
}

/// Returns whether a size has a decimal point, but no unit larger than a byte.
pub(super) fn has_fraction_of_byte(size: &str) -> bool {
    let unit = size.trim_matches(|c: char| !c.is_ascii_alphabetic());
    size.contains('.') && matches!(unit, "" | "B" | "b")
}
