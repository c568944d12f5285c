//! A deadline shared by all the blocking steps of one call.

use std::time::Duration;

use super::clock;

/// A deadline on the coarse clock, which is cheap to read and accurate to a few milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    at_ms: u64,
    timeout_ms: u64,
    timeout: Duration,
}

/// Upper bound on the coarse clock's resolution.
const TICK_MS: u64 = 10;
const MIN_ATTEMPT_MS: u64 = 1000;

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        let timeout_ms = clock::ceil_ms(timeout);
        Self {
            at_ms: clock::coarse_ms().saturating_add(timeout_ms),
            timeout_ms,
            timeout,
        }
    }

    /// Creates a deadline that has just expired.
    #[cfg(test)]
    pub(crate) fn expired(timeout: Duration) -> Self {
        Self {
            at_ms: clock::coarse_ms(),
            timeout_ms: clock::ceil_ms(timeout),
            timeout,
        }
    }

    /// Returns the original timeout.
    pub(crate) fn timeout(self) -> Duration {
        self.timeout
    }

    pub(crate) fn started_ms(self) -> u64 {
        self.at_ms.saturating_sub(self.timeout_ms)
    }

    /// Returns the remaining time, or zero after expiry.
    pub(crate) fn remaining(self) -> Duration {
        Duration::from_millis(self.remaining_ms())
    }

    /// Returns the time to leave for the reply to a retry. A later retry would risk turning a definite
    /// rejection into an unknown outcome.
    pub(crate) fn reply_reserve(self) -> Duration {
        (self.timeout / 4).min(Duration::from_secs(1))
    }

    /// Returns the deadline for an attempt that is repeated if it gets no reply. The first one gets half of the time,
    /// unless that is so short that reconnecting would be slower than waiting.
    #[inline]
    pub(crate) fn for_attempt(self) -> Self {
        let now_ms = clock::coarse_ms();
        let half_ms = self.timeout_ms / 2;
        if half_ms < MIN_ATTEMPT_MS || now_ms > self.started_ms() + half_ms / 2 {
            return self;
        }
        Self {
            at_ms: now_ms + half_ms,
            timeout_ms: half_ms,
            timeout: Duration::from_millis(half_ms),
        }
    }

    fn remaining_ms(self) -> u64 {
        self.at_ms.saturating_sub(clock::coarse_ms())
    }

    /// Returns whether at least three quarters of the timeout lie after the coarse timestamp `ms`.
    pub(crate) fn is_mostly_after(self, ms: u64) -> bool {
        ms.saturating_add(clock::ceil_ms(self.timeout / 4 * 3)) <= self.at_ms
    }

    /// Returns the timeout for one blocking step. During the first tick this is the full timeout,
    /// which avoids a `setsockopt` per call.
    pub(crate) fn io_timeout(self) -> Duration {
        let remaining = self.remaining_ms();
        if remaining > 0 && remaining + TICK_MS >= self.timeout_ms {
            self.timeout
        } else {
            Duration::from_millis(remaining)
        }
    }
}

/// A timeout starts when it is converted.
impl From<Duration> for Deadline {
    fn from(timeout: Duration) -> Self {
        Self::after(timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_deadline_has_no_time_remaining() {
        let d = Deadline::after(Duration::from_secs(5));
        assert!(d.remaining() <= Duration::from_secs(5) && d.timeout() == Duration::from_secs(5));
        assert_eq!(
            d.io_timeout(),
            d.timeout(),
            "a new deadline should allow the full timeout"
        );

        let past = Deadline::expired(d.timeout());
        assert!(past.remaining().is_zero() && past.io_timeout().is_zero());
        let short = Deadline::expired(Duration::from_millis(1));
        assert!(
            short.io_timeout().is_zero(),
            "a timeout shorter than a tick should also expire"
        );
    }
}
