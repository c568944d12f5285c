//! DNS resolution with a deadline. The system resolver cannot be interrupted, so each lookup runs on
//! its own thread. A shared thread would let one name delay the others.

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::Arc,
    time::{Duration, Instant},
};

use super::interrupt::Interrupt;
use crate::{
    base::{
        clock,
        fork::PerProcess,
        sync::{Mutex, OnceLock},
        thread::{ThreadRole, spawn},
    },
    config::Address,
};

/// How long a result is reused, so that the steps of one connection attempt need one lookup.
const REUSE_TIME: Duration = Duration::from_millis(500);

type Lookup = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

static RESOLVER: PerProcess<Resolver> = PerProcess::new();

/// Returns the distinct addresses of a name. Returns none if `address` is not a name or the lookup fails.
pub(in crate::net) fn addresses_of(
    address: &Address,
    deadline: Instant,
    interrupt: &Arc<Interrupt>,
) -> Vec<Address> {
    let Address::Tcp { host, port } = address else {
        return Vec::new();
    };
    if host.parse::<IpAddr>().is_ok() {
        return Vec::new();
    }

    let mut found = resolve(host, *port, deadline, interrupt).unwrap_or_default();
    found.sort_unstable();
    found.dedup();
    let resolved = |socket| Address::Resolved {
        host: Arc::clone(host),
        socket,
    };
    found.into_iter().map(resolved).collect()
}

/// Returns whether the addresses of a name may be different servers. One IPv4 and one IPv6 address are one server.
pub(in crate::net) fn are_several_servers(addresses: &[Address]) -> bool {
    let is_ipv4 = |a: &&Address| matches!(a, Address::Resolved { socket, .. } if socket.is_ipv4());
    let ipv4 = addresses.iter().filter(is_ipv4).count();
    ipv4 > 1 || addresses.len() - ipv4 > 1
}

/// Resolves `host` to at least one address. IP literals need no lookup.
///
/// Blocks until `deadline` at most, or until interrupted.
pub(crate) fn resolve(
    host: &str,
    port: u16,
    deadline: Instant,
    interrupt: &Arc<Interrupt>,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }
    let resolver = RESOLVER.get_or_init(|| Resolver::new(system_lookup));
    resolver.join(host, port)?.wait(deadline, interrupt)
}

fn system_lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    #[cfg(all(test, not(loom)))]
    if let Some(found) = test_names::lookup(host) {
        return Ok(found);
    }
    Ok((host, port).to_socket_addrs()?.collect())
}

struct Resolver {
    lookup: Lookup,
    jobs: Mutex<Vec<Arc<LookupJob>>>,
}

impl Resolver {
    fn new(lookup: Lookup) -> Self {
        Self {
            lookup,
            jobs: Mutex::default(),
        }
    }

    /// Returns the running or recent lookup of a name, or starts one.
    fn join(&self, host: &str, port: u16) -> io::Result<Arc<LookupJob>> {
        let mut jobs = self.jobs.lock();
        let now = clock::now();
        jobs.retain(|job| {
            job.result
                .get()
                .is_none_or(|(at, _)| now < *at + REUSE_TIME)
        });
        if let Some(job) = jobs.iter().find(|j| &*j.host == host && j.port == port) {
            return Ok(Arc::clone(job));
        }

        let job = LookupJob::new(host, port);
        let running = Arc::clone(&job);
        let lookup = self.lookup;
        spawn(ThreadRole::Background("resolver"), move || {
            running.run(lookup);
        })
        .map_err(io::Error::other)?;
        jobs.push(Arc::clone(&job));
        Ok(job)
    }
}

/// One lookup, shared by all callers for the same host and port.
struct LookupJob {
    host: Box<str>,
    port: u16,
    /// The time of completion and the result.
    result: OnceLock<(Instant, io::Result<Vec<SocketAddr>>)>,
    waiting: Mutex<Vec<Arc<Interrupt>>>,
}

impl LookupJob {
    fn new(host: &str, port: u16) -> Arc<Self> {
        Arc::new(Self {
            host: host.into(),
            port,
            result: OnceLock::new(),
            waiting: Mutex::default(),
        })
    }

