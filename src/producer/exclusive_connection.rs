//! A publisher's connection to one topic, used by one caller at a time.

use std::{mem, slice, sync::Arc, thread, time::Duration};

use super::{
    batch_trim::BatchTrim,
    config::{EncodeBuffers, PublishConfig},
    dedupe::{self, PublishAck},
    delayed::{self, DeliveryTime, ScheduleRequest, ScheduledMessage},
    durability::{DurableWait, not_durable},
    encoder::{Encoder, encode_fields},
    record::Record,
};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Connection, IDLE_CHECK_MS, IdleConnection, Interrupt, Pool, RedirectState, Routing,
        follow_redirects, is_redirect,
    },
    resp::{Head, Reply},
    runtime::{Deadline, clock},
    scripts::{EvalMode, with_eval_fallback},
    wire::StreamId,
};

/// Pipelines are sent in chunks, each answered before the next, to bound memory on the client and
/// server.
pub(super) const CHUNK_BYTES: usize = 128 * 1024;
const CHUNK_MESSAGES: usize = 512;

/// Returns whether a message of `next` bytes must start a new chunk. Large messages are sent alone,
/// so that a disconnect caused by their size affects no others.
pub(super) fn is_chunk_full(chunk: &[u8], messages: usize, next: usize) -> bool {
    messages == CHUNK_MESSAGES
        || chunk.len() >= CHUNK_BYTES
        || next >= CHUNK_BYTES && !chunk.is_empty()
}

/// After one cluster node has used up the timeout, the time for reading a reply of another node.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_millis(250);

/// Larger send buffers are freed after use.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

/// A connection to one topic. One call at a time.
#[derive(Debug)]
pub(crate) struct ExclusiveConnection {
    config: Arc<PublishConfig>,
    client_name: String,
    /// None until the topic is known to exist.
    encoder: Option<Arc<Encoder>>,
    connection: Option<Connection>,
    used_ms: u64,
    out: Vec<u8>,
    encode_buffers: EncodeBuffers,
    /// Scratch buffer for delay queue items.
    item: Vec<u8>,
    /// The route or validation error of each message in the current chunk.
    routes: Vec<Result<MessageRoute>>,
    trim: BatchTrim,
    /// How long to busy-poll for a reply.
    spin: Duration,
    setup: fn(&mut Connection, &Arc<PublishConfig>),
    interrupt: Option<Arc<Interrupt>>,
    /// Counts connects. A wait for durability covers only the writes of the current socket.
    generation: u64,
    /// The messages of the current batch that await [`Self::confirm_batch`].
    unconfirmed: Vec<BatchWrite>,
}

/// A stored message of a batch.
#[derive(Debug)]
struct BatchWrite {
    /// The index of the message's result.
    index: usize,
    ack: PublishAck,
    partition: u32,
    generation: u64,
}

/// A message's partition and expected reply format.
#[derive(Clone, Copy, Debug)]
struct MessageRoute {
    partition: u32,
    /// Whether the message uses the dedupe script.
    deduplicated: bool,
}

impl ExclusiveConnection {
    pub(crate) fn new(config: Arc<PublishConfig>) -> Self {
        Self {
            client_name: config.client_name.clone(),
            config,
            encoder: None,
            connection: None,
            used_ms: 0,
            out: Vec::with_capacity(4096),
            encode_buffers: EncodeBuffers::default(),
            item: Vec::new(),
            routes: Vec::new(),
            trim: BatchTrim::default(),
            spin: Duration::ZERO,
            setup: |_, _| {},
            interrupt: None,
            generation: 0,
            unconfirmed: Vec::new(),
        }
    }

    /// Creates a connection for a background thread. `interrupt` aborts blocking calls, and `setup`
    /// runs after every connect.
    pub(super) fn background(
        config: Arc<PublishConfig>,
        interrupt: Arc<Interrupt>,
        setup: fn(&mut Connection, &Arc<PublishConfig>),
    ) -> Self {
        Self {
            setup,
            interrupt: Some(interrupt),
            ..Self::new(config)
        }
    }

    /// Creates a connection whose sockets serve several topics.
    pub(super) fn pooled(config: Arc<PublishConfig>, client_name: &str) -> Self {
        Self {
            client_name: client_name.to_owned(),
            ..Self::new(config)
        }
    }

