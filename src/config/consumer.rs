//! The settings of one consumer.

use std::time::{Duration, SystemTime};

use super::{
    codec::{
        FLAG, Integer, Opt, STRING, SettingCodec, StringList, TIMESTAMP, choice, micros, millis,
        seconds,
    },
    compat::Defaults,
    section::Section as _,
};

/// A day, in seconds.
const DAY: u64 = 86_400;

section! {
    /// Settings for one consumer of one topic. An entry of `Consumers`.
    pub struct ConsumerSettings in Consumers {
        /// The topic to read. Required.
        topic: String = String::new(), "Topic", STRING, set(topic: impl Into<String>) topic.into();
        /// The consumer name, under which positions are stored. Services with the same name share
        /// positions. Defaults to the top-level `Consumer`.
        consumer: Option<String> = None, "Consumer", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// Maximum number of messages per batch.
        batch_size: u32 = 100, "BatchSize", Integer("messages", 1, 1_000_000);
        /// Target size of one read. With large messages, fewer than `BatchSize` are read. A single
        /// message may exceed this size.
        batch_bytes: u32 = 262_144, "BatchBytes", Integer("bytes", 4096, 268_435_456);
        /// The message types to handle, compared bytewise. Other messages are skipped and count as
        /// processed. If empty, all types are handled.
        filter: Vec<String> = Vec::new(), "Filter", StringList,
            set(types: impl IntoIterator<Item = impl Into<String>>)
                types.into_iter().map(Into::into).collect();
        /// Where to start reading. `Stored` resumes at the stored position. `Beginning`, `Now` and
        /// `Date` apply only once per consumer name, so a restart resumes at the stored position
        /// and delivers the backlog.
        start_from: StartFrom = StartFrom::Stored, "StartFrom", choice::<StartFrom>();
        /// The timestamp for `Date`. Reading starts at the first message at or after it.
        start_from_date: Option<SystemTime> = None, "StartFromDate", Opt(TIMESTAMP),
            set(time: SystemTime) Some(time);
        /// Where `Stored` starts if no position is stored: `Beginning`, `Now` or `Date`.
        start_from_when_missing: StartFrom = StartFrom::Beginning, "StartFromWhenMissing",
            choice::<StartFrom>();
        /// The action when the stored position is beyond the end of a replaced stream, for example
        /// after restoring a backup. `Stop` waits for an operator, `Beginning` reads all entries,
        /// and `Tail` reads only new ones.
        position_ahead: PositionAhead = PositionAhead::Stop, "PositionAhead",
            choice::<PositionAhead>();
        /// When positions are committed: in the background (`AsyncBatch`), before the next batch
        /// (`SyncBatch`), before the next message (`SyncMessage`), or never (`None`).
        persist: Persist = Persist::AsyncBatch, "Persist", choice::<Persist>();
        /// The commit interval for `AsyncBatch`. After a crash, messages processed since the last
        /// commit are redelivered. In all modes, this is also how often the consumer checks for a
        /// reset. In the queue modes, it limits how long an acknowledgement is buffered during a
        /// batch (checked between handler calls).
        persist_interval: Duration = Duration::from_secs(1), "PersistIntervalMs",
            millis(1, 3_600_000);
        /// Whether the next batch is prefetched while the current one is handled. False is
        /// equivalent to a capacity of 1.
        backpressure_enabled: bool = true, "Backpressure:Enabled", FLAG;
        /// A value of 1 disables prefetching. Any larger value prefetches one batch.
        backpressure_capacity: u32 = 4, "Backpressure:Capacity", Integer("batches", 1, 1_000_000);
        /// How to wait for new messages. `Block` uses blocking reads and has the lowest latency.
        /// `Poll` repeats non-blocking reads with backoff.
        read_mode: ReadMode = ReadMode::Block, "ReadMode", choice::<ReadMode>();
        /// The `BLOCK` timeout of each read in `Block` mode. 0, which would block indefinitely, is
        /// not allowed.
        block: Duration = Duration::from_secs(1), "BlockMs", millis(1, 3_600_000);
        /// Extra time allowed for a reply, beyond the expected time, before the connection is
        /// closed.
        read_slack: Duration = Duration::from_secs(3), "ReadSlackMs", millis(1, 600_000);
        /// Maximum delay between empty reads in `Poll` mode.
        max_idle_delay: Duration = Duration::from_millis(50), "MaxIdleDelayMs", millis(0, 60_000);
        /// How long a lane busy-polls for a reply before blocking, in `Block` mode. Reduces latency
        /// at the cost of a full core. 0 disables it.
        spin: Duration = Duration::ZERO, "SpinMicros", micros(0, 1_000_000);
        /// The delivery mode. `Ordered`: each partition's owner processes it in order. `WorkQueue`:
        /// each message goes to any available instance. `LeasedQueue`: each partition's owner
        /// acknowledges messages individually.
        delivery: Delivery = Delivery::Ordered, "Delivery", choice::<Delivery>();
        /// Queue modes only. How long a pending message must be idle before another member can
        /// claim it. The idle time is reset for as long as its handler is running.
        claim_idle: Duration = Duration::from_mins(5), "Claim:IdleMs", millis(100, 86_400_000);
        /// Queue modes only. How often to check for idle pending messages to claim.
        claim_interval: Duration = Duration::from_secs(30), "Claim:IntervalMs",
            millis(50, 3_600_000);
        /// `WorkQueue` only. Number of worker threads that run the handler for all partitions and
        /// retries. Each has its own connection. If unset, each partition runs one call at a time.
        concurrency: Option<u32> = None, "Concurrency", Opt(Integer("workers", 1, 1024)),
            set(workers: u32) Some(workers);
        /// Maximum number of concurrent handler calls for this consumer in this process. Defaults
        /// to one per partition, plus one for retries in the queue modes.
        max_in_flight: Option<u32> = None, "MaxInFlight", Opt(Integer("calls", 1, 65_536)),
            set(calls: u32) Some(calls);
        /// Queue modes only. When processed messages are deleted. `None` leaves them until the
        /// topic is trimmed. `Immediate` deletes them on acknowledgement; use it only if the topic
        /// has no other consumers. `AllGroups` deletes them once every consumer has processed them.
        ack_delete: AckDelete = AckDelete::None, "AckDelete", choice::<AckDelete>();
        /// The policy for ordinary handler errors. `DeadLetter` (or `Park`) retries the message in
        /// order, then dead-letters it. `Retry` (queue modes only) retries it later, out of order,
        /// then dead-letters it. `BestEffort` skips it. `StopPartition` stops its partition. `Fail`
        /// stops the consumer. Unset: an ordered consumer dead-letters without retrying, and the
        /// queue modes use `Retry`.
        on_error: OnError = OnError::DeadLetter, "OnError", choice::<OnError>();
        /// Maximum deliveries of a message that crashes the process or hangs its handler. After
        /// that, the message fails without calling the handler and `OnError` applies. Shutdowns
        /// that interrupt the handler also count, so allow a margin. 0 means no limit.
        /// Failed reads do not count. The queue modes treat 1 as 2.
        max_deliveries: u32 = 20, "MaxDeliveries", Integer("deliveries", 0, 1_000_000);
        /// Number of retries under `DeadLetter` before a message is dead-lettered. With 0, the first
        /// failure dead-letters it. The `streamlane-max-attempts` header can lower the limit.
        /// The default is 0 unless `OnError` is set.
        dead_letter_attempts: u32 = 5, "Park:Attempts", Integer("attempts", 0, 1_000_000);
        /// Initial backoff under `DeadLetter`. It doubles with each retry.
        dead_letter_backoff_base: Duration = Duration::from_millis(100), "Park:BackoffBaseMs",
            millis(0, 3_600_000);
        /// Maximum backoff under `DeadLetter`, before jitter.
        dead_letter_backoff_max: Duration = Duration::from_secs(10), "Park:BackoffMaxMs",
            millis(0, 86_400_000);
        /// Maximum random increase of each backoff under `DeadLetter`.
        dead_letter_jitter: u32 = 25, "Park:JitterPercent", Integer("percent", 0, 100);
        /// Number of retries under `Retry` before a message is dead-lettered. With 0, the first
        /// failure dead-letters it. The `streamlane-max-attempts` header can lower the limit.
        retry_attempts: u32 = 5, "Retry:Attempts", Integer("attempts", 0, 1_000_000);
        /// Initial backoff under `Retry`. It doubles with each retry.
        retry_backoff_base: Duration = Duration::from_secs(1), "Retry:BackoffBaseMs",
            millis(0, 86_400_000);
        /// Maximum backoff under `Retry`, before jitter.
        retry_backoff_max: Duration = Duration::from_mins(1), "Retry:BackoffMaxMs",
            millis(0, 86_400_000);
        /// Maximum random increase of each backoff under `Retry`.
        retry_jitter: u32 = 25, "Retry:JitterPercent", Integer("percent", 0, 100);
        /// Queue modes only. While this many retries are waiting, the consumer reads no new messages
        /// and its partitions are blocked. Messages that were already read can exceed the limit.
        retry_max_waiting: u64 = 100_000, "Retry:MaxWaiting", Integer("messages", 1, 1_000_000_000);
        /// Maximum number of dead letters. At the limit, a failed message blocks its partition until
        /// dead letters are deleted, unless `DeadLetters:Evict` is set. Health is Degraded from half
        /// of the limit.
        dead_letters_max_len: u64 = 100_000, "DeadLetters:MaxLen",
            Integer("messages", 1, 1_000_000_000);
        /// Whether the oldest dead letters are permanently deleted to make room for new ones.
        /// `DeadLetters:MaxLen` is then approximate.
        dead_letters_evict: bool = false, "DeadLetters:Evict", FLAG;
        /// Approximate maximum age of dead letters. Older ones are deleted when a new one is added,
        /// and at least once a minute while the consumer runs. 0 means no age limit.
        dead_letters_max_age: Duration = Duration::ZERO, "DeadLetters:MaxAgeSeconds",
            seconds(0, 3650 * DAY);
        /// A blocked partition is Degraded, and becomes Unhealthy after this time.
        unhealthy_block: Duration = Duration::from_mins(5), "UnhealthyBlockSeconds",
            seconds(0, 365 * DAY);
        /// A partition that was yielded to a conflicting instance is Degraded, and becomes
        /// Unhealthy after this time if it has unread messages. A partition stopped by `OnError` is
        /// never worse than Degraded.
        unhealthy_stopped: Duration = Duration::from_mins(5), "UnhealthyStoppedSeconds",
            seconds(0, 365 * DAY);
        /// An active partition is Unhealthy if it has unread messages and makes no progress for
        /// this long. 0 disables the check.
        unhealthy_behind: Duration = Duration::ZERO, "UnhealthyBehindSeconds",
            seconds(0, 365 * DAY);
        /// A partition is Degraded if its messages have waited longer than this.
        unhealthy_lag: Duration = Duration::from_mins(2), "UnhealthyLagMs",
            millis(0, 365 * DAY * 1000);
        /// A caught-up consumer is Degraded if nothing is published to its topic for this long. 0
        /// disables the check.
        degraded_silence: Duration = Duration::ZERO, "DegradedSilenceSeconds",
            seconds(0, 365 * DAY);
        /// Queue modes only. A partition is Degraded if a pending message is idle for longer than
        /// both this and `Claim:IdleMs`. 0 disables the check.
        degraded_pending: Duration = Duration::from_mins(15), "DegradedPendingSeconds",
            seconds(0, 365 * DAY);
        /// Queue modes only. A partition is Degraded if a pending message has been delivered this
        /// many times. 0 disables the check.
        degraded_deliveries: u32 = 10, "DegradedDeliveries", Integer("deliveries", 0, 1_000_000);
        /// A partition is Degraded if this instance dead-letters this many of its messages within
        /// 10 minutes. 0 disables the check.
        degraded_dead_letters: u32 = 100, "DegradedDeadLetters", Integer("messages", 0, 1_000_000);
        /// How partitions are assigned to instances. `Lease` uses renewable leases in Redis, so
        /// instances can join and leave. `Static` uses `Instances:Count` and `Instances:Index`.
        instances: Instances = Instances::Lease, "Instances:Mode", choice::<Instances>();
        /// Number of instances in `Static` mode. Defaults to the `STREAMS_INSTANCE_COUNT`
        /// environment variable, or 1.
        instances_count: Option<u32> = None, "Instances:Count", Opt(Integer("instances", 1, 65_536)),
            set(instances: u32) Some(instances);
        /// This instance's 0-based index in `Static` mode. Defaults to the `STREAMS_INSTANCE_INDEX`
        /// environment variable, then the number at the end of `POD_NAME`, then 0.
        instances_index: Option<u32> = None, "Instances:Index", Opt(Integer("", 0, 65_535)),
            set(index: u32) Some(index);
        /// Lease lifetime. If an instance crashes or loses its connection, its partitions are
        /// reassigned after this time.
        lease_ttl: Duration = Duration::from_secs(30), "Instances:LeaseTtlMs", millis(200, 86_400_000);
        /// `Instances:LeaseTtlMs` in seconds, for RedisEvents compatibility.
        lease_ttl_seconds: Option<Duration> = None, "Instances:LeaseTtlSeconds",
            Opt(seconds(1, DAY)), set(ttl: Duration) Some(ttl);
        /// Lease renewal interval. Keep it below half the lease lifetime to tolerate one failed
        /// renewal.
        lease_renew: Duration = Duration::from_secs(10), "Instances:LeaseRenewMs",
            millis(20, 43_200_000);
        /// `Instances:LeaseRenewMs` in seconds, for RedisEvents compatibility.
        lease_renew_seconds: Option<Duration> = None, "Instances:LeaseRenewSeconds",
            Opt(seconds(1, DAY)), set(interval: Duration) Some(interval);
        /// Maximum number of partitions this instance owns in `Lease` mode. Other instances may
        /// exceed their even share to take the rest. Unlimited by default.
        max_partitions: Option<u32> = None, "Instances:MaxPartitions",
            Opt(Integer("partitions", 0, 65_536)), set(partitions: u32) Some(partitions);
        /// In `Lease` mode, restricts this instance to partitions whose number modulo this value
        /// equals `Instances:PartitionRemainder`. 1 allows all partitions.
        partition_modulo: u32 = 1, "Instances:PartitionModulo", Integer("", 1, 65_536);
        /// See `Instances:PartitionModulo`.
        partition_remainder: u32 = 0, "Instances:PartitionRemainder", Integer("", 0, 65_535);
        /// `Static` mode only. How long two instances may commit positions for the same partition
        /// with only a warning. After that, the instance with the greater ID yields the partition.
        contested_grace: Duration = Duration::from_mins(1), "ContestedGraceSeconds", seconds(0, DAY);
        /// `Static` mode only. How often to check whether a yielded partition can be resumed. 0
        /// disables the check.
        contested_recheck: Duration = Duration::from_secs(30), "ContestedRecheckSeconds",
            seconds(0, DAY);
        /// A partition is Degraded if a handler call runs for this long. Does not apply to blocked
        /// partitions. 0 disables the check.
        stalled: Duration = Duration::from_mins(5), "StalledSeconds" | "UnhealthyStalledSeconds",
            seconds(0, 365 * DAY);
        /// `Lease` mode only. Whether to release a partition to other instances while a handler
        /// call exceeds `StalledSeconds`. A slow handler cannot be distinguished from a hung one.
        hand_over_when_stalled: bool = false, "HandOverWhenStalled", FLAG;
        /// How long shutdown waits for handlers to return and positions to be committed.
        shutdown_timeout: Duration = Duration::from_secs(10), "ShutdownTimeoutSeconds",
            seconds(1, DAY);
    }
}

