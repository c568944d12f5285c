//! Gap detection: compares a read position with the stream's counters to find lost messages.
//!
//! Stream IDs are not consecutive, and `XREAD` does not report trimmed entries. A position therefore includes the
//! number of entries up to it, where known.
//!
//! The counters give that number only for the two ends of the stream, and no check finds a busy lane at either. A lane
//! therefore keeps the end that a check has seen, and compares its count when it has read that far.

use std::mem;

use crate::{
    consumer::{lane::GapCause, partition::ReadPosition},
    message::Prefix,
    net::commands::StreamInfo,
    wire::StreamId,
};

/// Earlier observations of a stream.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Observations {
    /// The stream's state at the previous check.
    pub(crate) previous: Option<StreamInfo>,
    /// Whether this lane reached the position by reading, as opposed to loading it.
    pub(crate) read_here: bool,
    /// Whether the stored position has also disappeared from the server.
    pub(crate) position_lost: bool,
    /// Whether the server has changed, which may have moved the position back.
    pub(crate) has_new_history: bool,
}

/// The result of a gap check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GapCheck {
    /// No gap. Holds the position's ordinal, if known.
    NoGap(Option<u64>),
    /// Messages are missing. Reading resumes at `at`.
    Gap {
        cause: GapCause,
        lost: Option<u64>,
        first: Option<StreamId>,
        at: ReadPosition,
    },
    /// The position is ahead of the stream and does not belong to it.
    Ahead,
}

/// Checks a read position for gaps.
///
/// Compares the server's count of added entries with the lane's count of read entries. The
/// difference is exact if the position is before the first remaining entry or at the end of the
/// stream. Otherwise a gap is only detected later, by a check or at the [`CheckedEnd`].
pub(crate) fn check_gap(
    position: ReadPosition,
    now: &StreamInfo,
    observed: &Observations,
) -> GapCheck {
    let ReadPosition { id, ordinal } = position;
    let gap = |cause, lost, first, id, ordinal| GapCheck::Gap {
        cause,
        lost,
        first,
        at: ReadPosition {
            id,
            ordinal: Some(ordinal),
        },
    };

    // The stream extended at least to the read position.
    let earlier = observed
        .previous
        .map(|previous| previous.grown_to(id, ordinal.unwrap_or_default()));

    // If nothing was ever removed, the entries already read must still exist.
    let may_be_trimmed = now.removed > 0 || ordinal.is_none_or(|n| n == 0);
    let same_stream = match now.first {
        Some(first) if id < first && !may_be_trimmed => false,
        _ => !observed.position_lost && earlier.is_none_or(|earlier| now.is_same_stream(&earlier)),
    };

    // Counters only decrease if the tail was lost or the stream was recreated.
    let rollback_cause = if now.added > 0 && same_stream {
        GapCause::TailLost
    } else {
        GapCause::Recreated
    };

    // All `upto` entries up to `end` were either read or removed.
    let compare = |upto: u64, first: Option<StreamId>, end: StreamId| match ordinal {
        Some(n) if n == upto => GapCheck::NoGap(ordinal),
        Some(n) if n < upto => gap(GapCause::Removed, Some(upto - n), first, end, upto),
        Some(_) => gap(rollback_cause, None, first, end, upto),
        None => gap(GapCause::Uncounted, None, first, end, upto),
    };

    // The start of a stream is valid in its replacement too, so only the earlier state shows the loss.
    if let Some(previous) = observed.previous.filter(|p| p.first.is_some())
        && (id == StreamId::MIN && !observed.has_new_history)
        && (now.added < previous.added || !now.is_same_stream(&previous))
    {
        return gap(rollback_cause, None, now.first, id, now.removed);
    }

    if id == StreamId::MIN && ordinal.is_none() {
        if observed.has_new_history && now.removed > 0 {
            // The lane cannot determine whether it had read all the removed entries.
            return gap(GapCause::Uncounted, None, now.first, id, now.removed);
        }
        // A new consumer starts with the remaining entries.
        return GapCheck::NoGap(Some(now.removed));
    }

    if id > now.last {
        let beginning = || {
            gap(
                GapCause::Recreated,
                None,
                now.first,
                StreamId::MIN,
                now.removed,
            )
        };

        let tail = || gap(GapCause::TailLost, None, None, now.last, now.added);
        return match ordinal {
            // The position is a start time later than all messages.
            _ if id.is_time_boundary() => GapCheck::NoGap(Some(now.added)),
            _ if now.added == 0 => beginning(),
            None if !observed.read_here => GapCheck::Ahead,
            Some(n) if n < now.added && !observed.read_here => GapCheck::Ahead,
            Some(n) if n < now.added => beginning(),
            _ if same_stream => tail(),
            _ => beginning(),
        };
    }

    if id == now.last {
        return match ordinal {
            None => GapCheck::NoGap(Some(now.added)),
            Some(_) => compare(now.added, None, id),
        };
    }

    // A start time, unlike the ID of an entry, can precede a stream that has lost nothing.
    let earlier_first = observed.previous.and_then(|previous| previous.first);
    let is_complete = now.removed == 0
        && !observed.position_lost
        && (earlier_first.is_none() || earlier_first == now.first);

    // The stream may also have lost exactly the entries that it had before that time.
    let precedes_start = |previous: StreamInfo| previous.last < id && previous.added == now.removed;
    let is_intact = is_complete || same_stream && observed.previous.is_some_and(precedes_start);
    if id.is_time_boundary() && ordinal.is_none() && is_intact && Some(id) < now.first {
        return GapCheck::NoGap(Some(now.removed));
    }

    // The count of a lane that is far behind can stay below that of a new stream.
    let is_replaced = observed.read_here && earlier.is_some_and(|e| !now.is_same_stream(&e));
    match now.first {
        // The stream is empty.
        None => compare(now.added, None, now.last),
        Some(first) if id < first => compare(now.removed, now.first, id),
        // The position is in the middle of the stream.
        Some(_) if is_replaced || ordinal > Some(now.added) => GapCheck::Gap {
            cause: rollback_cause,
            lost: None,
            first: None,
            at: ReadPosition { id, ordinal: None },
        },
        Some(_) => GapCheck::NoGap(ordinal),
    }
}

