//! The W3C trace context stored with a message.

use std::{fmt, str};

use super::write_hex;

/// A version 00 W3C `traceparent`, such as
/// `00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01`.
///
/// Stored inline in 55 bytes, without allocating.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct Traceparent([u8; 55]);

impl Traceparent {
    /// Creates a value from a trace ID, a span ID and trace flags (1 means sampled).
    pub fn new(trace_id: [u8; 16], span_id: [u8; 8], flags: u8) -> Self {
        let mut text = *b"00-................................-................-..";
        write_hex(&trace_id, &mut text[3..35]);
        write_hex(&span_id, &mut text[36..52]);
        write_hex(&[flags], &mut text[53..]);
        Self(text)
    }

    /// Parses the text form. Returns `None` if it is invalid, is not version 00, or has an all-zero
    /// trace or span ID.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes: [u8; 55] = text.as_bytes().try_into().ok()?;
        let lower_hex = |b: &u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
        let is_valid_id =
            |part: &[u8]| part.iter().all(lower_hex) && part.iter().any(|b| *b != b'0');
        let is_valid = bytes.starts_with(b"00-")
            && is_valid_id(&bytes[3..35])
            && bytes[35] == b'-'
            && is_valid_id(&bytes[36..52])
            && bytes[52] == b'-'
            && bytes[53..].iter().all(lower_hex);
        is_valid.then_some(Self(bytes))
    }

    /// Returns the text form.
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).unwrap_or_default()
    }

    /// Returns the span ID as hex digits.
    pub(crate) fn span_id(&self) -> &[u8] {
        &self.0[36..52]
    }

    pub(crate) fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Display for Traceparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Traceparent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Traceparent({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn formats_and_parses_w3c_example() {
        let trace = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736_u128.to_be_bytes();
        let span = 0x00f0_67aa_0ba9_02b7_u64.to_be_bytes();
        let built = Traceparent::new(trace, span, 1);
        assert_eq!(built.as_str(), TEXT);
        assert_eq!(Traceparent::parse(TEXT), Some(built));
    }

    #[test]
    fn invalid_values_are_rejected() {
        for bad in [
            "",
            "00-deadbeef",
            "01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736_00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01x",
        ] {
            assert_eq!(Traceparent::parse(bad), None, "{bad}");
        }
    }
}
