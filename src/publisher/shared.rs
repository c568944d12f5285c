//! The thread-safe publisher.

use std::{
    cell::Cell,
    fmt, slice,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use super::{
    call_slots::{CallSlots, MAX_CONCURRENT_CALLS, SlotGuard},
    connections::{PublisherConnections, TopicRoutes, XaddTransport},
    context::{EncodeBuffers, PublishContext, clamp_timeout},
    dedupe::PublishAck,
    delay_calls,
    delayed::{DeliveryTime, ScheduledMessage},
    durability::without_margin,
    encoder::Encoder,
    multiplexer::Waiter,
    record::Record,
    send_result::{Doubt, RoutedResult, SendResult},
    topic_connection::TopicConnection,
    topic_writer::{TopicWriter, error_of},
    unconfirmed::not_sent_behind_wait,
};
use crate::{
    base::{Deadline, lock::Mutex},
    client::{Context, SetUp},
    config::Durability,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Connection, MIN_UPLOAD_BYTES, RedirectState, Target, is_redirect,
        scripts::{EvalMode, is_missing_script},
    },
    topic::Stamp,
    wire::StreamId,
};

/// A thread-safe publisher for one topic.
///
/// Cloning is cheap. Calls block until Redis replies, for at most `publish_timeout` (default 5 s),
/// including time spent waiting for other threads. A handle can have [its own timeout](Self::with_timeout).
///
/// All publishers of a [`Streams`](crate::Streams) pipeline their calls over one connection per
/// server. An uncontended call uses the socket directly. Batches, deduplicated or delayed messages,
/// and messages larger than 64 KiB or `claim_check_above` (including key and type) take a connection
/// from a shared pool instead, as does every call with `wait_for_fsync`. A publisher
/// and its clones run [up to 64](crate::guide::publishing#sharing-a-handle) such calls at the same time.
///
/// If the server has replicas, a call also [waits for them](crate::guide::publishing#durable-publishing). The calls that
/// arrive during a wait are sent together after it. Topics with different `wait_for_replicas` have different connections.
///
/// On the shared connection, a caller that waits for a CPU can delay the others. Give each
/// [latency-critical thread](crate::guide::performance#hot-threads) a [`dedicated`](Self::dedicated) publisher.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
/// let orders = streams.publisher("orders")?;
/// let id = orders.publish("order-1", "OrderPlaced", br#"{"id":1}"#)?;
/// println!("stored as {id}");
/// # Ok(()) }
/// ```
///
/// # In a transactional handler
///
/// A conflict repeats the calls of a [transactional handler](crate::consumer::ConsumerBuilder::transactional_handler), so it
/// must publish with its [transaction](crate::state::HandlerTransaction). On its thread, sending, scheduling and
/// [`cancel_named`](Self::cancel_named) fail with [`ErrorKind::Config`]. So do `enqueue` and an outbox transaction that
/// publishes. The message is then blocked, whatever the handler returns.
///
/// A record with a [dedupe ID](Record::dedupe) is allowed. So is a topic that the transaction cannot reach: one that is
/// packed, is in another cluster slot, or has another server address, database or `key_prefix`.
#[derive(Clone)]
pub struct Publisher {
    shared: Arc<PublisherShared>,
    timeout: Duration,
}

struct PublisherShared {
    context: Arc<PublishContext>,
    connections: Arc<PublisherConnections>,
    /// `None` until the topic is known to exist.
    routes: Mutex<Option<Arc<TopicRoutes>>>,
    /// Waits for the set-up and resends multiplexed messages, without waiting for a batch.
    setup: CallSlots<TopicWriter>,
    /// For requests that are not multiplexed.
    writers: CallSlots<TopicWriter>,
    /// The number of multiplexed calls that have failed and wait for a writer.
    recovering: AtomicUsize,
}

/// A writer that returns its socket to the pool on drop.
type PooledWriter<'a> = SlotGuard<'a, TopicWriter>;

impl Publisher {
    pub(crate) fn new(context: PublishContext, connections: Arc<PublisherConnections>) -> Self {
        let context = Arc::new(context);
        Self {
            timeout: context.timeout,
            shared: Arc::new(PublisherShared {
                writers: CallSlots::new(MAX_CONCURRENT_CALLS),
                recovering: AtomicUsize::new(0),
                routes: Mutex::default(),
                setup: CallSlots::new(1),
                connections,
                context,
            }),
        }
    }

