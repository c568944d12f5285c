//! Deletes the keys of a topic incrementally, after checking that it is not in use.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use redis::Value;

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT,
    groups::{MAX_LISTED_MEMBERS, groups_of, members_of},
    layout::StoredLayout,
    ownership::live_leases,
    topics::PIPELINE_SIZE,
};
use crate::{
    commands::{GroupInfo, StreamInfo, scan},
    consumer::is_streamlane_member,
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::{Deadline, log},
    topic::PartitionList,
    wire::{KeyKind, KeyName, KeyOwner, KeyRow, Keys, PRESENCE, check_topic, escape_glob},
};

/// A group member of another client is considered dead after this idle time. streamlane members are
/// detected by their leases.
const MAX_MEMBER_IDLE: Duration = Duration::from_mins(1);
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
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            dead_letters: false,
            force: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

/// A builder that deletes a topic, created by [`Admin::delete`].
///
/// Finds the topic's keys with a throttled `SCAN` and removes each with `UNLINK`, so Redis frees
/// the memory in the background. An interrupted deletion is safe to retry.
///
/// **Stop the topic's publishers and consumers first.** Publishers are not detected, and a running
/// client recreates the topic.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct DeleteTopic {
    shared: Arc<AdminContext>,
    topic: String,
    dead_letters: bool,
    force: bool,
    timeout: Duration,
}

/// The expected effect of deleting a topic.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeletePreview {
    /// The topic name.
    pub topic: String,
    /// The number of partitions, or 0 if the topic does not exist.
    pub partitions: u32,
    /// The number of entries in all partitions.
    pub entries: u64,
    /// The number of entries pending in consumer groups.
    pub pending: u64,
    /// The number of keys to delete, by key pattern.
    pub deleted: Vec<(String, u64)>,
    /// The number of keys to keep, by key pattern: application keys and, by default, dead letters.
    pub kept: Vec<(String, u64)>,
    /// Active consumers, as `consumer: member`. They prevent deletion unless
    /// [`force`](DeleteTopic::force) is set.
    pub alive: Vec<String>,
    /// Describes the unprocessed messages that would be deleted. Any of them requires [`force`](DeleteTopic::force).
    /// In a topic without consumers, every message is unprocessed.
    pub unprocessed: Vec<String>,
}

impl DeletePreview {
    /// Returns the number of keys to delete. The topic's registry entry is not counted.
    pub fn keys(&self) -> u64 {
        self.deleted.iter().map(|(_, n)| n).sum()
    }
}

impl fmt::Display for DeletePreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            topic,
            partitions,
            entries,
            pending,
            ..
        } = self;
        write!(
            f,
            "delete {topic}  {partitions} partitions, {entries} entries, {pending} pending, {} keys",
            self.keys()
        )?;
        for (kind, n) in &self.deleted {
            write!(f, "\n  {kind}  {n}")?;
        }
        for (kind, n) in &self.kept {
            write!(f, "\n  kept: {kind}  {n}")?;
        }
        for message in &self.unprocessed {
            write!(f, "\nWarning: discards {message}")?;
        }
        for member in &self.alive {
            write!(f, "\nWarning: in use by {member}")?;
        }
        Ok(())
    }
}

struct TopicInventory {
    layout: StoredLayout,
    /// Key counts by kind.
    keys: BTreeMap<KeyKind, u64>,
    entries: u64,
    pending: u64,
    alive: Vec<String>,
    unprocessed: Vec<String>,
}

impl DeleteTopic {
    /// Also deletes the dead letters of all consumers. They are kept by default.
    pub fn dead_letters(mut self) -> Self {
        self.dead_letters = true;
        self
    }