    fn run(&self, lookup: Lookup) {
        let mut result = lookup(&self.host, self.port);
        if result.as_ref().is_ok_and(Vec::is_empty) {
            result = Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the name has no address",
            ));
        }

        self.result.get_or_init(|| (clock::now(), result));
        for waiter in self.waiting.lock().drain(..) {
            waiter.wake();
        }
    }

    fn wait(&self, deadline: Instant, interrupt: &Arc<Interrupt>) -> io::Result<Vec<SocketAddr>> {
        self.waiting.lock().push(Arc::clone(interrupt));
        loop {
            let seen = interrupt.wakes();
            match self.result.get() {
                Some((_, Ok(found))) => return Ok(found.clone()),
                Some((_, Err(e))) => return Err(io::Error::new(e.kind(), e.to_string())),
                None if interrupt.is_aborted() => return Err(io::Error::other("interrupted")),
                None if clock::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
                None => interrupt.wait(seen, deadline),
            }
        }
    }
}

/// Names that tests define.
#[cfg(all(test, not(loom)))]
pub(in crate::net) mod test_names {
    use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

    use super::{Interrupt, Mutex};

    static NAMES: Mutex<BTreeMap<&str, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

    /// A name without addresses takes 10 s to fail.
    pub(in crate::net) fn define(name: &'static str, addresses: &[SocketAddr]) {
        NAMES.lock().insert(name, addresses.into());
    }

    pub(super) fn lookup(name: &str) -> Option<Vec<SocketAddr>> {
        let found = NAMES.lock().get(name).cloned()?;
        if found.is_empty() {
            Interrupt::default().pause(Duration::from_secs(10));
        }
        Some(found)
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        thread,
    };

    use super::*;
    use crate::{base::sync::Condvar, net::transport::STOP};

    const LONG: Duration = Duration::from_secs(20);
    const SHORT: Duration = Duration::from_millis(30);

    fn resolved(host: &str) -> io::Result<Vec<SocketAddr>> {
        resolve(host, 7, clock::now() + LONG, &Arc::default())
    }

    #[test]
    fn resolves_host_names_and_ip_literals() {
        assert_eq!(resolved("::1").unwrap(), ["[::1]:7".parse().unwrap()]);
        assert_eq!(
            resolved("127.0.0.1").unwrap(),
            ["127.0.0.1:7".parse().unwrap()]
        );
        let local = resolved("localhost").unwrap();
        assert!(local.iter().all(|a| a.ip().is_loopback() && a.port() == 7));
        resolved("name with spaces.invalid").unwrap_err();
    }

    #[test]
    fn blocked_lookup_honours_deadlines_and_is_shared() {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        static GATE: (Mutex<bool>, Condvar) = (Mutex::new(false), Condvar::new());

        let resolver = Resolver::new(|_, port| {
            STARTED.fetch_add(1, Ordering::SeqCst);
            let mut open = GATE.0.lock();
            while !*open {
                GATE.1.wait(&mut open);
            }
            Ok(vec![([127, 0, 0, 1], port).into()])
        });
        let request =
            |host, time, i: &Arc<Interrupt>| resolver.join(host, 1)?.wait(clock::now() + time, i);
        let idle = Arc::default();

        thread::scope(|s| {
            let spawn_caller = || s.spawn(|| request("stuck", LONG, &Arc::default()));
            let mut callers = vec![spawn_caller()];
            while STARTED.load(Ordering::SeqCst) == 0 {
                thread::yield_now();
            }

            let e = request("stuck", SHORT, &idle).unwrap_err();
            assert_eq!(e.kind(), io::ErrorKind::TimedOut);
            let stopped = Arc::new(Interrupt::default());
            stopped.set(STOP);
            request("stuck", LONG, &stopped).unwrap_err();

            callers.extend((0..4).map(|_| spawn_caller()));
            let job = resolver.join("stuck", 1).unwrap();

            // The two callers that already returned are still listed.
            while job.waiting.lock().len() < 5 + 2 {
                thread::yield_now();
            }

            *GATE.0.lock() = true;
            GATE.1.notify_all();
            for p in callers {
                assert_eq!(p.join().unwrap().unwrap().len(), 1);
            }
        });
        assert_eq!(STARTED.load(Ordering::SeqCst), 1);
        request("other", LONG, &idle).unwrap();
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::thread;

    use super::*;

    /// A lost wakeup of either thread appears as a deadlock.
    #[test]
    fn lookup_completes_in_every_interleaving() {
        loom::model(|| {
            let job = LookupJob::new("host", 7);
            let running = Arc::clone(&job);
            let lookup: Lookup = |_, port| Ok(vec![([127, 0, 0, 1], port).into()]);
            let worker = thread::spawn(move || running.run(lookup));
            let deadline = clock::now() + Duration::from_secs(20);
            assert_eq!(job.wait(deadline, &Arc::default()).unwrap()[0].port(), 7);
            worker.join().unwrap();
        });
    }
}
