//! The values in the position hashes: positions, ordinals and reset markers.

use std::{fmt, time::SystemTime};

use super::{
    decimal,
    decimal::MAX_DIGITS,
    id::{MAX_ID_BYTES, StreamId},
    identity::{GUID_LEN, InstanceId},
};
use crate::base::clock::{IsoTimestamp, parse_timestamp};

pub(crate) const MAX_POSITION_BYTES: usize = MAX_ID_BYTES + 1 + GUID_LEN;

pub(crate) const MAX_ORDINAL_BYTES: usize = MAX_ID_BYTES + 1 + MAX_DIGITS;

/// A stored position: `<id>|<instance>`, field `<partition>` of the position hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PositionValue {
    /// All entries up to and including this ID are processed.
    pub(crate) id: StreamId,
    /// The instance that committed the position, or all zeros if unknown.
    pub(crate) writer: InstanceId,
}

impl PositionValue {
    /// Returns `None` if the ID is invalid; treat the position as absent. A missing or invalid
    /// instance ID is tolerated.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (id, writer) = split_at_byte(value, b'|');
        Some(Self {
            id: StreamId::parse(id)?,
            writer: writer.and_then(InstanceId::parse).unwrap_or_default(),
        })
    }

    /// Formats the value into `buf` and returns the written bytes.
    pub(crate) fn encode(self, buf: &mut [u8; MAX_POSITION_BYTES]) -> &[u8] {
        let bar = self.id.write(buf, 0);
        buf[bar] = b'|';
        let end = bar + 1 + GUID_LEN;
        buf[bar + 1..end].copy_from_slice(&self.writer.encode());
        &buf[..end]
    }
}

/// The number of entries ever added to the stream up to a position.
///
/// Stored as `<id> <n>` in field `<partition>:ordinal` of the position metadata, or of a group's checkpoints. It is
/// exact only for `id`, which can be older than the position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ordinal {
    pub(crate) id: StreamId,
    pub(crate) entries: u64,
}

impl Ordinal {
    /// The name of the field, after the partition. The scripts have it in `consumer/positions/prelude/position.lua`.
    pub(crate) const FIELD: &str = "ordinal";

    /// Returns the metadata field of a partition.
    pub(crate) fn field(partition: u32) -> String {
        format!("{partition}:{}", Self::FIELD)
    }

    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (id, entries) = split_at_byte(value, b' ');
        Some(Self {
            id: StreamId::parse(id)?,
            entries: decimal::parse_count(entries?)?,
        })
    }

    /// Returns the number, if it was stored for `position`. A reset or another implementation can move a position
    /// without its ordinal.
    pub(crate) fn at(self, position: StreamId) -> Option<u64> {
        (self.id == position).then_some(self.entries)
    }

    /// Formats the value into `buf` and returns the written bytes.
    pub(crate) fn encode(self, buf: &mut [u8; MAX_ORDINAL_BYTES]) -> &[u8] {
        let space = self.id.write(buf, 0);
        buf[space] = b' ';
        let end = decimal::write(buf, space + 1, self.entries);
        &buf[..end]
    }
}

/// A request for a partition's owner to reset its position.
///
/// Stored as `<id>|<timestamp>` in field `__reset:<partition>` of the position hash until it is
/// applied. `Display` produces this format.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ResetMarker {
    /// The new position. Reading resumes after it.
    pub(crate) target: StreamId,
    /// The time of the request, if recorded.
    pub(crate) issued: Option<SystemTime>,
}

impl ResetMarker {
    /// Field name prefix; the partition number is appended.
    pub(crate) const FIELD: &str = "__reset:";

    /// Returns `None` if the ID is invalid; ignore such markers.
    pub(crate) fn parse(value: &[u8]) -> Option<Self> {
        let (target, issued) = split_at_byte(value, b'|');
        let issued = issued.and_then(|text| parse_timestamp(str::from_utf8(text).ok()?).ok());
        Some(Self {
            target: StreamId::parse(target)?,
            issued,
        })
    }
}

impl fmt::Display for ResetMarker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.target)?;
        if let Some(issued) = self.issued {
            write!(f, "|{}", IsoTimestamp(issued))?;
        }
        Ok(())
    }
}

