//! Turns values of an index, or deletions, into a batch like that of a read.

use crate::{
    consumer::lane::FetchedBatch,
    error::Result,
    message::{Filter, ParseProgress},
    wire::{
        DELETION, Entry, LatestEntry, MAX_ID_BYTES, StreamId,
        resp::{self, Cursor, Head, Reply, invalid_reply},
    },
};

/// A key and its value.
pub(super) type Value<'a> = (&'a [u8], &'a [u8]);

/// Parses the reply to `HSCAN`. Returns the next cursor, and the values without the index's head.
pub(super) fn parse_scan(reply: Reply<'_>) -> Result<(&[u8], Vec<Value<'_>>)> {
    let bytes = reply.bytes();
    let mut c = Cursor::new(bytes, 0);
    let text = |c: &mut Cursor<'_>| Some(c.text().ok()??.of(bytes));

    let mut parse = || {
        c.head().ok().filter(|head| *head == Head::Array(2))?;
        let cursor = text(&mut c)?;
        let pairs = c.head().ok()?.following_values() / 2;
        let values = (0..pairs).map(|_| text(&mut c).zip(text(&mut c)));
        let values = values.filter(|value| value.is_none_or(|(key, _)| !key.is_empty()));
        Some((cursor, values.collect::<Option<_>>()?))
    };
    parse().ok_or_else(|| invalid_reply("something other than a page of a hash"))
}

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
