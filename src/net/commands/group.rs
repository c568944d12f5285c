//! Consumer group commands.

use std::{ops::RangeInclusive, time::Duration};

use redis::Value;

use super::{
    request::{Request, request},
    stream::{bound, id_args, parse_id},
};
use crate::wire::StreamId;

/// An entry that was delivered to a group member and is not acknowledged.
pub(crate) struct PendingEntry {
    pub(crate) id: StreamId,
    pub(crate) member: String,
    pub(crate) idle: Duration,
    pub(crate) deliveries: u64,
}

#[derive(Default)]
pub(crate) struct PendingSummary {
    /// The ID of the oldest pending entry.
    pub(crate) first: Option<StreamId>,
    /// The members that have pending entries.
    pub(crate) members: Vec<String>,
}

/// Lists the pending entries in an inclusive ID range, optionally only those of one member.
pub(crate) fn xpending(
    key: impl AsRef<[u8]>,
    group: &str,
    range: RangeInclusive<StreamId>,
    count: usize,
    member: Option<&str>,
) -> Request<Vec<PendingEntry>> {
    let parse = |(id, member, idle, deliveries): (Vec<u8>, Vec<u8>, i64, _)| {
        Ok(PendingEntry {
            id: parse_id(&id)?,
            member: String::from_utf8_lossy(&member).into(),
            // The idle time is -1 for an entry that `XNACK` released.
            idle: Duration::from_millis(u64::try_from(idle).unwrap_or(0)),
            deliveries,
        })
    };

    let (min, max) = range.into_inner();
    let args = (key.as_ref(), group, bound(min), bound(max), count, member);
    request("XPENDING", args).try_map(move |all: Vec<_>| all.into_iter().map(parse).collect())
}

/// Returns the ID of the oldest pending entry that has been idle for at least `min_idle`.
pub(crate) fn first_pending(
    key: impl AsRef<[u8]>,
    group: impl AsRef<[u8]>,
    min_idle: Duration,
) -> Request<Option<StreamId>> {
    let idle = ("IDLE", min_idle.as_millis() as u64);
    let parse = |entries: Vec<(Vec<u8>, Value, Value, Value)>| {
        entries.first().map(|(id, ..)| parse_id(id)).transpose()
    };
    request(
        "XPENDING",
        (key.as_ref(), group.as_ref(), idle, "-", "+", 1),
    )
    .try_map(parse)
}

/// The cost grows with the number of members in the group.
pub(crate) fn xpending_summary(
    key: impl AsRef<[u8]>,
    group: impl AsRef<[u8]>,
) -> Request<PendingSummary> {
    type GroupReply = (Value, Option<Vec<u8>>, Value, Vec<(Vec<u8>, Value)>);
    let name = |(name, _): &(Vec<u8>, _)| String::from_utf8_lossy(name).into();
    let parse = move |(_, first, _, members): GroupReply| PendingSummary {
        first: first.as_deref().and_then(StreamId::parse),
        members: members.iter().map(name).collect(),
    };
    request("XPENDING", (key.as_ref(), group.as_ref())).map(parse)
}

pub(crate) fn xack(key: impl AsRef<[u8]>, group: &str, ids: &[StreamId]) -> Request<()> {
    request("XACK", (key.as_ref(), group, id_args(ids)))
}

/// Creates a group, and its stream if necessary. `start` is an ID or `$`.
pub(crate) fn xgroup_create(key: &[u8], group: &str, start: &str) -> Request<()> {
    request("XGROUP", ("CREATE", key, group, start, "MKSTREAM"))
}

/// Moves a group. `entries_read` is -1 if unknown.
pub(crate) fn xgroup_setid(
    key: impl AsRef<[u8]>,
    group: &str,
    id: StreamId,
    entries_read: i64,
) -> Request<()> {
    request("XGROUP", ("SETID", key.as_ref(), group, id.to_string()))
        .arg(("ENTRIESREAD", entries_read))
}

pub(crate) fn xgroup_destroy(key: impl AsRef<[u8]>, group: &str) -> Request<()> {
    request("XGROUP", ("DESTROY", key.as_ref(), group))
}
