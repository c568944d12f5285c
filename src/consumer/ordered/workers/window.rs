//! The messages of a partition that were read and are not processed, under `concurrency`.
//!
//! The messages of a key form a chain, of which only the oldest unprocessed one can be taken. Each message has a
//! sequence number that is never reused. All entries between two unprocessed messages are processed.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, VecDeque},
    mem,
    time::Instant,
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    consumer::{
        lane::RetryState,
        partition::{ProcessedRanges, RangeAnchor, ReadPosition},
    },
    message::IndexEntry,
    wire::StreamId,
};

#[derive(Default)]
pub(super) struct Window {
    /// In stream order. Includes processed messages until [`advance`](Self::advance) removes them.
    slots: VecDeque<Slot>,
    next_sequence: u64,
    /// The fields of the messages.
    bytes: Vec<u8>,
    unprocessed_messages: usize,
    unprocessed_bytes: usize,
    /// The position once all messages are processed.
    end: ReadPosition,
    /// The ranges of the previous owner, and the latest anchor.
    earlier: ProcessedRanges,
    /// Whether entries were read or processed since the last [`advance`](Self::advance).
    has_changed: bool,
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
    sequence: u64,
    /// Its offsets are relative to `start`.
    record: IndexEntry,
    /// The offset of its fields.
    start: usize,
    len: usize,
    key: Option<u64>,
    /// The next message with the same key.
    next: Option<u64>,
    is_processed: bool,
    retry: RetryState,
    /// The position while this is the oldest unprocessed message.
    before: ReadPosition,
    /// Its ID in the retry stream, if it is a replay.
    replay: Option<StreamId>,
}

/// A message that a worker must [finish](Window::finish) or [return](Window::put_back).
pub(super) struct Taken<'a> {
    pub(super) replay: Option<StreamId>,
    pub(super) record: IndexEntry,
    pub(super) bytes: &'a [u8],
    pub(super) retry: RetryState,
}

impl Window {
    /// Starts an empty window at `position`. The messages in `earlier` are skipped.
    pub(super) fn start(&mut self, position: ReadPosition, earlier: ProcessedRanges) {
        self.end = position;
        self.earlier = earlier;
    }

    /// Returns the number of unprocessed messages and their size in bytes.
    pub(super) fn size(&self) -> (usize, usize) {
        (self.unprocessed_messages, self.unprocessed_bytes)
    }

