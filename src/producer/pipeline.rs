//! Sends publish commands and determines the outcome of each. The rules are:
//!
//! - Redis never executes a partially written command. After a failed write, the last command is
//!   therefore `NotApplied`. The others are `Unknown`, unless no byte was written.
//! - A command without a reply is `Unknown`. A failed cluster node affects only its own commands.
//! - A stored message counts as durable only after a wait on the socket that wrote it.
//!
//! The messages of a packed entry have the outcome of its command.
//!
//! Nothing here resends a command that may have been executed.

use std::{mem, time::Duration};

use super::{
    batch_trim::BatchTrim,
    dedupe::{self, PublishAck},
    durability::not_durable,
    encoder::{Encoder, encode_fields},
    marker::Dedupe,
    packer::{Packer, Slot},
    topic_connection::{TopicConnection, release_if_large, requires_reconnect},
};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    net::WriteSocket,
    resp::Reply,
    runtime::Deadline,
    scripts::EvalMode,
    wire::{Entry, StreamId},
};

/// A batch is sent in chunks, each after the replies to the previous one, to bound memory on the client and server.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;
const CHUNK_MESSAGES: usize = 512;

/// After one cluster node has used up the timeout, the time for reading a reply of another node.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_millis(250);

/// One chunk of messages.
///
/// Call [`begin`](Self::begin), [admit](Self::admit) and push the messages, and call [`run`](Self::run), or its halves
/// [`send`](Self::send) and [`receive`](Self::receive). After the last chunk, call
/// [`confirm`](Self::confirm) with the same `results`.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    out: Vec<u8>,
    messages: Vec<PipelinedMessage>,
    trim: BatchTrim,
    packer: Packer,
    /// The outcome of each packed entry whose reply was read. The ID is that of its last message.
    packed: Vec<Result<Write>>,
    /// By partition, whether it had room at the first message of the batch.
    admissions: Vec<Option<Result<()>>>,
    /// Whether an earlier command of the chunk loads the script for dedupe IDs or packed entries. No chunk has both.
    has_script: bool,
    /// The stored messages of a durable topic since the last wait. They can span several chunks.
    unconfirmed: Vec<UnconfirmedWrite>,
    /// A reply requires a new connection. The socket stays open for the wait for durability.
    must_reconnect: bool,
}

#[derive(Debug)]
struct PipelinedMessage {
    partition: u32,
    kind: MessageKind,
}

#[derive(Debug)]
enum MessageKind {
    /// The reply is a stream ID.
    Plain,
    /// The reply is that of the dedupe script.
    Deduplicated,
    /// The first message of an entry reads its reply.
    Packed(Slot),
    /// The message is invalid or was not admitted, and has no command.
    Rejected(Error),
    /// The reply was read earlier, and the message only waits for durability.
    Stored(PublishAck),
}

impl MessageKind {
    #[inline]
    fn reply(&self, packer: &Packer) -> ReplyKind {
        match self {
            Self::Deduplicated => ReplyKind::Deduplicated,
            Self::Packed(slot) => ReplyKind::Entry(packer.count(slot.entry)),
            _ => ReplyKind::Entry(1),
        }
    }
}

/// The reply to a command.
#[derive(Clone, Copy, Debug)]
pub(super) enum ReplyKind {
    /// The ID of an entry with this many messages.
    Entry(u32),
    Deduplicated,
}

/// A stored message or entry, and the socket that must wait for its durability.
type Write = (PublishAck, Option<WriteSocket>);

#[derive(Debug)]
struct UnconfirmedWrite {
    /// The index of the message's result.
    index: usize,
    ack: PublishAck,
    partition: u32,
    socket: WriteSocket,
    /// Whether the message was stored by an earlier call, and no barrier is written yet.
    needs_barrier: bool,
}

impl Pipeline {
    /// Starts a batch of one or more chunks.
    pub(super) fn begin_batch(&mut self) {
        self.unconfirmed.clear(); // An earlier call may have panicked.
        self.admissions.clear();
    }

