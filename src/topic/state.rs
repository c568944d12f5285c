//! The cached partition count of a topic.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering},
};

use super::{limits::LimitsCache, registry::TopicRegistry, tail::TopicTails};
use crate::{
    error::Result,
    net::{Connection, Interrupt},
    runtime::Deadline,
};

/// Interrupt bit for the topic watcher: this process added or found new partitions.
pub(crate) const GROWN: u32 = 1 << 1;

/// A topic's partition count, shared by its publishers and consumers in this process. It never
/// decreases.
#[derive(Debug)]
#[cfg_attr(test, derive(Default))]
pub(crate) struct Topic {
    /// 0 until the metadata is first read.
    count: AtomicU32,
    /// One more than the highest partition found to have a stream.
    streams: AtomicU32,
    watcher: Arc<Interrupt>,
    registry: Arc<TopicRegistry>,
    /// Whether registering the topic has succeeded or failed permanently.
    registered: AtomicBool,
    has_consumer: AtomicBool,
    pub(crate) limits: Arc<LimitsCache>,
    pub(crate) tails: Arc<TopicTails>,
}

impl Topic {
    pub(crate) fn new(
        watcher: Arc<Interrupt>,
        registry: Arc<TopicRegistry>,
        limits: Arc<LimitsCache>,
    ) -> Self {
        Self {
            count: AtomicU32::new(0),
            streams: AtomicU32::new(0),
            watcher,
            registry,
            registered: AtomicBool::new(false),
            has_consumer: AtomicBool::new(false),
            limits,
            tails: Arc::default(),
        }
    }

    /// Adds the topic to the registry on first use, which takes one round trip.
    ///
    /// # Errors
    ///
    /// Fails only if the connection has become unusable.
    pub(crate) fn register(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<()> {
        if !self.registered.load(Ordering::Relaxed) && self.registry.register(c, topic, deadline)? {
            self.registered.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers the topic again, in case its registry entry was deleted.
    pub(crate) fn register_again(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<()> {
        self.registered.store(false, Ordering::Relaxed);
        self.register(c, topic, deadline)
    }

    pub(crate) fn note_consumer(&self) {
        self.has_consumer.store(true, Ordering::Relaxed);
    }

    /// Returns whether this process has started a consumer of the topic.
    pub(crate) fn has_consumer(&self) -> bool {
        self.has_consumer.load(Ordering::Relaxed)
    }

    /// Returns the cached count, or 0 if unknown. Cheap enough to call per message.
    #[inline]
    pub(crate) fn count(&self) -> u32 {
        // Relaxed: the count does not synchronize other memory.
        self.count.load(Ordering::Relaxed)
    }

    /// The number of partitions to consume, including streams beyond the recorded count.
    pub(crate) fn readable(&self) -> u32 {
        self.count().max(self.streams.load(Ordering::Relaxed))
    }

    /// Stores a result of [`count_streams`](super::extra_partitions::count_streams).
    pub(crate) fn note_streams(&self, n: u32) {
        self.streams.fetch_max(n, Ordering::Relaxed);
    }

    /// Raises the count to at least `n` and returns the previous value.
    pub(crate) fn update(&self, n: u32) -> u32 {
        self.count.fetch_max(n, Ordering::Relaxed)
    }

    /// Like [`update`](Self::update), but wakes the topic watcher if the count grew.
    pub(crate) fn update_and_notify(&self, n: u32) {
        let before = self.update(n);
        if before > 0 && before < n {
            self.request_refresh();
        }
    }

    /// Wakes the topic watcher.
    pub(crate) fn request_refresh(&self) {
        self.watcher.set(GROWN);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_never_decreases_and_growth_wakes_watcher() {
        let watcher = Arc::<Interrupt>::default();
        let p = Topic::new(Arc::clone(&watcher), Arc::default(), Arc::default());
        p.update_and_notify(4);
        assert_eq!(
            (p.count(), watcher.bits()),
            (4, 0),
            "the initial count should not wake the watcher"
        );
        p.update_and_notify(4);
        p.update_and_notify(2);
        assert_eq!((p.update(6), p.count(), watcher.bits()), (4, 6, 0));
        p.update_and_notify(8);
        assert_eq!((p.count(), watcher.bits()), (8, GROWN));
    }
}
