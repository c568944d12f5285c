//! Reads the latest messages of a topic with `keep_latest`.

use std::ops::Range;

use streamlane::admin::{Admin, entries::StoredEntry};

use super::{keys, route::MAX_OFFSET, rows::Row};
use crate::output::format::format_time;

/// Each page reads the earlier ones again, so the list ends after this many bytes.
const MAX_READ_BYTES: usize = 64 << 20;

/// The state of one key.
pub(super) enum Current {
    Value(Box<Row>),
    /// Has the time of the deletion.
    Deleted(String),
    /// The key was never published, or its deletion was freed.
    Unknown,
    /// Has an error that a retry does not fix.
    Failed(String),
}

impl Current {
    /// Reads the first stored key that the text `find` can mean. Fails only in an outage, so that a search can still show
    /// the retained messages.
    pub(super) fn read(admin: &Admin, topic: &str, find: &str) -> streamlane::Result<Self> {
        let lookup = |key| admin.latest_or_deletion(topic, key).transpose();
        Ok(
            match keys::parse(find).into_iter().find_map(lookup).transpose() {
                Ok(Some(entry)) if entry.is_deletion() => {
                    let time = entry.id().checked_timestamp();
                    Self::Deleted(time.map_or(entry.id().to_string(), format_time))
                }
                Ok(Some(entry)) => Self::Value(Box::new(Row::latest(&entry))),
                Ok(None) => Self::Unknown,
                Err(e) if e.is_retryable() => return Err(e),
                Err(e) => Self::Failed(e.to_string()),
            },
        )
    }
}

/// What follows a page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Rest {
    Nothing,
    NextPage,
    /// There are more keys, but their page would be too costly.
    CutOff,
}

/// Reads the keys at these places of a listing, whose order stays the same while the table is unchanged.
pub(super) fn read(
    admin: &Admin,
    topic: &str,
    places: Range<u64>,
) -> streamlane::Result<(Vec<Row>, Rest)> {
    let mut table = admin.latest_entries(topic)?;
    let (mut rows, mut read, mut bytes) = (Vec::new(), 0, 0);
    while let Some(entries) = table.next_page((places.end + 1 - read) as usize)? {
        for entry in &entries {
            if places.contains(&read) {
                rows.push(Row::latest(entry));
            } else if bytes > MAX_READ_BYTES || read > MAX_OFFSET {
                return Ok((rows, Rest::CutOff));
            } else if read == places.end {
                return Ok((rows, Rest::NextPage));
            }
            read += 1;
            bytes += size(entry);
        }
    }
    Ok((rows, Rest::Nothing))
}

fn size(entry: &StoredEntry) -> usize {
    entry.fields().map(|(_, value)| value.len()).sum()
}
