//! Detects the messages that a tail misses, by comparing its reads with the stream's counters.
//!
//! `XREAD` does not report deleted entries. The counters give the number of messages up to an ID only at the two ends of
//! a stream, so a tail that starts in the middle has a lower bound until it reaches an end.

use std::mem;

use crate::{net::commands::StreamInfo, wire::StreamId};

/// The most gaps that are kept for a partition. Later ones are added to the last.
const MAX_GAPS: usize = 16;

/// Messages of a partition that were trimmed or deleted before a tail read them; see
/// [`Tail::take_gaps`](super::Tail::take_gaps).
///
/// Redis does not record the IDs of trimmed messages, so their number can be a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TailGap {
    /// The partition.
    pub partition: u32,
    /// The missing messages have higher IDs than this.
    pub after: StreamId,
    /// The partition's oldest message when the gap was detected, or `None` if it was empty.
    pub oldest: Option<StreamId>,
    /// The lowest possible number of missing messages. If it is 0, the tail may have missed nothing.
    pub min_lost: u64,
    /// The highest possible number of missing messages.
    pub max_lost: u64,
}

/// An ID, and the number of messages that were ever added up to and including it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct CountedId {
    id: StreamId,
    ordinal: u64,
}

impl CountedId {
    /// Returns the ID before the oldest message.
    fn front(info: &StreamInfo) -> Self {
        Self {
            id: info.first.map_or(info.last, StreamId::before),
            ordinal: info.removed,
        }
    }

    fn end(info: &StreamInfo) -> Self {
        Self {
            id: info.last,
            ordinal: info.added,
        }
    }
}

/// Counts the messages that a tail reads from one partition.
pub(super) struct GapCounter {
    partition: u32,
    /// Every message up to here is read, reported or before the start.
    cursor: CountedId,
    /// The last ID of the tail. Later messages do not count.
    limit: StreamId,
    /// If false, the cursor's ordinal is a lower bound.
    is_exact: bool,
    /// Whether a deletion has passed a cursor that is not exact.
    is_overtaken: bool,
    /// An earlier end of the stream. It is kept until the cursor reaches it, so no gap spans the initial end.
    end: CountedId,
    /// The highest ID that `XDEL` had deleted at the last check.
    deleted: Option<StreamId>,
    /// The number of removed messages at the last check.
    removed: u64,
    gaps: Vec<TailGap>,
}

impl GapCounter {
    /// Starts after the ID `start`, with a gap if later messages are already missing.
    pub(super) fn new(partition: u32, start: StreamId, limit: StreamId, info: &StreamInfo) -> Self {
        let front = CountedId::front(info);
        let (ordinal, is_exact) = if start >= info.last {
            (info.added, start == info.last)
        } else {
            (info.removed, start <= front.id)
        };
        let mut counter = Self {
            partition,
            cursor: CountedId { id: start, ordinal },
            limit,
            is_exact,
            is_overtaken: false,
            end: CountedId::end(info),
            deleted: info.deleted,
            removed: info.removed,
            gaps: Vec::new(),
        };

        // The sequence number of a packed message is its ordinal.
        let is_last_trimmed = info.is_packed && start.seq() == info.removed;
        let min_lost = if start == StreamId::MIN {
            info.removed
        } else if info.deleted > Some(start) || info.first.is_none() && start < info.last {
            1
        } else if start < front.id && !is_last_trimmed {
            0
        } else {
            return counter;
        };

        // Redis records only the highest deleted ID, so any other deletion can be on either side of the limit.
        let is_deleted_later = info.deleted > Some(limit);
        let is_certain = front.id <= limit && !is_deleted_later;
        let max_lost = info.removed.saturating_sub(is_deleted_later.into());
        counter.report(info, if is_certain { min_lost } else { 0 }, max_lost);
        counter
    }

    pub(super) fn limit(&self) -> StreamId {
        self.limit
    }

    /// Returns whether the stream has had messages after the cursor, so that an empty read needs a check too.
    pub(super) fn expects_messages(&self) -> bool {
        self.cursor.id < self.end.id
    }

    /// Returns whether the stream has fewer messages than it had, and none is left to count as a gap.
    pub(super) fn is_cut_off(&self, info: &StreamInfo) -> bool {
        info.added < self.end.ordinal && !self.expects_messages()
    }

