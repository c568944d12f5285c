//! Sends `XREAD` or `XREADGROUP`, and receives the reply into a batch.
//!
//! `request` encodes the commands, and `confirmation` adds those that wait for the replicas. The `cursor` says where
//! the next read starts.

mod confirmation;
mod cursor;
mod request;

use std::{sync::Arc, time::Duration};

use smallvec::SmallVec;

use self::{confirmation::Confirmation, request::RequestPrefix};
use super::{
    context::LaneContext,
    gates::skips::Skips,
    read::{
        batch::FetchedBatch,
        fetch_size::FetchSize,
        io::LaneIo,
        payloads::{Oversized, describe_limit},
        retry_metadata::RetryMetadata,
    },
};
use crate::{
    base::{clock, log},
    client::{ConsumerEnv, MAX_BRIEF_BLOCK},
    config::Commit,
    consumer::partition::ReadPosition,
    error::{Error, ErrorKind, Outcome, Result},
    message::{ParseProgress, UnpackOptions},
    net::{HistoryId, Target},
    topic::MessageRef,
    wire::{
        MAX_ID_BYTES, StreamId,
        resp::{self, ByteRange},
    },
};

pub(crate) use self::cursor::Cursor;

/// Room for a read and the commands that precede it. A gap check includes the source of its scripts.
pub(crate) const REQUEST_BYTES: usize = 4096;

/// Replies to the commands pipelined before a read.
type PipelinedReplies = SmallVec<ByteRange, 2>;

/// The result of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FetchResult {
    Empty,
    /// At least one entry was read, although all may have been filtered out.
    Entries {
        /// The reply had `COUNT` entries, so more are probably available.
        full: bool,
    },
}

/// A read whose entries must wait for the replicas.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    server: Option<HistoryId>,
    /// The replicas have the entries up to this ID.
    confirmed: StreamId,
}

/// Allowance for the parts of an entry that the size limit excludes: ID, field names and lengths.
const FRAMING: usize = 64 * 1024;
/// The maximum jitter of `BLOCK`, which equals the default timer tick of Redis.
const MAX_JITTER_MS: u64 = 100;

/// Reads one stream, and keeps the cursor and the size of the next read.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct Fetcher {
    env: Arc<ConsumerEnv>,
    /// The server of the lane, which errors name.
    target: Arc<Target>,
    key: Box<[u8]>,
    /// `None` for a retry stream, whose entries name their partition.
    partition: Option<u32>,
    skips: Arc<Skips>,
    prefix: RequestPrefix,
    /// Read this member's pending entries after the cursor instead of new entries (`>`).
    reading_pending: bool,
    /// Whether packed entries are replaced with their messages. A queue cannot acknowledge part of an entry.
    unpacks: bool,
    /// A temporary upper bound on `COUNT`.
    max_count: u32,
    /// A temporary upper bound on `BLOCK`.
    max_block: Duration,
    /// Added to `BLOCK`; see [`Self::randomize_block`].
    block_jitter: Duration,
    out: Vec<u8>,
    fetch_size: FetchSize,
    pub(crate) cursor: Cursor,
    /// The `COUNT` of the last request.
    requested: u32,
    /// Whether the commands pipelined before the last read succeeded.
    has_committed: bool,
    /// Set if entries are delivered only once the replicas have them.
    confirmation: Option<Box<Confirmation>>,
    /// Whether commands of the confirmation follow the outstanding read.
    has_trailing: bool,
    /// Set if the replicas may lack the last entry that was read: the history of its server.
    unconfirmed: Option<Unconfirmed>,
    /// Whether the last read lost the connection.
    lost_connection: bool,
}

impl Fetcher {
    /// Creates the fetcher of a lane's stream.
    pub(crate) fn for_lane(cx: &LaneContext<'_>) -> Self {
        let resources = cx.control.resources();
        let env = &resources.env;
        let spec = cx.control.spec();
        let confirmation = cx.control.read_durability().map(|durability| {
            let barrier = env.key_names.barrier(&env.topic, &spec.key);
            Confirmation::new(
                durability,
                &spec.key,
                barrier.as_bytes(),
                env.is_work_queue(),
            )
        });

        let skips = Arc::clone(&resources.skips);
        Self {
            confirmation: confirmation.map(Box::new),
            ..Self::new(env, cx.io, spec.key.clone(), spec.id.partition(), skips)
        }
    }

