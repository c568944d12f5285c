//! Detects changes of the members and leases between renewals.
//!
//! A script that changes the members or frees a lease appends a *wake-up* to a stream, which names the members that must
//! act (`prelude/wakeup.lua`). One thread waits for the streams of all consumers (`wakeups.rs`). A named member
//! renews at once. The others poll the length and the summary once, and renew if the length has changed or the summary
//! newly names them.
//!
//! A wake-up is only a hint, so a member polls at every interval while its stream is not read, and beside foreign
//! members, which append nothing. A member of a work queue always polls.

use std::time::{Duration, Instant};

use super::{client::LeaseClient, lease::Lease, wakeups::Subscription};
use crate::{
    base::clock,
    net::{
        commands::{self, RequestTuple},
        signals::RENEW_NOW,
    },
    wire::SUMMARY,
};

/// The result of polling the ownership hash between renewals.
#[derive(Clone, Copy)]
pub(super) struct OwnershipPoll {
    length: u64,
    /// Whether the last survey expects this member to acquire or release a partition.
    is_affected: bool,
}

impl OwnershipPoll {
    /// Takes one round trip. Returns `None` on failure.
    pub(super) fn read(
        client: &mut LeaseClient,
        partitions: u32,
        timeout: Duration,
    ) -> Option<Self> {
        let key = &client.lease().env.keys.ownership;
        let length = commands::hlen(key);

        // A work queue has no partitions to assign.
        if partitions == 0 {
            let length = client.query(|c| length.run(c, timeout))?;
            return Some(Self {
                length,
                is_affected: false,
            });
        }

        let summary = commands::hget::<Vec<u8>>(key, SUMMARY);
        let (length, summary) = client.query(|c| (length, summary).run(c, timeout))?;
        let is_affected =
            summary.is_some_and(|summary| client.lease().token().is_affected(&summary));
        Some(Self {
            length,
            is_affected,
        })
    }
}

/// Decides when to poll, and whether a poll shows a change.
pub(super) struct ChangePoll {
    interval: Duration,
    next: Instant,
    /// The size of the ownership hash at the last poll or renewal.
    length: Option<u64>,
    /// Whether the summary named this member at the last poll, and it has not acquired or released a partition since.
    was_affected: bool,
    /// `None` if this member always polls.
    wakeups: Option<Subscription>,
}

impl ChangePoll {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            next: clock::now(),
            length: None,
            was_affected: false,
            wakeups: None,
        }
    }

    pub(super) fn subscribe(&mut self, lease: &Lease) {
        let name = lease.token().incarnation();
        let interrupt = lease.mailbox().interrupt();
        let subscription = lease
            .wakeups
            .subscribe(&lease.env, name, interrupt, RENEW_NOW);
        self.wakeups = Some(subscription);
    }

    pub(super) fn due(&self) -> Instant {
        self.next
    }

    pub(super) fn reschedule(&mut self) {
        self.next = clock::now() + self.interval;
    }

    /// Returns `false` if the wake-ups show that no member of this library has changed the hash since the last call.
    pub(super) fn take_news(&self) -> bool {
        self.wakeups.as_ref().is_none_or(Subscription::take_news)
    }

    /// A renewal also reads the length, and so replaces the next poll.
    pub(super) fn on_renewed(&mut self, length: u64) {
        self.length = Some(length);
        self.reschedule();
    }

    /// Call after acquiring or releasing a partition. A summary that still names this member is then a new one.
    pub(super) fn on_partition_moved(&mut self) {
        self.was_affected = false;
    }

    /// Returns `true` if the poll shows a change, or has newly failed.
    pub(super) fn record(&mut self, poll: Option<OwnershipPoll>) -> bool {
        let length = poll.map(|poll| poll.length);
        let is_affected = poll.is_some_and(|poll| poll.is_affected);

        // The length alone misses changes that add as many fields as they delete, as a rolling deployment does.
        let is_newly_affected = is_affected && !self.was_affected;
        let has_changed = self.length != length || is_newly_affected;
        self.length = length;
        self.was_affected = is_affected;
        has_changed
    }
}
