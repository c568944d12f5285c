//! Tails a topic without a consumer.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT,
    payloads::fetch_page,
    reset::ResetTo,
    stored::{EntryReply, StoredEntry, parse_entry},
    topics::{PIPELINE_SIZE, topic_not_found},
};
use crate::{
    commands::StreamInfo,
    error::Result,
    net::Connection,
    runtime::{Deadline, clock::ceil_ms},
    wire::{StreamId, check_topic},
};

/// Target size of one `XREAD` reply.
const PAGE_BYTES: usize = 1 << 20;
const INITIAL_COUNT: usize = 4;
const MAX_COUNT: usize = 1000;
/// How often to check for new partitions.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// The key and entries of each stream that has new entries.
type TailReply = Option<Vec<(Vec<u8>, Vec<EntryReply>)>>;

impl Admin {
    /// Starts tailing all partitions of a topic at `from`.
    ///
    /// Writes no position, consumer group or lease. Blocks for a few round trips, at most 30 s.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::Streams;
    /// use streamlane::admin::ResetTo;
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
            let deadline = Deadline::after(DEFAULT_TIMEOUT);
            let mut c = self.shared.connect(&topic, deadline)?;
            let keys = self.shared.streams_of(&mut c, &topic, deadline)?;
            if keys.is_empty() {
                return Err(topic_not_found(&topic));
            }
            let mut partitions = Vec::with_capacity(keys.len());
            for window in keys.chunks(PIPELINE_SIZE) {
                let ends = StreamInfo::fetch_all(&mut c, window, deadline.remaining())?.into_iter();
                let cursors = window.iter().zip(ends).map(|(key, end)| TailCursor {
                    key: key.clone(),
                    after: from.in_stream(end.map_or(StreamId::MIN, |end| end.last)),
                });
                partitions.extend(cursors);
            }
            Ok(Tail {
                shared: Arc::clone(&self.shared),
                topic: topic.clone(),
                from,
                partitions,
                next_refresh: Deadline::after(REFRESH_INTERVAL),
                connection: Some(c),
                step: INITIAL_COUNT,
            })
        };
        begin().map_err(|e| e.with_operation("tail a topic"))
    }
}

/// A reader that tails a topic, created by [`Admin::tail`].
///
/// Partitions added later are detected within a few seconds and read from their beginning.
pub struct Tail {
    shared: Arc<AdminContext>,
    topic: String,
    from: ResetTo,
    /// Indexed by partition.
    partitions: Vec<TailCursor>,
    /// When to check for new partitions.
    next_refresh: Deadline,
    connection: Option<Connection>,
    /// The `COUNT` of the next `XREAD`.
    step: usize,
}

struct TailCursor {
    key: String,
    after: StreamId,
}

impl Tail {
    /// Returns the next entries of all partitions, sorted by ID.
    ///
    /// Returns an empty vector if none arrive within `wait`; a zero `wait` polls. Blocks for at
    /// most `wait` plus 30 s for the reply. External payloads (`ClaimCheck`) are included unless
    /// they [exceed 1 MiB](crate::admin::PayloadState::NotFetched).
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. The next call reconnects and resumes at
    /// the same position.
    pub fn next(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let deadline = Deadline::after(wait);
        loop {
            let entries = self.read(deadline.remaining().min(REFRESH_INTERVAL));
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
        Some(self.partitions.get(partition as usize)?.after)
    }

    fn read(&mut self, wait: Duration) -> Result<Vec<StoredEntry>> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => none.insert(
                self.shared
                    .connect(&self.topic, Deadline::after(DEFAULT_TIMEOUT))?,
            ),
        };
        if self.next_refresh.remaining().is_zero() {
            let deadline = Deadline::after(DEFAULT_TIMEOUT);
            let keys = self.shared.streams_of(connection, &self.topic, deadline)?;
            let added = keys.into_iter().skip(self.partitions.len());
            self.partitions.extend(added.map(|key| TailCursor {
                key,
                after: self.from.in_stream(StreamId::MIN),
            }));
            self.next_refresh = Deadline::after(REFRESH_INTERVAL);
        }
        let reply = xread(connection, &self.partitions, self.step, wait)?;
        let mut entries = Vec::new();
        for (key, raw) in reply.into_iter().flatten() {
            let mut cursors = (0..).zip(&self.partitions);
            let Some((partition, cursor)) = cursors.find(|(_, p)| p.key.as_bytes() == key) else {
                continue;
            };
            let source = (self.topic.as_str(), partition, cursor.key.as_str());
            for raw in raw {
                entries.push(parse_entry(&self.shared.keys, source, raw)?);
            }
        }
        entries.sort_by_key(|e| (e.id, e.partition));
        if self.shared.fetch_payloads {
            let n = fetch_page(connection, &mut entries, DEFAULT_TIMEOUT)?;
            entries.truncate(n); // the next call rereads the rest
        }
        for entry in &entries {
            self.partitions[entry.partition as usize].after = entry.id;
        }
        if !entries.is_empty() {
            let bytes: usize = entries.iter().map(StoredEntry::size).sum();
            let each = (bytes / entries.len()).max(1) * self.partitions.len();
            self.step = (PAGE_BYTES / each).clamp(1, MAX_COUNT);
        }
        Ok(entries)
    }
}

fn xread(
    connection: &mut Connection,
    partitions: &[TailCursor],
    count: usize,
    wait: Duration,
) -> Result<TailReply> {
    let mut cmd = redis::cmd("XREAD");
    cmd.arg("COUNT").arg(count);
    if !wait.is_zero() {
        cmd.arg("BLOCK").arg(ceil_ms(wait));
    }
    cmd.arg("STREAMS");
    for cursor in partitions {
        cmd.arg(&*cursor.key);
    }
    for cursor in partitions {
        cmd.arg(cursor.after.to_string());
    }
    connection.query(&cmd, wait.saturating_add(DEFAULT_TIMEOUT))
}

impl fmt::Debug for Tail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tail")
            .field("topic", &self.topic)
            .finish_non_exhaustive()
    }
}
