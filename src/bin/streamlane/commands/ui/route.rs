//! Parses and formats page addresses.
//!
//! Pages and their assets are selected by the query string alone. Any name can therefore be encoded, and links work
//! under the path prefix of a proxy, with or without a trailing slash.

use std::{
    collections::BTreeMap,
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use streamlane::StreamId;

use super::keys;
use crate::output::format::truncate;

/// Limits a link, because the server accepts 8 KiB for the address and the headers of a request.
const MAX_LINKED_KEY_BYTES: usize = 2500;
const MAX_LABEL_CHARS: usize = 100;
/// Redis may have to read all scheduled or latest messages up to the offset.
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
    /// The messages of one partition, or of all.
    Messages(Option<u32>, Option<StreamId>),
    /// The latest message of each key.
    Latest(Option<u64>),
    Delayed(Option<u64>),
    DeadLetters(Order, Option<StreamId>),
    Retries(Option<RetryCursor>),
}

/// A position in the list of retries. Those that are due precede those that are scheduled.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum RetryCursor {
    Due(StreamId),
    Scheduled(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) enum Order {
    NewestFirst,
    OldestFirst,
}

/// One item of a list.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum Item {
    Message(u32, StreamId),
    /// The latest message of this key.
    Latest(Vec<u8>),
    Delayed(String),
    DeadLetter(StreamId),
    Retry(String),
}

/// The part of a scope that a page shows.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(super) enum View {
    Summary,
    /// Has the key or ID to find, or an empty string.
    List(List, String),
    Item(Item),
}

/// The totals of the earlier steps of a search.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    pub(super) searched: u64,
    pub(super) found: u64,
}

/// The parsed query string of a page.
pub(super) struct PageAddress {
    pub(super) scope: Scope,
    pub(super) view: View,
    pub(super) progress: Progress,
    /// The index of the item's part to download.
    pub(super) download: Option<usize>,
    /// Whether the browser already has the list or item, and needs only the rest of the page.
    pub(super) is_frame_only: bool,
    /// When the list or item was read.
    pub(super) read_at: Option<SystemTime>,
}

impl List {
    pub(super) const MESSAGES: Self = Self::Messages(None, None);
    pub(super) const DEAD_LETTERS: Self = Self::DeadLetters(Order::NewestFirst, None);

    pub(super) fn first_page(self) -> Self {
        match self {
            Self::Messages(partition, _) => Self::Messages(partition, None),
            Self::Latest(_) => Self::Latest(None),
            Self::Delayed(_) => Self::Delayed(None),
            Self::DeadLetters(order, _) => Self::DeadLetters(order, None),
            Self::Retries(_) => Self::Retries(None),
        }
    }
}

impl Item {
    /// Returns `None` if the key is too long for an address.
    pub(super) fn latest(key: &[u8]) -> Option<Self> {
        (key.len() <= MAX_LINKED_KEY_BYTES).then(|| Self::Latest(key.into()))
    }

    /// Returns the text that follows the item's title.
    pub(super) fn label(&self) -> String {
        match self {
            Self::Latest(key) => {
                format!("of key {}", truncate(&keys::format(key), MAX_LABEL_CHARS))
            }
            _ => self.id(),
        }
    }

    pub(super) fn id(&self) -> String {
        match self {
            Self::Message(_, id) | Self::DeadLetter(id) => id.to_string(),
            Self::Latest(key) => hex::encode(key),
            Self::Delayed(id) | Self::Retry(id) => id.clone(),
        }
    }

    /// Returns the first page of the list that contains the item.
    pub(super) fn list(&self) -> List {
        match self {
            Self::Message(..) => List::MESSAGES,
            Self::Latest(_) => List::Latest(None),
            Self::Delayed(_) => List::Delayed(None),
            Self::DeadLetter(_) => List::DEAD_LETTERS,
            Self::Retry(_) => List::Retries(None),
        }
    }
}

impl View {
    pub(super) fn list(&self) -> Option<List> {
        match self {
            Self::Summary => None,
            Self::List(list, _) => Some(*list),
            Self::Item(item) => Some(item.list()),
        }
    }
}

impl Scope {
    pub(super) fn consumer(topic: &str, consumer: &str) -> Self {
        Self::Consumer(topic.into(), consumer.into())
    }

    /// Returns the names of the topic and the consumer. A name that the scope lacks is empty.
    pub(super) fn names(&self) -> (&str, &str) {
        match self {
            Self::All => ("", ""),
            Self::Topic(topic) => (topic, ""),
            Self::Consumer(topic, consumer) => (topic, consumer),
        }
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
                    query.extend_pairs(partition.map(|p| ("partition", p.to_string())));
                    ("messages", from.map(|id| id.to_string()))
                }
                List::Latest(from) => ("latest", from.map(|n| n.to_string())),
                List::Delayed(from) => ("delayed", from.map(|n| n.to_string())),
                List::DeadLetters(order, from) => {
                    if order == Order::OldestFirst {
                        query.append_pair("first", "oldest");
                    }
                    ("dead-letters", from.map(|id| id.to_string()))
                }
                List::Retries(from) => (
                    "retries",
                    from.map(|from| match from {
                        RetryCursor::Due(id) => id.to_string(),
                        RetryCursor::Scheduled(n) => n.to_string(),
                    }),
                ),
            };

            query.append_pair("list", name);
            query.extend_pairs(from.map(|from| ("from", from)));
            if !find.is_empty() {
                query.append_pair("find", find);
            }
        }

        format!("?{}", query.finish())
    }

    /// Returns the URL of a later step of a search.
    pub(super) fn step_url(&self, list: List, find: &str, progress: Progress) -> String {
        let Progress { searched, found } = progress;
        let url = self.search_url(Some(list), find);
        format!("{url}&searched={searched}&found={found}")
    }

    pub(super) fn item_url(&self, item: &Item) -> String {
        let list = match item {
            Item::Message(partition, _) => List::Messages(Some(*partition), None),
            _ => item.list(),
        };
        let id: String = form_urlencoded::byte_serialize(item.id().as_bytes()).collect();
        format!("{}&id={id}", self.url(Some(list)))
    }

    pub(super) fn download_url(&self, item: &Item, part: usize) -> String {
        format!("{}&download={part}", self.item_url(item))
    }

    /// Returns the URL of a page without its list or item.
    pub(super) fn frame_url(&self, view: &View, read_at: Option<SystemTime>) -> String {
        let url = match view {
            View::Item(item) => self.item_url(item),
            _ => self.url(view.list()),
        };
        let read_at = read_at.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let read = read_at.map_or_default(|at| format!("&read={}", at.as_millis()));
        format!("{url}&only=frame{read}")
    }
}

