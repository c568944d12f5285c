//! Maps the variants of an enum to message types and bodies.

use std::{cell::Cell, error::Error as StdError, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, IgnoredAny, VariantAccess, Visitor,
        value::{BytesDeserializer, EnumAccessDeserializer},
    },
};

use crate::message::{Scratch, encode::JsonEncoder};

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
        match Scratch::default().encode(&JsonEncoder, self)? {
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
        let seed = EventSeed {
            name: message_type,
            is_known: Cell::new(None),
            event: PhantomData,
        };
        let event = Scratch::default().decode_seed(&seed, body);
        if seed.is_known.get().ok_or(NOT_AN_ENUM)? {
            Ok(Some(event?))
        } else {
            Ok(None)
        }
    }
}

/// Decodes a body as the variant `name` of `E`.
struct EventSeed<'a, E> {
    name: &'a [u8],
    /// Whether the enum has this variant. `None` until serde requests the name.
    is_known: Cell<Option<bool>>,
    event: PhantomData<E>,
}

impl<'de, E: Deserialize<'de>> DeserializeSeed<'de> for &EventSeed<'_, E> {
    type Value = E;

    fn deserialize<D: Deserializer<'de>>(self, body: D) -> Result<E, D::Error> {
        E::deserialize(EnumAccessDeserializer::new(StoredVariant {
            name: self.name,
            is_known: &self.is_known,
            body,
        }))
    }
}

/// Presents a message type and a body to serde as an enum variant.
struct StoredVariant<'a, D> {
    name: &'a [u8],
    is_known: &'a Cell<Option<bool>>,
    body: D,
}

impl<'de, D: Deserializer<'de>> EnumAccess<'de> for StoredVariant<'_, D> {
    type Error = D::Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), D::Error> {
        let variant = seed.deserialize(BytesDeserializer::new(self.name));
        self.is_known.set(Some(variant.is_ok()));
        variant.map(|variant| (variant, self))
    }
}

impl<'de, D: Deserializer<'de>> VariantAccess<'de> for StoredVariant<'_, D> {
    type Error = D::Error;

    fn unit_variant(self) -> Result<(), D::Error> {
        IgnoredAny::deserialize(self.body).map(|_| ())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, D::Error> {
        seed.deserialize(self.body)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, D::Error> {
        self.body.deserialize_tuple(len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.body.deserialize_struct("", fields, visitor)
    }
}
