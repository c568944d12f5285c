//! Redis Cluster: keeps the slot map up to date and connects to the owner of a slot.

use std::{
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::slot_map::{SlotMap, redirect_target};
use crate::{
    config::Address,
    error::{Error, ErrorKind, Result},
    net::{
        connection::{Connection, Connector, ErrorListener},
        handshake::RequiredRole,
        transport::circuit_breaker,
    },
    runtime::{Deadline, clock},
};

/// Minimum interval between slot map refreshes.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for fetching the slot map from one node.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Connecting to one node may use the timeout divided by this, leaving time to try its successor.
const DIAL_TIMEOUT_DIVISOR: u32 = 3;
/// Maximum number of successive slot owners that one connection attempt tries.
const MAX_ATTEMPTS: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Cluster {
    map: Mutex<SlotMap>,
    /// Increases after every update of the map.
    generation: AtomicU64,
    /// Whether a server has turned out to be a cluster node. Never reset.
    detected: AtomicBool,
    /// Whether the slot map may be stale.
    stale: AtomicBool,
    /// Serializes refreshes and holds the time of the last one.
    last_refresh: Mutex<Option<Instant>>,
}

impl ErrorListener for Cluster {
    #[cold]
    fn on_error_reply(&self, reply: &Error) {
        match reply.server_code() {
            Some("MOVED") => {
                self.detected.store(true, Relaxed);
                let moved = reply.redirect();
                match moved.and_then(|to| Some((to.slot, redirect_target(&to, reply.endpoint())?)))
                {
                    Some((slot, address)) => self.update(|map| map.assign(slot, address)),
                    None => self.mark_stale(),
                }
            }
            Some("READONLY" | "CLUSTERDOWN") => self.mark_stale(),
            // `ASK` concerns one key during a migration. The slot's owner has not changed yet.
            _ => {}
        }
    }
}

impl Cluster {
    pub(super) fn is_detected(&self) -> bool {
        self.detected.load(Relaxed)
    }

    pub(super) fn owner(&self, slot: u16) -> Option<Address> {
        self.map.lock().owner(slot).cloned()
    }

    pub(super) fn is_owner(&self, slot: u16, node: &Address) -> bool {
        self.map.lock().owner(slot) == Some(node)
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Relaxed)
    }

    fn update(&self, change: impl FnOnce(&mut SlotMap)) {
        let mut map = self.map.lock();
        change(&mut map);
        self.generation.fetch_add(1, Relaxed);
    }

    /// Connects to one primary. If that fails, refreshes the slot map within another `timeout`.
    pub(super) fn connect_node(
        &self,
        node: &Address,
        connector: &Connector<'_>,
        timeout: Duration,
    ) -> Result<Connection> {
        connector
            .connect(node, RequiredRole::Primary, timeout)
            .inspect_err(|_| {
                self.mark_stale();
                self.refresh_if_stale(connector, Deadline::after(timeout));
            })
    }

    pub(super) fn one_slot_per_primary(&self) -> Vec<u16> {
        self.map.lock().one_slot_per_primary()
    }

    /// Connects to the owner of `slot`. If that fails, checks whether another node has taken over.
    pub(super) fn connect(
        &self,
        slot: u16,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Connection> {
        let mut node = self.find_owner(slot, connector, deadline)?;
        for _ in 0..MAX_ATTEMPTS {
            let timeout = (deadline.timeout() / DIAL_TIMEOUT_DIVISOR).min(deadline.remaining());
            let e = match connector.connect(&node, RequiredRole::Primary, timeout) {
                Err(e) if e.kind() == ErrorKind::Connect => e,
                result => return result,
            };
            self.mark_stale();
            let next = self.find_owner(slot, connector, deadline)?;
            if next == node || deadline.remaining().is_zero() {
                return Err(e);
            }
            node = next;
        }
        let message =
            format!("cannot connect to the owner of slot {slot} after {MAX_ATTEMPTS} attempts");
        let e = Error::new(ErrorKind::Connect, "connect", message).with_endpoint(node.to_string());
        Err(delay_error(e, connector, deadline))
    }

    /// Returns the owner of `slot`, refreshing the slot map if necessary.
    fn find_owner(
        &self,
        slot: u16,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Address> {
        if self.owner(slot).is_none() {
            self.mark_stale();
        }
        self.refresh_if_stale(connector, deadline);
        self.owner(slot).ok_or_else(|| {
            let message = format!("no cluster node serves slot {slot}");
            let e = Error::new(ErrorKind::Connect, "connect", message)
                .with_endpoint(connector.options.addresses[0].to_string());
            delay_error(e, connector, deadline)
        })
    }

    fn mark_stale(&self) {
        self.stale.store(true, Relaxed);
    }

    /// Refreshes a stale slot map from the first node that replies. Concurrent callers wait for the
    /// result.
    fn refresh_if_stale(&self, connector: &Connector<'_>, deadline: Deadline) {
        if !self.stale.load(Relaxed) {
            return;
        }
        let Some(mut refreshed_at) = self.last_refresh.try_lock_for(deadline.remaining()) else {
            return;
        };
        let fresh = refreshed_at
            .is_some_and(|at| clock::now().saturating_duration_since(at) < REFRESH_INTERVAL);
        if fresh || !self.stale.swap(false, Relaxed) {
            return;
        }
        let mut nodes = self.map.lock().nodes().to_vec();
        // All known nodes may be gone while the configured names resolve to new ones.
        for address in &connector.options.addresses {
            if !nodes.contains(address) {
                nodes.push(address.clone());
            }
        }
        nodes.sort_by_cached_key(|node| connector.is_down(node));
        let refreshed = nodes.iter().any(|node| {
            let timeout = deadline.remaining().min(DISCOVERY_TIMEOUT);
            let connection = connector.connect(node, RequiredRole::AnyNode, timeout);
            connection.is_ok_and(|mut c| self.load_slots(&mut c, timeout).is_ok())
        });
        if !refreshed {
            self.mark_stale();
        }
        *refreshed_at = Some(clock::now());
    }

    /// Loads the slot map from a node.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the node reports `cluster_state:fail`.
    pub(super) fn load_slots(&self, c: &mut Connection, timeout: Duration) -> Result<()> {
        let info = redis::cmd("CLUSTER").arg("INFO").take();
        let slots = redis::cmd("CLUSTER").arg("SLOTS").take();
        let mut replies = c.pipeline(&[info, slots], timeout)?.into_iter();
        let (info, slots) = (replies.next(), replies.next());
        // `CLUSTER INFO` is optional, because the ACL may deny it.
        let info = info.and_then(|info| redis::from_redis_value::<String>(info.ok()?).ok());
        let info_contains =
            |description| info.as_ref().is_some_and(|info| info.contains(description));
        if info_contains("cluster_state:fail") {
            let e = Error::server(
                "connect",
                b"CLUSTERDOWN the node reports cluster_state:fail",
            );
            return Err(e.with_kind(ErrorKind::Connect).with_endpoint(c.endpoint()));
        }
        let message = "unexpected reply to CLUSTER SLOTS";
        let invalid = || Error::new(ErrorKind::Protocol, "connect", message);
        let map = if info_contains("cluster_known_nodes:1\r") {
            Some(SlotMap::single_node(c.address()))
        } else {
            let slots = slots.ok_or_else(invalid)?.map_err(|e| {
                let grant = "cluster discovery requires the ACL permission +cluster|slots";
                let description = format!("{}: {grant}", e.message());
                e.with_message(description)
            })?;
            SlotMap::parse(&slots, c.endpoint())
        };
        let map = map.ok_or_else(invalid)?;
        self.update(|current| *current = map);
        self.detected.store(true, Relaxed);
        Ok(())
    }
}

/// Delays an error that bypassed the circuit breaker, so that retrying callers do not spin.
#[cold]
pub(super) fn delay_error(e: Error, connector: &Connector<'_>, deadline: Deadline) -> Error {
    let interrupt = connector.interrupt;
    interrupt.pause(REFRESH_INTERVAL.min(deadline.remaining()));
    if interrupt.is_aborted() {
        return circuit_breaker::stopped(e.endpoint().unwrap_or_default());
    }
    e
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str, port: u16) -> Address {
        let host = host.into();
        Address::Tcp { host, port }
    }

    fn error_reply(text: &str) -> Error {
        Error::server("read", text.as_bytes()).with_endpoint("10.0.0.1:7000")
    }

    #[test]
    fn redirect_updates_slot_owner() {
        let cluster = Cluster::default();
        *cluster.map.lock() = SlotMap::single_node(&at("a", 1));
        cluster.map.lock().assign(100, at("b", 1));
        for (text, slot, owner) in [
            ("MOVED 50 10.0.0.9:7009", 50, Some(at("10.0.0.9", 7009))),
            ("MOVED 0 [::1]:7", 0, Some(at("::1", 7))),
            ("MOVED 99 :7009", 99, Some(at("10.0.0.1", 7009))),
            ("MOVED 300 b:1", 300, Some(at("b", 1))),
            // `ASK` must not change the owner.
            ("ASK 100 10.0.0.9:7009", 100, Some(at("b", 1))),
        ] {
            cluster.on_error_reply(&error_reply(text));
            assert_eq!(cluster.owner(slot), owner, "{text}");
            assert!(!cluster.stale.load(Relaxed), "{text}");
        }
        for slot in [1, 49, 51, 98] {
            assert_eq!(cluster.owner(slot), Some(at("a", 1)), "{slot}");
        }
        for text in [
            "MOVED",
            "MOVED 7 ?:7000",
            "CLUSTERDOWN it is",
            "READONLY you",
        ] {
            cluster.stale.store(false, Relaxed);
            cluster.on_error_reply(&error_reply(text));
            assert!(cluster.stale.load(Relaxed), "{text}");
        }
    }
}
