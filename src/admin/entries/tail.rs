//! Tails a topic without a consumer.

use std::{fmt, sync::Arc, time::Duration};

use super::{StoredEntry, payloads::fetch_page, read_recent, stored::parse_entry};
use crate::{
    admin::{
        Admin,
        client::{StoredLayout, TopicClient},
        context::AdminContext,
        paging::next_count,
        reset::ResetTo,
    },
    base::{Deadline, clock},
    error::Result,
    net::{Connection, Interrupt, commands, is_silent},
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
                streams, field_map, ..
            } = client.require_layout()?;
            let infos = client.stream_infos(&streams)?.into_iter();
            let positions = streams.iter().zip(infos).map(|(key, info)| {
                let info = info.unwrap_or_default();
                let position = from.in_stream(info.last);
                match from {
                    ResetTo::Date(_) => date_position(client.keys, key.as_bytes(), &info, position),
                    _ => Ok(position),
                }
            });
            let positions = positions.collect::<Result<_>>()?;

            Ok(Tail {
                context: Arc::clone(&self.context),
                topic: topic.clone(),
                from,
                streams,
                field_map,
                positions,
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
    /// The last ID read from each partition.
    positions: Vec<StreamId>,
    /// When to check for new partitions.
    next_refresh: Deadline,
    connection: Option<Connection>,
    /// The coarse time of the last read.
    used_ms: u64,
    /// The `COUNT` of the next `XREAD`.
    count: usize,
}

impl Tail {
    /// Returns the next entries of all partitions, sorted by ID.
    ///
    /// Returns an empty vector if none arrive within `wait`; a zero `wait` polls. Blocks for at
    /// most `wait` plus the [timeout](Admin::with_timeout). External payloads (`claim_check_above`) are included.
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
            if entries.is_err() {
                self.connection = None;
            }
            let entries = entries.map_err(|e| e.with_operation("tail a topic"))?;
            if !entries.is_empty() || deadline.remaining().is_zero() {
                return Ok(entries);
            }
        }
    }

    /// Returns the last ID read from a partition, or `None` if the partition does not exist.
    pub fn position(&self, partition: u32) -> Option<StreamId> {
        self.positions.get(partition as usize).copied()
    }

    /// Like [`Admin::recent`], for the entries up to the current positions of one partition or of all.
    ///
    /// [`next`](Self::next) continues after them, without a gap or a duplicate.
    ///
    /// # Errors
    ///
    /// Fails if the topic was deleted, or if Redis is unreachable or returns an error.
    pub fn recent(&self, partition: Option<u32>, limit: usize) -> Result<Vec<StoredEntry>> {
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
        read().map_err(|e| e.with_operation("read recent entries"))
    }

    fn read(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(self.context.connect(&self.topic, self.context.deadline())?),
        };
        if self.next_refresh.remaining().is_zero() {
            let deadline = self.context.deadline();
            let mut client =
                TopicClient::new(&self.context, &self.topic, connection, deadline, false);
            let streams = client.layout()?.streams.into_iter();
            self.streams.extend(streams.skip(self.positions.len()));
            let start = self.from.in_stream(StreamId::MIN);
            self.positions.resize(self.streams.len(), start);
            self.next_refresh = Deadline::after(REFRESH_INTERVAL);
        }

        let mut entries = Vec::new();
        let mut read = 0;
        let replies = read_streams(
            connection,
            &self.streams,
            &self.positions,
            self.count,
            wait,
            self.context.timeout,
        )?;
        for (key, mut reply) in replies {
            if let Some(partition) = self.streams.iter().position(|stream| *stream == key) {
                read += reply.len();
                if self.field_map.is_none() {
                    let messages = reply.into_iter().flat_map(packed::unpack);
                    reply = messages
                        .filter(|(id, _)| *id > self.positions[partition])
                        .collect();
                }

                let source = PartitionStream {
                    topic: &self.topic,
                    partition: partition as u32,
                    key: key.as_bytes(),
                };
                let parse =
                    |entry| parse_entry(&self.context.keys, source, self.field_map.as_ref(), entry);
                entries.extend(reply.into_iter().map(parse));
            }
        }

        entries.sort_by_key(|e| (e.id, e.partition));
        if self.context.fetch_payloads {
            let n = fetch_page(connection, &mut entries, self.context.timeout)?;
            entries.truncate(n); // the next call rereads the rest
        }

        for entry in &entries {
            self.positions[entry.partition as usize] = entry.id;
        }

        if !entries.is_empty() {
            let bytes: usize = entries.iter().map(StoredEntry::size).sum();
            let all_streams = bytes.saturating_mul(self.streams.len());
            self.count = next_count(all_streams, read.min(entries.len()));
        }
        Ok(entries)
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
        match commands::xread(streams, after, count, wait).run(connection, wait + timeout) {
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
