//! A consumer that the application polls from its own loop.

use std::{fmt, sync::Arc, time::Duration};

use super::handle::{Consumer, ShutdownReport};
use crate::{
    base::{Deadline, fork::Process},
    consumer::lane::{Handler, HandlerFactory, Lender, Loan, LoanQueue},
    error::{Error, ErrorKind, Result},
    handler::{Failure, HandlerResult},
    message::{Batch, Message, Messages},
    topic::{HandlerScope, TopicId},
};

/// A consumer without a handler. The application polls it for batches and commits them.
///
/// Created by [`start_polling`](crate::consumer::ConsumerBuilder::start_polling); see the
/// [guide](crate::guide::consuming#polling). Dropping it stops the consumer, which blocks for up to the shutdown timeout.
/// As for a [`Consumer`], health reports a drop without [`stop`](Self::stop).
///
/// It is not ready until the first poll. A batch that waits for longer than `degraded_stalled` counts as a stalled
/// handler.
///
#[doc = include_str!("../../docs/links.txt")]
#[doc = include_str!("polling.md")]
#[must_use = "dropping it stops the consumer"]
pub struct PollingConsumer {
    consumer: Consumer,
    queue: Arc<LoanQueue>,
    process: Process,
    topic_id: TopicId,
}

/// Closes the queue when the handler factory is dropped, which follows the exit of a stopped consumer's last lane.
struct CloseOnDrop(Arc<LoanQueue>);

impl CloseOnDrop {
    fn handler(&self) -> Handler {
        Handler::Polled(Lender::new(Arc::clone(&self.0)))
    }
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl PollingConsumer {
    pub(super) fn start(start: impl FnOnce(HandlerFactory) -> Result<Consumer>) -> Result<Self> {
        let queue = Arc::<LoanQueue>::default();
        let guard = CloseOnDrop(Arc::clone(&queue));
        let consumer = start(Arc::new(move |_| guard.handler()))?;
        Ok(Self {
            topic_id: consumer.topic_id(),
            consumer,
            queue,
            process: Process::default(),
        })
    }

    /// Returns the next batch, or `None` if none is ready. Partitions take turns.
    ///
    /// Does not allocate. When no batch is ready, it takes no lock and makes no system
    /// call. The first call is an exception, because it wakes the lanes.
    ///
    /// Waits for Redis only while a lane isolates messages after repeated crashes (`max_deliveries`). It then blocks
    /// for one round trip, at most 100 ms.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Stopped`] after the consumer has stopped, and in a forked child. An outage is not an
    /// error here: the lanes reconnect, and [`Streams::health`](crate::Streams::health) reports it.
    #[inline]
    pub fn try_poll(&mut self) -> Result<Option<PolledBatch<'_>>> {
        self.next_batch()
    }

