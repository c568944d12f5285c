//! A connection to one topic: connecting, creating the topic, and waiting for durability.

use std::sync::Arc;

use super::{
    context::PublishContext,
    dedupe::PUBLISH_DEDUPED,
    durability::{DurableWait, encode_first_wait, needs_wait},
    encoder::{APPEND, Encoder, PUBLISH_PACKED},
    search::Server,
};
use crate::{
    base::Deadline,
    client::{SetUp, background_setup_deadline},
    config::Durability,
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::{
        Connection, Dialer, IdleCheck, Interrupt, Pool, PooledConnection, Repeat, Routing, Target,
        WaitCommand, WaitReply, WriteSocket, commands, follow_redirects, requires_reconnect,
        scripts::{self, Script, scripts},
    },
    server::WriteKind,
    topic::delay::{CANCEL_SCHEDULED, SCHEDULE},
    wire::{
        StreamId, entry_arg,
        resp::{self, RawReply},
        slot_of,
    },
};

scripts! {
    // `idempotency/forward_call.rs` calls it. It is declared in this lower layer so that `warm_up` can cache it.
    FORWARD = "forward", [
        stream_id, permission, "prelude/payload", map, work, "../topic/latest/prelude/head",
        "../topic/latest/prelude/index", "../topic/prelude/append"
    ];
}

/// Larger send buffers are freed after use.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

/// The scripts that the first call of a handle can need.
static PUBLISH_SCRIPTS: [&Script; 6] = [
    &PUBLISH_DEDUPED,
    &APPEND,
    &PUBLISH_PACKED,
    &SCHEDULE,
    &CANCEL_SCHEDULED,
    &FORWARD,
];

/// The reply to the wait that was sent with a write, if there was one.
#[derive(Default)]
pub(crate) struct FirstWait(pub(super) Option<Result<WaitReply>>);

/// A connection to one topic. One call at a time.
#[derive(Debug)]
pub(crate) struct TopicConnection {
    context: Arc<PublishContext>,
    /// None until the topic is known to exist.
    encoder: Option<Arc<Encoder>>,
    connection: PooledConnection,
    opener: Opener,
    /// Whether the current call has lost a socket or a reply. The idle sockets stay until it ends, because it may need one.
    has_failed: bool,
    /// The wait that follows the last writes in their pipeline.
    first_wait: Option<WaitCommand>,
    /// The last result of [`Self::needs_wait`] with a socket.
    needed_wait: bool,
}

/// Opens the sockets of a [`TopicConnection`].
#[derive(Default, Debug)]
struct Opener {
    dialer: Dialer,
    /// Whether other calls can put a socket into the pool.
    shares_pool: bool,
    interrupt: Option<Arc<Interrupt>>,
}

impl Opener {
    /// Connects to the topic's server, or to any reachable node if the topic `is_spread`.
    #[cold]
    fn open(
        &mut self,
        context: &PublishContext,
        pool: &Pool,
        is_spread: bool,
        deadline: Deadline,
    ) -> Result<Connection> {
        let nodes = if is_spread {
            context.target.nodes()
        } else {
            Vec::new()
        };
        let reachable = nodes.iter().find(|node| node.outage().is_none());
        let mut connection = context.dial(
            &mut self.dialer,
            reachable.unwrap_or(&context.target),
            self.shares_pool.then_some(pool),
            self.interrupt.as_ref(),
            deadline,
        )?;
        if is_spread {
            connection.set_routing(Routing::Unpinned);
        }
        check_waits(context, &mut connection, deadline)?;
        Ok(connection)
    }
}

impl TopicConnection {
    /// Creates a connection that keeps its own socket. A background thread passes its `interrupt`, which aborts
    /// blocking calls.
    pub(super) fn new(context: &Arc<PublishContext>, interrupt: Option<Arc<Interrupt>>) -> Self {
        let opener = Opener {
            interrupt,
            ..Opener::default()
        };
        Self {
            opener,
            ..Self::pooled(context, &Pool::new(&context.client_name))
        }
    }

