//! Measures partitions, with a number of commands that does not depend on their length.
//!
//! Redis reports the size of a whole stream, but not of a range. If the backlog or the part before it is short, that
//! part is read. Otherwise the backlog is estimated from stored entry counts and the size of the newest messages.

use super::{
    baseline::Baseline,
    catch_up::skip_catch_ups,
    low_watermark::{PartitionReader, ReadPartition, ReaderProgress, slowest},
    memory::Memory,
    sizes::{measure_range, measure_stream},
};
use crate::{
    config::Trim,
    error::Result,
    metrics::Backlog,
    net::commands::{self, MemoryInfo, Request, StreamInfo, Work, if_available},
    topic::{RetentionLimits, Size, Topic, TopicClient},
    wire::{PartitionStream, StreamId},
};

/// More than a stream node of the default size, which trimming can leave behind.
const SHORT_RANGE: u32 = 120;

/// The state of a partition and its server.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Usage {
    pub(super) partition: u32,
    /// All messages, including the processed ones, with their external payloads.
    pub(super) stored: Size,
    /// The part of the stored bytes that is external payloads.
    pub(super) payload_bytes: u64,
    /// The ID of the newest entry. 0-0 if the partition is empty, and `None` until the readers are known.
    pub(super) newest: Option<StreamId>,
    pub(super) memory: Option<Memory>,
    /// Identifies the server among the partitions that were measured together.
    pub(super) server: usize,
    /// This process's debits before the measurement.
    pub(super) debited: Size,
    /// The size of the partition's delay queue. It only counts on a full server.
    pub(super) delayed_bytes: u64,
    /// This process's debits for that queue before the measurement.
    pub(super) debited_delayed: u64,
}

impl Usage {
    /// Measures partitions. One or two take a single round trip. The outer error is a connection failure.
    pub(super) fn read(
        client: &mut TopicClient<'_>,
        topic: &Topic,
        partitions: &[u32],
    ) -> Result<Vec<Result<Self>>> {
        let unmeasured = |&partition: &u32| Self {
            partition,
            debited: topic.credit(partition).debited(),
            debited_delayed: topic.delay_queue_credit(partition).delayed.debited(),
            ..Self::default()
        };
        let usages: Vec<_> = partitions.iter().map(unmeasured).collect();
        let streams: Vec<_> = partitions.iter().map(|p| topic.stream(*p)).collect();

        // Partitions can share their server and their delay queue.
        let server_of = |key: &String| topic.target.for_key(key.as_bytes());
        let (servers, server_indexes) =
            distinct(&streams, |a, b| server_of(a).same_node(&server_of(b)));
        let is_queue_shared = topic.settings.co_locate_partitions;
        let (queues, queue_indexes) = distinct(&streams, |_, _| is_queue_shared);
        let measure_queue = |stream: &String| {
            let owner = if is_queue_shared { &topic.name } else { stream };
            commands::sampled_memory_usage(topic.keys.delay_items(owner))
        };

        let read_memory =
            |key: &String| commands::server_memory(client.connection.routing_key(key.as_bytes()));
        let read_memories = servers.into_iter().map(read_memory).collect();
        let with_payloads = if topic.has_payloads() {
            partitions
        } else {
            &[]
        };
        let measure_payloads = |p: &u32| commands::payload_bytes(&topic.payload_keys(*p));

        let requests: (Vec<_>, Vec<_>, Vec<_>, Vec<_>, Vec<_>) = (
            partitions.iter().map(|p| topic.length(*p)).collect(),
            size_requests(client, &streams)?,
            read_memories,
            queues.into_iter().map(measure_queue).collect(),
            with_payloads.iter().map(measure_payloads).collect(),
        );
        let (lengths, sizes, memories, queue_sizes, payload_sizes) = client.pipeline(requests)?;

        let mut all = Vec::new();
        for (i, (length, size)) in lengths.into_iter().zip(sizes).enumerate() {
            let measured = length.and_then(|messages| {
                let bytes = match if_available(size)? {
                    Some(bytes) => bytes,
                    None if messages == 0 => 0,
                    None => client.run(&commands::sampled_memory_usage(&streams[i]))?,
                };
                let payload_bytes = payload_sizes.get(i).cloned().unwrap_or(Ok(0));
                let payload_bytes = if_available(payload_bytes)?.unwrap_or(0);
                let bytes = bytes.saturating_add(payload_bytes);

                let memory = if_available(memories[server_indexes[i]].clone())?;
                let memory =
                    memory.and_then(|info| Memory::from_info(info, topic.partitions_in_use()));
                let mut delayed_bytes = 0;
                if memory.is_some_and(Memory::is_full) {
                    let size = if_available(queue_sizes[queue_indexes[i]].clone())?;
                    // A queue that cannot be measured counts as full, so that it cannot use up the remaining memory.
                    delayed_bytes = size.unwrap_or(u64::MAX);
                }

                Ok(Self {
                    stored: Size { messages, bytes },
                    payload_bytes,
                    memory,
                    server: server_indexes[i],
                    delayed_bytes,
                    ..usages[i]
                })
            });
            match measured {
                Err(e) if !e.is_connection_reusable() => return Err(e),
                measured => all.push(measured),
            }
        }

        Ok(all)
    }

