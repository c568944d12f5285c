//! Redis Cluster: holds the slot map and connects to the owner of a slot.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    monitor::POLL_INTERVAL,
    slot_map::{SlotMap, redirect_target},
    view::View,
};
use crate::{
    base::{Deadline, clock, lock::Mutex},
    config::Address,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        connection::{Connection, ConnectionSet, Connector, ErrorListener},
        handshake::RequiredRole,
        transport::{Interrupt, STOP, circuit_breaker},
    },
};

/// How often a delayed connection attempt checks the local slot map for a successor.
/// The check needs no request, so it can be frequent.
const RETRY_CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// How long a node counts as down after it failed verification.
/// A shorter time repeats failing handshakes, and a longer one delays the use of a repaired node.
const REJECTION_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// The map of the last view, with the changes of later redirects.
    map: Mutex<SlotMap>,
    /// Increases after every change of the map.
    generation: AtomicU64,
    /// Whether a server has turned out to be a cluster node. Never reset.
    detected: AtomicBool,
    state: Mutex<ClusterState>,
}

#[derive(Debug, Default)]
struct ClusterState {
    /// The last accepted view, which identifies the cluster.
    view: Option<View>,
    /// The node that sent the last redirect.
    redirected_by: String,
    connections: ConnectionSet,
    connecting: Vec<(Address, Weak<Interrupt>)>,
    rejected: Vec<RejectedNode>,
}

/// A node that failed verification.
#[derive(Debug)]
struct RejectedNode {
    address: Address,
    /// The end of its outage.
    until: Instant,
    error: String,
}

