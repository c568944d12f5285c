//! The sender thread. It sends one chunk at a time. Under a backlog, it completes the previous chunk and encodes the next
//! one while the server works. A partition that is full, or whose cluster node is down, does not hold up the others.
//!
//! The [`Pipeline`] and [`resolve`] determine the result of each message. This module decides whether and when to retry.

use std::{
    collections::BTreeSet,
    ops::ControlFlow::{Break, Continue},
    sync::Arc,
    time::Duration,
};

use super::{
    accounting::{CompletedRange, Completion},
    deferred::DeferredMessages,
    queue::{SharedQueue, max_held},
    queued_message::{BoxedMessage, QueuedMessage},
};
use crate::{
    base::{Deadline, IdleBackoff, LogThrottle, clock, jittered, log, unwind},
    error::{Error, ErrorKind, Outcome, ServerErrorKind},
    metrics::PublishCounter,
    net::STOP,
    publisher::{
        chunk_source::{Added, ChunkSource},
        encoder::Encoder,
        pipeline::Pipeline,
        recovery::resolve,
        send_result::{RoutedResult, SendResult},
        timeouts::Timeouts,
        topic_connection::TopicConnection,
    },
    server::is_server_refusal,
    trace::OpenSpan,
};

/// Limits how long buffered messages wait after the server has recovered.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// How long a lookup in a spread topic waits for a node before the sender continues with the others.
/// Not below `MIN_SILENCE`, because a healthy node can pause briefly.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a chunk of a spread topic waits for replicas before the sender continues with the other nodes.
/// It is short because their messages wait meanwhile.
const REPLICA_WAIT: Duration = Duration::from_millis(500);
/// The same for `wait_for_fsync`, which can take up to 2 s with `appendfsync everysec`.
const FSYNC_WAIT: Duration = Duration::from_secs(2);

/// How often an idle sender checks the queue while a cluster node is unreachable.
/// New messages for the other nodes wait up to this long.
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct BatchSender {
    shared: Arc<SharedQueue>,
    pub(super) connection: TopicConnection,
    /// The incomplete messages of the current batch, in queue order within each partition.
    batch: Vec<BoxedMessage>,
    deferred: DeferredMessages,
    /// Unless this is set, no message in `batch` or `deferred` is in doubt, or was missed by a search.
    may_have_doubts: bool,
    /// Messages that were queued until then need no room. It is fixed for a chunk, so that none overtakes a rejected one.
    exempt_until_ms: u64,
    pipeline: Pipeline,
    /// The partition and result of each message that was attempted. They are the first of the batch.
    results: Vec<RoutedResult>,
    /// Scratch buffers, reused between attempts.
    retries: Vec<BoxedMessage>,
    completed: Vec<CompletedRange>,
    backoff: IdleBackoff,
    retry_log: LogThrottle,
    failure_log: LogThrottle,
}

