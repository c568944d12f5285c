//! Handle to the scheduler thread, and the set of topics it serves.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use super::scheduler::Scheduler;
use crate::{
    config::TopicSettings,
    metrics::PublishCountsByTopic,
    net::{Interrupt, Target, Worker},
    runtime::random,
    topic::PartitionCount,
    wire::Keys,
};

/// Interrupt bit: a new message is due earlier than the scheduler expects.
pub(super) const ADDED: u32 = 1 << 1;

/// Time the scheduler gets to shut down before its connections are closed.
pub(super) const GRACE: Duration = Duration::from_millis(300);

pub(crate) struct SchedulerConfig {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) client_name: String,
    pub(crate) timeout: Duration,
    pub(crate) counts: Arc<PublishCountsByTopic>,
}

/// Handle to the thread that publishes delayed messages. Dropping it stops the thread.
pub(crate) struct SchedulerHandle {
    shared: Arc<SchedulerShared>,
    thread: Worker,
}

pub(super) struct SchedulerShared {
    pub(super) config: SchedulerConfig,
    /// Identifies this scheduler in leases and item IDs (16 hex digits).
    pub(super) token: String,
    pub(super) interrupt: Arc<Interrupt>,
    pub(super) topics: Mutex<BTreeMap<String, Arc<ScheduledTopic>>>,
}

pub(super) struct ScheduledTopic {
    pub(super) name: String,
    /// The server that stores the topic.
    pub(super) server: Arc<Target>,
    pub(super) settings: TopicSettings,
    /// Weak, so that the scheduler drops topics that are no longer in use.
    pub(super) partitions: Weak<PartitionCount>,
}

impl SchedulerHandle {
    pub(crate) fn new(config: SchedulerConfig) -> Self {
        let token = hex::encode(random::bytes::<8>());
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Worker::new(Arc::clone(&interrupt), GRACE),
            shared: Arc::new(SchedulerShared {
                config,
                token,
                interrupt,
                topics: Mutex::default(),
            }),
        }
    }

    pub(crate) fn token(&self) -> &str {
        &self.shared.token
    }

    /// Publishes the topic's delayed messages for as long as `partitions` is alive.
    pub(crate) fn watch(
        &self,
        name: &str,
        settings: &TopicSettings,
        partitions: &Arc<PartitionCount>,
    ) {
        {
            let mut topics = self.shared.topics.lock();
            let partitions = Arc::downgrade(partitions);
            if topics
                .get(name)
                .is_some_and(|t| t.partitions.ptr_eq(&partitions))
            {
                return;
            }
            let config = &self.shared.config;
            let topic = ScheduledTopic {
                name: name.to_owned(),
                server: config.target.for_slot(config.keys.slot(name)),
                settings: settings.clone(),
                partitions,
            };
            topics.insert(name.to_owned(), Arc::new(topic));
        }
        self.start();
    }

    /// Makes the scheduler poll immediately.
    pub(crate) fn wake(&self) {
        self.shared.interrupt.set(ADDED);
    }

    fn start(&self) {
        let make_worker = || {
            let mut scheduler = Scheduler::new(Arc::clone(&self.shared));
            move || scheduler.run()
        };
        let consequence = "this process will not publish delayed messages";
        self.thread.start("delays", consequence, make_worker);
    }
}

impl fmt::Debug for SchedulerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Delays")
            .field("token", &self.shared.token)
            .finish_non_exhaustive()
    }
}
