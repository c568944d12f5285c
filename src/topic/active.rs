//! The topics that a background worker serves for as long as this process uses them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use super::state::Topic;
use crate::{config::TopicSettings, net::Target};

#[derive(Debug)]
pub(crate) struct ActiveTopic {
    pub(crate) name: String,
    /// The server that stores the topic.
    pub(crate) server: Arc<Target>,
    pub(crate) settings: TopicSettings,
    /// Dropped when the topic is no longer in use.
    pub(crate) partitions: Weak<Topic>,
}

#[derive(Debug, Default)]
pub(crate) struct ActiveTopics(Mutex<BTreeMap<String, Arc<ActiveTopic>>>);

impl ActiveTopics {
    /// Adds a topic for as long as `partitions` is alive. Returns `false` if it is already active.
    pub(crate) fn insert(
        &self,
        name: &str,
        server: Arc<Target>,
        settings: &TopicSettings,
        partitions: &Arc<Topic>,
    ) -> bool {
        let (mut topics, partitions) = (self.0.lock(), Arc::downgrade(partitions));
        let known = topics.get(name);
        if known.is_some_and(|t| t.partitions.ptr_eq(&partitions)) {
            return false;
        }
        let topic = ActiveTopic {
            name: name.to_owned(),
            server,
            settings: settings.clone(),
            partitions,
        };
        topics.insert(name.to_owned(), Arc::new(topic));
        true
    }

    /// Updates a worker's `states` to one per active topic, and returns the removed ones.
    pub(crate) fn sync<S>(
        &self,
        states: &mut Vec<S>,
        topic_of: fn(&S) -> &Arc<ActiveTopic>,
        new_state: impl Fn(Arc<ActiveTopic>) -> S,
    ) -> Vec<S> {
        let mut topics = self.0.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let is_unused = |state: &mut S| {
            let topic = topic_of(state);
            topics
                .get(&topic.name)
                .is_none_or(|t| !Arc::ptr_eq(t, topic))
        };
        let unused = states.extract_if(.., is_unused).collect();
        if states.len() == topics.len() {
            return unused;
        }
        for topic in topics.values() {
            if !states.iter().any(|s| Arc::ptr_eq(topic, topic_of(s))) {
                states.push(new_state(Arc::clone(topic)));
            }
        }
        unused
    }
}
