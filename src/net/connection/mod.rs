//! A single-threaded connection to one server. It is closed permanently as soon as requests and
//! replies may be out of sync.
//!
//! `connector` opens connections, `duplex` shares one between a reader and a writer, `stall` waits
//! for a paused server, `set` closes connections after a failover, and `error_context` adds the
//! command and key to errors.

mod connector;
mod duplex;
mod error_context;
mod set;
mod stall;

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use redis::{Cmd, Value};

pub(crate) use self::duplex::Duplex;
pub(super) use self::{connector::Connector, error_context::key_of, set::ConnectionSet};
use self::{error_context::add_context, stall::StallHook};
use super::{
    circuit_breaker::CircuitBreaker,
    credentials::Login,
    handshake::HelloReply,
    history_id::HistoryId,
    interrupt::Interrupt,
    reply_reader::{ReplyReader, error_text},
    server_bugs,
    socket::{SendError, Socket},
};
use crate::{
    config::Address,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    resp,
    runtime::{Deadline, clock, fork::Process},
};

/// A connection idle for longer is checked before writing, because writing to a closed socket gives
/// an unknown outcome.
pub(crate) const IDLE_CHECK_MS: u64 = 5;

/// The maximum wait for the reply to a repeated `AUTH`, during which no stall hook runs.
const MAX_AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives the error replies of a connection, so that routing can learn from redirects.
pub(super) trait ErrorListener: Send + Sync {
    fn on_error_reply(&self, reply: &Error);
}

/// Selects the commands that a cluster connection sends to its home node: the node it was opened to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Routing {
    /// All commands.
    Home,
    /// Keyless commands, transactions and commands for the target's slot. This is the default.
    Pinned,
    /// Only commands for that node's current slots. The connection survives the loss of any node.
    Unpinned,
}

/// Distributes the commands of a connection over the nodes of a cluster. `home` is that connection,
/// without its router.
///
/// A [node failure](Error::is_node_failure) replaces one reply. The caller may read the remaining
/// replies, or discard them by sending again.
pub(super) trait CommandRouter: Send + Sync {
    fn set_routing(&mut self, routing: Routing);

    fn set_home_slot(&mut self, slot: u16);

    /// Excludes the nodes of earlier writes from the next `WAIT`.
    fn forget_writes(&mut self);

    /// See [`Connection::attach`].
    fn attach(&mut self, interrupt: &Arc<Interrupt>);

    /// Returns whether the home socket must be open and have no unread data between calls.
    fn needs_idle_home(&self) -> bool;

    /// Sends complete commands.
    fn send(&mut self, home: &mut Connection, bytes: &[u8], timeout: Duration) -> Result<()>;

    /// See [`Connection::buffer_replies`].
    fn buffer_replies(&mut self, home: &mut Connection, timeout: Duration) -> Option<Vec<u16>>;

    /// Returns the next complete reply.
    fn next_reply(&mut self, home: &mut Connection, by: Deadline) -> Result<&[u8]>;

    /// Reads the next bytes of the replies.
    fn recv(
        &mut self,
        home: &mut Connection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Result<usize>;
}

/// An authenticated connection with its database selected.
///
/// Hot paths use raw [`Self::send`] and [`Self::recv`]; other code uses [`Self::call`]. Do not mix
/// them while a reply is outstanding.
pub(crate) struct Connection {
    socket: Arc<Socket>,
    breaker: Arc<CircuitBreaker>,
    address: Address,
    server: HelloReply,
    history_id: Option<HistoryId>,
    listener: Arc<dyn ErrorListener>,
    process: Process,
    out: Vec<u8>,
    replies: ReplyReader,
    broken: AtomicBool,
    /// The endpoint's demotion count when this connection was opened.
    demotions: u64,
    stall_hook: Option<StallHook>,
    /// `None` without a credentials provider.
    login: Option<Box<Login>>,
    /// Set in a cluster.
    router: Option<Box<dyn CommandRouter>>,
}

impl Connection {
    pub(super) fn set_router(&mut self, router: Box<dyn CommandRouter>) {
        self.router = Some(router);
    }

