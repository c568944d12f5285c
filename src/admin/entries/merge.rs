//! Merges the entries that a tail has read from each partition.

use std::collections::{HashMap, VecDeque};

use super::StoredEntry;
use crate::{
    admin::paging::MAX_PAGE_BYTES,
    wire::{StreamId, partition_of},
};

/// The entries of a partition that were read, and wait for older entries of other partitions.
#[derive(Default)]
pub(super) struct ReadAhead {
    pub(super) entries: VecDeque<StoredEntry>,
    /// The `COUNT` that suits the size of the entries in the last reply, unless that was empty.
    pub(super) count: Option<usize>,
    /// Whether the latest read has reached the end of the stream.
    pub(super) is_at_end: bool,
    /// Whether the partition needs no more reads.
    pub(super) is_complete: bool,
}

impl ReadAhead {
    /// Returns whether the buffer needs no read now, in a topic with this many partitions.
    pub(super) fn is_full(&self, partitions: usize) -> bool {
        self.count.is_some_and(|count| self.entries.len() >= count)
            && !self.awaits_millisecond(partitions)
    }

    pub(super) fn last_id(&self) -> Option<StreamId> {
        self.entries.back().map(StoredEntry::id)
    }

    /// Returns whether all entries have one millisecond, and the buffer has room for more of it.
    fn awaits_millisecond(&self, partitions: usize) -> bool {
        let ms = |entry: Option<&StoredEntry>| entry.map(|e| e.id.ms());
        let sizes = self.entries.iter().map(|e| e.size() + size_of_val(e));
        partitions > 1
            && ms(self.entries.front()) == ms(self.entries.back())
            && sizes.sum::<usize>() < MAX_PAGE_BYTES / partitions
    }
}

/// Removes the entries that no unread entry can precede, and returns them in order. That can be none.
///
/// A millisecond is returned at once if it fits into the buffers, because [`order_moved_keys`] needs all its entries.
pub(super) fn take_merged(buffers: &mut [ReadAhead]) -> Vec<StoredEntry> {
    let partitions = buffers.len();
    let unfinished = buffers.iter().filter(|b| !b.is_at_end && !b.is_complete);
    let limits = unfinished.filter_map(|buffer| {
        let (first, last) = (buffer.entries.front()?.id, buffer.last_id()?);
        let can_wait = first.ms() < last.ms() || buffer.awaits_millisecond(partitions);
        let is_split = partitions == 1 || !can_wait;
        Some((last.ms(), is_split.then_some(last.seq())))
    });
    let limit = limits.min().unwrap_or((u64::MAX, Some(u64::MAX)));

    let mut merged = Vec::new();
    for buffer in buffers {
        let is_due = |e: &StoredEntry| (e.id.ms(), Some(e.id.seq())) <= limit;
        let n = buffer.entries.partition_point(is_due);
        merged.extend(buffer.entries.drain(..n));
    }

    merged.sort_by_key(|e| (e.id, e.partition));
    for millisecond in merged.chunk_by_mut(|a, b| a.id.ms() == b.id.ms()) {
        order_moved_keys(millisecond, partitions as u32);
    }
    merged
}

/// Puts the entries in a key's old partition before those in its new one. Each partition stays in order.
///
/// `entries` have one millisecond, in which the sequence numbers of different partitions are unrelated.
fn order_moved_keys(entries: &mut [StoredEntry], partitions: u32) {
    let keyed = || entries.iter().filter(|e| !e.key().is_empty());
    let is_current = |e: &StoredEntry| partition_of(e.key().as_bytes(), partitions) == e.partition;
    if keyed().all(is_current) {
        return;
    }

    // If the topic has grown again, neither partition may be current. Added partitions have higher numbers.
    let rank = |e: &StoredEntry| (is_current(e), e.partition);
    let mut newest = HashMap::new();
    for entry in keyed() {
        let highest = newest.entry(entry.key().as_bytes()).or_insert((false, 0));
        *highest = rank(entry).max(*highest);
    }

    let moved = keyed().filter(|e| rank(e) < newest[e.key().as_bytes()]);
    let last_moved: HashMap<_, _> = moved.map(|e| (e.partition, e.id)).collect();
    entries.sort_by_key(|e| last_moved.get(&e.partition).is_none_or(|last| e.id > *last));
}
