//! The topics that this client uses, and the state that a background service keeps for each.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    limits::LimitsCache,
    metadata::TopicRef,
    registry::TopicRegistry,
    state::{RetentionEnv, SharedState, Topic, TrimRequest, TrimRequests},
};
use crate::{
    background::TaskPool,
    base::{clock, lock::Mutex},
    config::TopicSettings,
    metrics::TrimCounters,
    net::{Interrupt, Target},
    wire::Keys,
};

/// Beyond this many topics, the metadata of the inactive ones is forgotten.
const MAX_REMEMBERED_TOPICS: usize = 1024;
/// How long a client that stops waits for the trims that are already requested.
/// It is short because a later trim can do the same work.
const FINAL_TRIM_TIMEOUT: Duration = Duration::from_secs(1);

/// The topics that have a publisher or consumer. Does not keep them alive.
#[derive(Debug)]
pub(crate) struct ActiveTopics {
    keys: Keys,
    target: Arc<Target>,
    shared: Arc<SharedState>,
    topics: Mutex<BTreeMap<String, TopicEntry>>,
    /// The topics of live readers. No service writes to Redis for them.
    read_only: Mutex<Vec<Weak<Topic>>>,
    trim_requests: Arc<Mutex<TrimRequests>>,
}

#[derive(Debug)]
struct TopicEntry {
    topic: Weak<Topic>,
    /// Configured limits outlive the topic, so that settings are applied or reported only once. So do the
    /// partition count and format, in case Redis loses them.
    limits: Arc<LimitsCache>,
}

impl ActiveTopics {
    /// `client_name` is for registering topics, and `watcher` wakes the topic watcher.
    pub(crate) fn new(
        keys: &Keys,
        target: &Arc<Target>,
        client_name: String,
        watcher: &Arc<Interrupt>,
        trims: &Arc<TrimCounters>,
        retention: RetentionEnv,
    ) -> Self {
        let trim_requests = Arc::default();
        Self {
            keys: keys.clone(),
            target: Arc::clone(target),
            shared: Arc::new(SharedState {
                registry: TopicRegistry::new(keys, target, client_name),
                watcher: Arc::clone(watcher),
                trims: Arc::clone(trims),
                retention,
                warned_topics: Mutex::default(),
                trim_requests: Arc::downgrade(&trim_requests),
            }),
            topics: Mutex::default(),
            read_only: Mutex::default(),
            trim_requests,
        }
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Returns the server that stores the topic `name`.
    pub(crate) fn server(&self, name: &str) -> Arc<Target> {
        self.target.for_slot(self.keys.slot(name))
    }

    /// Returns the topic, which is active for as long as a reference to it exists. Does no I/O.
    pub(crate) fn open(&self, name: &str, settings: &TopicSettings) -> Arc<Topic> {
        let mut topics = self.topics.lock();
        if let Some(topic) = topics.get(name).and_then(|entry| entry.topic.upgrade()) {
            return topic;
        }
        if topics.len() >= MAX_REMEMBERED_TOPICS {
            topics
                .retain(|_, entry| entry.topic.strong_count() > 0 || entry.limits.is_configured());
        }

        let entry = topics.entry(name.to_owned()).or_insert_with(|| TopicEntry {
            topic: Weak::new(),
            limits: self.new_limits(name, settings),
        });
        entry.limits.reopen();
        let topic = self.new_topic(name, settings, &entry.limits);
        entry.topic = Arc::downgrade(&topic);
        topic
    }

    /// Like [`open`](Self::open), but the topic is listed only by [`read_only`](Self::read_only).
    pub(crate) fn open_read_only(&self, name: &str, settings: &TopicSettings) -> Arc<Topic> {
        let limits = self.new_limits(name, settings);
        let topic = self.new_topic(name, settings, &limits);
        let mut topics = self.read_only.lock();
        topics.retain(|topic| topic.strong_count() > 0);
        topics.push(Arc::downgrade(&topic));
        topic
    }

    fn new_limits(&self, name: &str, settings: &TopicSettings) -> Arc<LimitsCache> {
        let is_imported = self.shared.retention.is_imported;
        Arc::new(LimitsCache::new(&self.keys, name, settings, is_imported))
    }

    fn new_topic(
        &self,
        name: &str,
        settings: &TopicSettings,
        limits: &Arc<LimitsCache>,
    ) -> Arc<Topic> {
        let topic = TopicRef::new(&self.keys, name, settings);
        let server = self.server(name);
        Arc::new(Topic::new(topic, server, limits, &self.shared))
    }

    /// Returns the topic of each live reader.
    pub(crate) fn read_only(&self) -> Vec<Arc<Topic>> {
        let topics = self.read_only.lock();
        topics.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the active topics, sorted by name.
    pub(crate) fn all(&self) -> Vec<Arc<Topic>> {
        let topics = self.topics.lock();
        topics.values().filter_map(|e| e.topic.upgrade()).collect()
    }

    /// Returns the trims that were requested since the last call, by topic. Drop them once they are done.
    pub(crate) fn take_trim_requests(&self) -> BTreeMap<String, TrimRequest> {
        mem::take(&mut self.trim_requests.lock().by_topic)
    }

    /// Waits briefly for the requested trims. A topic whose processes all exit early would otherwise never be trimmed.
    pub(crate) fn wait_for_trims(&self) {
        if self.target.process().is_forked() || TaskPool::is_pool_thread() {
            return;
        }

        let served = self.trim_requests.lock().served.take();
        if let Some(served) = served {
            served.wait_until(clock::after(FINAL_TRIM_TIMEOUT));
        }
    }

    /// Returns the topics of a client whose server is unreachable.
    #[cfg(test)]
    pub(crate) fn unreachable() -> Self {
        let target = Arc::new(Target::parse("redis://127.0.0.1:1").unwrap());
        Self::new(
            &Keys::default(),
            &target,
            String::new(),
            &Arc::default(),
            &Arc::default(),
            RetentionEnv {
                renewers: TaskPool::new("credit", ""),
                timeout: Duration::ZERO,
                lenders: Vec::new(),
                is_imported: false,
            },
        )
    }
}

/// The state that one service keeps for each active topic.
pub(crate) struct TopicStates<S> {
    active: Arc<ActiveTopics>,
    states: BTreeMap<String, (Weak<Topic>, S)>,
}

/// A topic and a service's state for it, for the duration of a round.
pub(crate) struct ServedTopic<'a, S> {
    pub(crate) topic: Arc<Topic>,
    pub(crate) state: &'a mut S,
}

impl<S> ServedTopic<'_, S> {
    pub(crate) fn server(&self) -> &Arc<Target> {
        &self.topic.target
    }
}

