//! Turns values of an index, or deletions, into a batch like that of a read.

use crate::{
    consumer::lane::FetchedBatch,
    message::{Filter, ParseProgress},
    wire::{DELETION, Entry, LatestEntry, MAX_ID_BYTES, StreamId, resp},
};

/// Collects messages in the form of a reply to `XREAD`.
#[derive(Default)]
pub(super) struct Page {
    entries: Vec<u8>,
    ids: Vec<StreamId>,
}

impl Page {
    pub(super) fn push(&mut self, entry: &LatestEntry<'_>) {
        self.push_pairs(entry.id, entry.pair_count, entry.pairs());
    }

    pub(super) fn push_deletion(&mut self, key: &[u8], id: StreamId) {
        let entry = Entry {
            key,
            message_type: DELETION.as_bytes(),
            ..Entry::default()
        };
        self.push_pairs(id, entry.pair_count(), entry.pairs());
    }

    fn push_pairs<'a>(
        &mut self,
        id: StreamId,
        count: usize,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) {
        self.ids.push(id);
        // The parser needs ascending IDs. `move_to` replaces them.
        let number = StreamId::new(0, self.ids.len() as u64);

        let out = &mut self.entries;
        resp::command(out, 2);
        resp::arg(out, number.encode(&mut [0; MAX_ID_BYTES]));
        resp::command(out, 2 * count);
        for (name, value) in pairs {
            resp::arg(out, name);
            resp::arg(out, value);
        }
    }

    /// Replaces the contents of `batch`, and empties this page. Returns `false` if it has no messages.
    pub(super) fn move_to(&mut self, batch: &mut FetchedBatch) -> bool {
        if self.ids.is_empty() {
            return false;
        }

        let head = format!("*1\r\n*2\r\n$0\r\n\r\n*{}\r\n", self.ids.len());
        self.entries.splice(..0, head.bytes());
        batch.copy_reply(&self.entries);

        let progress = batch
            .index
            .advance(&self.entries, StreamId::MIN, &Filter::default());
        debug_assert_eq!(progress, Ok(ParseProgress::Complete(self.entries.len())));
        batch.index.replace_ids(self.ids.drain(..));
        batch.finish_reply();
        self.entries.clear();
        true
    }
}
