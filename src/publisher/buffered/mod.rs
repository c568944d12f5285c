//! A publisher that queues messages in memory and sends them from a background thread.
//!
//! Callers encode a `queued_message` and push it to the `queue`. The `notifier` wakes the `sender`,
//! which records each outcome in `accounting` and in the message's `receipt`. `deferred` holds the
//! messages whose partitions are unavailable. A flush returns a `report`, and `shutdown` flushes all queues of a client.
//! `exit` flushes all queues of the process. The `registry` finds the queue of a topic.

mod accounting;
mod deferred;
mod exit;
mod notifier;
mod queue;
mod queued_message;
mod receipt;
mod registry;
mod report;
mod sender;
mod shutdown;
mod unreported;

use std::{
    fmt,
    sync::{Arc, Weak},
    thread,
    time::Duration,
};

use self::{
    accounting::{FlushResult, Totals},
    queue::{OverflowPolicy, SharedQueue},
    queued_message::BoxedMessage,
    sender::BatchSender,
};
use super::{context::PublishContext, record::Record};
use crate::{
    base::{
        fork,
        lock::Mutex,
        log,
        thread::{ThreadRole, spawn},
    },
    client::Context,
    config::BufferedPublisherSettings,
    error::{Error, ErrorKind, Result},
    metrics::PublishCounter,
};

pub use self::{receipt::Receipt, report::FlushReport};
pub(crate) use self::{registry::BufferedRegistry, shutdown::BufferedShutdown};

/// A publisher that queues messages in memory and sends them in batches from a background thread.
///
/// Use it for the highest throughput, or when callers must not wait for Redis. A batch takes one
/// round trip per 128 KiB or 512 messages (256 with `keep_latest`), and fewer in a packed topic.
///
/// Created by [`Streams::buffered`](crate::Streams::buffered) and configured by the topic's entry
/// in `buffered_publishers`. All handles for a topic share one queue, thread and connection.
///
/// On one core, threads with different scheduling policies or real-time priorities must not share a buffered publisher.
/// That includes its background thread; see [latency-critical processes](crate::guide::performance#hot-threads).
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// use std::time::Duration;
/// use streamlane::Streams;
/// use streamlane::Record;
///
/// let streams = Streams::connect("redis://127.0.0.1:6379")?;
/// let mut ticks = streams.buffered("ticks")?;
/// ticks.enqueue(&Record::new("Tick", "101.5").key("EURUSD"))?;
/// ticks.flush(Duration::from_secs(5)).into_result()?;
/// # Ok(()) }
/// ```
///
/// # Delivery guarantees
///
/// Queued messages are lost if the process crashes. Messages with the same key go to the same
/// partition, and are stored there in the order they were enqueued.
///
/// While the process runs, each message is stored once, also across restarts and failovers of Redis; see
/// [reliable publishing](crate::guide::publishing#reliable-publishing).
///
/// - A message is retried ahead of later messages for its partition, until the publisher is closed or the message is
///   `delivery_timeout` old. This covers outages, full topics and missing permissions.
/// - After a lost reply, the message is resent only if Redis does not have it. If the publisher cannot find out, it
///   resends the message and counts a [possible duplicate](crate::metrics::PublishStats::possible_duplicates).
/// - An invalid message fails without affecting the others.
///
/// Every message has exactly one outcome. [`flush`](Self::flush) and [`close`](Self::close) report
/// the counts.
///
/// # In a handler
///
/// A consumer commits a message only after the messages that its handler has enqueued are stored. This covers the calls on
/// the handler's thread, and on the thread that has polled a batch or calls its `each`.
/// [`try_enqueue`](Self::try_enqueue) is exempt.
///
/// - The lane waits after the call, without `linger`. Consecutive messages usually share one wait.
/// - During an outage or while the topic is full, the partition is blocked, and the handler is not called again.
/// - `enqueue` waits for room in the queue, even with `drop_oldest`.
/// - If the publisher drops a message, as with `delivery_timeout`, the handler is called again. The
///   error policy applies only if the message itself is invalid.
/// - A stop waits for up to 2 s, or half of the consumer's `shutdown_timeout` if that is shorter. The remaining inputs
///   are redelivered, so their outputs can be stored twice.
///
/// Live readers, and consumers with `commit = "never"` or imported RedisEvents settings, do not wait.
///
/// # When the queue is full
///
/// [`enqueue`](Self::enqueue) blocks for up to `publish_timeout`, or drops the oldest queued
/// message if `drop_oldest` is set. [`try_enqueue`](Self::try_enqueue) fails immediately.
/// [`enqueue_timeout`](Self::enqueue_timeout) blocks for up to the given timeout.
///
/// # Shutdown
///
/// [`Streams::stop`](crate::Streams::stop) flushes the publisher. Dropping the last handle closes the publisher, blocking for up to `shutdown_timeout`
/// (default 5 s) plus 0.5 s. It skips that timeout while the messages of a failed `stop` are still queued.
///
/// A publisher that is never dropped, such as one in a `static`, is flushed when the process exits: when `main` returns or
/// unwinds, and at [`process::exit`](std::process::exit). All publishers share the same time limit as a drop. Messages that are
/// not stored by then are logged as `buffered_abandoned`, and the exit status does not change.
///
/// That flush covers the messages that are queued when it begins, so stop the threads that enqueue first. It cannot send the
/// queue of a publisher whose own thread calls `process::exit`, from a logger or a trace hook. An abort or an unhandled
/// signal is a crash.
pub struct BufferedPublisher {
    handle: Arc<SenderHandle>,
    /// The totals at which this handle's next report starts.
    reported: Totals,
}

