//! Computes the lag of a consumer group from `XINFO GROUPS` and `XPENDING` samples.

use std::time::Duration;

use redis::{FromRedisValue, Value};

use crate::{
    base::clock,
    net::commands::{self, StreamInfo},
    wire::{Ordinal, StreamId},
};

/// The `XINFO GROUPS` fields of one group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupSample {
    /// `last-delivered-id`.
    pub(crate) delivered: StreamId,
    /// The number of delivered but unacknowledged entries.
    pub(crate) pending: u64,
    /// `entries-read`, which Redis cannot always provide.
    pub(crate) read: Option<u64>,
    /// Whether Redis reports a `lag` of 0.
    pub(crate) is_at_end: bool,
}

impl GroupSample {
    /// Derives the state of a stream of `length` entries from a group that has read all of them. The oldest entry is
    /// unknown, and does not matter to such a group.
    pub(crate) fn stream(&self, length: u64) -> Option<StreamInfo> {
        // A start time can be after the end of the stream.
        let is_at_entry = self.is_at_end && !self.delivered.is_time_boundary();
        let added = self.read.filter(|_| is_at_entry)?;
        let newest = (length > 0).then_some(self.delivered);
        Some(StreamInfo {
            first: newest,
            newest,
            last: self.delivered,
            added,
            removed: added.checked_sub(length)?,
            ..StreamInfo::default()
        })
    }
}

/// A summary of the first pending entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct PendingSample {
    /// The longest idle time.
    pub(crate) oldest_idle: Option<Duration>,
    /// The highest delivery count.
    pub(crate) max_deliveries: Option<u64>,
    /// The second oldest entry. The oldest may be in a long handler call, and this one waits for it.
    pub(crate) waiting: Option<StreamId>,
}

/// A stream ID for which the number of entries added up to it is known exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LagAnchor {
    id: StreamId,
    ordinal: u64,
    read: Option<u64>,
}

/// Computes the group's ordinal. Redis reports wrong `lag` and `entries-read` values after unread
/// entries are trimmed, but the increase of `entries-read` since the `last` anchor is reliable.
pub(crate) fn anchor(
    stream: &StreamInfo,
    group: &GroupSample,
    last: Option<&LagAnchor>,
) -> Option<LagAnchor> {
    let id = group.delivered;
    let read = group.read;
    let ordinal = match stream.first {
        Some(first) if id < first => Some(stream.removed),
        Some(_) if id < stream.newest.unwrap_or(stream.last) => {
            mid_stream_ordinal(stream, group, last)
        }
        _ => Some(stream.added),
    };
    ordinal.map(|ordinal| LagAnchor { id, ordinal, read })
}

/// Computes the ordinal of a group that is between the first and last entry.
fn mid_stream_ordinal(
    stream: &StreamInfo,
    group: &GroupSample,
    last: Option<&LagAnchor>,
) -> Option<u64> {
    if let Some(last) = last {
        if last.id == group.delivered {
            return Some(last.ordinal);
        }
        // The increase is valid only if no entry after the previous anchor was trimmed.
        let intact = stream.removed <= last.ordinal || stream.first <= Some(last.id);
        if last.id < group.delivered && intact {
            return Some(last.ordinal + group.read?.checked_sub(last.read?)?);
        }
    }

    group.read.filter(|_| stream.removed == 0)
}

impl LagAnchor {
    /// Derives an anchor from the ordinal that a checkpoint had stored before the group was sampled.
    pub(crate) fn from_stored(stored: Ordinal, group: &GroupSample) -> Option<Self> {
        let id = group.delivered;
        let read = group.read;
        let ordinal = stored.for_group(id, read)?;
        Some(Self { id, ordinal, read })
    }

    /// Returns the number of entries after the anchor.
    pub(crate) fn unread(&self, stream: &StreamInfo) -> Option<u64> {
        stream.entries_after(self.id, Some(self.ordinal))
    }
}

/// Finds a group in an `XINFO GROUPS` reply. Returns `None` if it is absent or the reply is
/// malformed.
pub(crate) fn parse_group(reply: &[u8], name: &[u8]) -> Option<GroupSample> {
    let groups = commands::parse_groups(decode(reply)?).ok()?;
    let group = groups.iter().find(|group| group.name == name)?;
    Some(GroupSample {
        delivered: group.delivered,
        pending: group.pending,
        read: group.read,
        is_at_end: group.lag == Some(0),
    })
}

/// Summarizes an extended `XPENDING` reply. Returns the default if the reply is malformed.
pub(crate) fn parse_pending(reply: &[u8]) -> PendingSample {
    // ID, member, idle milliseconds and delivery count.
    let entries: Vec<(String, Value, i64, u64)> = decode(reply).unwrap_or_default();
    // An entry that `XNACK` released has no idle time. Its age reveals it if no member claims it.
    let age = |id| {
        clock::wall()
            .duration_since(StreamId::parse(id)?.checked_timestamp()?)
            .ok()
    };
    let idle = entries
        .iter()
        .map(|(id, _, ms, _)| match u64::try_from(*ms) {
            Ok(ms) => Duration::from_millis(ms),
            Err(_) => age(id.as_bytes()).unwrap_or_default(),
        });

    PendingSample {
        oldest_idle: idle.max(),
        max_deliveries: entries.iter().map(|(.., deliveries)| *deliveries).max(),
        waiting: entries
            .get(1)
            .and_then(|(id, ..)| StreamId::parse(id.as_bytes())),
    }
}

/// Decodes a complete reply.
pub(super) fn decode<T: FromRedisValue>(reply: &[u8]) -> Option<T> {
    redis::from_redis_value(redis::parse_redis_value(reply).ok()?).ok()
}

#[cfg(test)]
mod tests;
