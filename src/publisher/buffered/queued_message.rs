//! Queued messages, encoded once into pooled buffers.

use std::{
    sync::mpsc::SyncSender,
    thread::{self, ThreadId},
};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::{
    base::clock,
    error::Result,
    message::TrackedOutput,
    publisher::{
        chunk::Chunk,
        context::{EncodeBuffers, PublishContext},
        encoder::{Encoder, encode_fields},
        record::Record,
        send_result::{Doubt, Missed},
    },
    wire::{Entry, Headers, StreamId, hash_of, partition_of_hash, resp::Cursor},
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
    /// The custom partitioner maps the key.
    Custom,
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
    /// The number of messages that were queued before it. Set when the sender takes it.
    pub(super) offset: u64,
    /// Enqueue time on the coarse clock.
    pub(super) queued_ms: u64,
    queued_by: Option<ThreadId>,
    /// Number of connection failures while this message was being sent.
    pub(super) failed_sends: u32,
    /// Set while the outcome of the last attempt is being looked up.
    pub(super) doubt: Option<Box<Doubt>>,
    pub(super) missed: Missed,
    /// Whether an attempt may have stored the message.
    pub(super) may_be_stored: bool,
    encode_buffers: EncodeBuffers,
    receipt: Option<SyncSender<Result<StreamId>>>,
    /// Empty unless a handler call waits for the message.
    pub(super) output: TrackedOutput,
}

/// Upper bound on the bytes a field needs for its name and RESP framing.
const FIELD_OVERHEAD: usize = 32;

/// Boxed so that channels move only a pointer.
pub(super) type BoxedMessage = Box<QueuedMessage>;

impl QueuedMessage {
    /// Validates and encodes a message.
    #[inline(always)]
    pub(super) fn fill(
        &mut self,
        context: &PublishContext,
        record: &Record<'_>,
        receipt: Option<SyncSender<Result<StreamId>>>,
    ) -> Result<()> {
        let entry = context.entry(record, &mut self.encode_buffers)?;
        self.fields.clear();
        let overhead = entry.pair_count() * FIELD_OVERHEAD;
        self.fields.reserve(entry.size() + overhead);
        encode_fields(&mut self.fields, &entry);
        self.pairs = entry.pair_count();
        self.body_len = entry.body.len();
        self.route = match record.partition {
            Some(p) => Route::Partition(p),
            None if record.key.is_empty() => Route::RoundRobin,
            None if context.topic.settings.custom_partitioner.is_some() => Route::Custom,
            None => Route::Key(hash_of(&record.key)),
        };

        self.queued_ms = clock::coarse_ms();
        self.queued_by = Some(THREAD_ID.with(|id| *id));
        self.failed_sends = 0;
        self.doubt = None;
        self.missed = None;
        self.may_be_stored = false;
        self.receipt = receipt;
        Ok(())
    }

    pub(super) fn partition(&self, encoder: &Encoder) -> Result<u32> {
        if let Some(doubt) = &self.doubt {
            return Ok(doubt.stamp.partition);
        }
        self.next_partition(encoder)
    }

    /// Returns the partition for another attempt. After a growth, it can differ from the one in doubt.
    #[inline(always)]
    pub(super) fn next_partition(&self, encoder: &Encoder) -> Result<u32> {
        match self.route {
            Route::Partition(p) => encoder.check_partition(p),
            Route::Key(hash) => Ok(partition_of_hash(hash, encoder.partitions())),
            Route::Custom => self.custom_partition(encoder),
            Route::RoundRobin => Ok(encoder.next_partition()),
        }
    }

    #[cold]
    fn custom_partition(&self, encoder: &Encoder) -> Result<u32> {
        let keyed = Record::new("", "").key(self.entry().key);
        encoder.route(&keyed, || encoder.next_partition())
    }

    pub(super) fn is_keyless(&self) -> bool {
        matches!(self.route, Route::RoundRobin) && self.doubt.is_none()
    }

    pub(super) fn has_key(&self) -> bool {
        matches!(self.route, Route::Key(_) | Route::Custom)
    }

    #[inline]
    pub(super) fn is_external(&self, encoder: &Encoder) -> bool {
        encoder.claim_check().is_external(self.body_len)
    }

    /// Adds the command that appends this message to `partition`.
    #[inline(always)]
    pub(super) fn push_to(&self, chunk: &mut Chunk, encoder: &Encoder, partition: u32) {
        if self.is_external(encoder) {
            self.push_external_to(chunk, encoder, partition);
        } else {
            chunk.push_encoded(encoder, partition, self.pairs, &self.fields);
        }
    }

    #[cold]
    fn push_external_to(&self, chunk: &mut Chunk, encoder: &Encoder, partition: u32) {
        chunk.push(encoder, partition, &self.entry(), None);
    }

    /// Decodes the fields again.
    #[cold]
    pub(super) fn entry(&self) -> Entry<'_> {
        let mut cursor = Cursor::new(&self.fields, 0);
        let mut next = || Some(cursor.text().ok()??.of(&self.fields));
        let pairs = std::iter::from_fn(|| next().zip(next()));
        Entry::from_pairs(pairs).expect("`fill` encodes a body and a type")
    }

    /// Returns the original record, with any trace context that was captured when it was enqueued.
    pub(super) fn to_record(&self) -> Record<'static> {
        let entry = self.entry();
        let mut record = Record::new(entry.message_type, entry.body)
            .key(entry.key)
            .correlation_id(entry.correlation_id);
        record.traceparent = entry.traceparent.map(Into::into);
        for (name, value) in Headers::new(entry.headers).iter().flatten() {
            record = record.header(name, value);
        }

        if let Route::Partition(p) = self.route {
            record = record.partition(p);
        }
        record.into_owned()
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

    /// Sends the result to the receipt and to the handler call, if there are any. Later calls have no effect.
    #[inline]
    pub(super) fn complete(&mut self, result: impl FnOnce() -> Result<StreamId>) {
        if self.receipt.is_some() || !self.output.is_empty() {
            self.report(result());
        }
    }

    /// A handler that holds the receipt decides itself what follows a loss.
    fn report(&mut self, result: Result<StreamId>) {
        let loss = result.clone().err();
        let receipt = self.receipt.take();
        let is_received = receipt.is_some_and(|receipt| receipt.try_send(result).is_ok());
        for output in self.output.drain(..) {
            output.complete(loss.as_ref().filter(|_| !is_received));
        }
    }

    /// Forgets a message whose `enqueue` call returns an error.
    pub(super) fn withdraw(&mut self) {
        self.receipt = None;
        for output in self.output.drain(..) {
            output.complete(None);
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
        for _ in 0..50 {
            pool.put(of(1000));
        }
        assert_eq!(pool.put.len(), 50);

        for _ in 0..50 {
            pool.put(of(1 << 20));
        }
        assert_eq!(pool.put.len(), 50, "large buffers should be discarded");
        for _ in 0..60 {
            pool.put(of(10));
        }
        assert_eq!(pool.put.len(), 100);

        for _ in 0..100 {
            assert!(pool.take().capacity() > 0);
        }
        assert_eq!(
            pool.take().capacity(),
            0,
            "an empty pool should create a new buffer"
        );

        for _ in 0..50 {
            pool.put(of(1 << 20));
        }
        assert!((10..=20).contains(&pool.put.len()), "{}", pool.put.len());
    }
}
