//! Keeps the messages that a new or rewound consumer catches up on out of the backlog.
//!
//! A consumer's *catch-up range* ends at the last message that any reader had processed when the consumer was created. A
//! reset extends it to the consumer's previous position. The consumer's backlog starts after that range, so it does not
//! stop the publishers of a long topic. Trimming ignores the range, and waits for the actual position.
//!
//! The end of the stream would be no safe bound: replacing a consumer could then hide messages that no reader has
//! processed, any number of times. It is only used for the first consumer of a topic with `keep_latest`, where no message
//! was backlog before.
//!
//! The end is stored in the consumer's position metadata, so it is copied and deleted with the consumer.

use std::collections::BTreeMap;

use super::low_watermark::{PartitionReader, ReadPartition, ReaderProgress, read_partitions};
use crate::{
    error::Result,
    net::{
        commands::{self, StreamInfo, Work, if_available},
        scripts::write_despite_oom,
    },
    topic::{CommitMode, Registry, TopicClient, progress::GroupSample},
    wire::{Ordinal, PartitionStream, StreamId},
};

/// The last message of a catch-up range. Stored as `<id> <ordinal>`, or as `<id>` if the ordinal is unknown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CatchUpEnd {
    id: StreamId,
    ordinal: Option<u64>,
}

impl CatchUpEnd {
    fn field(partition: u32) -> String {
        format!("{partition}:historyEnd")
    }

    fn parse(value: &[u8]) -> Option<Self> {
        let (id, ordinal) = match Ordinal::parse(value) {
            Some(Ordinal { id, entries }) => (id, Some(entries)),
            None => (StreamId::parse(value)?, None),
        };
        Some(Self { id, ordinal })
    }

    fn encode(self) -> String {
        match self.ordinal {
            Some(ordinal) => format!("{} {ordinal}", self.id),
            None => self.id.to_string(),
        }
    }

    /// Returns `false` if the stream was recreated, or has lost its newest entries.
    fn is_within(self, stream: &StreamInfo) -> bool {
        self.id <= stream.last && self.ordinal <= Some(stream.added)
    }
}

/// Returns the readers of each partition as the backlog counts them: a reader within its catch-up range is at its end.
/// Takes one round trip, unless `is_needed` rejects the index of every partition.
pub(super) fn skip_catch_ups(
    client: &mut TopicClient<'_>,
    partitions: &[ReadPartition<'_>],
    is_needed: impl Fn(usize) -> bool,
) -> Result<Vec<Vec<PartitionReader>>> {
    let mut all: Vec<_> = partitions.iter().map(|p| p.readers.clone()).collect();
    let mut behind = Vec::new();
    for (i, (p, readers)) in partitions.iter().zip(&mut all).enumerate() {
        if is_needed(i) && !client.keys.is_existing(p.location.key) {
            let is_behind = |id| id < p.newest();
            let readers = readers.iter_mut();
            let readers = readers.filter(|r| r.progress.position().is_some_and(is_behind));
            behind.extend(readers.map(|reader| (p, reader)));
        }
    }
    if behind.is_empty() {
        return Ok(all);
    }

    let requests = behind.iter().map(|(p, reader)| {
        let meta = client.keys.positions_meta(p.location.topic, &reader.name);
        commands::hget::<Vec<u8>>(meta, CatchUpEnd::field(p.location.partition))
    });
    let values = client.run_each(requests)?;

    for ((p, reader), value) in behind.into_iter().zip(values) {
        let value = if_available(value)?.flatten();
        if let Some(end) = value.as_deref().and_then(CatchUpEnd::parse)
            && end.is_within(&p.info)
            && reader.progress.position() < Some(end.id)
        {
            // A queue can have processed later jobs while one job of its range is stuck.
            let processed = match reader.progress {
                ReaderProgress::At(_, Some(ordinal)) => ordinal,
                _ => 0,
            };
            reader.progress = ReaderProgress::At(end.id, end.ordinal.map(|n| n.max(processed)));
        }
    }
    Ok(all)
}

/// Stores the catch-up range of a consumer, unless it has started before. Call it before the consumer registers, which makes
/// it count. Takes one round trip, unless the consumer is new and the topic has others or `keep_latest`.
pub(crate) fn record_new_catch_up(
    client: &mut TopicClient<'_>,
    consumer: &str,
    streams: &[impl AsRef<[u8]>],
    keeps_latest: bool,
) -> Result<()> {
    let Some(first) = streams
        .first()
        .filter(|s| !client.keys.is_existing(s.as_ref()))
    else {
        return Ok(());
    };

    let requests = (
        commands::hgetall::<BTreeMap<String, String>>(client.keys.consumers(client.topic)),
        commands::exists(client.keys.positions(client.topic, consumer)),
        commands::xinfo_groups(first),
    );
    let Some((entries, has_positions, groups)) = if_reachable(client.pipeline(requests))? else {
        return Ok(());
    };
    let registry = Registry::parse(entries);

    let is_tracked = |mode: &CommitMode| *mode != CommitMode::Untracked;
    let has_started = has_positions
        || registry.modes.get(consumer).is_some_and(is_tracked)
        || groups.iter().any(|g| g.name == consumer.as_bytes());
    let is_alone = groups.is_empty() && registry.modes.is_empty() && registry.found.is_empty();
    // The registration fails in this case, and must leave no key behind.
    let is_refused = (registry.modes.values()).any(|mode| *mode == CommitMode::DeletingGroup);
    if has_started || (is_alone && !keeps_latest) || is_refused {
        return Ok(());
    }

    let locations = (0..).zip(streams).map(|(partition, key)| PartitionStream {
        topic: client.topic,
        partition,
        key: key.as_ref(),
    });
    let locations: Vec<_> = locations.collect();
    let start = Start::New { keeps_latest };
    record(client, consumer, &locations, &registry, start)
}

/// Extends the catch-up range of a consumer to its current progress. Call it before a reset rewinds the consumer.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn record_rewound_catch_up(
    client: &mut TopicClient<'_>,
    consumer: &str,
    locations: &[PartitionStream<'_>],
) -> Result<()> {
    if locations
        .first()
        .is_none_or(|l| client.keys.is_existing(l.key))
    {
        return Ok(());
    }

    let mut registry = Registry::read(client)?;
    registry.add_scanned(&[consumer.to_owned()].into());
    record(client, consumer, locations, &registry, Start::Rewound)
}

/// Decides where a catch-up range ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// At the furthest progress of all readers.
    New { keeps_latest: bool },
    /// At the consumer's own progress.
    Rewound,
}

