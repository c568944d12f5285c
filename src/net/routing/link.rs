//! A cluster connection's socket to one node.

use std::{sync::Arc, time::Duration};

use super::dialer::Dialer;
use crate::{
    base::{Deadline, clock},
    config::Address,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        connection::{Connection, IDLE_CHECK_MS, NodeConnection},
        replicas::{ReplicaSet, WaitCommand, WaitReply, WaitStart},
        transport::Interrupt,
    },
    wire::resp::{ReadError, ReplyReader, invalid_reply},
};

/// Larger buffers are shrunk once empty.
pub(super) const MAX_RETAINED_BYTES: usize = 1 << 20;
/// After a failed connection attempt, commands fail immediately for this multiple of its duration.
/// That leaves most of the caller's time for the other nodes.
const BACKOFF_FACTOR: u64 = 4;
/// The minimum limits the rate of attempts that fail at once. The maximum limits how long a recovered node stays
/// unused.
const MIN_BACKOFF_MS: u64 = 250;
const MAX_BACKOFF_MS: u64 = 2000;

enum LinkState {
    /// Uses the socket of the connection that owns the router, which is passed as `home`.
    Home,
    Open(Box<NodeConnection>),
    /// Outstanding commands fail with this error.
    Closed(Error),
}

pub(super) struct NodeLink {
    address: Address,
    state: LinkState,
    /// The replicas of the server that the last socket has reached.
    replicas: Option<Arc<ReplicaSet>>,
    dialer: Dialer,
    unsent: Vec<u8>,
    received: ReplyReader,
    /// Commands whose reply or failure has not been returned.
    outstanding: usize,
    used_ms: u64,
    /// The earliest coarse time for the next connection attempt.
    retry_ms: u64,
    connects: u32,
    /// Whether a write has succeeded that `WAIT` must cover.
    has_writes: bool,
    /// Set if the socket of such a write was closed. `WAIT` on a new socket would not cover it.
    wait_error: Option<Error>,
}

impl NodeLink {
    pub(super) fn new(address: Address) -> Self {
        Self {
            address,
            state: LinkState::Closed(Error::new(ErrorKind::Io, "call", "not connected")),
            replicas: None,
            dialer: Dialer::default(),
            unsent: Vec::new(),
            received: ReplyReader::default(),
            outstanding: 0,
            used_ms: 0,
            retry_ms: 0,
            connects: 0,
            has_writes: false,
            wait_error: None,
        }
    }

    pub(super) fn home(address: Address, replicas: Option<Arc<ReplicaSet>>) -> Self {
        Self {
            replicas,
            state: LinkState::Home,
            ..Self::new(address)
        }
    }

    pub(super) fn address(&self) -> &Address {
        &self.address
    }

    pub(super) fn replicas(&self) -> Option<&Arc<ReplicaSet>> {
        self.replicas.as_ref()
    }

    /// Returns how often the socket was replaced.
    pub(super) fn connects(&self) -> u32 {
        self.connects
    }

