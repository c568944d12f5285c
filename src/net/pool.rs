//! Keeps idle connections for reuse. A caller waits for one that is in use only while the server refuses new ones.
//!
//! Work that must not be delayed by other work, such as lease renewal, has its own [`Pool`].

use std::{
    sync::{Arc, mpsc},
    thread::{self, ThreadId},
    time::Duration,
};

use super::{
    commands,
    connection::{Connection, Routing},
    routing::Target,
    transport::Interrupt,
};
use crate::{
    base::{Deadline, clock, lock::Mutex},
    error::{Error, ErrorKind, Outcome, Result},
};

/// How long the additional connections and threads of a busy period stay unused before they are released.
/// With a much shorter time, periodic work would recreate them in each round.
pub(crate) const SURPLUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection that had a reply within this time stays open when another one fails. That failure may only have been a
/// short timeout.
const RECENT_USE_MS: u64 = 1000;

/// Idle connections to any servers of one deployment. Most callers use it through a [`PooledConnection`].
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
pub(crate) struct IdleConnection {
    pub(crate) connection: Connection,
    /// The coarse time of the last use.
    pub(crate) used_ms: u64,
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

    /// Returns a handle that borrows connections to `target`. Does not connect.
    pub(crate) fn connection(
        self: &Arc<Self>,
        target: &Arc<Target>,
        interrupt: &Arc<Interrupt>,
    ) -> PooledConnection {
        PooledConnection {
            pool: Arc::clone(self),
            target: Arc::clone(target),
            interrupt: Arc::clone(interrupt),
            borrowed: None,
            used_ms: 0,
        }
    }

    /// Removes the suitable connection that was added last. The server may have closed it.
    pub(crate) fn take(&self, is_suitable: impl Fn(&Connection) -> bool) -> Option<IdleConnection> {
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

    /// After a connection has failed, closes the affected ones that have not been used recently. They could be silent
    /// too, and each would cost another timeout.
    #[cold]
    pub(crate) fn close_stale(&self, is_affected: impl Fn(&mut Connection) -> bool) {
        let now_ms = clock::coarse_ms();
        let is_stale = |c: &mut IdleConnection| {
            now_ms.saturating_sub(c.used_ms) >= RECENT_USE_MS && is_affected(&mut c.connection)
        };
        let stale: Vec<_> = self.state.lock().idle.extract_if(.., is_stale).collect();
        drop(stale); // The lock is not held here.
    }

    /// Closes the unused connections that the server has closed.
    pub(crate) fn close_dead(&self) {
        self.close_stale(|connection| connection.check_idle().is_err());
    }

    /// Closes all idle connections.
    pub(crate) fn clear(&self) {
        self.state.lock().idle.clear();
    }
}

/// When a request may be sent again after its connection has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Repeat {
    /// It only reads, or its effect is the same the second time.
    Always,
    /// It is a write.
    IfNotApplied,
}

/// Runs `request`, and once more if its socket turns out to be dead. `request` must then use a new connection.
///
/// The server or a NAT can drop an idle socket, which no check detects if it happens silently. On a socket that
/// `was_idle`, a request that can be repeated therefore leaves half of the time for its second attempt.
pub(crate) fn retry_on_dead_socket<T>(
    repeat: Repeat,
    was_idle: bool,
    deadline: Deadline,
    mut request: impl FnMut(Deadline) -> Result<T>,
) -> Result<T> {
    let first_attempt = if was_idle && repeat == Repeat::Always {
        deadline.for_attempt()
    } else {
        deadline
    };
    let e = match request(first_attempt) {
        Err(e) => e,
        done => return done,
    };

    let is_dead = match e.kind() {
        ErrorKind::Io => true,
        ErrorKind::Timeout => first_attempt.timeout() < deadline.timeout(),
        _ => false,
    };
    let is_safe = repeat == Repeat::Always || e.outcome() == Outcome::NotApplied;
    if is_dead && is_safe {
        request(deadline)
    } else {
        Err(e)
    }
}

/// Returns `true` if a connection that was last used at `used_ms` does not reply. Call before a request that cannot be
/// repeated, and replace a silent connection.
///
/// Only a connection that was unused for longer than the call's timeout is checked, so a warm call has no additional round
/// trip. The check takes at most half of that timeout.
pub(crate) fn is_silent(connection: &mut Connection, used_ms: u64, deadline: Deadline) -> bool {
    let idle = Duration::from_millis(deadline.started_ms().saturating_sub(used_ms));
    if idle <= deadline.timeout() {
        return false;
    }

    let by = deadline.for_attempt();
    let has_time = by.timeout() < deadline.timeout();
    let is_dead = |e: Error| matches!(e.kind(), ErrorKind::Io | ErrorKind::Timeout);
    has_time && commands::ping().run(connection, by).is_err_and(is_dead)
}

