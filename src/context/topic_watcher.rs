//! A background thread that polls the partition count of every topic in use.
//!
//! A failed lookup is retried at the next interval. Until then, the last known count applies.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    consumers::{ConsumerSet, RunningConsumer},
    counters::TopicCounters,
};
use crate::{
    config::{Settings, TopicSettings},
    error::{Error, ErrorKind, Result},
    net::{Connection, ConnectionPool, Interrupt, SharedPool, Target, Worker},
    resp,
    runtime::{Deadline, LogThrottle, log},
    topic::{
        ClientTails, GROWN, LimitsCache, StreamProbe, Topic, TopicRef, TopicRegistry,
        count_streams, restore_metadata,
    },
    wire::{
        Keys, client_name,
        topic::{TopicRecord, field},
    },
};

/// With more topics, the streams of idle topics are not checked. That can add a round trip to the next
/// publish, which is not worth the few commands that a small process would save.
const MAX_ALWAYS_CHECKED_TOPICS: usize = 16;

/// A probe looks up 64 keys, so a long pipeline of them would delay other clients.
const MAX_PIPELINED_PROBES: usize = 4;

/// How long a surplus publisher connection stays unused before it is closed.
const MIN_SURPLUS_AGE: Duration = Duration::from_secs(1);

/// The topics in use, and the thread that watches them.
pub(crate) struct TopicWatcher {
    shared: Arc<WatcherState>,
    thread: Arc<Worker>,
    tails: Arc<ClientTails>,
}

struct WatcherState {
    target: Arc<Target>,
    keys: Keys,
    client_name: String,
    /// The polling interval.
    interval: Duration,
    timeout: Duration,
    /// The consumers to notify of new partitions.
    consumers: Arc<ConsumerSet>,
    counters: TopicCounters,
    interrupt: Arc<Interrupt>,
    registry: Arc<TopicRegistry>,
    topics: Mutex<BTreeMap<String, Arc<WatchedTopic>>>,
    /// Configured limits outlive a topic's handles, so that a new handle does not undo `Admin::alter`.
    limits: Mutex<BTreeMap<String, Arc<LimitsCache>>>,
    publisher_pool: Mutex<Weak<SharedPool>>,
}

struct WatchedTopic {
    name: String,
    topic_target: Arc<Target>,
    meta: String,
    settings: TopicSettings,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<Topic>,
    probe: Mutex<StreamProbe>,
    unrecorded_throttle: Mutex<LogThrottle>,
}

impl TopicWatcher {
    pub(super) fn new(
        settings: &Settings,
        target: &Arc<Target>,
        keys: &Keys,
        pod: &str,
        consumers: &Arc<ConsumerSet>,
        counters: &TopicCounters,
    ) -> Self {
        let client_name = client_name(&["streams-topics", pod]);
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Arc::new(Worker::new(Arc::clone(&interrupt), Duration::ZERO)),
            tails: Arc::default(),
            shared: Arc::new(WatcherState {
                registry: Arc::new(TopicRegistry::new(keys, target, client_name.clone())),
                target: Arc::clone(target),
                keys: keys.clone(),
                client_name,
                interval: settings.topic_refresh,
                timeout: settings.connect_timeout,
                consumers: Arc::clone(consumers),
                counters: counters.clone(),
                interrupt,
                topics: Mutex::default(),
                limits: Mutex::default(),
                publisher_pool: Mutex::default(),
            }),
        }
    }

    /// Returns a topic's partition count, which is refreshed for as long as the handle exists.
    pub(super) fn watch(&self, name: &str, settings: &TopicSettings) -> Arc<Topic> {
        let shared = &self.shared;
        let mut topics = shared.topics.lock();
        if let Some(p) = topics.get(name).and_then(|t| t.partitions.upgrade()) {
            return p;
        }
        let (watcher, registry) = (&shared.interrupt, &shared.registry);
        let create = || Arc::new(LimitsCache::new(&shared.keys, name, settings));
        let entry = name.to_owned();
        let limits = Arc::clone(shared.limits.lock().entry(entry).or_insert_with(create));
        let partitions = Topic::new(Arc::clone(watcher), Arc::clone(registry), limits);
        let partitions = Arc::new(partitions);
        self.tails.add(&partitions.tails);
        let topic = WatchedTopic {
            name: name.to_owned(),
            topic_target: shared.target.for_slot(shared.keys.slot(name)),
            meta: shared.keys.topic_meta(name),
            settings: settings.clone(),
            partitions: Arc::downgrade(&partitions),
            probe: Mutex::default(),
            unrecorded_throttle: Mutex::default(),
        };
        topics.insert(name.to_owned(), Arc::new(topic));
        drop(topics);
        let consequence = "new partitions will not be detected";
        self.thread.start("topics", consequence, || {
            let mut watcher = WatchLoop::new(Arc::clone(shared));
            move || watcher.run()
        });
        partitions
    }

    pub(crate) fn tails(&self) -> Arc<ClientTails> {
        Arc::clone(&self.tails)
    }

    /// Returns the topics that recently lost messages in a failover, each with a description.
    pub(crate) fn lost_tails(&self) -> Vec<(String, String)> {
        let loss = |t: &Arc<WatchedTopic>| {
            Some((t.name.clone(), t.partitions.upgrade()?.tails.recent_loss()?))
        };
        self.shared
            .topics
            .lock()
            .values()
            .filter_map(loss)
            .collect()
    }

    /// Creates a pool whose surplus connections are closed at each refresh.
    pub(crate) fn new_publisher_pool(&self) -> Arc<SharedPool> {
        let pool = Arc::default();
        *self.shared.publisher_pool.lock() = Arc::downgrade(&pool);
        pool
    }

    /// Returns a handle that keeps the thread running after the client is dropped.
    pub(crate) fn worker(&self) -> Arc<Worker> {
        Arc::clone(&self.thread)
    }
}

