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
    Connection, Deadline, Interrupt,
    gate::{self, Gate},
    handshake::Whom,
    target::{Place, Target},
};
use crate::{
    Result,
    backoff::exponential,
    clock,
    error::{Error, ErrorKind, Outcome},
    fork::Process,
};

const LAST_SLOT: u16 = 16_383;
/// Minimum interval between slot map refreshes, and maximum backoff after a redirect.
const PAUSE: Duration = Duration::from_millis(250);
/// Timeout for fetching the slot map from one node.
const TELLING: Duration = Duration::from_secs(1);
/// Connecting to one node may use the timeout divided by this, leaving time to try its successor.
const SHARE: u32 = 3;
/// Initial backoff while a slot is migrating.
const MOMENT: Duration = Duration::from_millis(5);
/// Maximum number of redirects followed without backing off.
const HOPS: u32 = 4;

/// The known servers behind a configured address, shared by all [targets](Target) derived from it.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub(super) process: Process,
    map: Mutex<Map>,
    /// Never reset once set.
    is_cluster: AtomicBool,
    /// Whether the slot map may be stale.
    in_doubt: AtomicBool,
    /// Serializes refreshes and holds the time of the last one.
    asking: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Map {
    /// Slot ranges and their primaries.
    shares: Vec<(RangeInclusive<u16>, Place)>,
    /// All nodes, including replicas.
    nodes: Vec<Place>,
}

impl Topology {
    pub(super) fn is_cluster(&self) -> bool {
        self.is_cluster.load(Relaxed)
    }

    fn owner(&self, slot: u16) -> Option<Place> {
        let map = self.map.lock();
        let share = map.shares.iter().find(|(slots, _)| slots.contains(&slot));
        share.map(|(_, place)| place.clone())
    }

    /// Updates the topology from an error reply. Returns whether a slot's owner changed.
    #[cold]
    pub(super) fn heed(&self, refusal: &Error) -> bool {
        match refusal.server_code() {
            Some("MOVED") => {
                self.is_cluster.store(true, Relaxed);
                if let Some((slot, place)) = moved(refusal.message(), refusal.endpoint()) {
                    let is_news = self.owner(slot).as_ref() != Some(&place);
                    if is_news {
                        self.map.lock().give(slot, place);
                    }
                    return is_news;
                }
                self.doubt();
            }
            Some("READONLY" | "CLUSTERDOWN") => self.doubt(),
            // `ASK` concerns one key during a migration. The slot's owner has not changed yet.
            _ => {}
        }
        false
    }

    fn doubt(&self) {
        self.in_doubt.store(true, Relaxed);
    }

    /// Refreshes a stale slot map from the first node that replies. Concurrent callers wait for the
    /// result.
    fn settle(&self, target: &Target, caller: Caller<'_>, by: Deadline) {
        if !self.in_doubt.load(Relaxed) {
            return;
        }
        let Some(mut asked) = self.asking.try_lock_for(by.left()) else {
            return;
        };
        let fresh = asked.is_some_and(|at| clock::now().saturating_duration_since(at) < PAUSE);
        if fresh || !self.in_doubt.swap(false, Relaxed) {
            return;
        }
        let mut nodes = self.map.lock().nodes.clone();
        // All known nodes may be gone while the configured names resolve to new ones.
        let given = target.places().filter(|place| !nodes.contains(place));
        nodes.extend(given.cloned().collect::<Vec<_>>());
        let nodes = in_turn(nodes.into_iter().map(|place| target.at(place)), |_| true);
        let told = nodes.iter().any(|node| {
            let timeout = by.left().min(TELLING);
            let there = Connection::dial_one(node, caller, Whom::Node, timeout);
            there.is_ok_and(|mut c| self.learn(&mut c, timeout).is_ok())
        });
        if !told {
            self.doubt();
        }
        *asked = Some(clock::now());
    }

