//! Traits that let tests replace a publisher.

use std::{sync::Arc, time::Duration};

use super::{
    buffered::{BufferedPublisher, FlushReport, Receipt},
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    record::Record,
    shared::Publisher,
};
use crate::{error::Result, wire::StreamId};

/// A blocking publisher for one topic.
///
/// Take an `impl Publish` or store an `Arc<dyn Publish>`, so that [unit tests](crate::guide::tutorial#test-without-redis)
/// can pass a `testing::MemoryPublisher` instead of a [`Publisher`].
pub trait Publish: Send + Sync {
    /// Publishes a record and blocks until it is stored.
    ///
    /// # Errors
    ///
    /// See [`Publisher::send`].
    fn send(&self, record: &Record<'_>) -> Result<PublishAck>;

    /// Stores a record for later delivery.
    ///
    /// # Errors
    ///
    /// See [`Publisher::schedule`].
    fn schedule(&self, record: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage>;

    /// Cancels a delayed message and returns whether it was still scheduled.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel`].
    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool>;

    /// Stores a record for later delivery, in place of the one with this name.
    ///
    /// # Errors
    ///
    /// See [`Publisher::schedule_named`].
    fn schedule_named(&self, name: &str, record: &Record<'_>, when: DeliveryTime) -> Result<()>;

    /// Cancels the delayed message with this name and returns whether there was one.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel_named`].
    fn cancel_named(&self, name: &str) -> Result<bool>;

    /// Publishes messages in order and returns a result for each. See [`Publisher::send_batch`].
    ///
    /// After a [retryable](crate::Error::is_retryable) error, the later messages of that partition must fail too, or a
    /// retry would reorder them. A wrapper must therefore call the inner `send_batch`, and not `send` in a loop.
    #[must_use = "individual messages may have failed"]
    fn send_batch(&self, records: &[Record<'_>]) -> Vec<Result<PublishAck>>;

    /// Publishes a message and returns its stream ID.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`].
    fn publish(
        &self,
        key: impl AsRef<[u8]>,
        message_type: &str,
        body: impl AsRef<[u8]>,
    ) -> Result<StreamId>
    where
        Self: Sized,
    {
        Ok(self.send(&Record::new(message_type, &body).key(&key))?.id)
    }
}

/// A buffered publisher for one topic.
///
/// Take a `&impl Enqueue`, so that [unit tests](crate::guide::tutorial#test-without-redis) can pass a `testing::MemoryPublisher` instead of
/// a [`BufferedPublisher`]. To [`flush`](Self::flush), take a `&mut impl Enqueue` or store a `Box<dyn Enqueue>`.
pub trait Enqueue: Send + Sync {
    /// Copies a message into the queue. May block while the queue is full.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::enqueue`].
    fn enqueue(&self, record: &Record<'_>) -> Result<()>;

    /// Copies a message into the queue, or fails if it is full.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::try_enqueue`].
    fn try_enqueue(&self, record: &Record<'_>) -> Result<()>;

    /// Like [`enqueue`](Self::enqueue), but returns a receipt for the message's result.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::enqueue_tracked`].
    fn enqueue_tracked(&self, record: &Record<'_>) -> Result<Receipt>;

    /// Sends the queued messages, blocking for up to `timeout`. See [`BufferedPublisher::flush`].
    fn flush(&mut self, timeout: Duration) -> FlushReport;
}

impl Publish for Publisher {
    fn send(&self, record: &Record<'_>) -> Result<PublishAck> {
        self.send(record)
    }

    fn schedule(&self, record: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        self.schedule(record, when)
    }

    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
        self.cancel(delayed)
    }

    fn schedule_named(&self, name: &str, record: &Record<'_>, when: DeliveryTime) -> Result<()> {
        self.schedule_named(name, record, when)
    }

    fn cancel_named(&self, name: &str) -> Result<bool> {
        self.cancel_named(name)
    }

    fn send_batch(&self, records: &[Record<'_>]) -> Vec<Result<PublishAck>> {
        self.send_batch(records)
    }
}

impl Enqueue for BufferedPublisher {
    fn enqueue(&self, record: &Record<'_>) -> Result<()> {
        self.enqueue(record)
    }

    fn try_enqueue(&self, record: &Record<'_>) -> Result<()> {
        self.try_enqueue(record)
    }

    fn enqueue_tracked(&self, record: &Record<'_>) -> Result<Receipt> {
        self.enqueue_tracked(record)
    }

    fn flush(&mut self, timeout: Duration) -> FlushReport {
        self.flush(timeout)
    }
}

/// Implements [`Publish`] for pointers to a `P`.
macro_rules! forward {
    ($($pointer:ty),+) => {$(
        impl<P: Publish + ?Sized> Publish for $pointer {
            fn send(&self, record: &Record<'_>) -> Result<PublishAck> {
                P::send(self, record)
            }

            fn schedule(&self, record: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
                P::schedule(self, record, when)
            }

            fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
                P::cancel(self, delayed)
            }

            fn schedule_named(&self, name: &str, record: &Record<'_>, when: DeliveryTime) -> Result<()> {
                P::schedule_named(self, name, record, when)
            }

            fn cancel_named(&self, name: &str) -> Result<bool> {
                P::cancel_named(self, name)
            }

            fn send_batch(&self, records: &[Record<'_>]) -> Vec<Result<PublishAck>> {
                P::send_batch(self, records)
            }
        }
    )+};
}

forward!(&P, Box<P>, Arc<P>);
