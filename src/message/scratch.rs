//! Buffers for JSON encoding and decoding.
//!
//! Bodies are copied before decoding, because in-place parsing would corrupt the arena for
//! redelivery. The copy costs much less than the parse.

use std::{
    any::type_name, cell::Cell, error::Error as StdError, fmt, marker::PhantomData, mem, ops::Range,
};

use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, DeserializeSeed},
};
use simd_json::{Buffers, Tape, fill_tape_padded};

use super::{
    decode_error::redact,
    encode::{Encode, JsonEncoder, MAX_DEPTH, append_body},
    tape::{TapeValue, correct_floats},
};
use crate::{
    error::{Error, ErrorKind, Result},
    wire::StreamId,
};

/// The JSON [`Codec`](crate::handler::Codec), for any type that implements [`Deserialize`].
///
/// Strings can be borrowed even if they contain escapes. Working memory is reused between documents
/// and is not shared with clones.
///
/// Every document that `serde_json` decodes is decoded to the same value. simd-json is the fast path. If it fails or
/// may be inexact, the document is decoded again with `serde_json`, so `Deserialize` can run twice.
///
/// To limit memory, only `serde_json` decodes a document that has over 1 MiB outside its strings, not counting
/// whitespace. It cannot borrow a string with escapes, so use `Cow<str>` for such documents.
///
/// Values must be nested less than 128 levels deep. Decoding errors never quote the body, so they omit the text of a
/// custom `Deserialize` error.
///
/// Send exact decimals as strings. Even with the `arbitrary_precision` feature of `serde_json`, a number such as
/// 1234.123456789012345678 is rounded if its message also has a borrowed string with an escape, or a float in a tagged enum.
///
/// # Examples
///
/// Create it with `Json::default()`. An [adapter](crate::handler#codecs-and-adapters) passes its values to a handler.
///
/// ```
/// use streamlane::message::{Json, Scratch};
///
/// let mut scratch = Scratch::default();
/// assert_eq!(scratch.encode(&Json::default(), &[1, 2])?, b"[1,2]");
/// # Ok::<(), streamlane::Error>(())
/// ```
pub struct Json {
    buffers: Buffers,
    tape: Tape<'static>,
}

impl Default for Json {
    fn default() -> Self {
        Self {
            buffers: Buffers::with_max_depth(128, MAX_DEPTH),
            tape: Tape(Vec::new()),
        }
    }
}

impl Clone for Json {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl fmt::Debug for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Json")
    }
}

/// Buffers up to this capacity are always kept.
const MAX_RETAINED_CAPACITY: usize = 1 << 18;

/// Returns whether a buffer should be freed, so that one large document does not pin memory.
fn is_oversized(capacity: usize, used: usize) -> bool {
    capacity > MAX_RETAINED_CAPACITY && capacity / 8 > used
}

/// The most bytes outside strings that simd-json receives. It reserves up to 36 bytes for each.
const MAX_STRUCTURE_BYTES: usize = 1 << 20;

/// Returns the bytes of `json` that are neither in a string nor whitespace. The JSON may be invalid.
fn structure(json: &[u8]) -> impl Iterator<Item = &u8> {
    let mut in_string = false;
    let mut is_escaped = false;
    json.iter().filter(move |byte| {
        in_string ^= **byte == b'"' && !is_escaped;
        is_escaped = **byte == b'\\' && !is_escaped;
        !in_string && !matches!(byte, b' ' | b'\t' | b'\n' | b'\r')
    })
}

/// Returns whether `json` is too large for simd-json.
#[cold]
fn has_large_structure(json: &[u8]) -> bool {
    structure(json).nth(MAX_STRUCTURE_BYTES).is_some()
}

/// Returns whether the decoders would reject the depth of `json`.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn is_too_deep(json: &[u8]) -> bool {
    let mut depth = 0_usize;
    structure(json).any(|byte| {
        match byte {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth = depth.saturating_sub(1),
            _ => {}
        }
        depth > MAX_DEPTH
    })
}

