//! Routes connections to the right server: a standalone primary, or the cluster node that owns a
//! hash slot.

use std::{
    fmt,
    ops::RangeInclusive,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use redis::Value;

use super::{
    circuit_breaker,
    circuit_breaker::CircuitBreaker,
    connection::Connection,
    handshake::RequiredRole,
    interrupt::Interrupt,
    target::{Address, Target},
};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    runtime::{Deadline, clock, exponential, fork::Process},
};

const LAST_SLOT: u16 = 16_383;
/// Minimum interval between slot map refreshes, and maximum backoff after a redirect.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for fetching the slot map from one node.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Connecting to one node may use the timeout divided by this, leaving time to try its successor.
const DIAL_TIMEOUT_DIVISOR: u32 = 3;
/// Initial backoff while a slot is migrating.
const INITIAL_BACKOFF: Duration = Duration::from_millis(5);
/// Maximum number of redirects followed without backing off.
const MAX_REDIRECTS: u32 = 4;

/// The known servers behind a configured address, shared by all [targets](Target) derived from it.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub(super) process: Process,
    map: Mutex<SlotMap>,
    /// Never reset once set.
    is_cluster: AtomicBool,
    /// Whether the slot map may be stale.
    stale: AtomicBool,
    /// Serializes refreshes and holds the time of the last one.
    last_refresh: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct SlotMap {
    /// Slot ranges and their primaries.
    ranges: Vec<(RangeInclusive<u16>, Address)>,
    /// All nodes, including replicas.
    nodes: Vec<Address>,
}

impl Topology {
    pub(super) fn is_cluster(&self) -> bool {
        self.is_cluster.load(Relaxed)
    }

    fn owner(&self, slot: u16) -> Option<Address> {
        let map = self.map.lock();
        let range = map.ranges.iter().find(|(slots, _)| slots.contains(&slot));
        range.map(|(_, address)| address.clone())
    }

    /// Updates the topology from an error reply. Returns whether a slot's owner changed.
    #[cold]
    pub(super) fn on_error_reply(&self, error_reply: &Error) -> bool {
        match error_reply.server_code() {
            Some("MOVED") => {
                self.is_cluster.store(true, Relaxed);
                if let Some((slot, address)) =
                    parse_moved(error_reply.message(), error_reply.endpoint())
                {
                    let changed = self.owner(slot).as_ref() != Some(&address);
                    if changed {
                        self.map.lock().assign(slot, address);
                    }
                    return changed;
                }
                self.mark_stale();
            }
            Some("READONLY" | "CLUSTERDOWN") => self.mark_stale(),
            // `ASK` concerns one key during a migration. The slot's owner has not changed yet.
            _ => {}
        }
        false
    }

    fn mark_stale(&self) {
        self.stale.store(true, Relaxed);
    }

