//! The RedisEvents header encoding: alternating names and values, each as `<length>:<bytes>`. For
//! example, `6:source3:web` is one header.

use std::{
    fmt,
    hash::{Hash, Hasher},
    iter::FusedIterator,
};

use super::{decimal, entry::DecodeError};
use crate::error::{Error, ErrorKind};

const MAX_HEADERS: usize = 64;

/// Maximum encoded size of a message's headers.
const MAX_PACKED: usize = 8192;

/// The header that lowers the retry limit for one message.
const MAX_RETRIES_HEADER: &str = "streamlane-max-retries";

/// The header that makes a message a request.
pub const REQUEST_HEADER: &str = "streamlane-request";

/// Buffer size for the value of [`MAX_RETRIES_HEADER`].
pub(crate) const MAX_RETRIES_LEN: usize = decimal::MAX_DIGITS;

/// Returns the name and value of the [`MAX_RETRIES_HEADER`] header.
pub(crate) fn max_retries(retries: u32, buf: &mut [u8; MAX_RETRIES_LEN]) -> (&[u8], &[u8]) {
    let end = decimal::write(buf, 0, retries.into());
    (MAX_RETRIES_HEADER.as_bytes(), &buf[..end])
}

/// Appends the encoded `headers` to `out`.
///
/// Fails with [`ErrorKind::Argument`], leaving `out` unchanged, if they exceed [`MAX_HEADERS`] or
/// [`MAX_PACKED`]. These limits do not apply to reading.
pub(crate) fn pack<N: AsRef<[u8]>, V: AsRef<[u8]>>(
    out: &mut Vec<u8>,
    headers: impl IntoIterator<Item = (N, V)>,
) -> Result<(), Error> {
    let start = out.len();
    for (i, (name, value)) in headers.into_iter().enumerate() {
        let name = name.as_ref();
        let value = value.as_ref();
        // Check the size first, to avoid copying an oversized value.
        let size = out.len() - start + packed_len(name) + packed_len(value);
        if i == MAX_HEADERS || size > MAX_PACKED {
            out.truncate(start);
            return Err(limit_error(i, size));
        }
        pack_one(out, name);
        pack_one(out, value);
    }

    Ok(())
}

fn packed_len(field: &[u8]) -> usize {
    decimal::width(field.len() as u64) + 1 + field.len()
}

/// Appends one name or value without checking the limits.
pub(crate) fn pack_one(out: &mut Vec<u8>, field: &[u8]) {
    let mut prefix = [0; decimal::MAX_DIGITS + 1];
    let colon = decimal::write(&mut prefix, 0, field.len() as u64);
    prefix[colon] = b':';
    out.extend_from_slice(&prefix[..=colon]);
    out.extend_from_slice(field);
}

#[cold]
fn limit_error(before: usize, size: usize) -> Error {
    let message = if before == MAX_HEADERS {
        format!("a message can have at most {MAX_HEADERS} headers")
    } else {
        format!(
            "header {} brings the packed headers to {size} bytes; at most {MAX_PACKED} are allowed",
            before + 1
        )
    };
    Error::new(ErrorKind::Argument, "headers", message)
}

/// A borrowed view of a message's headers.
///
/// The view is `Copy` and does not allocate. Each call parses the stored bytes, so it can fail with
/// [`DecodeError`]. Names and values need not be UTF-8, and names may repeat. Views are equal if
/// their encoded bytes are equal.
///
/// `Debug` prints `name=value; name=value`, including the values.
#[derive(Clone, Copy, Default)]
pub struct Headers<'a> {
    block: &'a [u8],
    skips_request: bool,
}

impl<'a> Headers<'a> {
    pub(crate) const fn new(block: &'a [u8]) -> Self {
        Self {
            block,
            skips_request: false,
        }
    }

    /// Returns a view whose iterator skips [`REQUEST_HEADER`].
    pub(crate) const fn skip_request(self) -> Self {
        Self {
            skips_request: true,
            ..self
        }
    }

