//! The rare events of a lane, which must stay visible after its partition has moved.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use super::{LaneCounter, LaneStats};
use crate::base::clock;

/// The losses and dead letters of one or more lanes of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LaneEvents {
    pub(crate) skipped: u64,
    pub(crate) dead_lettered: u64,
    pub(crate) dead_letters_evicted: u64,
    pub(crate) payload_missing: u64,
    pub(crate) gaps: u64,
    pub(crate) unknown_gaps: u64,
    pub(crate) lost: u64,
    // The time of the last such event on the coarse clock; 0 if there was none.
    gap_ms: u64,
    payload_missing_ms: u64,
    skipped_ms: u64,
}

impl LaneEvents {
    /// Adds the events of a lane and its workers.
    pub(crate) fn plus(self, lane: &LaneStats) -> Self {
        lane.fold(self, |sum, stats| {
            let count = |counter: LaneCounter| stats.counters[counter as usize].load(Relaxed);
            sum.merge(Self {
                skipped: count(LaneCounter::Skipped),
                dead_lettered: count(LaneCounter::DeadLettered),
                dead_letters_evicted: count(LaneCounter::DeadLettersEvicted),
                payload_missing: count(LaneCounter::PayloadMissing),
                gaps: count(LaneCounter::Gaps),
                unknown_gaps: count(LaneCounter::UnsizedGaps),
                lost: count(LaneCounter::Lost),
                gap_ms: stats.last_gap_ms.load(Relaxed),
                payload_missing_ms: stats.payload_missing_ms.load(Relaxed),
                skipped_ms: stats.skipped_ms.load(Relaxed),
            })
        })
    }

    /// Adds the counts, and keeps the later times.
    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            skipped: self.skipped + other.skipped,
            dead_lettered: self.dead_lettered + other.dead_lettered,
            dead_letters_evicted: self.dead_letters_evicted + other.dead_letters_evicted,
            payload_missing: self.payload_missing + other.payload_missing,
            gaps: self.gaps + other.gaps,
            unknown_gaps: self.unknown_gaps + other.unknown_gaps,
            lost: self.lost + other.lost,
            gap_ms: self.gap_ms.max(other.gap_ms),
            payload_missing_ms: self.payload_missing_ms.max(other.payload_missing_ms),
            skipped_ms: self.skipped_ms.max(other.skipped_ms),
        }
    }

    pub(crate) fn since_gap(&self) -> Option<Duration> {
        elapsed(self.gap_ms)
    }

    pub(crate) fn since_payload_missing(&self) -> Option<Duration> {
        elapsed(self.payload_missing_ms)
    }

    pub(crate) fn since_skip(&self) -> Option<Duration> {
        elapsed(self.skipped_ms)
    }
}

fn elapsed(at_ms: u64) -> Option<Duration> {
    (at_ms > 0).then(|| Duration::from_millis(clock::coarse_ms().saturating_sub(at_ms)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_the_counts_and_keeps_the_latest_time() {
        let mut events = LaneEvents::default();
        for (at_ms, lost) in [(5, Some(10)), (7, None), (6, Some(20))] {
            let lane = LaneStats::default();
            lane.record_gap(lost, true);
            lane.last_gap_ms.store(at_ms, Relaxed);
            lane.for_worker(0).add(LaneCounter::DeadLettersEvicted, 2);
            events = events.plus(&lane);
        }

        let expected = LaneEvents {
            gaps: 3,
            unknown_gaps: 1,
            lost: 30,
            dead_letters_evicted: 6,
            gap_ms: 7,
            ..LaneEvents::default()
        };
        assert_eq!(events, expected);
    }
}
