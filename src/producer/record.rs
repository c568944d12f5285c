//! A message to publish.

use std::{fmt, time::Duration};

use smallvec::SmallVec;

use super::marker::Dedupe;
use crate::{
    error::{Error, ErrorKind, Result},
    wire::{self, Entry, MAX_ATTEMPTS_LEN},
};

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

    /// Suppresses duplicates with the same `id` for `ttl`. See
    /// [`PublishBuilder::dedupe`](super::PublishBuilder::dedupe) for the limits.
    ///
    /// In a batch, collect [`PublishAck`](super::PublishAck) results
    /// to see which messages were duplicates. Buffered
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

    /// Builds the entry, encoding its headers into `headers`. Fails if it exceeds `limit` bytes.
    #[inline(always)]
    pub(crate) fn to_entry<'e>(
        &'e self,
        headers: &'e mut Vec<u8>,
        current_trace: Option<&'e [u8]>,
        limit: usize,
    ) -> Result<Entry<'e>> {
        headers.clear();
        match self.max_attempts {
            None => wire::pack(headers, self.headers.iter().copied()),
            Some(attempts) => pack_with_max_attempts(headers, self, attempts),
        }?;
        let entry = Entry {
            body: self.body,
            message_type: self.message_type,
            key: self.key,
            correlation_id: self.correlation_id,
            traceparent: self.traceparent.or(current_trace),
            headers,
        };
        let size = entry.size();
        if size > limit {
            let reason = format!("the message has {size} bytes; max_message_bytes is {limit}");
            return Err(Error::new(ErrorKind::TooLarge, "publish", reason));
        }
        Ok(entry)
    }

    /// Returns the approximate size in bytes, excluding headers.
    pub(crate) fn size(&self) -> usize {
        let traceparent = self.traceparent.unwrap_or_default();
        let parts = [self.body, self.message_type, self.key, self.correlation_id];
        parts.iter().map(|part| part.len()).sum::<usize>() + traceparent.len()
    }
}

/// Encodes the headers with the attempt limit first, so that it overrides a user header of the same
/// name.
fn pack_with_max_attempts(out: &mut Vec<u8>, m: &Record<'_>, attempts: u32) -> Result<()> {
    let mut buf = [0; MAX_ATTEMPTS_LEN];
    let cap = wire::max_attempts(attempts, &mut buf);
    wire::pack(out, [cap].into_iter().chain(m.headers.iter().copied()))
}

/// Shows only the type and body length, because keys and bodies may contain personal data.
impl fmt::Debug for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field(
                "message_type",
                &self.message_type.escape_ascii().to_string(),
            )
            .field("body_len", &self.body.len())
            .finish_non_exhaustive()
    }
}
