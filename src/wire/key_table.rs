//! The table of all Redis keys, used to generate the key reference and to parse key names in admin
//! operations.

use std::fmt::Write as _;

use super::Keys;

/// The purpose of a key, in documentation order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum KeyUse {
    Topics,
    TopicMeta,
    Stream,
    SpreadStream,
    Consumers,
    Positions,
    PositionsMeta,
    Claims,
    Expiries,
    Retries,
    RetryBucket,
    RetryItems,
    DeadLetters,
    DeadLettersMeta,
    Payload,
    Once,
    Delays,
    DelayItems,
    DelayLease,
    TrimLease,
    State,
    Dedupe,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lifetime {
    /// No TTL.
    Stays,
    /// No key TTL, but the fields expire if the server supports it.
    FieldsExpire,
    Expires,
}

/// The entity whose deletion also deletes the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Owner {
    /// Shared by all topics.
    Prefix,
    Topic,
    /// The topic, or a partition if partitions are not co-located.
    Place,
    Consumer,
    /// The application. Admin operations never delete these keys.
    User,
}

/// The contents of a key's hash tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Tag {
    None,
    Topic,
    /// The topic, or the whole key of a stream.
    Place,
    Scope,
}

/// The part of a key after its hash tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Tail {
    Text(&'static str),
    /// `:p`, a number.
    Partition,
    /// `T:p`, without braces.
    TopicAndPartition,
    /// `:C`.
    Consumer,
    /// `:C:meta`.
    ConsumerMeta,
    /// A literal prefix, and the documentation placeholder for the name after it.
    Named(&'static str, &'static str),
}

#[derive(Debug)]
pub(crate) struct KeyRow {
    pub(crate) of: KeyUse,
    head: &'static str,
    tag: Tag,
    tail: Tail,
    /// The Redis `TYPE`, or `any` if the application chooses it.
    pub(crate) holds: &'static str,
    pub(crate) lifetime: Lifetime,
    pub(crate) owner: Owner,
    what: &'static str,
}

