//! The table of all Redis keys, used to generate the key reference and to parse key names in admin
//! operations.

use std::fmt::Write as _;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Lifetime {
    /// No TTL.
    Persistent,
    /// No key TTL, but the fields expire if the server supports it.
    FieldsExpire,
    Expires,
}

/// The entity whose deletion also deletes the key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum KeyOwner {
    /// Shared by all topics.
    Prefix,
    Topic,
    /// The topic, or a partition if partitions are not co-located.
    TopicOrPartition,
    Consumer,
    /// The application. Deleting a topic or consumer keeps these keys.
    User,
}

#[derive(Debug)]
pub(crate) struct KeyRow {
    pub(crate) kind: KeyKind,
    /// The name after the prefix. Placeholders: `T` (topic), `T*` (topic or whole stream key),
    /// `p` (partition), `C` (consumer), and `TAG`, `SCOPE`, `STATE`, `ID` and `NAME`.
    pub(crate) pattern: &'static str,
    /// The Redis `TYPE`, or `any` if the application chooses it.
    pub(crate) redis_type: &'static str,
    pub(crate) lifetime: Lifetime,
    pub(crate) owner: KeyOwner,
    description: &'static str,
}

/// Declares [`KeyKind`] and its table. Each row is `Kind: pattern, type, lifetime, owner, description;`.
macro_rules! key_table {
    ($($kind:ident: $pattern:literal, $type:literal, $lifetime:ident, $owner:ident, $description:literal;)+) => {
        /// The purpose of a key, in documentation order.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub(crate) enum KeyKind {
            $($kind,)+
        }

        const KEY_TABLE: &[KeyRow] = &[$(KeyRow {
            kind: KeyKind::$kind,
            pattern: $pattern,
            redis_type: $type,
            lifetime: Lifetime::$lifetime,
            owner: KeyOwner::$owner,
            description: $description,
        }),+];
    };
}

