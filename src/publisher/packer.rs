//! Groups the messages of a chunk into blocks, and those into one command per partition.
//!
//! In a packed topic, a block becomes [one entry](crate::wire::packed). With `keep_latest`, it has an argument for each message.

use std::{fmt, iter, mem, ops::Range};

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};
use smallvec::SmallVec;

use super::encoder::{AppendKind, Encoder, ScriptCall, encode_fields};
use crate::wire::{
    Entry, entry_arg,
    packed::{LZ4, MAX_BLOCK_BYTES, MESSAGES},
    resp::{self, Cursor},
};

/// The longest header of a message in a block: `*12\r\n`.
const MAX_HEADER_BYTES: usize = 5;
/// Bounds the arguments of a script. A full chunk has fewer entries, but a resend adds the messages that were not admitted.
const MAX_COMMAND_ENTRIES: u8 = 32;

/// The place of a message in a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    /// The index of its command. Commands are in the order of their first messages.
    pub(super) command: usize,
    /// The index of the message in its command.
    pub(super) nth: u32,
}

/// The entries of the chunk that is being encoded.
#[derive(Default)]
pub(super) struct Packer {
    keeps_latest: bool,
    /// Those from `len` only keep their buffers.
    entries: Vec<PackedEntry>,
    len: usize,
    commands: Vec<PackedCommand>,
    /// By partition, the index of its last command.
    command_of: Vec<Option<usize>>,
    bytes: usize,
    /// One encoded message, or one compressed block.
    scratch: Vec<u8>,
    table: Option<CompressTable>,
}

#[derive(Default)]
struct PackedEntry {
    count: u32,
    block: Vec<u8>,
    /// The next entry of its partition.
    next: Option<usize>,
}

/// Consecutive entries of one partition.
struct PackedCommand {
    partition: u32,
    messages: u32,
    entries: u8,
    first: usize,
    last: usize,
}

impl Packer {
    /// Starts a chunk.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        self.clear();
        self.keeps_latest = encoder.kind() == AppendKind::Latest;
        self.command_of.resize(encoder.partitions() as usize, None);
    }

    fn clear(&mut self) {
        for command in self.commands.drain(..) {
            self.command_of[command.partition as usize] = None;
        }
        for entry in &mut self.entries[..self.len] {
            entry.count = 0;
            entry.next = None;
            entry.block.clear();
            release_if_large(&mut entry.block);
        }
        release_if_large(&mut self.scratch);
        self.len = 0;
        self.bytes = 0;
    }

    /// Returns the size of all messages.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn push(&mut self, partition: u32, entry: &Entry<'_>) -> Slot {
        let mut fields = mem::take(&mut self.scratch);
        fields.clear();
        encode_fields(&mut fields, entry);
        let slot = self.push_encoded(partition, entry.pair_count(), &fields);
        self.scratch = fields;
        slot
    }

    /// Adds a message whose `pairs` fields are already encoded.
    pub(super) fn push_encoded(&mut self, partition: u32, pairs: usize, fields: &[u8]) -> Slot {
        let size = MAX_HEADER_BYTES + fields.len();
        let index = self.command_with_room(partition, size);
        let command = &mut self.commands[index];
        let entry = &mut self.entries[command.last];

        if self.keeps_latest {
            encode_as_arg(&mut entry.block, fields);
        } else {
            resp::command(&mut entry.block, 2 * pairs);
            entry.block.extend_from_slice(fields);
        }
        entry.count += 1;
        command.messages += 1;
        self.bytes += size;

        Slot {
            command: index,
            nth: command.messages - 1,
        }
    }

    /// Returns the partition's command. Its last entry is empty, or has room for `size` bytes.
    #[inline]
    fn command_with_room(&mut self, partition: u32, size: usize) -> usize {
        let known = self.command_of[partition as usize];
        match known {
            Some(index)
                if self.entries[self.commands[index].last].block.len() + size
                    <= MAX_BLOCK_BYTES =>
            {
                index
            }
            _ => self.add_entry(partition, known),
        }
    }

    /// Starts an entry, and its command unless the `known` one has room. Returns the command.
    #[inline(never)]
    fn add_entry(&mut self, partition: u32, known: Option<usize>) -> usize {
        let entry = self.len;
        self.len += 1;
        if self.entries.len() < self.len {
            self.entries.push(PackedEntry::default());
        }

        if let Some(index) = known.filter(|i| self.commands[*i].entries < MAX_COMMAND_ENTRIES) {
            self.commands[index].entries += 1;
            let previous = mem::replace(&mut self.commands[index].last, entry);
            self.entries[previous].next = Some(entry);
            return index;
        }

        self.command_of[partition as usize] = Some(self.commands.len());
        self.commands.push(PackedCommand {
            partition,
            messages: 0,
            entries: 1,
            first: entry,
            last: entry,
        });
        self.commands.len() - 1
    }

    /// Encodes and removes all commands. Passes the partition, message count, call and arguments of each to `each`.
    pub(super) fn finish(
        &mut self,
        encoder: &Encoder,
        out: &mut Vec<u8>,
        mut each: impl FnMut(u32, u32, ScriptCall, Range<usize>),
    ) {
        for command in &self.commands {
            let start = out.len();
            let next = |entry: &&PackedEntry| Some(&self.entries[entry.next?]);
            let entries = iter::successors(Some(&self.entries[command.first]), next);

            let call = if self.keeps_latest {
                encoder.latest_args(out, command.partition);
                entries.for_each(|entry| out.extend_from_slice(&entry.block));
                ScriptCall::latest(command.messages)
            } else {
                encoder.packed_args(out, command.partition);
                for entry in entries {
                    let table = self.table.get_or_insert_with(CompressTable::small);
                    let (name, block) = compress(&entry.block, &mut self.scratch, table);
                    resp::arg_number(out, entry.count.into());
                    resp::arg(out, name);
                    resp::arg(out, block);
                }
                ScriptCall::packed(command.entries)
            };
            each(command.partition, command.messages, call, start..out.len());
        }
        self.clear();
    }
}

/// Converts the encoded `fields` of a message to the argument of a script.
#[inline(never)]
fn encode_as_arg(out: &mut Vec<u8>, fields: &[u8]) {
    let mut cursor = Cursor::new(fields, 0);
    let strings: SmallVec<_, 12> =
        iter::from_fn(|| Some(cursor.text().ok()??.of(fields))).collect();
    entry_arg(out, strings.iter().copied());
}

/// Returns the name and value of a block's field.
fn compress<'a>(
    block: &'a [u8],
    scratch: &'a mut Vec<u8>,
    table: &mut CompressTable,
) -> (&'static [u8], &'a [u8]) {
    if block.len() <= MAX_BLOCK_BYTES {
        scratch.resize(scratch.len().max(get_maximum_output_size(block.len())), 0);
        if let Ok(len) = compress_into_with_table(block, scratch, table)
            && len < block.len()
        {
            return (LZ4, &scratch[..len]);
        }
    }
    (MESSAGES, block)
}

/// Releases the memory of a large message.
fn release_if_large(buffer: &mut Vec<u8>) {
    if buffer.capacity() > 2 * MAX_BLOCK_BYTES {
        *buffer = Vec::new();
    }
}

impl fmt::Debug for Packer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Packer")
            .field("entries", &self.len)
            .finish_non_exhaustive()
    }
}
