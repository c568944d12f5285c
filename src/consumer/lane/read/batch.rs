//! The messages of one read: the reply bytes, their index and any external payloads.

use std::{ops::Range, sync::Arc};

use super::{
    io::LaneIo,
    payloads::{FirstMessage, Payloads},
};
use crate::{
    client::ConsumerEnv,
    error::{Outcome, Result},
    message::{Arena, ArenaPool, Index, IndexEntry, Prefix},
    wire::StreamId,
};

/// An enlarged arena shrinks after this many consecutive small replies.
pub(crate) const SHRINK_AFTER_REPLIES: u32 = 64;

/// The messages that a lane or worker is delivering. Each read replaces them, and reuses the memory.
#[derive(Debug)]
pub(crate) struct FetchedBatch {
    pub(crate) arena: Arena,
    pub(crate) index: Index,
    pub(crate) payloads: Payloads,
    pool: ArenaPool,
    normal_bytes: usize,
    small_in_a_row: u32,
}

impl FetchedBatch {
    pub(crate) fn new(env: &Arc<ConsumerEnv>, pool: &ArenaPool) -> Self {
        let mut index = Index::with_capacity(env.settings.batch_size.min(4096) as usize);
        if env.group().is_some() || !env.filter.selects_all() {
            index = index.tracking_skipped();
        }

        Self {
            arena: pool.take(),
            index,
            payloads: Payloads::new(Arc::clone(env)),
            pool: pool.clone(),
            normal_bytes: env.arena_bytes(),
            small_in_a_row: 0,
        }
    }

    /// Returns the messages to deliver, without the filtered entries.
    pub(crate) fn records(&self) -> &[IndexEntry] {
        self.index.records()
    }

    /// Returns the ID and number of the last entry before the message at `end`. The end of the batch includes filtered
    /// entries.
    #[inline(always)]
    pub(crate) fn last_before(&self, end: usize) -> Option<(StreamId, u32)> {
        if end < self.records().len() {
            return self.records()[..end].last().map(|r| (r.id, r.nth));
        }
        self.index.last().map(|id| (id, self.index.read()))
    }

    /// Returns the reply bytes and the records, for filtering in place.
    pub(crate) fn records_mut(&mut self) -> (&[u8], &mut Vec<IndexEntry>) {
        (self.arena.received(), self.index.records_mut())
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        self.arena.received()
    }

    /// Returns the arena and a range of its messages. The caller must restore the arena if it moves it.
    pub(crate) fn arena_with_records(
        &mut self,
        range: Range<usize>,
    ) -> (&mut Arena, &[IndexEntry]) {
        (&mut self.arena, &self.index.records()[range])
    }

    /// Discards the contents before a reply is received.
    pub(crate) fn clear(&mut self) {
        self.index.clear(0);
        self.arena.clear();
        if self.small_in_a_row >= SHRINK_AFTER_REPLIES {
            self.small_in_a_row = 0;
            self.arena.shrink_to(self.normal_bytes);
        }
    }

    /// Call once a reply has been received and indexed.
    pub(crate) fn finish_reply(&mut self) {
        if self.arena.capacity() > self.normal_bytes {
            let is_small = self.bytes().len() <= self.normal_bytes;
            self.small_in_a_row = if is_small { self.small_in_a_row + 1 } else { 0 };
        }
        self.payloads.reset(&self.index, &self.arena);
    }

    /// Removes the entries after `prefix`. No payloads may have been fetched.
    pub(crate) fn truncate(&mut self, prefix: Prefix) {
        self.index.truncate(prefix, self.arena.received());
        self.payloads.reset(&self.index, &self.arena);
    }

    /// Replaces the contents with a copy of `reply`. It has no messages until [`load_records`](Self::load_records).
    pub(crate) fn copy_reply(&mut self, reply: &[u8]) {
        self.clear();
        assert!(self.arena.grow_to(reply.len()), "the batch is too large");
        self.arena.unfilled()[..reply.len()].copy_from_slice(reply);
        self.arena.advance(reply.len());
        self.finish_reply();
    }

    /// Selects messages of the [copied](Self::copy_reply) reply for delivery.
    pub(crate) fn load_records(&mut self, records: &[IndexEntry]) {
        self.arena.truncate(self.payloads.reply_end());
        self.index.set_records(records);
        self.payloads.reset(&self.index, &self.arena);
    }

    /// Returns the deliverable messages from `start`. A message with a missing payload is returned alone.
    #[inline]
    pub(crate) fn ready_from(&self, start: usize) -> &[IndexEntry] {
        let records = self.index.records();
        &records[start..self.payloads.ready().min(records.len())]
    }

    /// Returns `true` if payloads must be fetched before delivering the message at `start`.
    #[inline]
    pub(crate) fn needs_payload(&self, start: usize) -> bool {
        start >= self.payloads.ready()
    }

    /// Returns `true` if all messages can be delivered.
    #[inline]
    pub(crate) fn is_ready(&self) -> bool {
        self.payloads.ready() >= self.index.records().len()
    }

    /// Fetches the next payloads from the `first` message, replacing those fetched earlier. Their keys start with `prefix`.
    /// No read may be outstanding. On success, at least that message is [ready](Self::ready_from).
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(crate) fn fetch_payloads(
        &mut self,
        io: &mut LaneIo,
        prefix: &[u8],
        first: FirstMessage,
    ) -> Result<()> {
        debug_assert!(!io.is_outstanding());
        let fetched = self
            .payloads
            .fetch(first, prefix, io, &mut self.arena, &mut self.index);
        if self.arena.capacity() > self.normal_bytes {
            self.small_in_a_row = 0;
        }

        fetched.map_err(|e| {
            e.with_operation("fetch external payload")
                .with_outcome(Outcome::NotApplied)
        })
    }
}

impl Drop for FetchedBatch {
    fn drop(&mut self) {
        let arena = std::mem::replace(&mut self.arena, Arena::with_capacity(0));
        self.pool.put(arena);
    }
}
