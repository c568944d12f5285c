//! Finds a usable server among the configured addresses.

use std::time::Duration;

use parking_lot::Mutex;

use crate::{
    config::Address,
    error::{ErrorKind, Result},
    net::{
        connection::{Connection, Connector},
        handshake::RequiredRole,
    },
    runtime::Deadline,
};

#[derive(Debug, Default)]
pub(super) struct Standalone {
    /// Tried first, because the outage records of the other addresses expire.
    last_connected: Mutex<Option<Address>>,
}

impl Standalone {
    /// Connects to the first address that is a primary or a cluster node. The remaining time is split
    /// evenly among the addresses not yet tried.
    pub(super) fn connect(
        &self,
        connector: &Connector<'_>,
        timeout: Duration,
    ) -> Result<Connection> {
        let deadline = Deadline::after(timeout);
        let last = self.last_connected.lock().clone();
        let mut addresses: Vec<_> = connector.options.addresses.iter().collect();
        addresses.sort_by_cached_key(|&a| (connector.is_down(a), Some(a) != last.as_ref()));
        let attempt = |i: usize, remaining: Duration| {
            let share = remaining / (addresses.len() - i) as u32;
            connector.connect(addresses[i], RequiredRole::AnyNode, share)
        };
        let mut result = attempt(0, timeout);
        for i in 1..addresses.len() {
            if matches!(&result, Err(e) if e.kind() == ErrorKind::Connect) {
                result = attempt(i, deadline.remaining());
            }
        }
        result.inspect(|c| *self.last_connected.lock() = Some(c.address().clone()))
    }
}