    /// Refreshes a stale slot map from the first node that replies. Concurrent callers wait for the
    /// result.
    fn refresh_if_stale(&self, target: &Target, context: DialContext<'_>, deadline: Deadline) {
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
        let mut nodes = self.map.lock().nodes.clone();
        // All known nodes may be gone while the configured names resolve to new ones.
        let configured = target
            .addresses()
            .filter(|address| !nodes.contains(address));
        nodes.extend(configured.cloned().collect::<Vec<_>>());
        let nodes = by_preference(
            nodes
                .into_iter()
                .map(|address| target.with_address(address)),
            |_| true,
        );
        let refreshed = nodes.iter().any(|node| {
            let timeout = deadline.remaining().min(DISCOVERY_TIMEOUT);
            let connection = Connection::dial_one(node, context, RequiredRole::AnyNode, timeout);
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
    fn load_slots(&self, c: &mut Connection, timeout: Duration) -> Result<()> {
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
        let invalid = || {
            Error::new(
                ErrorKind::Protocol,
                "connect",
                "unexpected reply to CLUSTER SLOTS",
            )
        };
        let map = if info_contains("cluster_known_nodes:1\r") {
            SlotMap::single_node(c.endpoint())
        } else {
            let slots = slots.ok_or_else(invalid)?.map_err(|e| {
                let grant = "cluster discovery requires the ACL permission +cluster|slots";
                let description = format!("{}: {grant}", e.message());
                e.with_message(description)
            })?;
            SlotMap::read(&slots, c.endpoint())
        };
        *self.map.lock() = map.ok_or_else(invalid)?;
        self.is_cluster.store(true, Relaxed);
        Ok(())
    }

    /// Returns the owner of the target's slot, refreshing the slot map if necessary.
    fn node(
        &self,
        target: &Target,
        context: DialContext<'_>,
        deadline: Deadline,
    ) -> Result<Target> {
        let slot = target.slot();
        if self.owner(slot).is_none() {
            self.mark_stale();
        }
        self.refresh_if_stale(target, context, deadline);
        let owner = self.owner(slot).map(|address| target.with_address(address));
        owner.ok_or_else(|| {
            let description = format!("no cluster node serves slot {slot}");
            let e = Error::new(ErrorKind::Connect, "connect", description);
            context.delay_error(e.with_endpoint(target.endpoint()), deadline)
        })
    }
}

impl Target {
    /// Adds the endpoint to an error if it has none, and updates the topology from the error.
    #[cold]
    pub(crate) fn add_context(&self, e: Error) -> Error {
        let e = match (e.endpoint(), self.topology().owner(self.slot())) {
            (Some(_), _) => e,
            (None, Some(node)) => e.with_endpoint(node.endpoint()),
            (None, None) => e.with_endpoint(self.endpoint()),
        };
        self.topology().on_error_reply(&e);
        e
    }

    /// Runs `f`, retrying on cluster redirects until the deadline.
    pub(crate) fn follow_redirects<T>(
        &self,
        deadline: Deadline,
        mut f: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let mut redirects = RedirectState::default();
        loop {
            let e = match f() {
                Err(e) => e,
                done => return done,
            };
            if let Some(e) = redirects.on_error(e, self, deadline) {
                return Err(e);
            }
        }
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.topology().is_cluster()
    }

    /// Returns whether both targets map to the same server.
    pub(crate) fn same_node(&self, other: &Self) -> bool {
        let topology = self.topology();
        self.slot() == other.slot() || topology.owner(self.slot()) == topology.owner(other.slot())
    }

    /// Returns one target per primary, or just this target outside a cluster.
    pub(crate) fn nodes(&self) -> Vec<Arc<Self>> {
        let map = self.topology().map.lock();
        let mut firsts: Vec<&(RangeInclusive<u16>, Address)> = Vec::new();
        for range in &map.ranges {
            if !firsts.iter().any(|(_, address)| *address == range.1) {
                firsts.push(range);
            }
        }
        let mut nodes: Vec<_> = firsts
            .iter()
            .map(|(slots, _)| self.for_slot(*slots.start()))
            .collect();
        if nodes.is_empty() {
            nodes.push(self.for_slot(self.slot()));
        }
        nodes
    }

    /// Describes the current outage of the target's server, if any.
    pub(crate) fn outage(&self) -> Option<String> {
        if let Err(e) = self.process().check() {
            return Some(e.to_string());
        }
        if let Some(node) = self.topology().owner(self.slot()) {
            return CircuitBreaker::of(&self.with_address(node)).outage();
        }
        // With several addresses, report an outage only if all are down.
        let mut all = self
            .addresses()
            .map(|address| CircuitBreaker::of(&self.with_address(address.clone())).outage());
        let first = all.next()?;
        first.filter(|_| all.all(|down| down.is_some()))
    }

    /// Returns the process that created this target. No other process may use it.
    #[inline]
    pub(crate) fn process(&self) -> &Process {
        &self.topology().process
    }
}

/// Sorts reachable servers first, preferring the last one that worked because outage records
/// expire.
fn by_preference(
    servers: impl Iterator<Item = Target>,
    last_worked: impl Fn(&Address) -> bool,
) -> Vec<Target> {
    let mut servers: Vec<_> = servers.collect();
    servers.sort_by_cached_key(|server| {
        (
            CircuitBreaker::of(server).outage().is_some(),
            !last_worked(server.address()),
        )
    });
    servers
}

impl SlotMap {
    /// Builds the map of a single-node cluster. Uses the dialled endpoint, because port forwarding
    /// can make the advertised one wrong.
    fn single_node(endpoint: &str) -> Option<Self> {
        let port = endpoint.rsplit_once(':').and_then(|(_, p)| p.parse().ok());
        let local = parse_address("", port.unwrap_or_default(), endpoint)?;
        Some(Self {
            ranges: vec![(0..=LAST_SLOT, local.clone())],
            nodes: vec![local],
        })
    }

    /// Parses a `CLUSTER SLOTS` reply from the node at `endpoint`.
    fn read(slots: &Value, endpoint: &str) -> Option<Self> {
        let mut map = Self::default();
        for range in list(slots)? {
            let [first, last, nodes @ ..] = list(range)? else {
                return None;
            };
            let (first, last) = (slot(first)?, slot(last)?);
            for (i, node) in nodes.iter().enumerate() {
                let [host, port, ..] = list(node)? else {
                    return None;
                };
                let port: u16 = redis::from_redis_value_ref(port).ok()?;
                let host: Option<String> = redis::from_redis_value_ref(host).ok()?;
                let Some(address) = parse_address(host.as_deref().unwrap_or(""), port, endpoint)
                else {
                    continue;
                };
                if i == 0 {
                    map.ranges.push((first..=last, address.clone()));
                }
                if !map.nodes.contains(&address) {
                    map.nodes.push(address);
                }
            }
        }
        Some(map)
    }

    fn assign(&mut self, slot: u16, to: Address) {
        let old = self
            .ranges
            .iter()
            .position(|(slots, _)| slots.contains(&slot));
        if let Some((slots, from)) = old.map(|i| self.ranges.swap_remove(i)) {
            let (first, last) = slots.into_inner();
            let before = (first < slot).then(|| first..=slot - 1);
            let after = (slot < last).then(|| slot + 1..=last);
            let rest = before.into_iter().chain(after);
            self.ranges.extend(rest.map(|slots| (slots, from.clone())));
        }
        if !self.nodes.contains(&to) {
            self.nodes.push(to.clone());
        }
        self.ranges.push((slot..=slot, to));
    }
}

impl fmt::Debug for SlotMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.ranges.iter().map(|(s, p)| (s, p)))
            .finish()
    }
}

