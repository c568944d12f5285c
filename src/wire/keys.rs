//! Redis key names, and validation of topic and consumer names.

use std::{collections::HashMap, sync::Arc};

use super::{
    key_table::{KeyKind, KeyName, parse_key},
    payload::PayloadKeys,
};
use crate::{
    base::CommandBuilder,
    error::{Error, ErrorKind},
};

pub(crate) const DEFAULT_PREFIX: &str = "re:";

/// Suffix of metadata keys.
const META: &str = ":meta";
const KEYED_STATE: &[u8] = b"kv:{";

/// Builds key names. The topic is the hash tag, so all its keys share a cluster slot. A hash tag in the prefix takes
/// precedence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Keys {
    prefix: Box<str>,
    /// The `stream_keys` setting of each topic.
    existing: Arc<HashMap<String, Vec<String>>>,
    /// Builds the suggested commands that act on these keys.
    pub(crate) commands: CommandBuilder,
}

impl Default for Keys {
    fn default() -> Self {
        Self {
            prefix: DEFAULT_PREFIX.into(),
            existing: Arc::default(),
            commands: CommandBuilder::default(),
        }
    }
}

/// The keys of one consumer that are in its topic's slot. The methods of [`Keys`] describe them.
#[derive(Debug)]
pub(crate) struct ConsumerKeys {
    pub(crate) positions: String,
    pub(crate) meta: String,
    pub(crate) ownership: String,
    pub(crate) expiries: String,
    pub(crate) wakeups: String,
    pub(crate) dead_letters: String,
    pub(crate) dead_letters_meta: String,
    pub(crate) retries: String,
    pub(crate) retry_queue: String,
    pub(crate) retry_items: String,
    pub(crate) states: String,
    pub(crate) pauses: String,
    pub(crate) rate_limit: String,
    pub(crate) queue_lock: String,
}

impl Keys {
    /// Uses `prefix` verbatim, or [`DEFAULT_PREFIX`] if it is blank.
    ///
    /// Fails if it contains a control character, or braces other than those of one hash tag.
    pub(crate) fn with_prefix(prefix: &str) -> Result<Self, Error> {
        if prefix.trim().is_empty() {
            return Ok(Self::default());
        }

        let untagged = prefix_tag(prefix).map(|tag| prefix.replacen(&format!("{{{tag}}}"), tag, 1));
        let is_invalid = |c: char| matches!(c, '{' | '}') || c.is_control();
        if untagged.as_deref().unwrap_or(prefix).contains(is_invalid) {
            return Err(Error::config(format!(
                "key prefix {prefix:?} can contain one hash tag, but no other braces and no control characters"
            )));
        }

        Ok(Self {
            prefix: prefix.into(),
            ..Self::default()
        })
    }

    /// Sets the existing streams that are the partitions of each topic.
    pub(crate) fn with_existing(mut self, topics: HashMap<String, Vec<String>>) -> Self {
        self.existing = Arc::new(topics);
        self
    }

    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the hash tag of the prefix, which puts all keys into one cluster slot.
    pub(crate) fn tag(&self) -> Option<&str> {
        prefix_tag(&self.prefix)
    }

    /// Returns `true` if `key` has the same hash tag as the keys of `topic`.
    pub(crate) fn has_topic_tag(&self, key: &[u8], topic: &str) -> bool {
        hash_tag(key) == self.tag().unwrap_or(topic).as_bytes()
    }