    fn new(
        env: &Arc<ConsumerEnv>,
        io: &LaneIo,
        key: Box<[u8]>,
        partition: Option<u32>,
        skips: Arc<Skips>,
    ) -> Self {
        Self {
            target: Arc::clone(io.target()),
            env: Arc::clone(env),
            key,
            partition,
            skips,
            fetch_size: FetchSize::new(env.settings.batch_size, env.settings.batch_bytes as usize),
            prefix: RequestPrefix::default(),
            reading_pending: false,
            unpacks: env.group().is_none(),
            max_count: u32::MAX,
            max_block: Duration::MAX,
            block_jitter: Duration::ZERO,
            out: Vec::with_capacity(REQUEST_BYTES),
            cursor: Cursor::default(),
            requested: 0,
            has_committed: false,
            confirmation: None,
            has_trailing: false,
            unconfirmed: None,
            lost_connection: false,
        }
    }

    /// Reads up to `count` entries of the retry stream of an ordered consumer, on a lane's connection. Does not block.
    pub(crate) fn read_replays(
        cx: &mut LaneContext<'_>,
        after: StreamId,
        count: u32,
    ) -> Result<FetchedBatch> {
        let resources = cx.control.resources();
        let env = &resources.env;
        let mut batch = FetchedBatch::new(env, &resources.arenas);
        let key = env.keys.retries.as_bytes().into();
        let mut fetcher = Self {
            max_count: count,
            max_block: Duration::ZERO,
            unpacks: false,
            ..Self::new(env, cx.io, key, None, Arc::clone(&resources.skips))
        };

        fetcher.move_to(after);
        fetcher.request(cx.io, true, |_| {})?;
        fetcher.receive(cx.io, &mut batch, 0, None, |_, _| Ok(()))?;
        Ok(batch)
    }

    /// Returns `true` if the commands pipelined before the last read succeeded.
    pub(crate) fn has_committed(&self) -> bool {
        self.has_committed
    }

    /// Moves a cursor that has no ordinal. No read may be outstanding.
    pub(crate) fn move_to(&mut self, id: StreamId) {
        self.cursor.move_to(ReadPosition { id, ordinal: None });
    }

    /// Rereads this member's pending entries from the start, then continues with new entries. No read may be
    /// outstanding.
    pub(crate) fn reread_pending(&mut self) {
        self.reading_pending = true;
        self.move_to(StreamId::MIN);
    }

    /// Makes the next read of pending entries return nothing, which ends the reread. That read is
    /// still needed: on Redis 7.0, it adds an idle member to the group.
    pub(crate) fn end_reread(&mut self) {
        // Redis would interpret the maximum ID as `>`.
        self.move_to(StreamId::MAX.before());
    }

    pub(crate) fn is_reading_pending(&self) -> bool {
        self.reading_pending
    }

    /// Limits the number of messages of all following reads.
    pub(crate) fn set_max_count(&mut self, entries: u32) {
        self.max_count = entries;
    }

    /// The `COUNT` of the next read.
    pub(crate) fn next_count(&self) -> u32 {
        self.fetch_size.count().min(self.max_count)
    }

    /// Returns the `BLOCK` timeout for new entries, or `None` with `poll_interval`.
    pub(super) fn block_timeout(&self) -> Option<Duration> {
        if self.max_block.is_zero() {
            return Some(Duration::ZERO); // The lane has other work, so it must not sleep.
        }
        self.env
            .block()
            .map(|block| (block + self.block_jitter).min(self.max_block))
    }

    /// Extends `BLOCK` by a new random amount. The deadline of a read does not change.
    ///
    /// An idle server expires all blocked reads on the same timer tick. Without jitter, idle lanes
    /// would stay synchronized, and their bursts of commands would delay other clients.
    pub(super) fn randomize_block(&mut self) {
        let max = self
            .env
            .block()
            .unwrap_or_default()
            .min(self.env.settings.read_timeout)
            / 10;
        let max_ms = (max.as_millis() as u64).min(MAX_JITTER_MS);
        self.block_jitter = Duration::from_millis(fastrand::u64(..=max_ms));
    }

