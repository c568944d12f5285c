//! Leaves gaps between the requests of periodic work.
//!
//! During a series of requests without gaps, another client gets only one request in after each of them. A publisher
//! then falls further behind until the series ends.

use std::{sync::Arc, time::Duration};

use crate::net::transport::{Interrupt, STOP, signals::WAKE};

/// Twice the longest time that the server spends on a background request, so that the delayed clients catch up.
const MAX_GAP: Duration = Duration::from_millis(2);
/// The gaps of a round shrink once they add up to its interval divided by this.
const INTERVAL_DIVISOR: u32 = 10;
/// Limits that sum for a long interval, because the thread has other work.
const MAX_BUDGET: Duration = Duration::from_millis(500);

/// Pauses before each request of one round, until [`WAKE`] or [`STOP`] shows that other work is waiting.
#[derive(Debug)]
pub(crate) struct Pacer {
    interrupt: Arc<Interrupt>,
    /// The sum of the gaps that have the full length.
    budget: Duration,
    requests: u32,
    paused: Duration,
}

impl Pacer {
    /// `interval` is the time between two rounds.
    pub(crate) fn new(interval: Duration, interrupt: &Arc<Interrupt>) -> Self {
        Self {
            interrupt: Arc::clone(interrupt),
            budget: MAX_BUDGET.min(interval / INTERVAL_DIVISOR),
            requests: 0,
            paused: Duration::ZERO,
        }
    }

    /// Returns the sum of the gaps so far.
    pub(crate) fn paused(&self) -> Duration {
        self.paused
    }

    #[cold]
    pub(super) fn pause(&mut self) {
        let gap = self.next_gap();
        let is_interrupted = self.interrupt.sleep(gap, STOP | WAKE);
        if !is_interrupted {
            self.paused += gap;
        }
    }

    /// The size of a round is not known in advance. With shrinking gaps, their sum grows only with its logarithm.
    fn next_gap(&mut self) -> Duration {
        self.requests = self.requests.saturating_add(1);
        MAX_GAP.min(self.budget / self.requests)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn gaps_shrink_so_that_a_large_round_fits_into_its_interval() {
        for (interval_ms, requests, last_gap_us, sum_ms) in [
            (5000, 100, 2000, 200),
            (5000, 1000, 500, 1192),
            (5000, 100_000, 5, 3494),
            (3_600_000, 1000, 500, 1192),
            (10, 100, 10, 5),
        ] {
            let mut pacer = Pacer::new(Duration::from_millis(interval_ms), &Arc::default());
            let gaps: Vec<_> = (0..requests).map(|_| pacer.next_gap()).collect();
            assert_eq!(gaps[requests - 1].as_micros(), last_gap_us);
            assert_eq!(gaps.iter().sum::<Duration>().as_millis(), sum_ms);
        }
    }

    #[test]
    fn wakeup_or_stop_ends_the_pauses() {
        for (bits, gaps) in [(0, 3), (WAKE, 1), (STOP, 1)] {
            let interrupt = Arc::default();
            let mut pacer = Pacer::new(Duration::from_secs(5), &interrupt);
            pacer.pause();

            interrupt.set(bits);
            pacer.pause();
            pacer.pause();
            assert_eq!(pacer.paused(), gaps * MAX_GAP);
        }
    }
}
