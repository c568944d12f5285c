//! A single-threaded connection. It is closed permanently as soon as requests and replies may be out
//! of sync.
//!
//! - `channel` holds its sockets, and `node` is the socket to one server.
//! - `error_context` adds the command, key and advice to errors.
//! - `connector` opens connections, `set` closes them after a failover, and `duplex` shares one between
//!   a reader and a writer.
//! - `pacer` leaves gaps between the requests of periodic work.

mod channel;
mod connector;
mod duplex;
mod error_context;
mod node;
mod pacer;
mod set;

use std::{
    fmt, mem,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use redis::{Cmd, Value};

use self::{channel::Channel, error_context::add_context};
pub(super) use self::{
    channel::CommandRouter,
    connector::{Connector, Tracking},
    error_context::{add_advice, key_of},
    node::{ErrorListener, NodeConnection},
    set::ConnectionSet,
};
pub(crate) use self::{
    channel::Routing, duplex::Duplex, error_context::add_encoded_context, pacer::Pacer,
};
use super::{
    handshake::{ClientId, HistoryId, RunId},
    replicas::{ReplicaSet, WaitCommand, WaitReply, WaitStart, WaitStep},
    transport::Interrupt,
};
use crate::{
    base::{Deadline, clock},
    config::{AclRules, Address},
    error::{Error, ErrorKind, Outcome, Result},
    wire::resp::{self, Head, RawReply, ReadError, ReplyReader},
};

/// A connection idle for longer is checked before writing, because writing to a closed socket gives
/// an unknown outcome.
pub(crate) const IDLE_CHECK_MS: u64 = 5;

/// The write of a larger transaction can fail half way. Without a `MULTI` behind it, that proves that it has not run.
const MAX_BYTES_BEFORE_MULTI: usize = 64 * 1024;

/// The initial size of the send buffer. It fits a commit of the flusher.
const SEND_BUFFER_BYTES: usize = 4096;
/// A larger send buffer is shrunk before the next request.
const MAX_RETAINED_BYTES: usize = 1 << 20;

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const DISCARD: &[u8] = b"*1\r\n$7\r\nDISCARD\r\n";
const OK: &[u8] = b"+OK\r\n";

/// An open `MULTI` that is older is not used. The connection may have died silently, and the round trip of a new `MULTI` detects that
/// while the transaction can still be repeated.
const MAX_MULTI_AGE_MS: u64 = 100;

/// Identifies the socket that made a write. Only a `WAIT` on that socket can confirm the write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WriteSocket {
    connection: u64,
    /// The index of the cluster link, or 0 outside a cluster.
    link: usize,
    /// How often the socket of that link had been replaced.
    connects: u32,
}

/// An authenticated connection with its database selected.
///
/// Most code uses [`Self::call`], or [`Self::request`] and [`Self::exchange`] if it must not allocate.
/// A lane reads into its arena with [`Self::recv`]. It may follow [`Self::read_reply`] within a pipeline, or
/// [precede](Self::end_raw_reply) it.
///
/// The time limit of a request is a [`Deadline`], or a `Duration` that starts with the call.
pub(crate) struct Connection {
    id: u64,
    channel: Channel,
    /// The commands of the last request.
    out: Vec<u8>,
    reader: ReplyReader,
    history_id: Option<HistoryId>,
    run_id: Option<RunId>,
    /// See [`Self::take_follows_outage`].
    follows_outage: bool,
    /// The permissions that the current user of this connection needs, for errors.
    acl: Option<Arc<AclRules>>,
    /// Boxed, because publishers move their connections and never have one.
    pacer: Option<Box<Pacer>>,
    /// If the server is inside an empty `MULTI`, the coarse time of its reply.
    multi_opened_ms: Option<u64>,
}

