//! Lease state shared by a consumer's threads. Only the assignment task writes leases.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use super::wakeups::Wakeups;
use crate::{
    background::TaskPool,
    base::fence::Fence,
    client::ConsumerEnv,
    consumer::leases::{instance_slot::InstanceSlot, mailbox::Mailbox, rebalance::LeaseTiming},
    error::{Error, Result, ServerErrorKind},
    net::{Connection, commands},
    wire::{LeaseHolder, PRESENCE},
};

/// The partition leases of one consumer instance.
///
/// A live reader needs no leases. Its fence never expires, and it starts no assignment task.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) env: Arc<ConsumerEnv>,
    pub(crate) tasks: Arc<TaskPool>,
    pub(crate) wakeups: Arc<Wakeups>,
    token: LeaseHolder,
    /// Set under static assignment.
    pub(super) slot: Option<InstanceSlot>,
    fence: Arc<Fence>,
    /// Whether the server supports hash field expiry.
    has_field_ttl: AtomicBool,
    mailbox: Mailbox,
}

impl Lease {
    pub(crate) fn new(
        env: &Arc<ConsumerEnv>,
        tasks: &Arc<TaskPool>,
        wakeups: &Arc<Wakeups>,
        token: LeaseHolder,
        slot: Option<InstanceSlot>,
    ) -> Self {
        let fence = if env.is_live() {
            Fence::never_expiring()
        } else {
            Fence::expired()
        };

        Self {
            mailbox: Mailbox::new(env, &token),
            fence: Arc::new(fence),
            env: Arc::clone(env),
            tasks: Arc::clone(tasks),
            wakeups: Arc::clone(wakeups),
            token,
            slot,
            has_field_ttl: AtomicBool::new(false),
        }
    }

    /// Returns whether this instance may own one of `count` partitions.
    pub(crate) fn is_eligible(&self, partition: u32, count: u32) -> bool {
        match &self.slot {
            Some(slot) => slot.range(count).contains(&partition),
            None => self.env.settings.is_eligible(partition),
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

    /// Returns the expiry mode argument of the scripts; see `prelude/lease.lua`.
    pub(crate) fn expiry_mode(&self) -> &'static str {
        if self.has_field_ttl() { "f" } else { "s" }
    }

    pub(super) fn set_has_field_ttl(&self, has_field_ttl: bool) {
        self.has_field_ttl.store(has_field_ttl, Relaxed);
    }

    #[cfg(test)]
    pub(crate) fn for_test(
        url: &str,
        ttl: Duration,
        renew: Duration,
        token: LeaseHolder,
    ) -> Arc<Self> {
        let settings = crate::config::ConsumerSettings::new("t")
            .lease_ttl(ttl)
            .lease_renew(renew);
        let env = Arc::new(ConsumerEnv::for_test(url, settings));
        Arc::new(Self::new(
            &env,
            &TaskPool::new("leases", "leases"),
            &Wakeups::new("test"),
            token,
            None,
        ))
    }

    pub(crate) fn ttl(&self) -> Duration {
        self.env.settings.lease_ttl
    }

    pub(crate) fn renew(&self) -> Duration {
        self.env.settings.lease_renew
    }

    pub(super) fn timing(&self) -> LeaseTiming {
        LeaseTiming {
            renew: self.renew(),
            ttl: self.ttl(),
        }
    }

    pub(super) fn takeover_timeout(&self) -> Option<Duration> {
        self.env.settings.takeover_timeout
    }

    /// Returns the timeout of one request. A second attempt fits in before the fence ends.
    pub(crate) fn timeout(&self) -> Duration {
        let fence = self.takeover_timeout().unwrap_or(self.ttl());
        self.env.timeout.min(fence / 3)
    }

    /// Probes whether the server supports hash field expiry.
    pub(crate) fn probe_field_ttl(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<bool> {
        let probe = commands::hpttl(&self.env.keys.ownership, PRESENCE);
        match connection.call(&probe, timeout) {
            Ok(_) => Ok(true),
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::UnknownCommand) => Ok(false),
            // The command exists. The next request reports the missing permissions.
            Err(e) if e.is_denied() => Ok(true),
            Err(e) => Err(self.with_context(e)),
        }
    }

    /// Returns the server time in ms. Blocks for one round trip.
    pub(crate) fn time(&self, connection: &mut Connection, timeout: Duration) -> Result<u64> {
        commands::time()
            .run(connection, timeout)
            .map_err(|e| self.with_context(e))
    }

    pub(crate) fn with_context(&self, e: Error) -> Error {
        self.env
            .target
            .add_context(e.with_key(&self.env.keys.ownership))
    }
}

/// Displays the log fields that identify the consumer.
impl fmt::Display for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.env.fmt(f)
    }
}
