//! The dead-letter entry format: metadata fields followed by the message's original fields.
//!
//! The first field, `!`, holds the number of metadata fields, so the original fields can have any
//! name. Unknown metadata fields are ignored.
//!
//! | Field | Contents |
//! |---|---|
//! | `!` | Number of metadata fields, including this one |
//! | `!since`, `!until` | Times of the first and last failure (server clock, milliseconds) |
//! | `!topic`, `!partition` | The message's source |
//! | `!first` | The original ID, before any replay |
//! | `!last` | The ID of the entry that failed |
//! | `!attempts` | Number of retries under the error policy |
//! | `!deliveries` | Total number of deliveries |
//! | `!error` | The error message, truncated to 1 KiB |
//! | `!consumer` | The consumer name |
//! | `!reason` | A [`DeadLetterReason`] |
//! | `!payload` | Optional. The [`PayloadRef`](super::PayloadRef) of an external body, which the dead letter stores inline |
//! | `!omitted` | Optional. Number of original fields dropped because of the field limit |

use super::id::StreamId;
use crate::error::Error;

/// The header that holds a replayed message's original ID.
pub(crate) const FIRST_ID: &str = "streamlane-first-id";

/// The header that marks a message replayed without its lost body. Holds the body's original
/// length.
pub(crate) const PAYLOAD_MISSING: &str = "streamlane-payload-missing";

/// Further fields are dropped, because Lua limits the number of arguments.
pub(crate) const MAX_FIELDS: usize = 3000;

const MAX_ERROR_BYTES: usize = 1024;

const MIN_METADATA_FIELDS: usize = 12;

/// Why a message became a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum DeadLetterReason {
    /// The handler failed on every attempt that the policy, or the deadline of a request, allows.
    Retries,
    /// The message reached `max_deliveries` without a result, for example because it crashes the
    /// process.
    Deliveries,
    /// The handler or the `classify` hook requested dead-lettering.
    Handler,
    /// The entry is not a valid message. See [`DecodeError`](crate::message::DecodeError).
    Malformed,
    /// The externally stored body (`claim_check_above`) has expired or was deleted.
    PayloadMissing,
    /// An operator [skipped](crate::guide::runbooks#unblock-a-partition) the message.
    Operator,
}

impl DeadLetterReason {
    const ALL: [(Self, &'static str); 6] = [
        (Self::Retries, "retries"),
        (Self::Deliveries, "deliveries"),
        (Self::Handler, "handler"),
        (Self::Malformed, "malformed"),
        (Self::PayloadMissing, "payload-missing"),
        (Self::Operator, "operator"),
    ];

    /// Returns the name stored in Redis.
    pub fn as_str(self) -> &'static str {
        let found = Self::ALL.iter().find(|(reason, _)| *reason == self);
        found.map_or("", |(_, text)| text)
    }

    fn parse(text: &[u8]) -> Option<Self> {
        let found = Self::ALL.iter().find(|(_, t)| t.as_bytes() == text);
        found.map(|(reason, _)| *reason)
    }
}

impl std::str::FromStr for DeadLetterReason {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let names = Self::ALL.map(|(_, name)| name).join(", ");
        Self::parse(text.as_bytes()).ok_or(Error::config(format!("expected one of {names}")))
    }
}

impl std::fmt::Display for DeadLetterReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The metadata of a new dead letter. The script that writes it adds the timestamps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadLetterMetadata<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) first: StreamId,
    pub(crate) last: StreamId,
    pub(crate) attempts: u32,
    pub(crate) deliveries: u32,
    /// Truncated when written.
    pub(crate) error: &'a str,
    pub(crate) consumer: &'a str,
    pub(crate) reason: DeadLetterReason,
    /// Number of original fields that were dropped.
    pub(crate) omitted: usize,
    /// The original reference, if the body was stored externally.
    pub(crate) payload: Option<&'a [u8]>,
}

impl DeadLetterMetadata<'_> {
    pub(crate) fn metadata_count(&self) -> usize {
        MIN_METADATA_FIELDS + usize::from(self.omitted > 0) + usize::from(self.payload.is_some())
    }

    /// Returns the metadata fields, except for the count and timestamps.
    pub(crate) fn pairs(&self) -> Vec<(&'static str, String)> {
        let mut pairs = vec![
            ("!topic", self.topic.to_owned()),
            ("!partition", self.partition.to_string()),
            ("!first", self.first.to_string()),
            ("!last", self.last.to_string()),
            ("!attempts", self.attempts.to_string()),
            ("!deliveries", self.deliveries.to_string()),
            ("!error", truncate_error(self.error).to_owned()),
            ("!consumer", self.consumer.to_owned()),
            ("!reason", self.reason.as_str().to_owned()),
        ];
        if let Some(payload) = self.payload {
            pairs.push(("!payload", String::from_utf8_lossy(payload).into_owned()));
        }
        if self.omitted > 0 {
            pairs.push(("!omitted", self.omitted.to_string()));
        }
        pairs
    }
}

/// Truncates to at most 1 KiB at a character boundary.
pub(crate) fn truncate_error(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_ERROR_BYTES)]
}

