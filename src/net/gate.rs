//! A per-endpoint circuit breaker that limits connection attempts.
//!
//! While a server is down, about one attempt per second is allowed across all threads. The first
//! success releases all waiters. After an idle period, concurrent callers also wait for the first
//! attempt.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant, SystemTime},
};

use super::{interrupt::Interrupt, target::Target};
use crate::{
    backoff::jittered,
    clock,
    error::{Error, ErrorKind, ServerClass},
    fork::PerProcess,
    log,
    quiet::{HeldBack, Quiet},
    sync::Mutex,
};

/// Minimum interval between attempts without a recent success. Jitter is added.
const SPACING: Duration = Duration::from_secs(1);
/// How long a request timeout marks the server as down, unless a connection succeeds first.
const SILENCE: Duration = Duration::from_secs(15);
/// How long attempts are unrestricted after a success.
const FRESH: Duration = Duration::from_secs(1);

/// The circuit breaker's state machine, without locking or logging.
///
/// After a success, attempts are unrestricted for one second or until a connection is lost.
/// Otherwise the next attempt starts when the previous one succeeds or a second has passed, so a
/// hanging attempt delays others no longer than a refused one.
#[derive(Debug)]
struct Pace {
    proven: Option<Instant>,
    /// The earliest next attempt when there is no recent success.
    next: Instant,
    down: Option<Down>,
}

#[derive(Debug)]
struct Down {
    since: Instant,
    since_wall: SystemTime,
    failures: u64,
    last: String,
    /// The class and code of the server's error reply, if any.
    said: Option<(ServerClass, Box<str>)>,
    /// Whether the outage was logged, in which case the recovery is logged too.
    announced: bool,
}

impl Pace {
    fn new(now: Instant) -> Self {
        Self {
            proven: None,
            next: now,
            down: None,
        }
    }

    /// Allows an attempt, or returns the time to try again.
    fn ask(&mut self, now: Instant, spacing: Duration) -> Result<(), Instant> {
        if let Some(proven) = self.proven {
            if now.saturating_duration_since(proven) < FRESH {
                return Ok(());
            }
            self.proven = None;
            self.next = now;
        }
        if now < self.next {
            return Err(self.next);
        }
        self.next = now + spacing;
        Ok(())
    }

    fn suspect(&mut self) {
        if let Some(proven) = self.proven.take() {
            self.next = proven;
        }
    }

    /// Ends the outage, if there was one, and returns it.
    fn succeeded(&mut self, now: Instant) -> Option<Down> {
        self.proven = Some(now);
        self.down.take()
    }

    /// Records a failure. Ignores it and returns `false` if the attempt started before the last
    /// success.
    fn failed(&mut self, begun: Instant, now: Instant, spacing: Duration, why: &str) -> bool {
        if let Some(proven) = self.proven {
            if begun < proven {
                return false;
            }
            self.proven = None;
            self.next = now + spacing;
        }
        let down = self.down.get_or_insert_with(|| Down {
            since: begun,
            since_wall: clock::wall(),
            failures: 0,
            last: String::new(),
            said: None,
            announced: false,
        });
        down.failures += 1;
        why.clone_into(&mut down.last);
        true
    }

    /// Records a cancelled attempt, allowing the next immediately.
    fn abandoned(&mut self, now: Instant) {
        if self.proven.is_none() {
            self.next = now;
        }
    }
}

/// Keyed by endpoint and credentials hash.
type Gates = HashMap<(String, u64), Arc<Gate>>;

/// The process-wide circuit breaker for one endpoint.
#[derive(Debug)]
pub(crate) struct Gate {
    name: Box<str>,
    state: Mutex<State>,
    attempts: AtomicU64,
    /// Number of times the server was seen to become a replica.
    pub(super) demotions: AtomicU64,
}

#[derive(Debug)]
struct State {
    pace: Pace,
    waiting: Vec<Arc<Interrupt>>,
    /// The last request timeout since the last successful connection.
    unanswered: Option<(Instant, String)>,
    log: Quiet,
    last_attempt: Instant,
}

impl Gate {
    /// Returns the breaker for the target's endpoint and credentials, so that one rejected login
    /// does not delay others.
    ///
    /// Breakers outlive connections because their state matters most during an outage. An unused
    /// one can be evicted a minute after its last attempt.
    pub(crate) fn of(target: &Target) -> Arc<Self> {
        static GATES: PerProcess<Mutex<Gates>> = PerProcess::new();
        let name = (target.endpoint().to_owned(), target.login_hash());
        let mut gates = GATES.get_or_init(Mutex::default).lock();
        if let Some(gate) = gates.get(&name) {
            return Arc::clone(gate);
        }
        let now = clock::now();
        gates.retain(|_, gate| {
            Arc::strong_count(gate) > 1
                || now
                    .saturating_duration_since(gate.state.lock().last_attempt)
                    .as_secs()
                    < 60
        });
        let gate = Arc::new(Self::new(target.endpoint(), now));
        gates.insert(name, Arc::clone(&gate));
        gate
    }

