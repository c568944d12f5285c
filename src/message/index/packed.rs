//! Replaces the packed entries of an indexed reply with their messages.

use std::mem;

use super::{BodyLocation, Filter, Index, IndexEntry};
use crate::{
    message::arena::Arena,
    wire::{
        DecodeError, StreamId,
        packed::{self, LZ4, MAX_BLOCK_BYTES, MESSAGES},
        resp::{ByteRange, Cursor},
    },
};

/// Selects the messages that [`Index::unpack`] indexes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnpackOptions<'a> {
    /// The ID that the read started after, which can be within the first entry.
    pub(crate) cursor: StreamId,
    pub(crate) filter: &'a Filter,
    pub(crate) max_messages: u32,
    /// No further entry is unpacked once this many bytes were decompressed.
    pub(crate) max_bytes: usize,
}

pub(super) struct Unpacker<'a> {
    pub(super) index: &'a mut Index,
    pub(super) options: UnpackOptions<'a>,
}

impl Unpacker<'_> {
    /// See [`Index::unpack`].
    pub(super) fn run(mut self, arena: &mut Arena) -> u32 {
        let spare = mem::take(&mut self.index.spare);
        let entries = mem::replace(&mut self.index.records, spare);
        let total = self.index.read;
        let last = self.index.last.take();
        self.index.read = 0;
        self.index.filtered = 0;
        self.index.external = 0;

        let max_bytes = arena.received().len() + self.options.max_bytes;
        let mut used = 0;
        let mut has_room = true;
        for entry in &entries {
            self.add_filtered(entry.nth - 1 - used);
            used = entry.nth;
            let (_, fields) = entry.extract(arena.received());
            let len = fields.len() as u32;
            self.index.last_fields = Some(ByteRange {
                at: entry.fields,
                len,
            });

            if entry.malformed == Some(DecodeError::Packed) {
                self.unpack_entry(arena, entry);
            } else {
                self.push_whole(entry, 1);
            }

            has_room =
                self.index.read < self.options.max_messages && arena.received().len() < max_bytes;
            if !has_room {
                break;
            }
        }

        if has_room && used < total {
            self.add_filtered(total - used);
            self.index.last = last;
            self.index.last_fields = None;
            used = total;
        }

        self.index.spare = entries;
        self.index.spare.clear();
        used
    }

    fn add_filtered(&mut self, entries: u32) {
        self.index.read += entries;
        self.index.filtered += entries;
    }

    /// Adds an entry as one message, which counts as `messages`.
    fn push_whole(&mut self, entry: &IndexEntry, messages: u32) {
        self.index.read += messages;
        self.index.external += u32::from(entry.location != BodyLocation::InArena);
        self.index.last = Some(entry.id);
        let nth = self.index.read;
        self.index.records.push(IndexEntry { nth, ..*entry });
    }

    fn unpack_entry(&mut self, arena: &mut Arena, entry: &IndexEntry) {
        let bytes = arena.received();
        let mut c = Cursor::new(bytes, entry.fields as usize);
        let mut text = || c.text().ok().flatten().unwrap_or_default();
        let count_name = text().of(bytes);
        let count = text().of(bytes);
        let Some(first) = packed::first_id(entry.id, count_name, count) else {
            self.push_whole(entry, 1);
            return;
        };

        let block_name = text().of(bytes);
        let block = text();
        let block = match (entry.pairs, block_name) {
            (2.., MESSAGES) => Some(block),
            (2.., LZ4) => arena.append_with(MAX_BLOCK_BYTES, |bytes, out| {
                lz4_flex::block::decompress_into(block.of(bytes), out).ok()
            }),
            _ => None,
        };

        let start = first.max(self.index.last.unwrap_or(self.options.cursor).next());
        let len = self.index.records.len();
        let Index {
            read,
            filtered,
            external,
            ..
        } = *self.index;

        let indexed = match block {
            Some(block) => self.index_block(arena.received(), block, first, start, entry.id),
            None => None,
        };
        if indexed.is_none() {
            // Replace the messages that were indexed so far with one malformed message.
            self.index.records.truncate(len);
            self.index.read = read;
            self.index.filtered = filtered;
            self.index.external = external;
            self.push_whole(entry, (entry.id.seq() - start.seq()) as u32 + 1);
        }
    }

    /// Indexes the messages from `start` of a block that holds `first` to `last`. Returns `None` if it is corrupt.
    #[inline(never)]
    fn index_block(
        &mut self,
        bytes: &[u8],
        block: ByteRange,
        first: StreamId,
        start: StreamId,
        last: StreamId,
    ) -> Option<()> {
        let bytes = &bytes[..(block.at + block.len) as usize];
        let mut c = Cursor::new(bytes, block.at as usize);
        for offset in first.seq()..=last.seq() {
            let pairs = packed::begin_message(&mut c)?;
            // At least one message is read, so that the cursor advances.
            if offset == start.seq()
                || offset > start.seq() && self.index.read < self.options.max_messages
            {
                let id = StreamId::new(last.ms(), offset);
                self.index
                    .message(&mut c, bytes, id, pairs, false, self.options.filter)
                    .ok()?;
            } else {
                for _ in 0..2 * pairs {
                    c.text().ok()?;
                }
            }
        }

        (c.at() == bytes.len()).then_some(())
    }
}