    pub(super) fn set_home_slot(&mut self, slot: u16) {
        if let Some(router) = &mut self.router {
            router.set_home_slot(slot);
        }
    }

    /// See [`CommandRouter::needs_idle_home`].
    pub(crate) fn needs_idle_home(&self) -> bool {
        self.router
            .as_ref()
            .is_none_or(|router| router.needs_idle_home())
    }

    /// In a cluster, limits the next `WAIT` to the nodes of the writes and scripts that follow.
    pub(crate) fn forget_writes(&mut self) {
        if let Some(router) = &mut self.router {
            router.forget_writes();
        }
    }

    /// Lets `interrupt` abort this connection, including its links to other cluster nodes.
    pub(super) fn attach(&mut self, interrupt: &Arc<Interrupt>) {
        interrupt.attach(&self.socket);
        if let Some(router) = &mut self.router {
            router.attach(interrupt);
        }
    }

    /// Has no effect outside a cluster.
    pub(crate) fn set_routing(&mut self, routing: Routing) {
        if let Some(router) = &mut self.router {
            router.set_routing(routing);
        }
    }

    #[cold]
    #[inline(never)]
    fn with_router<T>(&mut self, f: impl FnOnce(&mut dyn CommandRouter, &mut Self) -> T) -> T {
        let mut router = self.router.take().expect("the caller checks for a router");
        let result = f(&mut *router, self);
        self.router = Some(router);
        result
    }

    /// Calls `callback` with the server's address at least once per `interval` while `send` or `recv` is
    /// blocked. The wait ends with a timeout if it returns false.
    pub(crate) fn on_stall(&mut self, interval: Duration, callback: stall::Callback) {
        self.stall_hook = Some(StallHook::new(
            interval,
            callback,
            self.address.clone(),
            Arc::clone(&self.breaker),
            self.server_version(),
        ));
    }

    /// Updates routing state after an error reply.
    ///
    /// `READONLY` invalidates all connections to the server, because read-only users would
    /// otherwise never notice a failover.
    #[cold]
    pub(crate) fn on_error_reply(&self, error_reply: &Error) {
        self.listener.on_error_reply(error_reply);
        if error_reply.server_error_kind() == Some(ServerErrorKind::ReadOnly) {
            self.breaker.on_demotion(self.demotions);
        }
    }

    /// Returns whether any connection has seen the server become a replica since this one was
    /// opened.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.demotions != self.breaker.demotions()
    }

