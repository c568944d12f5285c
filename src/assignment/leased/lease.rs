//! Lease state shared by a consumer's threads. Only the [`Renewer`] thread writes leases.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use super::{
    config::AssignmentConfig,
    fence::Fence,
    mailbox::{Mailbox, RebalanceListener},
    map::LeaseState,
    renewer::Renewer,
};
use crate::{config::Instances, error::Result, net::supervise, wire::LeaseHolder};

/// The partition leases of one consumer instance.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(super) config: AssignmentConfig,
    pub(super) claimant: LeaseHolder,
    pub(super) fence: Arc<Fence>,
    /// Whether the server supports hash field expiry.
    pub(super) has_field_ttl: AtomicBool,
    pub(super) mailbox: Mailbox,
}

impl Lease {
    pub(crate) fn new(config: AssignmentConfig, claimant: LeaseHolder) -> Self {
        let map = config.initial_map(Instances::Lease, &claimant);
        Self {
            fence: Arc::new(Fence::expired()),
            config,
            claimant,
            has_field_ttl: AtomicBool::new(false),
            mailbox: Mailbox::new(map),
        }
    }

    pub(crate) fn fence(&self) -> &Arc<Fence> {
        &self.fence
    }

    /// Returns the lease token, which fenced writes compare with the stored owner.
    pub(crate) fn claimant(&self) -> &LeaseHolder {
        &self.claimant
    }

    /// Returns `true` if the server supports hash field expiry.
    pub(crate) fn has_field_ttl(&self) -> bool {
        self.has_field_ttl.load(Relaxed)
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Renews the leases until the consumer stops. The first callback receives the result of the
    /// first renewal; the second runs after the final release.
    pub(crate) fn run(
        &self,
        lanes: &dyn RebalanceListener,
        mut on_started: impl FnMut(Result<()>),
        mut on_released: impl FnMut(),
    ) {
        let mut renewer = Renewer::new(self, lanes);
        supervise(
            format_args!("{self} thread=leases"),
            &self.mailbox.interrupt,
            || {
                renewer.run(&mut on_started, &mut on_released);
            },
        );
    }

    pub(super) fn set_state(&self, set_state: LeaseState) {
        let mut map = self.mailbox.map.lock();
        map.latest.lease_state = set_state;
        if set_state != LeaseState::Held {
            map.latest.owned.clear();
        }
    }
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "topic={} consumer={}",
            self.config.topic, self.config.consumer
        )
    }
}