impl BatchSender {
    pub(super) fn new(shared: Arc<SharedQueue>) -> Self {
        let context = Arc::clone(&shared.context);
        let interrupt = Arc::clone(&shared.interrupt);
        Self {
            connection: TopicConnection::new(&context, Some(interrupt)),
            batch: Vec::with_capacity(shared.settings.batch_size as usize),
            deferred: DeferredMessages::default(),
            may_have_doubts: false,
            exempt_until_ms: 0,
            pipeline: Pipeline::default(),
            results: Vec::new(),
            retries: Vec::new(),
            completed: Vec::new(),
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
        if unwind::catch(|| work(&mut self)).is_err() {
            log::error!(
                "sender thread panicked with messages in flight (event=panicked topic={})",
                self.shared.context.topic.name
            );
            for message in &mut self.batch {
                message.may_be_stored = true;
            }
        }

        self.deferred.return_to(&mut self.batch);
        for message in &mut self.batch {
            message.may_be_stored |= message.doubt.is_some();
        }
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

    /// No caller waits for an attempt, so a short `publish_timeout` does not apply.
    fn timeout(&self) -> Duration {
        self.shared.context.timeout.max(NODE_TIMEOUT)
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
            // Callers may be waiting for room in the queue.
            shared.completed.notify_all();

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

            // The queue can be smaller than a batch, and must be emptied before it overflows.
            let threshold = more.min(shared.settings.buffer_size.div_ceil(2) as usize);
            shared.notifier.wait(threshold, wait, || shared.queue.len());
        }

        false
    }

    /// Makes one attempt for the next messages of the batch. Those in doubt come first, because they precede the
    /// others of their partition.
    fn send_chunk(&mut self) {
        let mut deadline = Deadline::after(self.timeout());
        let is_connected = match self.connection.ensure_ready(deadline) {
            Ok(encoder) => {
                if self.deferred.is_active() {
                    self.deferred.take_from(&mut self.batch, &encoder);
                    if self.batch.is_empty() {
                        return;
                    }
                }

                if self.check_for_doubts(&encoder) {
                    self.resolve_doubts(&encoder);
                } else {
                    self.pipeline.begin(&encoder);
                    self.pipeline.begin_batch();
                    self.exempt_until_ms = self.shared.exempt_until_ms();
                    self.fill(&encoder, Some(deadline));
                    if self.is_stopped() {
                        return; // A write to the closed socket could leave unsent messages in doubt.
                    }
                    self.send_chunks(&encoder, &mut deadline);
                }

                self.defer_failed_partitions(&encoder, deadline.started_ms());
                true
            }
            Err(e) if e.kind() == ErrorKind::Stopped => return,
            Err(e) => {
                self.fail_batch(&e);
                false
            }
        };

        self.connection.mark_idle();
        let retry_error = self.complete(is_connected);
        if let Some(e) = retry_error
            && !self.is_stopped()
        {
            self.shared.context.counts.record_error(&e);
            self.back_off(&e, is_connected);
        }
    }

    /// Returns whether a message of the batch is in doubt, which a missed one is again on another server. Scans the batch
    /// only after a retry, because a large batch has many chunks.
    fn check_for_doubts(&mut self, encoder: &Encoder) -> bool {
        if !self.may_have_doubts {
            return false;
        }

        let server = |partition| self.connection.server(encoder, partition);
        let (mut has_doubts, mut has_missed) = (false, false);
        for message in &mut self.batch {
            if let Some(doubt) = message.missed.take_if(|doubt| doubt.needs_search(server)) {
                message.doubt = Some(doubt);
            }
            has_doubts |= message.doubt.is_some();
            has_missed |= message.missed.is_some();
        }
        self.may_have_doubts = has_doubts || has_missed || self.deferred.is_active();
        has_doubts
    }

    /// Records for each message of the batch that the attempt failed before anything was sent.
    fn fail_batch(&mut self, e: &Error) {
        for message in &mut self.batch {
            let mut result = match message.doubt.take() {
                Some(doubt) => SendResult::InDoubt(doubt),
                None => SendResult::Unsent(e.clone(), message.missed.take()),
            };
            result.set_error(e);
            self.results.push(RoutedResult::new(0, result));
        }
    }

    /// Moves the messages in doubt to the front of the batch, and looks them up.
    #[cold]
    fn resolve_doubts(&mut self, encoder: &Encoder) {
        self.batch.sort_by_key(|message| message.doubt.is_none());
        let doubts = self
            .batch
            .iter_mut()
            .map_while(|message| message.doubt.take());
        self.results.extend(
            doubts
                .map(|doubt| RoutedResult::new(doubt.stamp.partition, SendResult::InDoubt(doubt))),
        );

        // A node that cannot be connected to already has its own, shorter limit.
        let mut errors = self
            .results
            .iter()
            .filter_map(|routed| routed.result.error());
        let timeout = if encoder.is_spread() && errors.all(|e| e.kind() != ErrorKind::Connect) {
            NODE_TIMEOUT
        } else {
            self.timeout()
        };
        let shared = &self.shared;
        let timeouts = || timeouts(shared, encoder, timeout);
        resolve(&mut self.connection, encoder, &mut self.results, &timeouts);
    }

    /// Returns whether a whole batch is queued, and the sender has room for it.
    fn can_take_batch(&mut self) -> bool {
        let size = self.shared.settings.batch_size as usize;
        let held = self.batch.len() - self.results.len();
        let max = max_held(&self.shared.settings, self.connection.needs_wait());
        held + size <= max && self.shared.queue.len() >= size
    }

    /// Defers the partitions that accept no messages while others do. The attempt began at `started_ms`.
    fn defer_failed_partitions(&mut self, encoder: &Encoder, started_ms: u64) {
        let mut failed = BTreeSet::new();
        for RoutedResult { partition, result } in &self.results {
            let Some(e) = result.error() else {
                continue;
            };
            if failed.contains(partition) {
                continue;
            }

            if e.kind() == ErrorKind::TopicFull || e.is_wrong_type() {
                failed.insert(*partition);
            } else if e.is_node_failure()
                || encoder.is_spread()
                    && (e.kind() == ErrorKind::NotDurable || is_server_refusal(e))
            {
                let node = encoder.target(*partition);
                failed.extend(
                    (0..encoder.partitions()).filter(|p| encoder.target(*p).same_node(&node)),
                );
            }
        }

        for partition in failed {
            let took = Duration::from_millis(clock::coarse_ms().saturating_sub(started_ms));
            self.deferred
                .add_partition(partition, encoder.partitions(), took);
        }
    }

    /// Completes the attempted messages, keeping retryable ones in order. Returns the first
    /// retryable error. Unless `is_connected`, all are retryable, because no error is specific to a message.
    fn complete(&mut self, is_connected: bool) -> Option<Error> {
        let shared = Arc::clone(&self.shared);
        let retry_ms = shared
            .settings
            .delivery_timeout
            .map_or(u64::MAX, clock::ceil_ms);

        let mut stored = 0;
        let mut failed = 0;
        let mut lost = None;
        let mut retry_error = None;
        let tried = self.batch.drain(..self.results.len());
        for (mut message, RoutedResult { mut result, .. }) in tried.zip(self.results.drain(..)) {
            if let SendResult::Stored(ack) = result {
                stored += 1;
                CompletedRange::push(&mut self.completed, message.offset, Completion::Stored);
                message.complete(|| Ok(ack.id));
                shared.pool.put(message);
                continue;
            }

            result.follow_miss(message.missed.take().as_deref());
            if is_connected {
                result.limit_sends(message.len(), &mut message.failed_sends);
            }

            let is_refused =
                matches!(&result, SendResult::Unsent(e, _) if is_connected && is_permanent(e));
            if !is_refused && message.age_ms() < retry_ms {
                retry_error = retry_error.or_else(|| result.error().cloned());
                keep_for_retry(&shared, &mut message, result);
                self.retries.push(message);
                continue;
            }

            let Err(mut e) = result.into_result() else {
                unreachable!("the message is not stored")
            };
            if message.may_be_stored {
                e = e.with_outcome(Outcome::Unknown);
            }

            failed += 1;
            let completion = Completion::Failed(e.clone());
            CompletedRange::push(&mut self.completed, message.offset, completion);
            shared.context.counts.count_failure(&e);
            message.complete(|| Err(e.clone()));
            shared.pool.put(message);
            lost = Some(e);
        }

        if !self.retries.is_empty() {
            self.batch.splice(0..0, self.retries.drain(..));
            self.may_have_doubts = true;
        }
        if stored > 0 {
            self.backoff.reset();
        }

        if let Some(e) = &lost {
            log::error_throttled!(
                self.failure_log,
                "failed to publish buffered messages, not retrying: {e} \
                 (event=buffered_publish_failed topic={} count={failed}){suppressed}",
                shared.context.topic.name
            );
        }

        shared
            .context
            .counts
            .sub(PublishCounter::Queued, stored + failed);

        // An interruption must not replace the error that delayed the messages.
        let cause = retry_error
            .as_ref()
            .filter(|e| e.kind() != ErrorKind::Stopped)
            .cloned();
        shared.accounting.lock().complete(&self.completed, cause);
        self.completed.clear();
        shared.completed.notify_all();
        retry_error
    }

    fn back_off(&mut self, e: &Error, is_connected: bool) {
        // Release the lock before logging: the logger may block or publish to this queue.
        let queued = self.shared.accounting.lock().queued();
        log::warn_throttled!(
            self.retry_log,
            "failed to publish buffered messages, retrying: {e} \
             (event=buffered_publish_retry topic={} queued={queued}){suppressed}",
            self.shared.context.topic.name
        );

        // Only the deferred partitions wait, or the attempt has already waited. Neither applies to a failed set-up.
        let has_own_delay = e.is_node_failure()
            || e.is_wrong_type()
            || matches!(e.kind(), ErrorKind::TopicFull | ErrorKind::NotDurable);
        if is_connected && has_own_delay {
            return;
        }

        let delay = jittered(self.backoff.next_delay());
        self.shared.interrupt.sleep(delay, STOP);
    }
}

impl ChunkSource for BatchSender {
    /// The replicas then apply a chunk while the primary stores the next.
    const CHUNKS_PER_WAIT: usize = 8;

