//! The look-ahead of a partition under `concurrency`: the messages that were read and are after the position.
//!
//! The messages of a key form a chain, of which only the oldest unprocessed one can be taken. Each message has a
//! sequence number that is never reused.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, VecDeque},
    mem,
    time::Instant,
};

use xxhash_rust::xxh3::xxh3_64;

use super::gap_check::ReadPosition;
use crate::{consumer::lane::RetryState, message::IndexEntry, wire::StreamId};

#[derive(Default)]
pub(super) struct Window {
    /// In stream order.
    slots: VecDeque<Slot>,
    /// The sequence number of the first slot.
    first: u64,
    /// The fields of the messages, after `unused` bytes of removed ones.
    bytes: Vec<u8>,
    unused: usize,
    /// The number of bytes that were ever removed from `bytes`.
    removed_bytes: usize,
    /// The end of each key's chain, by the hash of the key. A collision only reduces concurrency.
    newest: HashMap<u64, u64>,
    /// The messages that can be taken for their first call.
    ready: BinaryHeap<Reverse<u64>>,
    /// The messages that were returned, and when they can be taken again.
    delayed: BinaryHeap<Reverse<(Instant, u64)>>,
    /// Alternates, so that neither retries nor first calls can take all workers.
    prefers_retry: bool,
}

struct Slot {
    /// Its offsets are relative to `start`.
    record: IndexEntry,
    /// The offset of its fields, counting removed bytes.
    start: usize,
    len: usize,
    key: Option<u64>,
    /// The next message with the same key.
    next: Option<u64>,
    is_taken: bool,
    is_processed: bool,
    retry: RetryState,
    /// The position once this message and all before it are processed. It includes following filtered entries.
    position: ReadPosition,
}

/// A message that a worker must [finish](Window::finish) or [return](Window::put_back).
pub(super) struct Taken<'a> {
    pub(super) sequence: u64,
    pub(super) record: IndexEntry,
    pub(super) bytes: &'a [u8],
    pub(super) retry: RetryState,
}

impl Window {
    /// Returns the number of messages and their size in bytes, including processed ones after an unprocessed one.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.slots.len(), self.bytes.len() - self.unused)
    }

    /// Returns the ID of the first message, which is unprocessed after [`advance`](Self::advance).
    pub(super) fn oldest(&self) -> Option<StreamId> {
        self.slots.front().map(|slot| slot.record.id)
    }

    /// Appends a copy of a message of `reply`.
    pub(super) fn push(&mut self, reply: &[u8], record: &IndexEntry, ordinal: Option<u64>) {
        let sequence = self.first + self.slots.len() as u64;
        let (record, bytes) = record.extract(reply);
        let key = (record.key.len > 0).then(|| xxh3_64(record.key.of(bytes)));
        let previous = key.and_then(|key| self.newest.insert(key, sequence));
        match previous.and_then(|previous| self.slot(previous)) {
            Some(previous) => previous.next = Some(sequence),
            None => self.ready.push(Reverse(sequence)),
        }
        self.slots.push_back(Slot {
            record,
            start: self.removed_bytes + self.bytes.len(),
            len: bytes.len(),
            key,
            next: None,
            is_taken: false,
            is_processed: false,
            retry: RetryState::default(),
            position: ReadPosition {
                id: record.id,
                ordinal,
            },
        });
        self.bytes.extend_from_slice(bytes);
    }

    /// Sets the position that follows the last message.
    pub(super) fn set_end(&mut self, end: ReadPosition) {
        if let Some(slot) = self.slots.back_mut() {
            slot.position = end;
        }
    }

    /// Returns `true` if every unprocessed message up to `last` waits for a retry or is behind one.
    pub(super) fn only_waits(&self, last: StreamId) -> bool {
        let len = self.slots.partition_point(|slot| slot.record.id <= last);
        (self.ready.peek()).is_none_or(|oldest| oldest.0 >= self.first + len as u64)
            && !self.slots.range(..len).any(|slot| slot.is_taken)
    }

    /// Returns `Some` if a message can be taken, with the time before which none can.
    #[expect(clippy::option_option, reason = "the inner value is a pool offer")]
    pub(super) fn availability(&self) -> Option<Option<Instant>> {
        if !self.ready.is_empty() {
            return Some(None);
        }
        self.delayed.peek().map(|Reverse((at, _))| Some(*at))
    }

    /// Takes a due retry, or the oldest message whose key has no earlier unprocessed message.
    pub(super) fn take(&mut self, now: Instant) -> Option<Taken<'_>> {
        self.prefers_retry = !self.prefers_retry;
        let has_retry = self.delayed.peek().is_some_and(|next| next.0.0 <= now);
        let sequence = if has_retry && (self.prefers_retry || self.ready.is_empty()) {
            self.delayed.pop()?.0.1
        } else {
            self.ready.pop()?.0
        };
        let slot = &mut self.slots[(sequence - self.first) as usize];
        slot.is_taken = true;
        Some(Taken {
            sequence,
            record: slot.record,
            bytes: &self.bytes[slot.start - self.removed_bytes..][..slot.len],
            retry: mem::take(&mut slot.retry),
        })
    }

    /// Returns a message that can be taken again from the time `at`. It keeps holding its key.
    pub(super) fn put_back(&mut self, sequence: u64, retry: RetryState, at: Instant) {
        if let Some(slot) = self.slot(sequence) {
            (slot.retry, slot.is_taken) = (retry, false);
            self.delayed.push(Reverse((at, sequence)));
        }
    }

    /// Marks a message as processed, which releases its key. Returns `true` if it held the position.
    pub(super) fn finish(&mut self, sequence: u64) -> bool {
        let Some(slot) = self.slot(sequence) else {
            return false;
        };
        (slot.is_taken, slot.is_processed) = (false, true);
        match (slot.next, slot.key) {
            (Some(next), _) => self.ready.push(Reverse(next)),
            (None, Some(key)) => _ = self.newest.remove(&key),
            (None, None) => {}
        }
        sequence == self.first
    }

    /// Removes the leading processed messages. Returns the new position if there were any.
    pub(super) fn advance(&mut self, keep_bytes: usize) -> Option<ReadPosition> {
        let mut position = None;
        while let Some(slot) = self.slots.front().filter(|slot| slot.is_processed) {
            (position, self.unused) = (Some(slot.position), self.unused + slot.len);
            self.slots.pop_front();
            self.first += 1;
        }
        if self.unused > self.bytes.len() / 2 {
            self.removed_bytes += self.unused;
            self.bytes.drain(..mem::take(&mut self.unused));
            self.bytes.shrink_to(keep_bytes.max(4 * self.bytes.len()));
        }
        position
    }

    /// Discards all messages.
    pub(super) fn clear(&mut self) {
        *self = Self {
            first: self.first + self.slots.len() as u64,
            ..Self::default()
        };
    }

    fn slot(&mut self, sequence: u64) -> Option<&mut Slot> {
        self.slots
            .get_mut(sequence.checked_sub(self.first)? as usize)
    }
}
