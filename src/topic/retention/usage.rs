//! Measures partitions, with a number of commands that does not depend on their length.
//!
//! Redis reports the size of a whole stream, but not of a range. If the backlog or the part before it is short, that
//! part is read. Otherwise the backlog is estimated from stored entry counts and the size of the newest messages.

use std::{sync::Arc, time::Duration};

use super::{
    low_watermark::{PartitionReader, ReaderProgress, slowest},
    memory::Memory,
};
use crate::{
    base::Deadline,
    config::Trim,
    error::Result,
    metrics::Backlog,
    net::{
        Connection, Target,
        commands::{self, StreamInfo, if_available, run_each},
        scripts::MEASURE_RANGE,
    },
    topic::{RetentionLimits, Size, Topic},
    wire::{PartitionStream, StreamId},
};

/// More than a stream node of the default size, which trimming can leave behind.
const SHORT_RANGE: u32 = 120;

/// The state of a partition and its server.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Usage {
    pub(super) partition: u32,
    /// All messages, including the processed ones.
    pub(super) stored: Size,
    /// The ID of the newest entry. 0-0 if the partition is empty, and `None` if scripts are denied.
    pub(super) newest: Option<StreamId>,
    pub(super) memory: Option<Memory>,
    /// This process's debits before the measurement.
    pub(super) debited: Size,
    /// The size of the partition's delay queue. It is only measured on a full server.
    pub(super) delayed_bytes: u64,
    /// This process's debits for that queue before the measurement.
    pub(super) debited_delayed: u64,
}

impl Usage {
    /// Measures partitions in two round trips, and one more for each of their servers, or two if it is full.
    pub(super) fn read(
        c: &mut Connection,
        topic: &Topic,
        partitions: &[u32],
        by: Deadline,
    ) -> Result<Vec<Result<Self>>> {
        let unmeasured = |&partition: &u32| Self {
            partition,
            debited: topic.credit(partition).debited(),
            debited_delayed: topic.delay_queue_credit(partition).delayed.debited(),
            ..Self::default()
        };
        let usages: Vec<_> = partitions.iter().map(unmeasured).collect();
        let lengths = run_each(c, partitions.iter().map(|p| topic.length(*p)), by)?;
        let used = partitions
            .iter()
            .zip(&lengths)
            .filter(|(_, n)| matches!(n, Ok(1..)));
        let requests = used.map(|(p, _)| commands::measure_stream(topic.stream(*p)));
        let mut sizes = run_each(c, requests, by)?.into_iter();

        let mut servers = Vec::<(Arc<Target>, Option<Memory>)>::new();
        let mut all = Vec::new();
        let mut shared_queue_bytes = None;
        for (usage, length) in usages.into_iter().zip(lengths) {
            let partition = usage.partition;
            let measured = length.and_then(|messages| {
                let size = if messages > 0 { sizes.next() } else { None };
                let key = topic.stream(partition).into_bytes();
                let (bytes, newest) = match if_available(size.transpose())? {
                    Some(Some((bytes, id))) => (bytes, Some(id)),
                    // The partition is empty.
                    Some(None) => (0, Some(StreamId::MIN)),
                    // The script is unavailable.
                    None => (commands::sampled_memory_usage(&key).run(c, by)?, None),
                };

                let server = topic.target.for_key(&key);
                let known = servers.iter().find(|(known, _)| known.same_node(&server));
                let memory = if let Some((_, memory)) = known {
                    *memory
                } else {
                    let memory = Memory::read(c, &key, topic.partitions_in_use(), by)?;
                    servers.push((server, memory));
                    memory
                };

                let delayed_bytes = match shared_queue_bytes {
                    _ if !memory.is_some_and(Memory::is_full) => 0,
                    Some(bytes) => bytes,
                    None => measure_delay_queue(c, topic, partition, by)?,
                };
                shared_queue_bytes = topic.settings.co_locate_partitions.then_some(delayed_bytes);

                Ok(Self {
                    stored: Size { messages, bytes },
                    newest,
                    memory,
                    delayed_bytes,
                    ..usage
                })
            });
            match measured {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                measured => all.push(measured),
            }
        }

        Ok(all)
    }

