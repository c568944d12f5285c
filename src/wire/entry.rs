//! The RedisEvents entry format, which stores a message in single-letter fields.

use std::{error, fmt};

use smallvec::SmallVec;

use crate::error::{Error, ErrorKind};

const BODY: &[u8; 1] = b"b";
const TYPE: &[u8; 1] = b"t";
const KEY: &[u8; 1] = b"k";
const CORRELATION_ID: &[u8; 1] = b"c";
const TRACEPARENT: &[u8; 1] = b"p";
const HEADERS: &[u8; 1] = b"h";
/// The field that references an externally stored body.
pub(crate) const REFERENCE: &[u8; 1] = b"x";
/// The last field of an entry that its publisher can search for after a lost reply. Readers ignore it.
pub(crate) const TOKEN: &[u8; 1] = b"u";

/// The meaning of an entry's field name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Field {
    Body,
    Type,
    Key,
    CorrelationId,
    Traceparent,
    Headers,
    /// A [`PayloadRef`](super::PayloadRef) to an externally stored body.
    Reference,
    /// An unknown field, which readers ignore.
    Other,
}

impl Field {
    #[inline]
    pub(crate) const fn of(name: &[u8]) -> Self {
        match name {
            b"b" => Self::Body,
            b"t" => Self::Type,
            b"k" => Self::Key,
            b"c" => Self::CorrelationId,
            b"p" => Self::Traceparent,
            b"h" => Self::Headers,
            b"x" => Self::Reference,
            _ => Self::Other,
        }
    }
}

/// The borrowed fields of a message as stored in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Entry<'a> {
    pub(crate) body: &'a [u8],
    pub(crate) message_type: &'a [u8],
    /// Empty when the message has no key.
    pub(crate) key: &'a [u8],
    /// Empty when the message has none.
    pub(crate) correlation_id: &'a [u8],
    /// An absent value is distinct from an empty one.
    pub(crate) traceparent: Option<&'a [u8]>,
    /// The packed block; see [`Headers`](crate::message::Headers). Not checked.
    pub(crate) headers: &'a [u8],
}

impl<'a> Entry<'a> {
    /// Returns the field names and values in write order.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut pairs = SmallVec::<(&'a [u8], &'a [u8]), 6>::new();
        self.each_pair(|name, value| pairs.push((name, value)));
        pairs.into_iter()
    }

    /// Like [`pairs`](Self::pairs), but uses a callback for the hot path.
    #[inline(always)]
    pub(crate) fn each_pair(&self, mut pair: impl FnMut(&'static [u8; 1], &'a [u8])) {
        pair(BODY, self.body);
        pair(TYPE, self.message_type);
        pair(KEY, self.key);
        if !self.correlation_id.is_empty() {
            pair(CORRELATION_ID, self.correlation_id);
        }
        if let Some(traceparent) = self.traceparent {
            pair(TRACEPARENT, traceparent);
        }
        if !self.headers.is_empty() {
            pair(HEADERS, self.headers);
        }
    }

    /// Returns the fields for a state stream, which omit the redundant key.
    pub(crate) fn state_pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        self.pairs().filter(|(name, _)| name != KEY)
    }

    /// Returns the total size of the values in bytes.
    pub(crate) fn size(&self) -> usize {
        let traceparent = self.traceparent.unwrap_or_default();
        let strings = [
            self.body,
            self.message_type,
            self.key,
            self.correlation_id,
            traceparent,
            self.headers,
        ];
        strings.iter().map(|s| s.len()).sum()
    }

    pub(crate) fn pair_count(&self) -> usize {
        3 + usize::from(!self.correlation_id.is_empty())
            + usize::from(self.traceparent.is_some())
            + usize::from(!self.headers.is_empty())
    }

    /// Builds an entry from fields in any order. The last duplicate wins. Unknown fields and
    /// payload references are ignored.
    pub(crate) fn from_pairs(
        pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<Self, DecodeError> {
        let mut entry = Self::default();
        let mut body = None;
        let mut message_type = None;
        for (name, value) in pairs {
            match Field::of(name) {
                Field::Body => body = Some(value),
                Field::Type => message_type = Some(value),
                Field::Key => entry.key = value,
                Field::CorrelationId => entry.correlation_id = value,
                Field::Traceparent => entry.traceparent = Some(value),
                Field::Headers => entry.headers = value,
                Field::Reference | Field::Other => {}
            }
        }

        entry.body = body.ok_or(DecodeError::NoBody)?;
        entry.message_type = message_type.ok_or(DecodeError::NoType)?;
        Ok(entry)
    }
}

/// The reason a stream entry is not a valid message.
///
/// Converts into an [`Error`] of kind [`ErrorKind::Malformed`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum DecodeError {
    /// The body field `b` is missing. An empty body is valid.
    NoBody,
    /// The type field `t` is missing. An empty type is valid.
    NoType,
    /// The last field has a name but no value.
    OddFields,
    /// The header field `h` is truncated or invalid.
    Headers,
    /// The body is empty and the external payload reference in field `x` is invalid. No payload was
    /// fetched.
    Reference,
    /// An entry of an existing stream lacks the topic's `body_field`.
    NoBodyField,
    /// An entry of an existing stream lacks the topic's `type_field`, so the consumer's filter cannot
    /// be applied.
    NoTypeField,
    /// An entry of a [packed topic](crate::guide::publishing#packed-topics) is corrupt, so its messages cannot be read.
    Packed,
}

