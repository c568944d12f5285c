//! Which server has what. One by itself has everything. A cluster deals its keys out among its nodes, by
//! *slots*, and may deal them anew at any time; who has which is told by the nodes themselves.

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
/// The pause between two rounds of asking who has what, and the longest before a call is sent again.
const PAUSE: Duration = Duration::from_millis(250);
/// What one node may take to tell. There are others.
const TELLING: Duration = Duration::from_secs(1);
/// The share of a caller's time that one node may take to be reached: by then another may have its slots.
const SHARE: u32 = 3;
/// The first pause before somebody asks again for what is on its way from one node to another.
const MOMENT: Duration = Duration::from_millis(5);
/// How often in a row one call is sent from one node to another.
const HOPS: u32 = 4;

/// The servers behind one address, as far as they are known: no more than that address, until one of them says that
/// it is part of a cluster. Shared by all [targets](Target) that were made of it.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub(super) process: Process,
    map: Mutex<Map>,
    /// Whether there is a cluster. Never taken back.
    is_cluster: AtomicBool,
    /// Whether what is known may be wrong: somebody was not let in where they were sent.
    in_doubt: AtomicBool,
    /// Held by whoever asks the nodes, and since when the last answers are there.
    asking: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct Map {
    /// What each node takes writes for.
    shares: Vec<(RangeInclusive<u16>, Place)>,
    /// All that can be asked, replicas too.
    nodes: Vec<Place>,
}

impl Topology {
    pub(super) fn is_cluster(&self) -> bool {
        self.is_cluster.load(Relaxed)
    }

    /// Where a slot is, as far as is known.
    fn owner(&self, slot: u16) -> Option<Place> {
        let map = self.map.lock();
        let share = map.shares.iter().find(|(slots, _)| slots.contains(&slot));
        share.map(|(_, place)| place.clone())
    }

    /// Takes note of what a server's refusal says about who has what. Returns whether that was news.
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
            // `ASK` is about one key on its way, which is refused by its new node until all are there.
            _ => {}
        }
        false
    }

    fn doubt(&self) {
        self.in_doubt.store(true, Relaxed);
    }

    /// Asks one node after another until one tells who has what, where that is in doubt. Others who want to know
    /// wait for the answer.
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
        // All that are known may have gone, and others be found under the names that were given.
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

    /// Asks a node who has what.
    ///
    /// # Errors
    ///
    /// It does not tell, or what it says is no good: it has lost touch with the others.
    fn learn(&self, c: &mut Connection, timeout: Duration) -> Result<()> {
        let info = redis::cmd("CLUSTER").arg("INFO").take();
        let slots = redis::cmd("CLUSTER").arg("SLOTS").take();
        let mut answers = c.pipeline(&[info, slots], timeout)?.into_iter();
        let (info, slots) = (answers.next(), answers.next());
        // What may not be asked says nothing against it.
        let info = info.and_then(|info| redis::from_redis_value::<String>(info.ok()?).ok());
        let says = |what| info.as_ref().is_some_and(|info| info.contains(what));
        if says("cluster_state:fail") {
            let e = Error::server(
                "connect",
                b"CLUSTERDOWN the node has lost touch with others",
            );
            return Err(e.of_kind(ErrorKind::Connect).at(c.endpoint()));
        }
        let odd = || {
            Error::new(
                ErrorKind::Protocol,
                "connect",
                "CLUSTER SLOTS was answered oddly",
            )
        };
        let map = if says("cluster_known_nodes:1\r") {
            Map::of_one(c.endpoint())
        } else {
            let slots = slots.ok_or_else(odd)?.map_err(|e| {
                let grant =
                    "the nodes of a cluster tell who has what only to who has +cluster|slots";
                let what = format!("{}: {grant}", e.message());
                e.saying(what)
            })?;
            Map::read(&slots, c.endpoint())
        };
        *self.map.lock() = map.ok_or_else(odd)?;
        self.is_cluster.store(true, Relaxed);
        Ok(())
    }

    /// The node that has what a target is about. Asks for it where that is in doubt.
    fn node(&self, target: &Target, caller: Caller<'_>, by: Deadline) -> Result<Target> {
        let slot = target.slot();
        if self.owner(slot).is_none() {
            self.doubt();
        }
        self.settle(target, caller, by);
        let owner = self.owner(slot).map(|place| target.at(place));
        owner.ok_or_else(|| {
            let what = format!("no node of the cluster has slot {slot}");
            let e = Error::new(ErrorKind::Connect, "connect", what);
            caller.held_up(e.at(target.endpoint()), by)
        })
    }
}

