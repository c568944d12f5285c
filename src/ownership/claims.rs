//! A common interface to the two partition assignment strategies.

use std::sync::Arc;

use crate::{Result, fence::Fence};

use super::{Desk, Lanes, Lease, Rivals, Roll};

/// The partition assignment strategy of one consumer instance.
#[derive(Clone, Debug)]
pub(crate) enum Claims {
    /// Leases determine ownership.
    Lease(Arc<Lease>),
    /// The instance index determines ownership. The entries in Redis are informational.
    Static(Arc<Roll>),
}

impl Claims {
    /// Returns the fence to check before each delivery.
    pub(crate) fn fence(&self) -> Arc<Fence> {
        match self {
            Self::Lease(lease) => Arc::clone(lease.fence()),
            Self::Static(_) => Arc::new(Fence::open()),
        }
    }

    /// Returns the lease that fences writes; `None` under static assignment.
    pub(crate) fn lease(&self) -> Option<&Arc<Lease>> {
        match self {
            Self::Lease(lease) => Some(lease),
            Self::Static(_) => None,
        }
    }

    /// Returns the collector of conflicting writers; `None` with leases.
    pub(crate) fn rivals(&self) -> Option<&Arc<Rivals>> {
        match self {
            Self::Lease(_) => None,
            Self::Static(roll) => Some(roll.rivals()),
        }
    }

    /// Returns the mailbox of the assignment thread.
    pub(crate) fn desk(&self) -> &Desk {
        match self {
            Self::Lease(lease) => lease.desk(),
            Self::Static(roll) => roll.desk(),
        }
    }

    /// Returns the ID that distinguishes this run of the instance from others.
    pub(crate) fn epoch(&self) -> &str {
        let claimant = match self {
            Self::Lease(lease) => lease.claimant(),
            Self::Static(roll) => roll.claimant(),
        };
        claimant.incarnation()
    }

    /// Runs the assignment loop; see [`Lease::run`].
    pub(crate) fn run(&self, lanes: &dyn Lanes, begun: impl FnMut(Result<()>), over: impl FnMut()) {
        match self {
            Self::Lease(lease) => lease.run(lanes, begun, over),
            Self::Static(roll) => roll.run(lanes, begun, over),
        }
    }
}
