//! Outgoing messages and their builders.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use smallvec::SmallVec;

use super::{
    dedupe::{Dedupe, PublishAck},
    delayed::{DelayBuilder, DeliveryTime, ScheduledMessage},
};
use crate::{error::Result, wire::StreamId};

/// A message to publish. It borrows its contents and allocates only if it has more than four
/// headers.
///
/// ```
/// use streamlane::producer::Record;
///
/// let m = Record::new("OrderPlaced", br#"{"id":1}"#).key("order-1").header("source", "web");
/// assert_eq!(m.body().len(), 8);
/// ```
#[derive(Clone, Default)]
pub struct Record<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) message_type: &'a [u8],
    pub(crate) body: &'a [u8],
    pub(crate) correlation_id: &'a [u8],
    pub(crate) traceparent: Option<&'a [u8]>,
    pub(crate) headers: SmallVec<[(&'a [u8], &'a [u8]); 4]>,
    pub(crate) partition: Option<u32>,
    pub(crate) dedupe: Option<Dedupe<'a>>,
    pub(crate) max_attempts: Option<u32>,
}

impl<'a> Record<'a> {
    /// Creates a message with the given type and body, and no key.
    pub fn new<T, B>(message_type: &'a T, body: &'a B) -> Self
    where
        T: AsRef<[u8]> + ?Sized,
        B: AsRef<[u8]> + ?Sized,
    {
        Self {
            message_type: message_type.as_ref(),
            body: body.as_ref(),
            ..Self::default()
        }
    }

    /// Sets the partitioning key.
    ///
    /// Messages with the same key go to the same partition, in order. Messages with an empty key
    /// are distributed round-robin.
    #[must_use]
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> Self {
        self.key = key.as_ref();
        self
    }

    /// Adds a header. Publishing fails if there are more than 64 headers or they encode to more
    /// than 8192 bytes.
    #[must_use]
    pub fn header<N, V>(mut self, name: &'a N, value: &'a V) -> Self
    where
        N: AsRef<[u8]> + ?Sized,
        V: AsRef<[u8]> + ?Sized,
    {
        self.headers.push((name.as_ref(), value.as_ref()));
        self
    }

    /// Sets the correlation ID, which links related messages. An empty ID means none.
    #[must_use]
    pub fn correlation_id<C: AsRef<[u8]> + ?Sized>(mut self, id: &'a C) -> Self {
        self.correlation_id = id.as_ref();
        self
    }

    /// Sets the W3C trace context, such as `00-4bf9…-00f0…-01`.
    #[must_use]
    pub fn traceparent<T: AsRef<[u8]> + ?Sized>(mut self, traceparent: &'a T) -> Self {
        self.traceparent = Some(traceparent.as_ref());
        self
    }

    /// Sets the partition, overriding key-based routing. The key is still stored.
    #[must_use]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Limits how many times the message is retried after a handler failure.
    ///
    /// Applies to consumers using [`OnError::DeadLetter`](crate::config::OnError::DeadLetter) or
    /// [`OnError::Retry`](crate::config::OnError::Retry), and can only lower their configured limit. With
    /// 0, the first failure dead-letters the message. If a whole batch fails, the lowest limit in
    /// it applies.
    ///
    /// The value is stored in decimal in the `streamlane-max-attempts` header, which counts towards
    /// the header limits.
    #[must_use]
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts);
        self
    }

    /// Returns a copy with a shorter lifetime. Needed because `SmallVec` is invariant.
    pub(crate) fn reborrow(&self) -> Record<'_> {
        Record {
            key: self.key,
            message_type: self.message_type,
            body: self.body,
            correlation_id: self.correlation_id,
            traceparent: self.traceparent,
            headers: self.headers.iter().copied().collect(),
            partition: self.partition,
            dedupe: self.dedupe,
            max_attempts: self.max_attempts,
        }
    }

    /// Suppresses duplicates with the same `id` for `ttl`. See [`PublishBuilder::dedupe`] for the limits.
    ///
    /// In a batch, collect [`PublishAck`] results to see which messages were duplicates. Buffered
    /// publishers and transactions reject messages with a dedupe ID.
    #[must_use]
    pub fn dedupe<I: AsRef<[u8]> + ?Sized>(mut self, id: &'a I, ttl: Duration) -> Self {
        let id = id.as_ref();
        self.dedupe = Some(Dedupe { id, ttl });
        self
    }

    /// Returns the body.
    pub fn body(&self) -> &'a [u8] {
        self.body
    }

    /// Returns the approximate size in bytes, excluding headers.
    pub(crate) fn size(&self) -> usize {
        let traceparent = self.traceparent.unwrap_or_default();
        let parts = [self.body, self.message_type, self.key, self.correlation_id];
        parts.iter().map(|part| part.len()).sum::<usize>() + traceparent.len()
    }
}

