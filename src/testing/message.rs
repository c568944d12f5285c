//! Messages and batches that own their receive buffer.

use std::{
    fmt, slice,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::{
    base::fence::Fence,
    message::{Batch, Filter, Index, Message, MessageContext, SeenCancellation, SourceId},
    publisher::Record,
    wire::{
        Entry, MAX_REQUEST_BYTES, REQUEST_HEADER, ReplyStreamName, RequestHeader, StreamId, resp,
    },
};

/// The start of every test's clock, 2026-01-01T00:00:00Z. It is fixed, so that time windows are the same in each run.
pub(super) const START_MS: u64 = 1_767_225_600_000;

/// Returns a unique ID with the given time.
pub(super) fn next_id(ms: u64) -> StreamId {
    static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(1);
    StreamId::new(ms, NEXT_SEQUENCE.fetch_add(1, Relaxed))
}

/// A real requester has the same limit.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_hours(1);

/// Returns the header of a new request, whose timeout counts from the message's timestamp.
pub(super) fn request_header(timeout: Duration) -> RequestHeader {
    RequestHeader {
        stream: ReplyStreamName::new([0; _]),
        call: next_id(0).seq(),
        timeout_us: timeout.min(MAX_REQUEST_TIMEOUT).as_micros() as u64,
        start_us: None,
        is_fenced: false,
    }
}

/// A message to pass to a handler or a [`TestConsumer`](super::TestConsumer).
///
/// By default, it is the first attempt in partition 0, and both its topic and its consumer are named
/// `test`. IDs increase in order of creation. Their time is 2026-01-01T00:00:00Z, and a `TestConsumer` replaces it with
/// that of its [clock](super::TestConsumer::now).
///
/// ```
/// use streamlane::{Record, testing::TestMessage};
///
/// let order = Record::new("OrderPlaced", "2 x tea").key("ann").header("region", "eu");
/// let order = TestMessage::from_record(&order).with_attempt(3);
/// assert_eq!(order.message().key(), "ann");
/// assert_eq!(order.message().attempt(), 3);
/// ```
#[derive(Clone)]
#[must_use]
pub struct TestMessage {
    id: StreamId,
    /// If not, the ID takes the time of each delivery.
    has_fixed_time: bool,
    topic: Arc<str>,
    partition: u32,
    attempt: u32,
    fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// Built on first use, and discarded by every change.
    batch: OnceLock<Arc<TestBatch>>,
}

impl TestMessage {
    /// Creates a message from the arguments of [`Publisher::publish`](crate::Publisher::publish).
    pub fn new(key: impl AsRef<[u8]>, message_type: &str, body: impl AsRef<[u8]>) -> Self {
        Self::from_record(&Record::new(message_type, &body).key(&key))
    }

    /// Creates a [deletion](Record::deletion) of `key`.
    pub fn deletion(key: impl AsRef<[u8]>) -> Self {
        Self::from_record(&Record::deletion(key.as_ref()))
    }

    /// Creates a message from a record, such as a [typed value](Record::typed) or one with headers.
    ///
    /// # Panics
    ///
    /// Panics if the headers exceed their [limits](Record::header).
    pub fn from_record(record: &Record<'_>) -> Self {
        let mut headers = Vec::new();
        let entry = record.to_entry(&mut headers, None, usize::MAX);
        let entry = entry.expect("the headers should be within their limits");
        Self::from_entry(&entry, record.partition.unwrap_or(0))
    }

    /// Creates a [request](crate::testing#test-requests). After its delivery,
    /// [`TestConsumer::reply`](super::TestConsumer::reply) returns the caller's result.
    ///
    /// The timeout counts from the message's timestamp. For a request that has expired, set an older [ID](Self::with_id).
    ///
    /// # Panics
    ///
    /// Panics like [`from_record`](Self::from_record).
    pub fn request(record: &Record<'_>, timeout: Duration) -> Self {
        let mut text = [0; MAX_REQUEST_BYTES];
        let header = request_header(timeout).encode(&mut text);
        Self::from_record(&record.with_first_header(REQUEST_HEADER, header))
    }

    /// Creates a message that has only these [raw fields](Message::fields), like an entry that another application
    /// added with `XADD`.
    ///
    /// [`TestConsumer::with_settings`](super::TestConsumer::with_settings) reads the body, key and type from the fields
    /// that the topic names. Everywhere else, the standard field names apply.
    pub fn from_fields(
        fields: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Self {
        Self {
            id: next_id(START_MS),
            has_fixed_time: false,
            topic: "test".into(),
            partition: 0,
            attempt: 1,
            fields: fields
                .into_iter()
                .map(|(name, value)| (name.as_ref().into(), value.as_ref().into()))
                .collect(),
            batch: OnceLock::new(),
        }
    }

    pub(super) fn from_entry(entry: &Entry<'_>, partition: u32) -> Self {
        Self::from_fields(entry.pairs()).with_partition(partition)
    }

    /// Sets the stream ID, which also determines the [timestamp](Message::timestamp). A `TestConsumer` does not change it.
    ///
    /// # Panics
    ///
    /// Panics if `id` is `0-0`, which Redis does not allow.
    pub fn with_id(self, id: StreamId) -> Self {
        assert_ne!(id, StreamId::MIN, "the ID must be greater than 0-0");
        self.change(|m| {
            m.id = id;
            m.has_fixed_time = true;
        })
    }

    /// Gives the message an ID after those of all existing messages. Its time still follows the test's clock.
    pub(super) fn with_next_id(self) -> Self {
        self.change(|m| m.id = next_id(START_MS))
    }

    /// Returns the message as it is delivered at `now_ms`.
    pub(super) fn delivered_at(&self, now_ms: u64) -> Self {
        if self.has_fixed_time {
            return self.clone();
        }
        self.clone().with_id(StreamId::new(now_ms, self.id.seq()))
    }

    /// Sets the topic name. A `TestConsumer` uses its own topic instead.
    pub fn with_topic(self, topic: &str) -> Self {
        self.change(|m| m.topic = topic.into())
    }

    /// Sets the partition number.
    pub fn with_partition(self, partition: u32) -> Self {
        self.change(|m| m.partition = partition)
    }

    /// Sets the [delivery attempt](Message::attempt), which starts at 1.
    pub fn with_attempt(self, attempt: u32) -> Self {
        self.change(|m| m.attempt = attempt)
    }

    /// Appends a [raw field](Message::fields).
    pub fn with_field(self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Self {
        self.change(|m| m.fields.push((name.as_ref().into(), value.as_ref().into())))
    }

    /// Borrows the message as a handler receives it.
    pub fn message(&self) -> Message<'_> {
        let batch = self
            .batch
            .get_or_init(|| Arc::new(TestBatch::new(slice::from_ref(self))));
        Message::new(&batch.reply, &batch.index.records()[0], &batch.context)
    }

    /// Returns whether `next` can follow this message in a batch.
    pub(super) fn precedes(&self, next: &Self) -> bool {
        self.partition == next.partition && self.id < next.id
    }

    fn change(mut self, change: impl FnOnce(&mut Self)) -> Self {
        self.batch.take();
        change(&mut self);
        self
    }
}

impl fmt::Debug for TestMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let message = self.message();
        f.debug_struct("TestMessage")
            .field("id", &self.id)
            .field("partition", &self.partition)
            .field("key", &message.key())
            .field("message_type", &message.message_type())
            .field("body", &String::from_utf8_lossy(message.body()))
            .finish_non_exhaustive()
    }
}

