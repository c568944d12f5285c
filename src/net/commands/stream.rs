//! Commands that read and delete stream entries. All ID ranges are inclusive.

use std::{collections::HashMap, time::Duration};

use redis::Value;

use super::{
    request::{Parsed, Request, request, script},
    work::Work,
};
use crate::{
    base::clock,
    net::scripts::scripts,
    wire::{StreamId, packed},
};

scripts! {
    RANGE_IDS = "range_ids", "no-writes", [work, "prelude/range"];
}

type Fields = Vec<(Vec<u8>, Vec<u8>)>;
type RawEntries = Vec<(Vec<u8>, Fields)>;

/// The ID and the field-value pairs of an entry.
pub(crate) type StreamEntry = (StreamId, Fields);

pub(crate) fn xlen(key: impl AsRef<[u8]>) -> Request<u64> {
    request("XLEN", key.as_ref())
}

pub(crate) fn xrange(
    key: impl AsRef<[u8]>,
    min: StreamId,
    max: StreamId,
    count: usize,
) -> Request<Vec<StreamEntry>> {
    let args = (key.as_ref(), bound(min), bound(max), "COUNT", count);
    request("XRANGE", args).try_map(parse_entries)
}

/// Like [`xrange`], but omits the bodies unless scripts are denied. Can return fewer entries than the range has, but at
/// least one.
pub(crate) fn xrange_ids(
    key: impl AsRef<[u8]>,
    min: StreamId,
    max: StreamId,
    count: usize,
) -> Request<Vec<StreamEntry>> {
    let key = key.as_ref();
    let count = count.min(Work::SCRIPT_READ.per_round_trip());
    let args = ("XRANGE", bound(min), bound(max), count);
    xrange(key, min, max, count).prefer(script(&RANGE_IDS, key, args))
}

pub(crate) fn xrevrange(
    key: impl AsRef<[u8]>,
    max: StreamId,
    min: StreamId,
    count: usize,
) -> Request<Vec<StreamEntry>> {
    let args = (key.as_ref(), bound(max), bound(min), "COUNT", count);
    request("XREVRANGE", args).try_map(parse_entries)
}

/// Returns the ID of the oldest message in a range.
pub(crate) fn first_id(
    key: impl AsRef<[u8]>,
    min: StreamId,
    max: StreamId,
) -> Request<Option<StreamId>> {
    first_entry_without_body(key, min, max).map(|found| found.map(|(id, _)| id))
}

/// Like [`first_id`], and also returns the entry that contains the message.
pub(super) fn first_entry(
    key: impl AsRef<[u8]>,
    min: StreamId,
    max: StreamId,
) -> Request<Option<(StreamId, StreamEntry)>> {
    xrange(key, min, packed_bound(max), 1).map(move |entries| first_message(entries, min, max))
}

/// Like [`first_entry`], with the fields that [`xrange_ids`] returns.
pub(super) fn first_entry_without_body(
    key: impl AsRef<[u8]>,
    min: StreamId,
    max: StreamId,
) -> Request<Option<(StreamId, StreamEntry)>> {
    xrange_ids(key, min, packed_bound(max), 1).map(move |entries| first_message(entries, min, max))
}

/// The ID of the packed entry that contains `max` can be above it, but has the same millisecond.
fn packed_bound(max: StreamId) -> StreamId {
    StreamId::new(max.ms(), u64::MAX)
}

fn first_message(
    entries: Vec<StreamEntry>,
    min: StreamId,
    max: StreamId,
) -> Option<(StreamId, StreamEntry)> {
    let entry = entries.into_iter().next()?;
    let id = first_packed_id(&entry).map_or(entry.0, |first| first.max(min));
    (id <= max).then_some((id, entry))
}

/// Returns the ID of the first message if the entry is packed.
pub(super) fn first_packed_id(entry: &StreamEntry) -> Option<StreamId> {
    let (id, fields) = entry;
    let (name, value) = fields.first()?;
    packed::first_id(*id, name, value)
}

/// Returns the number of entries that were ever added, or 0 if the stream does not exist. The reply includes two bodies.
pub(crate) fn entries_added(key: &str) -> Request<i64> {
    let parse = |info: HashMap<String, Value>| match info.get("entries-added") {
        Some(Value::Int(added)) => Ok(*added),
        _ => Err("entries-added is missing".to_owned()),
    };
    request("XINFO", ("STREAM", key))
        .try_map(parse)
        .allow_missing()
}

/// Returns the ID of the newest entry.
pub(crate) fn last_id(key: impl AsRef<[u8]>) -> Request<Option<StreamId>> {
    last_id_up_to(key.as_ref(), StreamId::MAX)
}

/// Returns the highest entry ID that is at most `max`. The reply omits the body unless scripts are denied.
pub(crate) fn last_id_up_to(key: &[u8], max: StreamId) -> Request<Option<StreamId>> {
    let args = ("XREVRANGE", bound(max), "-", 1);
    xrevrange(key, max, StreamId::MIN, 1)
        .prefer(script(&RANGE_IDS, key, args))
        .map(|entries| entries.first().map(|(id, _)| *id))
}

/// Returns the key and entries of each stream that has entries after its ID. Does not block if
/// `wait` is zero.
pub(crate) fn xread(
    keys: &[String],
    after: &[StreamId],
    count: usize,
    wait: Duration,
) -> Request<Vec<(String, Vec<StreamEntry>)>> {
    let block = (!wait.is_zero()).then(|| ("BLOCK", clock::ceil_ms(wait)));
    let args = ("COUNT", count, block, "STREAMS", keys, id_args(after));
    let parse = |(key, entries)| Ok((key, parse_entries(entries)?));
    request("XREAD", args).try_map(move |streams: Vec<_>| streams.into_iter().map(parse).collect())
}

pub(crate) fn xdel(key: impl AsRef<[u8]>, ids: &[StreamId]) -> Request<u64> {
    request("XDEL", (key.as_ref(), id_args(ids)))
}

pub(crate) fn id_args(ids: &[StreamId]) -> Vec<String> {
    ids.iter().map(StreamId::to_string).collect()
}

/// Formats one end of an ID range.
pub(super) fn bound(id: StreamId) -> String {
    match id {
        StreamId::MIN => "-".into(),
        StreamId::MAX => "+".into(),
        id => id.to_string(),
    }
}

pub(super) fn parse_id(id: &[u8]) -> Parsed<StreamId> {
    StreamId::parse(id).ok_or_else(|| "the reply contains an invalid entry ID".into())
}

fn parse_entries(entries: RawEntries) -> Parsed<Vec<StreamEntry>> {
    let parse = |(id, fields): (Vec<u8>, _)| Ok((parse_id(&id)?, fields));
    entries.into_iter().map(parse).collect()
}
