//! The low watermark: the ID up to which all readers have processed a stream, and up to which it
//! may be trimmed.

use std::{collections::BTreeSet, time::Duration};

use redis::{Cmd, Value};

use crate::{
    base::Escaped,
    error::Result,
    net::commands::{self, GroupInfo, Request, StreamInfo, Work},
    topic::{
        CommitMode, Registry, Topic, TopicClient,
        progress::{GroupSample, StoredProgress, read_position},
        read_existing, stream_users,
    },
    wire::{Keys, PartitionStream, StreamId},
};

/// The progress of one reader of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ReaderProgress {
    /// All entries up to this ID are processed. With their approximate number since the stream was created, if known.
    At(StreamId, Option<u64>),
    /// A consumer whose position or group is missing, or beyond the end of the stream.
    Missing,
    /// A consumer that does not store its progress.
    Untracked,
}

impl ReaderProgress {
    /// Returns the ID up to which the reader needs no entry. A missing position or group counts as 0-0.
    pub(super) fn position(self) -> Option<StreamId> {
        match self {
            Self::At(id, _) => Some(id),
            Self::Missing => Some(StreamId::MIN),
            Self::Untracked => None,
        }
    }
}

/// An ordered consumer or consumer group that reads a partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct PartitionReader {
    pub(crate) name: String,
    pub(crate) progress: ReaderProgress,
}

impl PartitionReader {
    fn new(name: impl Into<String>, progress: ReaderProgress) -> Self {
        let name = name.into();
        Self { name, progress }
    }
}

/// The readers of a partition, and the state of its stream after their progress was read.
pub(crate) struct ReadPartition<'a> {
    pub(super) location: PartitionStream<'a>,
    pub(super) readers: Vec<PartitionReader>,
    pub(super) groups: Vec<GroupInfo>,
    pub(super) info: StreamInfo,
    pub(super) keeps_latest: bool,
}

impl ReadPartition<'_> {
    /// Returns the ID up to which `readers` need no entry. If none of them stores its progress, a future consumer needs
    /// all entries, except with `keep_latest`.
    pub(super) fn low_watermark(&self, readers: &[PartitionReader]) -> StreamId {
        let without_readers = if self.keeps_latest {
            self.info.last
        } else {
            StreamId::MIN
        };
        slowest(readers).map_or(without_readers, |(low, _)| low)
    }

    /// Returns the ID of the newest entry, or 0-0.
    pub(super) fn newest(&self) -> StreamId {
        self.info.newest.unwrap_or_default()
    }
}

/// A consumer whose stored position must be read.
struct PositionLookup<'a> {
    name: &'a str,
    /// Whether it has registered itself. Otherwise a scan has found it.
    has_registered: bool,
    /// Whether a scan has found it so recently that it may still store its first position.
    is_new: bool,
}

/// Returns the readers of a partition: the groups on its stream or on partition 0, the topic's
/// registered consumers, and the consumers of other topics that list the stream. A caller that has
/// scanned without registering the result passes it as `unregistered`.
pub(crate) fn readers(
    client: &mut TopicClient<'_>,
    location: PartitionStream<'_>,
    unregistered: &BTreeSet<String>,
) -> Result<Vec<PartitionReader>> {
    let mut partitions = read_topic(client, &[location], unregistered, false)?;
    Ok(partitions.remove(0).readers)
}

/// Like [`read_partitions`], but also reads the registry.
pub(super) fn read_topic<'a>(
    client: &mut TopicClient<'_>,
    locations: &[PartitionStream<'a>],
    unregistered: &BTreeSet<String>,
    keeps_latest: bool,
) -> Result<Vec<ReadPartition<'a>>> {
    let Some(PartitionStream { topic, .. }) = locations.first() else {
        return Ok(Vec::new());
    };

    commands::require_stable_slot(
        client.connection,
        &client.keys.topic_meta(topic),
        client.timeout(),
    )?;
    let mut registry = Registry::read(client)?;
    registry.add_scanned(unregistered);
    read_partitions(client, locations, &registry, keeps_latest)
}