/// The result of [`BufferedPublisher::close`].
#[derive(Debug)]
#[must_use = "messages may have been lost or returned unsent"]
#[non_exhaustive]
pub struct CloseReport {
    /// Message outcomes. Its `returned` count includes the `undelivered` messages, and `unknown` the others.
    pub report: FlushReport,
    /// Messages that were definitely not stored before the timeout, oldest first.
    pub undelivered: Vec<Record<'static>>,
    /// Messages that may have been stored, oldest first. They precede the `undelivered` messages of their partition.
    /// Publishing them again can duplicate them.
    pub unknown: Vec<Record<'static>>,
}

/// Owns the sender thread and closes the publisher on drop.
struct SenderHandle {
    shared: Arc<SharedQueue>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
    shutdown: Arc<BufferedShutdown>,
    /// The totals that a flush of any handle has reported.
    reported: Mutex<Totals>,
}

impl BufferedPublisher {
    pub(crate) fn start(
        client: &Context,
        context: PublishContext,
        settings: BufferedPublisherSettings,
        shutdown: &Arc<BufferedShutdown>,
    ) -> Result<Self> {
        let shared = Arc::new(SharedQueue::new(context, settings));
        let mut sender = BatchSender::new(Arc::clone(&shared));
        let set_up = |deadline| sender.connection.set_up(deadline).map(drop);
        client.setups.set_up_with(&shared.context, set_up)?;

        let topic = String::from(&*shared.context.topic.name);
        let queue = Arc::clone(&shared);
        let thread = spawn(ThreadRole::Sender { topic }, move || {
            exit::mark_sender(&queue);
            sender.run();
        })?;

        exit::register(&shared);
        shutdown.add(&shared);
        Ok(Self::from_handle(Arc::new(SenderHandle {
            shared,
            thread: Mutex::new(Some(thread)),
            shutdown: Arc::clone(shutdown),
            reported: Mutex::default(),
        })))
    }

    fn from_handle(handle: Arc<SenderHandle>) -> Self {
        // Starting at the current totals would hide a loss from a caller that creates a handle only to flush.
        let reported = *handle.reported.lock();
        Self { handle, reported }
    }

    /// Returns another handle, or `None` if the publisher is closed.
    fn upgrade(handle: &Weak<SenderHandle>) -> Option<Self> {
        let handle = handle.upgrade().filter(|h| !h.shared.is_closing())?;
        Some(Self::from_handle(handle))
    }

    fn context(&self) -> &PublishContext {
        &self.shared().context
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        &self.shared().context.topic.name
    }

