//! Selects the partition of a message.

use super::record::Record;
use crate::{
    config::TopicSettings,
    error::{Error, ErrorKind, Result},
    wire::{XXH3, partition_of},
};

/// Selects the partition. Calls `keyless` if the message has no partition, key or dedupe ID.
#[inline(always)]
pub(crate) fn route(
    m: &Record<'_>,
    topic: &TopicSettings,
    partitions: u32,
    keyless: impl FnOnce() -> u32,
) -> Result<u32> {
    match m.partition {
        Some(p) => check_partition(p, partitions).map(|()| p),
        // Route by dedupe ID so that a retry finds the marker.
        None if m.key.is_empty() => Ok(match m.dedupe_marker() {
            Some(dedupe) => partition_of(dedupe.id, partitions),
            None => keyless(),
        }),
        None => match &topic.custom_partitioner {
            None => Ok(partition_of(&m.key, partitions)),
            Some(custom) => custom.partition(&m.key, partitions),
        },
    }
}

/// Fails if this client cannot route keys with the topic's partitioner.
#[inline]
pub(crate) fn check_routing(topic: &TopicSettings) -> Result<()> {
    if topic.partitioner_name == XXH3 || topic.custom_partitioner.is_some() {
        return Ok(());
    }
    Err(unknown_partitioner(&topic.partitioner_name))
}

#[cold]
fn unknown_partitioner(name: &str) -> Error {
    let reason = format!(
        "the topic's partitioner {name:?} is not built in, so a message with a key needs an \
         explicit partition (--partition) or TopicSettings::partitioner; with keep_latest, only the latter works"
    );
    Error::new(ErrorKind::Config, "publish", reason)
}

/// Fails unless a topic with `keep_latest` accepts the message. The IDs of two partitions do not show which of a key's
/// messages is the later one, so its key must select the partition.
#[inline]
pub(crate) fn check_latest(m: &Record<'_>) -> Result<()> {
    match m.partition {
        _ if m.key.is_empty() => Err(latest_error("needs a key")),
        Some(_) => Err(named_partition_error()),
        None => Ok(()),
    }
}

pub(super) fn named_partition_error() -> Error {
    latest_error("cannot name its partition; let its key select one")
}

#[cold]
fn latest_error(rule: &str) -> Error {
    let reason = format!(
        "the topic keeps the latest message of each key (keep_latest), so a message {rule}"
    );
    Error::new(ErrorKind::Argument, "publish", reason)
}

pub(crate) fn check_partition(p: u32, partitions: u32) -> Result<()> {
    if p < partitions {
        return Ok(());
    }
    let reason =
        format!("partition {p} is out of range: the topic has {partitions} known partitions");
    Err(Error::new(ErrorKind::Argument, "publish", reason))
}
