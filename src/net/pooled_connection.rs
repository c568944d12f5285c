//! Borrows, checks, replaces and returns the connections of a [`Pool`].
//!
//! A connection that the server has closed is just replaced. After any other failure, the idle ones to its server could be
//! silent too, and each would cost another timeout, so they are closed. A call spares those that just had a reply, because
//! its timeout may have been short. A task does not: a lease survives only one timeout.

use std::{sync::Arc, thread, time::Duration};

use super::{
    commands,
    connection::{Connection, IDLE_CHECK_MS, Routing},
    pool::{Pool, RECENT_USE_MS, SURPLUS_TIMEOUT},
    routing::Target,
    transport::Interrupt,
};
use crate::{
    base::{Deadline, clock},
    error::{Error, ErrorKind, Outcome, Result},
};

/// When a request may be sent again after its connection has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Repeat {
    /// It only reads, or its effect is the same the second time.
    Always,
    /// It is a write.
    IfNotApplied,
}

/// How a connection is checked before a request, so that one that died while idle causes no unknown outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) enum IdleCheck {
    /// Like `Open`, but makes no system call if the connection was used just before the call with this deadline.
    UnlessWarm(Deadline),
    /// One system call finds out whether the server has closed it.
    Open,
    /// Like `Open`, and it must not [be silent](is_silent). For a request that cannot be repeated.
    Replies(Deadline),
}

/// Holds one connection at a time, from a [`Pool`] or newly opened, until [`Self::release`]. Dropping it closes the
/// connection.
#[derive(Debug)]
pub(crate) struct PooledConnection {
    pool: Arc<Pool>,
    target: Arc<Target>,
    /// Only a task has one.
    interrupt: Option<Arc<Interrupt>>,
    /// Whether a connection to any cluster node will do.
    is_unpinned: bool,
    held: Option<Connection>,
    /// Whether `held` has come from the pool.
    was_idle: bool,
    /// The coarse time of the last use of `held`.
    used_ms: u64,
}

impl PooledConnection {
    /// Creates a handle for the application's calls. Does not connect.
    pub(crate) fn new(pool: &Arc<Pool>, target: &Arc<Target>) -> Self {
        Self {
            pool: Arc::clone(pool),
            target: Arc::clone(target),
            interrupt: None,
            is_unpinned: false,
            held: None,
            was_idle: false,
            used_ms: 0,
        }
    }

    /// Creates a handle for a background task. `interrupt` aborts the connection while it is held.
    pub(crate) fn for_task(
        pool: &Arc<Pool>,
        target: &Arc<Target>,
        interrupt: &Arc<Interrupt>,
    ) -> Self {
        Self {
            interrupt: Some(Arc::clone(interrupt)),
            ..Self::new(pool, target)
        }
    }

    /// Creates a handle with its own pool.
    pub(crate) fn private(client_name: &str, target: &Arc<Target>) -> Self {
        Self::new(&Pool::new(client_name), target)
    }

    /// Panics unless the handle is [a task's](Self::for_task).
    pub(crate) fn interrupt(&self) -> &Arc<Interrupt> {
        self.interrupt.as_ref().expect("the handle is a task's")
    }

