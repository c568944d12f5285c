//! One authenticated socket to one server, without buffers or routing.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    base::{Deadline, MIN_SILENCE, clock, fork::Process},
    config::Address,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{
        handshake::{HelloReply, Login},
        replicas::{ReplicaSet, WaitReply, WaitStart, WaitStep},
        transport::{CircuitBreaker, Interrupt, MIN_UPLOAD_BYTES, SendError, Socket},
    },
    wire::resp::{self, Head, RawReply, ReplyReader},
};

/// The maximum wait for the reply to a repeated `AUTH`. A loose bound for requests that have a long timeout.
const MAX_AUTH_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives the error replies of a connection, so that routing can learn from redirects.
pub(in crate::net) trait ErrorListener: Send + Sync {
    fn on_error_reply(&self, reply: &Error);
}

/// Carries bytes to and from one server. It is closed permanently after any failure.
pub(in crate::net) struct NodeConnection {
    pub(super) socket: Arc<Socket>,
    pub(super) breaker: Arc<CircuitBreaker>,
    /// See [`CircuitBreaker::count_connection`].
    pub(super) _counted: Arc<()>,
    pub(super) address: Address,
    pub(super) server: HelloReply,
    /// `None` if the connection's writes do not wait for replicas, or these are unknown.
    pub(in crate::net) replicas: Option<Arc<ReplicaSet>>,
    pub(super) listener: Arc<dyn ErrorListener>,
    pub(super) process: Process,
    pub(super) broken: AtomicBool,
    /// The endpoint's demotion count when this connection was opened.
    pub(super) demotions: u64,
    /// `None` without a credentials provider.
    pub(super) login: Option<Box<Login>>,
    /// See [`Connection::time_only_silence`](super::Connection::time_only_silence).
    pub(in crate::net) times_only_silence: bool,
    /// The last request, if it was large.
    pub(super) upload: Option<Upload>,
    /// The upload allowance when this connection was opened. Connections often go silent together, and each would
    /// otherwise wait twice as long as the previous one.
    pub(super) max_allowance: Duration,
}

/// A request that may still be in a buffer after it was written.
#[derive(Clone, Copy)]
pub(super) struct Upload {
    bytes: usize,
    started: Instant,
    allowance: Duration,
}

impl NodeConnection {
    /// Lets `interrupt` abort this connection.
    pub(in crate::net) fn attach(&self, interrupt: &Arc<Interrupt>) {
        interrupt.attach(&self.socket);
    }

    /// `READONLY` invalidates all connections to the server, because read-only users would
    /// otherwise never notice a failover.
    pub(super) fn on_error_reply(&self, reply: &Error) {
        self.listener.on_error_reply(reply);
        if reply.server_error_kind() == Some(ServerErrorKind::ReadOnly) {
            self.breaker.on_demotion(self.demotions);
        }
    }

    #[inline]
    pub(super) fn is_outdated(&self) -> bool {
        self.demotions != self.breaker.demotions()
    }

    pub(super) fn endpoint(&self) -> &str {
        self.breaker.endpoint()
    }

    /// Writes all of `bytes`. A failure has outcome `Unknown` if any byte was written.
    #[inline]
    pub(in crate::net) fn send(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        self.check_open()?;
        self.process.check()?;
        if self.login.is_some() {
            self.reauthenticate(timeout)?;
        }

        self.socket.reset_progress();
        self.upload = (bytes.len() >= MIN_UPLOAD_BYTES).then(|| Upload {
            bytes: bytes.len(),
            started: clock::now(),
            allowance: self
                .breaker
                .uploads
                .get(bytes.len())
                .min(self.max_allowance),
        });

        let sent = self.socket.send_all(bytes, timeout);
        sent.or_else(|e| self.resume_send(bytes, e, timeout))
    }

