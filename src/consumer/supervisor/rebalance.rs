//! The calls from the assignment task, which start and stop lanes.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use super::{Supervisor, life::Dismissal};
use crate::{
    background::ExitSignal,
    base::clock,
    consumer::{
        lane::LaneId,
        leases::{ReadFault, RebalanceListener},
        partition::PAUSE,
    },
    net::signals::{FLUSH, REBUILD},
};

impl RebalanceListener for Arc<Supervisor> {
    fn partitions(&self) -> u32 {
        if self.state.env.is_work_queue() {
            0
        } else {
            self.state.partitions.len()
        }
    }

    fn on_assigned(&self, partition: u32) -> bool {
        let result = self.start_lane(partition.into());
        self.check_started(partition, &result)
    }

    fn on_revoked(&self, partition: u32) -> bool {
        // A lane from an earlier lease can still be running. It has nothing to commit, and releases nothing.
        let lane = self.state.lanes.get(LaneId::Partition(partition));
        let is_lost = lane.is_some_and(|lane| lane.is_lost());
        let is_running = self.state.lanes.dismiss(partition, Dismissal::Revoked);

        // A stop commits after its lanes have exited, and then releases their partitions itself.
        let is_stopping = self.state.lanes.resources().is_none();
        (is_running && !is_lost) || (is_stopping && self.has_pending_commit(partition))
    }

    fn on_lost(&self, partition: u32) {
        self.abandon_commit(partition);
        self.state.lanes.dismiss(partition, Dismissal::Lost);
        self.discard_uncommitted(partition);
    }

    fn on_taken_over(&self) {
        // The successor also claims the retries that this lane has read. The next renewal can extend the fence before
        // the lane has seen it expire.
        if let Some(lane) = self.state.lanes.get(LaneId::Retry) {
            lane.spec.interrupt.set(REBUILD);
        }
    }

    fn stalled(&self) -> BTreeSet<u32> {
        let lanes = &self.state.lanes;
        let is_stopping = lanes.resources().is_none();
        let mut stalled = lanes.partitions_where(|lane| {
            (is_stopping || lane.is_dismissed()) && lane.spec.stats.has_only_overdue_calls()
        });

        // A release would discard the progress of the calls that have returned. After a stop, nothing commits it.
        let is_running = |exit: &ExitSignal| !exit.wait_until(clock::now());
        if !stalled.is_empty() && self.flusher_exit.get().is_some_and(is_running) {
            self.flush_interrupt.set(FLUSH);
            stalled.retain(|p| {
                self.state
                    .partitions
                    .get(*p)
                    .position
                    .uncommitted()
                    .is_none()
            });
        }

        if self.state.env.settings.release_stalled {
            stalled.extend(lanes.partitions_where(|lane| self.state.is_stalled(lane)));
        }
        stalled
    }

    fn faults(&self) -> HashMap<u32, ReadFault> {
        let failing = self.state.lanes.partitions_where(|lane| {
            let spec = &lane.spec;
            // A paused or ended lane does not retry, so its state may be outdated.
            !self.state.env.is_work_queue()
                && spec.stats.cannot_read()
                && spec.interrupt.bits() & PAUSE == 0
                && !lane.has_exited()
        });

        let accepts_connections = |key: &[u8]| {
            let target = self.state.env.target.for_key(key);
            target.outage().is_none() && target.refusal().is_none()
        };
        let fault = |p| {
            let lane = self.state.lanes.get(LaneId::Partition(p))?;
            let stats = &lane.spec.stats;
            // While handshakes succeed, a lane at the end of their queue needs only time.
            if stats.is_waiting_for_turn() && accepts_connections(&lane.spec.key) {
                None
            } else if stats.is_connecting() {
                Some((p, ReadFault::Connect))
            } else {
                Some((p, ReadFault::Other))
            }
        };
        failing.into_iter().filter_map(fault).collect()
    }

    fn running(&self) -> BTreeSet<u32> {
        self.running_partitions()
    }

    fn lost_but_running(&self) -> BTreeSet<u32> {
        self.state
            .lanes
            .partitions_where(|lane| lane.is_lost() && !lane.has_exited())
    }

    fn unfinished(&self) -> BTreeSet<u32> {
        // Read in this order, because a lane can advance its position until it exits.
        let mut unfinished = self.running();
        unfinished.extend(self.pending_commits());
        unfinished
    }

    fn all_done(&self) -> bool {
        self.state.lanes.wait_all_exited(clock::now()) && self.pending_commits().is_empty()
    }
}
