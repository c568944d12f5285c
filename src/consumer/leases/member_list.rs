//! Remembers the members between renewals.
//!
//! In a large fleet, most renewals list only the owners of partitions. If every instance read all
//! members after each change, the cost would be quadratic. Each instead waits for a random time that
//! grows with the fleet. The plan never uses this list.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::rebalance::RenewalView;
use crate::wire::LeaseHolder;

/// Each member adds this to the longest wait, so a fleet of any size reads the list about eight
/// times per second at most.
const DELAY_PER_MEMBER: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct MemberList {
    members: BTreeSet<LeaseHolder>,
    /// The checksum of the last complete list.
    checksum: u64,
    refresh_at: Option<Instant>,
}

impl MemberList {
    /// Returns when to read all members again, or `None` if they have not changed.
    pub(super) fn refresh_at(&self) -> Option<Instant> {
        self.refresh_at
    }

    /// Records the members of a renewal, and adds the known ones that it does not list.
    pub(super) fn merge(&mut self, view: &mut RenewalView, now: Instant) {
        if view.lists_all {
            self.members.clone_from(&view.members);
            self.checksum = view.checksum;
            self.refresh_at = None;
            return;
        }

        for owner in view.owners.values() {
            self.members.remove(owner);
        }
        self.members.append(&mut view.members);
        view.members.clone_from(&self.members);

        if view.checksum != self.checksum && self.refresh_at.is_none() {
            let longest = DELAY_PER_MEMBER * self.members.len() as u32;
            self.refresh_at = Some(now + longest.mul_f64(fastrand::f64()));
        }
    }
}