/// Shows only the type and body length, because keys and bodies may contain personal data.
impl fmt::Debug for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outgoing")
            .field(
                "message_type",
                &self.message_type.escape_ascii().to_string(),
            )
            .field("body_len", &self.body.len())
            .finish_non_exhaustive()
    }
}

/// A builder for publishing one message. See [`Publisher::message`](crate::Publisher::message).
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct PublishBuilder<'a, P> {
    pub(crate) publisher: P,
    pub(crate) message: Record<'a>,
}

/// The publisher operations that the message builders need.
pub(crate) trait Publish {
    fn send(self, message: &Record<'_>) -> Result<PublishAck>;

    /// Schedules the message for later delivery.
    fn delay(self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage>;
}

#[expect(
    private_bounds,
    reason = "only this crate's publishers implement the bound"
)]
impl<'a, P: Publish> PublishBuilder<'a, P> {
    /// See [`Record::key`].
    pub fn key<K: AsRef<[u8]> + ?Sized>(mut self, key: &'a K) -> Self {
        self.message = self.message.key(key);
        self
    }

    /// See [`Record::header`].
    pub fn header<N, V>(mut self, name: &'a N, value: &'a V) -> Self
    where
        N: AsRef<[u8]> + ?Sized,
        V: AsRef<[u8]> + ?Sized,
    {
        self.message = self.message.header(name, value);
        self
    }

    /// See [`Record::correlation_id`].
    pub fn correlation_id<C: AsRef<[u8]> + ?Sized>(mut self, id: &'a C) -> Self {
        self.message = self.message.correlation_id(id);
        self
    }

    /// See [`Record::traceparent`].
    pub fn traceparent<T: AsRef<[u8]> + ?Sized>(mut self, traceparent: &'a T) -> Self {
        self.message = self.message.traceparent(traceparent);
        self
    }

    /// See [`Record::partition`].
    pub fn partition(mut self, partition: u32) -> Self {
        self.message = self.message.partition(partition);
        self
    }