key_table! {
    Topics: "topics", "zset", Persistent, Prefix,
        "All topic names, with score 0 for lexicographic paging. Written by publishers \
         and consumers on first use of a topic, again if its entry is missing, and by `Admin::adopt`.";
    TopicMeta: "m:{T}", "hash", Persistent, Topic,
        "A topic's partition count, entry format, `co_locate_partitions`, partitioner, retention limits and creation time. \
         Written by the client that creates the topic or adds partitions. Its first consumer adds a random source ID, a trim for memory its time, and a measurement the entry from which it counts a backlog.";
    Stream: "s:{T}:p", "stream", Persistent, Topic,
        "A partition's entries and consumer groups. Written by publishers.";
    SpreadStream: "s:T:p", "stream", Persistent, Topic,
        "A partition's stream when `co_locate_partitions` is false.";
    Consumers: "c:{T}", "hash", Persistent, Topic,
        "The topic's consumers and how each tracks its progress. Written by consumers at \
         startup, and again if their entry is missing. A scan adds RedisEvents consumers, with \
         the time of their discovery.";
    Positions: "p:{T}:C", "hash", Persistent, Consumer,
        "Committed positions and reset markers, by partition. Written by partition \
         owners.";
    PositionsMeta: "p:{T*}:C:meta", "hash", Persistent, Consumer,
        "Position metadata: commit time, writer, ordinal, end of the catch-up range, processed ranges, in-flight message and \
         checkpoints. Written with positions, and by queues.";
    Checkpoints: "g:{TAG}:{T}:C", "hash", Persistent, Consumer,
        "Checkpoints for existing streams (`stream_keys`) whose hash tag, `TAG`, \
         is not the topic name. Written by consumers.";
    Mark: "hw:{T}:C:p", "hash", Persistent, Consumer,
        "A transactional handler's high-water mark, and the commands that Redis has rejected. Written with each transaction.";
    PriorityLock: "hl:{T}:C", "string", Expires, Consumer,
        "Held briefly by the partition of a transactional handler that has repeated conflicts.";
    StreamUsers: "u:{TAG}", "hash", Persistent, Prefix,
        "The consumers of existing streams with the hash tag `TAG`. Always has the prefix `re:`, \
         because all clients share it. Written by consumers at startup.";
    Leases: "o:{T}:C", "hash", FieldsExpire, Consumer,
        "Partition leases, instance heartbeats and a summary of the members. Written and renewed by each instance.";
    Expiries: "e:{T}:C", "zset", Persistent, Consumer,
        "Lease expiry times, on servers without hash field expiration (Redis before 7.4, \
         Valkey before 9). Written with the leases.";
    Wakeups: "w:{T}:C", "stream", Expires, Consumer,
        "One entry that names the instances which must acquire or release a partition, or search for \
         jobs. Written when an instance joins, stops or releases one.";
    States: "st:{T}:C", "hash", Persistent, Consumer,
        "The state, last error and counts of each instance's lanes. Written by the instance \
         when they change, and every 2 s.";
    Pauses: "pa:{T}:C", "hash", Persistent, Consumer,
        "The partitions that an operator has paused, or `all`, skip requests, and poison messages that wait for `Admin::resume`.";
    Retries: "rt:{T}:C", "stream", Persistent, Consumer,
        "Replayed messages, and a queue's due retries. Written by its instances and by \
         `DeadLetters::replay`.";
    RetryQueue: "r:{T}:C", "zset", Persistent, Consumer,
        "IDs of a queue's scheduled retries, scored by due time (server clock, \
         milliseconds). Written by its instances.";
    RetryItems: "ri:{T}:C", "hash", Persistent, Consumer,
        "The messages of scheduled retries, by ID.";
    QueueLock: "ql:{T}:C", "string", Expires, Consumer,
        "Held by the instance of a queue that searches for abandoned jobs, if there are several instances.";
    RateLimit: "rl:{T}:C", "string", Expires, Consumer,
        "The earliest time of the next handler call under `rate_limit` (server clock, \
         microseconds). Written by the consumer.";
    DeadLetters: "d:{T}:C", "stream", Persistent, Consumer,
        "Dead letters, including their bodies. Written by the consumer and limited by \
         `dead_letters_max_len`.";
    DeadLettersMeta: "d:{T}:C:meta", "hash", Persistent, Consumer,
        "Replay records, the delivery counts of replays, and records that prevent duplicate dead letters.";
    Payload: "x:{T*}:ID", "string", Persistent, TopicOrPartition,
        "An externally stored body (`claim_check_above`). Written with the entry that references it, \
         and deleted after that entry. Expires if the topic has a `claim_check_ttl`.";
    PayloadIndex: "xi:{T*}:p", "zset", Persistent, TopicOrPartition,
        "A partition's externally stored bodies, as `<entry ID> <ID> <bytes>`, scored by the entry's time. \
         The score of `bytes` is their negated total. Written with each body.";
    LatestIndex: "xl:{T*}:p", "hash", Persistent, TopicOrPartition,
        "With `keep_latest`, the newest entry of each message key in a partition: its ID and fields, as \
         MessagePack strings. The field with the empty name has the last entry that was applied. Written with each entry.";
    DedupeMarker: "once:{T*}:ID", "string", Expires, TopicOrPartition,
        "A dedupe marker with the ID of the published or scheduled message. The \
         publisher sets the TTL. Other calls that schedule or cancel leave a marker for twice \
         `publish_timeout` or a handle's longer timeout, and for at least 2 s. With an empty `ID`, it is a short-lived key \
         that is written before a wait for replicas.";
    Delays: "dl:{T*}", "zset", Persistent, TopicOrPartition,
        "IDs of delayed messages, scored by due time (server clock, milliseconds, possibly with a fraction). \
         Written by publishers and transactions.";
    DelayItems: "di:{T*}", "hash", Persistent, TopicOrPartition,
        "Delayed messages, by ID. The ID of a named message is its name.";
    DelayLease: "dl:{T*}:mover", "string", Expires, TopicOrPartition,
        "The lease of the process that publishes delayed messages. Exists only while a \
         message is due soon.";
    Replies: "rp:{T}:ID", "any", Expires, Topic,
        "If `ID` is the random name of a requester, the stream of its replies. The requester creates, renews and trims \
         it, and reply handlers append to it. Expires 30 s after the last renewal. The other keys are those of \
         transactional reply handlers and requesters, of which only `served` is persistent.";
    KeyedState: "kv:{STATE}:ID", "string", Persistent, User,
        "A value of the `KeyedState` named `STATE`, as JSON. `ID` is usually a message's key. \
         Written by transactional handlers. Expires if the state has a `ttl`.";
    State: "{T}:state:NAME", "any", Persistent, User,
        "Outbox state, event store streams, and the high-water marks of a RedisEvents forwarder \
         with its own name (`<name>:high-water`).";
    View: "{T}:view:NAME", "hash", Persistent, User,
        "The views of a view store, by ID. `NAME` is `<owner>:<view name>`. With \
         `:fence:T:C:p` appended, a write token.";
    ForwardMarks: "{T}:state:forward:high-water", "hash", Persistent, Topic,
        "The high-water mark of each source that is forwarded to the topic.";
    ForwardSources: "{T}:state:forward:sources", "hash", Persistent, Topic,
        "The first source ID of each consumer that forwards to the topic.";
    ForwardMarker: "{T}:forwarded:ID", "string", Expires, Topic,
        "A forwarder's dedupe marker. `ID` names the source and its message.";
    Dedupe: "dedupe:{SCOPE}:ID", "string", Expires, User,
        "An `Idempotency` marker, or the dedupe marker of a forwarder that replaces one of RedisEvents.";
}