    /// Writes the rest of `bytes` for as long as the timeout is extended.
    #[cold]
    fn resume_send(&self, bytes: &[u8], mut e: SendError, timeout: Duration) -> Result<()> {
        while let Some(time) = self.extension(&e.source, timeout) {
            let Err(next) = self.socket.send_all(&bytes[e.written..], time) else {
                return Ok(());
            };
            e.written += next.written;
            e.source = next.source;
        }
        Err(self.fail_send(e, timeout))
    }

    /// Waits for bytes for as long as the timeout is extended.
    #[cold]
    fn resume_recv(&self, buf: &mut [u8], mut e: io::Error, timeout: Duration) -> Result<usize> {
        while let Some(time) = self.extension(&e, timeout) {
            match self.socket.recv_until(buf, clock::after(time)) {
                Ok(len) => return Ok(len),
                Err(next) => e = next,
            }
        }
        Err(self.fail(e, timeout).with_outcome(Outcome::Unknown))
    }

    /// Returns how much longer to wait after `e`, if it is the timeout of a transfer that may still be moving.
    fn extension(&self, e: &io::Error, timeout: Duration) -> Option<Duration> {
        let is_own_timeout = e.kind() == io::ErrorKind::TimedOut && e.raw_os_error().is_none();
        if !self.times_only_silence || !is_own_timeout {
            return None;
        }

        let silence = self.socket.since_progress();
        let left = silence.map_or(Duration::ZERO, |silence| timeout.saturating_sub(silence));
        if !left.is_zero() {
            return Some(left);
        }

        let upload = self.upload?;
        let waited = silence.unwrap_or_else(|| upload.started.elapsed());
        if waited >= upload.allowance {
            self.breaker.uploads.on_timeout(waited);
            return None;
        }

        self.breaker.uploads.require(upload.allowance);
        Some(upload.allowance.saturating_sub(waited))
    }

    /// Sends `AUTH` if the token was renewed. After a rejection, the previous login stays valid.
    #[cold]
    fn reauthenticate(&mut self, timeout: Duration) -> Result<()> {
        let Some(credentials) = self.login.as_mut().and_then(|login| login.renew()) else {
            return Ok(());
        };

        let mut auth = Vec::new();
        let timeout = timeout.min(MAX_AUTH_TIMEOUT);
        let user = credentials.username().as_bytes();
        resp::encode_command(&mut auth, &[b"AUTH", user, credentials.reveal()]);
        let deadline = clock::after(timeout);
        let mut reader = ReplyReader::default();

        // The caller's command has not been sent, so each failure is `NotApplied`.
        self.socket
            .send_all(&auth, timeout)
            .map_err(|e| self.fail(e.source, timeout))?;
        reader
            .read(|buf| self.socket.recv_until(buf, deadline))
            .map_err(|e| self.fail(e.into(), timeout))?;

        match reader.reply() {
            reply if reader.is_empty() && reply.bytes() == b"+OK\r\n" => Ok(()),
            reply if reader.is_empty() && matches!(reply.head(), Head::Error(_)) => {
                let e = Error::server("call", reply.contents()).with_endpoint(self.endpoint());
                if let Some(login) = &self.login {
                    login.log_rejection(&e);
                }
                Ok(())
            }
            _ => Err(self
                .fail_invalid("unexpected reply to AUTH")
                .with_outcome(Outcome::NotApplied)),
        }
    }