impl DecodeError {
    /// Returns whether the cause may be a misspelt setting, which would affect every entry.
    pub(crate) fn is_missing_field(self) -> bool {
        matches!(self, Self::NoBodyField | Self::NoTypeField)
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoBody => "the entry has no body (field `b`)",
            Self::NoBodyField => "the entry lacks the field that body_field names; correct body_field, or dead-letter such entries with a classify hook",
            Self::NoTypeField => "the entry lacks the field that type_field names; correct type_field, or dead-letter such entries with a classify hook",
            Self::Packed => "the packed entry is corrupt",
            Self::NoType => "the entry has no message type (field `t`)",
            Self::OddFields => "the entry ends with a field name that has no value",
            Self::Headers => "the entry's header block (field `h`) is invalid",
            Self::Reference => "the entry's payload reference (field `x`) is invalid",
        })
    }
}

impl error::Error for DecodeError {}

impl From<DecodeError> for Error {
    fn from(reason: DecodeError) -> Self {
        Self::new(ErrorKind::Malformed, "decode", reason.to_string())
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;

    fn text<'a>(pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>) -> String {
        let words = pairs.flat_map(|(n, v)| [n, v]).map(String::from_utf8_lossy);
        words.collect::<Vec<_>>().join(" ")
    }

    const FULL: Entry<'static> = Entry {
        body: b"{}",
        message_type: b"OrderPlaced",
        key: b"order-1",
        correlation_id: b"c1",
        traceparent: Some(b"00-1-2-01"),
        headers: b"6:source3:web",
    };

    #[test]
    fn fields_have_fixed_order_and_absent_ones_are_omitted() {
        assert_eq!(
            text(FULL.pairs()),
            "b {} t OrderPlaced k order-1 c c1 p 00-1-2-01 h 6:source3:web"
        );
        let minimal = Entry {
            message_type: b"T",
            ..Entry::default()
        };
        assert_eq!(text(minimal.pairs()), "b  t T k ");
        let keyless = minimal.pairs().filter(|(name, _)| *name != KEY);
        assert_eq!(Entry::from_pairs(keyless), Ok(minimal));
    }

    #[test]
    fn fields_are_parsed_in_any_order() {
        let pairs: &[(&[u8], &[u8])] = &[
            (b"zz", b"?"),
            (b"t", b"Old"),
            (b"k", b"k1"),
            (b"", b"?"),
            (b"t", b"New"),
            (b"B", b"?"),
            (b"bb", b"?"),
            (b"p", b""),
            (b"b", b"body"),
        ];
        let entry = Entry::from_pairs(pairs.iter().copied()).unwrap();
        assert_eq!(
            entry,
            Entry {
                body: b"body",
                message_type: b"New",
                key: b"k1",
                traceparent: Some(b""),
                ..Entry::default()
            }
        );
        assert_eq!(Field::of(b"y"), Field::Other);
        assert_eq!(Field::of(REFERENCE), Field::Reference);
    }

    #[test]
    fn body_and_type_are_required() {
        let of = |pairs: &[(&'static [u8], &'static [u8])]| Entry::from_pairs(pairs.to_vec());
        assert_eq!(of(&[]), Err(DecodeError::NoBody));
        assert_eq!(of(&[(b"t", b"T")]), Err(DecodeError::NoBody));
        assert_eq!(of(&[(b"b", b"x")]), Err(DecodeError::NoType));
        assert_eq!(of(&[(b"t", b""), (b"b", b"")]), Ok(Entry::default()));
        let e = Error::from(DecodeError::NoType);
        assert_eq!(e.kind(), ErrorKind::Malformed);
        assert!(e.to_string().contains("`t`"), "{e}");
    }

    #[test]
    fn large_body_round_trips() {
        let body: Vec<u8> = (0..1u32 << 20).map(|i| (i % 251) as u8).collect();
        let entry = Entry {
            body: &body,
            ..FULL
        };
        assert_eq!(Entry::from_pairs(entry.pairs()), Ok(entry));
    }

    proptest! {
        #[test]
        fn entries_round_trip(
            fields in prop::array::uniform5(vec(any::<u8>(), 0..20)),
            traceparent in option::of(vec(any::<u8>(), 0..60)),
        ) {
            let [body, message_type, key, correlation_id, headers] = &fields;
            let traceparent = traceparent.as_deref();
            let entry = Entry { body, message_type, key, correlation_id, traceparent, headers };
            prop_assert_eq!(Entry::from_pairs(entry.pairs()), Ok(entry));
            prop_assert_eq!(entry.pairs().count(), entry.pair_count());
        }

        #[test]
        fn arbitrary_fields_parse_or_report_missing_field(
            pairs in vec((vec(prop::sample::select(&b"btkcphx"[..]), 0..3), vec(any::<u8>(), 0..9)), 0..12),
        ) {
            let last = |name: &[u8]| pairs.iter().rfind(|(n, _)| n == name).map(|(_, v)| &v[..]);
            let expected = match (last(BODY), last(TYPE)) {
                (None, _) => Err(DecodeError::NoBody),
                (_, None) => Err(DecodeError::NoType),
                (Some(body), Some(message_type)) => Ok(Entry {
                    body,
                    message_type,
                    key: last(KEY).unwrap_or_default(),
                    correlation_id: last(CORRELATION_ID).unwrap_or_default(),
                    traceparent: last(TRACEPARENT),
                    headers: last(HEADERS).unwrap_or_default(),
                }),
            };
            let read = Entry::from_pairs(pairs.iter().map(|(n, v)| (&n[..], &v[..])));
            prop_assert_eq!(read, expected);
        }
    }
}
