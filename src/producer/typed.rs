//! Publishes values as JSON or with another codec, using thread-local serialization buffers.

use std::{cell::Cell, mem, ops::Range};

use serde::{Serialize, Serializer};

use super::{
    buffered::BufferedPublisher, builder::PublishTarget, context::PublishContext,
    dedicated::DedicatedPublisher, publisher::Publisher, record::Record,
};
use crate::{
    error::Result,
    message::{
        encode::{Encode, JsonEncoder, append_body},
        recycle_vec,
    },
    wire::StreamId,
};

/// Defines the message type under which a Rust type is published.
///
/// ```
/// use serde::Serialize;
/// use streamlane::producer::MessageType;
///
/// #[derive(Serialize)]
/// struct OrderPlaced<'a> {
///     id: u64,
///     customer: &'a str,
/// }
///
/// impl MessageType for OrderPlaced<'_> {
///     const MESSAGE_TYPE: &'static str = "OrderPlaced";
/// }
/// ```
///
/// Use [`WithType`] to choose the message type at run time, or for types without this trait.
pub trait MessageType {
    /// The name returned by [`Message::message_type`](crate::Message::message_type) and matched by
    /// [`filter`](crate::consumer::ConsumerBuilder::filter).
    const MESSAGE_TYPE: &'static str;
}

impl<T: MessageType + ?Sized> MessageType for &T {
    const MESSAGE_TYPE: &'static str = T::MESSAGE_TYPE;
}

/// A value paired with an explicit message type.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
/// use streamlane::producer::WithType;
///
/// publisher.publish_json("order-1", &WithType("OrderNoted", &["gift", "fragile"]))?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct WithType<'a, T: ?Sized>(
    /// The message type.
    pub &'a str,
    /// The value.
    pub &'a T,
);

impl<T: ?Sized> Clone for WithType<'_, T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T: ?Sized> Copy for WithType<'_, T> {}

impl<T: Serialize + ?Sized> Serialize for WithType<'_, T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.1.serialize(serializer)
    }
}

/// A value and its message type. Implemented for [`WithType`] and all [`MessageType`]s.
///
/// Implement it directly if the type depends on the value, as for the variants of an enum.
#[diagnostic::on_unimplemented(
    message = "`{Self}` has no message type",
    note = "implement `MessageType` for it, or wrap it in `WithType`"
)]
pub trait TypedMessage {
    /// The type that the codec encodes.
    type Value: ?Sized;

    /// Returns the message type and the value to encode.
    fn type_and_value(&self) -> (&str, &Self::Value);
}

impl<T: MessageType + ?Sized> TypedMessage for T {
    type Value = T;

    fn type_and_value(&self) -> (&str, &T) {
        (T::MESSAGE_TYPE, self)
    }
}

impl<T: ?Sized> TypedMessage for WithType<'_, T> {
    type Value = T;

    fn type_and_value(&self) -> (&str, &T) {
        (self.0, self.1)
    }
}

impl Publisher {
    /// Serializes a value as JSON, publishes it and returns its stream ID.
    ///
    /// The value must implement [`MessageType`] or be wrapped in [`WithType`]. Blocks like
    /// [`publish`](Self::publish) and does not allocate in steady state.
    ///
    /// To set headers or other options, use [`Scratch::encode_json`](crate::message::Scratch::encode_json)
    /// with [`message`](Self::message).
    ///
    /// ```no_run
    /// # use serde::Serialize;
    /// # use streamlane::producer::MessageType;
    /// # #[derive(Serialize)] struct OrderPlaced<'a> { id: u64, customer: &'a str }
    /// # impl MessageType for OrderPlaced<'_> { const MESSAGE_TYPE: &'static str = "OrderPlaced"; }
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("orders")?;
    /// publisher.publish_json("order-1", &OrderPlaced { id: 1, customer: "Ada" })?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails like [`publish`](Self::publish). If serialization fails, as for NaN or infinity, returns
    /// [`ErrorKind::Argument`](crate::ErrorKind::Argument) and sends nothing.
    ///
    /// # Panics
    ///
    /// Panics if the value's `Serialize` implementation panics. Nothing is sent, and other callers
    /// are unaffected.
    pub fn publish_json<V>(&self, key: impl AsRef<[u8]>, value: &V) -> Result<StreamId>
    where
        V: TypedMessage<Value: Serialize> + ?Sized,
    {
        self.publish_with(&JsonEncoder, key, value)
    }

