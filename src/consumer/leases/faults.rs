//! Decides which partitions to offer to other instances because this instance cannot read them.
//!
//! The renewal script moves a declined partition only if another member accepts it. Otherwise this instance keeps
//! the lease, keeps retrying and stays unhealthy.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use crate::consumer::leases::mailbox::ReadFault;

/// After a handover, the instance accepts no further partitions for this many lease TTLs.
const COOLDOWN_TTLS: u32 = 10;

/// Tracks lanes that fail while lease renewal works.
#[derive(Debug, Default)]
pub(super) struct FaultTracker {
    since: HashMap<u32, Instant>,
    unreadable: BTreeSet<u32>,
    cooldown_until: Option<Instant>,
    /// When each partition's lane failed to start.
    start_failures: HashMap<u32, Instant>,
}

impl FaultTracker {
    /// Records the current faults. Returns true if the set of unreadable partitions changed.
    pub(super) fn update(
        &mut self,
        faults: &HashMap<u32, ReadFault>,
        now: Instant,
        ttl: Duration,
    ) -> bool {
        self.since.retain(|p, _| faults.contains_key(p));
        let previous = std::mem::take(&mut self.unreadable);
        for (p, fault) in faults {
            let since = *self.since.entry(*p).or_insert(now);
            if now >= since + fault.grace(ttl) {
                self.unreadable.insert(*p);
            }
        }
        self.unreadable != previous
    }

    /// Restarts the grace periods. An outage that also affects renewal is not specific to a lane.
    pub(super) fn reset(&mut self) {
        self.since.clear();
        self.unreadable.clear();
    }

    /// Partitions whose fault has outlasted the grace period.
    pub(super) fn unreadable(&self) -> &BTreeSet<u32> {
        &self.unreadable
    }

    pub(super) fn on_start_failed(&mut self, partition: u32, now: Instant) {
        self.start_failures.insert(partition, now);
    }

    /// Returns the partitions whose lane has failed to start within `period`. Acquiring them at once would spin.
    pub(super) fn failed_starts(
        &mut self,
        now: Instant,
        period: Duration,
    ) -> impl Iterator<Item = u32> {
        self.start_failures
            .retain(|_, then| now.duration_since(*then) < period);
        self.start_failures.keys().copied()
    }

    pub(super) fn start_cooldown(&mut self, now: Instant, ttl: Duration) {
        self.cooldown_until = Some(now + COOLDOWN_TTLS * ttl);
    }

    /// Whether to decline further partitions. Rebalancing would otherwise replace each released partition with
    /// another one that fails in the same way.
    pub(super) fn declines_more(&self, now: Instant) -> bool {
        !self.unreadable.is_empty() || self.cooldown_until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock;

    #[test]
    fn only_uninterrupted_faults_count_and_the_cooldown_ends() {
        let start = clock::now();
        let ttl = Duration::from_secs(30);
        let at = |seconds| start + Duration::from_secs(seconds);
        let faults = HashMap::from([(3, ReadFault::Connect)]);
        let mut tracker = FaultTracker::default();
        assert!(!tracker.update(&faults, at(0), ttl));

        tracker.reset();
        for (seconds, changed) in [(10, false), (19, false), (20, true), (21, false)] {
            assert_eq!(tracker.update(&faults, at(seconds), ttl), changed);
        }

        tracker.start_cooldown(at(21), ttl);
        assert!(tracker.update(&HashMap::new(), at(22), ttl));
        assert!(tracker.declines_more(at(320)));
        assert!(!tracker.declines_more(at(321)));
    }
}
