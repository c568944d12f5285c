//! The description of a running consumer, which its lanes and background tasks share.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::memory_reading::MemoryReading;
use crate::{
    base::{clock, lock::Mutex},
    config::{
        Commit, ConsumerSettings, Delivery, Durability, ResolvedSettings, Settings, TopicSettings,
    },
    message::Filter,
    metrics::{ConsumerCounters, TrimCounters},
    net::{Connection, Target},
    topic::{Cleanup, CommitMode, TopicClient, TopicId},
    wire::{ConsumerKeys, Keys, LeaseHolder},
};

/// The longest `BLOCK` of a read that is not idle. Only an idle read is cancelled if its lane has other work.
pub(crate) const MAX_BRIEF_BLOCK: Duration = Duration::from_secs(1);

/// The delay before a stop repeats a commit or a release that has failed.
/// Several attempts must fit before the stop's deadline.
pub(crate) const STOP_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The names, settings and keys of one consumer. Displays as its `key=value` log context.
#[derive(Debug)]
pub(crate) struct ConsumerEnv {
    pub(crate) topic: Arc<str>,
    pub(crate) topic_id: TopicId,
    /// The consumer's name, which is also the name of a queue's consumer group.
    pub(crate) name: Arc<str>,
    /// This process's name in client names and, for a queue, in the consumer group.
    pub(crate) member: String,
    pub(crate) settings: ResolvedSettings,
    /// Unset if the consumer keeps the behaviour of RedisEvents. Otherwise an outage or a fault of the setup blocks a message,
    /// and a commit waits for the messages that the handler has enqueued.
    pub(crate) has_safe_defaults: bool,
    pub(crate) topic_settings: TopicSettings,
    pub(crate) filter: Filter,
    /// Describes how the filter of another running instance differs, if one does.
    pub(crate) filter_difference: Mutex<Option<String>>,
    /// The time limit for connecting, and for one request of a background task.
    pub(crate) timeout: Duration,
    pub(crate) max_entry_bytes: usize,
    pub(crate) sample_interval: Duration,
    pub(crate) keys: ConsumerKeys,
    /// Derives the keys that depend on a partition.
    pub(crate) key_names: Keys,
    /// The server that stores the topic.
    pub(crate) target: Arc<Target>,
    pub(crate) counters: Arc<ConsumerCounters>,
    pub(crate) trims: Arc<TrimCounters>,
    pub(crate) cleanup: Arc<Cleanup>,
    pub(crate) memory: MemoryReading,
    /// Set by [`begin_stop`](Self::begin_stop).
    pub(crate) stop_deadline: OnceLock<Instant>,
    /// Set by [`begin_stop_report`](Self::begin_stop_report).
    pub(crate) stop_report: OnceLock<()>,
    /// Set by [`record_stop_call`](Self::record_stop_call).
    pub(crate) was_stop_called: AtomicBool,
}

impl ConsumerEnv {
    pub(crate) fn new(
        client: &Settings,
        settings: &ConsumerSettings,
        holder: &LeaseHolder,
        key_names: Keys,
        target: Arc<Target>,
        trims: Arc<TrimCounters>,
    ) -> Self {
        let is_queue = settings.delivery.is_queue();
        let mut settings = settings.resolved(client.has_redis_events_defaults);
        settings.max_deliveries = match settings.max_deliveries {
            // Redis counts the first read even if the handler never saw the entry.
            1 if is_queue => 2,
            _ if settings.commit == Commit::Never => 0,
            max => max,
        };

        let topic = &*settings.topic;
        let name = client.name_of(&settings);
        let topic_settings = client.topic(topic);
        let fields = topic_settings.existing_streams().map(|e| e.fields);
        let filter = Filter::new(&settings.filter).for_consumer(topic, &name, fields);
        let keys = key_names.consumer(topic, &name);

        Self {
            topic: topic.into(),
            topic_id: TopicId::new(&key_names, topic, &target),
            memory: MemoryReading::new(&keys.dead_letters),
            keys,
            cleanup: Arc::new(Cleanup::new(&name, &settings)),
            name: name.into(),
            member: if is_queue {
                holder.member_name()
            } else {
                holder.pod().into()
            },
            filter,
            filter_difference: Mutex::default(),
            settings,
            has_safe_defaults: !client.has_redis_events_defaults,
            topic_settings,
            timeout: client.effective_connect_timeout(),
            max_entry_bytes: client.max_message_bytes as usize,
            sample_interval: client.sample_interval,
            key_names,
            target,
            counters: Arc::default(),
            trims,
            stop_deadline: OnceLock::new(),
            stop_report: OnceLock::new(),
            was_stop_called: AtomicBool::new(false),
        }
    }

    /// Records that the application has called `stop`. Call it before signalling the stop.
    pub(crate) fn record_stop_call(&self) {
        self.was_stop_called.store(true, Relaxed);
    }

    /// Returns `false` if the consumer is running, or if only a failure or a drop has stopped it.
    pub(crate) fn was_stop_called(&self) -> bool {
        self.was_stop_called.load(Relaxed)
    }

