//! Deletes the keys of a topic incrementally, after checking that it is not in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::{
    admin::{
        Admin,
        client::{AdminClient, StoredLayout},
        latest,
        members::{Leases, MAX_LISTED_MEMBERS, active_foreign_members},
        operation::{Effects, Operation, write_warnings},
        unprocessed,
    },
    base::{Escaped, counted, log},
    error::{Result, ServerErrorKind},
    net::{
        Connection,
        commands::{self, StreamInfo},
    },
    topic::{Member, Ranges, leave_streams},
    wire::{KeyKind, KeyName, KeyOwner, KeyRow, Keys, escape_glob},
};

const OPERATION: &str = "delete a topic";
/// Keys deleted per round trip.
const UNLINK_CHUNK: usize = 100;

impl Admin {
    /// Returns a builder that deletes a topic's streams, metadata and consumer state.
    ///
    /// Call [`preview`](DeleteTopic::preview) or [`apply`](DeleteTopic::apply) to run it.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let delete = streams.admin().delete("orders");
    /// println!("{}", delete.preview()?); // affected keys and active consumers
    /// let keys = delete.apply()?;
    /// println!("{keys} keys deleted");
    /// # Ok(()) }
    /// ```
    pub fn delete(&self, topic: impl Into<String>) -> DeleteTopic {
        DeleteTopic {
            operation: Operation::new(self, topic).per_round_trip(),
            dead_letters: false,
            previewed: None,
        }
    }
}

/// A builder that deletes a topic, created by [`Admin::delete`].
///
/// Finds the topic's keys with a throttled `SCAN` and removes each with `UNLINK`, so Redis frees
/// the memory in the background. An interrupted deletion is safe to retry.
///
/// **Stop the topic's publishers and consumers first.** Only [`limit_to`](Self::limit_to) can detect a publisher,
/// and a running client recreates the topic.
#[derive(Clone, Debug)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct DeleteTopic {
    operation: Operation,
    dead_letters: bool,
    previewed: Option<DeleteTopicPreview>,
}

/// The expected effect of deleting a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeleteTopicPreview {
    /// The topic name.
    pub topic: String,
    /// The number of partitions, or 0 if the topic does not exist.
    pub partitions: u32,
    /// The number of entries in all partitions.
    pub entries: u64,
    /// The number of entries pending in consumer groups.
    pub pending: u64,
    /// The number of keys to delete, by their purpose, such as `partitions`.
    pub deleted: Vec<(String, u64)>,
    /// The number of keys to keep, by their purpose: existing streams (`stream_keys`), application keys
    /// and, by default, dead letters.
    pub kept: Vec<(String, u64)>,
    /// Active consumers, as `consumer: member`. They prevent deletion unless
    /// [`force`](DeleteTopic::force) is set.
    pub alive: Vec<String>,
    /// Describes the unprocessed messages that would be deleted. Any of them requires
    /// [`discard`](DeleteTopic::discard).
    /// In a topic without consumers, every message is unprocessed. The latest messages of a topic with
    /// `keep_latest` always are.
    pub unprocessed: Vec<String>,
    /// Describes the messages of existing streams, which are kept and run again if an ordered consumer restarts. Any of
    /// them requires [`repeat`](DeleteTopic::repeat).
    pub repeated: Vec<String>,
    /// The number of messages that were ever added to the partitions.
    added: u64,
    delayed: u64,
}

impl DeleteTopicPreview {
    /// Returns the number of keys to delete. The topic's registry entry is not counted.
    pub fn keys(&self) -> u64 {
        self.deleted.iter().map(|(_, n)| n).sum()
    }

    fn effects(&self) -> Effects<'_> {
        Effects {
            users: &self.alive,
            discarded: &self.unprocessed,
            repeated: &self.repeated,
        }
    }
}

impl fmt::Display for DeleteTopicPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topic = &self.topic;
        let partitions = self.partitions;
        let entries = self.entries;
        let pending = self.pending;
        write!(
            f,
            "delete {topic}  {}, {}, {pending} pending, {}",
            counted(partitions.into(), "partition", "partitions"),
            counted(entries, "entry", "entries"),
            counted(self.keys(), "key", "keys")
        )?;
        for (verb, keys) in [("deletes", &self.deleted), ("keeps", &self.kept)] {
            for (purpose, n) in keys {
                write!(
                    f,
                    "\n  {verb} {} ({})",
                    Escaped(purpose),
                    counted(*n, "key", "keys")
                )?;
            }
        }

        write_warnings(f, self.effects())
    }
}

impl DeleteTopic {
    /// Also deletes the dead letters of all consumers. They are kept by default.
    pub fn dead_letters(mut self) -> Self {
        self.dead_letters = true;
        self
    }

