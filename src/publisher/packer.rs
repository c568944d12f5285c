//! Groups the messages of a chunk into [packed entries](crate::wire::packed).

use std::{fmt, mem, ops::Range};

use lz4_flex::block::{CompressTable, compress_into_with_table, get_maximum_output_size};

use super::encoder::{Encoder, encode_fields};
use crate::wire::{
    Entry,
    packed::{LZ4, MAX_BLOCK_BYTES, MESSAGES},
    resp,
};

/// The longest header of a message in a block: `*12\r\n`.
const MAX_HEADER_BYTES: usize = 5;

/// The place of a message in a chunk.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    /// The index of the entry. Entries are in the order of their first messages.
    pub(super) entry: usize,
    /// The index of the message in its entry.
    pub(super) nth: u32,
}

/// The entries of the chunk that is being encoded.
#[derive(Default)]
pub(super) struct Packer {
    /// Those from `len` only keep their buffers.
    entries: Vec<PackedEntry>,
    len: usize,
    /// The latest entry of each partition.
    latest: Vec<Option<usize>>,
    bytes: usize,
    /// One encoded message, or one compressed block.
    scratch: Vec<u8>,
    table: Option<CompressTable>,
}

#[derive(Default)]
struct PackedEntry {
    partition: u32,
    count: u32,
    block: Vec<u8>,
}

impl Packer {
    /// Starts a chunk.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        for entry in &mut self.entries[..self.len] {
            self.latest[entry.partition as usize] = None;
            entry.count = 0;
            entry.block.clear();
        }
        self.latest.resize(encoder.partitions() as usize, None);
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
        let latest = &mut self.latest[partition as usize];
        let size = MAX_HEADER_BYTES + fields.len();
        let open = latest.filter(|i| self.entries[*i].block.len() + size <= MAX_BLOCK_BYTES);
        let index = open.unwrap_or(self.len);
        *latest = Some(index);
        self.len = self.len.max(index + 1);
        if self.entries.len() < self.len {
            self.entries.push(PackedEntry::default());
        }

        let entry = &mut self.entries[index];
        resp::command(&mut entry.block, 2 * pairs);
        entry.block.extend_from_slice(fields);
        entry.partition = partition;
        entry.count += 1;
        self.bytes += size;

        Slot {
            entry: index,
            nth: entry.count - 1,
        }
    }

    /// Encodes the script arguments of each entry, and passes its partition, message count and arguments to `each`.
    pub(super) fn finish(
        &mut self,
        encoder: &Encoder,
        out: &mut Vec<u8>,
        mut each: impl FnMut(u32, u32, Range<usize>),
    ) {
        for entry in &mut self.entries[..self.len] {
            let mut name = MESSAGES;
            let mut block = &entry.block[..];
            if entry.block.len() <= MAX_BLOCK_BYTES {
                self.scratch
                    .resize(get_maximum_output_size(entry.block.len()), 0);
                let table = self.table.get_or_insert_with(CompressTable::small);
                if let Ok(len) = compress_into_with_table(&entry.block, &mut self.scratch, table)
                    && len < entry.block.len()
                {
                    name = LZ4;
                    block = &self.scratch[..len];
                }
            }

            let start = out.len();
            encoder.packed_args(out, entry.partition, entry.count, name);
            resp::arg(out, block);
            each(entry.partition, entry.count, start..out.len());

            // Release the memory of a large message.
            for buffer in [&mut entry.block, &mut self.scratch] {
                if buffer.capacity() > 2 * MAX_BLOCK_BYTES {
                    *buffer = Vec::new();
                }
            }
        }
    }
}

impl fmt::Debug for Packer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Packer")
            .field("entries", &self.len)
            .finish_non_exhaustive()
    }
}