    /// Returns the number of queued and in-flight messages.
    pub fn queued(&self) -> u64 {
        self.shared().accounting.lock().queued()
    }

    /// Copies a message into the queue. Does not allocate in steady state.
    ///
    /// If the queue is full, blocks for up to `publish_timeout`, or drops the oldest queued
    /// message if `drop_oldest` is set. [In a handler](Self#in-a-handler), the commit waits until the message is stored.
    ///
    /// # Errors
    ///
    /// On error the message is not queued.
    ///
    /// - [`ErrorKind::TooLarge`]: the message exceeds the size limit.
    /// - [`ErrorKind::Argument`]: the message is invalid. It must have a type and no dedupe ID.
    /// - [`ErrorKind::BufferFull`]: the queue stayed full until the timeout.
    /// - [`ErrorKind::Stopped`]: the publisher is closed.
    /// - [`ErrorKind::Config`]: a transactional handler [must use its transaction](crate::Publisher#in-a-transactional-handler).
    pub fn enqueue(&self, record: &Record<'_>) -> Result<()> {
        self.queue_for_enqueue()
            .enqueue(record, None, self.shared().overflow_policy())
    }

    /// Like [`enqueue`](Self::enqueue), but always fails immediately if the queue is full.
    ///
    /// Use it for messages that may be lost, such as logs. No commit waits for them, and a transactional handler can call it.
    ///
    /// # Errors
    ///
    /// See [`enqueue`](Self::enqueue).
    pub fn try_enqueue(&self, record: &Record<'_>) -> Result<()> {
        self.queue_for_enqueue()
            .enqueue(record, None, OverflowPolicy::Fail)
    }

    /// Like [`enqueue`](Self::enqueue), but blocks for up to `timeout` if the queue is full,
    /// regardless of the settings.
    ///
    /// # Errors
    ///
    /// See [`enqueue`](Self::enqueue).
    pub fn enqueue_timeout(&self, record: &Record<'_>, timeout: Duration) -> Result<()> {
        self.queue_for_enqueue()
            .enqueue(record, None, OverflowPolicy::Block(timeout))
    }

    /// Like [`enqueue`](Self::enqueue), but allocates and returns a [`Receipt`] for the message's
    /// result.
    ///
    /// To share a round trip, enqueue all messages before the first wait. [In a handler](Self#in-a-handler), the commit
    /// waits for the result too. A loss that the receipt receives does not repeat the call, so check that result.
    ///
    /// # Errors
    ///
    /// See [`enqueue`](Self::enqueue).
    pub fn enqueue_tracked(&self, record: &Record<'_>) -> Result<Receipt> {
        let (result_tx, receipt) = Receipt::new();
        let policy = self.shared().overflow_policy();
        self.queue_for_enqueue()
            .enqueue(record, Some(result_tx), policy)?;
        Ok(receipt)
    }

    /// Sends queued messages immediately and blocks for up to `timeout` until each has been stored
    /// or has failed.
    ///
    /// Concurrent flushes share their round trips. Messages that do not complete in time stay queued. The report
    /// covers the messages that were enqueued before the call, unless this handle has already reported them.
    ///
    /// It always covers the messages that the calling thread has enqueued since its own last flush, through any handle. It can
    /// also count the losses of other threads. Give each thread its own clone, or use
    /// [`enqueue_tracked`](Self::enqueue_tracked) for the result of one message.
    ///
    /// Keep a handle until the flush. After the last one is dropped, a new publisher does not report the losses of the old one.
    pub fn flush(&mut self, timeout: Duration) -> FlushReport {
        if let Some(report) = self.report_after_fork() {
            return report;
        }

        let result = self.shared().flush(timeout);
        let totals = result.totals;
        let report = self.report(result);

        self.reported = totals;
        // Messages that are still queued belong to a later report.
        unreported::set_start(&self.handle, (report.queued > 0).then_some(totals));

        // A concurrent flush of another handle may have reported newer totals.
        let mut by_any_handle = self.handle.reported.lock();
        *by_any_handle = totals.max(*by_any_handle);
        report
    }

