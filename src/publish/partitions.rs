//! The cached partition count of a topic.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

use super::{LimitsCache, registry::Registry};
use crate::{
    Result,
    net::{Connection, Deadline, Interrupt},
};

/// Interrupt bit for the topic watcher: this process added partitions.
pub(crate) const GROWN: u32 = 1 << 1;

/// A topic's partition count, shared by its publishers and consumers in this process. It never
/// decreases.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Partitions {
    /// 0 until the metadata is first read.
    seen: AtomicU32,
    /// One more than the highest partition found to have a stream.
    streams: AtomicU32,
    watcher: Arc<Interrupt>,
    registry: Arc<Registry>,
    /// Whether registering the topic has succeeded or failed permanently.
    listed: AtomicBool,
    pub(crate) limits: Arc<LimitsCache>,
}

impl Partitions {
    pub(crate) fn new(
        watcher: Arc<Interrupt>,
        registry: Arc<Registry>,
        limits: Arc<LimitsCache>,
    ) -> Self {
        Self {
            seen: AtomicU32::new(0),
            streams: AtomicU32::new(0),
            watcher,
            registry,
            listed: AtomicBool::new(false),
            limits,
        }
    }

    /// Adds the topic to the registry on first use, which takes one round trip.
    ///
    /// # Errors
    ///
    /// Fails only if the connection has become unusable.
    pub(crate) fn list(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<()> {
        if !self.listed.load(Ordering::Relaxed) && self.registry.list(c, topic, by)? {
            self.listed.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers the topic again, in case its registry entry was deleted.
    pub(crate) fn list_again(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<()> {
        self.listed.store(false, Ordering::Relaxed);
        self.list(c, topic, by)
    }

    /// Returns the cached count, or 0 if unknown. Cheap enough to call per message.
    #[inline]
    pub(crate) fn seen(&self) -> u32 {
        // Relaxed: the count does not synchronize other memory.
        self.seen.load(Ordering::Relaxed)
    }

    /// The number of partitions to consume, including streams beyond the recorded count.
    pub(crate) fn readable(&self) -> u32 {
        self.seen().max(self.streams.load(Ordering::Relaxed))
    }

    /// Stores a result of [`count_streams`](super::count_streams).
    pub(crate) fn note_streams(&self, n: u32) {
        self.streams.fetch_max(n, Ordering::Relaxed);
    }

    /// Raises the count to at least `n` and returns the previous value.
    pub(crate) fn note(&self, n: u32) -> u32 {
        self.seen.fetch_max(n, Ordering::Relaxed)
    }

    /// Like [`note`](Self::note), but wakes the topic watcher if the count grew.
    pub(crate) fn learn(&self, n: u32) {
        let before = self.note(n);
        if before > 0 && before < n {
            self.watcher.set(GROWN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_never_decreases_and_growth_wakes_watcher() {
        let watcher = Arc::<Interrupt>::default();
        let p = Partitions::new(Arc::clone(&watcher), Arc::default(), Arc::default());
        p.learn(4);
        assert_eq!(
            (p.seen(), watcher.bits()),
            (4, 0),
            "the initial count should not wake the watcher"
        );
        p.learn(4);
        p.learn(2);
        assert_eq!((p.note(6), p.seen(), watcher.bits()), (4, 6, 0));
        p.learn(8);
        assert_eq!((p.seen(), watcher.bits()), (8, GROWN));
    }
}
