//! Stream entry IDs.

use std::{
    fmt,
    ops::Range,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::{decimal, decimal::MAX_DIGITS};
use crate::{
    base::clock,
    error::{Error, ErrorKind},
};

pub(crate) const MAX_ID_BYTES: usize = 2 * MAX_DIGITS + 1;

/// Other RedisEvents clients store sequence numbers as signed 64-bit integers.
const LAST_PORTABLE_SEQ: u64 = i64::MAX as u64;

/// The years 2001 to 2099 in Unix milliseconds. Counters, seconds and microseconds are outside.
const TIME_RANGE_MS: Range<u64> = 978_307_200_000..4_102_444_800_000;

/// A stream entry ID: a Unix timestamp in milliseconds and a sequence number within that
/// millisecond.
///
/// IDs increase within a stream and compare in that order. The text form is `1726000000000-42`.
/// Parsing requires both parts and accepts only digits in them. Serde uses the text form.
///
/// ```
/// use streamlane::StreamId;
///
/// let id: StreamId = "1726000000000-42".parse()?;
/// assert!(id < id.next());
/// assert_eq!(id, StreamId::new(1_726_000_000_000, 42));
/// # Ok::<(), streamlane::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StreamId {
    ms: u64,
    seq: u64,
}

impl StreamId {
    /// `0-0`, the default. It precedes every entry and is never assigned to one.
    pub const MIN: Self = Self::new(0, 0);

    /// The largest possible ID.
    pub const MAX: Self = Self::new(u64::MAX, u64::MAX);

    /// Creates an ID from a Unix timestamp in milliseconds and a sequence number.
    pub const fn new(ms: u64, seq: u64) -> Self {
        Self { ms, seq }
    }

    /// Milliseconds since the Unix epoch, by the server's clock unless the writer chose the id.
    pub const fn ms(self) -> u64 {
        self.ms
    }

    /// The sequence number within the millisecond. In a [packed topic](crate::guide::publishing#packed-topics), it counts all
    /// messages of the partition instead.
    pub const fn seq(self) -> u64 {
        self.seq
    }

    /// Returns the time the entry was added, with millisecond precision.
    ///
    /// If the writer may have chosen the ID, use [`checked_timestamp`](Self::checked_timestamp).
    pub fn timestamp(self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.ms)
    }

    /// Returns the [`timestamp`](Self::timestamp), or `None` if it is not in the years 2001 to 2099.
    ///
    /// The owner of an [existing stream](crate::guide::consuming#existing-streams) may assign IDs that are not
    /// times, such as `1-0`.
    pub fn checked_timestamp(self) -> Option<SystemTime> {
        TIME_RANGE_MS.contains(&self.ms).then(|| self.timestamp())
    }

    /// Returns the smallest ID for the given time, rounded down to milliseconds.
    ///
    /// Returns [`MIN`](Self::MIN) for times before 1970.
    pub fn starting_at(time: SystemTime) -> Self {
        Self::new(clock::unix_ms(time), 0)
    }

    /// Returns the preceding ID, so that reading after it starts at `self`. Saturates at `0-0`.
    ///
    /// When moving to the previous millisecond, the sequence number is `i64::MAX`, because other
    /// RedisEvents clients cannot parse larger values. Redis never generates such sequence numbers
    /// in practice.
    #[must_use]
    pub const fn before(self) -> Self {
        match self {
            Self { ms: 0, seq: 0 } => self,
            Self { ms, seq: 0 } => Self::new(ms - 1, LAST_PORTABLE_SEQ),
            Self { ms, seq } => Self::new(ms, seq - 1),
        }
    }

    /// Returns whether this is a millisecond boundary from [`before`](Self::before) rather than a
    /// real entry ID.
    pub(crate) const fn is_time_boundary(self) -> bool {
        self.seq == LAST_PORTABLE_SEQ
    }

    /// Returns the next larger ID. Saturates at [`MAX`](Self::MAX).
    #[must_use]
    pub const fn next(self) -> Self {
        match self {
            Self::MAX => self,
            Self { ms, seq: u64::MAX } => Self::new(ms + 1, 0),
            Self { ms, seq } => Self::new(ms, seq + 1),
        }
    }

    /// Parses `ms-seq`. Shorthands such as `5`, `$` and `*` are not accepted.
    #[inline]
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        match decimal::parse_id_fast(text) {
            Some((ms, seq)) => Some(Self { ms, seq }),
            None => Self::parse_any(text),
        }
    }

    #[cold]
    fn parse_any(text: &[u8]) -> Option<Self> {
        let (ms, rest) = decimal::split(text)?;
        let seq = decimal::parse(rest.strip_prefix(b"-")?)?;
        Some(Self { ms, seq })
    }

    /// Formats the ID into `buf` and returns the written bytes.
    pub(crate) fn encode(self, buf: &mut [u8; MAX_ID_BYTES]) -> &[u8] {
        let end = self.write(buf, 0);
        &buf[..end]
    }

    /// Writes the id at `buf[at..]` and returns where it ends. Panics when the buffer is too short.
    pub(super) fn write(self, buf: &mut [u8], at: usize) -> usize {
        let dash = decimal::write(buf, at, self.ms);
        buf[dash] = b'-';
        decimal::write(buf, dash + 1, self.seq)
    }
}

impl FromStr for StreamId {
    type Err = Error;