    /// Creates a connection that borrows a socket from `pool` for each call.
    pub(crate) fn pooled(context: &Arc<PublishContext>, pool: &Arc<Pool>) -> Self {
        Self {
            context: Arc::clone(context),
            encoder: None,
            connection: PooledConnection::new(pool, &context.target),
            opener: Opener {
                shares_pool: true,
                ..Opener::default()
            },
            has_failed: false,
            first_wait: None,
            needed_wait: false,
        }
    }

    /// Takes a socket from the pool for one call. If there is none, the call connects.
    pub(crate) fn check_out(&mut self) {
        if self.encoder.is_none() {
            self.encoder = Encoder::if_set_up(&self.context);
        }
        self.has_failed = false;
        self.connection.set_unpinned(self.is_spread());
        self.connection.borrow();
    }

    /// Returns the socket to the pool after a call.
    pub(crate) fn check_in(&mut self) {
        if self.has_failed || self.connection.peek().is_none() {
            self.connection.close_stale();
        }
        self.connection.release();
    }

    pub(super) fn is_spread(&self) -> bool {
        self.encoder
            .as_ref()
            .is_some_and(|encoder| encoder.is_spread())
    }

    #[inline]
    pub(crate) fn context(&self) -> &Arc<PublishContext> {
        &self.context
    }

    pub(super) fn connection(&self) -> Result<&Connection> {
        let connection = self.connection.peek();
        connection.ok_or_else(|| self.context.add_context(not_connected()))
    }

    #[inline]
    pub(crate) fn connection_mut(&mut self) -> Result<&mut Connection> {
        self.connection.current().ok_or_else(not_connected)
    }

    /// Returns the server that the next command for a partition will reach.
    pub(super) fn server(&self, encoder: &Encoder, partition: u32) -> Server {
        let connection = self.connection.peek();
        connection.map_or_default(|connection| Server::of(connection, encoder, partition))
    }

    /// Closes the connection unless it is reusable after `e`.
    pub(super) fn on_error(&mut self, e: &Error) {
        if requires_reconnect(e) {
            self.disconnect();
        }
    }

    #[inline]
    fn durability(&self) -> Durability {
        self.context.topic.settings.durability()
    }

    /// See [`needs_wait`]. Once the socket is closed, the last result stands, because the writes on it still need
    /// their wait.
    #[inline]
    pub(super) fn needs_wait(&mut self) -> bool {
        let durability = self.durability();
        if let Some(connection) = self.connection.peek() {
            self.needed_wait = needs_wait(durability, connection);
        }
        self.needed_wait || durability.always_waits()
    }

    /// Completes writes that need no wait.
    #[inline]
    pub(super) fn skip_wait(&mut self) {
        self.context.counts.count_confirmation(true);
        if let Some(connection) = self.connection.current() {
            connection.forget_writes();
        }
    }

    /// Waits until this connection's writes are as durable as the topic requires. Never reconnects.
    ///
    /// Pass the partition as `repeated_in` if the result depends on a write by an earlier call.
    /// Otherwise the wait continues from the reply to `first`.
    #[inline]
    pub(crate) fn confirm(
        &mut self,
        FirstWait(first): FirstWait,
        repeated_in: Option<u32>,
        deadline: Deadline,
    ) -> Result<()> {
        if first.is_none() && !self.needs_wait() {
            self.skip_wait();
            return Ok(());
        }

        let result = first.transpose().and_then(|first| {
            self.with_wait(|wait, encoder| {
                wait.confirm(first, repeated_in.map(|p| encoder.barrier(p)), deadline)
            })
        });
        self.context.counts.count_confirmation(result.is_ok());
        result.inspect_err(|e| self.on_wait_error(e))
    }

