//! The processed messages after the position, under `concurrency`.
//!
//! They are committed with the position. The next owner reads from the position and skips them, so ordinals and gap
//! detection work as usual. A range can be ignored at any time, which only redelivers its messages. It is used if:
//!
//! - The stored position, including its writer, is the one that it was committed with. A reset deletes the ranges.
//! - The stream still has the *anchor*. After a failover or in a recreated stream, an ID can belong to another message.
//!
//! Jumping past the ranges would be faster than reading them again. But gap detection counts the entries that a lane
//! reads, and could then miss the deletion of an unprocessed message.

use std::fmt;

use crate::wire::StreamId;

/// An entry that identifies the stream in which the ranges were processed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct RangeAnchor {
    pub(crate) id: StreamId,
    pub(crate) fingerprint: u64,
}

/// Stored as the ID and fingerprint of the anchor, followed by the two IDs of each range.
#[derive(Clone, Default, Debug)]
pub(crate) struct ProcessedRanges {
    /// The last entry that was read. Ranges do not apply after it.
    pub(crate) anchor: RangeAnchor,
    /// Ascending. Each excludes its first ID and includes its second.
    pub(crate) ranges: Vec<(StreamId, StreamId)>,
}

impl ProcessedRanges {
    /// Returns `None` unless `stored` is valid and starts with the value of the `position`.
    pub(crate) fn parse(stored: &[u8], position: &[u8]) -> Option<Self> {
        let text = str::from_utf8(stored.strip_prefix(position)?).ok()?;
        let words: Vec<_> = text.strip_prefix(' ')?.split(' ').collect();
        let id = |word: &str| StreamId::parse(word.as_bytes());
        let anchor = RangeAnchor {
            id: id(words[0])?,
            fingerprint: words.get(1)?.parse().ok()?,
        };
        let range = |pair: &[&str]| Some((id(pair[0])?, id(pair.get(1)?)?));
        let ranges = words[2..].chunks(2).map(range).collect::<Option<_>>()?;
        Some(Self { anchor, ranges })
    }

    /// Returns `true` if any range extends beyond `id`.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn ends_after(&self, id: StreamId) -> bool {
        self.ranges.last().is_some_and(|(_, through)| *through > id)
    }

    pub(crate) fn contains(&self, id: StreamId) -> bool {
        let at = self.ranges.partition_point(|(_, through)| *through < id);
        id <= self.anchor.id && self.ranges.get(at).is_some_and(|(after, _)| *after < id)
    }
}

impl fmt::Display for ProcessedRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.anchor.id, self.anchor.fingerprint)?;
        self.ranges
            .iter()
            .try_for_each(|(after, through)| write!(f, " {after} {through}"))
    }
}
