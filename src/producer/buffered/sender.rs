//! The sender thread. It completes each batch before taking the next, unless a partition is
//! full or its cluster node is down.
//!
//! The [`Pipeline`] determines the outcome of each message. This module decides whether and when to retry.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    accounting::Totals, deferred::DeferredMessages, queue::SharedQueue,
    queued_message::BoxedMessage, stall_check::StallCheck,
};
use crate::{
    config::Address,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    metrics::PublishCounter,
    net::{Connection, Interrupt, STOP, Target},
    producer::{
        context::PublishContext,
        encoder::Encoder,
        pipeline::{CHUNK_BYTES, Pipeline},
        topic_connection::TopicConnection,
    },
    runtime::{Deadline, IdleBackoff, LogThrottle, clock, jittered, log, unwind},
    wire::StreamId,
};

const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long a reply may take if `delivery_timeout` is not set.
const DEFAULT_REPLY_TIMEOUT: Duration = Duration::from_mins(2);

/// The time for the remaining replies and redirects of a stalled chunk.
const STALLED_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a chunk of a spread topic waits for replicas before the sender continues with the other nodes.
const REPLICA_WAIT: Duration = Duration::from_millis(500);
/// The same for `wait_for_fsync`, which normally takes up to a second.
const FSYNC_WAIT: Duration = Duration::from_secs(2);

/// How often an idle sender checks the queue while a cluster node is unreachable.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// After this many connection failures, a large message is assumed to exceed the server's size
/// limit.
const MAX_FAILED_SENDS: u32 = 3;

/// The result of one attempt to send a message.
#[derive(Debug)]
enum SendResult {
    Stored(StreamId),
    /// Definitely not stored; may be retried.
    Retry(Error),
    /// Failed permanently.
    Failed(Error),
}

impl SendResult {
    fn from_error(e: Error) -> Self {
        use ServerErrorKind::{Auth, NoPermission, UnknownCommand, WrongType};
        // These errors are not specific to a message and can be fixed while it waits. Interrupted
        // messages are kept so that `close` can return them.
        let is_external = matches!(e.kind(), ErrorKind::Connect | ErrorKind::Stopped)
            || matches!(
                e.server_error_kind(),
                Some(Auth | NoPermission | UnknownCommand | WrongType)
            );
        if e.outcome() == Outcome::NotApplied && (e.is_retryable() || is_external) {
            Self::Retry(e)
        } else {
            Self::Failed(e)
        }
    }
}

/// A sent chunk that waits for a cluster node or its replicas, while the sender continues on another
/// connection.
struct StalledChunk {
    connection: Connection,
    encoder: Arc<Encoder>,
    messages: Vec<BoxedMessage>,
    pipeline: Pipeline,
    /// The partitions whose later messages must wait, to stay in order.
    blocked: Vec<u32>,
    /// One blocked partition of each node.
    probed: Vec<u32>,
    deadline: Deadline,
    sent: Instant,
    check: StallCheck,
}

impl StalledChunk {
    /// Returns whether replies are missing that can still arrive.
    fn awaits_replies(&mut self, shared: &SharedQueue) -> bool {
        let keys = self.probed.iter().map(|p| self.encoder.stream(*p));
        self.connection.buffer_replies(Duration::ZERO).is_some()
            && !self
                .check
                .is_dead(&shared.context, &shared.interrupt, self.sent, keys)
    }
}

pub(super) struct BatchSender {
    shared: Arc<SharedQueue>,
    connection: TopicConnection,
    /// The incomplete messages of the current batch, in queue order.
    batch: Vec<BoxedMessage>,
    deferred: DeferredMessages,
    stalled: Vec<StalledChunk>,
    /// The prefix of the batch that is being sent.
    pipeline: Pipeline,
    /// The outcome of each message in `pipeline`, until [`Self::classify`] moves it to `results`.
    replies: Vec<Result<StreamId>>,
    results: Vec<SendResult>,
    /// Scratch buffers, reused between attempts.
    retries: Vec<BoxedMessage>,
    has_later_write: Vec<bool>,
    /// The server is unavailable, so the next chunk has one message. If the server recovered within
    /// a chunk, the rejected messages could not be retried in order.
    is_probing: bool,
    backoff: IdleBackoff,
    retry_log: LogThrottle,
    failure_log: LogThrottle,
}