impl Json {
    /// Copies `json` into `text` and decodes it. Does not allocate once the buffers are large
    /// enough.
    ///
    /// `original` returns the bytes of `json` for the `serde_json` fallback to borrow from.
    pub(crate) fn parse<'t, S: DeserializeSeed<'t> + Copy>(
        &mut self,
        seed: S,
        json: &[u8],
        text: &'t mut Vec<u8>,
        original: impl FnOnce() -> &'t [u8],
    ) -> serde_json::Result<S::Value> {
        if json.len() > MAX_STRUCTURE_BYTES && has_large_structure(json) {
            return fall_back(seed, original(), None);
        }

        text.clear();
        text.extend_from_slice(json);

        // The SIMD parser reads past the end of the input.
        text.resize(json.len() + simd_json::INPUT_PADDING, 0);

        let mut tape = mem::replace(&mut self.tape, Tape(Vec::new())).reset();
        let filled = fill_tape_padded(text, json.len(), &mut self.buffers, &mut tape);
        let filled = filled.is_ok() && correct_floats(&mut tape, json);

        let inexact = &Cell::new(false);
        let value = match (filled, &tape.0[..]) {
            (true, [node, rest @ ..]) => seed
                .deserialize(TapeValue {
                    node,
                    rest,
                    inexact,
                })
                .ok(),
            _ => None,
        };

        let nodes = tape.0.len();
        self.tape = tape.reset();
        if is_oversized(self.tape.0.capacity(), nodes) {
            *self = Self::default();
        }

        match value {
            Some(value) if !inexact.get() => Ok(value),
            value => fall_back(seed, original(), value),
        }
    }
}

/// Fails if the value contains NaN or infinity, or is nested 128 levels deep.
impl<V: Serialize + ?Sized> Encode<V> for Json {
    fn encode(&self, value: &V, out: &mut Vec<u8>) -> Result<(), Box<dyn StdError + Send + Sync>> {
        JsonEncoder.encode(value, out)
    }
}

/// Reusable buffers for encoding bodies and decoding JSON. See
/// [`Message::decode_json`](crate::Message::decode_json).
#[derive(Default)]
pub struct Scratch {
    json: Json,
    text: Vec<u8>,
    /// An unmodified copy of the document, made only for the `serde_json` fallback.
    original: Vec<u8>,
    /// The location of each body of a batch in `text`.
    bodies: Vec<Range<usize>>,
}

impl fmt::Debug for Scratch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scratch")
            .field("capacity", &self.text.capacity())
            .finish_non_exhaustive()
    }
}

thread_local! {
    static LOCAL_SCRATCH: Cell<Option<Box<Scratch>>> = const { Cell::new(None) };
}

impl Scratch {
    /// Returns the capacity of the larger copy of a document.
    #[inline]
    fn capacity(&self) -> usize {
        self.text.capacity().max(self.original.capacity())
    }

    /// Lends the thread's buffers to `call`. Nested calls and exiting threads get new ones.
    pub(crate) fn with_local<R>(call: impl FnOnce(&mut Self) -> R) -> R {
        let mut scratch = LOCAL_SCRATCH
            .try_with(Cell::take)
            .ok()
            .flatten()
            .unwrap_or_default();
        let result = call(&mut scratch);
        if scratch.capacity() <= MAX_RETAINED_CAPACITY {
            let _ = LOCAL_SCRATCH.try_with(|cell| cell.set(Some(scratch)));
        }
        result
    }

    /// Decodes a copy of `json`. Does not allocate once the buffers are large enough.
    pub(crate) fn decode<'s, T: Deserialize<'s>>(
        &'s mut self,
        json: &[u8],
    ) -> serde_json::Result<T> {
        self.decode_seed(PhantomData, json)
    }

