//! The snapshot from which metrics are read.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    backlog::Backlog,
    cause::Cause,
    lane_id::LaneId,
    lane_stats::{DeadLetterCounts, ErrorCount, HistogramSnapshot, LaneEvents, ReplySnapshot},
    partition_status::PartitionStatus,
    publish_stats::PublishStats,
    request_stats::RequestSnapshot,
    trim_stats::TrimStats,
};
use crate::net::ReplicaStatus;

#[derive(Default)]
pub(crate) struct MetricsSnapshot {
    pub(crate) topics: Vec<TopicSnapshot>,
    /// Unique by topic and name.
    pub(crate) consumers: Vec<ConsumerSnapshot>,
    /// Keyed by topic and consumer.
    pub(crate) dead_letters: Vec<((String, String), DeadLetterCounts)>,
    pub(crate) trimmed: Vec<TrimStats>,
    pub(crate) backlogs: Vec<Backlog>,
    pub(crate) replicas: Vec<ReplicaStatus>,
    /// The number of problems that health reports for each cause.
    pub(crate) problems: Vec<(Cause, usize)>,
}

pub(crate) struct TopicSnapshot {
    pub(crate) published: PublishStats,
    pub(crate) durations: HistogramSnapshot,
    /// Whether the topic has an open buffered publisher.
    pub(crate) has_queue: bool,
    /// Set if the topic has had a requester.
    pub(crate) requests: Option<RequestSnapshot>,
}

pub(crate) struct ConsumerSnapshot {
    pub(crate) topic: Arc<str>,
    pub(crate) name: Arc<str>,
    pub(crate) is_queue: bool,
    pub(crate) lanes: Vec<LaneSnapshot>,
    /// The events of every partition that has had a lane.
    pub(crate) events: BTreeMap<LaneId, LaneEvents>,
    pub(crate) owned: usize,
    pub(crate) unowned: usize,
    /// The number of partitions that this instance may lease, regardless of their current owners.
    pub(crate) eligible: u64,
    pub(crate) max_partitions: Option<u32>,
    pub(crate) max_in_flight: Option<u32>,
    /// Totals of all lanes, including those that have exited.
    pub(crate) filtered: u64,
    pub(crate) durations: HistogramSnapshot,
    pub(crate) sizes: HistogramSnapshot,
    pub(crate) ages: HistogramSnapshot,
    pub(crate) errors: Vec<ErrorCount>,
    pub(crate) flush_failures: u64,
    pub(crate) permit_waits: HistogramSnapshot,
    /// The length of the dead-letter stream, if known.
    pub(crate) dead_letters: Option<u64>,
    /// Set if the consumer has a reply handler.
    pub(crate) replies: Option<ReplySnapshot>,
}

/// A partition lane or the retry lane.
pub(crate) struct LaneSnapshot {
    pub(crate) status: PartitionStatus,
    pub(crate) acked: u64,
    pub(crate) running_calls: u64,
}

impl ConsumerSnapshot {
    /// Returns the lanes that were not stopped on request.
    pub(super) fn live(&self) -> impl Iterator<Item = &LaneSnapshot> {
        self.lanes
            .iter()
            .filter(|l| !l.status.was_stopped_on_request())
    }
}
