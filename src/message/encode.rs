//! The trait for encoding message bodies.

use std::{error::Error as StdError, io};

use serde::Serialize;
use serde_json::{Serializer, ser::Formatter};

use super::finite::Finite;
use crate::error::{Error, ErrorKind, Result};

/// The most levels of arrays and objects in any encoded value. Like `serde_json`, all codecs reject the 128th.
pub(super) const MAX_DEPTH: usize = 127;

pub(super) const TOO_DEEP: &str = "the value is nested too deeply (128 levels or more)";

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
        let mut serializer = Serializer::with_formatter(out, DepthLimit { depth: 0 });
        Ok(Finite(value).serialize(&mut serializer)?)
    }
}

/// Writes compact JSON, and fails if a decoder would reject its depth.
struct DepthLimit {
    depth: usize,
}

impl DepthLimit {
    #[inline]
    fn open<W: io::Write + ?Sized>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        if self.depth == MAX_DEPTH {
            return Err(too_deep());
        }
        self.depth += 1;
        out.write_all(&[bracket])
    }

    #[inline]
    fn close<W: io::Write + ?Sized>(&mut self, out: &mut W, bracket: u8) -> io::Result<()> {
        self.depth -= 1;
        out.write_all(&[bracket])
    }
}

#[cold]
fn too_deep() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, TOO_DEEP)
}

impl Formatter for DepthLimit {
    #[inline]
    fn begin_array<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'[')
    }

    #[inline]
    fn end_array<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b']')
    }

    #[inline]
    fn begin_object<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.open(out, b'{')
    }

    #[inline]
    fn end_object<W: io::Write + ?Sized>(&mut self, out: &mut W) -> io::Result<()> {
        self.close(out, b'}')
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