    /// Limits `BLOCK` for all following reads. With zero, they do not block.
    pub(crate) fn set_max_block(&mut self, max_block: Duration) {
        self.max_block = max_block;
    }

    /// Sends a read, preceded in the same write by the commands that `before` encodes.
    ///
    /// A `brief` read blocks for at most [`MAX_BRIEF_BLOCK`]. After any other, call [`LaneIo::end_idle`].
    pub(crate) fn request(
        &mut self,
        io: &mut LaneIo,
        brief: bool,
        before: impl FnOnce(&mut Vec<u8>),
    ) -> Result<()> {
        debug_assert!(!io.is_outstanding());
        let count = self.next_count();
        let block = self
            .block_timeout()
            .filter(|_| !self.reading_pending && !self.max_block.is_zero());
        let block = block.map(|block| {
            let is_idle = !brief && block > MAX_BRIEF_BLOCK && io.begin_idle();
            let max = if is_idle { block } else { MAX_BRIEF_BLOCK };
            // BLOCK 0 would wait forever.
            clock::ceil_ms(block.min(max)).max(1)
        });

        let prefix = self.prefix.get(&self.env, &self.key, count, block);
        self.out.clear();
        before(&mut self.out);
        self.out.extend_from_slice(prefix);

        if self.env.group().is_some() && !self.reading_pending {
            resp::arg(&mut self.out, b">");
        } else {
            resp::arg(
                &mut self.out,
                self.cursor.id().encode(&mut [0; MAX_ID_BYTES]),
            );
        }

        let connection = io.connection("read")?;
        let mut wait = None;
        let trailing = match &mut self.confirmation {
            Some(confirmation) if confirmation.is_needed(connection) && !self.reading_pending => {
                let count = confirmation.encode(&mut self.out, connection, block.is_some());
                wait = confirmation.trailing_wait().filter(|_| count > 0);
                count
            }
            _ => 0,
        };
        self.has_trailing = trailing > 0;

        let sent = connection.send_with_wait(&self.out, wait, self.env.settings.read_timeout);
        if self.has_trailing {
            connection.expect_trailing_replies(trailing);
        }
        sent.map_err(|e| self.with_context(e))?;
        self.requested = count;
        io.set_outstanding(true);
        Ok(())
    }

    /// Receives the replies to `before` pipelined commands, then blocks for the read's reply, which
    /// replaces the contents of `batch`.
    ///
    /// If `accept` rejects a pipelined reply, the read stays outstanding. The key is only used in
    /// errors and defaults to the stream's.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(crate) fn receive(
        &mut self,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        before: usize,
        error_key: Option<&[u8]>,
        mut accept: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<FetchResult> {
        batch.clear();
        self.has_committed = false;
        let (at, replies) = self.skip_replies(io, batch, before, error_key)?;
        for (nth, text) in replies.iter().enumerate() {
            accept(nth, text.of(batch.arena.received()))?;
        }

        self.has_committed = true;
        batch.index.clear(at);

        // New group entries can have lower IDs than earlier deliveries.
        let after = if self.env.group().is_some() && !self.reading_pending {
            StreamId::MIN
        } else {
            self.cursor.id()
        };
        let mut began = None;
        let end = loop {
            let progress = batch
                .index
                .advance(batch.arena.received(), after, &self.env.filter)
                .map_err(|reason| self.protocol_error(reason))?;
            match progress {
                ParseProgress::Complete(end) => break end,
                ParseProgress::ErrorReply(text) => {
                    self.end_reply(io, batch, text.at as usize + text.len as usize + 2)?;
                    let e = Error::server("read", text.of(batch.arena.received()));
                    return Err(self.with_context(e));
                }
                ParseProgress::Partial(need) => {
                    let must_truncate = self.reserve_or_truncate(batch, need)?;
                    if must_truncate {
                        return Ok(self.truncate_reply(io, batch, "is too large"));
                    }
                    if batch.index.read() > 0 && io.is_late(began) {
                        self.fetch_size.halve();
                        return Ok(self.truncate_reply(io, batch, "is too slow"));
                    }
                    if batch.arena.received().len() > at {
                        began.get_or_insert_with(clock::now);
                    }
                    self.fill(io, batch, at)?;
                }
            }
        };

        self.end_reply(io, batch, end)?;
        self.lost_connection = false;
        let read = batch.index.read();
        let used = self.unpack(batch);
        self.fetch_size.update(used, batch.bytes().len());
        batch.finish_reply();

        let fetched = match batch.index.last() {
            Some(last) => {
                self.cursor.advance(last, batch.index.read());
                FetchResult::Entries {
                    full: read >= self.requested,
                }
            }
            None => FetchResult::Empty,
        };
        self.record_read(fetched, batch);
        self.reading_pending &= fetched != FetchResult::Empty;
        Ok(fetched)
    }

