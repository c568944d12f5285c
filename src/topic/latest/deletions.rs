//! Removes deletions from their indexes, after the values that they hide in other partitions.
//!
//! A deletion that has hidden a value stays until a later search. The removal of that value has then reached the
//! replicas, and the readers that were loading have seen the deletion.

use std::collections::{BTreeMap, HashSet};

use super::{IndexHead, read_heads};
use crate::{
    error::Result,
    net::scripts::scripts,
    topic::{
        TopicClient,
        metadata::{TopicRef, read_metadata},
    },
    wire::{StreamId, XXH3},
};

scripts! {
    REMOVE_VALUES = "remove_values", "allow-oom", [map, stream_id, work, "prelude/head", "prelude/index"];
}

/// The keys of one script, which takes under a millisecond.
const MAX_KEYS: usize = 128;

#[derive(Debug)]
pub(super) struct Deletion {
    pub(super) partition: u32,
    pub(super) key: Vec<u8>,
    pub(super) id: StreamId,
}

/// Frees the deletions that a search has `found`. Does no I/O if there are none.
pub(super) fn free_deletions(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partitions: u32,
    found: &[Deletion],
) -> Result<()> {
    if found.is_empty() {
        return Ok(());
    }

    // This process may not know the partitioner or a growth yet.
    let record = client.run(&read_metadata(topic.keys, topic.name))?;
    let is_hashed = record.partitioner.is_none_or(|name| *name == *XXH3);
    let partitions = partitions.max(record.partitions.unwrap_or(0));
    let heads = read_heads(&mut client.for_one_call(), topic, partitions)?;

    let mut hiding = HashSet::new();
    for p in 0..partitions {
        let hidden = found.iter().filter(|d| may_hide(d, p, &heads, is_hashed));
        // At equal IDs, the higher partition wins.
        let bounds = hidden.map(|d| (&d.key[..], if p < d.partition { d.id.next() } else { d.id }));
        hiding.extend(remove(client, topic, p, "older", 0, bounds)?);
    }

    let mut by_partition = BTreeMap::<u32, Vec<&Deletion>>::new();
    for deletion in found {
        by_partition
            .entry(deletion.partition)
            .or_default()
            .push(deletion);
    }
    // An index that lacks entries can still get a value that an older deletion must hide.
    let lagging = heads.iter().filter(|head| !head.is_current);
    let known_until = lagging.map(|head| head.last).min();
    for (p, mut deletions) in by_partition {
        let all = deletions.len();
        deletions.retain(|d| !hiding.contains(&d.key) && known_until.is_none_or(|id| d.id <= id));
        let ids = deletions.iter().map(|d| (&d.key[..], d.id));
        remove(client, topic, p, "equal", all - deletions.len(), ids)?;
    }
    Ok(())
}

/// Returns whether the partition `other` can have a value for the key of `deletion`.
fn may_hide(deletion: &Deletion, other: u32, heads: &[IndexHead], is_hashed: bool) -> bool {
    let head = &heads[other as usize];
    let has_one_route = head
        .only_route()
        .is_some_and(|count| heads[deletion.partition as usize].only_route() == Some(count));
    other != deletion.partition && !has_one_route && head.may_hold(&deletion.key, other, is_hashed)
}

/// Runs `remove_values.lua`, and returns the keys whose values it has removed.
fn remove<'a>(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    partition: u32,
    comparison: &str,
    mut kept: usize,
    values: impl Iterator<Item = (&'a [u8], StreamId)>,
) -> Result<Vec<Vec<u8>>> {
    let mut values = values.map(|(key, id)| (key, id.to_string())).peekable();
    let mut removed = Vec::new();
    while kept > 0 || values.peek().is_some() {
        let keys = (topic.stream(partition), topic.latest_index(partition));
        let part: Vec<_> = values.by_ref().take(MAX_KEYS).collect();
        let args = (comparison, std::mem::take(&mut kept), part);
        removed.extend(client.invoke::<Vec<Vec<u8>>>(&REMOVE_VALUES, keys, args)?);
    }
    Ok(removed)
}
