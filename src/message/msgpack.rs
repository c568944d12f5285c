//! The MessagePack codec, with the LZ4 framing of MessagePack-CSharp.

use std::{any::type_name, cell::Cell, error::Error as StdError, io::Write};

use lz4_flex::block::{self, CompressTable};
use serde::{Deserialize, Serialize};

use super::{
    decode_error::redact,
    encode::{Encode, MAX_DEPTH, TOO_DEEP},
};

type CodecResult<T> = Result<T, Box<dyn StdError + Send + Sync>>;

/// The extension that starts an array of LZ4 blocks. It holds their decompressed lengths.
const LZ4_BLOCK_ARRAY: u8 = 98;
/// The extension that holds a decompressed length and one LZ4 block.
const LZ4_BLOCK: u8 = 99;
/// The extension that msgpackr and notepack write for `undefined`: its type and data.
const UNDEFINED: &[u8] = &[0, 0];
const NIL: u8 = 0xc0;
/// No valid LZ4 block expands by more than this factor.
const MAX_LZ4_RATIO: usize = 255;

thread_local! {
    static COMPRESS_TABLE: Cell<Option<CompressTable>> = const { Cell::new(None) };
}

/// The MessagePack [codec](crate::guide::publishing#message-types-and-codecs) for serde types. Requires the `msgpack` feature.
///
/// Decodes structs from maps or arrays, and detects the `Lz4BlockArray` and `Lz4Block` compression
/// of MessagePack-CSharp. Strings can be borrowed, also from a compressed body. A body must hold
/// exactly one value, nested less than 128 levels deep.
///
/// JavaScript libraries encode large integers as floats, and `undefined` as an extension. A body that does not match
/// the type is therefore decoded again, with each float that has no fraction as an integer and `undefined` as nil.
/// `Deserialize` can thus run twice.
///
/// A negative number wraps around if it is decoded as a `u128`. An `IpAddr` cannot be decoded in a tagged enum or a flattened
/// struct. If that struct is a flattened `Option`, it silently becomes `None`. Send such fields as strings.
///
/// # Examples
///
/// ```no_run
/// use streamlane::{Consumer, MessageType, Result, Streams, handler::typed_owned, message::{MessagePack, Scratch}};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Quote {
///     price: f64,
/// }
///
/// impl MessageType for Quote {
///     const MESSAGE_TYPE: &'static str = "Quote";
/// }
///
/// const CODEC: MessagePack = MessagePack::new();
///
/// fn start(streams: &Streams, scratch: &mut Scratch) -> Result<Consumer> {
///     let body = scratch.encode(&CODEC, &Quote { price: 1.08 })?;
///     streams.publisher("quotes")?.publish("EURUSD", Quote::MESSAGE_TYPE, body)?;
///
///     let handler = |_partition| typed_owned(CODEC, |quote: Quote, _| Ok(println!("{}", quote.price)));
///     streams.consumer("quotes").name("ticker").handler_factory(handler).start()
/// }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct MessagePack {
    structs_as_arrays: bool,
    compress_above: Option<usize>,
    max_decompressed_bytes: usize,
}

impl Default for MessagePack {
    fn default() -> Self {
        Self::new()
    }
}

impl MessagePack {
    /// Creates a codec with the default options.
    pub const fn new() -> Self {
        Self {
            structs_as_arrays: false,
            compress_above: Some(1024),
            max_decompressed_bytes: 16 << 20,
        }
    }

    /// Encodes structs as arrays instead of maps with field names. Default: `false`.
    ///
    /// Arrays are smaller and match C# types with integer keys. Fields are then identified by
    /// position, so do not reorder them or use `skip_serializing_if`.
    pub const fn structs_as_arrays(mut self, enabled: bool) -> Self {
        self.structs_as_arrays = enabled;
        self
    }

    /// Compresses bodies longer than `bytes` as `Lz4BlockArray`. Default: `Some(1024)`.
    ///
    /// Pass `None` if a consumer supports only standard MessagePack.
    pub const fn compress_above(mut self, bytes: Option<usize>) -> Self {
        self.compress_above = bytes;
        self
    }

    /// Limits the size of one body after decompression. Default: 16 MiB.
    ///
    /// The limit also applies when compressing, so that a publisher fails instead of its consumers.
    pub const fn max_decompressed_bytes(mut self, bytes: usize) -> Self {
        self.max_decompressed_bytes = bytes;
        self
    }

    pub(crate) fn parse<'a, V: Deserialize<'a>>(
        &self,
        body: &'a [u8],
        scratch: &'a mut Vec<u8>,
    ) -> CodecResult<V> {
        let is_compressed = self.decompress(body, scratch)?;
        let plain = if is_compressed { &scratch[..] } else { body };

        // rmp-serde ignores trailing bytes, and a recursive enum bypasses its depth limit.
        let mut tokens = PackReader(plain);
        let convertible = tokens.skip(1, MAX_DEPTH)?;
        tokens.finish()?;

        // The first attempt borrows the buffer, so reserve room for the second now. An f32 grows by 4 bytes.
        let start = scratch.len();
        if convertible > 0 {
            scratch.resize(start + plain.len() + 4 * convertible, 0);
        }

        let (decompressed, converted) = scratch.split_at_mut(start);
        let plain = if is_compressed { decompressed } else { body };
        let mut value = rmp_serde::from_slice(plain);
        if value.is_err() && convertible > 0 {
            convert_javascript(plain, converted)?;
            value = rmp_serde::from_slice(converted);
        }

        value.map_err(|e| {
            let text = match e {
                rmp_serde::decode::Error::Syntax(message) => redact(&message),
                e => e.to_string(),
            };
            format!("decoding {}: {text}", type_name::<V>()).into()
        })
    }

