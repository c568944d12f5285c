//! Routes the due retries of a leased queue to the owners of their partitions.
//!
//! All instances read the one retry stream. A retry lane that cannot deliver an entry assigns it to a group member named
//! after the entry's partition, which no process reads as. The partition's owner claims it from there. An entry thus
//! stays pending throughout, and waits for as long as its partition is unassigned, paused or stopped.

use std::time::{Duration, Instant};

use super::{
    context::{GroupContext, LaneStream},
    xclaim::{ClaimedEntries, claim_pending},
};
use crate::{
    base::clock,
    consumer::lane::{LaneContext, LaneId},
    error::Result,
    net::commands,
};

const MEMBER_PREFIX: &str = "partition-";

/// How often the lane checks for entries while another instance may be forwarding some.
/// Each check queries the server, and a forwarded retry waits up to this long.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the name of the group member that holds the retries of `partition`.
pub(super) fn holding_member(partition: u32) -> String {
    format!("{MEMBER_PREFIX}{partition}")
}

/// The inverse of [`holding_member`].
pub(super) fn held_partition(member: &str) -> Option<u32> {
    member.strip_prefix(MEMBER_PREFIX)?.parse().ok()
}

#[derive(Default)]
pub(super) struct RetryRouter {
    /// The partition of the last claim. Partitions take turns, so that a slow one cannot starve the others.
    last: u32,
    /// Whether the last call claimed entries. Claims alternate with reads of new entries.
    has_claimed: bool,
    /// One poll interval before the next retry is due, as of the last call.
    next_due: Option<Instant>,
}

impl RetryRouter {
    /// Claims the waiting retries of one available partition. Returns how long the next read may block.
    pub(super) fn claim(
        &mut self,
        group: &GroupContext,
        cx: &mut LaneContext<'_>,
        claimed: &mut ClaimedEntries,
    ) -> Result<Duration> {
        if self.has_claimed {
            self.has_claimed = false;
            return Ok(Duration::ZERO);
        }

        // The `XPENDING` below lists all members, and most instances of a large fleet have no partition.
        if !group.partitions.is_any_available() {
            return Ok(Duration::MAX);
        }

        let connection = cx.io.connection("claim retries")?;
        let summary = commands::xpending_summary(cx.control.key(), &*group.env.name);
        let members = summary.run(connection, group.env.timeout)?.members;
        let waiting = members.iter().filter_map(|member| held_partition(member));
        let available = waiting.filter(|p| group.partitions.is_available(*p));
        if let Some(partition) = available.min_by_key(|p| (*p <= self.last, *p)) {
            self.last = partition;
            self.has_claimed = true;
            let source = LaneStream {
                lane: LaneId::Retry,
                stream: cx.control.key(),
            };
            let from = holding_member(partition);
            claim_pending(connection, group, source, &from, 1, claimed)?;
            return Ok(Duration::ZERO);
        }

        let may_be_forwarded = self.next_due.is_some_and(|due| due <= clock::now())
            || members
                .iter()
                .any(|member| held_partition(member).is_none());

        Ok(if may_be_forwarded {
            POLL_INTERVAL
        } else {
            Duration::MAX
        })
    }

    pub(super) fn has_claimed(&self) -> bool {
        self.has_claimed
    }

    pub(super) fn set_next_due(&mut self, delay: Option<Duration>) {
        self.next_due = delay.map(|delay| clock::after(delay.saturating_sub(POLL_INTERVAL)));
    }
}
