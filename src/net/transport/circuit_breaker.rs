//! A per-endpoint circuit breaker that limits connection attempts.
//!
//! While a server is down, all threads together make one attempt at a time. The delay after a failure is a tenth
//! of the outage so far, from 10 ms to 1 s. The first success releases all waiters, and attempts are then
//! unrestricted until the next failure, except that those with TLS take turns in a [`DialQueue`]. Recovery is therefore
//! fast, without flooding the server.
//!
//! Attempts also fail at `maxclients`, at the open file limit or after a stale DNS reply, while the open connections still
//! get replies. Such a *refusal* limits the attempts in the same way, but is not an outage.
//!
//! Less than a second without a reply is not reported here, because a caller's short timeout does not show an outage.

use std::{
    collections::HashMap,
    hash::BuildHasher,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use super::{
    dial_queue::{DialQueue, DialTicket},
    interrupt::Interrupt,
    upload::UploadAllowance,
};
use crate::{
    base::{OutageLog, Suppressed, clock, fork::PerProcess, jittered, log, sync::Mutex},
    config::{Address, ConnectOptions},
    error::{Error, ErrorKind, ServerErrorKind},
};

/// The shortest delay after a failed attempt. Jitter is added.
/// A tenth of a new outage is almost zero, which would cause a busy loop.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(10);
/// The interval between attempts that hang, and between all attempts of a long outage. Jitter is added.
/// It limits how late a recovered server is noticed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request timeout marks the server as down, unless a connection succeeds or a reply arrives first.
/// It must expire, because an idle client may get neither.
const TIMEOUT_PENALTY: Duration = Duration::from_secs(15);
/// After this long without a connection attempt, a reply on an open connection ends an outage.
/// Far above `RETRY_INTERVAL`, so it does not pass while a thread still retries.
const ABANDONED_OUTAGE: Duration = Duration::from_secs(10);
/// A server that has become a replica is not logged for this long, because the client may be about to find its successor.
const FAILOVER_TIME: Duration = Duration::from_secs(3);

const STALE_ADDRESS: &str = "the address leads to the previous primary, but its promoted replica still replies; \
                             retry when the DNS caches have expired";

/// The circuit breaker's state machine, without locking or logging.
///
/// After a success, attempts are unrestricted until one fails or a connection is lost.
/// Otherwise the next attempt starts when the previous one succeeds, after the delay that follows its failure,
/// or when a second has passed.
#[derive(Debug)]
struct DialLimiter {
    /// `None` if a failure has followed it.
    last_success: Option<Instant>,
    /// The earliest next attempt while `last_success` is `None`.
    next: Instant,
    down: Option<ServerOutage>,
}

#[derive(Debug)]
struct ServerOutage {
    since: Instant,
    failures: u64,
    last_error: Error,
    /// Whether the server has replied since the first failure, and no connection has failed after that.
    is_alive: bool,
}

impl DialLimiter {
    fn new(now: Instant) -> Self {
        Self {
            last_success: None,
            next: now,
            down: None,
        }
    }

    /// Allows an attempt, or returns the time to try again.
    fn try_acquire(&mut self, now: Instant, spacing: Duration) -> Result<(), Instant> {
        if self.last_success.is_some() {
            return Ok(());
        }

        if now < self.next {
            return Err(self.next);
        }

        self.next = now + spacing;
        Ok(())
    }

    fn on_connection_lost(&mut self) {
        if let Some(last_success) = self.last_success.take() {
            self.next = last_success;
        }
        if let Some(down) = &mut self.down {
            down.is_alive = false;
        }
    }

    /// Ends the outage, if there was one, and returns it.
    fn succeeded(&mut self, now: Instant) -> Option<ServerOutage> {
        self.last_success = Some(now);
        self.down.take()
    }

    /// Records a failure. Ignores it and returns `false` if the attempt started before the last
    /// success.
    fn failed(
        &mut self,
        started_at: Instant,
        now: Instant,
        spacing: Duration,
        error: &Error,
    ) -> bool {
        if let Some(last_success) = self.last_success {
            if started_at < last_success {
                return false;
            }
            self.last_success = None;
            self.next = now + spacing;
        }

        let down = self.down.get_or_insert_with(|| ServerOutage {
            since: started_at,
            failures: 0,
            last_error: error.clone(),
            is_alive: false,
        });
        down.failures += 1;
        down.last_error.clone_from(error);
        // With TLS, the server cannot send this reply, so only the next one on an open connection shows that it is alive.
        down.is_alive |= error.is_client_limit();
        down.is_alive |= error.message() == STALE_ADDRESS;

        // An error such as a wrong password does not end soon.
        if error.is_retryable() {
            let delay = now.saturating_duration_since(down.since) / 10;
            self.next = self.next.min(now + jittered(delay.max(MIN_RETRY_DELAY)));
        }
        true
    }

    /// Records a cancelled attempt, allowing the next immediately.
    fn abandoned(&mut self, now: Instant) {
        if self.last_success.is_none() {
            self.next = now;
        }
    }
}

/// Keyed by endpoint and credentials hash.
type Breakers = HashMap<(Address, u64), Arc<CircuitBreaker>>;

/// The process-wide circuit breaker for one endpoint.
#[derive(Debug)]
pub(in crate::net) struct CircuitBreaker {
    pub(in crate::net) uploads: UploadAllowance,
    endpoint: Box<str>,
    state: Mutex<BreakerState>,
    #[cfg(test)]
    attempts: AtomicU64,
    /// Number of times the server was seen to become a replica.
    demotions: AtomicU64,
    is_private: bool,
    /// Whether any reply ends `last_timeout`.
    awaits_reply: AtomicBool,
    /// Whether `limiter` may have an outage.
    may_be_down: AtomicBool,
    /// Each open connection holds a clone.
    connections: Arc<()>,
    handshakes: Arc<DialQueue>,
}

#[derive(Debug)]
struct BreakerState {
    limiter: DialLimiter,
    waiting: Vec<Arc<Interrupt>>,
    /// The last request timeout since the last successful connection.
    last_timeout: Option<(Instant, String)>,
    log: OutageLog,
    last_attempt: Instant,
    last_failure: Option<Instant>,
}

impl BreakerState {
    fn recent_timeout(&self, now: Instant) -> Option<&str> {
        let (at, reason) = self.last_timeout.as_ref()?;
        (now.saturating_duration_since(*at) < TIMEOUT_PENALTY).then_some(reason)
    }
}

impl CircuitBreaker {
    /// Returns the breaker for an address and credentials, so that one rejected login
    /// does not delay others.
    ///
    /// Breakers outlive connections because their state matters most during an outage. An unused
    /// one can be evicted a minute after its last attempt.
    pub(in crate::net) fn of(address: &Address, options: &ConnectOptions) -> Arc<Self> {
        static BREAKERS: PerProcess<Mutex<Breakers>> = PerProcess::new();

        let mut breakers = BREAKERS.get_or_init(Mutex::default).lock();
        // A keyed hash identifies the credentials without retaining them.
        let identity = (options.credentials(), &options.provider, &options.tls);
        let login = breakers.hasher().hash_one(identity);
        let key = (address.clone(), login);
        if let Some(breaker) = breakers.get(&key) {
            return Arc::clone(breaker);
        }

        let now = clock::now();
        let is_recent = |b: &Self| now < b.state.lock().last_attempt + Duration::from_mins(1);
        breakers.retain(|_, breaker| Arc::strong_count(breaker) > 1 || is_recent(breaker));
        let breaker = Arc::new(Self::new(&address.to_string(), now));
        breakers.insert(key, Arc::clone(&breaker));
        breaker
    }

    /// Returns a breaker for one attempt. It is not shared and logs only at debug level.
    pub(in crate::net) fn private(address: &Address) -> Arc<Self> {
        let mut breaker = Self::new(&address.to_string(), clock::now());
        breaker.is_private = true;
        Arc::new(breaker)
    }

    fn new(endpoint: &str, now: Instant) -> Self {
        Self {
            uploads: UploadAllowance::default(),
            endpoint: endpoint.into(),
            state: Mutex::new(BreakerState {
                limiter: DialLimiter::new(now),
                waiting: Vec::new(),
                last_timeout: None,
                log: OutageLog::default(),
                last_attempt: now,
                last_failure: None,
            }),
            #[cfg(test)]
            attempts: AtomicU64::new(0),
            demotions: AtomicU64::new(0),
            is_private: false,
            awaits_reply: AtomicBool::new(false),
            may_be_down: AtomicBool::new(false),
            connections: Arc::default(),
            handshakes: Arc::default(),
        }
    }

    #[cfg(test)]
    pub(in crate::net) fn attempts(&self) -> u64 {
        self.attempts.load(Ordering::Relaxed)
    }

    pub(in crate::net) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    #[inline]
    pub(in crate::net) fn demotions(&self) -> u64 {
        self.demotions.load(Ordering::Relaxed)
    }

    /// Counts one demotion, however many connections that were opened at count `seen` report it.
    pub(in crate::net) fn on_demotion(&self, seen: u64) {
        self.demotions.fetch_max(seen + 1, Ordering::Relaxed);
    }

    /// Counts a connection as open for as long as the result exists.
    pub(in crate::net) fn count_connection(&self) -> Arc<()> {
        Arc::clone(&self.connections)
    }

    /// Returns whether only new connections fail.
    fn is_refusal(&self, down: &ServerOutage) -> bool {
        // Any other reply, such as that of a replica, means that the open connections are of no use either.
        let e = &down.last_error;
        let may_be_limit = e.is_client_limit() || e.server_error_kind().is_none();
        may_be_limit && down.is_alive && Arc::strong_count(&self.connections) > 1
    }

    /// Describes the current refusal, if any.
    pub(in crate::net) fn refusal(&self) -> Option<String> {
        let state = self.state.lock();
        let down = state
            .limiter
            .down
            .as_ref()
            .filter(|down| self.is_refusal(down))?;
        Some(format!(
            "new connections to {} fail: {}",
            self.endpoint,
            down.last_error.reason()
        ))
    }

    /// Returns whether an attempt has failed within `time`, even if a later one has succeeded.
    pub(in crate::net) fn has_failed_within(&self, time: Duration) -> bool {
        let last_failure = self.state.lock().last_failure;
        last_failure.is_some_and(|at| at.elapsed() < time)
    }

    /// Describes the current outage, if any.
    pub(in crate::net) fn outage(&self) -> Option<String> {
        let now = clock::now();
        let state = self.state.lock();
        let down = state.limiter.down.as_ref();
        let Some(down) = down.filter(|down| !self.is_refusal(down)) else {
            let reason = state.recent_timeout(now)?;
            return Some(format!("{}: {reason}", self.endpoint));
        };

        let seconds = now.saturating_duration_since(down.since).as_secs_f64();
        Some(format!(
            "{} has been unreachable for {seconds:.1} s: {}",
            self.endpoint,
            down.last_error.reason()
        ))
    }

    /// Returns the error for a caller that cannot wait for the next attempt, if the last one has failed or a
    /// request has just timed out.
    pub(in crate::net) fn outage_error(&self) -> Option<Error> {
        let now = clock::now();
        let state = self.state.lock();
        if state.limiter.down.is_some() {
            return Some(self.timeout_error(&state.limiter, now, now));
        }

        let reason = state.recent_timeout(now)?.to_owned();
        Some(Error::new(ErrorKind::Connect, "connect", reason).with_endpoint(&*self.endpoint))
    }

    /// Records a lost connection, so that other attempts wait for the next one.
    pub(in crate::net) fn on_connection_lost(&self) {
        self.state.lock().limiter.on_connection_lost();
    }

    /// Like [`Self::on_connection_lost`], but also marks the server as down until any connection
    /// gets a reply. Publishers have no other way to detect a hung server.
    pub(in crate::net) fn on_timeout(&self, reason: String) {
        let mut state = self.state.lock();
        state.limiter.on_connection_lost();
        state.last_timeout = Some((clock::now(), reason));
        self.awaits_reply.store(true, Ordering::Relaxed);
    }

    /// Records that a connection has received data.
    #[inline]
    pub(in crate::net) fn on_reply(&self) {
        if self.awaits_reply.load(Ordering::Relaxed) {
            self.awaits_reply.store(false, Ordering::Relaxed);
            self.state.lock().last_timeout = None;
        }
        if self.may_be_down.load(Ordering::Relaxed) {
            self.on_reply_after_failure(clock::now());
        }
    }

    /// Returns `true` if the server counts as down, but no thread has tried to connect for a while.
    pub(in crate::net) fn has_abandoned_outage(&self) -> bool {
        let state = self.state.lock();
        state.limiter.down.is_some() && clock::now() >= state.last_attempt + ABANDONED_OUTAGE
    }

    #[cold]
    fn on_reply_after_failure(&self, now: Instant) {
        let mut state = self.state.lock();
        if let Some(down) = &mut state.limiter.down {
            down.is_alive = true;
        }

        // While the open connections suffice, no attempt could end the outage.
        if now >= state.last_attempt + ABANDONED_OUTAGE {
            state.limiter.down = None;
        }
        self.may_be_down
            .store(state.limiter.down.is_some(), Ordering::Relaxed);
    }

    /// Whether the last dial succeeded and no connection was lost since.
    #[cfg(test)]
    pub(in crate::net) fn is_healthy(&self) -> bool {
        self.state.lock().limiter.last_success.is_some()
    }

    /// Waits for permission to connect.
    ///
    /// Fails with [`ErrorKind::Stopped`] if interrupted, or at `deadline` with an
    /// [`ErrorKind::Connect`] that describes the outage. During a refusal it waits only briefly, because the caller
    /// may have other work, or can borrow an open connection.
    pub(in crate::net) fn acquire(
        &self,
        interrupt: &Arc<Interrupt>,
        deadline: Instant,
    ) -> Result<DialPermit<'_>, Error> {
        let started_at = clock::now();
        let mut is_waiting = false;
        let result = loop {
            let seen = interrupt.wakes();
            if interrupt.is_aborted() {
                break Err(stopped(&self.endpoint));
            }

            let now = clock::now();
            let mut state = self.state.lock();
            let deadline = match &state.limiter.down {
                Some(down) if self.is_refusal(down) => deadline.min(started_at + MIN_RETRY_DELAY),
                _ => deadline,
            };

            let next = match state.limiter.try_acquire(now, jittered(RETRY_INTERVAL)) {
                Ok(()) => {
                    state.last_attempt = now;
                    #[cfg(test)]
                    self.attempts.fetch_add(1, Ordering::Relaxed);
                    break Ok(DialPermit {
                        breaker: self,
                        started_at: now,
                        reported: false,
                    });
                }
                Err(_) if now >= deadline => {
                    break Err(self.timeout_error(&state.limiter, started_at, now));
                }
                Err(next) => next,
            };

            if !state.waiting.iter().any(|w| Arc::ptr_eq(w, interrupt)) {
                state.waiting.push(Arc::clone(interrupt));
                is_waiting = true;
            }

            drop(state);
            interrupt.wait(seen, next.min(deadline));
        };

        if is_waiting {
            let mut state = self.state.lock();
            state.waiting.retain(|w| !Arc::ptr_eq(w, interrupt));
        }
        result
    }

    #[cold]
    fn timeout_error(&self, limiter: &DialLimiter, started_at: Instant, now: Instant) -> Error {
        let waited = clock::ceil_ms(now - started_at);
        let message = match &limiter.down {
            Some(down) if self.is_refusal(down) => down.last_error.reason().to_string(),
            Some(down) => format!(
                "the server has been down for {:.1} s: {}",
                now.saturating_duration_since(down.since).as_secs_f64(),
                down.last_error.reason(),
            ),
            None => format!(
                "waited {waited} ms for another connection attempt that is still in progress"
            ),
        };

        let e = Error::new(ErrorKind::Connect, "connect", message).with_endpoint(&*self.endpoint);
        match &limiter.down {
            Some(down) => e.with_reply_of(&down.last_error),
            None => e,
        }
    }
}