fn list(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

fn slot(value: &Value) -> Option<u16> {
    redis::from_redis_value_ref(value).ok()
}

/// Resolves an advertised address. An empty host means the queried node's host; `?` means unknown.
fn parse_address(host: &str, port: u16, queried: &str) -> Option<Address> {
    let host = match host {
        "" if queried.starts_with('/') => return Some(Address::Unix(queried.into())),
        "" => queried.rsplit_once(':')?.0.trim_matches(['[', ']']),
        "?" => return None,
        host => host,
    };
    (port != 0).then(|| Address::Tcp {
        host: host.into(),
        port,
    })
}

/// Parses an error such as `MOVED 3999 127.0.0.1:6381`.
fn parse_moved(text: &str, queried: Option<&str>) -> Option<(u16, Address)> {
    let mut words = text.strip_prefix("MOVED ")?.split(' ');
    let slot = words.next()?.parse().ok()?;
    let (host, port) = words.next()?.rsplit_once(':')?;
    // This crate may have appended context to the message.
    let port = port.trim_end_matches(|c: char| !c.is_ascii_digit()).parse();
    let host = host.trim_matches(['[', ']']);
    let address = parse_address(host, port.ok()?, queried.unwrap_or_default())?;
    Some((slot, address))
}

/// Returns whether the error is a redirect or temporary cluster error, and the command was not
/// executed.
pub(crate) fn is_redirect(e: &Error) -> bool {
    const CODES: [&str; 5] = ["MOVED", "ASK", "TRYAGAIN", "READONLY", "CLUSTERDOWN"];
    e.outcome() == Outcome::NotApplied && e.server_code().is_some_and(|code| CODES.contains(&code))
}

/// Tracks the redirects of one call.
#[derive(Debug, Default)]
pub(crate) struct RedirectState {
    last_redirect: Option<Error>,
    times: u32,
}

impl RedirectState {
    /// Returns `None` if the call should be retried, or the final error. May sleep with exponential
    /// backoff before a retry.
    #[cold]
    pub(crate) fn on_error(
        &mut self,
        e: Error,
        target: &Target,
        deadline: Deadline,
    ) -> Option<Error> {
        let topology = target.topology();
        let changed = topology.on_error_reply(&e);
        if e.outcome() != Outcome::NotApplied || !topology.is_cluster() {
            return Some(e);
        }
        if deadline.remaining().is_zero() {
            // Prefer the redirect error, which is more informative than a timeout.
            return Some(self.last_redirect.take().unwrap_or(e));
        }
        if !is_redirect(&e) {
            return Some(e);
        }
        self.times += 1;
        // Back off in case two nodes redirect to each other.
        if !changed || self.times > MAX_REDIRECTS {
            let pause = exponential(self.times, INITIAL_BACKOFF, REFRESH_INTERVAL, 25);
            Interrupt::default().pause(pause.min(deadline.remaining()));
        }
        self.last_redirect = Some(e);
        None
    }
}

/// The client name and interrupt for a connection attempt.
#[derive(Clone, Copy)]
pub(super) struct DialContext<'a> {
    pub(super) name: &'a str,
    pub(super) interrupt: &'a Arc<Interrupt>,
}

