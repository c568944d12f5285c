//! Elects the member that searches a queue's shared streams on behalf of all.
//!
//! The lock only avoids repeated work, so several members may briefly be elected. It ends with the heartbeat of its
//! holder, so a takeover is not slower if that member stops or crashes.
//!
//! Listing the members and the pending entries takes longer in a larger fleet, so only one member does it. A holder
//! that finds jobs, or cannot read a stream, resigns, so that a busy or paused member does not hold up a takeover. A
//! single member needs no lock. Neither do the few that are woken when another one leaves.

use std::{sync::Arc, time::Duration};

use super::client::{ReclaimerClient, ignore_missing};
use crate::{
    base::{Deadline, log},
    consumer::leases::Lease,
    error::Result,
    net::{commands::lock::Lock, scripts::with_eval_fallback},
};

/// Must exceed the interval between elections.
const LOCK_TTL: Duration = Duration::from_millis(1500);

/// How long the lock lasts after its holder resigns. Limits the rate of searches while no member can take an entry.
pub(super) const HANDOVER_DELAY: Duration = Duration::from_millis(100);

/// The result of an election, until the next one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Holds the lock.
    Elected,
    /// Has given up the lock, and claims nothing, so that other members get a share.
    Resigned,
    /// Searches without the lock, because this is the only member, it was woken, or the lock is unusable.
    Independent,
    /// Another member holds the lock.
    Follower,
}

/// Acquires or renews the lock, if there are other members.
pub(super) fn elect(client: &mut ReclaimerClient, lease: &Lease) -> Result<Role> {
    if lease.mailbox().is_only_member() {
        return Ok(Role::Independent);
    }

    match lock(client, lease, LOCK_TTL) {
        Ok(Some(true)) => Ok(Role::Elected),
        Ok(Some(false)) => Ok(Role::Follower),
        Ok(None) => Ok(Role::Independent),
        Err(e) if e.is_permanent_rejection() => {
            log::debug!("cannot elect a member: {e} ({client})");
            Ok(Role::Independent)
        }
        Err(e) => Err(e),
    }
}

/// Lets another member win the next election.
pub(super) fn resign(client: &mut ReclaimerClient, lease: &Lease) -> Result<()> {
    lock(client, lease, HANDOVER_DELAY).map(drop)
}

fn lock(client: &mut ReclaimerClient, lease: &Lease, ttl: Duration) -> Result<Option<bool>> {
    let env = Arc::clone(&client.group.env);
    let lock = Lock::new(&env.keys.queue_lock, lease.token().as_str());
    let lock = lock.with_ownership(&env.keys.ownership);

    let connection = client.connection()?;
    let deadline = Deadline::after(env.timeout);
    let acquire = |mode| lock.with_mode(mode).acquire(ttl).run(connection, deadline);
    ignore_missing(with_eval_fallback(acquire))
}
