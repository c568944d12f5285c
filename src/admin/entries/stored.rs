//! Raw stream entries, as returned by the admin API.

use std::{fmt, time::SystemTime};

use serde::de::DeserializeOwned;

use super::{PayloadState, payload_fetch::PayloadFetch};
use crate::{
    admin::paging::fields_size,
    base::{Escaped, clock::DisplayTime, counted},
    error::Result,
    message::{Text, decode_entry},
    net::commands::StreamEntry,
    wire::{
        DELETION, DecodeError, Entry, FieldMap, Headers, Keys, PartitionStream, PayloadRef,
        REFERENCE, StreamId,
    },
};

/// How much of a binary or text value `Display` prints.
const PREVIEW_BYTES: usize = 48;
const PREVIEW_CHARS: usize = 4096;

/// A stored stream entry, with the accessors of a [`Message`](crate::Message). Displays as a multi-line summary.
#[derive(Clone, PartialEq, Eq)]
pub struct StoredEntry {
    topic: String,
    pub(super) partition: u32,
    pub(super) id: StreamId,
    fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// The external payload, if any.
    pub(super) payload: Option<PayloadFetch>,
    field_map: Option<FieldMap>,
}

impl fmt::Debug for StoredEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredEntry")
            .field("topic", &self.topic)
            .field("partition", &self.partition)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

pub(in crate::admin) fn parse_entry(
    keys: &Keys,
    source: PartitionStream<'_>,
    field_map: Option<&FieldMap>,
    raw: StreamEntry,
) -> StoredEntry {
    let PartitionStream {
        topic,
        partition,
        key,
    } = source;
    let (id, fields) = raw;
    let mut entry = StoredEntry {
        topic: topic.into(),
        partition,
        id,
        fields,
        payload: None,
        field_map: field_map.cloned(),
    };
    if let Some(reference) = entry.reference().and_then(PayloadRef::parse) {
        // A payload key uses the same hash slot as its stream.
        let is_co_located = keys.has_topic_tag(key, topic);
        let key = String::from_utf8_lossy(key);
        let prefix = keys.payload(if is_co_located { topic } else { &key });
        entry.payload = Some(PayloadFetch::new(&prefix, reference));
    }

    entry
}

impl StoredEntry {
    /// Returns the stream ID, which is unique within the partition.
    pub fn id(&self) -> StreamId {
        self.id
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Returns the partition number.
    pub fn partition(&self) -> u32 {
        self.partition
    }

    /// Returns the time in the ID. See [`Message::timestamp`](crate::Message::timestamp).
    pub fn timestamp(&self) -> SystemTime {
        self.id.timestamp()
    }

    /// Returns the message type set by the publisher.
    pub fn message_type(&self) -> Text<'_> {
        self.standard_field(b"t").unwrap_or_default().into()
    }

    /// Returns `true` if the entry is the [deletion](crate::Record::deletion) of its key.
    pub fn is_deletion(&self) -> bool {
        self.message_type() == DELETION
    }