    /// Like [`try_poll`](Self::try_poll), but blocks for up to `timeout` until a batch is ready.
    ///
    /// # Errors
    ///
    /// See [`try_poll`](Self::try_poll). A stop ends the wait early.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<PolledBatch<'_>>> {
        let deadline = Deadline::after(timeout);
        loop {
            let batch = self.next_batch()?;
            if batch.is_some() || deadline.remaining().is_zero() {
                return Ok(batch);
            }
            self.queue.wait(deadline);
        }
    }

    /// Sets a function that wakes your event loop. Replaces the previous one.
    ///
    /// It is called once immediately, whenever a batch becomes ready, and when the consumer has stopped or failed. After
    /// each wake-up, call [`try_poll`](Self::try_poll) a few times at most, so that a backlog cannot starve your other
    /// events. Unless the last call returned `None`, wake the loop yourself, or a ready batch can wait forever. Some
    /// wake-ups find no batch.
    ///
    /// The function can run on any thread, on several at once, and inside the methods of this consumer. It must not
    /// block: write to an `eventfd` or use `try_send`. A panic is logged.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::sync::mpsc;
    ///
    /// use streamlane::consumer::PollingConsumer;
    ///
    /// fn run(mut prices: PollingConsumer) -> streamlane::Result<()> {
    ///     let (sender, wake_ups) = mpsc::sync_channel(1);
    ///     let wake = move || _ = sender.try_send(()); // Or write to an `eventfd`.
    ///     prices.on_ready(wake.clone());
    ///
    ///     for () in wake_ups {
    ///         if let Some(batch) = prices.try_poll()? {
    ///             batch.each(|price| {
    ///                 println!("{}", price.key().as_str()?);
    ///                 Ok(())
    ///             });
    ///             wake(); // Another batch may be ready.
    ///         }
    ///         // Handle the loop's other events here.
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn on_ready(&mut self, wake: impl Fn() + Send + Sync + 'static) {
        if self.process.is_forked() {
            wake(); // The poll reports the fork.
        } else {
            self.queue.set_on_ready(Arc::new(wake));
        }
    }

    /// Returns the underlying consumer, for pausing and status.
    ///
    /// [`Consumer::drain`] times out if there is a backlog, because the application cannot poll during the call.
    pub fn consumer(&self) -> &Consumer {
        &self.consumer
    }

    /// Stops the consumer and stores its commits in Redis. See [`Consumer::stop`].
    pub fn stop(&self) -> ShutdownReport {
        self.consumer.stop()
    }

    #[inline]
    fn next_batch(&self) -> Result<Option<PolledBatch<'_>>> {
        self.process.check()?;
        match self.queue.try_take() {
            None if self.queue.is_closed() => Err(self.stopped()),
            None => Ok(None),
            Some(mut loan) => {
                loan.mark_polled();
                Ok(Some(PolledBatch {
                    loan: Some(loan),
                    process: &self.process,
                    _scope: self.topic_id.enter_handler(),
                }))
            }
        }
    }

    #[cold]
    fn stopped(&self) -> Error {
        let topic = self.consumer.topic();
        let name = self.consumer.name();
        let mut reasons = self.consumer.partitions().into_iter().map(|p| p.reason);
        let reason = reasons.find(|r| !r.is_empty()).map(|r| format!(": {r}"));
        let description = format!(
            "consumer {topic}/{name} has stopped{}",
            reason.unwrap_or_default()
        );
        Error::new(ErrorKind::Stopped, "poll", description)
    }
}

impl fmt::Debug for PollingConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PollingConsumer")
            .field(&self.consumer)
            .finish()
    }
}

/// Messages of one partition, in stream order, borrowed from the lane's receive buffer.
///
/// The partition delivers nothing else until the batch is committed, failed or dropped. After a drop, a later poll
/// returns the same messages. That does not count as a failed attempt, but repeated drops log a warning.
#[must_use = "a batch that is dropped without `commit` is redelivered"]
pub struct PolledBatch<'a> {
    /// `None` only while the batch is being consumed.
    loan: Option<Box<Loan>>,
    process: &'a Process,
    _scope: HandlerScope,
}

