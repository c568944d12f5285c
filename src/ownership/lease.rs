//! Lease state shared by a consumer's threads. Only the [`Renewer`] thread writes leases.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use crate::{Instances, Result, fence::Fence, net::keep_at, wire::Claimant};

use super::{
    desk::{Desk, Lanes},
    map::Standing,
    renewer::Renewer,
    terms::Terms,
};

/// The partition leases of one consumer instance.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(super) terms: Terms,
    pub(super) claimant: Claimant,
    pub(super) fence: Arc<Fence>,
    /// Whether the server supports hash field expiry.
    pub(super) by_field: AtomicBool,
    pub(super) desk: Desk,
}

impl Lease {
    pub(crate) fn new(terms: Terms, claimant: Claimant) -> Self {
        let map = terms.unseen(Instances::Lease, &claimant);
        Self {
            fence: Arc::new(Fence::closed()),
            terms,
            claimant,
            by_field: AtomicBool::new(false),
            desk: Desk::new(map),
        }
    }

    pub(crate) fn fence(&self) -> &Arc<Fence> {
        &self.fence
    }

    /// Returns the lease token, which fenced writes compare with the stored owner.
    pub(crate) fn claimant(&self) -> &Claimant {
        &self.claimant
    }

    /// Returns `true` if the server supports hash field expiry.
    pub(crate) fn by_field(&self) -> bool {
        self.by_field.load(Relaxed)
    }

    pub(crate) fn desk(&self) -> &Desk {
        &self.desk
    }

    /// Renews the leases until the consumer stops. The first callback receives the result of the
    /// first renewal; the second runs after the final release.
    pub(crate) fn run(
        &self,
        lanes: &dyn Lanes,
        mut begun: impl FnMut(Result<()>),
        mut over: impl FnMut(),
    ) {
        let mut renewer = Renewer::new(self, lanes);
        keep_at(
            format_args!("{self} thread=leases"),
            &self.desk.interrupt,
            || {
                renewer.run(&mut begun, &mut over);
            },
        );
    }

    pub(super) fn standing(&self, standing: Standing) {
        let mut map = self.desk.map.lock();
        map.seen.standing = standing;
        if standing != Standing::Holding {
            map.seen.owned.clear();
        }
    }
}

impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "topic={} consumer={}",
            self.terms.topic, self.terms.consumer
        )
    }
}