/// Stores the end of the catch-up range of `consumer`. If Redis rejects a command permanently, or a cluster node is down, the
/// range counts as backlog.
fn record(
    client: &mut TopicClient<'_>,
    consumer: &str,
    locations: &[PartitionStream<'_>],
    registry: &Registry,
    start: Start,
) -> Result<()> {
    let keeps_latest = start == Start::New { keeps_latest: true };
    let is_selected = |name: &str| start != Start::Rewound || name == consumer;
    for chunk in locations.chunks(Work::SCRIPT.per_round_trip()) {
        let partitions = read_partitions(client, chunk, registry, keeps_latest);
        let partitions = if_reachable(partitions)?.unwrap_or_default();
        let readers = skip_catch_ups(client, &partitions, |_| true)?;

        let mut fields = Vec::new();
        for (p, readers) in partitions.iter().zip(&readers) {
            if let Some(end) = furthest(p, readers, is_selected) {
                fields.push((CatchUpEnd::field(p.location.partition), end.encode()));
            }
        }

        if !fields.is_empty() {
            let meta = client.keys.positions_meta(chunk[0].topic, consumer);
            let write = commands::hset(&meta, &fields).into_cmd();
            if_available(write_despite_oom(
                client.connection,
                meta.as_bytes(),
                &[write],
                client.timeout(),
            ))?;
        }
    }
    Ok(())
}

/// Like [`if_available`], but also ignores a cluster node that is down, because a consumer must start without it.
fn if_reachable<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(e) if e.is_node_failure() => Ok(None),
        result => if_available(result),
    }
}

/// Returns the last message that any of the selected readers has reached. With `keep_latest` and no reader, that is
/// the end of the stream.
fn furthest(
    partition: &ReadPartition<'_>,
    readers: &[PartitionReader],
    is_selected: impl Fn(&str) -> bool,
) -> Option<CatchUpEnd> {
    let selected = readers.iter().filter(|r| is_selected(&r.name));
    let committed = selected.filter_map(|reader| match reader.progress {
        ReaderProgress::At(id, ordinal) => Some((id, ordinal)),
        _ => None,
    });
    // One stuck job holds back the progress of a group, although the later ones are processed.
    let groups = partition.groups.iter();
    let groups = groups.filter(|group| is_selected(&group.display_name()));
    let delivered = groups
        .map(GroupSample::from)
        .map(|group| (group.delivered, group.estimate_delivered()));

    let stream = &partition.info;
    let low = (partition.keeps_latest).then(|| (partition.low_watermark(readers), None));
    let (id, ordinal) = match committed.chain(delivered).max().or(low)? {
        (id, _) if id >= stream.last => (stream.last, Some(stream.added)),
        within => within,
    };
    (id > StreamId::MIN).then_some(CatchUpEnd { id, ordinal })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::commands::GroupInfo;

    #[test]
    fn range_ends_at_the_furthest_position_or_delivery() {
        let id = |ms| StreamId::new(ms, 0);
        // The stream was trimmed, and ends at 10-0. Columns: a position with its ordinal, a group's last delivered ID
        // with its `entries-read`, the end.
        let rows = [
            ((4, Some(4)), (2, Some(2)), Some("4-0 4")),
            ((4, None), (2, Some(2)), Some("4-0")),
            ((4, Some(4)), (6, Some(3)), Some("6-0 3")),
            ((4, Some(4)), (6, None), Some("6-0")),
            ((6, Some(6)), (6, Some(3)), Some("6-0 6")),
            ((4, Some(4)), (10, Some(3)), Some("10-0 10")),
            ((4, Some(4)), (12, None), Some("10-0 10")),
            ((0, Some(0)), (0, Some(0)), None),
        ];
        for (row, ((position, ordinal), (delivered, read), expected)) in (0..).zip(rows) {
            let partition = ReadPartition {
                location: PartitionStream {
                    topic: "t",
                    partition: 0,
                    key: b"s",
                },
                readers: vec![PartitionReader {
                    name: "c".into(),
                    progress: ReaderProgress::At(id(position), ordinal),
                }],
                groups: vec![GroupInfo {
                    name: "g".into(),
                    members: 1,
                    delivered: id(delivered),
                    pending: 1,
                    read,
                    lag: None,
                }],
                info: StreamInfo {
                    last: id(10),
                    added: 10,
                    removed: 3,
                    ..StreamInfo::default()
                },
                keeps_latest: false,
            };
            let end = furthest(&partition, &partition.readers, |_| true);
            assert_eq!(
                end.map(CatchUpEnd::encode).as_deref(),
                expected,
                "row {row}"
            );
        }
    }
}
