//! Tails a topic without a consumer.

use std::{
    collections::{HashMap, VecDeque},
    fmt,
    sync::Arc,
    time::Duration,
};

use super::{
    MAX_RECENT, StoredEntry,
    gaps::{GapCounter, TailGap},
    payloads::fetch_page,
    read_recent,
    stored::parse_entry,
};
use crate::{
    admin::{
        Admin,
        client::{StoredLayout, TopicClient},
        context::AdminContext,
        paging::{MAX_PAGE_BYTES, fields_size, next_count},
        reset::ResetTo,
    },
    base::{Deadline, clock},
    error::Result,
    net::{
        Connection, Interrupt,
        commands::{self, StreamInfo},
        is_silent,
    },
    topic::date_position,
    wire::{FieldMap, PartitionStream, StreamId, check_topic, packed, slot_of},
};

const INITIAL_COUNT: usize = 4;
/// How often to poll streams that one command cannot read together.
/// Each poll costs one `XREAD` per stream, and a new entry waits up to this long.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often to check for new partitions. It also limits `BLOCK`, so a shorter interval adds idle reads.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

impl Admin {
    /// Starts tailing all partitions of a topic at `from`.
    ///
    /// Writes no position, consumer group or lease. Blocks for a few round trips, at most the [timeout](Admin::with_timeout).
    ///
    /// A tail does not delay trimming, and **skips deleted messages without an error**. [`Tail::take_gaps`] reports them,
    /// including those that were trimmed before this call.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::Streams;
    /// use streamlane::admin::reset::ResetTo;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let mut tail = streams.admin().tail("orders", ResetTo::End)?;
    /// loop {
    ///     for entry in tail.next(Duration::from_secs(1))? {
    ///         println!("{entry}");
    ///     }
    ///     for gap in tail.take_gaps() {
    ///         eprintln!("missed up to {} messages", gap.max_lost);
    ///     }
    /// }
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, the topic does not exist, or Redis is unreachable or
    /// returns an error.
    pub fn tail(&self, topic: impl Into<String>, from: ResetTo) -> Result<Tail> {
        let topic = topic.into();
        check_topic(&topic)?;
        let begin = || -> Result<Tail> {
            let deadline = self.context.deadline();
            let mut connection = self.context.connect(&topic, deadline)?;
            let mut client =
                TopicClient::new(&self.context, &topic, &mut connection, deadline, false);
            let StoredLayout {
                streams,
                field_map,
                keeps_latest,
                ..
            } = client.require_layout()?;
            let infos = client.stream_infos(&streams)?.into_iter();
            let infos: Vec<_> = infos.map(Option::unwrap_or_default).collect();
            let positions = streams.iter().zip(&infos).map(|(key, info)| {
                let position = from.in_stream(info.last);
                match from {
                    ResetTo::Date(_) => date_position(client.keys, key.as_bytes(), info, position),
                    _ => Ok(position),
                }
            });
            let positions: Vec<_> = positions.collect::<Result<_>>()?;
            let starts = (0..).zip(positions.iter().zip(&infos));
            let counters = starts.map(|(p, (start, info))| GapCounter::new(p, *start, info));
            let counters = counters.collect();

            Ok(Tail {
                context: Arc::clone(&self.context),
                topic: topic.clone(),
                from,
                buffers: Vec::new(),
                streams,
                field_map,
                positions,
                initial_ends: infos.iter().map(|info| info.last).collect(),
                counters,
                may_lack_keys: keeps_latest && infos.iter().any(|info| info.removed > 0),
                next_refresh: Deadline::after(REFRESH_INTERVAL),
                connection: Some(connection),
                used_ms: clock::coarse_ms(),
                count: INITIAL_COUNT,
            })
        };
        begin().map_err(|e| e.with_operation("tail a topic"))
    }
}

