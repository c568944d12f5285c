//! A lane's connection: sends `XREAD` or `XREADGROUP` and receives the reply into the arena.

mod config;
mod payloads;
mod receive;
mod request;

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use smallvec::SmallVec;

pub(crate) use self::config::{GroupIdentity, ReadConfig};
use self::{
    payloads::Payloads,
    receive::{not_connected, receive_more},
    request::RequestPrefix,
};
use super::fetch_size::FetchSize;
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    message::{Arena, ArenaPool, Index, IndexEntry, ParseProgress},
    net::{Connection, Interrupt, Target},
    resp::{self, ByteRange},
    runtime::{clock, log},
    wire::{MAX_ID_BYTES, StreamId},
};

/// Replies to the commands pipelined before a read.
type PipelinedReplies = SmallVec<[ByteRange; 2]>;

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

/// Allowance for the parts of an entry that the size limit excludes: ID, field names and lengths.
const FRAMING: usize = 64 * 1024;
/// The maximum jitter of `BLOCK`, which equals the default timer tick of Redis.
const MAX_JITTER_MS: u64 = 100;
/// The maximum `BLOCK` timeout of a brief request.
const BRIEF_MS: u64 = 1000;
/// An enlarged arena shrinks after this many consecutive small replies.
const SHRINK_AFTER_REPLIES: u32 = 64;

#[derive(Debug)]
pub(crate) struct Fetcher {
    config: Arc<ReadConfig>,
    target: Arc<Target>,
    client_name: String,
    interrupt: Arc<Interrupt>,
    connection: Option<Connection>,
    pool: ArenaPool,
    arena: Arena,
    index: Index,
    payloads: Payloads,
    key: Vec<u8>,
    prefix: RequestPrefix,
    /// Read this member's pending entries after the cursor instead of new entries (`>`).
    reading_pending: bool,
    /// A temporary upper bound on `COUNT`.
    max_count: u32,
    /// A temporary upper bound on `BLOCK`.
    max_block: Duration,
    /// Added to `BLOCK`; see [`Self::randomize_block`].
    block_jitter: Duration,
    out: Vec<u8>,
    fetch_size: FetchSize,
    /// The last id read.
    cursor: StreamId,
    /// The `COUNT` of the outstanding request, if any.
    requested: Option<u32>,
    small_in_a_row: u32,
    /// Whether the commands pipelined before the last read succeeded.
    confirmed: bool,
    /// Whether the last read lost the connection.
    lost_connection: bool,
}

impl Fetcher {
    pub(crate) fn new(
        config: Arc<ReadConfig>,
        target: Arc<Target>,
        client_name: String,
        interrupt: Arc<Interrupt>,
        pool: ArenaPool,
        key: Box<[u8]>,
    ) -> Self {
        let fetch_size = FetchSize::new(config.batch_size, config.batch_bytes);
        Self {
            index: {
                let index = Index::with_capacity(config.batch_size.min(4096) as usize);
                if config.group.is_some() {
                    index.tracking_skipped()
                } else {
                    index
                }
            },
            arena: pool.take(),
            payloads: Payloads::new(Arc::clone(&config), Box::default()),
            fetch_size,
            config,
            target,
            client_name,
            interrupt,
            connection: None,
            pool,
            key: key.into(),
            prefix: RequestPrefix::default(),
            reading_pending: false,
            max_count: u32::MAX,
            max_block: Duration::MAX,
            block_jitter: Duration::ZERO,
            out: Vec::with_capacity(512),
            cursor: StreamId::MIN,
            requested: None,
            small_in_a_row: 0,
            confirmed: false,
            lost_connection: false,
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Disconnects if the server has become a replica, because it would keep serving reads without
    /// an error.
    pub(crate) fn disconnect_if_replica(&mut self) {
        if self
            .connection
            .as_ref()
            .is_some_and(Connection::is_outdated)
        {
            self.disconnect();
        }
    }

    pub(crate) fn cursor(&self) -> StreamId {
        self.cursor
    }

    /// Returns `true` if a read was sent and its reply has not been received.
    pub(crate) fn is_outstanding(&self) -> bool {
        self.requested.is_some()
    }

    /// Returns `true` if the commands pipelined before the last read succeeded.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.confirmed
    }

    /// Returns the connection, or an error that names `operation`.
    pub(crate) fn connection(&mut self, operation: &'static str) -> Result<&mut Connection> {
        self.connection
            .as_mut()
            .ok_or_else(|| not_connected(operation))
    }

    /// Abandons an outstanding read, whose reply would arrive before that of any other request.
    pub(crate) fn cancel_read(&mut self) {
        if self.is_outstanding() {
            self.disconnect();
        }
    }

    /// Disconnects if `e` has left the connection unusable.
    pub(crate) fn disconnect_if_broken(&mut self, e: &Error) {
        if !e.is_connection_reusable() {
            self.disconnect();
        }
    }

    pub(crate) fn connect(&mut self) -> Result<()> {
        let timeout = self.config.connect_timeout;
        let c = self
            .target
            .connect(&self.client_name, Some(&self.interrupt), timeout)?;
        self.connection = Some(c);
        Ok(())
    }

    /// Closes the connection, so that a late reply cannot be matched to a later request.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.requested = None;
    }

