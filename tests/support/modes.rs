//! Runs a test in several ways to consume.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use streamlane::{
    HandlerResult, Message, Settings, StreamId, Streams,
    config::{
        Commit,
        Delivery::{self, LeasedQueue, Ordered, WorkQueue},
        EntryFormat, StartFrom, TopicSettings, WhenFull,
    },
    consumer::ConsumerBuilder,
    state::Command,
    testing::PrivateServer,
};

use super::{
    HOUR, SHORT, SOON, mark_each, pending_count, queue::xinfo_field, run_command, stored_position,
    stream_key,
};

/// Declares the module `$name`, with one test for each listed [`Mode`] that passes the mode to `$test`, or else
/// to the function `$name`. The test for `leased_queue` is in the submodule `extra`, which needs `slow-tests`.
#[allow(unused_macros)]
macro_rules! in_modes {
    (@mode leased_queue, $test:expr) => {
        #[cfg(feature = "slow-tests")]
        mod extra {
            use super::*;
            $crate::support::in_modes!(@test leased_queue, $test);
        }
    };
    (@$_:ident $mode:ident, $test:expr) => {
        #[test]
        fn $mode() {
            ($test)($crate::support::mode!($mode));
        }
    };
    ($name:ident: $($mode:ident),+) => {
        $crate::support::in_modes!($name, $name, $($mode),+);
    };
    ($name:ident, $test:expr, $($mode:ident),+) => {
        mod $name {
            use super::*;
            $($crate::support::in_modes!(@mode $mode, $test);)+
        }
    };
}
#[allow(unused_imports)]
pub(crate) use in_modes;

/// Maps the name of a test to its [`Mode`], because a macro cannot change the case of an identifier.
#[allow(unused_macros)]
macro_rules! mode {
    (batch) => {
        $crate::support::Mode::BATCH
    };
    (batch_queue) => {
        $crate::support::Mode::BATCH_QUEUE
    };
    (double) => {
        $crate::support::Mode::DOUBLE
    };
    (double_keyed) => {
        $crate::support::Mode::DOUBLE_KEYED
    };
    (double_leased_batch) => {
        $crate::support::Mode::DOUBLE_LEASED_BATCH
    };
    (double_pool) => {
        $crate::support::Mode::DOUBLE_POOL
    };
    (double_transactional) => {
        $crate::support::Mode::DOUBLE_TRANSACTIONAL
    };
    (keyed) => {
        $crate::support::Mode::KEYED
    };
    (leased_queue) => {
        $crate::support::Mode::LEASED_QUEUE
    };
    (leased_retry_lane) => {
        $crate::support::Mode::LEASED_RETRY_LANE
    };
    (live) => {
        $crate::support::Mode::LIVE
    };
    (ordered) => {
        $crate::support::Mode::ORDERED
    };
    (ordered_batch) => {
        $crate::support::Mode::BATCH
    };
    (packed) => {
        $crate::support::Mode::PACKED
    };
    (packed_batch) => {
        $crate::support::Mode::PACKED_BATCH
    };
    (packed_keyed) => {
        $crate::support::Mode::PACKED_KEYED
    };
    (packed_live) => {
        $crate::support::Mode::PACKED_LIVE
    };
    (packed_polling) => {
        $crate::support::Mode::PACKED_POLLING
    };
    (packed_transactional) => {
        $crate::support::Mode::PACKED_TRANSACTIONAL
    };
    (polling) => {
        $crate::support::Mode::POLLING
    };
    (polling_queue) => {
        $crate::support::Mode::POLLING_QUEUE
    };
    (pool) => {
        $crate::support::Mode::POOL
    };
    (pool_retry_lane) => {
        $crate::support::Mode::POOL_RETRY_LANE
    };
    (pool_timed) => {
        $crate::support::Mode::POOL_TIMED
    };
    (retry_lane) => {
        $crate::support::Mode::RETRY_LANE
    };
    (transactional) => {
        $crate::support::Mode::TRANSACTIONAL
    };
    (work_queue) => {
        $crate::support::Mode::WORK_QUEUE
    };
}
#[allow(unused_imports)]
pub(crate) use mode;

/// A way to consume.
#[derive(Clone, Copy, Debug)]
#[allow(clippy::struct_excessive_bools)]
pub struct Mode {
    pub delivery: Delivery,
    /// Whether a pool of [`WORKERS`] runs the handler.
    pub has_pool: bool,
    /// Whether a batch handler passes the messages on with `mark_each`.
    pub has_batch_handler: bool,
    /// Whether the handler is transactional, and counts its successful calls in Redis.
    pub is_transactional: bool,
    /// Whether a thread polls, and passes the messages on with `PolledBatch::each`.
    pub is_polled: bool,
    /// Whether messages arrive as scheduled retries. Their attempts start at 1, as after a replay.
    pub is_retry: bool,
    /// Whether `MemoryPublisher` and `TestConsumer` replace Redis.
    pub is_double: bool,
    /// Whether a live reader replaces the consumer.
    pub is_live: bool,
    /// Whether the topic is packed, and each call of `Case::publish` stores one entry.
    pub is_packed: bool,
    pub commit: Commit,
    /// Whether `Case::publish` stores each body externally, however short it is.
    pub has_external_bodies: bool,
    pub keeps_latest: bool,
    pub drops_oldest: bool,
    /// Whether the server has a replica that is in sync.
    pub has_replica: bool,
    pub layout: Layout,
    /// Whether a `handler_timeout` is set, which no call reaches.
    pub has_timeout: bool,
    /// Whether each partition has had messages, which were all trimmed.
    pub is_trimmed: bool,
    /// The number of messages by which the handler trails `Case::start_traffic`. With `None`, that publishes nothing.
    pub distance: Option<u64>,
}

