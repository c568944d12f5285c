//! A single-threaded connection to one server. It is closed permanently as soon as requests and
//! replies may be out of sync.

mod stall;

use std::{
    fmt, io,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use redis::{Arg, Cmd, RedisError, RedisResult, Value};
use socket2::SockAddr;

use super::{
    circuit_breaker,
    circuit_breaker::CircuitBreaker,
    handshake::{Handshake, RequiredRole},
    reply_reader::{ReplyReader, error_text},
    resolver,
    socket::{SendError, Socket},
    target::{Address, Target},
    topology::{DialContext, Topology},
};
use crate::{
    error::{Error, ErrorKind, Outcome, ServerErrorKind},
    runtime::{Deadline, clock},
};

/// The timeout divided by this is reserved for connecting after waiting at the circuit breaker.
const DIAL_RESERVE_DIVISOR: u32 = 4;

/// An authenticated connection with its database selected.
///
/// Hot paths use raw [`Self::send`] and [`Self::recv`]; other code uses [`Self::call`]. Do not mix
/// them while a reply is outstanding.
pub(crate) struct Connection {
    socket: Arc<Socket>,
    breaker: Arc<CircuitBreaker>,
    endpoint: Arc<str>,
    db: u32,
    in_cluster: bool,
    topology: Arc<Topology>,
    server_version: Option<Box<str>>,
    /// Timeout for calls through the `redis` crate's traits, which have no timeout parameter.
    timeout: Duration,
    out: Vec<u8>,
    replies: ReplyReader,
    broken: AtomicBool,
    /// The endpoint's demotion count when this connection was opened.
    demotions: u64,
    stall_hook: Option<stall::StallHook>,
}

impl Connection {
    /// Connects to exactly this server. `timeout` covers the circuit breaker, DNS, connecting and
    /// the handshake. See [`dial`](Self::dial) for errors.
    pub(super) fn dial_one(
        target: &Target,
        caller: DialContext<'_>,
        required_role: RequiredRole,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let breaker = CircuitBreaker::of(target);
        let deadline = super::after(timeout);
        let reserve = (timeout / DIAL_RESERVE_DIVISOR).min(Duration::from_secs(1));
        let interrupt = caller.interrupt;
        let permit = breaker.acquire(interrupt, super::after(timeout.saturating_sub(reserve)))?;
        if clock::now() >= deadline {
            // No attempt was made, so do not count a failure.
            permit.abandoned();
            let description = "timed out before the connection attempt started";
            let e = Error::new(ErrorKind::Connect, "connect", description);
            return Err(e.with_endpoint(target.endpoint()));
        }
        let shared = Arc::clone(&breaker);
        match Self::establish(target, caller, required_role, shared, deadline, timeout) {
            Ok(connection) => {
                permit.succeeded();
                Ok(connection)
            }
            Err(_) if interrupt.is_aborted() => {
                permit.abandoned();
                Err(circuit_breaker::stopped(target.endpoint()))
            }
            Err(e) => {
                let e = e.with_endpoint(target.endpoint());
                permit.failed(&e);
                Err(e)
            }
        }
    }

    fn establish(
        target: &Target,
        caller: DialContext<'_>,
        required_role: RequiredRole,
        breaker: Arc<CircuitBreaker>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let failed = |step: &str, e: io::Error| {
            let ms = clock::ceil_ms(timeout);
            let error = |message| Error::new(ErrorKind::Connect, "connect", message);
            if e.kind() == io::ErrorKind::TimedOut {
                error(format!("{step}: no reply within {ms} ms"))
            } else {
                error(format!("{step} failed")).with_source(e)
            }
        };
        let interrupt = caller.interrupt;
        let addresses = match target.address() {
            Address::Unix(path) => {
                vec![SockAddr::unix(path).map_err(|e| failed("parsing the socket path", e))?]
            }
            Address::Tcp { host, port } => resolver::resolve(host, *port, deadline, interrupt)
                .map_err(|e| failed("DNS lookup", e))?
                .into_iter()
                .map(SockAddr::from)
                .collect(),
        };
        let demotions = breaker.demotions.load(Ordering::Relaxed);
        let socket = Socket::connect(&addresses, deadline, interrupt)
            .map_err(|e| failed("connecting", e))?;
        let socket = Arc::new(socket);
        // Attach before the handshake, so that a silent server cannot delay shutdown.
        interrupt.attach(&socket);
        let mut replies = ReplyReader::default();
        let handshake = Handshake {
            socket: &socket,
            replies: &mut replies,
            target,
            required_role,
            deadline,
            timeout,
        };
        let server = handshake.run(caller.name)?;
        Ok(Self {
            socket,
            breaker,
            endpoint: target.endpoint().into(),
            db: target.db(),
            in_cluster: server.is_in_cluster(),
            topology: Arc::clone(target.topology()),
            server_version: server.version,
            timeout,
            out: Vec::new(),
            replies,
            broken: AtomicBool::new(false),
            demotions,
            stall_hook: None,
        })
    }

    /// Updates routing state after an error reply.
    ///
    /// `READONLY` invalidates all connections to the server, because read-only users would
    /// otherwise never notice a failover.
    #[cold]
    pub(crate) fn on_error_reply(&self, error_reply: &Error) {
        self.topology.on_error_reply(error_reply);
        if error_reply.server_error_kind() == Some(ServerErrorKind::ReadOnly) {
            let (seen, count) = (self.demotions, &self.breaker.demotions);
            // Count one demotion, however many older connections report it.
            let _ = count.compare_exchange(seen, seen + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns whether any connection has seen the server become a replica since this one was
    /// opened.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.demotions != self.breaker.demotions.load(Ordering::Relaxed)
    }

    /// `host:port` or socket path.
    pub(crate) fn endpoint(&self) -> &str {
        &self.endpoint
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.in_cluster
    }

    /// Returns the version, such as `7.0.15`, if the server reported one.
    pub(crate) fn server_version(&self) -> Option<&str> {
        self.server_version.as_deref()
    }

    #[cfg(test)]
    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(crate) fn set_call_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Writes raw bytes, blocking for up to `timeout`.
    ///
    /// A failure closes the connection. Its outcome is `Unknown` if any byte was written.
    pub(crate) fn send(&mut self, bytes: &[u8], timeout: Duration) -> Result<(), Error> {
        self.check_open()?;
        self.topology.process.check()?;
        let sent = match &self.stall_hook {
            None => self.socket.send_all(bytes, timeout),
            Some(hook) => hook.send(self, bytes, timeout),
        };
        sent.map_err(|e| self.fail_send(e, timeout))
    }

    /// Reads available bytes, busy-polling for up to `spin` and then blocking for up to `timeout`.
    ///
    /// A failure closes the connection and has outcome `Unknown`.
    pub(crate) fn recv(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
    ) -> Result<usize, Error> {
        self.recv_by(buf, spin, timeout, Deadline::after(timeout))
    }

    /// Like [`Self::recv`], but does not read the clock. `timeout` is the time left until `by`.
    #[inline]
    pub(crate) fn recv_by(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> Result<usize, Error> {
        self.check_open()?;
        let got = match &self.stall_hook {
            None => self.read(buf, spin, timeout, by),
            Some(hook) => hook.recv(self, buf, by),
        };
        got.map_err(|e| self.fail(e, timeout).with_outcome(Outcome::Unknown))
    }

    /// Reads once. After a signal, waits only for the time left until `by`.
    #[inline]
    fn read(
        &self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> io::Result<usize> {
        let got = if spin.is_zero() {
            self.socket.recv(buf, timeout)
        } else {
            self.socket.recv_spin(buf, spin, timeout)
        };
        match got {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {
                self.socket.recv_until(buf, super::after(by.remaining()))
            }
            got => got,
        }
    }

    /// Checks without blocking that the connection is open and has no unread data.
    ///
    /// Call this after an idle period, before a non-idempotent command, so that a dropped
    /// connection fails as `NotApplied`.
    pub(crate) fn check_idle(&mut self) -> Result<(), Error> {
        self.check_open()?;
        self.topology.process.check()?;
        if self.is_outdated() {
            let description = "the server has become a replica";
            return Err(
                Error::new(ErrorKind::Io, "call", description).with_endpoint(&*self.endpoint)
            );
        }
        let idle = self.socket.check_idle();
        idle.map_err(|e| self.fail(e, Duration::ZERO))
    }

    /// Runs one command and waits for its reply, all within `timeout`.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Server`] is `NotApplied` and keeps the connection open. Other errors close it,
    /// and are `Unknown` if the command was fully written, otherwise `NotApplied`.
    pub(crate) fn call(&mut self, cmd: &Cmd, timeout: Duration) -> Result<Value, Error> {
        self.out.clear();
        cmd.write_packed_command(&mut self.out);
        let deadline = super::after(timeout);
        let result = match self.send_out(timeout) {
            Ok(()) => self.read_reply(deadline, timeout),
            // Redis never executes a partially written command.
            Err(e) => Err(e.with_outcome(Outcome::NotApplied)),
        };
        let result = result.and_then(|a| self.check_drained().and(a));
        result.map_err(|e| add_context(e, cmd))
    }

    /// Like [`Self::call`], but converts the reply to `T` or fails with [`ErrorKind::Protocol`].
    pub(crate) fn query<T: redis::FromRedisValue>(
        &mut self,
        cmd: &Cmd,
        timeout: Duration,
    ) -> Result<T, Error> {
        let result = self.call(cmd, timeout)?;
        redis::from_redis_value(result).map_err(|e| self.protocol_error(cmd, e.to_string()))
    }

    /// Like [`Self::query`], for a reply of exactly `n` optional values.
    pub(crate) fn query_fields(
        &mut self,
        cmd: &Cmd,
        n: usize,
        timeout: Duration,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let values: Vec<_> = self.query(cmd, timeout)?;
        if values.len() == n {
            return Ok(values);
        }
        let description = format!("{} values for {n} fields", values.len());
        Err(self.protocol_error(cmd, description))
    }

    #[cold]
    fn protocol_error(&self, cmd: &Cmd, description: String) -> Error {
        let e = Error::new(ErrorKind::Protocol, "call", description);
        add_context(e.with_endpoint(&*self.endpoint), cmd)
    }

    /// Runs commands in one round trip within `timeout` and returns their replies.
    ///
    /// # Errors
    ///
    /// Like [`Self::call`], but the outcome is `Unknown` once any byte is written, because some
    /// commands may have run.
    pub(crate) fn pipeline(
        &mut self,
        cmds: &[Cmd],
        timeout: Duration,
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        let Some(first) = cmds.first() else {
            return Ok(Vec::new());
        };
        self.out.clear();
        for cmd in cmds {
            cmd.write_packed_command(&mut self.out);
        }
        let deadline = super::after(timeout);
        self.send_out(timeout).map_err(|e| add_context(e, first))?;
        let mut results = Vec::with_capacity(cmds.len());
        for cmd in cmds {
            let result = self
                .read_reply(deadline, timeout)
                .map_err(|e| add_context(e, cmd))?;
            results.push(result.map_err(|e| add_context(e, cmd)));
        }
        self.check_drained().map_err(|e| add_context(e, first))?;
        Ok(results)
    }

    /// Reads exactly `n` replies to commands written with [`Self::send`], all within `timeout`.
    ///
    /// A failure closes the connection and has outcome `Unknown`.
    pub(crate) fn read_replies(
        &mut self,
        n: usize,
        timeout: Duration,
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        self.check_open()?;
        let deadline = super::after(timeout);
        let results = (0..n).map(|_| self.read_reply(deadline, timeout));
        let results = results.collect::<Result<Vec<_>, _>>()?;
        self.check_drained()?;
        Ok(results)
    }

    fn send_out(&mut self, timeout: Duration) -> Result<(), Error> {
        self.check_idle()?;
        let sent = self.socket.send_all(&self.out, timeout);
        sent.map_err(|e| self.fail_send(e, timeout))
    }

    /// Reads the next reply. The outer error is a connection failure, the inner one an error reply.
    fn read_reply(
        &mut self,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Result<Value, Error>, Error> {
        let range = self.receive(deadline, timeout)?;
        let reply = &self.replies[range];
        if let Some(text) = error_text(reply) {
            let e = Error::server("call", text).with_endpoint(&*self.endpoint);
            self.on_error_reply(&e);
            return Ok(Err(e));
        }
        redis::parse_redis_value(reply).map(Ok).map_err(|e| {
            let e = io::Error::new(io::ErrorKind::InvalidData, e.to_string());
            self.fail(e, timeout).with_outcome(Outcome::Unknown)
        })
    }

    fn receive(&mut self, deadline: Instant, timeout: Duration) -> Result<Range<usize>, Error> {
        let range = self.replies.next(&self.socket, deadline);
        range.map_err(|e| self.fail(e, timeout).with_outcome(Outcome::Unknown))
    }

    /// Fails on surplus data, because replies could no longer be matched to requests.
    fn check_drained(&mut self) -> Result<(), Error> {
        if self.replies.unread().is_empty() {
            return Ok(());
        }
        let e = io::Error::new(io::ErrorKind::InvalidData, "more replies than requests");
        Err(self.fail(e, Duration::ZERO).with_outcome(Outcome::Unknown))
    }

    #[inline]
    fn check_open(&self) -> Result<(), Error> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(Error::new(
                ErrorKind::Io,
                "call",
                "the connection was closed after an earlier failure",
            )
            .with_endpoint(&*self.endpoint));
        }
        Ok(())
    }

    #[cold]
    fn fail_send(&self, e: SendError, timeout: Duration) -> Error {
        let outcome = if e.written == 0 {
            Outcome::NotApplied
        } else {
            Outcome::Unknown
        };
        self.fail(e.source, timeout).with_outcome(outcome)
    }

    /// Closes the connection, so that a late reply cannot be matched to the next request.
    #[cold]
    fn fail(&self, source: io::Error, timeout: Duration) -> Error {
        self.broken.store(true, Ordering::Relaxed);
        let closed_locally = self.socket.is_shut_down();
        if source.kind() == io::ErrorKind::TimedOut {
            self.socket.abort();
        } else {
            self.socket.shutdown();
        }
        let e = match source.kind() {
            _ if closed_locally => {
                Error::new(ErrorKind::Io, "call", "connection closed by this process")
            }
            io::ErrorKind::InvalidData => {
                Error::new(ErrorKind::Protocol, "call", source.to_string())
            }
            io::ErrorKind::TimedOut => {
                let ms = clock::ceil_ms(timeout);
                Error::io("call", source).with_message(format!("no reply within {ms} ms"))
            }
            _ => Error::io("call", source),
        };
        let e = e.with_endpoint(&*self.endpoint);
        match e.kind() {
            _ if closed_locally => {}
            ErrorKind::Timeout => self.breaker.on_timeout(e.to_string()),
            _ => self.breaker.on_connection_lost(),
        }
        e
    }

    fn values(&mut self, packed: &[u8], count: usize) -> RedisResult<Vec<Value>> {
        self.out.clear();
        self.out.extend_from_slice(packed);
        let deadline = super::after(self.timeout);
        self.send_out(self.timeout).map_err(to_redis_error)?;
        let mut values = Vec::with_capacity(count);
        for _ in 0..count {
            let range = self
                .receive(deadline, self.timeout)
                .map_err(to_redis_error)?;
            values.push(redis::parse_redis_value(&self.replies[range])?);
        }
        self.check_drained().map_err(to_redis_error)?;
        Ok(values)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("endpoint", &self.endpoint)
            .field("db", &self.db)
            .field("server_version", &self.server_version)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}

/// Supports the `redis` crate's commands and scripts. Error replies are returned as values.
impl redis::ConnectionLike for Connection {
    fn req_packed_command(&mut self, cmd: &[u8]) -> RedisResult<Value> {
        Ok(self.values(cmd, 1)?.remove(0))
    }

    fn req_packed_commands(
        &mut self,
        cmd: &[u8],
        offset: usize,
        count: usize,
    ) -> RedisResult<Vec<Value>> {
        let mut values = self.values(cmd, offset + count)?;
        let wanted = values.split_off(offset);
        // A queued command's error is more specific than the `EXEC` error.
        for value in values {
            value.extract_error()?;
        }
        Ok(wanted)
    }

    fn get_db(&self) -> i64 {
        self.db.into()
    }

    fn check_connection(&mut self) -> bool {
        self.call(&redis::cmd("PING"), self.timeout).is_ok()
    }

    fn is_open(&self) -> bool {
        !self.broken.load(Ordering::Relaxed)
    }
}

fn to_redis_error(e: Error) -> RedisError {
    let kind = match e.kind() {
        ErrorKind::Timeout => io::ErrorKind::TimedOut,
        ErrorKind::Protocol => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::BrokenPipe,
    };
    io::Error::new(kind, e).into()
}

/// Adds the command name and key to an error.
#[cold]
fn add_context(e: Error, cmd: &Cmd) -> Error {
    let args: Vec<_> = cmd
        .args_iter()
        .map(|a| match a {
            Arg::Simple(bytes) => bytes,
            _ => &b""[..],
        })
        .collect();
    let name = String::from_utf8_lossy(args.first().unwrap_or(&&b""[..])).to_uppercase();
    let e = match key_of(&name, &args) {
        Some(key) => e.with_key(key),
        None => e,
    };
    e.with_operation(name)
}

/// Returns a command's first key. Covers only the commands this crate uses.
fn key_of<'a>(name: &str, args: &[&'a [u8]]) -> Option<&'a [u8]> {
    let at = match name {
        "ACL" | "AUTH" | "CLIENT" | "CLUSTER" | "COMMAND" | "CONFIG" | "DBSIZE" | "DEBUG"
        | "DISCARD" | "ECHO" | "EXEC" | "FLUSHALL" | "FLUSHDB" | "FUNCTION" | "HELLO" | "INFO"
        | "KEYS" | "LATENCY" | "MODULE" | "MULTI" | "PING" | "REPLICAOF" | "ROLE" | "SCAN"
        | "SCRIPT" | "SELECT" | "SENTINEL" | "TIME" | "UNWATCH" | "WAIT" => return None,
        "MEMORY" | "OBJECT" | "XGROUP" | "XINFO" => 2,
        "EVAL" | "EVALSHA" | "FCALL" if *args.get(2)? == b"0" => return None,
        "EVAL" | "EVALSHA" | "FCALL" => 3,
        "XREAD" | "XREADGROUP" => {
            1 + args
                .iter()
                .position(|a| a.eq_ignore_ascii_case(b"STREAMS"))?
        }
        _ => 1,
    };
    args.get(at).copied()
}

/// A connection that one thread can write to while another reads.
///
/// The owner must coordinate the threads, match replies to requests and determine outcomes.
#[derive(Debug)]
pub(crate) struct Duplex {
    connection: Connection,
    /// The first failure, which all later operations return.
    failure: OnceLock<Error>,
}

impl Duplex {
    pub(crate) fn new(connection: Connection) -> Self {
        Self {
            connection,
            failure: OnceLock::new(),
        }
    }

    /// Like [`Connection::send`], but an error includes the number of bytes written.
    pub(crate) fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        self.check_open().map_err(|e| (0, e))?;
        let sent = self.connection.socket.send_all(bytes, timeout);
        sent.map_err(|e| (e.written, self.fail(e.source, timeout)))
    }

    /// Like [`Connection::recv`], but returns `None` on timeout.
    /// A signal also returns `None`.
    pub(crate) fn recv(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>, Error> {
        self.check_open()?;
        match self.connection.socket.recv(buf, timeout) {
            Ok(n) => Ok(Some(n)),
            Err(e)
                if matches!(
                    e.kind(),
                    io::ErrorKind::TimedOut | io::ErrorKind::Interrupted
                ) =>
            {
                Ok(None)
            }
            Err(e) => Err(self.fail(e, timeout)),
        }
    }

    /// See [`Connection::check_idle`].
    pub(crate) fn check_idle(&self) -> Result<(), Error> {
        self.check_open()?;
        let idle = self.connection.socket.check_idle();
        idle.map_err(|e| self.fail(e, Duration::ZERO))
    }

    /// Closes the connection after `timeout` without a reply, unblocking all I/O.
    pub(crate) fn close_on_timeout(&self, timeout: Duration) -> Error {
        self.fail(io::ErrorKind::TimedOut.into(), timeout)
    }

    pub(crate) fn shutdown(&self) {
        self.connection.broken.store(true, Ordering::Relaxed);
        self.connection.socket.shutdown();
    }

    #[inline]
    fn check_open(&self) -> Result<(), Error> {
        let refused = self.connection.check_open();
        refused.map_err(|e| self.failure.get_or_init(|| e).duplicate())
    }

    #[cold]
    fn fail(&self, source: io::Error, timeout: Duration) -> Error {
        let fail = || self.connection.fail(source, timeout);
        self.failure.get_or_init(fail).duplicate()
    }
}

#[cfg(test)]
mod tests;