    /// # Errors
    ///
    /// [`ErrorKind::Argument`] when the text is not two unsigned 64-bit decimals joined by `-`.
    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text.as_bytes()).ok_or_else(|| {
            let message = format!("{text:?} is not of the form 1726000000000-0");
            Error::new(ErrorKind::Argument, "stream id", message)
        })
    }
}

impl Serialize for StreamId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for StreamId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?
            .parse()
            .map_err(de::Error::custom)
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}

impl fmt::Debug for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const I64_MAX: u64 = i64::MAX as u64;

    fn id(text: &str) -> StreamId {
        text.parse().unwrap()
    }

    #[test]
    fn text_format_matches_redis() {
        for (ms, seq, text) in [
            (0, 0, "0-0"),
            (1, 0, "1-0"),
            (1_726_000_000_000, 42, "1726000000000-42"),
            (I64_MAX, 0, "9223372036854775807-0"),
            (0, I64_MAX, "0-9223372036854775807"),
            (
                u64::MAX,
                u64::MAX,
                "18446744073709551615-18446744073709551615",
            ),
        ] {
            let parsed = id(text);
            assert_eq!(parsed, StreamId::new(ms, seq));
            assert_eq!(serde_json::to_value(parsed).unwrap(), text);
            assert_eq!(parsed, serde_json::from_value(text.into()).unwrap());
            assert_eq!((parsed.ms(), parsed.seq()), (ms, seq));
            assert_eq!(format!("{parsed} {parsed:?}"), format!("{text} {text}"));
            assert_eq!(parsed.encode(&mut [0; MAX_ID_BYTES]), text.as_bytes());
        }
        assert_eq!(id("0018446744073709551615-007"), StreamId::new(u64::MAX, 7));
        assert_eq!(StreamId::default(), StreamId::MIN);
    }

    #[test]
    fn invalid_ids_are_rejected() {
        for text in [
            "",
            "-",
            "123",
            "-5",
            "5-",
            "abc-1",
            "1-abc",
            "1-2-3",
            " 1-2",
            "1-2 ",
            "+1-2",
            "1-+2",
            "-1--2",
            "1,000-0",
            "99999999999999999999-0",
            "18446744073709551616-0",
            "0-18446744073709551616",
            "$",
            ">",
            "+",
            "*",
            "1-*",
            "0-0|",
            "１-０",
        ] {
            assert_eq!(StreamId::parse(text.as_bytes()), None, "{text}");
            let e = text.parse::<StreamId>().unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Argument);
            assert!(e.to_string().contains(&format!("{text:?}")), "{e}");
        }
    }

    #[test]
    fn ids_compare_as_numbers() {
        let mut ids = ["2-0", "1-10", "10-0", "9-0", "1-9", "0-0"].map(id);
        ids.sort_unstable();
        assert_eq!(ids, ["0-0", "1-9", "1-10", "2-0", "9-0", "10-0"].map(id));
        assert!(
            ids.iter()
                .all(|i| (StreamId::MIN..=StreamId::MAX).contains(i))
        );
    }

    #[test]
    fn ids_convert_to_and_from_timestamps() {
        let t = clock::parse_timestamp("2024-09-10T20:26:40.123999Z").unwrap();
        let east = clock::parse_timestamp("2024-09-10T22:26:40.123999+02:00").unwrap();
        let start = StreamId::starting_at(t);
        assert_eq!(start, id("1726000000123-0"));
        assert_eq!(StreamId::starting_at(east), start);
        assert_eq!(
            id("1726000000123-9").timestamp(),
            clock::parse_timestamp("2024-09-10T20:26:40.123Z").unwrap()
        );
        assert_eq!(
            StreamId::starting_at(UNIX_EPOCH - Duration::from_secs(1)),
            StreamId::MIN
        );
        assert_eq!(
            StreamId::starting_at(StreamId::MAX.timestamp()).ms(),
            u64::MAX
        );
    }

    #[test]
    fn before_and_next_cross_millisecond_boundaries() {
        for (of, before) in [
            ("0-0", "0-0"),
            ("0-1", "0-0"),
            ("5-3", "5-2"),
            ("5-0", "4-9223372036854775807"),
            ("1-0", "0-9223372036854775807"),
        ] {
            assert_eq!(id(of).before(), id(before));
        }

        for (of, next) in [
            ("0-0", "0-1"),
            ("5-3", "5-4"),
            ("5-9223372036854775807", "5-9223372036854775808"),
            ("5-18446744073709551615", "6-0"),
        ] {
            assert_eq!(id(of).next(), id(next));
        }
        assert_eq!(StreamId::MAX.next(), StreamId::MAX);
    }

    proptest! {
        #[test]
        fn ids_round_trip_and_keep_their_order(a in any::<(u64, u64)>(), b in any::<(u64, u64)>()) {
            let x = StreamId::new(a.0, a.1);
            let y = StreamId::new(b.0, b.1);
            let mut buf = [0; MAX_ID_BYTES];
            prop_assert_eq!(StreamId::parse(x.encode(&mut buf)), Some(x));
            prop_assert_eq!(x.to_string().parse::<StreamId>().unwrap(), x);
            prop_assert_eq!(x.cmp(&y), a.cmp(&b));
            prop_assert!(x.before() <= x && x <= x.next());
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            if let Some(id) = StreamId::parse(&bytes) {
                prop_assert_eq!(StreamId::parse(id.to_string().as_bytes()), Some(id));
            }
        }
    }
}
