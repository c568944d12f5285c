//! The snapshot from which metrics are read.

use std::sync::Arc;

use crate::{
    Ownership, PartitionStatus, Trimmed,
    monitor::{Counted, Counts, LetterCounts},
    publish::PublishStatus,
};

#[derive(Default)]
pub(crate) struct Seen {
    pub(crate) topics: Vec<TopicSeen>,
    /// Unique by topic and name.
    pub(crate) consumers: Vec<ConsumerSeen>,
    /// Keyed by topic and consumer.
    pub(crate) letters: Vec<((String, String), LetterCounts)>,
    pub(crate) trimmed: Vec<Trimmed>,
}

pub(crate) struct TopicSeen {
    pub(crate) published: PublishStatus,
    /// Whether the topic has an open buffered publisher.
    pub(crate) has_queue: bool,
}

pub(crate) struct ConsumerSeen {
    pub(crate) topic: Arc<str>,
    pub(crate) name: Arc<str>,
    pub(crate) is_queue: bool,
    pub(crate) lanes: Vec<LaneSeen>,
    pub(crate) ownership: Ownership,
    /// The number of partitions that this instance may lease, regardless of their current owners.
    pub(crate) eligible: u64,
    pub(crate) max_partitions: Option<u32>,
    pub(crate) max_in_flight: Option<u32>,
    /// Totals of all lanes, including those that have exited.
    pub(crate) filtered: u64,
    pub(crate) durations: Counted,
    pub(crate) sizes: Counted,
    pub(crate) errors: Vec<Counts>,
    pub(crate) flush_failures: u64,
    pub(crate) held_up: Counted,
    /// The length of the dead-letter stream, if known.
    pub(crate) dead_letters: Option<u64>,
}

/// A partition lane or the retry lane.
pub(crate) struct LaneSeen {
    pub(crate) status: PartitionStatus,
    pub(crate) acked: u64,
    pub(crate) payload_missing: u64,
}

impl ConsumerSeen {
    /// Returns the lanes that were not stopped on request.
    pub(super) fn live(&self) -> impl Iterator<Item = &LaneSeen> {
        self.lanes.iter().filter(|l| !l.status.was_dismissed())
    }
}
