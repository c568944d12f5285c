//! The low watermark: the ID up to which all readers have processed a stream, and up to which it
//! may be trimmed.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use crate::{
    error::Result,
    net::{
        Connection,
        commands::{self, GroupInfo, StreamInfo},
    },
    topic::{CommitMode, Registry, Topic, read_existing, stream_users},
    wire::{Keys, Ordinal, PartitionStream, PositionValue, StreamId},
};

/// The progress of one reader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReaderProgress {
    /// All entries up to this ID are processed. With their approximate number since the stream was created, if known.
    At(StreamId, Option<u64>),
    /// A consumer whose position or group is missing, or beyond the end of the stream.
    Missing,
    /// A consumer that does not store its progress.
    Untracked,
}

/// An ordered consumer or consumer group that reads a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PartitionReader {
    pub(crate) name: String,
    pub(crate) progress: ReaderProgress,
}

/// A consumer whose stored position must be read.
struct PositionLookup<'a> {
    name: &'a str,
    /// Whether it has registered itself. Otherwise a scan has found it.
    has_registered: bool,
    /// Whether a scan has found it so recently that it may still store its first position.
    is_new: bool,
}

/// Returns the readers of a partition: the groups on its stream or on partition 0, the topic's
/// registered consumers, and the consumers of other topics that list the stream. A caller that has
/// scanned without registering the result passes it as `unregistered`.
pub(crate) fn readers(
    connection: &mut Connection,
    keys: &Keys,
    location: PartitionStream<'_>,
    unregistered: &BTreeSet<String>,
    timeout: Duration,
) -> Result<Vec<PartitionReader>> {
    let PartitionStream {
        topic,
        partition,
        key: stream,
    } = location;
    commands::require_stable_slot(connection, &keys.topic_meta(topic), timeout)?;
    let Registry { modes, mut found } = Registry::read(connection, keys, topic, timeout)?;
    let groups = commands::xinfo_groups(stream).run(connection, timeout)?;
    let mut readers = Vec::new();
    let mut add = |name: &str, progress| {
        let name = name.to_owned();
        readers.push(PartitionReader { name, progress });
    };

    let mut positions = Vec::new();
    for (name, mode) in &modes {
        match mode {
            CommitMode::Untracked => add(name, ReaderProgress::Untracked),
            CommitMode::Positions => positions.push(PositionLookup {
                name,
                has_registered: true,
                is_new: false,
            }),
            CommitMode::Group | CommitMode::DeletingGroup => {
                if !groups.iter().any(|g| g.name == name.as_bytes()) {
                    add(name, ReaderProgress::Missing);
                }
            }
        }
    }

    for name in unregistered.iter().filter(|n| !modes.contains_key(*n)) {
        found.entry(name.clone()).or_insert(true);
    }
    for (name, &is_new) in &found {
        positions.push(PositionLookup {
            name,
            has_registered: false,
            is_new,
        });
    }

    // Read all positions in one round trip.
    let requests: Vec<_> = positions
        .iter()
        .flat_map(|PositionLookup { name, is_new, .. }| {
            let key = keys.positions(topic, name);
            let meta = keys.positions_meta(topic, name);
            // A consumer holds leases before it stores its first position.
            let is_group = groups.iter().any(|g| g.name == name.as_bytes());
            let leases = (*is_new && !is_group).then(|| keys.ownership(topic, name));
            [
                commands::exists((&key, leases)).into_cmd(),
                commands::hget::<Value>(&key, partition).into_cmd(),
                commands::hget::<Value>(meta, format!("{partition}:ordinal")).into_cmd(),
            ]
        })
        .collect();
    let mut replies = connection.pipeline(&requests, timeout)?.into_iter();
    for PositionLookup {
        name,
        has_registered,
        ..
    } in positions
    {
        let mut reply = || replies.next().unwrap_or(Ok(Value::Nil));
        let exists = reply()?;
        let position = reply()?;
        let ordinal = reply().ok();
        match parse_progress(&position, ordinal.as_ref()) {
            Some(progress) => add(name, progress),
            None if has_registered || matches!(exists, Value::Int(1..)) => {
                add(name, ReaderProgress::Missing);
            }
            // The consumer of another client was deleted, or stores no progress.
            None => {}
        }
    }

    for group in &groups {
        let progress = group_progress(connection, stream, group, timeout)?;
        add(&group.display_name(), progress);
    }

    let mut first = keys.first_stream(topic, partition, stream);
    if keys.is_existing(stream) {
        let recorded = read_existing(keys, topic).run(connection, timeout)?;
        first = recorded
            .and_then(|e| e.keys.into_iter().next())
            .unwrap_or(first);

        // Other topics can list the same stream.
        for user in stream_users(connection, stream, timeout)? {
            let progress = match user.mode {
                _ if user.is_of_topic(keys, topic) => continue,
                CommitMode::Untracked => ReaderProgress::Untracked,
                CommitMode::Positions => {
                    let position = commands::hget::<Vec<u8>>(user.positions_key()?, user.partition);
                    let position = position.run(connection, timeout)?;
                    let position = position.and_then(|value| PositionValue::parse(&value));
                    position.map_or(ReaderProgress::Missing, |p| ReaderProgress::At(p.id, None))
                }
                _ if groups.iter().any(|g| g.name == user.consumer.as_bytes()) => continue,
                _ => ReaderProgress::Missing,
            };

            add(
                &format!("{} of {user}", user.consumer.escape_debug()),
                progress,
            );
        }
    }

    if partition > 0 {
        // An unregistered group may not exist yet on a partition that was added later.
        for group in commands::xinfo_groups(first).run(connection, timeout)? {
            let name = group.display_name();
            let progress = ReaderProgress::Missing;
            if readers.iter().all(|reader| reader.name != name) {
                readers.push(PartitionReader { name, progress });
            }
        }
    }

    // Query the stream last, so that a concurrent commit does not appear to be beyond its end.
    let info = StreamInfo::without_bodies(connection, stream, timeout)?;
    for reader in &mut readers {
        if matches!(reader.progress, ReaderProgress::At(id, _) if !info.is_valid_position(id)) {
            reader.progress = ReaderProgress::Missing;
        }
    }
    Ok(readers)
}