    /// Loads the slot map from a node.
    ///
    /// # Errors
    ///
    /// Fails if the request fails or the node reports `cluster_state:fail`.
    fn learn(&self, c: &mut Connection, timeout: Duration) -> Result<()> {
        let info = redis::cmd("CLUSTER").arg("INFO").take();
        let slots = redis::cmd("CLUSTER").arg("SLOTS").take();
        let mut answers = c.pipeline(&[info, slots], timeout)?.into_iter();
        let (info, slots) = (answers.next(), answers.next());
        // `CLUSTER INFO` is optional, because the ACL may deny it.
        let info = info.and_then(|info| redis::from_redis_value::<String>(info.ok()?).ok());
        let says = |what| info.as_ref().is_some_and(|info| info.contains(what));
        if says("cluster_state:fail") {
            let e = Error::server(
                "connect",
                b"CLUSTERDOWN the node reports cluster_state:fail",
            );
            return Err(e.of_kind(ErrorKind::Connect).at(c.endpoint()));
        }
        let odd = || {
            Error::new(
                ErrorKind::Protocol,
                "connect",
                "unexpected reply to CLUSTER SLOTS",
            )
        };
        let map = if says("cluster_known_nodes:1\r") {
            Map::of_one(c.endpoint())
        } else {
            let slots = slots.ok_or_else(odd)?.map_err(|e| {
                let grant = "cluster discovery requires the ACL permission +cluster|slots";
                let what = format!("{}: {grant}", e.message());
                e.saying(what)
            })?;
            Map::read(&slots, c.endpoint())
        };
        *self.map.lock() = map.ok_or_else(odd)?;
        self.is_cluster.store(true, Relaxed);
        Ok(())
    }

    /// Returns the owner of the target's slot, refreshing the slot map if necessary.
    fn node(&self, target: &Target, caller: Caller<'_>, by: Deadline) -> Result<Target> {
        let slot = target.slot();
        if self.owner(slot).is_none() {
            self.doubt();
        }
        self.settle(target, caller, by);
        let owner = self.owner(slot).map(|place| target.at(place));
        owner.ok_or_else(|| {
            let what = format!("no cluster node serves slot {slot}");
            let e = Error::new(ErrorKind::Connect, "connect", what);
            caller.held_up(e.at(target.endpoint()), by)
        })
    }
}

impl Target {
    /// Adds the endpoint to an error if it has none, and updates the topology from the error.
    #[cold]
    pub(crate) fn about(&self, e: Error) -> Error {
        let e = match (e.endpoint(), self.topology().owner(self.slot())) {
            (Some(_), _) => e,
            (None, Some(node)) => e.at(node.endpoint()),
            (None, None) => e.at(self.endpoint()),
        };
        self.topology().heed(&e);
        e
    }

    /// Runs `f`, retrying on cluster redirects until the deadline.
    pub(crate) fn follow<T>(&self, by: Deadline, mut f: impl FnMut() -> Result<T>) -> Result<T> {
        let mut detour = Detour::default();
        loop {
            let e = match f() {
                Err(e) => e,
                done => return done,
            };
            if let Some(e) = detour.end(e, self, by) {
                return Err(e);
            }
        }
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.topology().is_cluster()
    }