    const fn stored(self) -> HeaderIter<'a> {
        Self::new(self.block).iter()
    }

    /// Iterates over names and values in stored order. Stops after the first error.
    ///
    /// For [`Message::headers`](crate::Message::headers), it skips `streamlane-request`. The other methods include it.
    pub const fn iter(self) -> HeaderIter<'a> {
        HeaderIter {
            rest: self.block,
            skips_request: self.skips_request,
        }
    }

    /// Returns the value of the first header named `name`, compared bytewise.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Headers`] if the encoding is invalid up to the first match. Later
    /// headers are not validated.
    pub fn get(self, name: &str) -> Result<Option<&'a [u8]>, DecodeError> {
        for header in self.stored() {
            let (found, value) = header?;
            if found == name.as_bytes() {
                return Ok(Some(value));
            }
        }
        Ok(None)
    }

    /// Returns the [`MAX_RETRIES_HEADER`] value, or `None` if it is absent or invalid.
    pub(crate) fn max_retries(self) -> Option<u32> {
        let text = self.get(MAX_RETRIES_HEADER).ok()??;
        let attempts = decimal::parse(text)?;
        Some(u32::try_from(attempts).unwrap_or(u32::MAX))
    }

    /// Returns the number of headers, parsing all of them.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Headers`] if the encoding is invalid.
    pub fn len(self) -> Result<usize, DecodeError> {
        self.stored().try_fold(0, |n, header| header.map(|_| n + 1))
    }

    /// Returns `true` if there are no headers. An invalid block counts as non-empty.
    pub const fn is_empty(self) -> bool {
        self.block.is_empty()
    }

    /// Validates all headers.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Headers`] if the encoding is invalid.
    pub fn check(self) -> Result<(), DecodeError> {
        self.len().map(drop)
    }
}

impl PartialEq for Headers<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.block == other.block
    }
}

impl Eq for Headers<'_> {}

impl Hash for Headers<'_> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.block.hash(state);
    }
}

impl<'a> IntoIterator for Headers<'a> {
    type Item = Result<(&'a [u8], &'a [u8]), DecodeError>;
    type IntoIter = HeaderIter<'a>;

    fn into_iter(self) -> HeaderIter<'a> {
        self.iter()
    }
}

impl fmt::Debug for Headers<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, header) in self.stored().enumerate() {
            let separator = if i == 0 { "" } else { "; " };
            match header {
                Ok((name, value)) => {
                    let [name, value] = [name, value].map(String::from_utf8_lossy);
                    write!(f, "{separator}{name}={value}")?;
                }
                Err(_) => write!(f, "{separator}<malformed>")?,
            }
        }

        Ok(())
    }
}

/// Iterates over [`Headers`].
#[derive(Clone, Debug)]
pub struct HeaderIter<'a> {
    rest: &'a [u8],
    skips_request: bool,
}

impl<'a> Iterator for HeaderIter<'a> {
    type Item = Result<(&'a [u8], &'a [u8]), DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if self.rest.is_empty() {
                return None;
            }
            let block = std::mem::take(&mut self.rest); // An error leaves `rest` empty.
            let header = unpack_one(block).and_then(|(name, rest)| {
                let (value, rest) = unpack_one(rest)?;
                self.rest = rest;
                Some((name, value))
            });
            match header {
                Some((name, _)) if self.skips_request && name == REQUEST_HEADER.as_bytes() => {}
                _ => return Some(header.ok_or(DecodeError::Headers)),
            }
        }
    }
}

impl FusedIterator for HeaderIter<'_> {}

