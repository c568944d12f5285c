//! Maps the variants of an enum to message types and JSON bodies.

use std::{any::type_name, cell::Cell, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{
        DeserializeOwned, DeserializeSeed, EnumAccess, IgnoredAny, VariantAccess, Visitor,
        value::{BytesDeserializer, EnumAccessDeserializer, UnitDeserializer},
    },
    ser::{
        self, Impossible, SerializeStruct, SerializeStructVariant, SerializeTuple,
        SerializeTupleVariant,
    },
};

use super::{scratch::Scratch, tape::Mismatch};
use crate::error::{Error, ErrorKind, Result};

const NOT_AN_ENUM: &str = "must be an enum without serde's tag or untagged attributes";

/// Serializes the fields of a variant, without its name.
pub(crate) struct VariantFields<'a, E> {
    value: &'a E,
    name: Cell<&'static str>,
}

/// Calls `encode`, which must serialize its argument. Returns the name of the variant and the result.
pub(crate) fn encode_variant<E: Serialize, B>(
    value: &E,
    encode: impl FnOnce(&VariantFields<'_, E>) -> Result<B>,
) -> Result<(&'static str, B)> {
    let fields = VariantFields {
        value,
        name: Cell::new(""),
    };
    let body = encode(&fields)?;
    Ok((fields.name.get(), body))
}

impl<E: Serialize> Serialize for VariantFields<'_, E> {
    fn serialize<S: Serializer>(&self, body: S) -> Result<S::Ok, S::Error> {
        self.value.serialize(VariantSerializer {
            type_name: type_name::<E>(),
            name: &self.name,
            body,
        })
    }
}

/// Stores the name of a variant and forwards its fields to `body`. Rejects all other values.
struct VariantSerializer<'a, S> {
    type_name: &'static str,
    name: &'a Cell<&'static str>,
    body: S,
}

impl<S: Serializer> VariantSerializer<'_, S> {
    fn begin(self, variant: &'static str) -> S {
        self.name.set(variant);
        self.body
    }

    #[cold]
    fn reject<T>(self) -> Result<T, S::Error> {
        let reason = format_args!("{} {NOT_AN_ENUM}", self.type_name);
        Err(ser::Error::custom(reason))
    }
}

/// Implements the methods for values that are not variants.
macro_rules! rejected {
    ($($method:ident$(<$value:ident>)?($($arg:ty),*) -> $output:ident;)*) => {$(
        fn $method$(<$value: Serialize + ?Sized>)?(self, $(_: $arg),*) -> Result<Self::$output, S::Error> {
            self.reject()
        }
    )*};
}

impl<S: Serializer> Serializer for VariantSerializer<'_, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeTupleVariant = FieldSerializer<S::SerializeTuple>;
    type SerializeStructVariant = FieldSerializer<S::SerializeStruct>;
    type SerializeSeq = Impossible<S::Ok, S::Error>;
    type SerializeMap = Impossible<S::Ok, S::Error>;
    type SerializeTuple = Impossible<S::Ok, S::Error>;
    type SerializeStruct = Impossible<S::Ok, S::Error>;
    type SerializeTupleStruct = Impossible<S::Ok, S::Error>;

    /// The body is `{}`, so that the variant can gain fields later.
    fn serialize_unit_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.begin(variant).serialize_struct(name, 0)?.end()
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        value.serialize(self.begin(variant))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeTupleVariant, S::Error> {
        let fields = self.begin(variant).serialize_tuple(len)?;
        Ok(FieldSerializer(fields))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        let fields = self.begin(variant).serialize_struct(name, len)?;
        Ok(FieldSerializer(fields))
    }

    rejected! {
        serialize_i8(i8) -> Ok; serialize_i16(i16) -> Ok; serialize_i32(i32) -> Ok; serialize_i64(i64) -> Ok;
        serialize_u8(u8) -> Ok; serialize_u16(u16) -> Ok; serialize_u32(u32) -> Ok; serialize_u64(u64) -> Ok;
        serialize_i128(i128) -> Ok; serialize_u128(u128) -> Ok; serialize_f32(f32) -> Ok; serialize_f64(f64) -> Ok;
        serialize_bool(bool) -> Ok; serialize_char(char) -> Ok; serialize_str(&str) -> Ok; serialize_bytes(&[u8]) -> Ok;
        serialize_none() -> Ok; serialize_some<T>(&T) -> Ok; serialize_unit() -> Ok;
        serialize_unit_struct(&'static str) -> Ok;
        serialize_newtype_struct<T>(&'static str, &T) -> Ok;
        serialize_seq(Option<usize>) -> SerializeSeq;
        serialize_map(Option<usize>) -> SerializeMap;
        serialize_tuple(usize) -> SerializeTuple;
        serialize_struct(&'static str, usize) -> SerializeStruct;
        serialize_tuple_struct(&'static str, usize) -> SerializeTupleStruct;
    }
}

/// Serializes the fields of a variant as a tuple or a struct.
struct FieldSerializer<S>(S);

impl<S: SerializeTuple> SerializeTupleVariant for FieldSerializer<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
        self.0.serialize_element(value)
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

impl<S: SerializeStruct> SerializeStructVariant for FieldSerializer<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        key: &'static str,
        value: &T,
    ) -> Result<(), S::Error> {
        self.0.serialize_field(key, value)
    }

    fn end(self) -> Result<S::Ok, S::Error> {
        self.0.end()
    }
}

/// Decodes a body as the variant `name` of `E`.
pub(crate) struct VariantSeed<'a, E> {
    name: &'a [u8],
    /// Whether the enum has this variant. `None` until serde requests the name.
    is_known: Cell<Option<bool>>,
    value: PhantomData<E>,
}

impl<'a, E: DeserializeOwned> VariantSeed<'a, E> {
    /// Returns `None` if `E` has no such variant. Fails if `E` is not an enum.
    pub(crate) fn find(name: &'a [u8]) -> Result<Option<Self>> {
        let seed = Self {
            name,
            is_known: Cell::new(None),
            value: PhantomData,
        };

        // Only serde knows the names and aliases. It checks them before it reads the body, so a placeholder is enough.
        let _ = seed.deserialize(UnitDeserializer::<Mismatch>::new());

        let Some(is_known) = seed.is_known.get() else {
            let reason = format!("{} {NOT_AN_ENUM}", type_name::<E>());
            return Err(Error::new(ErrorKind::Argument, "decode", reason));
        };
        Ok(is_known.then_some(seed))
    }

    pub(crate) fn decode(&self, json: &[u8]) -> serde_json::Result<E> {
        Scratch::with_local(|scratch| scratch.decode_seed(self, json))
    }
}

impl<'de, E: Deserialize<'de>> DeserializeSeed<'de> for &VariantSeed<'_, E> {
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
