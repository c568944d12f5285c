//! Keeps idle connections for reuse. A caller waits for one that is in use only while the server refuses new ones.
//!
//! Work that must not be delayed by other work, such as lease renewal, has its own [`Pool`].

use std::{
    sync::{Arc, mpsc},
    thread::{self, ThreadId},
    time::Duration,
};

use super::{
    connection::{Connection, Routing},
    routing::Target,
};
use crate::base::{Deadline, clock, lock::Mutex};

/// How long the additional connections and threads of a busy period stay unused before they are released.
/// With a much shorter time, periodic work would recreate them in each round.
pub(crate) const SURPLUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that had a reply within this time stays open when a call fails on another one. That failure may only have been a
/// short timeout.
pub(super) const RECENT_USE_MS: u64 = 1000;

/// Idle connections to any servers of one deployment. Most callers borrow them through a
/// [`PooledConnection`](super::PooledConnection).
#[derive(Debug)]
pub(crate) struct Pool {
    client_name: Box<str>,
    state: Mutex<PoolState>,
}

#[derive(Debug, Default)]
struct PoolState {
    /// The most recently added is last.
    idle: Vec<IdleConnection>,
    /// The oldest call is first.
    waiting: Vec<WaitingCall>,
}

#[derive(Debug)]
struct WaitingCall {
    thread: ThreadId,
    started_ms: u64,
    target: Target,
    sender: mpsc::SyncSender<Connection>,
}

impl PoolState {
    fn take(&mut self, is_suitable: impl Fn(&IdleConnection) -> bool) -> Option<IdleConnection> {
        let at = self.idle.iter().rposition(is_suitable)?;
        Some(self.idle.remove(at))
    }
}

#[derive(Debug)]
pub(super) struct IdleConnection {
    pub(super) connection: Connection,
    /// The coarse time of the last use.
    pub(super) used_ms: u64,
}

impl Pool {
    pub(crate) fn new(client_name: &str) -> Arc<Self> {
        Arc::new(Self {
            client_name: client_name.into(),
            state: Mutex::default(),
        })
    }

    pub(crate) fn client_name(&self) -> &str {
        &self.client_name
    }

    /// Removes the suitable connection that was added last. The server may have closed it.
    pub(super) fn take(&self, is_suitable: impl Fn(&Connection) -> bool) -> Option<IdleConnection> {
        self.state.lock().take(|c| is_suitable(&c.connection))
    }

    /// Waits up to `time` for a connection, and makes it behave as if `target` had opened it. Calls are served in the
    /// order in which their `deadline` has started. Waits only during a [refusal](Target::refusal).
    #[cold]
    pub(crate) fn wait_for(
        &self,
        target: &Target,
        deadline: Deadline,
        time: Duration,
    ) -> Option<Connection> {
        let mut connection = if target.refusal().is_some() {
            self.take_or_queue(target, deadline.started_ms(), time)?
        } else {
            // A refusal without a reason looks like an outage until the next reply. Try a connection that just had one.
            let is_suitable = |c: &IdleConnection| {
                clock::coarse_ms() < c.used_ms + RECENT_USE_MS && target.can_reuse(&c.connection)
            };
            self.state.lock().take(is_suitable)?.connection
        };

        target.adopt(&mut connection);
        connection.set_routing(Routing::Pinned);
        connection.check_idle().ok()?;
        Some(connection)
    }

    fn take_or_queue(
        &self,
        target: &Target,
        started_ms: u64,
        time: Duration,
    ) -> Option<Connection> {
        let mut state = self.state.lock();
        if let Some(idle) = state.take(|c| target.can_reuse(&c.connection)) {
            return Some(idle.connection);
        }

        let (sender, receiver) = mpsc::sync_channel(1);
        let thread = thread::current().id();
        let call = WaitingCall {
            thread,
            started_ms,
            target: target.clone(),
            sender,
        };
        let at = state
            .waiting
            .partition_point(|other| other.started_ms <= started_ms);
        state.waiting.insert(at, call);
        drop(state);

        receiver.recv_timeout(time).ok().or_else(|| {
            // A connection can still arrive until the call has left the queue.
            self.state
                .lock()
                .waiting
                .retain(|call| call.thread != thread);
            receiver.try_recv().ok()
        })
    }

    /// Adds a connection. No reply may be outstanding.
    pub(crate) fn put(&self, connection: Connection, used_ms: u64) {
        let mut state = self.state.lock();

        // Pass it on directly, or this thread's next call would take it again before a waiting one wakes up.
        let can_use = |call: &WaitingCall| call.target.can_reuse(&connection);
        if let Some(at) = state.waiting.iter().position(can_use) {
            let call = state.waiting.remove(at);
            let _ = call.sender.try_send(connection);
            return;
        }

        state.idle.push(IdleConnection {
            connection,
            used_ms,
        });
    }

    /// Closes the connections that were unused for `age`, except one per server. If an attempt to connect has failed
    /// in that time, the server may be short of connections, so [`SURPLUS_TIMEOUT`] is enough.
    pub(crate) fn shrink(&self, age: Duration) {
        while let Some(surplus) = self.take_surplus(age) {
            drop(surplus); // The lock is not held here.
        }
    }

    fn take_surplus(&self, age: Duration) -> Option<IdleConnection> {
        let idle = &mut self.state.lock().idle;
        let now_ms = clock::coarse_ms();
        let at = idle.iter().enumerate().position(|(i, c)| {
            let is_substitute =
                |other: &IdleConnection| other.connection.address() == c.connection.address();
            let unused = Duration::from_millis(now_ms.saturating_sub(c.used_ms));
            let is_expired = unused >= age
                || (unused >= SURPLUS_TIMEOUT && c.connection.has_dial_failed_within(age));
            is_expired && idle[i + 1..].iter().any(is_substitute)
        })?;
        Some(idle.remove(at))
    }

    /// Closes the affected connections that have been unused for at least `age_ms`.
    #[cold]
    pub(super) fn close_unused(&self, age_ms: u64, is_affected: &dyn Fn(&mut Connection) -> bool) {
        let now_ms = clock::coarse_ms();
        let is_stale = |c: &mut IdleConnection| {
            now_ms.saturating_sub(c.used_ms) >= age_ms && is_affected(&mut c.connection)
        };
        let stale: Vec<_> = self.state.lock().idle.extract_if(.., is_stale).collect();
        drop(stale); // The lock is not held here.
    }

    /// Closes the unused connections that the server has closed.
    pub(crate) fn close_dead(&self) {
        self.close_unused(RECENT_USE_MS, &|connection| {
            connection.check_idle().is_err()
        });
    }

    /// Closes all idle connections.
    pub(crate) fn clear(&self) {
        self.state.lock().idle.clear();
    }
}
