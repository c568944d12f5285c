//! Encodes the messages of one round trip as commands, without I/O.

use std::ops::Range;

use super::{
    dedupe::{self, PublishAck},
    encoder::{AppendKind, Encoder, ScriptCall, encode_fields},
    marker::Dedupe,
    packer::{Packer, Slot},
};
use crate::{
    error::{Error, Result},
    net::WriteSocket,
    wire::Entry,
};

/// A batch is sent in chunks, each after the replies to the previous one, to bound memory on the client and server.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;
const CHUNK_MESSAGES: usize = 512;
/// With `keep_latest`, a message takes two to three times as long, and a chunk must not hold the server for longer.
const LATEST_CHUNK_MESSAGES: usize = 256;

/// Under a backlog, a chunk of a packed topic can be this many times as large. That spreads the cost of its scripts,
/// and holds the server about as long as a plain chunk.
const PACKED_GROWTH: usize = 3;
/// Each partition runs a script, so a chunk for more of them leaves no time to grow.
const MAX_PARTITIONS_TO_GROW: u32 = 16;

/// Call [`begin`](Self::begin), push messages until it [is full](Self::is_full), and then [`seal`](Self::seal) it.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// The partition of each message, and its command or the reason why it has none.
    pub(super) messages: Vec<(u32, Result<Slot>)>,
    pub(super) commands: Vec<ChunkCommand>,
    /// The arguments of the commands.
    pub(super) args: Vec<u8>,
    packer: Packer,
    max_messages: usize,
    max_bytes: usize,
}

#[derive(Debug)]
pub(super) struct ChunkCommand {
    pub(super) partition: u32,
    pub(super) kind: CommandKind,
    pub(super) args: Range<usize>,
    /// The number of messages, which is 1 for `XADD`.
    pub(super) messages: u32,
    pub(super) place: Place,
    /// The reply. If there is an error too, the wait for durability has failed.
    pub(super) ack: Option<PublishAck>,
    pub(super) error: Option<Error>,
    /// The socket on which the wait for durability can continue.
    pub(super) socket: Option<WriteSocket>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum CommandKind {
    /// The arguments are this many fields.
    Xadd(usize),
    /// The arguments end with the fields.
    Script(ScriptCall),
}

/// The place of an entry relative to the next one that has a token.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Place {
    pub(super) stamp: u32,
    /// Zero for the entry with the token.
    pub(super) distance: u32,
}

impl Chunk {
    /// Discards all messages. `may_grow` allows the larger limits of a backlog.
    pub(super) fn begin(&mut self, encoder: &Encoder, may_grow: bool) {
        self.messages.clear();
        self.commands.clear();
        self.args.clear();
        self.packer.begin(encoder);

        // Trimming for a larger chunk can hold the server for too long.
        let grows = may_grow && encoder.partitions() <= MAX_PARTITIONS_TO_GROW && !encoder.trims();
        (self.max_messages, self.max_bytes) = match encoder.kind() {
            AppendKind::Packed if grows => {
                (PACKED_GROWTH * CHUNK_MESSAGES, PACKED_GROWTH * CHUNK_BYTES)
            }
            AppendKind::Xadd | AppendKind::Packed => (CHUNK_MESSAGES, CHUNK_BYTES),
            AppendKind::Latest => (LATEST_CHUNK_MESSAGES, CHUNK_BYTES),
        };
    }

    /// Returns whether a message of `size` bytes must start a new chunk. Large messages are sent
    /// alone, so that a disconnect caused by their size affects no others.
    #[inline]
    pub(super) fn is_full(&mut self, size: usize) -> bool {
        let bytes = self.bytes();
        if size >= CHUNK_BYTES {
            self.max_bytes = CHUNK_BYTES;
            if bytes > 0 {
                return true;
            }
        }
        self.messages.len() == self.max_messages || bytes >= self.max_bytes
    }

    #[inline]
    pub(super) fn bytes(&self) -> usize {
        self.args.len() + self.packer.bytes()
    }

    /// Returns the size that selects the timeout. Growth does not count, so that it leaves time for a resend.
    pub(super) fn bytes_without_growth(&self) -> usize {
        let has_grown = self.max_messages > CHUNK_MESSAGES && self.len() > 1;
        self.bytes() / if has_grown { PACKED_GROWTH } else { 1 }
    }

    /// Returns the number of messages, including rejected ones.
    pub(super) fn len(&self) -> usize {
        self.messages.len()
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
        if encoder.kind() != AppendKind::Xadd {
            if dedupe.is_none() {
                let slot = self.packer.push(partition, entry);
                self.push_grouped(partition, slot);
                return;
            }
            self.seal(encoder); // The earlier messages must precede its command.
        }

        let start = self.args.len();
        let args = &mut self.args;
        let kind = if let Some(dedupe) = dedupe {
            CommandKind::Script(dedupe::encode(encoder, args, entry, dedupe, partition))
        } else if encoder.claim_check().is_external(entry.body.len()) {
            encoder.external_args(args, entry, partition);
            CommandKind::Script(ScriptCall::EXTERNAL)
        } else {
            encode_fields(args, entry);
            CommandKind::Xadd(entry.pair_count())
        };
        self.push_message(partition, kind, start);
    }

    /// Adds a message whose `pairs` fields are already encoded.
    #[inline(always)]
    pub(super) fn push_encoded(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        pairs: usize,
        fields: &[u8],
    ) {
        if encoder.kind() != AppendKind::Xadd {
            let slot = self.packer.push_encoded(partition, pairs, fields);
            self.push_grouped(partition, slot);
            return;
        }
        let start = self.args.len();
        self.args.extend_from_slice(fields);
        self.push_message(partition, CommandKind::Xadd(pairs), start);
    }

    /// Adds a message whose command [`Self::seal`] will add.
    #[inline(always)]
    fn push_grouped(&mut self, partition: u32, mut slot: Slot) {
        slot.command += self.commands.len();
        self.messages.push((partition, Ok(slot)));
    }

    /// Adds a message that has its own command, whose arguments begin at `start`.
    #[inline(always)]
    fn push_message(&mut self, partition: u32, kind: CommandKind, start: usize) {
        let args = start..self.args.len();
        let index = self.commands.len();
        self.messages.push((
            partition,
            Ok(Slot {
                command: index,
                nth: 0,
            }),
        ));
        self.commands.push(command(partition, kind, args, 1));
    }

    /// Adds a message that is not sent. Its result is `e`.
    #[cold]
    pub(super) fn push_rejected(&mut self, partition: u32, e: Error) {
        self.messages.push((partition, Err(e)));
    }

    /// Adds the commands for the messages that share one, which is in a packed topic or with `keep_latest`.
    pub(super) fn seal(&mut self, encoder: &Encoder) {
        self.packer.finish(
            encoder,
            &mut self.args,
            |partition, messages, call, args| {
                self.commands.push(command(
                    partition,
                    CommandKind::Script(call),
                    args,
                    messages,
                ));
            },
        );
    }
}

#[inline(always)]
fn command(partition: u32, kind: CommandKind, args: Range<usize>, messages: u32) -> ChunkCommand {
    ChunkCommand {
        partition,
        kind,
        args,
        messages,
        place: Place::default(),
        ack: None,
        error: None,
        socket: None,
    }
}
