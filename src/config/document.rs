//! A settings document of any format, with every value as a string.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};

/// With `serde_json/arbitrary_precision`, a float is a map from this key to its digits.
const JSON_NUMBER_KEY: &str = "$serde_json::private::Number";
/// An unquoted TOML timestamp is a map from this key to its text.
const TOML_TIMESTAMP_KEY: &str = "$__toml_private_datetime";

/// Accepts any value, so that all errors are found later and the format's own errors never quote a secret.
pub(super) enum Node {
    /// Counts as unset.
    Null,
    Text(String),
    List(Vec<Node>),
    /// In document order, with any duplicate keys.
    Table(Vec<(String, Node)>),
}

impl Node {
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

macro_rules! visit_as_text {
    ($($method:ident: $ty:ty),+) => {$(
        fn $method<E>(self, value: $ty) -> Result<Node, E> {
            Ok(Node::Text(value.to_string()))
        }
    )+};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of settings")
    }

    visit_as_text!(
        visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128,
        visit_f32: f32, visit_f64: f64, visit_str: &str
    );

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        Node::deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Node, A::Error> {
        let items = std::iter::from_fn(|| seq.next_element().transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            match &*key {
                JSON_NUMBER_KEY => {
                    let number = map.next_value::<String>()?.parse();
                    return self.visit_f64(number.map_err(de::Error::custom)?);
                }
                TOML_TIMESTAMP_KEY => return map.next_value(),
                _ => entries.push((key, map.next_value()?)),
            }
        }

        Ok(Node::Table(entries))
    }
}