impl DialContext<'_> {
    /// Delays an error that bypassed the circuit breaker, so that retrying callers do not spin.
    #[cold]
    fn delay_error(&self, e: Error, deadline: Deadline) -> Error {
        self.interrupt
            .pause(REFRESH_INTERVAL.min(deadline.remaining()));
        if self.interrupt.is_aborted() {
            return circuit_breaker::stopped(e.endpoint().unwrap_or_default());
        }
        e
    }
}

impl Connection {
    /// Connects to the server that owns the target's slot.
    ///
    /// `timeout` covers the circuit breaker, DNS, connecting, the handshake and cluster discovery.
    /// `interrupt` can abort each step and stays attached to the socket.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Stopped`] if interrupted, [`ErrorKind::Config`] if the database does
    /// not exist, [`ErrorKind::Protocol`] if the peer is not a Redis server, and otherwise
    /// [`ErrorKind::Connect`].
    pub(crate) fn dial(
        target: &Target,
        client_name: &str,
        interrupt: Option<&Arc<Interrupt>>,
        timeout: Duration,
    ) -> Result<Self> {
        target.process().check()?;
        let idle = Arc::default();
        let context = DialContext {
            name: client_name,
            interrupt: interrupt.unwrap_or(&idle),
        };
        let topology = target.topology();
        let deadline = Deadline::after(timeout);
        if !topology.is_cluster() {
            let mut c = Self::dial_any(target, context, timeout)?;
            if !c.is_in_cluster() {
                return Ok(c);
            }
            let loaded = topology.load_slots(&mut c, deadline.remaining());
            loaded.map_err(|e| context.delay_error(e, deadline))?;
            let owner = topology.owner(target.slot());
            if owner.is_some_and(|node| node.endpoint() == c.endpoint()) {
                return Ok(c);
            }
        }
        let mut node = topology.node(target, context, deadline)?;
        for _ in 0..MAX_REDIRECTS {
            let dial_timeout = (timeout / DIAL_TIMEOUT_DIVISOR).min(deadline.remaining());
            let e = match Self::dial_one(&node, context, RequiredRole::Primary, dial_timeout) {
                Err(e) if e.kind() == ErrorKind::Connect => e,
                done => return done,
            };
            topology.mark_stale();
            let next = topology.node(target, context, deadline)?;
            if next.endpoint() == node.endpoint() || deadline.remaining().is_zero() {
                return Err(e);
            }
            node = next;
        }
        let slot = target.slot();
        let description =
            format!("cannot connect to the owner of slot {slot} after {MAX_REDIRECTS} attempts");
        let e = Error::new(ErrorKind::Connect, "connect", description);
        Err(context.delay_error(e.with_endpoint(node.endpoint()), deadline))
    }

    /// Returns whether this connection's server owns the target's slot, or the owner is unknown.
    pub(crate) fn serves(&self, target: &Target) -> bool {
        let owner = target.topology().owner(target.slot());
        owner.is_none_or(|node| node.endpoint() == self.endpoint())
    }