/// Where the partitions of a topic are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Layout {
    CoLocated,
    /// In different hash slots of a server that is no cluster.
    Spread,
    /// In one hash slot of a cluster.
    Cluster,
    SpreadCluster,
}

impl Layout {
    pub fn is_spread(self) -> bool {
        matches!(self, Self::Spread | Self::SpreadCluster)
    }

    pub fn is_cluster(self) -> bool {
        matches!(self, Self::Cluster | Self::SpreadCluster)
    }
}

pub const WORKERS: u32 = 4;

/// The `batch_size` under traffic.
const SMALL_BATCH: u32 = 4;
/// A [distance](Mode::distance) within one read of the end of the stream.
pub const NEAR: u64 = 2;
/// A [distance](Mode::distance) beyond the 32 reads by which a lane with workers looks ahead, even if it filters out
/// every third message.
pub const FAR: u64 = 60 * SMALL_BATCH as u64;

impl Mode {
    pub const ORDERED: Self = Self {
        delivery: Ordered,
        has_pool: false,
        has_batch_handler: false,
        is_transactional: false,
        is_polled: false,
        is_retry: false,
        is_double: false,
        is_live: false,
        is_packed: false,
        commit: Commit::Interval,
        has_external_bodies: false,
        keeps_latest: false,
        drops_oldest: false,
        has_replica: false,
        layout: Layout::CoLocated,
        has_timeout: false,
        is_trimmed: false,
        distance: None,
    };
    pub const LEASED_QUEUE: Self = Self {
        delivery: LeasedQueue,
        ..Self::ORDERED
    };
    pub const WORK_QUEUE: Self = Self {
        delivery: WorkQueue,
        ..Self::ORDERED
    };
    pub const BATCH: Self = Self {
        has_batch_handler: true,
        ..Self::ORDERED
    };
    pub const DOUBLE: Self = Self {
        is_double: true,
        ..Self::ORDERED
    };
    pub const KEYED: Self = Self {
        has_pool: true,
        ..Self::ORDERED
    };
    pub const LIVE: Self = Self {
        is_live: true,
        ..Self::ORDERED
    };
    pub const PACKED: Self = Self {
        is_packed: true,
        ..Self::ORDERED
    };
    pub const POLLING: Self = Self {
        is_polled: true,
        ..Self::ORDERED
    };
    pub const TRANSACTIONAL: Self = Self {
        is_transactional: true,
        ..Self::ORDERED
    };
    pub const BATCH_QUEUE: Self = Self {
        has_batch_handler: true,
        ..Self::WORK_QUEUE
    };
    pub const POLLING_QUEUE: Self = Self {
        is_polled: true,
        ..Self::WORK_QUEUE
    };
    pub const DOUBLE_KEYED: Self = Self {
        has_pool: true,
        ..Self::DOUBLE
    };
    pub const DOUBLE_TRANSACTIONAL: Self = Self {
        is_transactional: true,
        ..Self::DOUBLE
    };
    pub const KEYED_BATCH: Self = Self {
        has_pool: true,
        ..Self::BATCH
    };
    pub const LEASED_RETRY_LANE: Self = Self {
        is_retry: true,
        ..Self::LEASED_QUEUE
    };
    pub const LIVE_KEYED: Self = Self {
        is_live: true,
        ..Self::KEYED
    };
    pub const PACKED_BATCH: Self = Self {
        is_packed: true,
        ..Self::BATCH
    };
    pub const PACKED_KEYED: Self = Self {
        is_packed: true,
        ..Self::KEYED
    };
    pub const PACKED_LIVE: Self = Self {
        is_packed: true,
        ..Self::LIVE
    };
    pub const PACKED_POLLING: Self = Self {
        is_polled: true,
        ..Self::PACKED
    };
    pub const PACKED_TRANSACTIONAL: Self = Self {
        is_transactional: true,
        ..Self::PACKED
    };
    pub const POOL: Self = Self {
        has_pool: true,
        ..Self::WORK_QUEUE
    };
    pub const RETRY_LANE: Self = Self {
        is_retry: true,
        ..Self::WORK_QUEUE
    };
    pub const DOUBLE_KEYED_BATCH: Self = Self {
        has_batch_handler: true,
        ..Self::DOUBLE_KEYED
    };
    pub const DOUBLE_LEASED_BATCH: Self = Self {
        has_batch_handler: true,
        is_double: true,
        ..Self::LEASED_QUEUE
    };
    pub const DOUBLE_POOL: Self = Self {
        delivery: WorkQueue,
        ..Self::DOUBLE_KEYED
    };
    pub const POOL_BATCH: Self = Self {
        has_pool: true,
        ..Self::BATCH_QUEUE
    };
    pub const POOL_RETRY_LANE: Self = Self {
        is_retry: true,
        ..Self::POOL
    };
    pub const POOL_TIMED: Self = Self {
        has_timeout: true,
        ..Self::POOL
    };

