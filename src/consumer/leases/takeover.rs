//! A member's part in takeovers: it stamps its own renewals, and watches the [stamps](super::stamps) of the others.
//!
//! A short `lease_ttl` would also replace a dead owner quickly, but would revoke every partition in each failover.
//! Silence instead counts only while Redis answers. The script compares the stamp again before it removes a member.
//! Members see only the stamps that a renewal lists anyway, which in a large fleet are those of the owners.

use std::time::Duration;

use super::{
    client::LeaseClient,
    lease::Lease,
    rebalance::RenewalView,
    stamps::{Stamp, StampWatch, stamps_to_watch},
};
use crate::{
    base::{clock, fence::RenewalTime},
    error::Result,
    net::commands,
};

/// Does nothing for a member without a takeover timeout.
#[derive(Default)]
pub(super) struct Takeover {
    watch: StampWatch,
    /// The number of renewals that were sent.
    renewals: u64,
}

impl Takeover {
    /// Returns the stamp for a new renewal.
    pub(super) fn next_stamp(&mut self, lease: &Lease) -> Option<String> {
        let timeout = lease.takeover_timeout()?;
        self.renewals += 1;
        Some(Stamp::value(lease.token(), self.renewals, timeout))
    }

    /// Returns the stamps of the members that the next renewal removes.
    pub(super) fn take_silent(
        &mut self,
        client: &mut LeaseClient,
        timeout: Duration,
    ) -> Result<Vec<Stamp>> {
        // Only a removal is worth querying the history of a new connection first.
        let is_due = self.watch.has_overdue(clock::now());
        let Some(connection) = client.connection.current().filter(|_| is_due) else {
            return Ok(Vec::new());
        };

        let history = commands::history_id(connection, timeout)?;
        Ok(self.watch.take_silent(history, clock::now()))
    }

    /// Records the stamps of the other members.
    pub(super) fn watch(
        &mut self,
        client: &mut LeaseClient,
        view: &RenewalView,
        partitions: u32,
        timeout: Duration,
    ) {
        let lease = client.lease();
        if lease.takeover_timeout().is_none() {
            return;
        }

        let is_eligible = |p| lease.is_eligible(p, partitions);
        let stamps = stamps_to_watch(&view.stamps, &view.owners, lease.token(), is_eligible);
        if stamps.is_empty() {
            return self.restart();
        }
        match client.query(|c| commands::history_id(c, timeout)) {
            Some(history) => self.watch.record(stamps, history, clock::now()),
            None => self.restart(),
        }
    }

    /// Call after each failed request, because the other members may have been unable to renew too.
    pub(super) fn restart(&mut self) {
        self.watch.reset();
    }

    /// Returns the time until this member must store a new stamp, or may remove a silent member.
    pub(super) fn until_due(&self, lease: &Lease, sent: RenewalTime) -> Duration {
        let Some(timeout) = lease.takeover_timeout() else {
            return Duration::MAX;
        };
        // The other two thirds leave time for a request that times out, and for its retry.
        let own = (timeout / 3).saturating_sub(sent.elapsed());
        let other = self.watch.next_due().map(clock::until);
        own.min(other.unwrap_or(Duration::MAX))
    }
}
