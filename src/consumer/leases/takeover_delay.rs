//! Delays taking over a partition from a live `RedisEvents` member.
//!
//! Such a member deletes its lease first, and then finishes its batch and stores its position.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use super::rebalance::RenewalView;
use crate::wire::LeaseHolder;

/// Tracks the partitions that a foreign member may still be processing.
#[derive(Debug, Default)]
pub(super) struct TakeoverDelay {
    /// `None` before the first renewal, when any partition may just have been released.
    partitions: Option<HashMap<u32, ForeignLease>>,
}

#[derive(Debug, Default)]
struct ForeignLease {
    /// `None` if the partition was already unassigned at the first renewal.
    owner: Option<LeaseHolder>,
    released: Option<Instant>,
}

impl TakeoverDelay {
    /// The partitions that the next renewal must not acquire while a foreign member is live.
    pub(super) fn deferred(&self, count: u32, now: Instant, period: Duration) -> BTreeSet<u32> {
        let Some(partitions) = &self.partitions else {
            return (0..count).collect();
        };
        let waits = |lease: &ForeignLease| lease.released.is_none_or(|at| now < at + period);
        partitions
            .iter()
            .filter_map(|(p, lease)| waits(lease).then_some(*p))
            .collect()
    }

    /// Records the result of a renewal.
    pub(super) fn update(&mut self, view: &RenewalView, count: u32, now: Instant) {
        let unknown = || (0..count).map(|p| (p, ForeignLease::default())).collect();
        let partitions = self.partitions.get_or_insert_with(unknown);
        partitions.retain(|p, lease| {
            lease.released.get_or_insert(now);
            let is_live = lease
                .owner
                .as_ref()
                .is_none_or(|o| view.members.contains(o));
            is_live && !view.owners.contains_key(p)
        });

        for (p, owner) in view.owners.iter().filter(|(_, owner)| owner.is_foreign()) {
            let lease = ForeignLease {
                owner: Some(owner.clone()),
                released: None,
            };
            partitions.insert(*p, lease);
        }
    }
}