    pub fn is_queue(self) -> bool {
        self.delivery != Ordered
    }

    /// Returns a builder for consumer `c` in this mode.
    pub fn builder(self, streams: &Streams, topic: &str) -> ConsumerBuilder {
        if self.is_live {
            return self.configure(streams.reader(topic).start_from(StartFrom::Beginning));
        }
        self.configure(streams.consumer(topic))
    }

    /// Adds the settings of this mode to those of a topic.
    pub fn topic(self, mut topic: TopicSettings) -> TopicSettings {
        if self.is_packed {
            topic = topic.format(EntryFormat::Packed);
        }
        if self.has_external_bodies && topic.claim_check_above.is_none() {
            topic = topic.claim_check_above(1024);
        }
        if self.keeps_latest {
            topic = topic.keep_latest(true);
        }
        if self.drops_oldest {
            topic = topic.when_full(WhenFull::DropOldest);
        }
        if self.layout.is_spread() {
            topic = topic.co_locate_partitions(false);
        }
        topic
    }

    /// Returns the settings with which another process reads the topic of a `Case`.
    pub fn settings(self, url: &str, topic: &str) -> Settings {
        let of_topic = self.topic(TopicSettings::default());
        Settings::default().url(url).with_topic(topic, of_topic)
    }

    /// Returns whether a restarted consumer resumes where it has stopped.
    pub fn stores_progress(self) -> bool {
        !self.is_live && self.commit != Commit::Never
    }

    /// Returns whether workers run the handler in order per key.
    pub fn is_keyed(self) -> bool {
        self.has_pool && !self.is_queue()
    }

    /// Selects this mode for consumer `c`, with short intervals.
    pub fn configure(self, builder: ConsumerBuilder) -> ConsumerBuilder {
        let builder = builder.name("c").delivery(self.delivery);
        let mut builder = self.limit_reads(builder.block_timeout(SHORT));
        if self.commit != Commit::Interval {
            builder = builder.commit(self.commit);
        }
        if self.stores_progress() {
            builder = builder.commit_interval(SOON);
        }
        if self.is_trimmed {
            builder = builder.start_from(StartFrom::Beginning);
        }
        if self.has_timeout {
            builder = builder.handler_timeout(HOUR);
        }
        if self.has_pool {
            return builder.concurrency(WORKERS);
        }
        builder
    }

    /// Returns this mode with traffic at that [distance](Self::distance).
    pub fn behind(self, distance: u64) -> Self {
        Self {
            distance: Some(distance),
            ..self
        }
    }

    /// With small reads, little traffic keeps a lane far behind.
    fn limit_reads(self, builder: ConsumerBuilder) -> ConsumerBuilder {
        match self.distance {
            Some(_) => builder.batch_size(SMALL_BATCH),
            None => builder,
        }
    }

    /// Returns the hash in which a transactional handler counts its calls. A transaction has only one slot of a cluster.
    pub fn effects_key(self, topic: &str) -> String {
        let tag = if self.layout.is_cluster() {
            topic
        } else {
            "effects"
        };
        format!("re:{{{tag}}}:state:counts")
    }

    pub fn set_handler(
        self,
        builder: ConsumerBuilder,
        handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> ConsumerBuilder {
        if self.has_batch_handler {
            return builder.batch_handler(move |batch| mark_each(batch, &handler));
        }

        if self.is_transactional {
            return builder.transactional_handler(move |m, tx| {
                let count = Command::new("HINCRBY").key(self.effects_key(m.topic()));
                tx.command(count.arg(format!("{} {}", m.partition(), m.id())).arg(1))?;
                handler(m)
            });
        }

        builder.handler(handler)
    }
}

/// Returns a name that no other test uses, not even as a prefix. It fits into a thread name.
pub fn unique_topic() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("t{:04}", NEXT.fetch_add(1, Relaxed))
}

pub const ALL_MODES: &[Delivery] = &[Ordered, WorkQueue, LeasedQueue];

/// Returns the number of lanes of a consumer. Queues have an extra lane for retries.
pub fn total_lanes(mode: Delivery, partitions: usize) -> usize {
    partitions + usize::from(mode != Ordered)
}

/// Returns whether consumer `c` has committed or acknowledged a partition exactly up to `id`.
pub fn is_committed(
    server: &PrivateServer,
    mode: Delivery,
    topic: &str,
    partition: u32,
    id: StreamId,
) -> bool {
    if mode == Ordered {
        return stored_position(server, topic, "c", partition) == Some(id);
    }
    let key = stream_key(topic, partition);
    let groups = run_command(server, &["XINFO", "GROUPS", &key]);
    xinfo_field(&groups.items()[0], "last-delivered-id").text() == id.to_string()
        && pending_count(server, &key) == 0
}
