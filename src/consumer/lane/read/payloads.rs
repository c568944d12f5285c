//! Fetches the external payloads of a read (claim check).
//!
//! One pipeline fetches up to `batch_bytes` of payloads. They are stored in the arena after the read reply.

use std::sync::Arc;

use super::io::LaneIo;
use crate::{
    client::ConsumerEnv,
    error::{Error, ErrorKind, Result},
    message::{Arena, Index},
    net::Connection,
    topic::MessageRef,
    wire::{
        PayloadRef, StreamId,
        resp::{self, ByteRange, Cursor, Head, ParseError},
    },
};

/// The maximum number of payloads per pipeline.
const MAX_PER_FETCH: usize = 512;

/// Extra bytes reserved per payload, for RESP framing or an error reply.
const REPLY_OVERHEAD: usize = 512;

/// Payload fetch state for the last read.
#[derive(Debug)]
pub(crate) struct Payloads {
    env: Arc<ConsumerEnv>,
    /// The encoded commands.
    out: Vec<u8>,
    /// Messages before this index can be delivered. May exceed the number of messages.
    ready: usize,
    /// The arena offset where the read reply ends and payloads start.
    reply_end: usize,
    requested: Vec<PayloadRequest>,
    /// Without a server, every payload is missing.
    pub(crate) is_offline: bool,
}

#[derive(Clone, Copy, Debug)]
struct PayloadRequest {
    /// The index of the message that references the payload.
    nth: usize,
    reference: PayloadRef,
    /// Whether only the length is requested.
    is_too_large: bool,
    found: Option<ByteRange>,
}

/// The message at which a fetch starts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstMessage {
    pub(crate) index: usize,
    pub(crate) partition: u32,
    /// Whether an operator has asked to skip it. Its dead letter needs the payload, whatever its size.
    pub(crate) is_skipped: bool,
}

impl Payloads {
    pub(crate) fn new(env: Arc<ConsumerEnv>) -> Self {
        Self {
            env,
            out: Vec::new(),
            ready: 0,
            reply_end: 0,
            requested: Vec::new(),
            is_offline: false,
        }
    }

    /// Returns the index of the first message that cannot be delivered yet.
    #[inline]
    pub(crate) fn ready(&self) -> usize {
        self.ready
    }

    pub(crate) fn reply_end(&self) -> usize {
        self.reply_end
    }

    /// Resets the payload state after a read.
    #[inline]
    pub(crate) fn reset(&mut self, index: &Index, arena: &Arena) {
        self.ready = if index.has_external_payloads() {
            0
        } else {
            usize::MAX
        };
        self.reply_end = arena.received().len();
    }

    /// Fetches the next payloads from the `first` message, and records their locations in `index`.
    pub(crate) fn fetch(
        &mut self,
        first: FirstMessage,
        prefix: &[u8],
        io: &mut LaneIo,
        arena: &mut Arena,
        index: &mut Index,
    ) -> Result<()> {
        self.env.cleanup.note_payloads();

        let start = first.index;
        self.ready = start;
        arena.truncate(self.reply_end);
        let end = self.encode_requests(first, prefix, arena, index);
        if !self.requested.is_empty() && !self.is_offline {
            self.exchange(io, arena, index, first.partition)?;
        }

        let mut ready = end;
        for requested in &self.requested {
            index.set_payload(requested.nth, requested.found);
            if requested.found.is_none() {
                // Deliver this message alone. Later payloads are fetched again.
                ready = requested.nth.max(start + 1);
                break;
            }
        }

        self.ready = ready;
        Ok(())
    }

    /// Encodes the fetch commands. Returns the index of the first message they do not cover.
    fn encode_requests(
        &mut self,
        first: FirstMessage,
        prefix: &[u8],
        arena: &Arena,
        index: &Index,
    ) -> usize {
        self.out.clear();
        self.requested.clear();
        let start = first.index;
        let n = index.records().len();
        let mut bytes = 0;
        for nth in start..n {
            let Some(reference) = index.reference(nth, arena.received()) else {
                continue;
            };

            let len = reference.len();
            let is_skipped = first.is_skipped && nth == start;
            let large = len > self.env.max_entry_bytes && !is_skipped;
            let full = self.requested.len() == MAX_PER_FETCH;

            // An oversized payload must not block the messages before it.
            if full
                || !self.requested.is_empty()
                    && bytes + len > self.env.settings.batch_bytes as usize
                || large && nth > start
            {
                return nth;
            }

            let out = &mut self.out;
            resp::command(out, if large { 2 } else { 4 });
            resp::arg(out, if large { b"STRLEN" } else { b"GETRANGE" });
            resp::arg_joined(out, prefix, reference.id());

            if !large {
                // Request one extra byte to detect a value that is too long.
                resp::arg(out, b"0");
                resp::arg_number(out, len as u64);
            }

            bytes += len;
            self.requested.push(PayloadRequest {
                nth,
                reference,
                is_too_large: large,
                found: None,
            });

            if large {
                return nth + 1;
            }
        }

        n
    }

