//! The keys and field names of streams that another application writes.

use std::sync::Arc;

use super::{entry::Field, topic::MAX_PARTITIONS};

/// The names of the fields that hold a message's body, key and type. Each is optional.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct FieldMap(Arc<[Option<String>; 3]>);

impl FieldMap {
    pub(crate) fn new(body: Option<&str>, key: Option<&str>, message_type: Option<&str>) -> Self {
        Self(Arc::new(
            [body, key, message_type].map(|name| name.map(String::from)),
        ))
    }

    /// Returns the name under which `field` is stored, if any.
    pub(crate) fn name(&self, field: Field) -> Option<&[u8]> {
        let name = match field {
            Field::Body => &self.0[0],
            Field::Key => &self.0[1],
            Field::Type => &self.0[2],
            _ => &None,
        };
        name.as_ref().map(String::as_bytes)
    }

    /// Returns the value of the standard field `name`, such as `b`. Without a map, `fields` are in
    /// the standard format. The last duplicate wins.
    pub(crate) fn find<'a>(
        map: Option<&Self>,
        fields: &'a [(Vec<u8>, Vec<u8>)],
        name: &[u8],
    ) -> Option<&'a [u8]> {
        let name = map.map_or(Some(name), |map| map.name(Field::of(name)))?;
        let found = fields.iter().rfind(|(n, _)| n == name);
        found.map(|(_, value)| &value[..])
    }
}

/// The layout of a topic whose partitions are existing streams.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ExistingStreams {
    /// The key of each partition. Not empty.
    pub(crate) keys: Vec<String>,
    pub(crate) fields: FieldMap,
}

impl ExistingStreams {
    /// The fields of the topic metadata. Each holds a JSON array.
    pub(crate) const FIELDS: [&str; 2] = ["streamKeys", "fieldMap"];

    /// Returns the values of [`FIELDS`](Self::FIELDS).
    pub(crate) fn encode(&self) -> [String; 2] {
        [
            serde_json::json!(self.keys),
            serde_json::json!(*self.fields.0),
        ]
        .map(|v| v.to_string())
    }

    pub(crate) fn parse([keys, fields]: [Option<&[u8]>; 2]) -> Option<Self> {
        let is_valid = |keys: &Vec<_>| (1..=MAX_PARTITIONS as usize).contains(&keys.len());
        Some(Self {
            keys: serde_json::from_slice(keys?).ok().filter(is_valid)?,
            fields: FieldMap(Arc::new(serde_json::from_slice(fields?).ok()?)),
        })
    }
}