impl ConsumerSettings {
    /// Creates default settings for consuming `topic`.
    pub fn new(topic: impl Into<String>) -> Self {
        Self::default().topic(topic)
    }

    /// Returns the effective lease lifetime.
    pub(crate) fn effective_lease_ttl(&self) -> Duration {
        self.by_precedence(
            "Instances:LeaseTtlMs",
            self.lease_ttl,
            "Instances:LeaseTtlSeconds",
            self.lease_ttl_seconds,
        )
    }

    /// Returns `OnError`, or the default of the delivery mode.
    pub(crate) fn effective_on_error(&self, defaults: Defaults) -> OnError {
        match (self.delivery, defaults) {
            _ if self.is_set("OnError") => self.on_error,
            (Delivery::Ordered | Delivery::WorkQueue, Defaults::RedisEvents) => OnError::BestEffort,
            (Delivery::Ordered, Defaults::Lossless) => OnError::DeadLetter,
            _ => OnError::Retry,
        }
    }

    /// Fills in the defaults of error handling that depend on other settings.
    pub(crate) fn resolve_error_policy(&mut self, defaults: Defaults) {
        if !self.is_set("OnError") && !self.is_set("Park:Attempts") {
            self.dead_letter_attempts = 0;
        }
        if defaults == Defaults::RedisEvents && !self.is_set("MaxDeliveries") {
            self.max_deliveries = 0;
        }
        self.on_error = self.effective_on_error(defaults);
    }