impl BatchSender {
    pub(super) fn new(shared: Arc<SharedQueue>) -> Self {
        let (context, interrupt) = (Arc::clone(&shared.context), Arc::clone(&shared.interrupt));
        Self {
            connection: TopicConnection::background(context, interrupt, report_stalls),
            batch: Vec::with_capacity(shared.settings.batch_size as usize),
            deferred: DeferredMessages::default(),
            stalled: Vec::new(),
            pipeline: Pipeline::default(),
            replies: Vec::new(),
            results: Vec::new(),
            retries: Vec::new(),
            has_later_write: Vec::new(),
            is_probing: false,
            backoff: IdleBackoff::new(MAX_BACKOFF),
            retry_log: LogThrottle::default(),
            failure_log: LogThrottle::default(),
            shared,
        }
    }

    pub(super) fn run(self) {
        self.run_guarded(Self::run_loop);
    }

    /// Runs `work`, then releases all waiters, even after a panic.
    fn run_guarded(mut self, work: impl FnOnce(&mut Self)) {
        let ran = unwind::catch(|| {
            work(&mut self);
            self.deferred.return_to(&mut self.batch);
            self.poll_stalled();
        });
        if ran.is_err() {
            let reason = "sender thread panicked with messages in flight";
            log::error!(
                "{reason} (event=panicked topic={})",
                self.shared.context.topic.name
            );
            let lost =
                self.shared
                    .context
                    .add_context(Error::new(ErrorKind::Stopped, "publish", reason));
            let lost = lost.with_outcome(Outcome::Unknown);
            self.batch
                .extend(self.stalled.drain(..).flat_map(|chunk| chunk.messages));
            let fail = |_| SendResult::Failed(lost.clone());
            self.results = self.batch.iter().map(fail).collect();
            self.complete();
        }
        self.deferred.return_to(&mut self.batch);
        self.shared.on_sender_exit(self.batch.drain(..));
    }

    fn run_loop(&mut self) {
        while self.collect() {
            while !self.batch.is_empty() {
                if self.is_stopped() {
                    return;
                }
                self.send_chunk();
            }
        }
    }

    fn is_stopped(&self) -> bool {
        self.shared.interrupt.bits() & STOP != 0
    }

    /// Collects a batch until it is full, the oldest message reaches `linger`, or a flush is
    /// pending. Returns `false` on shutdown.
    fn collect(&mut self) -> bool {
        let shared = Arc::clone(&self.shared);
        let max = shared.settings.batch_size as usize;
        while !self.is_stopped() {
            if self.deferred.is_retry_due() {
                self.deferred.return_to(&mut self.batch);
                self.poll_stalled();
                return true;
            }
            let closing = shared.is_closing();
            let flush_now = {
                let mut accounting = shared.accounting.lock();
                if self.deferred.len() < shared.settings.buffer_size as usize {
                    accounting.take_into(&mut self.batch, max);
                }
                accounting.has_pending_flush() || closing
            };
            let (more, wait) = match self.batch.first() {
                None if self.deferred.is_active() => {
                    shared.interrupt.sleep(OUTAGE_POLL_INTERVAL, STOP);
                    continue;
                }
                None if closing => return false,
                None => (1, Duration::MAX),
                Some(oldest) => {
                    let waited = Duration::from_millis(oldest.age_ms());
                    let left = shared
                        .settings
                        .linger
                        .unwrap_or_default()
                        .saturating_sub(waited);
                    (max - self.batch.len(), left)
                }
            };
            if !self.batch.is_empty() && (flush_now || more == 0 || wait.is_zero()) {
                return true;
            }
            shared.notifier.wait(more, wait, || shared.queue.len());
        }
        false
    }