/// A reader that tails a topic, created by [`Admin::tail`].
///
/// Partitions added later are detected within a few seconds and read from their beginning.
pub struct Tail {
    context: Arc<AdminContext>,
    topic: String,
    from: ResetTo,
    /// The key of each partition.
    streams: Vec<String>,
    field_map: Option<FieldMap>,
    /// The last ID returned from each partition.
    positions: Vec<StreamId>,
    initial_ends: Vec<StreamId>,
    counters: Vec<GapCounter>,
    may_lack_keys: bool,
    /// The entries that follow each position.
    buffers: Vec<ReadAhead>,
    /// When to check for new partitions.
    next_refresh: Deadline,
    connection: Option<Connection>,
    /// The coarse time of the last read.
    used_ms: u64,
    /// The `COUNT` of the last `XREAD`.
    count: usize,
}

/// The entries of a partition that were read, and wait for older entries of other partitions.
#[derive(Default)]
struct ReadAhead {
    entries: VecDeque<StoredEntry>,
    /// The `COUNT` that suits the size of the entries in the last reply, unless that was empty.
    count: Option<usize>,
    /// Whether the latest read has reached the end of the stream.
    is_at_end: bool,
}

impl ReadAhead {
    fn is_full(&self) -> bool {
        self.count.is_some_and(|count| self.entries.len() >= count)
    }

    fn last_id(&self) -> Option<StreamId> {
        self.entries.back().map(StoredEntry::id)
    }
}

/// Removes the entries that no unread entry can precede, and returns them sorted by ID.
fn take_merged(buffers: &mut [ReadAhead]) -> Vec<StoredEntry> {
    let unfinished = buffers.iter().filter(|buffer| !buffer.is_at_end);
    let limit = unfinished.filter_map(ReadAhead::last_id).min();
    let limit = limit.unwrap_or(StreamId::MAX);

    let mut merged = Vec::new();
    for buffer in buffers {
        let n = buffer.entries.partition_point(|e| e.id <= limit);
        merged.extend(buffer.entries.drain(..n));
    }

    merged.sort_by_key(|e| (e.id, e.partition));
    merged
}

impl Tail {
    /// Returns `true` if the topic has `keep_latest`, and was trimmed before the tail began. Does not block.
    ///
    /// Its streams can then lack keys that [`Admin::latest_entries`] returns.
    pub fn may_lack_keys(&self) -> bool {
        self.may_lack_keys
    }

    /// Returns the next entries of all partitions. Entries that are already stored are sorted by ID, also across calls.
    ///
    /// Returns an empty vector if none arrive within `wait`; a zero `wait` polls. Blocks for at
    /// most `wait` plus a few round trips, each at most the [timeout](Admin::with_timeout).
    /// External payloads (`claim_check_above`) are included.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. The next call reconnects and resumes at
    /// the same position.
    pub fn next(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let deadline = Deadline::after(wait);
        self.connection
            .take_if(|c| is_silent(c, self.used_ms, self.context.deadline()));

        loop {
            let entries = self.read(deadline.remaining().min(REFRESH_INTERVAL));
            self.used_ms = clock::coarse_ms();
            let entries = entries.map_err(|e| e.with_operation("tail a topic"))?;
            if !entries.is_empty() || deadline.remaining().is_zero() {
                return Ok(entries);
            }
        }
    }

    /// Returns the ID after which a partition continues, or `None` if the partition does not exist.
    pub fn position(&self, partition: u32) -> Option<StreamId> {
        self.positions.get(partition as usize).copied()
    }

    /// Returns the last ID that a partition had when the tail was created, or `None` if the partition did not exist.
    pub fn initial_end(&self, partition: u32) -> Option<StreamId> {
        self.initial_ends.get(partition as usize).copied()
    }

