//! Tails a topic without a consumer.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use super::{
    MAX_RECENT, StoredEntry,
    gaps::{GapCounter, TailGap},
    merge::{ReadAhead, take_merged},
    payloads::fetch_page,
    read_recent,
    stored::parse_entry,
};
use crate::{
    admin::{
        Admin,
        client::{AdminClient, StoredLayout},
        context::AdminContext,
        paging::{MAX_PAGE_BYTES, fields_size, next_count},
        reset::ResetTo,
    },
    base::{Deadline, clock},
    error::{Error, ErrorKind, Result},
    net::{
        Connection, Interrupt,
        commands::{self, StreamInfo},
        is_silent,
    },
    topic::{date_position, require_time_ids},
    wire::{FieldMap, PartitionStream, StreamId, check_topic, packed, slot_of},
};

const OPERATION: &str = "tail a topic";
/// The entries of the first read, whose size is unknown. It has 1 to 4 of each partition.
const INITIAL_ENTRIES: usize = 16;
/// How far the clock of a partition's cluster node may be behind that of the topic's node.
const MAX_CLOCK_SKEW_MS: u64 = 1000;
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
        self.start_tail(&topic.into(), from, None)
    }

    /// Like [`tail`](Self::tail), but ends where a tail from `until` would start, so adjacent ranges have each message once.
    ///
    /// A date is therefore exclusive, and an ID is inclusive. [`ResetTo::End`] is the current end of each partition. If `until`
    /// is in the future, the tail continues until the server's clock has passed it. Gaps after the end are not reported.
    ///
    /// ```no_run
    /// use std::time::{Duration, SystemTime};
    /// use streamlane::admin::reset::ResetTo;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let hour_ago = SystemTime::now() - Duration::from_hours(1);
    /// let mut tail = streams.admin().tail_until("orders", ResetTo::Start, ResetTo::Date(hour_ago))?;
    /// while !tail.is_finished() {
    ///     for entry in tail.next(Duration::from_secs(1))? {
    ///         println!("{entry}");
    ///     }
    /// }
    /// let is_complete = tail.take_gaps().is_empty();
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`tail`](Self::tail), and [`ErrorKind::Argument`] if `until` is a date, an ID or the start, and precedes `from`.
    pub fn tail_until(
        &self,
        topic: impl Into<String>,
        from: ResetTo,
        until: ResetTo,
    ) -> Result<Tail> {
        if until.in_stream(StreamId::MAX) < from.in_stream(StreamId::MIN) {
            let message = "the end is before the start; swap them";
            return Err(Error::new(ErrorKind::Argument, OPERATION, message));
        }
        self.start_tail(&topic.into(), from, Some(until))
    }

    fn start_tail(&self, topic: &str, from: ResetTo, until: Option<ResetTo>) -> Result<Tail> {
        check_topic(topic)?;
        let begin = || -> Result<Tail> {
            let deadline = self.context.deadline();
            let mut connection = self.context.connect(topic, deadline)?;
            let mut client = AdminClient::new(&self.context, topic, &mut connection, deadline);
            let (layout, is_closed) = read_layout(&mut client, until, AdminClient::require_layout)?;
            let infos = client.stream_infos(&layout.streams)?.into_iter();
            let infos: Vec<_> = infos.map(Option::unwrap_or_default).collect();

            let mut tail = Tail {
                context: Arc::clone(&self.context),
                topic: topic.into(),
                from,
                until,
                is_closed,
                selected: None,
                buffers: Vec::new(),
                streams: Vec::new(),
                field_map: layout.field_map,
                positions: Vec::new(),
                initial_ends: infos.iter().map(|info| info.last).collect(),
                counters: Vec::new(),
                may_lack_keys: layout.keeps_latest && infos.iter().any(|info| info.removed > 0),
                next_refresh: Deadline::after(REFRESH_INTERVAL),
                connection: None,
                used_ms: clock::coarse_ms(),
                max_count: usize::MAX,
                count: (INITIAL_ENTRIES / infos.len().max(1)).clamp(1, 4),
            };
            for (key, info) in layout.streams.into_iter().zip(&infos) {
                let mut start = from.in_stream(info.last);
                if let ResetTo::Date(_) = from {
                    start = date_position(client.keys, key.as_bytes(), info, start)?;
                }
                if let Some(ResetTo::Date(_)) = until {
                    require_time_ids(client.keys, key.as_bytes(), info)?;
                }
                tail.add_partition(key, start, info, is_closed);
            }
            tail.connection = Some(connection);
            Ok(tail)
        };
        begin().map_err(|e| e.with_operation(OPERATION))
    }
}

