//! Connections that background tasks borrow for one step at a time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{connection::Connection, routing::Target, transport::Interrupt};
use crate::{
    error::{Error, Result},
    runtime::clock,
};

/// How long the additional connections and threads of a busy period stay unused before they are released.
pub(crate) const SURPLUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The connections that no task is using.
#[derive(Debug)]
pub(crate) struct IdleConnections {
    client_name: Box<str>,
    next_id: AtomicU64,
    /// The most recently used is last.
    idle: Mutex<Vec<IdleConnection>>,
}

#[derive(Debug)]
struct IdleConnection {
    connection: Connection,
    id: u64,
    since: Instant,
}

impl IdleConnections {
    pub(crate) fn new(client_name: &str) -> Self {
        Self {
            client_name: client_name.into(),
            next_id: AtomicU64::new(0),
            idle: Mutex::default(),
        }
    }

    pub(crate) fn clear(&self) {
        self.idle.lock().clear();
    }

    fn take(&self, target: &Target) -> Option<IdleConnection> {
        let mut idle = self.idle.lock();
        let index = idle.iter().rposition(|c| target.can_reuse(&c.connection))?;
        Some(idle.remove(index))
    }

    fn put(&self, connection: Connection, id: u64) {
        let (mut idle, since) = (self.idle.lock(), clock::now());
        idle.retain(|c| {
            c.connection.address() != connection.address() || since < c.since + SURPLUS_TIMEOUT
        });
        idle.push(IdleConnection {
            connection,
            id,
            since,
        });
    }
}

/// A task's access to its server. It never waits for a connection that another task is using.
#[derive(Debug)]
pub(crate) struct SharedConnection {
    pool: Arc<IdleConnections>,
    target: Arc<Target>,
    interrupt: Arc<Interrupt>,
    borrowed: Option<Connection>,
    id: u64,
}

impl SharedConnection {
    pub(crate) fn new(
        pool: &Arc<IdleConnections>,
        target: &Arc<Target>,
        interrupt: &Arc<Interrupt>,
    ) -> Self {
        Self {
            pool: Arc::clone(pool),
            target: Arc::clone(target),
            interrupt: Arc::clone(interrupt),
            borrowed: None,
            id: 0,
        }
    }

    /// Returns the interrupt that aborts the connection while this task uses it.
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

    /// Closes the connections of all tasks, except those in use.
    pub(crate) fn close_all(&mut self) {
        self.borrowed = None;
        self.pool.clear();
    }

    /// Identifies the last borrowed connection. Another ID may mean another server.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Returns an open connection, if one is available without connecting.
    pub(crate) fn get(&mut self) -> Option<&mut Connection> {
        self.borrowed.take_if(|c| c.check_idle().is_err());
        // An aborted task would shut down a connection that others can still use.
        while self.borrowed.is_none() && !self.interrupt.is_aborted() {
            let mut idle = self.pool.take(&self.target)?;
            if idle.connection.check_idle().is_ok() {
                self.target.adopt(&mut idle.connection);
                idle.connection.attach(&self.interrupt);
                (self.borrowed, self.id) = (Some(idle.connection), idle.id);
            }
        }
        self.borrowed.as_mut()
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
        self.id = self.pool.next_id.fetch_add(1, Relaxed);
        self.target
            .connect(&self.pool.client_name, Some(&self.interrupt), timeout)
    }

    pub(crate) fn restore(&mut self, connection: Connection) {
        self.borrowed = Some(connection);
    }

    /// Closes the connection, and the idle ones to its server, which could each cost another timeout.
    ///
    /// This affects all tasks. After a failed request, use [`Self::on_error`] instead.
    pub(crate) fn close(&mut self) {
        // An abort does not indicate a server failure.
        if let Some(failed) = self.borrowed.take()
            && !self.interrupt.is_aborted()
        {
            self.pool
                .idle
                .lock()
                .retain(|c| c.connection.address() != failed.address());
        }
    }

    /// Closes the connection unless it is reusable after `error`.
    pub(crate) fn on_error(&mut self, error: &Error) {
        if !error.is_connection_reusable() {
            self.close();
        }
    }

    /// Makes the connection available to other tasks.
    pub(crate) fn release(&mut self) {
        if let Some(connection) = self.borrowed.take() {
            self.interrupt.detach_all();
            if !self.interrupt.is_aborted() {
                self.pool.put(connection, self.id);
            }
        }
    }
}