    fn parts(&mut self) -> (&mut Pipeline, &mut TopicConnection, &mut Vec<RoutedResult>) {
        (&mut self.pipeline, &mut self.connection, &mut self.results)
    }

    /// Takes a batch from the queue only when a chunk needs it, which bounds the memory.
    #[inline(always)]
    fn size(&mut self, index: usize, is_ahead: bool) -> Option<usize> {
        if index == self.batch.len()
            && is_ahead
            && !self.pipeline.next.is_full(0)
            && self.can_take_batch()
        {
            let max = index + self.shared.settings.batch_size as usize;
            self.shared
                .accounting
                .lock()
                .take_into(&mut self.batch, max);
            self.shared.completed.notify_all();
        }
        self.batch.get(index).map(|message| message.len())
    }

    #[inline(always)]
    fn add(&mut self, index: usize, encoder: &Encoder, deadline: Option<Deadline>) -> Added {
        let message = &self.batch[index];
        let routed = if self.deferred.is_active() {
            self.deferred.route(message, encoder)
        } else {
            message.partition(encoder)
        };
        let partition = routed.map_err(|e| (0, e))?;

        let pipeline = &mut self.pipeline;
        let admitted = match deadline.filter(|_| message.queued_ms <= self.exempt_until_ms) {
            Some(by) => pipeline
                .admit_beyond_backlog(encoder, partition, by)
                .map(|()| true),
            None => pipeline.admit(encoder, partition, deadline, Some(&self.shared.interrupt)),
        };
        if !admitted.map_err(|e| (partition, e))? {
            return Ok(Break(()));
        }

        message.push_to(&mut pipeline.next, encoder, partition);
        // The script of an external body can fail alone, and must not be overtaken.
        Ok(if message.is_external(encoder) {
            Break(())
        } else {
            Continue(())
        })
    }