/// A topic in the current round.
struct PolledTopic {
    topic: Arc<WatchedTopic>,
    partitions: Arc<Topic>,
    /// Whether to read only the metadata.
    is_idle: bool,
    /// Whether the metadata had the known partition count.
    is_unchanged: bool,
    /// Whether every partition was checked for lost messages.
    are_tails_checked: bool,
}

struct WatchLoop {
    shared: Arc<WatcherState>,
    pool: ConnectionPool,
    /// The topics to query in this round.
    topics: Vec<PolledTopic>,
    /// Unused topics that still have counters.
    unused: Vec<(Arc<Target>, String)>,
    /// The consumers to notify in this round.
    consumers: Vec<Arc<dyn RunningConsumer>>,
    log_throttle: LogThrottle,
}

impl WatchLoop {
    fn new(shared: Arc<WatcherState>) -> Self {
        Self {
            pool: ConnectionPool::new(&shared.client_name, &shared.interrupt, shared.timeout),
            shared,
            topics: Vec::new(),
            unused: Vec::new(),
            consumers: Vec::new(),
            log_throttle: LogThrottle::default(),
        }
    }

    fn run(&mut self) {
        let interrupt = Arc::clone(&self.shared.interrupt);
        while interrupt.next_round(self.shared.interval, GROWN).is_some() {
            self.collect();
            // Limits come first: restoring lost metadata would otherwise record the defaults.
            let refreshed = self.refresh_limits();
            let refreshed = refreshed.and(self.check_tails());
            let counted = self.refresh_counts();
            let notified = self.notify_consumers().and(self.remove_deleted());
            self.topics.clear();
            self.consumers.clear();
            let publisher_pool = self.shared.publisher_pool.lock().upgrade();
            if let Some(pool) = publisher_pool {
                pool.shrink(self.shared.interval.max(MIN_SURPLUS_AGE));
            }
            if let Err(e) = counted.and(notified).and(refreshed) {
                self.log_failure(&e);
            }
        }
    }

    /// Collects the topics in use that have a known partition count, and the unused topics.
    fn collect(&mut self) {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let in_use = topics.values().filter_map(|t| {
            let partitions = t.partitions.upgrade()?;
            // A deferred check of a spread topic would make one publish depend on all its nodes.
            let is_idle = !partitions.limits.take_activity()
                && !partitions.has_consumer()
                && topics.len() > MAX_ALWAYS_CHECKED_TOPICS
                && (t.settings.co_locate_partitions || !t.topic_target.is_in_cluster());
            (partitions.count() > 0).then(|| PolledTopic {
                topic: Arc::clone(t),
                partitions,
                is_idle,
                is_unchanged: false,
                are_tails_checked: false,
            })
        });
        self.topics.extend(in_use);
        let counters = self.shared.counters.idle_topics().into_iter();
        let unused = counters.filter(|name| !topics.contains_key(name));
        let topic_target = |name: &String| self.shared.target.for_slot(self.shared.keys.slot(name));
        self.unused = unused.map(|name| (topic_target(&name), name)).collect();
    }