    /// Decompresses `body` into `out`. Returns `false` if it is not compressed.
    fn decompress(&self, body: &[u8], out: &mut Vec<u8>) -> CodecResult<bool> {
        out.clear();
        for_each_block(body, |data, len| self.append_block(data, len, out))
    }

    /// Returns the size that `body` declares after decompression, or 0 if it is not compressed.
    pub(crate) fn declared_len(body: &[u8]) -> usize {
        let mut total = 0_usize;
        // Decoding reports an invalid body.
        let _ = for_each_block(body, |_, len| {
            total = total.saturating_add(len);
            Ok(())
        });
        total
    }

    fn append_block(&self, data: &[u8], len: usize, out: &mut Vec<u8>) -> CodecResult<()> {
        let start = out.len();
        self.check_size(start.saturating_add(len))?;
        if len / MAX_LZ4_RATIO <= data.len() {
            out.resize(start + len, 0);
            if block::decompress_into(data, &mut out[start..])? == len {
                return Ok(());
            }
        }
        Err("an LZ4 block is shorter than its declared length".into())
    }

    fn check_size(&self, bytes: usize) -> CodecResult<()> {
        let limit = self.max_decompressed_bytes;
        if bytes <= limit {
            return Ok(());
        }
        Err(format!(
            "the uncompressed body exceeds {limit} bytes; raise MessagePack::max_decompressed_bytes \
             in publishers and consumers"
        ).into())
    }
}

impl<V: Serialize + ?Sized> Encode<V> for MessagePack {
    fn encode(&self, value: &V, out: &mut Vec<u8>) -> CodecResult<()> {
        let start = out.len();
        if self.structs_as_arrays {
            rmp_serde::encode::write(out, value)?;
        } else {
            rmp_serde::encode::write_named(out, value)?;
        }

        // Consumers would reject a value that is nested too deeply.
        PackReader(&out[start..]).skip(1, MAX_DEPTH)?;
        let len = out.len() - start;
        if self.compress_above.is_some_and(|threshold| len > threshold) {
            self.check_size(len)?;
            compress(out, start)?;
        }
        Ok(())
    }
}

/// Calls `visit` with each LZ4 block of `body` and its declared length. Returns `false` if `body` is not compressed.
fn for_each_block(
    body: &[u8],
    mut visit: impl FnMut(&[u8], usize) -> CodecResult<()>,
) -> CodecResult<bool> {
    let mut tokens = PackReader(body);
    match tokens.read()? {
        PackToken::Extension([LZ4_BLOCK, data @ ..]) => {
            let mut data = PackReader(data);
            let len = data.length()?;
            visit(data.0, len)?;
        }
        PackToken::Array(items @ 1..) => {
            let PackToken::Extension([LZ4_BLOCK_ARRAY, lengths @ ..]) = tokens.read()? else {
                return Ok(false);
            };

            let mut lengths = PackReader(lengths);
            for _ in 1..items {
                let PackToken::Binary(data) = tokens.read()? else {
                    return Err("an LZ4 block is not a binary value".into());
                };
                visit(data, lengths.length()?)?;
            }
            lengths.finish()?;
        }
        _ => return Ok(false),
    }

    tokens.finish()?;
    Ok(true)
}

/// Replaces `out[start..]` with an `Lz4BlockArray` of one block.
fn compress(out: &mut Vec<u8>, start: usize) -> CodecResult<()> {
    let end = out.len();
    // An array of two items: an extension that holds a uint32, and a bin32.
    out.extend([0x92, 0xc7, 5, LZ4_BLOCK_ARRAY, 0xce]);
    out.extend(u32::try_from(end - start)?.to_be_bytes());
    out.extend([0xc6, 0, 0, 0, 0]);
    let block_start = out.len();
    out.resize(block_start + block::get_maximum_output_size(end - start), 0);
    let (head, tail) = out.split_at_mut(block_start);

    // Thread-locals may be unavailable during thread exit.
    let mut table = COMPRESS_TABLE
        .try_with(Cell::take)
        .ok()
        .flatten()
        .unwrap_or_default();
    let len = block::compress_into_with_table(&head[start..end], tail, &mut table)?;
    let _ = COMPRESS_TABLE.try_with(|slot| slot.set(Some(table)));

    // Fill in the length of the bin32, and remove the uncompressed value.
    head[block_start - 4..].copy_from_slice(&u32::try_from(len)?.to_be_bytes());
    out.truncate(block_start + len);
    out.drain(start..end);
    Ok(())
}

