//! Finds the unprocessed messages that deleting a topic, partition or consumer would discard.

use super::{
    Admin,
    client::{StoredLayout, TopicClient},
    operation::Operation,
};
use crate::{
    commands,
    error::{Error, ErrorKind, Result},
    retention::slowest,
};

/// Returns the partitions, starting at `first`, that have unprocessed entries. Without consumers,
/// every entry counts as unprocessed.
pub(super) fn partitions(
    client: &mut TopicClient<'_>,
    layout: &StoredLayout,
    first: u32,
) -> Result<Vec<u32>> {
    let streams = &layout.streams[first as usize..];
    let names = client.scan_consumers("")?;
    let infos = client.stream_infos(streams)?;
    let mut unprocessed = Vec::new();
    for ((partition, stream), info) in (first..).zip(streams).zip(infos) {
        let Some(newest) = info.and_then(|info| info.newest) else {
            continue;
        };
        let all = client.readers(partition, stream, &names)?;
        if slowest(&all).is_none_or(|(low, _)| low < newest) {
            unprocessed.push(partition);
        }
    }
    Ok(unprocessed)
}

/// Counts the topic's delayed messages.
pub(super) fn delayed(client: &mut TopicClient<'_>, layout: &StoredLayout) -> Result<u64> {
    let keys = client.keys;
    let queues = if layout.co_located || layout.has_existing_streams() {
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

/// Fails if a deletion affects active members or unprocessed messages, unless it is forced.
/// `in_use` describes the active members.
pub(super) fn check_deletable(
    operation: &Operation,
    in_use: Option<String>,
    unprocessed: &[String],
) -> Result<()> {
    let (list, topic) = (unprocessed.join(", "), &operation.topic);
    let message = match in_use {
        _ if operation.force => return Ok(()),
        Some(users) => {
            format!("{users}; stop them and retry after their leases expire, or use `force`")
        }
        None if list.is_empty() => return Ok(()),
        None => {
            format!("this would discard {list} (topic={topic}); process them first, or force it")
        }
    };
    Err(Error::new(ErrorKind::Argument, "delete", message))
}
