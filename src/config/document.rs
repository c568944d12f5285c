//! A settings document of any format, with every value as a string or a number.

use std::fmt;

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// The limit for nested tables and lists in a settings file. It keeps recursion within the stack. .NET has the same limit.
pub const MAX_SETTINGS_DEPTH: usize = 64;

/// With `serde_json/arbitrary_precision`, a float is a map from this key to its digits.
const JSON_NUMBER_KEY: &str = "$serde_json::private::Number";
/// An unquoted TOML timestamp is a map from this key to its text.
const TOML_TIMESTAMP_KEY: &str = "$__toml_private_datetime";

/// Accepts any value, so that all errors are found later and the format's own errors never quote a secret.
pub(super) enum Node {
    /// Counts as unset.
    Null,
    Text(String),
    /// An integer or a boolean. The format may have changed its spelling, as from `007` to `7`.
    Unquoted(String),
    Float(f64),
    List(Vec<Node>),
    /// In document order, with any duplicate keys.
    Table(Vec<(String, Node)>),
}

impl Node {
    /// Returns a single value of any type as a string.
    pub(super) fn to_text(&self) -> Option<String> {
        match self {
            Self::Text(text) | Self::Unquoted(text) => Some(text.clone()),
            // `10.000` may mean ten thousand, so it must not pass as the integer 10. `1e6` is an integer.
            Self::Float(n) if n.abs() < 1000.0 && n.fract() == 0.0 => Some(format!("{n:.1}")),
            Self::Float(n) => Some(n.to_string()),
            _ => None,
        }
    }

    /// Returns whether the node is a number or a boolean, or a list that contains one.
    pub(super) fn has_unquoted_value(&self) -> bool {
        match self {
            Self::Unquoted(_) | Self::Float(_) => true,
            Self::List(items) => items.iter().any(Self::has_unquoted_value),
            _ => false,
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        NodeVisitor { depth: 0 }.deserialize(deserializer)
    }
}

#[derive(Clone, Copy)]
struct NodeVisitor {
    /// The number of tables and lists around the node.
    depth: usize,
}

impl NodeVisitor {
    /// Returns the visitor for the items of a table or list.
    fn nested<E: de::Error>(self) -> Result<Self, E> {
        if self.depth == MAX_SETTINGS_DEPTH {
            return Err(E::custom(nesting_error()));
        }
        Ok(Self {
            depth: self.depth + 1,
        })
    }
}

/// Describes a document that exceeds [`MAX_SETTINGS_DEPTH`].
pub fn nesting_error() -> String {
    format!("tables and lists exceed the nesting limit of {MAX_SETTINGS_DEPTH} levels")
}

impl<'de> DeserializeSeed<'de> for NodeVisitor {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! visit_unquoted {
    ($($method:ident: $ty:ty),+) => {$(
        fn $method<E>(self, value: $ty) -> Result<Node, E> {
            Ok(Node::Unquoted(value.to_string()))
        }
    )+};
}

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of settings")
    }

    visit_unquoted!(visit_bool: bool, visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128);

    fn visit_f32<E: de::Error>(self, value: f32) -> Result<Node, E> {
        // A cast would turn 0.8 into 0.800000011920929.
        self.visit_f64(value.to_string().parse().map_err(E::custom)?)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        Ok(Node::Float(value))
    }

    fn visit_str<E>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Text(value.into()))
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        self.deserialize(deserializer)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Node, A::Error> {
        let nested = self.nested()?;
        let items = std::iter::from_fn(|| seq.next_element_seed(nested).transpose());
        items.collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let nested = self.nested()?;
        let mut entries = Vec::new();
        while let Some(key) = map.next_key::<String>()? {
            match &*key {
                JSON_NUMBER_KEY => {
                    let number = map.next_value::<String>()?.parse();
                    return self.visit_f64(number.map_err(de::Error::custom)?);
                }
                TOML_TIMESTAMP_KEY => return map.next_value_seed(nested),
                _ => entries.push((key, map.next_value_seed(nested)?)),
            }
        }

        Ok(Node::Table(entries))
    }
}
