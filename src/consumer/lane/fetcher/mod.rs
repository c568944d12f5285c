//! A lane's connection: sends `XREAD` or `XREADGROUP` and receives the reply into the arena.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use smallvec::SmallVec;

use super::fetch_size::FetchSize;
use crate::{
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    message::{Arena, ArenaPool, Filter, Index, IndexEntry, ParseProgress},
    net::{Connection, Interrupt, ShortReplyReader, Target},
    resp::{self, ByteRange, Cursor, Head, ParseError},
    runtime::{clock, log},
    wire::{MAX_ID_BYTES, PayloadRef, StreamId},
};

/// Immutable read settings of a lane.
#[derive(Clone, Debug)]
pub(crate) struct ReadConfig {
    pub(crate) batch_size: u32,
    pub(crate) batch_bytes: usize,
    /// The `BLOCK` timeout; `None` to poll.
    pub(crate) block: Option<Duration>,
    /// How long to wait for a reply beyond the `BLOCK` timeout.
    pub(crate) slack: Duration,
    /// How long to poll the socket before sleeping in a read.
    pub(crate) spin: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) max_entry_bytes: usize,
    pub(crate) filter: Filter,
    /// The group member for `XREADGROUP`; `None` to use `XREAD`.
    pub(crate) group: Option<GroupIdentity>,
}

/// Replies to the commands pipelined before a read.
type PipelinedReplies = SmallVec<[ByteRange; 2]>;

/// A member of a consumer group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GroupIdentity {
    pub(crate) group: Box<str>,
    pub(crate) name: Box<str>,
}

impl ReadConfig {
    /// Returns the normal arena size: the target reply size plus headroom for the last entry.
    pub(crate) fn arena_bytes(&self) -> usize {
        self.batch_bytes + self.batch_bytes / 4
    }

    pub(crate) fn reply_timeout(&self) -> Duration {
        self.block.unwrap_or_default() + self.slack
    }

    /// Returns `true` if a reply that started arriving at `began` is overdue.
    fn is_late(&self, began: Option<Instant>) -> bool {
        began.is_some_and(|since| since.elapsed() > self.slack * PARTIAL_REPLY_SLACKS)
    }

    /// Replies larger than this are truncated after their last complete entry.
    fn max_reply_bytes(&self) -> usize {
        (4 * self.batch_bytes).max(1024 * 1024)
    }
}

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
/// A partial reply must complete within this multiple of `slack`. Otherwise the rest is requested
/// again.
const PARTIAL_REPLY_SLACKS: u32 = 10;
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
    key: Box<[u8]>,
    /// The cached request prefix. `head_args` holds the `COUNT` and `BLOCK` values it was encoded
    /// with.
    head: Vec<u8>,
    head_args: (u32, Option<u64>),
    /// Read this member's pending entries after the cursor instead of new entries (`>`).
    reading_pending: bool,
    /// A temporary upper bound on `COUNT`.
    max_count: u32,
    /// A temporary upper bound on `BLOCK`.
    max_block: Duration,
    out: Vec<u8>,
    replies: ShortReplyReader,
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

/// The maximum number of payloads per pipeline.
const MAX_PER_FETCH: usize = 512;

/// Extra bytes reserved per payload, for RESP framing or an error reply.
const REPLY_OVERHEAD: usize = 512;

/// Payload fetch state for the last read.
#[derive(Debug, Default)]
struct Payloads {
    /// The prefix of payload keys, to which the payload ID is appended.
    prefix: Box<[u8]>,
    /// Messages before this index can be delivered. May exceed the number of messages.
    ready: usize,
    /// The arena offset where the read reply ends and payloads start.
    reply_end: usize,
    requested: Vec<PayloadRequest>,
}

#[derive(Clone, Copy, Debug)]
struct PayloadRequest {
    /// The index of the message that references the payload.
    nth: usize,
    reference: PayloadRef,
    found: Option<ByteRange>,
}

