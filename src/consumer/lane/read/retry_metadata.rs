//! Metadata fields that precede the message's own fields in a retry stream entry.
//!
//! The first field gives the number of metadata fields, so message fields can have any name.
//! Unknown metadata fields are ignored.
//!
//! | Field | Value |
//! |---|---|
//! | `!` | Number of metadata fields, including this one |
//! | `!partition` | Original partition |
//! | `!first` | Original stream ID |
//! | `!since` | Time of the first failure in Unix ms (client clock), or 0 |
//! | `!attempts` | Retries by the error policy, including this one |
//! | `!deliveries` | Deliveries so far; defaults to `!attempts` |
//! | `!due` | After a retry was deferred: when it was first due, in Unix ms (server clock). Otherwise the entry ID has the time |
//! | `!error` | The first KiB of the last error, if any. Only operators read it |

use crate::{
    message::IndexEntry,
    wire::{StreamId, decimal, resp::Cursor, topic::parse_partition, truncate_error},
};

/// A retried message's original location and earlier failures.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RetryMetadata {
    pub(crate) partition: u32,
    pub(crate) first: StreamId,
    pub(crate) since_ms: u64,
    pub(crate) attempts: u32,
    /// Includes deliveries under earlier entry IDs.
    pub(crate) deliveries: u32,
    pub(crate) first_due_ms: Option<u64>,
}

impl RetryMetadata {
    /// Creates metadata with no failures, as for a replayed message.
    pub(crate) fn new(partition: u32, first: StreamId) -> Self {
        Self {
            partition,
            first,
            since_ms: 0,
            attempts: 0,
            deliveries: 0,
            first_due_ms: None,
        }
    }

    /// Returns the metadata fields in stored form. `error` can be empty.
    pub(crate) fn pairs(&self, error: &str) -> Vec<(&'static str, String)> {
        let mut pairs = vec![
            ("!partition", self.partition.to_string()),
            ("!first", self.first.to_string()),
            ("!since", self.since_ms.to_string()),
            ("!attempts", self.attempts.to_string()),
            ("!deliveries", self.deliveries.to_string()),
        ];
        pairs.extend(self.first_due_ms.map(|ms| ("!due", ms.to_string())));
        if !error.is_empty() {
            pairs.push(("!error", truncate_error(error).into()));
        }

        let count = pairs.len() + 1;
        pairs.insert(0, ("!", count.to_string()));
        pairs
    }

    /// Parses and strips the metadata fields from `record`. Returns `None` and leaves it unchanged
    /// if they are missing or invalid.
    pub(crate) fn strip(bytes: &[u8], record: &mut IndexEntry) -> Option<Self> {
        let (origin, end, count) = Self::parse(bytes, record.fields, record.pairs)?;
        record.fields = end;
        record.pairs -= count;
        Some(origin)
    }

    /// Parses the first of the `pairs` fields at offset `fields`. Also returns the end and number of the metadata fields.
    pub(crate) fn parse(bytes: &[u8], fields: u32, pairs: u32) -> Option<(Self, u32, u32)> {
        let mut c = Cursor::new(bytes, fields as usize);
        let mut pair = || {
            let name = c.text().ok()??;
            let value = c.text().ok()??;
            Some((name.of(bytes), value.of(bytes), c.at()))
        };
        let (name, count, _) = pair().filter(|_| pairs > 0)?;
        let count = u32::try_from(decimal::parse(count)?).ok()?;
        if name != b"!" || count == 0 || count > pairs {
            return None;
        }

        let mut partition = None;
        let mut first = None;
        let mut at = 0;
        let mut since_ms = 0;
        let mut attempts = 0;
        let mut deliveries = None;
        let mut first_due_ms = None;
        for _ in 1..count {
            let (name, value, end) = pair()?;
            at = end;
            match name {
                b"!partition" => partition = parse_partition(value),
                b"!first" => first = StreamId::parse(value),
                b"!since" => since_ms = decimal::parse(value)?,
                b"!attempts" => attempts = u32::try_from(decimal::parse(value)?).ok()?,
                b"!deliveries" => deliveries = Some(u32::try_from(decimal::parse(value)?).ok()?),
                b"!due" => first_due_ms = decimal::parse(value),
                _ => {}
            }
        }

        let origin = Self {
            partition: partition?,
            first: first?,
            since_ms,
            attempts,
            deliveries: deliveries.unwrap_or(attempts),
            first_due_ms,
        };
        Some((origin, at as u32, count))
    }
}