    /// Like [`publish_json`](Self::publish_json), with another [codec](crate::guide::codecs).
    ///
    /// # Errors
    ///
    /// See [`publish_json`](Self::publish_json).
    pub fn publish_with<V>(
        &self,
        codec: &impl Encode<V::Value>,
        key: impl AsRef<[u8]>,
        value: &V,
    ) -> Result<StreamId>
    where
        V: TypedMessage + ?Sized,
    {
        with_record(codec, key.as_ref(), value, |m| {
            let m = m.map_err(|e| self.context().reject(e))?;
            Ok(self.send(m)?.id)
        })
    }

    /// Like [`publish_batch`](Self::publish_batch), for pairs of a key and a value to serialize as
    /// JSON.
    ///
    /// All values are serialized before sending starts. A serialization error fails only that
    /// value.
    ///
    /// # Panics
    ///
    /// Panics if a `Serialize` implementation panics. Nothing is sent.
    #[must_use = "individual values may have failed"]
    pub fn publish_json_batch<K, V>(&self, values: &[(K, V)]) -> Vec<Result<StreamId>>
    where
        K: AsRef<[u8]>,
        V: TypedMessage<Value: Serialize>,
    {
        self.publish_batch_with(&JsonEncoder, values)
    }

    /// Like [`publish_json_batch`](Self::publish_json_batch), with another [codec](crate::guide::codecs).
    #[must_use = "individual values may have failed"]
    pub fn publish_batch_with<K, V>(
        &self,
        codec: &impl Encode<V::Value>,
        values: &[(K, V)],
    ) -> Vec<Result<StreamId>>
    where
        K: AsRef<[u8]>,
        V: TypedMessage,
    {
        let mut results = Vec::new();
        BodyBuffers::with_local(|buffers| {
            buffers.publish_all(
                codec,
                values,
                self.context(),
                &mut results,
                |messages, results| {
                    *results = self.publish_batch(messages);
                },
            );
        });
        results
    }
}

impl DedicatedPublisher {
    /// Serializes a value as JSON, publishes it and returns its stream ID.
    ///
    /// # Errors
    ///
    /// See [`Publisher::publish_json`](crate::Publisher::publish_json).
    ///
    /// # Panics
    ///
    /// Panics if the value's `Serialize` implementation panics. Nothing is sent.
    pub fn publish_json<V>(&mut self, key: impl AsRef<[u8]>, value: &V) -> Result<StreamId>
    where
        V: TypedMessage<Value: Serialize> + ?Sized,
    {
        self.publish_with(&JsonEncoder, key, value)
    }

    /// Like [`publish_json`](Self::publish_json), with another [codec](crate::guide::codecs).
    ///
    /// # Errors
    ///
    /// See [`publish_json`](Self::publish_json).
    pub fn publish_with<V>(
        &mut self,
        codec: &impl Encode<V::Value>,
        key: impl AsRef<[u8]>,
        value: &V,
    ) -> Result<StreamId>
    where
        V: TypedMessage + ?Sized,
    {
        with_record(codec, key.as_ref(), value, |m| {
            let m = m.map_err(|e| self.context().reject(e))?;
            Ok(self.send(m)?.id)
        })
    }

    /// Publishes several values as JSON. See
    /// [`Publisher::publish_json_batch`](crate::Publisher::publish_json_batch).
    ///
    /// # Panics
    ///
    /// Panics if a `Serialize` implementation panics. Nothing is sent.
    #[must_use = "individual values may have failed"]
    pub fn publish_json_batch<K, V>(&mut self, values: &[(K, V)]) -> Vec<Result<StreamId>>
    where
        K: AsRef<[u8]>,
        V: TypedMessage<Value: Serialize>,
    {
        self.publish_batch_with(&JsonEncoder, values)
    }