    /// Returns the gaps that were detected since the last call. Does not block.
    ///
    /// Before the first [`next`](Self::next), these are the messages after the start that were already trimmed or deleted.
    /// With [`ResetTo::Start`], that is every message that the topic no longer has. Later gaps are messages that were
    /// deleted before the tail read them. A tail reads ahead, so a gap can follow entries that it has not returned yet.
    ///
    /// ```no_run
    /// # use streamlane::admin::reset::ResetTo;
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let mut tail = streams.admin().tail("orders", ResetTo::Start)?;
    /// let has_whole_history = tail.take_gaps().is_empty();
    /// # Ok(()) }
    /// ```
    pub fn take_gaps(&mut self) -> Vec<TailGap> {
        let counters = self.counters.iter_mut();
        counters.flat_map(GapCounter::take_gaps).collect()
    }

    /// Like [`Admin::recent`], for the entries up to the current positions of one partition or of all. Also returns
    /// whether they have reached the limit on their number or size, so that older entries may exist.
    ///
    /// [`next`](Self::next) continues after them, without a gap or a duplicate.
    ///
    /// # Errors
    ///
    /// Fails if the topic was deleted, or if Redis is unreachable or returns an error.
    pub fn recent(&self, partition: Option<u32>, limit: usize) -> Result<(Vec<StoredEntry>, bool)> {
        let read = || {
            let deadline = self.context.deadline();
            let mut connection = self.context.connect(&self.topic, deadline)?;
            let mut client =
                TopicClient::new(&self.context, &self.topic, &mut connection, deadline, false);
            let layout = client.require_layout()?;

            let ends = self
                .positions
                .iter()
                .copied()
                .zip(0..layout.streams.len() as u32);
            let ends = ends.filter(|(_, p)| partition.is_none_or(|wanted| wanted == *p));
            read_recent(&mut client, &layout, ends.collect(), limit)
        };
        let entries = read().map_err(|e| e.with_operation("read recent entries"))?;

        let bytes: usize = entries.iter().map(StoredEntry::size).sum();
        let is_full = entries.len() >= limit.min(MAX_RECENT) || bytes >= MAX_PAGE_BYTES;
        Ok((entries, is_full))
    }

    /// Reads once. An error closes the connection.
    fn read(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.context.connect(&self.topic, self.context.deadline())?,
        };
        if self.next_refresh.remaining().is_zero() {
            let deadline = self.context.deadline();
            let mut client =
                TopicClient::new(&self.context, &self.topic, &mut connection, deadline, false);
            let streams = client.layout()?.streams.into_iter();
            self.streams.extend(streams.skip(self.positions.len()));
            let start = self.from.in_stream(StreamId::MIN);
            self.positions.resize(self.streams.len(), start);
            let added = self.counters.len() as u32..self.streams.len() as u32;
            let counters = added.map(|p| GapCounter::new(p, start, &StreamInfo::default()));
            self.counters.extend(counters);
            self.next_refresh = Deadline::after(REFRESH_INTERVAL);
        }

        self.fill_buffers(&mut connection, wait)?;

        let mut entries = take_merged(&mut self.buffers);
        if self.context.fetch_payloads {
            let page = fetch_page(&mut connection, &mut entries, self.context.timeout);
            let n = *page.as_ref().unwrap_or(&0);
            for entry in entries.drain(n..).rev() {
                let buffer = &mut self.buffers[entry.partition as usize];
                buffer.entries.push_front(entry);
            }
            page?;
        }

