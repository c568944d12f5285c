//! The low watermark: the ID up to which all readers have processed a stream, and up to which it
//! may be trimmed.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use crate::{
    commands::{self, StreamInfo},
    error::Result,
    net::Connection,
    topic::{CommitMode, read_existing, registered, stream_users},
    wire::{Keys, PartitionStream, PositionValue, StreamId},
};

/// The progress of one reader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReaderProgress {
    /// All entries up to this ID are processed.
    At(StreamId),
    /// A consumer whose position for this partition is missing or beyond the end of the stream.
    NoPosition,
    /// A queue consumer whose group does not exist on this stream.
    NoGroup,
    /// A consumer that does not store its progress.
    Untracked,
}

/// An ordered consumer or consumer group that reads a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PartitionReader {
    pub(crate) name: String,
    pub(crate) progress: ReaderProgress,
}

/// Returns the readers of a partition: the groups on its stream or on partition 0, the topic's
/// registered consumers, those of the `unregistered` consumers that have positions or leases, and
/// the consumers of other topics that list the stream.
pub(crate) fn readers(
    connection: &mut Connection,
    keys: &Keys,
    PartitionStream {
        topic,
        partition,
        key: stream,
    }: PartitionStream<'_>,
    unregistered: &BTreeSet<String>,
    timeout: Duration,
) -> Result<Vec<PartitionReader>> {
    commands::require_stable_slot(connection, &keys.topic_meta(topic), timeout)?;
    let registered = registered(connection, keys, topic, timeout)?;
    let groups = commands::xinfo_groups(stream).run(connection, timeout)?;
    let mut readers = Vec::new();
    let mut add = |name: &str, progress| {
        let name = name.to_owned();
        readers.push(PartitionReader { name, progress });
    };
    let mut positions = Vec::new();
    for (name, mode) in &registered {
        match mode {
            CommitMode::Untracked => add(name, ReaderProgress::Untracked),
            CommitMode::Positions => positions.push((name, true)),
            CommitMode::Group | CommitMode::DeletingGroup => {
                if !groups.iter().any(|g| g.name == name.as_bytes()) {
                    add(name, ReaderProgress::NoGroup);
                }
            }
        }
    }
    let unregistered = unregistered.iter().filter(|n| !registered.contains_key(*n));
    positions.extend(unregistered.map(|name| (name, false)));
    let requests: Vec<_> = positions
        .iter()
        .flat_map(|(name, _)| {
            let key = keys.positions(topic, name);
            // A consumer holds leases before it stores its first position.
            let is_group = groups.iter().any(|g| g.name == name.as_bytes());
            let leases = (!is_group).then(|| keys.ownership(topic, name));
            let position = commands::hget::<Value>(&key, partition).into_cmd();
            [commands::exists((&key, leases)).into_cmd(), position]
        })
        .collect();
    let mut replies = connection.pipeline(&requests, timeout)?.into_iter();
    for (name, is_registered) in positions {
        let mut reply = || replies.next().unwrap_or(Ok(Value::Nil));
        let (exists, position) = (reply()?, reply()?);
        let position = match &position {
            Value::BulkString(value) => PositionValue::parse(value),
            _ => None,
        };
        match position {
            Some(position) => add(name, ReaderProgress::At(position.id)),
            None if is_registered || matches!(exists, Value::Int(1..)) => {
                add(name, ReaderProgress::NoPosition);
            }
            // The unregistered consumer was deleted.
            None => {}
        }
    }
    for group in &groups {
        let mut at = group.delivered;
        let summary = commands::xpending_summary(stream, &group.name);
        if group.pending > 0
            && let Some(first) = summary.run(connection, timeout)?.first
        {
            at = at.min(first.before());
        }
        add(&group.display_name(), ReaderProgress::At(at));
    }
    let mut first = keys.first_stream(topic, partition, stream);
    if keys.is_existing(stream) {
        let recorded = read_existing(keys, topic).run(connection, timeout)?;
        first = recorded
            .and_then(|e| e.keys.into_iter().next())
            .unwrap_or(first);
        for user in stream_users(connection, stream, timeout)? {
            let progress = match user.mode {
                _ if user.is_of_topic(keys, topic) => continue,
                CommitMode::Untracked => ReaderProgress::Untracked,
                CommitMode::Positions => {
                    let position = commands::hget::<Vec<u8>>(user.positions_key()?, user.partition);
                    let position = position.run(connection, timeout)?;
                    let position = position.and_then(|value| PositionValue::parse(&value));
                    position.map_or(ReaderProgress::NoPosition, |p| ReaderProgress::At(p.id))
                }
                _ if groups.iter().any(|g| g.name == user.consumer.as_bytes()) => continue,
                _ => ReaderProgress::NoGroup,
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
            let (name, progress) = (group.display_name(), ReaderProgress::NoGroup);
            if readers.iter().all(|reader| reader.name != name) {
                readers.push(PartitionReader { name, progress });
            }
        }
    }
    // Query the stream last, so that a concurrent commit does not appear to be beyond its end.
    let info = StreamInfo::without_bodies(connection, stream, timeout)?;
    for reader in &mut readers {
        if matches!(reader.progress, ReaderProgress::At(id) if !info.is_valid_position(id)) {
            reader.progress = ReaderProgress::NoPosition;
        }
    }
    Ok(readers)
}

/// The ID up to which all readers have processed a stream.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum LowWatermark {
    At(StreamId),
    /// The watermark is unknown for this reason.
    Unknown(String),
}