    /// Sets the cursor. No read may be outstanding.
    pub(crate) fn move_to(&mut self, id: StreamId) {
        debug_assert!(self.requested.is_none());
        self.cursor = id;
    }

    /// Sets the cursor and discards fetched and prefetched entries.
    pub(crate) fn seek(&mut self, id: StreamId) {
        self.disconnect();
        self.clear();
        self.cursor = id;
        self.lost_connection = false;
    }

    /// Rereads this member's pending entries from the start, then continues with new entries.
    pub(crate) fn reread_pending(&mut self) {
        debug_assert!(self.requested.is_none());
        self.reading_pending = true;
        self.cursor = StreamId::MIN;
    }

    /// Makes the next read of pending entries return nothing, which ends the reread. That read is
    /// still needed: on Redis 7.0, it adds an idle member to the group.
    pub(crate) fn end_reread(&mut self) {
        // Redis would interpret the maximum ID as `>`.
        self.cursor = StreamId::MAX.before();
    }

    pub(crate) fn is_reading_pending(&self) -> bool {
        self.reading_pending
    }

    /// Opens a separate connection that the lane's signals do not interrupt.
    pub(crate) fn dial_separate(&self, timeout: Duration) -> Result<Connection> {
        self.target.connect(&self.client_name, None, timeout)
    }

    /// Limits `COUNT` for all following reads.
    pub(crate) fn set_max_count(&mut self, entries: u32) {
        self.max_count = entries;
    }

    /// The `COUNT` of the next read.
    pub(crate) fn next_count(&self) -> u32 {
        self.fetch_size.count().min(self.max_count)
    }

    /// Returns the `BLOCK` timeout for new entries, or `None` under `ReadMode::Poll`.
    pub(super) fn block_timeout(&self) -> Option<Duration> {
        self.config
            .block
            .map(|block| (block + self.block_jitter).min(self.max_block))
    }

    /// Extends `BLOCK` by a new random amount. The deadline of a read does not change.
    ///
    /// An idle server expires all blocked reads on the same timer tick. Without jitter, idle lanes
    /// would stay synchronized, and their bursts of commands would delay other clients.
    pub(super) fn randomize_block(&mut self) {
        let max = self.config.block.unwrap_or_default().min(self.config.slack) / 10;
        let max_ms = (max.as_millis() as u64).min(MAX_JITTER_MS);
        self.block_jitter = Duration::from_millis(fastrand::u64(..=max_ms));
    }

    /// Limits `BLOCK` for all following reads. With zero, they do not block.
    pub(crate) fn set_max_block(&mut self, max_block: Duration) {
        self.max_block = max_block;
    }