/// Returns the layout, and whether new messages can no longer precede `until`.
fn read_layout<'a>(
    client: &mut AdminClient<'a>,
    until: Option<ResetTo>,
    read: fn(&mut AdminClient<'a>) -> Result<StoredLayout>,
) -> Result<(StoredLayout, bool)> {
    let Some(until @ (ResetTo::Id(_) | ResetTo::Date(_))) = until else {
        return Ok((read(client)?, until.is_some()));
    };

    // In this order, the layout has every partition that was added before the end.
    let now_ms = client.run(&commands::time())?;
    let layout = read(client)?;

    let is_spread = client.connection.is_in_cluster() && !layout.co_located;
    let skew_ms = if is_spread { MAX_CLOCK_SKEW_MS } else { 0 };
    let is_counter = layout.has_existing_streams()
        && matches!(until, ResetTo::Id(id) if id.checked_timestamp().is_none());
    let has_passed = until.in_stream(StreamId::MAX).ms() < now_ms.saturating_sub(skew_ms);
    Ok((layout, has_passed && !is_counter))
}

/// A reader that tails a topic, created by [`Admin::tail`] or [`Admin::tail_until`].
///
/// Partitions added later are detected within a few seconds and read from their beginning.
pub struct Tail {
    context: Arc<AdminContext>,
    topic: String,
    from: ResetTo,
    until: Option<ResetTo>,
    /// Whether new messages can no longer precede `until`.
    is_closed: bool,
    /// The only partition to read.
    selected: Option<u32>,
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
    /// Limits `COUNT` after a reply that was too large. It doubles with each read.
    max_count: usize,
}

impl Tail {
    /// Reads only this partition from now on, and reports only its gaps. Does not block.
    #[must_use]
    pub fn only_partition(mut self, partition: u32) -> Self {
        self.selected = Some(partition);
        for (p, buffer) in (0..).zip(&mut self.buffers) {
            if p != partition {
                buffer.entries.clear();
                buffer.is_complete = true;
            }
        }
        self
    }

    /// Returns `true` once [`next`](Self::next) has returned every entry up to the [end](Admin::tail_until). Does not block.
    pub fn is_finished(&self) -> bool {
        let is_drained = |buffer: &ReadAhead| buffer.is_complete && buffer.entries.is_empty();
        self.until.is_some() && self.buffers.iter().all(is_drained)
    }

    /// Returns `true` if the tail has no [end](Admin::tail_until), or must wait for new messages to reach it. Does not block.
    pub fn is_live(&self) -> bool {
        let is_stored = |p: usize| {
            self.buffers[p].is_complete
                || self.initial_ends.get(p) >= Some(&self.counters[p].limit())
        };
        self.until.is_none() || !self.is_closed && !(0..self.buffers.len()).all(is_stored)
    }

    /// Returns `true` if the topic has `keep_latest`, and was trimmed before the tail began. Does not block.
    ///
    /// Its streams can then lack keys that [`Admin::latest_entries`] returns.
    pub fn may_lack_keys(&self) -> bool {
        self.may_lack_keys
    }