    /// Like [`decode`](Self::decode), for a value that needs more input than the document.
    pub(crate) fn decode_seed<'s, S: DeserializeSeed<'s> + Copy>(
        &'s mut self,
        seed: S,
        json: &[u8],
    ) -> serde_json::Result<S::Value> {
        if is_oversized(self.capacity(), json.len()) {
            self.text = Vec::new();
            self.original = Vec::new();
        }
        let original = &mut self.original;
        self.json.parse(seed, json, &mut self.text, move || {
            json.clone_into(original);
            original
        })
    }

    /// Encodes `value` with a [codec](crate::guide::publishing#message-types-and-codecs), for use as the body of a message.
    ///
    /// Does not allocate once the buffer is large enough.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`](crate::ErrorKind::Argument) if the codec fails.
    pub fn encode<T: ?Sized>(&mut self, codec: &impl Encode<T>, value: &T) -> Result<&[u8]> {
        self.text.clear();
        append_body(codec, value, &mut self.text)?;
        Ok(&self.text)
    }

    /// Like [`encode`](Self::encode), for the bodies of a batch. Returns them in the order of `values`.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let publisher = streamlane::Streams::connect("redis://127.0.0.1:6379")?.publisher("ticks")?;
    /// # use streamlane::{Record, message::{Json, Scratch}};
    /// let json = Json::default();
    /// let mut scratch = Scratch::default();
    /// let bodies = scratch.encode_batch(&json, &[101.5, 101.7])?;
    /// let records: Vec<_> = bodies.map(|body| Record::new("Tick", body).key("EURUSD")).collect();
    /// for result in publisher.send_batch(&records) {
    ///     result?;
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`](crate::ErrorKind::Argument) if the codec fails for any value.
    pub fn encode_batch<T, C: Encode<T>>(
        &mut self,
        codec: &C,
        values: &[T],
    ) -> Result<impl ExactSizeIterator<Item = &[u8]> + use<'_, T, C>> {
        self.text.clear();
        self.bodies.clear();
        for value in values {
            let start = self.text.len();
            append_body(codec, value, &mut self.text)?;
            self.bodies.push(start..self.text.len());
        }
        Ok(self.bodies.iter().map(|body| &self.text[body.clone()]))
    }
}

/// Clears a vector and changes its element lifetime. In-place `collect` reuses the allocation
/// because the layouts match.
pub(crate) fn recycle_vec<A, B>(mut values: Vec<A>) -> Vec<B> {
    values.clear();
    let none = |_| unreachable!("the vector is empty");
    values.into_iter().map(none).collect()
}

/// Decodes with `serde_json`. `inexact` is the result of the fast path, which alone can borrow escaped strings.
#[cold]
fn fall_back<'t, S: DeserializeSeed<'t>>(
    seed: S,
    json: &'t [u8],
    inexact: Option<S::Value>,
) -> serde_json::Result<S::Value> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let value = seed.deserialize(&mut parser);
    value
        .and_then(|value| parser.end().map(|()| value))
        .or_else(|e| inexact.ok_or_else(|| describe(&e, type_name::<S::Value>())))
}

/// Decodes a small document without buffers. An error does not contain the document.
pub(crate) fn decode_owned<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(json).map_err(|e| describe(&e, type_name::<T>()))
}

/// Decodes the JSON body of the entry `id`, outside a handler.
pub(crate) fn decode_entry<T: DeserializeOwned>(id: StreamId, body: &[u8]) -> Result<T> {
    Scratch::default().decode(body).map_err(|e| {
        let description = format!("entry {id}: cannot decode JSON of {} bytes", body.len());
        Error::new(ErrorKind::Malformed, "decode", description).with_source(e)
    })
}

/// Adds the target type to an error and removes the contents of the document.
fn describe(error: &serde_json::Error, target: &str) -> serde_json::Error {
    let mut text = error.to_string();
    if error.is_data() {
        let position = format!(" at line {} column {}", error.line(), error.column());
        text = match text.strip_suffix(&position) {
            Some(message) => redact(message) + &position,
            None => redact(&text),
        };
    }
    serde::de::Error::custom(format_args!("decoding {target}: {text}"))
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize, PartialEq, Debug)]
    struct Order<'a> {
        id: u64,
        customer: &'a str,
    }

    #[test]
    fn oversized_buffers_are_released() {
        let mut scratch = Scratch::default();
        let large = format!("[{}0]", "0,".repeat(3 * MAX_RETAINED_CAPACITY / 2));
        let capacities = |s: &Scratch| [s.text.capacity(), s.json.tape.0.capacity()];
        for _ in 0..2 {
            let _: Vec<u8> = scratch.decode(large.as_bytes()).unwrap();
            assert!(
                capacities(&scratch)
                    .iter()
                    .all(|n| *n > 3 * MAX_RETAINED_CAPACITY / 2),
                "buffers in use should be kept"
            );
        }

        let half = format!("[{}0]", "0,".repeat(3 * MAX_RETAINED_CAPACITY / 4));
        let _: Vec<u8> = scratch.decode(half.as_bytes()).unwrap();
        assert!(
            capacities(&scratch)
                .iter()
                .all(|n| *n > 3 * MAX_RETAINED_CAPACITY / 2),
            "buffers should be kept for a similar size"
        );

        let _: Vec<u8> = scratch.decode(b"[1]").unwrap();
        assert!(
            capacities(&scratch)
                .iter()
                .all(|n| *n <= MAX_RETAINED_CAPACITY)
        );
    }

    #[test]
    fn large_structure_gets_no_tape() {
        for (item, is_valid) in [("0,", true), (r#""","#, true), ("0 ", false), ("]", false)] {
            let json = format!("[{}0]", item.repeat(2 << 20));
            let mut scratch = Scratch::default();
            let items = scratch.decode::<Vec<serde::de::IgnoredAny>>(json.as_bytes());
            assert_eq!(items.is_ok(), is_valid, "{item}");
            assert_eq!(scratch.json.tape.0.capacity(), 0, "{item}");

            scratch.decode::<u8>(b"1").unwrap();
            assert!(scratch.original.capacity() <= MAX_RETAINED_CAPACITY);
        }
    }

    #[test]
    fn large_string_with_escapes_is_borrowed() {
        let text = r#"[0,"\"#.repeat(1 << 19);
        let json = serde_json::to_vec(&text).unwrap();
        assert!(Scratch::default().decode::<&str>(&json).unwrap() == text);
    }

    #[test]
    fn escaped_strings_are_borrowed_and_input_is_unchanged() {
        let json = br#"{"id":1,"customer":"A\"B\u00e9"}"#.to_vec();
        let before = json.clone();
        let mut scratch = Scratch::default();
        for _ in 0..2 {
            let order: Order<'_> = scratch.decode(&json).unwrap();
            assert_eq!(
                order,
                Order {
                    id: 1,
                    customer: "A\"Bé"
                }
            );
        }
        assert_eq!(json, before);
    }

    #[test]
    fn decode_succeeds_after_invalid_document() {
        let mut scratch = Scratch::default();
        for bad in [&b"{"[..], b"", b"\xff", br#"{"id":"x"}"#, b"[1,2"] {
            assert!(scratch.decode::<Order<'_>>(bad).is_err());
            let good = br#"{"id":2,"customer":""}"#;
            let order: Order<'_> = scratch.decode(good).unwrap();
            assert_eq!(order.id, 2);
        }
    }

    #[test]
    fn recycled_vector_keeps_allocation() {
        let text = "x".to_owned();
        let mut values: Vec<&str> = Vec::with_capacity(100);
        values.push(&text);
        let at = values.as_ptr();
        let capacity = values.capacity();
        let values: Vec<&'static str> = recycle_vec(values);
        assert_eq!((values.as_ptr(), values.capacity()), (at, capacity));
        assert!(values.is_empty());
    }
}
