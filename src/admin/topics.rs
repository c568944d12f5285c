//! Lists, describes, creates and grows topics.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use redis::Value;

use crate::{
    Admin, Error, Result, StreamId, TopicSettings,
    consume::{Extent, Keeps, registered},
    error::ErrorKind,
    log,
    net::{Connection, Deadline},
    publish::{Listed, Role, Subject, ensure},
    wire::{KeyUse, Keys, PositionValue, check_topic, escaped},
};

use super::{
    Shared, TIMEOUT, groups::groups_of, layout::Layout, sweep::sweep, trim::discover_or_log,
};

/// Partitions queried per round trip.
pub(super) const WINDOW: usize = 64;
const LARGEST_PAGE: usize = 1000;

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
    pub recorded: bool,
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
    /// The number of delayed messages ([`Draft::deliver_after`](crate::Draft::deliver_after)).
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
    pub fn topics(&self, after: Option<&str>, most: usize) -> Result<TopicPage> {
        let by = Deadline::after(TIMEOUT);
        let most = most.clamp(1, LARGEST_PAGE);
        let mut c = self.shared.connect_to_list(by)?;
        let mut cmd = redis::cmd("ZRANGE");
        cmd.arg(self.shared.keys.topics());
        match after {
            Some(name) => cmd.arg(format!("({name}")),
            None => cmd.arg("-"),
        };
        cmd.arg("+").arg("BYLEX");
        cmd.arg("LIMIT").arg(0).arg(most + 1);
        let found: Vec<Vec<u8>> = c
            .ask(&cmd, by.left())
            .map_err(|e| e.during("list topics"))?;
        let names = found.iter().map(|n| String::from_utf8_lossy(n).into());
        let mut topics: Vec<String> = names.collect();
        let is_more = topics.len() > most;
        topics.truncate(most);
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
        let by = Deadline::after(TIMEOUT);
        let mut c = self.shared.connect(topic, by)?;
        let described = self.shared.describe(&mut c, topic, by);
        described.map_err(|e| e.during("describe a topic"))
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
        let by = Deadline::after(TIMEOUT);
        let create = |c: &mut Connection| {
            let there = self.shared.layout(c, topic, by)?;
            if there.partitions == 0 {
                self.shared.ensure(c, topic, &all.topic(topic), by)?;
            }
            self.shared.list(c, topic, by)?;
            Ok(there.partitions == 0)
        };
        let made = create(&mut self.shared.connect(topic, by)?);
        made.map_err(|e: Error| e.during("create a topic"))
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
        let by = Deadline::after(TIMEOUT);
        let grow = |c: &mut Connection| {
            let there = self.shared.layout(c, topic, by)?;
            let had = there.partitions;
            if had == 0 {
                return Err(never_created(topic));
            }
            if partitions < had {
                let unread = self.shared.unread(c, topic, &there, partitions, by)?;
                let told = match &unread[..] {
                    [] => "the excess partitions currently have no unprocessed entries".to_owned(),
                    unread => {
                        let held = Listed(unread);
                        format!("unprocessed entries are in {held}")
                    }
                };
                let what = format!(
                    "cannot shrink topic {topic:?} from {had} to {partitions} partitions \
                     ({told}); drain it and publish to a new topic instead"
                );
                return Err(Error::new(ErrorKind::Argument, "grow a topic", what));
            }
            let settings = self.shared.settings.topic(topic);
            let settings = settings
                .partitions(partitions)
                .co_locate_partitions(there.co_located);
            self.shared.ensure(c, topic, &settings, by)?;
            self.shared.list(c, topic, by)?;
            Ok(had)
        };
        let grown = grow(&mut self.shared.connect(topic, by)?);
        let before = grown.map_err(|e| e.during("grow a topic"))?;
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
        let Shared { keys, .. } = &*self.shared;
        let by = || Deadline::after(TIMEOUT);
        let mut list = self.shared.connect_to_list(by())?;
        let mut adopted = BTreeSet::new();
        let pattern = format!("{}[ms]:*", escaped(keys.prefix()));
        let mut adopt = |_: &mut Connection, found: Vec<Vec<u8>>| {
            let mut topics: Vec<&str> = found.iter().filter_map(|k| topic_of(keys, k)).collect();
            topics.sort_unstable();
            topics.dedup();
            let adds: Vec<_> = topics.iter().map(|t| listing(keys, t)).collect();
            for (topic, added) in topics.iter().zip(list.pipeline(&adds, TIMEOUT)?) {
                if matches!(added?, Value::Int(1)) {
                    adopted.insert((*topic).to_owned());
                }
            }
            Ok(true)
        };
        let mut sweep_all = || -> Result<()> {
            for node in self.shared.target.nodes() {
                let mut c = self.shared.connect_to(&node, by())?;
                sweep(&mut c, &pattern, TIMEOUT, &mut adopt)?;
            }
            Ok(())
        };
        sweep_all().map_err(|e| e.during("adopt topics"))?;
        Ok(adopted.into_iter().collect())
    }
}

