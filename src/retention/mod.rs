//! Retention by age: deletes expired messages unless a consumer has yet to read them.
//!
//! A short-lived lock key elects one trimming process per topic. Two concurrent trimmers are
//! harmless, because decisions depend only on server state. One thread serves all topics of a
//! client and also expires dead letters.

mod low_watermark;
mod sweep;
mod trim_bound;
mod trimmer;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

pub use self::sweep::RetentionReport;
use self::trimmer::Trimmer;
pub(crate) use self::{
    low_watermark::{LowWatermark, first_pending, groups, low_watermark, readers, slowest},
    sweep::{
        PartitionRef, RetentionPolicy, TrimJob, UnregisteredConsumers, all_readers, is_any_between,
        sweep,
    },
    trimmer::server_ms,
};
use crate::{
    config::{TopicSettings, Trim},
    metrics::TrimCounters,
    net::{Interrupt, Target, Worker},
    topic::PartitionCount,
    wire::Keys,
};

/// Signals that a topic or dead-letter stream was added.
const ADDED: u32 = 1 << 1;
/// How long the trimmer may take to release its locks at shutdown.
const GRACE: Duration = Duration::from_millis(300);

pub(crate) struct RetentionConfig {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) client_name: String,
    /// The 16-digit lock token that identifies this client.
    pub(crate) token: String,
    pub(crate) timeout: Duration,
    pub(crate) counts: Arc<TrimCounters>,
    /// Dead-letter counters.
    pub(crate) dead_letters: Arc<crate::metrics::DeadLetterStats>,
}

impl RetentionConfig {
    /// Returns the server that stores `topic`.
    fn topic_target(&self, topic: &str) -> Arc<Target> {
        self.target.for_slot(self.keys.slot(topic))
    }
}

/// A handle to the trimmer thread, which stops on drop.
pub(crate) struct Retention {
    shared: Arc<Shared>,
    thread: Worker,
}

struct Shared {
    config: RetentionConfig,
    interrupt: Arc<Interrupt>,
    topics: Mutex<BTreeMap<String, Arc<RetainedTopic>>>,
    dead_letters: Mutex<BTreeMap<String, DeadLetterRetention>>,
}

/// A topic that is trimmed by age.
struct RetainedTopic {
    name: String,
    topic_target: Arc<Target>,
    interval: Duration,
    co_located: bool,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<PartitionCount>,
}

/// A dead-letter stream with a maximum age.
#[derive(Clone)]
struct DeadLetterRetention {
    topic_target: Arc<Target>,
    /// Topic and consumer.
    names: [String; 2],
    age: Duration,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<PartitionCount>,
}

impl Retention {
    pub(crate) fn new(config: RetentionConfig) -> Self {
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Worker::new(Arc::clone(&interrupt), GRACE),
            shared: Arc::new(Shared {
                config,
                interrupt,
                topics: Mutex::default(),
                dead_letters: Mutex::default(),
            }),
        }
    }

    /// Trims the topic by age, if configured, for as long as `partitions` is alive.
    pub(crate) fn watch(
        &self,
        name: &str,
        settings: &TopicSettings,
        partitions: &Arc<PartitionCount>,
    ) {
        if settings.background_trim_interval.is_zero() || settings.trim == Trim::None {
            return;
        }
        {
            let mut topics = self.shared.topics.lock();
            let partitions = Arc::downgrade(partitions);
            if topics
                .get(name)
                .is_some_and(|t| t.partitions.ptr_eq(&partitions))
            {
                return;
            }
            let topic = RetainedTopic {
                name: name.to_owned(),
                topic_target: self.shared.config.topic_target(name),
                interval: settings.background_trim_interval,
                co_located: settings.co_locate_partitions,
                partitions,
            };
            topics.insert(name.to_owned(), Arc::new(topic));
        }
        self.start();
    }

    /// Deletes a consumer's dead letters older than `age`, for as long as `partitions` is alive.
    /// Does nothing if `age` is zero.
    pub(crate) fn watch_dead_letters(
        &self,
        (topic, consumer): (&str, &str),
        age: Duration,
        partitions: &Arc<PartitionCount>,
    ) {
        if age.is_zero() {
            return;
        }
        let config = &self.shared.config;
        let key = config.keys.dead_letters(topic, consumer);
        let dead_letters = DeadLetterRetention {
            topic_target: config.topic_target(topic),
            names: [topic, consumer].map(str::to_owned),
            age,
            partitions: Arc::downgrade(partitions),
        };
        self.shared.dead_letters.lock().insert(key, dead_letters);
        self.start();
    }

    fn start(&self) {
        let trim = || {
            let mut trimmer = Trimmer::new(Arc::clone(&self.shared));
            move || trimmer.run()
        };
        let consequence = "this process will not trim topics by age";
        if self.thread.start("retention", consequence, trim) {
            self.shared.interrupt.set(ADDED);
        }
    }
}

impl fmt::Debug for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Retention").finish_non_exhaustive()
    }
}