    /// Confirms an atomic write whose wait has failed with `e`, if a planned failover was the cause. Otherwise returns `e`.
    ///
    /// The new primary has the whole write if it has `last`, one of its entries. That server can have given the ID to
    /// another message, so the entry's fields must also be in `sent`, the encoded write.
    #[cold]
    pub(super) fn confirm_after_demotion(
        &mut self,
        e: Error,
        last: Option<(u32, StreamId)>,
        sent: &[u8],
        deadline: Deadline,
    ) -> Result<()> {
        let is_demoted = e.server_code() == Some("UNBLOCKED")
            || e.server_error_kind() == Some(ServerErrorKind::ReadOnly);
        let Some((partition, id)) = last.filter(|_| is_demoted) else {
            return Err(e);
        };

        let target = Arc::clone(&self.context.target);
        let confirmed = follow_redirects(&target, deadline, || {
            let encoder = self.ensure_ready(deadline)?;
            let read = commands::xrange(encoder.stream(partition), id, id, 1);
            let entries = self.request(Repeat::Always, deadline, |c, by| read.run(c, by))?;

            let fields = entries.iter().flat_map(|(_, fields)| fields);
            let strings = fields.flat_map(|(name, value)| [&name[..], &value[..]]);
            let (mut for_xadd, mut for_script) = (Vec::new(), Vec::new());
            strings
                .clone()
                .for_each(|string| resp::arg(&mut for_xadd, string));
            entry_arg(&mut for_script, strings);
            let was_sent = |form: &[u8]| sent.windows(form.len()).any(|part| part == form);
            if for_xadd.is_empty() || !(was_sent(&for_xadd) || was_sent(&for_script)) {
                return Ok(false);
            }
            self.confirm(FirstWait::default(), Some(partition), deadline)?;
            Ok(true)
        });
        if confirmed.unwrap_or(false) {
            Ok(())
        } else {
            Err(e)
        }
    }

    /// Appends the first wait to the writes in `out` and returns it, unless they need none. Send it with them, and call
    /// [`Self::read_wait`] after their replies. The command depends on the server, so connect first.
    #[inline]
    pub(crate) fn append_wait(
        &mut self,
        out: &mut Vec<u8>,
        deadline: Deadline,
    ) -> Option<WaitCommand> {
        let durability = self.durability();
        let needs_wait = self.needs_wait();
        let connection = self.connection.peek().filter(|_| needs_wait);
        self.first_wait = connection.and_then(|c| encode_first_wait(out, durability, c, deadline));
        self.first_wait
    }

    /// Reads the reply to [`Self::append_wait`], which arrives even if the writes were rejected.
    pub(crate) fn read_wait(&mut self, deadline: Deadline) -> FirstWait {
        let reply = self.read_first_wait(deadline);
        if let FirstWait(Some(Err(e))) = &reply {
            self.on_error(e);
        }
        reply
    }

    /// Like [`Self::read_wait`], but keeps the connection after an error.
    #[inline]
    pub(super) fn read_first_wait(&mut self, deadline: Deadline) -> FirstWait {
        let sent = self.first_wait.take();
        FirstWait(sent.map(|sent| self.with_wait(|wait, _| wait.read_first(sent, deadline))))
    }

    /// See [`DurableWait::write_barrier`].
    #[cold]
    pub(super) fn write_barrier(
        &mut self,
        partition: u32,
        deadline: Deadline,
    ) -> Result<WriteSocket> {
        self.with_wait(|wait, encoder| wait.write_barrier(encoder.barrier(partition), deadline))
    }

    /// See [`DurableWait::run_until`]. Pass an error to [`Self::on_wait_error`].
    pub(super) fn wait_until_durable(
        &mut self,
        first: Option<Result<WaitReply>>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        let result = first
            .transpose()
            .and_then(|first| self.with_wait(|wait, _| wait.run_until(first, until, deadline)));
        self.context.counts.count_confirmation(result.is_ok());
        result
    }

