//! The fence: a local deadline until which this instance's leases are guaranteed to be valid.
//!
//! The server expires a lease one TTL after it executes the renewal. The fence expires one TTL,
//! minus a margin, after the renewal was *sent*, so it always expires first. The coarse clock stops
//! while the machine is suspended, so the slower boot clock is also checked outside the per-message
//! path.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use crate::base::clock;

/// The deadline until which this instance's lanes may deliver messages.
#[derive(Debug)]
pub(crate) struct Fence {
    /// The deadline on the coarse clock; `boot_ms` is the same deadline on the boot clock.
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
}

/// Covers the resolution of the coarse clock and drift between client and server.
const MIN_MARGIN_MS: u64 = 25;

/// Returns the safety margin to subtract from a TTL.
fn margin_ms(ttl_ms: u64) -> u64 {
    (ttl_ms / 50).max(MIN_MARGIN_MS)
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
            coarse_ms: AtomicU64::new(ms),
            boot_ms: AtomicU64::new(ms),
        }
    }

    /// Returns `true` if the leases are valid at `coarse_ms`. Check before each message.
    #[inline]
    pub(crate) fn is_valid_at(&self, coarse_ms: u64) -> bool {
        coarse_ms < self.coarse_ms.load(Relaxed)
    }

    /// Calls [`is_valid_at`](Self::is_valid_at) with the current time. Takes a few nanoseconds.
    #[inline]
    pub(crate) fn is_valid(&self) -> bool {
        self.is_valid_at(clock::coarse_ms())
    }

    /// Like [`is_valid`](Self::is_valid), but also correct after a system suspend. Check before each
    /// batch.
    pub(crate) fn is_valid_strict(&self) -> bool {
        self.is_valid() && clock::boot_ms() < self.boot_ms.load(Relaxed)
    }

    /// Moves the deadline after a successful renewal.
    pub(crate) fn extend(&self, sent: RenewalTime, ttl: Duration) {
        let ttl_ms = ttl.as_millis() as u64;
        let valid = ttl_ms.saturating_sub(margin_ms(ttl_ms));
        self.boot_ms.store(sent.boot_ms + valid, Relaxed);
        self.coarse_ms.store(sent.coarse_ms + valid, Relaxed);
    }

    /// Expires the fence immediately.
    pub(crate) fn expire(&self) {
        self.coarse_ms.store(0, Relaxed);
        self.boot_ms.store(0, Relaxed);
    }

    /// Returns the time until the fence expires.
    pub(crate) fn remaining(&self) -> Duration {
        let coarse = self
            .coarse_ms
            .load(Relaxed)
            .saturating_sub(clock::coarse_ms());
        let boot = self.boot_ms.load(Relaxed).saturating_sub(clock::boot_ms());
        Duration::from_millis(coarse.min(boot))
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn fence_is_valid_only_between_renewal_and_expiry() {
        let f = Fence::expired();
        assert!(!f.is_valid() && !f.is_valid_strict() && f.remaining().is_zero());
        f.extend(RenewalTime::now(), Duration::from_secs(30));
        assert!(f.is_valid() && f.is_valid_strict());
        assert!(
            f.remaining() < Duration::from_secs(30),
            "the fence must expire before the lease"
        );

        f.expire();
        assert!(!f.is_valid() && f.remaining().is_zero());
        assert!(Fence::never_expiring().is_valid_strict());
    }

    #[test]
    fn ttl_counts_from_when_renewal_was_sent() {
        let f = Fence::expired();
        let long_ago = RenewalTime {
            coarse_ms: clock::coarse_ms().saturating_sub(29_500),
            boot_ms: clock::boot_ms().saturating_sub(29_500),
        };
        f.extend(long_ago, Duration::from_secs(30));
        assert!(!f.is_valid(), "must be expired within the safety margin");
        f.extend(long_ago, Duration::from_mins(1));
        assert!(f.is_valid());
    }

    #[test]
    fn fence_expires_during_system_suspend() {
        let f = Fence::expired();
        let now = RenewalTime::now();
        f.extend(now, Duration::from_secs(30));
        f.boot_ms.store(now.boot_ms, Relaxed); // Simulates a suspend: only the boot clock advances.
        assert!(f.is_valid() && !f.is_valid_strict());
        assert!(f.remaining().is_zero());
    }

    #[test]
    fn short_ttl_gets_minimum_margin() {
        assert_eq!([0, 100, 1250, 30_000].map(margin_ms), [25, 25, 25, 600]);
    }
}
