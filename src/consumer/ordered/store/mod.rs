//! Reads and writes a consumer's positions in Redis.

mod dead_letter;
mod delivery_count;
mod write;

use std::{
    fmt::{self, Write as _},
    ops::Range,
    sync::Arc,
    time::Duration,
};

pub(crate) use self::dead_letter::DeadLetterRequest;
use super::resets::StoredMarker;
use crate::{
    assignment::{Assignor, ConflictingWriters, Lease},
    commands,
    commands::StreamInfo,
    error::Result,
    net::Connection,
    resp,
    scripts::write_despite_oom,
    wire::{InstanceId, Keys, MAX_POSITION_BYTES, Ordinal, PositionValue, ResetMarker, StreamId},
};

/// The maximum number of partitions per commit, to avoid blocking the server.
pub(crate) const MAX_PARTITIONS_PER_COMMIT: usize = 8;

/// The metadata field with the number of partitions the consumer has seen. Partitions added later
/// are read from the beginning, regardless of `StartFrom`.
pub(crate) const KNOWN_PARTITIONS_FIELD: &str = "partitions";

/// The position hashes of one consumer.
#[derive(Clone, Debug)]
pub(crate) struct PositionStore {
    positions_key: Box<[u8]>,
    meta_key: Box<[u8]>,
    ownership_key: Box<[u8]>,
    expiries_key: Box<[u8]>,
    dead_letters_key: Box<[u8]>,
    dead_letters_meta_key: Box<[u8]>,
    instance: InstanceId,
    /// The lease that fences writes; `None` under static assignment.
    lease: Option<Arc<Lease>>,
    /// Collects conflicting writers under static assignment; `None` with leases.
    conflicts: Option<Arc<ConflictingWriters>>,
    flushes: u32,
    text: String,
}

/// A stored position. The default is the start of the stream with an unknown ordinal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct CommittedPosition {
    pub(crate) id: StreamId,
    pub(crate) ordinal: Option<u64>,
}

/// The result of loading one partition's position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LoadedPosition {
    At(CommittedPosition),
    /// A position was stored before, but is now missing or corrupt.
    Lost,
    /// No position was ever stored.
    Never,
}

pub(crate) struct LoadedPositions {
    /// One element per requested partition.
    pub(crate) positions: Vec<LoadedPosition>,
    /// The number of partitions the consumer has seen; `None` before its first start.
    pub(crate) known_partitions: Option<u32>,
}

impl PositionStore {
    pub(crate) fn new(keys: &Keys, topic: &str, consumer: &str, instance: InstanceId) -> Self {
        Self {
            positions_key: keys.positions(topic, consumer).into_bytes().into(),
            meta_key: keys.positions_meta(topic, consumer).into_bytes().into(),
            ownership_key: keys.ownership(topic, consumer).into_bytes().into(),
            expiries_key: keys.expiries(topic, consumer).into_bytes().into(),
            dead_letters_key: keys.dead_letters(topic, consumer).into_bytes().into(),
            dead_letters_meta_key: keys.dead_letters_meta(topic, consumer).into_bytes().into(),
            instance,
            lease: None,
            conflicts: None,
            flushes: 0,
            text: String::with_capacity(128),
        }
    }

    /// Enables lease fencing or conflict detection, depending on the assignment strategy.
    pub(crate) fn with_assignor(mut self, assignor: &Assignor) -> Self {
        self.lease = assignor.lease().cloned();
        self.conflicts = assignor.conflicts().cloned();
        self
    }

    /// Returns `None` under static assignment.
    pub(crate) fn lease(&self) -> Option<&Arc<Lease>> {
        self.lease.as_ref()
    }

    pub(crate) fn key(&self) -> &[u8] {
        &self.positions_key
    }

    pub(crate) fn dead_letters_key(&self) -> &[u8] {
        &self.dead_letters_key
    }

    pub(crate) fn meta_key(&self) -> &[u8] {
        &self.meta_key
    }

