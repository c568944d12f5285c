//! Loads the stored progress of a consumer and computes its ordinal, for retention, admin and health.
//!
//! An ordered consumer stores a position, and a queue uses a group. Both store an [`Ordinal`] beside it, which is valid
//! for one ID. `group` decides when to trust a group's `entries-read`.

// Only `admin` loads a consumer's progress in all partitions. A build with it still finds unused code.
#![cfg_attr(not(feature = "admin"), allow(dead_code))]

mod group;

use std::ops::Range;

use redis::{Cmd, Value};

pub(crate) use self::group::{GroupSample, LagAnchor};
use crate::{
    error::Result,
    net::commands::{self, GroupInfo, Request, StreamInfo},
    wire::{Keys, Ordinal, PartitionStream, PositionValue, StreamId},
};

/// A consumer's progress in one partition. The default means that none is stored.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct StoredProgress {
    /// The committed position, or the group's last delivered ID.
    pub(crate) position: Option<StreamId>,
    /// The number of entries added up to the position, if a stored ordinal confirms it.
    pub(crate) ordinal: Option<u64>,
    pub(crate) group: Option<GroupSample>,
    /// The group's number of members.
    pub(crate) members: u64,
}

impl StoredProgress {
    fn at(position: Option<StreamId>, ordinal: Option<&[u8]>) -> Self {
        let stored = ordinal.and_then(Ordinal::parse);
        Self {
            position,
            ordinal: position.and_then(|id| stored?.at(id)),
            ..Self::default()
        }
    }

    /// Reads the ordinals of the `positions` that [`read_positions`] has returned for `partitions`.
    pub(crate) fn of_positions(
        meta_key: &str,
        partitions: Range<u32>,
        positions: Vec<Option<StreamId>>,
    ) -> Request<Vec<Self>> {
        commands::hmget(meta_key, partitions.map(Ordinal::field)).map(move |ordinals| {
            let pairs = positions.iter().zip(ordinals);
            pairs.map(|(id, n)| Self::at(*id, n.as_deref())).collect()
        })
    }

    /// Reads the ordinal of the consumer's `group`, which is stored in the slot of the group's stream.
    pub(crate) fn of_group(
        keys: &Keys,
        location: PartitionStream<'_>,
        consumer: &str,
        group: Option<&GroupInfo>,
    ) -> Request<Self> {
        let members = group.map_or(0, |group| group.members);
        let group = group.map(GroupSample::from);
        let key = keys.checkpoints(location.topic, consumer, location.key);
        commands::hget::<Vec<u8>>(key, Ordinal::field(location.partition)).map(move |value| {
            let stored = value.as_deref().and_then(Ordinal::parse);
            Self {
                position: group.map(|group| group.delivered),
                ordinal: group.and_then(|group| group.ordinal_since(stored?)),
                group,
                members,
            }
        })
    }

    /// Returns the commands that read one position and its ordinal, for a pipeline of many consumers.
    pub(super) fn position_commands(
        keys: &Keys,
        location: PartitionStream<'_>,
        consumer: &str,
    ) -> [Cmd; 2] {
        let key = keys.positions(location.topic, consumer);
        let meta_key = keys.positions_meta(location.topic, consumer);
        [
            commands::hget::<Value>(key, location.partition).into_cmd(),
            commands::hget::<Value>(meta_key, Ordinal::field(location.partition)).into_cmd(),
        ]
    }

    /// Parses the replies to [`position_commands`](Self::position_commands). An unreadable ordinal is no error, because
    /// the position alone protects the messages.
    pub(super) fn from_replies([position, ordinal]: [Result<Value>; 2]) -> Result<Self> {
        let bytes = |value| redis::from_redis_value::<Vec<u8>>(value).ok();
        let position = parse_position(bytes(position?));
        Ok(Self::at(position, ordinal.ok().and_then(bytes).as_deref()))
    }

    /// Returns the group's number of pending entries.
    pub(crate) fn pending(&self) -> Option<u64> {
        Some(self.group?.pending)
    }

    /// Returns the number of entries after the position, if the counters give it.
    pub(crate) fn lag(&self, stream: &StreamInfo) -> Option<u64> {
        let unconfirmed = || self.group?.ordinal_in_complete(stream);
        stream.entries_after(self.position?, self.ordinal.or_else(unconfirmed))
    }
}

/// Reads a position hash. Missing and invalid positions are `None`.
pub(crate) fn read_positions(key: &[u8], partitions: Range<u32>) -> Request<Vec<Option<StreamId>>> {
    commands::hmget(key, partitions).map(|values| values.into_iter().map(parse_position).collect())
}

/// Like [`read_positions`], for one partition.
pub(super) fn read_position(key: &str, partition: u32) -> Request<Option<StreamId>> {
    commands::hget(key, partition).map(parse_position)
}

fn parse_position(value: Option<Vec<u8>>) -> Option<StreamId> {
    Some(PositionValue::parse(&value?)?.id)
}
