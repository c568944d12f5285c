//! Builders for publishing one message with options.
#![expect(private_bounds, reason = "only this crate implements `PublishTarget`")]

use std::time::{Duration, SystemTime};

use super::{
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    record::Record,
};
use crate::{error::Result, wire::StreamId};

/// A builder for publishing one message. See [`Publisher::message`](crate::Publisher::message).
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct PublishBuilder<'a, P> {
    pub(super) publisher: P,
    pub(super) message: Record<'a>,
}

/// The publisher operations that the message builders need.
pub(crate) trait PublishTarget {
    fn send(self, message: &Record<'_>) -> Result<PublishAck>;

    /// Schedules the message for later delivery.
    fn schedule(self, message: &Record<'_>, when: DeliveryTime) -> Result<ScheduledMessage>;
}

impl<'a, P: PublishTarget> PublishBuilder<'a, P> {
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
    /// - IDs are compared bytewise within the topic. If `co_locate_partitions` is false, they are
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
    /// - The partition and the `max_len` used for trimming are fixed at scheduling time, even if the
    ///   topic grows.
    /// - Scheduled messages use Redis memory that neither `max_len` nor any other setting limits.
    ///   Their bodies are always stored inline, regardless of `claim_check_above`.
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
        DelayBuilder(self, DeliveryTime::After(delay))
    }

    /// Like [`deliver_after`](Self::deliver_after), but takes a timestamp, which is compared with
    /// the server clock.
    ///
    /// The time is rounded up to milliseconds. A time in the past is due immediately.
    pub fn deliver_at(self, time: SystemTime) -> DelayBuilder<'a, P> {
        DelayBuilder(self, DeliveryTime::At(time))
    }
}

/// A builder for a deduplicated message. See [`PublishBuilder::dedupe`].
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct DedupeBuilder<'a, P>(PublishBuilder<'a, P>);

impl<P: PublishTarget> DedupeBuilder<'_, P> {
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
        DelayBuilder(self.0, DeliveryTime::After(delay))
    }

    /// Like [`deliver_after`](Self::deliver_after), but takes a timestamp.
    pub fn deliver_at(self, time: SystemTime) -> DelayBuilder<'a, P> {
        DelayBuilder(self.0, DeliveryTime::At(time))
    }
}

/// A builder for a delayed message. See [`PublishBuilder::deliver_after`].
#[derive(Debug)]
#[must_use = "nothing is sent before `publish` is called"]
pub struct DelayBuilder<'a, P>(PublishBuilder<'a, P>, DeliveryTime);

impl<P: PublishTarget> DelayBuilder<'_, P> {
    /// Stores the message in Redis for delivery when it is due.
    ///
    /// Blocks for one round trip, or two if the script is not cached. Requires permission to run
    /// scripts.
    ///
    /// A running process must publish the message when it is due. That process needs ACL
    /// permissions for scripts, `XADD`, `EXISTS`, `TIME`, `GET`, `SET`, `PEXPIRE`, `DEL`, `HGET`,
    /// `HDEL`, `ZADD`, `ZREM`, `ZRANGE` and `ZRANGEBYSCORE` on `re:dl:*`, `re:di:*` and the topic's
    /// keys. This process logs a warning if it lacks any of them.
    ///
    /// # Errors
    ///
    /// Fails like [`Publisher::publish`](crate::Publisher::publish), or if the time is before 1970
    /// or more than 10 years ahead. After an unknown outcome the message may be scheduled. Set a
    /// [dedupe ID](PublishBuilder::dedupe) to make retries safe.
    pub fn publish(self) -> Result<ScheduledMessage> {
        let Self(builder, when) = self;
        builder.publisher.schedule(&builder.message, when)
    }
}