    pub(crate) fn set_up(self, client: &Context) -> Result<Self> {
        client.setups.set_up(&self.shared)?;
        Ok(self)
    }

    /// Returns a handle whose calls block for at most `timeout` instead of `publish_timeout`. It shares the
    /// connections of this one, and does not block.
    ///
    /// The timeout is limited to the range from 1 ms to 1 hour. Below a second, it is accurate to about a millisecond,
    /// and calls fail at once while Redis is known to be down.
    /// A call that times out does not fail other calls, but its message may still be stored; see
    /// [timeouts](crate::guide::publishing#timeouts).
    ///
    /// During an outage, a call with a longer timeout can fail up to an eighth early. Except on the shared connection,
    /// a call that times out closes its connection, and the next call has to wait for a new one.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # use std::time::Duration;
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let quotes = streams.publisher("quotes")?.with_timeout(Duration::from_millis(5));
    /// quotes.publish("EURUSD", "Quote", "1.0842")?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = clamp_timeout(timeout);
        self
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.shared.context.topic.name
    }

    /// Publishes a message and returns its stream ID.
    ///
    /// Messages with the same `key` go to the same partition, and successive calls are stored in
    /// order. Messages with an empty key are distributed round-robin. The type may be empty, as in
    /// other RedisEvents clients, although a [buffered](crate::publisher::BufferedPublisher) publisher rejects
    /// that.
    ///
    /// Blocks for one round trip, and until the replicas in sync have the message. During a restart, failover or network outage, blocks for up to `publish_timeout`
    /// (default 5 s), and resends the message only if Redis has not stored it; see [reliable
    /// publishing](crate::guide::publishing#reliable-publishing).
    ///
    /// The type comes before the body:
    ///
    /// ```no_run
    /// # fn place(orders: &streamlane::Publisher, body: &[u8]) -> streamlane::Result<()> {
    /// orders.publish("order-1", "OrderPlaced", body)?;
    /// # Ok(()) }
    /// ```
    ///
    /// It is a string, so a body of bytes cannot take its place. For a binary type, or to copy the type of a received
    /// message, [`send`](Self::send) a [`Record`].
    ///
    /// ```compile_fail,E0308
    /// # fn place(orders: &streamlane::Publisher, body: &[u8]) -> streamlane::Result<()> {
    /// orders.publish("order-1", body, "OrderPlaced")?; // The order of RedisEvents.
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Check [`Error::outcome`](crate::Error::outcome) before retrying:
    ///
    /// - [`NotApplied`](crate::Outcome::NotApplied): the message was rejected, too large or not
    ///   sent. [`ErrorKind::TopicFull`] means that a consumer is too far behind.
    /// - [`Unknown`](crate::Outcome::Unknown): the reply was lost, and the publisher could not find out in time
    ///   whether any server has the message. A retry can duplicate it unless it has a
    ///   [dedupe ID](Record::dedupe). The same applies if the primary has stored the message, but the
    ///   replicas have not confirmed it in time ([`ErrorKind::NotDurable`]).
    pub fn publish(
        &self,
        key: impl AsRef<[u8]>,
        message_type: &str,
        body: impl AsRef<[u8]>,
    ) -> Result<StreamId> {
        let record = Record::new(message_type, body.as_ref()).key(key.as_ref());
        Ok(self.send(&record)?.id)
    }

    /// Like [`publish`](Self::publish), for a [`Record`]: a [typed value](Record::typed), or a message with headers,
    /// a dedupe ID or other options.
    ///
    /// # Errors
    ///
    /// Fails like [`publish`](Self::publish), or if an option is invalid. With a [dedupe ID](Record::dedupe), the call
    /// is safe to retry after any error.
    pub fn send(&self, record: &Record<'_>) -> Result<PublishAck> {
        self.refuse_in_transaction(record, "send")?;
        self.send_by(record, Deadline::after(self.timeout))
    }

    /// See [`PublishContext::refuse_in_transaction`]. A dedupe ID makes a repeated call harmless.
    #[inline]
    fn refuse_in_transaction(&self, record: &Record<'_>, method: &'static str) -> Result<()> {
        if record.dedupe_marker().is_some() {
            return Ok(());
        }
        let context = &*self.shared.context;
        let allowed = context.refuse_in_transaction(method);
        allowed.inspect_err(|e| context.counts.count_failure(e))
    }

    /// Like [`Self::send`], but returns by `limit` even if the server is silent during a wait.
    pub(crate) fn send_within(&self, record: &Record<'_>, limit: Deadline) -> Result<PublishAck> {
        self.send_by(record, without_margin(limit))
    }

    #[inline(always)]
    fn send_by(&self, record: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let shared = &*self.shared;
        let _timer = shared.context.counts.time_call();
        if record.size() >= shared.context.min_writer_bytes || record.dedupe_marker().is_some() {
            let writer = shared.writer(deadline);
            let mut writer = writer.inspect_err(|e| shared.context.counts.count_failure(e))?;
            return writer.publish(record, deadline);
        }

        let publish = || match shared.attempt(record, None, deadline) {
            RoutedResult {
                result: SendResult::Stored(ack),
                ..
            } => Ok(ack),
            failed => shared.resend(failed, record, deadline),
        };
        let ack = if shared.context.trace.has_spans() {
            let records = slice::from_ref(record);
            shared.context.with_span(records, publish, error_of)
        } else {
            publish()
        };

        ack.inspect_err(|e| shared.context.counts.count_failure(e))
    }

    /// Publishes messages in order and returns a result for each.
    ///
    /// The batch is not atomic. After a message fails with a [retryable](crate::Error::is_retryable) error, the later
    /// ones for its partition fail too, so that a retry keeps their order. Keyless messages are
    /// distributed round-robin. Buffer sizes are bounded regardless of the batch size. A partition
    /// that has any room in its backlog accepts all its messages.
    ///
    /// Blocks for one round trip per 128 KiB or 512 messages, each with its own `publish_timeout`. In a packed topic, a
    /// round trip can carry up to three times as much. With `keep_latest`, it has at most 256 messages.
    /// The messages of concurrent batches can interleave.
    #[must_use = "individual messages may have failed"]
    pub fn send_batch(&self, records: &[Record<'_>]) -> Vec<Result<PublishAck>> {
        let mut results = Vec::with_capacity(records.len());
        let _ = self.send_batch_into(records, &mut results); // `results` has every error.
        results
    }

    /// Like [`send_batch`](Self::send_batch), but appends to `results`. Does not allocate in steady state.
    ///
    /// # Errors
    ///
    /// Returns the error of the first message that has failed. Others may be stored, so check `results` before a retry.
    pub fn send_batch_into(
        &self,
        records: &[Record<'_>],
        results: &mut Vec<Result<PublishAck>>,
    ) -> Result<()> {
        let start = results.len();
        let context = &*self.shared.context;
        let _timer = (!records.is_empty()).then(|| context.counts.time_call());
        let deadline = Deadline::after(self.timeout);
        let allowed = if records.iter().all(|r| r.dedupe_marker().is_some()) {
            Ok(())
        } else {
            context.refuse_in_transaction("send")
        };
        match allowed.and_then(|()| self.shared.writer(deadline)) {
            Ok(mut writer) => writer.publish_batch(records, deadline, results),
            Err(e) => {
                for _ in records {
                    context.counts.count_failure(&e);
                    results.push(Err(e.clone()));
                }
            }
        }

        // The compiler cannot warn a caller that never reads `results`.
        let first_error = results[start..]
            .iter()
            .find_map(|result| result.as_ref().err());
        first_error.cloned().map_or(Ok(()), Err)
    }

    /// Stores a message in Redis for later delivery. It is invisible to consumers until it is due.
    ///
    /// Blocks for one round trip, or two if the script is not cached. Requires permission to run scripts.
    ///
    /// - Every process that runs a consumer of the topic, or keeps a publisher for it, polls for due
    ///   messages about once per second. A live reader does not. The holder
    ///   of a 3 s lock publishes them; scheduling the next due message takes the lock. Delivery
    ///   is accurate to milliseconds while the scheduling process runs. After that process drops its
    ///   publishers and its client, another continues within about 1 s. After a crash or `process::exit`,
    ///   that takes about 4 s. If no such process is running, the message waits until one starts.
    /// - The stream ID is assigned on delivery. Messages with the same key are ordered by [due time](DeliveryTime::At),
    ///   then by scheduling order.
    /// - If the topic grows, the message goes to its key's new partition. It keeps its partition if it has no key or an
    ///   explicit partition, or if the topic has a custom partitioner or `co_locate_partitions = false`.
    /// - The topic's limits at the time of delivery apply. While the partition is full, the message waits.
    /// - Scheduled messages use Redis memory that neither `max_len` nor any other setting limits.
    ///   Their bodies are always stored inline, regardless of `claim_check_above`.
    /// - If a due message cannot be published, for example because the stream key has the wrong
    ///   type, an error is logged and it is retried every minute. Other messages are unaffected.
    ///
    /// The process that publishes the due message needs the
    /// [ACL permissions](crate::guide::security#acl) for delayed messages. This process logs a warning if it lacks them.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # use std::time::Duration;
    /// # use streamlane::{Record, publisher::DeliveryTime};
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
    /// let due = Record::new("PaymentDue", r#"{"id":1}"#).key("order-1");
    /// let reminder = publisher.schedule(&due, DeliveryTime::After(Duration::from_secs(900)))?;
    /// // The order was paid in time.
    /// publisher.cancel(&reminder)?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails like [`send`](Self::send), if the topic is packed, or if the time is before 1970 or more than 10 years
    /// ahead. [`ErrorKind::TopicFull`] means that the server is nearly full. A full backlog does not fail the call.
    ///
    /// After an unknown outcome the message may be scheduled. Set a [dedupe ID](Record::dedupe) to make retries safe.
    ///
    #[doc = include_str!("../docs/links.txt")]
    #[doc = include_str!("timers.md")]
    pub fn schedule(&self, record: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        self.refuse_in_transaction(record, "schedule")?;
        let shared = &*self.shared;
        let _timer = shared.context.counts.time_call();
        let deadline = Deadline::after(self.timeout);
        let writer = shared.writer(deadline);
        let mut writer = writer.inspect_err(|e| shared.context.counts.count_failure(e))?;
        delay_calls::schedule(&mut writer, record, when, deadline)
    }

    /// Like [`schedule`](Self::schedule), but replaces the topic's delayed message with this `name`, if there is one.
    ///
    /// The new message can have another time, key and partition. A name has 1 to 1024 bytes, and is free again once its
    /// message is published or cancelled. Messages with the same future due time are ordered by name. See [timers](crate::guide::publishing#timers).
    ///
    /// # Errors
    ///
    /// Fails like [`schedule`](Self::schedule). Returns [`Argument`](ErrorKind::Argument) if the name is invalid or the record has a
    /// dedupe ID, and [`Config`](ErrorKind::Config) if the topic has `co_locate_partitions = false`.
    ///
    /// After an unknown outcome, Redis may still execute the request, even after a later call. Repeating the call adds
    /// no second timer, unless the first was published in between.
    pub fn schedule_named(
        &self,
        name: &str,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<()> {
        self.refuse_in_transaction(record, "schedule_named")?;
        let shared = &*self.shared;
        let _timer = shared.context.counts.time_call();
        let deadline = Deadline::after(self.timeout);
        let writer = shared.writer(deadline);
        let mut writer = writer.inspect_err(|e| shared.context.counts.count_failure(e))?;
        delay_calls::schedule_named(&mut writer, name, record, when, deadline)
    }

    /// Cancels a delayed message that any publisher scheduled on this topic.
    ///
    /// Returns `true` if it will never be published, or `false` if it was already published or
    /// cancelled. Its dedupe marker, if any, is kept. Blocks for one round trip, or two if the
    /// script is not cached.
    ///
    /// # Errors
    ///
    /// Returns [`Argument`](ErrorKind::Argument) if the message's partition is unknown. Also fails
    /// if Redis is unreachable or rejects the command. When retrying after an unknown outcome,
    /// `false` may mean that the first call succeeded.
    pub fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
        let deadline = Deadline::after(self.timeout);
        let writer = self.shared.writer(deadline);
        let mut writer = writer.map_err(|e| e.with_operation("cancel"))?;
        delay_calls::cancel(&mut writer, delayed, deadline)
    }

    /// Like [`cancel`](Self::cancel), for the message that any process has scheduled on this topic with `name`.
    ///
    /// # Errors
    ///
    /// Fails like [`cancel`](Self::cancel), or if [`schedule_named`](Self::schedule_named) would refuse the name or the topic.
    pub fn cancel_named(&self, name: &str) -> Result<bool> {
        self.shared.context.refuse_in_transaction("cancel_named")?;
        let deadline = Deadline::after(self.timeout);
        let writer = self.shared.writer(deadline);
        let mut writer = writer.map_err(|e| e.with_operation("cancel"))?;
        delay_calls::cancel_named(&mut writer, name, deadline)
    }

    /// Creates a publisher with the same timeout, whose small, plain messages have their own connection to each server.
    ///
    /// They then do not wait for the I/O of other publishers' callers. Create one for each
    /// [latency-critical thread](crate::guide::performance#hot-threads), because clones share the connection.
    ///
    /// It does not speed up an uncontended call. Calls that borrow a connection, such as batches, still use the shared pool.
    /// A call also takes a short shared lock, and can wait for a measurement of the topic's backlog.
    ///
    /// Blocks for up to `connect_timeout` to connect. If Redis is unreachable, it connects in the background.
    #[must_use]
    pub fn dedicated(&self) -> Self {
        let context = &self.shared.context;
        let connections = Arc::new(self.shared.connections.dedicated());
        let dedicated = Self::new(PublishContext::clone(context), connections);

        let shared = &dedicated.shared;
        let connect = |deadline| {
            let Some(encoder) = Encoder::if_set_up(context) else {
                // Queue a separate set-up, because dropping this publisher cancels its own.
                context.setups.defer(shared);
                return Ok(());
            };
            shared.connect(&encoder, deadline)
        };
        // The first call reports an error that persists.
        let _ = context.setups.set_up_with(shared, connect);

        dedicated.with_timeout(self.timeout)
    }
}

impl SetUp for PublisherShared {
    fn target(&self) -> &Arc<Target> {
        &self.context.target
    }

    fn topic(&self) -> Option<&str> {
        Some(&self.context.topic.name)
    }

    fn set_up(self: Arc<Self>, deadline: Deadline) -> Result<()> {
        let pool = self.connections.pool(self.durability());
        let encoder = TopicConnection::set_up_pooled(&self.context, pool, deadline)?;
        self.connect(&encoder, deadline)
    }
}

impl PublisherShared {
    fn durability(&self) -> Durability {
        self.context.topic.settings.durability()
    }

    /// Opens the multiplexed connection to each reachable server of the topic.
    fn connect(&self, encoder: &Encoder, deadline: Deadline) -> Result<()> {
        if self.durability().fsync {
            return Ok(()); // No call is multiplexed.
        }

        let routes = self.update_routes(deadline)?;
        for (partition, server) in encoder.reachable_servers() {
            self.connections
                .connect(routes.node(partition), &self.context, &server, deadline)?;
        }
        Ok(())
    }

    /// Sends a message once on the multiplexed connection, and searches for it if the reply is lost. `missed` is from the
    /// earlier attempts.
    #[inline]
    fn attempt(
        &self,
        record: &Record<'_>,
        missed: Option<&Doubt>,
        deadline: Deadline,
    ) -> RoutedResult {
        CallState::with_local(|state| self.try_publish(record, missed, state, deadline))
            .unwrap_or_else(|e| RoutedResult::unsent(0, e))
    }

    /// The steps of [`Self::attempt`]. An error means that nothing was sent.
    fn try_publish(
        &self,
        record: &Record<'_>,
        missed: Option<&Doubt>,
        state: &mut CallState,
        deadline: Deadline,
    ) -> Result<RoutedResult> {
        let entry = self.context.entry(record, &mut state.encode_buffers)?;
        let mut mode = EvalMode::EvalSha;
        loop {
            let known = self.routes.lock().clone();
            let routes = match known {
                Some(routes) if !routes.is_stale() => routes,
                _ => self.update_routes(deadline)?,
            };
            let encoder = routes.encoder();
            let partition = encoder.route(record, || encoder.next_partition())?;
            encoder.admit(partition, deadline)?;

            let node = routes.node(partition);
            let multiplexer = match node.multiplexer() {
                Some(multiplexer) => multiplexer,
                None => self.connections.connect(
                    node,
                    &self.context,
                    &encoder.target(partition),
                    deadline,
                )?,
            };

            let transport = multiplexer.transport();
            if missed.is_some_and(|doubt| doubt.needs_search(|_| transport.server.clone())) {
                // The call continues with a writer, which searches and resends on one connection.
                return Err(encoder.add_context(server_changed(), partition));
            }

            let stamp = encoder.tail(partition).stamp();
            state.command.clear();
            encoder.append_inline(
                &mut state.command,
                &entry,
                partition,
                Some(stamp.token),
                mode,
            );

            let id = multiplexer.call(&state.waiter, &state.command, deadline);
            if !matches!(id, Some(Ok(_))) && multiplexer.is_closed() {
                node.discard(&multiplexer);
            }

            // Without a result, the connection was closed before anything was sent.
            let Some(id) = id else {
                continue;
            };

            // The thread has no other call in flight, so the second attempt keeps its order.
            if id.as_ref().is_err_and(is_missing_script) && mode == EvalMode::EvalSha {
                mode = EvalMode::Eval;
                continue;
            }

            encoder.debit(partition, state.command.len());
            transport.log_refusal();
            return Ok(match id {
                Ok(id) => {
                    encoder.record_stored(partition, id);
                    encoder.record_durable(partition, id);
                    self.context.counts.count_confirmation(true);
                    RoutedResult::new(partition, SendResult::Stored(PublishAck::new(id)))
                }
                Err(e) => {
                    let reuse = |c| self.connections.offer(node, &self.context, c, deadline);
                    let failure = FailedSend {
                        stamp,
                        error: e,
                        missed,
                    };
                    state.resolve_failure(transport, encoder, failure, &reuse, deadline)
                }
            });
        }
    }

    /// Returns a writer for a multiplexed call, without waiting for a batch.
    fn side_writer(&self, deadline: Deadline) -> Result<PooledWriter<'_>> {
        if !self.context.target.is_in_cluster() {
            return self.acquire(&self.setup, deadline);
        }
        self.writer(deadline)
    }

    /// Rebuilds missing or stale routes, after any pending topic creation.
    #[cold]
    fn update_routes(&self, deadline: Deadline) -> Result<Arc<TopicRoutes>> {
        let mut encoder = match Encoder::if_set_up(&self.context) {
            Some(encoder) => encoder,
            None => self
                .side_writer(deadline)?
                .connection
                .ensure_ready(deadline)?,
        };
        encoder.refresh()?;

        let routes = Arc::new(TopicRoutes::new(encoder, &self.connections));
        *self.routes.lock() = Some(Arc::clone(&routes));
        Ok(routes)
    }

    /// Continues a call whose first attempt has `failed`. It stays on the multiplexed connection, so that the callers
    /// of one outage do not wait for each other.
    #[cold]
    fn resend(
        &self,
        mut failed: RoutedResult,
        record: &Record<'_>,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        let mut retries = RedirectState::default();
        let mut has_reconnected = false;
        while let SendResult::Unsent(e, missed) = &failed.result
            && e.is_outage()
            && !deadline.remaining().is_zero()
        {
            // Connecting has already been retried for as long as the deadline allows.
            if e.kind() == ErrorKind::Connect {
                break;
            }

            let needs_routing = self.context.target.is_in_cluster() && is_redirect(e);
            let is_rejected = e.kind() == ErrorKind::Server;
            let needs_connection = !is_rejected || !e.is_connection_reusable();
            if needs_routing || (needs_connection && has_reconnected) {
                return self.resend_with_writer(failed, !is_rejected, record, deadline);
            }
            has_reconnected |= needs_connection;

            if is_rejected && !retries.back_off(e, deadline) {
                break;
            }

            let mut next = self.attempt(record, missed.as_deref(), deadline);
            next.result.follow(&failed.result, deadline);
            failed = next;
        }

        failed.result.into_result()
    }

    /// Continues a call with a writer, which follows cluster redirects and limits the rate of new connections.
    #[cold]
    fn resend_with_writer(
        &self,
        failed: RoutedResult,
        is_connection_lost: bool,
        record: &Record<'_>,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        self.recovering.fetch_add(1, Ordering::Relaxed);
        let writer = self.side_writer(deadline);
        self.recovering.fetch_sub(1, Ordering::Relaxed);
        let Ok(mut writer) = writer else {
            return failed.result.into_result();
        };

        // The callers of a failed connection share a new one, because an older one has probably failed too.
        if is_connection_lost {
            writer
                .connection
                .disconnect_if_idle_since(deadline.started_ms());
        }

        let ack = writer.recover_one(failed, record, deadline);
        if is_connection_lost && self.recovering.load(Ordering::Relaxed) == 0 {
            // It replaces the failed connection, instead of sitting in the pool.
            if ack.is_ok()
                && !writer.connection.is_spread()
                && let Ok(connection) = writer.connection.take_connection()
            {
                self.connections.multiplex(connection, self.durability());
            }
            writer.connection.disconnect();
        }

        ack
    }

    fn writer(&self, deadline: Deadline) -> Result<PooledWriter<'_>> {
        self.acquire(&self.writers, deadline)
    }

    fn acquire<'a>(
        &self,
        writers: &'a CallSlots<TopicWriter>,
        deadline: Deadline,
    ) -> Result<PooledWriter<'a>> {
        let pool = self.connections.pool(self.durability());
        let create = || TopicWriter::new(TopicConnection::pooled(&self.context, pool));
        writers
            .acquire(deadline, create)
            .map_err(|e| self.context.add_context(e))
    }
}

