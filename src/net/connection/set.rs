//! Closes the connections of other threads after a failover.

use std::sync::{Arc, Weak};

use super::Connection;
use crate::{config::Address, net::transport::Socket};

/// The open connections to primaries. It does not keep them open.
#[derive(Debug, Default)]
pub(in crate::net) struct ConnectionSet(Vec<(Address, Weak<Socket>)>);

impl ConnectionSet {
    pub(in crate::net) fn insert(&mut self, connection: &Connection) {
        self.0.retain(|(_, socket)| socket.strong_count() > 0);
        let socket = Arc::downgrade(&connection.channel.node.socket);
        self.0.push((connection.address().clone(), socket));
    }

    /// Closes the connections to the selected servers without blocking.
    pub(in crate::net) fn retire(&mut self, is_replaced: impl Fn(&Address) -> bool) {
        let retired = self.0.extract_if(.., |(address, _)| is_replaced(address));
        for socket in retired.filter_map(|(_, socket)| socket.upgrade()) {
            socket.retire();
        }
    }
}