        for entry in &entries {
            self.positions[entry.partition as usize] = entry.id;
        }
        self.connection = Some(connection);
        Ok(entries)
    }

    /// Reads the partitions whose buffers are not full. Waits only if all buffers are empty.
    fn fill_buffers(&mut self, connection: &mut Connection, wait: Duration) -> Result<()> {
        self.buffers
            .resize_with(self.streams.len(), ReadAhead::default);
        let is_empty = self.buffers.iter().all(|buffer| buffer.entries.is_empty());
        let wait = if is_empty { wait } else { Duration::ZERO };

        let to_fill = self.buffers.iter().filter(|buffer| !buffer.is_full());
        let count = to_fill.filter_map(|buffer| buffer.count).min();
        self.count = count.unwrap_or(self.count);

        let mut partitions = Vec::new();
        let mut keys = Vec::new();
        let mut after = Vec::new();
        for (partition, buffer) in self.buffers.iter_mut().enumerate() {
            if buffer.is_full() {
                buffer.is_at_end = false;
                continue;
            }

            partitions.push(partition);
            keys.push(self.streams[partition].clone());
            after.push(buffer.last_id().unwrap_or(self.positions[partition]));

            // The reply omits a stream that has no more entries.
            buffer.is_at_end = true;
            buffer.count = None;
        }
        if keys.is_empty() {
            return Ok(());
        }

        let timeout = self.context.timeout;
        let replies = read_streams(connection, &keys, &after, self.count, wait, timeout)?;
        let mut replies: HashMap<_, _> = replies.into_iter().collect();

        // An idle partition needs no check. Its next message reveals any that were added and deleted meanwhile.
        partitions.retain(|p| {
            replies.contains_key(&self.streams[*p]) || self.counters[*p].expects_messages()
        });
        let keys: Vec<_> = partitions
            .iter()
            .map(|p| self.streams[*p].clone())
            .collect();
        let deadline = self.context.deadline();
        let mut client = TopicClient::new(&self.context, &self.topic, connection, deadline, false);
        let infos = client.stream_infos(&keys)?;

        for (partition, info) in partitions.into_iter().zip(infos) {
            let reply = replies.remove(&self.streams[partition]).unwrap_or_default();
            self.buffer_reply(partition, reply, &info.unwrap_or_default());
        }
        Ok(())
    }

    fn buffer_reply(
        &mut self,
        partition: usize,
        mut reply: Vec<commands::StreamEntry>,
        info: &StreamInfo,
    ) {
        let buffer = &mut self.buffers[partition];
        let read = reply.len();
        if self.field_map.is_none() {
            let after = buffer.last_id().unwrap_or(self.positions[partition]);
            let messages = reply.into_iter().flat_map(packed::unpack);
            reply = messages.filter(|(id, _)| *id > after).collect();
        }

        let bytes: usize = reply.iter().map(|(_, fields)| fields_size(fields)).sum();
        let all_streams = bytes.saturating_mul(self.streams.len());
        buffer.count = (read > 0).then(|| next_count(all_streams, read));
        buffer.is_at_end = read < self.count;

        let ids: Vec<_> = reply.iter().map(|(id, _)| *id).collect();
        self.counters[partition].record_read(&ids, buffer.is_at_end, info);

        let source = PartitionStream {
            topic: &self.topic,
            partition: partition as u32,
            key: self.streams[partition].as_bytes(),
        };
        let parse = |entry| parse_entry(&self.context.keys, source, self.field_map.as_ref(), entry);
        buffer.entries.extend(reply.into_iter().map(parse));
    }
}

impl fmt::Debug for Tail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tail")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}

/// Runs one `XREAD`, or polls each stream if they are in different or migrating cluster slots.
fn read_streams(
    connection: &mut Connection,
    streams: &[String],
    after: &[StreamId],
    count: usize,
    wait: Duration,
    timeout: Duration,
) -> Result<Vec<(String, Vec<commands::StreamEntry>)>> {
    let slot = |key: &String| slot_of(key.as_bytes());
    if !connection.is_in_cluster() || streams.iter().all(|key| slot(key) == slot(&streams[0])) {
        match commands::xread(streams, after, count, wait)
            .run(connection, wait.saturating_add(timeout))
        {
            Err(e) if e.server_code() == Some("TRYAGAIN") => {}
            entries => return entries,
        }
    }

    let requests = streams
        .chunks(1)
        .zip(after.chunks(1))
        .map(|(key, id)| commands::xread(key, id, count, Duration::ZERO));
    let entries: Vec<_> = commands::run_all(connection, requests, timeout)?
        .into_iter()
        .flatten()
        .collect();
    if entries.is_empty() {
        Interrupt::default().pause(wait.min(POLL_INTERVAL));
    }
    Ok(entries)
}