#[cold]
pub(in crate::net) fn stopped(endpoint: &str) -> Error {
    Error::new(
        ErrorKind::Stopped,
        "connect",
        "the connection attempt was interrupted",
    )
    .with_endpoint(endpoint)
}

/// Returns the error for a connection to the previous primary. It counts as a refusal, because the current one replies.
#[cold]
pub(in crate::net) fn stale_address() -> Error {
    Error::new(ErrorKind::Connect, "connect", STALE_ADDRESS)
}

/// Permission for one connection attempt. Dropping it without reporting a result counts as a
/// failure.
#[derive(Debug)]
#[must_use]
pub(in crate::net) struct DialPermit<'a> {
    breaker: &'a CircuitBreaker,
    started_at: Instant,
    reported: bool,
}

impl DialPermit<'_> {
    /// Waits for a turn to make a TLS handshake. Returns `None` at `deadline` or if interrupted.
    pub(in crate::net) fn wait_for_turn(
        &mut self,
        interrupt: &Arc<Interrupt>,
        deadline: Instant,
    ) -> Option<DialTicket> {
        let ticket = self.breaker.handshakes.join(interrupt);
        let has_turn = ticket.wait(deadline);

        // A failure must count although the attempts before this one have succeeded.
        self.started_at = clock::now();
        has_turn.then_some(ticket)
    }

    /// Records a success and releases all waiters.
    pub(in crate::net) fn succeeded(mut self) {
        self.reported = true;
        let now = clock::now();
        let (ended_outage, waiting) = {
            let mut state = self.breaker.state.lock();
            let failures = state.log.end();
            let is_notable = |down: &ServerOutage| {
                failures.is_some_and(|f| f.is_notable(now.saturating_duration_since(down.since)))
            };
            let ended_outage = state.limiter.succeeded(now).filter(is_notable);
            state.last_timeout = None;
            (ended_outage, std::mem::take(&mut state.waiting))
        };

        wake(waiting);
        if let Some(down) = ended_outage {
            log::warn!(
                "server is reachable again (event=server_reconnected server={} \
                 downtime_s={:.1} failed_attempts={}); last error: {}",
                self.breaker.endpoint,
                now.saturating_duration_since(down.since).as_secs_f64(),
                down.failures,
                down.last_error.reason()
            );
        }
    }

    /// Records a failure. Logs an error at most every 30 s, and at debug level otherwise.
    pub(in crate::net) fn failed(mut self, error: &Error) {
        self.reported = true;
        self.fail(error);
    }

    /// Records that the attempt was cancelled, for example on shutdown.
    pub(in crate::net) fn abandoned(mut self) {
        self.reported = true;
        let waiting = {
            let mut state = self.breaker.state.lock();
            state.limiter.abandoned(clock::now());
            std::mem::take(&mut state.waiting)
        };
        wake(waiting);
    }

    fn fail(&self, reason: &Error) {
        let now = clock::now();
        let (permit, waiting) = {
            let mut state = self.breaker.state.lock();
            state.last_failure = Some(now);
            let is_recorded =
                state
                    .limiter
                    .failed(self.started_at, now, jittered(RETRY_INTERVAL), reason);
            if !is_recorded {
                return;
            }
            self.breaker.may_be_down.store(true, Ordering::Relaxed);

            let is_new = |down: &ServerOutage| now < down.since + FAILOVER_TIME;
            let is_failover = reason.server_error_kind() == Some(ServerErrorKind::ReadOnly)
                && state.limiter.down.as_ref().is_some_and(is_new);
            let permit = if is_failover || self.breaker.is_private {
                None
            } else {
                state.log.permit()
            };
            (permit, std::mem::take(&mut state.waiting))
        };

        // The next attempt may now be due earlier.
        wake(waiting);
        match permit {
            None => log::debug!("connection failed: {reason}"),
            Some(suppressed) => log::error!(
                "connection failed, retrying: {reason} \
                 (event=connect_failed){}",
                Suppressed(suppressed)
            ),
        }
    }
}

