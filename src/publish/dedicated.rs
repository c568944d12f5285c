//! A single-threaded publisher with its own connection.

use std::{sync::Arc, time::Duration};

use crate::{Result, StreamId, net::Deadline, publish::message::Publish};

use super::{Delayed, Draft, Outgoing, PublishPlan, Published, delayed::When, link::Link};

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
    link: Link,
}

impl DedicatedPublisher {
    pub(crate) fn new(plan: Arc<PublishPlan>) -> Self {
        Self {
            link: Link::new(plan),
        }
    }

    pub(super) fn plan(&self) -> &Arc<PublishPlan> {
        self.link.plan()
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
        let m = Outgoing::new(message_type.as_ref(), body.as_ref()).key(key.as_ref());
        Ok(self.send(&m)?.id)
    }

    /// Returns a message builder. See [`Publisher::message`](crate::Publisher::message).
    pub fn message<'a, T, B>(
        &'a mut self,
        message_type: &'a T,
        body: &'a B,
    ) -> Draft<'a, &'a mut Self>
    where
        T: AsRef<[u8]> + ?Sized,
        B: AsRef<[u8]> + ?Sized,
    {
        Draft {
            publisher: self,
            message: Outgoing::new(message_type, body),
        }
    }

    /// Publishes several messages. See
    /// [`Publisher::publish_batch`](crate::Publisher::publish_batch).
    #[must_use = "individual messages may have failed"]
    pub fn publish_batch(&mut self, messages: &[Outgoing<'_>]) -> Vec<Result<StreamId>> {
        let mut results = Vec::with_capacity(messages.len());
        self.publish_batch_into(messages, &mut results);
        results
    }

    /// Like [`publish_batch`](Self::publish_batch), but appends to `results`.
    ///
    /// `R` is [`StreamId`], or [`Published`] to also see which messages were duplicates.
    pub fn publish_batch_into<R: From<Published>>(
        &mut self,
        messages: &[Outgoing<'_>],
        results: &mut Vec<Result<R>>,
    ) {
        let by = Deadline::after(self.link.plan().timeout);
        self.link.publish_batch(messages, by, results);
    }

    /// Cancels a delayed message and returns whether it was still scheduled.
    ///
    /// # Errors
    ///
    /// See [`Publisher::cancel`](crate::Publisher::cancel).
    pub fn cancel(&mut self, delayed: &Delayed) -> Result<bool> {
        let by = Deadline::after(self.link.plan().timeout);
        self.link.cancel(delayed, by)
    }

    /// Sets how long to busy-poll for a reply before blocking. Off by default.
    ///
    /// Saves a few microseconds on a dedicated core, but severely reduces performance on a shared
    /// core.
    pub fn set_spin(&mut self, spin: Duration) {
        self.link.set_spin(spin);
    }
}

impl Publish for &mut DedicatedPublisher {
    fn send(self, message: &Outgoing<'_>) -> Result<Published> {
        let by = Deadline::after(self.link.plan().timeout);
        self.link.publish(message, by)
    }

    fn delay(self, message: &Outgoing<'_>, when: When) -> Result<Delayed> {
        let by = Deadline::after(self.link.plan().timeout);
        self.link.delay(message, when, by)
    }
}