    /// Ends the read, whose reply has ended at offset `end`.
    #[inline]
    fn end_reply(&mut self, io: &mut LaneIo, batch: &mut FetchedBatch, end: usize) -> Result<()> {
        if !self.has_trailing && end < batch.arena.received().len() {
            return Err(self.protocol_error("more than one reply"));
        }

        io.set_outstanding(false);
        self.confirm(io, batch, end);
        Ok(())
    }

    /// Replaces packed entries with their messages. Returns the number of entries in the batch.
    #[inline]
    fn unpack(&self, batch: &mut FetchedBatch) -> u32 {
        if !batch.index.has_packed() || !self.unpacks {
            return batch.index.read();
        }

        let options = UnpackOptions {
            cursor: self.cursor.id(),
            filter: &self.env.filter,
            max_messages: match self.env.settings.commit {
                Commit::Batch => self.env.settings.batch_size,
                _ => u32::MAX,
            },
            max_bytes: self.max_reply_bytes(),
        };
        batch.index.unpack(&mut batch.arena, options)
    }

    /// Receives more bytes of the reply that starts at offset `at`.
    fn fill(&mut self, io: &mut LaneIo, batch: &mut FetchedBatch, at: usize) -> Result<()> {
        let partial = batch.arena.received().len() > at;
        let timeout = if io.is_idle() {
            self.env.idle_timeout()
        } else {
            self.env.reply_timeout()
        };
        match io.receive(&mut batch.arena, partial, timeout) {
            Ok(()) => Ok(()),
            Err(e) => {
                // Servers close connections that exceed the output buffer limit, usually before
                // sending anything, so request fewer entries. A false guess only costs a few
                // smaller reads. An idle read was more likely cancelled.
                if e.kind() == ErrorKind::Io && !io.is_idle() {
                    let again = std::mem::replace(&mut self.lost_connection, true);
                    let is_reduced = self.fetch_size.halve();
                    if !is_reduced && (partial || again) {
                        let reason = "the connection breaks whenever the next entry is read, \
                                   which may exceed the server's client-output-buffer-limit";
                        return Err(self.with_context(e.with_message(reason)));
                    }
                }
                Err(self.with_context(e))
            }
        }
    }

    /// Grows the arena to hold `need` bytes. Returns `true` if the reply is too large and must be
    /// truncated instead.
    fn reserve_or_truncate(&mut self, batch: &mut FetchedBatch, need: usize) -> Result<bool> {
        let capacity = batch.arena.capacity();
        if need <= capacity && !batch.arena.unfilled().is_empty() {
            return Ok(false);
        }

        let want = need.max(batch.arena.received().len() + 1);
        if want > self.max_reply_bytes() {
            if batch.index.read() > 0 {
                return Ok(true);
            }

            // A single entry exceeds the reply limit, but must still be read.
            let size = want - batch.index.at();
            if size > self.env.max_entry_bytes + FRAMING {
                self.check_oversized(batch, size)?;
            }
        }

        // Double for many entries. For one large entry, add 25% so that its remaining fields fit.
        let grown = if want > self.max_reply_bytes() {
            want + want / 4
        } else {
            want.max(2 * capacity).min(self.max_reply_bytes())
        };
        if !batch.arena.grow_to(grown) {
            return Err(self.with_context(Error::new(
                ErrorKind::TooLarge,
                "read",
                "the reply exceeds 4 GiB",
            )));
        }

        Ok(false)
    }