    /// Makes one attempt to send the next chunk of the batch.
    fn send_chunk(&mut self) {
        let deadline = Deadline::after(self.shared.context.timeout);
        self.results.clear();
        match self.connection.ensure_ready(deadline) {
            Ok(encoder) => {
                if self.deferred.is_active() {
                    self.deferred.take_from(&mut self.batch, &encoder);
                    if self.batch.is_empty() {
                        return;
                    }
                }
                self.fill_pipeline(&encoder, deadline);
                let deadline = self.reply_deadline();
                if self.shared.context.trace.has_spans() {
                    self.with_span(|sender| sender.exchange(&encoder, deadline));
                } else {
                    self.exchange(&encoder, deadline);
                }
            }
            Err(e) if e.kind() == ErrorKind::Stopped => return,
            // Nothing was sent. Problems such as missing permissions can be fixed at run time.
            Err(e) => {
                (self.results).extend(self.batch.iter().map(|_| SendResult::Retry(e.clone())));
            }
        }
        self.connection.mark_idle();
        self.pipeline.shrink();
        if let Some(e) = self.complete()
            && !self.is_stopped()
        {
            self.shared.context.counts.record_error(&e);
            self.is_probing |= matches!(e.server_code(), Some("CLUSTERDOWN" | "LOADING"));
            self.back_off(&e);
        }
    }

    /// Returns the deadline for the encoded messages: when the newest is `delivery_timeout` old, but at least
    /// `publish_timeout` from now. Disconnecting earlier would lose commands that a paused server has yet to run.
    fn reply_deadline(&self) -> Deadline {
        let newest = self.batch[..self.pipeline.len()].last();
        let age = Duration::from_millis(newest.map_or(0, |message| message.age_ms()));
        let retry_for = self.shared.settings.delivery_timeout;
        let left = retry_for.map_or(DEFAULT_REPLY_TIMEOUT, |time| time.saturating_sub(age));
        Deadline::after(left.max(self.shared.context.timeout))
    }

    /// Encodes the commands of one chunk.
    fn fill_pipeline(&mut self, encoder: &Encoder, deadline: Deadline) {
        let exempt_until_ms = self.shared.exempt_until_ms();
        self.pipeline.begin_batch();
        self.pipeline.begin(encoder);
        let max = if mem::take(&mut self.is_probing) {
            1
        } else {
            self.batch.len()
        };
        for message in &self.batch[..max] {
            if self.pipeline.is_full(message.len()) {
                break;
            }
            let routed = if self.deferred.is_active() {
                self.deferred.route(message, encoder)
            } else {
                message.partition(encoder)
            };
            let admitted = routed.map_err(|e| (0, e)).and_then(|p| {
                if message.queued_ms > exempt_until_ms {
                    let c = &mut self.connection;
                    (self.pipeline.admit(c, encoder, p, deadline)).map_err(|e| (p, e))?;
                }
                Ok(p)
            });
            match admitted {
                Ok(partition) => message.push_to(&mut self.pipeline, encoder, partition),
                Err((partition, e)) => self.pipeline.push_rejected(partition, e),
            }
        }
    }

    /// Runs `exchange` inside a trace span that records the chunk's results.
    #[cold]
    fn with_span(&mut self, exchange: impl FnOnce(&mut Self)) {
        let shared = Arc::clone(&self.shared);
        let (topic, trace) = (&shared.context.topic.name, &shared.context.trace);
        let chunk = self.batch[..self.pipeline.len()].iter();
        let entries = chunk.map(|message| message.entry());
        let message_type = entries.clone().next().unwrap_or_default().message_type;
        let parents = entries.map(|entry| entry.traceparent.unwrap_or_default());
        let span = trace.start_send(topic, message_type, &parents);
        exchange(self);
        let failed = self.results.iter().find_map(|result| match result {
            SendResult::Stored(_) => None,
            SendResult::Retry(e) | SendResult::Failed(e) => Some(e),
        });
        if let Some(span) = span {
            span.end(failed.map(|e| e as _));
        }
    }