    fn new(name: &str, now: Instant) -> Self {
        Self {
            name: name.into(),
            state: Mutex::new(State {
                pace: Pace::new(now),
                waiting: Vec::new(),
                unanswered: None,
                log: Quiet::default(),
                last_attempt: now,
            }),
            attempts: AtomicU64::new(0),
            demotions: AtomicU64::new(0),
        }
    }

    #[cfg(test)]
    pub(crate) fn attempts(&self) -> u64 {
        self.attempts.load(Ordering::Relaxed)
    }

    /// Describes the current outage, if any.
    pub(crate) fn down(&self) -> Option<String> {
        let (now, state) = (clock::now(), self.state.lock());
        let Some(down) = &state.pace.down else {
            let (at, why) = state.unanswered.as_ref()?;
            let fresh = now.saturating_duration_since(*at) < SILENCE;
            return fresh.then(|| why.clone());
        };
        let seconds = now.saturating_duration_since(down.since).as_secs_f64();
        Some(format!(
            "{} has been unreachable for {seconds:.1} s: {}",
            self.name, down.last
        ))
    }

    /// Records a lost connection, so that other attempts wait for the next one.
    pub(crate) fn suspect(&self) {
        self.state.lock().pace.suspect();
    }

    /// Like [`Self::suspect`], but also marks the server as [`down`](Self::down). Publishers have
    /// no other way to detect a hung server.
    pub(crate) fn unanswered(&self, why: String) {
        let mut state = self.state.lock();
        state.pace.suspect();
        state.unanswered = Some((clock::now(), why));
    }

    /// Records that a call reported as [`unanswered`](Self::unanswered) got a late reply.
    pub(super) fn answered(&self) {
        self.state.lock().unanswered = None;
    }

    /// Whether the last dial succeeded and no connection was lost since.
    #[cfg(test)]
    pub(super) fn is_proven(&self) -> bool {
        self.state.lock().pace.proven.is_some()
    }

    /// Waits for permission to connect.
    ///
    /// Fails with [`ErrorKind::Stopped`] if interrupted, or at `deadline` with an
    /// [`ErrorKind::Connect`] that describes the outage.
    pub(crate) fn enter(
        &self,
        interrupt: &Arc<Interrupt>,
        deadline: Instant,
    ) -> Result<Pass<'_>, Error> {
        let begun = clock::now();
        let mut waits = false;
        let turn = loop {
            let seen = interrupt.wakes();
            if interrupt.is_cut() {
                break Err(stopped(&self.name));
            }
            let now = clock::now();
            let mut state = self.state.lock();
            let next = match state.pace.ask(now, jittered(SPACING)) {
                Ok(()) => {
                    state.last_attempt = now;
                    self.attempts.fetch_add(1, Ordering::Relaxed);
                    break Ok(Pass {
                        gate: self,
                        begun: now,
                        told: false,
                    });
                }
                Err(_) if now >= deadline => break Err(self.given_up(&state.pace, begun, now)),
                Err(next) => next,
            };
            if !state.waiting.iter().any(|w| Arc::ptr_eq(w, interrupt)) {
                state.waiting.push(Arc::clone(interrupt));
                waits = true;
            }
            drop(state);
            interrupt.wait(seen, next.min(deadline));
        };
        if waits {
            let mut state = self.state.lock();
            state.waiting.retain(|w| !Arc::ptr_eq(w, interrupt));
        }
        turn
    }

    #[cold]
    fn given_up(&self, pace: &Pace, begun: Instant, now: Instant) -> Error {
        let waited = clock::ceil_ms(now - begun);
        let message = match &pace.down {
            Some(down) => format!(
                "the server has been down for {:.1} s, since {}; failed attempts: {}, last \
                 error: {}",
                now.saturating_duration_since(down.since).as_secs_f64(),
                clock::RoundTrip(down.since_wall),
                down.failures,
                down.last
                    .strip_prefix(&format!("connect at {}: ", self.name))
                    .unwrap_or(&down.last),
            ),
            None => format!(
                "waited {waited} ms for another connection attempt that is still in progress"
            ),
        };
        let said = pace.down.as_ref().and_then(|down| down.said.clone());
        Error::new(ErrorKind::Connect, "connect", message)
            .at(&*self.name)
            .with_server(said)
    }
}

#[cold]
pub(super) fn stopped(endpoint: &str) -> Error {
    Error::new(
        ErrorKind::Stopped,
        "connect",
        "the connection attempt was interrupted",
    )
    .at(endpoint)
}