    /// Takes a socket from the pool for one call. If there is none, the call connects.
    pub(super) fn check_out(&mut self, pool: &Pool) {
        let (target, is_spread) = (&self.config.target, self.is_spread());
        let is_suitable = |c: &Connection| is_spread || target.is_served_by(c.address());
        if self.connection.is_none()
            && let Some(IdleConnection {
                connection: mut c,
                used_ms,
            }) = pool.take(is_suitable)
        {
            let was_unpinned = !c.needs_idle_home();
            target.adopt(&mut c);
            c.set_routing(if is_spread {
                Routing::Unpinned
            } else {
                Routing::Pinned
            });
            // A spread topic may not have used the home socket, so force the idle check.
            self.used_ms = if was_unpinned { 0 } else { used_ms };
            self.connection = Some(c);
        }
    }

    /// Returns the socket to the pool after a call.
    pub(super) fn check_in(&mut self, pool: &Pool) {
        // After a failed call, the next wait could include nodes that only this topic uses.
        let is_private = self.is_spread() && self.config.settings.is_durable();
        if thread::panicking()
            || self
                .connection
                .as_ref()
                .is_some_and(Connection::has_unread_data)
        {
            self.disconnect();
        } else if !is_private && let Some(c) = self.connection.take() {
            pool.put(c, self.used_ms);
        }
    }

    fn is_spread(&self) -> bool {
        self.encoder
            .as_ref()
            .is_some_and(|encoder| encoder.is_spread())
    }

    pub(super) fn set_spin(&mut self, spin: Duration) {
        self.spin = spin;
        if let Some(c) = &mut self.connection {
            c.set_spin(spin);
        }
    }

    pub(crate) fn config(&self) -> &Arc<PublishConfig> {
        &self.config
    }

    pub(super) fn publish(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        if self.config.trace.has_spans() {
            let config = Arc::clone(&self.config);
            return config.with_span(
                slice::from_ref(m),
                || self.publish_one(m, deadline),
                error_of,
            );
        }
        self.publish_one(m, deadline)
    }

    #[inline]
    fn publish_one(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let published = match self.try_publish(m, deadline) {
            Err(e) => self.retry_if_redirected(e, m, deadline),
            published => published,
        };
        self.mark_idle();
        published.inspect_err(|e| self.config.counts.count_failure(e))
    }

    /// Adds a message to its delay queue.
    pub(super) fn schedule(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let config = Arc::clone(&self.config);
        let attempt = || self.try_schedule(m, when, deadline);
        let schedule = || follow_redirects(&config.target, deadline, attempt);
        let scheduled = config.with_span(slice::from_ref(m), schedule, error_of);
        self.mark_idle();
        scheduled.inspect_err(|e| config.counts.count_failure(e))
    }

    fn try_schedule(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let when = when.encode().map_err(|e| self.config.add_context(e))?;
        let mut encode_buffers = mem::take(&mut self.encode_buffers);
        let (entry, dedupe) = self.config.entry_with_dedupe(m, &mut encode_buffers)?;
        let encoder = self.ensure_ready(deadline)?;
        let partition = encoder.route(m, || encoder.next_partition())?;
        let request = ScheduleRequest {
            entry: &entry,
            dedupe,
            partition,
            when,
        };
        let mut scratch = mem::take(&mut self.item);
        let scheduled = self.run_script(
            deadline,
            |out, mode| delayed::encode_schedule(&encoder, out, &mut scratch, request, mode),
            |head, text| delayed::parse_schedule_reply(&encoder, head, text, partition),
        );
        if scratch.capacity() <= MAX_RETAINED_BYTES {
            self.item = scratch;
        }
        self.encode_buffers = encode_buffers;
        let scheduled = scheduled.map_err(|e| encoder.add_context(e, partition))?;
        self.confirm(scheduled.repeated().then_some(partition), deadline)
            .map_err(|e| not_durable(&e, &[], Some(scheduled)))?;
        Ok(scheduled)
    }

    /// Removes a message from its delay queue and returns whether it was present.
    pub(super) fn cancel(
        &mut self,
        message: &ScheduledMessage,
        deadline: Deadline,
    ) -> Result<bool> {
        let cancelled = follow_redirects(&Arc::clone(&self.config.target), deadline, || {
            let encoder = self.ensure_ready(deadline)?;
            let partition = encoder.check_partition(message.partition())?;
            let cancelled = self
                .run_script(
                    deadline,
                    |out, mode| delayed::encode_cancel(&encoder, out, message, mode),
                    |head, text| delayed::parse_cancel_reply(&encoder, head, text),
                )
                .map_err(|e| encoder.add_context(e, partition))?;
            self.confirm((!cancelled).then_some(partition), deadline)
                .map_err(|e| not_durable(&e, &[], None))?;
            Ok(cancelled)
        });
        self.mark_idle();
        cancelled.map_err(|e| e.with_operation("cancel"))
    }