/// A parsed key name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyName<'a> {
    pub(crate) kind: KeyKind,
    /// The topic, the scope of an idempotency key, or the name of a keyed state. Empty for global keys.
    pub(crate) topic: &'a str,
    /// Empty unless the key belongs to a consumer.
    pub(crate) consumer: &'a str,
    /// Set for streams, and for per-partition keys of topics that are not co-located.
    pub(crate) partition: Option<u32>,
}

impl KeyRow {
    pub(crate) fn for_kind(kind: KeyKind) -> &'static Self {
        &KEY_TABLE[kind as usize]
    }

    /// Parses a key without its prefix. Returns `None` if it does not match this row.
    fn parse<'a>(&self, prefix: &str, key: &'a str) -> Option<KeyName<'a>> {
        let mut name = KeyName {
            kind: self.kind,
            topic: "",
            consumer: "",
            partition: None,
        };

        let mut pattern = self.pattern;
        let mut rest = key;
        if let Some((head, after_tag)) = pattern.split_once("{TAG}:") {
            let tagged = key.strip_prefix(head)?.strip_prefix('{')?;
            let (_, key_after_tag) = tagged.split_once("}:")?;
            pattern = after_tag;
            rest = key_after_tag;
        }

        if let Some((head, tagged)) = pattern.split_once('{') {
            pattern = tagged.split_once('}')?.1;
            let (topic, after_topic) = rest
                .strip_prefix(head)?
                .strip_prefix('{')?
                .split_once('}')?;
            name.topic = topic;
            rest = after_topic;

            if tagged.starts_with("T*")
                && let Some(stream) = name.topic.strip_prefix(prefix)
                && let Some((topic, partition)) =
                    stream.strip_prefix("s:").and_then(name_and_partition)
            {
                name.topic = topic;
                name.partition = Some(partition);
            }
        }

        // As in RedisEvents, the keys of forwarders are among the application's, but they have their own rows.
        let is_of_forwarder =
            matches!(rest, ":state:forward:high-water" | ":state:forward:sources");
        if self.kind == KeyKind::State && is_of_forwarder {
            return None;
        }

        if let Some(literal) = pattern.strip_suffix("ID").or(pattern.strip_suffix("NAME")) {
            return (!rest.strip_prefix(literal)?.is_empty()).then_some(name);
        }

        match pattern {
            _ if rest.contains(['{', '}']) => return None,
            ":p" => name.partition = Some(partition(rest.strip_prefix(':')?)?),
            "s:T:p" => {
                let (topic, partition) = name_and_partition(rest.strip_prefix("s:")?)?;
                name.topic = topic;
                name.partition = Some(partition);
            }
            ":C" => name.consumer = rest.strip_prefix(':').filter(|c| !c.ends_with(":meta"))?,
            ":C:p" => {
                let (consumer, partition) = name_and_partition(rest.strip_prefix(':')?)?;
                name.consumer = consumer;
                name.partition = Some(partition);
            }
            ":C:meta" => name.consumer = rest.strip_prefix(':')?.strip_suffix(":meta")?,
            literal => return (rest == literal).then_some(name),
        }

        (self.owner != KeyOwner::Consumer || !name.consumer.is_empty()).then_some(name)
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

