//! A common interface to the two partition assignment strategies.

use std::sync::Arc;

use super::{
    driver::AssignmentCallbacks,
    leased::{self, Lease},
    mailbox::Mailbox,
    static_range::{ConflictingWriters, StaticAssignor},
};
use crate::{background::TaskHandle, error::Result, runtime::fence::Fence};

/// The partition assignment strategy of one consumer instance.
#[derive(Clone, Debug)]
pub(crate) enum Assignor {
    /// Leases determine ownership.
    Lease(Arc<Lease>),
    /// The instance index determines ownership. The entries in Redis are informational.
    Static(Arc<StaticAssignor>),
}

impl Assignor {
    /// Returns the fence to check before each delivery.
    pub(crate) fn fence(&self) -> Arc<Fence> {
        match self {
            Self::Lease(lease) => Arc::clone(lease.fence()),
            Self::Static(_) => Arc::new(Fence::never_expiring()),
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
    pub(crate) fn conflicts(&self) -> Option<&Arc<ConflictingWriters>> {
        match self {
            Self::Lease(_) => None,
            Self::Static(assignor) => Some(assignor.conflicts()),
        }
    }

    /// Returns the mailbox of the assignment task.
    pub(crate) fn mailbox(&self) -> &Mailbox {
        match self {
            Self::Lease(lease) => lease.mailbox(),
            Self::Static(assignor) => assignor.mailbox(),
        }
    }

    /// Returns the ID that distinguishes this run of the instance from others.
    pub(crate) fn epoch(&self) -> &str {
        let token = match self {
            Self::Lease(lease) => lease.token(),
            Self::Static(assignor) => assignor.token(),
        };
        token.incarnation()
    }

    /// Starts the assignment task, which runs until the consumer stops.
    pub(crate) fn spawn(&self, callbacks: AssignmentCallbacks) -> Result<TaskHandle> {
        match self {
            Self::Lease(lease) => leased::spawn(lease, callbacks),
            Self::Static(assignor) => assignor.spawn(callbacks),
        }
    }
}