    fn run_script<T>(
        &mut self,
        deadline: Deadline,
        mut encode: impl FnMut(&mut Vec<u8>, EvalMode),
        parse: impl Fn(Head, &[u8]) -> Result<T>,
    ) -> Result<T> {
        let result = with_eval_fallback(|mode| {
            self.out.clear();
            encode(&mut self.out, mode);
            // Redis never executes a partially written command.
            self.send(deadline)
                .map_err(|e| e.with_outcome(Outcome::NotApplied))?;
            let reply = self.read_reply(deadline)?;
            parse(reply.head(), reply.contents())
        });
        result.inspect_err(|e| self.on_error(e))
    }

    /// Closes the connection unless it is reusable after `e`.
    fn on_error(&mut self, e: &Error) {
        self.connection.take_if(|_| requires_reconnect(e));
    }

    fn try_publish(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let mut encode_buffers = mem::take(&mut self.encode_buffers);
        let (entry, dedupe) = self.config.entry_with_dedupe(m, &mut encode_buffers)?;
        let encoder = self.ensure_ready(deadline)?;
        let partition = encoder.route(m, || encoder.next_partition())?;
        let deduplicated = dedupe.is_some();
        let route = MessageRoute {
            partition,
            deduplicated,
        };
        let published = match dedupe {
            None => {
                self.out.clear();
                encoder.append(&mut self.out, &entry, partition);
                self.exchange(&encoder, route, deadline)
            }
            Some(dedupe) => with_eval_fallback(|mode| {
                self.out.clear();
                dedupe::encode(&encoder, &mut self.out, &entry, dedupe, partition, mode);
                self.exchange(&encoder, route, deadline)
            }),
        };
        self.encode_buffers = encode_buffers;
        match &published {
            Ok(p) => {
                self.config.trace.record_stored(partition, p.id);
                self.confirm(p.repeated.then_some(partition), deadline)
                    .map_err(|e| not_durable(&e, &[p.id], None))?;
            }
            Err(e) => self.on_error(e),
        }
        published
    }

    /// Waits until this connection's writes are as durable as the topic requires. Never reconnects.
    ///
    /// Pass the partition as `repeated_in` if the result depends on a write by an earlier call.
    #[inline]
    pub(crate) fn confirm(&mut self, repeated_in: Option<u32>, deadline: Deadline) -> Result<()> {
        if self.config.settings.is_durable() {
            self.wait_until_durable(repeated_in.as_slice(), deadline)
        } else {
            Ok(())
        }
    }

    #[cold]
    fn wait_until_durable(&mut self, repeated_in: &[u32], deadline: Deadline) -> Result<()> {
        let (Some(connection), Some(encoder)) = (&mut self.connection, &self.encoder) else {
            return Err(self.config.add_context(not_connected()));
        };
        let mut wait = DurableWait {
            settings: &self.config.settings,
            connection,
        };
        let result = repeated_in
            .iter()
            .try_for_each(|&p| wait.write_barrier(encoder.barrier_key(p), deadline))
            .and_then(|()| wait.run(deadline))
            .map_err(|e| {
                self.config
                    .add_context(e.with_endpoint(connection.endpoint()))
            });
        self.config.counts.count_wait(result.is_ok());
        if result
            .as_ref()
            .is_err_and(|e| e.kind() != ErrorKind::NotDurable)
        {
            self.disconnect();
        }
        result
    }

    /// Waits once for the batch's stored messages, and fails those that were not confirmed.
    fn confirm_batch<R>(&mut self, results: &mut [Result<R>], deadline: Deadline) {
        if self.unconfirmed.is_empty() {
            return;
        }
        let repeated = self.unconfirmed.iter().filter(|write| write.ack.repeated);
        let mut repeated: Vec<_> = repeated.map(|write| write.partition).collect();
        repeated.sort_unstable();
        repeated.dedup();
        if !self.config.target.is_in_cluster() {
            repeated.truncate(1); // One barrier covers the whole server.
        }
        let confirmed = self.wait_until_durable(&repeated, deadline);
        for write in self.unconfirmed.drain(..) {
            let cause = match &confirmed {
                Ok(()) if write.generation == self.generation => continue,
                Ok(()) => &self.config.add_context(not_connected()),
                Err(e) => e,
            };
            results[write.index] = Err(not_durable(cause, &[write.ack.id], None));
        }
    }