/// Permission for one connection attempt. Dropping it without reporting a result counts as a
/// failure.
#[derive(Debug)]
#[must_use]
pub(crate) struct Pass<'a> {
    gate: &'a Gate,
    begun: Instant,
    told: bool,
}

impl Pass<'_> {
    /// Records a success and releases all waiters.
    pub(crate) fn succeeded(mut self) {
        self.told = true;
        let now = clock::now();
        let (over, waiting) = {
            let mut state = self.gate.state.lock();
            let over = state.pace.succeeded(now);
            state.unanswered = None;
            (over, std::mem::take(&mut state.waiting))
        };
        wake(waiting);
        if let Some(down) = over.filter(|down| down.announced) {
            log::warn!(
                "server is reachable again (event=server_reconnected server={} \
                 downtime_s={:.1} failed_attempts={})",
                self.gate.name,
                now.saturating_duration_since(down.since).as_secs_f64(),
                down.failures
            );
        }
    }

    /// Records a failure. Logs an error at most every 30 s, and at debug level otherwise.
    pub(crate) fn failed(mut self, error: &Error) {
        self.told = true;
        self.fail(&error.to_string(), error.server_said());
    }

    /// Records that the attempt was cancelled, for example on shutdown.
    pub(crate) fn abandoned(mut self) {
        self.told = true;
        let waiting = {
            let mut state = self.gate.state.lock();
            state.pace.abandoned(clock::now());
            std::mem::take(&mut state.waiting)
        };
        wake(waiting);
    }

    fn fail(&self, why: &str, said: Option<(ServerClass, Box<str>)>) {
        let now = clock::now();
        let line = {
            let mut state = self.gate.state.lock();
            if !state.pace.failed(self.begun, now, jittered(SPACING), why) {
                return;
            }
            // The throttle is not reset on recovery, so a flapping server cannot flood the log.
            let line = state.log.permit();
            if let Some(down) = &mut state.pace.down {
                down.announced |= line.is_some();
                down.said = said;
            }
            line
        };
        match line {
            None => log::debug!("connection failed: {why}"),
            Some(0) => log::error!(
                "connection failed, retrying at most once per second: {why} \
             (event=connect_failed)"
            ),
            Some(more) => log::error!(
                "connection failed: {why} (event=connect_failed){}",
                HeldBack(more)
            ),
        }
    }
}

impl Drop for Pass<'_> {
    fn drop(&mut self) {
        if !self.told {
            self.fail(
                &format!(
                    "connect at {}: the attempt did not complete",
                    self.gate.name
                ),
                None,
            );
        }
    }
}

fn wake(waiting: Vec<Arc<Interrupt>>) {
    for w in waiting {
        w.wake();
    }
}

