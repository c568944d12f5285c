//! Finds the unprocessed messages that deleting a topic, partition or consumer would discard.

use std::collections::BTreeSet;

use super::{
    Admin,
    client::{StoredLayout, TopicClient},
    operation::Operation,
};
use crate::{
    commands,
    error::{Error, ErrorKind, Result},
    topic::CommitMode,
    wire::{KeyKind, escape_glob},
};

/// Returns the partitions, starting at `first`, that have unprocessed entries. Without consumers,
/// every entry counts as unprocessed.
pub(super) fn partitions(
    client: &mut TopicClient<'_>,
    layout: &StoredLayout,
    first: u32,
) -> Result<Vec<u32>> {
    let (keys, streams) = (client.keys, &layout.streams[first as usize..]);
    let mut registry = client.registered()?;
    registry.retain(|_, mode| *mode == CommitMode::Positions);
    let mut consumers: BTreeSet<_> = registry.into_keys().collect();
    // Include unregistered consumers.
    let pattern = format!("{}*", escape_glob(&keys.positions(client.topic, "")));
    commands::scan(client.connection, &pattern, client.timeout(), |_, found| {
        let names = found.iter().filter_map(|key| keys.read(key));
        let names = names.filter(|name| name.kind == KeyKind::Positions);
        consumers.extend(names.map(|name| name.consumer.to_owned()));
        Ok(true)
    })?;
    let mut positions = Vec::new();
    for consumer in consumers {
        positions.push(client.positions(&consumer, first..layout.partitions)?);
    }
    let infos = client.stream_infos(streams)?;
    let groups = client.run_all(streams, commands::xinfo_groups)?;
    let is_unprocessed = |partition: &u32| {
        let i = (partition - first) as usize;
        let acked = groups[i]
            .iter()
            .map(|g| (g.pending == 0).then_some(g.delivered));
        // `None`, for no progress or no entries, is lower than every ID.
        let slowest = positions.iter().map(|p| p[i]).chain(acked).min().flatten();
        slowest < infos[i].and_then(|info| info.newest)
    };
    Ok((first..layout.partitions).filter(is_unprocessed).collect())
}

/// Counts the topic's delayed messages.
pub(super) fn delayed(client: &mut TopicClient<'_>, layout: &StoredLayout) -> Result<u64> {
    let keys = client.keys;
    let queues = if layout.co_located {
        vec![keys.delays(client.topic)]
    } else {
        layout.streams.iter().map(|key| keys.delays(key)).collect()
    };
    Ok(client.run_all(&queues, commands::zcard)?.iter().sum())
}

/// Describes a consumer's outstanding retries and, if requested, its unreplayed dead letters.
pub(super) fn failed_messages(
    admin: &Admin,
    client: &mut TopicClient<'_>,
    consumer: &str,
    dead_letters: bool,
) -> Result<Vec<String>> {
    let (keys, topic, mut found) = (client.keys, client.topic, Vec::new());
    let retries = client.run(&commands::zcard(keys.retry_queue(topic, consumer)))?
        + client.run(&commands::xlen(keys.retries(topic, consumer)))?;
    if retries > 0 {
        found.push(format!("{retries} retries of {consumer:?}"));
    }
    if dead_letters {
        let unreplayed = admin.dead_letters(topic, consumer).unreplayed();
        let count = unreplayed.timeout(client.timeout()).count()?;
        if count > 0 {
            found.push(format!("{count} unreplayed dead letters of {consumer:?}"));
        }
    }
    Ok(found)
}

/// Fails if there are unprocessed messages, unless the operation is forced.
pub(super) fn require_none(operation: &Operation, unprocessed: &[String]) -> Result<()> {
    if operation.force || unprocessed.is_empty() {
        return Ok(());
    }
    let (list, topic) = (unprocessed.join(", "), &operation.topic);
    let message =
        format!("this would discard {list} (topic={topic}); process them first, or force it");
    Err(Error::new(ErrorKind::Argument, "delete", message))
}
