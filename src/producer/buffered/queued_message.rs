//! Queued messages, encoded once into pooled buffers.

use std::{
    fmt,
    thread::{self, ThreadId},
};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::{
    error::Result,
    producer::{
        config::{EncodeBuffers, PublishConfig},
        encoder::{Encoder, encode_fields},
        message::Record,
    },
    resp::Cursor,
    runtime::clock,
    wire::{Field, Headers, StreamId, hash_of},
};

thread_local! {
    /// Cached, because `thread::current` updates a reference count.
    static THREAD_ID: ThreadId = thread::current().id();
}

/// Determines a message's partition.
#[derive(Clone, Copy, Debug, Default)]
enum Route {
    Partition(u32),
    /// The key hash. The partition count may not be known yet.
    Key(u64),
    #[default]
    RoundRobin,
}

/// A reusable buffer holding one encoded message.
#[derive(Debug, Default)]
pub(super) struct QueuedMessage {
    /// The entry's fields, encoded as RESP arguments.
    fields: Vec<u8>,
    pairs: usize,
    /// Body length in bytes.
    body_len: usize,
    route: Route,
    /// Enqueue time on the coarse clock.
    queued_ms: u64,
    queued_by: Option<ThreadId>,
    /// Number of connection failures while this message was being sent.
    pub(super) failed_sends: u32,
    encode_buffers: EncodeBuffers,
    receipt: Option<Sender<Result<StreamId>>>,
}

/// Upper bound on the bytes a field needs for its name and RESP framing.
const FIELD_OVERHEAD: usize = 32;

/// Boxed so that channels move only a pointer.
pub(super) type BoxedMessage = Box<QueuedMessage>;

impl QueuedMessage {
    /// Validates and encodes a message.
    pub(super) fn fill(
        &mut self,
        config: &PublishConfig,
        m: &Record<'_>,
        receipt: Option<Sender<Result<StreamId>>>,
    ) -> Result<()> {
        let entry = config.entry(m, &mut self.encode_buffers)?;
        self.fields.clear();
        let overhead = entry.pair_count() * FIELD_OVERHEAD;
        self.fields.reserve(entry.size() + overhead);
        encode_fields(&mut self.fields, &entry);
        self.pairs = entry.pair_count();
        self.body_len = entry.body.len();
        self.route = match m.partition {
            Some(p) => Route::Partition(p),
            None if m.key.is_empty() => Route::RoundRobin,
            None => Route::Key(hash_of(m.key)),
        };
        self.queued_ms = clock::coarse_ms();
        self.queued_by = Some(THREAD_ID.with(|id| *id));
        self.failed_sends = 0;
        self.receipt = receipt;
        Ok(())
    }

    pub(super) fn partition(&self, encoder: &Encoder) -> Result<u32> {
        match self.route {
            Route::Partition(p) => encoder.check_partition(p),
            Route::Key(hash) => Ok(encoder.partition_for_hash(hash)),
            Route::RoundRobin => Ok(encoder.next_partition()),
        }
    }

    /// Encodes the command that appends this message to `partition`.
    pub(super) fn write(&self, out: &mut Vec<u8>, encoder: &Encoder, partition: u32) {
        if encoder.payloads().is_external(self.body_len) {
            let mut c = Cursor::new(&self.fields, 0);
            // The first field is the body: skip its name, then find the end of its value.
            let mut end = || c.text().map_or(0, |_| c.at());
            let (start, end) = (end(), end());
            let parts = (&self.fields[start..end], &self.fields[end..]);
            return encoder.append_external_encoded(
                out,
                self.body_len,
                parts,
                self.pairs,
                partition,
            );
        }
        encoder.head(out, self.pairs, partition);
        out.extend_from_slice(&self.fields);
    }

    fn fields(&self) -> impl Iterator<Item = (Field, &[u8])> {
        let mut c = Cursor::new(&self.fields, 0);
        std::iter::from_fn(move || match (c.text(), c.text()) {
            (Ok(Some(name)), Ok(Some(value))) => {
                Some((Field::of(name.of(&self.fields)), value.of(&self.fields)))
            }
            _ => None,
        })
    }