/// A buffer for encoding commands and a reader for their replies.
pub(crate) type Buffers<'a> = (&'a mut Vec<u8>, &'a mut ShortReplyReader);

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
            payloads: Payloads::default(),
            fetch_size,
            config,
            target,
            client_name,
            interrupt,
            connection: None,
            pool,
            key,
            head: Vec::new(),
            head_args: (0, None),
            reading_pending: false,
            max_count: u32::MAX,
            max_block: Duration::MAX,
            out: Vec::with_capacity(512),
            replies: ShortReplyReader::default(),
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

    /// Returns the connection and reusable buffers, for requests that must not allocate.
    pub(crate) fn connection_with_buffers(
        &mut self,
        operation: &'static str,
    ) -> Result<(&mut Connection, Buffers<'_>)> {
        let connection = self
            .connection
            .as_mut()
            .ok_or_else(|| not_connected(operation))?;
        Ok((connection, (&mut self.out, &mut self.replies)))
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

    /// Limits `BLOCK` for all following reads.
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
        let block = self.config.block.filter(|_| !self.reading_pending);
        let block = block.map(|block| {
            // BLOCK 0 would wait forever.
            let block = clock::ceil_ms(block.min(self.max_block)).max(1);
            if brief { block.min(BRIEF_MS) } else { block }
        });
        if self.head_args != (count, block) {
            self.encode_head(count, block);
        }
        self.out.clear();
        before(&mut self.out);
        self.out.extend_from_slice(&self.head);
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

    fn encode_head(&mut self, count: u32, block: Option<u64>) {
        self.head_args = (count, block);
        self.head.clear();
        let mut args = 6;
        if block.is_some() {
            args += 2;
        }
        if self.config.group.is_some() {
            args += 3;
        }
        resp::command(&mut self.head, args);
        match &self.config.group {
            None => resp::arg(&mut self.head, b"XREAD"),
            Some(member) => {
                for word in ["XREADGROUP", "GROUP", &member.group, &member.name] {
                    resp::arg(&mut self.head, word.as_bytes());
                }
            }
        }
        if let Some(block) = block {
            resp::arg(&mut self.head, b"BLOCK");
            resp::arg_number(&mut self.head, block);
        }
        resp::arg(&mut self.head, b"COUNT");
        resp::arg_number(&mut self.head, u64::from(count));
        resp::arg(&mut self.head, b"STREAMS");
        resp::arg(&mut self.head, &self.key);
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
        self.reset_payloads();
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

    /// Returns the reply bytes and the records, for filtering in place.
    pub(crate) fn records_mut(&mut self) -> (&[u8], &mut Vec<IndexEntry>) {
        (self.arena.received(), self.index.records_mut())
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
        match self.receive_more(partial, began, self.config.reply_timeout()) {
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
        self.reset_payloads();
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
                let e = Error::server(operation, text);
                self.connection.iter().for_each(|c| c.on_error_reply(&e));
                let e = e.with_key(key.unwrap_or(&self.key));
                Err(self.target.add_context(e))
            }
        }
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
    fn with_context(&self, e: Error) -> Error {
        let e = e.with_operation("read").with_outcome(Outcome::NotApplied);
        self.target.add_context(e.with_key(&self.key))
    }
}

// External payloads are fetched in one pipeline, up to one batch's worth of bytes at a time. They are stored in the
// arena after the read reply.
impl Fetcher {
    /// Sets the prefix of payload keys.
    pub(super) fn with_payload_prefix(mut self, prefix: Box<[u8]>) -> Self {
        self.payloads.prefix = prefix;
        self
    }

    /// Returns the deliverable messages from `start`. A message with a missing payload is returned
    /// alone.
    #[inline]
    pub(super) fn ready_from(&self, start: usize) -> &[IndexEntry] {
        let records = self.index.records();
        &records[start..self.payloads.ready.min(records.len())]
    }

    /// Returns `true` if payloads must be fetched before delivering the message at `start`.
    #[inline]
    pub(super) fn needs_payload(&self, start: usize) -> bool {
        start >= self.payloads.ready
    }

    /// Returns `true` if all messages of the last read can be delivered.
    #[inline]
    pub(super) fn is_ready(&self) -> bool {
        self.payloads.ready >= self.index.records().len()
    }

    /// Resets the payload state after a read.
    #[inline]
    fn reset_payloads(&mut self) {
        self.payloads.ready = if self.index.has_external_payloads() {
            0
        } else {
            usize::MAX
        };
        self.payloads.reply_end = self.arena.received().len();
    }

    /// Fetches the next payloads from message `start`, replacing those fetched earlier. No read may
    /// be outstanding. On success, at least that message is [ready](Self::ready_from).
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(super) fn fetch_payloads(&mut self, start: usize) -> Result<()> {
        debug_assert!(self.requested.is_none());
        self.payloads.ready = start;
        self.arena.truncate(self.payloads.reply_end);
        let end = self.encode_payload_requests(start);
        if !self.payloads.requested.is_empty() {
            self.receive_payloads()?;
        }
        let mut ready = end;
        for requested in &self.payloads.requested {
            self.index.set_payload(requested.nth, requested.found);
            if requested.found.is_none() {
                // Deliver this message alone. Later payloads are fetched again.
                ready = requested.nth.max(start + 1);
                break;
            }
        }
        self.payloads.ready = ready;
        if self.arena.capacity() > self.config.arena_bytes() {
            self.small_in_a_row = 0;
        }
        Ok(())
    }

    /// Encodes the fetch commands. Returns the index of the first message they do not cover.
    fn encode_payload_requests(&mut self, start: usize) -> usize {
        self.out.clear();
        self.payloads.requested.clear();
        let (n, mut bytes) = (self.index.records().len(), 0);
        for nth in start..n {
            let Some(reference) = self.index.reference(nth, self.arena.received()) else {
                continue;
            };
            let len = reference.len();
            let (first, large) = (
                self.payloads.requested.is_empty(),
                self.is_too_large(reference),
            );
            let full = self.payloads.requested.len() == MAX_PER_FETCH;
            // An oversized payload must not block the messages before it.
            if full || !first && bytes + len > self.config.batch_bytes || large && nth > start {
                return nth;
            }
            resp::command(&mut self.out, if large { 2 } else { 4 });
            resp::arg(&mut self.out, if large { b"STRLEN" } else { b"GETRANGE" });
            resp::arg_joined(&mut self.out, &self.payloads.prefix, reference.id());
            if !large {
                // Request one extra byte to detect a value that is too long.
                resp::arg(&mut self.out, b"0");
                resp::arg_number(&mut self.out, len as u64);
            }
            bytes += len;
            self.payloads.requested.push(PayloadRequest {
                nth,
                reference,
                found: None,
            });
            if large {
                return nth + 1;
            }
        }
        n
    }

    fn is_too_large(&self, reference: PayloadRef) -> bool {
        reference.len() > self.config.max_entry_bytes
    }

    fn receive_payloads(&mut self) -> Result<()> {
        let reply_end = self.payloads.reply_end;
        let room = |w: &PayloadRequest| {
            let is_sent = !self.is_too_large(w.reference);
            REPLY_OVERHEAD + if is_sent { w.reference.len() } else { 0 }
        };
        let limit = reply_end + self.payloads.requested.iter().map(room).sum::<usize>();
        if !self.arena.grow_to(limit) {
            let reason = "the payloads exceed 4 GiB";
            return Err(self.with_payload_context(Error::new(
                ErrorKind::TooLarge,
                "fetch",
                reason,
            )));
        }
        let Some(connection) = &mut self.connection else {
            return Err(not_connected("fetch"));
        };
        let sent = connection.send(&self.out, self.config.slack);
        sent.map_err(|e| self.with_payload_context(e))?;
        let (mut at, mut began, mut rejected) = (reply_end, None, None);
        for i in 0..self.payloads.requested.len() {
            let head = loop {
                let mut c = Cursor::new(self.arena.received(), at);
                match c.head() {
                    Ok(head) => {
                        at = c.at();
                        break head;
                    }
                    Err(ParseError::Incomplete(need)) if need <= limit => {
                        let partial = self.arena.received().len() > reply_end;
                        let more = self.receive_more(partial, &mut began, self.config.slack);
                        more.map_err(|e| self.with_payload_context(e))?;
                    }
                    Err(ParseError::Incomplete(_)) => {
                        return Err(self.invalid_payload_reply("excess data"));
                    }
                    Err(ParseError::Invalid(reason)) => {
                        return Err(self.invalid_payload_reply(reason));
                    }
                }
            };
            match self.parse_payload(i, head) {
                Ok(found) => self.payloads.requested[i].found = found,
                Err(e) => {
                    rejected.get_or_insert(e);
                }
            }
        }
        if at != self.arena.received().len() {
            return Err(self.invalid_payload_reply("excess data"));
        }
        rejected.map_or(Ok(()), Err)
    }

    /// Reads from the socket once. `partial` means that part of the reply has already arrived.
    fn receive_more(
        &mut self,
        partial: bool,
        began: &mut Option<Instant>,
        timeout: Duration,
    ) -> Result<()> {
        let Some(connection) = &mut self.connection else {
            return Err(not_connected("read"));
        };
        if partial {
            began.get_or_insert_with(clock::now);
            if self.config.is_late(*began) {
                let reason = "the reply arrived too slowly";
                return Err(Error::new(ErrorKind::Timeout, "read", reason));
            }
        }
        // Only spin for the first bytes of a reply.
        let spin = if partial {
            Duration::ZERO
        } else {
            self.config.spin
        };
        let n = connection.recv(self.arena.unfilled(), spin, timeout)?;
        self.arena.advance(n);
        Ok(())
    }

    /// Returns the payload's location in the arena, or `None` if it is missing.
    fn parse_payload(&self, i: usize, head: Head) -> Result<Option<ByteRange>> {
        let PayloadRequest { nth, reference, .. } = self.payloads.requested[i];
        let received = self.arena.received();
        match head {
            Head::Text(body) if body.len as usize == reference.len() => Ok(Some(body)),
            Head::Scalar(n) if n.of(received) == reference.len().to_string().as_bytes() => {
                let id: StreamId = self.index.records()[nth].id;
                let description = format!(
                    "the body of message {id} is {} bytes, over the limit of {} (raise MaxMessageBytes, or \
                     delete the entry)",
                    reference.len(),
                    self.config.max_entry_bytes
                );
                Err(self.with_payload_context(Error::new(
                    ErrorKind::TooLarge,
                    "fetch",
                    description,
                )))
            }
            // The payload is missing or has the wrong length.
            Head::Text(_) | Head::Nil | Head::Scalar(_) => Ok(None),
            Head::Error(text) => {
                let e = Error::server("fetch", text.of(received));
                if e.server_code() == Some("WRONGTYPE") {
                    return Ok(None);
                }
                self.connection.iter().for_each(|c| c.on_error_reply(&e));
                let e = if e.server_error_kind() == Some(ServerErrorKind::NoPermission) {
                    let prefix = String::from_utf8_lossy(&self.payloads.prefix);
                    let description = format!(
                        "{}; external payloads need ACL SETUSER <user> +getrange +strlen \
                         ~{prefix}*",
                        e.message()
                    );
                    e.with_message(description)
                } else {
                    e
                };
                Err(self.with_payload_context(e))
            }
            _ => Err(self.invalid_payload_reply("an aggregate")),
        }
    }

    #[cold]
    fn invalid_payload_reply(&self, reason: &'static str) -> Error {
        let description = format!("the reply has {reason} where a payload was expected");
        self.with_payload_context(Error::new(ErrorKind::Protocol, "fetch", description))
    }

    #[cold]
    fn with_payload_context(&self, e: Error) -> Error {
        self.with_context(e)
            .with_operation("fetch external payload")
    }
}

#[cold]
fn not_connected(operation: &'static str) -> Error {
    Error::new(ErrorKind::Io, operation, "not connected")
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        let arena = std::mem::replace(&mut self.arena, Arena::with_capacity(0));
        self.pool.put(arena);
    }
}

#[cfg(test)]
mod tests;
