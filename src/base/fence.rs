//! The fence: local deadlines that end before another instance can take this instance's partitions.
//!
//! Another instance can take them one takeover timeout after the server has executed the last renewal, and the
//! server expires them after one TTL. The fence measures both times from when that renewal was *sent*, minus a
//! margin, so it always ends first. After the first deadline it is *suspended*: no call starts, but a renewal can
//! still show that nothing was taken. After the second it has *expired*, and the partitions are lost.
//!
//! The coarse clock stops while the machine sleeps, so the slower boot clock is also checked outside the per-message
//! path.
//!
//! **Read the fence before a lane's signals.** A renewal signals the lanes that it has lost, and then extends the fence.
//! The deadlines are stored with `Release` and loaded with `Acquire`, so a lane that sees the extension also sees its
//! signal. In the other order, it could see the old signals and the new fence, and make one more call.

use std::time::Duration;

use crate::base::{
    clock,
    sync::{
        AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
};

/// How often a waiting thread checks whether the fence was extended.
/// The check is local, and a lane resumes up to this much later.
pub(crate) const FENCE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The deadlines until which this instance's lanes may deliver messages, and keep their partitions.
#[derive(Debug)]
pub(crate) struct Fence {
    /// Never later than `expiry`.
    suspension: Limit,
    expiry: Limit,
}

/// One deadline, on both clocks.
#[derive(Debug)]
struct Limit {
    coarse_ms: AtomicU64,
    boot_ms: AtomicU64,
}

/// The time a renewal was sent, on both clocks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RenewalTime {
    coarse_ms: u64,
    boot_ms: u64,
}

impl RenewalTime {
    /// Call immediately before sending a renewal.
    pub(crate) fn now() -> Self {
        Self {
            coarse_ms: clock::coarse_ms(),
            boot_ms: clock::boot_ms(),
        }
    }

    pub(crate) fn elapsed(self) -> Duration {
        Duration::from_millis(clock::boot_ms().saturating_sub(self.boot_ms))
    }

    /// Returns `true` if it is too late to extend the fence with this renewal.
    pub(crate) fn has_expired(self, ttl: Duration) -> bool {
        self.elapsed().as_millis() as u64 >= safe_ms(ttl)
    }
}

/// Covers the resolution of the coarse clock and drift between client and server.
const MIN_MARGIN_MS: u64 = 25;

/// Returns the safety margin to subtract from a TTL.
fn margin_ms(ttl_ms: u64) -> u64 {
    (ttl_ms / 50).max(MIN_MARGIN_MS)
}

/// Returns `time` without its safety margin.
fn safe_ms(time: Duration) -> u64 {
    let ms = time.as_millis() as u64;
    ms.saturating_sub(margin_ms(ms))
}

impl Limit {
    fn at(ms: u64) -> Self {
        Self {
            coarse_ms: AtomicU64::new(ms),
            boot_ms: AtomicU64::new(ms),
        }
    }

    fn set(&self, sent: RenewalTime, time: Duration) {
        self.boot_ms.store(sent.boot_ms + safe_ms(time), Release);
        self.coarse_ms
            .store(sent.coarse_ms + safe_ms(time), Release);
    }

    fn clear(&self) {
        self.coarse_ms.store(0, Relaxed);
        self.boot_ms.store(0, Relaxed);
    }

    #[inline]
    fn is_after(&self, coarse_ms: u64) -> bool {
        coarse_ms < self.coarse_ms.load(Acquire)
    }

    fn is_ahead(&self) -> bool {
        self.is_after(clock::coarse_ms()) && clock::boot_ms() < self.boot_ms.load(Acquire)
    }
}

impl Fence {
    /// Creates a fence that never expires, for consumers without leases.
    pub(crate) fn never_expiring() -> Self {
        Self::until(u64::MAX)
    }

    /// Creates an expired fence, for use before the first renewal.
    pub(crate) fn expired() -> Self {
        Self::until(0)
    }

    fn until(ms: u64) -> Self {
        Self {
            suspension: Limit::at(ms),
            expiry: Limit::at(ms),
        }
    }

    /// Returns `true` if a handler call may start at `coarse_ms`. Check before each message.
    #[inline]
    pub(crate) fn allows_calls_at(&self, coarse_ms: u64) -> bool {
        self.suspension.is_after(coarse_ms)
    }

    /// Like [`allows_calls_at`](Self::allows_calls_at), but also correct after the machine has slept. Check before each
    /// batch, and after each wait.
    pub(crate) fn allows_calls(&self) -> bool {
        self.suspension.is_ahead()
    }

    /// Returns `true` if the fence has not expired at `coarse_ms`. It may be suspended.
    #[inline]
    pub(crate) fn is_valid_at(&self, coarse_ms: u64) -> bool {
        self.expiry.is_after(coarse_ms)
    }

