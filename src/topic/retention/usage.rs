//! Measures partitions, with a number of commands that does not depend on their length.
//!
//! Redis reports the size of a whole stream, but not of a range. If the backlog or the part before it is short, that
//! part is read. Otherwise the backlog is estimated from stored entry counts and the size of the newest messages.

use std::{sync::Arc, time::Duration};

use super::{
    low_watermark::{PartitionReader, ReadPartition, ReaderProgress, slowest},
    memory::Memory,
};
use crate::{
    base::Deadline,
    config::Trim,
    error::Result,
    metrics::Backlog,
    net::{
        Connection, Target,
        commands::{
            self, MemoryInfo, RangeSize, Request, StreamInfo, if_available, run_all, run_each,
        },
    },
    topic::{RetentionLimits, Size, Topic},
    wire::StreamId,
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
        let low = low_watermark(readers);
        if let Some(size) = self.all_or_nothing(low) {
            return Ok(size);
        }

        let part = UnprocessedPart {
            stream,
            info: StreamInfo::without_bodies(c, stream, timeout)?,
            stored: self.stored,
            readers,
            low,
        };
        Ok(measure_parts(c, &[part], timeout)?.remove(0))
    }

    /// Returns the unprocessed size if the low watermark is at one end of the partition.
    fn all_or_nothing(&self, low: StreamId) -> Option<Size> {
        if self.is_processed(low) {
            return Some(Size::default());
        }
        (low == StreamId::MIN).then_some(self.stored)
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

fn low_watermark(readers: &[PartitionReader]) -> StreamId {
    slowest(readers).map_or(StreamId::MIN, |(low, _)| low)
}

/// The messages after a low watermark that is within a partition.
struct UnprocessedPart<'a> {
    stream: &'a [u8],
    info: StreamInfo,
    stored: Size,
    readers: &'a [PartitionReader],
    low: StreamId,
}

impl UnprocessedPart<'_> {
    fn measure_newest(&self) -> Request<RangeSize> {
        commands::measure_range(
            self.stream,
            "XREVRANGE",
            self.info.last,
            self.low.next(),
            SHORT_RANGE,
        )
    }

    fn measure_processed(&self) -> Request<RangeSize> {
        commands::measure_range(self.stream, "XRANGE", StreamId::MIN, self.low, SHORT_RANGE)
    }

    /// `processed` is only measured if `newest` is incomplete.
    fn size(&self, newest: RangeSize, processed: Option<RangeSize>) -> Size {
        let newest = Size {
            messages: newest.messages,
            bytes: newest.bytes,
        };
        let mut size = match processed {
            None => newest,
            Some(processed) if processed.is_complete => Size {
                messages: self.stored.messages.saturating_sub(processed.messages),
                bytes: self.stored.bytes.saturating_sub(processed.bytes),
            },
            Some(_) => self.extrapolate(newest),
        };

        if self.info.is_packed {
            // The ranges consist of whole entries, but `low` can be within one.
            size.messages = self
                .info
                .entries_after(self.low, None)
                .unwrap_or(size.messages);
        }
        size
    }

    fn extrapolate(&self, newest: Size) -> Size {
        let ordinal = self
            .readers
            .iter()
            .find_map(|reader| match reader.progress {
                ReaderProgress::At(id, ordinal) if id == self.low => ordinal,
                _ => None,
            });
        let messages = self
            .info
            .entries_after(self.low, ordinal)
            .unwrap_or(self.stored.messages);
        let bytes = messages
            .saturating_mul(newest.mean())
            .min(self.stored.bytes);
        Size { messages, bytes }
    }
}

/// Returns the size of each part, in up to two round trips.
fn measure_parts(
    c: &mut Connection,
    parts: &[UnprocessedPart<'_>],
    timeout: Duration,
) -> Result<Vec<Size>> {
    let newest = run_all(
        c,
        parts.iter().map(UnprocessedPart::measure_newest),
        timeout,
    )?;

    let long = parts
        .iter()
        .zip(&newest)
        .filter(|(_, newest)| !newest.is_complete);
    let requests = long.map(|(part, _)| part.measure_processed());
    let mut replies = run_all(c, requests, timeout)?.into_iter();

    let mut sizes = Vec::new();
    for (part, newest) in parts.iter().zip(newest) {
        let processed = if newest.is_complete {
            None
        } else {
            replies.next()
        };
        sizes.push(part.size(newest, processed));
    }
    Ok(sizes)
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

/// Measures the backlogs of some of a topic's `count` partitions, in up to three round trips. `servers` has the memory of
/// the server of each.
pub(crate) fn measure(
    c: &mut Connection,
    partitions: &[ReadPartition<'_>],
    servers: &[Option<MemoryInfo>],
    limits: &RetentionLimits,
    count: u64,
    by: Deadline,
) -> Result<Vec<Backlog>> {
    let requests = partitions
        .iter()
        .map(|p| commands::measure_stream(p.location.key));
    let streams = run_all(c, requests, by)?;

    let mut usages = Vec::new();
    let mut parts = Vec::new();
    for ((p, server), (bytes, newest)) in partitions.iter().zip(servers).zip(streams) {
        let messages = p.info.length();
        let usage = Usage {
            partition: p.location.partition,
            stored: Size { messages, bytes },
            newest: Some(newest),
            memory: server.and_then(|info| Memory::from_info(info, count)),
            ..Usage::default()
        };
        usages.push(usage);

        let low = low_watermark(&p.readers);
        if usage.all_or_nothing(low).is_none() {
            parts.push(UnprocessedPart {
                stream: p.location.key,
                info: p.info,
                stored: usage.stored,
                readers: &p.readers,
                low,
            });
        }
    }

    let mut measured = measure_parts(c, &parts, by.remaining())?.into_iter();
    let mut backlogs = Vec::new();
    for (p, usage) in partitions.iter().zip(usages) {
        let known = usage.all_or_nothing(low_watermark(&p.readers));
        let size = known.or_else(|| measured.next()).unwrap_or(usage.stored);
        backlogs.push(usage.describe(p.location.topic, size, &p.readers, limits));
    }
    Ok(backlogs)
}