    /// Reads the partition counts that may have changed. Restores the metadata if a count is missing
    /// or has decreased.
    fn refresh_counts(&mut self) -> Result<()> {
        let shared = &*self.shared;
        self.pool.for_each_server(
            &mut self.topics,
            |t| &t.topic.topic_target,
            |connection, topics| {
                let deadline = Deadline::after(shared.timeout);
                let changed = topics.iter().filter(|t| !t.is_unchanged);
                connection.send_commands(deadline, |out| {
                    for PolledTopic { topic, .. } in changed.clone() {
                        let field = field::PARTITIONS.as_bytes();
                        resp::encode_command(out, &[b"HGET", topic.meta.as_bytes(), field]);
                    }
                    changed.clone().count()
                })?;
                let (mut rejected, mut damaged) = (None, Vec::new());
                for t in changed {
                    let (topic, partitions) = (&t.topic, &t.partitions);
                    let reply = connection.read_reply(deadline)?;
                    let text = reply.contents();
                    if let Err(e) = reply.check() {
                        let e = e.with_operation("look up partitions").with_key(&topic.meta);
                        rejected.get_or_insert(e);
                        continue;
                    }
                    let found = TopicRecord::parse([Some(text), None, None]).partitions;
                    match found.filter(|n| *n >= partitions.count()) {
                        Some(n) => update_count(topic, partitions, n),
                        None => damaged.push(t),
                    }
                }
                for t in damaged {
                    let (topic, partitions) = (&t.topic, &t.partitions);
                    // Only the check distinguishes a deleted topic from a topic that a restart lost.
                    if t.are_tails_checked {
                        partitions.tails.clear();
                    }
                    let topic_ref = TopicRef::new(&shared.keys, &topic.name, &topic.settings);
                    let n = restore_metadata(
                        connection,
                        topic_ref,
                        partitions.count(),
                        partitions.has_consumer(),
                        deadline,
                    )?;
                    update_count(topic, partitions, n);
                    partitions.register_again(connection, &topic.name, deadline)?;
                }
                for topics in topics.chunks(MAX_PIPELINED_PROBES) {
                    match find_unrecorded(connection, shared, topics) {
                        Err(e) if !e.is_connection_reusable() => return Err(e),
                        probed => rejected = probed.err().or(rejected),
                    }
                }
                rejected.map_or(Ok(()), Err)
            },
        )
    }

    /// Checks whether a failover lost messages that this process published or read.
    fn check_tails(&mut self) -> Result<()> {
        let mut result = Ok(());
        for t in &mut self.topics {
            let tails = &t.partitions.tails;
            match tails.check(&mut self.pool, &t.topic.name, self.shared.timeout) {
                Ok(is_complete) => t.are_tails_checked = is_complete,
                Err(e) => result = result.and(Err(e)),
            }
        }
        result
    }

    /// Reloads the retention limits of every topic in use.
    fn refresh_limits(&mut self) -> Result<()> {
        let mut limits = self.shared.limits.lock();
        limits.retain(|_, cache| cache.is_configured() || Arc::strong_count(cache) > 1);
        drop(limits);
        self.pool.for_each_server(
            &mut self.topics,
            |t| &t.topic.topic_target,
            |connection, topics| {
                let mut result = Ok(());
                for t in topics {
                    let deadline = Deadline::after(self.shared.timeout);
                    let count = t.partitions.count();
                    match t
                        .partitions
                        .limits
                        .poll(connection, count, t.is_idle, deadline)
                    {
                        Ok(recorded) => t.is_unchanged = recorded == Some(count),
                        Err(e) if !e.is_connection_reusable() => return Err(e),
                        Err(e) => result = result.and(Err(e)),
                    }
                }
                result
            },
        )
    }

    /// Makes consumers pick up new partitions.
    fn notify_consumers(&mut self) -> Result<()> {
        let shared = &*self.shared;
        shared.consumers.collect_into(&mut self.consumers);
        self.consumers.retain(|c| c.has_new_partitions());
        let consumers = &mut self.consumers;
        self.pool.for_each_server(
            consumers,
            |c| c.status().target(),
            |connection, consumers| {
                let mut failed = None;
                for consumer in consumers {
                    match Arc::clone(consumer).add_partitions(connection, shared.timeout) {
                        Err(e) if !e.is_connection_reusable() => return Err(e),
                        Err(e) => failed = Some(e),
                        Ok(()) => {}
                    }
                }
                failed.map_or(Ok(()), Err)
            },
        )
    }