/// Like [`readers`], for several partitions of one topic. They share each round trip, except those that find the other
/// users of an existing stream.
pub(crate) fn read_partitions<'a>(
    client: &mut TopicClient<'_>,
    locations: &[PartitionStream<'a>],
    registry: &Registry,
    keeps_latest: bool,
) -> Result<Vec<ReadPartition<'a>>> {
    let streams: Vec<_> = locations.iter().map(|location| location.key).collect();
    let groups = client.run_all(streams.iter().map(commands::xinfo_groups))?;
    let search = |(&location, groups)| ReaderSearch {
        keys: client.keys,
        location,
        registry,
        groups,
    };
    let searches: Vec<_> = locations.iter().zip(groups).map(search).collect();
    let Some(lowest) = searches.first() else {
        return Ok(Vec::new());
    };

    let requests: Vec<_> = searches
        .iter()
        .flat_map(ReaderSearch::position_requests)
        .collect();
    let mut positions = Vec::new();
    for part in requests.chunks(Work::COMMAND.per_round_trip()) {
        positions.extend(client.connection.pipeline(part, client.timeout())?);
    }
    let mut positions = positions.into_iter();

    let requests = searches.iter().flat_map(ReaderSearch::pending_requests);
    let mut oldest_pending = client.run_all(requests)?.into_iter();
    let first_groups = lowest.groups_of_first_partition(client)?;

    let mut found = Vec::new();
    for search in searches {
        let mut readers = search.readers_without_progress();
        readers.extend(search.position_readers(&mut positions)?);
        readers.extend(search.group_readers(&mut oldest_pending));
        readers.extend(search.readers_of_other_topics(client)?);

        // An unregistered group may not exist yet on a partition that was added later.
        for name in &first_groups {
            if readers.iter().all(|reader| reader.name != *name) {
                readers.push(PartitionReader::new(name, ReaderProgress::Missing));
            }
        }
        found.push((readers, search.groups));
    }

    // Query the streams last, so that a concurrent commit does not appear to be beyond their end.
    let infos = StreamInfo::all_without_bodies(client.connection, &streams, client.timeout())?;
    let mut partitions = Vec::new();
    for ((&location, (mut readers, groups)), info) in locations.iter().zip(found).zip(infos) {
        let info = info.unwrap_or_default();
        for reader in &mut readers {
            if matches!(reader.progress, ReaderProgress::At(id, _) if !info.is_valid_position(id)) {
                reader.progress = ReaderProgress::Missing;
            }
        }
        partitions.push(ReadPartition {
            location,
            readers,
            groups,
            info,
            keeps_latest,
        });
    }

    Ok(partitions)
}

/// The steps of [`read_partitions`] for one partition.
struct ReaderSearch<'a> {
    keys: &'a Keys,
    location: PartitionStream<'a>,
    registry: &'a Registry,
    /// The groups on the partition's stream.
    groups: Vec<GroupInfo>,
}