    /// Describes a consumer named `c`, with the default key prefix.
    #[cfg(test)]
    #[expect(
        clippy::needless_pass_by_value,
        reason = "tests build the settings in the call"
    )]
    pub(crate) fn for_test(url: &str, settings: ConsumerSettings) -> Self {
        let client = Settings::default().consumer_name("c");
        let holder = LeaseHolder::new(crate::wire::InstanceId::derive("test"), "test");
        let target = Arc::new(Target::parse(url).expect("the URL is valid"));
        Self {
            timeout: Duration::from_secs(20),
            ..Self::new(
                &client,
                &settings,
                &holder,
                Keys::default(),
                target,
                Arc::default(),
            )
        }
    }

    /// Discards the failed commits of earlier rebalances, which are not part of the stop. Only the first call does so.
    pub(crate) fn begin_stop_report(&self) {
        self.stop_report
            .get_or_init(|| self.counters.uncommitted.lock().clear());
    }

    /// Returns the deadline of the stop. Until that is set, returns the one that a stop at `now` would have.
    pub(crate) fn stop_deadline_at(&self, now: Instant) -> Instant {
        let deadline = self.stop_deadline.get().copied();
        deadline.unwrap_or(now + self.settings.shutdown_timeout)
    }

    /// Returns the deadline for the calls, commits and releases of a stop. The first call sets it.
    pub(crate) fn begin_stop(&self) -> Instant {
        *self.stop_deadline.get_or_init(|| {
            self.begin_stop_report();
            clock::now() + self.settings.shutdown_timeout
        })
    }

    /// Returns the name of the consumer group, or `None` for an ordered consumer.
    pub(crate) fn group(&self) -> Option<&str> {
        self.settings.delivery.is_queue().then_some(&self.name)
    }

    /// In a work queue, every instance reads every partition, and the lease only records membership.
    pub(crate) fn is_work_queue(&self) -> bool {
        self.settings.delivery == Delivery::WorkQueue
    }

    /// A live reader has no leases, and stores nothing in Redis.
    pub(crate) fn is_live(&self) -> bool {
        self.settings.is_live
    }

    /// Returns whether this instance has a lane for every partition, without an assignment.
    pub(crate) fn reads_all_partitions(&self) -> bool {
        self.is_work_queue() || self.is_live()
    }

    pub(crate) fn commit_mode(&self) -> CommitMode {
        let settings = &self.settings;
        CommitMode::from_settings(settings.delivery, settings.commit, settings.ack_delete)
    }

    /// Each of its round trips may take the consumer's `timeout`.
    pub(crate) fn client<'a>(&'a self, connection: &'a mut Connection) -> TopicClient<'a> {
        TopicClient::new(connection, &self.key_names, &self.topic, self.timeout)
    }

    pub(crate) fn stream_key(&self, partition: u32) -> String {
        let co_located = self.topic_settings.co_locate_partitions;
        self.key_names.stream(&self.topic, partition, co_located)
    }

    /// Returns which replicas must have a message before it is delivered, or `None` if it need not wait.
    ///
    /// The commit of a transactional handler is replicated after its input, so a failover keeps both or undoes both.
    pub(crate) fn read_durability(&self, is_transactional: bool) -> Option<Durability> {
        let durability = self.topic_settings.durability().for_read();
        durability.filter(|_| !self.is_live() && !is_transactional)
    }

    /// Returns the time limit for connecting, including the wait for a turn.
    pub(crate) fn dial_timeout(&self) -> Duration {
        self.target.options().add_turn_wait(self.timeout)
    }

    /// Returns the `BLOCK` timeout, or `None` if the lanes poll.
    pub(crate) fn block(&self) -> Option<Duration> {
        let settings = &self.settings;
        let takeover = settings.takeover_timeout.unwrap_or(Duration::MAX);
        let max = match settings.delivery {
            // The read of a disconnected owner must end before it is replaced, or it takes messages out of order.
            Delivery::LeasedQueue => (settings.lease_ttl / 3)
                .min(takeover / 2)
                .max(MAX_BRIEF_BLOCK),
            _ => Duration::MAX,
        };
        match settings.poll_interval {
            Some(_) => None,
            None => Some(settings.block_timeout.min(max)),
        }
    }

    /// Returns how long a lane waits for the reply to a commit or a brief read.
    pub(crate) fn reply_timeout(&self) -> Duration {
        self.block().unwrap_or_default().min(MAX_BRIEF_BLOCK) + self.settings.read_timeout
    }

    /// Returns how long a lane waits for the reply to an idle read.
    pub(crate) fn idle_timeout(&self) -> Duration {
        self.block().unwrap_or_default() + self.settings.read_timeout
    }

    /// Returns the normal arena size: the target reply size plus headroom for the last entry.
    pub(crate) fn arena_bytes(&self) -> usize {
        let bytes = self.settings.batch_bytes as usize;
        bytes + bytes / 4
    }

    /// Returns how many calls that exceeded `handler_timeout` may keep running without a worker.
    pub(crate) fn max_abandoned_calls(&self) -> u32 {
        (4 * self.settings.concurrency.unwrap_or(0)).max(16)
    }
}

impl fmt::Display for ConsumerEnv {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.name)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn stop_reports_only_the_commits_that_are_lost_after_it_has_begun() {
        let env = ConsumerEnv::for_test("redis://127.0.0.1:1", ConsumerSettings::new("t"));
        env.counters.record_uncommitted(0);
        env.begin_stop();
        env.counters.record_uncommitted(1);
        env.begin_stop();
        assert_eq!(*env.counters.uncommitted.lock(), [1].into());
    }
}