    fn is_aborted(&self) -> bool {
        self.interrupt.as_ref().is_some_and(|i| i.is_aborted())
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    /// Makes the next connection one to `target`.
    pub(crate) fn set_target(&mut self, target: Arc<Target>) {
        self.release();
        self.target = target;
    }

    /// Selects [`Routing::Unpinned`] or [`Routing::Pinned`], for the held connection and the next ones.
    #[inline]
    pub(crate) fn set_unpinned(&mut self, is_unpinned: bool) {
        self.is_unpinned = is_unpinned;
        let routing = self.routing();
        if let Some(connection) = &mut self.held {
            connection.set_routing(routing);
        }
    }

    fn routing(&self) -> Routing {
        if self.is_unpinned {
            Routing::Unpinned
        } else {
            Routing::Pinned
        }
    }

    fn can_use(&self, connection: &Connection) -> bool {
        self.is_unpinned || self.target.can_reuse(connection)
    }

    /// Returns the held connection without checking or replacing it.
    #[inline]
    pub(crate) fn current(&mut self) -> Option<&mut Connection> {
        self.held.as_mut()
    }

    #[inline]
    pub(crate) fn peek(&self) -> Option<&Connection> {
        self.held.as_ref()
    }

    /// Takes an idle connection without checking it, and returns whether the pool had one. None may be held.
    pub(crate) fn borrow(&mut self) -> bool {
        // An aborted interrupt would shut down a connection that others can still use.
        if self.is_aborted() {
            return false;
        }
        let Some(idle) = self.pool.take(|c| self.can_use(c)) else {
            return false;
        };

        let mut connection = idle.connection;
        // An unpinned user may not have used the home socket.
        self.used_ms = if connection.needs_idle_home() {
            idle.used_ms
        } else {
            0
        };
        self.target.adopt(&mut connection);
        connection.set_routing(self.routing());
        if let Some(interrupt) = &self.interrupt {
            connection.attach(interrupt);
        }
        self.held = Some(connection);
        self.was_idle = true;
        true
    }

    /// Closes the held connection and returns `false` if it fails `check`. No reply may be outstanding.
    #[inline]
    pub(crate) fn check(&mut self, check: IdleCheck) -> bool {
        let Some(connection) = &mut self.held else {
            return true;
        };
        if let IdleCheck::UnlessWarm(deadline) = check
            && deadline.started_ms().saturating_sub(self.used_ms) <= IDLE_CHECK_MS
            && !connection.has_unread_data()
        {
            return true;
        }

        if connection.check_idle().is_err()
            || !(self.is_unpinned || self.target.can_reuse(connection))
        {
            self.held = None;
        } else if matches!(check, IdleCheck::Replies(by) if is_silent(connection, self.used_ms, by))
        {
            self.close();
        }
        self.held.is_some()
    }

    /// Returns a connection that passes `check`, if one is available without connecting.
    pub(crate) fn get(&mut self, check: IdleCheck) -> Option<&mut Connection> {
        self.check(check);
        while self.held.is_none() && self.borrow() {
            self.check(check);
        }
        self.held.as_mut()
    }

    pub(crate) fn get_or_connect(&mut self, timeout: Duration) -> Result<&mut Connection> {
        self.get(IdleCheck::Open);
        let (target, interrupt) = (Arc::clone(&self.target), self.interrupt.clone());
        self.current_or(&mut |pool| target.connect(pool.client_name(), interrupt.as_ref(), timeout))
    }

    /// Returns the held connection, or holds the result of `connect`.
    pub(crate) fn current_or(
        &mut self,
        connect: &mut dyn FnMut(&Pool) -> Result<Connection>,
    ) -> Result<&mut Connection> {
        if self.held.is_none() {
            self.held = Some(connect(&self.pool)?);
            self.was_idle = false;
            self.mark_used();
        }
        Ok(self.held.as_mut().expect("a connection is held"))
    }

    /// Like [`Self::get_or_connect`], but then [takes](Self::take) the connection.
    pub(crate) fn take_or_connect(&mut self, timeout: Duration) -> Result<Connection> {
        self.get_or_connect(timeout)?;
        Ok(self.take().expect("a connection is held"))
    }

    /// Removes the held connection. The caller can [restore](Self::restore) it.
    pub(crate) fn take(&mut self) -> Option<Connection> {
        self.held.take()
    }

    /// No reply may be outstanding.
    pub(crate) fn restore(&mut self, connection: Connection) {
        self.held = Some(connection);
        self.mark_used();
    }

    /// Runs `request` on the held connection, or on one from `connect`. Runs it once more on a new one if that turns out
    /// to be dead.
    ///
    /// The server or a NAT can drop an idle socket, which no check detects if it happens silently. On a connection from
    /// the pool, a request that can be repeated therefore leaves half of the time for its second attempt.
    pub(crate) fn request<T>(
        &mut self,
        repeat: Repeat,
        deadline: Deadline,
        connect: &mut dyn FnMut(&Pool) -> Result<Connection>,
        mut request: impl FnMut(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let may_be_silent = self.was_idle && self.held.is_some() && repeat == Repeat::Always;
        let mut by = if may_be_silent {
            deadline.for_attempt()
        } else {
            deadline
        };
        let mut is_first = true;
        loop {
            let result = self.current_or(connect).and_then(|c| request(c, by));
            self.mark_used();
            let Err(e) = &result else {
                return result;
            };

            self.on_error(e);
            let is_dead = match e.kind() {
                ErrorKind::Io => true,
                ErrorKind::Timeout => by.timeout() < deadline.timeout(),
                _ => false,
            };
            let is_safe = repeat == Repeat::Always || e.outcome() == Outcome::NotApplied;
            if !(is_first && is_dead && is_safe) {
                return result;
            }
            (by, is_first) = (deadline, false);
        }
    }

    /// Returns the coarse time of the last use.
    pub(crate) fn used_ms(&self) -> u64 {
        self.used_ms
    }

    #[inline]
    pub(crate) fn mark_used(&mut self) {
        self.used_ms = clock::coarse_ms();
    }

    /// Closes the connection unless it is reusable after `e`.
    #[cold]
    pub(crate) fn on_error(&mut self, e: &Error) {
        if requires_reconnect(e) {
            self.close();
        }
    }

    /// Closes a connection that has failed, and [idle ones](self) to its server.
    #[cold]
    pub(crate) fn close(&mut self) {
        let age_ms = if self.interrupt.is_some() {
            0
        } else {
            RECENT_USE_MS
        };
        // An abort does not indicate a server failure.
        if let Some(failed) = self.held.take()
            && !self.is_aborted()
        {
            self.pool
                .close_unused(age_ms, &|c| c.address() == failed.address());
        }
    }

    /// Closes the idle connections that this handle could use, except those that just had a reply.
    #[cold]
    pub(crate) fn close_stale(&self) {
        self.pool.close_unused(RECENT_USE_MS, &|c| self.can_use(c));
    }

    /// Closes this connection and all idle ones.
    pub(crate) fn close_all(&mut self) {
        self.held = None;
        self.pool.clear();
    }

    /// Returns the connection to the pool. No reply may be outstanding, except after a panic.
    pub(crate) fn release(&mut self) {
        let Some(mut connection) = self.held.take() else {
            return;
        };
        if let Some(interrupt) = &self.interrupt {
            interrupt.detach_all();
            self.mark_used();
        }
        if self.is_aborted() || connection.has_unread_data() || thread::panicking() {
            return;
        }

        // After a failed call, the next wait could include nodes that only this user has written to.
        connection.forget_writes();
        self.pool.put(connection, self.used_ms);
        if self.interrupt.is_some() {
            self.pool.shrink(SURPLUS_TIMEOUT);
        }
    }
}

/// Returns whether a connection must be replaced after `e`. The excepted kinds are the library's own refusals.
pub(crate) fn requires_reconnect(e: &Error) -> bool {
    use ErrorKind::{Argument, Config, TopicFull};
    !e.is_connection_reusable() && !matches!(e.kind(), Config | Argument | TopicFull)
}

/// Returns `true` if a connection that was last used at `used_ms` does not reply.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::ConnectOptions,
        testing::{PrivateServer, eventually},
    };

