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
        lane.fold(self, |mut sum, stats| {
            let count = |counter: LaneCounter| stats.counters[counter as usize].load(Relaxed);
            sum.skipped += count(LaneCounter::Skipped);
            sum.dead_lettered += count(LaneCounter::DeadLettered);
            sum.dead_letters_evicted += count(LaneCounter::DeadLettersEvicted);
            sum.payload_missing += count(LaneCounter::PayloadMissing);
            sum.gaps += count(LaneCounter::Gaps);
            sum.unknown_gaps += count(LaneCounter::UnsizedGaps);
            sum.lost += count(LaneCounter::Lost);

            let payload_missing_ms = stats.payload_missing_ms.load(Relaxed);
            sum.payload_missing_ms = sum.payload_missing_ms.max(payload_missing_ms);
            sum.gap_ms = sum.gap_ms.max(stats.last_gap_ms.load(Relaxed));
            sum.skipped_ms = sum.skipped_ms.max(stats.skipped_ms.load(Relaxed));
            sum
        })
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
