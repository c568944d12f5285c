//! Names the high-water mark and the dedupe marker of a forwarded message.
//!
//! The first source ID to use a name keeps it unchanged, and `forward.lua` appends any other ID. Appending every ID
//! would abandon the marks of RedisEvents, which has none. A site with such marks must therefore forward a message
//! before a second site starts. Consumers write the ID, because another client may have created the topic.

use std::{collections::HashSet, sync::Arc};

use crate::{
    error::{Error, Result},
    handler::{Failure, HandlerResult},
    message::Message,
    wire::{Keys, StreamId},
};

type DedupeIdFn = dyn Fn(&Message<'_>) -> HandlerResult<String> + Send + Sync;

/// How a forwarder names its sources.
#[derive(Clone)]
pub(super) enum SourceNames {
    /// By topic, partition and consumer.
    Consumer,
    /// The same, with the consumer's original name.
    Renamed(String),
    /// As the application has named them for a RedisEvents forwarder.
    RedisEvents {
        by_partition: Vec<String>,
        dedupe_id: Arc<DedupeIdFn>,
    },
}

/// A message's place in an ordered source.
pub(super) struct SourcePosition {
    /// The field of the high-water mark.
    pub(super) name: String,
    pub(super) position: StreamId,
    pub(super) marker: MarkerId,
    /// Distinguishes topics whose sources have the same name.
    pub(super) source_id: u64,
    /// The field that records which source ID has used the name first. Replays have that of the original.
    pub(super) first_id_field: String,
    /// The field by which the admin API finds out that the consumer forwards.
    pub(super) consumer_field: String,
}

/// The ID of a dedupe marker.
pub(super) enum MarkerId {
    /// Derived from the source and the message ID. Only forwarders use its key.
    Derived(String),
    /// Chosen by the application. As in RedisEvents, all sources and `Idempotency` share its key.
    Shared(String),
}

impl SourceNames {
    pub(super) fn redis_events(
        by_partition: Vec<String>,
        dedupe_id: Arc<DedupeIdFn>,
    ) -> Result<Self> {
        // Partitions with one mark would hide each other's messages.
        let mut seen = HashSet::new();
        let is_valid = |name: &String| !name.trim().is_empty() && seen.insert(name.clone());
        if by_partition.is_empty() || !by_partition.iter().all(is_valid) {
            return Err(Error::config(format!(
                "the source names {by_partition:?} are missing, blank or repeated; give each partition its own name"
            )));
        }

        Ok(Self::RedisEvents {
            by_partition,
            dedupe_id,
        })
    }

    pub(super) fn position_of(&self, message: &Message<'_>) -> HandlerResult<SourcePosition> {
        let topic = message.topic();
        let partition = message.partition();
        let source_id = message.source_id().ok_or_else(|| {
            Failure::of_library(Error::config(
                "the source topic has no ID; allow the consumer to write the topic's metadata",
            ))
        })?;

        let of_consumer = |consumer: &str| {
            let name = format!("{topic}:{partition}/{consumer}");
            let marker = MarkerId::Derived(format!("{name}:{}", message.id()));
            (name, marker, Keys::forward_source(topic, consumer))
        };
        let (name, marker, first_id_field) = match self {
            Self::Consumer => of_consumer(message.consumer()),
            Self::Renamed(original) => of_consumer(original),
            Self::RedisEvents {
                by_partition,
                dedupe_id,
            } => {
                let name = by_partition.get(partition as usize).ok_or_else(|| {
                    Failure::of_library(Error::config(format!(
                        "partition {partition} has no source name; add one in Forwarder::replace_redis_events"
                    )))
                })?;
                // Topic names have no braces, so this is not the field of a consumer.
                let field = format!("{{{name}}}");
                (name.clone(), MarkerId::Shared(dedupe_id(message)?), field)
            }
        };

        // A replayed dead letter is below its partition's mark, so replays have their own. It keeps its marker, in case
        // the original was forwarded.
        let (name, position) = match message.replay_id() {
            Some(id) => (format!("replays/{name}"), id),
            None => (name, message.id()),
        };
        Ok(SourcePosition {
            name,
            position,
            marker,
            source_id,
            first_id_field,
            consumer_field: Keys::forward_source(topic, message.consumer()),
        })
    }
}

impl SourcePosition {
    /// Returns the marker's key, and the key that applies if a topic with another source ID has used the name first.
    pub(super) fn marker_keys(&self, keys: &Keys, target: &str) -> [String; 2] {
        match &self.marker {
            MarkerId::Derived(id) => {
                let plain = keys.forward_marker(target, id);
                let qualified = format!("{plain}@{}", self.source_id);
                [plain, qualified]
            }
            MarkerId::Shared(id) => {
                let key = keys.idempotency_prefix(target) + id;
                [key.clone(), key]
            }
        }
    }
}