    /// See [`Record::max_attempts`].
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.message = self.message.max_attempts(attempts);
        self
    }

    /// Publishes the message and returns its stream ID.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish`](crate::Publisher::publish).
    pub fn publish(self) -> Result<StreamId> {
        Ok(self.publisher.send(&self.message)?.id)
    }

    /// Stores the message at most once per `id` within `ttl`.
    ///
    /// Use this to retry safely after an [unknown outcome](crate::Outcome::Unknown), or to publish
    /// from a handler that may see redeliveries. A script atomically stores the message and a
    /// marker holding its stream ID. Until the marker expires, later calls return that ID without
    /// appending.
    ///
    /// - A message still counts as published after it is deleted or trimmed.
    /// - `ttl` is measured on the server clock from the first publish. It must cover all retries.
    /// - IDs are compared bytewise within the topic. If `CoLocatePartitions` is false, they are
    ///   compared per partition, so retry with the same key; adding partitions between attempts can
    ///   then cause a duplicate.
    /// - A message without a key or partition is routed by its dedupe ID.
    /// - Dedupe IDs are independent of [`Idempotency`](crate::idempotency::Idempotency) IDs.
    /// - If Redis loses the marker (a crash without fsync, a failover), the message can be stored
    ///   again.
    ///
    /// `id` must be 1 to 1024 bytes and not blank. `ttl` must be at least 1 ms and is rounded up to
    /// milliseconds. Requires permission to run scripts.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # use std::time::Duration;
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
    /// let day = Duration::from_secs(24 * 60 * 60);
    /// let once = || {
    ///     let m = publisher.message("OrderPlaced", br#"{"id":1}"#).key("order-1");
    ///     m.dedupe("order-1/placed", day).publish()
    /// };
    /// let published = once().or_else(|_| once())?;
    /// if published.repeated {
    ///     println!("already published as {}", published.id);
    /// }
    /// # Ok(()) }
    /// ```
    pub fn dedupe<I: AsRef<[u8]> + ?Sized>(
        mut self,
        id: &'a I,
        ttl: Duration,
    ) -> DedupeBuilder<'a, P> {
        self.message = self.message.dedupe(id, ttl);
        DedupeBuilder(self)
    }

    /// Delays delivery. Redis stores the message, invisible to consumers, until it is due.
    ///
    /// The delay is measured on the server clock, rounded up to milliseconds, and limited to 10
    /// years. A zero delay makes the message due immediately.
    ///
    /// - Every process that uses the topic polls for due messages about once per second. The holder
    ///   of a 3 s lease publishes them; scheduling the next due message takes the lease. Delivery
    ///   is accurate to milliseconds while the scheduling process runs, and to about 4 s if it
    ///   crashes. If no process is running, the message waits until one starts.
    /// - The stream ID is assigned on delivery. Messages with the same key are ordered by due time,
    ///   then by scheduling order.
    /// - The partition and the `MaxLen` used for trimming are fixed at scheduling time, even if the
    ///   topic grows.
    /// - Scheduled messages use Redis memory that neither `MaxLen` nor any other setting limits.
    ///   Their bodies are always stored inline, regardless of `ClaimCheck`.
    /// - If a due message cannot be published, for example because the stream key has the wrong
    ///   type, an error is logged and it is retried every minute. Other messages are unaffected.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # use std::time::Duration;
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
    /// let reminder = publisher
    ///     .message("PaymentDue", br#"{"id":1}"#)
    ///     .key("order-1")
    ///     .deliver_after(Duration::from_secs(15 * 60))
    ///     .publish()?;
    /// // it was paid in time
    /// let cancelled = publisher.cancel(&reminder)?;
    /// # drop(cancelled);
    /// # Ok(()) }
    /// ```
    pub fn deliver_after(self, delay: Duration) -> DelayBuilder<'a, P> {
        DelayBuilder::new(self, DeliveryTime::After(delay))
    }

    /// Like [`deliver_after`](Self::deliver_after), but takes a timestamp, which is compared with
    /// the server clock.
    ///
    /// The time is rounded up to milliseconds. A time in the past is due immediately.
    pub fn deliver_at(self, time: SystemTime) -> DelayBuilder<'a, P> {
        DelayBuilder::new(self, DeliveryTime::At(time))
    }
}

/// A builder for a deduplicated message. See [`PublishBuilder::dedupe`].
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct DedupeBuilder<'a, P>(PublishBuilder<'a, P>);

#[expect(
    private_bounds,
    reason = "only this crate's publishers implement the bound"
)]
impl<P: Publish> DedupeBuilder<'_, P> {
    /// Publishes the message unless it is a duplicate, and returns the ID of the stored message.
    ///
    /// # Errors
    ///
    /// Fails like [`Publisher::publish`](crate::Publisher::publish), or if the dedupe ID or TTL is
    /// invalid. The call is safe to retry after any error.
    pub fn publish(self) -> Result<PublishAck> {
        self.0.publisher.send(&self.0.message)
    }
}

impl<'a, P> DedupeBuilder<'a, P> {
    /// Like [`PublishBuilder::deliver_after`], but schedules at most one message per dedupe ID.
    ///
    /// Later calls return the [original message's handle](ScheduledMessage). While the marker exists,
    /// publishing with the same ID and no delay fails. Cancelling does not remove the marker. The
    /// TTL starts at scheduling, so it should exceed the delay plus any retries.
    pub fn deliver_after(self, delay: Duration) -> DelayBuilder<'a, P> {
        DelayBuilder::new(self.0, DeliveryTime::After(delay))
    }

    /// Like [`deliver_after`](Self::deliver_after), but takes a timestamp.
    pub fn deliver_at(self, time: SystemTime) -> DelayBuilder<'a, P> {
        DelayBuilder::new(self.0, DeliveryTime::At(time))
    }
}
