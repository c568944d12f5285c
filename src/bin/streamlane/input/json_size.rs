//! Detects early that a long JSON line cannot hold a valid message.
//!
//! The length of the line is a poor limit, because JSON needs up to six bytes for one, as in `\u0001`.

/// Room for the parts of a line that are not in its message, such as the topic and the field names.
pub(super) const MAX_OVERHEAD: u64 = 64 << 10;
/// The length of `\u0001`.
const MAX_GROWTH: u64 = 6;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Refusal {
    TooLarge,
    NotOneObject,
}

/// Measures the decoded size of one line while it arrives. It does not validate the syntax.
#[derive(Default)]
pub(super) struct JsonSize {
    scanned: usize,
    depth: u64,
    has_started: bool,
    /// The index after the opening quote, while in a string.
    string_start: Option<usize>,
    escape: Escape,
    previous_string: Name,
    /// Whether this is the value of `"fields"`, which an export of existing streams has in addition to the message.
    is_in_fields: bool,
    /// The decoded size without `"fields"`, in half bytes. A hex digit is one.
    half_bytes: u64,
    fields_bytes: u64,
}

#[derive(Clone, Copy, Default)]
enum Escape {
    #[default]
    None,
    AfterBackslash,
    /// The number of hex digits that follow.
    Unicode(u8),
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Name {
    #[default]
    Other,
    Hex,
    Fields,
}

impl JsonSize {
    /// Checks the start of a line. Each call must pass the bytes of the previous call again, and scans only the new ones.
    pub(super) fn check(&mut self, line: &[u8], max_message_bytes: u32) -> Result<(), Refusal> {
        for (i, byte) in line.iter().enumerate().skip(self.scanned) {
            let half_bytes = match self.string_start {
                Some(start) => self.scan_string(&line[start..i], *byte),
                None => self.scan_structure(i, *byte).map(|()| 2)?,
            };
            if self.is_in_fields {
                self.fields_bytes += 1;
            } else {
                self.half_bytes += half_bytes;
            }
        }
        self.scanned = line.len();

        let limit = u64::from(max_message_bytes);
        if self.half_bytes / 2 > limit + MAX_OVERHEAD
            || self.fields_bytes > limit * MAX_GROWTH + MAX_OVERHEAD
        {
            return Err(Refusal::TooLarge);
        }
        Ok(())
    }

    /// Returns the half bytes that `byte` adds to the string that starts with `text`. An escape counts as one byte.
    fn scan_string(&mut self, text: &[u8], byte: u8) -> u64 {
        let (escape, half_bytes) = match (self.escape, byte) {
            (Escape::AfterBackslash, b'u') => (Escape::Unicode(4), 0),
            (Escape::Unicode(left @ 2..), _) => (Escape::Unicode(left - 1), 0),
            (Escape::AfterBackslash | Escape::Unicode(_), _) => (Escape::None, 0),
            (Escape::None, b'\\') => (Escape::AfterBackslash, 2),
            (Escape::None, b'"') => {
                self.string_start = None;
                self.previous_string = match text {
                    b"fields" => Name::Fields,
                    _ if text.ends_with(b"_hex") => Name::Hex,
                    _ => Name::Other,
                };
                (Escape::None, 2)
            }
            (Escape::None, _) if self.previous_string == Name::Hex => (Escape::None, 1),
            (Escape::None, _) => (Escape::None, 2),
        };
        self.escape = escape;
        half_bytes
    }

    fn scan_structure(&mut self, index: usize, byte: u8) -> Result<(), Refusal> {
        match (self.depth, byte) {
            _ if byte.is_ascii_whitespace() => {}
            (0, b'{') if !self.has_started => (self.depth, self.has_started) = (1, true),
            (0, _) => return Err(Refusal::NotOneObject),
            (_, b'{' | b'[') => self.depth += 1,
            (_, b'}' | b']') => self.depth -= 1,
            (_, b'"') => self.string_start = Some(index + 1),
            (1, b':') => self.is_in_fields = self.previous_string == Name::Fields,
            (1, b',') => self.is_in_fields = false,
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_applies_to_the_decoded_size_wherever_the_line_is_split() {
        const LIMIT: u32 = 100_000;
        let (fits, too_many) = (LIMIT as usize, (u64::from(LIMIT) + MAX_OVERHEAD) as usize);
        for (start, unit) in [
            (r#"{"body":""#, "a"),
            (r#"{"body":""#, r"\u0001"),
            (r#"{"body":""#, r#"\""#),
            (r#"{"key":"\\","body":""#, "}"),
            (r#"{"body_hex":""#, "ff"),
            (r#"{"key_hex":"ff","fields":[{"name":"a"}],"type":""#, "a"),
            (r#"{"value":{"fields":""#, "a"),
            (r#" {"value":"#, "["),
            ("{}", " "),
        ] {
            for (count, expected) in [(fits, Ok(())), (too_many, Err(Refusal::TooLarge))] {
                let line = start.to_owned() + &unit.repeat(count);
                let mut size = JsonSize::default();
                for len in (0..line.len()).step_by(1001) {
                    let _ = size.check(&line.as_bytes()[..len], LIMIT);
                }
                let result = size.check(line.as_bytes(), LIMIT);
                assert_eq!(result, expected, "{start}{unit}");
            }
        }
    }
}
