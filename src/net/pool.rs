//! Connection pools: [`SharedPool`] for concurrent callers, and [`ConnectionPool`] for one thread.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{connection::Connection, routing::Target, transport::Interrupt};
use crate::{error::Result, runtime::clock};

/// Idle connections that any thread can take. Callers never wait for a connection that is in use.
#[derive(Debug, Default)]
pub(crate) struct SharedPool(Mutex<Vec<PoolEntry>>);

#[derive(Debug)]
struct PoolEntry {
    connection: Connection,
    /// Chosen by the caller. Only connections of the same class are interchangeable.
    class: u8,
    used_ms: u64,
}

impl SharedPool {
    /// Returns the suitable connection that was added last, and the coarse time of its last use.
    pub(crate) fn take(
        &self,
        class: u8,
        is_suitable: impl Fn(&Connection) -> bool,
    ) -> Option<(Connection, u64)> {
        let mut idle = self.0.lock();
        let at = idle
            .iter()
            .rposition(|c| c.class == class && is_suitable(&c.connection))?;
        let taken = idle.remove(at);
        Some((taken.connection, taken.used_ms))
    }

    /// Adds a connection. No reply may be outstanding.
    pub(crate) fn put(&self, class: u8, connection: Connection, used_ms: u64) {
        self.0.lock().push(PoolEntry {
            connection,
            class,
            used_ms,
        });
    }

    /// Closes the connections that were unused for `age`, except one per server and class.
    pub(crate) fn shrink(&self, age: Duration) {
        while let Some(surplus) = self.take_surplus(age) {
            drop(surplus); // The lock is not held here.
        }
    }

    fn take_surplus(&self, age: Duration) -> Option<PoolEntry> {
        let (mut idle, now_ms) = (self.0.lock(), clock::coarse_ms());
        let at = idle.iter().enumerate().position(|(i, c)| {
            let is_substitute = |other: &PoolEntry| {
                other.class == c.class && other.connection.address() == c.connection.address()
            };
            now_ms.saturating_sub(c.used_ms) >= clock::ceil_ms(age)
                && idle[i + 1..].iter().any(is_substitute)
        })?;
        Some(idle.remove(at))
    }
}

/// One cached connection per server, for use by one thread.
#[derive(Debug)]
pub(crate) struct ConnectionPool {
    client_name: Box<str>,
    interrupt: Arc<Interrupt>,
    connect_timeout: Duration,
    open: Vec<Connection>,
}

impl ConnectionPool {
    /// Creates a pool whose blocking calls can be aborted by `interrupt`.
    pub(crate) fn new(client_name: &str, interrupt: &Arc<Interrupt>, timeout: Duration) -> Self {
        Self {
            client_name: client_name.into(),
            interrupt: Arc::clone(interrupt),
            connect_timeout: timeout,
            open: Vec::new(),
        }
    }

    /// Closes all connections.
    pub(crate) fn clear(&mut self) {
        self.open.clear();
    }

    /// Returns a connection to the target's server, opening one if needed.
    ///
    /// Call [`clear`](Self::clear) after an error that does not [keep the
    /// connection](crate::Error::is_connection_reusable).
    pub(crate) fn get(&mut self, target: &Target) -> Result<&mut Connection> {
        let at = self.find_or_connect(target, self.connect_timeout)?;
        Ok(&mut self.open[at])
    }

    fn find_or_connect(&mut self, target: &Target, timeout: Duration) -> Result<usize> {
        self.open.retain_mut(|c| c.check_idle().is_ok());
        if let Some(at) = self
            .open
            .iter()
            .position(|c| target.is_served_by(c.address()))
        {
            return Ok(at);
        }
        let interrupt = Some(&self.interrupt);
        let c = target.connect(&self.client_name, interrupt, timeout)?;
        self.open.push(c);
        Ok(self.open.len() - 1)
    }
}
