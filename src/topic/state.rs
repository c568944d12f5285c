//! A topic that this client uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use super::{
    cleanup::Cleanup,
    client::{TimeLimit, TopicClient},
    consumer_scan::ScanRecord,
    credit::{Measurement, PartitionCredit, RenewalSignal, TopicId},
    limits::LimitsCache,
    metadata::TopicRef,
    registry::TopicRegistry,
    setup::TopicSetup,
    tail::TopicTails,
};
use crate::{
    background::{ExitGuard, ExitSignal, TaskPool, exit_signal},
    base::{Deadline, LogThrottle, lock::Mutex, log, random},
    config::{AckDelete, TopicSettings},
    error::Result,
    message::SourceId,
    metrics::{PartitionTrims, TrimCounters},
    net::{
        Connection, Interrupt, STOP, Target,
        commands::{self, Request},
        scripts::scripts,
        signals::WAKE,
    },
    wire::{
        Keys, PayloadKeys,
        topic::{TopicRecord, field},
    },
};

scripts! {
    ENSURE_SOURCE_ID = "ensure_source_id", "allow-oom", [];
}

/// The state that all topics of a client share.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) registry: TopicRegistry,
    /// Wakes the topic watcher.
    pub(super) watcher: Arc<Interrupt>,
    pub(super) trims: Arc<TrimCounters>,
    pub(super) retention: RetentionEnv,
    /// The topics for which an ignored `partitions` setting was logged.
    pub(super) warned_topics: Mutex<BTreeSet<String>>,
    /// Weak, because the requests own their topics.
    pub(super) trim_requests: Weak<Mutex<TrimRequests>>,
}

/// The resources and settings of a client that retention needs.
#[derive(Debug)]
pub(crate) struct RetentionEnv {
    /// Runs the tasks that renew credit.
    pub(crate) renewers: Arc<TaskPool>,
    /// Their timeout for connecting and for each round trip.
    pub(crate) timeout: Duration,
    /// The services whose connections they use while the server refuses new ones. A handle's pool would not do, because a
    /// call keeps its connection while it waits for credit.
    pub(crate) lenders: Vec<Arc<TaskPool>>,
    /// Whether the settings are imported from RedisEvents, so that every topic counts as shared with it.
    pub(crate) is_imported: bool,
}

/// The trims that the janitor has not started yet.
#[derive(Debug, Default)]
pub(super) struct TrimRequests {
    pub(super) by_topic: BTreeMap<String, TrimRequest>,
    /// Signals that the newest request was served, and therefore all of them.
    pub(super) served: Option<ExitSignal>,
}

#[derive(Debug)]
pub(crate) struct TrimRequest {
    pub(crate) partitions: BTreeSet<u32>,
    /// Whether a consumer has stopped, which makes the deletion by age due.
    pub(crate) is_final: bool,
    /// Whether that consumer has `ack_delete`.
    pub(crate) by_ack: bool,
    /// Keeps the topic active after its last publisher is dropped.
    _topic: Arc<Topic>,
    _pending: ExitGuard,
}

/// The settings and cached metadata of a topic, shared by its publishers and consumers in one client.
///
/// The background services serve the topic for as long as this exists.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) id: TopicId,
    /// Unknown until this process starts a consumer.
    pub(crate) source_id: SourceId,
    pub(crate) settings: TopicSettings,
    pub(crate) keys: Keys,
    /// The server that stores the metadata.
    pub(crate) target: Arc<Target>,
    pub(crate) limits: Arc<LimitsCache>,
    pub(crate) setup: TopicSetup,
    pub(crate) tails: Arc<TopicTails>,
    /// Throttles the warning that messages were deleted to free memory.
    pub(crate) memory_log: Mutex<LogThrottle>,
    /// The recorded partition count, or 0 until the metadata is first read. It never decreases.
    count: AtomicU32,
    /// One more than the highest partition found to have a stream.
    streams: AtomicU32,
    /// By partition.
    credits: Mutex<Vec<Arc<PartitionCredit>>>,
    /// As last read or written.
    scan: Mutex<ScanRecord>,
    /// For a live reader: why the topic does not match the settings, as of the last refresh.
    mismatch: Mutex<Option<String>>,
    /// For a live reader: why the memory of a topic with `keep_latest` is not freed, as of the last check.
    pub(crate) untrimmed: Mutex<Option<String>>,
    shared: Arc<SharedState>,
    is_refresh_requested: AtomicBool,
    /// Whether registering the topic has succeeded or failed permanently.
    registered: AtomicBool,
    has_consumer: AtomicBool,
    has_publisher: AtomicBool,
    cleanups: Mutex<Vec<Weak<Cleanup>>>,
}

