//! Lists, describes, creates and grows topics.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use redis::Value;

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT, groups::groups_of, layout::StoredLayout,
    trim::discover_or_log,
};
use crate::{
    commands::{StreamInfo, scan},
    config::TopicSettings,
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::{Deadline, log},
    topic::{ClientRole, CommitMode, PartitionList, TopicRef, ensure_topic, registered},
    wire::{KeyKind, Keys, PositionValue, StreamId, check_topic, escape_glob},
};

/// Partitions queried per round trip.
pub(super) const PIPELINE_SIZE: usize = 64;
const MAX_PAGE_LEN: usize = 1000;

/// A page of topic names.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TopicPage {
    /// The names, in ascending byte order.
    pub topics: Vec<String>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// The state of a topic, returned by [`Admin::describe`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The topic name.
    pub topic: String,
    /// The partitions, in ascending order.
    pub partitions: Vec<PartitionDescription>,
    /// Whether the topic's metadata exists. If it was deleted, the partition count is inferred from
    /// the streams.
    pub has_metadata: bool,
    /// Whether the topic is in the registry that [`Admin::topics`] lists.
    pub listed: bool,
    /// Whether all partitions share a hash slot.
    pub co_located: bool,
    /// The creation time, by the creating client's clock.
    pub created: Option<SystemTime>,
    /// The partitioner name. `None` if another implementation created the topic, which implies
    /// `xxh3`.
    pub partitioner: Option<String>,
    /// The recorded `MaxLen`. [`Admin::alter`] previews and changes all retention limits.
    pub max_len: Option<u64>,
    /// The number of delayed messages ([`PublishBuilder::deliver_after`](crate::producer::PublishBuilder::deliver_after)).
    pub delayed: u64,
    /// Its consumers, by name: the same as [`Admin::consumers`] lists.
    pub consumers: Vec<TopicConsumer>,
}

/// A consumer of a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TopicConsumer {
    /// The consumer name.
    pub name: String,
    /// Whether the consumer stores its progress in a consumer group.
    pub is_group: bool,
    /// Whether it is of this library: others are found by their groups, positions or leases.
    pub registered: bool,
}

