//! Deserializes a simd-json tape with the semantics of `serde_json`.
//!
//! The deserializer of simd-json rounds `f32` twice, drops the sign of `-0` and rejects some map keys. This one
//! makes the same visitor calls as `serde_json`, and sets a flag when the tape lacks the information to do so.

use std::{cell::Cell, error::Error, fmt, sync::LazyLock};

use serde::{
    de::{
        self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor,
        value::{BorrowedStrDeserializer, MapAccessDeserializer},
    },
    forward_to_deserialize_any,
};
use simd_json::{Node, StaticNode, Tape};

/// Whether another crate enabled `serde_json/arbitrary_precision`, which stores numbers as strings.
const ARBITRARY_PRECISION: bool = std::mem::needs_drop::<serde_json::Number>();

/// Whether another crate enabled `simd-json/approx-number-parsing`, which computes 0.3 as 3 * 0.1.
static APPROXIMATES: LazyLock<bool> = LazyLock::new(|| {
    let is_exact = |tape: Tape<'_>| match tape.0[..] {
        [Node::Static(StaticNode::F64(n))] => float(n).to_bits() == 0.3_f64.to_bits(),
        _ => false,
    };
    !simd_json::to_tape(&mut b"0.3".to_owned()).is_ok_and(is_exact)
});

/// Ensures that the floats on the tape of `json` are rounded correctly. Returns `false` if one is out of range.
#[inline]
pub(super) fn correct_floats(tape: &mut Tape<'_>, json: &[u8]) -> bool {
    !*APPROXIMATES || parse_floats_again(tape, json).is_some()
}

#[cold]
fn parse_floats_again(tape: &mut Tape<'_>, json: &[u8]) -> Option<()> {
    let mut in_string = false;
    let mut is_escaped = false;
    let words = json.split(|byte| {
        in_string ^= *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        in_string || byte.is_ascii_whitespace() || b"[]{}:,\"".contains(byte)
    });

    // Each word outside the strings is a number, a boolean or null, in the order of the tape.
    let mut words = words.filter(|word| !word.is_empty());
    for node in &mut tape.0 {
        let Node::Static(value) = node else { continue };
        let word = words.next();
        if matches!(value, StaticNode::F64(_))
            && let Some(word) = word
        {
            let exact: f64 = str::from_utf8(word).ok()?.parse().ok()?;
            if !exact.is_finite() {
                return None;
            }
            *value = exact.into();
        }
    }

    Some(())
}

/// An error without details. The caller gets them by decoding again with `serde_json`.
#[derive(Debug)]
pub(super) struct Mismatch;

type Result<T> = std::result::Result<T, Mismatch>;

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the JSON value does not match the expected type")
    }
}

impl Error for Mismatch {}

impl de::Error for Mismatch {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self
    }
}

/// One JSON value on the tape.
#[derive(Clone, Copy)]
pub(super) struct TapeValue<'t, 'de> {
    pub(super) node: &'t Node<'de>,
    /// The nodes after `node`, starting with its children.
    pub(super) rest: &'t [Node<'de>],
    /// Set if `serde_json` may produce a different result.
    pub(super) inexact: &'t Cell<bool>,
}

impl<'t, 'de> TapeValue<'t, 'de> {
    /// Calls `visit`, which must consume all `len` children.
    #[inline]
    fn children<T>(
        self,
        len: usize,
        visit: impl FnOnce(&mut Children<'t, 'de>) -> Result<T>,
    ) -> Result<T> {
        let Self { rest, inexact, .. } = self;
        let mut children = Children { rest, len, inexact };
        let value = visit(&mut children)?;
        if children.len == 0 {
            Ok(value)
        } else {
            Err(Mismatch)
        }
    }

