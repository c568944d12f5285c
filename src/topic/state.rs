//! A topic that this client uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    credit::{Measurement, PartitionCredit, TopicId},
    limits::LimitsCache,
    metadata::TopicRef,
    registry::TopicRegistry,
    tail::TopicTails,
};
use crate::{
    background::WAKE,
    commands::{self, Request},
    config::TopicSettings,
    error::Result,
    net::{Connection, Interrupt, Target},
    runtime::Deadline,
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

/// The settings and cached metadata of a topic, shared by its publishers and consumers in one client.
///
/// The background services serve the topic for as long as this exists.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    pub(crate) settings: TopicSettings,
    pub(crate) keys: Keys,
    /// The server that stores the metadata.
    pub(crate) target: Arc<Target>,
    pub(crate) limits: Arc<LimitsCache>,
    pub(crate) tails: Arc<TopicTails>,
    /// The recorded partition count, or 0 until the metadata is first read. It never decreases.
    count: AtomicU32,
    /// One more than the highest partition found to have a stream.
    streams: AtomicU32,
    /// By partition.
    credits: Mutex<Vec<Arc<PartitionCredit>>>,
    /// The consumers of other RedisEvents clients that a scan has found. `None` before the first scan.
    unregistered: Mutex<Option<BTreeSet<String>>>,
    /// For a live reader: why the topic does not match the settings, as of the last refresh.
    mismatch: Mutex<Option<String>>,
    watcher: Arc<Interrupt>,
    is_refresh_requested: AtomicBool,
    registry: Arc<TopicRegistry>,
    /// Whether registering the topic has succeeded or failed permanently.
    registered: AtomicBool,
    has_consumer: AtomicBool,
    /// The maximum age of dead letters, by consumer.
    dead_letter_ages: Mutex<BTreeMap<String, Duration>>,
}

impl Topic {
    pub(super) fn new(
        topic: TopicRef<'_>,
        target: Arc<Target>,
        limits: &Arc<LimitsCache>,
        registry: &Arc<TopicRegistry>,
        watcher: &Arc<Interrupt>,
    ) -> Self {
        Self {
            name: topic.name.to_owned(),
            id: TopicId::new(topic.keys, topic.name, &target),
            settings: topic.settings.clone(),
            keys: topic.keys.clone(),
            target,
            limits: Arc::clone(limits),
            tails: Arc::default(),
            count: AtomicU32::new(0),
            streams: AtomicU32::new(0),
            credits: Mutex::default(),
            unregistered: Mutex::default(),
            mismatch: Mutex::default(),
            watcher: Arc::clone(watcher),
            is_refresh_requested: AtomicBool::new(false),
            registry: Arc::clone(registry),
            registered: AtomicBool::new(false),
            has_consumer: AtomicBool::new(false),
            dead_letter_ages: Mutex::default(),
        }
    }

    pub(crate) fn to_ref(&self) -> TopicRef<'_> {
        TopicRef {
            format: self.limits.format(),
            ..TopicRef::new(&self.keys, &self.name, &self.settings)
        }
    }

    /// Returns the stream key of a partition.
    pub(crate) fn stream(&self, partition: u32) -> String {
        let co_located = self.settings.co_locate_partitions;
        self.keys.stream(&self.name, partition, co_located)
    }

    /// Returns the request for the number of messages in a partition.
    pub(crate) fn length(&self, partition: u32) -> Request<u64> {
        commands::length(self.stream(partition), self.is_packed())
    }

    pub(crate) fn is_packed(&self) -> bool {
        self.limits.format().is_packed()
    }

    /// Adds the topic to the registry on first use, which takes one round trip.
    ///
    /// # Errors
    ///
    /// Fails only if the connection has become unusable.
    pub(crate) fn register(&self, c: &mut Connection, deadline: Deadline) -> Result<()> {
        if !self.registered.load(Ordering::Relaxed)
            && self.registry.register(c, &self.name, deadline)?
        {
            self.registered.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers the topic again, in case its registry entry was deleted.
    pub(crate) fn register_again(&self, c: &mut Connection, deadline: Deadline) -> Result<()> {
        self.registered.store(false, Ordering::Relaxed);
        self.register(c, deadline)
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

    /// Makes the topic watcher read the metadata now.
    pub(crate) fn request_refresh(&self) {
        self.is_refresh_requested.store(true, Ordering::Relaxed);
        self.watcher.set(WAKE);
    }

    pub(crate) fn take_refresh_request(&self) -> bool {
        self.is_refresh_requested.swap(false, Ordering::Relaxed)
    }

    pub(crate) fn mismatch(&self) -> Option<String> {
        self.mismatch.lock().clone()
    }

    pub(crate) fn set_mismatch(&self, reason: Option<String>) {
        *self.mismatch.lock() = reason;
    }

    pub(crate) fn credit(&self, partition: u32) -> Arc<PartitionCredit> {
        let mut credits = self.credits.lock();
        let len = credits.len().max(partition as usize + 1);
        credits.resize_with(len, || Arc::new(PartitionCredit::new(&self.watcher)));
        Arc::clone(&credits[partition as usize])
    }

    /// Returns the partitions that have become low on credit since the last call.
    pub(crate) fn take_renewal_requests(&self) -> Vec<u32> {
        let credits = self.credits.lock();
        let low = (0..)
            .zip(&*credits)
            .filter(|(_, c)| c.take_renewal_request());
        low.map(|(partition, _)| partition).collect()
    }

    /// Returns the latest measurement of each partition, if the topic limits its backlog.
    pub(crate) fn backlogs(&self) -> Vec<Measurement> {
        if !self.limits.current().rejects() {
            return Vec::new();
        }
        self.credits
            .lock()
            .iter()
            .filter_map(|c| c.latest())
            .collect()
    }

    pub(crate) fn unregistered_consumers(&self) -> BTreeSet<String> {
        self.unregistered.lock().clone().unwrap_or_default()
    }

    pub(crate) fn has_started_consumer_scan(&self) -> bool {
        self.unregistered.lock().is_some()
    }

    /// Stores the (topic, consumer) pairs of a scan that belong to this topic.
    pub(crate) fn add_unregistered_consumers(&self, found: &[(String, String)]) {
        let own = found.iter().filter(|(topic, _)| *topic == self.name);
        let mut known = self.unregistered.lock();
        (known.get_or_insert_default()).extend(own.map(|(_, name)| name.clone()));
    }

    /// Makes the trimmer delete the dead letters of `consumer` that are older than `age`.
    pub(crate) fn expire_dead_letters(&self, consumer: &str, age: Duration) {
        self.dead_letter_ages.lock().insert(consumer.into(), age);
    }

    pub(crate) fn dead_letter_ages(&self) -> BTreeMap<String, Duration> {
        self.dead_letter_ages.lock().clone()
    }
}

/// Reads the recorded partition count. A missing or invalid count is `None`.
pub(crate) fn read_partition_count(topic: &Topic) -> Request<Option<u32>> {
    commands::hget::<Vec<u8>>(topic.keys.topic_meta(&topic.name), field::PARTITIONS)
        .map(|count| TopicRecord::parse([count.as_deref(), None, None]).partitions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::ActiveTopics;

    #[test]
    fn count_never_decreases_and_growth_wakes_watcher() {
        let p = ActiveTopics::unreachable().open("orders", &TopicSettings::default());
        let watcher = &p.watcher;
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
        assert_eq!((p.count(), watcher.bits()), (8, WAKE));
    }
}