    /// Returns the effective lease renewal interval.
    pub(crate) fn effective_lease_renew(&self) -> Duration {
        let (ms, seconds) = ("Instances:LeaseRenewMs", "Instances:LeaseRenewSeconds");
        self.by_precedence(ms, self.lease_renew, seconds, self.lease_renew_seconds)
    }

    /// Chooses between a key's millisecond and second forms by source precedence.
    fn by_precedence(
        &self,
        ms: &str,
        value: Duration,
        seconds: &str,
        other: Option<Duration>,
    ) -> Duration {
        match other {
            Some(other) if self.origins().of(seconds) >= self.origins().of(ms) => other,
            _ => value,
        }
    }

    /// Resets the settings that `RedisEvents` accepts on a work queue but that have no effect here, so that
    /// both can share a settings file. Returns a warning for each.
    pub(crate) fn clear_ignored(&mut self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.delivery != Delivery::WorkQueue {
            return warnings;
        }
        macro_rules! clear {
            ($($key:literal => $field:ident),+) => {$(
                if self.is_set($key) {
                    self.$field = Self::default().$field;
                    self.origins.clear($key);
                    warnings.push(format!(
                        "the setting has no effect with Delivery WorkQueue (event=setting_ignored topic={} \
                         key={}); remove it unless a RedisEvents service shares these settings",
                        self.topic.escape_debug(),
                        $key
                    ));
                }
            )+};
        }
        if self.instances != Instances::Lease {
            clear!("Instances:Mode" => instances);
        }
        clear!(
            "Persist" => persist,
            "Backpressure:Enabled" => backpressure_enabled,
            "Backpressure:Capacity" => backpressure_capacity,
            "Instances:Count" => instances_count,
            "Instances:Index" => instances_index,
            "ContestedGraceSeconds" => contested_grace,
            "ContestedRecheckSeconds" => contested_recheck,
            "UnhealthyBehindSeconds" => unhealthy_behind
        );
        warnings
    }