    /// Reads available bytes, busy-polling for up to `spin` and then blocking for up to `timeout`,
    /// which is the time left until `by`. A failure has outcome `Unknown`.
    #[inline(always)]
    pub(in crate::net) fn recv(
        &self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> Result<usize> {
        self.check_open()?;
        let len = match self.socket.recv_by(buf, spin, timeout, by) {
            Ok(len) => len,
            Err(e) => self.resume_recv(buf, e, by.timeout())?,
        };
        self.breaker.on_reply();
        Ok(len)
    }

    /// Parses this server's reply to a wait, and logs a refusal.
    pub(in crate::net) fn parse_wait(
        &self,
        step: WaitStep,
        reply: RawReply<'_>,
    ) -> Result<WaitReply> {
        let parsed = step.parse_reply(reply, self.replicas.as_deref());
        if let Some(set) = &self.replicas {
            set.log_refusal();
        }
        parsed
    }

    /// Blocks for up to `timeout` until the next reply arrives, which must be that of a `WAIT`. If it is late, writes
    /// barriers on another connection. Read the reply afterwards in any case.
    pub(in crate::net) fn watch_wait(&self, start: WaitStart, timeout: Duration) {
        if let Some(set) = &self.replicas {
            set.late_waits.watch(&self.socket, start, timeout);
        }
    }

    /// Checks without blocking that the socket is open and has no unread data.
    pub(in crate::net) fn check_idle(&self) -> Result<()> {
        self.check_open()?;
        self.process.check()?;
        if self.is_outdated() {
            return Err(self.error(ErrorKind::Io, "the server has become a replica"));
        }
        self.socket
            .check_idle()
            .map_err(|e| self.fail(e, Duration::ZERO))
    }

    #[inline]
    pub(super) fn check_open(&self) -> Result<()> {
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

    /// Closes the connection after a reply that cannot be matched to its request.
    #[cold]
    pub(super) fn fail_invalid(&self, message: &str) -> Error {
        let source = io::Error::new(io::ErrorKind::InvalidData, message);
        self.fail(source, Duration::ZERO)
            .with_outcome(Outcome::Unknown)
    }

    /// Shuts the connection down without reporting an outage. Unsent data is discarded only when the socket is dropped.
    pub(super) fn abort(&self) {
        self.broken.store(true, Ordering::Relaxed);
        self.socket.abort();
    }

    /// Closes the connection, so that a late reply cannot be matched to the next request. The error has the
    /// connection's [`ClientId`](crate::net::ClientId) as its details.
    #[cold]
    pub(super) fn fail(&self, source: io::Error, timeout: Duration) -> Error {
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
            // The kernel timed this connection out. New connections may still work.
            io::ErrorKind::TimedOut if source.raw_os_error().is_some() => Error::io("call", source)
                .with_kind(ErrorKind::Io)
                .with_message("connection lost because its packets were not acknowledged"),
            io::ErrorKind::TimedOut => self.timeout_error(timeout),
            _ => Error::io("call", source),
        };

        let e = e.with_endpoint(self.endpoint());
        match e.kind() {
            _ if closed_locally => {}
            ErrorKind::Timeout if timeout < MIN_SILENCE || self.is_moving(timeout) => {}
            ErrorKind::Timeout => self.breaker.on_timeout(e.reason().to_string()),
            _ => self.breaker.on_connection_lost(),
        }

        match &self.server.client {
            Some(client) => e.with_details(client.clone()),
            None => e,
        }
    }

    /// Returns whether the request has made progress in the second half of its `timeout`.
    fn is_moving(&self, timeout: Duration) -> bool {
        let silence = self.socket.since_progress();
        silence.is_some_and(|silence| silence < timeout / 2)
    }

    fn timeout_error(&self, timeout: Duration) -> Error {
        let error = |message: String| Error::new(ErrorKind::Timeout, "call", message);
        let ms = clock::ceil_ms(timeout);
        if self.is_moving(timeout) {
            let message = format!("the transfer was still in progress after {ms} ms");
            return error(message).into_slow_transfer();
        }

        let Some(Upload { bytes, .. }) = self.upload else {
            return error(format!("no reply within {ms} ms"));
        };
        error(format!(
            "no reply within {ms} ms to a request of {bytes} bytes"
        ))
        .into_slow_transfer()
    }

    #[cold]
    fn error(&self, kind: ErrorKind, message: &str) -> Error {
        Error::new(kind, "call", message.to_owned()).with_endpoint(self.endpoint())
    }
}

impl fmt::Debug for NodeConnection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeConnection")
            .field("endpoint", &self.endpoint())
            .field("server", &self.server)
            .field("broken", &self.broken)
            .finish_non_exhaustive()
    }
}