    /// Like [`publish_json_batch`](Self::publish_json_batch), with another [codec](crate::guide::codecs).
    #[must_use = "individual values may have failed"]
    pub fn publish_batch_with<K, V>(
        &mut self,
        codec: &impl Encode<V::Value>,
        values: &[(K, V)],
    ) -> Vec<Result<StreamId>>
    where
        K: AsRef<[u8]>,
        V: TypedMessage,
    {
        let mut results = Vec::with_capacity(values.len());
        self.publish_batch_into_with(codec, values, &mut results);
        results
    }

    /// Like [`publish_json_batch`](Self::publish_json_batch), but appends to `results`. Does not
    /// allocate in steady state.
    ///
    /// # Panics
    ///
    /// Panics if a `Serialize` implementation panics. Nothing is sent.
    pub fn publish_json_batch_into<K, V>(
        &mut self,
        values: &[(K, V)],
        results: &mut Vec<Result<StreamId>>,
    ) where
        K: AsRef<[u8]>,
        V: TypedMessage<Value: Serialize>,
    {
        self.publish_batch_into_with(&JsonEncoder, values, results);
    }

    /// Like [`publish_json_batch_into`](Self::publish_json_batch_into), with another [codec](crate::guide::codecs).
    pub fn publish_batch_into_with<K, V>(
        &mut self,
        codec: &impl Encode<V::Value>,
        values: &[(K, V)],
        results: &mut Vec<Result<StreamId>>,
    ) where
        K: AsRef<[u8]>,
        V: TypedMessage,
    {
        let context = self.context().clone();
        BodyBuffers::with_local(|buffers| {
            buffers.publish_all(codec, values, &context, results, |messages, results| {
                self.publish_batch_into(messages, results);
            });
        });
    }
}

impl BufferedPublisher {
    /// Serializes a value as JSON on the calling thread and [enqueues](Self::enqueue) it.
    ///
    /// The value must implement [`MessageType`] or be wrapped in [`WithType`]. Does not allocate in
    /// steady state. To set headers or use another enqueue method, serialize with
    /// [`Scratch::encode_json`](crate::message::Scratch::encode_json).
    ///
    /// # Errors
    ///
    /// Fails like [`enqueue`](Self::enqueue). If serialization fails, as for NaN or infinity, returns
    /// [`ErrorKind::Argument`](crate::ErrorKind::Argument) and queues nothing.
    ///
    /// # Panics
    ///
    /// Panics if the value's `Serialize` implementation panics. Nothing is queued.
    pub fn enqueue_json<V>(&self, key: impl AsRef<[u8]>, value: &V) -> Result<()>
    where
        V: TypedMessage<Value: Serialize> + ?Sized,
    {
        self.enqueue_with(&JsonEncoder, key, value)
    }

    /// Like [`enqueue_json`](Self::enqueue_json), with another [codec](crate::guide::codecs).
    ///
    /// # Errors
    ///
    /// See [`enqueue_json`](Self::enqueue_json).
    pub fn enqueue_with<V>(
        &self,
        codec: &impl Encode<V::Value>,
        key: impl AsRef<[u8]>,
        value: &V,
    ) -> Result<()>
    where
        V: TypedMessage + ?Sized,
    {
        with_record(codec, key.as_ref(), value, |m| {
            self.enqueue(m.map_err(|e| self.context().reject(e))?)
        })
    }
}