const fn row(
    of: KeyUse,
    (head, tag, tail): (&'static str, Tag, Tail),
    holds: &'static str,
    (lifetime, owner): (Lifetime, Owner),
    what: &'static str,
) -> KeyRow {
    KeyRow {
        of,
        head,
        tag,
        tail,
        holds,
        lifetime,
        owner,
        what,
    }
}

pub(crate) const KEY_TABLE: &[KeyRow] = {
    use Lifetime::{Expires, FieldsExpire, Stays};
    &[
        row(
            KeyUse::Topics,
            ("topics", Tag::None, Tail::Text("")),
            "zset",
            (Stays, Owner::Prefix),
            "All topic names, with score 0 for lexicographic paging. Written by publishers \
             and consumers on first use of a topic, and by `Admin::adopt`.",
        ),
        row(
            KeyUse::TopicMeta,
            ("m:", Tag::Topic, Tail::Text("")),
            "hash",
            (Stays, Owner::Topic),
            "How many partitions a topic has, the version of its entries, its partitioner, its retention limits, and when it was made. \
             Written by whoever uses it first or enlarges it.",
        ),
        row(
            KeyUse::Stream,
            ("s:", Tag::Topic, Tail::Partition),
            "stream",
            (Stays, Owner::Topic),
            "A partition's entries and consumer groups. Written by publishers.",
        ),
        row(
            KeyUse::SpreadStream,
            ("s:", Tag::None, Tail::TopicAndPartition),
            "stream",
            (Stays, Owner::Topic),
            "A partition's stream when `CoLocatePartitions` is false.",
        ),
        row(
            KeyUse::Consumers,
            ("c:", Tag::Topic, Tail::Text("")),
            "hash",
            (Stays, Owner::Topic),
            "The topic's consumers and how each tracks its progress. Written by consumers at \
             startup.",
        ),
        row(
            KeyUse::Positions,
            ("p:", Tag::Topic, Tail::Consumer),
            "hash",
            (Stays, Owner::Consumer),
            "Committed positions and reset markers, by partition. Written by partition \
             owners.",
        ),
        row(
            KeyUse::PositionsMeta,
            ("p:", Tag::Topic, Tail::ConsumerMeta),
            "hash",
            (Stays, Owner::Consumer),
            "Position metadata: commit time, writer, ordinal, in-flight message and consumer \
             group checkpoints. Written with positions, and by queues.",
        ),
        row(
            KeyUse::Claims,
            ("o:", Tag::Topic, Tail::Consumer),
            "hash",
            (FieldsExpire, Owner::Consumer),
            "Partition leases and instance heartbeats. Written and renewed by each instance.",
        ),
        row(
            KeyUse::Expiries,
            ("e:", Tag::Topic, Tail::Consumer),
            "zset",
            (Stays, Owner::Consumer),
            "Lease expiry times, on servers without hash field expiration (Redis before 7.4, \
             Valkey before 9). Written with the leases.",
        ),
        row(
            KeyUse::Retries,
            ("rt:", Tag::Topic, Tail::Consumer),
            "stream",
            (Stays, Owner::Consumer),
            "A queue's due retries and replayed messages. Written by its instances and by \
             `DeadLetters::replay`.",
        ),
        row(
            KeyUse::RetryBucket,
            ("r:", Tag::Topic, Tail::Consumer),
            "zset",
            (Stays, Owner::Consumer),
            "IDs of a queue's scheduled retries, scored by due time (server clock, \
             milliseconds). Written by its instances.",
        ),
        row(
            KeyUse::RetryItems,
            ("ri:", Tag::Topic, Tail::Consumer),
            "hash",
            (Stays, Owner::Consumer),
            "The messages of scheduled retries, by ID.",
        ),
        row(
            KeyUse::DeadLetters,
            ("d:", Tag::Topic, Tail::Consumer),
            "stream",
            (Stays, Owner::Consumer),
            "Dead letters, including their bodies. Written by the consumer and limited by \
             the `DeadLetters` settings.",
        ),
        row(
            KeyUse::DeadLettersMeta,
            ("d:", Tag::Topic, Tail::ConsumerMeta),
            "hash",
            (Stays, Owner::Consumer),
            "Replay records, and the last dead letter of each partition.",
        ),
        row(
            KeyUse::Payload,
            ("x:", Tag::Place, Tail::Named(":", "ID")),
            "string",
            (Expires, Owner::Place),
            "An externally stored body (`ClaimCheck`), kept for `PayloadTtlSeconds`. Written \
             with the entry that references it.",
        ),
        row(
            KeyUse::Once,
            ("once:", Tag::Place, Tail::Named(":", "ID")),
            "string",
            (Expires, Owner::Place),
            "A dedupe marker with the ID of the published or scheduled message. The \
             publisher sets the TTL.",
        ),
        row(
            KeyUse::Delays,
            ("dl:", Tag::Place, Tail::Text("")),
            "zset",
            (Stays, Owner::Place),
            "IDs of delayed messages, scored by due time (server clock, milliseconds). \
             Written by publishers.",
        ),
        row(
            KeyUse::DelayItems,
            ("di:", Tag::Place, Tail::Text("")),
            "hash",
            (Stays, Owner::Place),
            "Delayed messages, by ID.",
        ),
        row(
            KeyUse::DelayLease,
            ("dl:", Tag::Place, Tail::Text(":mover")),
            "string",
            (Expires, Owner::Place),
            "The lease of the process that publishes delayed messages. Exists only while a \
             message is due soon.",
        ),
        row(
            KeyUse::TrimLease,
            ("tr:", Tag::Topic, Tail::Text("")),
            "string",
            (Expires, Owner::Topic),
            "The lease of the process that trims the topic by age (`RetentionSeconds`).",
        ),
        row(
            KeyUse::State,
            ("", Tag::Topic, Tail::Named(":state:", "NAME")),
            "any",
            (Stays, Owner::User),
            "Outbox state, state store streams, and forwarder high-water marks (if `NAME` \
             ends in `:high-water`).",
        ),
        row(
            KeyUse::Dedupe,
            ("dedupe:", Tag::Scope, Tail::Named(":", "ID")),
            "string",
            (Expires, Owner::User),
            "An `Idempotency` marker or a forwarder's dedupe marker.",
        ),
    ]
};

/// A parsed key name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyName<'a> {
    pub(crate) of: KeyUse,
    /// The topic, or the scope of an idempotency key. Empty for global keys.
    pub(crate) topic: &'a str,
    /// Empty unless the key belongs to a consumer.
    pub(crate) consumer: &'a str,
    /// Set for streams, and for per-partition keys of topics that are not co-located.
    pub(crate) partition: Option<u32>,
}