    /// Fails unless the partition has room. All messages of a batch for one partition get the same result, which
    /// keeps them in order.
    #[inline]
    pub(super) fn admit(
        &mut self,
        c: &mut TopicConnection,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
    ) -> Result<()> {
        if let Some(Some(Ok(()))) = self.admissions.get(partition as usize) {
            return Ok(());
        }
        let len = self.admissions.len().max(encoder.partitions() as usize);
        self.admissions.resize(len, None);
        let admission = &mut self.admissions[partition as usize];
        (admission.get_or_insert_with(|| c.admit(encoder, partition, deadline))).clone()
    }

    /// Starts a chunk.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        self.out.clear();
        self.messages.clear();
        self.trim.begin(encoder);
        self.packer.begin(encoder);
        self.has_script = false;
    }

    /// Returns whether a message of `size` bytes must start a new chunk. Large messages are sent
    /// alone, so that a disconnect caused by their size affects no others.
    #[inline]
    pub(super) fn is_full(&self, size: usize) -> bool {
        let bytes = self.out.len() + self.packer.bytes();
        self.messages.len() == CHUNK_MESSAGES
            || bytes >= CHUNK_BYTES
            || size >= CHUNK_BYTES && bytes > 0
    }

    /// Returns the number of messages, including rejected ones.
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn has_commands(&self) -> bool {
        !self.out.is_empty()
    }

    /// Returns the partition of each message, or 0 if it has none.
    pub(super) fn partitions(&self) -> impl DoubleEndedIterator<Item = u32> + ExactSizeIterator {
        self.messages.iter().map(|message| message.partition)
    }

    /// Adds a message.
    #[inline(always)]
    pub(super) fn push(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        entry: &Entry<'_>,
        dedupe: Option<Dedupe<'_>>,
    ) {
        if encoder.format().is_packed() {
            let slot = self.packer.push(partition, entry);
            return self.push_packed(encoder, partition, slot, entry.size());
        }
        let (mut kind, start) = (MessageKind::Plain, self.out.len());
        if let Some(dedupe) = dedupe {
            let mode = next_eval_mode(&mut self.has_script, encoder);
            dedupe::encode(encoder, &mut self.out, entry, dedupe, partition, mode);
            kind = MessageKind::Deduplicated;
        } else if encoder.claim_check().is_external(entry.body.len()) {
            encoder.append(&mut self.out, entry, partition);
        } else {
            (self.trim).head(encoder, &mut self.out, entry.pair_count(), partition);
            encode_fields(&mut self.out, entry);
        }
        encoder.debit(partition, self.out.len() - start);
        self.messages.push(PipelinedMessage { partition, kind });
    }

    /// Adds a message whose `pairs` fields are already encoded.
    #[inline]
    pub(super) fn push_encoded(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        pairs: usize,
        fields: &[u8],
    ) {
        if encoder.format().is_packed() {
            let slot = self.packer.push_encoded(partition, pairs, fields);
            return self.push_packed(encoder, partition, slot, fields.len());
        }
        self.trim.head(encoder, &mut self.out, pairs, partition);
        self.out.extend_from_slice(fields);
        encoder.debit(partition, fields.len());
        let kind = MessageKind::Plain;
        self.messages.push(PipelinedMessage { partition, kind });
    }

    fn push_packed(&mut self, encoder: &Encoder, partition: u32, slot: Slot, bytes: usize) {
        encoder.debit(partition, bytes);
        let kind = MessageKind::Packed(slot);
        self.messages.push(PipelinedMessage { partition, kind });
    }

    /// Adds a message that is not sent. Its result is `e`.
    #[cold]
    pub(super) fn push_rejected(&mut self, partition: u32, e: Error) {
        let kind = MessageKind::Rejected(e);
        self.messages.push(PipelinedMessage { partition, kind });
    }

    /// Sends the chunk and appends one result per message. An error means that the connection
    /// failed, and later messages must not be sent.
    pub(super) fn run<R: From<PublishAck>>(
        &mut self,
        c: &mut TopicConnection,
        encoder: &Encoder,
        deadline: &mut Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        match self.send(c, encoder, *deadline, results) {
            Ok(()) => self.receive(c, encoder, deadline, results),
            // A message sent alone may exceed the server's size limit. Continue with the rest.
            Err(e) if self.len() == 1 && e.kind() == ErrorKind::Io => Ok(()),
            Err(e) => Err(e),
        }
    }

    /// Writes the chunk. On failure, closes the connection and appends one result per message.
    pub(super) fn send<R>(
        &mut self,
        c: &mut TopicConnection,
        encoder: &Encoder,
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        self.trim.finish(encoder, &mut self.out);
        let mode = || next_eval_mode(&mut self.has_script, encoder);
        self.packer.finish(encoder, &mut self.out, mode);
        if !self.has_commands() {
            return Ok(());
        }
        c.send(&self.out, deadline).inspect_err(|e| {
            c.disconnect();
            let is_sent = |m: &PipelinedMessage| !matches!(m.kind, MessageKind::Rejected(_));
            let last = self.messages.iter().rposition(is_sent);
            results.extend(self.messages.iter().enumerate().map(|(i, message)| {
                let is_last = match &message.kind {
                    MessageKind::Rejected(rejection) => return Err(rejection.clone()),
                    MessageKind::Packed(slot) => slot.entry + 1 == self.packer.len(),
                    _ => Some(i) == last,
                };
                let e = if is_last {
                    cut_off(e.clone())
                } else {
                    e.clone()
                };
                Err(encoder.add_context(e, message.partition))
            }));
        })
    }

    /// Reads the replies and appends one result per message. Fails, and closes the connection, if
    /// it cannot read them all. Extends `deadline` after a cluster node has used it up.
    pub(super) fn receive<R: From<PublishAck>>(
        &mut self,
        c: &mut TopicConnection,
        encoder: &Encoder,
        deadline: &mut Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        let mut replies = Replies {
            c,
            encoder,
            deadline,
            failure: None,
            rejection: None,
            must_reconnect: false,
        };
        self.packed.clear();
        for &PipelinedMessage {
            partition,
            ref kind,
        } in &self.messages
        {
            let mut write = match *kind {
                MessageKind::Rejected(ref e) => Err(e.clone()),
                MessageKind::Stored(ack) => Ok((ack, None)),
                MessageKind::Packed(Slot { entry, nth: 1.. }) => self.packed[entry].clone(),
                _ => replies.read(partition, kind.reply(&self.packer)),
            };
            if let MessageKind::Packed(Slot { entry, nth }) = *kind {
                if nth == 0 {
                    self.packed.push(write.clone());
                }
                if let Ok((PublishAck { id, .. }, _)) = &mut write {
                    let later = self.packer.count(entry) - 1 - nth;
                    *id = StreamId::new(id.ms(), id.seq().saturating_sub(later.into()));
                }
            }
            if let Ok((ack, Some(socket))) = write {
                self.unconfirmed.push(UnconfirmedWrite {
                    index: results.len(),
                    ack,
                    partition,
                    socket,
                    needs_barrier: ack.repeated,
                });
            }
            results.push(write.map(|(ack, _)| ack.into()));
        }
        self.must_reconnect |= replies.must_reconnect;
        replies.failure.map_or(Ok(()), Err)
    }

    /// Returns whether [`confirm`](Self::confirm) must be called before the next chunk.
    pub(super) fn must_reconnect(&self) -> bool {
        self.must_reconnect
    }

    /// Waits until the stored messages are durable, and otherwise replaces their results with errors.
    /// Then closes the connection if a reply required that.
    #[inline]
    pub(super) fn confirm<R>(
        &mut self,
        c: &mut TopicConnection,
        deadline: Deadline,
        results: &mut [Result<R>],
    ) {
        if let Err(e) = self.try_confirm(c, deadline, deadline, results) {
            self.settle(results, |_| Err(e.clone()));
        }
        if mem::take(&mut self.must_reconnect) {
            c.disconnect();
        }
    }

    /// Like [`Self::confirm`], but fails with `NotDurable` if messages are still waiting at `until`.
    /// Their results are unchanged, and the wait can be repeated.
    #[inline]
    pub(super) fn try_confirm<R>(
        &mut self,
        c: &mut TopicConnection,
        until: Deadline,
        deadline: Deadline,
        results: &mut [Result<R>],
    ) -> Result<()> {
        if self.unconfirmed.is_empty() {
            return Ok(());
        }
        self.write_barriers(c, deadline, results);
        let waited = c.wait_until_durable(until, deadline);
        // Each cluster node confirms its own messages.
        self.settle(results, |write| {
            let is_confirmed = c.connection()?.is_confirmed(write.socket, waited.is_ok());
            match (
                is_confirmed.map_err(|e| c.context().add_context(e))?,
                &waited,
            ) {
                (false, Err(e)) if e.kind() != ErrorKind::NotDurable => Err(e.clone()),
                (is_confirmed, _) => Ok(is_confirmed),
            }
        });
        let waited = waited.inspect_err(|e| c.on_wait_error(e));
        if self.unconfirmed.is_empty() {
            Ok(())
        } else {
            waited
        }
    }

    /// Makes the wait cover the messages that an earlier call has stored.
    #[cold]
    fn write_barriers<R>(
        &mut self,
        c: &mut TopicConnection,
        deadline: Deadline,
        results: &mut [Result<R>],
    ) {
        // Outside a cluster, one barrier covers the whole server.
        let is_in_cluster = c.context().target.is_in_cluster();
        while let Some(&UnconfirmedWrite { partition, .. }) =
            self.unconfirmed.iter().find(|w| w.needs_barrier)
        {
            let socket = c.write_barrier(partition, deadline);
            self.settle(results, |write| {
                if write.needs_barrier && (write.partition == partition || !is_in_cluster) {
                    (write.socket, write.needs_barrier) = (socket.clone()?, false);
                }
                Ok(false)
            });
        }
    }

    /// Removes the writes for which `is_confirmed` returns `true` or fails. An error becomes their result.
    #[cold]
    fn settle<R>(
        &mut self,
        results: &mut [Result<R>],
        mut is_confirmed: impl FnMut(&mut UnconfirmedWrite) -> Result<bool>,
    ) {
        self.unconfirmed.retain_mut(|write| {
            let (index, id) = (write.index, write.ack.id);
            let fail = |e: &Error| results[index] = Err(not_durable(e, &[id], None));
            matches!(is_confirmed(write).inspect_err(fail), Ok(false))
        });
    }

    /// Moves the messages that still wait for durability to a new pipeline, for [`Self::receive`] and
    /// [`Self::confirm`]. Also returns the indexes of their results.
    #[cold]
    pub(super) fn split_unconfirmed(&mut self) -> (Self, Vec<usize>) {
        let mut rest = Self {
            unconfirmed: mem::take(&mut self.unconfirmed),
            must_reconnect: mem::take(&mut self.must_reconnect),
            ..Self::default()
        };
        let mut indexes = Vec::new();
        for (i, write) in rest.unconfirmed.iter_mut().enumerate() {
            indexes.push(mem::replace(&mut write.index, i));
            let (partition, kind) = (write.partition, MessageKind::Stored(write.ack));
            rest.messages.push(PipelinedMessage { partition, kind });
        }
        (rest, indexes)
    }

    /// Runs a pipeline of one command, without the bookkeeping of a chunk. Does not wait for durability.
    #[inline(always)]
    pub(super) fn run_one<T>(
        &mut self,
        c: &mut TopicConnection,
        deadline: Deadline,
        add_context: impl FnOnce(Error) -> Error,
        encode: impl FnOnce(&mut Vec<u8>),
        parse: impl FnOnce(Reply<'_>) -> Result<T>,
    ) -> Result<T> {
        self.out.clear();
        encode(&mut self.out);
        let reply = match c.send(&self.out, deadline) {
            Ok(()) => c.read_reply(deadline).map_err(unanswered),
            Err(e) => Err(cut_off(e)),
        };
        let result = reply.map_err(add_context).and_then(parse);
        result.inspect_err(|e| c.on_error(e))
    }

    /// Frees an oversized send buffer. Call this when the chunk is complete.
    #[inline]
    pub(super) fn shrink(&mut self) {
        release_if_large(&mut self.out);
    }
}