impl ReaderSearch<'_> {
    fn has_group(&self, name: &str) -> bool {
        self.groups.iter().any(|g| g.name == name.as_bytes())
    }

    /// Returns the registered consumers that store no progress, or whose group is missing.
    fn readers_without_progress(&self) -> Vec<PartitionReader> {
        let mut readers = Vec::new();
        for (name, mode) in &self.registry.modes {
            if *mode == CommitMode::Untracked {
                readers.push(PartitionReader::new(name, ReaderProgress::Untracked));
            } else if mode.is_group() && !self.has_group(name) {
                readers.push(PartitionReader::new(name, ReaderProgress::Missing));
            }
        }
        readers
    }

    /// Returns the registered and the discovered consumers that can have a position.
    fn position_lookups(&self) -> Vec<PositionLookup<'_>> {
        let mut lookups = Vec::new();
        for (name, mode) in &self.registry.modes {
            if *mode == CommitMode::Positions {
                lookups.push(PositionLookup {
                    name,
                    has_registered: true,
                    is_new: false,
                });
            }
        }
        for (name, &is_new) in &self.registry.found {
            lookups.push(PositionLookup {
                name,
                has_registered: false,
                is_new,
            });
        }
        lookups
    }

    fn position_requests(&self) -> Vec<Cmd> {
        let topic = self.location.topic;
        let mut requests = Vec::new();
        for PositionLookup { name, is_new, .. } in self.position_lookups() {
            let key = self.keys.positions(topic, name);
            // A consumer holds leases before it stores its first position.
            let leases =
                (is_new && !self.has_group(name)).then(|| self.keys.ownership(topic, name));
            requests.push(commands::exists((&key, leases)).into_cmd());
            requests.extend(StoredProgress::position_commands(
                self.keys,
                self.location,
                name,
            ));
        }
        requests
    }

    /// Consumes the replies to [`Self::position_requests`].
    fn position_readers(
        &self,
        replies: &mut impl Iterator<Item = Result<Value>>,
    ) -> Result<Vec<PartitionReader>> {
        let mut readers = Vec::new();
        for lookup in self.position_lookups() {
            let mut reply = || replies.next().unwrap_or(Ok(Value::Nil));
            let exists = matches!(reply()?, Value::Int(1..));
            let stored = StoredProgress::from_replies([reply(), reply()])?;
            let progress = match stored.position {
                Some(id) => ReaderProgress::At(id, stored.ordinal),
                None if lookup.has_registered || exists => ReaderProgress::Missing,
                // The consumer of another client was deleted, or stores no progress.
                None => continue,
            };
            readers.push(PartitionReader::new(lookup.name, progress));
        }
        Ok(readers)
    }

    /// Requests the oldest pending entry of each group that has any.
    fn pending_requests(&self) -> Vec<Request<Option<StreamId>>> {
        let request = |group: &GroupInfo| {
            commands::first_pending(self.location.key, &group.name, Duration::ZERO)
        };
        self.groups
            .iter()
            .filter(|group| group.pending > 0)
            .map(request)
            .collect()
    }

    /// Consumes the replies to [`Self::pending_requests`]. A group's progress ends before its oldest pending or
    /// undelivered entry.
    fn group_readers(
        &self,
        replies: &mut impl Iterator<Item = Option<StreamId>>,
    ) -> Vec<PartitionReader> {
        let mut readers = Vec::new();
        for group in &self.groups {
            let mut at = group.delivered;
            if group.pending > 0
                && let Some(oldest) = replies.next().flatten()
            {
                at = at.min(oldest.before());
            }

            let ordinal = GroupSample::from(group).estimate_processed();
            let progress = ReaderProgress::At(at, ordinal);
            readers.push(PartitionReader::new(group.display_name(), progress));
        }
        readers
    }

    /// Returns the consumers of other topics that list the same existing stream.
    fn readers_of_other_topics(
        &self,
        client: &mut TopicClient<'_>,
    ) -> Result<Vec<PartitionReader>> {
        let mut readers = Vec::new();
        if !self.keys.is_existing(self.location.key) {
            return Ok(readers);
        }

        for user in stream_users(client, self.location.key)? {
            let progress = match user.mode {
                _ if user.is_of_topic(self.keys, self.location.topic) => continue,
                CommitMode::Untracked => ReaderProgress::Untracked,
                CommitMode::Positions => {
                    let request = read_position(&user.positions_key()?, user.partition);
                    let position = client.run(&request)?;
                    position.map_or(ReaderProgress::Missing, |id| ReaderProgress::At(id, None))
                }
                _ if self.has_group(&user.consumer) => continue,
                _ => ReaderProgress::Missing,
            };

            let name = format!("{} of {user}", Escaped(&user.consumer));
            readers.push(PartitionReader::new(name, progress));
        }
        Ok(readers)
    }

    /// Returns the names of the groups on partition 0.
    fn groups_of_first_partition(&self, client: &mut TopicClient<'_>) -> Result<Vec<String>> {
        let PartitionStream {
            topic,
            partition,
            key,
        } = self.location;
        if partition == 0 {
            return Ok(self.groups.iter().map(GroupInfo::display_name).collect());
        }

        let mut first = self.keys.first_stream(topic, partition, key);
        if self.keys.is_existing(key) {
            let recorded = client.run(&read_existing(self.keys, topic))?;
            first = recorded
                .and_then(|e| e.keys.into_iter().next())
                .unwrap_or(first);
        }

        let groups = client.run(&commands::xinfo_groups(first))?;
        Ok(groups.iter().map(GroupInfo::display_name).collect())
    }
}

/// Like [`readers`], for a topic that this process uses.
pub(super) fn readers_of(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    partition: u32,
) -> Result<Vec<PartitionReader>> {
    let key = topic.stream(partition);
    let location = PartitionStream {
        topic: &topic.name,
        partition,
        key: key.as_bytes(),
    };
    readers(client, location, &BTreeSet::new())
}

/// Returns the lowest position and the readers at it. A missing position or group counts as 0-0.
/// Returns `None` if no reader stores its progress.
pub(crate) fn slowest(readers: &[PartitionReader]) -> Option<(StreamId, Vec<&str>)> {
    let position = |reader: &PartitionReader| reader.progress.position();
    let low = readers.iter().filter_map(position).min()?;
    let at_low = readers.iter().filter(|r| position(r) == Some(low));
    Some((low, at_low.map(|r| &*r.name).collect()))
}

#[cfg(test)]
mod tests {
    use ReaderProgress::{Missing, Untracked};

    use super::*;