    /// Sends the chunk and reads its replies.
    fn exchange(&mut self, encoder: &Arc<Encoder>, deadline: Deadline) {
        // Waiting longer for a paused cluster node would stall the partitions on the other nodes.
        let by = if encoder.is_spread() {
            Deadline::after(self.shared.context.timeout)
        } else {
            deadline
        };
        let (c, replies) = (&mut self.connection, &mut self.replies);
        if self.pipeline.send(c, encoder, by, replies).is_err() {
            self.classify();
            return self.give_up_if_oversized();
        }
        if !encoder.is_spread() || !self.pipeline.has_commands() {
            return self.receive(encoder, by, deadline);
        }
        let sent = clock::now();
        if let Some(slots) = self.connection.buffer_replies(by.io_timeout()) {
            let target = &self.shared.context.target;
            let nodes: Vec<_> = slots.iter().map(|slot| target.for_slot(*slot)).collect();
            let messages = self.batch.drain(..self.pipeline.len()).collect();
            let pipeline = mem::take(&mut self.pipeline);
            return self.defer_chunk(encoder, pipeline, messages, &nodes, sent, deadline);
        }
        let by = Deadline::after(by.remaining().max(STALLED_READ_TIMEOUT));
        let fsync = self.shared.context.topic.settings.wait_for_fsync;
        let wait = if fsync { FSYNC_WAIT } else { REPLICA_WAIT };
        self.receive_or_defer(encoder, by, wait, sent, deadline);
    }

    /// Moves a sent chunk and its connection to `stalled`, and defers the partitions on `nodes`.
    #[cold]
    fn defer_chunk(
        &mut self,
        encoder: &Arc<Encoder>,
        pipeline: Pipeline,
        messages: Vec<BoxedMessage>,
        nodes: &[Arc<Target>],
        sent: Instant,
        deadline: Deadline,
    ) {
        let connection = self.connection.replace_connection(None);
        let node_of = |p| {
            let target = encoder.target(p);
            nodes.iter().position(|node| node.same_node(&target))
        };
        let (mut blocked, mut probed) = (Vec::new(), BTreeMap::new());
        for (p, node) in (0..encoder.partitions()).filter_map(|p| Some((p, node_of(p)?))) {
            blocked.push(p);
            probed.insert(node, p);
        }
        self.stalled.push(StalledChunk {
            connection: connection.expect("the chunk was just sent"),
            encoder: Arc::clone(encoder),
            messages,
            pipeline,
            blocked,
            probed: probed.into_values().collect(),
            deadline,
            sent,
            check: StallCheck::default(),
        });
        self.defer_blocked_partitions();
    }

    /// Defers the partitions that wait for a stalled chunk, and reports the outage.
    fn defer_blocked_partitions(&mut self) {
        let context = &self.shared.context;
        for StalledChunk {
            blocked, pipeline, ..
        } in &self.stalled
        {
            for partition in blocked {
                self.deferred.add_partition(*partition);
            }
            if !pipeline.has_commands() {
                continue; // Each wait for durability reports its own error.
            }
            context
                .counts
                .record_failure(format_args!("no reply for the partitions {blocked:?}"));
            log::warn_throttled!(
                self.retry_log,
                "buffered publish has no reply yet, still waiting (event=publish_stalled \
                 topic={} partitions={blocked:?}); check whether a cluster node is paused or \
                 overloaded{suppressed}",
                context.topic.name
            );
        }
    }

    /// Completes the stalled chunks that have replies or can wait no longer. The deferred messages
    /// must be in the batch, so that retries precede them.
    #[cold]
    fn poll_stalled(&mut self) {
        for i in (0..self.stalled.len()).rev() {
            let may_wait = !self.is_stopped() && !self.stalled[i].deadline.remaining().is_zero();
            if may_wait && self.stalled[i].awaits_replies(&self.shared) {
                continue;
            }
            let chunk = self.stalled.remove(i);
            self.batch.splice(0..0, chunk.messages);
            self.pipeline = chunk.pipeline;
            let current = self.connection.replace_connection(Some(chunk.connection));
            let by = Deadline::after(STALLED_READ_TIMEOUT);
            self.receive_or_defer(
                &chunk.encoder,
                by,
                Duration::ZERO,
                chunk.sent,
                chunk.deadline,
            );
            self.connection.replace_connection(current);
            self.complete();
        }
        self.defer_blocked_partitions();
    }