impl Target {
    /// Says in an error which server it came from, unless it says so, and takes note of what it tells about who has
    /// what.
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

    /// Does something within `by`, and again where a cluster sends us on.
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

    /// Whether it is one of several servers that share the keys, as far as is known.
    pub(crate) fn is_in_cluster(&self) -> bool {
        self.topology().is_cluster()
    }

    /// Whether one server has what either is about, as far as is known.
    pub(crate) fn is_beside(&self, other: &Self) -> bool {
        let topology = self.topology();
        self.slot() == other.slot() || topology.owner(self.slot()) == topology.owner(other.slot())
    }

    /// One for each server that has anything: only this, unless it is known to be a cluster.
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

    /// Why the server that has what this is about cannot be reached, while it cannot.
    pub(crate) fn down(&self) -> Option<String> {
        if let Err(e) = self.process().check() {
            return Some(e.to_string());
        }
        if let Some(node) = self.topology().owner(self.slot()) {
            return Gate::of(&self.at(node)).down();
        }
        // Of several any will do.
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

/// Those first that are not known to be out of reach, and of these the one that did the last time: that another is out
/// of reach is forgotten after a while.
fn in_turn(servers: impl Iterator<Item = Target>, did: impl Fn(&Place) -> bool) -> Vec<Target> {
    let mut servers: Vec<_> = servers.collect();
    servers.sort_by_cached_key(|server| (Gate::of(server).down().is_some(), !did(server.place())));
    servers
}

impl Map {
    /// A node that knows no other has everything. It is where it was asked, whatever it says: the way there may lead
    /// through a port that it does not know of.
    fn of_one(endpoint: &str) -> Option<Self> {
        let port = endpoint.rsplit_once(':').and_then(|(_, p)| p.parse().ok());
        let here = place("", port.unwrap_or_default(), endpoint)?;
        Some(Self {
            shares: vec![(0..=LAST_SLOT, here.clone())],
            nodes: vec![here],
        })
    }

    /// Reads the answer of the node at `endpoint`; `None` when it is no such answer.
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

    /// One slot is another node's now.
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

/// Where a node says that another is. One that does not know its own name is where it was asked; `None` where it
/// does not know the other's.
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

/// What `MOVED 3999 127.0.0.1:6381` says.
fn moved(text: &str, asked: Option<&str>) -> Option<(u16, Place)> {
    let mut words = text.strip_prefix("MOVED ")?.split(' ');
    let slot = words.next()?.parse().ok()?;
    let (host, port) = words.next()?.rsplit_once(':')?;
    // words of ours may follow
    let port = port.trim_end_matches(|c: char| !c.is_ascii_digit()).parse();
    let host = host.trim_matches(['[', ']']);
    let place = place(host, port.ok()?, asked.unwrap_or_default())?;
    Some((slot, place))
}

/// Whether a node of a cluster has refused something, of which nothing was done, that another may do, or the same in
/// a moment.
pub(crate) fn is_sent_on(e: &Error) -> bool {
    const CODES: [&str; 5] = ["MOVED", "ASK", "TRYAGAIN", "READONLY", "CLUSTERDOWN"];
    e.outcome() == Outcome::NotApplied && e.server_code().is_some_and(|code| CODES.contains(&code))
}

/// The way of a call that a cluster may send from node to node: to be told how each try went.
#[derive(Debug, Default)]
pub(crate) struct Detour {
    /// Why it was sent on.
    refusal: Option<Error>,
    /// How often that was.
    times: u32,
}

impl Detour {
    /// The error that the call ends with; `None` when it is to be made again, within `by`, for another node has what it
    /// is about, or will have it in a moment. Nothing was changed then. Blocks for some milliseconds in between, and for
    /// longer the longer that takes.
    #[cold]
    pub(crate) fn end(&mut self, e: Error, target: &Target, by: Deadline) -> Option<Error> {
        let topology = target.topology();
        let is_news = topology.heed(&e);
        if e.outcome() != Outcome::NotApplied || !topology.is_cluster() {
            return Some(e);
        }
        if by.left().is_zero() {
            // That the time is over tells less than what it went by with.
            return Some(self.refusal.take().unwrap_or(e));
        }
        if !is_sent_on(&e) {
            return Some(e);
        }
        self.times += 1;
        // Two nodes may each say that the other has it.
        if !is_news || self.times > HOPS {
            let pause = exponential(self.times, MOMENT, PAUSE, 25);
            Interrupt::default().pause(pause.min(by.left()));
        }
        self.refusal = Some(e);
        None
    }
}

/// Who connects.
#[derive(Clone, Copy)]
pub(super) struct Caller<'a> {
    /// What the server is to call the connection.
    pub(super) name: &'a str,
    /// Ends every wait.
    pub(super) interrupt: &'a Arc<Interrupt>,
}

impl Caller<'_> {
    /// What a dial ends with that no gate has held up: a while later, for whoever fails to connect tries again at once.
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
    /// Connects to whoever has what the target is about, within `timeout`, all included: the wait for a turn while
    /// the server is down, name resolution, connecting, the handshake, and, of a cluster, finding out who that is.
    /// `interrupt` can end each of these, and is left attached to the socket, so that it can end reads as well.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Stopped`] when the interrupt was cut; otherwise [`ErrorKind::Connect`],
    /// [`ErrorKind::Config`] (no such database) or [`ErrorKind::Protocol`] (not a Redis server).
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
        let what = "its nodes send us from one to another";
        let e = Error::new(ErrorKind::Connect, "connect", what);
        Err(caller.held_up(e.at(node.endpoint()), by))
    }

