//! A single-threaded connection. It is closed permanently as soon as requests and replies may be out
//! of sync.
//!
//! - `request` sends commands and reads replies, and `error_context` adds the command and key to errors.
//! - `node` is the socket to one server, and `stall` waits if that server is paused.
//! - `connector` opens connections, `set` closes them after a failover, and `duplex` shares one between
//!   a reader and a writer.
//! - `history_id` identifies the data that a server holds.

mod connector;
mod duplex;
mod error_context;
mod history_id;
mod node;
mod request;
mod set;
mod stall;

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

pub(super) use self::{
    connector::Connector,
    error_context::key_of,
    node::{ErrorListener, NodeConnection},
    set::ConnectionSet,
};
pub(crate) use self::{duplex::Duplex, history_id::HistoryId};
use super::transport::Interrupt;
use crate::{
    config::{AclRules, Address},
    error::{Error, ErrorKind, Outcome, Result},
    resp::ReplyReader,
    runtime::Deadline,
};

/// A connection idle for longer is checked before writing, because writing to a closed socket gives
/// an unknown outcome.
pub(crate) const IDLE_CHECK_MS: u64 = 5;

/// The initial size of the send buffer. It fits a commit of the flusher.
const SEND_BUFFER_BYTES: usize = 4096;

/// Selects the commands that a cluster connection sends to its home node: the node it was opened to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Routing {
    /// All commands.
    Home,
    /// Keyless commands, transactions and commands for the target's slot. This is the default.
    Pinned,
    /// Only commands for that node's current slots. The connection survives the loss of any node.
    Unpinned,
}

/// Distributes the commands of a connection over the nodes of a cluster. `home` is the node that the
/// connection was opened to.
///
/// A [node failure](Error::is_node_failure) replaces one reply. The caller may read the remaining
/// replies, or discard them by sending again.
pub(super) trait CommandRouter: Send + Sync {
    fn set_routing(&mut self, routing: Routing);

    fn set_home_slot(&mut self, slot: u16);

    /// Excludes the nodes of earlier writes from the next `WAIT`.
    fn forget_writes(&mut self);

    /// See [`Connection::attach`].
    fn attach(&mut self, interrupt: &Arc<Interrupt>);

    /// Returns whether the home socket must be open and have no unread data between calls.
    fn needs_idle_home(&self) -> bool;

    /// Sends complete commands.
    fn send(&mut self, home: &mut NodeConnection, bytes: &[u8], timeout: Duration) -> Result<()>;

    /// See [`Connection::buffer_replies`].
    fn buffer_replies(&mut self, home: &mut NodeConnection, timeout: Duration) -> Option<Vec<u16>>;

    /// Reads the next bytes of the replies.
    fn recv(
        &mut self,
        home: &mut NodeConnection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Result<usize>;
}

/// An authenticated connection with its database selected.
///
/// Most code uses [`Self::call`], or [`Self::request`] and [`Self::exchange`] if it must not allocate.
/// A lane reads into its arena with [`Self::recv`]. Do not mix them while a reply is outstanding.
pub(crate) struct Connection {
    id: u64,
    channel: Channel,
    /// The commands of the last request.
    out: Vec<u8>,
    reader: ReplyReader,
    /// How long to busy-poll for a reply before blocking.
    spin: Duration,
    history_id: Option<HistoryId>,
    /// The permissions that the current user of this connection needs, for errors.
    acl: Option<Arc<AclRules>>,
}

/// The sockets of a connection.
struct Channel {
    node: NodeConnection,
    /// Set in a cluster.
    router: Option<Box<dyn CommandRouter>>,
}

impl Channel {
    #[inline(always)]
    fn recv(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> Result<usize> {
        match &mut self.router {
            None => self.node.recv(buf, spin, timeout, by),
            Some(router) => router.recv(&mut self.node, buf, spin, by),
        }
    }

    /// Closes the connection, because a reply is still incomplete at the deadline.
    #[cold]
    fn time_out(&self, deadline: Deadline) -> Error {
        let e = if self.router.is_none() {
            self.node
                .fail(io::ErrorKind::TimedOut.into(), deadline.timeout())
        } else {
            // The slow node may not be the home node, so no outage is recorded.
            self.node.abort();
            let message = format!(
                "no complete reply within {} ms",
                deadline.timeout().as_millis()
            );
            Error::new(ErrorKind::Timeout, "call", message).with_endpoint(self.node.endpoint())
        };
        e.with_outcome(Outcome::Unknown)
    }
}

impl Connection {
    fn new(node: NodeConnection, reader: ReplyReader) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            channel: Channel { node, router: None },
            out: Vec::with_capacity(SEND_BUFFER_BYTES),
            reader,
            spin: Duration::ZERO,
            history_id: None,
            acl: None,
        }
    }

    /// Identifies this connection within the process. Another ID may mean another server.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Keeps only the socket to the home node.
    pub(super) fn into_node(self) -> NodeConnection {
        self.channel.node
    }

    pub(super) fn set_router(&mut self, router: Box<dyn CommandRouter>) {
        self.channel.router = Some(router);
    }

