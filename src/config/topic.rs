//! The settings of one topic.

use std::time::Duration;

use super::codec::{
    FLAG, FRACTION, Integer, Opt, STRING, SettingCodec, StringList, choice, seconds,
};
use crate::wire::{CustomPartitioner, ExistingStreams, FieldMap, Partitioner};

/// A day, in seconds.
const DAY: u64 = 24 * 60 * 60;

section! {
    /// A topic's partitioning and retention settings. An entry of `Topics`, keyed by topic name.
    pub struct TopicSettings in Topics {
        /// Number of partitions. Defaults to the count stored in Redis, or 2 for a new topic. A
        /// higher value adds partitions; a lower one is an error. Running publishers and consumers
        /// pick up new partitions within `TopicRefreshMs`, and consumers read them from the
        /// beginning. Keys that move to another partition may be reordered across the change.
        partitions: Option<u32> = None, "Partitions", Opt(Integer("partitions", 1, 65_536)),
            set(n: u32) Some(n);
        /// What happens when consumers fall behind. `Reject` keeps every unprocessed message, and fails publishes
        /// once the backlog is full. `DropOldest` deletes messages beyond `MaxLen` even if they are unread.
        /// Unset: the topic's recorded choice. A new topic records `Reject`, and a topic without a record, such as
        /// one that RedisEvents created, behaves as `DropOldest`. Only `topics alter` replaces a recorded `Reject`.
        when_full: Option<WhenFull> = None, "WhenFull", Opt(choice::<WhenFull>()),
            set(choice: WhenFull) Some(choice);
        /// With `Reject`, the maximum number of unprocessed messages per partition. Each publishing process can
        /// exceed it by about 3%. Recorded with the topic, like `MaxLen`.
        max_backlog: u64 = TopicSettings::DEFAULT_MAX_BACKLOG, "MaxBacklog",
            Integer("messages", 1, TopicSettings::HIGHEST_BACKLOG_LIMIT);
        /// Like `MaxBacklog`, for the size of the unprocessed messages.
        max_backlog_bytes: u64 = TopicSettings::DEFAULT_MAX_BACKLOG_BYTES, "MaxBacklogBytes",
            Integer("bytes", 1, TopicSettings::HIGHEST_BACKLOG_LIMIT);
        /// Number of messages that each partition keeps. With `Reject`, older messages are deleted once every
        /// consumer has processed them. With `DropOldest`, publishing deletes them even if they are unread.
        /// Unset: the topic's recorded limit; the default applies to a new topic. A larger value raises the record; a
        /// smaller one is ignored with a warning. `topics alter` lowers it.
        max_len: u64 = TopicSettings::DEFAULT_MAX_LEN, "MaxLen", Integer("messages", 1, i64::MAX as u64);
        /// How partitions are trimmed to `MaxLen`. `Approx` is cheap and may keep slightly more. `Exact`
        /// keeps exactly `MaxLen`. `None` never trims, so memory use is unbounded; it requires
        /// `AllowUntrimmed` or the Development environment.
        /// Recorded with the topic, like `MaxLen`.
        trim: Trim = Trim::Approx, "Trim", choice::<Trim>();
        /// Minimum age of messages that the background trimmer deletes. It keeps messages that a
        /// consumer has not read. Requires `MaxLen`, which still applies. Unset: the topic's recorded age, if any.
        /// Recorded with the topic, like `MaxLen`. Only `topics alter` adds an age limit to a topic that has messages.
        retention: Option<Duration> = None, "RetentionSeconds", Opt(seconds(1, 3650 * DAY)),
            set(age: Duration) Some(age);
        /// How often one of the topic's processes trims messages older than `RetentionSeconds`, by
        /// the server clock. 0 disables background trimming.
        background_trim_interval: Duration = Duration::ZERO, "BackgroundTrimIntervalSeconds", seconds(0, 366 * DAY);
        /// With `DropOldest`: once a partition reaches this fraction of `MaxLen`, the background trimmer shortens it
        /// and deletes messages older than `RetentionSeconds` even if they are unread. The loss is
        /// counted and logged as an error. With 0, only age is considered.
        /// Recorded with the topic, like `MaxLen`.
        clamp_release_threshold: f64 = TopicSettings::DEFAULT_RELEASE_THRESHOLD, "ClampReleaseThreshold", FRACTION;
        /// Whether all partitions share one hash slot. If false, transactions cannot span
        /// partitions. Set it to false to spread a topic over the nodes of a cluster.
        co_locate_partitions: bool = true, "CoLocatePartitions", FLAG;
        /// Number of replicas that must receive a message before a publish succeeds (`WAIT`), like
        /// Kafka's `acks`. Otherwise the publish fails as `NotDurable` after `PublishTimeoutMs`.
        /// Applies only to this process's publishers.
        wait_for_replicas: u32 = 0, "WaitForReplicas", Integer("replicas", 0, 100);
        /// Whether a publish also waits until the primary and `WaitForReplicas` replicas have
        /// flushed the message to disk (`WAITAOF`). Requires Redis 7.2 or Valkey, and
        /// `appendonly yes` on those servers.
        wait_for_fsync: bool = false, "WaitForFsync", FLAG;
        /// Whether state streams also store each event's correlation ID, trace context and headers.
        /// Published messages always include them.
        state_metadata: bool = false, "StateMetadata", FLAG;
        /// The function that maps keys to partitions. The first publisher stores it, and
        /// publishers with a different value are rejected. `xxh3` is built in. With another
        /// name, keyed messages need `TopicSettings::custom_partitioner` or an explicit partition.
        partitioner: String = String::from("xxh3"), "Partitioner", STRING,
            set(name: impl Into<String>) name.into();
        /// Whether large bodies are stored under separate keys and referenced from the entry. All
        /// streamlane consumers fetch them automatically, but other RedisEvents clients see an
        /// empty body. Publishers need permission to run scripts.
        claim_check: bool = false, "ClaimCheck", FLAG;
        /// With `ClaimCheck`, bodies larger than this are stored externally.
        payload_inline_max: u32 = 64 << 10, "PayloadInlineMax", Integer("bytes", 1024, 512 << 20);
        /// TTL of externally stored bodies. A message whose body has expired cannot be handled, so
        /// this must exceed the longest consumer lag or replay.
        payload_ttl: Duration = Duration::from_hours(7 * 24), "PayloadTtlSeconds", seconds(1, 3650 * DAY);
        /// The keys of existing streams to consume, one per partition. `KeyPrefix` is not added. Keys
        /// can be appended later, but not removed or reordered. Such a topic has no publishers, and
        /// is trimmed only on request.
        stream_keys: Vec<String> = Vec::new(), "StreamKeys", StringList,
            set(keys: impl IntoIterator<Item = impl Into<String>>)
                keys.into_iter().map(Into::into).collect();
        /// With `StreamKeys`, the field that holds the body. An entry without it is malformed.
        /// Unset: bodies are empty, and handlers read the raw fields.
        body_field: Option<String> = None, "BodyField", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// With `StreamKeys`, the field that holds the message key. Unset: keys are empty.
        key_field: Option<String> = None, "KeyField", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
        /// With `StreamKeys`, the field that holds the message type. Unset: types are empty.
        type_field: Option<String> = None, "TypeField", Opt(STRING),
            set(name: impl Into<String>) Some(name.into());
    }
    plus {
        pub(crate) custom_partitioner: Option<CustomPartitioner>,
    }
}