    /// Reads the replies to the sent chunk until `by`, and waits for durability until `deadline`.
    fn receive(&mut self, encoder: &Encoder, mut by: Deadline, deadline: Deadline) {
        // The replies contain the error.
        let _ = (self.pipeline).receive(&mut self.connection, encoder, &mut by, &mut self.replies);
        while let Err(e) = self.try_confirm(self.shared.context.timeout, deadline) {
            self.report_unconfirmed(&e);
        }
        self.classify();
    }

    /// Like [`Self::receive`], but defers the messages that are not durable after `wait`.
    fn receive_or_defer(
        &mut self,
        encoder: &Arc<Encoder>,
        mut by: Deadline,
        wait: Duration,
        sent: Instant,
        deadline: Deadline,
    ) {
        let _ = (self.pipeline).receive(&mut self.connection, encoder, &mut by, &mut self.replies);
        let confirmed = self.try_confirm(wait, deadline);
        self.classify();
        let Err(e) = confirmed else { return };
        if sent.elapsed() >= self.shared.context.timeout {
            self.report_unconfirmed(&e);
        }
        let (pipeline, indexes) = self.pipeline.split_unconfirmed();
        let mut messages = Vec::new();
        for i in indexes.into_iter().rev() {
            self.results.remove(i);
            messages.push(self.batch.remove(i));
        }
        messages.reverse();
        let partitions: BTreeSet<_> = pipeline.partitions().collect();
        let nodes: Vec<_> = partitions.iter().map(|p| encoder.target(*p)).collect();
        self.defer_chunk(encoder, pipeline, messages, &nodes, sent, deadline);
    }

    /// Waits for durability for up to `wait`. Fails if messages can continue to wait after that.
    fn try_confirm(&mut self, wait: Duration, deadline: Deadline) -> Result<()> {
        let timeout = self.shared.context.timeout.max(wait);
        let is_last = deadline.remaining() <= wait || self.is_stopped();
        let (c, replies) = (&mut self.connection, &mut self.replies);
        if !is_last && self.shared.context.topic.settings.is_durable() {
            let [until, by] = [wait, timeout].map(Deadline::after);
            self.pipeline.try_confirm(c, until, by, replies)?;
        }
        self.pipeline.confirm(c, deadline, replies);
        Ok(())
    }

    #[cold]
    fn report_unconfirmed(&mut self, e: &Error) {
        self.shared.context.counts.record_error(e);
        log::warn_throttled!(
            self.retry_log,
            "buffered messages are not durable yet, still waiting: {e} \
             (event=publish_stalled topic={}){suppressed}",
            self.shared.context.topic.name
        );
    }

    /// Decides which messages of the chunk may be retried, and defers the partitions that accept none.
    fn classify(&mut self) {
        let replies = self.replies.drain(..).zip(self.pipeline.partitions());
        self.results
            .extend(replies.map(|(reply, partition)| match reply {
                Ok(id) => SendResult::Stored(id),
                Err(e) => {
                    // A failed wait does not show which partitions are on the node.
                    if affects_one_partition(&e) && e.kind() != ErrorKind::NotDurable {
                        self.deferred.add_partition(partition);
                    }
                    SendResult::from_error(e)
                }
            }));
        let overtaken = find_overtaken(
            &self.results,
            self.pipeline.partitions(),
            &mut self.has_later_write,
        );
        if !overtaken.is_empty() {
            self.handle_overtaken(&overtaken);
        }
    }

