//! Per-topic counters of this process, kept until the topic is deleted.

use std::{collections::BTreeSet, sync::Arc};

use crate::metrics::{DeadLetterStats, PublishCountsByTopic, TrimCounters};

#[derive(Clone, Default)]
pub(crate) struct TopicCounters {
    pub(crate) published: Arc<PublishCountsByTopic>,
    pub(crate) trims: Arc<TrimCounters>,
    /// Admin and retention operations on dead letters.
    pub(crate) dead_letters: Arc<DeadLetterStats>,
}

impl TopicCounters {
    /// Returns the topics that have counters but no live publisher.
    pub(super) fn idle_topics(&self) -> BTreeSet<String> {
        let mut topics: BTreeSet<String> = self.trims.topics().into_iter().collect();
        topics.extend(self.dead_letters.topics());
        for (name, counts) in &*self.published.lock() {
            if is_used(counts) {
                topics.remove(name);
            } else {
                topics.insert(name.clone());
            }
        }
        topics
    }

    /// Removes the counters of a deleted topic, except those still in use.
    pub(super) fn remove_topic(&self, topic: &str) {
        let mut published = self.published.lock();
        published.retain(|name, counts| name != topic || is_used(counts));
        drop(published);
        self.trims.remove_topic(topic);
        self.dead_letters.remove_topic(topic);
    }
}

fn is_used<T>(counts: &Arc<T>) -> bool {
    Arc::strong_count(counts) > 1
}