    /// Returns whether the partition has room even if none of its messages is processed, so that its readers do not
    /// matter.
    pub(super) fn is_small(&self, limits: &RetentionLimits) -> bool {
        let exceeds_reserve = |m: Memory| m.is_scarce() && self.stored.bytes >= m.reserve();
        self.stored.percent(limits) < 50 && !self.memory.is_some_and(exceeds_reserve)
    }

    /// Returns whether no message follows the low watermark `low`.
    pub(super) fn is_processed(&self, low: StreamId) -> bool {
        self.newest.is_some_and(|newest| newest <= low)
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
            has_rejected: false,
            is_catching_up: false,
        }
    }
}

/// Returns the requests that measure `streams`. If long streams would not fit into one round trip, it reads their lengths
/// first, so that many short ones can still share one.
fn size_requests(client: &mut TopicClient<'_>, streams: &[String]) -> Result<Vec<Request<u64>>> {
    let mut lengths = Vec::new();
    if streams.len() > Work::LONG_STREAM.per_round_trip() {
        lengths = client.run_each(streams.iter().map(commands::xlen))?;
    }

    let mut lengths = lengths.into_iter();
    let request = |stream| {
        let length = lengths.next().and_then(Result::ok);
        measure_stream(stream, length.unwrap_or(u64::MAX))
    };
    Ok(streams.iter().map(request).collect())
}

/// Returns the first item of each kind, and for every item the index of its kind.
fn distinct<T>(items: &[T], is_same: impl Fn(&T, &T) -> bool) -> (Vec<&T>, Vec<usize>) {
    let mut kinds: Vec<&T> = Vec::new();
    let mut indexes = Vec::new();
    for item in items {
        let known = kinds.iter().position(|kind| is_same(kind, item));
        indexes.push(known.unwrap_or(kinds.len()));
        if known.is_none() {
            kinds.push(item);
        }
    }
    (kinds, indexes)
}

/// The messages after a low watermark that is within a partition.
struct UnprocessedPart<'a> {
    stream: &'a [u8],
    info: StreamInfo,
    stored: Size,
    readers: &'a [PartitionReader],
    low: StreamId,
}

impl<'a> UnprocessedPart<'a> {
    fn new(partition: &ReadPartition<'a>, usage: &Usage, readers: &'a [PartitionReader]) -> Self {
        Self {
            stream: partition.location.key,
            info: partition.info,
            stored: usage.stored,
            readers,
            low: partition.low_watermark(readers),
        }
    }

    /// Returns the messages that a trim by length would delete if they were processed. They count even in a catch-up range, or
    /// each new start of a deleted consumer would let the partition grow by another backlog.
    fn beyond_max_len(&self, limits: &RetentionLimits) -> Size {
        if limits.trim == Trim::None {
            return Size::default();
        }
        let unprocessed = self.count().unwrap_or(self.stored.messages);
        let surplus = unprocessed.saturating_sub(limits.max_len);
        self.extrapolate(Some(surplus), self.stored)
    }

    /// Returns the number of messages according to the stored entry counts.
    fn count(&self) -> Option<u64> {
        let ordinal = self
            .readers
            .iter()
            .find_map(|reader| match reader.progress {
                ReaderProgress::At(id, ordinal) if id == self.low => ordinal,
                _ => None,
            });
        self.info.entries_after(self.low, ordinal)
    }

    /// Assumes that `count` messages, or else all, have the same mean size as `sample`.
    fn extrapolate(&self, count: Option<u64>, sample: Size) -> Size {
        let messages = count.unwrap_or(self.stored.messages);
        let bytes = messages
            .saturating_mul(sample.mean())
            .min(self.stored.bytes);
        Size { messages, bytes }
    }