    /// Counts the messages of a read. `info` is from after that read.
    pub(super) fn record_read(&mut self, mut ids: &[StreamId], is_at_end: bool, info: &StreamInfo) {
        let front = CountedId::front(info);
        let has_new_deletion = mem::replace(&mut self.deleted, info.deleted) != info.deleted;
        let removed = info
            .removed
            .saturating_sub(mem::replace(&mut self.removed, info.removed));
        // The topic was deleted, or a failover has lost its newest messages.
        let has_shrunk = info.added < self.end.ordinal;
        let is_overtaken = has_shrunk
            || front.id > self.cursor.id
            || has_new_deletion && info.deleted > Some(self.cursor.id);
        self.is_overtaken |= is_overtaken;

        // Every message up to `reached` was either read or removed.
        let reached = ids.last().map_or(front.id, |last| front.id.max(*last));
        // `removed` also counts deletions after the oldest message, which this read may have returned.
        let has_holes = info.first.is_some() && info.deleted > info.first;

        // A limit in the middle of the stream has no ordinal, so a hole before it cannot be counted later.
        if is_overtaken && has_holes && self.limit < info.last && self.limit != self.end.id {
            let is_deleted_later = has_new_deletion && info.deleted > Some(self.limit);
            self.report(info, 0, removed.saturating_sub(is_deleted_later.into()));
        }

        let mut bounds = [
            (is_at_end || self.end.id <= reached).then_some(self.end),
            (!has_holes).then_some(front),
            (info.last <= reached).then_some(CountedId::end(info)),
        ];
        bounds.sort_unstable();

        for bound in bounds.into_iter().flatten() {
            let is_past_limit = bound.id > self.limit;
            if bound.id <= self.cursor.id || is_past_limit && bound.id > front.id && !has_shrunk {
                continue;
            }

            let read = ids.partition_point(|id| *id <= bound.id);
            ids = &ids[read..];
            let lost = bound
                .ordinal
                .saturating_sub(self.cursor.ordinal + read as u64);
            if self.is_exact {
                self.report(info, if is_past_limit { 0 } else { lost }, lost);
            } else if self.is_overtaken {
                self.report(info, 0, lost);
            }
            self.cursor = bound;
            self.is_exact = true;
        }

        if let Some(&id) = ids.last() {
            let mut ordinal = self.cursor.ordinal + ids.len() as u64;
            let has_offset = info.is_packed && (ordinal..=info.added).contains(&id.seq());
            if has_offset && !self.is_exact && !self.is_overtaken {
                ordinal = id.seq();
                self.is_exact = true;
            }
            self.cursor = CountedId { id, ordinal };
        }
        if !self.expects_messages() {
            self.end = CountedId::end(info);
        }
    }

    pub(super) fn take_gaps(&mut self) -> Vec<TailGap> {
        mem::take(&mut self.gaps)
    }

    fn report(&mut self, info: &StreamInfo, min_lost: u64, max_lost: u64) {
        if max_lost == 0 || self.cursor.id >= self.limit {
            return;
        }

        if let Some(last) = self.gaps.get_mut(MAX_GAPS - 1) {
            last.oldest = info.first;
            last.min_lost = last.min_lost.saturating_add(min_lost);
            last.max_lost = last.max_lost.saturating_add(max_lost);
        } else {
            self.gaps.push(TailGap {
                partition: self.partition,
                after: self.cursor.id,
                oldest: info.first,
                min_lost,
                max_lost,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    fn id(n: u64) -> StreamId {
        StreamId::new(n * 10, 0)
    }

    /// Returns a stream that has the messages `stored` of the messages from 1.
    fn info(stored: RangeInclusive<u64>) -> StreamInfo {
        StreamInfo {
            first: (!stored.is_empty()).then(|| id(*stored.start())),
            last: id(*stored.end()),
            added: *stored.end(),
            removed: stored.start() - 1,
            ..StreamInfo::default()
        }
    }

    #[test]
    fn trim_between_a_read_and_its_check_counts_only_unread_messages() {
        // Columns: the start, the read, the stream after it; each gap's position and range.
        for (start, read, stored, expected) in [
            (0, 1..=4, 5..=10, vec![]),
            (0, 1..=4, 3..=10, vec![]),
            (0, 1..=4, 7..=10, vec![(0, 2, 2)]),
            (0, 3..=6, 5..=10, vec![(0, 2, 2)]),
            (0, 1..=10, 15..=20, vec![(10, 4, 4)]),
            (0, 1..=4, 15..=20, vec![(0, 6, 6), (10, 4, 4)]),
            (5, 6..=8, 5..=10, vec![]),
            (5, 6..=10, 2..=20, vec![]),
            (5, 8..=9, 8..=10, vec![(5, 0, 7)]),
            (10, 13..=20, 13..=20, vec![(10, 2, 2)]),
        ] {
            let mut counter = GapCounter::new(0, id(start), StreamId::MAX, &info(1..=10));
            let ids: Vec<_> = read.clone().map(id).collect();
            counter.record_read(&ids, false, &info(stored.clone()));

            let gaps = counter.take_gaps().into_iter();
            let gaps = gaps.map(|gap| (gap.after.ms() / 10, gap.min_lost, gap.max_lost));
            assert_eq!(gaps.collect::<Vec<_>>(), expected, "{read:?} {stored:?}");
        }
    }

    #[test]
    fn gaps_that_are_never_taken_are_merged() {
        let mut counter = GapCounter::new(0, id(1), StreamId::MAX, &info(1..=1));
        for n in (3..=201).step_by(2) {
            counter.record_read(&[id(n)], true, &info(n..=n));
        }

        let gaps = counter.take_gaps();
        let lost: u64 = gaps.iter().map(|gap| gap.min_lost).sum();
        assert_eq!((gaps.len(), lost), (MAX_GAPS, 100));
    }
}