#[cfg(all(test, loom))]
mod model;
#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;

    use super::*;
    use crate::net::interrupt::STOP;

    const LONG: Duration = Duration::from_secs(20);
    const TICK: Duration = Duration::from_millis(1);

    /// The result of a simulated connection attempt.
    enum Dial {
        Refused,
        Silent(Duration),
    }

    /// Simulates `threads` callers during a one-minute outage. Returns the number of failed
    /// attempts and the time from recovery until all are connected.
    fn outage(threads: usize, dial: &Dial, mut pace: Pace, start: Instant) -> (u32, Duration) {
        let back = start + Duration::from_mins(1);
        let mut dialling: Vec<Option<(Instant, Instant)>> = vec![None; threads];
        let mut inside = vec![false; threads];
        let (mut attempts, mut now) = (0, start);
        while inside.contains(&false) {
            for i in 0..threads {
                match dialling[i] {
                    _ if inside[i] => {}
                    Some((begun, ends)) if now >= ends => {
                        dialling[i] = None;
                        pace.failed(begun, now, jittered(SPACING), "refused");
                    }
                    Some(_) => {}
                    None if pace.ask(now, jittered(SPACING)).is_err() => {}
                    None if now >= back => {
                        pace.succeeded(now);
                        inside[i] = true;
                    }
                    None => {
                        attempts += 1;
                        let lasts = match dial {
                            Dial::Refused => TICK,
                            Dial::Silent(time) => *time,
                        };
                        dialling[i] = Some((now, now + lasts));
                    }
                }
            }
            now += TICK;
        }
        (attempts, now - back)
    }

    #[test]
    fn outage_limits_attempts_to_one_per_second() {
        let start = clock::now();
        for dial in [Dial::Refused, Dial::Silent(Duration::from_millis(900))] {
            let (attempts, took) = outage(17, &dial, Pace::new(start), start);
            assert!((40..=60).contains(&attempts), "{attempts}");
            assert!(took < Duration::from_millis(1500), "{took:?}");
        }
        // The server was healthy just before all connections were lost.
        let mut lost = Pace::new(start);
        lost.succeeded(start);
        lost.suspect();
        let (attempts, _) = outage(17, &Dial::Refused, lost, start);
        assert!(attempts <= 60, "{attempts}");
    }

    #[test]
    fn hanging_attempts_do_not_block_others() {
        let start = clock::now();
        let silent = Dial::Silent(Duration::from_secs(5));
        let (attempts, took) = outage(17, &silent, Pace::new(start), start);
        assert!((40..=60).contains(&attempts), "{attempts}");
        assert!(took < Duration::from_millis(5500), "{took:?}");
    }

    #[test]
    fn healthy_server_causes_no_waiting() {
        let t = clock::now();
        let mut p = Pace::new(t);
        p.ask(t, SPACING).unwrap();
        p.succeeded(t);
        for ms in 0..5000 {
            let now = t + Duration::from_millis(ms);
            // Simulate an occasional `CLIENT KILL`.
            if ms % 300 == 0 {
                p.suspect();
            }
            p.ask(now, SPACING).unwrap();
            p.succeeded(now);
        }
    }

    #[test]
    fn stale_failure_is_ignored_and_cancellation_allows_next_attempt() {
        let t = clock::now();
        let mut p = Pace::new(t);
        p.ask(t, SPACING).unwrap();
        assert_eq!(p.ask(t + TICK, SPACING), Err(t + SPACING));
        p.abandoned(t + TICK);
        p.ask(t + TICK, SPACING).unwrap();
        p.succeeded(t + TICK);
        assert!(!p.failed(t, t + 2 * TICK, SPACING, "timed out"));
        p.ask(t + 2 * TICK, SPACING).unwrap();
        assert!(p.failed(t + 2 * TICK, t + 3 * TICK, SPACING, "refused"));
        assert_eq!(p.ask(t + 4 * TICK, SPACING), Err(t + 3 * TICK + SPACING));
    }

    #[test]
    fn first_success_releases_all_waiters() {
        let gate = Gate::new("here", clock::now());
        let first = gate.enter(&Arc::default(), clock::now() + LONG).unwrap();
        let started = clock::now();
        thread::scope(|s| {
            let others: Vec<_> = (0..8)
                .map(|_| {
                    s.spawn(|| {
                        let pass = gate.enter(&Arc::default(), clock::now() + LONG).unwrap();
                        pass.succeeded();
                    })
                })
                .collect();
            first.succeeded();
            for o in others {
                o.join().unwrap();
            }
        });
        assert_eq!(gate.attempts(), 9);
        assert!(gate.state.lock().waiting.is_empty());
        assert!(started.elapsed() < LONG);
    }

    #[test]
    fn waiter_reports_outage_on_timeout_and_returns_on_stop() {
        let gate = Gate::new("here:1", clock::now());
        let idle = Arc::default();
        let pass = gate.enter(&idle, clock::now() + LONG).unwrap();
        let e = gate.enter(&idle, clock::now()).unwrap_err();
        assert!(e.message().contains("another connection attempt"), "{e}");
        drop(pass);
        let e = gate.enter(&idle, clock::now()).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Connect);
        assert!(e.is_retryable());
        let text = e.to_string();
        assert!(
            text.starts_with("connect at here:1: the server has been down"),
            "{text}"
        );
        assert!(text.contains("did not complete"), "{text}");

        let interrupt = Arc::new(Interrupt::default());
        thread::scope(|s| {
            let waiter = s.spawn(|| {
                // An attempt is allowed every second, so keep failing until stopped.
                loop {
                    match gate.enter(&interrupt, clock::now() + LONG) {
                        Ok(pass) => pass.failed(&Error::config("no")),
                        Err(e) => return e,
                    }
                }
            });
            interrupt.set(STOP);
            assert_eq!(waiter.join().unwrap().kind(), ErrorKind::Stopped);
        });
        assert!(gate.state.lock().waiting.is_empty());
    }

    #[test]
    fn breaker_is_shared_per_endpoint_and_user() {
        let gate = |url| Gate::of(&Target::parse(url).unwrap());
        let a = gate("redis://gate.invalid:7000/1");
        assert!(Arc::ptr_eq(&a, &gate("redis://gate.invalid:7000/2")));
        assert!(!Arc::ptr_eq(&a, &gate("redis://bob:x@gate.invalid:7000")));
        assert!(!Arc::ptr_eq(&a, &gate("redis://gate.invalid:7001")));
    }
    #[test]
    fn request_timeout_marks_server_down_until_reconnect() {
        let (gate, idle) = (Gate::new("h:1", clock::now()), Arc::default());
        let dial = || gate.enter(&idle, clock::now() + LONG).unwrap().succeeded();
        dial();
        gate.unanswered("no answer".to_owned());
        assert_eq!(gate.down().as_deref(), Some("no answer"));
        assert!(!gate.is_proven());
        dial();
        assert_eq!(gate.down(), None);
    }
}