    /// Retries these messages out of order, or fails them if `delivery_timeout` is set.
    #[cold]
    fn handle_overtaken(&mut self, indexes: &[usize]) {
        if self.shared.settings.delivery_timeout.is_none() {
            log::error_throttled!(
                self.failure_log,
                "Redis rejected buffered messages but accepted later ones, so they will be stored out of order \
                 (event=buffered_reordered topic={} count={}){suppressed}",
                self.shared.context.topic.name,
                indexes.len()
            );
            return;
        }
        for i in indexes {
            if let SendResult::Retry(e) = &self.results[*i] {
                let description = format!(
                    "{}; not retried because a later message for the partition may already be stored",
                    e.message()
                );
                self.results[*i] = SendResult::Failed(e.clone().with_message(description));
            }
        }
    }

    /// Call after a failed write. Stops retrying a large message that keeps breaking the connection.
    #[cold]
    fn give_up_if_oversized(&mut self) {
        // A large message is the only command of its chunk, and the last message.
        let Some((result, message)) = self.results.iter_mut().zip(&mut self.batch).next_back()
        else {
            return;
        };
        message.failed_sends += 1;
        if message.len() >= CHUNK_BYTES
            && message.failed_sends >= MAX_FAILED_SENDS
            && let SendResult::Retry(e) = result
        {
            let description = format!(
                "{}; the connection failed {MAX_FAILED_SENDS} times while sending this \
                 message, which may exceed the server's proto-max-bulk-len",
                e.message()
            );
            *result = SendResult::Failed(e.clone().with_message(description));
        }
    }

    /// Completes the attempted messages, keeping retryable ones in order. Returns the first
    /// retryable error.
    fn complete(&mut self) -> Option<Error> {
        let shared = Arc::clone(&self.shared);
        let retry_ms = shared
            .settings
            .delivery_timeout
            .map_or(u64::MAX, clock::ceil_ms);
        let (mut totals, mut lost, mut retry_error) = (Totals::default(), None, None);
        let tried = self.batch.drain(..self.results.len());
        for (mut message, result) in tried.zip(self.results.drain(..)) {
            let e = match result {
                SendResult::Stored(id) => {
                    totals.stored += 1;
                    message.complete(|| Ok(id));
                    shared.pool.put(message);
                    continue;
                }
                SendResult::Retry(e) if message.age_ms() < retry_ms => {
                    retry_error.get_or_insert(e);
                    self.retries.push(message);
                    continue;
                }
                SendResult::Retry(e) | SendResult::Failed(e) => e,
            };
            totals.count_failure(e.outcome());
            shared.context.counts.count_failure(&e);
            message.complete(|| Err(e.clone()));
            shared.pool.put(message);
            lost = Some(e);
        }
        if !self.retries.is_empty() {
            self.batch.splice(0..0, self.retries.drain(..));
        }
        if totals.stored > 0 {
            self.backoff.reset();
        }
        if let Some(e) = &lost {
            log::error_throttled!(
                self.failure_log,
                "failed to publish buffered messages, not retrying: {e} \
                 (event=buffered_publish_failed topic={} count={}){suppressed}",
                shared.context.topic.name,
                totals.lost()
            );
        }
        shared
            .context
            .counts
            .sub(PublishCounter::Queued, totals.sum());
        // An interruption must not replace the error that delayed the messages.
        let tried = retry_error
            .as_ref()
            .filter(|e| e.kind() != ErrorKind::Stopped);
        let cause = tried.cloned();
        shared.accounting.lock().complete(totals, lost, cause);
        shared.completed.notify_all();
        retry_error
    }

    fn back_off(&mut self, e: &Error) {
        // Release the lock before logging: the logger may block or publish to this queue.
        let queued = self.shared.accounting.lock().queued();
        log::warn_throttled!(
            self.retry_log,
            "failed to publish buffered messages, retrying: {e} \
             (event=buffered_publish_retry topic={} queued={queued}){suppressed}",
            self.shared.context.topic.name
        );
        if affects_one_partition(e) {
            return; // Only the deferred partitions wait.
        }
        let delay = jittered(self.backoff.next_delay());
        self.shared.interrupt.sleep(delay, STOP);
    }
}

/// Returns whether the other partitions may still accept messages.
fn affects_one_partition(e: &Error) -> bool {
    e.is_node_failure() || e.kind() == ErrorKind::TopicFull || e.is_wrong_type()
}