/// Computes the low watermark. It is unknown if any reader's progress is unknown.
pub(crate) fn low_watermark(readers: &[PartitionReader]) -> LowWatermark {
    let mut low = None;
    for PartitionReader { name, progress } in readers {
        let reason = match progress {
            ReaderProgress::At(id) => {
                low = Some(low.map_or(*id, |low: StreamId| low.min(*id)));
                continue;
            }
            ReaderProgress::NoGroup => "has no group on this partition",
            ReaderProgress::NoPosition => "has no position within this partition",
            ReaderProgress::Untracked => "does not store its progress (commit never)",
        };
        return LowWatermark::Unknown(format!("consumer {name:?} {reason}"));
    }
    low.map_or_else(
        || LowWatermark::Unknown("the stream has no consumers".into()),
        LowWatermark::At,
    )
}

/// Returns the lowest position and the readers at it. A missing position or group counts as 0-0.
/// Returns `None` if no reader stores its progress.
pub(crate) fn slowest(readers: &[PartitionReader]) -> Option<(StreamId, Vec<&str>)> {
    let position = |reader: &PartitionReader| match reader.progress {
        ReaderProgress::At(id) => Some(id),
        ReaderProgress::NoPosition | ReaderProgress::NoGroup => Some(StreamId::MIN),
        ReaderProgress::Untracked => None,
    };
    let low = readers.iter().filter_map(position).min()?;
    let at_low = readers.iter().filter(|r| position(r) == Some(low));
    Some((low, at_low.map(|r| &*r.name).collect()))
}

#[cfg(test)]
mod tests {
    use ReaderProgress::{At, NoGroup, NoPosition, Untracked};

    use super::*;

    #[test]
    fn watermark_is_position_of_slowest_reader() {
        let id = |ms| StreamId::new(ms, 0);
        let rows: [(&[ReaderProgress], _, _); 8] = [
            (&[], None, "no consumers"),
            (&[At(id(5))], Some((id(5), "a")), ""),
            (&[At(id(5)), At(id(3)), At(id(9))], Some((id(3), "b")), ""),
            (&[At(id(3)), At(id(5)), At(id(3))], Some((id(3), "ac")), ""),
            (
                &[At(id(3)), NoPosition],
                Some((id(0), "b")),
                "\"b\" has no position",
            ),
            (
                &[NoGroup, At(id(3))],
                Some((id(0), "a")),
                "\"a\" has no group",
            ),
            (
                &[Untracked, At(id(3))],
                Some((id(3), "b")),
                "\"a\" does not store",
            ),
            (&[Untracked], None, "\"a\" does not store"),
        ];
        for (states, clamp, unknown) in rows {
            let names = ["a", "b", "c"].map(String::from);
            let each = names.into_iter().zip(states);
            let readers: Vec<_> = each
                .map(|(name, progress)| PartitionReader {
                    name,
                    progress: *progress,
                })
                .collect();
            let found = slowest(&readers).map(|(low, names)| (low, names.concat()));
            let clamp = clamp.map(|(low, names): (_, &str)| (low, names.to_owned()));
            assert_eq!(found, clamp, "{states:?}");
            match low_watermark(&readers) {
                LowWatermark::At(low) => assert_eq!((Some(low), unknown), (clamp.map(|c| c.0), "")),
                LowWatermark::Unknown(reason) => {
                    assert!(!unknown.is_empty() && reason.contains(unknown), "{reason}");
                }
            }
        }
    }
}