    /// Returns `true` if the last [`advance`](Self::advance) has moved the position past all entries.
    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty() && !self.has_changed
    }

    /// Returns the ID of the first message, which is unprocessed after [`advance`](Self::advance).
    pub(super) fn oldest(&self) -> Option<StreamId> {
        self.slots.front().map(|slot| slot.record.id)
    }

    /// Appends a copy of a message of `reply`, unless the previous owner has processed it.
    pub(super) fn push(&mut self, reply: &[u8], record: &IndexEntry, ordinal: Option<u64>) {
        let id = record.id;
        let before = mem::replace(&mut self.end, ReadPosition { id, ordinal });
        if !self.earlier.contains(id) {
            self.append(reply, record, before, None);
        }
    }

    /// Appends a copy of a replay with the ID `entry` in the retry stream. A window of replays has no position.
    pub(super) fn push_replay(&mut self, reply: &[u8], record: &IndexEntry, entry: StreamId) {
        self.append(reply, record, self.end, Some(entry));
    }

    fn append(
        &mut self,
        reply: &[u8],
        record: &IndexEntry,
        before: ReadPosition,
        replay: Option<StreamId>,
    ) {
        let sequence = self.next_sequence;
        let (record, bytes) = record.extract(reply);
        let key = (record.key.len > 0).then(|| xxh3_64(record.key.of(bytes)));
        let previous = key.and_then(|key| self.newest.insert(key, sequence));
        match previous.and_then(|previous| self.slot(previous)) {
            Some(previous) => previous.next = Some(sequence),
            None => self.ready.push(Reverse(sequence)),
        }

        self.slots.push_back(Slot {
            sequence,
            record,
            start: self.bytes.len(),
            len: bytes.len(),
            key,
            next: None,
            is_processed: false,
            retry: RetryState::default(),
            before,
            replay,
        });
        self.bytes.extend_from_slice(bytes);
        self.unprocessed_messages += 1;
        self.unprocessed_bytes += bytes.len();
        self.next_sequence += 1;
    }

    /// Call after the messages of a read were pushed. `anchor` is its last entry that has a fingerprint.
    pub(super) fn end_read(&mut self, end: ReadPosition, anchor: Option<RangeAnchor>) {
        self.earlier.anchor = self.earlier.anchor.max(anchor.unwrap_or_default());
        self.end = end;
        self.has_changed = true;
    }

    /// Records that the cursor has moved without a read.
    pub(super) fn set_end(&mut self, end: ReadPosition) {
        let previous = mem::replace(&mut self.end, end);
        if previous.id > end.id {
            self.earlier = ProcessedRanges::default(); // The stream was replaced.
        }
    }

    /// Returns `Some` if a message can be taken, with the time before which none can.
    #[expect(clippy::option_option, reason = "the inner value is a pool offer")]
    pub(super) fn availability(&self) -> Option<Option<Instant>> {
        if !self.ready.is_empty() {
            return Some(None);
        }
        self.delayed.peek().map(|Reverse((at, _))| Some(*at))
    }

    /// Selects a due retry, or the oldest message whose key has no earlier unprocessed message. Returns its sequence
    /// number and key. It must then be [loaded](Self::load), or later be [ready](Self::set_ready) again.
    pub(super) fn pop(&mut self, now: Instant) -> Option<(u64, Option<u64>)> {
        self.prefers_retry = !self.prefers_retry;
        let has_retry = self
            .delayed
            .peek()
            .is_some_and(|Reverse((due, _))| *due <= now);
        let sequence = if has_retry && (self.prefers_retry || self.ready.is_empty()) {
            let Reverse((_, sequence)) = self.delayed.pop()?;
            sequence
        } else {
            let Reverse(sequence) = self.ready.pop()?;
            sequence
        };
        Some((sequence, self.slot(sequence)?.key))
    }

    pub(super) fn set_ready(&mut self, sequence: u64) {
        self.ready.push(Reverse(sequence));
    }

    pub(super) fn load(&mut self, sequence: u64) -> Option<Taken<'_>> {
        let slot = self.slot(sequence)?;
        let bytes = slot.start..slot.start + slot.len;

        Some(Taken {
            replay: slot.replay,
            record: slot.record,
            retry: mem::take(&mut slot.retry),
            bytes: &self.bytes[bytes],
        })
    }

    /// Returns a message that can be taken again from the time `at`. It keeps holding its key.
    pub(super) fn put_back(&mut self, sequence: u64, retry: RetryState, at: Instant) {
        if let Some(slot) = self.slot(sequence) {
            slot.retry = retry;
            self.delayed.push(Reverse((at, sequence)));
        }
    }

    /// Makes the selected returned messages ready at once.
    pub(super) fn end_delays(&mut self, is_selected: impl Fn(IndexEntry) -> bool) {
        self.delayed.retain(|Reverse((_, sequence))| {
            let found = self.slots.binary_search_by_key(sequence, |s| s.sequence);
            let is_selected = found.is_ok_and(|at| is_selected(self.slots[at].record));
            if is_selected {
                self.ready.push(Reverse(*sequence));
            }
            !is_selected
        });
    }

    /// Marks a message as processed, which releases its key.
    pub(super) fn finish(&mut self, sequence: u64) {
        let Some(slot) = self.slot(sequence) else {
            return;
        };

        slot.is_processed = true;
        let len = slot.len;
        match (slot.next, slot.key) {
            (Some(next), _) => self.ready.push(Reverse(next)),
            (None, Some(key)) => {
                self.newest.remove(&key);
            }
            (None, None) => {}
        }

        self.unprocessed_messages -= 1;
        self.unprocessed_bytes -= len;
        self.has_changed = true;
    }

    /// Removes the leading processed messages, and all others once they use half of the memory. Returns `true` if
    /// entries were read or processed since the last call.
    pub(super) fn advance(&mut self, keep_bytes: usize) -> bool {
        while self.slots.front().is_some_and(|slot| slot.is_processed) {
            self.slots.pop_front();
        }

        if self.slots.len() > 2 * self.unprocessed_messages
            || self.bytes.len() > 2 * self.unprocessed_bytes
        {
            self.slots.retain(|slot| !slot.is_processed);
            let mut end = 0;
            for slot in &mut self.slots {
                self.bytes
                    .copy_within(slot.start..slot.start + slot.len, end);
                slot.start = end;
                end += slot.len;
            }
            self.bytes.truncate(end);
            self.bytes.shrink_to(keep_bytes.max(end.saturating_mul(4)));
        }

        mem::take(&mut self.has_changed)
    }

    /// Returns the position before the first message.
    pub(super) fn position(&self) -> ReadPosition {
        self.slots.front().map_or(self.end, |slot| slot.before)
    }

    /// Replaces `out` with the processed ranges, including those of the previous owner that the lane has not reached.
    pub(super) fn list_processed(&self, out: &mut ProcessedRanges) {
        let unprocessed = self.slots.iter().filter(|slot| !slot.is_processed);
        let ends = unprocessed.clone().skip(1).map(|slot| slot.before.id);
        let own = unprocessed
            .map(|slot| slot.record.id)
            .zip(ends.chain([self.end.id]));
        let earlier = self
            .earlier
            .ranges
            .iter()
            .map(|&(after, through)| (after.max(self.end.id), through));

        out.anchor = self.earlier.anchor;
        out.ranges.clear();
        out.ranges.extend(
            own.chain(earlier)
                .filter(|(after, through)| after < through),
        );
    }

    /// Discards all messages.
    pub(super) fn clear(&mut self) {
        *self = Self {
            next_sequence: self.next_sequence,
            ..Self::default()
        };
    }

    fn slot(&mut self, sequence: u64) -> Option<&mut Slot> {
        let found = self.slots.binary_search_by_key(&sequence, |s| s.sequence);
        self.slots.get_mut(found.ok()?)
    }
}