    /// Sends a read, preceded in the same write by the commands that `before` encodes.
    ///
    /// A `brief` read blocks for at most one second. Use it to confirm quickly that the server
    /// accepts reads.
    pub(crate) fn request(&mut self, brief: bool, before: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        debug_assert!(self.requested.is_none());
        let count = self.next_count();
        let block = self
            .block_timeout()
            .filter(|_| !self.reading_pending && !self.max_block.is_zero());
        let block = block.map(|block| {
            // BLOCK 0 would wait forever.
            let block = clock::ceil_ms(block).max(1);
            if brief { block.min(BRIEF_MS) } else { block }
        });
        let prefix = self.prefix.get(&self.config, &self.key, count, block);
        self.out.clear();
        before(&mut self.out);
        self.out.extend_from_slice(prefix);
        if self.config.group.is_some() && !self.reading_pending {
            resp::arg(&mut self.out, b">");
        } else {
            resp::arg(&mut self.out, self.cursor.encode(&mut [0; MAX_ID_BYTES]));
        }
        let Some(connection) = &mut self.connection else {
            return Err(not_connected("read"));
        };
        let sent = connection.send(&self.out, self.config.slack);
        sent.map_err(|e| self.with_context(e))?;
        self.requested = Some(count);
        Ok(())
    }