    fn exchange(
        &mut self,
        io: &mut LaneIo,
        arena: &mut Arena,
        index: &Index,
        partition: u32,
    ) -> Result<()> {
        let reply_end = self.reply_end;
        let room = |w: &PayloadRequest| {
            REPLY_OVERHEAD + if w.is_too_large { 0 } else { w.reference.len() }
        };
        let limit = reply_end + self.requested.iter().map(room).sum::<usize>();
        if !arena.grow_to(limit) {
            let reason = "the payloads exceed 4 GiB";
            return Err(Error::new(ErrorKind::TooLarge, "fetch", reason));
        }

        let timeout = self.env.settings.read_timeout;
        io.connection("fetch")?.send(&self.out, timeout)?;
        let mut at = reply_end;
        let mut rejected = None;
        for i in 0..self.requested.len() {
            let head = loop {
                let mut c = Cursor::new(arena.received(), at);
                match c.head() {
                    Ok(head) => {
                        at = c.at();
                        break head;
                    }
                    Err(ParseError::Incomplete(need)) if need <= limit => {
                        let partial = arena.received().len() > reply_end;
                        io.receive(arena, partial, timeout)?;
                    }
                    Err(ParseError::Incomplete(_)) => {
                        return Err(invalid_reply("excess data"));
                    }
                    Err(ParseError::Invalid(reason)) => {
                        return Err(invalid_reply(reason));
                    }
                }
            };

            let id = index.records()[self.requested[i].nth].id;
            let message = MessageRef { partition, id };
            match self.parse_payload(i, head, io.connection("fetch")?, arena.received(), message) {
                Ok(found) => self.requested[i].found = found,
                Err(e) => {
                    rejected.get_or_insert(e);
                }
            }
        }

        if at != arena.received().len() {
            return Err(invalid_reply("excess data"));
        }
        rejected.map_or(Ok(()), Err)
    }

    /// Returns the payload's location in the arena, or `None` if it is missing.
    fn parse_payload(
        &self,
        i: usize,
        head: Head,
        connection: &Connection,
        received: &[u8],
        message: MessageRef,
    ) -> Result<Option<ByteRange>> {
        let reference = self.requested[i].reference;
        match head {
            Head::Text(body) if body.len as usize == reference.len() => Ok(Some(body)),
            Head::Scalar(n) if n.of(received) == reference.len().to_string().as_bytes() => {
                let description = format!(
                    "the body of message {} is {} bytes, {}",
                    message.id,
                    reference.len(),
                    describe_limit(&self.env, Some(message))
                );
                let entry = None;
                let error = Error::new(ErrorKind::TooLarge, "fetch", description);
                Err(error.with_details(Oversized { message, entry }))
            }
            // The payload is missing or has the wrong length.
            Head::Text(_) | Head::Nil | Head::Scalar(_) => Ok(None),
            Head::Error(text) => {
                let e = Error::server("fetch", text.of(received));
                if e.server_code() == Some("WRONGTYPE") {
                    return Ok(None);
                }
                connection.on_error_reply(text.of(received));

                Err(e)
            }
            Head::Array(_) => Err(invalid_reply("an aggregate")),
        }
    }
}

/// The details of the error for a message above `max_message_bytes`.
pub(crate) struct Oversized {
    pub(crate) message: MessageRef,
    /// The ID of the entry that could not be read. `None` for an external payload.
    pub(crate) entry: Option<StreamId>,
}

/// Ends the error for a message above `max_message_bytes` with the limit and the remedies.
pub(crate) fn describe_limit(env: &ConsumerEnv, message: Option<MessageRef>) -> String {
    let mut remedy = "raise max_message_bytes".to_owned();
    if let Some(MessageRef { partition, id }) = message.filter(|_| !env.is_live()) {
        let skip = format!("skip {{T}} {{C}} {id} --partition {partition}");
        let command = env.key_names.commands.build(&skip, &env.topic, &env.name);
        remedy = format!("{remedy}, or dead-letter it with `{command}`");
    }
    format!("over the limit of {} ({remedy})", env.max_entry_bytes)
}

#[cold]
fn invalid_reply(reason: &'static str) -> Error {
    let description = format!("the reply has {reason} where a payload was expected");
    Error::new(ErrorKind::Protocol, "fetch", description)
}
