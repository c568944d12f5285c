//! Formats message keys, and parses that text for a search.

use super::body::is_binary;
use crate::output::format::escape;

const HEX_PREFIX: &str = "hex ";

/// Returns a text that [`parse`] turns back into the key.
pub(super) fn format(key: &[u8]) -> String {
    let text = escape(key);
    let is_exact = text.as_bytes() == key || unescape(&text).as_bytes() == key;
    if is_exact && !is_binary(key) {
        return text;
    }
    format!("{HEX_PREFIX}{}", hex::encode(key))
}

/// Returns the keys that a searched text can mean, starting with the text itself.
pub(super) fn parse(text: &str) -> Vec<Vec<u8>> {
    // A double click selects the digits without the prefix.
    let digits = text.trim().strip_prefix(HEX_PREFIX).unwrap_or(text.trim());
    let decoded = hex::decode(digits).ok();
    let decoded = decoded.filter(|key| format(key).as_bytes() != key && !key.is_empty());

    let mut keys = vec![text.into(), unescape(text).into_bytes()];
    keys.extend(decoded);
    keys.dedup();
    keys
}

/// Reverses [`escape`], which leaves backslashes as they are.
fn unescape(text: &str) -> String {
    let mut pieces = text.split('\\');
    let mut out = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (c, rest) = parse_escape(piece).unwrap_or(('\\', piece));
        out.push(c);
        out.push_str(rest);
    }
    out
}

/// Parses the text after a backslash. Returns the character and the text that follows it.
fn parse_escape(text: &str) -> Option<(char, &str)> {
    match text.split_at_checked(1)? {
        ("n", rest) => Some(('\n', rest)),
        ("r", rest) => Some(('\r', rest)),
        ("t", rest) => Some(('\t', rest)),
        ("u", rest) => {
            let (digits, rest) = rest.strip_prefix('{')?.split_once('}')?;
            Some((char::from_u32(u32::from_str_radix(digits, 16).ok()?)?, rest))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_key_is_parsed_back() {
        for (key, text) in [
            (&b"41"[..], "41"),
            (b"\xff\x00", "hex ff00"),
            (b"\0\0\0\x05", "hex 00000005"),
            (b"a\n\x1b", r"a\n\u{1b}"),
            (br"C:\new\", r"C:\new\"),
            (b"\\n\n", "hex 5c6e0a"),
            (b"hex ff", "hex ff"),
        ] {
            assert_eq!(format(key), text);
            assert!(parse(text).contains(&key.to_vec()), "{text}");
        }
        assert_eq!(parse("41"), [b"41"]);
    }
}