/// A dead letter's metadata and original fields.
#[derive(Debug, Default)]
pub(crate) struct ParsedDeadLetter {
    pub(crate) since_ms: u64,
    pub(crate) until_ms: u64,
    pub(crate) topic: String,
    pub(crate) partition: u32,
    pub(crate) first: StreamId,
    pub(crate) last: StreamId,
    pub(crate) attempts: u32,
    pub(crate) deliveries: u32,
    pub(crate) error: String,
    pub(crate) consumer: String,
    pub(crate) reason: Option<DeadLetterReason>,
    pub(crate) omitted: usize,
    /// Whether the body was originally stored externally.
    pub(crate) had_external_payload: bool,
    pub(crate) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

impl ParsedDeadLetter {
    /// Returns `None` if the fields are not a valid dead letter.
    pub(crate) fn parse(fields: Vec<(Vec<u8>, Vec<u8>)>) -> Option<Self> {
        let (name, metadata_count) = fields.first()?;
        if name != b"!" {
            return None;
        }

        let metadata_count: usize = number(metadata_count)?;
        if metadata_count < MIN_METADATA_FIELDS || metadata_count > fields.len() {
            return None;
        }

        let mut dead_letter = Self::default();
        let mut fields = fields.into_iter();
        for (name, value) in fields.by_ref().take(metadata_count).skip(1) {
            let text = || String::from_utf8_lossy(&value).into_owned();
            match &name[..] {
                b"!since" => dead_letter.since_ms = number(&value)?,
                b"!until" => dead_letter.until_ms = number(&value)?,
                b"!topic" => dead_letter.topic = text(),
                b"!partition" => dead_letter.partition = number(&value)?,
                b"!first" => dead_letter.first = StreamId::parse(&value)?,
                b"!last" => dead_letter.last = StreamId::parse(&value)?,
                b"!attempts" => dead_letter.attempts = number(&value)?,
                b"!deliveries" => dead_letter.deliveries = number(&value)?,
                b"!error" => dead_letter.error = text(),
                b"!consumer" => dead_letter.consumer = text(),
                b"!reason" => dead_letter.reason = DeadLetterReason::parse(&value),
                b"!payload" => dead_letter.had_external_payload = true,
                b"!omitted" => dead_letter.omitted = number(&value)?,
                _ => {}
            }
        }

        dead_letter.fields = fields.collect();
        Some(dead_letter)
    }
}

fn number<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dead_letter() -> DeadLetterMetadata<'static> {
        DeadLetterMetadata {
            topic: "orders",
            partition: 3,
            first: StreamId::new(5, 1),
            last: StreamId::new(9, 0),
            attempts: 2,
            deliveries: 3,
            error: "no such account",
            consumer: "billing",
            reason: DeadLetterReason::Retries,
            omitted: 0,
            payload: None,
        }
    }

    fn stored(
        dead_letter: &DeadLetterMetadata<'_>,
        message: &[(&str, &str)],
    ) -> Vec<(Vec<u8>, Vec<u8>)> {
        let mut all = vec![
            ("!", dead_letter.metadata_count().to_string()),
            ("!since", "100".into()),
            ("!until", "200".into()),
        ];
        all.extend(dead_letter.pairs());
        assert_eq!(all.len(), dead_letter.metadata_count());
        let metadata = all.into_iter().map(|(n, v)| (n.into(), v.into_bytes()));
        let message = message.iter().map(|(n, v)| ((*n).into(), (*v).into()));
        metadata.chain(message).collect()
    }

    #[test]
    fn round_trip_preserves_any_field_names() {
        let message = [
            ("!error", "mine"),
            ("b", "x"),
            ("b", "y"),
            ("!", "13"),
            ("", ""),
        ];
        for omitted in [0, 7] {
            let written = DeadLetterMetadata {
                omitted,
                ..dead_letter()
            };
            let read = ParsedDeadLetter::parse(stored(&written, &message)).unwrap();
            assert_eq!((&*read.topic, read.partition), ("orders", 3));
            assert_eq!((read.first, read.last), (written.first, written.last));
            assert_eq!((read.attempts, read.deliveries), (2, 3));
            assert_eq!((read.since_ms, read.until_ms), (100, 200));
            assert_eq!(
                (&*read.error, &*read.consumer),
                ("no such account", "billing")
            );
            assert_eq!(read.reason, Some(DeadLetterReason::Retries));
            assert_eq!(read.omitted, omitted);
            let fields: Vec<_> = read.fields.iter().map(|(n, v)| (&n[..], &v[..])).collect();
            let same = message.map(|(n, v)| (n.as_bytes(), v.as_bytes()));
            assert_eq!(fields, same);
        }
    }

    #[test]
    fn invalid_dead_letter_is_rejected() {
        assert!(ParsedDeadLetter::parse(Vec::new()).is_none());
        let all = stored(&dead_letter(), &[]);
        assert!(ParsedDeadLetter::parse(all[1..].to_vec()).is_none());
        assert!(
            ParsedDeadLetter::parse(all[..5].to_vec()).is_none(),
            "truncated"
        );
        let mut odd = all;
        odd[0].1 = b"1".to_vec();
        assert!(ParsedDeadLetter::parse(odd).is_none());
    }

    #[test]
    fn error_is_truncated_at_char_boundary() {
        let long = "ä".repeat(600);
        assert_eq!(truncate_error(&long).len(), 1024);
        let odd = format!("x{long}");
        assert_eq!(truncate_error(&odd).len(), 1023);
        assert_eq!(truncate_error("short"), "short");
        for (reason, text) in DeadLetterReason::ALL {
            assert_eq!(DeadLetterReason::parse(text.as_bytes()), Some(reason));
            assert_eq!(reason.to_string(), text);
        }
    }
}