    /// Returns whether the partition is so far from all limits that its readers do not matter.
    pub(super) fn is_small(&self, limits: &RetentionLimits) -> bool {
        let is_near_reserve = |m: Memory| m.is_scarce() && self.stored.bytes > m.reserve() / 4 * 3;
        self.stored.percent(limits) < 50 && !self.memory.is_some_and(is_near_reserve)
    }

    /// Returns whether no message follows the low watermark `low`.
    pub(super) fn is_processed(&self, low: StreamId) -> bool {
        self.newest.is_some_and(|newest| newest <= low)
    }

    /// Returns the size of the messages that the slowest of `readers` has not processed.
    pub(super) fn unprocessed(
        &self,
        c: &mut Connection,
        stream: &[u8],
        readers: &[PartitionReader],
        timeout: Duration,
    ) -> Result<Size> {
        let low = slowest(readers).map_or(StreamId::MIN, |(low, _)| low);
        if self.is_processed(low) {
            return Ok(Size::default());
        }
        if low == StreamId::MIN {
            return Ok(self.stored);
        }

        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        let mut read = |command, from: StreamId, to: StreamId| -> Result<(Size, bool)> {
            let args = (command, from.to_string(), to.to_string(), SHORT_RANGE);
            let (messages, bytes, is_all) = MEASURE_RANGE.invoke(c, stream, args, timeout)?;
            Ok((Size { messages, bytes }, is_all))
        };
        let (mut size, is_all) = read("XREVRANGE", info.last, low.next())?;
        if !is_all {
            size = if let (processed, true) = read("XRANGE", StreamId::MIN, low)? {
                Size {
                    messages: self.stored.messages.saturating_sub(processed.messages),
                    bytes: self.stored.bytes.saturating_sub(processed.bytes),
                }
            } else {
                let ordinal = readers.iter().find_map(|reader| match reader.progress {
                    ReaderProgress::At(id, ordinal) if id == low => ordinal,
                    _ => None,
                });
                let messages = info
                    .entries_after(low, ordinal)
                    .unwrap_or(self.stored.messages);
                let bytes = messages.saturating_mul(size.mean()).min(self.stored.bytes);
                Size { messages, bytes }
            };
        }

        if info.is_packed {
            // The ranges consist of whole entries, but `low` can be within one.
            size.messages = info.entries_after(low, None).unwrap_or(size.messages);
        }
        Ok(size)
    }

    pub(super) fn describe(
        &self,
        topic: &str,
        unprocessed: Size,
        readers: &[PartitionReader],
        limits: &RetentionLimits,
    ) -> Backlog {
        let names = slowest(readers).into_iter().flat_map(|(_, names)| names);
        Backlog {
            topic: topic.to_owned(),
            partition: self.partition,
            messages: unprocessed.messages,
            bytes: unprocessed.bytes,
            percent: unprocessed.percent(limits),
            slowest: names.map(String::from).collect(),
            server_memory: self.memory.map(Memory::server),
            exceeds_reserve: self
                .memory
                .is_some_and(|m| self.stored.bytes >= m.reserve()),
            keeps_processed: limits.trim == Trim::None,
        }
    }
}

/// Returns the size of a partition's delay queue, or the maximum if the server does not report it.
fn measure_delay_queue(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    by: Deadline,
) -> Result<u64> {
    let key = if topic.settings.co_locate_partitions {
        topic.keys.delay_items(&topic.name)
    } else {
        topic.keys.delay_items(&topic.stream(partition))
    };
    let bytes = if_available(commands::sampled_memory_usage(&key).run(c, by))?;
    Ok(bytes.unwrap_or(u64::MAX))
}

/// Measures the backlog that `readers` have in one of a topic's `partitions`.
pub(crate) fn measure(
    c: &mut Connection,
    location: PartitionStream<'_>,
    readers: &[PartitionReader],
    limits: &RetentionLimits,
    partitions: u64,
    by: Deadline,
) -> Result<Backlog> {
    let PartitionStream {
        topic,
        partition,
        key,
    } = location;
    let messages = StreamInfo::without_bodies(c, key, by.remaining())?.length();
    let (bytes, newest) = commands::measure_stream(key).run(c, by)?;
    let usage = Usage {
        partition,
        stored: Size { messages, bytes },
        newest: Some(newest),
        memory: Memory::read(c, key, partitions, by)?,
        ..Usage::default()
    };
    let unprocessed = usage.unprocessed(c, key, readers, by.remaining())?;
    Ok(usage.describe(topic, unprocessed, readers, limits))
}
