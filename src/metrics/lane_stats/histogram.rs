//! Histograms with fixed buckets.

use std::{
    array,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use super::count;

/// The number of bounded buckets. One more bucket holds all larger values.
pub(crate) const BOUNDS: usize = 16;

/// Inclusive upper bounds, in ascending order.
pub(crate) type Bounds = [u64; BOUNDS];

const MICROSECOND: u64 = 1000;
const MILLISECOND: u64 = 1000 * MICROSECOND;

/// Bucket bounds for durations in nanoseconds, from 10 µs to 30 s.
pub(crate) const DURATION_BOUNDS: Bounds = [
    10 * MICROSECOND,
    50 * MICROSECOND,
    100 * MICROSECOND,
    250 * MICROSECOND,
    500 * MICROSECOND,
    MILLISECOND,
    MILLISECOND * 5 / 2,
    5 * MILLISECOND,
    10 * MILLISECOND,
    25 * MILLISECOND,
    50 * MILLISECOND,
    100 * MILLISECOND,
    500 * MILLISECOND,
    1000 * MILLISECOND,
    5000 * MILLISECOND,
    30_000 * MILLISECOND,
];

/// Bucket bounds for the ages of messages in milliseconds, from 1 ms to an hour. In nanoseconds, the sum would overflow
/// during a replay of old messages.
pub(crate) const AGE_BOUNDS: Bounds = [
    1, 2, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 15_000, 60_000, 600_000, 3_600_000,
];

/// Bucket bounds for batch sizes.
pub(crate) const SIZE_BOUNDS: Bounds = [
    1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000,
];

/// Bucket counts and their sum. Recording does not allocate. Callers must always pass the same
/// bounds.
#[derive(Debug, Default)]
pub(crate) struct Histogram {
    counts: [AtomicU64; BOUNDS + 1],
    sum: AtomicU64,
}

impl Histogram {
    /// Records a value. Requires a single writer thread.
    #[inline]
    pub(crate) fn record(&self, bounds: &Bounds, value: u64) {
        count(&self.counts[bucket_index(bounds, value)], 1);
        count(&self.sum, value);
    }

    /// Like [`record`](Self::record), but allows concurrent writers.
    pub(crate) fn record_shared(&self, bounds: &Bounds, value: u64) {
        self.counts[bucket_index(bounds, value)].fetch_add(1, Relaxed);
        self.sum.fetch_add(value, Relaxed);
    }

    pub(crate) fn snapshot(&self) -> HistogramSnapshot {
        HistogramSnapshot {
            counts: array::from_fn(|i| self.counts[i].load(Relaxed)),
            sum: self.sum.load(Relaxed),
        }
    }
}

#[inline]
fn bucket_index(bounds: &Bounds, value: u64) -> usize {
    bounds.partition_point(|bound| *bound < value)
}

/// A non-atomic copy of a histogram. Copies with the same bounds can be added.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct HistogramSnapshot {
    pub(crate) counts: [u64; BOUNDS + 1],
    pub(crate) sum: u64,
}

impl HistogramSnapshot {
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn add(&mut self, bounds: &Bounds, value: u64) {
        self.counts[bucket_index(bounds, value)] += 1;
        self.sum = self.sum.wrapping_add(value);
    }

    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            counts: array::from_fn(|i| self.counts[i] + other.counts[i]),
            sum: self.sum.wrapping_add(other.sum),
        }
    }

    /// Returns the number of recorded values.
    pub(crate) fn total(&self) -> u64 {
        self.counts.iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_inclusive_and_overflow_is_counted() {
        for bounds in [&DURATION_BOUNDS, &AGE_BOUNDS, &SIZE_BOUNDS] {
            assert!(bounds.is_sorted_by(|a, b| a < b));
            let h = Histogram::default();
            let mut expected = HistogramSnapshot::default();
            let mut sum = 0;
            for (i, bound) in bounds.iter().enumerate() {
                h.record(bounds, *bound);
                h.record_shared(bounds, bound + 1);
                expected.add(bounds, *bound);
                expected.add(bounds, bound + 1);
                sum += 2 * bound + 1;

                let snapshot = h.snapshot();
                assert_eq!(snapshot, expected);
                assert_eq!(
                    (snapshot.counts[i], snapshot.counts[i + 1]),
                    (1 + u64::from(i > 0), 1)
                );
                assert_eq!((snapshot.sum, snapshot.total()), (sum, 2 * i as u64 + 2));
            }
        }

        let h = Histogram::default();
        h.record(&SIZE_BOUNDS, 0);
        h.record(&SIZE_BOUNDS, u64::MAX);
        let snapshot = h.snapshot();
        assert_eq!((snapshot.counts[0], snapshot.counts[BOUNDS]), (1, 1));
        let twice = snapshot.plus(snapshot);
        assert_eq!((twice.counts[0], twice.total()), (2, 4));
    }
}