    fn has_backlog(&mut self) -> bool {
        let has_waiting = self.batch.len() > self.results.len() + self.pipeline.len();
        !self.deferred.is_active() && (has_waiting || self.can_take_batch())
    }

    /// The previous chunk may have used up a partition's credit.
    fn may_continue(&self, encoder: &Encoder) -> bool {
        self.pipeline.is_still_admitted(encoder) && !self.is_stopped()
    }

    fn start_chunk(&mut self, encoder: &Encoder, _: Deadline) -> (Timeouts, Option<OpenSpan>) {
        self.pipeline.begin_batch(); // The next chunk needs its own admissions.
        if let Ok(connection) = self.connection.connection_mut() {
            connection.time_only_silence();
        }

        let context = &self.shared.context;
        let span = context.trace.has_spans().then(|| {
            let end = self.results.len() + self.pipeline.len();
            let chunk = self.batch[end - self.pipeline.next.len()..end].iter();
            let entries = chunk.map(|message| message.entry());
            let message_type = entries.clone().next().unwrap_or_default().message_type;
            let parents = entries.map(|entry| entry.traceparent.unwrap_or_default());
            context
                .trace
                .start_send(&context.topic.name, message_type, &parents)
        });
        (
            timeouts(&self.shared, encoder, self.timeout()),
            span.flatten(),
        )
    }

    fn complete_settled(&mut self) {
        if !self.results.is_empty() {
            self.complete(true);
        }
    }
}

fn timeouts(shared: &SharedQueue, encoder: &Encoder, timeout: Duration) -> Timeouts {
    let max_wait = if !encoder.is_spread() {
        timeout
    } else if shared.context.topic.settings.wait_for_fsync {
        FSYNC_WAIT
    } else {
        REPLICA_WAIT
    };

    let reply = Deadline::after(timeout);
    Timeouts {
        reply,
        call: if max_wait > timeout {
            Deadline::after(max_wait)
        } else {
            reply
        },
        max_wait,
    }
}

/// Returns whether the server would refuse a message again, whatever an operator does.
fn is_permanent(e: &Error) -> bool {
    use ServerErrorKind::{Auth, NoPermission, UnknownCommand, WrongType};
    // These errors are not specific to a message and can be fixed while it waits. Interrupted
    // messages are kept so that `close` can return them.
    let is_external = matches!(e.kind(), ErrorKind::Connect | ErrorKind::Stopped)
        || is_server_refusal(e)
        || matches!(
            e.server_error_kind(),
            Some(Auth | NoPermission | UnknownCommand | WrongType)
        );
    !e.is_retryable() && !is_external
}

/// Records in a message what its next attempt must know.
#[cold]
fn keep_for_retry(shared: &SharedQueue, message: &mut QueuedMessage, result: SendResult) {
    match result {
        SendResult::InDoubt(doubt) => message.doubt = Some(doubt),
        SendResult::Undecided(e) => {
            message.may_be_stored = true;
            let counts = &shared.context.counts;
            let topic = &shared.context.topic.name;
            counts.add(PublishCounter::PossibleDuplicates, 1);
            log::warn_throttled!(
                counts.resend_log.lock(),
                "resending a buffered message, which can duplicate it: {e} \
                 (event=possible_duplicate topic={topic}){suppressed}"
            );
        }
        SendResult::Unsent(e, missed) => {
            message.may_be_stored |= e.outcome() != Outcome::NotApplied;
            message.missed = missed;
        }
        SendResult::Stored(_) => {}
    }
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
}
