//! Lease state shared by a consumer's threads. Only the assignment task writes leases.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use crate::{
    assignment::{context::AssignmentContext, instance_slot::InstanceSlot, mailbox::Mailbox},
    runtime::fence::Fence,
    wire::LeaseHolder,
};

/// The partition leases of one consumer instance.
///
/// A live reader needs no leases. Its fence never expires, and it starts no assignment task.
#[derive(Debug)]
pub(crate) struct Lease {
    context: AssignmentContext,
    token: LeaseHolder,
    /// Set under static assignment.
    slot: Option<InstanceSlot>,
    fence: Arc<Fence>,
    /// Whether the server supports hash field expiry.
    has_field_ttl: AtomicBool,
    mailbox: Mailbox,
}

impl Lease {
    pub(crate) fn new(
        context: AssignmentContext,
        token: LeaseHolder,
        slot: Option<InstanceSlot>,
    ) -> Self {
        let fence = if context.env.is_live() {
            Fence::never_expiring()
        } else {
            Fence::expired()
        };
        Self {
            mailbox: Mailbox::new(&context, &token),
            fence: Arc::new(fence),
            context,
            token,
            slot,
            has_field_ttl: AtomicBool::new(false),
        }
    }

    /// Returns whether this instance may own one of `count` partitions.
    pub(crate) fn is_eligible(&self, partition: u32, count: u32) -> bool {
        match &self.slot {
            Some(slot) => slot.range(count).contains(&partition),
            None => self.context.env.settings.is_eligible(partition),
        }
    }

    pub(super) fn slot(&self) -> Option<InstanceSlot> {
        self.slot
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

    pub(crate) fn context(&self) -> &AssignmentContext {
        &self.context
    }
}