    /// Removes and returns all queued messages, oldest first, without blocking.
    ///
    /// Use it to redirect messages during an outage. The batch being assembled or sent is not
    /// included, nor are the messages that the sender has set aside for a full or unreachable partition. The
    /// receipts of the returned messages report that they were not stored.
    #[must_use = "the returned messages were not stored and are lost if dropped"]
    pub fn reclaim(&self) -> Vec<Record<'static>> {
        if self.context().target.process().is_forked() {
            return Vec::new();
        }
        to_records(self.shared().drain())
    }

    /// Closes the publisher for all handles and returns the messages that are still queued or in flight. Messages
    /// that have failed or were dropped are only counted.
    ///
    /// Rejects new messages, then waits for up to `timeout` for the queue to drain. After `timeout` it closes the
    /// connection, and returns within 0.5 s. An `enqueue` call that is already blocked can still succeed.
    ///
    /// Only the first call returns the messages. Every call counts them in its report, and so does the next flush.
    pub fn close(&self, timeout: Duration) -> CloseReport {
        if let Some(report) = self.report_after_fork() {
            return CloseReport {
                report,
                undelivered: Vec::new(),
                unknown: Vec::new(),
            };
        }

        let (result, returned) = self.handle.close(timeout);
        self.handle.shutdown.remove(self.shared(), None); // The caller receives the outcome.
        let (unknown, undelivered) = returned.into_iter().partition(|m| m.may_be_stored);
        CloseReport {
            report: self.report(result),
            undelivered: to_records(undelivered),
            unknown: to_records(unknown),
        }
    }

    /// Returns the report for a forked child. The queued messages belong to the parent, which sends them.
    fn report_after_fork(&self) -> Option<FlushReport> {
        let error = self.context().target.process().check().err()?;
        Some(FlushReport {
            queued: self.context().counts.get(PublishCounter::Queued),
            error: Some(error),
            ..FlushReport::default()
        })
    }

    fn shared(&self) -> &SharedQueue {
        &self.handle.shared
    }

    #[inline]
    fn queue_for_enqueue(&self) -> &Arc<SharedQueue> {
        unreported::begin(&self.handle);
        &self.handle.shared
    }

    /// Builds a report of the changes that are new to this handle or to this thread.
    fn report(&self, result: FlushResult) -> FlushReport {
        let of_thread = unreported::start(&self.handle).unwrap_or(self.reported);
        let new = (result.totals - self.reported).max(result.totals - of_thread);
        FlushReport::new(self.shared(), result, new)
    }
}

fn to_records(messages: Vec<BoxedMessage>) -> Vec<Record<'static>> {
    messages.into_iter().map(|m| m.to_record()).collect()
}

/// Creates another handle to the same queue. Its first report starts after the last flush of any handle.
impl Clone for BufferedPublisher {
    fn clone(&self) -> Self {
        Self::from_handle(Arc::clone(&self.handle))
    }
}

impl fmt::Debug for BufferedPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BufferedPublisher")
            .field("topic", &self.topic())
            .field("endpoint", &self.shared().context.target.endpoint())
            .field("queued", &self.queued())
            .finish_non_exhaustive()
    }
}

impl SenderHandle {
    /// Describes the messages that were not stored when the last handle was dropped.
    fn abandoned_error(&self, report: FlushReport) -> Option<Error> {
        if report.is_clean() {
            return None;
        }

        let description = "the buffered publisher was dropped, and some of its messages may be lost; \
                           keep a handle and call `close` to recover unsent messages";
        let mut error = Error::new(ErrorKind::Stopped, "flush", description);
        if let Some(cause) = report.error {
            error = error.with_source(cause);
        }
        Some(self.shared.context.add_context(error))
    }

    fn close(&self, timeout: Duration) -> (FlushResult, Vec<BoxedMessage>) {
        self.shared.close(timeout);
        let mut accounting = self.shared.accounting.lock();
        let unsent = accounting.take_unsent();
        let sender_exited = accounting.sender_exited;
        let queued = accounting.queued();
        let result = accounting.snapshot(queued);
        drop(accounting);

        let thread = self.thread.lock().take();
        if sender_exited && let Some(thread) = thread {
            // A panic has already been logged.
            let _ = thread.join();
        }
        (result, unsent)
    }
}