/// The state of one partition's stream.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionDescription {
    /// The partition number.
    pub partition: u32,
    /// The stream key.
    pub key: String,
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
    /// The `MEMORY USAGE` estimate in bytes, if available.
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
    /// scanning the keyspace. Blocks for one round trip, at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn topics(&self, after: Option<&str>, limit: usize) -> Result<TopicPage> {
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let limit = limit.clamp(1, MAX_PAGE_LEN);
        let mut c = self.shared.connect_to_registry(deadline)?;
        let mut cmd = redis::cmd("ZRANGE");
        cmd.arg(self.shared.keys.topics());
        match after {
            Some(name) => cmd.arg(format!("({name}")),
            None => cmd.arg("-"),
        };
        cmd.arg("+").arg("BYLEX");
        cmd.arg("LIMIT").arg(0).arg(limit + 1);
        let found: Vec<Vec<u8>> = c
            .query(&cmd, deadline.remaining())
            .map_err(|e| e.with_operation("list topics"))?;
        let names = found.iter().map(|n| String::from_utf8_lossy(n).into());
        let mut topics: Vec<String> = names.collect();
        let is_more = topics.len() > limit;
        topics.truncate(limit);
        let next = topics.last().filter(|_| is_more).cloned();
        Ok(TopicPage { topics, next })
    }

    /// What a topic is made of and holds; `None` where there is neither metadata nor a stream. Changes nothing.
    /// Blocks for up to 30 s, usually for a few round trips for every 64 partitions and a `SCAN` for
    /// [consumers](Self::consumers).
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable or returns an error.
    pub fn describe(&self, topic: impl AsRef<str>) -> Result<Option<TopicDescription>> {
        let topic = topic.as_ref();
        check_topic(topic)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let mut c = self.shared.connect(topic, deadline)?;
        let described = self.shared.describe(&mut c, topic, deadline);
        described.map_err(|e| e.with_operation("describe a topic"))
    }

    /// Creates a topic, with [2 partitions](TopicSettings::partitions) by default.
    ///
    /// Returns `false` and leaves the topic unchanged if it already exists. Publishers and
    /// consumers also create topics automatically. Blocks for a few round trips, at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if the name or settings are invalid, or if Redis is unreachable or returns an error.
    /// Safe to retry.
    pub fn create(&self, topic: impl AsRef<str>, settings: TopicSettings) -> Result<bool> {
        let topic = topic.as_ref();
        check_topic(topic)?;
        let mut all = self.shared.settings.clone();
        (all.consumers, all.producers) = (Vec::new(), Vec::new());
        all = all.with_topic(topic, settings);
        all.check()?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let create = |c: &mut Connection| {
            let existing = self.shared.layout(c, topic, deadline)?;
            if existing.partitions == 0 {
                self.shared.ensure(c, topic, &all.topic(topic), deadline)?;
            }
            self.shared.register_topic(c, topic, deadline)?;
            Ok(existing.partitions == 0)
        };
        let created = create(&mut self.shared.connect(topic, deadline)?);
        created.map_err(|e: Error| e.with_operation("create a topic"))
    }

    /// Increases the partition count of a topic and returns the previous count.
    ///
    /// Running publishers and consumers detect the change within `TopicRefreshMs`. Keys that move
    /// to another partition lose their ordering across the change. Services configured with fewer
    /// `Partitions` are rejected afterwards. Blocks for at most 30 s.
    ///
    /// Then logs a warning if [foreign members](Self::foreign_members) are live, which can take another 30 s.
    ///
    /// # Errors
    ///
    /// Fails if `partitions` is less than the current count; the error lists the excess partitions
    /// that have unprocessed entries. Also fails if the topic does not exist, or if Redis is
    /// unreachable or returns an error. Safe to retry.
    pub fn grow(&self, topic: impl AsRef<str>, partitions: u32) -> Result<u32> {
        let topic = topic.as_ref();
        check_topic(topic)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let grow = |c: &mut Connection| {
            let existing = self.shared.layout(c, topic, deadline)?;
            let previous = existing.partitions;
            if previous == 0 {
                return Err(topic_not_found(topic));
            }
            if partitions < previous {
                let unread = self
                    .shared
                    .unread(c, topic, &existing, partitions, deadline)?;
                let detail = match &unread[..] {
                    [] => "the excess partitions currently have no unprocessed entries".to_owned(),
                    unread => {
                        let held = PartitionList(unread);
                        format!("unprocessed entries are in {held}")
                    }
                };
                let message = format!(
                    "cannot shrink topic {topic:?} from {previous} to {partitions} partitions \
                     ({detail}); drain it and publish to a new topic instead"
                );
                return Err(Error::new(ErrorKind::Argument, "grow a topic", message));
            }
            let settings = self.shared.settings.topic(topic);
            let settings = settings
                .partitions(partitions)
                .co_locate_partitions(existing.co_located);
            self.shared.ensure(c, topic, &settings, deadline)?;
            self.shared.register_topic(c, topic, deadline)?;
            Ok(previous)
        };
        let grown = grow(&mut self.shared.connect(topic, deadline)?);
        let before = grown.map_err(|e| e.with_operation("grow a topic"))?;
        let members = self.foreign_members(topic);
        let members = members.map_or_else(|_| "unknown".into(), |all| all.join(","));
        if !members.is_empty() {
            log::warn!(
                "RedisEvents services do not read new partitions until they restart \
                 (event=grow_with_foreign_members topic={topic} members={}); restart them with Partitions \
                 set to {partitions}",
                members.escape_debug()
            );
        }
        Ok(before)
    }

    /// Finds unregistered topics, such as those of RedisEvents services, registers them and returns
    /// their names.
    ///
    /// Blocks during a throttled `SCAN`, which takes a few seconds per million keys. Each round
    /// trip takes at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. Safe to retry.
    pub fn adopt(&self) -> Result<Vec<String>> {
        let AdminContext { keys, .. } = &*self.shared;
        let deadline = || Deadline::after(DEFAULT_TIMEOUT);
        let mut list = self.shared.connect_to_registry(deadline())?;
        let mut adopted = BTreeSet::new();
        let pattern = format!("{}[ms]:*", escape_glob(keys.prefix()));
        let mut adopt = |_: &mut Connection, found: Vec<Vec<u8>>| {
            let mut topics: Vec<&str> = found.iter().filter_map(|k| topic_of(keys, k)).collect();
            topics.sort_unstable();
            topics.dedup();
            let adds: Vec<_> = topics.iter().map(|t| register_command(keys, t)).collect();
            for (topic, added) in topics.iter().zip(list.pipeline(&adds, DEFAULT_TIMEOUT)?) {
                if matches!(added?, Value::Int(1)) {
                    adopted.insert((*topic).to_owned());
                }
            }
            Ok(true)
        };
        let mut sweep_all = || -> Result<()> {
            for node in self.shared.target.nodes() {
                let mut c = self.shared.connect_to(&node, deadline())?;
                scan(&mut c, &pattern, DEFAULT_TIMEOUT, &mut adopt)?;
            }
            Ok(())
        };
        sweep_all().map_err(|e| e.with_operation("adopt topics"))?;
        Ok(adopted.into_iter().collect())
    }
}