/// Returns the position before a group's oldest pending or undelivered entry.
fn group_progress(
    c: &mut Connection,
    stream: &[u8],
    group: &GroupInfo,
    timeout: Duration,
) -> Result<ReaderProgress> {
    let mut at = group.delivered;
    let summary = commands::xpending_summary(stream, &group.name);
    if group.pending > 0
        && let Some(first) = summary.run(c, timeout)?.first
    {
        at = at.min(first.before());
    }
    let ordinal = group.read.map(|read| read.saturating_sub(group.pending));
    Ok(ReaderProgress::At(at, ordinal))
}

/// Parses a stored position and its ordinal. Returns `None` if the position is missing or invalid.
fn parse_progress(position: &Value, ordinal: Option<&Value>) -> Option<ReaderProgress> {
    let bytes = |value| redis::from_redis_value_ref::<Vec<u8>>(value).ok();
    let ordinal = ordinal.and_then(|value| Ordinal::parse(&bytes(value)?));
    let id = PositionValue::parse(&bytes(position)?)?.id;
    Some(ReaderProgress::At(id, ordinal.map(|o| o.entries)))
}

/// Like [`readers`], for a topic that this process uses.
pub(super) fn readers_of(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    timeout: Duration,
) -> Result<Vec<PartitionReader>> {
    let key = topic.stream(partition);
    let location = PartitionStream {
        topic: &topic.name,
        partition,
        key: key.as_bytes(),
    };
    readers(c, &topic.keys, location, &BTreeSet::new(), timeout)
}

/// Returns the lowest position and the readers at it. A missing position or group counts as 0-0.
/// Returns `None` if no reader stores its progress.
pub(crate) fn slowest(readers: &[PartitionReader]) -> Option<(StreamId, Vec<&str>)> {
    let position = |reader: &PartitionReader| match reader.progress {
        ReaderProgress::At(id, _) => Some(id),
        ReaderProgress::Missing => Some(StreamId::MIN),
        ReaderProgress::Untracked => None,
    };
    let low = readers.iter().filter_map(position).min()?;
    let at_low = readers.iter().filter(|r| position(r) == Some(low));
    Some((low, at_low.map(|r| &*r.name).collect()))
}

#[cfg(test)]
mod tests {
    use ReaderProgress::{Missing, Untracked};

    use super::*;

    #[test]
    fn watermark_is_position_of_slowest_reader() {
        let at = |ms| ReaderProgress::At(StreamId::new(ms, 0), None);
        let rows: [(&[ReaderProgress], _); 7] = [
            (&[], None),
            (&[at(5)], Some((5, "a"))),
            (&[at(5), at(3), at(9)], Some((3, "b"))),
            (&[at(3), at(5), at(3)], Some((3, "ac"))),
            (&[at(3), Missing], Some((0, "b"))),
            (&[Untracked, at(3)], Some((3, "b"))),
            (&[Untracked], None),
        ];
        for (states, expected) in rows {
            let names = ["a", "b", "c"].map(String::from).into_iter();
            let reader = |(name, &progress)| PartitionReader { name, progress };
            let readers: Vec<_> = names.zip(states).map(reader).collect();
            let found = slowest(&readers).map(|(low, names)| (low.ms(), names.concat()));
            let expected = expected.map(|(low, names): (_, &str)| (low, names.to_owned()));
            assert_eq!(found, expected, "{states:?}");
        }
    }
}