impl KeyRow {
    pub(crate) fn about(of: KeyUse) -> &'static Self {
        let found = KEY_TABLE.iter().find(|row| row.of == of);
        found.unwrap_or(&KEY_TABLE[0]) // A test checks that every kind has a row.
    }

    /// Parses a key without its prefix. Returns `None` if it does not match this row.
    fn read<'a>(&self, keys: &Keys, key: &'a str) -> Option<KeyName<'a>> {
        let rest = key.strip_prefix(self.head)?;
        let mut name = KeyName {
            of: self.of,
            topic: "",
            consumer: "",
            partition: None,
        };
        let rest = if self.tag == Tag::None {
            rest
        } else {
            let (tag, rest) = rest.strip_prefix('{')?.split_once('}')?;
            name.topic = tag;
            if self.tag == Tag::Place
                && let Some((topic, partition)) = keys.spread_stream(tag)
            {
                (name.topic, name.partition) = (topic, Some(partition));
            }
            rest
        };
        if rest.contains(['{', '}']) && !matches!(self.tail, Tail::Named(..)) {
            return None;
        }
        match self.tail {
            Tail::Text(text) => (rest == text).then_some(name),
            Tail::Partition => {
                name.partition = Some(partition(rest.strip_prefix(':')?)?);
                Some(name)
            }
            Tail::TopicAndPartition => {
                let (topic, p) = rest.rsplit_once(':')?;
                (name.topic, name.partition) = (topic, Some(partition(p)?));
                (!topic.is_empty()).then_some(name)
            }
            Tail::Consumer | Tail::ConsumerMeta => {
                let consumer = rest.strip_prefix(':')?;
                let is_meta = self.tail == Tail::ConsumerMeta;
                name.consumer = match consumer.strip_suffix(":meta") {
                    Some(consumer) if is_meta => consumer,
                    None if !is_meta => consumer,
                    _ => return None,
                };
                (!name.consumer.is_empty()).then_some(name)
            }
            Tail::Named(text, _) => {
                let is_more = rest.strip_prefix(text).is_some_and(|id| !id.is_empty());
                is_more.then_some(name)
            }
        }
    }

    /// Returns the key pattern shown in the documentation.
    pub(crate) fn pattern(&self) -> String {
        let tag = match self.tag {
            Tag::None => "",
            Tag::Topic => "{T}",
            Tag::Place => "{T*}",
            Tag::Scope => "{SCOPE}",
        };
        let (tail, id) = match self.tail {
            Tail::Text(text) => (text, ""),
            Tail::Partition => (":p", ""),
            Tail::TopicAndPartition => ("T:p", ""),
            Tail::Consumer => (":C", ""),
            Tail::ConsumerMeta => (":C:meta", ""),
            Tail::Named(text, id) => (text, id),
        };
        format!("{}{tag}{tail}{id}", self.head)
    }
}

