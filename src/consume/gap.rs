//! Gap detection: compares a read position with the stream's counters to find lost messages.

use std::{fmt, sync::Arc};

use crate::StreamId;

use super::extent::Extent;

/// Messages that disappeared from a stream before the consumer read them.
///
/// Passed to the [`on_gap`](crate::ConsumerBuilder::on_gap) hook.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The topic.
    pub topic: Arc<str>,
    /// The consumer's name.
    pub consumer: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The last ID read before the gap.
    pub position: StreamId,
    /// The first remaining message after the gap. `None` if there is none, or if the gap was
    /// detected after the consumer had read past it.
    pub first: Option<StreamId>,
    /// The exact number of missing messages, or `None` if unknown.
    pub lost: Option<u64>,
    /// Why the messages are missing.
    pub cause: GapCause,
    /// Reading resumes after this ID.
    pub resumes: StreamId,
}

/// The cause of a [`Gap`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum GapCause {
    /// The messages were trimmed or deleted before they were read.
    Removed,
    /// Messages were removed, but possibly all of them had been read: the position has no entry
    /// count to compare with. This needs no alert and does not affect health.
    Uncounted,
    /// The server lost its most recent messages, for example in a failover or a restore. The
    /// remaining messages were already processed and are not redelivered.
    TailLost,
    /// The stream was deleted or flushed and then recreated. It is read from the beginning, except
    /// for entries that were already read.
    Recreated,
    /// The stored position was ahead of the stream and did not belong to it, so it was moved
    /// according to `PositionAhead`.
    Ahead,
}

impl Gap {
    /// Merges this gap with one that was detected later.
    pub(crate) fn and(self, other: Self) -> Self {
        let sum = self.lost.zip(other.lost);
        Self {
            lost: sum.map(|(one, more)| one + more),
            position: self.position,
            ..other
        }
    }
}

impl GapCause {
    /// Returns the remedy to append to the log message.
    pub(crate) fn advice(self) -> &'static str {
        match self {
            Self::Removed => "; raise MaxLen or consume faster",
            _ => "",
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, .. } = self;
        match self.lost {
            Some(1) => f.write_str("1 message")?,
            Some(n) => write!(f, "{n} messages")?,
            None => f.write_str("an unknown number of messages")?,
        }
        match self.cause {
            GapCause::Removed => write!(
                f,
                " after {position} were trimmed or deleted before they were read"
            )?,
            GapCause::Uncounted => write!(
                f,
                " after {position} were trimmed or deleted, and may or may not have been read"
            )?,
            GapCause::TailLost => write!(
                f,
                " are missing: the server lost the end of the stream, which had been read up \
                 to {position}"
            )?,
            GapCause::Recreated => write!(
                f,
                " may be missing: the stream was deleted and recreated after being read up \
                 to {position}"
            )?,
            GapCause::Ahead => write!(
                f,
                " may be missing: the stored position {position} was ahead of the stream"
            )?,
        }
        match self.first {
            Some(first) => write!(f, "; the first message after the gap is {first}"),
            None => write!(f, "; reading resumes after {}", self.resumes),
        }
    }
}

/// A read position and its ordinal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Place {
    /// The last ID read.
    pub(super) id: StreamId,
    /// The number of entries ever added up to and including `id`, if known.
    pub(super) ordinal: Option<u64>,
}

/// Earlier observations of a stream.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct Past {
    /// The stream's state at the previous check.
    pub(super) seen: Option<Extent>,
    /// Whether this lane reached the position by reading, as opposed to loading it.
    pub(super) read_here: bool,
    /// Whether the stored position has also disappeared from the server.
    pub(super) forgotten: bool,
}

/// The result of a gap check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// No gap. Holds the position's ordinal, if known.
    Fine(Option<u64>),
    /// Messages are missing. Reading resumes at `at`.
    Gap {
        cause: GapCause,
        lost: Option<u64>,
        first: Option<StreamId>,
        at: Place,
    },
    /// The position is ahead of the stream and does not belong to it.
    Ahead,
}