    /// Returns the next entries of all partitions. Entries that are already stored are sorted by ID, also across calls.
    /// The exception is a key that has moved to another partition within a millisecond: its older entries come first.
    /// That needs the default partitioner. For an earlier growth than the last, each partition count must be a multiple of
    /// the previous one.
    ///
    /// Returns an empty vector if none arrive within `wait`, or if the tail is finished; a zero `wait` polls. Blocks for at
    /// most `wait` plus a few round trips, each at most the [timeout](Admin::with_timeout).
    /// External payloads (`claim_check_above`) are included.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. The next call reconnects and resumes at
    /// the same position. A tail with an end fails with [`ErrorKind::NotFound`] if its topic is deleted while it waits.
    pub fn next(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let deadline = Deadline::after(wait);
        self.connection
            .take_if(|c| is_silent(c, self.used_ms, self.context.deadline()));

        loop {
            let entries = self.read(deadline.remaining().min(REFRESH_INTERVAL));
            self.used_ms = clock::coarse_ms();

            // `COUNT` suits the previous entries, and the next ones can be much larger.
            if self.count > 1
                && entries
                    .as_ref()
                    .is_err_and(|e| e.kind() == ErrorKind::Protocol)
            {
                self.count = self.count.div_ceil(16);
                self.max_count = self.count;
                continue;
            }

            let entries = entries.map_err(|e| e.with_operation(OPERATION))?;
            if !entries.is_empty() || self.is_finished() || deadline.remaining().is_zero() {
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
        let gaps = counters.flat_map(GapCounter::take_gaps);
        gaps.filter(|gap| self.selected.is_none_or(|p| p == gap.partition))
            .collect()
    }

    /// Like [`Admin::recent`], for the entries up to the current positions, or to the end if that is earlier. It reads one
    /// partition or all. Also returns whether the entries have reached the limit on their number or size, so that
    /// older entries may exist.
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
                AdminClient::new(&self.context, &self.topic, &mut connection, deadline);
            let layout = client.require_layout()?;

            let ends = (self.positions.iter().zip(&self.counters))
                .map(|(position, counter)| counter.limit().min(*position))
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
        if !self.is_closed && self.next_refresh.remaining().is_zero() {
            self.refresh(&mut connection)?;
        }

        let mut entries = Vec::new();
        while entries.is_empty() {
            self.fill_buffers(&mut connection, wait)?;
            if self.buffers.iter().all(|buffer| buffer.entries.is_empty()) {
                break;
            }
            entries = take_merged(&mut self.buffers);
        }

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

    /// Adds the new partitions, and checks whether the end has passed.
    fn refresh(&mut self, connection: &mut Connection) -> Result<()> {
        let deadline = self.context.deadline();
        let mut client = AdminClient::new(&self.context, &self.topic, connection, deadline);
        let read = match self.until {
            Some(_) => AdminClient::require_layout,
            None => AdminClient::layout,
        };
        let (layout, is_closed) = read_layout(&mut client, self.until, read)?;

        let start = self.from.in_stream(StreamId::MIN);
        for key in layout.streams.into_iter().skip(self.streams.len()) {
            self.add_partition(key, start, &StreamInfo::default(), false);
        }
        self.is_closed = is_closed;
        self.next_refresh = Deadline::after(REFRESH_INTERVAL);
        Ok(())
    }

    /// `is_final` means that `info` is from after the end.
    fn add_partition(&mut self, key: String, start: StreamId, info: &StreamInfo, is_final: bool) {
        let partition = self.streams.len() as u32;
        let last = if is_final { info.last } else { StreamId::MAX };
        let limit = self.until.map_or(last, |to| to.in_stream(last).min(last));

        self.streams.push(key);
        self.positions.push(start);
        self.counters
            .push(GapCounter::new(partition, start, limit, info));
        self.buffers.push(ReadAhead {
            is_complete: self.until.is_some() && start >= limit
                || self.selected.is_some_and(|p| p != partition),
            ..ReadAhead::default()
        });
    }

    /// Reads the partitions whose buffers are not full. Waits only if all buffers are empty.
    fn fill_buffers(&mut self, connection: &mut Connection, wait: Duration) -> Result<()> {
        let is_empty = self.buffers.iter().all(|buffer| buffer.entries.is_empty());
        let may_wait = is_empty && !self.is_closed;
        let wait = if may_wait { wait } else { Duration::ZERO };

        let total = self.buffers.len();
        let incomplete = || self.buffers.iter().filter(|buffer| !buffer.is_complete);
        let sharing = incomplete().count();
        let to_fill = incomplete().filter(|buffer| !buffer.is_full(total));
        let count = to_fill.filter_map(|buffer| buffer.count).min();
        self.count = count.unwrap_or(self.count).min(self.max_count);

        let mut partitions = Vec::new();
        let mut keys = Vec::new();
        let mut after = Vec::new();
        for (partition, buffer) in self.buffers.iter_mut().enumerate() {
            if buffer.is_complete || buffer.is_full(total) {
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
            if !self.is_finished() {
                Interrupt::default().pause(wait);
            }
            return Ok(());
        }

        let timeout = self.context.timeout;
        let read = |c: &mut Connection| read_streams(c, &keys, &after, self.count, wait, timeout);
        let replies = match self.count {
            1 => read(connection)?,
            _ => connection.with_reply_limit(MAX_PAGE_BYTES, read)?,
        };
        self.max_count = self.max_count.saturating_mul(2);
        let mut replies: HashMap<_, _> = replies.into_iter().collect();

        // An idle partition needs no check. Its next message reveals any that were added and deleted meanwhile.
        partitions.retain(|p| {
            replies.contains_key(&self.streams[*p])
                || self.counters[*p].expects_messages()
                || self.is_closed
        });
        let keys: Vec<_> = partitions
            .iter()
            .map(|p| self.streams[*p].clone())
            .collect();
        let deadline = self.context.deadline();
        let mut client = AdminClient::new(&self.context, &self.topic, connection, deadline);
        let infos = client.stream_infos(&keys)?;

        for (partition, info) in partitions.into_iter().zip(infos) {
            let info = info.unwrap_or_default();
            if self.until.is_some() && self.counters[partition].is_cut_off(&info) {
                let message = format!(
                    "the topic was deleted, or Redis has lost its newest messages (topic={} partition={partition}); \
                     read the range again",
                    self.topic
                );
                return Err(Error::new(ErrorKind::NotFound, OPERATION, message));
            }

            let reply = replies.remove(&self.streams[partition]).unwrap_or_default();
            self.buffer_reply(partition, reply, &info, sharing);
        }
        Ok(())
    }

    /// `sharing` is the number of partitions that share the target size of a reply.
    fn buffer_reply(
        &mut self,
        partition: usize,
        mut reply: Vec<commands::StreamEntry>,
        info: &StreamInfo,
        sharing: usize,
    ) {
        let buffer = &mut self.buffers[partition];
        let read = reply.len();
        if self.field_map.is_none() {
            let after = buffer.last_id().unwrap_or(self.positions[partition]);
            let messages = reply.into_iter().flat_map(packed::unpack);
            reply = messages.filter(|(id, _)| *id > after).collect();
        }

        let bytes: usize = reply.iter().map(|(_, fields)| fields_size(fields)).sum();
        let all_streams = bytes.saturating_mul(sharing);
        buffer.count = (read > 0).then(|| next_count(all_streams, read));
        buffer.is_at_end = read < self.count;

        let ids: Vec<_> = reply.iter().map(|(id, _)| *id).collect();
        self.counters[partition].record_read(&ids, buffer.is_at_end, info);

        let limit = self.counters[partition].limit();
        let is_stored = self.is_closed || self.initial_ends.get(partition) >= Some(&limit);
        buffer.is_complete =
            self.until.is_some() && ids.last() >= Some(&limit) || is_stored && buffer.is_at_end;
        reply.truncate(ids.partition_point(|id| *id <= limit));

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