/// Parses a partition number without a sign or leading zeros.
fn partition(digits: &str) -> Option<u32> {
    let plain = digits.bytes().all(|b| b.is_ascii_digit());
    let canonical = digits == "0" || !digits.starts_with('0');
    if !(plain && canonical) {
        return None;
    }
    digits.parse().ok()
}

impl Keys {
    /// Parses the topic and partition from a stream key that has no hash tag.
    fn spread_stream<'a>(&self, key: &'a str) -> Option<(&'a str, u32)> {
        let name = key.strip_prefix(self.prefix())?.strip_prefix("s:")?;
        let (topic, p) = name.rsplit_once(':')?;
        Some((topic, partition(p)?)).filter(|_| !topic.is_empty())
    }

    /// Parses a key name. Returns `None` if it is not in the table.
    pub(crate) fn read<'a>(&self, key: &'a [u8]) -> Option<KeyName<'a>> {
        self.read_all(key).next()
    }

    fn read_all<'a>(&self, key: &'a [u8]) -> impl Iterator<Item = KeyName<'a>> {
        let key = str::from_utf8(key).ok();
        let key = key.and_then(|key| key.strip_prefix(self.prefix()));
        let rows = KEY_TABLE.iter();
        rows.filter_map(move |row| row.read(self, key?))
    }
}

/// Renders the key reference as Markdown. Not public API.
pub fn keys_table() -> String {
    let mut out = String::from(
        "| key | type | lifetime | belongs to | contents and writer |\n| --- | --- | --- | --- | --- |\n",
    );
    for row in KEY_TABLE {
        let lifetime = match row.lifetime {
            Lifetime::Stays => "persistent",
            Lifetime::FieldsExpire => "until its last field expires",
            Lifetime::Expires => "expires",
        };
        let owner = match row.owner {
            Owner::Prefix => "all topics",
            Owner::Topic => "topic",
            Owner::Place => "topic `T`, or its partition",
            Owner::Consumer => "consumer `C` of `T`",
            Owner::User => "application",
        };
        let (pattern, holds, what) = (row.pattern(), row.holds, row.what);
        let _ = writeln!(
            out,
            "| `{pattern}` | {holds} | {lifetime} | {owner} | {what} |"
        );
    }
    out
}