    /// Returns whether the next batch is prefetched.
    pub(crate) fn reads_ahead(&self) -> bool {
        self.backpressure_enabled && self.backpressure_capacity >= 2 && !self.persist.is_sync()
    }
}

choices! {
    /// How a topic's partitions are assigned to the instances of a consumer.
    pub enum Instances {
        /// Renewable leases in Redis. Instances can join and leave, and a crashed instance's
        /// partitions are reassigned.
        Lease,
        /// A fixed assignment, computed from each instance's configured count and index.
        Static,
    }
}

choices! {
    /// How the messages of a topic are delivered to the instances of a consumer.
    pub enum Delivery {
        /// Each partition has one owner, which processes messages in order and commits a position.
        Ordered,
        /// Every instance reads every partition. Each message goes to one instance and is
        /// acknowledged individually. Order is not preserved.
        WorkQueue,
        /// Each partition has one owner, which acknowledges messages individually.
        LeasedQueue,
    }
}

impl Delivery {
    /// Returns whether the mode uses a Redis consumer group.
    pub(crate) fn is_queue(self) -> bool {
        self != Self::Ordered
    }
}

choices! {
    /// When a queue deletes processed messages.
    pub enum AckDelete {
        /// Keep messages until the topic is trimmed.
        None,
        /// Delete each message on acknowledgement. Use only if the topic has no other consumers.
        ///
        /// Acts as `AllGroups`, with a warning, once a periodic `SCAN` finds a `RedisEvents` consumer on the topic.
        Immediate,
        /// Entries are deleted a second or two after every known consumer of the topic has processed
        /// them: those of this library, `RedisEvents` consumers, and all groups. Each deletion follows a `SCAN` for
        /// consumers, so it is less frequent on a server with many keys (about once a minute for a million).
        AllGroups,
    }
}

