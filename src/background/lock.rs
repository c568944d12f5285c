//! A lock in Redis that selects one process for background work.
//!
//! It only avoids repeated work, and has no fencing. Use it only for work that remains correct with two holders.

use std::{sync::Arc, time::Duration};

use super::round::Round;
use crate::{
    base::log,
    error::Result,
    net::{
        Connection, Target,
        commands::{Request, lock::Lock, run_each},
    },
};

/// An expiring lock. Two processes can briefly hold it at once, so the work must tolerate that.
#[derive(Debug)]
pub(crate) struct BackgroundLock {
    key: String,
    /// Identifies this client.
    token: Arc<str>,
    server: Arc<Target>,
    is_held: bool,
}

impl BackgroundLock {
    pub(crate) fn new(key: String, token: &Arc<str>, server: &Arc<Target>) -> Self {
        Self {
            key,
            token: Arc::clone(token),
            server: Arc::clone(server),
            is_held: false,
        }
    }

    /// Returns the request that acquires or renews the lock. Pass its reply to [`Self::on_reply`].
    pub(crate) fn acquire(&self, ttl: Duration) -> Request<bool> {
        Lock::new(&self.key, &self.token).acquire(ttl)
    }

    /// Returns whether this process holds the lock.
    pub(crate) fn on_reply(&mut self, reply: Result<bool>) -> Result<bool> {
        self.forget();
        self.is_held = reply.map_err(|e| e.with_key(&self.key))?;
        Ok(self.is_held)
    }

    /// Treats the lock as lost, and leaves it to expire.
    pub(crate) fn forget(&mut self) {
        self.is_held = false;
    }

    /// Lets another process take over immediately. Fails only if the connection fails.
    pub(crate) fn release(&mut self, c: &mut Connection, timeout: Duration) -> Result<()> {
        release_all(c, &mut [self], timeout)
    }
}

/// Releases the locks that are held, in one round trip per server.
pub(crate) fn release_locks(round: &mut Round, mut locks: Vec<&mut BackgroundLock>) {
    locks.retain(|lock| lock.is_held);
    let timeout = round.timeout();
    round.for_each_server(
        &mut locks,
        |lock| &lock.server,
        |c, locks, _| release_all(c, locks, timeout),
    );
}

fn release_all(
    c: &mut Connection,
    locks: &mut [&mut BackgroundLock],
    timeout: Duration,
) -> Result<()> {
    let requests = locks.iter().map(|l| Lock::new(&l.key, &l.token).release());
    let replies = run_each(c, requests, timeout)?;
    for (lock, reply) in locks.iter_mut().zip(replies) {
        lock.forget();
        if let Err(e) = reply {
            // The lock expires anyway.
            log::debug!("cannot release a lock: {e} (key={})", lock.key);
        }
    }
    Ok(())
}
