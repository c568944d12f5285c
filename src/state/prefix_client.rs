//! Runs single commands on the keys that have one prefix and hash tag.

use std::{fmt, sync::Arc, time::Duration};

use redis::{Cmd, Value};

use crate::{
    background::ServiceHandle,
    base::{Deadline, clock},
    client::{Context, SetUp},
    config::{AclRole, AclRules, Durability},
    error::{Error, Result},
    net::{
        Connection, Dialer, IdleCheck, Pool, PooledConnection, Repeat, Target, add_encoded_context,
        retry_write,
        scripts::{self, Script},
    },
    publisher::{
        Barrier, CallSlot, CallSlots, DurableWait, MAX_CONCURRENT_CALLS, encode_first_wait,
        exchange_write, needs_wait, not_durable,
    },
    server::{DurabilityCheck, ServerWatch, WriteKind},
    wire::client_name,
};

/// Borrows a connection for each command.
pub(crate) struct PrefixClient {
    target: Arc<Target>,
    durability: Durability,
    check: Arc<DurabilityCheck>,
    connect_timeout: Duration,
    timeout: Duration,
    prefix: String,
    /// The scripts that the set-up caches.
    scripts: Vec<&'static Script>,
    pool: Arc<Pool>,
    slots: CallSlots<Call>,
    /// Closes the surplus connections, even if the handle outlives its `Streams`.
    _watcher: Arc<ServiceHandle>,
}

struct Call {
    connection: PooledConnection,
    dialer: Dialer,
}

impl CallSlot for Call {
    fn check_in(&mut self) {
        self.connection.take(); // Only a panic leaves one here.
    }
}

impl SetUp for PrefixClient {
    fn target(&self) -> &Arc<Target> {
        &self.target
    }

    fn topic(&self) -> Option<&str> {
        None
    }

    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()> {
        let mut connection = self.connect(&mut Dialer::default(), deadline)?;
        if !self.scripts.is_empty() {
            scripts::preload(&mut connection, &self.scripts, deadline)?;
        }
        self.pool.put(connection, clock::coarse_ms());
        Ok(())
    }
}

impl PrefixClient {
    pub(crate) fn new(
        context: &Context,
        kind: &str,
        name: &str,
        role: AclRole,
        prefix: String,
        scripts: Vec<&'static Script>,
    ) -> Arc<Self> {
        let target = context.target.with_acl(AclRules::of(role).keys(&prefix));
        Self::with_target(context, kind, name, &target, prefix, scripts)
    }

    /// Like [`new`](Self::new), for a client that uses other keys or needs more from its connections.
    pub(crate) fn with_target(
        context: &Context,
        kind: &str,
        name: &str,
        target: &Target,
        prefix: String,
        scripts: Vec<&'static Script>,
    ) -> Arc<Self> {
        let target = target.for_key(prefix.as_bytes());
        if target.tracks_replicas() {
            target.replica_sets().add_barrier_key(&prefix);
        }

        let client_name = client_name(&[kind, name, &context.pod]);
        let client = Arc::new(Self {
            pool: context.new_handle_pool(&client_name),
            slots: CallSlots::new(MAX_CONCURRENT_CALLS),
            durability: context.settings.durability(),
            check: Arc::clone(&context.durability),
            _watcher: Arc::clone(&context.watcher),
            target,
            connect_timeout: context.settings.effective_connect_timeout(),
            timeout: context.settings.publish_timeout,
            prefix,
            scripts,
        });

        // The handle has no settings to check, and the first call reports an error that persists.
        let _ = context.setups.set_up(&client);
        client
    }