/// A batch to pass to a batch handler.
///
/// A direct call does not check that the handler marks its messages with [`Batch::done`] or [`Batch::done_all`]. For that,
/// use [`TestConsumer::deliver_all`](super::TestConsumer::deliver_all).
#[must_use]
pub struct TestBatch {
    reply: Vec<u8>,
    index: Index,
    context: MessageContext,
}

impl TestBatch {
    /// Copies messages into a batch, which has the topic and attempt of the first message.
    ///
    /// # Panics
    ///
    /// Panics if there are no messages, their partitions differ or their IDs do not increase.
    pub fn new(messages: &[TestMessage]) -> Self {
        let messages: Vec<_> = messages.iter().collect();
        let first = messages.first().expect("a batch needs a message");
        assert!(
            messages.is_sorted_by(|a, b| a.precedes(b)),
            "a batch needs one partition and increasing IDs"
        );

        let reply = encode_reply(&messages);
        let mut index = Index::default();
        index
            .advance(&reply, StreamId::MIN, &Filter::default())
            .expect("the reply is valid");

        let context = MessageContext {
            topic: Arc::clone(&first.topic),
            source_id: SourceId::offline(),
            consumer: "test".into(),
            partition: first.partition,
            interrupt: Arc::default(),
            fence: Arc::new(Fence::never_expiring()),
            attempt: first.attempt.into(),
            cancellation: SeenCancellation::default(),
            generation: crate::message::Generation::default(),
            replay_id: None,
            retry_id: None,
            missing_history: Arc::default(),
            timeout: None,
            request_deadline_us: 0.into(),
            is_in_burst: false,
            outputs: None,
        };

        Self {
            reply,
            index,
            context,
        }
    }

    /// Borrows the batch as a handler receives it.
    pub fn batch(&self) -> Batch<'_> {
        Batch::new(&self.reply, self.index.records(), &self.context, &|_| {})
    }

    /// Makes [`Batch::check_cancelled`] and [`Message::check_cancelled`] fail, as during a shutdown.
    pub fn cancel(&self) {
        self.context.fence.expire();
    }
}

impl fmt::Debug for TestBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.batch().fmt(f)
    }
}

/// Encodes the reply to an `XREAD`.
pub(super) fn encode_reply(messages: &[&TestMessage]) -> Vec<u8> {
    let mut out = Vec::new();
    resp::command(&mut out, 1);
    resp::command(&mut out, 2);
    resp::arg(&mut out, b"test");
    resp::command(&mut out, messages.len());

    for message in messages {
        resp::command(&mut out, 2);
        resp::arg(&mut out, message.id.to_string().as_bytes());
        resp::command(&mut out, 2 * message.fields.len());
        for (name, value) in &message.fields {
            resp::arg(&mut out, name);
            resp::arg(&mut out, value);
        }
    }

    out
}