impl TopicSettings {
    pub(crate) const DEFAULT_MAX_LEN: u64 = 10_000;
    pub(crate) const DEFAULT_MAX_BACKLOG: u64 = 1_000_000;
    pub(crate) const DEFAULT_MAX_BACKLOG_BYTES: u64 = 256 << 20;
    pub(crate) const HIGHEST_BACKLOG_LIMIT: u64 = 1 << 40;
    pub(crate) const DEFAULT_RELEASE_THRESHOLD: f64 = 0.8;

    pub(crate) fn has_existing_streams(&self) -> bool {
        !self.stream_keys.is_empty()
    }

    pub(crate) fn existing_streams(&self) -> Option<ExistingStreams> {
        self.has_existing_streams().then(|| ExistingStreams {
            keys: self.stream_keys.clone(),
            fields: FieldMap::new(
                self.body_field.as_deref(),
                self.key_field.as_deref(),
                self.type_field.as_deref(),
            ),
        })
    }

    /// Routes keys with `partitioner`, and sets `Partitioner` to its name.
    #[must_use]
    pub fn custom_partitioner(mut self, partitioner: impl Partitioner) -> Self {
        let name = partitioner.name();
        self.custom_partitioner = Some(CustomPartitioner::new(partitioner));
        self.partitioner(name)
    }

    /// Returns whether publishes wait for replicas or disk.
    #[inline]
    pub(crate) fn is_durable(&self) -> bool {
        self.wait_for_replicas > 0 || self.wait_for_fsync
    }

    /// Returns the size of the largest body that is stored inline.
    pub(crate) fn max_inline(&self) -> usize {
        if self.claim_check {
            self.payload_inline_max as usize
        } else {
            usize::MAX
        }
    }
}

choices! {
    /// What a topic does when its consumers fall behind. See [retention](crate::guide::retention).
    pub enum WhenFull {
        /// Keeps every unprocessed message. Publishing fails with [`TopicFull`](crate::ErrorKind::TopicFull) while
        /// the backlog is at its limit.
        Reject,
        /// Deletes the oldest messages beyond `MaxLen`, even if they are unread.
        DropOldest | "drop_oldest",
    }
}

choices! {
    /// How a partition is trimmed.
    pub enum Trim {
        /// `MAXLEN ~`: removes only whole stream nodes. Cheap, but may keep slightly more than
        /// `MaxLen`.
        Approx,
        /// Trims to exactly `MaxLen`.
        Exact,
        /// Never trims.
        None,
    }
}