/// Parses `<name>:<partition>`.
fn name_and_partition(text: &str) -> Option<(&str, u32)> {
    let (name, digits) = text.rsplit_once(':')?;
    if name.is_empty() {
        return None;
    }
    Some((name, partition(digits)?))
}

/// Parses a key name with every row that matches it.
pub(super) fn parse_key<'a>(prefix: &str, key: &'a [u8]) -> impl Iterator<Item = KeyName<'a>> {
    let key = str::from_utf8(key).ok();
    let key = key.and_then(|key| key.strip_prefix(prefix));
    KEY_TABLE
        .iter()
        .filter_map(move |row| row.parse(prefix, key?))
}

/// Renders the key reference as Markdown. Not public API.
pub fn keys_table() -> String {
    let mut out = String::from(
        "| key | type | lifetime | belongs to | contents and writer |\n| --- | --- | --- | --- | --- |\n",
    );
    for row in KEY_TABLE {
        let lifetime = match row.lifetime {
            Lifetime::Persistent => "persistent",
            Lifetime::FieldsExpire => "until its last field expires",
            Lifetime::Expires => "expires",
        };

        let owner = match row.owner {
            KeyOwner::Prefix => "all topics",
            KeyOwner::Topic => "topic",
            KeyOwner::TopicOrPartition => "topic `T`, or its partition",
            KeyOwner::Consumer => "consumer `C` of `T`",
            KeyOwner::User => "application",
        };

        let pattern = row.pattern;
        let redis_type = row.redis_type;
        let description = row.description;
        let _ = writeln!(
            out,
            "| `{pattern}` | {redis_type} | {lifetime} | {owner} | {description} |"
        );
    }

    out
}

/// A row of the key table. Only for tests; not public API.
#[derive(Debug)]
#[non_exhaustive]
pub struct DocumentedKey {
    /// The pattern that the guide shows.
    pub pattern: String,
    /// The result of `TYPE`, or `any`.
    pub redis_type: &'static str,
    /// Whether the key has a TTL.
    pub expires: bool,
}