    /// Reads the stored positions of partitions. Blocks for two round trips.
    pub(crate) fn load(
        &self,
        connection: &mut Connection,
        partitions: Range<u32>,
        timeout: Duration,
    ) -> Result<LoadedPositions> {
        let fields = partitions.clone().map(|p| format!("{p}:ordinal"));
        let fields = fields.chain([KNOWN_PARTITIONS_FIELD.into()]);
        // Read in the reverse of the write order. Otherwise a concurrently starting instance would
        // make positions appear deleted.
        let mut ordinals = commands::hmget(&self.meta_key, fields).run(connection, timeout)?;
        let positions = commands::hmget(self.key(), partitions).run(connection, timeout)?;
        let known_partitions = ordinals.pop().flatten();
        let positions = positions
            .into_iter()
            .zip(ordinals)
            .map(|(value, ordinal)| {
                let counted = ordinal.as_deref().and_then(Ordinal::parse);
                match value.as_deref().and_then(PositionValue::parse) {
                    Some(PositionValue { id, .. }) => {
                        // An ordinal is valid for one ID only. Other implementations move the
                        // position without updating it.
                        let ordinal = counted.filter(|o| o.id == id).map(|o| o.entries);
                        LoadedPosition::At(CommittedPosition { id, ordinal })
                    }
                    None if counted.is_some() => LoadedPosition::Lost,
                    None => LoadedPosition::Never,
                }
            })
            .collect();
        Ok(LoadedPositions {
            positions,
            known_partitions: known_partitions.and_then(|n| str::from_utf8(&n).ok()?.parse().ok()),
        })
    }

    /// Stores the number of partitions that have positions.
    pub(crate) fn store_partition_count(
        &self,
        connection: &mut Connection,
        partitions: u32,
        timeout: Duration,
    ) -> Result<()> {
        let cmd = commands::hset(&self.meta_key, (KNOWN_PARTITIONS_FIELD, partitions)).into_cmd();
        write_despite_oom(connection, &self.meta_key, &[cmd], timeout).map(drop)
    }

    /// Encodes an `HMGET` of these partitions' reset markers.
    pub(crate) fn render_marker_poll(&mut self, out: &mut Vec<u8>, partitions: &[u32]) {
        resp::command(out, 2 + partitions.len());
        resp::arg(out, b"HMGET");
        resp::arg(out, &self.positions_key);
        for p in partitions {
            self.arg(out, format_args!("{}{p}", ResetMarker::FIELD));
        }
    }

    /// Reads the reset markers of partitions. Blocks for one round trip.
    pub(crate) fn markers(
        &self,
        connection: &mut Connection,
        partitions: Range<u32>,
        timeout: Duration,
    ) -> Result<Vec<Option<StoredMarker>>> {
        let fields = partitions.map(|p| format!("{}{p}", ResetMarker::FIELD));
        let values = commands::hmget(self.key(), fields).run(connection, timeout)?;
        let parse = |value: Option<Vec<u8>>| StoredMarker::parse(&value?);
        Ok(values.into_iter().map(parse).collect())
    }

    /// Encodes an `HEXISTS` of the partition's position.
    pub(crate) fn encode_position_exists(&self, out: &mut Vec<u8>, partition: u32) {
        resp::command(out, 3);
        resp::arg(out, b"HEXISTS");
        resp::arg(out, &self.positions_key);
        resp::arg_number(out, u64::from(partition));
    }

    /// Encodes an `HGET` of the partition's saved stream info.
    pub(crate) fn encode_load_stream_info(&mut self, out: &mut Vec<u8>, partition: u32) {
        resp::command(out, 3);
        resp::arg(out, b"HGET");
        self.stream_field(out, partition);
    }

    /// Encodes an `HSET` of the partition's stream info.
    pub(crate) fn encode_save_stream_info(
        &mut self,
        out: &mut Vec<u8>,
        partition: u32,
        now: &StreamInfo,
    ) {
        resp::command(out, 4);
        resp::arg(out, b"HSET");
        self.stream_field(out, partition);
        self.arg(out, format_args!("{now}"));
    }

    fn stream_field(&mut self, out: &mut Vec<u8>, partition: u32) {
        resp::arg(out, &self.meta_key);
        self.arg(out, format_args!("{partition}:stream"));
    }

    /// Encodes a position value. Allocates, so avoid it on the hot path.
    pub(crate) fn value_of(&self, id: StreamId) -> Vec<u8> {
        let value = PositionValue {
            id,
            writer: self.instance,
        };
        value.encode(&mut [0; MAX_POSITION_BYTES]).to_vec()
    }

    /// Appends a formatted argument, using a reusable buffer.
    fn arg(&mut self, out: &mut Vec<u8>, text: fmt::Arguments<'_>) {
        self.text.clear();
        let _ = self.text.write_fmt(text);
        resp::arg(out, self.text.as_bytes());
    }
}

#[cfg(test)]
mod tests;