/// Returns the indexes of the retryable messages after which a message for the same partition may have been stored.
fn find_overtaken(
    results: &[SendResult],
    partitions: impl DoubleEndedIterator<Item = u32> + ExactSizeIterator,
    has_later_write: &mut Vec<bool>,
) -> Vec<usize> {
    let mut overtaken = Vec::new();
    if !results.iter().any(|r| matches!(r, SendResult::Retry(_))) {
        return overtaken;
    }
    has_later_write.clear();
    for (i, (result, partition)) in results.iter().zip(partitions).enumerate().rev() {
        let partition = partition as usize;
        if has_later_write.len() <= partition {
            has_later_write.resize(partition + 1, false);
        }
        match result {
            SendResult::Stored(_) => has_later_write[partition] = true,
            SendResult::Failed(e) => {
                has_later_write[partition] |= e.outcome() != Outcome::NotApplied;
            }
            SendResult::Retry(_) => overtaken.extend(has_later_write[partition].then_some(i)),
        }
    }
    overtaken
}

/// Logs and records overdue replies. Stops waiting for them after a failover, or if the connection is dead.
fn report_stalls(
    connection: &mut Connection,
    context: &Arc<PublishContext>,
    interrupt: &Arc<Interrupt>,
) {
    let (interval, context, interrupt) =
        (context.timeout, Arc::clone(context), Arc::clone(interrupt));
    let (throttle, check) = (
        Mutex::new(LogThrottle::default()),
        Mutex::new(StallCheck::default()),
    );
    let report = move |endpoint: &Address, since| {
        let keys = [context.topic.keys.topic_meta(&context.topic.name)].into_iter();
        if !context.target.is_served_by(endpoint)
            || check.lock().is_dead(&context, &interrupt, since, keys)
        {
            return false;
        }
        context
            .counts
            .record_failure(format_args!("no reply from {endpoint}"));
        log::warn_throttled!(
            throttle.lock(),
            "buffered publish has no reply yet, still waiting (event=publish_stalled topic={} \
             endpoint={endpoint}); check whether Redis is paused or overloaded{suppressed}",
            context.topic.name
        );
        true
    };
    connection.on_stall(interval, Box::new(report));
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    impl BatchSender {
        /// Takes `n` messages from the queue, then panics.
        pub(in super::super) fn panics_with(self, n: usize) {
            self.run_guarded(|sender| {
                sender
                    .shared
                    .accounting
                    .lock()
                    .take_into(&mut sender.batch, n);
                panic!("injected panic");
            });
        }
    }

    #[test]
    fn overtaken_messages_are_found() {
        let refused = || Error::server("publish", b"OOM no memory");
        let lost = |outcome| Error::new(ErrorKind::Io, "publish", "gone").with_outcome(outcome);
        let result = |c: char| match c {
            's' => SendResult::Stored(StreamId::MIN),
            'a' => SendResult::Retry(refused()),
            'r' => SendResult::Failed(lost(Outcome::NotApplied)),
            'u' => SendResult::Failed(lost(Outcome::Unknown)),
            _ => unreachable!(),
        };
        for (results, partitions, kept) in [
            ("ass", [0, 0, 0], "rss"),
            ("saa", [0, 0, 0], "saa"),
            ("asa", [0, 0, 0], "rsa"),
            ("asa", [0, 1, 0], "asa"),
            ("aas", [0, 1, 1], "ars"),
            ("aar", [0, 0, 0], "aar"),
            ("aau", [0, 9, 0], "rau"),
            ("", [0, 0, 0], ""),
        ] {
            let all: Vec<_> = results.chars().map(result).collect();
            let overtaken = find_overtaken(&all, partitions.into_iter(), &mut vec![true; 2]);
            let mark = |(i, c)| if overtaken.contains(&i) { 'r' } else { c };
            let now: String = results.chars().enumerate().map(mark).collect();
            assert_eq!(now, kept, "{results} on {partitions:?}");
        }
    }
}