/// Splits off the first name or value.
fn unpack_one(block: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = decimal::split(block)?;
    rest.strip_prefix(b":")?
        .split_at_checked(usize::try_from(length).ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn packed(headers: &[(&str, &str)]) -> Vec<u8> {
        let mut out = Vec::new();
        pack(&mut out, headers.iter().copied()).unwrap();
        out
    }

    #[test]
    fn encoding_matches_redisevents() {
        for (headers, text) in [
            (&[] as &[_], ""),
            (&[("source", "web")], "6:source3:web"),
            (&[("a", "")], "1:a0:"),
            (&[("", "")], "0:0:"),
            (
                &[("k:1", "v:2"), ("trace", "12:34")],
                "3:k:13:v:25:trace5:12:34",
            ),
            (&[("naïve", "日本")], "6:naïve6:日本"),
            (&[("x", "yyyyyyyyyy")], "1:x10:yyyyyyyyyy"),
        ] {
            let block = packed(headers);
            assert_eq!(block, text.as_bytes());
            let view = Headers::new(&block);
            let read: Vec<_> = view.iter().map(Result::unwrap).collect();
            let expected: Vec<_> = headers
                .iter()
                .map(|(n, v)| (n.as_bytes(), v.as_bytes()))
                .collect();
            assert_eq!(read, expected);
            assert_eq!(view.len(), Ok(headers.len()));
            assert_eq!(view.is_empty(), headers.is_empty());
        }
    }

    #[test]
    fn get_returns_first_match() {
        let block = packed(&[("a", "1"), ("b", ""), ("a", "2"), ("", "e")]);
        let view = Headers::new(&block);
        assert_eq!(view.get("a"), Ok(Some(&b"1"[..])));
        assert_eq!(view.get("b"), Ok(Some(&b""[..])));
        assert_eq!(view.get(""), Ok(Some(&b"e"[..])));
        assert_eq!(view.get("A"), Ok(None));
        assert_eq!(Headers::default().get("a"), Ok(None));
        assert_eq!(format!("{view:?}"), "a=1; b=; a=2; =e");

        let broken = Headers::new(b"1:a1:1x");
        assert_eq!(broken.get("a"), Ok(Some(&b"1"[..])));
        assert_eq!(broken.get("b"), Err(DecodeError::Headers));
        assert_eq!(format!("{broken:?}"), "a=1; <malformed>");
    }

    #[test]
    fn invalid_max_retries_is_ignored() {
        for (text, cap) in [
            ("0", Some(0)),
            ("3", Some(3)),
            ("4294967295", Some(u32::MAX)),
            ("18446744073709551615", Some(u32::MAX)),
            ("18446744073709551616", None),
            ("", None),
            ("-1", None),
            ("+1", None),
            (" 1", None),
            ("1.5", None),
            ("many", None),
        ] {
            let block = packed(&[
                ("a", "9"),
                (MAX_RETRIES_HEADER, text),
                (MAX_RETRIES_HEADER, "7"),
            ]);
            assert_eq!(Headers::new(&block).max_retries(), cap, "{text:?}");
        }
        assert_eq!(Headers::default().max_retries(), None);
        assert_eq!(Headers::new(b"broken").max_retries(), None);
    }

    #[test]
    fn invalid_block_yields_one_error() {
        for text in [
            "1:a",
            "x:a1:b",
            "1",
            "1:",
            ":",
            ":a1:b",
            "-1:a1:b",
            "+1:a1:b",
            " 1:a1:b",
            "1 :a1:b",
            "2:a",
            "1:a5:b",
            "1:a1:bc",
            "1:a1:b1",
            "18446744073709551615:a1:b",
            "99999999999999999999999:a1:b",
        ] {
            let view = Headers::new(text.as_bytes());
            assert_eq!(view.check(), Err(DecodeError::Headers), "{text}");
            assert_eq!(view.len(), Err(DecodeError::Headers), "{text}");
            assert!(!view.is_empty());
            let mut after = view.iter().skip_while(Result::is_ok);
            assert_eq!(after.next(), Some(Err(DecodeError::Headers)), "{text}");
            assert_eq!(after.next(), None, "{text}");
        }
        assert_eq!(Headers::new(b"001:a0000:").get("a"), Ok(Some(&b""[..])));
    }

    #[test]
    fn exceeding_limits_fails_without_changing_output() {
        let mut out = b"kept".to_vec();
        pack(&mut out, vec![("n", "v"); 64]).unwrap();
        assert_eq!(Headers::new(&out[4..]).len(), Ok(64));

        // The name (3 bytes), length prefix (5 bytes) and value total 8192 bytes.
        let fits = "v".repeat(MAX_PACKED - 3 - 5);
        let over = "v".repeat(MAX_PACKED - 3 - 4);
        out.truncate(4);
        pack(&mut out, [("n", &fits)]).unwrap();
        assert_eq!(out.len(), 4 + MAX_PACKED);
        Headers::new(&out[4..]).check().unwrap();

        out.truncate(4);
        let e = pack(&mut out, [("n", &over)]).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Argument);
        assert!(e.to_string().contains("8192"), "{e}");
        let e = pack(&mut out, vec![("n", "v"); 65]).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Argument);
        assert!(e.to_string().contains("64"), "{e}");
        assert_eq!(out, b"kept");
    }

    #[test]
    fn write_limits_do_not_apply_to_reading() {
        let block = b"1:n1:v".repeat(2000);
        assert_eq!(Headers::new(&block).len(), Ok(2000));
    }

    proptest! {
        #[test]
        fn headers_round_trip(
            headers in vec((vec(any::<u8>(), 0..40), vec(any::<u8>(), 0..40)), 0..=64),
        ) {
            let mut block = Vec::new();
            pack(&mut block, headers.iter().map(|(n, v)| (n, v))).unwrap();
            let view = Headers::new(&block);
            let read: Result<Vec<_>, _> =
                view.iter().map(|h| h.map(|(n, v)| (n.to_vec(), v.to_vec()))).collect();
            prop_assert_eq!(view.len(), Ok(headers.len()));
            prop_assert_eq!(read, Ok(headers));
        }

        #[test]
        fn arbitrary_input_stays_in_bounds(
            block in prop_oneof![vec(any::<u8>(), 0..64), "([0-9]{0,22}:?[a-z]{0,3}){0,6}".prop_map(String::into_bytes)],
        ) {
            let view = Headers::new(&block);
            let range = block.as_ptr_range();
            let mut total = 0;
            for (name, value) in view.iter().flatten() {
                for field in [name, value] {
                    let at = field.as_ptr_range();
                    prop_assert!(range.start <= at.start && at.end <= range.end);
                    total += field.len() + 2;
                }
            }
            prop_assert!(total <= block.len());
            prop_assert_eq!(view.check().is_ok(), view.iter().all(|h| h.is_ok()));
        }
    }
}
