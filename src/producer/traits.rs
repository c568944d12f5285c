//! Traits that let tests replace a publisher.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use serde::Serialize;

use super::{
    buffered::{BufferedPublisher, FlushReport},
    builder::{PublishBuilder, PublishTarget},
    dedicated::DedicatedPublisher,
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    publisher::Publisher,
    record::Record,
    typed::{TypedMessage, with_record},
};
use crate::{
    error::{Error, Result},
    message::encode::{Encode, JsonEncoder},
    wire::StreamId,
};

/// A blocking publisher for one topic.
///
/// Take an `impl Publish` or store an `Arc<dyn Publish>`, so that [unit tests](crate::guide::testing)
/// can pass a `testing::MemoryPublisher` instead of a [`Publisher`].
pub trait Publish: Send + Sync {
    /// Publishes a record and blocks until it is stored.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`].
    fn send(&self, message: &Record<'_>) -> Result<PublishAck>;

    /// Stores a record for [later delivery](PublishBuilder::deliver_after).
    ///
    /// # Errors
    ///
    /// See [`DelayBuilder::publish`](super::DelayBuilder::publish).
    fn schedule(&self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage>;

    /// Cancels a delayed message and returns whether it was still scheduled.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel`].
    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool>;

    /// Publishes messages in order and returns a result for each. See [`Publisher::publish_batch`].
    #[must_use = "individual messages may have failed"]
    fn publish_batch(&self, messages: &[Record<'_>]) -> Vec<Result<StreamId>> {
        messages.iter().map(|m| Ok(self.send(m)?.id)).collect()
    }

    /// Publishes a message and returns its stream ID.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`].
    fn publish(
        &self,
        key: impl AsRef<[u8]>,
        message_type: impl AsRef<[u8]>,
        body: impl AsRef<[u8]>,
    ) -> Result<StreamId>
    where
        Self: Sized,
    {
        Ok(self.send(&Record::new(&message_type, &body).key(&key))?.id)
    }

    /// Counts a value that could not be encoded, and returns the error to report. Wrappers should forward this call.
    fn on_encode_error(&self, error: Error) -> Error {
        error
    }

    /// Serializes a value as JSON, publishes it and returns its stream ID.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish_json`].
    fn publish_json<V>(&self, key: impl AsRef<[u8]>, value: &V) -> Result<StreamId>
    where
        Self: Sized,
        V: TypedMessage<Value: Serialize> + ?Sized,
    {
        self.publish_with(&JsonEncoder, key, value)
    }

    /// Like [`publish_json`](Self::publish_json), with another [codec](crate::guide::codecs).
    ///
    /// # Errors
    ///
    /// See [`publish_json`](Self::publish_json).
    fn publish_with<V>(
        &self,
        codec: &impl Encode<V::Value>,
        key: impl AsRef<[u8]>,
        value: &V,
    ) -> Result<StreamId>
    where
        Self: Sized,
        V: TypedMessage + ?Sized,
    {
        with_record(codec, key.as_ref(), value, |m| {
            Ok(self.send(m.map_err(|e| self.on_encode_error(e))?)?.id)
        })
    }

    /// Returns a builder for a message with headers or other options. See [`Publisher::message`].
    fn message<'a, T, B>(
        &'a self,
        message_type: &'a T,
        body: &'a B,
    ) -> PublishBuilder<'a, &'a dyn Publish>
    where
        Self: Sized,
        T: AsRef<[u8]> + ?Sized,
        B: AsRef<[u8]> + ?Sized,
    {
        PublishBuilder {
            publisher: self,
            message: Record::new(message_type, body),
        }
    }
}

/// A buffered publisher for one topic.
///
/// Take an `impl Enqueue` or store an `Arc<dyn Enqueue>`, so that [unit tests](crate::guide::testing)
/// can pass a `testing::MemoryPublisher` instead of a [`BufferedPublisher`].
pub trait Enqueue: Send + Sync {
    /// Copies a message into the queue. May block while the queue is full.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::enqueue`].
    fn enqueue(&self, message: &Record<'_>) -> Result<()>;

    /// Copies a message into the queue, or fails if it is full.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::try_enqueue`].
    fn try_enqueue(&self, message: &Record<'_>) -> Result<()>;

    /// Sends the queued messages, blocking for up to `timeout`. See [`BufferedPublisher::flush`].
    fn flush(&self, timeout: Duration) -> FlushReport;

    /// Counts a value that could not be encoded, and returns the error to report. Wrappers should forward this call.
    fn on_encode_error(&self, error: Error) -> Error {
        error
    }

    /// Serializes a value as JSON and enqueues it.
    ///
    /// # Errors
    ///
    /// See [`BufferedPublisher::enqueue_json`].
    fn enqueue_json<V>(&self, key: impl AsRef<[u8]>, value: &V) -> Result<()>
    where
        Self: Sized,
        V: TypedMessage<Value: Serialize> + ?Sized,
    {
        self.enqueue_with(&JsonEncoder, key, value)
    }

    /// Like [`enqueue_json`](Self::enqueue_json), with another [codec](crate::guide::codecs).
    ///
    /// # Errors
    ///
    /// See [`enqueue_json`](Self::enqueue_json).
    fn enqueue_with<V>(
        &self,
        codec: &impl Encode<V::Value>,
        key: impl AsRef<[u8]>,
        value: &V,
    ) -> Result<()>
    where
        Self: Sized,
        V: TypedMessage + ?Sized,
    {
        with_record(codec, key.as_ref(), value, |m| {
            self.enqueue(m.map_err(|e| self.on_encode_error(e))?)
        })
    }
}

impl PublishTarget for &dyn Publish {
    fn send(self, message: &Record<'_>) -> Result<PublishAck> {
        Publish::send(self, message)
    }

    fn schedule(self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        Publish::schedule(self, message, when)
    }
}

impl Publish for Publisher {
    fn on_encode_error(&self, error: Error) -> Error {
        self.context().reject(error)
    }

    fn send(&self, message: &Record<'_>) -> Result<PublishAck> {
        PublishTarget::send(self, message)
    }

    fn schedule(&self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        PublishTarget::schedule(self, message, when)
    }

    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
        self.cancel(delayed)
    }

    fn publish_batch(&self, messages: &[Record<'_>]) -> Vec<Result<StreamId>> {
        self.publish_batch(messages)
    }
}

/// For use by one thread: each call holds the lock until Redis replies.
#[expect(clippy::disallowed_types, reason = "the user supplies the lock")]
impl Publish for std::sync::Mutex<DedicatedPublisher> {
    fn on_encode_error(&self, error: Error) -> Error {
        let publisher = self.lock().unwrap_or_else(PoisonError::into_inner);
        publisher.context().reject(error)
    }

    fn send(&self, message: &Record<'_>) -> Result<PublishAck> {
        let mut publisher = self.lock().unwrap_or_else(PoisonError::into_inner);
        publisher.send(message)
    }

    fn schedule(&self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
        let mut publisher = self.lock().unwrap_or_else(PoisonError::into_inner);
        publisher.schedule(message, when)
    }

    fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
        let mut publisher = self.lock().unwrap_or_else(PoisonError::into_inner);
        publisher.cancel(delayed)
    }

    fn publish_batch(&self, messages: &[Record<'_>]) -> Vec<Result<StreamId>> {
        let mut publisher = self.lock().unwrap_or_else(PoisonError::into_inner);
        publisher.publish_batch(messages)
    }
}

impl Enqueue for BufferedPublisher {
    fn on_encode_error(&self, error: Error) -> Error {
        self.context().reject(error)
    }

    fn enqueue(&self, message: &Record<'_>) -> Result<()> {
        self.enqueue(message)
    }

    fn try_enqueue(&self, message: &Record<'_>) -> Result<()> {
        self.try_enqueue(message)
    }

    fn flush(&self, timeout: Duration) -> FlushReport {
        self.flush(timeout)
    }
}

/// Implements both traits for pointers to a `P`.
macro_rules! forward {
    ($($pointer:ty),+) => {$(
        impl<P: Publish + ?Sized> Publish for $pointer {
            fn on_encode_error(&self, error: Error) -> Error {
                P::on_encode_error(self, error)
            }

            fn send(&self, message: &Record<'_>) -> Result<PublishAck> {
                P::send(self, message)
            }

            fn schedule(&self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage> {
                P::schedule(self, message, when)
            }

            fn cancel(&self, delayed: &ScheduledMessage) -> Result<bool> {
                P::cancel(self, delayed)
            }

            fn publish_batch(&self, messages: &[Record<'_>]) -> Vec<Result<StreamId>> {
                P::publish_batch(self, messages)
            }
        }

        impl<P: Enqueue + ?Sized> Enqueue for $pointer {
            fn on_encode_error(&self, error: Error) -> Error {
                P::on_encode_error(self, error)
            }

            fn enqueue(&self, message: &Record<'_>) -> Result<()> {
                P::enqueue(self, message)
            }

            fn try_enqueue(&self, message: &Record<'_>) -> Result<()> {
                P::try_enqueue(self, message)
            }

            fn flush(&self, timeout: Duration) -> FlushReport {
                P::flush(self, timeout)
            }
        }
    )+};
}

forward!(&P, Box<P>, Arc<P>);