/// Splits at the first occurrence of `at`.
fn split_at_byte(text: &[u8], at: u8) -> (&[u8], Option<&[u8]>) {
    match text.iter().position(|b| *b == at) {
        Some(i) => (&text[..i], Some(&text[i + 1..])),
        None => (text, None),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn position_requires_valid_id_but_not_writer() {
        let writer = InstanceId::derive("svc-0");
        let guid = writer.to_string();
        let id = StreamId::new(1_726_000_000_000, 42);
        let zero = InstanceId::ZERO;
        for (value, expected) in [
            (format!("1726000000000-42|{guid}"), Some(writer)),
            (
                format!("1726000000000-42|{}", guid.to_uppercase()),
                Some(writer),
            ),
            ("1726000000000-42".into(), Some(zero)),
            ("1726000000000-42|".into(), Some(zero)),
            ("1726000000000-42|not a guid".into(), Some(zero)),
            (format!("1726000000000-42|{guid}|"), Some(zero)),
            (format!("|{guid}"), None),
            (format!("1726000000000|{guid}"), None),
            (format!(" 1726000000000-42|{guid}"), None),
            (String::new(), None),
        ] {
            let expected = expected.map(|writer| PositionValue { id, writer });
            assert_eq!(PositionValue::parse(value.as_bytes()), expected, "{value}");
        }
    }

    #[test]
    fn the_longest_values_fit_their_buffers() {
        let id = StreamId::MAX;
        let writer = InstanceId::ADMIN;
        let position = PositionValue { id, writer };
        assert_eq!(
            position.encode(&mut [0; MAX_POSITION_BYTES]),
            b"18446744073709551615-18446744073709551615|6f72616e-6765-4164-6d69-6e5265736574"
        );

        let ordinal = Ordinal {
            id,
            entries: u64::MAX,
        };
        let mut buf = [0; MAX_ORDINAL_BYTES];
        assert_eq!(ordinal.encode(&mut buf).len(), MAX_ORDINAL_BYTES);
        assert_eq!(Ordinal::parse(&buf), None, "Redis cannot count this far");
    }

    #[test]
    fn reset_marker_matches_redisevents_and_timestamp_is_optional() {
        let target = StreamId::new(1_699_999_999_999, i64::MAX as u64);
        let issued = parse_timestamp("2026-11-29T20:21:00.1945215Z").ok();
        let marker = ResetMarker { target, issued };
        let text = "1699999999999-9223372036854775807|2026-11-29T20:21:00.1945215+00:00";
        assert_eq!(marker.to_string(), text);
        assert_eq!(ResetMarker::parse(text.as_bytes()), Some(marker));
        let timeless = ResetMarker {
            target: StreamId::MIN,
            issued: None,
        };
        assert_eq!(timeless.to_string(), "0-0");

        for value in ["0-0", "0-0|", "0-0|yesterday", "0-0|\u{e9}"] {
            assert_eq!(ResetMarker::parse(value.as_bytes()), Some(timeless));
        }

        for value in ["", "not-an-id", "5", "$", "|2026-11-29T20:21:00Z", " 5-0"] {
            assert_eq!(ResetMarker::parse(value.as_bytes()), None, "{value}");
        }
    }

    #[test]
    fn invalid_ordinal_is_rejected() {
        for value in ["", "1-0", "1-0 ", "1-0  5", "1-0 -5", "1-0 5 ", "1 5", " 5"] {
            assert_eq!(Ordinal::parse(value.as_bytes()), None, "{value}");
        }
    }

    proptest! {
        #[test]
        fn values_round_trip(ms: u64, seq: u64, entries in 0..1_u64 << 63, name in ".{0,8}") {
            let id = StreamId::new(ms, seq);
            let marker = ResetMarker { target: id, issued: Some(UNIX_EPOCH + Duration::from_millis(ms >> 24)) };
            prop_assert_eq!(ResetMarker::parse(marker.to_string().as_bytes()), Some(marker));
            let position = PositionValue { id, writer: InstanceId::derive(&name) };
            let mut buf = [0; MAX_POSITION_BYTES];
            prop_assert_eq!(PositionValue::parse(position.encode(&mut buf)), Some(position));
            let ordinal = Ordinal { id, entries };
            let mut buf = [0; MAX_ORDINAL_BYTES];
            prop_assert_eq!(Ordinal::parse(ordinal.encode(&mut buf)), Some(ordinal));
        }
    }
}