/// Returns each row that matches `key`. Only for tests; not public API.
pub fn keys_of(prefix: &str, key: &[u8]) -> Vec<DocumentedKey> {
    parse_key(prefix, key)
        .map(|name| {
            let row = KeyRow::for_kind(name.kind);
            DocumentedKey {
                pattern: row.pattern.into(),
                redis_type: row.redis_type,
                expires: row.lifetime == Lifetime::Expires,
            }
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::Keys;

    fn read(key: &str) -> Option<KeyName<'_>> {
        let keys = Keys::default();
        assert!(
            parse_key(keys.prefix(), key.as_bytes()).count() <= 1,
            "{key}"
        );
        keys.read(key.as_bytes())
    }

    #[test]
    fn every_generated_key_is_parsed() {
        let keys = Keys::default();
        let spread = keys.stream("a:b", 3, false);
        for (key, kind, consumer, partition) in [
            (keys.topics(), KeyKind::Topics, "", None),
            (keys.topic_meta("a:b"), KeyKind::TopicMeta, "", None),
            (keys.stream("a:b", 0, true), KeyKind::Stream, "", Some(0)),
            (spread.clone(), KeyKind::SpreadStream, "", Some(3)),
            (keys.consumers("a:b"), KeyKind::Consumers, "", None),
            (
                keys.positions("a:b", "c:d"),
                KeyKind::Positions,
                "c:d",
                None,
            ),
            (
                keys.positions_meta("a:b", "c:d"),
                KeyKind::PositionsMeta,
                "c:d",
                None,
            ),
            (
                keys.checkpoints("a:b", "c", b"x{y}"),
                KeyKind::Checkpoints,
                "c",
                None,
            ),
            (keys.ownership("a:b", "c"), KeyKind::Leases, "c", None),
            (keys.expiries("a:b", "c"), KeyKind::Expiries, "c", None),
            (keys.wakeups("a:b", "c"), KeyKind::Wakeups, "c", None),
            (keys.states("a:b", "c"), KeyKind::States, "c", None),
            (keys.pauses("a:b", "c"), KeyKind::Pauses, "c", None),
            (keys.retries("a:b", "c"), KeyKind::Retries, "c", None),
            (keys.retry_queue("a:b", "c"), KeyKind::RetryQueue, "c", None),
            (keys.retry_items("a:b", "c"), KeyKind::RetryItems, "c", None),
            (keys.queue_lock("a:b", "c"), KeyKind::QueueLock, "c", None),
            (keys.rate_limit("a:b", "c"), KeyKind::RateLimit, "c", None),
            (
                keys.dead_letters("a:b", "c"),
                KeyKind::DeadLetters,
                "c",
                None,
            ),
            (
                keys.dead_letters_meta("a:b", "c"),
                KeyKind::DeadLettersMeta,
                "c",
                None,
            ),
            (keys.payload("a:b") + "00ff", KeyKind::Payload, "", None),
            (
                keys.payload(&spread) + "00ff",
                KeyKind::Payload,
                "",
                Some(3),
            ),
            (
                keys.dedupe_marker_prefix("a:b") + "x}{y",
                KeyKind::DedupeMarker,
                "",
                None,
            ),
            (
                keys.dedupe_marker_prefix(&spread) + "x",
                KeyKind::DedupeMarker,
                "",
                Some(3),
            ),
            (keys.delays("a:b"), KeyKind::Delays, "", None),
            (keys.delays(&spread), KeyKind::Delays, "", Some(3)),
            (keys.delay_items(&spread), KeyKind::DelayItems, "", Some(3)),
            (keys.delay_lock("a:b"), KeyKind::DelayLease, "", None),
            (keys.delay_lock(&spread), KeyKind::DelayLease, "", Some(3)),
            (keys.state("a:b", "x:{y}"), KeyKind::State, "", None),
            (
                keys.forward_marker("a:b", "c:0/d:1-0"),
                KeyKind::ForwardMarker,
                "",
                None,
            ),
            (keys.view("a:b", "o", "v"), KeyKind::View, "", None),
            (
                keys.idempotency_prefix("a:b") + "1",
                KeyKind::Dedupe,
                "",
                None,
            ),
        ] {
            let topic = if kind == KeyKind::Topics { "" } else { "a:b" };
            assert_eq!(
                read(&key),
                Some(KeyName {
                    kind,
                    topic,
                    consumer,
                    partition
                }),
                "{key}"
            );
        }
    }

    #[test]
    fn only_keys_with_the_prefix_are_parsed() {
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
            "re:{a}:view:",
            "re:{a}:state:",
            "re:q:{a}",
        ] {
            assert_eq!(read(key), None, "{key}");
        }
        assert_eq!(Keys::default().read(b"re:m:{\xff}"), None);
    }

    #[test]
    fn documented_key_table_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/docs/formats.md");
        let mut page = std::fs::read_to_string(path).unwrap();
        let table = keys_table();
        if std::env::var_os("STREAMLANE_WRITE").is_some() {
            let start = page.find("| key |").unwrap();
            let rows = start..=start + page[start..].find("|\n\n").unwrap();
            page.replace_range(rows, table.trim_end());
            std::fs::write(path, &page).unwrap();
        }

        assert!(
            page.contains(&table),
            "{path} is out of date; set STREAMLANE_WRITE=1 to update it"
        );
    }
}
