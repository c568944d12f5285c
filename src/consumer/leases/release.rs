//! The request that releases leases.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use super::client::LeaseClient;
use crate::{error::Result, net::scripts::scripts, wire::LeaseHolder};

scripts! {
    RELEASE_LEASES = "release", "allow-oom", [clock, deadline, map,
        "prelude/expiry", "prelude/fleet", "prelude/plan", "prelude/wakeup"];
}

/// Deletes the leases that a member still has, and wakes its successors.
pub(super) struct ReleaseRequest<'a> {
    /// The number of partitions to assign, which is 0 in a work queue.
    pub(super) partitions: u32,
    pub(super) owner: &'a LeaseHolder,
    pub(super) leases: &'a BTreeSet<u32>,
    /// The owner's process field, if it leaves. That field and the heartbeat are then deleted too.
    pub(super) leaving_process: Option<&'a str>,
}

impl ReleaseRequest<'_> {
    /// Returns `false` if the owner had none of the fields.
    pub(super) fn send(&self, client: &mut LeaseClient, timeout: Duration) -> Result<bool> {
        let presence = self.leaving_process.map(|_| self.owner.presence());
        let fields = (self.leases, presence, self.leaving_process);
        let args = (self.partitions, self.owner.as_str(), fields);

        let deleted = client.call(&RELEASE_LEASES, args, "release leases", timeout)?;
        Ok(deleted != Value::Int(0))
    }
}