    /// Sends the buffered command and reads its reply.
    #[inline]
    fn exchange(
        &mut self,
        encoder: &Encoder,
        route: MessageRoute,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        // Redis never executes a partially written command.
        self.send(deadline).map_err(|e| {
            encoder.add_context(e.with_outcome(Outcome::NotApplied), route.partition)
        })?;
        self.receive(encoder, route, deadline)
    }

    /// Publishes messages in one pipeline and appends one result for each to `results`.
    pub(super) fn publish_batch<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        if self.config.trace.has_spans() {
            let (config, first) = (Arc::clone(&self.config), results.len());
            let publish = || {
                self.publish_all(messages, deadline, results);
                results[first..]
                    .iter()
                    .find_map(|r| r.as_ref().err())
                    .cloned()
            };
            config.with_span(messages, publish, Option::clone);
        } else {
            self.publish_all(messages, deadline, results);
        }
    }

    fn publish_all<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        let first = results.len();
        self.publish_chunks(messages, deadline, results);
        self.retry_redirected(messages, deadline, &mut results[first..]);
        self.mark_idle();
        for e in results[first..].iter().filter_map(|r| r.as_ref().err()) {
            self.config.counts.count_failure(e);
        }
    }

    /// Republishes a message if `e` is a cluster redirect.
    #[cold]
    pub(super) fn retry_if_redirected<R: From<PublishAck>>(
        &mut self,
        e: Error,
        m: &Record<'_>,
        deadline: Deadline,
    ) -> Result<R> {
        let mut result = [Err(e)];
        self.retry_redirected(slice::from_ref(m), deadline, &mut result);
        let [result] = result;
        result
    }

    /// Republishes redirected messages in order.
    fn retry_redirected<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut [Result<R>],
    ) {
        let mut redirects = RedirectState::default();
        loop {
            let retries = retryable_redirects(results);
            let Some(first) = retries.first() else {
                return;
            };
            let rejection = error_of(&results[*first]);
            if let Some(e) =
                rejection.and_then(|e| redirects.on_error(e, &self.config.target, deadline))
            {
                results[*first] = Err(e);
                return;
            }
            let messages: Vec<_> = retries.iter().map(|i| messages[*i].clone()).collect();
            let mut done = Vec::with_capacity(retries.len());
            self.publish_chunks(&messages, deadline, &mut done);
            // Keep the redirect error, which is more informative than a timeout.
            let is_late = |e: &Error| {
                e.outcome() == Outcome::NotApplied
                    && !is_redirect(e)
                    && deadline.remaining().is_zero()
            };
            for (i, result) in retries.into_iter().zip(done) {
                if !result.as_ref().is_err_and(is_late) {
                    results[i] = result;
                }
            }
        }
    }

    /// Appends one result per message. After a connection error, the remaining messages fail unsent.
    fn publish_chunks<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        mut deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        let mut rest = messages;
        self.unconfirmed.clear();
        while !rest.is_empty() {
            let sent = self
                .ensure_ready(deadline)
                .and_then(|encoder| self.publish_chunk(&encoder, &mut rest, deadline, results));
            if let Err(e) = sent {
                self.connection = None;
                self.confirm_batch(results, deadline);
                let e = self.config.add_context(e).with_outcome(Outcome::NotApplied);
                return results.extend(rest.iter().map(|_| Err(e.clone())));
            }
            deadline = Deadline::after(self.config.timeout);
        }
    }

    /// Publishes one chunk and appends its results. An error means the rest of the batch must not
    /// be sent.
    fn publish_chunk<R: From<PublishAck>>(
        &mut self,
        encoder: &Encoder,
        rest: &mut &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) -> Result<()> {
        let mut routes = mem::take(&mut self.routes);
        routes.clear();
        self.out.clear();
        self.trim.begin(encoder);
        let mut script_loaded = false;
        while let Some((m, after)) = rest.split_first()
            && !is_chunk_full(&self.out, routes.len(), m.size())
        {
            *rest = after;
            let routed = encoder.route(m, || encoder.next_partition());
            routes.push(routed.and_then(|p| self.encode(encoder, m, p, &mut script_loaded)));
        }
        self.trim.finish(encoder, &mut self.out);
        let (tried, last) = (routes.len(), routes.iter().rposition(Result::is_ok));
        let unsent = last.and_then(|_| self.send(deadline).err());
        // After a failed write the last command is incomplete, so it was not executed.
        let cut_off = last.filter(|_| unsent.is_some());
        let may_be_oversized =
            tried == 1 && unsent.as_ref().is_some_and(|e| e.kind() == ErrorKind::Io);
        let (mut lost, mut should_disconnect, mut deadline) = (unsent, false, deadline);
        let is_durable = self.config.settings.is_durable();
        for (i, route) in routes.drain(..).enumerate() {
            let published = match (route, &lost) {
                (Err(e), _) => Err(e),
                (Ok(route), None) => {
                    let partition = route.partition;
                    let received = self.receive(encoder, route, deadline);
                    match &received {
                        Ok(p) => {
                            self.config.trace.record_stored(partition, p.id);
                            if is_durable {
                                self.unconfirmed.push(BatchWrite {
                                    index: results.len(),
                                    ack: *p,
                                    partition,
                                    generation: self.generation,
                                });
                            }
                        }
                        Err(e) => {
                            should_disconnect |= requires_reconnect(e);
                            deadline = deadline_after(e, deadline);
                            lost = Some(e).filter(|e| !is_message_error(e)).cloned();
                        }
                    }
                    received
                }
                (Ok(route), Some(e)) => {
                    let e = encoder.add_context(e.clone(), route.partition);
                    Err(match cut_off {
                        Some(last) if last == i => e.with_outcome(Outcome::NotApplied),
                        _ => e,
                    })
                }
            };
            results.push(published.map(R::from));
        }
        self.routes = routes;
        if lost.is_some() {
            self.connection = None;
        }
        if should_disconnect || rest.is_empty() {
            self.confirm_batch(results, deadline);
        }
        if should_disconnect {
            self.connection = None;
        }
        match lost {
            // A message sent alone may exceed the server's size limit. Continue with the rest.
            Some(_) if may_be_oversized => Ok(()),
            Some(e) => Err(e),
            None => Ok(()),
        }
    }

    /// Encodes one message. The flag tracks whether this chunk already loads the dedupe script.
    fn encode(
        &mut self,
        encoder: &Encoder,
        m: &Record<'_>,
        partition: u32,
        script_loaded: &mut bool,
    ) -> Result<MessageRoute> {
        let (entry, dedupe) = self.config.entry_with_dedupe(m, &mut self.encode_buffers)?;
        // Use `EVAL` for the first in each chunk: retrying after `NOSCRIPT` would reorder messages.
        // In a cluster, any message can be the first on its node.
        let deduplicated = dedupe.is_some();
        let mode = if deduplicated
            && mem::replace(script_loaded, true)
            && !self.config.target.is_in_cluster()
        {
            EvalMode::EvalSha
        } else {
            EvalMode::Eval
        };
        match dedupe {
            None if encoder.claim_check().is_external(entry.body.len()) => {
                encoder.append(&mut self.out, &entry, partition);
            }
            None => {
                self.trim
                    .head(encoder, &mut self.out, entry.pair_count(), partition);
                encode_fields(&mut self.out, &entry);
            }
            Some(dedupe) => dedupe::encode(encoder, &mut self.out, &entry, dedupe, partition, mode),
        }
        Ok(MessageRoute {
            partition,
            deduplicated,
        })
    }

    /// Returns the send buffer.
    pub(crate) fn out(&mut self) -> &mut Vec<u8> {
        &mut self.out
    }

    /// Records the end of a call and frees an oversized send buffer.
    #[inline]
    pub(crate) fn mark_idle(&mut self) {
        self.used_ms = clock::coarse_ms();
        if self.out.capacity() > MAX_RETAINED_BYTES {
            self.out = Vec::with_capacity(4096);
        }
    }

    /// Replaces the connection, which may have replies outstanding.
    pub(super) fn replace_connection(&mut self, c: Option<Connection>) -> Option<Connection> {
        mem::replace(&mut self.connection, c)
    }

    /// See [`Connection::buffer_replies`].
    pub(super) fn buffer_replies(&mut self, timeout: Duration) -> Option<Vec<u16>> {
        self.connection.as_mut()?.buffer_replies(timeout)
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Connects and creates the topic, each only if necessary.
    pub(crate) fn ensure_ready(&mut self, deadline: Deadline) -> Result<Arc<Encoder>> {
        if let Some(c) = &mut self.connection
            && (c.has_unread_data()
                || deadline.started_ms().saturating_sub(self.used_ms) > IDLE_CHECK_MS
                    && c.check_idle().is_err())
        {
            self.connection = None;
        }
        if self.connection.is_some()
            && let Some(encoder) = &mut self.encoder
        {
            encoder.refresh();
            return Ok(Arc::clone(encoder));
        }
        let was_connected = self.connection.is_some();
        match self.prepare(deadline) {
            // The idle socket was closed or its server was demoted. Every step is safe to repeat.
            Err(e) if was_connected && e.kind() == ErrorKind::Io => self.prepare(deadline),
            prepared => prepared,
        }
    }

    /// The steps of [`Self::ensure_ready`] that need round trips.
    #[cold]
    fn prepare(&mut self, deadline: Deadline) -> Result<Arc<Encoder>> {
        let c = if let Some(c) = &mut self.connection {
            c
        } else {
            let mut c = self.dial(deadline)?;
            self.generation += 1;
            self.used_ms = clock::coarse_ms();
            if self.config.settings.is_durable() {
                let mut wait = DurableWait {
                    settings: &self.config.settings,
                    connection: &mut c,
                };
                wait.check_supported(deadline)
                    .map_err(|e| self.config.add_context(e))?;
            }
            (self.setup)(&mut c, &self.config);
            c.set_spin(self.spin);
            self.connection.insert(c)
        };
        if let Some(encoder) = &mut self.encoder {
            encoder.refresh();
            return Ok(Arc::clone(encoder));
        }
        // Errors are not cached, so the next call retries.
        let loaded = Encoder::load(&self.config, c, deadline);
        if loaded.as_ref().is_ok_and(|encoder| encoder.is_spread()) {
            c.set_routing(Routing::Unpinned);
        }
        let encoder = loaded.inspect_err(|e| self.on_error(e))?;
        Ok(Arc::clone(self.encoder.insert(encoder)))
    }

    /// Connects to the topic's server. Once a spread topic is known to exist, connects to any reachable node.
    #[cold]
    fn dial(&self, deadline: Deadline) -> Result<Connection> {
        let (config, interrupt) = (&self.config, self.interrupt.as_ref());
        if !self.is_spread() {
            return config.dial(&config.target, &self.client_name, interrupt, deadline);
        }
        let reachable = config
            .target
            .nodes()
            .into_iter()
            .find(|node| node.outage().is_none());
        let mut c = config.dial(
            reachable.as_ref().unwrap_or(&config.target),
            &self.client_name,
            interrupt,
            deadline,
        )?;
        c.set_routing(Routing::Unpinned);
        Ok(c)
    }

    /// Takes the connection for an exchange. [Return](Self::return_connection) it only if no
    /// replies are outstanding.
    pub(crate) fn take_connection(&mut self, deadline: Deadline) -> Result<Connection> {
        self.ensure_ready(deadline)?;
        self.connection.take().ok_or_else(not_connected)
    }

    pub(crate) fn return_connection(&mut self, c: Connection) {
        self.connection = Some(c);
        self.used_ms = clock::coarse_ms();
    }

    /// Sends the buffer. Reconnects and retries once if the connection failed before any byte was
    /// written.
    #[inline]
    pub(super) fn send(&mut self, deadline: Deadline) -> Result<()> {
        match self.try_send(deadline) {
            Err(e) if e.kind() == ErrorKind::Io && e.outcome() == Outcome::NotApplied => {
                self.connection = None;
                self.ensure_ready(deadline)?;
                self.try_send(deadline)
            }
            sent => sent,
        }
    }

    #[inline]
    fn try_send(&mut self, deadline: Deadline) -> Result<()> {
        let c = self.connection.as_mut().ok_or_else(not_connected)?;
        c.send(&self.out, deadline.io_timeout())
    }

    pub(super) fn receive_id(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
    ) -> Result<StreamId> {
        let reply = self.read_reply(deadline);
        let reply = reply.map_err(|e| encoder.add_context(e, partition))?;
        encoder.parse_id(reply.head(), reply.contents(), partition)
    }

    #[inline]
    fn receive(
        &mut self,
        encoder: &Encoder,
        route: MessageRoute,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        let partition = route.partition;
        let reply = self.read_reply(deadline);
        let reply = reply.map_err(|e| encoder.add_context(e, partition))?;
        let (head, text) = (reply.head(), reply.contents());
        if route.deduplicated {
            dedupe::parse_reply(encoder, head, text, partition)
        } else {
            encoder.parse_id(head, text, partition).map(PublishAck::new)
        }
    }

    #[inline]
    fn read_reply(&mut self, deadline: Deadline) -> Result<Reply<'_>> {
        let c = self.connection.as_mut().ok_or_else(not_connected)?;
        c.read_reply(deadline).map_err(unanswered)
    }
}