/// Returns the marker and the bytes of the integer that has exactly this value.
#[expect(clippy::cast_precision_loss)]
fn as_integer(float: f64) -> Option<(u8, [u8; 8])> {
    let n = float as i128;
    if (n as f64).to_bits() != float.to_bits() {
        return None;
    }
    match u64::try_from(n) {
        Ok(n) => Some((0xcf, n.to_be_bytes())),
        Err(_) => Some((0xd3, i64::try_from(n).ok()?.to_be_bytes())),
    }
}

/// Copies `plain` to `out`, and converts `undefined` and the floats that are integers.
fn convert_javascript(plain: &[u8], mut out: &mut [u8]) -> CodecResult<()> {
    let mut tokens = PackReader(plain);
    while let rest @ [_, ..] = tokens.0 {
        match tokens.read()? {
            PackToken::Float(float) if let Some((marker, bytes)) = as_integer(float) => {
                out.write_all(&[marker])?;
                out.write_all(&bytes)?;
            }
            PackToken::Extension(UNDEFINED) => out.write_all(&[NIL])?,
            _ => out.write_all(&rest[..rest.len() - tokens.0.len()])?,
        }
    }

    Ok(())
}

/// A scalar, or the header of a collection.
enum PackToken<'a> {
    /// The big-endian bytes of an integer.
    Integer(&'a [u8]),
    Float(f64),
    Binary(&'a [u8]),
    /// The type byte, followed by the data.
    Extension(&'a [u8]),
    Array(usize),
    Map(usize),
    Other,
}

/// Splits MessagePack into tokens. Holds the unread bytes.
struct PackReader<'a>(&'a [u8]);

impl<'a> PackReader<'a> {
    fn read(&mut self) -> Result<PackToken<'a>, &'static str> {
        use PackToken::{Array, Binary, Extension, Float, Integer, Map, Other};

        let first = self.take(1)?;
        let marker = usize::from(first[0]);

        // Within each range of markers, the width doubles from one marker to the next.
        Ok(match marker {
            0x00..=0x7f => Integer(first),
            0x80..=0x8f => Map(marker - 0x80),
            0x90..=0x9f => Array(marker - 0x90),
            0xa0..=0xbf => {
                self.take(marker - 0xa0)?;
                Other
            }
            0xc4..=0xc6 => Binary(self.take_prefixed(1 << (marker - 0xc4), 0)?),
            0xc7..=0xc9 => Extension(self.take_prefixed(1 << (marker - 0xc7), 1)?),
            0xca => Float(f32::from_be_bytes(self.take_array()?).into()),
            0xcb => Float(f64::from_be_bytes(self.take_array()?)),
            0xcc..=0xd3 => Integer(self.take(1 << (marker % 4))?),
            0xd4..=0xd8 => Extension(self.take(1 + (1 << (marker - 0xd4)))?),
            0xd9..=0xdb => {
                self.take_prefixed(1 << (marker - 0xd9), 0)?;
                Other
            }
            0xdc..=0xdd => Array(big_endian(self.take(2 << (marker - 0xdc))?)),
            0xde..=0xdf => Map(big_endian(self.take(2 << (marker - 0xde))?)),
            _ => Other,
        })
    }

    fn length(&mut self) -> Result<usize, &'static str> {
        match self.read()? {
            PackToken::Integer(bytes) => Ok(big_endian(bytes)),
            _ => Err("an LZ4 block has an invalid length"),
        }
    }

    /// Skips `values` values that contain at most `depth` levels of collections. Returns how many of
    /// them [`convert_javascript`] would change.
    fn skip(&mut self, values: usize, depth: usize) -> Result<usize, &'static str> {
        let mut convertible = 0;
        for _ in 0..values {
            let nested = match self.read()? {
                PackToken::Array(items) => items,
                PackToken::Map(pairs) => pairs.saturating_mul(2),
                PackToken::Float(n) => {
                    convertible += usize::from(as_integer(n).is_some());
                    continue;
                }
                token => {
                    convertible += usize::from(matches!(token, PackToken::Extension(UNDEFINED)));
                    continue;
                }
            };

            let depth = depth.checked_sub(1).ok_or(TOO_DEEP)?;
            convertible += self.skip(nested, depth)?;
        }

        Ok(convertible)
    }

    fn finish(self) -> Result<(), &'static str> {
        if !self.0.is_empty() {
            return Err("trailing bytes after the MessagePack value");
        }
        Ok(())
    }

    /// Reads a length of `width` bytes, and takes that many bytes plus `extra`.
    fn take_prefixed(&mut self, width: usize, extra: usize) -> Result<&'a [u8], &'static str> {
        let len = big_endian(self.take(width)?);
        self.take(len.saturating_add(extra))
    }

    fn take_array<const N: usize>(&mut self) -> Result<[u8; N], &'static str> {
        let bytes = self.take(N)?;
        Ok(std::array::from_fn(|i| bytes[i]))
    }

    fn take(&mut self, len: usize) -> Result<&'a [u8], &'static str> {
        self.0
            .split_off(..len)
            .ok_or("the MessagePack value is truncated")
    }
}

fn big_endian(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |n, byte| (n << 8) | usize::from(*byte))
}
