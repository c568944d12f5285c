//! The counters of lanes, which must stay visible after their partition has moved.

use crate::metrics::{HistogramSnapshot, LaneCounter, LaneEvents, LaneStats};

/// The sum of the counters of some lanes.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counters {
    pub(crate) handled: u64,
    pub(crate) filtered: u64,
    pub(crate) durations: HistogramSnapshot,
    pub(crate) sizes: HistogramSnapshot,
    pub(crate) ages: HistogramSnapshot,
    pub(crate) events: LaneEvents,
}

impl Counters {
    /// Adds the counters of a lane and its workers.
    pub(crate) fn plus(self, lane: &LaneStats) -> Self {
        Self {
            handled: self.handled + lane.get(LaneCounter::Handled),
            filtered: self.filtered + lane.get(LaneCounter::Filtered),
            durations: lane.fold(self.durations, |sum, s| sum.plus(s.durations.snapshot())),
            sizes: lane.fold(self.sizes, |sum, s| sum.plus(s.sizes.snapshot())),
            ages: lane.fold(self.ages, |sum, s| sum.plus(s.ages.snapshot())),
            events: self.events.plus(lane),
        }
    }

    pub(crate) fn merge(self, other: Self) -> Self {
        Self {
            handled: self.handled + other.handled,
            filtered: self.filtered + other.filtered,
            durations: self.durations.plus(other.durations),
            sizes: self.sizes.plus(other.sizes),
            ages: self.ages.plus(other.ages),
            events: self.events.merge(other.events),
        }
    }
}