choices! {
    /// Where a consumer starts reading.
    ///
    /// `Beginning`, `Now` and `Date` apply only once per consumer name. Later starts resume at the
    /// stored position. An ordered consumer applies a changed value once more, if no other instance is
    /// running. A queue applies the value only when it creates its group; use a
    /// [reset](crate::admin::Admin::reset) after that. With [`Persist::None`], it applies at every start.
    pub enum StartFrom {
        /// At the stored position.
        Stored,
        /// At the oldest retained message.
        Beginning,
        /// After the newest message that exists when this consumer name first starts with this value.
        ///
        /// A restart delivers the messages that were published in the meantime. To skip them at
        /// every start, also set [`Persist::None`].
        Now,
        /// At the time set by `StartFromDate`.
        Date,
    }
}

choices! {
    /// The action when the stored position is beyond the end of a replaced stream.
    pub enum PositionAhead {
        /// Stop the partition until an operator intervenes.
        Stop,
        /// Read from the oldest message.
        Beginning,
        /// Read only new messages.
        Tail,
    }
}

choices! {
    /// When positions are committed to Redis.
    pub enum Persist {
        /// In the background, within `PersistIntervalMs`.
        AsyncBatch,
        /// After each batch, before the next is delivered.
        SyncBatch,
        /// After each message, before the next is delivered. Batch handlers receive one message at
        /// a time.
        SyncMessage,
        /// Never. After a restart, reading starts at `StartFrom`.
        None,
    }
}

