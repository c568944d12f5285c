//! A single-threaded publisher with its own connection.

use std::{sync::Arc, time::Duration};

use super::{
    context::{PublishContext, clamp_timeout},
    dedupe::PublishAck,
    delay_calls,
    delayed::{DeliveryTime, ScheduledMessage},
    record::Record,
    topic_connection::TopicConnection,
    topic_writer::TopicWriter,
};
use crate::{base::Deadline, error::Result, wire::StreamId};

/// A single-threaded publisher with its own connection, for the lowest latency.
///
/// Created by [`Publisher::dedicated`](crate::Publisher::dedicated). Publishing takes no locks.
/// Create one per thread, because two threads cannot use it at the same time:
///
/// ```compile_fail,E0499
/// # fn main() -> Result<(), streamlane::Error> {
/// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
/// let mut dedicated = publisher.dedicated();
/// std::thread::scope(|s| {
///     s.spawn(|| dedicated.publish("order-1", "OrderPlaced", b"{}"));
///     s.spawn(|| dedicated.publish("order-2", "OrderPlaced", b"{}")); // a second mutable borrow
/// });
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct DedicatedPublisher {
    writer: TopicWriter,
    timeout: Duration,
}

impl DedicatedPublisher {
    pub(super) fn new(context: Arc<PublishContext>, timeout: Duration) -> Self {
        if !context.topic.setup.is_done() && !context.target.process().is_forked() {
            // Queue a separate set-up, because dropping the shared publisher cancels its own.
            context.setups.defer(&context);
        }

        let deadline = Deadline::after(context.connect_timeout);
        let is_reachable = context.target.outage().is_none() && context.topic.setup.is_done();
        let mut connection = TopicConnection::new(context);
        if is_reachable {
            // The first call reports an error that persists.
            let _ = connection.set_up(deadline);
        }

        Self {
            writer: TopicWriter::new(connection),
            timeout,
        }
    }

    /// Sets the timeout of each call, like [`Publisher::with_timeout`](crate::Publisher::with_timeout). The default
    /// is the timeout of the publisher that created this one.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = clamp_timeout(timeout);
        self
    }

    /// Publishes a message like [`Publisher::publish`](crate::Publisher::publish). Does not
    /// allocate in steady state.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`](crate::Publisher::publish).
    pub fn publish(
        &mut self,
        key: impl AsRef<[u8]>,
        message_type: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<StreamId> {
        let m = Record::new(message_type.as_ref(), body.as_ref()).key(key.as_ref());
        Ok(self.send(&m)?.id)
    }

    /// Publishes a [`Record`].
    ///
    /// # Errors
    ///
    /// See [`Publisher::send`](crate::Publisher::send).
    pub fn send(&mut self, record: &Record<'_>) -> Result<PublishAck> {
        let deadline = Deadline::after(self.timeout);
        self.writer.publish(record, deadline)
    }

    /// Publishes several messages. See [`Publisher::send_batch`](crate::Publisher::send_batch).
    #[must_use = "individual messages may have failed"]
    pub fn send_batch(&mut self, records: &[Record<'_>]) -> Vec<Result<PublishAck>> {
        let mut results = Vec::with_capacity(records.len());
        self.send_batch_into(records, &mut results);
        results
    }

    /// Like [`send_batch`](Self::send_batch), but appends to `results`. Does not allocate in steady state.
    pub fn send_batch_into(
        &mut self,
        records: &[Record<'_>],
        results: &mut Vec<Result<PublishAck>>,
    ) {
        let deadline = Deadline::after(self.timeout);
        self.writer.publish_batch(records, deadline, results);
    }

    /// Stores a message in Redis for later delivery.
    ///
    /// # Errors
    ///
    /// See [`Publisher::schedule`](crate::Publisher::schedule).
    pub fn schedule(
        &mut self,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<ScheduledMessage> {
        let deadline = Deadline::after(self.timeout);
        delay_calls::schedule(&mut self.writer, record, when, deadline)
    }

    /// Stores a message in Redis for later delivery, in place of the one with this name.
    ///
    /// # Errors
    ///
    /// See [`Publisher::schedule_named`](crate::Publisher::schedule_named).
    pub fn schedule_named(
        &mut self,
        name: &str,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<()> {
        let deadline = Deadline::after(self.timeout);
        delay_calls::schedule_named(&mut self.writer, name, record, when, deadline)
    }

    /// Cancels a delayed message and returns whether it was still scheduled.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel`](crate::Publisher::cancel).
    pub fn cancel(&mut self, delayed: &ScheduledMessage) -> Result<bool> {
        let deadline = Deadline::after(self.timeout);
        delay_calls::cancel(&mut self.writer, delayed, deadline)
    }

    /// Cancels the delayed message with this name and returns whether there was one.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel_named`](crate::Publisher::cancel_named).
    pub fn cancel_named(&mut self, name: &str) -> Result<bool> {
        let deadline = Deadline::after(self.timeout);
        delay_calls::cancel_named(&mut self.writer, name, deadline)
    }

    /// Sets how long to busy-poll for a reply before blocking. Off by default.
    ///
    /// Saves a few microseconds on a dedicated core, but severely reduces performance on a shared
    /// core.
    pub fn set_spin(&mut self, spin: Duration) {
        self.writer.connection.set_spin(spin);
    }
}