    /// Returns the partitioning key, which is empty if none was set.
    pub fn key(&self) -> Text<'_> {
        self.standard_field(b"k").unwrap_or_default().into()
    }

    /// Returns the correlation ID, which is empty if none was set.
    pub fn correlation_id(&self) -> Text<'_> {
        self.standard_field(b"c").unwrap_or_default().into()
    }

    /// Returns the publisher's W3C trace context, if any.
    pub fn traceparent(&self) -> Option<Text<'_>> {
        self.standard_field(b"p").map(Text::from)
    }

    /// Returns the body, even if it was stored externally. It is empty unless [`has_body`](Self::has_body) is `true`.
    pub fn body(&self) -> &[u8] {
        self.available_body().unwrap_or_default()
    }

    /// Returns `false` if the entry has no body field, or if its [external payload](Self::payload) is missing or
    /// was not fetched.
    pub fn has_body(&self) -> bool {
        self.available_body().is_some()
    }

    /// Decodes the body as JSON.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Malformed`](crate::ErrorKind::Malformed) if the body is not valid JSON for `T`.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        decode_entry(self.id, self.body())
    }

    /// Returns the retry limit set by the publisher.
    pub fn max_retries(&self) -> Option<u32> {
        self.headers().max_retries()
    }

    /// Returns the reason the entry is not a valid message in the standard format, if any. Always `None` for an
    /// [existing stream](crate::guide::consuming#existing-streams).
    pub fn malformed(&self) -> Option<DecodeError> {
        self.message()
            .err()
            .filter(|_| !self.is_from_existing_stream())
    }

    /// Returns the raw fields in stored order, including unknown and repeated ones.
    pub fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields.iter().map(|(n, v)| (&n[..], &v[..]))
    }

    fn available_body(&self) -> Option<&[u8]> {
        match &self.payload {
            Some(payload) => payload.body(),
            None => self
                .standard_field(b"b")
                .filter(|_| !self.has_external_payload()),
        }
    }

    /// Returns `true` if the body is stored externally (`claim_check_above`).
    pub fn has_external_payload(&self) -> bool {
        self.reference().is_some()
    }

    /// Returns the state of the external payload, or `None` if the body is inline.
    pub fn payload(&self) -> Option<PayloadState> {
        self.payload.as_ref().map(PayloadFetch::state)
    }

    /// Returns the message headers.
    pub fn headers(&self) -> Headers<'_> {
        Headers::new(self.standard_field(b"h").unwrap_or_default())
    }

    /// Returns the last field with this name, which is the one that consumers use.
    pub fn field(&self, name: impl AsRef<[u8]>) -> Option<Text<'_>> {
        FieldMap::find(None, &self.fields, name.as_ref()).map(Text::from)
    }

    /// Returns `true` if the entry is from an [existing stream](crate::guide::consuming#existing-streams).
    pub fn is_from_existing_stream(&self) -> bool {
        self.field_map.is_some()
    }

    fn standard_field(&self, name: &[u8]) -> Option<&[u8]> {
        FieldMap::find(self.field_map.as_ref(), &self.fields, name)
    }

    fn write_fields(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields.iter().try_for_each(|(name, value)| {
            write!(f, "\n{:<9} {}", escape_control(name), Preview(value))
        })
    }

    /// Returns the size of the fields and the fetched payload in bytes.
    pub(in crate::admin) fn size(&self) -> usize {
        let payload = self.payload.as_ref().and_then(PayloadFetch::body);
        fields_size(&self.fields) + payload.map_or(0, <[u8]>::len)
    }

    /// Returns the payload reference in field `x`, which applies only if the body is empty.
    fn reference(&self) -> Option<&[u8]> {
        self.standard_field(b"b").filter(|body| body.is_empty())?;
        self.standard_field(REFERENCE)
    }

    /// Decodes the message and counts its headers.
    fn message(&self) -> Result<(Entry<'_>, usize), DecodeError> {
        let message = Entry::from_pairs(self.fields())?;
        if self
            .reference()
            .is_some_and(|r| PayloadRef::parse(r).is_none())
        {
            return Err(DecodeError::Reference);
        }
        Ok((message, self.headers().len()?))
    }
}

impl fmt::Display for StoredEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let id = self.id;
        let partition = self.partition;
        write!(f, "entry {id}  partition {partition}")?;
        if let Some(time) = id.checked_timestamp() {
            write!(f, "  {}", DisplayTime(time))?;
        }
        if self.is_from_existing_stream() {
            return self.write_fields(f);
        }

        let (message, headers) = match self.message() {
            Ok(message) => message,
            Err(reason) => {
                write!(f, "  malformed: {reason}")?;
                return self.write_fields(f);
            }
        };

        let mut line =
            |label: &str, value: &[u8]| write!(f, "\n{label:<9} {}", escape_control(value));
        line("type", message.message_type)?;
        line("key", message.key)?;
        if !message.correlation_id.is_empty() {
            line("corr", message.correlation_id)?;
        }
        if let Some(trace) = message.traceparent {
            line("trace", trace)?;
        }
        if headers > 0 {
            let shown = format_args!("{:?}", Headers::new(message.headers));
            write!(f, "\n{:<9} {headers}  {}", "headers", Escaped(shown))?;
        }

        match (self.payload(), self.available_body()) {
            (Some(payload), None) => write!(f, "\n{:<9} {payload}", "body")?,
            (_, body) => {
                let body = Preview(body.unwrap_or(message.body));
                write!(f, "\n{:<9} {body}", "body")?;
            }
        }

        match self.reference().and_then(PayloadRef::parse) {
            Some(reference) => {
                let id = reference.id().escape_ascii();
                write!(f, "\n{:<9} {id}", "payload")
            }
            None => Ok(()),
        }
    }
}

