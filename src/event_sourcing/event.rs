//! The trait that maps events to message types and bodies.

use std::error::Error as StdError;

use serde::{Serialize, de::DeserializeOwned};

use crate::message::{
    VariantSeed,
    encode::{JsonEncoder, append_body},
    encode_variant,
};

/// A set of events, each stored as a message type and a body.
///
/// An enum that derives `Serialize` and `Deserialize` implements this trait. The variant name is
/// the message type, and its fields are the JSON body, as with [`Record::variant`](crate::Record::variant).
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

impl<E: Serialize + DeserializeOwned> Event for E {
    fn to_parts(&self) -> Result<(String, Vec<u8>), Box<dyn StdError + Send + Sync>> {
        let mut body = Vec::new();
        let (name, ()) =
            encode_variant(self, |fields| append_body(&JsonEncoder, fields, &mut body))?;
        Ok((name.into(), body))
    }

    fn from_parts(
        message_type: &[u8],
        body: &[u8],
    ) -> Result<Option<Self>, Box<dyn StdError + Send + Sync>> {
        let variant = VariantSeed::find(message_type)?;
        Ok(variant.map(|variant| variant.decode(body)).transpose()?)
    }
}
