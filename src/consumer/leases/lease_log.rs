//! The log lines of the lease protocol. The logger is user code and may block, so callers act first.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    lease::Lease,
    rebalance::{RebalanceActions, RenewalView},
};
use crate::{
    base::{LogThrottle, OutageLog, log},
    error::Error,
    topic::{Member, Ranges},
    wire::LeaseHolder,
};

pub(super) struct LeaseLog {
    lease: Arc<Lease>,
    outage: OutageLog,
    unassigned_throttle: LogThrottle,
    fault_throttle: LogThrottle,
}

impl LeaseLog {
    pub(super) fn new(lease: &Arc<Lease>) -> Self {
        Self {
            lease: Arc::clone(lease),
            outage: OutageLog::default(),
            unassigned_throttle: LogThrottle::default(),
            fault_throttle: LogThrottle::default(),
        }
    }

    pub(super) fn renewed(&mut self) {
        if let Some(outage) = self.outage.end() {
            log::log!(
                outage.recovery_level(),
                "lease renewal resumed after {outage} ({})",
                self.lease
            );
        }
    }

    pub(super) fn renewal_failed(&mut self, e: &Error) {
        let left = self.lease.fence().remaining().as_secs_f64();
        let is_suspended = !self.lease.fence().allows_calls();
        log::warn_throttled!(
            self.outage,
            "lease renewal failed, retrying: {e} (event=lease_renewal_failed {} \
             expires_in={left:.1}s suspended={is_suspended}){suppressed}",
            self.lease
        );
    }

    pub(super) fn expired(&self) {
        log::error!(
            "leases expired without renewal, delivery is suspended until they are \
             reacquired (event=leases_expired {})",
            self.lease
        );
    }

    pub(super) fn taken_over(&self, lost: &BTreeSet<u32>) {
        let lost = ranges(lost);
        log::error!(
            "another instance has taken over, because this one was silent for takeover_timeout \
             (event=taken_over {} partitions={lost}); check for pauses and network faults, or raise that setting",
            self.lease
        );
    }

    pub(super) fn superseded(&self, successor: &LeaseHolder) {
        let lease = &self.lease;
        let successor = Member::from(successor);
        log::error!(
            "a newer process has the same instance ID, so this one stops consuming \
             (event=instance_superseded {lease} other={successor} other_epoch={} epoch={}); \
             give each process a unique POD_NAME",
            successor.epoch,
            lease.token().incarnation()
        );
    }

    /// Logs the silent members that a renewal has removed. Call while the ownership still lists them.
    pub(super) fn removals(&self, instances: &[String]) {
        for instance in instances {
            let members = self.lease.mailbox().ownership().members;
            let member = members.iter().find(|member| member.instance == *instance);
            log::warn!(
                "released the leases of an instance that was silent for its takeover_timeout \
                 (event=silent_instance {} instance={})",
                self.lease,
                member.map_or(instance.clone(), ToString::to_string)
            );
        }
    }

    /// Logs the leases that were restored, lost or revoked.
    pub(super) fn rebalance(&self, view: &RenewalView, actions: &RebalanceActions) {
        let lease = &self.lease;
        if !view.restored.is_empty() || view.presence_gone {
            log::error!(
                "leases were deleted on the server and restored from memory \
                 (event=leases_deleted {lease} partitions={})",
                ranges(&view.restored)
            );
        }

        for p in &actions.lost {
            let owner = view.owners.get(p).map(Member::from);
            let to = owner.map_or("none".into(), |m| format!("{m} owner_epoch={:?}", m.epoch));
            log::error!(
                "partition lease lost, stopping its lane and discarding in-flight results \
                 (event=partition_lost {lease} partition={p} owner={to} epoch={:?})",
                lease.token().incarnation()
            );
        }

        if !actions.revoked.is_empty() {
            let revoked = ranges(&actions.revoked);
            log::info!("revoking partitions to rebalance ({lease} partitions={revoked})");
        }
    }

    /// Logs an error while the range of another static instance is unassigned.
    pub(super) fn missing_instances(&mut self) {
        let ownership = self.lease.mailbox().ownership();
        if self.lease.slot.is_some() && ownership.unowned_for > Some(ownership.unowned_threshold) {
            log::error_throttled!(
                self.unassigned_throttle,
                "partitions are unassigned and not consumed (event=partitions_unassigned {} partitions={}); run \
                 one instance for each index of `assignment`{suppressed}",
                self.lease,
                Ranges(&ownership.unowned())
            );
        }
    }

    pub(super) fn unreadable(&mut self, partitions: &BTreeSet<u32>) {
        let lease = &self.lease;
        log::warn_throttled!(
            self.fault_throttle,
            "releasing partitions that this instance cannot read (event=unreadable_partitions_released \
             topic={} partitions={} consumer={}); see the preceding read errors, and check the open file \
             limit, maxclients and ACL permissions{suppressed}",
            lease.env.topic,
            ranges(partitions),
            lease.env.name
        );
    }

    pub(super) fn stalled(&self, partitions: &BTreeSet<u32>) {
        log::error!(
            "releasing partitions to another instance until their stalled handlers return, \
             as set by release_stalled or handler_timeout (event=handler_stalled {} \
             partitions={})",
            self.lease,
            ranges(partitions)
        );
    }

    pub(super) fn released(&self, partitions: &BTreeSet<u32>) {
        log::info!(
            "released partitions ({} partitions={})",
            self.lease,
            ranges(partitions)
        );
    }

    pub(super) fn exited(&self, token: &LeaseHolder, pid: u32) {
        log::info!(
            "released the leases of a process that has exited ({} \
             owner={} pid={})",
            self.lease,
            Member::from(token),
            pid
        );
    }

    pub(super) fn left(&self, partitions: &BTreeSet<u32>) {
        log::debug!(
            "released partitions at shutdown ({} partitions={})",
            self.lease,
            ranges(partitions)
        );
    }

    pub(super) fn leave_failed(&self, e: &Error, partitions: &BTreeSet<u32>) {
        log::warn!(
            "stopped without deleting the heartbeat and the leases, so other instances take over as \
             after a crash: {e} (event=release_failed {} partitions={})",
            self.lease,
            ranges(partitions)
        );
    }
}

fn ranges(partitions: &BTreeSet<u32>) -> String {
    let partitions: Vec<u32> = partitions.iter().copied().collect();
    Ranges(&partitions).to_string()
}
