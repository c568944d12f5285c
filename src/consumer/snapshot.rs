//! Snapshots of a running consumer for metrics and liveness checks.

use std::sync::atomic::Ordering::Relaxed;

use super::supervisor::Supervisor;
use crate::{
    health::ThreadStatus,
    metrics::{ConsumerSnapshot, LaneSnapshot},
};

impl Supervisor {
    pub(crate) fn snapshot(&self) -> ConsumerSnapshot {
        let lanes = self.lanes.all();
        let ownership = self.ownership();
        let totals = self.lanes.totals();
        let (modulo, remainder) = self.partition_filter;
        let may_take = |p: &u32| p % modulo.max(1) == remainder;
        ConsumerSnapshot {
            is_queue: self.group.is_some(),
            lanes: lanes
                .iter()
                .map(|lane| LaneSnapshot {
                    status: self.status(lane),
                    acked: lane.spec.stats.acked.load(Relaxed),
                    payload_missing: lane.spec.stats.payload_missing.load(Relaxed),
                })
                .collect(),
            owned: ownership.owned.len(),
            unowned: ownership.unowned().len(),
            contested: ownership.contested.len(),
            eligible: (0..self.table.len()).filter(may_take).count() as u64,
            max_partitions: self.max_partitions,
            max_in_flight: self.max_in_flight,
            filtered: totals.filtered,
            durations: totals.durations,
            sizes: totals.sizes,
            errors: self.counters.errors.snapshot(),
            flush_failures: self.counters.flush_failures.load(Relaxed),
            permit_waits: self.counters.permit_wait.snapshot(),
            dead_letters: lanes.iter().find_map(|lane| lane.lag.dead_letters()),
            topic: self.topic.clone(),
            name: self.name.clone(),
        }
    }

    /// Returns the liveness of each thread. Background threads may exit during shutdown.
    pub(crate) fn liveness(&self) -> Vec<ThreadStatus> {
        let lanes = self.lanes.all();
        let mut liveness: Vec<ThreadStatus> = lanes
            .iter()
            .map(|lane| {
                // Check this first: a lane sets its final state before it exits.
                let has_ended = lane.has_exited();
                let status = self.status(lane);
                ThreadStatus {
                    name: status.to_string(),
                    has_exited: has_ended,
                    state: Some(status.state),
                    handler_for: status.handler_elapsed,
                    stalled_after: status.stalled_after,
                }
            })
            .collect();
        for (thread, ended) in [
            ("positions", &self.flusher),
            ("leases", &self.assignor_exit),
        ] {
            let ended = ended
                .get()
                .is_some_and(|e| e.wait_until(crate::runtime::clock::now()));
            liveness.push(ThreadStatus {
                name: format!("{}/{}: {thread}", self.topic, self.name),
                has_exited: ended && self.lanes.resources().is_some(),
                state: None,
                handler_for: None,
                stalled_after: std::time::Duration::ZERO,
            });
        }
        liveness
    }
}
