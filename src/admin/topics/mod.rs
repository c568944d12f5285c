//! Lists, describes, creates, grows, alters and deletes topics.
//!
//! Start with [`Admin::topics`] or [`Admin::describe`]. [`Admin::alter`], [`Admin::grow`] and [`Admin::delete`]
//! return builders with a preview.

mod alter;
mod delete;
mod grow;

use std::{collections::BTreeSet, time::SystemTime};

pub use self::{
    alter::{AlterTopic, AlterTopicPreview},
    delete::{DeleteTopic, DeleteTopicPreview},
    grow::{GrowTopic, GrowTopicPreview},
};
pub use super::latest::{LatestChange, LatestDescription};
use super::{
    Admin, Page,
    client::{AdminClient, StoredLayout},
    consumers::ConsumerList,
    context::MemoryCache,
    latest,
    operation::Operation,
    unprocessed,
};
pub use crate::topic::RetentionLimits;
use crate::{
    config::{EntryFormat, TopicSettings},
    error::Result,
    metrics::{Backlog, ServerMemory},
    net::{
        Connection,
        commands::{self, Request},
        scripts::write_despite_oom,
    },
    topic::{ClientRole, RetentionRecord, TopicRef, ensure_topic, retention::with_payload_bytes},
    wire::{KeyKind, Keys, PartitionStream, StreamId, check_topic, escape_glob, topic::field},
};

const MAX_PAGE_LEN: usize = 1000;

/// The state of a topic, returned by [`Admin::describe`].
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The topic name.
    pub topic: String,
    /// The partitions, in ascending order.
    pub partitions: Vec<PartitionDescription>,
    /// Whether the topic's metadata exists. If it was deleted, the partition count is inferred from
    /// the streams.
    pub has_metadata: bool,
    /// Whether the topic is in the registry that [`Admin::topics`] lists. `None` if the registry cannot be read, as
    /// when its cluster node is down.
    pub listed: Option<bool>,
    /// Whether the partitions are [existing streams](crate::guide::consuming#existing-streams).
    pub has_existing_streams: bool,
    /// Whether all partitions share a hash slot.
    pub co_located: bool,
    /// How messages are stored. In a packed topic, all lengths count messages instead of stream entries.
    pub format: EntryFormat,
    /// The latest messages, if the topic has `keep_latest`.
    pub latest: Option<LatestDescription>,
    /// The creation time, by the creating client's clock.
    pub created: Option<SystemTime>,
    /// The partitioner name. `None` if no streamlane publisher has recorded one, which implies
    /// `xxh3`.
    pub partitioner: Option<String>,
    /// The recorded length limit. `None` if no streamlane process has recorded one.
    pub max_len: Option<u64>,
    /// The retention limits in effect. [`Admin::alter`] changes them.
    pub limits: RetentionLimits,
    /// The number of delayed messages ([`Publisher::schedule`](crate::Publisher::schedule)).
    pub delayed: u64,
    /// The memory of the server that stores the first partition. `None` without the `INFO` permission.
    pub server_memory: Option<ServerMemory>,
    /// When processed messages were last deleted early to [free memory](crate::guide::retention#server-memory), by
    /// the clock of the client that deleted them.
    pub memory_trimmed: Option<SystemTime>,
}

/// The state of one partition's stream.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionDescription {
    /// The partition number.
    pub partition: u32,
    /// The stream key.
    pub key: String,
    /// In a cluster, the address of the node that stores the stream.
    pub node: Option<String>,
    /// Whether the stream exists.
    pub exists: bool,
    /// The stream length.
    pub length: u64,
    /// The ID of the oldest entry.
    pub first: Option<StreamId>,
    /// The ID of the newest entry.
    pub last: Option<StreamId>,
    /// The last generated ID, even if that entry was deleted.
    pub last_generated: StreamId,
    /// The number of entries ever added.
    pub added: u64,
    /// The number of consumer groups.
    pub groups: usize,
    /// The `MEMORY USAGE` estimate in bytes, including external payloads (`claim_check_above`), if available.
    pub memory: Option<u64>,
}

impl TopicDescription {
    /// Returns the number of entries in all partitions.
    pub fn entries(&self) -> u64 {
        self.partitions.iter().map(|p| p.length).sum()
    }

    /// Returns the estimated memory usage of all partitions in bytes, if available.
    pub fn memory(&self) -> Option<u64> {
        self.partitions.iter().map(|p| p.memory).sum()
    }
}

impl Admin {
    /// Lists up to `limit` topics, sorted by name.
    ///
    /// `after` is the previous page's `next`, or `None` for the first page. `limit` is clamped to
    /// `1..=1000`. Lists only topics that streamlane has used or [adopted](Self::adopt), without
    /// scanning the keyspace. Blocks for one round trip, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn topics(&self, after: Option<&str>, limit: usize) -> Result<Page<String, String>> {
        let deadline = self.context.deadline();
        let limit = limit.clamp(1, MAX_PAGE_LEN);
        let mut connection = self.context.connect_to_registry(deadline)?;
        let found = commands::zrange_by_lex(&self.context.keys.topics(), after, limit + 1)
            .run(&mut connection, deadline)
            .map_err(|e| e.with_operation("list topics"))?;
        self.context.release(connection);