    /// Deletes the topic even if it has [unprocessed](DeleteTopicPreview::unprocessed) messages.
    pub fn discard(mut self) -> Self {
        self.operation.discard = true;
        self
    }

    /// Deletes the topic even if a restart of a consumer would [repeat](DeleteTopicPreview::repeated) messages.
    pub fn repeat(mut self) -> Self {
        self.operation.repeat = true;
        self
    }

    /// Deletes the topic even if it is in use. Running consumers then recreate the topic or fail.
    pub fn force(mut self) -> Self {
        self.operation.force = true;
        self
    }

    /// Treats the topic as in use if messages were published since `preview`, or if it has more delayed messages.
    /// Deleting it then requires [`force`](Self::force).
    pub fn limit_to(mut self, preview: &DeleteTopicPreview) -> Self {
        self.previewed = Some(preview.clone());
        self
    }

    /// Reports the keys that would be deleted, without deleting them.
    ///
    /// Blocks while it scans the keyspace, which takes a few seconds per million keys.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<DeleteTopicPreview> {
        self.operation.run(OPERATION, |client| {
            let layout = client.layout()?;
            self.inspect(client, &layout)
        })
    }

    /// Checks a preview as [`apply`](Self::apply) checks the current state. Does not block.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`](crate::ErrorKind::Argument) if the deletion needs [`force`](Self::force),
    /// [`discard`](Self::discard) or [`repeat`](Self::repeat).
    pub fn check(&self, preview: &DeleteTopicPreview) -> Result<()> {
        self.operation.check(preview.effects())
    }

    /// Deletes the topic and returns the number of deleted keys.
    ///
    /// Blocks about twice as long as [`preview`](Self::preview).
    ///
    /// # Errors
    ///
    /// Same as [`preview`](Self::preview) and [`check`](Self::check). Some keys may already be deleted
    /// after an error. Safe to retry.
    pub fn apply(&self) -> Result<u64> {
        self.operation.run(OPERATION, |client| self.delete(client))
    }

    fn delete(&self, client: &mut AdminClient<'_>) -> Result<u64> {
        let topic = client.topic;
        let layout = client.layout()?;
        let found = self.inspect(client, &layout)?;
        if let Some(preview) = &self.previewed
            && (found.added != preview.added || found.delayed > preview.delayed)
        {
            self.operation.require_force_for_later("messages")?;
        }

        self.check(&found)?;
        let n = self.delete_keys(client, &layout)?;
        log::warn!(
            "topic deleted on request (event=admin_change topic={topic} keys={n} entries={})",
            found.entries
        );
        Ok(n)
    }

    /// Returns whether keys of this kind are deleted with the topic.
    fn deletes(&self, kind: KeyKind) -> bool {
        let is_dead_letters = matches!(kind, KeyKind::DeadLetters | KeyKind::DeadLettersMeta);
        match KeyRow::for_kind(kind).owner {
            KeyOwner::Topic | KeyOwner::TopicOrPartition | KeyOwner::Consumer => {
                self.dead_letters || !is_dead_letters
            }
            KeyOwner::Prefix | KeyOwner::User => false,
        }
    }

    fn inspect(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
    ) -> Result<DeleteTopicPreview> {
        let mut key_counts = BTreeMap::<KeyKind, u64>::new();
        let mut with_leases = BTreeSet::new();
        let mut with_failures = BTreeSet::new();
        scan_keys(client, layout, |_, keys| {
            for (name, _) in keys {
                *key_counts.entry(name.kind).or_default() += 1;
                let consumers = match name.kind {
                    KeyKind::Retries | KeyKind::RetryQueue | KeyKind::DeadLetters => {
                        &mut with_failures
                    }
                    KeyKind::Leases => &mut with_leases,
                    _ => continue,
                };
                consumers.insert(name.consumer.to_owned());
            }

            Ok(true)
        })?;

        let purposes = |deleted| -> Vec<_> {
            let mut counts = BTreeMap::<String, u64>::new();
            for (kind, n) in &key_counts {
                if self.deletes(*kind) == deleted {
                    *counts.entry(purpose(*kind).into()).or_default() += n;
                }
            }
            counts.into_iter().collect()
        };

        let existing = layout
            .streams
            .iter()
            .filter(|_| layout.has_existing_streams());
        let mut preview = DeleteTopicPreview {
            topic: client.topic.into(),
            partitions: layout.partitions,
            entries: 0,
            pending: 0,
            deleted: purposes(true),
            kept: existing
                .map(|key| (key.clone(), 1))
                .chain(purposes(false))
                .collect(),
            alive: Vec::new(),
            unprocessed: Vec::new(),
            repeated: Vec::new(),
            added: 0,
            delayed: 0,
        };
        if layout.has_existing_streams() && key_counts.contains_key(&KeyKind::Positions) {
            let text = "the processed messages of the existing streams if a consumer starts again";
            preview.repeated.push(text.into());
        }

        // A client may have published to these before it noticed that the topic was recreated.
        let is_spread = !layout.co_located && !layout.has_existing_streams();
        if is_spread && key_counts.contains_key(&KeyKind::Stream) {
            let text = "the streams of a client with co_locate_partitions = true";
            preview.unprocessed.push(text.into());
        }

        match self.find_usage(client, layout, &with_leases, &with_failures, &mut preview) {
            // A corrupt key must not prevent the deletion.
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::WrongType) => {
                preview
                    .unprocessed
                    .push(format!("messages that cannot be checked ({e})"));
            }
            checked => checked?,
        }

        preview.alive.sort();
        preview.alive.dedup();
        Ok(preview)
    }

    /// Adds the active consumers and the unprocessed messages to `preview`.
    fn find_usage(
        &self,
        client: &mut AdminClient<'_>,
        layout: &StoredLayout,
        with_leases: &BTreeSet<String>,
        with_failures: &BTreeSet<String>,
        preview: &mut DeleteTopicPreview,
    ) -> Result<()> {
        for consumer in with_leases {
            let leases = Leases::load(client, consumer)?;
            let holders = leases.owners.values().chain(&leases.members);
            preview
                .alive
                .extend(holders.map(|holder| format!("{consumer}: {}", Member::from(holder))));
        }

        let own = if layout.has_existing_streams() {
            &[]
        } else {
            &layout.streams[..]
        };
        let infos = client.stream_infos(own)?;
        preview.entries = infos.iter().flatten().map(StreamInfo::length).sum();
        preview.added = infos.iter().flatten().map(|info| info.added).sum();

        let groups = client.run_all(own.iter().map(commands::xinfo_groups))?;
        for (stream, groups) in own.iter().zip(groups) {
            for group in groups {
                preview.pending += group.pending;
                let name = group.display_name();
                let members = match group.members {
                    0 => continue,
                    1..=MAX_LISTED_MEMBERS => active_foreign_members(client, stream, &name)?,
                    n => vec![format!("{n} members, too many to list")],
                };
                preview
                    .alive
                    .extend(members.iter().map(|member| format!("{name}: {member}")));
            }
        }

        let discarded = &mut preview.unprocessed;
        if preview.entries > 0 {
            let unread = unprocessed::partitions(client, layout, 0)?;
            if !unread.is_empty() {
                let list = Ranges(&unread);
                discarded.push(format!("unprocessed messages in partitions {list}"));
            }
        }

        if layout.keeps_latest {
            discarded.extend(latest::describe_discarded(latest::count_keys(
                client, layout,
            )?));
        }

        let delayed = unprocessed::delayed(client, layout)?;
        preview.delayed = delayed;
        if delayed > 0 {
            discarded.push(format!("{delayed} delayed messages"));
        }

        for consumer in with_failures {
            let admin = &self.operation.admin;
            let failed = unprocessed::failed_messages(admin, client, consumer, self.dead_letters)?;
            discarded.extend(failed);
        }
        Ok(())
    }

    /// Deletes the metadata last, so that an interrupted deletion can be retried.
    fn delete_keys(&self, client: &mut AdminClient<'_>, layout: &StoredLayout) -> Result<u64> {
        let context = client.context;
        let keys = client.keys;
        let timeout = self.operation.timeout();
        let mut n = 0;
        let completed = scan_keys(client, layout, |connection, found| {
            let ours: Vec<_> = found
                .iter()
                .filter(|(name, _)| self.deletes(name.kind) && name.kind != KeyKind::TopicMeta)
                // Partition 0 is deleted last, because a retry detects an unrecorded layout by that key.
                .filter(|(name, _)| name.kind != KeyKind::SpreadStream || name.partition != Some(0))
                .map(|(_, key)| *key)
                .collect();
            for chunk in ours.chunks(UNLINK_CHUNK) {
                if !context.report_progress(n) {
                    return Ok(false);
                }
                let deleted =
                    commands::run_all(connection, chunk.iter().map(commands::unlink), timeout)?;
                n += deleted.iter().sum::<u64>();
            }

            Ok(context.report_progress(n))
        })?;
        if !completed {
            return Ok(n);
        }
        if !layout.co_located && !layout.has_existing_streams() {
            let stream = keys.stream(client.topic, 0, false);
            n += client.run(&commands::unlink(stream))?;
        }

        leave_streams(client, None, &layout.streams)?;
        let meta = keys.topic_meta(client.topic);
        n += client.run(&commands::unlink(meta))?;
        client.run_on_registry(&commands::zrem(keys.topics(), client.topic))?;
        Ok(n)
    }
}

