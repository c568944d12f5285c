//! Sends publish commands and determines the outcome of each. The rules are:
//!
//! - Redis never executes a partially written command. After a failed write, the last command is
//!   therefore `NotApplied`. The others are `Unknown`, unless no byte was written.
//! - A command without a reply is `Unknown`. A failed cluster node affects only its own commands.
//! - A stored message counts as durable only after a wait on the socket that wrote it.
//!
//! Nothing here resends a command that may have been executed.

use std::{mem, time::Duration};

use super::{
    batch_trim::BatchTrim,
    dedupe::{self, PublishAck},
    durability::not_durable,
    encoder::{Encoder, encode_fields},
    marker::Dedupe,
    topic_connection::{TopicConnection, not_connected, release_if_large, requires_reconnect},
};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    resp::Reply,
    runtime::Deadline,
    scripts::EvalMode,
    wire::Entry,
};

/// A batch is sent in chunks, each answered before the next, to bound memory on the client and server.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;
const CHUNK_MESSAGES: usize = 512;

/// After one cluster node has used up the timeout, the time for reading a reply of another node.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_millis(250);

/// One chunk of messages.
///
/// Call [`begin`](Self::begin), push the messages, and call [`run`](Self::run), or its halves
/// [`send`](Self::send) and [`receive`](Self::receive). After the last chunk, call
/// [`confirm`](Self::confirm) with the same `results`.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    out: Vec<u8>,
    messages: Vec<PipelinedMessage>,
    trim: BatchTrim,
    /// Whether an earlier command of the chunk loads the dedupe script.
    has_dedupe_script: bool,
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
    /// The message is invalid and has no command.
    Rejected(Error),
}

#[derive(Debug)]
struct UnconfirmedWrite {
    /// The index of the message's result.
    index: usize,
    ack: PublishAck,
    partition: u32,
    /// See [`TopicConnection::generation`].
    generation: u64,
}

