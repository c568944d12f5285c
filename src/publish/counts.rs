//! Per-topic publish counters.

use std::{
    array,
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;

use crate::{Error, Outcome, wire::RoundRobin};

/// The counters of one topic, shared by all its publishers in this process.
#[derive(Debug, Default)]
pub(crate) struct PublishCounts {
    pub(super) turns: RoundRobin,
    /// Indexed by partition. Publishers clone the counters, so incrementing takes no lock.
    stored: Mutex<Vec<Arc<AtomicU64>>>,
    others: [AtomicU64; OTHERS],
}

const OTHERS: usize = 9;

/// A topic-wide counter. See [`PublishStatus`] for the meaning of each.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Count {
    Refused,
    Unknown,
    Repeated,
    Dropped,
    Returned,
    Queued,
    Scheduled,
    Moved,
    PutOff,
}

/// Publish counters by topic name.
pub(crate) type AllCounts = Mutex<BTreeMap<String, Arc<PublishCounts>>>;

impl PublishCounts {
    /// Returns the per-partition counters, creating any that are missing.
    pub(crate) fn stored(&self, partitions: usize) -> Vec<Arc<AtomicU64>> {
        let mut stored = self.stored.lock();
        let wanted = partitions.max(stored.len());
        stored.resize_with(wanted, Arc::default);
        stored[..partitions].to_vec()
    }

    pub(crate) fn add(&self, count: Count, n: u64) {
        self.others[count as usize].fetch_add(n, Ordering::Relaxed);
    }

    pub(super) fn get(&self, count: Count) -> u64 {
        self.others[count as usize].load(Ordering::Relaxed)
    }

    pub(crate) fn sub(&self, count: Count, n: u64) {
        self.others[count as usize].fetch_sub(n, Ordering::Relaxed);
    }

    /// Counts a failed publish according to its outcome.
    pub(crate) fn failed(&self, e: &Error) {
        let count = match e.outcome() {
            Outcome::NotApplied => Count::Refused,
            Outcome::Applied | Outcome::Unknown => Count::Unknown,
        };
        self.add(count, 1);
    }

    pub(crate) fn status(&self, topic: &str) -> PublishStatus {
        let [
            refused,
            unknown,
            repeated,
            dropped,
            returned,
            queued,
            scheduled,
            moved,
            put_off,
        ] = array::from_fn(|i| self.others[i].load(Ordering::Relaxed));
        let stored = self.stored.lock();
        PublishStatus {
            topic: topic.to_owned(),
            stored: stored.iter().map(|n| n.load(Ordering::Relaxed)).collect(),
            refused,
            unknown,
            repeated,
            dropped,
            returned,
            queued,
            scheduled,
            moved,
            put_off,
        }
    }
}

/// Publish statistics for one topic, summed over all its publishers in this process.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PublishStatus {
    /// The topic name.
    pub topic: String,
    /// Number of messages stored, by partition.
    pub stored: Vec<u64>,
    /// Number of messages definitely not stored: rejected by Redis or the client, or never sent.
    pub refused: u64,
    /// Number of messages that may have been stored, but whose reply was lost.
    pub unknown: u64,
    /// Number of duplicates suppressed by a dedupe ID.
    pub repeated: u64,
    /// Number of messages dropped from a full queue.
    pub dropped: u64,
    /// Number of messages returned unsent by a buffered publisher.
    pub returned: u64,
    /// Number of messages currently queued in a buffered publisher.
    pub queued: u64,
    /// Number of messages scheduled for later delivery. Not included in `stored`.
    pub scheduled: u64,
    /// Number of delayed messages that this process published, regardless of which process
    /// scheduled them.
    pub moved: u64,
    /// Number of times a due message was missing or had to be postponed by a second or a minute.
    /// The log has the details.
    pub put_off: u64,
}