    /// Fails unless an operator has asked to skip the entry that is arriving, which exceeds `max_message_bytes`.
    ///
    /// A skipped entry is read completely, so that its dead letter can be replayed if the limit was too low.
    #[cold]
    fn check_oversized(&self, batch: &FetchedBatch, size: usize) -> Result<()> {
        let bytes = batch.arena.received();
        let entry = batch.index.partial_entry(bytes);
        let message = entry.and_then(|(id, fields, pairs)| match self.partition {
            Some(partition) => Some(MessageRef { partition, id }),
            None => RetryMetadata::parse(bytes, fields, pairs).map(|(origin, ..)| MessageRef {
                partition: origin.partition,
                id: origin.first,
            }),
        });
        if message.is_some_and(|message| self.skips.contains(message)) {
            return Ok(());
        }

        let subject = match (message, entry) {
            (Some(message), _) => format!("message {}", message.id),
            (None, Some((id, ..))) => format!("entry {id}"),
            (None, None) => format!("the entry after {}", self.cursor.id()),
        };
        let description = format!(
            "{subject} is {size} bytes or more, {}",
            describe_limit(&self.env, message)
        );
        let mut error = Error::new(ErrorKind::TooLarge, "read", description);
        if let Some(message) = message {
            let entry = entry.map(|(id, ..)| id);
            error = error.with_details(Oversized { message, entry });
        }
        Err(self.with_context(error))
    }

    /// Keeps the complete entries and closes the connection to discard the rest.
    fn truncate_reply(
        &mut self,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        reason: &str,
    ) -> FetchResult {
        let read = batch.index.read();
        let bytes = batch.index.at();
        log::debug!(
            "reply {reason}, keeping its first {read} entries and requesting the rest again \
             (key={} bytes={bytes})",
            String::from_utf8_lossy(&self.key),
        );

        self.fetch_size.update(read, bytes);
        self.note_unconfirmed(io);
        self.unpack(batch);
        if let Some(last) = batch.index.last() {
            self.cursor.advance(last, batch.index.read());
        }
        batch.finish_reply();
        io.disconnect();

        self.record_read(FetchResult::Entries { full: true }, batch);
        FetchResult::Entries { full: false }
    }

    /// Receives `n` scalar replies. Returns their end offset and contents.
    fn skip_replies(
        &mut self,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        n: usize,
        key: Option<&[u8]>,
    ) -> Result<(usize, PipelinedReplies)> {
        let mut at = 0;
        let mut rejected = None;
        let mut replies = PipelinedReplies::new();
        for _ in 0..n {
            loop {
                let mut c = resp::Cursor::new(batch.arena.received(), at);
                match c.head() {
                    Ok(resp::Head::Error(text)) => {
                        rejected.get_or_insert(text);
                        at = c.at();
                        break;
                    }
                    Ok(resp::Head::Scalar(text) | resp::Head::Text(text)) => {
                        replies.push(text);
                        at = c.at();
                        break;
                    }
                    Ok(_) => {
                        return Err(self.protocol_error("an aggregate where a number was expected"));
                    }
                    Err(resp::ParseError::Invalid(reason)) => {
                        return Err(self.protocol_error(reason));
                    }
                    Err(resp::ParseError::Incomplete(_)) => self.fill(io, batch, at)?,
                }
            }
        }

        match rejected {
            None => Ok((at, replies)),
            // The pipelined read is still outstanding, so the caller must disconnect.
            Some(text) => {
                let text = text.of(batch.arena.received());
                let operation = match self.env.group() {
                    Some(_) => "acknowledge",
                    None => "store position",
                };
                io.connection(operation)?.on_error_reply(text);
                let e = Error::server(operation, text).with_key(key.unwrap_or(&self.key));
                Err(self.target.add_context(e))
            }
        }
    }

    /// Replies larger than this are truncated after their last complete entry.
    fn max_reply_bytes(&self) -> usize {
        (4 * self.env.settings.batch_bytes as usize).max(1024 * 1024)
    }

    fn protocol_error(&self, reason: &'static str) -> Error {
        self.with_context(Error::new(
            ErrorKind::Protocol,
            "read",
            format!("the reply has {reason}"),
        ))
    }

