//! Identifies a topic, reads its metadata, and raises its partition count.

use std::ops::Range;

use super::{
    client::{TimeLimit, TopicClient},
    limits::KnownMetadata,
};
use crate::{
    config::{EntryFormat, TopicSettings},
    error::Result,
    net::{
        Connection,
        commands::{self, Request},
        scripts::scripts,
    },
    wire::{Keys, topic::TopicRecord},
};

scripts! {
    RAISE_PARTITIONS = "raise_partitions", [];
}

/// The stream key of each partition of a topic.
pub(crate) type StreamKeys = Vec<Box<[u8]>>;

/// The kind of client that opens a topic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientRole<'a> {
    /// Routes by key, so its partitioner must match the topic's.
    Publisher,
    /// The named consumer. Accepts any partitioner.
    Consumer(&'a str),
    /// An admin client. Accepts any partitioner.
    Operator,
}

/// A topic's name, key layout and local settings.
#[derive(Clone, Copy)]
pub(crate) struct TopicRef<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) name: &'a str,
    pub(crate) settings: &'a TopicSettings,
    /// The format to record if the metadata is missing.
    pub(crate) format: EntryFormat,
    /// The other metadata to record then.
    pub(crate) known: KnownMetadata,
    /// A partition count that the topic must get: it grows if it has fewer, and is refused if it has more.
    pub(crate) required_partitions: Option<u32>,
}

impl<'a> TopicRef<'a> {
    pub(crate) fn new(keys: &'a Keys, name: &'a str, settings: &'a TopicSettings) -> Self {
        Self {
            keys,
            name,
            settings,
            format: settings.format.unwrap_or(EntryFormat::Plain),
            known: KnownMetadata::default(),
            required_partitions: None,
        }
    }

    pub(crate) fn client(
        &self,
        connection: &'a mut Connection,
        limit: impl Into<TimeLimit>,
    ) -> TopicClient<'a> {
        TopicClient::new(connection, self.keys, self.name, limit)
    }

    pub(crate) fn streams(&self, partitions: Range<u32>) -> StreamKeys {
        partitions
            .map(|p| self.stream(p).into_bytes().into())
            .collect()
    }

    pub(crate) fn latest_index(&self, partition: u32) -> String {
        let co_located = self.settings.co_locate_partitions;
        self.keys.latest_index(self.name, partition, co_located)
    }

    pub(crate) fn stream(&self, partition: u32) -> String {
        let co_located = self.settings.co_locate_partitions;
        self.keys.stream(self.name, partition, co_located)
    }
}

pub(crate) fn read_metadata(keys: &Keys, topic: &str) -> Request<TopicRecord> {
    commands::hmget(keys.topic_meta(topic), TopicRecord::FIELDS)
        .map(|values| TopicRecord::parse([0, 1, 2, 3].map(|i| values[i].as_deref())))
}

/// Raises the stored partition count to at least `n`.
pub(super) fn raise_partitions(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    n: u32,
) -> Result<()> {
    let meta = topic.keys.topic_meta(topic.name);
    client.invoke::<u8>(&RAISE_PARTITIONS, &meta, n)?;
    Ok(())
}