    fn with_wait<T>(
        &mut self,
        f: impl FnOnce(&mut DurableWait<'_>, &Encoder) -> Result<T>,
    ) -> Result<T> {
        let durability = self.durability();
        let disconnected = || self.context.add_context(not_connected());
        let connection = self.connection.current().ok_or_else(disconnected)?;
        let encoder = self.encoder.as_ref().ok_or_else(disconnected)?;

        let mut wait = DurableWait::new(durability, connection);
        f(&mut wait, encoder).map_err(|e| {
            self.context
                .add_context(e.with_endpoint(connection.endpoint()))
        })
    }

    /// Closes the connection, unless the wait has only timed out.
    pub(super) fn on_wait_error(&mut self, e: &Error) {
        if e.kind() != ErrorKind::NotDurable {
            self.disconnect();
        }
    }

    /// Returns the coarse time of the last use.
    pub(crate) fn used_ms(&self) -> u64 {
        self.connection.used_ms()
    }

    /// Records the end of a call.
    #[inline]
    pub(crate) fn mark_idle(&mut self) {
        self.connection.mark_used();
    }

    pub(super) fn disconnect(&mut self) {
        self.has_failed |= self.connection.take().is_some();
    }

    /// Closes the connection unless a call has used it after the coarse time `ms`.
    pub(super) fn disconnect_if_idle_since(&mut self, ms: u64) {
        if self.used_ms() <= ms {
            self.disconnect();
        }
    }

    /// Connects and waits for the set-up of the topic, each only if necessary.
    pub(crate) fn ensure_ready(&mut self, deadline: Deadline) -> Result<Arc<Encoder>> {
        self.has_failed |= !self.connection.check(IdleCheck::UnlessWarm(deadline));
        if self.connection.peek().is_some()
            && let Some(encoder) = &mut self.encoder
        {
            encoder.refresh()?;
            return Ok(Arc::clone(encoder));
        }

        self.prepare(deadline)
    }

    /// The steps of [`Self::ensure_ready`] that need round trips.
    #[cold]
    fn prepare(&mut self, deadline: Deadline) -> Result<Arc<Encoder>> {
        if self.encoder.is_none() {
            self.encoder = Encoder::if_set_up(&self.context);
        }
        self.connect(deadline)?;

        let mut encoder = match self.encoder.take() {
            Some(encoder) => encoder,
            // No caller waits for a background thread, so it runs the set-up itself.
            None if self.opener.interrupt.is_some() => {
                self.set_up(background_setup_deadline(self.context.connect_timeout))?
            }
            None => {
                let context = &self.context;
                let waited = context.setups.wait_for(&context.topic, context, deadline);
                waited.map_err(|e| context.target.add_context(e))?;
                Encoder::current(context)
            }
        };
        encoder.refresh()?;
        self.set_encoder(&encoder);
        Ok(encoder)
    }

    /// Creates the topic if necessary, checks it against the settings, and caches the scripts.
    ///
    /// Each new handle does this, because the topic may have been changed or deleted since an earlier one did.
    pub(crate) fn set_up(&mut self, deadline: Deadline) -> Result<Arc<Encoder>> {
        let context = Arc::clone(&self.context);
        let encoder = self.request(Repeat::Always, deadline, |connection, by| {
            Encoder::load(&context, connection, by)
        })?;
        self.set_encoder(&encoder);

        self.warm_up(deadline)?;
        context.topic.setup.mark_done();
        Ok(encoder)
    }

    /// Runs [`Self::set_up`] with a socket of `pool`, and leaves the socket there.
    pub(crate) fn set_up_pooled(
        context: &Arc<PublishContext>,
        pool: &Arc<Pool>,
        deadline: Deadline,
    ) -> Result<Arc<Encoder>> {
        let mut connection = Self::pooled(context, pool);
        connection.check_out();
        let result = connection.set_up(deadline);
        connection.check_in();
        result
    }

    /// Connects to each reachable server of the topic, and caches the scripts there.
    fn warm_up(&mut self, deadline: Deadline) -> Result<()> {
        let encoder = self.ensure_ready(deadline)?;
        let home = &encoder.context().target;
        for (_, server) in encoder.reachable_servers() {
            let connection = self.connection_mut()?;
            server.adopt(connection);
            let loaded = scripts::preload(connection, &PUBLISH_SCRIPTS, deadline);
            home.adopt(connection);

            if let Err(e) = loaded
                && requires_reconnect(&e)
            {
                self.disconnect();
                return Err(self.context.add_context(e));
            }
        }

        self.mark_idle();
        Ok(())
    }

    fn set_encoder(&mut self, encoder: &Arc<Encoder>) {
        self.connection.set_unpinned(encoder.is_spread());
        self.encoder = Some(Arc::clone(encoder));
    }

    /// Connects if there is no socket.
    fn connect(&mut self, deadline: Deadline) -> Result<&mut Connection> {
        let is_spread = self.is_spread();
        self.connection.set_unpinned(is_spread);
        self.connection
            .current_or(&mut |pool| self.opener.open(&self.context, pool, is_spread, deadline))
    }

    /// See [`PooledConnection::request`].
    pub(crate) fn request<T>(
        &mut self,
        repeat: Repeat,
        deadline: Deadline,
        request: impl FnMut(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let is_spread = self.is_spread();
        let connect = &mut |pool: &Pool| self.opener.open(&self.context, pool, is_spread, deadline);
        self.connection.request(repeat, deadline, connect, request)
    }

    /// Fails if the server of a partition would lose dedupe markers. Sends nothing once that server has passed.
    #[inline]
    pub(crate) fn check_dedupe(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
    ) -> Result<()> {
        let context = encoder.context();
        let slot = if encoder.is_spread() {
            slot_of(encoder.stream(partition))
        } else {
            context.target.slot()
        };
        for kind in WriteKind::ExpiringKeys.with_copy(self.durability()) {
            if !context.durability.has_passed(kind, slot) {
                let check = |c: &mut Connection, by| context.durability.require(kind, slot, c, by);
                self.request(Repeat::Always, deadline, check)
                    .map_err(|e| context.add_context(e))?;
            }
        }
        Ok(())
    }

    /// Takes the socket of the last request. [Return](Self::return_connection) it only if no replies are outstanding.
    pub(crate) fn take_connection(&mut self) -> Result<Connection> {
        self.connection.take().ok_or_else(not_connected)
    }

    pub(crate) fn return_connection(&mut self, connection: Connection) {
        self.connection.restore(connection);
    }

    #[inline]
    pub(super) fn send(
        &mut self,
        commands: &[u8],
        wait: Option<WaitCommand>,
        deadline: Deadline,
    ) -> Result<()> {
        self.connection_mut()?
            .send_with_wait(commands, wait, deadline.io_timeout())
    }

    #[inline(always)]
    pub(super) fn read_reply(&mut self, deadline: Deadline) -> Result<RawReply<'_>> {
        let connection = self.connection.current().ok_or_else(not_connected)?;
        connection
            .read_reply(deadline)
            .inspect_err(|_| self.has_failed = true)
    }
}

/// Sets up only the topic, for a handle whose connection belongs to another thread.
impl SetUp for PublishContext {
    fn target(&self) -> &Arc<Target> {
        &self.target
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.topic.name)
    }

    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()> {
        TopicConnection::new(&self, None).set_up(deadline).map(drop)
    }
}

/// See [`DurableWait::check_supported`].
pub(super) fn check_waits(
    context: &PublishContext,
    c: &mut Connection,
    by: Deadline,
) -> Result<()> {
    DurableWait::new(context.topic.settings.durability(), c)
        .check_supported(by)
        .map_err(|e| context.add_context(e))
}

/// Frees a buffer that a large message has grown.
#[inline]
pub(crate) fn release_if_large(buffer: &mut Vec<u8>) {
    if buffer.capacity() > MAX_RETAINED_BYTES {
        *buffer = Vec::new();
    }
}

#[cold]
pub(super) fn not_connected() -> Error {
    Error::new(ErrorKind::Io, "publish", "not connected")
}
