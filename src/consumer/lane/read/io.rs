//! The connection of a lane or a pool worker.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    base::Deadline,
    client::ConsumerEnv,
    consumer::partition::PAUSE,
    error::{Error, ErrorKind, Result},
    message::Arena,
    net::{Connection, DialTicket, Interrupt, Target, commands, signals::WAKE},
};

/// After this multiple of `read_timeout`, the complete entries of a partial reply are delivered and the rest is requested again.
const PARTIAL_REPLY_SLACKS: u32 = 10;

/// A connection that can be closed and reopened, and that may have one read outstanding.
#[derive(Debug)]
pub(crate) struct LaneIo {
    env: Arc<ConsumerEnv>,
    target: Arc<Target>,
    client_name: String,
    interrupt: Arc<Interrupt>,
    connection: Option<Connection>,
    /// See [`Self::suspend`].
    suspended: Option<Box<Connection>>,
    is_outstanding: bool,
    is_idle: bool,
}

impl LaneIo {
    /// Does not connect. `interrupt` ends the connection's waits.
    pub(crate) fn new(
        env: &Arc<ConsumerEnv>,
        target: &Arc<Target>,
        client_name: String,
        interrupt: Arc<Interrupt>,
    ) -> Self {
        // A dead letter or retry on another cluster node than its stream waits for the replicas of that node.
        let topic = &env.topic_settings;
        let may_be_spread = !topic.co_locate_partitions || topic.has_existing_streams();
        let waits = may_be_spread && target.is_in_cluster() && !env.is_live();
        let target = if waits {
            target.with_replicas(true)
        } else {
            Arc::clone(target)
        };
        Self {
            env: Arc::clone(env),
            target,
            client_name,
            interrupt,
            connection: None,
            suspended: None,
            is_outstanding: false,
            is_idle: false,
        }
    }

    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.is_some()
    }

    /// Returns `true` if a read was sent and its reply has not been received.
    pub(crate) fn is_outstanding(&self) -> bool {
        self.is_outstanding
    }

    pub(crate) fn set_outstanding(&mut self, is_outstanding: bool) {
        self.is_outstanding = is_outstanding;
    }

    /// Makes the next read an idle read, which a pause or [`WAKE`] cancels by closing the connection.
    /// Returns `false` if one of them came first.
    ///
    /// `CLIENT UNBLOCK` would keep the connection, but needs an administrator's permission. An idle read follows an
    /// empty one, so it carries no commit. Lanes that must poll block for at most a second instead: retry lanes,
    /// because any process can schedule a retry, transactional lanes, and ordered lanes while replays are waiting.
    pub(crate) fn begin_idle(&mut self) -> bool {
        self.is_idle = self.interrupt.begin_idle(PAUSE | WAKE);
        if !self.is_idle {
            self.interrupt.clear(WAKE);
        }
        self.is_idle
    }

    /// Returns `true` during an idle read.
    pub(crate) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Ends an idle read. If it was cancelled, disconnects and returns `true`.
    pub(crate) fn end_idle(&mut self) -> bool {
        let was_idle = std::mem::take(&mut self.is_idle);
        let is_cancelled = was_idle && self.interrupt.end_idle();
        if is_cancelled {
            self.disconnect();
        }
        is_cancelled
    }

    /// Returns the connection, or an error that names `operation`.
    #[inline]
    pub(crate) fn connection(&mut self, operation: &'static str) -> Result<&mut Connection> {
        let not_connected = || Error::new(ErrorKind::Io, operation, "not connected");
        self.connection.as_mut().ok_or_else(not_connected)
    }

    #[inline]
    pub(crate) fn open_connection(&self) -> Option<&Connection> {
        self.connection.as_ref()
    }

    /// See [`Target::wait_for_lane_turn`].
    pub(crate) fn wait_for_turn(&self) -> Result<Option<DialTicket>> {
        self.target
            .wait_for_lane_turn(&self.interrupt, self.env.timeout)
    }

    pub(crate) fn connect(&mut self) -> Result<()> {
        let name = &self.client_name;
        let timeout = self.env.dial_timeout();
        let mut connection = self.target.connect(name, Some(&self.interrupt), timeout)?;
        connection.time_only_silence();
        self.connection = Some(connection);
        Ok(())
    }

    /// Keeps a new connection open during a rewind. The lane counts as disconnected, so that it cannot commit its old
    /// progress there.
    pub(crate) fn suspend(&mut self) {
        self.suspended = self.connection.take().map(Box::new);
    }

    pub(crate) fn discard_suspended(&mut self) {
        self.suspended = None;
    }

    /// Uses the suspended connection in place of a new one. Returns `false` if there is none, or if its server may have
    /// changed, because user code can delay a rewind for any time.
    pub(crate) fn resume(&mut self) -> bool {
        let Some(mut connection) = self.suspended.take() else {
            return false;
        };

        let is_usable = connection.check_idle().is_ok()
            && commands::has_same_history(&mut connection, self.env.timeout);
        self.connection = is_usable.then_some(*connection);
        is_usable
    }

    /// Opens a separate connection that the lane's signals do not interrupt.
    pub(crate) fn dial_separate(&self, timeout: Duration) -> Result<Connection> {
        self.target.connect(&self.client_name, None, timeout)
    }

    /// Like [`Self::dial_separate`]; see [`Target::dial_optional`].
    pub(crate) fn dial_optional(&self, deadline: Deadline) -> Result<Connection> {
        self.target
            .dial_optional(&self.client_name, self.env.timeout, deadline)
    }

    /// Closes the connection, so that a late reply cannot be matched to a later request.
    pub(crate) fn disconnect(&mut self) {
        self.connection = None;
        self.is_outstanding = false;
    }

    /// Disconnects if `e` has left the connection unusable.
    pub(crate) fn disconnect_if_broken(&mut self, e: &Error) {
        if !e.is_connection_reusable() {
            self.disconnect();
        }
    }

    /// Disconnects if the server has closed the connection. Does not block.
    pub(crate) fn disconnect_if_closed(&mut self) {
        self.connection.take_if(|c| c.check_idle().is_err());
    }

    /// Disconnects if the server has become a replica, because it would keep serving reads without an error.
    pub(crate) fn disconnect_if_replica(&mut self) {
        if self
            .connection
            .as_ref()
            .is_some_and(Connection::is_outdated)
        {
            self.disconnect();
        }
    }

    /// Abandons an outstanding read, whose reply would arrive before that of any other request.
    pub(crate) fn cancel_read(&mut self) {
        if self.is_outstanding {
            self.disconnect();
        }
    }

    /// Returns `true` if a reply that started arriving at `began` is overdue.
    pub(crate) fn is_late(&self, began: Option<Instant>) -> bool {
        let limit = self.env.settings.read_timeout * PARTIAL_REPLY_SLACKS;
        began.is_some_and(|since| since.elapsed() > limit)
    }

    /// Reads from the socket once. `partial` means that part of the reply has already arrived.
    #[inline]
    pub(crate) fn receive(
        &mut self,
        arena: &mut Arena,
        partial: bool,
        timeout: Duration,
    ) -> Result<()> {
        // Only spin for the first bytes of a reply.
        let spin = if partial {
            Duration::ZERO
        } else {
            self.env.settings.spin
        };
        let n = self
            .connection("read")?
            .recv(arena.unfilled(), spin, timeout)?;
        arena.advance(n);
        Ok(())
    }
}