/// Reads the replies to the commands of a chunk.
struct Replies<'a> {
    c: &'a mut TopicConnection,
    encoder: &'a Encoder,
    deadline: &'a mut Deadline,
    /// The error that closed the connection.
    failure: Option<Error>,
    /// The latest error that affected only one command.
    rejection: Option<Error>,
    must_reconnect: bool,
}

impl Replies<'_> {
    #[inline(always)]
    fn read(&mut self, partition: u32, kind: ReplyKind) -> Result<Write> {
        let (encoder, context) = (self.encoder, self.encoder.context());
        if let Some(e) = &self.failure {
            return Err(encoder.add_context(unanswered(e.clone()), partition));
        }
        let ack = match self.c.read_reply(*self.deadline) {
            Ok(reply) => parse_ack(encoder, reply, partition, kind),
            Err(e) => Err(encoder.add_context(unanswered(e), partition)),
        };
        let ack = ack.map_err(|e| self.on_error(e, partition))?;
        context.trace.record_stored(partition, ack.id);
        let is_durable = context.topic.settings.is_durable();
        let socket = || Some(self.c.connection().ok()?.write_socket());
        Ok((ack, is_durable.then(socket).flatten()))
    }

    /// Returns the error to report for the command.
    #[cold]
    fn on_error(&mut self, e: Error, partition: u32) -> Error {
        if !is_message_error(&e) {
            self.c.disconnect();
            return unanswered(self.failure.insert(e).clone());
        }
        // Redis does not cache the script of a rejected `EVAL`, so that rejection also causes `NOSCRIPT`.
        let e = match &self.rejection {
            Some(cause) if e.server_code() == Some("NOSCRIPT") => {
                self.encoder.add_context(cause.clone(), partition)
            }
            _ => self.rejection.insert(e).clone(),
        };
        self.must_reconnect |= requires_reconnect(&e);
        if e.is_node_failure() && self.deadline.remaining() < OTHER_NODES_TIMEOUT {
            *self.deadline = Deadline::after(OTHER_NODES_TIMEOUT);
        }
        e
    }
}