        let names = found.iter().map(|n| String::from_utf8_lossy(n).into());
        let mut topics: Vec<String> = names.collect();
        let is_more = topics.len() > limit;
        topics.truncate(limit);
        let next = topics.last().filter(|_| is_more).cloned();

        Ok(Page {
            items: topics,
            next,
        })
    }

    /// Describes a topic, or returns `None` if it has neither metadata nor a stream.
    ///
    /// Blocks for at most the [timeout](Admin::with_timeout), usually for a round trip for every 16 partitions and a few more.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable or returns an error.
    pub fn describe(&self, topic: impl AsRef<str>) -> Result<Option<TopicDescription>> {
        Operation::new(self, topic.as_ref()).run("describe a topic", |client| {
            let layout = client.layout()?;
            let Some(mut description) = describe(client, &layout, &MemoryCache::default())? else {
                return Ok(None);
            };

            // This is last, because a silent node can use up the timeout.
            description.listed = is_listed(client)?;
            Ok(Some(description))
        })
    }

    /// Measures the backlog of each partition of a topic.
    ///
    /// The result is empty if the topic does not exist or does not [reject](crate::config::WhenFull::Reject) messages
    /// when it is full. Blocks for up to a few round trips per partition, and to list the [consumers](Self::consumers).
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable, returns an error or times out.
    pub fn backlogs(&self, topic: impl AsRef<str>) -> Result<Vec<Backlog>> {
        Operation::new(self, topic.as_ref()).run("measure the backlog", |client| {
            let limits = client.retention()?.limits();
            if !limits.rejects() {
                return Ok(Vec::new());
            }

            let layout = client.require_layout()?;
            let registry = ConsumerList::read(client, &layout.streams)?.registry;
            let memory = MemoryCache::default();
            client.backlogs(
                0,
                &layout.streams,
                &registry,
                &limits,
                layout.keeps_latest,
                &memory,
            )
        })
    }

    /// Creates a topic, with [2 partitions](TopicSettings::partitions) by default.
    ///
    /// Returns `false` and leaves the topic unchanged if it already exists. Streams without metadata, such as
    /// those that another client has created with `MKSTREAM`, become the topic's partitions. Publishers and
    /// consumers also create topics automatically. Blocks for a few round trips, at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the name or settings are invalid, or if Redis is unreachable or returns an error. The name of a new
    /// topic has at most 1024 bytes. Safe to retry.
    pub fn create(&self, topic: impl AsRef<str>, settings: TopicSettings) -> Result<bool> {
        let topic = topic.as_ref();
        check_topic(topic)?;
        let own = self.context.settings.for_topic(topic, settings);
        own.check()?;

        Operation::new(self, topic).run("create a topic", |client| {
            let layout = client.layout()?;
            let is_new = !layout.has_metadata;
            let mut settings = own.topic(topic);
            if layout.partitions > 0 && !layout.has_existing_streams() {
                // Existing streams override only the default. A request for a spread topic must fail instead.
                settings.co_locate_partitions &= layout.co_located;
            }
            if is_new {
                let new = TopicRef::new(client.keys, topic, &settings);
                ensure_topic(client, new, ClientRole::Operator)?;
                if settings.keep_latest && layout.partitions > 0 && !client.layout()?.keeps_latest {
                    latest::turn_on(client)?; // The streams already have messages.
                }
            }

            client.run_on_registry(&register_topic(client.keys, topic))?;
            Ok(is_new)
        })
    }

    /// Marks a topic as [shared with RedisEvents](crate::guide::formats#sharing-a-topic), whose consumers do not register.
    ///
    /// Services then look for those consumers with a periodic `SCAN`, and keep the messages that they have not processed.
    /// A topic that RedisEvents has created needs no mark. Blocks for a few round trips, at most the
    /// [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error. Safe to retry.
    pub fn share(&self, topic: impl AsRef<str>) -> Result<()> {
        Operation::new(self, topic.as_ref()).run("share a topic", |client| {
            client.require_layout()?;

            // The server may be full because the topic's only consumer is unknown.
            let meta = client.keys.topic_meta(client.topic);
            let mark = commands::hset(&meta, (field::SHARED, 1)).into_cmd();
            let timeout = client.timeout();
            write_despite_oom(client.connection, meta.as_bytes(), &[mark], timeout)?;
            Ok(())
        })
    }

    /// Finds unregistered topics, such as those of RedisEvents services, registers them and returns
    /// their names.
    ///
    /// Blocks during a throttled `SCAN`, which takes a few seconds per million keys. Each round
    /// trip takes at most the [timeout](Admin::with_timeout).
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. Safe to retry.
    pub fn adopt(&self) -> Result<Vec<String>> {
        let keys = &self.context.keys;
        let deadline = || self.context.deadline();
        let mut registry = self.context.connect_to_registry(deadline())?;
        let mut adopted = BTreeSet::new();
        let pattern = format!("{}[ms]:*", escape_glob(keys.prefix()));

        let mut adopt = |_: &mut Connection, found: Vec<Vec<u8>>| {
            let mut topics: Vec<&str> = found.iter().filter_map(|k| topic_of(keys, k)).collect();
            topics.sort_unstable();
            topics.dedup();
            let requests = topics.iter().map(|topic| register_topic(keys, topic));
            let added = commands::run_all(&mut registry, requests, self.context.timeout)?;
            for (topic, added) in topics.iter().zip(added) {
                if added > 0 {
                    adopted.insert((*topic).to_owned());
                }
            }
            Ok(true)
        };

        let mut scan_nodes = || -> Result<()> {
            for node in self.context.target.nodes() {
                let mut connection = self.context.connect_to(&node, deadline())?;
                commands::scan(&mut connection, &pattern, self.context.timeout, &mut adopt)?;
            }
            Ok(())
        };
        scan_nodes().map_err(|e| e.with_operation("adopt topics"))?;
        Ok(adopted.into_iter().collect())
    }
}