impl Drop for Topic {
    fn drop(&mut self) {
        if self.target.process().is_forked() {
            return;
        }
        for credit in self.credits.get_mut() {
            credit.signal.interrupt.set(STOP);
        }
    }
}

impl Topic {
    pub(super) fn new(
        topic: TopicRef<'_>,
        target: Arc<Target>,
        limits: &Arc<LimitsCache>,
        shared: &Arc<SharedState>,
    ) -> Self {
        Self {
            name: topic.name.to_owned(),
            id: TopicId::new(topic.keys, topic.name, &target),
            source_id: SourceId::default(),
            settings: topic.settings.clone(),
            keys: topic.keys.clone(),
            target,
            limits: Arc::clone(limits),
            setup: TopicSetup::default(),
            tails: Arc::default(),
            memory_log: Mutex::default(),
            count: AtomicU32::new(0),
            streams: AtomicU32::new(0),
            credits: Mutex::default(),
            // The cautious assumption, until the record is read.
            scan: Mutex::new(ScanRecord {
                is_shared: true,
                ..ScanRecord::default()
            }),
            mismatch: Mutex::default(),
            untrimmed: Mutex::default(),
            shared: Arc::clone(shared),
            is_refresh_requested: AtomicBool::new(false),
            registered: AtomicBool::new(false),
            has_consumer: AtomicBool::new(false),
            has_publisher: AtomicBool::new(false),
            cleanups: Mutex::default(),
        }
    }

    pub(crate) fn to_ref(&self) -> TopicRef<'_> {
        // RedisEvents enforces its setting at startup. Afterwards, the recorded count wins here too.
        let known = self.limits.known();
        let is_enforced = self.shared.retention.is_imported && known.partitions.is_none();