    const TIMEOUT: Duration = Duration::from_secs(20);

    /// Returns a handle that holds a connection. Its pool has a stale one, and then one that has just had a reply.
    fn with_idle_pair(server: &PrivateServer, is_task: bool) -> (PooledConnection, [u64; 2]) {
        let target = Arc::new(Target::new(ConnectOptions::parse(&server.url()).unwrap()));
        let mut handle = PooledConnection::private("test", &target);
        handle.interrupt = is_task.then(Arc::default);
        handle.get_or_connect(TIMEOUT).unwrap();

        assert!(eventually(TIMEOUT, || clock::coarse_ms() >= RECENT_USE_MS));
        // A time in the future keeps the second one recent on a slow machine.
        let ids = [0, clock::coarse_ms() + 600_000].map(|used_ms| {
            let connection = target.connect("test", None, TIMEOUT).unwrap();
            let id = connection.id();
            handle.pool.put(connection, used_ms);
            id
        });
        (handle, ids)
    }

    fn time_out(handle: &mut PooledConnection) {
        handle.on_error(&Error::new(ErrorKind::Timeout, "call", "late"));
    }

    fn be_closed_by_the_server(handle: &mut PooledConnection) {
        let held = handle.current().unwrap();
        held.call(&redis::cmd("QUIT"), TIMEOUT).unwrap();
        assert!(eventually(TIMEOUT, || held.check_idle().is_err()));
        handle.check(IdleCheck::Open);
    }

    #[test]
    fn failure_closes_the_idle_connections_that_could_be_silent() {
        type Event = fn(&mut PooledConnection);
        let server = PrivateServer::start().unwrap();
        // The numbers are how many remain for a call and for a task, of the recent, the stale and the held one.
        let cases: [(&str, Event, [usize; 2]); 4] = [
            (
                "rejection",
                |c| c.on_error(&Error::server("call", b"ERR no")),
                [3, 3],
            ),
            ("own refusal", |c| c.on_error(&Error::config("no")), [3, 3]),
            ("closed", be_closed_by_the_server, [2, 2]),
            ("timeout", time_out, [1, 0]),
        ];

        for (name, event, counts) in cases {
            for (is_task, count) in [false, true].into_iter().zip(counts) {
                let (mut handle, [stale, recent]) = with_idle_pair(&server, is_task);
                let held = handle.peek().unwrap().id();
                event(&mut handle);

                let idle = std::iter::from_fn(|| handle.pool.take(|_| true));
                let mut ids: Vec<_> = idle.map(|idle| idle.connection.id()).collect();
                ids.extend(handle.peek().map(Connection::id));
                assert_eq!(
                    ids,
                    [recent, stale, held][..count],
                    "{name}, task: {is_task}"
                );
            }
        }
    }
}
