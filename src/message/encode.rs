//! The trait for encoding message bodies.

use std::error::Error as StdError;

use serde::Serialize;

use super::finite::Finite;
use crate::error::{Error, ErrorKind, Result};

/// Encodes values of type `V` as message bodies. [`Codec`](crate::handler::Codec) decodes them.
///
/// Pass an implementation to [`Scratch::encode`](crate::message::Scratch::encode).
///
/// ```
/// struct LittleEndian;
///
/// impl streamlane::publisher::Encode<u64> for LittleEndian {
///     fn encode(&self, value: &u64, out: &mut Vec<u8>) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///         out.extend(value.to_le_bytes());
///         Ok(())
///     }
/// }
/// ```
pub trait Encode<V: ?Sized> {
    /// Appends the encoded value to `out`.
    ///
    /// `out` may already hold other bodies, which must not be changed.
    ///
    /// # Errors
    ///
    /// `Scratch` discards any partial output, and returns the error as the source of an
    /// [`ErrorKind::Argument`].
    fn encode(&self, value: &V, out: &mut Vec<u8>) -> Result<(), Box<dyn StdError + Send + Sync>>;
}

/// Encodes like [`Json`](super::Json), without allocating its decode buffers.
///
/// Uses `serde_json`, which takes about two thirds of the time of `simd_json` for numbers and short
/// strings.
pub(crate) struct JsonEncoder;

impl<V: Serialize + ?Sized> Encode<V> for JsonEncoder {
    fn encode(&self, value: &V, out: &mut Vec<u8>) -> Result<(), Box<dyn StdError + Send + Sync>> {
        Ok(serde_json::to_writer(out, &Finite(value))?)
    }
}

/// Appends the encoded value, leaving `out` unchanged on error.
pub(crate) fn append_body<V: ?Sized>(
    codec: &impl Encode<V>,
    value: &V,
    out: &mut Vec<u8>,
) -> Result<()> {
    let start = out.len();
    codec.encode(value, out).map_err(|e| {
        out.truncate(start);
        Error::new(ErrorKind::Argument, "encode", "cannot serialize the value").with_source(e)
    })
}