    /// Adds operation, key and endpoint. Reads are always reported as `NotApplied`.
    fn with_context(&self, e: Error) -> Error {
        let e = e.with_operation("read").with_outcome(Outcome::NotApplied);
        self.target.add_context(e.with_key(&self.key))
    }

    /// Reports a connection failure between two reads as a failed read, unless `e` names a key.
    #[cold]
    pub(super) fn with_default_context(&self, e: Error) -> Error {
        if e.key().is_none()
            && matches!(
                e.kind(),
                ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Protocol
            )
        {
            self.with_context(e)
        } else {
            e
        }
    }
}

// A lane delivers only the entries that the replicas have.
impl Fetcher {
    /// Returns `true` if the replicas may lack entries of `batch`, which was just read.
    #[inline]
    pub(super) fn must_wait(&self, batch: &FetchedBatch) -> bool {
        self.unconfirmed
            .is_some_and(|read| batch.index.last() > Some(read.confirmed))
    }

    /// Returns the server of a read that [must wait](Self::must_wait).
    pub(super) fn server(&self) -> Option<HistoryId> {
        self.unconfirmed?.server
    }

    /// Returns the ID up to which the replicas have the entries of a read that [must wait](Self::must_wait).
    pub(super) fn confirmed(&self) -> StreamId {
        self.unconfirmed
            .map_or(StreamId::MAX, |read| read.confirmed)
    }

    /// Waits for up to `time` until the replicas have `batch`. See [`Confirmation::wait`].
    pub(super) fn wait_for_replicas(
        &mut self,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        time: Duration,
    ) -> Result<()> {
        let (Some(confirmation), Some(last)) = (&mut self.confirmation, batch.index.last()) else {
            return Ok(());
        };

        let connection = io.connection("read")?;
        if !confirmation.is_needed(connection) {
            return Ok(());
        }
        let waited = confirmation.wait(connection, last, time, self.env.settings.read_timeout);
        waited.map_err(|e| match e.kind() {
            // The original names the timeout of this part. Health adds the whole duration.
            ErrorKind::NotDurable => {
                let in_sync = io.open_connection().and_then(|c| c.replicas());
                let delay = in_sync.and_then(|set| set.describe_delay());
                let delay = delay.map_or_default(|delay| format!(" ({delay})"));
                let reason = format!("the replicas have not confirmed message {last}{delay}; check `INFO replication`");
                self.with_context(e.with_message(reason))
            }
            _ => self.with_context(e),
        })
    }

    /// Receives the replies that follow that of a read, which has ended at offset `end`.
    ///
    /// A failure only closes the connection. A queue must still register the entries, or their delivery would count.
    #[inline]
    fn confirm(&mut self, io: &mut LaneIo, batch: &mut FetchedBatch, end: usize) {
        let is_broken = self.has_trailing && self.receive_trailing(io, batch, end).is_err();
        self.note_unconfirmed(io);
        if is_broken {
            io.disconnect();
        }
    }

    #[inline(never)]
    fn receive_trailing(
        &mut self,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        end: usize,
    ) -> Result<()> {
        let connection = io.connection("read")?;
        connection.end_raw_reply(&batch.arena.received()[end..]);
        batch.arena.truncate(end);

        let Some(confirmation) = &mut self.confirmation else {
            return Ok(());
        };
        confirmation.receive(
            connection,
            batch.index.last(),
            self.env.settings.read_timeout,
        )
    }

    /// Records how far the server of the last read has confirmed its entries, before that connection can be closed.
    #[inline]
    fn note_unconfirmed(&mut self, io: &LaneIo) {
        self.unconfirmed = match (&mut self.confirmation, io.open_connection()) {
            (Some(confirmation), Some(c)) if confirmation.is_needed(c) => Some(Unconfirmed {
                server: c.history_id(),
                confirmed: confirmation.confirmed(c),
            }),
            _ => None,
        };
    }

    /// Lets the confirmation choose what follows the next read.
    #[inline]
    fn record_read(&mut self, fetched: FetchResult, batch: &FetchedBatch) {
        if self.unconfirmed.is_some()
            && !self.reading_pending
            && let Some(confirmation) = &mut self.confirmation
        {
            confirmation.on_read(fetched, batch.index.read(), self.cursor.id());
        }
    }
}

#[cfg(test)]
mod tests;
