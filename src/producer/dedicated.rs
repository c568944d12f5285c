//! A single-threaded publisher with its own connection.

use std::{sync::Arc, time::Duration};

use super::{
    builder::{PublishBuilder, PublishTarget},
    context::PublishContext,
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    record::Record,
    topic_connection::TopicConnection,
    topic_writer::TopicWriter,
};
use crate::{error::Result, runtime::Deadline, wire::StreamId};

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
}

impl DedicatedPublisher {
    pub(super) fn new(context: Arc<PublishContext>) -> Self {
        Self {
            writer: TopicWriter::new(TopicConnection::new(context)),
        }
    }

    pub(super) fn context(&self) -> &Arc<PublishContext> {
        self.writer.context()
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

    /// Returns a message builder. See [`Publisher::message`](crate::Publisher::message).
    pub fn message<'a, T, B>(
        &'a mut self,
        message_type: &'a T,
        body: &'a B,
    ) -> PublishBuilder<'a, &'a mut Self>
    where
        T: AsRef<[u8]> + ?Sized,
        B: AsRef<[u8]> + ?Sized,
    {
        PublishBuilder {
            publisher: self,
            message: Record::new(message_type, body),
        }
    }

    /// Publishes several messages. See
    /// [`Publisher::publish_batch`](crate::Publisher::publish_batch).
    #[must_use = "individual messages may have failed"]
    pub fn publish_batch(&mut self, messages: &[Record<'_>]) -> Vec<Result<StreamId>> {
        let mut results = Vec::with_capacity(messages.len());
        self.publish_batch_into(messages, &mut results);
        results
    }

    /// Like [`publish_batch`](Self::publish_batch), but appends to `results`.
    ///
    /// `R` is [`StreamId`], or [`PublishAck`] to also see which messages were duplicates.
    pub fn publish_batch_into<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        results: &mut Vec<Result<R>>,
    ) {
        let deadline = Deadline::after(self.writer.context().timeout);
        self.writer.publish_batch(messages, deadline, results);
    }

    /// Cancels a delayed message and returns whether it was still scheduled.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel`](crate::Publisher::cancel).
    pub fn cancel(&mut self, delayed: &ScheduledMessage) -> Result<bool> {
        let deadline = Deadline::after(self.writer.context().timeout);
        self.writer.cancel(delayed, deadline)
    }

    /// Sets how long to busy-poll for a reply before blocking. Off by default.
    ///
    /// Saves a few microseconds on a dedicated core, but severely reduces performance on a shared
    /// core.
    pub fn set_spin(&mut self, spin: Duration) {
        self.writer.connection.set_spin(spin);
    }
}

impl PublishTarget for &mut DedicatedPublisher {
    fn send(self, message: &Record<'_>) -> Result<PublishAck> {
        let deadline = Deadline::after(self.writer.context().timeout);
        self.writer.publish(message, deadline)
    }

    fn schedule(self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        let deadline = Deadline::after(self.writer.context().timeout);
        self.writer.schedule(message, when, deadline)
    }
}
