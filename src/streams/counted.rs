//! Per-topic counters of this process, kept until the topic is deleted.

use std::{collections::BTreeSet, sync::Arc};

use crate::{monitor::Letters, publish::AllCounts, trims::AllTrims};

#[derive(Clone, Default)]
pub(super) struct Counted {
    pub(super) published: Arc<AllCounts>,
    pub(super) trims: Arc<AllTrims>,
    /// Admin and retention operations on dead letters.
    pub(super) letters: Arc<Letters>,
}

impl Counted {
    /// Returns the topics that have counters but no live publisher.
    pub(super) fn idle(&self) -> BTreeSet<String> {
        let mut topics: BTreeSet<String> = self.trims.topics().into_iter().collect();
        topics.extend(self.letters.topics());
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
    pub(super) fn forget(&self, topic: &str) {
        let mut published = self.published.lock();
        published.retain(|name, counts| name != topic || is_used(counts));
        drop(published);
        self.trims.forget(topic);
        self.letters.forget(topic);
    }
}

fn is_used<T>(counts: &Arc<T>) -> bool {
    Arc::strong_count(counts) > 1
}