/// Parses the reply to a message and counts it.
#[inline(always)]
pub(super) fn parse_ack(
    encoder: &Encoder,
    reply: Reply<'_>,
    partition: u32,
    kind: ReplyKind,
) -> Result<PublishAck> {
    let (head, text) = (reply.head(), reply.contents());
    match kind {
        ReplyKind::Entry(n) => (encoder.parse_id(head, text, partition, n)).map(PublishAck::new),
        ReplyKind::Deduplicated => dedupe::parse_reply(encoder, head, text, partition),
    }
}

/// Returns `EVAL` for the first script call of a chunk, because a retry after `NOSCRIPT` would reorder messages. In a
/// cluster, any call can be the first on its node.
fn next_eval_mode(has_script: &mut bool, encoder: &Encoder) -> EvalMode {
    if mem::replace(has_script, true) && !encoder.context().target.is_in_cluster() {
        EvalMode::EvalSha
    } else {
        EvalMode::Eval
    }
}

/// Sets the outcome of the last command of a failed write.
#[cold]
fn cut_off(e: Error) -> Error {
    e.with_outcome(Outcome::NotApplied)
}

/// Sets the outcome of a command whose reply is missing. A node failure already has the exact one.
#[cold]
fn unanswered(e: Error) -> Error {
    if e.is_node_failure() {
        e
    } else {
        e.with_outcome(Outcome::Unknown)
    }
}

/// Returns whether the error affects only one message, so the remaining replies can still be read.
fn is_message_error(e: &Error) -> bool {
    use ErrorKind::{Argument, Config, Server};
    matches!(e.kind(), Server | Config | Argument) || e.is_node_failure()
}