    pub(super) fn attach(&self, interrupt: &Arc<Interrupt>) {
        if let LinkState::Open(connection) = &self.state {
            connection.attach(interrupt);
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    pub(super) fn has_unread_replies(&self) -> bool {
        !self.is_idle() && !matches!(self.state, LinkState::Closed(_))
    }

    pub(super) fn is_backing_off(&self) -> bool {
        clock::coarse_ms() < self.retry_ms
    }

    /// Returns whether the idle link can be written to.
    pub(super) fn check_open(&mut self, home: &mut NodeConnection) -> bool {
        let now = clock::coarse_ms();
        let idle_ms = now.saturating_sub(self.used_ms);
        self.used_ms = now;

        if idle_ms > IDLE_CHECK_MS
            && let Err(e) = self.state.connection(home).and_then(|c| c.check_idle())
        {
            self.close(&e);
        }
        !matches!(self.state, LinkState::Closed(_))
    }

    /// Replaces the socket. After a failure, commands fail as `NotApplied`.
    pub(super) fn reconnect(
        &mut self,
        connect: impl FnOnce(&Address, &mut Dialer) -> Result<Connection>,
    ) {
        let started_ms = clock::coarse_ms();
        self.connects = self.connects.wrapping_add(1);

        match connect(&self.address, &mut self.dialer) {
            Ok(connection) => {
                self.replicas = connection.replicas().cloned();
                self.state = LinkState::Open(Box::new(connection.into_node()));
                self.retry_ms = 0;
            }
            Err(e) => {
                let now = clock::coarse_ms();
                let backoff = now.saturating_sub(started_ms) * BACKOFF_FACTOR;
                self.retry_ms = now + backoff.clamp(MIN_BACKOFF_MS, MAX_BACKOFF_MS);
                self.state = LinkState::Closed(e.with_outcome(Outcome::NotApplied));
            }
        }
    }

    pub(super) fn push(&mut self, command: &[u8]) {
        self.push_with(|out| out.extend_from_slice(command));
    }

    /// Adds the command that `encode` appends.
    #[inline]
    pub(super) fn push_with(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        encode(&mut self.unsent);
        self.outstanding += 1;
    }

    /// Adds the command of `wait` for this node. Returns `false` if the node needs none.
    pub(super) fn push_wait(&mut self, wait: WaitCommand) -> bool {
        let set = self.replicas.as_deref();
        let is_needed = wait.step.is_needed(set);
        if is_needed {
            wait.encode(&mut self.unsent, set);
            self.outstanding += 1;
        }
        is_needed
    }

    /// Parses the last [reply](Self::reply), which is that of `wait`, and applies a confirmation.
    pub(super) fn parse_wait(
        &mut self,
        home: &mut NodeConnection,
        wait: WaitCommand,
    ) -> Result<WaitReply> {
        let connection = self.state.connection(home)?;
        let reply = connection.parse_wait(wait.step, self.received.reply())?;
        if reply.is_complete() {
            self.confirm(wait);
        }
        Ok(reply)
    }

    /// Excludes this link from later waits, unless another step follows.
    pub(super) fn confirm(&mut self, wait: WaitCommand) {
        if wait.is_last_step {
            self.clear_writes();
        }
    }

    /// Writes the pushed commands. A failure is also returned in place of each reply.
    pub(super) fn flush(&mut self, home: &mut NodeConnection, timeout: Duration) -> Result<()> {
        if self.unsent.is_empty() {
            return Ok(());
        }
        let sent = match self.state.connection(home) {
            Ok(connection) => connection.send(&self.unsent, timeout),
            Err(e) => Err(e.with_outcome(Outcome::NotApplied)),
        };
        self.unsent.clear();
        self.unsent.shrink_to(MAX_RETAINED_BYTES);
        sent.inspect_err(|e| self.close(e))
    }

    /// Discards the outstanding commands, which closes the socket if there are any.
    pub(super) fn abandon(&mut self) {
        self.unsent.clear();
        if self.has_unread_replies() {
            self.close(&Error::new(
                ErrorKind::Io,
                "call",
                "closed with replies outstanding",
            ));
        }
        self.outstanding = 0;
    }

    /// Reads the next complete reply.
    pub(super) fn reply(&mut self, home: &mut NodeConnection, by: Deadline) -> Result<&[u8]> {
        self.outstanding -= 1;
        let read = self.state.connection(home).and_then(|connection| {
            let recv = |buf: &mut [u8]| connection.recv(buf, Duration::ZERO, by.io_timeout(), by);
            self.received.read(recv).map_err(|e| match e {
                ReadError::Receive(e) => e,
                ReadError::Invalid(defect) => invalid_reply(defect),
            })
        });
        read.inspect_err(|e| self.close(e))?;
        Ok(self.received.reply().bytes())
    }

    /// Reads the first bytes of the next reply into `buf`. Read the rest with [`recv`](Self::recv).
    ///
    /// Returns `None` for an error reply or a failure, which [`reply`](Self::reply) then returns.
    pub(super) fn start_raw_reply(
        &mut self,
        home: &mut NodeConnection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Option<usize> {
        if self.received.unread().starts_with(b"-") {
            return None;
        }
        let n = self.recv(home, buf, spin, by).ok()?;
        if buf[0] == b'-' {
            self.received.push(&buf[..n]);
            return None;
        }
        self.outstanding -= 1;
        Some(n)
    }

    /// Reads available bytes without parsing them.
    pub(super) fn recv(
        &mut self,
        home: &mut NodeConnection,
        buf: &mut [u8],
        spin: Duration,
        by: Deadline,
    ) -> Result<usize> {
        let n = self.received.take_bytes(buf);
        if n > 0 {
            return Ok(n);
        }
        let received = self
            .state
            .connection(home)?
            .recv(buf, spin, by.io_timeout(), by);
        received.inspect_err(|e| self.close(e))
    }

    /// Returns bytes that [`recv`](Self::recv) has read beyond a reply.
    pub(super) fn unread(&mut self, bytes: &[u8]) {
        self.received.push_front(bytes);
    }

    /// See [`NodeConnection::watch_wait`].
    pub(super) fn watch_wait(&mut self, home: &mut NodeConnection, start: WaitStart, by: Deadline) {
        if self.received.is_empty()
            && let Ok(connection) = self.state.connection(home)
        {
            connection.watch_wait(start, by.remaining());
        }
    }

    pub(super) fn record_write(&mut self) {
        self.has_writes = true;
    }

    /// Returns whether the next `WAIT` must include this link. Fails if it cannot cover all writes.
    pub(super) fn needs_wait(&self) -> Result<bool> {
        match &self.wait_error {
            Some(e) => Err(e.clone()),
            None => Ok(self.has_writes),
        }
    }

    pub(super) fn clear_writes(&mut self) {
        self.has_writes = false;
        self.wait_error = None;
    }

    #[cold]
    fn close(&mut self, e: &Error) {
        if self.has_writes {
            self.has_writes = false;
            self.wait_error = Some(e.clone());
        }
        self.state = LinkState::Closed(e.clone());
        self.received.clear();
    }
}

impl LinkState {
    fn connection<'a>(
        &'a mut self,
        home: &'a mut NodeConnection,
    ) -> Result<&'a mut NodeConnection> {
        match self {
            Self::Home => Ok(home),
            Self::Open(connection) => {
                connection.times_only_silence = home.times_only_silence;
                Ok(connection)
            }
            Self::Closed(e) => Err(e.clone()),
        }
    }
}