impl Connection {
    fn new(node: NodeConnection, reader: ReplyReader) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            channel: Channel { node, router: None },
            out: Vec::with_capacity(SEND_BUFFER_BYTES),
            reader,
            history_id: None,
            run_id: None,
            follows_outage: false,
            acl: None,
            pacer: None,
            multi_opened_ms: None,
        }
    }

    /// Identifies this connection within the process. Another ID may mean another server.
    pub(crate) fn id(&self) -> u64 {
        self.id
    }

    /// Keeps only the socket to the home node.
    pub(super) fn into_node(self) -> NodeConnection {
        self.channel.node
    }

    pub(super) fn set_router(&mut self, router: Box<dyn CommandRouter>) {
        self.channel.router = Some(router);
    }

    pub(super) fn set_acl(&mut self, rules: Option<&Arc<AclRules>>) {
        if self.acl.as_ref().map(Arc::as_ptr) != rules.map(Arc::as_ptr) {
            self.acl = rules.cloned();
        }
    }

    pub(super) fn set_home_slot(&mut self, slot: u16) {
        if let Some(router) = &mut self.channel.router {
            router.set_home_slot(slot);
        }
    }

    /// See [`CommandRouter::needs_idle_home`].
    pub(crate) fn needs_idle_home(&self) -> bool {
        self.channel
            .router
            .as_ref()
            .is_none_or(|router| router.needs_idle_home())
    }

    /// In a cluster, limits the next `WAIT` to the nodes of the writes and scripts that follow.
    pub(crate) fn forget_writes(&mut self) {
        if let Some(router) = &mut self.channel.router {
            router.forget_writes();
        }
    }

    /// Returns the socket of the last write whose reply was read.
    pub(crate) fn write_socket(&self) -> WriteSocket {
        let (link, connects) = match &self.channel.router {
            Some(router) => router.last_written_link(),
            None => (0, 0),
        };
        WriteSocket {
            connection: self.id,
            link,
            connects,
        }
    }

    /// Returns the replicas of the server that has executed the last write. They are known only to the connections of
    /// a [`Target::with_replicas`](super::Target::with_replicas).
    #[inline]
    pub(crate) fn replicas(&self) -> Option<&Arc<ReplicaSet>> {
        match &self.channel.router {
            Some(router) => router.replicas(router.last_written_link().0),
            None => self.channel.node.replicas.as_ref(),
        }
    }

    /// Like [`Self::replicas`], for every server that this connection has reached.
    #[inline]
    pub(crate) fn all_replicas(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        let router = self.channel.router.as_deref();
        (0..router.map_or(1, CommandRouter::links)).filter_map(move |link| match router {
            Some(router) => router.replicas(link),
            None => self.channel.node.replicas.as_ref(),
        })
    }

    /// Returns whether the last `WAIT` has confirmed the writes of `socket`, given whether it
    /// succeeded as a whole. Fails if the socket was closed first.
    pub(crate) fn is_confirmed(&self, socket: WriteSocket, succeeded: bool) -> Result<bool> {
        if socket.connection != self.id {
            return Err(Error::new(
                ErrorKind::Io,
                "call",
                "the connection was closed",
            ));
        }

        match &self.channel.router {
            Some(router) if !succeeded => router.needs_wait(socket.link).map(|needs| !needs),
            _ => Ok(succeeded),
        }
    }

    /// Lets `interrupt` abort this connection, including its links to other cluster nodes.
    pub(super) fn attach(&mut self, interrupt: &Arc<Interrupt>) {
        self.channel.node.attach(interrupt);
        if let Some(router) = &mut self.channel.router {
            router.attach(interrupt);
        }
    }

    /// Lets requests outlast their timeout while their bytes move, and gives large ones more time after a timeout.
    ///
    /// Call this for work that is retried without end, which would otherwise never finish on a slow link.
    pub(crate) fn time_only_silence(&mut self) {
        self.channel.node.times_only_silence = true;
    }

    /// Makes each request wait for `pacer`, except those of [`Self::send`]. The pause counts towards its timeout.
    pub(crate) fn set_pacer(&mut self, pacer: Option<Box<Pacer>>) {
        self.pacer = pacer;
    }

    /// Returns the sum of the pacer's gaps so far.
    pub(crate) fn paused(&self) -> Duration {
        self.pacer.as_deref().map_or(Duration::ZERO, Pacer::paused)
    }

    /// Ends the pauses between requests.
    pub(crate) fn take_pacer(&mut self) -> Option<Box<Pacer>> {
        self.pacer.take()
    }

    /// Returns `key` if this connection selects a node for each command, and `None` if it has only one server.
    pub(crate) fn routing_key<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        self.channel.router.as_ref().map(|_| key)
    }

    /// Has no effect outside a cluster.
    pub(crate) fn set_routing(&mut self, routing: Routing) {
        if let Some(router) = &mut self.channel.router {
            router.set_routing(routing);
        }
    }

    /// Updates routing state from the text of an error reply. Only a caller that parses the bytes of
    /// [`Self::recv`] needs to call this.
    #[cold]
    pub(crate) fn on_error_reply(&self, text: &[u8]) {
        // A generic error, such as "no such key", is not worth an allocation.
        if !text.starts_with(b"ERR ") {
            let e = Error::server("call", text).with_endpoint(self.endpoint());
            self.channel.node.on_error_reply(&e);
        }
    }

    /// Returns whether an attempt to open another connection to this server has failed within `time`.
    pub(super) fn has_dial_failed_within(&self, time: Duration) -> bool {
        self.channel.node.breaker.has_failed_within(time)
    }

    /// Returns `true` once if the server was unreachable shortly before this connection was opened. After a restart it
    /// has no cached scripts, so `EVAL` saves a round trip.
    #[inline]
    pub(crate) fn take_follows_outage(&mut self) -> bool {
        mem::take(&mut self.follows_outage)
    }

    /// Returns whether any connection has seen the server become a replica since this one was
    /// opened.
    #[inline]
    pub(crate) fn is_outdated(&self) -> bool {
        self.channel.node.is_outdated()
    }

    /// `host:port` or socket path.
    pub(crate) fn endpoint(&self) -> &str {
        self.channel.node.endpoint()
    }

    pub(crate) fn address(&self) -> &Address {
        &self.channel.node.address
    }

    pub(crate) fn is_in_cluster(&self) -> bool {
        self.channel.node.server.is_in_cluster()
    }

    /// Returns the history ID if it has been queried on this connection.
    pub(crate) fn history_id(&self) -> Option<HistoryId> {
        self.history_id
    }

    /// Returns `true` if the server cannot be the process that had the earlier connection `client`, because IDs ascend.
    pub(crate) fn has_restarted_since(&self, client: &ClientId) -> bool {
        let own = self.channel.node.server.client.as_ref();
        self.channel.router.is_none() && own.is_some_and(|own| own.id <= client.id)
    }

    /// Returns the process of the home node, if the handshake has read `INFO`.
    pub(crate) fn run_id(&self) -> Option<RunId> {
        self.run_id
    }

    pub(crate) fn set_history_id(&mut self, id: HistoryId) {
        self.history_id = Some(id);
    }

    /// Returns whether the peer is a Unix socket, or has an address that passes `is_loopback`.
    pub(crate) fn is_local(&self, is_loopback: fn(&IpAddr) -> bool) -> bool {
        let peer = self.channel.node.socket.peer_ip();
        peer.is_ok_and(|ip| ip.as_ref().is_none_or(is_loopback))
    }

    /// Returns the product, such as `valkey`, if the server reported one.
    pub(crate) fn server_product(&self) -> Option<&str> {
        self.channel.node.server.product.as_deref()
    }

    /// Returns the version, such as `7.0.15`, if the server reported one.
    pub(crate) fn server_version(&self) -> Option<&str> {
        self.channel.node.server.version.as_deref()
    }

    #[cfg(test)]
    pub(crate) fn is_broken(&self) -> bool {
        self.channel.node.check_open().is_err()
    }

    /// Writes raw bytes, blocking for up to `timeout`. If replies are outstanding, call
    /// [`Self::defer_reauthentication`] first.
    ///
    /// A failure closes the connection. Its outcome is `Unknown` if any byte was written.
    pub(crate) fn send(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        self.send_with_wait(bytes, None, timeout)
    }

    /// Like [`Self::send`], for writes that [`Self::append_wait`] has prepared for `wait`. Its reply is the last.
    pub(crate) fn send_with_wait(
        &mut self,
        bytes: &[u8],
        wait: Option<WaitCommand>,
        timeout: Duration,
    ) -> Result<()> {
        let Channel { node, router } = &mut self.channel;
        match router {
            None if self.multi_opened_ms.is_some() => self.send_after_discard(bytes, timeout),
            None => node.send(bytes, timeout),
            Some(router) => {
                node.process.check()?;
                router.send(node, bytes, wait, timeout)
            }
        }
    }

    /// Prevents an `AUTH` before the next write, which continues a transaction or pipeline.
    pub(crate) fn defer_reauthentication(&mut self) {
        if let Some(login) = &mut self.channel.node.login {
            login.defer();
        }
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
        if self.has_unread_data() {
            return Ok(self.reader.take_bytes(buf));
        }
        self.channel
            .recv(buf, spin, timeout, Deadline::after(timeout))
    }

    /// Announces that the last `count` commands that were sent follow the one whose reply [`Self::recv`] reads. A cluster
    /// connection would otherwise buffer that whole reply. Call [`Self::end_raw_reply`] after it.
    pub(crate) fn expect_trailing_replies(&mut self, count: usize) {
        if let Some(router) = &mut self.channel.router {
            router.expect_trailing_replies(count);
        }
    }

    /// Returns the bytes that [`Self::recv`] has read beyond a reply, so that [`Self::read_reply`] can continue.
    pub(crate) fn end_raw_reply(&mut self, surplus: &[u8]) {
        match &mut self.channel.router {
            Some(router) => router.end_raw_reply(surplus),
            None => self.reader.push_front(surplus),
        }
    }

    /// Returns whether bytes were received after the last reply that was read.
    #[inline]
    pub(crate) fn has_unread_data(&self) -> bool {
        !self.reader.is_empty()
    }

    /// Checks without blocking that the connection is open and has no unread data.
    ///
    /// Call this after an idle period, before a non-idempotent command, so that a dropped
    /// connection fails as `NotApplied`.
    pub(crate) fn check_idle(&mut self) -> Result<()> {
        self.check_drained()
            .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        if self.needs_idle_home() {
            self.channel.node.check_idle()?;
        }
        Ok(())
    }
}

