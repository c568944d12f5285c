//! Concurrent reading and writing, for the publisher's multiplexer.

use std::{
    io::{
        self,
        ErrorKind::{Interrupted, TimedOut},
    },
    sync::{OnceLock, atomic::Ordering},
    time::Duration,
};

use super::{Connection, node::NodeConnection};
use crate::{
    error::{Error, Result},
    net::replicas::{ReplicaSet, WaitStart},
};

/// A connection that one thread can write to while another reads.
///
/// The owner must coordinate the threads, match replies to requests and determine outcomes.
#[derive(Debug)]
pub(crate) struct Duplex {
    connection: NodeConnection,
    /// The first failure, which all later operations return.
    failure: OnceLock<Error>,
}

impl Duplex {
    /// Closes the sockets to other cluster nodes.
    pub(crate) fn new(connection: Connection) -> Self {
        let mut connection = connection.into_node();
        connection.upload = None;
        Self {
            connection,
            failure: OnceLock::new(),
        }
    }

    /// Like [`Connection::send`], but an error includes the number of bytes written.
    pub(crate) fn send(
        &self,
        bytes: &[u8],
        timeout: Duration,
    ) -> std::result::Result<(), (usize, Error)> {
        self.check_open().map_err(|e| (0, e))?;
        self.connection.socket.reset_progress();
        let sent = self.connection.socket.send_all(bytes, timeout);
        sent.map_err(|e| (e.written, self.fail(e.source, timeout)))
    }

    /// Like [`Connection::recv`], but returns `None` on timeout.
    /// It can also return `None` earlier, as after a signal.
    pub(crate) fn recv(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>> {
        self.check_open()?;
        match self.connection.socket.recv(buf, timeout) {
            Ok(n) => {
                self.connection.breaker.on_reply();
                Ok(Some(n))
            }
            Err(e) if matches!(e.kind(), TimedOut | Interrupted) => Ok(None),
            Err(e) => Err(self.fail(e, timeout)),
        }
    }

    /// Returns whether the token was renewed. The owner must then replace the connection, which may
    /// never be idle long enough for `AUTH`.
    #[inline]
    pub(crate) fn is_expiring(&self) -> bool {
        self.connection
            .login
            .as_ref()
            .is_some_and(|login| login.is_expiring())
    }

    /// See [`Connection::replicas`].
    #[inline]
    pub(crate) fn replicas(&self) -> Option<&ReplicaSet> {
        self.connection.replicas.as_deref()
    }

    /// See [`NodeConnection::watch_wait`]. The replies before that of the `WAIT` must have been read.
    pub(crate) fn watch_wait(&self, timeout: Duration) {
        self.connection.watch_wait(WaitStart::AfterReplies, timeout);
    }

    /// Makes the late waits for this server write `key` on this connection. The owner must only read from it.
    pub(crate) fn carry_barriers(&self, key: &[u8]) {
        if let Some(set) = self.replicas() {
            set.late_waits.write_to(&self.connection.socket, key);
        }
    }

    /// See [`Connection::check_idle`].
    pub(crate) fn check_idle(&self) -> Result<()> {
        self.check_open()?;
        self.connection
            .socket
            .check_idle()
            .map_err(|e| self.fail(e, Duration::ZERO))
    }

    /// Closes the connection after `timeout` without a reply, unblocking all I/O.
    pub(crate) fn close_on_timeout(&self, timeout: Duration) -> Error {
        self.fail(TimedOut.into(), timeout)
    }

    pub(crate) fn shutdown(&self) {
        self.connection.broken.store(true, Ordering::Relaxed);
        self.connection.socket.shutdown();
    }

    #[inline]
    fn check_open(&self) -> Result<()> {
        self.connection
            .check_open()
            .map_err(|e| self.failure.get_or_init(|| e).clone())
    }

    #[cold]
    fn fail(&self, source: io::Error, timeout: Duration) -> Error {
        self.failure
            .get_or_init(|| self.connection.fail(source, timeout))
            .clone()
    }
}