pub(super) fn never_created(topic: &str) -> Error {
    let what = format!("topic {topic:?} does not exist");
    Error::new(ErrorKind::NotFound, "look up a topic", what)
}

pub(super) fn no_such_partition(topic: &str, partition: u32, partitions: u32) -> Error {
    let what = format!(
        "partition {partition} does not exist: topic {topic:?} has {partitions}, numbered from 0"
    );
    Error::new(ErrorKind::NotFound, "look up a partition", what)
}

/// Returns the topic name of a metadata key or stream key.
fn topic_of<'a>(keys: &Keys, key: &'a [u8]) -> Option<&'a str> {
    let name = keys.read(key)?;
    let shows = matches!(
        name.of,
        KeyUse::TopicMeta | KeyUse::Stream | KeyUse::SpreadStream
    );
    (shows && check_topic(name.topic).is_ok()).then_some(name.topic)
}

fn listing(keys: &Keys, topic: &str) -> redis::Cmd {
    let mut cmd = redis::cmd("ZADD");
    cmd.arg(keys.topics()).arg(0).arg(topic);
    cmd
}

impl Shared {
    /// Adds a topic to the registry.
    fn list(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<()> {
        self.ask_list(c, &listing(&self.keys, topic), by).map(drop)
    }

    /// Runs a command on the topic registry. Uses `c` unless the registry is on another cluster
    /// node.
    pub(super) fn ask_list(
        &self,
        c: &mut Connection,
        cmd: &redis::Cmd,
        by: Deadline,
    ) -> Result<Value> {
        if c.serves(&self.target) {
            c.call(cmd, by.left())
        } else {
            self.connect_to_list(by)?.call(cmd, by.left())
        }
    }

    fn ensure(
        &self,
        c: &mut Connection,
        topic: &str,
        settings: &TopicSettings,
        by: Deadline,
    ) -> Result<()> {
        let subject = Subject {
            keys: &self.keys,
            name: topic,
            settings,
        };
        ensure(c, subject, Role::Operator, by).map(drop)
    }

    fn describe(
        &self,
        c: &mut Connection,
        topic: &str,
        by: Deadline,
    ) -> Result<Option<TopicDescription>> {
        let layout = self.layout(c, topic, by)?;
        if layout.partitions == 0 {
            return Ok(None);
        }
        let keys = self.streams(topic, &layout);
        let mut partitions = Vec::with_capacity(keys.len());
        let mut consumers: BTreeMap<String, TopicConsumer> = BTreeMap::new();
        for (name, keeps) in registered(c, &self.keys, topic, by.left())? {
            let is_group = keeps.is_group();
            let consumer = TopicConsumer {
                name: name.clone(),
                is_group,
                registered: true,
            };
            consumers.insert(name, consumer);
        }
        for window in keys.chunks(WINDOW) {
            let streams = Extent::of_all(c, window, by.left())?;
            let groups = groups_of(c, window, by)?;
            let memory = memory(c, window, by)?;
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
        for name in discover_or_log(self, topic, by)? {
            consumers.entry(name.clone()).or_insert(TopicConsumer {
                name,
                is_group: false,
                registered: false,
            });
        }
        let mut score = redis::cmd("ZSCORE");
        score.arg(self.keys.topics()).arg(topic);
        let listed = match self.ask_list(c, &score, by) {
            Ok(score) => score != Value::Nil,
            Err(e) if e.keeps_connection() => false, // this field is only informational
            Err(e) => return Err(e),
        };
        Ok(Some(TopicDescription {
            topic: topic.into(),
            partitions,
            recorded: layout.recorded,
            listed,
            co_located: layout.co_located,
            created: layout.created,
            partitioner: layout.partitioner,
            max_len: layout.max_len,
            delayed: self.delayed(c, topic, &keys, layout.co_located, by)?,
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
        by: Deadline,
    ) -> Result<u64> {
        let buckets: Vec<_> = if co_located {
            vec![self.keys.delays(topic)]
        } else {
            streams.iter().map(|key| self.keys.delays(key)).collect()
        };
        let mut n = 0;
        for window in buckets.chunks(WINDOW) {
            let ask = |key: &String| {
                let mut cmd = redis::cmd("ZCARD");
                cmd.arg(key);
                cmd
            };
            let cmds: Vec<_> = window.iter().map(ask).collect();
            for answer in c.pipeline(&cmds, by.left())? {
                if let Value::Int(more) = answer? {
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
        layout: &Layout,
        first: u32,
        by: Deadline,
    ) -> Result<Vec<u32>> {
        let keys = self.streams(topic, layout);
        let keys = &keys[first as usize..];
        let mut readers: BTreeSet<String> = BTreeSet::new();
        let registered = registered(c, &self.keys, topic, by.left())?;
        let by_position = registered.iter().filter(|(_, k)| **k == Keeps::Positions);
        readers.extend(by_position.map(|(name, _)| name.clone()));
        // Include unregistered consumers.
        let pattern = format!("{}*", escaped(&self.keys.positions(topic, "")));
        sweep(c, &pattern, by.left(), |_, found| {
            let names = found.iter().filter_map(|key| self.keys.read(key));
            let names = names.filter(|name| name.of == KeyUse::Positions);
            readers.extend(names.map(|name| name.consumer.to_owned()));
            Ok(true)
        })?;
        let partitions: Vec<u32> = (first..layout.partitions).collect();
        let mut finished: Vec<Option<StreamId>> = vec![None; keys.len()];
        let lower = |at: &mut Option<StreamId>, id: StreamId| {
            *at = Some(at.map_or(id, |at| at.min(id)));
        };
        for reader in readers {
            let mut cmd = redis::cmd("HMGET");
            cmd.arg(self.keys.positions(topic, &reader))
                .arg(&partitions);
            let values = c.ask_fields(&cmd, partitions.len(), by.left())?;
            for (at, value) in finished.iter_mut().zip(values) {
                let id = value.and_then(|v| Some(PositionValue::parse(&v)?.id));
                lower(at, id.unwrap_or_default());
            }
        }
        let mut unread = Vec::new();
        for (i, window) in keys.chunks(WINDOW).enumerate() {
            let streams = Extent::of_all(c, window, by.left())?;
            let groups = groups_of(c, window, by)?;
            for (j, (stream, groups)) in streams.into_iter().zip(groups).enumerate() {
                let n = i * WINDOW + j;
                let newest = stream.and_then(|s| s.newest);
                for group in groups {
                    let pending = group.pending > 0;
                    lower(
                        &mut finished[n],
                        if pending {
                            StreamId::MIN
                        } else {
                            group.delivered
                        },
                    );
                }
                if newest.is_some_and(|newest| finished[n].is_none_or(|at| at < newest)) {
                    unread.push(partitions[n]);
                }
            }
        }
        Ok(unread)
    }
}

/// Returns the `MEMORY USAGE` of each key, if available.
fn memory(c: &mut Connection, keys: &[String], by: Deadline) -> Result<Vec<Option<u64>>> {
    let ask = |key: &String| {
        let mut cmd = redis::cmd("MEMORY");
        cmd.arg("USAGE").arg(key);
        cmd
    };
    let cmds: Vec<_> = keys.iter().map(ask).collect();
    let answers = c.pipeline(&cmds, by.left())?.into_iter();
    let bytes = |answer| match answer {
        Ok(Value::Int(n)) => u64::try_from(n).ok(),
        _ => None,
    };
    Ok(answers.map(bytes).collect())
}