        TopicRef {
            format: self.limits.format(),
            known,
            required_partitions: self.settings.partitions.filter(|_| is_enforced),
            ..TopicRef::new(&self.keys, &self.name, &self.settings)
        }
    }

    pub(crate) fn client<'a>(
        &'a self,
        connection: &'a mut Connection,
        limit: impl Into<TimeLimit>,
    ) -> TopicClient<'a> {
        TopicClient::new(connection, &self.keys, &self.name, limit)
    }

    /// Returns the stream key of a partition.
    pub(crate) fn stream(&self, partition: u32) -> String {
        let co_located = self.settings.co_locate_partitions;
        self.keys.stream(&self.name, partition, co_located)
    }

    pub(crate) fn payload_keys(&self, partition: u32) -> PayloadKeys {
        let co_located = self.settings.co_locate_partitions;
        self.keys.payloads(&self.name, partition, co_located)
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
        if self.registered.load(Ordering::Relaxed) {
            return Ok(());
        }

        let is_done = self.shared.registry.register(c, &self.name, deadline)?;
        if is_done {
            self.registered.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Registers the topic again, in case its registry entry was deleted.
    pub(crate) fn register_again(&self, c: &mut Connection, deadline: Deadline) -> Result<()> {
        self.registered.store(false, Ordering::Relaxed);
        self.register(c, deadline)
    }

    /// Registers those of one client's `topics` that were removed from the registry. Usually takes one round trip.
    pub(crate) fn restore_registry(
        c: &mut Connection,
        topics: &[&Self],
        deadline: Deadline,
    ) -> Result<()> {
        let Some(first) = topics.first() else {
            return Ok(());
        };
        let names: Vec<_> = topics.iter().map(|topic| &*topic.name).collect();
        first.shared.registry.restore(c, &names, deadline)
    }

    /// Loads the source ID in one round trip. If none is stored, stores the last known one, or else a new one.
    pub(crate) fn ensure_source_id(&self, client: &mut TopicClient<'_>) -> Result<()> {
        let stored = client.run(&self.request_source_id())?;
        self.source_id.set(stored);
        Ok(())
    }

    /// Returns the request of [`ensure_source_id`](Self::ensure_source_id).
    pub(crate) fn request_source_id(&self) -> Request<u64> {
        let new_id = || u64::from_le_bytes(random::bytes()) / 2 + 1;
        let proposed = self.source_id.get().unwrap_or_else(new_id);
        commands::script(
            &ENSURE_SOURCE_ID,
            self.keys.topic_meta(&self.name),
            proposed,
        )
    }

    pub(crate) fn note_consumer(&self) {
        self.has_consumer.store(true, Ordering::Relaxed);
    }

    /// Returns whether this process has started a consumer of the topic.
    pub(crate) fn has_consumer(&self) -> bool {
        self.has_consumer.load(Ordering::Relaxed)
    }

    pub(crate) fn note_publisher(&self) {
        self.has_publisher.store(true, Ordering::Relaxed);
    }

    /// Returns whether this process has set up the topic for publishing, also as the output of a handler.
    pub(crate) fn has_publisher(&self) -> bool {
        self.has_publisher.load(Ordering::Relaxed)
    }

    pub(crate) fn note_payloads(&self) {
        self.limits.note_payloads();
    }

    /// Returns whether this process can store external payloads in the topic, or has found some.
    pub(crate) fn has_payloads(&self) -> bool {
        self.limits.has_payloads()
    }

    /// Makes the janitor do its periodic deletions for a consumer that has stopped, possibly before they were due.
    pub(crate) fn request_final_sweep(self: &Arc<Self>, cleanup: &Cleanup) {
        let by_ack = cleanup.ack_delete != AckDelete::None;
        if !by_ack && self.limits.current().age_limit().is_none() {
            return;
        }

        if cleanup.has_read_payloads() {
            self.note_payloads();
        }
        self.update_trim_request(|request| {
            request.is_final = true;
            request.by_ack |= by_ack;
            if by_ack && cleanup.has_read_payloads() {
                request.partitions.extend(0..self.readable());
            }
        });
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

    /// Returns the partitions, except those on a cluster node that is down, which must not delay the others.
    pub(crate) fn reachable_partitions(&self) -> impl Iterator<Item = u32> {
        (0..self.readable()).filter(|p| {
            !self.target.is_in_cluster()
                || self
                    .target
                    .for_key(self.stream(*p).as_bytes())
                    .outage()
                    .is_none()
        })
    }

    /// Stores a result of [`count_streams`](super::extra_partitions::count_streams).
    pub(crate) fn note_streams(&self, n: u32) {
        self.streams.fetch_max(n, Ordering::Relaxed);
    }

    /// Raises the count to at least `n` and returns the previous value.
    pub(crate) fn update(&self, n: u32) -> u32 {
        self.warn_of_ignored_partitions(n);
        self.count.fetch_max(n, Ordering::Relaxed)
    }

    /// Warns, once per client, if the `partitions` setting differs from the topic's `count`.
    pub(crate) fn warn_of_ignored_partitions(&self, count: u32) {
        let Some(configured) = self.settings.partitions.filter(|n| *n != count) else {
            return;
        };

        let is_first = self.shared.warned_topics.lock().insert(self.name.clone());
        if is_first {
            log::warn!(
                "using the topic's recorded partition count instead of the configured one \
                 (event=partitions_setting_ignored topic={} partitions={count} configured={configured}); update \
                 the setting; only `streamlane topics grow` adds partitions",
                self.name
            );
        }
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
        self.shared.watcher.set(WAKE);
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
        while credits.len() <= partition as usize {
            let first = credits
                .first()
                .filter(|_| self.settings.co_locate_partitions);
            let signal = first.map_or_else(Arc::default, |first| Arc::clone(&first.signal));
            credits.push(Arc::new(PartitionCredit::new(signal)));
        }
        Arc::clone(&credits[partition as usize])
    }

    /// Returns the credit that covers the partition's delay queue. Co-located partitions share one queue.
    pub(crate) fn delay_queue_credit(&self, partition: u32) -> Arc<PartitionCredit> {
        let is_shared = self.settings.co_locate_partitions;
        self.credit(if is_shared { 0 } else { partition })
    }

    /// Returns the number of partitions, also while the first publisher is being set up.
    pub(crate) fn partitions_in_use(&self) -> u64 {
        let count = self.credits.lock().len() as u64;
        count.max(self.readable().into())
    }

    pub(crate) fn is_spread_over_cluster(&self) -> bool {
        !self.settings.co_locate_partitions && self.target.is_in_cluster()
    }

    pub(crate) fn retention_env(&self) -> &RetentionEnv {
        &self.shared.retention
    }

    /// Makes the janitor trim a partition now.
    pub(crate) fn request_trim(self: &Arc<Self>, partition: u32) {
        self.update_trim_request(|request| {
            request.partitions.insert(partition);
        });
    }

    fn update_trim_request(self: &Arc<Self>, update: impl FnOnce(&mut TrimRequest)) {
        let Some(requests) = self.shared.trim_requests.upgrade() else {
            return;
        };

        let TrimRequests { by_topic, served } = &mut *requests.lock();
        let request = by_topic.entry(self.name.clone()).or_insert_with(|| {
            let (pending, signal) = exit_signal();
            *served = Some(signal);
            TrimRequest {
                partitions: BTreeSet::new(),
                is_final: false,
                by_ack: false,
                _topic: Arc::clone(self),
                _pending: pending,
            }
        });
        update(request);
        self.shared.watcher.set(WAKE);
    }

    pub(crate) fn trims(&self, partition: u32) -> Arc<PartitionTrims> {
        self.shared.trims.for_partition(&self.name, partition)
    }

    /// Returns the partitions of `signal` that need a renewal, and whether a caller waits for each.
    pub(crate) fn renewal_requests(&self, signal: &Arc<RenewalSignal>) -> Vec<(u32, bool)> {
        let credits = self.credits.lock();
        let mut low = Vec::new();
        for (partition, credit) in (0..).zip(&*credits) {
            if Arc::ptr_eq(&credit.signal, signal) && credit.is_renewal_requested() {
                low.push((partition, credit.is_awaited()));
            }
        }
        low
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

    pub(crate) fn scan(&self) -> ScanRecord {
        *self.scan.lock()
    }

    pub(crate) fn set_scan(&self, record: ScanRecord) {
        *self.scan.lock() = record;
    }

    pub(crate) fn knows_consumers(&self) -> bool {
        self.scan().knows_consumers()
    }

    /// Reads the record of scans, which other processes also write. Blocks for two round trips.
    pub(crate) fn load_scan(&self, client: &mut TopicClient<'_>) -> Result<()> {
        let mut record = ScanRecord::read(client)?;
        record.is_shared |= self.shared.retention.is_imported;
        self.set_scan(record);
        Ok(())
    }

    /// Makes the janitor do a consumer's deletions for as long as `cleanup` exists.
    pub(crate) fn add_cleanup(&self, cleanup: &Arc<Cleanup>) {
        self.cleanups.lock().push(Arc::downgrade(cleanup));
        self.shared.watcher.set(WAKE);
    }

    pub(crate) fn cleanups(&self) -> Vec<Arc<Cleanup>> {
        let mut cleanups = self.cleanups.lock();
        cleanups.retain(|cleanup| cleanup.strong_count() > 0);
        cleanups.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Reads the recorded partition count. A missing or invalid count is `None`.
pub(crate) fn read_partition_count(topic: &Topic) -> Request<Option<u32>> {
    commands::hget::<Vec<u8>>(topic.keys.topic_meta(&topic.name), field::PARTITIONS)
        .map(|count| TopicRecord::parse([count.as_deref(), None, None, None]).partitions)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::ActiveTopics;

    #[test]
    fn count_never_decreases_and_growth_wakes_watcher() {
        let p = ActiveTopics::unreachable().open("orders", &TopicSettings::default());
        let watcher = &p.shared.watcher;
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