/// Sets the outcome of a command whose reply is missing. A node failure already has the exact one.
#[cold]
fn unanswered(e: Error) -> Error {
    if e.is_node_failure() {
        e
    } else {
        e.with_outcome(Outcome::Unknown)
    }
}

/// Returns the deadline for the replies that follow the error `e` in a pipeline.
#[cold]
pub(super) fn deadline_after(e: &Error, deadline: Deadline) -> Deadline {
    if e.is_node_failure() && deadline.remaining() < OTHER_NODES_TIMEOUT {
        Deadline::after(OTHER_NODES_TIMEOUT)
    } else {
        deadline
    }
}

/// Returns the indexes of redirected messages that can be retried without reordering.
fn retryable_redirects<R>(results: &[Result<R>]) -> Vec<usize> {
    // A single message waits for its cluster node. A batch does not, because it serves other nodes too.
    let waits_for_node = |e: &Error| {
        results.len() == 1
            && e.is_node_failure()
            && e.is_retryable()
            && e.outcome() == Outcome::NotApplied
    };
    let refused = |i: &usize| {
        results[*i]
            .as_ref()
            .is_err_and(|e| is_redirect(e) || waits_for_node(e))
    };
    let Some(first) = (0..results.len()).find(refused) else {
        return Vec::new();
    };
    let may_be_stored = |r: &Result<R>| match r {
        Ok(_) => true,
        Err(e) => e.outcome() != Outcome::NotApplied,
    };
    let last = results.iter().rposition(may_be_stored);
    // After a partition moves, its old node rejects all later messages too. Other errors are safe
    // to retry only if no later message may have been stored.
    let keeps_order = |i: &usize| match &results[*i] {
        Err(e) if last > Some(*i) => matches!(e.server_code(), Some("MOVED" | "ASK" | "READONLY")),
        _ => true,
    };
    let refused = (first..results.len()).filter(refused);
    refused.filter(keeps_order).collect()
}