    /// Returns whether both targets map to the same server.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        let topology = self.topology();
        self.slot() == other.slot() || topology.owner(self.slot()) == topology.owner(other.slot())
    }

    /// Returns one target per primary, or just this target outside a cluster.
    pub(crate) fn nodes(&self) -> Vec<Arc<Self>> {
        let map = self.topology().map.lock();
        let mut firsts: Vec<&(RangeInclusive<u16>, Place)> = Vec::new();
        for share in &map.shares {
            if !firsts.iter().any(|(_, place)| *place == share.1) {
                firsts.push(share);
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
    pub(crate) fn down(&self) -> Option<String> {
        if let Err(e) = self.process().check() {
            return Some(e.to_string());
        }
        if let Some(node) = self.topology().owner(self.slot()) {
            return Gate::of(&self.at(node)).down();
        }
        // With several addresses, report an outage only if all are down.
        let mut all = self
            .places()
            .map(|place| Gate::of(&self.at(place.clone())).down());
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
fn in_turn(servers: impl Iterator<Item = Target>, did: impl Fn(&Place) -> bool) -> Vec<Target> {
    let mut servers: Vec<_> = servers.collect();
    servers.sort_by_cached_key(|server| (Gate::of(server).down().is_some(), !did(server.place())));
    servers
}

impl Map {
    /// Builds the map of a single-node cluster. Uses the dialled endpoint, because port forwarding
    /// can make the advertised one wrong.
    fn of_one(endpoint: &str) -> Option<Self> {
        let port = endpoint.rsplit_once(':').and_then(|(_, p)| p.parse().ok());
        let here = place("", port.unwrap_or_default(), endpoint)?;
        Some(Self {
            shares: vec![(0..=LAST_SLOT, here.clone())],
            nodes: vec![here],
        })
    }

    /// Parses a `CLUSTER SLOTS` reply from the node at `endpoint`.
    fn read(slots: &Value, endpoint: &str) -> Option<Self> {
        let mut map = Self::default();
        for share in list(slots)? {
            let [first, last, nodes @ ..] = list(share)? else {
                return None;
            };
            let (first, last) = (slot(first)?, slot(last)?);
            for (i, node) in nodes.iter().enumerate() {
                let [host, port, ..] = list(node)? else {
                    return None;
                };
                let port: u16 = redis::from_redis_value_ref(port).ok()?;
                let host: Option<String> = redis::from_redis_value_ref(host).ok()?;
                let Some(place) = place(host.as_deref().unwrap_or(""), port, endpoint) else {
                    continue;
                };
                if i == 0 {
                    map.shares.push((first..=last, place.clone()));
                }
                if !map.nodes.contains(&place) {
                    map.nodes.push(place);
                }
            }
        }
        Some(map)
    }

    fn give(&mut self, slot: u16, to: Place) {
        let old = self
            .shares
            .iter()
            .position(|(slots, _)| slots.contains(&slot));
        if let Some((slots, from)) = old.map(|i| self.shares.swap_remove(i)) {
            let (first, last) = slots.into_inner();
            let before = (first < slot).then(|| first..=slot - 1);
            let after = (slot < last).then(|| slot + 1..=last);
            let rest = before.into_iter().chain(after);
            self.shares.extend(rest.map(|slots| (slots, from.clone())));
        }
        if !self.nodes.contains(&to) {
            self.nodes.push(to.clone());
        }
        self.shares.push((slot..=slot, to));
    }
}

impl fmt::Debug for Map {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map()
            .entries(self.shares.iter().map(|(s, p)| (s, p)))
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
fn place(host: &str, port: u16, asked: &str) -> Option<Place> {
    let host = match host {
        "" if asked.starts_with('/') => return Some(Place::Unix(asked.into())),
        "" => asked.rsplit_once(':')?.0.trim_matches(['[', ']']),
        "?" => return None,
        host => host,
    };
    (port != 0).then(|| Place::Tcp {
        host: host.into(),
        port,
    })
}

/// Parses an error such as `MOVED 3999 127.0.0.1:6381`.
fn moved(text: &str, asked: Option<&str>) -> Option<(u16, Place)> {
    let mut words = text.strip_prefix("MOVED ")?.split(' ');
    let slot = words.next()?.parse().ok()?;
    let (host, port) = words.next()?.rsplit_once(':')?;
    // This crate may have appended context to the message.
    let port = port.trim_end_matches(|c: char| !c.is_ascii_digit()).parse();
    let host = host.trim_matches(['[', ']']);
    let place = place(host, port.ok()?, asked.unwrap_or_default())?;
    Some((slot, place))
}

/// Returns whether the error is a redirect or temporary cluster error, and the command was not
/// executed.
pub(crate) fn is_sent_on(e: &Error) -> bool {
    const CODES: [&str; 5] = ["MOVED", "ASK", "TRYAGAIN", "READONLY", "CLUSTERDOWN"];
    e.outcome() == Outcome::NotApplied && e.server_code().is_some_and(|code| CODES.contains(&code))
}

/// Tracks the redirects of one call.
#[derive(Debug, Default)]
pub(crate) struct Detour {
    refusal: Option<Error>,
    times: u32,
}

impl Detour {
    /// Returns `None` if the call should be retried, or the final error. May sleep with exponential
    /// backoff before a retry.
    #[cold]
    pub(crate) fn end(&mut self, e: Error, target: &Target, by: Deadline) -> Option<Error> {
        let topology = target.topology();
        let is_news = topology.heed(&e);
        if e.outcome() != Outcome::NotApplied || !topology.is_cluster() {
            return Some(e);
        }
        if by.left().is_zero() {
            // Prefer the redirect error, which is more informative than a timeout.
            return Some(self.refusal.take().unwrap_or(e));
        }
        if !is_sent_on(&e) {
            return Some(e);
        }
        self.times += 1;
        // Back off in case two nodes redirect to each other.
        if !is_news || self.times > HOPS {
            let pause = exponential(self.times, MOMENT, PAUSE, 25);
            Interrupt::default().pause(pause.min(by.left()));
        }
        self.refusal = Some(e);
        None
    }
}

/// The client name and interrupt for a connection attempt.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    pub(super) name: &'a str,
    pub(super) interrupt: &'a Arc<Interrupt>,
}

impl Caller<'_> {
    /// Delays an error that bypassed the circuit breaker, so that retrying callers do not spin.
    #[cold]
    fn held_up(&self, e: Error, by: Deadline) -> Error {
        self.interrupt.pause(PAUSE.min(by.left()));
        if self.interrupt.is_cut() {
            return gate::stopped(e.endpoint().unwrap_or_default());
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
        let caller = Caller {
            name: client_name,
            interrupt: interrupt.unwrap_or(&idle),
        };
        let topology = target.topology();
        let by = Deadline::after(timeout);
        if !topology.is_cluster() {
            let mut c = Self::dial_any(target, caller, timeout)?;
            if !c.is_in_cluster() {
                return Ok(c);
            }
            let learnt = topology.learn(&mut c, by.left());
            learnt.map_err(|e| caller.held_up(e, by))?;
            let owner = topology.owner(target.slot());
            if owner.is_some_and(|node| node.endpoint() == c.endpoint()) {
                return Ok(c);
            }
        }
        let mut node = topology.node(target, caller, by)?;
        for _ in 0..HOPS {
            let share = (timeout / SHARE).min(by.left());
            let e = match Self::dial_one(&node, caller, Whom::Primary, share) {
                Err(e) if e.kind() == ErrorKind::Connect => e,
                done => return done,
            };
            topology.doubt();
            let next = topology.node(target, caller, by)?;
            if next.endpoint() == node.endpoint() || by.left().is_zero() {
                return Err(e);
            }
            node = next;
        }
        let slot = target.slot();
        let what = format!("cannot connect to the owner of slot {slot} after {HOPS} attempts");
        let e = Error::new(ErrorKind::Connect, "connect", what);
        Err(caller.held_up(e.at(node.endpoint()), by))
    }

    /// Returns whether this connection's server owns the target's slot, or the owner is unknown.
    pub(crate) fn serves(&self, target: &Target) -> bool {
        let owner = target.topology().owner(target.slot());
        owner.is_none_or(|node| node.endpoint() == self.endpoint())
    }

    /// Connects to the first usable configured address.
    fn dial_any(target: &Target, caller: Caller<'_>, timeout: Duration) -> Result<Self> {
        if target.others().is_empty() {
            return Self::dial_one(target, caller, Whom::Node, timeout);
        }
        let by = Deadline::after(timeout);
        let known = target.topology().map.lock().nodes.clone();
        let servers = target.places().map(|place| target.at(place.clone()));
        let servers = in_turn(servers, |place| known.contains(place));
        let mut left = servers.len() as u32;
        let mut done = Self::dial_one(&servers[0], caller, Whom::Node, timeout / left);
        for server in &servers[1..] {
            if !matches!(&done, Err(e) if e.kind() == ErrorKind::Connect) {
                break;
            }
            left -= 1;
            done = Self::dial_one(server, caller, Whom::Node, by.left() / left);
        }
        if let Ok(c) = &done
            && let Some(server) = servers.iter().find(|s| s.endpoint() == c.endpoint())
        {
            target.topology().map.lock().nodes = vec![server.place().clone()];
        }
        done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str, port: u16) -> Place {
        let host = host.into();
        Place::Tcp { host, port }
    }

    fn refusal(text: &str) -> Error {
        Error::server("read", text.as_bytes()).at("10.0.0.1:7000")
    }

    #[test]
    fn parses_cluster_slots_reply() {
        let node = |host: Value, port| Value::Array(vec![host, Value::Int(port), Value::Nil]);
        let text = |t: &str| Value::BulkString(t.into());
        let share = |first, last, nodes: Vec<Value>| {
            let slots = [Value::Int(first), Value::Int(last)];
            Value::Array(slots.into_iter().chain(nodes).collect())
        };
        let answer = Value::Array(vec![
            // Includes empty, nil and unknown (`?`) hosts.
            share(
                0,
                9,
                vec![node(text(""), 7000), node(text("10.0.0.2"), 7001)],
            ),
            share(10, 12, vec![node(Value::Nil, 7000)]),
            share(13, 13, vec![node(text("?"), 7002)]),
            share(20, 16_383, vec![node(text("redis-2"), 7001)]),
        ]);
        let map = Map::read(&answer, "[::1]:7000").unwrap();
        let owner = |slot: u16| map.shares.iter().find(|(s, _)| s.contains(&slot));
        let owner = |slot| owner(slot).map(|(_, place)| place.clone());
        let here = Some(at("::1", 7000));
        assert_eq!(
            [owner(0), owner(9), owner(12)],
            [here.clone(), here.clone(), here]
        );
        assert_eq!([owner(13), owner(15)], [None, None]);
        assert_eq!(owner(16_383), Some(at("redis-2", 7001)));
        let nodes = [at("::1", 7000), at("10.0.0.2", 7001), at("redis-2", 7001)];
        assert_eq!(map.nodes, nodes);

        for odd in [Value::Okay, Value::Array(vec![Value::Int(1)]), Value::Nil] {
            assert!(Map::read(&odd, "a:1").is_none(), "{odd:?}");
        }
    }

    #[test]
    fn redirect_updates_slot_owner() {
        let topology = Topology::default();
        topology.map.lock().shares = vec![(0..=99, at("a", 1)), (100..=199, at("b", 1))];
        for (text, slot, owner) in [
            ("MOVED 50 10.0.0.9:7009", 50, Some(at("10.0.0.9", 7009))),
            ("MOVED 0 [::1]:7, extra context", 0, Some(at("::1", 7))),
            ("MOVED 99 :7009", 99, Some(at("10.0.0.1", 7009))),
            ("MOVED 300 b:1", 300, Some(at("b", 1))),
            // `ASK` must not change the owner.
            ("ASK 100 10.0.0.9:7009", 100, Some(at("b", 1))),
        ] {
            topology.heed(&refusal(text));
            assert_eq!(topology.owner(slot), owner, "{text}");
            assert!(!topology.in_doubt.load(Relaxed), "{text}");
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
            topology.in_doubt.store(false, Relaxed);
            topology.heed(&refusal(text));
            assert!(topology.in_doubt.load(Relaxed), "{text}");
        }
    }
}
