//! A deadline shared by all the blocking steps of one call.

use std::time::Duration;

use super::clock;

/// The end of a timeout.
///
/// A [short](Self::is_short) timeout uses the precise clock. Others use the coarse clock, which is cheaper to read
/// and accurate to a few milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    /// On the coarse clock.
    started_ms: u64,
    /// Microseconds of the precise clock if the timeout is short, and otherwise milliseconds of the coarse clock.
    at: u64,
    timeout: Duration,
}

/// Upper bound on the coarse clock's resolution. It is one timer tick of a Linux kernel with `HZ=100`.
pub(crate) const TICK_MS: u64 = 10;

/// The shortest time without a reply that indicates a failure. A healthy server can pause for less.
pub(crate) const MIN_SILENCE: Duration = Duration::from_secs(1);

/// Returns how long to wait for a reply before resending: half of `timeout`, unless that is too short to indicate
/// a failure.
#[inline]
pub(crate) fn attempt_timeout(timeout: Duration) -> Duration {
    let half = timeout / 2;
    if half < MIN_SILENCE { timeout } else { half }
}

impl Deadline {
    pub(crate) fn after(timeout: Duration) -> Self {
        let started_ms = clock::coarse_ms();
        let at = if timeout < MIN_SILENCE {
            clock::precise_us() + u64::from(timeout.subsec_micros())
        } else {
            started_ms.saturating_add(clock::ceil_ms(timeout))
        };
        Self {
            started_ms,
            at,
            timeout,
        }
    }

    /// Creates a deadline that has just expired.
    #[cfg(test)]
    pub(crate) fn expired(timeout: Duration) -> Self {
        Self {
            started_ms: clock::coarse_ms().saturating_sub(clock::ceil_ms(timeout)),
            at: 0,
            timeout,
        }
    }

    /// Returns the original timeout.
    pub(crate) fn timeout(self) -> Duration {
        self.timeout
    }

    /// Returns whether the timeout is below [`MIN_SILENCE`].
    #[inline]
    pub(crate) fn is_short(self) -> bool {
        self.timeout < MIN_SILENCE
    }

    pub(crate) fn started_ms(self) -> u64 {
        self.started_ms
    }

    /// Returns the remaining time, or zero after expiry.
    pub(crate) fn remaining(self) -> Duration {
        if self.is_short() {
            Duration::from_micros(self.at.saturating_sub(clock::precise_us()))
        } else {
            Duration::from_millis(self.at.saturating_sub(clock::coarse_ms()))
        }
    }

    /// Returns the time to leave for the reply to a retry. A later retry would risk turning a definite
    /// rejection into an unknown outcome.
    pub(crate) fn reply_reserve(self) -> Duration {
        (self.timeout / 4).min(Duration::from_secs(1))
    }

    /// Returns the deadline for an attempt that is repeated if it gets no reply. An attempt that starts in the first
    /// quarter of the timeout gets the [`attempt_timeout`]. A later one gets all the remaining time.
    #[inline]
    pub(crate) fn for_attempt(self) -> Self {
        let timeout = attempt_timeout(self.timeout);
        if timeout == self.timeout {
            return self;
        }

        let attempt = Self::after(timeout);
        let is_early =
            attempt.started_ms - self.started_ms <= (attempt.at - attempt.started_ms) / 2;
        if is_early { attempt } else { self }
    }

    /// Returns the timeout for one blocking step. During the first tick of a long timeout this is the full
    /// timeout, which avoids a `setsockopt` per call.
    pub(crate) fn io_timeout(self) -> Duration {
        if !self.is_short() && clock::coarse_ms() <= self.started_ms + TICK_MS {
            self.timeout
        } else {
            self.remaining()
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