/// Describes a kind of key to an operator.
fn purpose(kind: KeyKind) -> &'static str {
    match kind {
        KeyKind::Stream | KeyKind::SpreadStream => "partitions",
        KeyKind::TopicMeta | KeyKind::Consumers => "topic metadata",
        KeyKind::Positions | KeyKind::PositionsMeta | KeyKind::Checkpoints | KeyKind::Mark => {
            "consumer progress"
        }
        KeyKind::Retries | KeyKind::RetryQueue | KeyKind::RetryItems => "retries",
        KeyKind::DeadLetters | KeyKind::DeadLettersMeta => "dead letters",
        KeyKind::LatestIndex => "the latest message of each key",
        KeyKind::Replies => "replies to requests",
        KeyKind::Payload => "externally stored bodies",
        KeyKind::DedupeMarker | KeyKind::ForwardMarker => "dedupe IDs",
        KeyKind::ForwardMarks | KeyKind::ForwardSources => "forwarder marks",
        KeyKind::Delays | KeyKind::DelayItems => "delayed messages",
        _ if KeyRow::for_kind(kind).owner == KeyOwner::User => "application state",
        _ => "leases, pauses and other coordination data",
    }
}

/// Parses a key name. Returns `None` if the key does not belong to the topic.
fn parse_topic_key<'a>(keys: &Keys, topic: &str, key: &'a [u8]) -> Option<KeyName<'a>> {
    let name = keys.read(key)?;
    let is_topic_key = !matches!(
        name.kind,
        KeyKind::Dedupe | KeyKind::KeyedState | KeyKind::Topics | KeyKind::StreamUsers
    );
    (is_topic_key && name.topic == topic).then_some(name)
}

