//! Seeded random numbers and delays.

use std::{ops::Range, thread, time::Duration};

use super::{harness::now_ns, number_from_env};

pub struct Rng(fastrand::Rng);

impl Rng {
    /// Seeds the generator from `STREAMLANE_SEED` or the clock, and prints the seed.
    pub fn new(test: &str) -> Self {
        let seed = number_from_env("STREAMLANE_SEED").unwrap_or_else(now_ns);
        eprintln!("{test}: STREAMLANE_SEED={seed}");
        Self(fastrand::Rng::with_seed(seed))
    }

    pub fn below(&mut self, n: u64) -> u64 {
        self.0.u64(..n)
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.below(n) == 0
    }

    pub fn ms(&mut self, range: Range<u64>) -> Duration {
        let width = (range.end - range.start) * 1000;
        Duration::from_micros(range.start * 1000 + self.below(width))
    }

    /// Sleeps for a random duration.
    pub fn wait_ms(&mut self, range: Range<u64>) {
        thread::sleep(self.ms(range));
    }
}