thread_local! {
    static CALL_STATE: Cell<Option<Box<CallState>>> = const { Cell::new(None) };
}

/// Per-thread waiter and encoding buffers.
#[derive(Default)]
struct CallState {
    waiter: Arc<Waiter<StreamId>>,
    encode_buffers: EncodeBuffers,
    command: Vec<u8>,
}

impl CallState {
    /// Takes the thread's state for one call. Nested calls and exiting threads get a new one.
    fn with_local<R>(call: impl FnOnce(&mut Self) -> R) -> R {
        let state = CALL_STATE.try_with(Cell::take);
        let mut state = state.ok().flatten().unwrap_or_default();
        let result = call(&mut state);
        let _ = CALL_STATE.try_with(|cell| cell.set(Some(state)));
        result
    }

    /// Returns the result of a multiplexed call that has failed with `e`. Searches for the message if that is needed.
    #[cold]
    fn resolve_failure(
        &self,
        transport: &XaddTransport,
        encoder: &Encoder,
        FailedSend {
            stamp,
            error: mut e,
            missed,
        }: FailedSend<'_>,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> RoutedResult {
        let unconfirmed = self.waiter.take_unconfirmed();
        let is_behind_wait = e.kind() == ErrorKind::NotDurable;
        if is_behind_wait {
            let cause = transport.missing_replicas(deadline.timeout());
            e = match e.outcome() {
                Outcome::NotApplied => not_sent_behind_wait(cause),
                outcome => cause.with_outcome(outcome),
            };
        } else if self.command.len() >= MIN_UPLOAD_BYTES && unconfirmed.is_none() {
            e = e.into_slow_transfer();
        }

        if let Some(id) = unconfirmed {
            encoder.record_stored(stamp.partition, id);
        }
        let e = encoder.add_context(e, stamp.partition);
        let mut result = SendResult::of_failure(e, |e| Doubt {
            ack: unconfirmed.map(PublishAck::new),
            ..Doubt::new(stamp, e)
        });
        result.follow_miss(missed);

        let routed = match result {
            SendResult::InDoubt(doubt) => transport.search.resolve(encoder, doubt, reuse, deadline),
            known => RoutedResult::new(stamp.partition, known),
        };
        let counts = &encoder.context().counts;
        match &routed.result {
            SendResult::Stored(_) => counts.count_confirmation(true),
            SendResult::InDoubt(doubt) if doubt.ack.is_some() => counts.count_confirmation(false),
            _ if is_behind_wait => counts.count_confirmation(false),
            _ => {}
        }
        routed
    }
}

/// A multiplexed write that has failed.
struct FailedSend<'a> {
    stamp: Stamp,
    error: Error,
    /// From the earlier attempts.
    missed: Option<&'a Doubt>,
}

#[cold]
fn server_changed() -> Error {
    Error::new(ErrorKind::Io, "publish", "the primary has changed again")
}

impl fmt::Debug for Publisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let context = &*self.shared.context;
        f.debug_struct("Publisher")
            .field("topic", &context.topic.name)
            .field("endpoint", &context.target.endpoint())
            .finish_non_exhaustive()
    }
}