impl Persist {
    /// Returns whether delivery waits for each commit.
    pub(crate) fn is_sync(self) -> bool {
        matches!(self, Self::SyncBatch | Self::SyncMessage)
    }
}

choices! {
    /// How a consumer waits for new messages.
    pub enum ReadMode {
        /// Use blocking reads, which return as soon as a message arrives.
        Block,
        /// Use non-blocking reads, backing off while the stream is idle.
        Poll,
    }
}

choices! {
    /// The policy for ordinary handler errors.
    ///
    /// By default, an ordered consumer dead-letters a failed message without retrying, and a queue uses
    /// [`Retry`](Self::Retry). No policy applies to a [retryable](crate::Error::is_retryable) error of this library,
    /// which blocks the message instead. See [error handling](crate::guide::error_handling).
    pub enum OnError {
        /// The message is logged and skipped, and is therefore lost to this consumer.
        BestEffort,
        /// The partition stops at the failed message. Other partitions continue.
        StopPartition,
        /// The consumer stops with the error.
        Fail,
        /// The message is retried with backoff up to `Park:Attempts` times while the partition
        /// waits. It is then dead-lettered and the partition continues. Settings also accept `Park`.
        DeadLetter | "Park",
        /// Queue modes only. The message is retried with backoff up to `Retry:Attempts` times while
        /// other messages continue. It is then dead-lettered.
        Retry,
    }
}
