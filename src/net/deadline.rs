//! A deadline shared by all the blocking steps of one call.

use std::time::Duration;

use crate::{
    Result, clock,
    error::{Error, ErrorKind},
};

/// A deadline on the coarse clock, which is cheap to read and accurate to a few milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline {
    at_ms: u64,
    allowed_ms: u64,
    allowed: Duration,
}

/// Upper bound on the coarse clock's resolution.
const TICK_MS: u64 = 10;

impl Deadline {
    pub(crate) fn after(allowed: Duration) -> Self {
        let allowed_ms = clock::ceil_ms(allowed);
        Self {
            at_ms: clock::coarse_ms().saturating_add(allowed_ms),
            allowed_ms,
            allowed,
        }
    }

    /// Creates a deadline that has just expired.
    #[cfg(test)]
    pub(crate) fn spent(allowed: Duration) -> Self {
        Self {
            at_ms: clock::coarse_ms(),
            allowed_ms: clock::ceil_ms(allowed),
            allowed,
        }
    }

    /// Returns the original timeout.
    pub(crate) fn allowed(self) -> Duration {
        self.allowed
    }

    pub(crate) fn began_ms(self) -> u64 {
        self.at_ms.saturating_sub(self.allowed_ms)
    }

    /// Returns the remaining time, or zero after expiry.
    pub(crate) fn left(self) -> Duration {
        Duration::from_millis(self.left_ms())
    }

    fn left_ms(self) -> u64 {
        self.at_ms.saturating_sub(clock::coarse_ms())
    }

    /// Returns whether at least three quarters of the timeout lie after the coarse timestamp `ms`.
    pub(crate) fn is_mostly_after(self, ms: u64) -> bool {
        ms.saturating_add(clock::ceil_ms(self.allowed / 4 * 3)) <= self.at_ms
    }

    /// Returns the timeout for one blocking step. During the first tick this is the full timeout,
    /// which avoids a `setsockopt` per call.
    pub(crate) fn wait(self) -> Duration {
        let left = self.left_ms();
        if left > 0 && left + TICK_MS >= self.allowed_ms {
            self.allowed
        } else {
            Duration::from_millis(left)
        }
    }

    /// Like [`wait`](Self::wait), but fails with a timeout error after expiry.
    #[inline]
    pub(crate) fn wait_for_answer(self) -> Result<Duration> {
        let wait = self.wait();
        if wait.is_zero() {
            let what = format!("no complete reply within {} ms", self.allowed.as_millis());
            return Err(Error::new(ErrorKind::Timeout, "receive", what));
        }
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_deadline_has_no_time_remaining() {
        let d = Deadline::after(Duration::from_secs(5));
        assert!(d.left() <= Duration::from_secs(5) && d.allowed() == Duration::from_secs(5));
        assert_eq!(
            d.wait(),
            d.allowed(),
            "a new deadline should allow the full timeout"
        );
        let past = Deadline::spent(d.allowed());
        assert!(past.left().is_zero() && past.wait().is_zero());
        let short = Deadline::spent(Duration::from_millis(1));
        assert!(
            short.wait().is_zero(),
            "a timeout shorter than a tick should also expire"
        );
    }
}