    /// Parses a key name. Returns `None` if it is not in the key table.
    pub(crate) fn read<'a>(&self, key: &'a [u8]) -> Option<KeyName<'a>> {
        parse_key(&self.prefix, key).next()
    }

    /// A partition's stream. Unless it is an existing stream, it has a hash tag only if `co_located`.
    pub(crate) fn stream(&self, topic: &str, partition: u32, co_located: bool) -> String {
        let prefix = &self.prefix;
        let existing = self.existing.get(topic);
        if let Some(key) = existing.and_then(|keys| keys.get(partition as usize)) {
            key.clone()
        } else if co_located {
            format!("{prefix}s:{{{topic}}}:{partition}")
        } else {
            format!("{prefix}s:{topic}:{partition}")
        }
    }

    /// Returns whether a partition's stream is an existing stream. Validation keeps those out of the key table.
    pub(crate) fn is_existing(&self, stream: &[u8]) -> bool {
        self.read(stream).is_none()
    }

    /// The hash of an existing stream's consumers. It always has the default prefix, so that clients
    /// with different prefixes find each other.
    pub(crate) fn stream_users(stream: &[u8]) -> String {
        let tag = String::from_utf8_lossy(hash_tag(stream));
        format!("{DEFAULT_PREFIX}u:{{{tag}}}")
    }

    /// The stream of partition 0, in the same key layout as `stream`, which stores `partition`.
    pub(crate) fn first_stream(&self, topic: &str, partition: u32, stream: &[u8]) -> String {
        let co_located = stream == self.stream(topic, partition, true).as_bytes();
        self.stream(topic, 0, co_located)
    }

    pub(crate) fn consumer(&self, topic: &str, consumer: &str) -> ConsumerKeys {
        ConsumerKeys {
            positions: self.positions(topic, consumer),
            meta: self.positions_meta(topic, consumer),
            ownership: self.ownership(topic, consumer),
            expiries: self.expiries(topic, consumer),
            wakeups: self.wakeups(topic, consumer),
            dead_letters: self.dead_letters(topic, consumer),
            dead_letters_meta: self.dead_letters_meta(topic, consumer),
            retries: self.retries(topic, consumer),
            retry_queue: self.retry_queue(topic, consumer),
            retry_items: self.retry_items(topic, consumer),
            states: self.states(topic, consumer),
            pauses: self.pauses(topic, consumer),
            rate_limit: self.rate_limit(topic, consumer),
            queue_lock: self.queue_lock(topic, consumer),
        }
    }

    /// The hash in which each instance of a consumer reports the state of its lanes.
    pub(crate) fn states(&self, topic: &str, consumer: &str) -> String {
        format!("{}st:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The hash of a consumer's stored pauses.
    pub(crate) fn pauses(&self, topic: &str, consumer: &str) -> String {
        format!("{}pa:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The hash of a consumer's positions and reset markers.
    pub(crate) fn positions(&self, topic: &str, consumer: &str) -> String {
        format!(
            "{}p:{{{topic}}}:{consumer}{}",
            self.prefix,
            meta_escape(consumer)
        )
    }

    /// The `SCAN` pattern for the position and ownership hashes of one topic, or of all topics.
    pub(crate) fn consumers_pattern(&self, topic: Option<&str>) -> String {
        let topic = topic.map_or_else(|| "*".into(), escape_glob);
        format!("{}[po]:{{{topic}}}:*", escape_glob(&self.prefix))
    }

    /// The hash of position metadata and ordinals.
    pub(crate) fn positions_meta(&self, topic: &str, consumer: &str) -> String {
        format!("{}p:{{{topic}}}:{consumer}{META}", self.prefix)
    }

    /// The hash of a consumer's checkpoints for `stream`, in the slot of that stream.
    pub(crate) fn checkpoints(&self, topic: &str, consumer: &str, stream: &[u8]) -> String {
        let tag = String::from_utf8_lossy(hash_tag(stream));
        match self.read(stream) {
            None if tag != topic => format!("{}g:{{{tag}}}:{{{topic}}}:{consumer}", self.prefix),
            Some(name) if name.kind == KeyKind::SpreadStream && name.topic == topic => {
                self.positions_meta(&tag, consumer)
            }
            _ => self.positions_meta(topic, consumer),
        }
    }

    /// The high-water mark of a transactional handler.
    pub(crate) fn mark(&self, topic: &str, consumer: &str, partition: u32) -> String {
        format!("{}hw:{{{topic}}}:{consumer}:{partition}", self.prefix)
    }

    /// The lock that gives one partition of a transactional handler priority.
    pub(crate) fn priority_lock(&self, topic: &str, consumer: &str) -> String {
        format!("{}hl:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The hash of partition leases and instance heartbeats.
    pub(crate) fn ownership(&self, topic: &str, consumer: &str) -> String {
        format!("{}o:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The sorted set of [`ownership`](Self::ownership) expiry times, for servers without hash
    /// field expiration.
    pub(crate) fn expiries(&self, topic: &str, consumer: &str) -> String {
        format!("{}e:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The stream that wakes a consumer's instances after a change of its [`ownership`](Self::ownership).
    pub(crate) fn wakeups(&self, topic: &str, consumer: &str) -> String {
        format!("{}w:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The time of a consumer's next handler call under its rate limit.
    pub(crate) fn rate_limit(&self, topic: &str, consumer: &str) -> String {
        format!("{}rl:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The lock of the member that does a queue's shared work.
    pub(crate) fn queue_lock(&self, topic: &str, consumer: &str) -> String {
        format!("{}ql:{{{topic}}}:{consumer}", self.prefix)
    }

    /// A consumer's dead-letter stream.
    pub(crate) fn dead_letters(&self, topic: &str, consumer: &str) -> String {
        format!(
            "{}d:{{{topic}}}:{consumer}{}",
            self.prefix,
            meta_escape(consumer)
        )
    }

    /// The hash of replay records and each partition's last dead letter.
    pub(crate) fn dead_letters_meta(&self, topic: &str, consumer: &str) -> String {
        format!("{}d:{{{topic}}}:{consumer}{META}", self.prefix)
    }

    /// The hash of a topic's registered consumers.
    pub(crate) fn consumers(&self, topic: &str) -> String {
        format!("{}c:{{{topic}}}", self.prefix)
    }

    /// The stream of a queue's due retries and replayed messages.
    pub(crate) fn retries(&self, topic: &str, consumer: &str) -> String {
        format!("{}rt:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The sorted set of [retry item](Self::retry_items) IDs by due time.
    pub(crate) fn retry_queue(&self, topic: &str, consumer: &str) -> String {
        format!("{}r:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The hash of scheduled retries.
    pub(crate) fn retry_items(&self, topic: &str, consumer: &str) -> String {
        format!("{}ri:{{{topic}}}:{consumer}", self.prefix)
    }

    /// The prefix of dedupe markers. `tag` is the hash tag: the topic name, or a stream key if
    /// partitions are not co-located.
    pub(crate) fn dedupe_marker_prefix(&self, tag: &str) -> String {
        format!("{}once:{{{tag}}}:", self.prefix)
    }

    /// The key whose write makes a wait for replicas cover `stream`: the marker of the invalid empty dedupe ID, in the
    /// stream's slot.
    pub(crate) fn barrier(&self, topic: &str, stream: &[u8]) -> String {
        let of_topic = self.dedupe_marker_prefix(topic);
        if slot_of(of_topic.as_bytes()) == slot_of(stream) {
            return of_topic;
        }
        self.dedupe_marker_prefix(&String::from_utf8_lossy(hash_tag(stream)))
    }

    pub(crate) fn replies(&self, topic: &str) -> super::request::ReplyKeys {
        super::request::ReplyKeys(format!("{}rp:{{{topic}}}:", self.prefix))
    }

    /// The sorted set of delayed message IDs by due time. See [`dedupe_marker_prefix`](Self::dedupe_marker_prefix) for `tag`.
    pub(crate) fn delays(&self, tag: &str) -> String {
        format!("{}dl:{{{tag}}}", self.prefix)
    }

    /// The hash of delayed messages.
    pub(crate) fn delay_items(&self, tag: &str) -> String {
        format!("{}di:{{{tag}}}", self.prefix)
    }

    /// The scheduler's lease.
    pub(crate) fn delay_lock(&self, tag: &str) -> String {
        format!("{}dl:{{{tag}}}:mover", self.prefix)
    }

    /// The prefix of external payload keys. See [`dedupe_marker_prefix`](Self::dedupe_marker_prefix) for `tag`.
    pub(crate) fn payload(&self, tag: &str) -> String {
        format!("{}x:{{{tag}}}:", self.prefix)
    }

    /// The keys of a partition's external payloads.
    pub(crate) fn payloads(&self, topic: &str, partition: u32, co_located: bool) -> PayloadKeys {
        let stream = self.stream(topic, partition, co_located);
        let tag = if co_located { topic } else { &stream };
        PayloadKeys {
            index: format!("{}xi:{{{tag}}}:{partition}", self.prefix),
            prefix: self.payload(tag),
            stream,
        }
    }

    /// The hash of the latest message of each key in a partition. `prelude/index.lua` derives the prefix of the payloads
    /// from this name.
    pub(crate) fn latest_index(&self, topic: &str, partition: u32, co_located: bool) -> String {
        let stream = self.stream(topic, partition, co_located);
        let tag = if co_located { topic } else { &stream };
        format!("{}xl:{{{tag}}}:{partition}", self.prefix)
    }

    /// Like [`payloads`](Self::payloads), in the key layout of the partition's `stream`. An existing stream has none.
    pub(crate) fn payloads_of(&self, location: &PartitionStream<'_>) -> Option<PayloadKeys> {
        if self.is_existing(location.key) {
            return None;
        }
        let layouts = [true, false].into_iter();
        layouts
            .map(|co_located| self.payloads(location.topic, location.partition, co_located))
            .find(|keys| keys.stream.as_bytes() == location.key)
    }

    /// The prefix of a scope's idempotency markers, shared with other RedisEvents clients.
    pub(crate) fn idempotency_prefix(&self, scope: &str) -> String {
        format!("{}dedupe:{{{scope}}}:", self.prefix)
    }

    /// An application state key in the topic's slot.
    pub(crate) fn state(&self, topic: &str, name: &str) -> String {
        format!("{}{{{topic}}}:state:{name}", self.prefix)
    }

    /// The hash of the first source ID of each consumer that forwards to `topic`.
    pub(crate) fn forward_sources(&self, topic: &str) -> String {
        self.state(topic, "forward:sources")
    }

    /// The dedupe marker of a message that was forwarded to `topic`.
    pub(crate) fn forward_marker(&self, topic: &str, id: &str) -> String {
        format!("{}{{{topic}}}:forwarded:{id}", self.prefix)
    }

    /// A consumer's field in [`forward_sources`](Self::forward_sources).
    pub(crate) fn forward_source(topic: &str, consumer: &str) -> String {
        format!("{topic}/{consumer}")
    }

    /// A value of the keyed state `name`.
    pub(crate) fn keyed_state(&self, name: &str, key: &[u8]) -> Vec<u8> {
        [
            self.prefix.as_bytes(),
            KEYED_STATE,
            name.as_bytes(),
            b"}:",
            key,
        ]
        .concat()
    }

    pub(crate) fn is_keyed_state(&self, key: &[u8]) -> bool {
        key.strip_prefix(self.prefix.as_bytes())
            .is_some_and(|rest| rest.starts_with(KEYED_STATE))
    }

    /// Returns the name of the keyed state that has `key`. The rest of such a key need not be UTF-8.
    pub(crate) fn keyed_state_name<'a>(&self, key: &'a [u8]) -> Option<&'a str> {
        let rest = key.strip_prefix(self.prefix.as_bytes())?;
        let rest = rest.strip_prefix(KEYED_STATE)?;
        let end = rest.windows(2).position(|pair| pair == b"}:")?;
        str::from_utf8(&rest[..end]).ok()
    }

    /// The `SCAN` pattern for the values of all keyed states.
    pub(crate) fn keyed_states_pattern(&self) -> String {
        format!("{}kv:{{*", escape_glob(&self.prefix))
    }

    /// The `SCAN` pattern for all high-water marks of transactional handlers.
    pub(crate) fn marks_pattern(&self) -> String {
        format!("{}hw:{{*", escape_glob(&self.prefix))
    }

    /// A hash of views in the topic's slot.
    pub(crate) fn view(&self, topic: &str, owner: &str, name: &str) -> String {
        format!("{}{{{topic}}}:view:{owner}:{name}", self.prefix)
    }

    /// The sorted set of all topic names, each with score 0.
    pub(crate) fn topics(&self) -> String {
        format!("{}topics", self.prefix)
    }

    /// Returns the topic's cluster hash slot.
    pub(crate) fn slot(&self, topic: &str) -> u16 {
        slot_of(self.topic_meta(topic).as_bytes())
    }

    /// The hash of a topic's metadata.
    pub(crate) fn topic_meta(&self, topic: &str) -> String {
        format!("{}m:{{{topic}}}", self.prefix)
    }

    /// Returns the metadata key of RedisEvents with hash tags turned off.
    pub(crate) fn untagged_topic_meta(&self, topic: &str) -> String {
        format!("{}m:{topic}", self.prefix)
    }
}

fn prefix_tag(prefix: &str) -> Option<&str> {
    let (tag, _) = prefix.split_once('{')?.1.split_once('}')?;
    Some(tag).filter(|tag| !tag.is_empty())
}

/// The topic and consumer of a position or ownership hash; `None` for any other key.
pub(crate) fn position_owner<'k>(keys: &Keys, key: &'k str) -> Option<(&'k str, &'k str)> {
    let rest = key
        .strip_prefix(&*keys.prefix)?
        .strip_prefix(['p', 'o'])?
        .strip_prefix(":{")?;
    let (topic, consumer) = rest.split_once("}:")?;
    (!consumer.is_empty() && !consumer.ends_with(META)).then_some((topic, consumer))
}

/// Escapes glob characters for use in a `SCAN` pattern.
pub(crate) fn escape_glob(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        if matches!(c, '*' | '?' | '[' | ']' | '\\' | '^' | '-') {
            escaped.push('\\');
        }
        escaped.push(c);
    }
    escaped
}

/// Returns the Redis Cluster hash tag: the text between the first `{` and the next `}`, or the
/// whole key if that is empty or missing.
pub(crate) fn hash_tag(key: &[u8]) -> &[u8] {
    let tag = || {
        let start = key.iter().position(|b| *b == b'{')? + 1;
        let len = key[start..].iter().position(|b| *b == b'}')?;
        Some(&key[start..start + len])
    };
    tag().filter(|tag| !tag.is_empty()).unwrap_or(key)
}

/// Returns a key's cluster slot: the CRC-16 (XMODEM) of its [hash tag](hash_tag), modulo 16384.
pub(crate) fn slot_of(key: &[u8]) -> u16 {
    let mut crc = 0u16;
    for byte in hash_tag(key) {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = (crc << 1) ^ (0x1021 * (crc >> 15));
        }
    }
    crc % 16_384
}

/// Rejects names that are empty, contain braces or control characters, or have surrounding
/// whitespace.
pub(crate) fn check_topic(topic: &str) -> Result<(), Error> {
    check_name("topic", topic)
}

/// Rejects a name that is too long for a new topic. Earlier releases had no limit, so a stored topic can exceed it.
pub(crate) fn check_new_topic(topic: &str) -> Result<(), Error> {
    check_length("topic", topic)
}

/// Like [`check_new_topic`], for a consumer.
pub(crate) fn check_new_consumer(consumer: &str) -> Result<(), Error> {
    check_length("consumer", consumer)
}

fn check_length(label: &str, name: &str) -> Result<(), Error> {
    const MAX_NAME_BYTES: usize = 1024;

    if name.len() <= MAX_NAME_BYTES {
        return Ok(());
    }
    Err(invalid_name(format!(
        "the {label} name has {} bytes, but the limit is {MAX_NAME_BYTES}; choose a shorter name",
        name.len()
    )))
}

/// Like [`check_topic`], but also rejects the suffix `:meta`, which would collide with another
/// consumer's metadata key.
pub(crate) fn check_consumer(consumer: &str) -> Result<(), Error> {
    check_name("consumer name", consumer)?;
    if consumer.ends_with(META) {
        return Err(invalid_name(format!(
            "consumer name {consumer:?} ends in the reserved suffix {META:?}; choose another \
             name"
        )));
    }
    Ok(())
}

/// Returns the suffix that keeps the keys of another client's group `x:meta` apart from the metadata of consumer `x`.
fn meta_escape(consumer: &str) -> &'static str {
    if consumer.ends_with(META) { "{}" } else { "" }
}

/// Applies the rules of [`check_topic`] to an idempotency scope.
pub(crate) fn check_scope(scope: &str) -> Result<(), Error> {
    check_name("idempotency scope", scope)
}

fn check_name(label: &str, name: &str) -> Result<(), Error> {
    let is_forbidden = |c: &char| matches!(c, '{' | '}') || c.is_control();
    let reason = if name.is_empty() {
        format!("the {label} is empty")
    } else if name.trim() != name {
        format!("{label} {name:?} has leading or trailing whitespace; remove it")
    } else if let Some(c) = name.chars().find(is_forbidden) {
        format!("{label} {name:?} contains {c:?}; braces and control characters are not allowed")
    } else {
        return Ok(());
    };

    Err(invalid_name(reason))
}

/// The operation of the error for an invalid name. It distinguishes that error from a refused change, which has the same kind.
pub(crate) const NAME_CHECK: &str = "check a name";

/// This is not a configuration error, because a handler may have taken the name from its message.
fn invalid_name(reason: String) -> Error {
    Error::new(ErrorKind::Argument, NAME_CHECK, reason)
}

/// A partition of a topic, and the key of its stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PartitionStream<'a> {
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) key: &'a [u8],
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn slots_match_cluster_keyslot() {
        for (key, slot) in [
            ("123456789", 12_739),
            ("foo", 12_182),
            ("re:s:{foo}:7", 12_182),
            ("", 0),
        ] {
            assert_eq!(slot_of(key.as_bytes()), slot, "{key}");
        }
    }

    #[test]
    fn key_names_are_stable() {
        let keys = Keys::default();
        assert_eq!(keys.stream("orders", 0, true), "re:s:{orders}:0");
        assert_eq!(keys.stream("orders", 12, false), "re:s:orders:12");
        assert_eq!(keys.positions("orders", "billing"), "re:p:{orders}:billing");
        assert_eq!(
            keys.positions_meta("orders", "billing"),
            "re:p:{orders}:billing:meta"
        );
        assert_eq!(
            keys.dead_letters("orders", "billing"),
            "re:d:{orders}:billing"
        );
        assert_eq!(
            keys.dead_letters_meta("orders", "billing"),
            "re:d:{orders}:billing:meta"
        );

        assert_eq!(keys.consumers("orders"), "re:c:{orders}");
        assert_eq!(keys.retries("orders", "billing"), "re:rt:{orders}:billing");
        assert_eq!(
            keys.retry_queue("orders", "billing"),
            "re:r:{orders}:billing"
        );
        assert_eq!(
            keys.retry_items("orders", "billing"),
            "re:ri:{orders}:billing"
        );

        assert_eq!(keys.topic_meta("orders"), "re:m:{orders}");
        assert_eq!(keys.topics(), "re:topics");
        assert_eq!(keys.idempotency_prefix("bets"), "re:dedupe:{bets}:");
        assert_eq!(keys.dedupe_marker_prefix("orders"), "re:once:{orders}:");

        let spread = keys.stream("orders", 3, false);
        assert_eq!(
            keys.dedupe_marker_prefix(&spread),
            "re:once:{re:s:orders:3}:"
        );
        assert_eq!(keys.delays("orders"), "re:dl:{orders}");
        assert_eq!(keys.delay_items(&spread), "re:di:{re:s:orders:3}");
        assert_eq!(keys.delay_lock("orders"), "re:dl:{orders}:mover");
        assert_eq!(keys.payload("orders"), "re:x:{orders}:");
        assert_eq!(keys.payload(&spread), "re:x:{re:s:orders:3}:");
        assert_eq!(keys.state("bets", "123"), "re:{bets}:state:123");

        let old = Keys::with_prefix("production:re:").unwrap();
        assert_eq!(old.stream("orders", 0, true), "production:re:s:{orders}:0");
        assert_eq!(old.prefix(), "production:re:");
        let long = "t".repeat(400);
        assert_eq!(old.topic_meta(&long), format!("production:re:m:{{{long}}}"));
    }

    #[test]
    fn position_keys_are_matched_and_parsed() {
        let keys = Keys::with_prefix("a*:").unwrap();
        assert_eq!(keys.consumers_pattern(None), "a\\*:[po]:{*}:*");
        assert_eq!(
            keys.consumers_pattern(Some("o?[x]")),
            "a\\*:[po]:{o\\?\\[x\\]}:*"
        );

        for (key, owner) in [
            ("a*:p:{orders}:billing", Some(("orders", "billing"))),
            ("a*:p:{a:b}:c:d", Some(("a:b", "c:d"))),
            ("a*:p:{orders}:billing:meta", None),
            ("a*:p:{orders}:", None),
            ("a*:p:orders:billing", None),
            ("a*:o:{orders}:billing", Some(("orders", "billing"))),
            ("a*:d:{orders}:billing", None),
            ("p:{orders}:billing", None),
        ] {
            assert_eq!(position_owner(&keys, key), owner, "{key}");
        }
    }

    #[test]
    fn hash_tag_follows_redis_cluster_rules() {
        for (key, tag) in [
            ("re:s:{orders}:0", "orders"),
            ("re:{orders}:state:{x}", "orders"),
            ("{a}{b}", "a"),
            ("re:s:orders:0", "re:s:orders:0"),
            ("{}x", "{}x"),
            ("x{}{y}", "x{}{y}"),
            ("}{y}", "y"),
            ("{open", "{open"),
            ("{{a}}", "{a"),
            ("", ""),
        ] {
            assert_eq!(hash_tag(key.as_bytes()), tag.as_bytes(), "{key}");
        }
    }

    #[test]
    fn blank_prefix_uses_default_and_others_are_verbatim() {
        for blank in ["", " ", "\t"] {
            assert_eq!(Keys::with_prefix(blank).unwrap(), Keys::default());
        }
        assert_eq!(Keys::with_prefix(" x").unwrap().topic_meta("t"), " xm:{t}");
        let tagged = Keys::with_prefix("a{b}:").unwrap();
        assert_eq!([tagged.slot("t"), tagged.slot("u")], [slot_of(b"b"); 2]);
        for bad in ["a{}:", "{a", "}{a}", "{a}{a}", "{{a}", "}", "{a\n}", "\0"] {
            let e = Keys::with_prefix(bad).unwrap_err();
            assert!(e.to_string().contains(&format!("{bad:?}")), "{e}");
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        for good in [
            "orders",
            "a:b",
            "päck",
            "a b",
            "__x",
            "*?[",
            &"t".repeat(400),
        ] {
            check_topic(good).unwrap();
            check_consumer(good).unwrap();
        }

        for bad in [
            "", " ", " a", "a ", "a\n", "{a}", "a}", "a\0b", "a\r\nb", "\u{7f}",
        ] {
            for e in [check_topic(bad), check_consumer(bad)].map(Result::unwrap_err) {
                assert_eq!(e.kind(), ErrorKind::Argument);
                let named = bad.is_empty() || e.to_string().contains(&format!("{bad:?}"));
                assert!(named, "{e}");
            }
        }

        check_topic("billing:meta").unwrap();
        let e = check_consumer("billing:meta").unwrap_err();
        assert!(e.to_string().contains("billing:meta"), "{e}");
    }
}
