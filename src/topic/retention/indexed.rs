//! Keeps the entries that the indexes of a topic with `keep_latest` lack.
//!
//! Those entries are no backlog. Appends and the upkeep apply them soon, and turning the setting on for a long topic
//! must not stop its publishers.

use crate::{
    error::Result,
    topic::{Topic, TopicClient, latest::read_heads_of},
    wire::StreamId,
};

/// Returns the ID of the last entry that each partition's index has, or `None` without `keep_latest`. No cut may delete a
/// later entry. Takes one round trip, or none without the setting.
///
/// Call it before the readers are read. A consumer that is missing from those has then registered after that entry.
pub(super) fn read_indexed(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    partitions: impl Iterator<Item = u32>,
) -> Result<Option<Vec<StreamId>>> {
    if !topic.limits.keeps_latest() {
        return Ok(None);
    }

    let heads = read_heads_of(client, topic.to_ref(), partitions)?;
    Ok(Some(heads.iter().map(|head| head.last).collect()))
}