/// The end of the stream at an earlier check, while it is ahead of the lane.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct CheckedEnd {
    /// The last ID and its ordinal.
    end: Option<(StreamId, u64)>,
    /// Whether the previous end was removed before the lane read it.
    follows_removed_end: bool,
}

impl CheckedEnd {
    /// Records a check that has left the lane at `cursor`. An earlier end is kept, or a lane that stays behind would
    /// never reach one.
    pub(crate) fn record_check(&mut self, found: GapCheck, now: &StreamInfo, cursor: StreamId) {
        // The check has replaced the lane's count, which may now belong to another stream.
        if matches!(found, GapCheck::Gap { .. }) {
            *self = Self::default();
        }
        if now.last > cursor {
            self.end.get_or_insert((now.last, now.added));
        }
    }

    /// Returns the ID of the end, if a read up to `cursor` has reached it.
    #[inline]
    pub(crate) fn reached_at(&self, cursor: StreamId) -> Option<StreamId> {
        self.end.map(|(id, _)| id).filter(|id| *id <= cursor)
    }

    /// Forgets the end, and compares it with the read that has reached it. `base` is the lane's ordinal before that read,
    /// and `read` is its part up to the end.
    ///
    /// Returns the correct base, if the lane's is unknown or too low. The difference is the number of lost entries.
    pub(crate) fn compare(&mut self, base: Option<u64>, read: Prefix) -> Option<u64> {
        let (id, ordinal) = self.end.take()?;

        // Without the entry, the stream may have been replaced, or the gap may extend beyond the end. A later check
        // reveals the first, and a later end gives the whole count. However, frequent trims can remove every end.
        let is_removed = read.last != Some(id);
        let follows_removed_end = mem::replace(&mut self.follows_removed_end, is_removed);
        if is_removed && !follows_removed_end {
            return None;
        }

        // The lane's base is higher if a check has already counted a deletion beyond the end.
        let correct = ordinal.checked_sub(read.entries.into());
        correct.filter(|_| correct > base)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::consumer::lane::Gap;

    fn id(n: u64) -> StreamId {
        StreamId::new(n, 0)
    }

    fn position(n: u64, ordinal: impl Into<Option<u64>>) -> ReadPosition {
        ReadPosition {
            id: id(n),
            ordinal: ordinal.into(),
        }
    }

    /// `first` is ignored if `length` is 0.
    fn info(first: u64, last: u64, added: u64, length: u64) -> StreamInfo {
        StreamInfo {
            is_packed: false,
            entries: 0,
            newest: None,
            deleted: None,
            first: (length > 0).then(|| id(first)),
            last: id(last),
            added,
            removed: added - length,
        }
    }

    const STORED: Observations = Observations {
        previous: None,
        read_here: false,
        position_lost: false,
        has_new_history: false,
    };

    #[test]
    fn rollback_to_the_start_reports_removed_entries() {
        let check = |now, has_new_history| {
            let observed = Observations {
                has_new_history,
                ..STORED
            };
            check_gap(position(0, None), &now, &observed)
        };
        assert_eq!(check(info(7, 9, 9, 3), false), GapCheck::NoGap(Some(6)));
        assert_eq!(check(info(1, 9, 9, 9), true), GapCheck::NoGap(Some(0)));
        assert_eq!(
            check(info(7, 9, 9, 3), true),
            gap(GapCause::Uncounted, None, 7, position(0, 6))
        );
    }

    fn read(previous: StreamInfo) -> Observations {
        Observations {
            previous: Some(previous),
            read_here: true,
            position_lost: false,
            has_new_history: false,
        }
    }

    fn gap(
        cause: GapCause,
        lost: impl Into<Option<u64>>,
        first: impl Into<Option<u64>>,
        at: ReadPosition,
    ) -> GapCheck {
        GapCheck::Gap {
            cause,
            lost: lost.into(),
            first: first.into().map(id),
            at,
        }
    }

    #[track_caller]
    fn assert_checks(rows: &[(ReadPosition, StreamInfo, Observations, GapCheck)]) {
        for (position, now, observed, want) in rows {
            let got = check_gap(*position, now, observed);
            assert_eq!(got, *want, "{position:?} in {now:?}, {observed:?}");
        }
    }

    #[test]
    fn counts_removed_unread_entries() {
        use GapCause::{Removed, Uncounted};
        use GapCheck::NoGap;

        let hundred = info(1, 100, 100, 100);
        assert_checks(&[
            // No gap.
            (
                position(0, 0),
                info(1, 100, 100, 100),
                STORED,
                NoGap(Some(0)),
            ),
            (position(40, 40), hundred, STORED, NoGap(Some(40))),
            (position(100, 100), hundred, STORED, NoGap(Some(100))),
            (
                position(0, 0),
                StreamInfo::default(),
                STORED,
                NoGap(Some(0)),
            ),
            (
                position(0, None),
                StreamInfo::default(),
                STORED,
                NoGap(Some(0)),
            ),
            (
                position(0, None),
                info(96, 100, 100, 5),
                STORED,
                NoGap(Some(95)),
            ),
            (
                position(0, None),
                info(0, 100, 100, 0),
                STORED,
                NoGap(Some(100)),
            ),
            // Only entries that were read are removed.
            (
                position(40, 40),
                info(41, 100, 100, 60),
                STORED,
                NoGap(Some(40)),
            ),
            (
                position(100, 100),
                info(0, 100, 100, 0),
                STORED,
                NoGap(Some(100)),
            ),
            // Unread entries are removed.
            (
                position(10, 10),
                info(96, 100, 100, 5),
                STORED,
                gap(Removed, 85, 96, position(10, 95)),
            ),
            (
                position(0, 0),
                info(96, 100, 100, 5),
                STORED,
                gap(Removed, 95, 96, position(0, 95)),
            ),
            (
                position(10, 10),
                info(0, 100, 100, 0),
                STORED,
                gap(Removed, 90, None, position(100, 100)),
            ),
            // A deletion in the middle is detected at the end.
            (
                position(50, 50),
                info(1, 100, 100, 99),
                STORED,
                NoGap(Some(50)),
            ),
            (
                position(100, 99),
                info(1, 100, 100, 99),
                STORED,
                gap(Removed, 1, None, position(100, 100)),
            ),
            // The ordinal is unknown.
            (position(40, None), hundred, STORED, NoGap(None)),
            (position(100, None), hundred, STORED, NoGap(Some(100))),
            (
                position(10, None),
                info(96, 100, 100, 5),
                STORED,
                gap(Uncounted, None, 96, position(10, 95)),
            ),
            (
                position(10, None),
                info(0, 100, 100, 0),
                STORED,
                gap(Uncounted, None, None, position(100, 100)),
            ),
        ]);
    }

    #[test]
    fn read_resumes_at_stream_end_when_newest_entries_are_lost() {
        use GapCause::TailLost;

        let hundred = info(1, 100, 100, 100);
        assert_checks(&[
            (
                position(100, 100),
                info(1, 90, 90, 90),
                STORED,
                gap(TailLost, None, None, position(90, 90)),
            ),
            (
                position(100, None),
                info(1, 90, 90, 90),
                read(hundred),
                gap(TailLost, None, None, position(90, 90)),
            ),
            (
                position(100, 100),
                info(81, 90, 90, 10),
                read(info(91, 100, 100, 10)),
                gap(TailLost, None, None, position(90, 90)),
            ),
            // Later appends hide the lost tail.
            (
                position(100, 100),
                info(1, 101, 91, 91),
                read(hundred),
                gap(
                    TailLost,
                    None,
                    None,
                    ReadPosition {
                        id: id(100),
                        ordinal: None,
                    },
                ),
            ),
            (
                position(101, 101),
                info(1, 101, 91, 91),
                read(hundred),
                gap(TailLost, None, None, position(101, 91)),
            ),
        ]);
    }

    #[test]
    fn recreated_stream_is_read_from_beginning() {
        use GapCause::Recreated;

        let hundred = info(1, 100, 100, 100);
        assert_checks(&[
            (
                position(100, 100),
                StreamInfo::default(),
                read(hundred),
                gap(Recreated, None, None, position(0, 0)),
            ),
            (
                position(100, None),
                StreamInfo::default(),
                STORED,
                gap(Recreated, None, None, position(0, 0)),
            ),
            (
                position(100, 100),
                info(5, 7, 3, 3),
                Observations {
                    previous: Some(hundred),
                    ..STORED
                },
                gap(Recreated, None, 5, position(0, 0)),
            ),
            (
                position(100, 100),
                info(81, 90, 90, 10),
                Observations {
                    position_lost: true,
                    ..read(info(91, 100, 100, 10))
                },
                gap(Recreated, None, 81, position(0, 80)),
            ),
            (
                position(100, 100),
                info(1, 90, 100, 100),
                read(info(1, 50, 50, 50)),
                gap(Recreated, None, 1, position(0, 0)),
            ),
            (
                position(100, 100),
                info(200, 209, 10, 10),
                STORED,
                gap(Recreated, None, 200, position(100, 0)),
            ),
            (
                position(100, 100),
                info(7, 9, 500, 3),
                read(hundred),
                gap(Recreated, None, 7, position(0, 497)),
            ),
            (
                position(100, 100),
                info(200, 209, 10, 10),
                read(hundred),
                gap(Recreated, None, 200, position(100, 0)),
            ),
            (
                position(209, 110),
                info(200, 209, 10, 10),
                read(hundred),
                gap(Recreated, None, None, position(209, 10)),
            ),
            // The lane has read into the new stream, which is already longer than its count.
            (
                position(209, 110),
                info(200, 499, 300, 300),
                read(hundred),
                gap(Recreated, None, None, position(209, None)),
            ),
            // Without evidence of recreation, an operator must decide.
            (
                position(100, None),
                info(1, 90, 90, 90),
                STORED,
                GapCheck::Ahead,
            ),
            (
                position(100, 80),
                info(1, 90, 90, 90),
                STORED,
                GapCheck::Ahead,
            ),
            (position(u64::MAX, None), hundred, STORED, GapCheck::Ahead),
        ]);
    }
    #[test]
    fn future_start_time_is_not_a_gap() {
        let moment = ReadPosition {
            id: StreamId::new(200, 0).before(),
            ordinal: None,
        };
        for now in [StreamInfo::default(), info(1, 100, 100, 100)] {
            let fine = GapCheck::NoGap(Some(now.added));
            assert_eq!(check_gap(moment, &now, &STORED), fine);
            let counted = ReadPosition {
                ordinal: Some(now.added),
                ..moment
            };
            assert_eq!(check_gap(counted, &now, &read(now)), fine);
        }
    }

    #[test]
    fn display_includes_count_position_and_resume_point() {
        let gap = |lost, first, cause| Gap {
            topic: "orders".into(),
            consumer: "billing".into(),
            partition: 3.into(),
            position: id(10),
            first,
            lost,
            cause,
            resumes_after: id(95),
        };

        let text = gap(Some(85), Some(id(96)), GapCause::Removed).to_string();
        assert_eq!(
            text,
            "85 messages after 10-0 were trimmed or deleted before they were read; the first \
             message after the gap is 96-0"
        );
        let text = gap(None, None, GapCause::Removed).to_string();
        assert!(text.contains("unknown number"), "{text}");
        assert!(text.ends_with("reading resumes after 95-0"), "{text}");

        let passed = Gap {
            position: id(95),
            ..gap(Some(85), None, GapCause::Removed)
        };
        assert_eq!(
            passed.to_string(),
            "85 messages were trimmed or deleted before they were read; reading resumes after 95-0"
        );

        for (cause, singular) in [
            (GapCause::Removed, "deleted before it was read"),
            (GapCause::TailLost, "1 message is missing"),
            (GapCause::Failover, "1 message was lost"),
        ] {
            let text = gap(Some(1), None, cause).to_string();
            assert!(text.contains(singular), "{text}");
        }
    }

    /// A model of a stream and a reader that tracks the true number of lost entries.
    #[derive(Default)]
    struct Model {
        entries: BTreeSet<u64>,
        last: u64,
        added: u64,
        reader: u64,
        counted: Option<u64>,
        unread_lost: u64,
        reported: u64,
        previous: Option<StreamInfo>,
        end: CheckedEnd,
    }

    #[derive(Clone, Copy, Debug)]
    enum Op {
        Add(u64),
        Trim(usize),
        Delete(usize),
        Read(usize),
        Check,
    }

    fn act() -> impl Strategy<Value = Op> {
        prop_oneof![
            3 => (1..4u64).prop_map(Op::Add),
            1 => (0..8usize).prop_map(Op::Trim),
            1 => (0..8usize).prop_map(Op::Delete),
            2 => (1..6usize).prop_map(Op::Read),
            2 => Just(Op::Check),
        ]
    }

    impl Model {
        fn counted() -> Self {
            Self {
                counted: Some(0),
                ..Self::default()
            }
        }

        fn add(&mut self, step: u64) {
            self.last += step;
            self.added += 1;
            self.entries.insert(self.last);
        }

        fn trim(&mut self, entries: usize) {
            let gone: Vec<u64> = self.entries.iter().take(entries).copied().collect();
            for n in gone {
                self.remove(n);
            }
        }

        fn read(&mut self, count: usize) {
            let next = self.entries.range(self.reader + 1..).take(count);
            let next: Vec<_> = next.map(|n| id(*n)).collect();
            let Some(cursor) = next.last() else {
                return;
            };

            if let Some(end) = self.end.reached_at(*cursor) {
                let prefix = &next[..next.partition_point(|id| *id <= end)];
                let read = Prefix {
                    entries: prefix.len() as u32,
                    last: prefix.last().copied(),
                };
                if let Some(base) = self.end.compare(self.counted, read) {
                    self.reported += base - self.counted.unwrap_or(base);
                    self.counted = Some(base);
                }
            }

            self.reader = cursor.ms();
            self.counted = self.counted.map(|n| n + next.len() as u64);
        }

        /// Reads one entry while another is added, so that the lane stays as far behind. Checks after every third read.
        fn follow(&mut self, entries: usize) {
            for n in 1..=entries {
                self.add(1);
                self.read(1);
                if n % 3 == 0 {
                    self.check();
                }
            }
        }

        fn remove(&mut self, n: u64) {
            if self.entries.remove(&n) && n > self.reader {
                self.unread_lost += 1;
            }
        }

        fn info(&self) -> StreamInfo {
            StreamInfo {
                is_packed: false,
                entries: 0,
                newest: None,
                deleted: None,
                first: self.entries.first().map(|n| id(*n)),
                last: id(self.last),
                added: self.added,
                removed: self.added - self.entries.len() as u64,
            }
        }

        /// Runs a gap check. Returns `true` if all losses so far must have been reported.
        fn check(&mut self) -> bool {
            let now = self.info();
            let position = ReadPosition {
                id: id(self.reader),
                ordinal: self.counted,
            };
            let observed = Observations {
                previous: self.previous,
                read_here: true,
                position_lost: false,
                has_new_history: false,
            };
            if let Some(previous) = self.previous {
                assert!(now.is_same_stream(&previous), "{now:?} {previous:?}");
            }

            self.previous = Some(now);
            let found = check_gap(position, &now, &observed);
            let at = match found {
                GapCheck::NoGap(ordinal) => ReadPosition {
                    ordinal,
                    ..position
                },
                GapCheck::Gap {
                    cause, lost, at, ..
                } => {
                    assert_eq!(cause, GapCause::Removed);
                    self.reported += lost.unwrap();
                    at
                }
                GapCheck::Ahead => panic!("the position cannot be ahead in this model"),
            };

            self.reader = at.id.ms();
            self.counted = at.ordinal;
            self.end.record_check(found, &now, at.id);
            assert_eq!(
                check_gap(at, &now, &observed),
                GapCheck::NoGap(at.ordinal),
                "a gap must be reported only once"
            );
            self.reader >= self.last || self.entries.first().is_none_or(|f| self.reader < *f)
        }
    }

    /// Returns a model whose lane has read one entry, and was `backlog` entries behind at a check.
    fn behind(backlog: u64) -> Model {
        let mut w = Model::counted();
        (0..=backlog).for_each(|_| w.add(1));
        w.read(1);
        w.check();
        w
    }

    #[test]
    fn trim_past_the_checked_end_is_reported_in_one_piece() {
        let mut w = behind(10);
        (0..20).for_each(|_| w.add(1));
        w.trim(16);

        while w.reported == 0 && w.added < 100 {
            w.follow(3);
        }
        assert_eq!(w.reported, 15);
    }

    #[test]
    fn trims_are_reported_although_they_remove_every_checked_end() {
        let mut w = behind(10);
        for _ in 0..10 {
            let earlier = w.unread_lost;
            (0..20).for_each(|_| w.add(1));
            w.trim(w.entries.len() - 10);
            w.follow(3);

            assert!((earlier..w.unread_lost).contains(&w.reported));
        }
    }

    #[test]
    fn end_of_a_replaced_stream_reports_nothing() {
        let mut end = CheckedEnd::default();
        end.record_check(GapCheck::NoGap(Some(40)), &info(1, 100, 100, 100), id(40));
        let mut checked = end;

        // A read finds the new stream first.
        assert_eq!(end.reached_at(id(200)), Some(id(100)));
        assert_eq!(end.compare(Some(40), Prefix::default()), None);

        // A check finds it first.
        let recreated = gap(GapCause::Recreated, None, 200, position(40, 0));
        checked.record_check(recreated, &info(200, 209, 10, 10), id(40));
        assert_eq!(checked.reached_at(id(208)), None);
    }

    #[test]
    fn lane_that_stays_behind_gets_its_ordinal() {
        let mut w = behind(10);
        w.counted = None;

        w.follow(10);
        assert_eq!((w.counted, w.reported), (Some(11), 0));
    }

    proptest! {
        /// Reported losses never exceed actual losses, and equal them whenever an exact count is
        /// possible. A lane that never catches up gets that count too.
        #[test]
        fn reported_losses_match_actual_losses(acts in prop::collection::vec(act(), 0..60)) {
            let mut w = Model::counted();
            for act in acts {
                match act {
                    Op::Add(step) => w.add(step),
                    Op::Trim(n) => w.trim(n),
                    Op::Delete(n) => {
                        if let Some(n) = w.entries.iter().nth(n).copied() {
                            w.remove(n);
                        }
                    }
                    Op::Read(n) => w.read(n),
                    Op::Check => {
                        let certain = w.check();
                        prop_assert!(!certain || w.reported == w.unread_lost,
                            "reported {} of {}", w.reported, w.unread_lost);
                    }
                }
                prop_assert!(w.reported <= w.unread_lost);
            }

            // Each of two ends takes one backlog, and the wait for a check.
            w.add(1);
            let backlog = w.entries.range(w.reader + 1..).count();
            w.follow(2 * (backlog + 3));
            prop_assert_eq!(w.reported, w.unread_lost);
        }
    }
}