// These methods do not allocate in steady state.
impl Connection {
    /// Sends the command that `encode` writes, and returns its reply.
    ///
    /// # Errors
    ///
    /// An error reply is [`ErrorKind::Server`] and `NotApplied`, and keeps the connection open. Other
    /// errors close it, and are `Unknown` if the command was fully written. Errors name the command,
    /// its key and the server.
    pub(crate) fn request(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> Result<RawReply<'_>> {
        let encode = |out: &mut Vec<u8>| {
            encode(out);
            1
        };
        self.exchange(deadline, encode, |_, reply| reply.check())?;
        Ok(self.last_reply())
    }

    /// Returns the reply of the [request](Self::request) that has just succeeded.
    pub(crate) fn last_reply(&self) -> RawReply<'_> {
        self.reader.reply()
    }

    /// Runs a pipeline in one round trip. `encode` writes the commands and returns their number.
    /// `each` receives the index and reply of every command, including error replies.
    ///
    /// # Errors
    ///
    /// Returns the first error of `each` after reading all replies. Otherwise like
    /// [`Self::request`], but a partly written pipeline has outcome `Unknown`.
    pub(crate) fn exchange(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
        each: impl FnMut(usize, RawReply<'_>) -> Result<()>,
    ) -> Result<()> {
        let deadline = deadline.into();
        let count = self.send_commands(deadline, encode)?;
        self.read_each(deadline, count, each)
    }

    /// Like [`Self::exchange`], but strings over 256 bytes are replaced with empty strings, so that
    /// memory use does not depend on entry sizes. Returns the number of dropped bytes.
    pub(crate) fn exchange_without_long_strings(
        &mut self,
        deadline: impl Into<Deadline>,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
        each: impl FnMut(usize, RawReply<'_>) -> Result<()>,
    ) -> Result<usize> {
        self.reader.drop_long_strings();
        let result = self.exchange(deadline, encode, each);
        let dropped = self.reader.keep_long_strings();
        result.map(|()| dropped)
    }

    /// Runs `call`. A reply of more than `max_bytes`, a power of two, fails with a protocol error and closes the connection.
    #[cfg(feature = "admin")]
    pub(crate) fn with_reply_limit<T>(
        &mut self,
        max_bytes: usize,
        call: impl FnOnce(&mut Self) -> T,
    ) -> T {
        let previous = self.reader.replace_limit(max_bytes);
        let result = call(self);
        self.reader.replace_limit(previous);
        result
    }

    /// The first half of [`Self::exchange`].
    pub(crate) fn send_commands(
        &mut self,
        deadline: Deadline,
        encode: impl FnOnce(&mut Vec<u8>) -> usize,
    ) -> Result<usize> {
        let count = encode(self.start_commands());
        self.send_encoded(count, deadline)
    }

    fn start_commands(&mut self) -> &mut Vec<u8> {
        if let Some(pacer) = &mut self.pacer {
            pacer.pause();
        }
        self.out.clear();
        self.out.shrink_to(MAX_RETAINED_BYTES);
        &mut self.out
    }

    fn send_encoded(&mut self, count: usize, deadline: Deadline) -> Result<usize> {
        let out = mem::take(&mut self.out);
        let sent = self.send(&out, deadline.io_timeout());
        self.out = out;

        match sent {
            Ok(()) => Ok(count),
            // Redis never executes a partially written command.
            Err(e) if count == 1 => Err(self.add_context(e.with_outcome(Outcome::NotApplied), 0)),
            Err(e) => Err(self.add_context(e, 0)),
        }
    }

    /// The second half of [`Self::exchange`].
    pub(crate) fn read_each(
        &mut self,
        deadline: Deadline,
        count: usize,
        mut each: impl FnMut(usize, RawReply<'_>) -> Result<()>,
    ) -> Result<()> {
        self.read_each_dyn(deadline, count, &mut each)
    }

    fn read_each_dyn(
        &mut self,
        deadline: Deadline,
        count: usize,
        each: &mut dyn FnMut(usize, RawReply<'_>) -> Result<()>,
    ) -> Result<()> {
        let mut first_error = None;
        for i in 0..count {
            match self.read_reply(deadline).map(|reply| each(i, reply)) {
                Ok(Ok(())) => {}
                Ok(Err(e)) => first_error = first_error.or(Some((e, i))),
                Err(e) => return Err(self.add_context(e, i)),
            }
        }
        self.check_drained().map_err(|e| self.add_context(e, 0))?;

        match first_error {
            Some((e, i)) => Err(self.add_context(e, i)),
            None => Ok(()),
        }
    }

    /// Reads the next reply, which may be an error reply. A redirect updates the routing state.
    ///
    /// # Errors
    ///
    /// A [node failure](Error::is_node_failure) replaces one reply and has its exact outcome. Other
    /// errors close the connection.
    #[inline(always)]
    pub(crate) fn read_reply(&mut self, deadline: Deadline) -> Result<RawReply<'_>> {
        let channel = &mut self.channel;
        let mut is_first = true;
        let read = self.reader.read(|buf| {
            // A reply that has already arrived is read even after the deadline.
            let timeout = deadline.io_timeout();
            if !is_first && timeout.is_zero() && !channel.node.times_only_silence {
                return Err(channel.time_out(deadline));
            }
            is_first = false;
            channel.recv(buf, Duration::ZERO, timeout, deadline)
        });
        if let Err(e) = read {
            return Err(self.fail_read(e));
        }

        let reply = self.reader.reply();
        if let Head::Error(_) = reply.head() {
            self.on_error_reply(reply.contents());
        }
        Ok(reply)
    }

    #[cold]
    fn fail_read(&mut self, e: ReadError<Error>) -> Error {
        self.reader.clear();
        match e {
            ReadError::Receive(e) => e,
            ReadError::Invalid(defect) => self
                .channel
                .node
                .fail_invalid(resp::invalid_reply(defect).message()),
        }
    }

    /// Fails on surplus data, because replies could no longer be matched to requests.
    #[inline]
    fn check_drained(&self) -> Result<()> {
        if self.reader.is_empty() {
            return Ok(());
        }
        Err(self.channel.node.fail_invalid("more replies than requests"))
    }

    /// Adds the server, and the name and key of the `nth` command in the send buffer.
    #[cold]
    fn add_context(&self, e: Error, nth: usize) -> Error {
        add_encoded_context(self.add_server_context(e), &self.out, nth)
    }

    /// Adds the server, and advice for a denied command or a slow transfer.
    fn add_server_context(&self, e: Error) -> Error {
        let e = match &self.acl {
            Some(rules) => add_advice(e, rules, self.is_in_cluster()),
            None => e,
        };
        match e.endpoint() {
            Some(_) => e,
            None => e.with_endpoint(self.endpoint()),
        }
    }
}

// These methods send a wait. In a cluster, the router encodes it for each node with writes, and parses the replies.
impl Connection {
    /// Returns whether this server needs `step`. A cluster's router decides that for each node.
    pub(crate) fn needs_step(&self, step: WaitStep) -> bool {
        self.channel.router.is_some() || step.is_needed(self.replicas().map(Arc::as_ref))
    }

    /// Prepares the writes in `out` for [`Self::send_with_wait`].
    pub(crate) fn append_wait(&self, out: &mut Vec<u8>, wait: WaitCommand) {
        if self.channel.router.is_none() {
            wait.encode(out, self.replicas().map(Arc::as_ref));
        }
    }

    /// Sends a wait alone, and reads its reply. Fails like [`Self::request`].
    pub(crate) fn wait(&mut self, wait: WaitCommand, by: Deadline) -> Result<WaitReply> {
        // An error names the command in the send buffer.
        let mut out = mem::take(&mut self.out);
        out.clear();
        wait.encode(&mut out, self.replicas().map(Arc::as_ref));
        let bytes = self.channel.router.as_ref().map_or(&out[..], |_| &[]);
        let sent = self.send_with_wait(bytes, Some(wait), by.io_timeout());
        self.out = out;
        sent.map_err(|e| self.add_context(e.with_outcome(Outcome::NotApplied), 0))?;

        if !wait.time.is_zero() {
            self.watch_wait(wait.step, WaitStart::Sent, by);
        }
        self.read_each(by, 1, |_, _| Ok(()))?;
        let reply = self.last_wait_reply(wait.step);
        reply.map_err(|e| self.add_context(e, 0))
    }

    /// Reads the reply to the wait of [`Self::send_with_wait`], after those of its writes.
    pub(crate) fn read_wait(&mut self, step: WaitStep, by: Deadline) -> Result<WaitReply> {
        self.watch_wait(step, WaitStart::AfterReplies, by);
        self.read_reply(by)?;
        self.last_wait_reply(step)
    }

    /// Blocks until the reply to a `WAIT` arrives. If it is late, writes barriers on another connection. A cluster's
    /// router does this itself.
    fn watch_wait(&self, step: WaitStep, start: WaitStart, by: Deadline) {
        if step.is_for_replicas() && self.channel.router.is_none() && !self.has_unread_data() {
            self.channel.node.watch_wait(start, by.remaining());
        }
    }

    fn last_wait_reply(&mut self, step: WaitStep) -> Result<WaitReply> {
        match &mut self.channel.router {
            Some(router) => router.take_wait_reply(),
            None => self.channel.node.parse_wait(step, self.reader.reply()),
        }
    }
}

// These methods leave a connection inside an empty `MULTI`, so that its next transaction needs only one round trip.
//
// Commands cannot be pipelined behind their own `MULTI`. Redis can reject it at any time, for example after an ACL change,
// and would then run them outside a transaction. The previous transaction therefore sends it, and reads its reply.
//
// Any other request first discards the `MULTI`. It must be repeatable, because it may have run although `send` has failed.
impl Connection {
    /// Ends the pipeline in `out` with `MULTI` and returns `true`, if another transaction is likely to follow in time.
    /// `used_ms` is the coarse time of the previous call. Call [`Self::read_next_multi`] after the other replies.
    pub(crate) fn append_next_multi(&self, out: &mut Vec<u8>, used_ms: u64) -> bool {
        // In a cluster, a wait must end its pipeline.
        let is_useful = self.channel.router.is_none()
            && is_recent(used_ms)
            && out.len() <= MAX_BYTES_BEFORE_MULTI;
        if is_useful {
            out.extend_from_slice(MULTI);
        }
        is_useful
    }

    /// A failure does not affect the transaction before it. The next request finds the connection closed.
    pub(crate) fn read_next_multi(&mut self, deadline: Deadline) {
        let reply = self.read_reply(deadline);
        let is_open = reply.is_ok_and(|reply| reply.bytes() == OK);
        self.multi_opened_ms = is_open.then(clock::coarse_ms);
    }

    /// Returns `true` if the next write continues an open `MULTI`.
    pub(crate) fn take_open_multi(&mut self) -> bool {
        let is_usable = self.multi_opened_ms.is_some_and(is_recent) && !self.must_reauthenticate();
        if is_usable {
            self.multi_opened_ms = None;
            self.defer_reauthentication();
        }
        is_usable
    }

    fn must_reauthenticate(&self) -> bool {
        let login = self.channel.node.login.as_ref();
        login.is_some_and(|login| login.is_expiring())
    }

    /// Sends `DISCARD` and `bytes` in the same round trip, unless `AUTH` must come between them.
    #[cold]
    fn send_after_discard(&mut self, bytes: &[u8], timeout: Duration) -> Result<()> {
        let deadline = Deadline::after(timeout);
        self.multi_opened_ms = None;
        self.defer_reauthentication();
        self.send(DISCARD, timeout)?;
        if self.must_reauthenticate() {
            self.read_discard(deadline)?;
            return self.send(bytes, deadline.io_timeout());
        }

        self.defer_reauthentication();
        self.send(bytes, deadline.io_timeout())?;
        self.read_discard(deadline)
    }

    /// After a rejection, later commands are only queued. The error makes the caller repeat them on a new connection.
    fn read_discard(&mut self, deadline: Deadline) -> Result<()> {
        if self.read_reply(deadline)?.bytes() == OK {
            return Ok(());
        }

        let reason = "DISCARD was rejected; grant the ACL permission +discard";
        Err(self
            .channel
            .node
            .fail_invalid(reason)
            .with_kind(ErrorKind::Io))
    }
}

fn is_recent(ms: u64) -> bool {
    clock::coarse_ms().saturating_sub(ms) <= MAX_MULTI_AGE_MS
}

// These methods use the types of the `redis` crate, which allocate.
impl Connection {
    /// Like [`Self::request`], after [checking](Self::check_idle) the connection.
    pub(crate) fn call(&mut self, cmd: &Cmd, deadline: impl Into<Deadline>) -> Result<Value> {
        let deadline = deadline.into();
        self.check_idle().map_err(|e| add_context(e, cmd))?;
        self.request(deadline, |out| cmd.write_packed_command(out))?;
        self.last_value().flatten().map_err(|e| add_context(e, cmd))
    }

    /// Like [`Self::call`], but converts the reply to `T` or fails with [`ErrorKind::Protocol`].
    pub(crate) fn query<T: redis::FromRedisValue>(
        &mut self,
        cmd: &Cmd,
        deadline: impl Into<Deadline>,
    ) -> Result<T> {
        let result = self.call(cmd, deadline)?;
        redis::from_redis_value(result).map_err(|e| self.protocol_error(cmd, e.to_string()))
    }

    #[cold]
    pub(crate) fn protocol_error(&self, cmd: &Cmd, mut description: String) -> Error {
        // The `redis` crate quotes the reply, which may include a body.
        description.truncate(description.find(" (value was ").unwrap_or(usize::MAX));
        let e = Error::new(ErrorKind::Protocol, "call", description);
        add_context(e.with_endpoint(self.endpoint()), cmd)
    }

    /// Runs commands in one round trip and returns their replies.
    ///
    /// # Errors
    ///
    /// Like [`Self::call`], but the outcome is `Unknown` once a command may have run.
    pub(crate) fn pipeline(
        &mut self,
        cmds: &[Cmd],
        deadline: impl Into<Deadline>,
    ) -> Result<Vec<Result<Value>>> {
        let deadline = deadline.into();
        let Some(first) = cmds.first() else {
            return Ok(Vec::new());
        };

        self.check_idle().map_err(|e| add_context(e, first))?;
        self.send_commands(deadline, |out| {
            for cmd in cmds {
                cmd.write_packed_command(out);
            }
            cmds.len()
        })?;

        let results = cmds
            .iter()
            .map(|cmd| match self.read_value(deadline) {
                Ok(reply) => Ok(reply.map_err(|e| add_context(e, cmd))),
                Err(e) => Err(add_context(e.with_outcome(Outcome::Unknown), cmd)),
            })
            .collect::<Result<_>>()?;
        self.check_drained().map_err(|e| add_context(e, first))?;
        Ok(results)
    }

    /// Reads exactly `n` replies to commands written with [`Self::send`]. Fails like
    /// [`Self::read_reply`].
    pub(crate) fn read_replies(
        &mut self,
        n: usize,
        deadline: impl Into<Deadline>,
    ) -> Result<Vec<Result<Value>>> {
        let results = self.read_some_replies(n, deadline)?;
        self.check_drained()?;
        Ok(results)
    }

    /// Like [`Self::read_replies`], but more replies can follow.
    pub(crate) fn read_some_replies(
        &mut self,
        n: usize,
        deadline: impl Into<Deadline>,
    ) -> Result<Vec<Result<Value>>> {
        let deadline = deadline.into();
        (0..n).map(|_| self.read_value(deadline)).collect()
    }

    fn read_value(&mut self, deadline: Deadline) -> Result<Result<Value>> {
        self.read_reply(deadline)?;
        self.last_value()
    }

    /// Converts the last reply. The outer error is a connection failure, the inner one an error reply.
    fn last_value(&self) -> Result<Result<Value>> {
        let reply = self.last_reply();
        if let Err(e) = reply.check() {
            return Ok(Err(self.add_server_context(e)));
        }
        match redis::parse_redis_value(reply.bytes()) {
            Ok(value) => Ok(Ok(value)),
            Err(e) => Err(self.channel.node.fail_invalid(&e.to_string())),
        }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.channel.node.fmt(f)
    }
}

#[cfg(test)]
mod tests;