/// Calls `send` with a record of the encoded value, or with the encoding error.
pub(super) fn with_record<V: TypedMessage + ?Sized, R>(
    codec: &impl Encode<V::Value>,
    key: &[u8],
    value: &V,
    send: impl FnOnce(Result<&Record<'_>>) -> Result<R>,
) -> Result<R> {
    BodyBuffers::with_local(|buffers| {
        buffers.bodies.clear();
        let (message_type, value) = value.type_and_value();
        let encoded = append_body(codec, value, &mut buffers.bodies);
        let record = Record::new(message_type, &buffers.bodies).key(key);
        send(encoded.map(|()| &record))
    })
}

/// Larger buffers are freed after use.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

thread_local! {
    static BODY_BUFFERS: Cell<BodyBuffers> = const { Cell::new(BodyBuffers::new()) };
}

/// Reusable per-thread serialization buffers.
#[derive(Default)]
struct BodyBuffers {
    bodies: Vec<u8>,
    /// The range of each body, or `None` if serialization failed.
    spans: Vec<Option<Range<usize>>>,
    /// Empty between calls; only the allocation is reused.
    messages: Vec<Record<'static>>,
}

impl BodyBuffers {
    const fn new() -> Self {
        Self {
            bodies: Vec::new(),
            spans: Vec::new(),
            messages: Vec::new(),
        }
    }

    /// Takes the thread's buffers for one call, so that a `Serialize` implementation can safely
    /// publish or panic.
    fn with_local<R>(call: impl FnOnce(&mut Self) -> R) -> R {
        // Thread-locals may be unavailable during thread exit.
        let mut buffers = BODY_BUFFERS.try_with(Cell::take).unwrap_or_default();
        let result = call(&mut buffers);
        if buffers.capacity() <= MAX_RETAINED_BYTES {
            let _ = BODY_BUFFERS.try_with(|b| b.set(buffers));
        }
        result
    }

    fn capacity(&self) -> usize {
        self.bodies.capacity()
            + self.spans.capacity() * size_of::<Option<Range<usize>>>()
            + self.messages.capacity() * size_of::<Record<'_>>()
    }

    /// Serializes and publishes `values`, merging serialization errors into `results` in input
    /// order.
    fn publish_all<K: AsRef<[u8]>, V: TypedMessage>(
        &mut self,
        codec: &impl Encode<V::Value>,
        values: &[(K, V)],
        context: &PublishContext,
        results: &mut Vec<Result<StreamId>>,
        publish: impl FnOnce(&[Record<'_>], &mut Vec<Result<StreamId>>),
    ) {
        self.bodies.clear();
        self.spans.clear();
        let (mut errors, first) = (Vec::new(), results.len());
        for (_, value) in values {
            let start = self.bodies.len();
            let written = append_body(codec, value.type_and_value().1, &mut self.bodies);
            self.spans.push(match written {
                Ok(()) => Some(start..self.bodies.len()),
                Err(e) => {
                    errors.push(context.reject(e));
                    None
                }
            });
        }
        let mut messages = recycle_vec(mem::take(&mut self.messages));
        for ((key, value), span) in values.iter().zip(&self.spans) {
            if let Some(span) = span.clone() {
                let body = &self.bodies[span];
                messages.push(Record::new(value.type_and_value().0, body).key(key));
            }
        }
        publish(&messages, results);
        self.messages = recycle_vec(messages);
        if !errors.is_empty() {
            let published = results.split_off(first);
            let (mut published, mut errors) = (published.into_iter(), errors.into_iter());
            results.extend(self.spans.iter().filter_map(|span| match span {
                Some(_) => published.next(),
                None => errors.next().map(Err),
            }));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_reused_unless_oversized() {
        let grown = |additional: usize| {
            BodyBuffers::with_local(|b| b.bodies.reserve(additional));
            BodyBuffers::with_local(|b| b.capacity())
        };
        assert!(grown(1000) >= 1000);
        assert_eq!(grown(MAX_RETAINED_BYTES + 1), 0);
        let within = BodyBuffers::with_local(|outer| {
            outer.bodies.extend_from_slice(b"half a bo");
            BodyBuffers::with_local(|inner| inner.bodies.len())
        });
        assert_eq!(within, 0, "a nested call should get separate buffers");
        BodyBuffers::with_local(|b| b.bodies.reserve(1000));
        let fails = || BodyBuffers::with_local(|_| panic!("serializing"));
        crate::runtime::unwind::catch(fails).unwrap_err();
        assert_eq!(BodyBuffers::with_local(|b| b.capacity()), 0);
    }
}