    /// Connects to the first usable configured address.
    fn dial_any(target: &Target, context: DialContext<'_>, timeout: Duration) -> Result<Self> {
        if target.fallbacks().is_empty() {
            return Self::dial_one(target, context, RequiredRole::AnyNode, timeout);
        }
        let deadline = Deadline::after(timeout);
        let known = target.topology().map.lock().nodes.clone();
        let servers = target
            .addresses()
            .map(|address| target.with_address(address.clone()));
        let servers = by_preference(servers, |address| known.contains(address));
        let mut left = servers.len() as u32;
        let mut done = Self::dial_one(&servers[0], context, RequiredRole::AnyNode, timeout / left);
        for server in &servers[1..] {
            if !matches!(&done, Err(e) if e.kind() == ErrorKind::Connect) {
                break;
            }
            left -= 1;
            done = Self::dial_one(
                server,
                context,
                RequiredRole::AnyNode,
                deadline.remaining() / left,
            );
        }
        if let Ok(c) = &done
            && let Some(server) = servers.iter().find(|s| s.endpoint() == c.endpoint())
        {
            target.topology().map.lock().nodes = vec![server.address().clone()];
        }
        done
    }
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
    fn parses_cluster_slots_reply() {
        let node = |host: Value, port| Value::Array(vec![host, Value::Int(port), Value::Nil]);
        let text = |t: &str| Value::BulkString(t.into());
        let range = |first, last, nodes: Vec<Value>| {
            let slots = [Value::Int(first), Value::Int(last)];
            Value::Array(slots.into_iter().chain(nodes).collect())
        };
        let reply = Value::Array(vec![
            // Includes empty, nil and unknown (`?`) hosts.
            range(
                0,
                9,
                vec![node(text(""), 7000), node(text("10.0.0.2"), 7001)],
            ),
            range(10, 12, vec![node(Value::Nil, 7000)]),
            range(13, 13, vec![node(text("?"), 7002)]),
            range(20, 16_383, vec![node(text("redis-2"), 7001)]),
        ]);
        let map = SlotMap::read(&reply, "[::1]:7000").unwrap();
        let owner = |slot: u16| map.ranges.iter().find(|(s, _)| s.contains(&slot));
        let owner = |slot| owner(slot).map(|(_, address)| address.clone());
        let local = Some(at("::1", 7000));
        assert_eq!(
            [owner(0), owner(9), owner(12)],
            [local.clone(), local.clone(), local]
        );
        assert_eq!([owner(13), owner(15)], [None, None]);
        assert_eq!(owner(16_383), Some(at("redis-2", 7001)));
        let nodes = [at("::1", 7000), at("10.0.0.2", 7001), at("redis-2", 7001)];
        assert_eq!(map.nodes, nodes);

        for invalid in [Value::Okay, Value::Array(vec![Value::Int(1)]), Value::Nil] {
            assert!(SlotMap::read(&invalid, "a:1").is_none(), "{invalid:?}");
        }
    }

    #[test]
    fn redirect_updates_slot_owner() {
        let topology = Topology::default();
        topology.map.lock().ranges = vec![(0..=99, at("a", 1)), (100..=199, at("b", 1))];
        for (text, slot, owner) in [
            ("MOVED 50 10.0.0.9:7009", 50, Some(at("10.0.0.9", 7009))),
            ("MOVED 0 [::1]:7, extra context", 0, Some(at("::1", 7))),
            ("MOVED 99 :7009", 99, Some(at("10.0.0.1", 7009))),
            ("MOVED 300 b:1", 300, Some(at("b", 1))),
            // `ASK` must not change the owner.
            ("ASK 100 10.0.0.9:7009", 100, Some(at("b", 1))),
        ] {
            topology.on_error_reply(&error_reply(text));
            assert_eq!(topology.owner(slot), owner, "{text}");
            assert!(!topology.stale.load(Relaxed), "{text}");
        }
        for slot in [1, 49, 51, 98] {
            assert_eq!(topology.owner(slot), Some(at("a", 1)), "{slot}");
        }
        for text in [
            "MOVED",
            "MOVED 7 ?:7000",
            "CLUSTERDOWN it is",
            "READONLY you",
        ] {
            topology.stale.store(false, Relaxed);
            topology.on_error_reply(&error_reply(text));
            assert!(topology.stale.load(Relaxed), "{text}");
        }
    }
}
