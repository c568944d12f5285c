//! DNS resolution with a deadline. The system resolver cannot be interrupted, so it runs on a
//! dedicated thread.

use std::{
    collections::VecDeque,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{Arc, OnceLock},
    time::Instant,
};

use super::interrupt::Interrupt;
use crate::runtime::{
    clock,
    fork::PerProcess,
    sync::{Condvar, Mutex},
    thread::spawn,
};

type Lookup = fn(&str, u16) -> io::Result<Vec<SocketAddr>>;

static RESOLVER: PerProcess<io::Result<Arc<Resolver>>> = PerProcess::new();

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
    let start = || Resolver::start(|host, port| Ok((host, port).to_socket_addrs()?.collect()));
    match RESOLVER.get_or_init(start) {
        Ok(resolver) => resolver.request(host, port, deadline, interrupt),
        Err(e) => Err(io::Error::new(
            e.kind(),
            format!("the resolver thread could not be started: {e}"),
        )),
    }
}

struct Resolver {
    lookup: Lookup,
    /// The front job is in progress.
    queue: Mutex<VecDeque<Arc<LookupJob>>>,
    job_added: Condvar,
}

/// One lookup, shared by concurrent callers for the same host and port.
struct LookupJob {
    host: Box<str>,
    port: u16,
    result: OnceLock<io::Result<Vec<SocketAddr>>>,
    waiting: Mutex<Vec<Arc<Interrupt>>>,
}

impl Resolver {
    fn start(lookup: Lookup) -> io::Result<Arc<Self>> {
        let resolver = Arc::new(Self {
            lookup,
            queue: Mutex::default(),
            job_added: Condvar::new(),
        });
        let worker = Arc::clone(&resolver);
        spawn("resolver", move || {
            loop {
                worker.process_next();
            }
        })?;
        Ok(resolver)
    }

    fn process_next(&self) {
        let job = self.next_job();
        let mut result = (self.lookup)(&job.host, job.port);
        if result.as_ref().is_ok_and(Vec::is_empty) {
            result = Err(io::Error::new(
                io::ErrorKind::NotFound,
                "the name has no address",
            ));
        }
        // Later callers start a new lookup.
        self.queue.lock().pop_front();
        let _ = job.result.set(result);
        for waiter in job.waiting.lock().drain(..) {
            waiter.wake();
        }
    }

    /// Waits for a job that still has a waiter, leaving it at the front of the queue.
    fn next_job(&self) -> Arc<LookupJob> {
        let mut queue = self.queue.lock();
        loop {
            match queue.front() {
                None => self.job_added.wait(&mut queue),
                // All of this job's callers have timed out or been interrupted.
                Some(job) if Arc::strong_count(job) == 1 => _ = queue.pop_front(),
                Some(job) => return Arc::clone(job),
            }
        }
    }

    fn request(
        &self,
        host: &str,
        port: u16,
        deadline: Instant,
        interrupt: &Arc<Interrupt>,
    ) -> io::Result<Vec<SocketAddr>> {
        let job = self.join(host, port);
        job.waiting.lock().push(Arc::clone(interrupt));
        loop {
            let seen = interrupt.wakes();
            match job.result.get() {
                Some(Ok(found)) => return Ok(found.clone()),
                Some(Err(e)) => return Err(io::Error::new(e.kind(), e.to_string())),
                None if interrupt.is_aborted() => return Err(io::Error::other("interrupted")),
                None if clock::now() >= deadline => return Err(io::ErrorKind::TimedOut.into()),
                None => interrupt.wait(seen, deadline),
            }
        }
    }

    fn join(&self, host: &str, port: u16) -> Arc<LookupJob> {
        let mut queue = self.queue.lock();
        if let Some(job) = queue.iter().find(|j| &*j.host == host && j.port == port) {
            return Arc::clone(job);
        }
        let job = Arc::new(LookupJob {
            host: host.into(),
            port,
            result: OnceLock::new(),
            waiting: Mutex::default(),
        });
        queue.push_back(Arc::clone(&job));
        self.job_added.notify_one();
        job
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;
    use std::{
        sync::atomic::{AtomicU32, Ordering},
        time::Duration,
    };

    use super::*;
    use crate::net::transport::STOP;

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
        let resolver = Resolver::start(|_, port| {
            STARTED.fetch_add(1, Ordering::SeqCst);
            let mut open = GATE.0.lock();
            while !*open {
                GATE.1.wait(&mut open);
            }
            Ok(vec![([127, 0, 0, 1], port).into()])
        })
        .unwrap();
        let request =
            |host, time, i: &Arc<Interrupt>| resolver.request(host, 1, clock::now() + time, i);
        let idle = Arc::default();

        thread::scope(|s| {
            let spawn_caller = || s.spawn(|| request("stuck", LONG, &Arc::default()));
            let mut callers = vec![spawn_caller()];
            while STARTED.load(Ordering::SeqCst) == 0 {
                thread::yield_now();
            }
            for host in ["stuck", "other"] {
                let e = request(host, SHORT, &idle).unwrap_err();
                assert_eq!(e.kind(), io::ErrorKind::TimedOut);
            }
            let stopped = Arc::new(Interrupt::default());
            stopped.set(STOP);
            request("stuck", LONG, &stopped).unwrap_err();

            callers.extend((0..4).map(|_| spawn_caller()));
            let job = resolver.join("stuck", 1);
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
        assert_eq!(
            STARTED.load(Ordering::SeqCst),
            1,
            "the abandoned lookup should be skipped"
        );
        request("other", LONG, &idle).unwrap();
    }
}

#[cfg(all(test, loom))]
mod model {
    use std::time::Duration;

    use loom::thread;

    use super::*;

    /// A lost wakeup of either thread appears as a deadlock.
    #[test]
    fn lookup_completes_in_every_interleaving() {
        loom::model(|| {
            let resolver = Arc::new(Resolver {
                lookup: |_, port| Ok(vec![([127, 0, 0, 1], port).into()]),
                queue: Mutex::default(),
                job_added: Condvar::new(),
            });
            let worker = Arc::clone(&resolver);
            let worker = thread::spawn(move || worker.process_next());
            let deadline = clock::now() + Duration::from_secs(20);
            let found = resolver
                .request("host", 7, deadline, &Arc::default())
                .unwrap();
            assert_eq!(found[0].port(), 7);
            worker.join().unwrap();
            assert!(resolver.queue.lock().is_empty());
        });
    }
}
