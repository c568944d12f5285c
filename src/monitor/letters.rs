//! Counts this process's dead-letter operations.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::Counted;

#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct LetterCounts {
    /// Replay durations in nanoseconds.
    pub(crate) replayed: Counted,
    pub(crate) not_replayed: u64,
    pub(crate) deleted: u64,
    /// Dead letters deleted because they exceeded the maximum age.
    pub(crate) trimmed: u64,
}

/// Counters by topic and consumer, created on first use.
#[derive(Debug, Default)]
pub(crate) struct Letters(Mutex<BTreeMap<(String, String), LetterCounts>>);

impl Letters {
    pub(crate) fn count(
        &self,
        topic: &str,
        consumer: &str,
        change: impl FnOnce(&mut LetterCounts),
    ) {
        let mut all = self.0.lock();
        let of = (topic.to_owned(), consumer.to_owned());
        change(all.entry(of).or_default());
    }

    pub(crate) fn topics(&self) -> Vec<String> {
        let all = self.0.lock();
        all.keys().map(|(topic, _)| topic.clone()).collect()
    }

    pub(crate) fn forget(&self, topic: &str) {
        self.0.lock().retain(|(name, _), _| name != topic);
    }

    pub(crate) fn look(&self) -> Vec<((String, String), LetterCounts)> {
        let all = self.0.lock();
        all.iter()
            .map(|(of, counts)| (of.clone(), *counts))
            .collect()
    }
}