    pub(super) fn set_acl(&mut self, rules: Option<&Arc<AclRules>>) {
        if self.acl.as_ref().map(Arc::as_ptr) != rules.map(Arc::as_ptr) {
            self.acl = rules.cloned();
        }
    }

    pub(super) fn set_home_slot(&mut self, slot: u16) {
        if let Some(router) = &mut self.channel.router {
            router.set_home_slot(slot);
        }
    }

    /// See [`CommandRouter::needs_idle_home`].
    pub(crate) fn needs_idle_home(&self) -> bool {
        self.channel
            .router
            .as_ref()
            .is_none_or(|router| router.needs_idle_home())
    }

    /// In a cluster, limits the next `WAIT` to the nodes of the writes and scripts that follow.
    pub(crate) fn forget_writes(&mut self) {
        if let Some(router) = &mut self.channel.router {
            router.forget_writes();
        }
    }

    /// Lets `interrupt` abort this connection, including its links to other cluster nodes.
    pub(super) fn attach(&mut self, interrupt: &Arc<Interrupt>) {
        self.channel.node.attach(interrupt);
        if let Some(router) = &mut self.channel.router {
            router.attach(interrupt);
        }
    }

    /// Has no effect outside a cluster.
    pub(crate) fn set_routing(&mut self, routing: Routing) {
        if let Some(router) = &mut self.channel.router {
            router.set_routing(routing);
        }
    }

    /// Busy-polls for up to `spin` before blocking for a reply, trading CPU time for latency.
    pub(crate) fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
    }

    /// Calls `callback` with the server's address at least once per `interval` while `send` or `recv` is
    /// blocked. The wait ends with a timeout if it returns false.
    pub(crate) fn on_stall(&mut self, interval: Duration, callback: stall::Callback) {
        self.channel.node.on_stall(interval, callback);
    }

    /// Updates routing state from the text of an error reply. Only a caller that parses the bytes of
    /// [`Self::recv`] needs to call this.
    #[cold]
    pub(crate) fn on_error_reply(&self, text: &[u8]) {
        // A generic error, such as "no such key", is not worth an allocation.
        if !text.starts_with(b"ERR ") {
            let e = Error::server("call", text).with_endpoint(self.endpoint());
            self.channel.node.on_error_reply(&e);
        }
    }

    /// Returns whether any connection has seen the server become a replica since this one was
    /// opened.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.channel.node.is_outdated()
    }

    /// `host:port` or socket path.
    pub(crate) fn endpoint(&self) -> &str {
        self.channel.node.endpoint()
    }

    pub(crate) fn address(&self) -> &Address {
        &self.channel.node.address
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.channel.node.server.is_in_cluster()
    }

    /// Returns the history ID if it has been queried on this connection.
    pub(crate) fn history_id(&self) -> Option<HistoryId> {
        self.history_id
    }

    pub(crate) fn set_history_id(&mut self, id: HistoryId) {
        self.history_id = Some(id);
    }

    /// Returns the version, such as `7.0.15`, if the server reported one.
    pub(crate) fn server_version(&self) -> Option<&str> {
        self.channel.node.server.version.as_deref()
    }

    #[cfg(test)]
    pub(crate) fn is_broken(&self) -> bool {
        self.channel.node.check_open().is_err()
    }

    /// Writes raw bytes, blocking for up to `timeout`. If replies are outstanding, call
    /// [`Self::defer_reauthentication`] first.
    ///
    /// A failure closes the connection. Its outcome is `Unknown` if any byte was written.
    pub(crate) fn send(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        let Channel { node, router } = &mut self.channel;
        match router {
            None => node.send(bytes, timeout),
            Some(router) => {
                node.process.check()?;
                router.send(node, bytes, timeout)
            }
        }
    }

    /// Prevents an `AUTH` before the next write, which continues a transaction or pipeline.
    pub(crate) fn defer_reauthentication(&mut self) {
        if let Some(login) = &mut self.channel.node.login {
            login.defer();
        }
    }

    /// Reads available bytes, busy-polling for up to `spin` and then blocking for up to `timeout`.
    ///
    /// A failure closes the connection and has outcome `Unknown`.
    pub(crate) fn recv(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
    ) -> Result<usize> {
        self.channel
            .recv(buf, spin, timeout, Deadline::after(timeout))
    }

    /// In a cluster, receives the outstanding replies without returning them. Closes no socket.
    ///
    /// If a node has not replied within `timeout`, returns the slots whose commands may not have succeeded.
    pub(crate) fn buffer_replies(&mut self, timeout: Duration) -> Option<Vec<u16>> {
        let Channel { node, router } = &mut self.channel;
        router.as_mut()?.buffer_replies(node, timeout)
    }

    /// Returns whether bytes were received after the last reply that was read.
    #[inline]
    pub(crate) fn has_unread_data(&self) -> bool {
        !self.reader.is_empty()
    }

    /// Checks without blocking that the connection is open and has no unread data.
    ///
    /// Call this after an idle period, before a non-idempotent command, so that a dropped
    /// connection fails as `NotApplied`.
    pub(crate) fn check_idle(&mut self) -> Result<()> {
        self.check_drained()
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        if self.needs_idle_home() {
            self.channel.node.check_idle()?;
        }
        Ok(())
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.node.fmt(f)
    }
}

#[cfg(test)]
mod tests;