    /// `host:port` or socket path.
    pub(crate) fn endpoint(&self) -> &str {
        self.breaker.endpoint()
    }

    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.server.is_in_cluster()
    }

    /// Returns the history ID if it has been queried on this connection.
    pub(crate) fn history_id(&self) -> Option<HistoryId> {
        self.history_id
    }

    pub(crate) fn set_history_id(&mut self, id: HistoryId) {
        self.history_id = Some(id);
    }

    /// Returns the version, such as `7.0.15`, if the server reported one.
    pub(crate) fn server_version(&self) -> Option<&str> {
        self.server.version.as_deref()
    }

    #[cfg(test)]
    pub(crate) fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    /// Writes raw bytes, blocking for up to `timeout`. If replies are outstanding, call
    /// [`Self::defer_reauthentication`] first.
    ///
    /// A failure closes the connection. Its outcome is `Unknown` if any byte was written.
    pub(crate) fn send(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        if self.router.is_some() {
            self.process.check()?;
            return self.with_router(move |router, home| router.send(home, bytes, timeout));
        }
        self.check_open()?;
        self.process.check()?;
        if self.login.is_some() {
            self.reauthenticate(timeout)?;
        }
        let sent = match &self.stall_hook {
            None => self.socket.send_all(bytes, timeout),
            Some(hook) => hook.send(&self.socket, bytes, timeout),
        };
        sent.map_err(|e| self.fail_send(e, timeout))
    }

    /// Prevents an `AUTH` before the next write, which continues a transaction or pipeline.
    pub(crate) fn defer_reauthentication(&mut self) {
        if let Some(login) = &mut self.login {
            login.defer();
        }
    }

    /// Sends `AUTH` if the token was renewed. After a rejection, the previous login stays valid.
    #[cold]
    fn reauthenticate(&mut self, timeout: Duration) -> Result<()> {
        let Some(credentials) = self.login.as_mut().and_then(|login| login.renew()) else {
            return Ok(());
        };
        let (mut auth, timeout) = (Vec::new(), timeout.min(MAX_AUTH_TIMEOUT));
        let user = credentials.username().as_bytes();
        resp::encode_command(&mut auth, &[b"AUTH", user, credentials.reveal()]);
        let deadline = clock::after(timeout);
        let reply = match self.socket.send_all(&auth, timeout) {
            Ok(()) => self.read_reply(deadline, timeout),
            Err(e) => Err(self.fail_send(e, timeout)),
        };
        // The caller's command has not been sent.
        match reply.map_err(|e| e.with_outcome(Outcome::NotApplied))? {
            Ok(Value::Okay) => {}
            Ok(_) => {
                let e = io::Error::new(io::ErrorKind::InvalidData, "unexpected reply to AUTH");
                return Err(self.fail(e, timeout));
            }
            Err(e) => self.login.iter().for_each(|login| login.log_rejection(&e)),
        }
        Ok(())
    }

    /// Reads available bytes, busy-polling for up to `spin` and then blocking for up to `timeout`.
    ///
    /// A failure closes the connection and has outcome `Unknown`.
    pub(crate) fn recv(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
    ) -> Result<usize> {
        self.recv_by(buf, spin, timeout, Deadline::after(timeout))
    }

    /// Like [`Self::recv`], but does not read the clock. `timeout` is the time left until `by`.
    #[inline(always)]
    pub(crate) fn recv_by(
        &mut self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> Result<usize> {
        if self.router.is_some() {
            return self.with_router(move |router, home| router.recv(home, buf, spin, by));
        }
        self.check_open()?;
        let got = match &self.stall_hook {
            None => self.socket.recv_by(buf, spin, timeout, by),
            Some(hook) => hook.recv(&self.socket, buf, by),
        };
        got.map_err(|e| self.fail(e, timeout).with_outcome(Outcome::Unknown))
    }

    /// In a cluster, receives the outstanding replies without returning them. Closes no socket.
    ///
    /// If a node has not replied within `timeout`, returns the slots whose commands may not have succeeded.
    pub(crate) fn buffer_replies(&mut self, timeout: Duration) -> Option<Vec<u16>> {
        self.router.as_ref()?;
        self.with_router(|router, home| router.buffer_replies(home, timeout))
    }

    /// Like [`Self::recv`], but returns `Ok(None)` after a timeout. A failure is left for the next read.
    pub(super) fn recv_or_stall(
        &mut self,
        buf: &mut [u8],
        timeout: Duration,
        was_stalled: bool,
    ) -> io::Result<Option<usize>> {
        match self
            .socket
            .recv_by(buf, Duration::ZERO, timeout, Deadline::after(timeout))
        {
            Err(e) if e.kind() == io::ErrorKind::TimedOut && e.raw_os_error().is_none() => {
                if !was_stalled {
                    self.breaker
                        .on_timeout(format!("{} has stopped replying", self.address));
                }
                if self
                    .server_version()
                    .is_some_and(server_bugs::stalls_after_pause)
                {
                    self.socket.try_send_newline();
                }
                Ok(None)
            }
            received => {
                if was_stalled && received.is_ok() {
                    self.breaker.on_late_reply();
                }
                received.map(Some)
            }
        }
    }

    /// Checks without blocking that the connection is open and has no unread data.
    ///
    /// Call this after an idle period, before a non-idempotent command, so that a dropped
    /// connection fails as `NotApplied`.
    pub(crate) fn check_idle(&mut self) -> Result<()> {
        if !self.needs_idle_home() {
            return Ok(());
        }
        self.check_open()?;
        self.process.check()?;
        if self.is_outdated() {
            return Err(self.error(ErrorKind::Io, "the server has become a replica"));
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
    pub(crate) fn call(&mut self, cmd: &Cmd, timeout: Duration) -> Result<Value> {
        self.out.clear();
        cmd.write_packed_command(&mut self.out);
        let deadline = clock::after(timeout);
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
    ) -> Result<T> {
        let result = self.call(cmd, timeout)?;
        redis::from_redis_value(result).map_err(|e| self.protocol_error(cmd, e.to_string()))
    }

    #[cold]
    pub(crate) fn protocol_error(&self, cmd: &Cmd, description: String) -> Error {
        let e = Error::new(ErrorKind::Protocol, "call", description);
        add_context(e.with_endpoint(self.endpoint()), cmd)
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
    ) -> Result<Vec<Result<Value>>> {
        let Some(first) = cmds.first() else {
            return Ok(Vec::new());
        };
        self.out.clear();
        for cmd in cmds {
            cmd.write_packed_command(&mut self.out);
        }
        let deadline = clock::after(timeout);
        self.send_out(timeout).map_err(|e| add_context(e, first))?;
        let mut results = Vec::with_capacity(cmds.len());
        for cmd in cmds {
            let result = self
                .read_reply(deadline, timeout)
                .map_err(|e| add_context(e.with_outcome(Outcome::Unknown), cmd))?;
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
    ) -> Result<Vec<Result<Value>>> {
        self.check_open()?;
        let deadline = clock::after(timeout);
        let results = (0..n).map(|_| self.read_reply(deadline, timeout));
        let results = results.collect::<Result<Vec<_>>>()?;
        self.check_drained()?;
        Ok(results)
    }

    fn send_out(&mut self, timeout: Duration) -> Result<()> {
        self.check_idle()?;
        if self.router.is_some() {
            let out = std::mem::take(&mut self.out);
            let sent = self.send(&out, timeout);
            self.out = out;
            return sent;
        }
        self.reauthenticate(timeout)?;
        let sent = self.socket.send_all(&self.out, timeout);
        sent.map_err(|e| self.fail_send(e, timeout))
    }

    /// Reads the next reply. The outer error is a connection failure, the inner one an error reply.
    fn read_reply(&mut self, deadline: Instant, timeout: Duration) -> Result<Result<Value>> {
        let parse = |reply: &[u8]| match error_text(reply) {
            Some(text) => Ok(Err(Error::server("call", text))),
            None => redis::parse_redis_value(reply)
                .map(Ok)
                .map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e.to_string())),
        };
        let parsed = if self.router.is_some() {
            let by = Deadline::resumed(timeout, clock::until(deadline));
            self.with_router(|router, home| router.next_reply(home, by).map(parse))?
        } else {
            self.replies.next(&self.socket, deadline).and_then(parse)
        };
        let result = parsed.map_err(|e| self.fail(e, timeout).with_outcome(Outcome::Unknown))?;
        let result = result.map_err(|e| e.with_endpoint(self.endpoint()));
        Ok(result.inspect_err(|e| self.on_error_reply(e)))
    }

    /// Fails on surplus data, because replies could no longer be matched to requests.
    fn check_drained(&mut self) -> Result<()> {
        if self.replies.unread().is_empty() {
            return Ok(());
        }
        let e = io::Error::new(io::ErrorKind::InvalidData, "more replies than requests");
        Err(self.fail(e, Duration::ZERO).with_outcome(Outcome::Unknown))
    }

    #[inline]
    fn check_open(&self) -> Result<()> {
        if self.broken.load(Ordering::Relaxed) {
            let message = "the connection was closed after an earlier failure";
            return Err(self.error(ErrorKind::Io, message));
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
            _ if self.socket.is_retired() => {
                let message = "connection closed because the server is no longer the only primary";
                Error::new(ErrorKind::Io, "call", message)
            }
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
        let e = e.with_endpoint(self.endpoint());
        match e.kind() {
            _ if closed_locally => {}
            ErrorKind::Timeout => self.breaker.on_timeout(e.to_string()),
            _ => self.breaker.on_connection_lost(),
        }
        e
    }

    #[cold]
    fn error(&self, kind: ErrorKind, message: &str) -> Error {
        Error::new(kind, "call", message.to_owned()).with_endpoint(self.endpoint())
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("endpoint", &self.endpoint())
            .field("server", &self.server)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