    #[test]
    fn watermark_is_position_of_slowest_reader() {
        let at = |ms| ReaderProgress::At(StreamId::new(ms, 0), None);
        let rows: [(&[ReaderProgress], _); 7] = [
            (&[], None),
            (&[at(5)], Some((5, "a"))),
            (&[at(5), at(3), at(9)], Some((3, "b"))),
            (&[at(3), at(5), at(3)], Some((3, "ac"))),
            (&[at(3), Missing], Some((0, "b"))),
            (&[Untracked, at(3)], Some((3, "b"))),
            (&[Untracked], None),
        ];
        for (states, expected) in rows {
            let names = ["a", "b", "c"].map(String::from).into_iter();
            let reader = |(name, &progress)| PartitionReader { name, progress };
            let readers: Vec<_> = names.zip(states).map(reader).collect();
            let found = slowest(&readers).map(|(low, names)| (low.ms(), names.concat()));
            let expected = expected.map(|(low, names): (_, &str)| (low, names.to_owned()));
            assert_eq!(found, expected, "{states:?}");
        }
    }

    fn id(ms: u64) -> StreamId {
        StreamId::new(ms, 0)
    }

    /// Returns the progress of the readers that `find` returns for one partition.
    fn search(
        registry: &Registry,
        groups: Vec<GroupInfo>,
        find: impl FnOnce(&ReaderSearch<'_>) -> Result<Vec<PartitionReader>>,
    ) -> Result<Vec<ReaderProgress>> {
        let readers = find(&ReaderSearch {
            keys: &Keys::with_prefix("re:").unwrap(),
            location: PartitionStream {
                topic: "t",
                partition: 0,
                key: b"s",
            },
            registry,
            groups,
        })?;
        Ok(readers.iter().map(|reader| reader.progress).collect())
    }

    #[test]
    fn position_protects_messages_with_or_without_its_ordinal() {
        let at = |ordinal| Some(vec![ReaderProgress::At(id(4), ordinal)]);
        // Columns: is registered, hash exists, position, ordinal, progress or `None` for an error.
        let rows = [
            (true, 1, "4-0", "4-0 7", at(Some(7))),
            (false, 1, "4-0|writer", "4-0 7", at(Some(7))),
            (true, 1, "4-0", "3-0 7", at(None)),
            (true, 1, "4-0", "5-0 7", at(None)),
            (true, 1, "4-0", "4-0 ?", at(None)),
            (true, 1, "4-0", "nil", at(None)),
            (true, 1, "4-0", "error", at(None)),
            (true, 1, "error", "4-0 7", None),
            (true, 1, "x", "4-0 7", Some(vec![Missing])),
            (true, 0, "nil", "4-0 7", Some(vec![Missing])),
            (false, 1, "nil", "nil", Some(vec![Missing])),
            (false, 1, "x", "nil", Some(vec![Missing])),
            (false, 0, "nil", "4-0 7", Some(vec![])),
        ];
        let reply = |text: &str| match text {
            "nil" => Ok(Value::Nil),
            "error" => Err(crate::Error::server("HGET", b"WRONGTYPE")),
            _ => Ok(Value::BulkString(text.into())),
        };

        for (row, (is_registered, exists, position, ordinal, expected)) in (0..).zip(rows) {
            let mut registry = Registry::default();
            if is_registered {
                registry.modes.insert("c".into(), CommitMode::Positions);
            } else {
                registry.found.insert("c".into(), false);
            }
            let replies = [Ok(Value::Int(exists)), reply(position), reply(ordinal)];
            let mut replies = replies.into_iter();
            let found = search(&registry, Vec::new(), |s| s.position_readers(&mut replies));
            assert_eq!(found.ok(), expected, "row {row}");
        }
    }

    #[test]
    fn group_protects_its_pending_entries_whatever_its_counter() {
        // The group was delivered 9-0. Columns: pending, oldest pending, `entries-read`, position, ordinal.
        let rows = [
            (0, None, Some(9), id(9), Some(9)),
            (0, None, Some(2), id(9), Some(2)),
            (0, None, None, id(9), None),
            (3, Some(id(5)), Some(9), id(5).before(), Some(6)),
            (3, Some(id(5)), Some(2), id(5).before(), Some(0)),
            (3, Some(id(5)), None, id(5).before(), None),
            // The entries were acknowledged between the two requests.
            (3, None, Some(9), id(9), Some(6)),
            // The group was moved back.
            (1, Some(id(12)), Some(9), id(9), Some(8)),
        ];
        for (row, (pending, oldest, read, position, ordinal)) in (0..).zip(rows) {
            let group = GroupInfo {
                name: "g".into(),
                members: 1,
                delivered: id(9),
                pending,
                read,
                lag: None,
            };
            let found = search(&Registry::default(), vec![group], |s| {
                Ok(s.group_readers(&mut [oldest].into_iter()))
            });
            let expected = ReaderProgress::At(position, ordinal);
            assert_eq!(found.unwrap(), [expected], "row {row}");
        }
    }
}