    /// Reads entries at one or both ends of the partition, in a round trip each. Calls `estimate` for the number
    /// of messages if neither those entries nor the stored counts determine it.
    fn measure(
        &self,
        client: &mut TopicClient<'_>,
        estimate: impl FnOnce(&mut TopicClient<'_>) -> Result<Option<u64>>,
    ) -> Result<Size> {
        let mut read = |command, from, to| {
            client.run(&measure_range(self.stream, command, from, to, SHORT_RANGE))
        };

        let newest = read("XREVRANGE", self.info.last, self.low.next())?;
        let mut size = Size {
            messages: newest.messages,
            bytes: newest.bytes,
        };
        if !newest.is_complete {
            let sample = size;
            size = self.extrapolate(self.count(), sample);

            // The processed part is of use only if all of it can be read.
            let skipped = self.stored.messages.saturating_sub(size.messages);
            if self.info.is_packed || skipped <= u64::from(SHORT_RANGE) {
                let processed = read("XRANGE", StreamId::MIN, self.low)?;
                if processed.is_complete {
                    size.messages = self.stored.messages.saturating_sub(processed.messages);
                    size.bytes = self.stored.bytes.saturating_sub(processed.bytes);
                } else if self.count().is_none() {
                    let count = estimate(client)?;
                    let count = count.map(|n| n.max(sample.messages).min(self.stored.messages));
                    size = self.extrapolate(count, sample);
                }
            }
        }

        if self.info.is_packed {
            // The ranges consist of whole entries, but `low` can be within one.
            size.messages = self
                .info
                .entries_after(self.low, None)
                .unwrap_or(size.messages);
        }
        Ok(size)
    }
}

/// Measures each partition's stream with its request in `sizes`, and adds its external payloads. The outer error is
/// a connection failure.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn with_payload_bytes(
    client: &mut TopicClient<'_>,
    locations: &[PartitionStream<'_>],
    sizes: Vec<Request<u64>>,
) -> Result<Vec<Result<u64>>> {
    // Either all partitions are existing streams, which have no payloads, or none is.
    let payloads = locations.iter().filter_map(|l| client.keys.payloads_of(l));
    let requests: (Vec<_>, Vec<_>) = (
        sizes,
        payloads
            .map(|keys| commands::payload_bytes(&keys))
            .collect(),
    );
    let (streams, payloads) = client.pipeline(requests)?;

    let mut payloads = payloads.into_iter();
    let add = |stream: Result<u64>| {
        let external = if_available(payloads.next().unwrap_or(Ok(0)))?;
        Ok(stream?.saturating_add(external.unwrap_or(0)))
    };
    Ok(streams.into_iter().map(add).collect())
}

/// Measures the backlogs of some of a topic's `count` partitions. `servers` has the memory of
/// the server of each.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn measure(
    client: &mut TopicClient<'_>,
    partitions: &[ReadPartition<'_>],
    servers: &[Option<MemoryInfo>],
    limits: &RetentionLimits,
    count: u64,
) -> Result<Vec<Backlog>> {
    let locations: Vec<_> = partitions.iter().map(|p| p.location).collect();
    let sizes = partitions
        .iter()
        .map(|p| measure_stream(p.location.key, p.info.entries));
    let sizes = with_payload_bytes(client, &locations, sizes.collect())?;

    let mut usages = Vec::new();
    for ((p, server), bytes) in partitions.iter().zip(servers).zip(sizes) {
        let bytes = bytes?;
        let messages = p.info.length();
        usages.push(Usage {
            partition: p.location.partition,
            stored: Size { messages, bytes },
            newest: Some(p.newest()),
            memory: server.and_then(|info| Memory::from_info(info, count)),
            ..Usage::default()
        });
    }

    measure_backlogs(client, partitions, &usages, limits, Purpose::Report)
}

/// Decides how the backlog of a [small](Usage::is_small) partition is estimated without reading its entries. A
/// report also writes nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// All its messages count, because an upper bound is enough.
    Credit,
    /// The unprocessed messages count with the mean size of all, if their number is known.
    Report,
}

/// Returns the backlog of each partition.
pub(super) fn measure_backlogs(
    client: &mut TopicClient<'_>,
    partitions: &[ReadPartition<'_>],
    usages: &[Usage],
    limits: &RetentionLimits,
    purpose: Purpose,
) -> Result<Vec<Backlog>> {
    let is_measured = |i: usize| purpose == Purpose::Report || !usages[i].is_small(limits);
    let is_limited = |i| limits.rejects() && is_measured(i);
    let counted = skip_catch_ups(client, partitions, is_limited)?;

    let mut backlogs = Vec::new();
    for ((p, usage), readers) in partitions.iter().zip(usages).zip(&counted) {
        let part = UnprocessedPart::new(p, usage, readers);

        let is_small = usage.is_small(limits);
        let count_from_baseline = |client: &mut TopicClient<'_>| {
            if is_small || !limits.rejects() {
                return Ok(None);
            }

            let mut baseline = Baseline::read(&mut client.for_one_call(), p)?;
            if purpose == Purpose::Credit {
                baseline.advance(&mut client.for_one_call(), part.low)?;
            } else if baseline.is_before(part.low) {
                return Ok(Some(0)); // The next publisher advances it.
            }
            Ok(baseline.added_since())
        };

        let mut size = match (usage.all_or_nothing(part.low), purpose) {
            (Some(size), _) => size,
            (None, Purpose::Credit) if is_small => usage.stored,
            (None, Purpose::Report) if is_small && part.count().is_some() => {
                part.extrapolate(part.count(), usage.stored)
            }
            (None, _) => part.measure(client, count_from_baseline)?,
        };

        let with_catch_up = UnprocessedPart::new(p, usage, &p.readers);
        let is_catching_up = with_catch_up.low < part.low;
        let mut slowest = readers;
        if is_catching_up {
            let surplus = with_catch_up.beyond_max_len(limits);
            if surplus.messages > size.messages {
                slowest = &p.readers;
                size.messages = surplus.messages;
                size.bytes = size.bytes.max(surplus.bytes);
            }
        }

        backlogs.push(Backlog {
            is_catching_up,
            ..usage.describe(p.location.topic, size, slowest, limits)
        });
    }
    Ok(backlogs)
}