impl Drop for DialPermit<'_> {
    fn drop(&mut self) {
        if !self.reported {
            let e = Error::new(
                ErrorKind::Connect,
                "connect",
                "the attempt did not complete",
            );
            self.fail(&e.with_endpoint(self.breaker.endpoint()));
        }
    }
}

fn wake(waiting: Vec<Arc<Interrupt>>) {
    for w in waiting {
        w.wake();
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::thread;

    use super::*;
    use crate::{net::transport::STOP, testing::eventually};

    const LONG: Duration = Duration::from_secs(20);
    const TICK: Duration = Duration::from_millis(1);

    #[test]
    fn reply_ends_an_outage_once_nothing_tries_to_connect() {
        let breaker = CircuitBreaker::new("a:1", clock::now());
        drop(
            breaker
                .acquire(&Arc::default(), clock::after(LONG))
                .unwrap(),
        );
        breaker.on_reply();
        assert!(breaker.outage().is_some());

        breaker.state.lock().last_attempt -= ABANDONED_OUTAGE;
        breaker.on_reply();
        assert_eq!(breaker.outage(), None);
    }

    #[test]
    fn failed_attempt_is_a_refusal_only_while_open_connections_work() {
        let limit = Error::server("connect", b"ERR max number of clients reached");
        let closed = Error::new(ErrorKind::Connect, "connect", "closed");
        let replica = Error::server("connect", b"READONLY");
        for (error, is_open, has_reply, is_refusal) in [
            (&limit, true, false, true),
            (&limit, false, true, false),
            (&stale_address(), true, false, true),
            (&closed, true, true, true),
            (&closed, true, false, false),
            (&replica, true, true, false),
        ] {
            let breaker = CircuitBreaker::new("a:1", clock::now());
            let _connection = is_open.then(|| breaker.count_connection());
            let permit = breaker.acquire(&Arc::default(), clock::after(LONG));
            permit.unwrap().failed(error);
            if has_reply {
                breaker.on_reply();
            }
            assert_eq!(breaker.refusal().is_some(), is_refusal, "{error}");
            assert_eq!(breaker.outage().is_none(), is_refusal, "{error}");

            breaker.on_connection_lost();
            assert!(breaker.outage().is_some(), "{error}");
        }
    }

    /// The result of a simulated connection attempt.
    enum Dial {
        Refused,
        Silent(Duration),
    }

    /// Simulates `threads` callers during a one-minute outage. Returns the number of failed
    /// attempts and the time from recovery until all are connected.
    fn outage(
        threads: usize,
        dial: &Dial,
        mut limiter: DialLimiter,
        start: Instant,
    ) -> (u32, Duration) {
        let back = start + Duration::from_mins(1);
        let mut dialling: Vec<Option<(Instant, Instant)>> = vec![None; threads];
        let mut connected = vec![false; threads];
        let mut attempts = 0;
        let mut now = start;

        while connected.contains(&false) {
            for i in 0..threads {
                match dialling[i] {
                    _ if connected[i] => {}
                    Some((started_at, ends)) if now >= ends => {
                        dialling[i] = None;
                        limiter.failed(
                            started_at,
                            now,
                            jittered(RETRY_INTERVAL),
                            &Error::config("refused"),
                        );
                    }
                    Some(_) => {}
                    None if limiter.try_acquire(now, jittered(RETRY_INTERVAL)).is_err() => {}
                    None if now >= back => {
                        limiter.succeeded(now);
                        connected[i] = true;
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
    fn permanent_error_limits_attempts_to_one_per_second() {
        let start = clock::now();
        for dial in [Dial::Refused, Dial::Silent(Duration::from_millis(900))] {
            let (attempts, took) = outage(17, &dial, DialLimiter::new(start), start);
            assert!((40..=60).contains(&attempts), "{attempts}");
            assert!(took < Duration::from_millis(1500), "{took:?}");
        }

        // The server was healthy just before all connections were lost.
        let mut lost = DialLimiter::new(start);
        lost.succeeded(start);
        lost.on_connection_lost();
        let (attempts, _) = outage(17, &Dial::Refused, lost, start);
        assert!(attempts <= 60, "{attempts}");
    }

    #[test]
    fn delay_is_a_tenth_of_the_outage() {
        let refused = Error::new(ErrorKind::Connect, "connect", "refused");
        let start = clock::now();
        let mut limiter = DialLimiter::new(start);
        for (outage_ms, delay_ms) in [(0, 10), (50, 10), (300, 30), (5000, 500), (60_000, 1000)] {
            let now = start + outage_ms * TICK;
            limiter.try_acquire(now, RETRY_INTERVAL).unwrap();
            assert_eq!(limiter.next, now + RETRY_INTERVAL, "one attempt at a time");

            limiter.failed(now, now, RETRY_INTERVAL, &refused);
            let delay = limiter.try_acquire(now, RETRY_INTERVAL).unwrap_err() - now;
            let least = delay_ms * TICK;
            assert!((least..=least * 5 / 4).contains(&delay), "{delay:?}");
        }
    }

    #[test]
    fn hanging_attempts_do_not_block_others() {
        let start = clock::now();
        let silent = Dial::Silent(Duration::from_secs(5));
        let (attempts, took) = outage(17, &silent, DialLimiter::new(start), start);
        assert!((40..=60).contains(&attempts), "{attempts}");
        assert!(took < Duration::from_millis(5500), "{took:?}");
    }

    #[test]
    fn healthy_server_causes_no_waiting() {
        let t = clock::now();
        let mut p = DialLimiter::new(t);
        p.try_acquire(t, RETRY_INTERVAL).unwrap();
        p.succeeded(t);

        for ms in 0..5000 {
            let now = t + Duration::from_millis(ms);
            // Simulate an occasional `CLIENT KILL`.
            if ms % 300 == 0 {
                p.on_connection_lost();
            }
            p.try_acquire(now, RETRY_INTERVAL).unwrap();
            p.succeeded(now);
        }
    }

    #[test]
    fn attempts_after_a_quiet_period_are_limited_only_by_a_failure() {
        let start = clock::now();
        let mut limiter = DialLimiter::new(start);
        limiter.succeeded(start);

        let now = start + Duration::from_hours(1);
        for _ in 0..16 {
            limiter.try_acquire(now, RETRY_INTERVAL).unwrap();
        }

        limiter.failed(now, now, RETRY_INTERVAL, &Error::config("refused"));
        assert!(limiter.try_acquire(now, RETRY_INTERVAL).is_err());
    }

    #[test]
    fn stale_failure_is_ignored_and_cancellation_allows_next_attempt() {
        let t = clock::now();
        let mut p = DialLimiter::new(t);
        p.try_acquire(t, RETRY_INTERVAL).unwrap();
        assert_eq!(
            p.try_acquire(t + TICK, RETRY_INTERVAL),
            Err(t + RETRY_INTERVAL)
        );

        p.abandoned(t + TICK);
        p.try_acquire(t + TICK, RETRY_INTERVAL).unwrap();
        p.succeeded(t + TICK);
        assert!(!p.failed(t, t + 2 * TICK, RETRY_INTERVAL, &Error::config("timed out")));

        p.try_acquire(t + 2 * TICK, RETRY_INTERVAL).unwrap();
        assert!(p.failed(
            t + 2 * TICK,
            t + 3 * TICK,
            RETRY_INTERVAL,
            &Error::config("refused")
        ));
        assert_eq!(
            p.try_acquire(t + 4 * TICK, RETRY_INTERVAL),
            Err(t + 3 * TICK + RETRY_INTERVAL)
        );
    }

    #[test]
    fn first_success_releases_all_waiters() {
        let breaker = CircuitBreaker::new("here", clock::now());
        let first = breaker
            .acquire(&Arc::default(), clock::now() + LONG)
            .unwrap();

        // Without a wakeup, the waiters sleep for longer than the test waits.
        let deadline = clock::after(3 * LONG);
        breaker.state.lock().limiter.next = deadline;

        thread::scope(|s| {
            // The permits stay unreported, so that no waiter releases another.
            let acquire = || breaker.acquire(&Arc::default(), deadline).unwrap();
            let waiters = [(); 8].map(|()| s.spawn(acquire));
            assert!(eventually(LONG, || breaker.state.lock().waiting.len() == 8));

            first.succeeded();
            assert!(eventually(LONG, || breaker.attempts() == 9));

            for waiter in waiters {
                waiter.join().unwrap().succeeded();
            }
        });
        assert!(breaker.state.lock().waiting.is_empty());
    }

    #[test]
    fn waiter_reports_outage_on_timeout_and_returns_on_stop() {
        let breaker = CircuitBreaker::new("here:1", clock::now());
        let idle = Arc::default();
        let permit = breaker.acquire(&idle, clock::now() + LONG).unwrap();
        let e = breaker.acquire(&idle, clock::now()).unwrap_err();
        assert!(e.message().contains("another connection attempt"), "{e}");

        drop(permit);
        breaker.state.lock().limiter.next = clock::after(RETRY_INTERVAL);
        let e = breaker.acquire(&idle, clock::now()).unwrap_err();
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
                    match breaker.acquire(&interrupt, clock::now() + LONG) {
                        Ok(permit) => permit.failed(&Error::config("no")),
                        Err(e) => return e,
                    }
                }
            });
            interrupt.set(STOP);
            assert_eq!(waiter.join().unwrap().kind(), ErrorKind::Stopped);
        });
        assert!(breaker.state.lock().waiting.is_empty());
    }

    #[test]
    fn breaker_is_shared_per_endpoint_and_user() {
        let breaker = |url| {
            let options = ConnectOptions::parse(url).unwrap();
            CircuitBreaker::of(&options.addresses[0], &options)
        };
        let a = breaker("redis://breaker.invalid:7000/1");
        assert!(Arc::ptr_eq(&a, &breaker("redis://breaker.invalid:7000/2")));
        assert!(!Arc::ptr_eq(
            &a,
            &breaker("redis://bob:x@breaker.invalid:7000")
        ));
        assert!(!Arc::ptr_eq(&a, &breaker("redis://breaker.invalid:7001")));
    }

    #[test]
    fn request_timeout_marks_server_down_until_reconnect() {
        let breaker = CircuitBreaker::new("h:1", clock::now());
        let idle = Arc::default();
        let dial = || {
            breaker
                .acquire(&idle, clock::now() + LONG)
                .unwrap()
                .succeeded();
        };
        dial();
        breaker.on_timeout("no answer".to_owned());
        assert_eq!(breaker.outage().as_deref(), Some("h:1: no answer"));
        assert!(!breaker.is_healthy());

        dial();
        assert_eq!(breaker.outage(), None);
    }
}

#[cfg(all(test, loom))]
mod model;
