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
    Deadline,
    gate::{self, Gate},
    handshake::{Handshake, Whom},
    replies::{Replies, error_text},
    resolver,
    socket::{SendError, Socket},
    target::{Place, Target},
    topology::{Caller, Topology},
};
use crate::{
    clock,
    error::{Error, ErrorKind, Outcome, ServerClass},
};

/// The timeout divided by this is reserved for connecting after waiting at the circuit breaker.
const DIAL_SHARE: u32 = 4;

/// An authenticated connection with its database selected.
///
/// Hot paths use raw [`Self::send`] and [`Self::recv`]; other code uses [`Self::call`]. Do not mix
/// them while a reply is outstanding.
pub(crate) struct Connection {
    socket: Arc<Socket>,
    gate: Arc<Gate>,
    endpoint: Arc<str>,
    db: u32,
    in_cluster: bool,
    topology: Arc<Topology>,
    server_version: Option<Box<str>>,
    /// Timeout for calls through the `redis` crate's traits, which have no timeout parameter.
    timeout: Duration,
    out: Vec<u8>,
    replies: Replies,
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
        caller: Caller<'_>,
        whom: Whom,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let gate = Gate::of(target);
        let deadline = super::after(timeout);
        let share = (timeout / DIAL_SHARE).min(Duration::from_secs(1));
        let interrupt = caller.interrupt;
        let pass = gate.enter(interrupt, super::after(timeout.saturating_sub(share)))?;
        if clock::now() >= deadline {
            // No attempt was made, so do not count a failure.
            pass.abandoned();
            let what = "timed out before the connection attempt started";
            let e = Error::new(ErrorKind::Connect, "connect", what);
            return Err(e.at(target.endpoint()));
        }
        let shared = Arc::clone(&gate);
        match Self::establish(target, caller, whom, shared, deadline, timeout) {
            Ok(connection) => {
                pass.succeeded();
                Ok(connection)
            }
            Err(_) if interrupt.is_cut() => {
                pass.abandoned();
                Err(gate::stopped(target.endpoint()))
            }
            Err(e) => {
                let e = e.at(target.endpoint());
                pass.failed(&e);
                Err(e)
            }
        }
    }

    fn establish(
        target: &Target,
        caller: Caller<'_>,
        whom: Whom,
        gate: Arc<Gate>,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let failed = |step: &str, e: io::Error| {
            let ms = clock::ceil_ms(timeout);
            let error = |message| Error::new(ErrorKind::Connect, "connect", message);
            if e.kind() == io::ErrorKind::TimedOut {
                error(format!("{step}: no reply within {ms} ms"))
            } else {
                error(format!("{step} failed")).caused_by(e)
            }
        };
        let interrupt = caller.interrupt;
        let addresses = match target.place() {
            Place::Unix(path) => {
                vec![SockAddr::unix(path).map_err(|e| failed("parsing the socket path", e))?]
            }
            Place::Tcp { host, port } => resolver::resolve(host, *port, deadline, interrupt)
                .map_err(|e| failed("DNS lookup", e))?
                .into_iter()
                .map(SockAddr::from)
                .collect(),
        };
        let demotions = gate.demotions.load(Ordering::Relaxed);
        let socket = Socket::connect(&addresses, deadline, interrupt)
            .map_err(|e| failed("connecting", e))?;
        let socket = Arc::new(socket);
        // Attach before the handshake, so that a silent server cannot delay shutdown.
        interrupt.attach(&socket);
        let mut replies = Replies::default();
        let handshake = Handshake {
            socket: &socket,
            replies: &mut replies,
            target,
            whom,
            deadline,
            timeout,
        };
        let server = handshake.run(caller.name)?;
        Ok(Self {
            socket,
            gate,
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
    pub(crate) fn heed(&self, refusal: &Error) {
        self.topology.heed(refusal);
        if refusal.server_class() == Some(ServerClass::ReadOnly) {
            let (seen, count) = (self.demotions, &self.gate.demotions);
            // Count one demotion, however many older connections report it.
            let _ = count.compare_exchange(seen, seen + 1, Ordering::Relaxed, Ordering::Relaxed);
        }
    }

    /// Returns whether any connection has seen the server become a replica since this one was
    /// opened.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.demotions != self.gate.demotions.load(Ordering::Relaxed)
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
        self.refuse_if_broken()?;
        self.topology.process.check()?;
        let sent = match &self.stall_hook {
            None => self.socket.send_all(bytes, timeout),
            Some(hook) => hook.send(self, bytes, timeout),
        };
        sent.map_err(|e| self.unsent(e, timeout))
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
    pub(super) fn recv_by(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> Result<usize, Error> {
        self.refuse_if_broken()?;
        let got = match &self.stall_hook {
            None => self.read(buf, spin, timeout, by),
            Some(hook) => hook.recv(self, buf, by),
        };
        got.map_err(|e| self.lost(e, timeout).with_outcome(Outcome::Unknown))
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
                self.socket.recv_by(buf, super::after(by.left()))
            }
            got => got,
        }
    }

    /// Checks without blocking that the connection is open and has no unread data.
    ///
    /// Call this after an idle period, before a non-idempotent command, so that a dropped
    /// connection fails as `NotApplied`.
    pub(crate) fn check_idle(&mut self) -> Result<(), Error> {
        self.refuse_if_broken()?;
        self.topology.process.check()?;
        if self.is_outdated() {
            let what = "the server has become a replica";
            return Err(Error::new(ErrorKind::Io, "call", what).at(&*self.endpoint));
        }
        let idle = self.socket.expect_silence();
        idle.map_err(|e| self.lost(e, Duration::ZERO))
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
        let answer = match self.send_out(timeout) {
            Ok(()) => self.answer(deadline, timeout),
            // Redis never executes a partially written command.
            Err(e) => Err(e.with_outcome(Outcome::NotApplied)),
        };
        let answer = answer.and_then(|a| self.nothing_left().and(a));
        answer.map_err(|e| about(e, cmd))
    }

    /// Like [`Self::call`], but converts the reply to `T` or fails with [`ErrorKind::Protocol`].
    pub(crate) fn ask<T: redis::FromRedisValue>(
        &mut self,
        cmd: &Cmd,
        timeout: Duration,
    ) -> Result<T, Error> {
        let answer = self.call(cmd, timeout)?;
        redis::from_redis_value(answer).map_err(|e| self.odd(cmd, e.to_string()))
    }

    /// Like [`Self::ask`], for a reply of exactly `n` optional values.
    pub(crate) fn ask_fields(
        &mut self,
        cmd: &Cmd,
        n: usize,
        timeout: Duration,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        let values: Vec<_> = self.ask(cmd, timeout)?;
        if values.len() == n {
            return Ok(values);
        }
        let what = format!("{} values for {n} fields", values.len());
        Err(self.odd(cmd, what))
    }

    #[cold]
    fn odd(&self, cmd: &Cmd, what: String) -> Error {
        let e = Error::new(ErrorKind::Protocol, "call", what);
        about(e.at(&*self.endpoint), cmd)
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
        self.send_out(timeout).map_err(|e| about(e, first))?;
        let mut answers = Vec::with_capacity(cmds.len());
        for cmd in cmds {
            let answer = self.answer(deadline, timeout).map_err(|e| about(e, cmd))?;
            answers.push(answer.map_err(|e| about(e, cmd)));
        }
        self.nothing_left().map_err(|e| about(e, first))?;
        Ok(answers)
    }

    /// Reads exactly `n` replies to commands written with [`Self::send`], all within `timeout`.
    ///
    /// A failure closes the connection and has outcome `Unknown`.
    pub(crate) fn answers(
        &mut self,
        n: usize,
        timeout: Duration,
    ) -> Result<Vec<Result<Value, Error>>, Error> {
        self.refuse_if_broken()?;
        let deadline = super::after(timeout);
        let answers = (0..n).map(|_| self.answer(deadline, timeout));
        let answers = answers.collect::<Result<Vec<_>, _>>()?;
        self.nothing_left()?;
        Ok(answers)
    }

    fn send_out(&mut self, timeout: Duration) -> Result<(), Error> {
        self.check_idle()?;
        let sent = self.socket.send_all(&self.out, timeout);
        sent.map_err(|e| self.unsent(e, timeout))
    }

    /// Reads the next reply. The outer error is a connection failure, the inner one an error reply.
    fn answer(
        &mut self,
        deadline: Instant,
        timeout: Duration,
    ) -> Result<Result<Value, Error>, Error> {
        let place = self.receive(deadline, timeout)?;
        let reply = &self.replies[place];
        if let Some(text) = error_text(reply) {
            let e = Error::server("call", text).at(&*self.endpoint);
            self.heed(&e);
            return Ok(Err(e));
        }
        redis::parse_redis_value(reply).map(Ok).map_err(|e| {
            let e = io::Error::new(io::ErrorKind::InvalidData, e.to_string());
            self.lost(e, timeout).with_outcome(Outcome::Unknown)
        })
    }

    fn receive(&mut self, deadline: Instant, timeout: Duration) -> Result<Range<usize>, Error> {
        let place = self.replies.next(&self.socket, deadline);
        place.map_err(|e| self.lost(e, timeout).with_outcome(Outcome::Unknown))
    }

    /// Fails on surplus data, because replies could no longer be matched to requests.
    fn nothing_left(&mut self) -> Result<(), Error> {
        if self.replies.unread().is_empty() {
            return Ok(());
        }
        let e = io::Error::new(io::ErrorKind::InvalidData, "more replies than requests");
        Err(self.lost(e, Duration::ZERO).with_outcome(Outcome::Unknown))
    }

    #[inline]
    fn refuse_if_broken(&self) -> Result<(), Error> {
        if self.broken.load(Ordering::Relaxed) {
            return Err(Error::new(
                ErrorKind::Io,
                "call",
                "the connection was closed after an earlier failure",
            )
            .at(&*self.endpoint));
        }
        Ok(())
    }

    #[cold]
    fn unsent(&self, e: SendError, timeout: Duration) -> Error {
        let outcome = if e.written == 0 {
            Outcome::NotApplied
        } else {
            Outcome::Unknown
        };
        self.lost(e.source, timeout).with_outcome(outcome)
    }

    /// Closes the connection, so that a late reply cannot be matched to the next request.
    #[cold]
    fn lost(&self, source: io::Error, timeout: Duration) -> Error {
        self.broken.store(true, Ordering::Relaxed);
        let cut_here = self.socket.is_shut();
        if source.kind() == io::ErrorKind::TimedOut {
            self.socket.abort();
        } else {
            self.socket.shutdown();
        }
        let e = match source.kind() {
            _ if cut_here => Error::new(ErrorKind::Io, "call", "connection closed by this process"),
            io::ErrorKind::InvalidData => {
                Error::new(ErrorKind::Protocol, "call", source.to_string())
            }
            io::ErrorKind::TimedOut => {
                let ms = clock::ceil_ms(timeout);
                Error::io("call", source).saying(format!("no reply within {ms} ms"))
            }
            _ => Error::io("call", source),
        };
        let e = e.at(&*self.endpoint);
        match e.kind() {
            _ if cut_here => {}
            ErrorKind::Timeout => self.gate.unanswered(e.to_string()),
            _ => self.gate.suspect(),
        }
        e
    }

    fn values(&mut self, packed: &[u8], count: usize) -> RedisResult<Vec<Value>> {
        self.out.clear();
        self.out.extend_from_slice(packed);
        let deadline = super::after(self.timeout);
        self.send_out(self.timeout).map_err(foreign)?;
        let mut values = Vec::with_capacity(count);
        for _ in 0..count {
            let place = self.receive(deadline, self.timeout).map_err(foreign)?;
            values.push(redis::parse_redis_value(&self.replies[place])?);
        }
        self.nothing_left().map_err(foreign)?;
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

fn foreign(e: Error) -> RedisError {
    let kind = match e.kind() {
        ErrorKind::Timeout => io::ErrorKind::TimedOut,
        ErrorKind::Protocol => io::ErrorKind::InvalidData,
        _ => io::ErrorKind::BrokenPipe,
    };
    io::Error::new(kind, e).into()
}

/// Adds the command name and key to an error.
#[cold]
fn about(e: Error, cmd: &Cmd) -> Error {
    let args: Vec<_> = cmd
        .args_iter()
        .map(|a| match a {
            Arg::Simple(bytes) => bytes,
            _ => &b""[..],
        })
        .collect();
    let name = String::from_utf8_lossy(args.first().unwrap_or(&&b""[..])).to_uppercase();
    let e = match key_of(&name, &args) {
        Some(key) => e.on_key(key),
        None => e,
    };
    e.during(name)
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
    pub(crate) fn of(connection: Connection) -> Self {
        Self {
            connection,
            failure: OnceLock::new(),
        }
    }

    /// Like [`Connection::send`], but an error includes the number of bytes written.
    pub(crate) fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)> {
        self.refuse_if_ended().map_err(|e| (0, e))?;
        let sent = self.connection.socket.send_all(bytes, timeout);
        sent.map_err(|e| (e.written, self.lost(e.source, timeout)))
    }

    /// Like [`Connection::recv`], but returns `None` on timeout.
    /// A signal also returns `None`.
    pub(crate) fn recv(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>, Error> {
        self.refuse_if_ended()?;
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
            Err(e) => Err(self.lost(e, timeout)),
        }
    }

    /// See [`Connection::check_idle`].
    pub(crate) fn check_idle(&self) -> Result<(), Error> {
        self.refuse_if_ended()?;
        let idle = self.connection.socket.expect_silence();
        idle.map_err(|e| self.lost(e, Duration::ZERO))
    }

    /// Closes the connection after `timeout` without a reply, unblocking all I/O.
    pub(crate) fn give_up(&self, timeout: Duration) -> Error {
        self.lost(io::ErrorKind::TimedOut.into(), timeout)
    }

    pub(crate) fn shutdown(&self) {
        self.connection.broken.store(true, Ordering::Relaxed);
        self.connection.socket.shutdown();
    }

    #[inline]
    fn refuse_if_ended(&self) -> Result<(), Error> {
        let refused = self.connection.refuse_if_broken();
        refused.map_err(|e| self.failure.get_or_init(|| e).again())
    }

    #[cold]
    fn lost(&self, source: io::Error, timeout: Duration) -> Error {
        let lost = || self.connection.lost(source, timeout);
        self.failure.get_or_init(lost).again()
    }
}

#[cfg(test)]
mod tests;