fn escape_control(bytes: &[u8]) -> String {
    Escaped(String::from_utf8_lossy(bytes)).to_string()
}

/// Displays the length of a byte string, and its prefix as text, or else as hex and ASCII.
struct Preview<'a>(&'a [u8]);

impl fmt::Display for Preview<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = &self.0[..self.0.len().min(PREVIEW_BYTES)];
        let more = if self.0.len() > PREVIEW_BYTES {
            "…"
        } else {
            ""
        };

        f.write_str(&counted(self.0.len() as u64, "byte", "bytes"))?;
        if shown.is_empty() {
            return Ok(());
        }

        let is_text = |text: &&str| !text.contains(|c: char| c.is_control() && !c.is_whitespace());
        if let Some(text) = str::from_utf8(self.0).ok().filter(is_text) {
            let shown: String = text.chars().take(PREVIEW_CHARS).collect();
            let more = if shown.len() < text.len() { "…" } else { "" };
            return write!(f, "\n{:<9} {}{more}", "", Escaped(shown));
        }

        write!(f, "\n{:<9} {}", "", hex::encode(shown))?;
        write!(f, "{more}\n{:<9} ", "")?;
        for byte in shown {
            let is_printable = byte.is_ascii_graphic() || *byte == b' ';
            write!(f, "{}", if is_printable { char::from(*byte) } else { '.' })?;
        }
        f.write_str(more)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(fields: &[(&str, &[u8])]) -> StoredEntry {
        let owned = |(n, v): &(&str, &[u8])| (n.as_bytes().to_vec(), v.to_vec());
        let raw = (
            StreamId::new(1_700_000_000_000, 7),
            fields.iter().map(owned).collect(),
        );
        let of = PartitionStream {
            topic: "orders",
            partition: 3,
            key: b"re:s:{orders}:3",
        };
        parse_entry(&Keys::default(), of, None, raw)
    }

    #[test]
    fn display_shows_one_attribute_per_line() {
        let trace = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
        let full = entry(&[
            ("b", b"{\"id\":\x001}"),
            ("t", b"OrderPlaced"),
            ("k", b"a\nb"),
            ("c", b"c-1"),
            ("p", trace),
            ("h", b"6:source3:web1:a0:"),
        ]);
        assert_eq!(
            full.to_string(),
            "entry 1700000000000-7  partition 3  2023-11-14T22:13:20.000Z\n\
             type      OrderPlaced\n\
             key       a\\nb\n\
             corr      c-1\n\
             trace     00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\n\
             headers   2  source=web; a=\n\
             body      9 bytes\n\
             \x20         7b226964223a00317d\n\
             \x20         {\"id\":.1}"
        );

        let plain = entry(&[("b", b""), ("t", b"T")]).to_string();
        assert!(
            plain.ends_with("\ntype      T\nkey       \nbody      0 bytes"),
            "{plain}"
        );
        let long = entry(&[("b", &[0xff; 49]), ("t", b"T")]).to_string();
        let x = ".".repeat(48);
        assert!(
            long.contains("49 bytes") && long.ends_with(&format!("{x}…")),
            "{long}"
        );

        let exact = entry(&[("b", &[0xff; 48]), ("t", b"T")]).to_string();
        assert!(exact.ends_with(&x), "{exact}");
        let external = b"0123456789abcdef0123456789abcdef 65537";
        let external = entry(&[("b", b""), ("t", b"T"), ("x", external)]);
        assert!(external.has_external_payload() && !external.has_body());
        let text = external.to_string();
        assert!(
            text.ends_with(
                "\nbody      65537 bytes, stored externally, not fetched\
                 \npayload   0123456789abcdef0123456789abcdef"
            ),
            "{text}"
        );
    }

    #[test]
    fn display_shows_raw_fields_of_malformed_entry() {
        for (fields, reason) in [
            (&[("t", &b"T"[..])][..], "field `b`"),
            (
                &[("b", &b"x"[..]), ("t", b"T"), ("h", b"9:x")][..],
                "field `h`",
            ),
            (
                &[("b", &b""[..]), ("t", b"T"), ("x", b"y")][..],
                "field `x`",
            ),
        ] {
            let text = entry(fields).to_string();
            let head = text.lines().next().unwrap();
            assert!(
                head.contains("  malformed: ") && head.contains(reason),
                "{text}"
            );
            assert!(text.contains("\nt         1 byte"), "{text}");
        }
    }
}