pub(super) fn topic_not_found(topic: &str) -> Error {
    let message = format!("topic {topic:?} does not exist");
    Error::new(ErrorKind::NotFound, "look up a topic", message)
}

pub(super) fn no_such_partition(topic: &str, partition: u32, partitions: u32) -> Error {
    let message = format!(
        "partition {partition} does not exist: topic {topic:?} has {partitions}, numbered from 0"
    );
    Error::new(ErrorKind::NotFound, "look up a partition", message)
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

fn register_command(keys: &Keys, topic: &str) -> redis::Cmd {
    let mut cmd = redis::cmd("ZADD");
    cmd.arg(keys.topics()).arg(0).arg(topic);
    cmd
}

impl AdminContext {
    /// Adds a topic to the registry.
    fn register_topic(&self, c: &mut Connection, topic: &str, deadline: Deadline) -> Result<()> {
        self.call_registry(c, &register_command(&self.keys, topic), deadline)
            .map(drop)
    }

    /// Runs a command on the topic registry. Uses `c` unless the registry is on another cluster
    /// node.
    pub(super) fn call_registry(
        &self,
        c: &mut Connection,
        cmd: &redis::Cmd,
        deadline: Deadline,
    ) -> Result<Value> {
        if self.target.is_served_by(c.address()) {
            c.call(cmd, deadline.remaining())
        } else {
            self.connect_to_registry(deadline)?
                .call(cmd, deadline.remaining())
        }
    }

    fn ensure(
        &self,
        c: &mut Connection,
        topic: &str,
        settings: &TopicSettings,
        deadline: Deadline,
    ) -> Result<()> {
        let subject = TopicRef {
            keys: &self.keys,
            name: topic,
            settings,
        };
        ensure_topic(c, subject, ClientRole::Operator, deadline).map(drop)
    }

    fn describe(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<Option<TopicDescription>> {
        let layout = self.layout(c, topic, deadline)?;
        if layout.partitions == 0 {
            return Ok(None);
        }
        let keys = self.streams(topic, &layout);
        let mut partitions = Vec::with_capacity(keys.len());
        let mut consumers: BTreeMap<String, TopicConsumer> = BTreeMap::new();
        for (name, mode) in registered(c, &self.keys, topic, deadline.remaining())? {
            let is_group = mode.is_group();
            let consumer = TopicConsumer {
                name: name.clone(),
                is_group,
                registered: true,
            };
            consumers.insert(name, consumer);
        }
        for window in keys.chunks(PIPELINE_SIZE) {
            let streams = StreamInfo::fetch_all(c, window, deadline.remaining())?;
            let groups = groups_of(c, window, deadline)?;
            let memory = memory(c, window, deadline)?;
            for (((key, stream), groups), memory) in
                window.iter().zip(streams).zip(groups).zip(memory)
            {
                for group in &groups {
                    let name = String::from_utf8_lossy(&group.name).into_owned();
                    let consumer = TopicConsumer {
                        name: name.clone(),
                        is_group: true,
                        registered: false,
                    };
                    consumers.entry(name.clone()).or_insert(consumer);
                }
                let exists = stream.is_some();
                let stream = stream.unwrap_or_default();
                partitions.push(PartitionDescription {
                    partition: partitions.len() as u32,
                    key: key.clone(),
                    exists,
                    length: stream.length(),
                    first: stream.first,
                    last: stream.newest,
                    last_generated: stream.last,
                    added: stream.added,
                    groups: groups.len(),
                    memory,
                });
            }
        }
        for name in discover_or_log(self, topic, deadline)? {
            consumers.entry(name.clone()).or_insert(TopicConsumer {
                name,
                is_group: false,
                registered: false,
            });
        }
        let mut score = redis::cmd("ZSCORE");
        score.arg(self.keys.topics()).arg(topic);
        let listed = match self.call_registry(c, &score, deadline) {
            Ok(score) => score != Value::Nil,
            Err(e) if e.is_connection_reusable() => false, // this field is only informational
            Err(e) => return Err(e),
        };
        Ok(Some(TopicDescription {
            topic: topic.into(),
            partitions,
            has_metadata: layout.has_metadata,
            listed,
            co_located: layout.co_located,
            created: layout.created,
            partitioner: layout.partitioner,
            max_len: layout.max_len,
            delayed: self.delayed(c, topic, &keys, layout.co_located, deadline)?,
            consumers: consumers.into_values().collect(),
        }))
    }

    /// Counts the topic's delayed messages.
    pub(super) fn delayed(
        &self,
        c: &mut Connection,
        topic: &str,
        streams: &[String],
        co_located: bool,
        deadline: Deadline,
    ) -> Result<u64> {
        let buckets: Vec<_> = if co_located {
            vec![self.keys.delays(topic)]
        } else {
            streams.iter().map(|key| self.keys.delays(key)).collect()
        };
        let mut n = 0;
        for window in buckets.chunks(PIPELINE_SIZE) {
            let command = |key: &String| {
                let mut cmd = redis::cmd("ZCARD");
                cmd.arg(key);
                cmd
            };
            let cmds: Vec<_> = window.iter().map(command).collect();
            for reply in c.pipeline(&cmds, deadline.remaining())? {
                if let Value::Int(more) = reply? {
                    n += u64::try_from(more).unwrap_or(0);
                }
            }
        }
        Ok(n)
    }

    /// Returns the partitions, starting at `first`, that have unprocessed entries. Without
    /// consumers, every entry counts as unprocessed.
    pub(super) fn unread(
        &self,
        c: &mut Connection,
        topic: &str,
        layout: &StoredLayout,
        first: u32,
        deadline: Deadline,
    ) -> Result<Vec<u32>> {
        let keys = self.streams(topic, layout);
        let keys = &keys[first as usize..];
        let mut readers: BTreeSet<String> = BTreeSet::new();
        let registered = registered(c, &self.keys, topic, deadline.remaining())?;
        let by_position = registered
            .iter()
            .filter(|(_, k)| **k == CommitMode::Positions);
        readers.extend(by_position.map(|(name, _)| name.clone()));
        // Include unregistered consumers.
        let pattern = format!("{}*", escape_glob(&self.keys.positions(topic, "")));
        scan(c, &pattern, deadline.remaining(), |_, found| {
            let names = found.iter().filter_map(|key| self.keys.read(key));
            let names = names.filter(|name| name.kind == KeyKind::Positions);
            readers.extend(names.map(|name| name.consumer.to_owned()));
            Ok(true)
        })?;
        let partitions: Vec<u32> = (first..layout.partitions).collect();
        let mut committed: Vec<Option<StreamId>> = vec![None; keys.len()];
        let lower = |at: &mut Option<StreamId>, id: StreamId| {
            *at = Some(at.map_or(id, |at| at.min(id)));
        };
        for reader in readers {
            let mut cmd = redis::cmd("HMGET");
            cmd.arg(self.keys.positions(topic, &reader))
                .arg(&partitions);
            let values = c.query_fields(&cmd, partitions.len(), deadline.remaining())?;
            for (at, value) in committed.iter_mut().zip(values) {
                let id = value.and_then(|v| Some(PositionValue::parse(&v)?.id));
                lower(at, id.unwrap_or_default());
            }
        }
        let mut unread = Vec::new();
        for (i, window) in keys.chunks(PIPELINE_SIZE).enumerate() {
            let streams = StreamInfo::fetch_all(c, window, deadline.remaining())?;
            let groups = groups_of(c, window, deadline)?;
            for (j, (stream, groups)) in streams.into_iter().zip(groups).enumerate() {
                let n = i * PIPELINE_SIZE + j;
                let newest = stream.and_then(|s| s.newest);
                for group in groups {
                    let pending = group.pending > 0;
                    lower(
                        &mut committed[n],
                        if pending {
                            StreamId::MIN
                        } else {
                            group.delivered
                        },
                    );
                }
                if newest.is_some_and(|newest| committed[n].is_none_or(|at| at < newest)) {
                    unread.push(partitions[n]);
                }
            }
        }
        Ok(unread)
    }
}

/// Returns the `MEMORY USAGE` of each key, if available.
fn memory(c: &mut Connection, keys: &[String], deadline: Deadline) -> Result<Vec<Option<u64>>> {
    let command = |key: &String| {
        let mut cmd = redis::cmd("MEMORY");
        cmd.arg("USAGE").arg(key);
        cmd
    };
    let cmds: Vec<_> = keys.iter().map(command).collect();
    let replies = c.pipeline(&cmds, deadline.remaining())?.into_iter();
    let bytes = |reply| match reply {
        Ok(Value::Int(n)) => u64::try_from(n).ok(),
        _ => None,
    };
    Ok(replies.map(bytes).collect())
}