    /// Like [`is_valid_at`](Self::is_valid_at), but also correct after the machine has slept.
    pub(crate) fn is_valid_strict(&self) -> bool {
        self.expiry.is_ahead()
    }

    /// Returns how long the fence has been suspended, or `None` if it allows calls or has expired.
    pub(crate) fn suspended_for(&self) -> Option<Duration> {
        let since_ms = self.suspension.boot_ms.load(Relaxed);
        let time = Duration::from_millis(clock::boot_ms().saturating_sub(since_ms));
        (!self.allows_calls() && self.is_valid_strict()).then_some(time)
    }

    /// Moves the deadlines after a successful renewal.
    pub(crate) fn extend(&self, sent: RenewalTime, ttl: Duration, takeover: Option<Duration>) {
        self.expiry.set(sent, ttl);
        self.suspension.set(sent, takeover.unwrap_or(ttl));
    }

    /// Expires the fence immediately.
    pub(crate) fn expire(&self) {
        self.suspension.clear();
        self.expiry.clear();
    }

    /// Ends only the deadline on the boot clock, as a sleep of the machine does.
    #[cfg(all(test, loom))]
    pub(crate) fn simulate_sleep(&self) {
        self.suspension.coarse_ms.store(u64::MAX, Relaxed);
        self.suspension.boot_ms.store(0, Relaxed);
    }

    /// Returns the time until the fence expires.
    pub(crate) fn remaining(&self) -> Duration {
        let Limit { coarse_ms, boot_ms } = &self.expiry;
        let coarse = coarse_ms.load(Relaxed).saturating_sub(clock::coarse_ms());
        let boot = boot_ms.load(Relaxed).saturating_sub(clock::boot_ms());
        Duration::from_millis(coarse.min(boot))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn fence_is_valid_only_between_renewal_and_expiry() {
        let f = Fence::expired();
        assert!(
            !f.is_valid_at(clock::coarse_ms()) && !f.is_valid_strict() && f.remaining().is_zero()
        );
        f.extend(RenewalTime::now(), Duration::from_secs(30), None);
        assert!(f.is_valid_at(clock::coarse_ms()) && f.is_valid_strict());
        assert!(
            f.remaining() < Duration::from_secs(30),
            "the fence must expire before the lease"
        );

        f.expire();
        assert!(!f.is_valid_at(clock::coarse_ms()) && f.remaining().is_zero());
        assert!(Fence::never_expiring().is_valid_strict());
    }

    #[test]
    fn ttl_counts_from_when_renewal_was_sent() {
        let f = Fence::expired();
        let long_ago = RenewalTime {
            coarse_ms: clock::coarse_ms().saturating_sub(29_500),
            boot_ms: clock::boot_ms().saturating_sub(29_500),
        };
        f.extend(long_ago, Duration::from_secs(30), None);
        assert!(
            !f.is_valid_at(clock::coarse_ms()),
            "must be expired within the safety margin"
        );
        f.extend(long_ago, Duration::from_mins(1), None);
        assert!(f.is_valid_at(clock::coarse_ms()));
    }

    #[test]
    fn fence_expires_during_system_suspend() {
        let f = Fence::expired();
        let now = RenewalTime::now();
        f.extend(now, Duration::from_secs(30), None);
        f.expiry.boot_ms.store(now.boot_ms, Relaxed); // Simulates a suspend: only the boot clock advances.
        assert!(f.is_valid_at(clock::coarse_ms()) && !f.is_valid_strict());
        assert!(f.remaining().is_zero());
    }

    #[test]
    fn fence_is_suspended_before_the_takeover_and_expires_before_the_ttl() {
        let now = RenewalTime::now();
        let f = Fence::expired();
        f.extend(now, Duration::from_hours(5), Some(Duration::from_hours(1)));
        for (minutes, allows_calls, is_valid) in [
            (58, true, true),
            (59, false, true),
            (293, false, true),
            (294, false, false),
        ] {
            let at = now.coarse_ms + minutes * 60_000;
            let state = (f.allows_calls_at(at), f.is_valid_at(at));
            assert_eq!(state, (allows_calls, is_valid), "after {minutes} min");
        }

        assert!(f.allows_calls() && f.suspended_for().is_none());
        f.suspension.boot_ms.store(now.boot_ms, Relaxed);
        assert!(!f.allows_calls() && f.suspended_for().is_some());
        f.expire();
        assert!(f.suspended_for().is_none());
    }

    #[test]
    fn short_ttl_gets_minimum_margin() {
        assert_eq!([0, 100, 1250, 30_000].map(margin_ms), [25, 25, 25, 600]);
    }
}