    /// Deletes the topic even if it is in use or has [unprocessed](DeletePreview::unprocessed) messages.
    /// Who reads it makes it anew, or fails.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets the timeout of each round trip. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reports the keys that would be deleted, without deleting them.
    ///
    /// Blocks while it scans the keyspace, which takes a few seconds per million keys.
    ///
    /// # Errors
    ///
    /// Fails if the topic name is invalid, or if Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<DeletePreview> {
        let mut c = self.connect()?;
        let found = self.inspect(&mut c).map_err(with_operation)?;
        let (mut deleted, mut kept) = (Vec::new(), Vec::new());
        for (of, n) in found.keys {
            let kind = KeyRow::for_kind(of).pattern();
            let should_delete = self.deletes(of);
            if should_delete {
                &mut deleted
            } else {
                &mut kept
            }
            .push((kind, n));
        }
        Ok(DeletePreview {
            topic: self.topic.clone(),
            partitions: found.layout.partitions,
            entries: found.entries,
            pending: found.pending,
            deleted,
            kept,
            alive: found.alive,
            unprocessed: found.unprocessed,
        })
    }

    /// Deletes the topic and returns the number of deleted keys.
    ///
    /// Blocks about twice as long as [`preview`](Self::preview).
    ///
    /// # Errors
    ///
    /// As [`preview`](Self::preview); [`ErrorKind::Argument`] while somebody reads the topic or it has
    /// unprocessed messages, unless
    /// [forced](Self::force). After an error some may be deleted. It may be done again.
    pub fn apply(&self) -> Result<u64> {
        let mut c = self.connect()?;
        let found = self.inspect(&mut c).map_err(with_operation)?;
        if !self.force && !found.alive.is_empty() {
            let (topic, alive) = (&self.topic, found.alive.join(", "));
            let message = format!(
                "topic {topic:?} is in use by {alive}; stop them and retry after their \
                 leases expire, or use `force`"
            );
            return Err(Error::new(ErrorKind::Argument, "delete a topic", message));
        }
        if !self.force {
            refuse_unprocessed("delete a topic", &self.topic, &found.unprocessed)?;
        }
        let deleted = self.delete_keys(&mut c, &found.layout);
        let n = deleted.map_err(with_operation)?;
        let topic = &self.topic;
        log::warn!(
            "topic deleted on request (event=topic_deleted topic={topic} keys={n} entries={})",
            found.entries
        );
        Ok(n)
    }

    fn connect(&self) -> Result<Connection> {
        check_topic(&self.topic)?;
        let deadline = Deadline::after(self.timeout);
        self.shared
            .connect(&self.topic, deadline)
            .map_err(with_operation)
    }

    /// Returns whether keys of this kind are deleted with the topic.
    fn deletes(&self, of: KeyKind) -> bool {
        let is_letters = matches!(of, KeyKind::DeadLetters | KeyKind::DeadLettersMeta);
        match KeyRow::for_kind(of).owner {
            KeyOwner::Topic | KeyOwner::TopicOrPartition | KeyOwner::Consumer => {
                self.dead_letters || !is_letters
            }
            KeyOwner::Prefix | KeyOwner::User => false,
        }
    }

    /// Passes the topic's keys to the callback until it returns `false`. Returns whether the scan
    /// completed.
    fn scan_keys(
        &self,
        c: &mut Connection,
        layout: &StoredLayout,
        mut visit: impl FnMut(&mut Connection, Vec<(KeyName<'_>, &[u8])>) -> Result<bool>,
    ) -> Result<bool> {
        let AdminContext { keys, .. } = &*self.shared;
        let (prefix, topic) = (escape_glob(keys.prefix()), escape_glob(&self.topic));
        let together = format!("{prefix}*{{{topic}}}*");
        let spread = format!("{prefix}*s:{topic}:*");
        let patterns = [Some(together), (!layout.co_located).then_some(spread)];
        for pattern in patterns.into_iter().flatten() {
            let completed = scan(c, &pattern, self.timeout, |c, found| {
                let ours = |key| parse_topic_key(keys, &self.topic, key).map(|name| (name, key));
                visit(c, found.iter().filter_map(|key| ours(&**key)).collect())
            })?;
            if !completed {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn inspect(&self, c: &mut Connection) -> Result<TopicInventory> {
        let AdminContext { keys, .. } = &*self.shared;
        let topic = &self.topic;
        let deadline = || Deadline::after(self.timeout);
        let layout = self.shared.layout(c, topic, deadline())?;
        let mut found = TopicInventory {
            keys: BTreeMap::new(),
            entries: 0,
            pending: 0,
            alive: Vec::new(),
            unprocessed: Vec::new(),
            layout,
        };
        let mut lease_holders = BTreeSet::new();
        let mut with_failures = BTreeSet::new();
        self.scan_keys(c, &found.layout, |_, ours| {
            for (name, _) in ours {
                *found.keys.entry(name.kind).or_default() += 1;
                if matches!(
                    name.kind,
                    KeyKind::Retries | KeyKind::RetryQueue | KeyKind::DeadLetters
                ) {
                    with_failures.insert(name.consumer.to_owned());
                }
                if name.kind == KeyKind::Leases {
                    lease_holders.insert(name.consumer.to_owned());
                }
            }
            Ok(true)
        })?;
        for consumer in &lease_holders {
            let leases = live_leases(c, keys, topic, consumer, deadline())?;
            let live_fields = leases.iter().filter(|(field, _)| {
                field.starts_with(PRESENCE) || field.bytes().all(|b| b.is_ascii_digit())
            });
            let members: BTreeSet<&String> = live_fields.map(|(_, value)| value).collect();
            let labels = members.iter().map(|member| format!("{consumer}: {member}"));
            found.alive.extend(labels);
        }
        let streams = self.shared.streams(topic, &found.layout);
        for window in streams.chunks(PIPELINE_SIZE) {
            for stream in StreamInfo::fetch_all(c, window, deadline().remaining())? {
                found.entries += stream.unwrap_or_default().length();
            }
            for (stream, groups) in window.iter().zip(groups_of(c, window, deadline())?) {
                for group in groups {
                    found.pending += group.pending;
                    if group.members > 0 {
                        found
                            .alive
                            .extend(active_members(c, stream, &group, deadline())?);
                    }
                }
            }
        }
        if found.entries > 0 {
            let unread = self.shared.unread(c, topic, &found.layout, 0, deadline())?;
            if !unread.is_empty() {
                found.unprocessed.push(format!(
                    "unprocessed messages in {}",
                    PartitionList(&unread)
                ));
            }
        }
        let delayed =
            self.shared
                .delayed(c, topic, &streams, found.layout.co_located, deadline())?;
        if delayed > 0 {
            found
                .unprocessed
                .push(format!("{delayed} delayed messages"));
        }
        for consumer in &with_failures {
            found.unprocessed.extend(self.shared.failed_messages(
                c,
                (topic, consumer),
                self.dead_letters,
                deadline(),
            )?);
        }
        found.alive.sort_unstable();
        found.alive.dedup();
        Ok(found)
    }

    /// Deletes the metadata last, so that an interrupted deletion can be retried.
    fn delete_keys(&self, c: &mut Connection, layout: &StoredLayout) -> Result<u64> {
        let AdminContext { keys, .. } = &*self.shared;
        let mut n = 0;
        let completed = self.scan_keys(c, layout, |c, ours| {
            let should_delete = |of| self.deletes(of) && !matches!(of, KeyKind::TopicMeta);
            let ours = ours.iter().filter(|(name, _)| should_delete(name.kind));
            let ours: Vec<_> = ours.map(|(_, key)| *key).collect();
            for chunk in ours.chunks(UNLINK_CHUNK) {
                if !self.shared.report_progress(n) {
                    return Ok(false);
                }
                n += unlink(c, chunk, self.timeout)?;
            }
            Ok(self.shared.report_progress(n))
        })?;
        if !completed {
            return Ok(n);
        }
        let meta = keys.topic_meta(&self.topic);
        n += unlink(c, &[meta.as_bytes()], self.timeout)?;
        let mut cmd = redis::cmd("ZREM");
        cmd.arg(keys.topics()).arg(&self.topic);
        self.shared
            .call_registry(c, &cmd, Deadline::after(self.timeout))?;
        Ok(n)
    }
}

impl AdminContext {
    /// Describes a consumer's outstanding retries and, if requested, its dead letters that were never replayed.
    pub(super) fn failed_messages(
        self: &Arc<Self>,
        c: &mut Connection,
        (topic, consumer): (&str, &str),
        dead_letters: bool,
        deadline: Deadline,
    ) -> Result<Vec<String>> {
        let mut found = Vec::new();
        let mut size =
            |command, key| c.query::<u64>(redis::cmd(command).arg(key), deadline.remaining());
        let retries = size("ZCARD", self.keys.retry_queue(topic, consumer))?
            + size("XLEN", self.keys.retries(topic, consumer))?;
        if retries > 0 {
            found.push(format!("{retries} retries of {consumer:?}"));
        }
        if dead_letters {
            let shared = Arc::clone(self);
            let letters = Admin { shared }.dead_letters(topic, consumer);
            let count = letters.unreplayed().timeout(deadline.remaining()).count()?;
            if count > 0 {
                found.push(format!("{count} unreplayed dead letters of {consumer:?}"));
            }
        }
        Ok(found)
    }
}

pub(super) fn refuse_unprocessed(
    operation: &'static str,
    topic: &str,
    unprocessed: &[String],
) -> Result<()> {
    if unprocessed.is_empty() {
        return Ok(());
    }
    let message = format!(
        "this would discard {} (topic={topic}); process them first, or force it",
        unprocessed.join(", ")
    );
    Err(Error::new(ErrorKind::Argument, operation, message))
}

fn with_operation(e: Error) -> Error {
    e.with_operation("delete a topic")
}

/// Parses a key name. Returns `None` if the key does not belong to the topic.
fn parse_topic_key<'a>(keys: &Keys, topic: &str, key: &'a [u8]) -> Option<KeyName<'a>> {
    let name = keys.read(key)?;
    let is_topic_key = !matches!(name.kind, KeyKind::Dedupe | KeyKind::Topics);
    (is_topic_key && name.topic == topic).then_some(name)
}

/// Lists the active group members of other clients. streamlane members are detected by their
/// leases.
fn active_members(
    c: &mut Connection,
    stream: &str,
    group: &GroupInfo,
    deadline: Deadline,
) -> Result<Vec<String>> {
    let (name, members) = (String::from_utf8_lossy(&group.name), group.members);
    if members > MAX_LISTED_MEMBERS {
        return Ok(vec![format!("{name}: {members} members, too many to list")]);
    }
    let members = members_of(c, stream, &name, deadline)?.into_iter();
    let active = members.filter(|m| m.idle < MAX_MEMBER_IDLE && !is_streamlane_member(&m.name));
    Ok(active.map(|m| format!("{name}: {}", m.name)).collect())
}

/// Pipelines one `UNLINK` per key and returns the number of deleted keys.
fn unlink(c: &mut Connection, keys: &[&[u8]], timeout: Duration) -> Result<u64> {
    let unlink = |key: &&[u8]| {
        let mut cmd = redis::cmd("UNLINK");
        cmd.arg(*key);
        cmd
    };
    let cmds: Vec<_> = keys.iter().map(unlink).collect();
    let mut n = 0;
    for reply in c.pipeline(&cmds, timeout)? {
        n += u64::from(reply? == Value::Int(1));
    }
    Ok(n)
}

impl fmt::Debug for DeleteTopic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeleteTopic")
            .field("topic", &self.topic)
            .field("dead_letters", &self.dead_letters)
            .field("force", &self.force)
            .finish_non_exhaustive()
    }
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
            "re:{orders}:view:o:v",
            "x:s:{orders}:0",
            "re:topics",
        ] {
            assert!(!ours(key), "{key}");
        }
    }

    #[test]
    fn preview_display_lists_keys_and_active_consumers() {
        let preview = DeletePreview {
            topic: "orders".into(),
            partitions: 2,
            entries: 30,
            pending: 1,
            deleted: vec![("m:{T}".into(), 1), ("s:{T}:p".into(), 2)],
            kept: vec![("d:{T}:C".into(), 1)],
            alive: vec!["billing: 1b3a|svc-0".into()],
            unprocessed: Vec::new(),
        };
        assert_eq!(
            preview.to_string(),
            "delete orders  2 partitions, 30 entries, 1 pending, 3 keys\n\
             \x20 m:{T}  1\n  s:{T}:p  2\n  kept: d:{T}:C  1\n\
             Warning: in use by billing: 1b3a|svc-0"
        );
    }
}