/// Returns the pattern, type and expiry flag of each row that matches `key`. Only for tests; not
/// public API.
pub fn keys_of(prefix: &str, key: &[u8]) -> Vec<(String, &'static str, bool)> {
    let Ok(keys) = Keys::with_prefix(prefix) else {
        return Vec::new();
    };
    let found = keys.read_all(key).map(|name| KeyRow::about(name.of));
    found
        .map(|row| {
            let expires = row.lifetime == Lifetime::Expires;
            (row.pattern(), row.holds, expires)
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(key: &str) -> Option<(KeyUse, &str, &str, Option<u32>)> {
        let keys = Keys::default();
        assert!(keys.read_all(key.as_bytes()).count() <= 1, "{key}");
        let name = keys.read(key.as_bytes())?;
        Some((name.of, name.topic, name.consumer, name.partition))
    }

    #[test]
    fn every_generated_key_is_parsed() {
        let keys = Keys::default();
        let spread = keys.stream("a:b", 3, false);
        for (key, of, consumer, partition) in [
            (keys.topics(), KeyUse::Topics, "", None),
            (keys.topic_meta("a:b"), KeyUse::TopicMeta, "", None),
            (keys.stream("a:b", 0, true), KeyUse::Stream, "", Some(0)),
            (spread.clone(), KeyUse::SpreadStream, "", Some(3)),
            (keys.consumers("a:b"), KeyUse::Consumers, "", None),
            (keys.positions("a:b", "c:d"), KeyUse::Positions, "c:d", None),
            (
                keys.positions_meta("a:b", "c:d"),
                KeyUse::PositionsMeta,
                "c:d",
                None,
            ),
            (keys.ownership("a:b", "c"), KeyUse::Claims, "c", None),
            (keys.expiries("a:b", "c"), KeyUse::Expiries, "c", None),
            (keys.retries("a:b", "c"), KeyUse::Retries, "c", None),
            (
                keys.retry_bucket("a:b", "c"),
                KeyUse::RetryBucket,
                "c",
                None,
            ),
            (keys.retry_items("a:b", "c"), KeyUse::RetryItems, "c", None),
            (
                keys.dead_letters("a:b", "c"),
                KeyUse::DeadLetters,
                "c",
                None,
            ),
            (
                keys.dead_letters_meta("a:b", "c"),
                KeyUse::DeadLettersMeta,
                "c",
                None,
            ),
            (keys.payload("a:b") + "00ff", KeyUse::Payload, "", None),
            (keys.payload(&spread) + "00ff", KeyUse::Payload, "", Some(3)),
            (keys.once("a:b") + "x}{y", KeyUse::Once, "", None),
            (keys.once(&spread) + "x", KeyUse::Once, "", Some(3)),
            (keys.delays("a:b"), KeyUse::Delays, "", None),
            (keys.delays(&spread), KeyUse::Delays, "", Some(3)),
            (keys.delay_items(&spread), KeyUse::DelayItems, "", Some(3)),
            (keys.delay_lease("a:b"), KeyUse::DelayLease, "", None),
            (keys.delay_lease(&spread), KeyUse::DelayLease, "", Some(3)),
            (keys.trim_lease("a:b"), KeyUse::TrimLease, "", None),
            (keys.state("a:b", "x:{y}"), KeyUse::State, "", None),
            (keys.dedupe("a:b") + "1", KeyUse::Dedupe, "", None),
        ] {
            let topic = if of == KeyUse::Topics { "" } else { "a:b" };
            assert_eq!(read(&key), Some((of, topic, consumer, partition)), "{key}");
        }
        let other = Keys::with_prefix("x:").unwrap();
        assert_eq!(other.read(b"re:m:{a}"), None);
        assert!(other.read(b"x:m:{a}").is_some());
    }

    #[test]
    fn unknown_keys_are_not_parsed() {
        for key in [
            "",
            "m:{a}",
            "re:",
            "re:topics2",
            "re:m:{a}:x",
            "re:m:a",
            "re:s:{a}:x",
            "re:s:{a}:",
            "re:s:{a}:01",
            "re:s:{a}:1:2",
            "re:s:a",
            "re:s::1",
            "re:p:{a}",
            "re:p:{a}:",
            "re:p:{a}::meta",
            "re:o:{a}:c:meta",
            "re:x:{a}",
            "re:x:{a}:",
            "re:dl:{a}:other",
            "re:{a}:view:o:v",
            "re:{a}:state:",
            "re:q:{a}",
        ] {
            assert_eq!(read(key), None, "{key}");
        }
        assert_eq!(Keys::default().read(b"re:m:{\xff}"), None);
    }

    #[test]
    fn every_key_kind_has_one_row() {
        let mut uses: Vec<_> = KEY_TABLE.iter().map(|row| row.of).collect();
        for of in &uses {
            assert_eq!(KeyRow::about(*of).of, *of);
        }
        let n = uses.len();
        uses.sort_unstable();
        uses.dedup();
        assert_eq!((uses.len(), uses.last()), (n, Some(&KeyUse::Dedupe)));
        assert_eq!(KeyUse::Dedupe as usize + 1, n, "a key kind has no row");
    }

    #[test]
    fn documented_key_table_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/docs/keys.md");
        let (mut page, table) = (std::fs::read_to_string(path).unwrap(), keys_table());
        if std::env::var_os("STREAMLANE_WRITE").is_some() {
            let rows = page.find('|').unwrap()..=page.rfind('|').unwrap();
            page.replace_range(rows, table.trim_end());
            std::fs::write(path, &page).unwrap();
        }
        assert!(
            page.contains(&table),
            "{path} is out of date; set STREAMLANE_WRITE=1 to update it"
        );
    }
}