/// Checks a read position for gaps.
///
/// Compares the server's count of added entries with the lane's count of read entries. The
/// difference is exact if the position is before the first remaining entry or at the end of the
/// stream. Otherwise a gap is only detected by a later check.
pub(super) fn judge(place: Place, now: &Extent, past: &Past) -> Verdict {
    let Place { id, ordinal } = place;
    let gap = |cause, lost, first, id, ordinal| Verdict::Gap {
        cause,
        lost,
        first,
        at: Place {
            id,
            ordinal: Some(ordinal),
        },
    };
    // The stream extended at least to the read position.
    let then = past
        .seen
        .map(|seen| seen.grown_to(id, ordinal.unwrap_or_default()));
    // If nothing was ever removed, the entries already read must still exist.
    let ours_is_there = now.removed > 0 || ordinal.is_none_or(|n| n == 0);
    let one_life = match now.first {
        Some(first) if id < first && !ours_is_there => false,
        _ => !past.forgotten && then.is_none_or(|then| now.may_come_of(&then)),
    };
    // Counters only decrease if the tail was lost or the stream was recreated.
    let went_back = if now.added > 0 && one_life {
        GapCause::TailLost
    } else {
        GapCause::Recreated
    };
    // All `upto` entries up to `end` were either read or removed.
    let settle = |upto: u64, first: Option<StreamId>, end: StreamId| match ordinal {
        Some(n) if n == upto => Verdict::Fine(ordinal),
        Some(n) if n < upto => gap(GapCause::Removed, Some(upto - n), first, end, upto),
        Some(_) => gap(went_back, None, first, end, upto),
        None => gap(GapCause::Uncounted, None, first, end, upto),
    };
    if id == StreamId::MIN && ordinal.is_none() {
        // A new consumer starts with the remaining entries.
        return Verdict::Fine(Some(now.removed));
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
            _ if id.is_moment() => Verdict::Fine(Some(now.added)),
            _ if now.added == 0 => beginning(),
            None if !past.read_here => Verdict::Ahead,
            Some(n) if n < now.added && !past.read_here => Verdict::Ahead,
            Some(n) if n < now.added => beginning(),
            _ if one_life => tail(),
            _ => beginning(),
        };
    }
    if id == now.last {
        return match ordinal {
            None => Verdict::Fine(Some(now.added)),
            Some(_) => settle(now.added, None, id),
        };
    }
    match now.first {
        // The stream is empty.
        None => settle(now.added, None, now.last),
        Some(first) if id < first => settle(now.removed, now.first, id),
        // The position is in the middle of the stream.
        Some(_) => match ordinal {
            Some(n) if n > now.added => Verdict::Gap {
                cause: went_back,
                lost: None,
                first: None,
                at: Place { id, ordinal: None },
            },
            _ => Verdict::Fine(ordinal),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn id(n: u64) -> StreamId {
        StreamId::new(n, 0)
    }

    fn place(n: u64, ordinal: impl Into<Option<u64>>) -> Place {
        Place {
            id: id(n),
            ordinal: ordinal.into(),
        }
    }

    /// `first` is ignored if `length` is 0.
    fn extent(first: u64, last: u64, added: u64, length: u64) -> Extent {
        Extent {
            newest: None,
            deleted: None,
            first: (length > 0).then(|| id(first)),
            last: id(last),
            added,
            removed: added - length,
        }
    }

    const STORED: Past = Past {
        seen: None,
        read_here: false,
        forgotten: false,
    };

    fn read(seen: Extent) -> Past {
        Past {
            seen: Some(seen),
            read_here: true,
            forgotten: false,
        }
    }

    fn gap(
        cause: GapCause,
        lost: impl Into<Option<u64>>,
        first: impl Into<Option<u64>>,
        at: Place,
    ) -> Verdict {
        Verdict::Gap {
            cause,
            lost: lost.into(),
            first: first.into().map(id),
            at,
        }
    }

    #[track_caller]
    fn judged(rows: &[(Place, Extent, Past, Verdict)]) {
        for (place, now, past, want) in rows {
            let got = judge(*place, now, past);
            assert_eq!(got, *want, "{place:?} in {now:?}, {past:?}");
        }
    }

    #[test]
    fn counts_removed_unread_entries() {
        use GapCause::{Removed, Uncounted};
        use Verdict::Fine;
        let hundred = extent(1, 100, 100, 100);
        judged(&[
            // No gap.
            (place(0, 0), extent(1, 100, 100, 100), STORED, Fine(Some(0))),
            (place(40, 40), hundred, STORED, Fine(Some(40))),
            (place(100, 100), hundred, STORED, Fine(Some(100))),
            (place(0, 0), Extent::default(), STORED, Fine(Some(0))),
            (place(0, None), Extent::default(), STORED, Fine(Some(0))),
            (
                place(0, None),
                extent(96, 100, 100, 5),
                STORED,
                Fine(Some(95)),
            ),
            (
                place(0, None),
                extent(0, 100, 100, 0),
                STORED,
                Fine(Some(100)),
            ),
            // Only entries that were read are removed.
            (
                place(40, 40),
                extent(41, 100, 100, 60),
                STORED,
                Fine(Some(40)),
            ),
            (
                place(100, 100),
                extent(0, 100, 100, 0),
                STORED,
                Fine(Some(100)),
            ),
            // Unread entries are removed.
            (
                place(10, 10),
                extent(96, 100, 100, 5),
                STORED,
                gap(Removed, 85, 96, place(10, 95)),
            ),
            (
                place(0, 0),
                extent(96, 100, 100, 5),
                STORED,
                gap(Removed, 95, 96, place(0, 95)),
            ),
            (
                place(10, 10),
                extent(0, 100, 100, 0),
                STORED,
                gap(Removed, 90, None, place(100, 100)),
            ),
            // A deletion in the middle is detected at the end.
            (
                place(50, 50),
                extent(1, 100, 100, 99),
                STORED,
                Fine(Some(50)),
            ),
            (
                place(100, 99),
                extent(1, 100, 100, 99),
                STORED,
                gap(Removed, 1, None, place(100, 100)),
            ),
            // The ordinal is unknown.
            (place(40, None), hundred, STORED, Fine(None)),
            (place(100, None), hundred, STORED, Fine(Some(100))),
            (
                place(10, None),
                extent(96, 100, 100, 5),
                STORED,
                gap(Uncounted, None, 96, place(10, 95)),
            ),
            (
                place(10, None),
                extent(0, 100, 100, 0),
                STORED,
                gap(Uncounted, None, None, place(100, 100)),
            ),
        ]);
    }

    #[test]
    fn lost_tail_resumes_at_remaining_end() {
        use GapCause::TailLost;
        let hundred = extent(1, 100, 100, 100);
        judged(&[
            (
                place(100, 100),
                extent(1, 90, 90, 90),
                STORED,
                gap(TailLost, None, None, place(90, 90)),
            ),
            (
                place(100, None),
                extent(1, 90, 90, 90),
                read(hundred),
                gap(TailLost, None, None, place(90, 90)),
            ),
            (
                place(100, 100),
                extent(81, 90, 90, 10),
                read(extent(91, 100, 100, 10)),
                gap(TailLost, None, None, place(90, 90)),
            ),
            // Later appends hide the lost tail.
            (
                place(100, 100),
                extent(1, 101, 91, 91),
                read(hundred),
                gap(
                    TailLost,
                    None,
                    None,
                    Place {
                        id: id(100),
                        ordinal: None,
                    },
                ),
            ),
            (
                place(101, 101),
                extent(1, 101, 91, 91),
                read(hundred),
                gap(TailLost, None, None, place(101, 91)),
            ),
        ]);
    }

    #[test]
    fn recreated_stream_is_read_from_beginning() {
        use GapCause::Recreated;
        let hundred = extent(1, 100, 100, 100);
        judged(&[
            (
                place(100, 100),
                Extent::default(),
                read(hundred),
                gap(Recreated, None, None, place(0, 0)),
            ),
            (
                place(100, None),
                Extent::default(),
                STORED,
                gap(Recreated, None, None, place(0, 0)),
            ),
            (
                place(100, 100),
                extent(5, 7, 3, 3),
                Past {
                    seen: Some(hundred),
                    ..STORED
                },
                gap(Recreated, None, 5, place(0, 0)),
            ),
            (
                place(100, 100),
                extent(81, 90, 90, 10),
                Past {
                    forgotten: true,
                    ..read(extent(91, 100, 100, 10))
                },
                gap(Recreated, None, 81, place(0, 80)),
            ),
            (
                place(100, 100),
                extent(1, 90, 100, 100),
                read(extent(1, 50, 50, 50)),
                gap(Recreated, None, 1, place(0, 0)),
            ),
            (
                place(100, 100),
                extent(200, 209, 10, 10),
                STORED,
                gap(Recreated, None, 200, place(100, 0)),
            ),
            (
                place(100, 100),
                extent(7, 9, 500, 3),
                read(hundred),
                gap(Recreated, None, 7, place(0, 497)),
            ),
            (
                place(100, 100),
                extent(200, 209, 10, 10),
                read(hundred),
                gap(Recreated, None, 200, place(100, 0)),
            ),
            (
                place(209, 110),
                extent(200, 209, 10, 10),
                read(hundred),
                gap(Recreated, None, None, place(209, 10)),
            ),
            // Without evidence of recreation, an operator must decide.
            (
                place(100, None),
                extent(1, 90, 90, 90),
                STORED,
                Verdict::Ahead,
            ),
            (
                place(100, 80),
                extent(1, 90, 90, 90),
                STORED,
                Verdict::Ahead,
            ),
            (place(u64::MAX, None), hundred, STORED, Verdict::Ahead),
        ]);
    }
    #[test]
    fn future_start_time_is_not_a_gap() {
        let moment = Place {
            id: StreamId::new(200, 0).before(),
            ordinal: None,
        };
        for now in [Extent::default(), extent(1, 100, 100, 100)] {
            let fine = Verdict::Fine(Some(now.added));
            assert_eq!(judge(moment, &now, &STORED), fine);
            let counted = Place {
                ordinal: Some(now.added),
                ..moment
            };
            assert_eq!(judge(counted, &now, &read(now)), fine);
        }
    }

    #[test]
    fn display_includes_count_position_and_resume_point() {
        let gap = |lost, first, cause| Gap {
            topic: "orders".into(),
            consumer: "billing".into(),
            partition: 3,
            position: id(10),
            first,
            lost,
            cause,
            resumes: id(95),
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
    }

    /// A model of a stream and a reader that tracks the true number of lost entries.
    #[derive(Default)]
    struct World {
        entries: BTreeSet<u64>,
        last: u64,
        added: u64,
        reader: u64,
        counted: Option<u64>,
        unread_lost: u64,
        told: u64,
        seen: Option<Extent>,
    }

    #[derive(Clone, Copy, Debug)]
    enum Act {
        Add(u64),
        Trim(usize),
        Delete(usize),
        Read(usize),
        Look,
    }

    fn act() -> impl Strategy<Value = Act> {
        prop_oneof![
            3 => (1..4u64).prop_map(Act::Add),
            1 => (0..8usize).prop_map(Act::Trim),
            1 => (0..8usize).prop_map(Act::Delete),
            2 => (1..6usize).prop_map(Act::Read),
            2 => Just(Act::Look),
        ]
    }

    impl World {
        fn remove(&mut self, n: u64) {
            if self.entries.remove(&n) && n > self.reader {
                self.unread_lost += 1;
            }
        }

        fn extent(&self) -> Extent {
            Extent {
                newest: None,
                deleted: None,
                first: self.entries.first().map(|n| id(*n)),
                last: id(self.last),
                added: self.added,
                removed: self.added - self.entries.len() as u64,
            }
        }

        /// Runs a gap check. Returns `true` if all losses so far must have been reported.
        fn look(&mut self) -> bool {
            let now = self.extent();
            let place = Place {
                id: id(self.reader),
                ordinal: self.counted,
            };
            let past = Past {
                seen: self.seen,
                read_here: true,
                forgotten: false,
            };
            if let Some(seen) = self.seen {
                assert!(now.may_come_of(&seen), "{now:?} {seen:?}");
            }
            self.seen = Some(now);
            let at = match judge(place, &now, &past) {
                Verdict::Fine(ordinal) => Place { ordinal, ..place },
                Verdict::Gap {
                    cause, lost, at, ..
                } => {
                    assert_eq!(cause, GapCause::Removed);
                    self.told += lost.unwrap();
                    at
                }
                Verdict::Ahead => panic!("the position cannot be ahead in this model"),
            };
            self.reader = at.id.ms();
            self.counted = at.ordinal;
            assert_eq!(
                judge(at, &now, &past),
                Verdict::Fine(at.ordinal),
                "a gap must be reported only once"
            );
            self.reader >= self.last || self.entries.first().is_none_or(|f| self.reader < *f)
        }
    }

    proptest! {
        /// Reported losses never exceed actual losses, and equal them whenever an exact count is
        /// possible.
        #[test]
        fn reported_losses_match_actual_losses(acts in prop::collection::vec(act(), 0..60)) {
            let mut w = World { counted: Some(0), ..World::default() };
            for act in acts {
                match act {
                    Act::Add(step) => {
                        w.last += step;
                        w.added += 1;
                        w.entries.insert(w.last);
                    }
                    Act::Trim(n) => {
                        let gone: Vec<u64> = w.entries.iter().take(n).copied().collect();
                        for n in gone {
                            w.remove(n);
                        }
                    }
                    Act::Delete(n) => {
                        if let Some(n) = w.entries.iter().nth(n).copied() {
                            w.remove(n);
                        }
                    }
                    Act::Read(n) => {
                        let next = w.entries.range(w.reader + 1..).take(n);
                        let next: Vec<u64> = next.copied().collect();
                        w.reader = next.last().copied().unwrap_or(w.reader);
                        w.counted = w.counted.map(|c| c + next.len() as u64);
                    }
                    Act::Look => {
                        let certain = w.look();
                        prop_assert!(w.told <= w.unread_lost);
                        prop_assert!(!certain || w.told == w.unread_lost,
                            "reported {} of {}", w.told, w.unread_lost);
                    }
                }
            }
        }
    }
}
