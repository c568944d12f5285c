//! Counts this process's dead-letter operations.

use std::collections::BTreeMap;

use super::histogram::HistogramSnapshot;
use crate::base::lock::Mutex;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct DeadLetterCounts {
    /// Replay durations in nanoseconds.
    pub(crate) replayed: HistogramSnapshot,
    pub(crate) replay_failures: u64,
    pub(crate) deleted: u64,
    /// Dead letters deleted because they exceeded the maximum age.
    pub(crate) trimmed: u64,
}

/// Counters by topic and consumer, created on first use.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterStats(Mutex<BTreeMap<(String, String), DeadLetterCounts>>);

impl DeadLetterStats {
    pub(crate) fn count(
        &self,
        topic: &str,
        consumer: &str,
        change: impl FnOnce(&mut DeadLetterCounts),
    ) {
        let mut all = self.0.lock();
        let key = (topic.to_owned(), consumer.to_owned());
        change(all.entry(key).or_default());
    }

    pub(crate) fn topics(&self) -> Vec<String> {
        let all = self.0.lock();
        all.keys().map(|(topic, _)| topic.clone()).collect()
    }

    pub(crate) fn remove_topic(&self, topic: &str) {
        self.0.lock().retain(|(name, _), _| name != topic);
    }

    pub(crate) fn snapshot(&self) -> Vec<((String, String), DeadLetterCounts)> {
        self.0.lock().clone().into_iter().collect()
    }
}