    /// Whether it leads to whoever has what a target is about, as far as is known.
    pub(crate) fn serves(&self, target: &Target) -> bool {
        let owner = target.topology().owner(target.slot());
        owner.is_none_or(|node| node.endpoint() == self.endpoint())
    }

    /// Connects to the first of the given places that will do.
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
    fn a_node_tells_who_has_what() {
        let node = |host: Value, port| Value::Array(vec![host, Value::Int(port), Value::Nil]);
        let text = |t: &str| Value::BulkString(t.into());
        let share = |first, last, nodes: Vec<Value>| {
            let slots = [Value::Int(first), Value::Int(last)];
            Value::Array(slots.into_iter().chain(nodes).collect())
        };
        let answer = Value::Array(vec![
            // it knows neither its own name nor one of the others'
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
    fn a_refusal_tells_where_a_slot_has_gone() {
        let topology = Topology::default();
        topology.map.lock().shares = vec![(0..=99, at("a", 1)), (100..=199, at("b", 1))];
        for (text, slot, owner) in [
            ("MOVED 50 10.0.0.9:7009", 50, Some(at("10.0.0.9", 7009))),
            ("MOVED 0 [::1]:7, as we were told", 0, Some(at("::1", 7))),
            ("MOVED 99 :7009", 99, Some(at("10.0.0.1", 7009))),
            ("MOVED 300 b:1", 300, Some(at("b", 1))),
            // one key of it, for the moment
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
