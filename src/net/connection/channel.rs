//! The sockets of a connection: one to its home node, and in a cluster a router that reaches the others.

use std::{io, sync::Arc, time::Duration};

use super::node::NodeConnection;
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        replicas::{ReplicaSet, WaitCommand, WaitReply},
        transport::Interrupt,
    },
};

/// Selects the commands that a cluster connection sends to its home node: the node it was opened to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Routing {
    /// All commands.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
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
pub(in crate::net) trait CommandRouter: Send + Sync {
    fn set_routing(&mut self, routing: Routing);

    fn set_home_slot(&mut self, slot: u16);

    /// Excludes the nodes of earlier writes from the next `WAIT`.
    fn forget_writes(&mut self);

    /// Returns the link of the last successful write, and how often its socket was replaced.
    fn last_written_link(&self) -> (usize, u32);

    /// Returns the number of links. The first is to the home node.
    fn links(&self) -> usize;

    /// Returns the replicas of the node of `link`, if they are known.
    fn replicas(&self, link: usize) -> Option<&Arc<ReplicaSet>>;

    /// Returns whether `link` has writes that no `WAIT` has confirmed. Fails if none can confirm them.
    fn needs_wait(&self, link: usize) -> Result<bool>;

    /// See [`Connection::attach`](super::Connection::attach).
    fn attach(&mut self, interrupt: &Arc<Interrupt>);

    /// Returns whether the home socket must be open and have no unread data between calls.
    fn needs_idle_home(&self) -> bool;

    /// Sends complete commands, and then `wait` to every node with unconfirmed writes.
    fn send(
        &mut self,
        home: &mut NodeConnection,
        bytes: &[u8],
        wait: Option<WaitCommand>,
        timeout: Duration,
    ) -> Result<()>;

    /// Returns the worst result among the nodes, once the reply that stands for a wait has been read.
    fn take_wait_reply(&mut self) -> Result<WaitReply>;

    /// See [`Connection::expect_trailing_replies`](super::Connection::expect_trailing_replies).
    fn expect_trailing_replies(&mut self, count: usize);

    /// See [`Connection::end_raw_reply`](super::Connection::end_raw_reply).
    fn end_raw_reply(&mut self, surplus: &[u8]);

    /// Reads the next bytes of the replies.
    fn recv(
        &mut self,
        home: &mut NodeConnection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Result<usize>;
}

/// The sockets of a connection.
pub(super) struct Channel {
    pub(super) node: NodeConnection,
    /// Set in a cluster.
    pub(super) router: Option<Box<dyn CommandRouter>>,
}

impl Channel {
    #[inline(always)]
    pub(super) fn recv(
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
    pub(super) fn time_out(&self, deadline: Deadline) -> Error {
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
            Error::new(ErrorKind::Timeout, "call", message)
                .with_endpoint(self.node.endpoint())
                .into_slow_transfer()
        };

        e.with_outcome(Outcome::Unknown)
    }
}
