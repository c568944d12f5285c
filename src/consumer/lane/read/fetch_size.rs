//! Adapts the `COUNT` of reads to the size of the entries.

/// Starts with a small `COUNT` and adjusts it to keep replies near the target size. Large replies
/// use memory on both server and client.
#[derive(Clone, Debug)]
pub(crate) struct FetchSize {
    count: u32,
    max: u32,
    target_bytes: usize,
}

/// The `COUNT` of the first read, when entry sizes are unknown.
const INITIAL_COUNT: u32 = 16;

impl FetchSize {
    pub(crate) fn new(max: u32, target_bytes: usize) -> Self {
        Self {
            count: INITIAL_COUNT.min(max),
            max,
            target_bytes,
        }
    }

    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Adjusts the count after a reply.
    pub(crate) fn update(&mut self, entries: u32, bytes: usize) {
        if entries == 0 {
            return;
        }
        let fits = (self.target_bytes as u64 * u64::from(entries) / bytes.max(1) as u64)
            .clamp(1, u64::from(self.max)) as u32;
        if fits < self.count {
            self.count = fits;
        } else if entries >= self.count {
            self.count = self.count.saturating_mul(2).min(fits);
        }
    }

    /// Halves the count after an oversized reply. Returns `false` if it was already 1.
    pub(crate) fn halve(&mut self) -> bool {
        let could = self.count > 1;
        self.count = (self.count / 2).max(1);
        could
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_doubles_up_to_maximum() {
        let mut s = FetchSize::new(100, 256 * 1024);
        let mut counts = vec![s.count()];
        for _ in 0..4 {
            s.update(s.count(), s.count() as usize * 200);
            counts.push(s.count());
        }
        assert_eq!(counts, [16, 32, 64, 100, 100]);
        assert_eq!(FetchSize::new(5, 1).count(), 5);
    }

    #[test]
    fn count_drops_for_large_entries_and_ignores_short_reads() {
        let mut s = FetchSize::new(1000, 256 * 1024);
        s.update(16, 16 * 5_000_000);
        assert_eq!(s.count(), 1);

        s.update(1, 5_000_000);
        assert_eq!(s.count(), 1);
        s.update(1, 1000);
        assert_eq!(s.count(), 2, "the count must grow again for small entries");

        let mut idle = FetchSize::new(1000, 256 * 1024);
        idle.update(0, 5);
        idle.update(3, 600);
        assert_eq!(idle.count(), INITIAL_COUNT);
    }

    #[test]
    fn halving_stops_at_one() {
        let mut s = FetchSize::new(100, 1 << 20);
        let tries: Vec<_> = (0..6).map(|_| (s.halve(), s.count())).collect();
        assert_eq!(tries[..4], [(true, 8), (true, 4), (true, 2), (true, 1)]);
        assert_eq!(tries[4..], [(false, 1), (false, 1)]);
    }
}
