//! The low watermark: the ID up to which all readers have processed a stream, and up to which it
//! may be trimmed.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use crate::{
    Result, StreamId,
    consume::{Keeps, registered},
    net::Connection,
    wire::{Keys, PositionValue},
};

use super::told::{GroupInfo, groups_in};

/// Returns a stream's groups, or none if the stream does not exist.
pub(crate) fn groups(
    connection: &mut Connection,
    stream: &[u8],
    timeout: Duration,
) -> Result<Vec<GroupInfo>> {
    let mut cmd = redis::cmd("XINFO");
    cmd.arg("GROUPS").arg(stream);
    match connection.call(&cmd, timeout) {
        Ok(answer) => groups_in(answer),
        Err(e) if super::birth::is_gone(&e) => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// Returns the ID of a group's oldest pending entry.
pub(crate) fn first_pending(
    connection: &mut Connection,
    stream: &[u8],
    group: &[u8],
    timeout: Duration,
) -> Result<Option<StreamId>> {
    let mut cmd = redis::cmd("XPENDING");
    cmd.arg(stream).arg(group);
    let summary: Vec<Value> = connection.ask(&cmd, timeout)?;
    Ok(match summary.get(1) {
        Some(Value::BulkString(id)) => StreamId::parse(id),
        _ => None,
    })
}

/// The progress of one reader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// All entries up to this ID are processed.
    At(StreamId),
    /// An ordered consumer without a position for this partition.
    NoPosition,
    /// A queue consumer whose group does not exist on this stream.
    NoGroup,
    /// A consumer that does not store its progress.
    KeepsNothing,
}

/// An ordered consumer or consumer group that reads a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Reader {
    pub(crate) name: String,
    pub(crate) standing: Standing,
}

/// Everybody who reads a partition: every group of the stream, every consumer on the topic's register, and of the
/// `strangers`, who are on none, those with positions or leases. Blocks for two round trips.
pub(crate) fn readers(
    connection: &mut Connection,
    keys: &Keys,
    (topic, partition, stream): (&str, u32, &[u8]),
    strangers: &BTreeSet<String>,
    timeout: Duration,
) -> Result<Vec<Reader>> {
    let registered = registered(connection, keys, topic, timeout)?;
    let groups = groups(connection, stream, timeout)?;
    let mut readers = Vec::new();
    let mut add = |name: &str, standing| {
        let name = name.to_owned();
        readers.push(Reader { name, standing });
    };
    let mut positions = Vec::new();
    for (name, keeps) in &registered {
        match keeps {
            Keeps::Nothing => add(name, Standing::KeepsNothing),
            Keeps::Positions => positions.push((name, true)),
            Keeps::Group | Keeps::DeletingGroup => {
                if !groups.iter().any(|g| g.name == name.as_bytes()) {
                    add(name, Standing::NoGroup);
                }
            }
        }
    }
    let strangers = strangers.iter().filter(|n| !registered.contains_key(*n));
    positions.extend(strangers.map(|name| (name, false)));
    let questions: Vec<_> = positions
        .iter()
        .flat_map(|(name, _)| {
            let key = keys.positions(topic, name);
            let (mut there, mut position) = (redis::cmd("EXISTS"), redis::cmd("HGET"));
            there.arg(&key);
            if !groups.iter().any(|g| g.name == name.as_bytes()) {
                // A consumer holds leases before it stores its first position.
                there.arg(keys.ownership(topic, name));
            }
            position.arg(&key).arg(partition);
            [there, position]
        })
        .collect();
    let mut answers = connection.pipeline(&questions, timeout)?.into_iter();
    for (name, is_registered) in positions {
        let mut answer = || answers.next().unwrap_or(Ok(Value::Nil));
        let (there, position) = (answer()?, answer()?);
        let position = match &position {
            Value::BulkString(value) => PositionValue::parse(value),
            _ => None,
        };
        match position {
            Some(position) => add(name, Standing::At(position.id)),
            None if is_registered || matches!(there, Value::Int(1..)) => {
                add(name, Standing::NoPosition);
            }
            // The unregistered consumer was deleted.
            None => {}
        }
    }
    for group in groups {
        let mut at = group.delivered;
        if group.pending > 0
            && let Some(first) = first_pending(connection, stream, &group.name, timeout)?
        {
            at = at.min(first.before());
        }
        add(&String::from_utf8_lossy(&group.name), Standing::At(at));
    }
    Ok(readers)
}

/// The ID up to which all readers have processed a stream.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Low {
    At(StreamId),
    /// The watermark is unknown for this reason.
    Unknown(String),
}

/// Computes the low watermark. It is unknown if any reader's progress is unknown.
pub(super) fn low_water(readers: &[Reader]) -> Low {
    let mut low = None;
    for Reader { name, standing } in readers {
        let why = match standing {
            Standing::At(id) => {
                low = Some(low.map_or(*id, |low: StreamId| low.min(*id)));
                continue;
            }
            Standing::NoGroup => "has no group on this partition",
            Standing::NoPosition => "has no position for this partition",
            Standing::KeepsNothing => "does not store its progress (Persist None)",
        };
        return Low::Unknown(format!("consumer {name:?} {why}"));
    }
    low.map_or_else(
        || Low::Unknown("the stream has no consumers".into()),
        Low::At,
    )
}

/// Returns the lowest position and the readers at it. A missing position or group counts as 0-0.
/// Returns `None` if no reader stores its progress.
pub(crate) fn lowest(readers: &[Reader]) -> Option<(StreamId, Vec<&str>)> {
    let mut lowest: Option<(StreamId, Vec<&str>)> = None;
    for reader in readers {
        let at = match reader.standing {
            Standing::At(id) => id,
            Standing::NoPosition | Standing::NoGroup => StreamId::MIN,
            Standing::KeepsNothing => continue,
        };
        match &mut lowest {
            Some((low, names)) if *low == at => names.push(&reader.name),
            Some((low, _)) if *low < at => {}
            _ => lowest = Some((at, vec![&reader.name])),
        }
    }
    lowest
}

#[cfg(test)]
mod tests {
    use super::*;
    use Standing::{At, KeepsNothing, NoGroup, NoPosition};

    #[test]
    fn watermark_is_position_of_slowest_reader() {
        let id = |ms| StreamId::new(ms, 0);
        let rows: [(&[Standing], _, _); 8] = [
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
                &[KeepsNothing, At(id(3))],
                Some((id(3), "b")),
                "\"a\" does not store",
            ),
            (&[KeepsNothing], None, "\"a\" does not store"),
        ];
        for (standings, clamp, unknown) in rows {
            let names = ["a", "b", "c"].map(String::from);
            let each = names.into_iter().zip(standings);
            let readers: Vec<_> = each
                .map(|(name, standing)| Reader {
                    name,
                    standing: *standing,
                })
                .collect();
            let found = lowest(&readers).map(|(low, names)| (low, names.concat()));
            let clamp = clamp.map(|(low, names): (_, &str)| (low, names.to_owned()));
            assert_eq!(found, clamp, "{standings:?}");
            match low_water(&readers) {
                Low::At(low) => assert_eq!((Some(low), unknown), (clamp.map(|c| c.0), "")),
                Low::Unknown(why) => {
                    assert!(!unknown.is_empty() && why.contains(unknown), "{why}");
                }
            }
        }
    }
}
