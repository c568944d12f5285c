//! The keys and field names of streams that another application writes.
//!
//! Such streams form a topic with custom keys. `Keys::stream` returns the configured key, and the index maps the field
//! names, so lanes and trackers have no special case. The metadata records the keys for admin calls. It also keeps
//! every process from publishing, and from trimming unless that is requested.

use std::{collections::HashSet, sync::Arc};

use super::{Keys, entry::Field, hash_tag, topic::MAX_PARTITIONS};

/// The search for other key prefixes takes quadratic time in the length of a key.
const MAX_KEY_BYTES: usize = 1024;

/// Returns each of a topic's `stream_keys` that is invalid, with the end of a sentence about it.
pub(crate) fn invalid_stream_keys<'a>(
    own: &Keys,
    topic: &str,
    streams: &'a [String],
) -> impl Iterator<Item = (&'a str, &'static str)> {
    let mut seen = HashSet::new();
    streams.iter().filter_map(move |key| {
        let problem = if key.is_empty() || !seen.insert(key) {
            "is empty or repeated; list each stream once"
        } else if key.len() > MAX_KEY_BYTES {
            "is longer than 1024 bytes; rename the stream"
        } else if hash_tag(key.as_bytes()).contains(&b'}') {
            "has a closing brace but no hash tag, so no other key can share its tag; rename the stream"
        } else if own.tag().is_some() && !own.has_topic_tag(key.as_bytes(), topic) {
            "does not have the hash tag of key_prefix; use a prefix with the stream's tag, or with none"
        } else if own.read(key.as_bytes()).is_some() {
            "belongs to streamlane, which may trim or delete it; consume its topic instead"
        } else {
            return None;
        };
        Some((key.as_str(), problem))
    })
}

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