/// Passes the topic's keys to the callback until it returns `false`. Returns whether the scan
/// completed.
fn scan_keys(
    client: &mut AdminClient<'_>,
    layout: &StoredLayout,
    mut visit: impl FnMut(&mut Connection, Vec<(KeyName<'_>, &[u8])>) -> Result<bool>,
) -> Result<bool> {
    let keys = client.keys;
    let timeout = client.timeout();
    let prefix = escape_glob(keys.prefix());
    let topic = escape_glob(client.topic);
    let co_located = format!("{prefix}*{{{topic}}}*");
    let spread = format!("{prefix}*s:{topic}:*");
    let name = client.topic;
    commands::require_stable_slot(client.connection, &keys.topic_meta(name), timeout)?;

    let mut scan = |c: &mut Connection, pattern: &str| {
        commands::scan(c, pattern, timeout, |c, found| {
            let ours = |key| parse_topic_key(keys, name, key).map(|name| (name, key));
            visit(c, found.iter().filter_map(|key| ours(&**key)).collect())
        })
    };
    if !layout.co_located {
        // The checkpoints of existing streams are on the nodes of those streams.
        let is_existing = layout.has_existing_streams();
        let pattern = if is_existing { &co_located } else { &spread };
        for node in client.context.target.nodes() {
            let mut connection = client.context.connect_to(&node, client.deadline())?;
            let completed = scan(&mut connection, pattern)?;
            if !completed {
                return Ok(false);
            }
        }

        if is_existing {
            return Ok(true);
        }
    }

    scan(client.connection, &co_located)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_other_topics_are_not_matched() {
        let keys = Keys::default();
        let ours = |key: &str| parse_topic_key(&keys, "orders", key.as_bytes()).is_some();
        for key in [
            "re:s:{orders}:0",
            "re:s:orders:0",
            "re:x:{orders}:00ff",
            "re:x:{re:s:orders:7}:00ff",
            "re:{orders}:state:x",
            "re:{orders}:view:o:v",
        ] {
            assert!(ours(key), "{key}");
        }

        for key in [
            "re:s:{orders2}:0",
            "re:s:orders:2:0",
            "re:s:my:orders:0",
            "re:x:{re:s:my:orders:7}:00ff",
            "re:x:{a}:{orders}",
            "re:dedupe:{orders}:1",
            "re:{a}:state:{orders}",
            "x:s:{orders}:0",
            "re:topics",
        ] {
            assert!(!ours(key), "{key}");
        }
    }

    #[test]
    fn preview_display_lists_keys_and_active_consumers() {
        let preview = DeleteTopicPreview {
            topic: "orders".into(),
            partitions: 2,
            entries: 30,
            pending: 1,
            deleted: vec![("topic metadata".into(), 1), ("partitions".into(), 2)],
            kept: vec![("dead letters".into(), 1)],
            alive: vec!["billing: svc-0(1b3a)".into()],
            unprocessed: Vec::new(),
            repeated: Vec::new(),
            added: 30,
            delayed: 0,
        };
        assert_eq!(
            preview.to_string(),
            "delete orders  2 partitions, 30 entries, 1 pending, 3 keys\n\
             \x20 deletes topic metadata (1 key)\n  deletes partitions (2 keys)\n  keeps dead letters (1 key)\n\
             Warning: in use by billing: svc-0(1b3a)"
        );
    }
}
