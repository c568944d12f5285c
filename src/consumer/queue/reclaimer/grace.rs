//! Gives the other members time to return after an outage.
//!
//! A long outage expires every heartbeat, so the first member that reconnects would take all others for dead.

use std::time::{Duration, Instant};

use super::CHECK_INTERVAL;

/// Covers a reconnect and a renewal of the other members.
const GRACE_PERIOD: Duration = Duration::from_secs(6);

/// Detects an outage by the time between this member's successful checks.
#[derive(Default)]
pub(super) struct OutageGrace {
    last_check: Option<Instant>,
    until: Option<Instant>,
}

impl OutageGrace {
    /// Records a successful check.
    pub(super) fn on_check(&mut self, now: Instant, lease_ttl: Duration) {
        // A heartbeat that was due for renewal expires in an outage that is shorter than its TTL.
        let max_gap = CHECK_INTERVAL + (lease_ttl / 2).max(CHECK_INTERVAL);
        if self.last_check.is_some_and(|last| now > last + max_gap) {
            self.until = Some(now + GRACE_PERIOD);
        }
        self.last_check = Some(now);
    }

    /// Returns `true` while this member must not claim the entries of others.
    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock;

    #[test]
    fn grace_follows_only_an_outage_that_can_expire_a_heartbeat() {
        let start = clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (ttl, checks, is_active) in [
            (30, &[100][..], false),
            (30, &[0, 10], false),
            (30, &[0, 20], true),
            (30, &[0, 20, 25], true),
            (30, &[0, 20, 26], false),
            (1, &[0, 2], false),
            (1, &[0, 3], true),
        ] {
            let mut grace = OutageGrace::default();
            for time in checks {
                grace.on_check(at(*time), Duration::from_secs(ttl));
            }
            let now = at(checks[checks.len() - 1]);
            assert_eq!(grace.is_active(now), is_active, "{ttl} {checks:?}");
        }
    }
}