/// Borrows one connection at a time from a [`Pool`], and connects if the pool has none.
///
/// It keeps the connection until [`Self::release`]. Dropping it closes the connection.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    pool: Arc<Pool>,
    target: Arc<Target>,
    interrupt: Arc<Interrupt>,
    borrowed: Option<Connection>,
    /// The coarse time of the last use of the connection that was last taken from the pool.
    used_ms: u64,
}

impl PooledConnection {
    /// Creates a handle with its own pool, which cannot be interrupted.
    pub(crate) fn private(client_name: &str, target: &Arc<Target>) -> Self {
        Pool::new(client_name).connection(target, &Arc::default())
    }

    /// Returns the interrupt that aborts the connection while it is borrowed.
    pub(crate) fn interrupt(&self) -> &Arc<Interrupt> {
        &self.interrupt
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    /// Makes the next connection one to `target`.
    pub(crate) fn set_target(&mut self, target: Arc<Target>) {
        self.release();
        self.target = target;
    }

    /// Closes this connection and all idle ones.
    pub(crate) fn close_all(&mut self) {
        self.borrowed = None;
        self.pool.clear();
    }

    /// Returns an open connection, if one is available without connecting. No reply may be outstanding.
    ///
    /// Checking it costs one system call, and keeps a connection that was closed while idle from
    /// causing an unknown outcome.
    pub(crate) fn get(&mut self) -> Option<&mut Connection> {
        if let Some(connection) = &mut self.borrowed
            && (!self.target.can_reuse(connection) || connection.check_idle().is_err())
        {
            self.borrowed = None;
        }

        // An aborted interrupt would shut down a connection that others can still use.
        while self.borrowed.is_none() && !self.interrupt.is_aborted() {
            let idle = self.pool.take(|c| self.target.can_reuse(c))?;
            let mut connection = idle.connection;
            self.used_ms = idle.used_ms;
            if connection.check_idle().is_ok() {
                self.target.adopt(&mut connection);
                connection.attach(&self.interrupt);
                self.borrowed = Some(connection);
            }
        }

        self.borrowed.as_mut()
    }

    /// Borrows an idle connection, unless it [is silent](is_silent). Call while none is borrowed.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn borrow_unless_silent(&mut self, deadline: Deadline) {
        self.get();
        if let Some(connection) = &mut self.borrowed
            && is_silent(connection, self.used_ms, deadline)
        {
            self.close();
        }
    }

    /// Returns the borrowed connection without checking or replacing it.
    pub(crate) fn current(&mut self) -> Option<&mut Connection> {
        self.borrowed.as_mut()
    }

    pub(crate) fn get_or_connect(&mut self, timeout: Duration) -> Result<&mut Connection> {
        let connection = self.take_or_connect(timeout)?;
        Ok(self.borrowed.insert(connection))
    }

    /// Like [`Self::get_or_connect`], but the caller must [restore](Self::restore) the connection.
    pub(crate) fn take_or_connect(&mut self, timeout: Duration) -> Result<Connection> {
        self.get();
        if let Some(connection) = self.borrowed.take() {
            return Ok(connection);
        }
        self.target
            .connect(&self.pool.client_name, Some(&self.interrupt), timeout)
    }

    pub(crate) fn restore(&mut self, connection: Connection) {
        self.borrowed = Some(connection);
    }

    /// Closes the connection, and the idle ones to its server, which could each cost another timeout.
    ///
    /// This affects all users of the pool. After a failed request, use [`Self::on_error`] instead.
    pub(crate) fn close(&mut self) {
        // An abort does not indicate a server failure.
        if let Some(failed) = self.borrowed.take()
            && !self.interrupt.is_aborted()
        {
            self.pool
                .state
                .lock()
                .idle
                .retain(|c| c.connection.address() != failed.address());
        }
    }

    /// Closes the connection unless it is reusable after `error`.
    pub(crate) fn on_error(&mut self, error: &Error) {
        if !error.is_connection_reusable() {
            self.close();
        }
    }

    /// Returns the connection to the pool.
    pub(crate) fn release(&mut self) {
        if let Some(connection) = self.borrowed.take() {
            self.interrupt.detach_all();
            if !self.interrupt.is_aborted() {
                self.pool.put(connection, clock::coarse_ms());
                self.pool.shrink(SURPLUS_TIMEOUT);
            }
        }
    }
}
