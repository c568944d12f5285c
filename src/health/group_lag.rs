//! Parses `XINFO GROUPS` and `XPENDING` replies, and computes the lag of a consumer group.

use std::time::Duration;

use crate::{
    commands::StreamInfo,
    resp::{Cursor, Head, ParseError},
    wire::StreamId,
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
}

/// A summary of the first pending entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct PendingSample {
    /// The longest idle time.
    pub(crate) oldest_idle: Option<Duration>,
    /// The highest delivery count.
    pub(crate) max_deliveries: Option<u64>,
}

/// A stream ID for which the number of entries added up to it is known exactly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Anchor {
    id: StreamId,
    ordinal: u64,
    read: Option<u64>,
}

fn is_at_the_end(stream: &StreamInfo, id: StreamId) -> bool {
    id >= stream.newest.unwrap_or(stream.last)
}

/// Computes the group's ordinal. Redis reports wrong `lag` and `entries-read` values after unread
/// entries are trimmed, but the increase of `entries-read` since the `last` anchor is reliable.
pub(crate) fn anchor(
    stream: &StreamInfo,
    group: &GroupSample,
    last: Option<&Anchor>,
) -> Option<Anchor> {
    let GroupSample {
        delivered: id,
        read,
        ..
    } = *group;
    let ordinal = match stream.first {
        Some(first) if id < first => Some(stream.removed),
        Some(_) if !is_at_the_end(stream, id) => mid_stream_ordinal(stream, group, last),
        _ => Some(stream.added),
    };
    ordinal.map(|ordinal| Anchor { id, ordinal, read })
}

/// Computes the ordinal of a group that is between the first and last entry.
fn mid_stream_ordinal(
    stream: &StreamInfo,
    group: &GroupSample,
    last: Option<&Anchor>,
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

impl Anchor {
    /// Returns the number of entries after the anchor.
    pub(crate) fn unread(&self, stream: &StreamInfo) -> Option<u64> {
        stream.entries_after(self.id, Some(self.ordinal))
    }
}

/// Finds a group in an `XINFO GROUPS` reply. Returns `None` if it is absent or the reply is
/// malformed.
pub(crate) fn parse_group(reply: &[u8], name: &[u8]) -> Option<GroupSample> {
    let mut c = Cursor::new(reply, 0);
    let Ok(Head::Array(groups)) = c.head() else {
        return None;
    };
    for _ in 0..groups {
        let (found, group) = next_group(&mut c, reply).ok()?;
        if found == Some(name) {
            return group;
        }
    }
    None
}

/// Parses the name and fields of the next group.
fn next_group<'a>(
    c: &mut Cursor<'_>,
    bytes: &'a [u8],
) -> Result<(Option<&'a [u8]>, Option<GroupSample>), ParseError> {
    let pairs = match c.head()? {
        Head::Array(n) => n / 2,
        Head::Map(n) => n,
        _ => return Err(ParseError::Invalid("expected a group description")),
    };
    let (mut name, mut delivered, mut pending, mut read) = (None, None, None, None);
    for _ in 0..pairs {
        let key = c.text()?.map_or(&b""[..], |key| key.of(bytes));
        let mut at_value = *c;
        c.skip()?;
        match (key, at_value.head()?) {
            (b"name", Head::Text(text)) => name = Some(text.of(bytes)),
            (b"last-delivered-id", Head::Text(id)) => delivered = StreamId::parse(id.of(bytes)),
            (b"pending", Head::Scalar(n)) => pending = number(n.of(bytes)),
            (b"entries-read", Head::Scalar(n)) => read = number(n.of(bytes)),
            _ => {}
        }
    }
    let group = delivered
        .zip(pending)
        .map(|(delivered, pending)| GroupSample {
            delivered,
            pending,
            read,
        });
    Ok((name, group))
}

/// Summarizes an extended `XPENDING` reply. Returns the default if the reply is malformed.
pub(crate) fn parse_pending(reply: &[u8]) -> PendingSample {
    let mut first = PendingSample::default();
    let mut c = Cursor::new(reply, 0);
    let Ok(Head::Array(n)) = c.head() else {
        return first;
    };
    for _ in 0..n {
        let Some((idle, deliveries)) = next_pending(&mut c, reply) else {
            return PendingSample::default();
        };
        first.oldest_idle = first.oldest_idle.max(Some(idle));
        first.max_deliveries = first.max_deliveries.max(Some(deliveries));
    }
    first
}

fn next_pending(c: &mut Cursor<'_>, bytes: &[u8]) -> Option<(Duration, u64)> {
    let Ok(Head::Array(4)) = c.head() else {
        return None;
    };
    c.skip().ok()?; // id
    c.skip().ok()?; // member
    let mut scalar = || match c.head() {
        Ok(Head::Scalar(n)) => number(n.of(bytes)),
        _ => None,
    };
    Some((Duration::from_millis(scalar()?), scalar()?))
}

/// Parses an integer reply.
pub(crate) fn parse_count(reply: &[u8]) -> Option<u64> {
    match Cursor::new(reply, 0).head() {
        Ok(Head::Scalar(n)) => number(n.of(reply)),
        _ => None,
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