    /// Removes the counters of deleted topics.
    fn remove_deleted(&mut self) -> Result<()> {
        let shared = &*self.shared;
        let check_server = |connection: &mut Connection, unused: &mut [(Arc<Target>, String)]| {
            let encode = |out: &mut Vec<u8>| {
                for (_, name) in &*unused {
                    let meta = shared.keys.topic_meta(name);
                    resp::encode_command(out, &[b"EXISTS", meta.as_bytes()]);
                }
                unused.len()
            };
            let checked = connection.exchange(shared.timeout, encode, |i, exists| {
                if exists.text()? == b"0" {
                    shared.counters.remove_topic(&unused[i].1);
                }
                Ok(())
            });
            match checked {
                Err(e) if e.is_connection_reusable() => Ok(()), // Keep the counters if EXISTS is rejected.
                result => result,
            }
        };
        self.pool.for_each_server(
            &mut self.unused,
            |(topic_target, _)| topic_target,
            check_server,
        )
    }

    fn log_failure(&mut self, e: &Error) {
        // Other threads already report an unreachable server.
        match e.kind() {
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout => {
                log::debug!("partition count refresh failed: {e}");
            }
            _ => {
                log::warn_throttled!(
                    self.log_throttle,
                    "partition count refresh failed, retrying: {e} \
                 (event=topic_refresh_failed){suppressed}"
                );
            }
        }
    }
}

/// Checks each topic for streams beyond its recorded partition count, and warns while there are any.
fn find_unrecorded(
    connection: &mut Connection,
    shared: &WatcherState,
    topics: &[PolledTopic],
) -> Result<()> {
    let key = |topic: &WatchedTopic, p| {
        let co_located = topic.settings.co_locate_partitions;
        shared.keys.stream(&topic.name, p, co_located)
    };
    let is_in_cluster = connection.is_in_cluster();
    let topics = topics.iter().filter(|PolledTopic { topic, is_idle, .. }| {
        !is_idle
            && !topic.settings.has_existing_streams()
            && (topic.settings.co_locate_partitions || !is_in_cluster)
    });
    let encode = |out: &mut Vec<u8>| {
        for t in topics.clone() {
            let mut probe = t.topic.probe.lock();
            out.extend(probe.command(|p| key(&t.topic, p), t.partitions.readable()));
        }
        topics.clone().count()
    };
    let mut found = Vec::new();
    let probed = connection.exchange(shared.timeout, encode, |i, count| {
        if count.text()? != b"0" {
            found.extend(topics.clone().nth(i));
        }
        Ok(())
    });
    if probed.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
        return probed;
    }
    let deadline = Deadline::after(shared.timeout);
    for t in found {
        let known = t.partitions.readable();
        let streams = count_streams(connection, |p| key(&t.topic, p), known, deadline)?;
        t.partitions.note_streams(streams);
    }
    for PolledTopic {
        topic, partitions, ..
    } in topics
    {
        let (streams, recorded) = (partitions.readable(), partitions.count());
        if streams > recorded {
            log::warn_throttled!(
                topic.unrecorded_throttle.lock(),
                "found streams beyond the recorded partition count; consumers read them, but publishers disagree \
                 on the partition of a key (event=unrecorded_partitions topic={} recorded={recorded} \
                 streams={streams}); set the same Partitions in every service, or run `streamlane topics grow`{suppressed}",
                topic.name
            );
        }
    }
    probed.map_err(|e| e.with_operation("look up partitions"))
}

fn update_count(topic: &WatchedTopic, partitions: &Topic, n: u32) {
    if topic.settings.has_existing_streams() {
        if n > partitions.count() && topic.unrecorded_throttle.lock().permit().is_some() {
            log::warn!(
                "the topic has streams that this process does not read (event=stream_keys_outdated topic={} \
                 partitions={n}); add them to StreamKeys and restart",
                topic.name
            );
        }
        return;
    }
    let before = partitions.update(n);
    if before < n {
        log::info!(
            "topic has grown from {before} to {n} partitions (event=topic_growth_detected \
             topic={})",
            topic.name
        );
    }
}