/// Returns whether the error affects only one message, so the remaining replies can still be read.
fn is_message_error(e: &Error) -> bool {
    matches!(
        e.kind(),
        ErrorKind::Server | ErrorKind::Config | ErrorKind::Argument
    ) || e.is_node_failure()
}

pub(crate) fn requires_reconnect(e: &Error) -> bool {
    !e.is_connection_reusable() && !matches!(e.kind(), ErrorKind::Config | ErrorKind::Argument)
}

pub(crate) fn error_of<T>(result: &Result<T>) -> Option<Error> {
    result.as_ref().err().cloned()
}

#[cold]
fn not_connected() -> Error {
    Error::new(ErrorKind::Io, "publish", "not connected")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_retries_preserve_order() {
        let of = |text: &str| match text {
            "" => Ok(()),
            "lost" => {
                Err(Error::new(ErrorKind::Io, "publish", "lost").with_outcome(Outcome::Unknown))
            }
            rejection => Err(Error::server("publish", rejection.as_bytes())),
        };
        for (results, retries) in [
            (&["", "", ""][..], &[][..]),
            (&["TRYAGAIN"], &[0]),
            (&["OOM"], &[]),
            // Only one of the partitions has moved.
            (&["MOVED 7 a:1", "", "MOVED 7 a:1", ""], &[0, 2]),
            (&["", "ASK 7 a:1", "ASK 7 a:1"], &[1, 2]),
            // A retry could land after a later message.
            (&["TRYAGAIN", "", "TRYAGAIN", "OOM", "CLUSTERDOWN"], &[2, 4]),
            (&["CLUSTERDOWN", "TRYAGAIN", "lost"], &[]),
        ] {
            let given: Vec<_> = results.iter().map(|text| of(text)).collect();
            assert_eq!(retryable_redirects(&given), retries, "{results:?}");
        }
    }
}
