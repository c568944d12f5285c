//! Log throttling: allows one record per time window and counts the suppressed ones.

use std::{
    fmt,
    time::{Duration, Instant},
};

use super::clock;

/// Limits a persistent error to two records per minute, which still shows that it continues.
const WINDOW: Duration = Duration::from_secs(30);

/// Throttles one recurring log message.
#[derive(Debug, Default)]
pub(crate) struct LogThrottle {
    last: Option<Instant>,
    suppressed: u64,
}

impl LogThrottle {
    /// Returns `Some(n)` if the message may be logged now, where `n` records were suppressed since
    /// the last one.
    pub(crate) fn permit(&mut self) -> Option<u64> {
        self.permit_weighted(1)
    }

    /// Like [`permit`](Self::permit), but sums `number` over the suppressed records instead of
    /// counting them.
    pub(crate) fn permit_weighted(&mut self, number: u64) -> Option<u64> {
        self.permit_at(clock::now(), number)
    }

    fn permit_at(&mut self, now: Instant, number: u64) -> Option<u64> {
        if self.last.is_some_and(|t| now.duration_since(t) < WINDOW) {
            self.suppressed += number;
            return None;
        }
        self.last = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }

    /// Returns the number of records suppressed since the last one logged, and clears it. The
    /// window continues.
    pub(crate) fn take_suppressed(&mut self) -> u64 {
        std::mem::take(&mut self.suppressed)
    }

    /// Allows the next record immediately. Call after recovery.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }
}

/// Log suffix with the number of suppressed records. Empty for 0.
pub(crate) struct Suppressed(pub(crate) u64);

impl fmt::Display for Suppressed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == 0 {
            return Ok(());
        }
        write!(f, " (suppressed={})", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_one_record_per_window_and_counts_the_rest() {
        let mut q = LogThrottle::default();
        let t = clock::now();
        assert_eq!(q.permit_at(t, 1), Some(0));

        for ms in 1..=200 {
            assert_eq!(q.permit_at(t + Duration::from_millis(ms), 1), None);
        }
        assert_eq!(q.permit_at(t + WINDOW, 1), Some(200));
        assert_eq!(q.permit_at(t + WINDOW * 2, 1), Some(0));

        // Suppressed numbers are summed.
        let later = t + WINDOW * 2 + Duration::from_secs(1);
        assert_eq!(
            (q.permit_at(later, 31), q.permit_at(later, 32)),
            (None, None)
        );
        assert_eq!(q.permit_at(t + WINDOW * 3, 30), Some(63));

        q.reset();
        assert_eq!(q.permit_at(t + WINDOW * 2, 1), Some(0));
    }
}