impl PolledBatch<'_> {
    /// Returns the number of messages, which is at least 1.
    pub fn len(&self) -> usize {
        self.batch().len()
    }

    /// Returns `true` if the batch has no messages. A poll never returns such a batch.
    pub fn is_empty(&self) -> bool {
        self.batch().is_empty()
    }

    /// Returns the partition number.
    pub fn partition(&self) -> u32 {
        self.batch().partition()
    }

    /// Returns an iterator over the messages, including [malformed](Message::malformed) ones.
    pub fn messages(&self) -> Messages<'_> {
        self.batch().messages()
    }

    /// Equivalent to [`messages`](Self::messages).
    pub fn iter(&self) -> Messages<'_> {
        self.messages()
    }

    /// Returns the message at `index`, or `None` if it is out of range.
    pub fn get(&self, index: usize) -> Option<Message<'_>> {
        self.batch().get(index)
    }

    /// Fails if the loop should end this batch early, with [`commit_first`](Self::commit_first). It can then poll again.
    ///
    /// # Errors
    ///
    /// See [`Batch::check_cancelled`]. The `handler_timeout` counts from the poll.
    pub fn check_cancelled(&self) -> Result<()> {
        self.batch().check_cancelled()
    }

    /// Calls `f` for each message, including [malformed](Message::malformed) ones, and commits those that succeed.
    ///
    /// Stops at the first error and passes it to [`fail`](Self::fail). Also stops if the batch
    /// [is cancelled](Self::check_cancelled). The remaining messages are redelivered.
    ///
    /// # Panics
    ///
    /// Panics if `f` panics. The whole batch is then redelivered.
    pub fn each(self, f: impl FnMut(&Message<'_>) -> HandlerResult) {
        let batch = self.batch();
        batch.context.register_outputs(); // Another thread may have polled the batch.
        let result = process_each(&batch, f);
        let processed = batch.progress().unwrap_or(0);
        match result {
            Ok(()) => self.commit_first(processed),
            Err(failure) => self.fail(processed, failure),
        }
    }

    /// Marks all messages as processed. Does not block.
    ///
    /// The commit reaches Redis as it does after a handler call: by default within `commit_interval`, and at
    /// shutdown. It is discarded if the partition was lost or reset in the meantime. It first waits for the messages that
    /// this thread has [enqueued](crate::publisher::BufferedPublisher::enqueue) since the poll.
    ///
    /// It also commits the messages that a loop has not reached, so prefer [`each`](Self::each).
    ///
    /// Commits nothing after [`check_cancelled`](Self::check_cancelled) has failed for the batch or one of its messages,
    /// because the loop may have ended early. Use [`commit_first`](Self::commit_first) in that case.
    pub fn commit(self) {
        let was_cancelled = self.batch().context.cancellation.get().is_some();
        self.commit_first(if was_cancelled { 0 } else { usize::MAX });
    }

    /// Like [`commit`](Self::commit), but only for messages `0..n`. A later poll returns the rest. `n` is clamped to
    /// the batch length.
    pub fn commit_first(mut self, n: usize) {
        self.give_back(n, None);
    }

    /// Commits messages `0..index` and applies the error policy to the message at `index`, as if a handler had
    /// returned `failure`. A later poll returns the rest. Does not block.
    ///
    /// If a bulk operation has failed for an unknown message, find that message with [`each`](Self::each) instead.
    ///
    /// # Panics
    ///
    /// Panics if `index` is out of range. The whole batch is then redelivered.
    #[track_caller]
    pub fn fail(mut self, index: usize, failure: impl Into<Failure>) {
        let len = self.len();
        assert!(
            index < len,
            "index {index} is out of range for a batch of {len}"
        );
        self.give_back(index, Some(failure.into()));
    }

    #[inline]
    fn batch(&self) -> Batch<'_> {
        let Some(loan) = &self.loan else {
            unreachable!("only methods that consume the batch return the loan");
        };
        loan.batch()
    }

    fn give_back(&mut self, processed: usize, failure: Option<Failure>) {
        // A forked child has no lane to return the loan to.
        if let Some(loan) = self.loan.take()
            && !self.process.is_forked()
        {
            loan.give_back(processed, failure);
        }
    }
}

impl Drop for PolledBatch<'_> {
    fn drop(&mut self) {
        if let Some(loan) = &mut self.loan {
            loan.count_drop();
        }
        self.give_back(0, None);
    }
}

/// Equivalent to [`PolledBatch::messages`].
impl<'a> IntoIterator for &'a PolledBatch<'_> {
    type Item = Message<'a>;
    type IntoIter = Messages<'a>;

    fn into_iter(self) -> Messages<'a> {
        self.messages()
    }
}

impl fmt::Debug for PolledBatch<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PolledBatch").field(&self.batch()).finish()
    }
}

/// Calls `f` for each message and marks it as done, until the first error or a cancellation.
fn process_each(
    batch: &Batch<'_>,
    mut f: impl FnMut(&Message<'_>) -> HandlerResult,
) -> HandlerResult {
    for (i, message) in batch.iter().enumerate() {
        if batch.context.is_cancelled_coarse() {
            break;
        }

        f(&message)?;
        // If `f` has seen a cancellation, it may have abandoned its message.
        batch.context.cancellation.require_none()?;
        batch.done(i + 1);
    }
    Ok(())
}
