//! Closes the connections of other threads after a failover.

use std::sync::{Arc, Weak};

use super::Connection;
use crate::net::transport::Socket;

/// The open connections to one primary. It does not keep them open.
#[derive(Debug, Default)]
pub(in crate::net) struct ConnectionSet(Vec<Weak<Socket>>);

impl ConnectionSet {
    pub(in crate::net) fn insert(&mut self, connection: &Connection) {
        self.0.retain(|socket| socket.strong_count() > 0);
        self.0.push(Arc::downgrade(&connection.channel.node.socket));
    }

    /// Closes all connections without blocking.
    pub(in crate::net) fn retire_all(&mut self) {
        for socket in self.0.drain(..).filter_map(|socket| socket.upgrade()) {
            socket.retire();
        }
    }
}
