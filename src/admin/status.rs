//! Reads the description, the consumers and the backlogs of many topics in few round trips.
//!
//! Start with [`Admin::status_reader`].

// Requests are pipelined within a topic, and the tool uses threads across topics. A pipeline across topics would need
// fewer round trips, but also a second implementation of every query, and one slow cluster node would delay all topics.

use std::{collections::BTreeMap, fmt, time::Duration};

use super::{
    Admin,
    cache::Cache,
    client::StoredLayout,
    consumers::{ConsumerList, ConsumerProgress, load_progress},
    context::MemoryCache,
    operation::Operation,
    topics::{TopicDescription, describe},
    write_rejection::{WriteRejection, check_server},
};
use crate::{config::Address, error::Result, metrics::Backlog};

impl Admin {
    /// Returns a reader for one sample of any number of topics. Does not block.
    ///
    /// Call this on the result of [`for_monitoring`](Self::for_monitoring), which keeps its connections open.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let reader = streams.admin().for_monitoring().status_reader();
    /// if let Some(topic) = reader.topic("orders")? {
    ///     for consumer in topic.consumers() {
    ///         println!("{consumer}: {:?}", topic.progress(consumer)?.lag());
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[doc(hidden)]
    pub fn status_reader(&self) -> StatusReader {
        StatusReader {
            admin: self.clone(),
            memory: MemoryCache::default(),
            rejections: Cache::new(Duration::MAX),
        }
    }
}

/// Reads one sample of several topics, created by [`Admin::status_reader`]. Threads can share it.
///
/// It checks each server only once, so create a new reader for each sample. No message body is transferred,
/// unless `EVAL` is denied.
pub struct StatusReader {
    admin: Admin,
    memory: MemoryCache,
    rejections: Cache<Option<Address>, Option<WriteRejection>>,
}

impl StatusReader {
    /// Describes a topic and lists its consumers. Returns `None` if the topic does not exist.
    ///
    /// Blocks for about a dozen round trips, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable or returns an error.
    pub fn topic(&self, topic: impl AsRef<str>) -> Result<Option<TopicReader<'_>>> {
        Operation::new(&self.admin, topic.as_ref()).run("describe a topic", |client| {
            let layout = client.layout()?;
            let Some(description) = describe(client, &layout, &self.memory)? else {
                return Ok(None);
            };

            Ok(Some(TopicReader {
                sample: self,
                consumers: ConsumerList::read(client, &layout.streams)?,
                layout,
                description,
            }))
        })
    }
}

impl fmt::Debug for StatusReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StatusReader")
            .field("admin", &self.admin)
            .finish_non_exhaustive()
    }
}

/// Reads the status of the partitions and consumers that [`StatusReader::topic`] has found.
pub struct TopicReader<'a> {
    sample: &'a StatusReader,
    layout: StoredLayout,
    description: TopicDescription,
    consumers: ConsumerList,
}

impl TopicReader<'_> {
    /// Returns the result of [`Admin::describe`], with `None` for `listed`. Does not block.
    pub fn description(&self) -> &TopicDescription {
        &self.description
    }

    /// Returns the result of [`Admin::consumers`]. Does not block.
    pub fn consumers(&self) -> &[String] {
        &self.consumers.names
    }

    /// Like [`Admin::progress`]. Blocks for about ten round trips, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the name is invalid, or if Redis is unreachable or returns an error.
    pub fn progress(&self, consumer: impl AsRef<str>) -> Result<ConsumerProgress> {
        let consumer = consumer.as_ref();
        let operation = self.operation().with_consumer(consumer);
        operation.run("read consumer progress", |client| {
            load_progress(client, consumer, &self.layout, &self.consumers.registry)
        })
    }

    /// Like [`Admin::backlogs`]. Blocks for at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn backlogs(&self) -> Result<Vec<Backlog>> {
        let limits = &self.description.limits;
        if !limits.rejects() {
            return Ok(Vec::new());
        }

        let streams = &self.layout.streams;
        let registry = &self.consumers.registry;
        self.operation().run("measure the backlog", |client| {
            client.backlogs(
                0,
                streams,
                registry,
                limits,
                self.layout.keeps_latest,
                &self.sample.memory,
            )
        })
    }

    /// Returns the topic's servers that reject all writes, by [node](super::topics::PartitionDescription::node). Does not
    /// write.
    ///
    /// Blocks for up to three round trips for each server that the [`StatusReader`] has not checked yet, at most the
    /// [timeout](Admin::with_timeout). Without the `CONFIG GET` permission, one replica counts as enough.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn write_rejections(&self) -> Result<BTreeMap<Option<String>, WriteRejection>> {
        self.operation().run("check for rejected writes", |client| {
            // Leases and positions are stored with the metadata.
            let metadata = client.keys.topic_meta(client.topic);
            let cache = &self.sample.rejections;

            let mut found = BTreeMap::new();
            for key in self.layout.streams.iter().chain([&metadata]) {
                let node = client.context.target.for_key(key.as_bytes()).cluster_node();
                let name = node.as_ref().map(ToString::to_string);
                let deadline = client.deadline();
                if let Some(rejection) =
                    cache.get_or_load(node, deadline, || check_server(client, key))?
                {
                    found.insert(name, rejection);
                }
            }
            Ok(found)
        })
    }

    fn operation(&self) -> Operation {
        Operation::new(&self.sample.admin, &self.description.topic)
    }
}

impl fmt::Debug for TopicReader<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicReader")
            .field("topic", &self.description.topic)
            .finish_non_exhaustive()
    }
}