    /// Receives the replies to `before` pipelined commands, then blocks for the read's reply. The
    /// messages are then available from [`records`](Self::records).
    ///
    /// If `accept` rejects a pipelined reply, the read stays outstanding. The key is only used in
    /// errors and defaults to the stream's.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(crate) fn receive(
        &mut self,
        before: usize,
        error_key: Option<&[u8]>,
        mut accept: impl FnMut(usize, &[u8]) -> Result<()>,
    ) -> Result<FetchResult> {
        self.clear();
        self.confirmed = false;
        let (at, replies) = self.skip_replies(before, error_key)?;
        for (nth, text) in replies.iter().enumerate() {
            accept(nth, text.of(self.arena.received()))?;
        }
        self.confirmed = true;
        self.index.clear(at);
        // New group entries can have lower IDs than earlier deliveries.
        let after = if self.config.group.is_some() && !self.reading_pending {
            StreamId::MIN
        } else {
            self.cursor
        };
        let mut began = None;
        loop {
            let progress = self
                .index
                .advance(self.arena.received(), &self.key, after, &self.config.filter)
                .map_err(|reason| self.protocol_error(reason))?;
            match progress {
                ParseProgress::Complete(end) if end == self.arena.received().len() => break,
                ParseProgress::Complete(_) => {
                    return Err(self.protocol_error("more than one reply"));
                }
                ParseProgress::ErrorReply(text) => {
                    let received = self.arena.received();
                    if text.at as usize + text.len as usize + 2 < received.len() {
                        return Err(self.protocol_error("more than one reply"));
                    }
                    self.requested = None;
                    return Err(self.with_context(Error::server("read", text.of(received))));
                }
                ParseProgress::Partial(need) => {
                    if self.reserve_or_truncate(need)? {
                        return Ok(self.truncate_reply("is too large"));
                    }
                    if self.index.read() > 0 && self.config.is_late(began) {
                        self.fetch_size.halve();
                        return Ok(self.truncate_reply("is too slow"));
                    }
                    self.fill(at, &mut began)?;
                }
            }
        }
        self.lost_connection = false;
        let requested = self.requested.take().unwrap_or_default();
        let (read, bytes) = (self.index.read(), self.arena.received().len());
        self.fetch_size.update(read, bytes);
        self.track_reply_size(bytes);
        self.payloads.reset(&self.index, &self.arena);
        let Some(last) = self.index.last() else {
            self.reading_pending = false;
            return Ok(FetchResult::Empty);
        };
        self.cursor = last;
        Ok(FetchResult::Entries {
            full: read >= requested,
        })
    }

    /// The messages of the last read.
    pub(crate) fn records(&self) -> &[IndexEntry] {
        self.index.records()
    }

    /// Indexes a complete reply that did not come from the connection.
    #[cfg(feature = "testing")]
    pub(crate) fn load_reply(&mut self, reply: &[u8]) {
        self.replace_bytes(reply);
        self.index
            .advance(reply, &self.key, StreamId::MIN, &self.config.filter)
            .expect("the caller encodes a valid reply");
        self.payloads.reset(&self.index, &self.arena);
    }

    /// Returns the reply bytes and the records, for filtering in place.
    pub(crate) fn records_mut(&mut self) -> (&[u8], &mut Vec<IndexEntry>) {
        (self.arena.received(), self.index.records_mut())
    }

    /// Returns the arena and a range of its messages. The caller must restore the arena if it moves it.
    pub(super) fn arena_with_records(
        &mut self,
        range: Range<usize>,
    ) -> (&mut Arena, &[IndexEntry]) {
        (&mut self.arena, &self.index.records()[range])
    }

    /// Replaces the last read with a copy of a reply from the stream `key`. It has no messages until
    /// [`load_records`](Self::load_records).
    pub(crate) fn copy_reply(&mut self, reply: &[u8], key: &[u8], payload_prefix: &[u8]) {
        self.replace_bytes(reply);
        self.track_reply_size(reply.len());
        self.key.clear();
        self.key.extend_from_slice(key);
        self.payloads.set_prefix(payload_prefix);
        self.payloads.reset(&self.index, &self.arena);
    }

    /// Selects messages of the [copied](Self::copy_reply) reply for delivery.
    pub(crate) fn load_records(&mut self, records: &[IndexEntry]) {
        self.arena.truncate(self.payloads.reply_end());
        self.index.set_records(records);
        self.payloads.reset(&self.index, &self.arena);
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.arena.received()
    }

    /// Receives more bytes of the reply that starts at offset `at`.
    fn fill(&mut self, at: usize, began: &mut Option<Instant>) -> Result<()> {
        let partial = self.arena.received().len() > at;
        let (connection, config) = (self.connection.as_mut(), &*self.config);
        let timeout = config.reply_timeout();
        match receive_more(connection, &mut self.arena, config, partial, began, timeout) {
            Ok(()) => Ok(()),
            Err(e) => {
                // Servers close connections that exceed the output buffer limit, usually before
                // sending anything, so request fewer entries. A false guess only costs a few
                // smaller reads.
                if e.kind() == ErrorKind::Io {
                    let again = std::mem::replace(&mut self.lost_connection, true);
                    if !self.fetch_size.halve() && (partial || again) {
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
    fn reserve_or_truncate(&mut self, need: usize) -> Result<bool> {
        let capacity = self.arena.capacity();
        if need <= capacity && !self.arena.unfilled().is_empty() {
            return Ok(false);
        }
        let want = need.max(self.arena.received().len() + 1);
        if want > self.config.max_reply_bytes() {
            if self.index.read() > 0 {
                return Ok(true);
            }
            // A single entry exceeds the reply limit, but must still be read.
            let size = want - self.index.at();
            if size > self.config.max_entry_bytes + FRAMING {
                let description = format!(
                    "the entry after {} is {size} bytes or more, over the limit of {} \
                     (raise MaxMessageBytes, or delete the entry)",
                    self.cursor, self.config.max_entry_bytes
                );
                return Err(self.with_context(Error::new(
                    ErrorKind::TooLarge,
                    "read",
                    description,
                )));
            }
        }
        // Double for many entries. For one large entry, add 25% so that its remaining fields fit.
        let grown = if want > self.config.max_reply_bytes() {
            want + want / 4
        } else {
            want.max(2 * capacity).min(self.config.max_reply_bytes())
        };
        if !self.arena.grow_to(grown) {
            return Err(self.with_context(Error::new(
                ErrorKind::TooLarge,
                "read",
                "the reply exceeds 4 GiB",
            )));
        }
        Ok(false)
    }

    /// Keeps the complete entries and closes the connection to discard the rest.
    fn truncate_reply(&mut self, reason: &str) -> FetchResult {
        let (read, bytes) = (self.index.read(), self.index.at());
        log::debug!(
            "reply {reason}, keeping its first {read} entries and requesting the rest again \
             (key={} bytes={bytes})",
            String::from_utf8_lossy(&self.key),
        );
        self.fetch_size.update(read, bytes);
        self.cursor = self.index.last().unwrap_or(self.cursor);
        self.payloads.reset(&self.index, &self.arena);
        self.disconnect();
        FetchResult::Entries { full: false }
    }

    /// Receives `n` scalar replies. Returns their end offset and contents.
    fn skip_replies(&mut self, n: usize, key: Option<&[u8]>) -> Result<(usize, PipelinedReplies)> {
        let (mut at, mut began) = (0, None);
        let (mut rejected, mut replies) = (None, PipelinedReplies::new());
        for _ in 0..n {
            loop {
                let mut c = resp::Cursor::new(self.arena.received(), at);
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
                    Err(resp::ParseError::Incomplete(_)) => self.fill(at, &mut began)?,
                }
            }
        }
        match rejected {
            None => Ok((at, replies)),
            // The pipelined read is still outstanding, so the caller must disconnect.
            Some(text) => {
                let text = text.of(self.arena.received());
                let operation = match self.config.group {
                    Some(_) => "acknowledge",
                    None => "store position",
                };
                self.connection.iter().for_each(|c| c.on_error_reply(text));
                let e = Error::server(operation, text).with_key(key.unwrap_or(&self.key));
                Err(self.target.add_context(e))
            }
        }
    }

    fn replace_bytes(&mut self, reply: &[u8]) {
        self.clear();
        assert!(self.arena.grow_to(reply.len()), "the batch is too large");
        self.arena.unfilled()[..reply.len()].copy_from_slice(reply);
        self.arena.advance(reply.len());
    }

    /// Discards the last read and its records.
    fn clear(&mut self) {
        self.index.clear(0);
        self.arena.clear();
        if self.small_in_a_row >= SHRINK_AFTER_REPLIES {
            self.small_in_a_row = 0;
            self.arena.shrink_to(self.config.arena_bytes());
        }
    }

    fn track_reply_size(&mut self, bytes: usize) {
        let normal = self.config.arena_bytes();
        if self.arena.capacity() > normal {
            self.small_in_a_row = if bytes > normal {
                0
            } else {
                self.small_in_a_row + 1
            };
        }
    }

    fn protocol_error(&self, reason: &'static str) -> Error {
        self.with_context(Error::new(
            ErrorKind::Protocol,
            "read",
            format!("the reply has {reason}"),
        ))
    }

    /// Adds operation, key and endpoint. Reads are always reported as `NotApplied`.
    pub(crate) fn with_context(&self, e: Error) -> Error {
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

    pub(super) fn payload_prefix(&self) -> &[u8] {
        self.payloads.prefix()
    }

    /// Sets the prefix of payload keys.
    pub(super) fn with_payload_prefix(mut self, prefix: Box<[u8]>) -> Self {
        self.payloads = Payloads::new(Arc::clone(&self.config), prefix);
        self
    }

    /// Returns the deliverable messages from `start`. A message with a missing payload is returned
    /// alone.
    #[inline]
    pub(super) fn ready_from(&self, start: usize) -> &[IndexEntry] {
        let records = self.index.records();
        &records[start..self.payloads.ready().min(records.len())]
    }

    /// Returns `true` if payloads must be fetched before delivering the message at `start`.
    #[inline]
    pub(super) fn needs_payload(&self, start: usize) -> bool {
        start >= self.payloads.ready()
    }

    /// Returns `true` if all messages of the last read can be delivered.
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        self.payloads.ready() >= self.index.records().len()
    }

    /// Fetches the next payloads from message `start`, replacing those fetched earlier. No read may
    /// be outstanding. On success, at least that message is [ready](Self::ready_from).
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(super) fn fetch_payloads(&mut self, start: usize) -> Result<()> {
        debug_assert!(self.requested.is_none());
        let (connection, arena) = (self.connection.as_mut(), &mut self.arena);
        let fetched = self
            .payloads
            .fetch(start, connection, arena, &mut self.index, &mut self.out);
        fetched.map_err(|e| {
            self.with_context(e)
                .with_operation("fetch external payload")
        })?;
        if self.arena.capacity() > self.config.arena_bytes() {
            self.small_in_a_row = 0;
        }
        Ok(())
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        let arena = std::mem::replace(&mut self.arena, Arena::with_capacity(0));
        self.pool.put(arena);
    }
}

#[cfg(test)]
mod tests;