impl Pipeline {
    /// Starts a chunk.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        self.out.clear();
        self.messages.clear();
        self.trim.begin(encoder);
        self.has_dedupe_script = false;
    }

    /// Returns whether a message of `size` bytes must start a new chunk. Large messages are sent
    /// alone, so that a disconnect caused by their size affects no others.
    #[inline]
    pub(super) fn is_full(&self, size: usize) -> bool {
        self.messages.len() == CHUNK_MESSAGES
            || self.out.len() >= CHUNK_BYTES
            || size >= CHUNK_BYTES && !self.out.is_empty()
    }

    /// Returns the number of messages, including rejected ones.
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn has_commands(&self) -> bool {
        !self.out.is_empty()
    }

    /// Returns the partition of each message, or 0 for a rejected one.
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
        let mut kind = MessageKind::Plain;
        if let Some(dedupe) = dedupe {
            // Use `EVAL` for the first in each chunk: retrying after `NOSCRIPT` would reorder messages.
            // In a cluster, any message can be the first on its node.
            let is_loaded = mem::replace(&mut self.has_dedupe_script, true);
            let mode = if is_loaded && !encoder.context().target.is_in_cluster() {
                EvalMode::EvalSha
            } else {
                EvalMode::Eval
            };
            dedupe::encode(encoder, &mut self.out, entry, dedupe, partition, mode);
            kind = MessageKind::Deduplicated;
        } else if encoder.claim_check().is_external(entry.body.len()) {
            encoder.append(&mut self.out, entry, partition);
        } else {
            (self.trim).head(encoder, &mut self.out, entry.pair_count(), partition);
            encode_fields(&mut self.out, entry);
        }
        self.messages.push(PipelinedMessage { partition, kind });
    }

    /// Adds a plain `XADD` whose `pairs` fields are already encoded.
    #[inline]
    pub(super) fn push_encoded(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        pairs: usize,
        fields: &[u8],
    ) {
        self.trim.head(encoder, &mut self.out, pairs, partition);
        self.out.extend_from_slice(fields);
        let kind = MessageKind::Plain;
        self.messages.push(PipelinedMessage { partition, kind });
    }

    /// Adds a message that is not sent. Its result is `e`.
    #[cold]
    pub(super) fn push_rejected(&mut self, e: Error) {
        let kind = MessageKind::Rejected(e);
        self.messages.push(PipelinedMessage { partition: 0, kind });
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
        if !self.has_commands() {
            return Ok(());
        }
        c.send(&self.out, deadline).inspect_err(|e| {
            c.disconnect();
            let is_sent = |m: &PipelinedMessage| !matches!(m.kind, MessageKind::Rejected(_));
            let last = self.messages.iter().rposition(is_sent).unwrap_or(0);
            let (complete, rest) = self.messages.split_at(last);
            fail_all(complete, e, encoder, results);
            fail_all(rest, &cut_off(e.clone()), encoder, results);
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
        let context = encoder.context();
        let is_durable = context.topic.settings.is_durable();
        for (i, PipelinedMessage { partition, kind }) in self.messages.iter().enumerate() {
            let is_deduplicated = match kind {
                MessageKind::Plain => false,
                MessageKind::Deduplicated => true,
                MessageKind::Rejected(e) => {
                    results.push(Err(e.clone()));
                    continue;
                }
            };
            let partition = *partition;
            let published = match c.read_reply(*deadline) {
                Ok(reply) => parse_ack(encoder, reply, partition, is_deduplicated),
                Err(e) => Err(encoder.add_context(unanswered(e), partition)),
            };
            match published {
                Ok(ack) => {
                    context.trace.record_stored(partition, ack.id);
                    if is_durable {
                        self.unconfirmed.push(UnconfirmedWrite {
                            index: results.len(),
                            ack,
                            partition,
                            generation: c.generation(),
                        });
                    }
                    results.push(Ok(ack.into()));
                }
                Err(e) if is_message_error(&e) => {
                    self.must_reconnect |= requires_reconnect(&e);
                    if e.is_node_failure() && deadline.remaining() < OTHER_NODES_TIMEOUT {
                        *deadline = Deadline::after(OTHER_NODES_TIMEOUT);
                    }
                    results.push(Err(e));
                }
                Err(e) => {
                    c.disconnect();
                    fail_all(
                        &self.messages[i..],
                        &unanswered(e.clone()),
                        encoder,
                        results,
                    );
                    return Err(e);
                }
            }
        }
        Ok(())
    }

    /// Returns whether [`confirm`](Self::confirm) must be called before the next chunk.
    pub(super) fn must_reconnect(&self) -> bool {
        self.must_reconnect
    }

    /// Waits until the stored messages are durable, and otherwise replaces their results with errors.
    /// Then closes the connection if a reply required that.
    ///
    /// Calls `on_stall` after each `PublishTimeoutMs` that passes before the deadline.
    #[inline]
    pub(super) fn confirm<R>(
        &mut self,
        c: &mut TopicConnection,
        deadline: Deadline,
        results: &mut [Result<R>],
        on_stall: impl FnMut(&Error),
    ) {
        if !self.unconfirmed.is_empty() {
            let confirmed = self.wait_until_durable(c, deadline, on_stall);
            for write in self.unconfirmed.drain(..) {
                let cause = match &confirmed {
                    Ok(()) if write.generation == c.generation() => continue,
                    Ok(()) => &c.context().add_context(not_connected()),
                    Err(e) => e,
                };
                results[write.index] = Err(not_durable(cause, &[write.ack.id], None));
            }
        }
        if mem::take(&mut self.must_reconnect) {
            c.disconnect();
        }
    }

    #[cold]
    fn wait_until_durable(
        &self,
        c: &mut TopicConnection,
        deadline: Deadline,
        mut on_stall: impl FnMut(&Error),
    ) -> Result<()> {
        let repeated = self.unconfirmed.iter().filter(|write| write.ack.repeated);
        let mut repeated: Vec<_> = repeated.map(|write| write.partition).collect();
        repeated.sort_unstable();
        repeated.dedup();
        if !c.context().target.is_in_cluster() {
            repeated.truncate(1); // One barrier covers the whole server.
        }
        let step = c.context().timeout;
        while deadline.remaining() > step {
            match c.wait_until_durable(&repeated, Deadline::after(step)) {
                Err(e) if e.kind() == ErrorKind::NotDurable => on_stall(&e),
                done => return done,
            }
        }
        c.wait_until_durable(&repeated, deadline)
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

    /// Forgets the stored messages of a call that ended in a panic.
    pub(super) fn forget_unconfirmed(&mut self) {
        self.unconfirmed.clear();
    }

    /// Frees an oversized send buffer. Call this when the chunk is complete.
    #[inline]
    pub(super) fn shrink(&mut self) {
        release_if_large(&mut self.out);
    }
}

/// Parses the reply to a message and counts it.
#[inline(always)]
pub(super) fn parse_ack(
    encoder: &Encoder,
    reply: Reply<'_>,
    partition: u32,
    is_deduplicated: bool,
) -> Result<PublishAck> {
    let (head, text) = (reply.head(), reply.contents());
    if is_deduplicated {
        dedupe::parse_reply(encoder, head, text, partition)
    } else {
        encoder.parse_id(head, text, partition).map(PublishAck::new)
    }
}

/// Appends `e` as the result of each message that has a command.
#[cold]
fn fail_all<R>(
    messages: &[PipelinedMessage],
    e: &Error,
    encoder: &Encoder,
    results: &mut Vec<Result<R>>,
) {
    results.extend(messages.iter().map(|message| match &message.kind {
        MessageKind::Rejected(rejection) => Err(rejection.clone()),
        _ => Err(encoder.add_context(e.clone(), message.partition)),
    }));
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