/// Returns the topic name of a metadata key or stream key.
fn topic_of<'a>(keys: &Keys, key: &'a [u8]) -> Option<&'a str> {
    let name = keys.read(key)?;
    let is_topic_key = matches!(
        name.kind,
        KeyKind::TopicMeta | KeyKind::Stream | KeyKind::SpreadStream
    );
    (is_topic_key && check_topic(name.topic).is_ok()).then_some(name.topic)
}

fn register_topic(keys: &Keys, topic: &str) -> Request<u64> {
    commands::zadd(keys.topics(), (0, topic))
}

/// Returns the memory of each partition's stream and external payloads.
fn partition_memory(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
) -> Result<Vec<Result<u64>>> {
    let mut locations = Vec::new();
    for (partition, stream) in (0..).zip(&layout.streams) {
        locations.push(PartitionStream {
            topic: client.topic,
            partition,
            key: stream.as_bytes(),
        });
    }

    let sizes = layout.streams.iter().map(commands::memory_usage).collect();
    with_payload_bytes(client, &locations, sizes)
}

/// Returns whether the topic is in the registry, if that can be read. Fails only if the client's connection is unusable.
fn is_listed(client: &mut AdminClient<'_>) -> Result<Option<bool>> {
    let is_on_other_node = !client
        .context
        .target
        .is_served_by(client.connection.address());
    let score = commands::zscore(client.keys.topics(), client.topic);
    match client.run_on_registry(&score) {
        Err(e) if is_on_other_node || e.is_connection_reusable() => Ok(None),
        score => Ok(Some(score?.is_some())),
    }
}

/// Describes a topic without reading the registry, which can be on another cluster node.
pub(super) fn describe(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    servers: &MemoryCache,
) -> Result<Option<TopicDescription>> {
    if layout.partitions == 0 {
        return Ok(None);
    }

    let infos = client.stream_infos(&layout.streams)?;
    let groups = client.run_all(layout.streams.iter().map(commands::xinfo_groups))?;
    let memory = partition_memory(client, layout)?;
    let target = &client.context.target;
    let node_of = |key: &String| target.for_key(key.as_bytes()).cluster_node();
    let nodes: Vec<_> = layout.streams.iter().map(node_of).collect();
    let partitions = memory.into_iter().enumerate().map(|(i, memory)| {
        let stream = infos[i].unwrap_or_default();
        PartitionDescription {
            partition: i as u32,
            key: layout.streams[i].clone(),
            node: nodes[i].as_ref().map(ToString::to_string),
            exists: infos[i].is_some(),
            length: stream.length(),
            first: stream.first,
            last: stream.newest,
            last_generated: stream.last,
            added: stream.added,
            groups: groups[i].len(),
            memory: memory.ok(),
        }
    });

    let server = client.server_memory(&layout.streams[0], servers)?;

    Ok(Some(TopicDescription {
        server_memory: server
            .filter(|info| info.used > 0)
            .map(|info| ServerMemory {
                used: info.used,
                limit: (info.limit > 0).then_some(info.limit),
            }),
        topic: client.topic.into(),
        partitions: partitions.collect(),
        delayed: unprocessed::delayed(client, layout)?,
        has_metadata: layout.has_metadata,
        listed: None,
        has_existing_streams: layout.has_existing_streams(),
        co_located: layout.co_located,
        format: layout.format,
        latest: latest::describe(client, layout)?,
        created: layout.created,
        partitioner: layout.partitioner.clone(),
        max_len: layout.max_len,
        memory_trimmed: layout.memory_trimmed,
        // Corrupt metadata counts as missing, as in the layout.
        limits: if layout.has_metadata {
            client.retention()?.limits()
        } else {
            RetentionRecord::default().limits()
        },
    }))
}
