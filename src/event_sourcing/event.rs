//! Maps the variants of an enum to message types and bodies.

use std::error::Error as StdError;

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, IgnoredAny, VariantAccess, Visitor,
        value::{BytesDeserializer, EnumAccessDeserializer},
    },
};
use serde_json::de::SliceRead;

use crate::message::Scratch;

/// A set of events, each stored as a message type and a body.
///
/// An enum that derives `Serialize` and `Deserialize` implements this trait. The variant name is
/// the message type, and its fields are the JSON body. A unit variant has the body `{}`. The enum
/// must not use serde's `tag` or `untagged` attributes.
///
/// For another format, implement the trait on an enum without those derives.
pub trait Event: Sized {
    /// Returns the message type and the body.
    ///
    /// # Errors
    ///
    /// Fails if the event cannot be serialized.
    fn to_parts(&self) -> Result<(String, Vec<u8>), Box<dyn StdError + Send + Sync>>;

    /// Decodes an event. Returns `None` if the message type is unknown.
    ///
    /// # Errors
    ///
    /// Fails if the body is invalid for its type.
    fn from_parts(
        message_type: &[u8],
        body: &[u8],
    ) -> Result<Option<Self>, Box<dyn StdError + Send + Sync>>;
}

const NOT_AN_ENUM: &str = "an event must be an enum without serde's tag or untagged attributes";

impl<E: Serialize + DeserializeOwned> Event for E {
    fn to_parts(&self) -> Result<(String, Vec<u8>), Box<dyn StdError + Send + Sync>> {
        match Scratch::default().encode_json(self)? {
            name @ [b'"', ..] => Ok((serde_json::from_slice(name)?, b"{}".into())),
            // `{"name":body}`
            [b'{', pair @ .., b'}'] => {
                let mut strings = serde_json::Deserializer::from_slice(pair).into_iter();
                let name = strings.next().ok_or(NOT_AN_ENUM)??;
                Ok((name, pair[strings.byte_offset() + 1..].into()))
            }
            _ => Err(NOT_AN_ENUM.into()),
        }
    }

    fn from_parts(
        message_type: &[u8],
        body: &[u8],
    ) -> Result<Option<Self>, Box<dyn StdError + Send + Sync>> {
        let mut variant = StoredVariant {
            name: message_type,
            body: serde_json::Deserializer::from_slice(body),
            is_known: None,
        };
        let event = E::deserialize(EnumAccessDeserializer::new(&mut variant));
        if !variant.is_known.ok_or(NOT_AN_ENUM)? {
            return Ok(None);
        }
        let event = event?;
        variant.body.end()?;
        Ok(Some(event))
    }
}

/// Presents a message type and a body to serde as an enum variant.
struct StoredVariant<'de> {
    name: &'de [u8],
    body: serde_json::Deserializer<SliceRead<'de>>,
    /// Whether the enum has this variant. `None` until serde requests the name.
    is_known: Option<bool>,
}

impl<'de> EnumAccess<'de> for &mut StoredVariant<'de> {
    type Error = serde_json::Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> serde_json::Result<(S::Value, Self)> {
        let variant = seed.deserialize(BytesDeserializer::new(self.name));
        self.is_known = Some(variant.is_ok());
        variant.map(|variant| (variant, self))
    }
}

impl<'de> VariantAccess<'de> for &mut StoredVariant<'de> {
    type Error = serde_json::Error;

    fn unit_variant(self) -> serde_json::Result<()> {
        IgnoredAny::deserialize(&mut self.body).map(|_| ())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> serde_json::Result<S::Value> {
        seed.deserialize(&mut self.body)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        len: usize,
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        self.body.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> serde_json::Result<V::Value> {
        self.body.deserialize_struct("", fields, visitor)
    }
}