    pub(crate) fn key(&self, id: &[u8]) -> Vec<u8> {
        [self.prefix.as_bytes(), id].concat()
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    pub(crate) fn call(&self, cmd: &Cmd, repeat: Repeat, deadline: Deadline) -> Result<Value> {
        self.request(repeat, deadline, |connection, by| connection.call(cmd, by))
    }

    /// Runs a write to `key`, and waits until the replicas have its result. The target must track them.
    ///
    /// `command` is told whether a wait follows. `has_written` returns `false` for a reply that may show only an earlier
    /// write, which then needs a barrier.
    ///
    /// # Errors
    ///
    /// Fails with [`ErrorKind::NotDurable`] if the command has run, but its wait has failed.
    pub(crate) fn write(
        &self,
        key: &[u8],
        command: impl Fn(bool) -> Cmd,
        has_written: impl Fn(&Value) -> bool,
        deadline: Deadline,
    ) -> Result<Value> {
        self.request(Repeat::IfNotApplied, deadline, |c, by| {
            if !needs_wait(self.durability, c) {
                return c.call(&command(false), by);
            }

            c.forget_writes();
            let mut out = command(true).get_packed_command();
            let sent = encode_first_wait(&mut out, self.durability, c, by);
            let with_context = |e| add_encoded_context(e, &out, 0);
            let replies = exchange_write(c, &out, 1, sent, false, by);
            let reply = replies.map_err(with_context)?.remove(0);
            if reply.is_err() && sent.is_some() {
                let _ = c.read_reply(by); // A failure closes the connection.
            }
            let reply = reply.map_err(with_context)?;

            let mut wait = DurableWait::new(self.durability, c);
            let first = sent.map(|sent| wait.read_first(sent, by)).transpose();
            let barrier = (!has_written(&reply)).then_some(Barrier {
                key: self.prefix.as_bytes(), // No ID is empty, so it is unused.
                covered: key,
            });
            let waited = first.and_then(|first| wait.confirm(first, barrier, by));
            waited.map_err(|e| self.add_context(not_durable(&e, &[], None)))?;
            Ok(reply)
        })
    }

    /// Keeps the result of [`Self::check_expiring_keys`] up to date.
    pub(crate) fn watch_expiring_keys(&self) -> Arc<ServerWatch> {
        let kinds = WriteKind::of_claims(self.durability);
        Arc::new(self.check.watch([self.target.slot()], kinds.into_iter()))
    }

    /// Fails if the server or its failover would lose keys with a TTL. Sends nothing while the server has passed.
    pub(crate) fn check_expiring_keys(&self, deadline: Deadline) -> Result<()> {
        let slot = self.target.slot();
        for kind in WriteKind::of_claims(self.durability) {
            if !self.check.has_passed(kind, slot) {
                self.request(Repeat::Always, deadline, |connection, by| {
                    self.check.require(kind, slot, connection, by)
                })?;
            }
        }
        Ok(())
    }

    pub(crate) fn request<T>(
        &self,
        repeat: Repeat,
        deadline: Deadline,
        request: impl Fn(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let create = || Call {
            connection: PooledConnection::new(&self.pool, &self.target),
            dialer: Dialer::default(),
        };
        let mut slot = self
            .slots
            .acquire(deadline, create)
            .map_err(|e| self.add_context(e))?;
        let Call { connection, dialer } = &mut *slot;

        // A request that can be repeated needs no `PING`, because its second attempt replaces a dead socket.
        let check = match repeat {
            Repeat::Always => IdleCheck::Open,
            Repeat::IfNotApplied => IdleCheck::Replies(deadline),
        };
        retry_write(&self.target, deadline, || {
            connection.get(check);
            let connect = &mut |_: &Pool| self.connect(dialer, deadline);
            let reply = connection.request(repeat, deadline, connect, &request);
            connection.release();
            reply
        })
    }

    /// Takes an open connection for requests that can be repeated, if one is idle. Does not block.
    pub(crate) fn try_borrow(&self) -> Option<Connection> {
        let mut connection = PooledConnection::new(&self.pool, &self.target);
        connection.get(IdleCheck::Open);
        connection.take()
    }

    /// Returns a connection that has no outstanding replies.
    pub(crate) fn give_back(&self, connection: Connection) {
        self.pool.put(connection, clock::coarse_ms());
    }

    fn connect(&self, dialer: &mut Dialer, deadline: Deadline) -> Result<Connection> {
        self.target
            .dial(
                dialer,
                &|time| self.pool.wait_for(&self.target, deadline, time),
                self.pool.client_name(),
                self.connect_timeout,
                deadline,
            )
            .map_err(|e| self.add_context(e))
    }

    pub(crate) fn add_context(&self, e: Error) -> Error {
        self.target.add_context(e.with_key(&self.prefix))
    }
}

impl fmt::Debug for PrefixClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} on {}", self.prefix, self.target.endpoint())
    }
}
