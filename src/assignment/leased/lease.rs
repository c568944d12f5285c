//! Lease state shared by a consumer's threads. Only the assignment task writes leases.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{
    assignment::{context::AssignmentContext, mailbox::Mailbox},
    config::Assignment,
    runtime::fence::Fence,
    wire::LeaseHolder,
};

/// The partition leases of one consumer instance.
#[derive(Debug)]
pub(crate) struct Lease {
    context: AssignmentContext,
    token: LeaseHolder,
    fence: Arc<Fence>,
    /// Whether the server supports hash field expiry.
    has_field_ttl: AtomicBool,
    mailbox: Mailbox,
}

impl Lease {
    pub(crate) fn new(context: AssignmentContext, token: LeaseHolder) -> Self {
        Self {
            mailbox: Mailbox::new(&context, Assignment::Lease, &token),
            fence: Arc::new(Fence::expired()),
            context,
            token,
            has_field_ttl: AtomicBool::new(false),
        }
    }

    pub(crate) fn fence(&self) -> &Arc<Fence> {
        &self.fence
    }

    /// Returns the lease token, which fenced writes compare with the stored owner.
    pub(crate) fn token(&self) -> &LeaseHolder {
        &self.token
    }

    /// Returns `true` if the server supports hash field expiry.
    pub(crate) fn has_field_ttl(&self) -> bool {
        self.has_field_ttl.load(Relaxed)
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        &self.mailbox
    }

    /// Returns the expiry mode argument of the scripts; see `scripts/prelude/lease.lua`.
    pub(crate) fn expiry_mode(&self) -> &'static str {
        if self.has_field_ttl() { "f" } else { "s" }
    }

    pub(super) fn set_has_field_ttl(&self, has_field_ttl: bool) {
        self.has_field_ttl.store(has_field_ttl, Relaxed);
    }

    pub(super) fn context(&self) -> &AssignmentContext {
        &self.context
    }
}
