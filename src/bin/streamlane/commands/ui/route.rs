//! Parses and formats page addresses.
//!
//! Pages and their assets are selected by the query string alone. Any name can therefore be encoded, and links work
//! under the path prefix of a proxy, with or without a trailing slash.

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
        self.search_url(list, "")
    }

    /// Returns the URL of a list that has only the items with this key or ID, or all items if `find` is empty.
    pub(super) fn search_url(&self, list: Option<List>, find: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        match self {
            Self::All => &mut query,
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
            if let Some(from) = from {
                query.append_pair("from", &from);
            }
            if !find.is_empty() {
                query.append_pair("find", find);
            }
        }

        format!("?{}", query.finish())
    }
}

/// The parsed query string of a page.
pub(super) struct PageAddress {
    pub(super) scope: Scope,
    pub(super) list: Option<List>,
    /// The key or ID to find, or empty.
    pub(super) find: String,
}

/// Returns `None` if a parameter is unknown, repeated, too long or malformed.
pub(super) fn parse(query: &str) -> Option<PageAddress> {
    let mut parameters = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
        if value.len() > MAX_PARAMETER_BYTES || parameters.contains_key(&name) {
            return None;
        }
        parameters.insert(name, value);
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

    let is_searchable = matches!(list, Some(List::Messages(..) | List::DeadLetters(_)));
    let find = if is_searchable {
        take("find").unwrap_or_default()
    } else {
        String::new()
    };

    let is_too_far =
        matches!(list, Some(List::Delayed(Some(n)) | List::Retries(Some(n))) if n > MAX_OFFSET);
    if !parameters.is_empty() || is_too_far {
        return None;
    }
    Some(PageAddress { scope, list, find })
}

fn cursor<T: FromStr>(text: Option<String>) -> Result<Option<T>, T::Err> {
    text.map(|text| text.parse()).transpose()
}