impl ErrorListener for Cluster {
    #[cold]
    fn on_error_reply(&self, reply: &Error) {
        let Some(redirect) = reply.redirect() else {
            return;
        };

        let source = reply.endpoint().unwrap_or_default();
        source.clone_into(&mut self.state.lock().redirected_by);

        // `ASK` concerns one key during a migration. The slot's owner has not changed yet.
        if !redirect.is_ask {
            self.detected.store(true, Relaxed);
            if let Some(address) = redirect_target(&redirect, reply.endpoint()) {
                self.update(|map| map.assign(redirect.slot, address));
            }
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

    pub(super) fn nodes(&self) -> Vec<Address> {
        self.map.lock().nodes().to_vec()
    }

    pub(super) fn one_slot_per_primary(&self) -> Vec<u16> {
        self.map.lock().one_slot_per_primary()
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation.load(Relaxed)
    }

    fn update(&self, change: impl FnOnce(&mut SlotMap)) {
        let mut map = self.map.lock();
        change(&mut map);
        self.generation.fetch_add(1, Relaxed);
    }

    /// Returns the node that reported the last view.
    pub(super) fn source(&self) -> Option<Address> {
        Some(self.state.lock().view.as_ref()?.source.clone())
    }

    /// Returns whether `view` is from a node of this cluster.
    pub(super) fn includes(&self, view: &View) -> bool {
        let known = &self.state.lock().view;
        known.as_ref().map_or(view.is_cluster, |k| k.includes(view))
    }

    /// Replaces the slot map. Ends the attempts to connect to replaced primaries, and returns those
    /// primaries with their successors.
    pub(super) fn set_view(&self, view: View) -> Vec<(Address, Address)> {
        let mut state = self.state.lock();
        if *self.map.lock() != view.map {
            self.update(|map| map.clone_from(&view.map));
        }

        let replaced = match &state.view {
            Some(previous) => previous.map.replaced_in(&view.map),
            None => Vec::new(),
        };
        state.view = Some(view);
        self.detected.store(true, Relaxed);

        for (node, attempt) in &state.connecting {
            if replaced.iter().any(|(old, _)| old == node)
                && let Some(attempt) = attempt.upgrade()
            {
                attempt.abort(STOP);
            }
        }

        replaced
    }

    pub(super) fn close_connections(&self, node: &Address) {
        self.state.lock().connections.retire(|to| to == node);
    }

    /// Returns the error of a node that recently failed verification.
    pub(super) fn rejection(&self, node: &Address) -> Option<String> {
        let state = self.state.lock();
        let now = clock::now();
        state
            .rejected
            .iter()
            .find(|rejected| rejected.address == *node && now < rejected.until)
            .map(|rejected| rejected.error.clone())
    }

    /// Connects to the owner of `slot`. If that fails, checks whether another node has taken over.
    pub(super) fn connect(
        &self,
        slot: u16,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Connection> {
        loop {
            let owner = self.owner(slot);
            // No time is kept for a successor, because the attempt ends as soon as there is one.
            let timeout = deadline.remaining();
            let result = owner
                .as_ref()
                .map(|node| self.connect_node(node, connector, timeout));
            let e = match result {
                Some(Err(e)) if e.kind() == ErrorKind::Connect => e,
                Some(result) => return result,
                None => {
                    let message = format!("no cluster node serves slot {slot}");
                    Error::new(ErrorKind::Connect, "connect", message)
                        .with_endpoint(connector.options.endpoint())
                }
            };

            // The slot map can change during the delay, so the owner is compared again after it.
            let has_moved = || self.owner(slot) != owner;
            let e = delay_error(e, connector, deadline, has_moved);
            if !has_moved() || deadline.remaining().is_zero() {
                return Err(e);
            }
        }
    }

    /// Connects to one primary, and verifies that it belongs to this cluster. The attempt ends early
    /// if the node is replaced.
    pub(super) fn connect_node(
        &self,
        node: &Address,
        connector: &Connector<'_>,
        timeout: Duration,
    ) -> Result<Connection> {
        let deadline = Deadline::after(timeout);
        let attempt = connector.interrupt.child();
        let origin = self.begin_attempt(node, &attempt);
        let is_configured = connector.options.addresses.contains(node);
        let own = Connector {
            interrupt: &attempt,
            origin: (!is_configured).then_some(&origin),
            ..connector.clone()
        };
        let result = own
            .connect(node, RequiredRole::Primary, timeout)
            .and_then(|c| self.verify(c, &own, deadline));
        attempt.detach_all();

        if connector.interrupt.is_aborted() {
            return Err(circuit_breaker::stopped(&node.to_string()));
        }

        if attempt.is_aborted() {
            let e = Error::new(
                ErrorKind::Connect,
                "connect",
                "the node is no longer a primary",
            );
            return Err(e.with_endpoint(node.to_string()));
        }

        let mut connection = result?;
        connection.attach(connector.interrupt);
        Ok(connection)
    }

    /// Registers a connection attempt, and describes the origin of the address.
    fn begin_attempt(&self, node: &Address, attempt: &Arc<Interrupt>) -> String {
        let mut state = self.state.lock();
        state
            .connecting
            .retain(|(_, other)| other.strong_count() > 0);
        state
            .connecting
            .push((node.clone(), Arc::downgrade(attempt)));

        let source = match &state.view {
            Some(view) if view.map.nodes().contains(node) => view.source.to_string(),
            _ => state.redirected_by.clone(),
        };

        format!(
            "{source} announced this address; if it is wrong, check cluster-announce-ip, \
             cluster-announce-port, cluster-announce-hostname and cluster-preferred-endpoint-type"
        )
    }

    /// Checks the node behind a new connection, because another server may have taken its address.
    fn verify(
        &self,
        mut c: Connection,
        connector: &Connector<'_>,
        deadline: Deadline,
    ) -> Result<Connection> {
        let node = c.address().clone();
        // Without a view, the cluster is only known from a redirect.
        let view = self
            .source()
            .map(|_| View::read(&mut c, deadline.remaining()));
        let error = match view {
            Some(Err(e)) if e.kind() == ErrorKind::Timeout => {
                let ms = clock::ceil_ms(deadline.timeout());
                let message = format!("no reply to CLUSTER SLOTS within {ms} ms");
                Some(Error::new(ErrorKind::Connect, "connect", message).with_endpoint(c.endpoint()))
            }
            Some(Err(e)) => Some(
                e.with_kind(ErrorKind::Connect)
                    .with_outcome(Outcome::NotApplied),
            ),
            Some(Ok(view)) if !self.includes(&view) => {
                let message = "the server does not belong to this cluster";
                let e = Error::new(ErrorKind::Connect, "connect", message);
                Some(connector.add_origin(e.with_endpoint(c.endpoint())))
            }
            _ => None,
        };

        let mut state = self.state.lock();
        let now = clock::now();
        state
            .rejected
            .retain(|rejected| rejected.address != node && now < rejected.until);
        let Some(e) = error else {
            state.connections.insert(&c);
            return Ok(c);
        };

        if !connector.interrupt.is_aborted() {
            state.rejected.push(RejectedNode {
                address: node,
                until: now + REJECTION_TIME,
                error: e.to_string(),
            });
        }
        Err(e)
    }
}

/// Delays an error by one poll, so that retrying callers do not spin. Returns early once `can_retry`.
#[cold]
pub(super) fn delay_error(
    e: Error,
    connector: &Connector<'_>,
    deadline: Deadline,
    can_retry: impl Fn() -> bool,
) -> Error {
    let interrupt = connector.interrupt;
    let wakes = interrupt.wakes();
    let until = clock::after(POLL_INTERVAL.min(deadline.remaining()));
    let is_interrupted = || interrupt.is_aborted() || interrupt.wakes() != wakes;
    while clock::now() < until && !is_interrupted() && !can_retry() {
        interrupt.wait(wakes, until.min(clock::after(RETRY_CHECK_INTERVAL)));
    }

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
        *cluster.map.lock() = SlotMap::default().into_single_node(&at("a", 1));
        cluster.map.lock().assign(100, at("b", 1));
        for (text, slot, owner) in [
            ("MOVED 50 10.0.0.9:7009", 50, Some(at("10.0.0.9", 7009))),
            ("MOVED 0 [::1]:7", 0, Some(at("::1", 7))),
            ("MOVED 99 :7009", 99, Some(at("10.0.0.1", 7009))),
            ("MOVED 300 b:1", 300, Some(at("b", 1))),
            ("MOVED 7 ?:7000", 7, Some(at("a", 1))),
            // `ASK` must not change the owner.
            ("ASK 100 10.0.0.9:7009", 100, Some(at("b", 1))),
        ] {
            cluster.on_error_reply(&error_reply(text));
            assert_eq!(cluster.owner(slot), owner, "{text}");
        }

        for slot in [1, 49, 51, 98] {
            assert_eq!(cluster.owner(slot), Some(at("a", 1)), "{slot}");
        }
    }
}
