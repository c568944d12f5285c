//! The trait for decoding message bodies.

use std::marker::PhantomData;

use serde::Deserialize;

use super::failure::HandlerResult;
use crate::message::Json;
#[cfg(feature = "msgpack")]
use crate::message::MessagePack;

/// Decodes message bodies into values of type `V`, which may borrow from the body for `'a`.
///
/// [`Json`] is built in. To add a format, implement this trait for the values it can decode, and
/// pass it to [`typed`](super::typed), [`typed_owned`](super::typed_owned) or [`typed_batch`](super::typed_batch):
///
/// ```
/// use streamlane::HandlerResult;
/// use streamlane::handler::Codec;
///
/// /// A type that can be parsed from a `name=value` body.
/// trait FromLine<'a>: Sized {
///     fn from_line(name: &'a str, value: &'a str) -> Option<Self>;
/// }
///
/// #[derive(Clone)]
/// struct Lines;
///
/// impl<'a, V: FromLine<'a>> Codec<'a, V> for Lines {
///     fn decode(&mut self, body: &'a [u8], _: &'a mut Vec<u8>) -> HandlerResult<V> {
///         let (name, value) = std::str::from_utf8(body)?.split_once('=').ok_or("no '='")?;
///         Ok(V::from_line(name, value).ok_or("invalid value")?)
///     }
/// }
/// ```
///
/// For a serde format, use the bound `V: Deserialize<'a>`. To publish in the same format, also
/// implement [`Encode`](crate::publisher::Encode).
pub trait Codec<'a, V> {
    /// Decodes one body. Each handler has its own codec, so `self` can hold reusable state.
    ///
    /// The value may borrow from `body`, or from the scratch buffer for formats that decompress or
    /// decode in place. The buffer starts empty and keeps its capacity between calls, so decoding
    /// need not allocate in steady state.
    ///
    /// # Errors
    ///
    /// An error returned with `?` is an ordinary failure of this message, wrapped in
    /// [`ErrorKind::Malformed`](crate::ErrorKind::Malformed). Like a handler, a codec can request
    /// another action, such as [`or_block`](crate::OrAction::or_block) when a schema registry is
    /// unreachable.
    ///
    /// # Panics
    ///
    /// A panic is caught and treated as an ordinary failure of this message. The codec is then
    /// replaced: with a clone in a batch handler, and otherwise by recreating the handler.
    fn decode(&mut self, body: &'a [u8], scratch: &'a mut Vec<u8>) -> HandlerResult<V>;

    /// Returns the size of `body` after decompression, or 0 if it is not compressed. Default: 0.
    ///
    /// [`typed_batch`](super::typed_batch) keeps all values of a batch in memory, and uses this size to end a batch early.
    fn decompressed_len(&self, _body: &[u8]) -> usize {
        0
    }
}

impl<'a, V: Deserialize<'a>> Codec<'a, V> for Json {
    fn decode(&mut self, body: &'a [u8], scratch: &'a mut Vec<u8>) -> HandlerResult<V> {
        Ok(self.parse(PhantomData, body, scratch, || body)?)
    }
}

#[cfg(feature = "msgpack")]
impl<'a, V: Deserialize<'a>> Codec<'a, V> for MessagePack {
    fn decode(&mut self, body: &'a [u8], scratch: &'a mut Vec<u8>) -> HandlerResult<V> {
        Ok(self.parse(body, scratch)?)
    }

    fn decompressed_len(&self, body: &[u8]) -> usize {
        Self::declared_len(body)
    }
}