    /// Returns the message type and `traceparent`, each empty if absent.
    pub(super) fn type_and_trace(&self) -> [&[u8]; 2] {
        let mut found = [&b""[..]; 2];
        for (field, value) in self.fields() {
            match field {
                Field::Type => found[0] = value,
                Field::Traceparent => found[1] = value,
                _ => {}
            }
        }
        found
    }

    /// Returns the encoded size in bytes.
    pub(super) fn len(&self) -> usize {
        self.fields.len()
    }

    pub(super) fn is_from_current_thread(&self) -> bool {
        self.queued_by == Some(THREAD_ID.with(|id| *id))
    }

    pub(super) fn age_ms(&self) -> u64 {
        clock::coarse_ms().saturating_sub(self.queued_ms)
    }

    /// Sends the result to the receipt, if any. Later calls have no effect.
    pub(super) fn complete(&mut self, result: impl FnOnce() -> Result<StreamId>) {
        if let Some(receipt) = self.receipt.take() {
            // The receipt may have been dropped.
            let _ = receipt.try_send(result());
        }
    }

    fn capacity(&self) -> usize {
        self.fields.capacity() + self.encode_buffers.capacity()
    }
}

/// A pool of message buffers, limited in size so that a burst of large messages does not pin
/// memory.
#[derive(Debug)]
pub(super) struct BufferPool {
    put: Sender<BoxedMessage>,
    take: Receiver<BoxedMessage>,
}

/// Approximate memory limit of the pool.
const MAX_POOL_BYTES: usize = 16 << 20;

impl BufferPool {
    pub(super) fn new(capacity: usize) -> Self {
        let (put, take) = bounded(capacity);
        Self { put, take }
    }

    pub(super) fn take(&self) -> BoxedMessage {
        self.take.try_recv().unwrap_or_default()
    }

    pub(super) fn put(&self, queued: BoxedMessage) {
        // Estimate from this buffer's size, to avoid a contended byte counter.
        if self.put.len().saturating_mul(queued.capacity()) <= MAX_POOL_BYTES {
            let _ = self.put.try_send(queued);
        }
    }
}

/// A message returned by a [`BufferedPublisher`](crate::producer::BufferedPublisher). It was definitely not
/// stored.
pub struct Undelivered(pub(super) BoxedMessage);

impl Undelivered {
    /// Returns the original message for republishing, including any trace context captured when it
    /// was enqueued.
    pub fn message(&self) -> Record<'_> {
        let mut m = Record::default();
        for (field, value) in self.0.fields() {
            match field {
                Field::Body => m.body = value,
                Field::Type => m.message_type = value,
                Field::Key => m.key = value,
                Field::CorrelationId => m.correlation_id = value,
                Field::Traceparent => m.traceparent = Some(value),
                Field::Headers => m.headers.extend(Headers::new(value).iter().flatten()),
                Field::Reference | Field::Other => {}
            }
        }
        if let Route::Partition(p) = self.0.route {
            m.partition = Some(p);
        }
        m
    }
}

impl fmt::Debug for Undelivered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Undelivered").field(&self.message()).finish()
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn pool_limits_retained_memory() {
        let pool = BufferPool::new(100);
        let of = |bytes| {
            let mut queued = BoxedMessage::default();
            queued.fields.reserve_exact(bytes);
            queued
        };
        (0..50).for_each(|_| pool.put(of(1000)));
        assert_eq!(pool.put.len(), 50);
        (0..50).for_each(|_| pool.put(of(1 << 20)));
        assert_eq!(pool.put.len(), 50, "large buffers should be discarded");
        (0..60).for_each(|_| pool.put(of(10)));
        assert_eq!(pool.put.len(), 100);
        (0..100).for_each(|_| assert!(pool.take().capacity() > 0));
        assert_eq!(
            pool.take().capacity(),
            0,
            "an empty pool should create a new buffer"
        );
        (0..50).for_each(|_| pool.put(of(1 << 20)));
        assert!((10..=20).contains(&pool.put.len()), "{}", pool.put.len());
    }
}
