//! Fetches external payloads in one pipeline, up to one batch's worth of bytes at a time. They are
//! stored in the arena after the read reply.

use std::time::{Duration, Instant};

use super::Reader;
use crate::{
    error::{Error, ErrorKind, Result, ServerErrorKind},
    message::IndexEntry,
    resp,
    resp::{Cursor, Head, ParseError, Span},
    runtime::clock,
    wire::{PayloadRef, StreamId},
};

/// The maximum number of payloads per pipeline.
const MAX_PER_FETCH: usize = 512;

/// Extra bytes reserved per payload, for RESP framing or an error reply.
const REPLY_OVERHEAD: usize = 512;

/// Payload fetch state for the last read.
#[derive(Debug, Default)]
pub(super) struct Payloads {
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
    found: Option<Span>,
}

impl Reader {
    /// Sets the prefix of payload keys.
    pub(crate) fn with_payload_prefix(mut self, prefix: Box<[u8]>) -> Self {
        self.payloads.prefix = prefix;
        self
    }

    /// Returns the deliverable messages from `start`. A message with a missing payload is returned
    /// alone.
    #[inline]
    pub(crate) fn ready_from(&self, start: usize) -> &[IndexEntry] {
        let records = self.index.records();
        &records[start..self.payloads.ready.min(records.len())]
    }

    /// Returns `true` if payloads must be fetched before delivering the message at `start`.
    #[inline]
    pub(crate) fn needs_payload(&self, start: usize) -> bool {
        start >= self.payloads.ready
    }

    /// Returns `true` if all messages of the last read can be delivered.
    #[inline]
    pub(crate) fn is_ready(&self) -> bool {
        self.payloads.ready >= self.index.records().len()
    }

    /// Resets the payload state after a read.
    #[inline]
    pub(super) fn reset_payloads(&mut self) {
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
    pub(crate) fn fetch(&mut self, start: usize) -> Result<()> {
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
            return Err(Error::new(ErrorKind::Io, "fetch", "not connected"));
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
    pub(super) fn receive_more(
        &mut self,
        partial: bool,
        began: &mut Option<Instant>,
        timeout: Duration,
    ) -> Result<()> {
        let Some(connection) = &mut self.connection else {
            return Err(Error::new(ErrorKind::Io, "read", "not connected"));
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
    fn parse_payload(&self, i: usize, head: Head) -> Result<Option<Span>> {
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
