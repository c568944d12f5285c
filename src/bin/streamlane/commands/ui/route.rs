//! Parses and formats page addresses.
//!
//! Pages are selected by the query string alone. Any name can therefore be encoded, and links work
//! under the path prefix of a proxy.

use std::{collections::BTreeMap, str::FromStr};

use streamlane::StreamId;

const MAX_PARAMETER_BYTES: usize = 1024;
/// Redis may have to read all scheduled messages up to the offset.
pub(super) const MAX_OFFSET: u64 = 10_000;

/// The subject of a page.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Scope {
    All,
    Topic(String),
    Consumer(String, String),
}

/// A paged list, with the position at which the page starts.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum List {
    Messages(u32, Option<StreamId>),
    Delayed(Option<u64>),
    DeadLetters(Option<StreamId>),
    Retries(Option<u64>),
}

impl Scope {
    pub(super) fn consumer(topic: &str, consumer: &str) -> Self {
        Self::Consumer(topic.into(), consumer.into())
    }

    /// Returns the relative URL of a list, or of the summary.
    pub(super) fn url(&self, list: Option<List>) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        match self {
            Self::All => return ".".into(),
            Self::Topic(topic) => query.append_pair("topic", topic),
            Self::Consumer(topic, name) => {
                query.extend_pairs([("topic", topic), ("consumer", name)])
            }
        };
        if let Some(list) = list {
            let (name, from) = match list {
                List::Messages(partition, from) => {
                    query.append_pair("partition", &partition.to_string());
                    ("messages", from.map(|id| id.to_string()))
                }
                List::Delayed(from) => ("delayed", from.map(|n| n.to_string())),
                List::DeadLetters(from) => ("dead-letters", from.map(|id| id.to_string())),
                List::Retries(from) => ("retries", from.map(|n| n.to_string())),
            };
            query.append_pair("list", name);
            query.extend_pairs(from.map(|from| ("from", from)));
        }
        format!("?{}", query.finish())
    }
}

/// Returns `None` if a parameter is unknown, repeated, too long or malformed.
pub(super) fn parse(query: &str) -> Option<(Scope, Option<List>)> {
    let mut parameters = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
        if value.len() > MAX_PARAMETER_BYTES || parameters.insert(name, value).is_some() {
            return None;
        }
    }
    let mut take = |name: &str| parameters.remove(name);
    let scope = match (take("topic"), take("consumer")) {
        (None, None) => Scope::All,
        (Some(topic), None) => Scope::Topic(topic),
        (topic, Some(consumer)) => Scope::Consumer(topic?, consumer),
    };
    let list = match (&scope, take("list").as_deref()) {
        (_, None) => None,
        (Scope::Topic(_), Some("messages")) => {
            let partition = take("partition")?.parse().ok()?;
            Some(List::Messages(partition, cursor(take("from")).ok()?))
        }
        (Scope::Topic(_), Some("delayed")) => Some(List::Delayed(cursor(take("from")).ok()?)),
        (Scope::Consumer(..), Some("retries")) => Some(List::Retries(cursor(take("from")).ok()?)),
        (Scope::Consumer(..), Some("dead-letters")) => {
            Some(List::DeadLetters(cursor(take("from")).ok()?))
        }
        _ => return None,
    };
    let is_too_far =
        matches!(list, Some(List::Delayed(Some(n)) | List::Retries(Some(n))) if n > MAX_OFFSET);
    (parameters.is_empty() && !is_too_far).then_some((scope, list))
}

fn cursor<T: FromStr>(text: Option<String>) -> Result<Option<T>, T::Err> {
    text.map(|text| text.parse()).transpose()
}