impl<S> TopicStates<S> {
    pub(crate) fn new(active: &Arc<ActiveTopics>) -> Self {
        Self {
            active: Arc::clone(active),
            states: BTreeMap::new(),
        }
    }

    pub(crate) fn active(&self) -> &ActiveTopics {
        &self.active
    }

    /// Adds a state for each new topic, unless `new_state` returns `None`. Removes and returns the
    /// states of the topics that are no longer active.
    pub(crate) fn sync(&mut self, new_state: impl Fn(&Topic) -> Option<S>) -> Vec<S> {
        // Read first, so that a topic that was opened again replaces its predecessor now.
        let active = self.active.all();
        let unused = self
            .states
            .extract_if(.., |_, (topic, _)| topic.strong_count() == 0);
        let unused = unused.map(|(_, (_, state))| state).collect();

        for topic in active {
            if !self.states.contains_key(&topic.name)
                && let Some(state) = new_state(&topic)
            {
                self.states
                    .insert(topic.name.clone(), (Arc::downgrade(&topic), state));
            }
        }

        unused
    }

    /// Returns the topics that are still active and satisfy `filter`.
    pub(crate) fn select(&mut self, filter: impl Fn(&S) -> bool) -> Vec<ServedTopic<'_, S>> {
        let selected = self.states.values_mut().filter(|(_, state)| filter(state));
        let upgraded = selected.filter_map(|(topic, state)| {
            let topic = topic.upgrade()?;
            Some(ServedTopic { topic, state })
        });
        upgraded.collect()
    }

    pub(crate) fn states(&self) -> impl Iterator<Item = &S> {
        self.states.values().map(|(_, state)| state)
    }

    pub(crate) fn states_mut(&mut self) -> impl Iterator<Item = &mut S> {
        self.states.values_mut().map(|(_, state)| state)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }
}