    #[inline]
    fn number<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match *self.node {
            Node::Static(StaticNode::U64(n)) => visitor.visit_u64(n),
            Node::Static(StaticNode::I64(n)) if n != 0 => visitor.visit_i64(n),
            Node::Static(StaticNode::F64(n)) => visitor.visit_f64(float(n)),
            _ => self.inexact_number(visitor),
        }
    }

    /// Handles `-0` and integers beyond 64 bits, which `serde_json` parses as floats.
    #[cold]
    #[expect(clippy::cast_precision_loss)]
    fn inexact_number<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.inexact.set(true);
        match *self.node {
            Node::Static(StaticNode::I64(n)) => visitor.visit_i64(n),
            Node::Static(StaticNode::U128(n)) => visitor.visit_f64(n as f64),
            Node::Static(StaticNode::I128(n)) => visitor.visit_f64(n as f64),
            _ => Err(Mismatch),
        }
    }

    fn integer<T: TryFrom<u128> + TryFrom<i128>>(self) -> Result<T> {
        let n = match *self.node {
            Node::Static(StaticNode::U64(n)) => u128::from(n).try_into().ok(),
            Node::Static(StaticNode::I64(n)) => i128::from(n).try_into().ok(),
            Node::Static(StaticNode::U128(n)) => n.try_into().ok(),
            Node::Static(StaticNode::I128(n)) => n.try_into().ok(),
            _ => None,
        };
        n.ok_or(Mismatch)
    }
}

/// Unwraps a float; its type depends on the `simd-json/ordered-float` feature.
fn float(n: impl Into<f64>) -> f64 {
    n.into()
}

/// Defines `Deserializer` methods. The methods in one pair of brackets share a body.
macro_rules! methods {
    ($this:ident, $visitor:ident; $([$($name:ident $(($($arg:ty),+))?)+] => $body:expr;)+) => {$($(
        #[inline]
        fn $name<V: Visitor<'de>>($this, $($(_: $arg,)+)? $visitor: V) -> Result<V::Value> {
            $body
        }
    )+)+};
}

impl<'de> Deserializer<'de> for TapeValue<'_, 'de> {
    type Error = Mismatch;

    methods! { self, visitor;
        [deserialize_any] => match *self.node {
            Node::String(s) => visitor.visit_borrowed_str(s),
            Node::Array { .. } => self.deserialize_seq(visitor),
            Node::Object { .. } => self.deserialize_map(visitor),
            Node::Static(StaticNode::Null) => visitor.visit_unit(),
            Node::Static(StaticNode::Bool(b)) => visitor.visit_bool(b),
            Node::Static(number) => {
                if ARBITRARY_PRECISION && matches!(number, StaticNode::F64(_)) {
                    self.inexact.set(true);
                }
                self.number(visitor)
            }
        };
        [deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_i8 deserialize_i16
         deserialize_i32 deserialize_i64 deserialize_f64] => self.number(visitor);
        [deserialize_u128] => visitor.visit_u128(self.integer()?);
        [deserialize_i128] => visitor.visit_i128(self.integer()?);
        [deserialize_f32] => match *self.node {
            Node::Static(StaticNode::F64(n)) => {
                let bits = float(n).to_bits();
                let rounded = f64::from(float(n) as f32);
                // Halfway between two f32 values, only the original digits decide how to round.
                if bits.trailing_zeros() >= 28 && bits != rounded.to_bits() {
                    self.inexact.set(true);
                }
                if rounded.is_finite() { visitor.visit_f64(rounded) } else { Err(Mismatch) }
            }
            _ => self.number(visitor),
        };
        [deserialize_bool] => match *self.node {
            Node::Static(StaticNode::Bool(b)) => visitor.visit_bool(b),
            _ => Err(Mismatch),
        };
        [deserialize_char deserialize_str deserialize_string deserialize_identifier] => match *self.node {
            Node::String(s) => visitor.visit_borrowed_str(s),
            _ => Err(Mismatch),
        };
        [deserialize_bytes deserialize_byte_buf] => match *self.node {
            Node::String(s) => visitor.visit_borrowed_bytes(s.as_bytes()),
            _ => self.deserialize_seq(visitor),
        };
        [deserialize_option] => match *self.node {
            Node::Static(StaticNode::Null) => visitor.visit_none(),
            _ => visitor.visit_some(self),
        };
        [deserialize_unit deserialize_unit_struct(&str)] => match *self.node {
            Node::Static(StaticNode::Null) => visitor.visit_unit(),
            _ => Err(Mismatch),
        };
        [deserialize_seq deserialize_tuple(usize) deserialize_tuple_struct(&str, usize)] => match *self.node {
            Node::Array { len, .. } => self.children(len, |items| visitor.visit_seq(items)),
            _ => Err(Mismatch),
        };
        [deserialize_map] => match *self.node {
            Node::Object { len, .. } => self.children(len, |entries| visitor.visit_map(entries)),
            _ => Err(Mismatch),
        };
        [deserialize_struct(&str, &[&str])] => match *self.node {
            Node::Object { .. } => self.deserialize_map(visitor),
            _ => self.deserialize_seq(visitor),
        };
        [deserialize_enum(&str, &[&str])] => match *self.node {
            Node::String(s) => visitor.visit_enum(BorrowedStrDeserializer::new(s)),
            Node::Object { len: 1, .. } => {
                self.children(1, |entry| visitor.visit_enum(MapAccessDeserializer::new(entry)))
            }
            _ => Err(Mismatch),
        };
        [deserialize_ignored_any] => visitor.visit_unit();
    }

    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &str,
        visitor: V,
    ) -> Result<V::Value> {
        // `RawValue` needs the original text.
        if name.starts_with("$serde_json") {
            self.inexact.set(true);
        }
        visitor.visit_newtype_struct(self)
    }
}

