//! Backoff schedules. They only compute delays and never sleep or read a clock.

use std::time::Duration;

/// Limits a periodic check to about 1% of the server's time.
#[derive(Debug, Default)]
pub(crate) struct CheckBackoff {
    previous_ms: u64,
}

impl CheckBackoff {
    /// Returns the minimum delay after a check that took `took_ms`.
    ///
    /// A check is also slow during a fault, which is when the next one matters. The delay therefore
    /// follows the shorter of the last two checks, and is at most 20 s.
    pub(crate) fn next_delay_ms(&mut self, took_ms: u64) -> u64 {
        let shorter_ms = took_ms.min(self.previous_ms);
        self.previous_ms = took_ms;
        (100 * shorter_ms).min(20_000)
    }
}

/// Polling delays for an idle stream: 0, 1, 2, 4, ... ms, up to a cap.
#[derive(Clone, Debug)]
pub(crate) struct IdleBackoff {
    next_ms: u64,
    cap_ms: u64,
}

impl IdleBackoff {
    pub(crate) fn new(cap: Duration) -> Self {
        Self {
            next_ms: 0,
            cap_ms: cap.as_millis() as u64,
        }
    }

    /// Restarts the schedule. Call after a non-empty read.
    pub(crate) fn reset(&mut self) {
        self.next_ms = 0;
    }

    /// Returns the delay to apply after an empty read.
    pub(crate) fn next_delay(&mut self) -> Duration {
        let wait = self.next_ms;
        self.next_ms = (wait * 2).max(1).min(self.cap_ms);
        Duration::from_millis(wait)
    }
}

/// Returns the delay before retry number `nth` (from 1): `base`, doubled per retry up to the
/// maximum, plus up to `jitter` percent.
pub(crate) fn exponential(nth: u32, base: Duration, max: Duration, jitter: u32) -> Duration {
    let doubled = 1u32.checked_shl(nth.saturating_sub(1));
    let delay = doubled.and_then(|factor| base.checked_mul(factor));
    let delay = if base.is_zero() {
        base
    } else {
        delay.map_or(max, |delay| delay.min(max))
    };
    delay + delay.mul_f64(f64::from(jitter) / 100.0 * fastrand::f64())
}

/// Adds up to 25% to `base` so that clients do not all retry at once.
pub(crate) fn jittered(base: Duration) -> Duration {
    base + base.mul_f64(fastrand::f64() / 4.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_backoff_doubles_up_to_cap() {
        let delays = |cap| {
            let mut l = IdleBackoff::new(Duration::from_millis(cap));
            (0..9)
                .map(|_| l.next_delay().as_millis())
                .collect::<Vec<_>>()
        };
        assert_eq!(delays(50), [0, 1, 2, 4, 8, 16, 32, 50, 50]);
        assert_eq!(delays(64), [0, 1, 2, 4, 8, 16, 32, 64, 64]);
        assert_eq!(delays(0), [0; 9]);

        let mut l = IdleBackoff::new(Duration::from_millis(50));
        l.next_delay();
        l.next_delay();
        l.reset();
        assert_eq!(
            [l.next_delay(), l.next_delay()].map(|d| d.as_millis()),
            [0, 1]
        );
    }

    #[test]
    fn exponential_backoff_is_capped_and_never_overflows() {
        let ms = Duration::from_millis;
        let delay = |nth, jitter| exponential(nth, ms(100), ms(1000), jitter);
        let exact: Vec<_> = (1..8).map(|n| delay(n, 0).as_millis()).collect();
        assert_eq!(exact, [100, 200, 400, 800, 1000, 1000, 1000]);

        for late in (8..=200).chain([1000, u32::MAX]) {
            assert_eq!(delay(late, 0), ms(1000));
            assert_eq!(exponential(late, Duration::MAX, ms(1000), 0), ms(1000));
            assert!(exponential(late, Duration::ZERO, ms(1000), 25).is_zero());
        }

        let waits: Vec<_> = (0..100).map(|_| delay(2, 50)).collect();
        assert!(waits.iter().all(|w| *w >= ms(200) && *w <= ms(300)));
        assert!(waits.iter().any(|w| *w != waits[0]));
    }

    #[test]
    fn jitter_adds_at_most_25_percent() {
        let base = Duration::from_secs(1);
        let waits: Vec<_> = (0..100).map(|_| jittered(base)).collect();
        assert!(waits.iter().all(|w| *w >= base && *w <= base.mul_f64(1.25)));
        assert!(waits.iter().any(|w| *w != waits[0]));
    }

    #[test]
    fn only_repeated_slow_checks_are_delayed() {
        let mut backoff = CheckBackoff::default();
        let delays = [2000, 1, 50, 60, 0, 2000, 2000].map(|took| backoff.next_delay_ms(took));
        assert_eq!(delays, [0, 100, 100, 5000, 0, 0, 20_000]);
    }
}