/// The parameters that have not been used yet.
struct Parameters(BTreeMap<String, String>);

impl Parameters {
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    fn parse<T: FromStr>(&mut self, name: &str) -> Result<Option<T>, T::Err> {
        self.take(name).map(|text| text.parse()).transpose()
    }

    /// Takes the parameter only if it has this value.
    fn take_flag(&mut self, name: &str, value: &str) -> bool {
        self.0.get(name).is_some_and(|v| v == value) && self.take(name).is_some()
    }
}

/// Returns `None` if a parameter is unknown, repeated or malformed.
pub(super) fn parse(query: &str) -> Option<PageAddress> {
    let mut parameters = Parameters(BTreeMap::new());
    for (name, value) in form_urlencoded::parse(query.as_bytes()).into_owned() {
        if parameters.0.insert(name, value).is_some() {
            return None;
        }
    }

    let scope = match (parameters.take("topic"), parameters.take("consumer")) {
        (None, None) => Scope::All,
        (Some(topic), None) => Scope::Topic(topic),
        (topic, Some(consumer)) => Scope::Consumer(topic?, consumer),
    };
    let mut address = PageAddress {
        scope,
        view: View::Summary,
        progress: Progress::default(),
        download: None,
        is_frame_only: false,
        read_at: None,
    };

    if let Some(name) = parameters.take("list") {
        let list = parse_list(&address.scope, &name, &mut parameters)?;
        address.view = match (parameters.take("id"), list) {
            (Some(id), _) => {
                address.download = parameters.parse("download").ok()?;
                View::Item(parse_item(list, id)?)
            }
            (None, List::Messages(..) | List::DeadLetters(..)) => {
                address.progress = Progress {
                    searched: parameters.parse("searched").ok()?.unwrap_or(0),
                    found: parameters.parse("found").ok()?.unwrap_or(0),
                };
                match (list, parameters.take("find").unwrap_or_default()) {
                    // A search covers all partitions.
                    (List::Messages(_, from), find) if !find.is_empty() => {
                        View::List(List::Messages(None, from), find)
                    }
                    (list, find) => View::List(list, find),
                }
            }
            (None, List::Latest(_)) => {
                View::List(list, parameters.take("find").unwrap_or_default())
            }
            (None, _) => View::List(list, String::new()),
        };
        address.is_frame_only = address.download.is_none() && parameters.take_flag("only", "frame");
        if address.is_frame_only
            && let Some(ms) = parameters.parse("read").ok()?
        {
            address.read_at = UNIX_EPOCH.checked_add(Duration::from_millis(ms));
        }
    }

    parameters.0.is_empty().then_some(address)
}

fn parse_list(scope: &Scope, name: &str, parameters: &mut Parameters) -> Option<List> {
    let list = match (scope, name) {
        (Scope::Topic(_), "messages") => {
            let partition = parameters.parse("partition").ok()?;
            List::Messages(partition, parameters.parse("from").ok()?)
        }
        (Scope::Topic(_), "latest") => List::Latest(parameters.parse("from").ok()?),
        (Scope::Topic(_), "delayed") => List::Delayed(parameters.parse("from").ok()?),
        (Scope::Consumer(..), "retries") => List::Retries(match parameters.take("from") {
            Some(id) if id.contains('-') => Some(RetryCursor::Due(id.parse().ok()?)),
            Some(n) => Some(RetryCursor::Scheduled(n.parse().ok()?)),
            None => None,
        }),
        (Scope::Consumer(..), "dead-letters") => {
            let order = if parameters.take_flag("first", "oldest") {
                Order::OldestFirst
            } else {
                Order::NewestFirst
            };
            List::DeadLetters(order, parameters.parse("from").ok()?)
        }
        _ => return None,
    };

    let is_too_far = matches!(list, List::Latest(Some(n)) | List::Delayed(Some(n)) | List::Retries(Some(RetryCursor::Scheduled(n))) if n > MAX_OFFSET);
    (!is_too_far).then_some(list)
}

fn parse_item(list: List, id: String) -> Option<Item> {
    Some(match list {
        List::Messages(partition, _) => Item::Message(partition?, id.parse().ok()?),
        List::Latest(_) => Item::Latest(hex::decode(id).ok().filter(|key| !key.is_empty())?),
        List::Delayed(_) => Item::Delayed(id),
        List::DeadLetters(..) => Item::DeadLetter(id.parse().ok()?),
        List::Retries(_) => Item::Retry(id),
    })
}