/// The remaining elements of an array or entries of an object.
struct Children<'t, 'de> {
    rest: &'t [Node<'de>],
    len: usize,
    inexact: &'t Cell<bool>,
}

impl<'de> SeqAccess<'de> for Children<'_, 'de> {
    type Error = Mismatch;

    #[inline]
    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.len == 0 {
            return Ok(None);
        }
        self.len -= 1;
        self.next_value_seed(seed).map(Some)
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.len)
    }
}

impl<'de> MapAccess<'de> for Children<'_, 'de> {
    type Error = Mismatch;

    #[inline]
    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>> {
        if self.len == 0 {
            return Ok(None);
        }
        let [Node::String(key), rest @ ..] = self.rest else {
            return Err(Mismatch);
        };
        self.rest = rest;
        self.len -= 1;
        seed.deserialize(Key(key)).map(Some)
    }

    #[inline]
    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let (node, rest) = self.rest.split_first().ok_or(Mismatch)?;
        self.rest = match *node {
            Node::Array { count, .. } | Node::Object { count, .. } => {
                rest.get(count..).ok_or(Mismatch)?
            }
            _ => rest,
        };

        seed.deserialize(TapeValue {
            node,
            rest,
            inexact: self.inexact,
        })
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.len)
    }
}

/// An object key, which may be a quoted number or boolean.
struct Key<'de>(&'de str);

macro_rules! quoted {
    ($($name:ident)+) => {$(
        fn $name<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            let mut parser = serde_json::Deserializer::from_str(self.0);
            let value = parser.$name(visitor).map_err(|_| Mismatch)?;
            let is_whole = parser.end().is_ok() && self.0.trim_ascii().len() == self.0.len();
            if is_whole { Ok(value) } else { Err(Mismatch) }
        }
    )+};
}

impl<'de> Deserializer<'de> for Key<'de> {
    type Error = Mismatch;

    methods! { self, visitor;
        [deserialize_any] => visitor.visit_borrowed_str(self.0);
        [deserialize_bytes deserialize_byte_buf] => visitor.visit_borrowed_bytes(self.0.as_bytes());
        [deserialize_option] => visitor.visit_some(self);
        [deserialize_newtype_struct(&str)] => visitor.visit_newtype_struct(self);
        [deserialize_enum(&str, &[&str])] => visitor.visit_enum(BorrowedStrDeserializer::new(self.0));
    }

    quoted! {
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_i8
        deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_f32 deserialize_f64
        deserialize_bool
    }

    forward_to_deserialize_any! {
        char str string unit unit_struct seq tuple tuple_struct map struct identifier ignored_any
    }
}