impl Drop for SenderHandle {
    fn drop(&mut self) {
        if self.shared.context.target.process().is_forked() {
            fork::leak(self.thread.get_mut().take());
            return;
        }

        let baseline = self.shutdown.baseline(&self.shared);
        let (result, unsent) = self.close(self.shared.drop_timeout());
        if !unsent.is_empty() {
            let reason = self
                .shared
                .reason(result.retry_error.clone())
                .map(|e| format!(": {e}"));
            log::error!(
                "buffered publisher was dropped with unsent messages{2} \
                 (event=buffered_abandoned topic={0} count={1}); call `close` to recover \
                 unsent messages",
                self.shared.context.topic.name,
                unsent.len(),
                reason.unwrap_or_default()
            );
        }

        if let Some(baseline) = baseline {
            let new = result.totals - baseline;
            let report = FlushReport::new(&self.shared, result, new);
            self.shutdown
                .remove(&self.shared, self.abandoned_error(report));
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::{
        background::ServiceHandle, config::TopicSettings, error::Outcome, metrics::PublishCounts,
        net::Target, topic::ActiveTopics, trace::Tracing,
    };

    const LONG: Duration = Duration::from_secs(20);

    fn shared(settings: BufferedPublisherSettings) -> Arc<SharedQueue> {
        let target = Arc::new(Target::parse("redis://127.0.0.1:1").expect("a URL"));
        let service = Arc::new(ServiceHandle::new("unused", "test", &target, LONG));
        let topics = Arc::new(ActiveTopics::unreachable());
        let context = PublishContext {
            durability: Arc::new(crate::server::DurabilityCheck::new(&target, "", |_| true)),
            role: crate::config::AclRole::Publisher,
            scheduler: Arc::clone(&service),
            scheduler_token: "token".into(),
            target,
            client_name: "test".to_owned(),
            connect_timeout: LONG,
            timeout: LONG,
            max_message_bytes: 1000,
            min_writer_bytes: 1000,
            counts: Arc::<PublishCounts>::default(),
            topic: topics.open("orders", &TopicSettings::default()),
            topics,
            setups: crate::client::SetupQueue::new(LONG),
            _watcher: service,
            trace: Tracing::default(),
        };
        Arc::new(SharedQueue::new(context, settings))
    }

    /// Creates a handle without a sender thread.
    fn handle(shared: &Arc<SharedQueue>) -> BufferedPublisher {
        BufferedPublisher::from_handle(Arc::new(SenderHandle {
            shared: Arc::clone(shared),
            thread: Mutex::new(None),
            shutdown: Arc::default(),
            reported: Mutex::default(),
        }))
    }

    #[test]
    fn sender_panic_unblocks_all_waiters() {
        let shared = shared(BufferedPublisherSettings::default());
        let mut publisher = handle(&shared);
        let m = Record::new("T", "B");
        let mut tracked: Vec<_> = (0..5)
            .map(|_| publisher.enqueue_tracked(&m).unwrap())
            .collect();
        let mut others = publisher.clone();
        thread::scope(|s| {
            let flusher = s.spawn(move || others.flush(LONG));
            while !shared.accounting.lock().has_pending_flush() {
                thread::yield_now();
            }
            BatchSender::new(Arc::clone(&shared)).panics_with(2);
            let flushed = flusher.join().unwrap();
            assert_eq!((flushed.unknown, flushed.returned), (2, 3), "{flushed:?}");
        });

        for (i, receipt) in tracked.iter_mut().enumerate() {
            let e = receipt.wait(LONG).unwrap_err();
            let outcome = if i < 2 {
                Outcome::Unknown
            } else {
                Outcome::NotApplied
            };
            assert_eq!((e.kind(), e.outcome()), (ErrorKind::Stopped, outcome));
        }

        let e = publisher.enqueue(&m).unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Stopped);
        assert!(publisher.flush(LONG).error.is_some());
        let closed = publisher.close(LONG);
        assert_eq!((closed.unknown.len(), closed.undelivered.len()), (2, 3));
        let status = shared.context.counts.status("orders");
        assert_eq!((status.queued, status.unknown), (0, 2));
    }

    /// Formats every field of a message for comparison.
    fn parts(m: &Record<'_>) -> String {
        let texts = [&*m.key, &m.message_type, &m.body, &m.correlation_id];
        let headers: Vec<_> = m.headers().collect();
        let trace = &m.traceparent;
        let p = m.partition;
        format!("{texts:?} {trace:?} {headers:?} {p:?}")
    }

    #[test]
    fn reclaimed_message_is_unchanged() {
        let shared = shared(BufferedPublisherSettings::default());
        let publisher = handle(&shared);
        let full = Record::new("T\0", "b\r\n$1")
            .key("k")
            .correlation_id("c")
            .traceparent("")
            .header("", "v")
            .header("owned", String::from("x"))
            .header("n", "1:2")
            .partition(3);
        let given = [full, Record::new("T", ""), Record::new("T", "x").key("k")];
        for m in &given {
            publisher.enqueue(m).unwrap();
        }

        let back = publisher.reclaim();
        assert_eq!(back.len(), given.len());
        for (m, back) in given.iter().zip(&back) {
            assert_eq!(parts(m), parts(back));
        }

        let debug = format!("{:?}", back[0]);
        assert!(
            debug.contains("body_len: 5") && !debug.contains("$1") && !debug.contains('k'),
            "{debug}"
        );
        shared.on_sender_exit([].into_iter());
    }

    #[test]
    fn enqueue_during_close_never_removes_another_callers_message() {
        let shared = shared(BufferedPublisherSettings::default());
        let publisher = handle(&shared);

        // The first half of `enqueue`; `reject_if_late` is the second.
        let push = |body: &str| {
            let mut message = shared.pool.take();
            message
                .fill(&shared.context, &Record::new("T", body), None)
                .unwrap();
            shared.context.counts.add(PublishCounter::Queued, 1);
            shared.queue.try_send(message).unwrap();
        };

        let step = std::sync::Barrier::new(2);
        thread::scope(|s| {
            let early = s.spawn(|| {
                push("early");
                step.wait();
                step.wait();
                shared.reject_if_late()
            });

            step.wait();
            shared.on_sender_exit([].into_iter());
            push("late");
            step.wait();
            early.join().unwrap().unwrap();
        });

        assert_eq!(
            shared.reject_if_late().unwrap_err().kind(),
            ErrorKind::Stopped
        );
        let undelivered = publisher.close(LONG).undelivered;
        let bodies: Vec<_> = undelivered.iter().map(Record::body).collect();
        assert_eq!(bodies, [b"early"]);
    }

    #[test]
    fn enqueue_after_final_drain_is_rejected() {
        let shared = shared(BufferedPublisherSettings::default().buffer_size(1));
        let publisher = handle(&shared);
        let m = Record::new("T", "B");
        publisher.enqueue(&m).unwrap();
        let late = thread::scope(|s| {
            // These callers block on the full queue until the sender exits.
            let wait = || s.spawn(|| publisher.enqueue_timeout(&m, LONG));
            let late: Vec<_> = (0..4).map(|_| wait()).collect();
            while shared.context.counts.status("orders").queued < 5 {
                thread::yield_now();
            }
            shared.on_sender_exit([].into_iter());
            late.into_iter()
                .map(|t| t.join().unwrap())
                .collect::<Vec<_>>()
        });

        // The final drain may have included some of the late messages.
        let seen = 1 + late.iter().filter(|r| r.is_ok()).count();
        let refused = late.iter().filter_map(|r| r.as_ref().err());
        for e in refused {
            assert_eq!(
                (e.kind(), e.outcome()),
                (ErrorKind::Stopped, Outcome::NotApplied)
            );
        }

        let closed = publisher.close(LONG);
        assert_eq!(
            (closed.report.returned, closed.undelivered.len()),
            (seen as u64, seen)
        );
        assert!(publisher.queued() == 0 && publisher.close(LONG).undelivered.is_empty());
        let status = shared.context.counts.status("orders");
        assert_eq!((status.queued, status.returned), (0, seen as u64));
        assert_eq!(status.refused, 5 - seen as u64);
    }
}
