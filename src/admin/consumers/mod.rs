//! Lists and deletes the consumers of a topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use redis::{Cmd, Value};

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT,
    delete::refuse_unprocessed,
    groups::{MAX_LISTED_MEMBERS, members_of},
    ownership::live_leases,
    trim::{discover_or_log, scan_consumers, select_partitions},
};
use crate::{
    assignment::Member,
    commands::is_group_missing,
    commands::{GroupInfo, StreamInfo},
    consumer::is_streamlane_member,
    error::{Error, ErrorKind, Result},
    net::Connection,
    retention::groups,
    runtime::{Deadline, clock, clock::parse_timestamp, log},
    topic::{CommitMode, registered},
    wire::{LeaseHolder, Ordinal, PRESENCE, PositionValue, StreamId, check_consumer, check_topic},
};

/// A group member that was active within this time is considered alive.
const MAX_MEMBER_IDLE: Duration = Duration::from_mins(1);
/// Pending entries per `XACK`.
const ACK_CHUNK: usize = 500;

/// How a consumer stores its progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConsumerKind {
    /// In positions. Used by [`Delivery::Ordered`](crate::config::Delivery::Ordered) and RedisEvents
    /// consumers.
    Positions,
    /// In a Redis consumer group.
    Group,
    /// Progress is not stored ([`Persist::None`](crate::config::Persist::None)).
    Ephemeral,
}

/// A current or former consumer of a topic, returned by [`Admin::consumers`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The consumer name, which is also the name of its consumer group.
    pub name: String,
    /// How the consumer stores its progress.
    pub kind: ConsumerKind,
    /// Whether the consumer is in the topic's consumer registry. All streamlane consumers are.
    pub registered: bool,
    /// Instances with an unexpired heartbeat, including RedisEvents instances that lease
    /// partitions.
    pub members: Vec<Member>,
    /// The lowest committed ID among the non-empty partitions. `None` if one of them has no stored
    /// progress or all partitions are empty.
    pub committed: Option<StreamId>,
    /// The time between the committed ID and the newest message, maximized over partitions. Zero if
    /// caught up, `None` if a non-empty partition has no stored progress.
    pub time_lag: Option<Duration>,
    /// The number of unprocessed messages, if known.
    pub lag: Option<u64>,
    /// The number of delivered but unacknowledged messages. Consumer groups only.
    pub pending: u64,
    /// The time of the last position commit or group read.
    pub last_seen: Option<SystemTime>,
    /// The number of dead letters.
    pub dead_letters: u64,
}

impl fmt::Display for ConsumerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ConsumerKind::Positions => "positions",
            ConsumerKind::Group => "group",
            ConsumerKind::Ephemeral => "no stored progress",
        };
        write!(f, "{}: {kind}, {} members", self.name, self.members.len())?;
        match self.time_lag {
            None => write!(f, ", lag unknown")?,
            Some(Duration::ZERO) => write!(f, ", caught up")?,
            Some(time_lag) => write!(f, ", {time_lag:?} behind")?,
        }
        if let Some(lag) = self.lag {
            write!(f, ", lag {lag}")?;
        }
        if let Some(seen) = self.last_seen {
            write!(f, ", last seen {}", clock::IsoTimestamp(seen))?;
        }
        Ok(())
    }
}

/// The topic state needed to describe its consumers.
struct TopicConsumerState<'a> {
    name: &'a str,
    partitions: Vec<u32>,
    streams: Vec<String>,
    extents: Vec<StreamInfo>,
    /// Indexed like `streams`.
    groups: Vec<Vec<GroupInfo>>,
    registry: BTreeMap<String, CommitMode>,
    deadline: Deadline,
}

impl Admin {
    /// Lists the consumers of a topic by name: registered consumers, consumer groups, and `RedisEvents` consumers.
    ///
    /// `RedisEvents` consumers are found by a paced `SCAN`. If it is denied or takes more than 15 s, they are
    /// omitted and an error is logged. Changes nothing. Blocks for up to 30 s.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn consumers(&self, topic: impl AsRef<str>) -> Result<Vec<ConsumerInfo>> {
        self.list(topic.as_ref(), false)
    }

    /// Like [`consumers`](Self::consumers), but fails if the scan for `RedisEvents` consumers is incomplete.
    ///
    /// # Errors
    ///
    /// Same as [`consumers`](Self::consumers). Also fails if the scan takes longer than 30 s.
    pub fn find_consumers(&self, topic: impl AsRef<str>) -> Result<Vec<ConsumerInfo>> {
        self.list(topic.as_ref(), true)
    }

    /// Lists the live consumer instances of other libraries, such as `RedisEvents`, as `consumer/pod`.
    ///
    /// They read the partition count only at start, so restart them after [`grow`](Self::grow). An instance is
    /// live if it has a heartbeat or used its consumer group in the last minute. Blocks for up to 30 s.
    ///
    /// # Errors
    ///
    /// The same as [`consumers`](Self::consumers).
    pub fn foreign_members(&self, topic: impl AsRef<str>) -> Result<Vec<String>> {
        let (shared, topic) = (&*self.shared, topic.as_ref());
        check_topic(topic)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let c = &mut shared.connect(topic, deadline)?;
        let found = TopicConsumerState::inspect(shared, c, topic, deadline)?;
        let mut names = discover_or_log(shared, topic, deadline)?;
        names.extend(found.registry.into_keys());
        let mut members = BTreeSet::new();
        for name in names {
            for (field, value) in live_leases(c, &shared.keys, topic, &name, deadline)? {
                let member = LeaseHolder::read(value.as_bytes());
                if field.starts_with(PRESENCE) && member.is_foreign() {
                    members.insert(format!("{name}/{}", member.pod()));
                }
            }
        }
        for (stream, groups) in found.streams.iter().zip(&found.groups) {
            for group in groups.iter().filter(|g| g.members <= MAX_LISTED_MEMBERS) {
                let name = String::from_utf8_lossy(&group.name);
                let all = members_of(c, stream, &name, deadline)?.into_iter();
                let live =
                    all.filter(|m| m.idle < MAX_MEMBER_IDLE && !is_streamlane_member(&m.name));
                members.extend(live.map(|m| format!("{name}/{}", m.name)));
            }
        }
        Ok(members.into_iter().collect())
    }

    fn list(&self, topic: &str, strict: bool) -> Result<Vec<ConsumerInfo>> {
        check_topic(topic)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let shared = &*self.shared;
        let work = || {
            let mut c = shared.connect(topic, deadline)?;
            let topic = TopicConsumerState::inspect(shared, &mut c, topic, deadline)?;
            let mut names: BTreeSet<_> = topic.registry.keys().cloned().collect();
            let of_streams = topic.groups.iter().flatten();
            names.extend(of_streams.map(|g| String::from_utf8_lossy(&g.name).into_owned()));
            if strict {
                names.extend(scan_consumers(shared, &mut c, topic.name, deadline)?);
            } else {
                names.extend(discover_or_log(shared, topic.name, deadline)?);
            }
            let each = names.into_iter();
            each.map(|name| topic.consumer(shared, &mut c, name))
                .collect::<Result<Vec<_>>>()
        };
        work().map_err(|e: Error| e.with_operation("list consumers"))
    }

    /// Returns a builder that deletes the stored state of an unused consumer.
    ///
    /// Call [`preview`](DeleteConsumer::preview) or [`apply`](DeleteConsumer::apply) to run it.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let delete_consumer = streams.admin().delete_consumer("orders", "old-billing");
    /// println!("{}", delete_consumer.preview()?);
    /// delete_consumer.apply()?; // the consumer no longer holds back retention
    /// # Ok(()) }
    /// ```
    pub fn delete_consumer(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
    ) -> DeleteConsumer {
        DeleteConsumer {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            consumer: consumer.into(),
            dead_letters: false,
            force: false,
            timeout: DEFAULT_TIMEOUT,
        }
    }
}

impl<'a> TopicConsumerState<'a> {
    fn inspect(
        shared: &AdminContext,
        c: &mut Connection,
        name: &'a str,
        deadline: Deadline,
    ) -> Result<Self> {
        let (partitions, co_located) = select_partitions(shared, c, name, None, deadline)?;
        let key = |p: &u32| shared.keys.stream(name, *p, co_located);
        let streams: Vec<_> = partitions.iter().map(key).collect();
        let extents = StreamInfo::fetch_all(c, &streams, deadline.remaining())?;
        let mut all = Vec::with_capacity(streams.len());
        for stream in &streams {
            all.push(groups(c, stream.as_bytes(), deadline.remaining())?);
        }
        Ok(Self {
            name,
            partitions,
            extents: extents.into_iter().map(Option::unwrap_or_default).collect(),
            groups: all,
            streams,
            registry: registered(c, &shared.keys, name, deadline.remaining())?,
            deadline,
        })
    }

    fn has_group(&self, name: &str) -> bool {
        let mut all = self.groups.iter().flatten();
        all.any(|g| g.name == name.as_bytes())
    }

    fn consumer(
        &self,
        shared: &AdminContext,
        c: &mut Connection,
        name: String,
    ) -> Result<ConsumerInfo> {
        let (keys, deadline) = (&shared.keys, self.deadline);
        let commit_mode = self.registry.get(&name);
        let kind = match commit_mode {
            Some(CommitMode::Untracked) => ConsumerKind::Ephemeral,
            Some(CommitMode::Group | CommitMode::DeletingGroup) => ConsumerKind::Group,
            None if self.has_group(&name) => ConsumerKind::Group,
            Some(CommitMode::Positions) | None => ConsumerKind::Positions,
        };
        let all = live_leases(c, keys, self.name, &name, deadline)?;
        let members = all.iter().filter(|(field, _)| field.starts_with(PRESENCE));
        let members = members.map(|(_, value)| Member::from(&LeaseHolder::read(value.as_bytes())));
        let mut letters = redis::cmd("XLEN");
        letters.arg(keys.dead_letters(self.name, &name));
        let mut info = ConsumerInfo {
            kind,
            registered: commit_mode.is_some(),
            members: members.collect(),
            committed: None,
            time_lag: None,
            lag: None,
            pending: 0,
            last_seen: None,
            dead_letters: c.query(&letters, deadline.remaining())?,
            name,
        };
        let progress = match kind {
            ConsumerKind::Ephemeral => return Ok(info),
            ConsumerKind::Positions => self.positions(shared, c, &mut info)?,
            ConsumerKind::Group => self.group(c, &mut info)?,
        };
        let all = progress.iter().zip(&self.extents);
        let with_messages = all.filter(|(_, stream)| stream.newest.is_some());
        info.committed = with_messages.map(|((at, _), _)| *at).min().flatten();
        info.time_lag = Some(Duration::ZERO);
        info.lag = Some(0);
        for ((at, lag), extent) in progress.into_iter().zip(&self.extents) {
            let Some(newest) = extent.newest else {
                continue; // empty partition
            };
            let is_caught_up = at.is_some_and(|at| at >= newest);
            let time_lag = at.map(|at| newest.ms().saturating_sub(at.ms()));
            let time_lag = if is_caught_up { Some(0) } else { time_lag };
            let time_lag = time_lag.map(Duration::from_millis);
            info.time_lag = info.time_lag.zip(time_lag).map(|(a, b)| a.max(b));
            let lag = if is_caught_up { Some(0) } else { lag };
            info.lag = info.lag.zip(lag).map(|(a, b)| a + b);
        }
        Ok(info)
    }

    /// Returns the position and lag of each partition, if known.
    fn positions(
        &self,
        shared: &AdminContext,
        c: &mut Connection,
        info: &mut ConsumerInfo,
    ) -> Result<Vec<(Option<StreamId>, Option<u64>)>> {
        let n = self.partitions.len();
        let mut positions = redis::cmd("HMGET");
        positions.arg(shared.keys.positions(self.name, &info.name));
        positions.arg(&self.partitions);
        let positions = c.query_fields(&positions, n, self.deadline.remaining())?;
        let mut meta = redis::cmd("HMGET");
        meta.arg(shared.keys.positions_meta(self.name, &info.name));
        for p in &self.partitions {
            meta.arg(format!("{p}:ordinal"))
                .arg(format!("{p}:updatedUtc"));
        }
        let meta = c.query_fields(&meta, 2 * n, self.deadline.remaining())?;
        let mut progress = Vec::with_capacity(n);
        for ((position, meta), extent) in positions.iter().zip(meta.chunks(2)).zip(&self.extents) {
            let updated = meta[1].as_deref().and_then(|t| str::from_utf8(t).ok());
            let updated = updated.and_then(|text| parse_timestamp(text).ok());
            info.last_seen = info.last_seen.max(updated);
            let at = position.as_deref().and_then(PositionValue::parse);
            let at = at.map(|position| position.id);
            let ordinal = meta[0].as_deref().and_then(Ordinal::parse);
            let counted = ordinal.filter(|ordinal| at == Some(ordinal.id));
            let lag = counted.map(|ordinal| extent.added.saturating_sub(ordinal.entries));
            // Trimmed entries do not count as lag.
            progress.push((at, lag.map(|lag| lag.min(extent.length()))));
        }
        Ok(progress)
    }

    /// Like [`positions`](Self::positions), for a consumer group.
    fn group(
        &self,
        c: &mut Connection,
        info: &mut ConsumerInfo,
    ) -> Result<Vec<(Option<StreamId>, Option<u64>)>> {
        let now = clock::wall();
        let mut progress = Vec::with_capacity(self.streams.len());
        for (stream, groups) in self.streams.iter().zip(&self.groups) {
            let Some(group) = groups.iter().find(|g| g.name == info.name.as_bytes()) else {
                progress.push((None, None));
                continue;
            };
            info.pending += group.pending;
            for member in members_of(c, stream, &info.name, self.deadline)? {
                info.last_seen = info.last_seen.max(now.checked_sub(member.idle));
            }
            let mut at = group.delivered;
            if group.pending > 0 {
                let first = first_pending(c, stream, &info.name, self.deadline)?;
                at = at.min(first.map_or(at, StreamId::before));
            }
            progress.push((Some(at), None));
        }
        Ok(progress)
    }
}

/// A builder that deletes a consumer, created by [`Admin::delete_consumer`].
///
/// Deletes the consumer's positions and their metadata, leases, consumer groups with their pending
/// entries, scheduled retries and registry entry. Dead letters are kept unless
/// [`with_dead_letters`](Self::with_dead_letters) is set. A consumer that later uses the same name
/// starts as a new consumer.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct DeleteConsumer {
    shared: Arc<AdminContext>,
    topic: String,
    consumer: String,
    dead_letters: bool,
    force: bool,
    timeout: Duration,
}

/// The state that deleting a consumer removes, or would remove.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeleteConsumerReport {
    /// Live instances, and group members that were active in the last minute. These prevent
    /// deletion unless it is forced.
    pub alive: Vec<String>,
    /// The keys to delete.
    pub keys: Vec<String>,
    /// The partitions in which the consumer has a group.
    pub groups: Vec<u32>,
    /// The number of pending messages in those groups.
    pub pending: u64,
    /// The number of messages scheduled for retry.
    pub scheduled_retries: u64,
    /// The number of dead letters. They are kept by default.
    pub dead_letters: u64,
    /// Describes the unprocessed messages that are discarded: pending messages, retries, and dead letters that were
    /// never replayed. Any of them requires [`force`](DeleteConsumer::force). Unread messages stay in the topic.
    pub unprocessed: Vec<String>,
    /// Whether the consumer is in the topic's consumer registry.
    pub registered: bool,
}

impl DeleteConsumerReport {
    /// Returns `true` if there is nothing to delete.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.groups.is_empty() && !self.registered
    }
}

impl fmt::Display for DeleteConsumerReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            return f.write_str("no stored state");
        }
        let Self {
            pending,
            scheduled_retries: waiting,
            dead_letters,
            ..
        } = self;
        for key in &self.keys {
            writeln!(f, "key {key}")?;
        }
        writeln!(f, "groups in {} partitions", self.groups.len())?;
        write!(
            f,
            "{pending} pending messages, {waiting} scheduled retries, {dead_letters} dead \
             letters"
        )?;
        if !self.alive.is_empty() {
            write!(f, "\nactive members: {}", self.alive.join(", "))?;
        }
        Ok(())
    }
}

impl DeleteConsumer {
    /// Also deletes the consumer's dead letters.
    pub fn with_dead_letters(mut self) -> Self {
        self.dead_letters = true;
        self
    }

    /// Proceeds even if the consumer is running or [unprocessed](DeleteConsumerReport::unprocessed) messages are discarded.
    /// Who runs on keeps what it finishes anew.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets the timeout of [`preview`](Self::preview) and [`apply`](Self::apply). Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reports the state that would be deleted, without deleting it. Blocks for at most the
    /// timeout.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<DeleteConsumerReport> {
        self.run("preview consumer deletion", |c, deadline| {
            Ok(self.inspect(c, deadline)?.0)
        })
    }

    /// Deletes the consumer and reports the deleted state. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// As [`preview`](Self::preview); [`ErrorKind::Argument`] while it lives or has
    /// [unprocessed](DeleteConsumerReport::unprocessed) messages, unless forced. After any other error some may be deleted:
    /// it may be done again.
    pub fn apply(&self) -> Result<DeleteConsumerReport> {
        self.run("delete consumer", |c, deadline| {
            let (found, streams) = self.inspect(c, deadline)?;
            if !self.force && !found.alive.is_empty() {
                let message = format!(
                    "consumer has active members: {} ({self}); stop them and retry after \
                     their leases expire, or use `force`",
                    found.alive.join(", ")
                );
                return Err(Error::new(ErrorKind::Argument, "delete consumer", message));
            }
            if !self.force {
                refuse_unprocessed("forget", &self.topic, &found.unprocessed)?;
            }
            for stream in &streams {
                destroy_group(c, stream, &self.consumer, deadline)?;
            }
            if !found.keys.is_empty() {
                let mut unlink = redis::cmd("UNLINK");
                unlink.arg(&found.keys);
                c.call(&unlink, deadline.remaining())?;
            }
            // Unregister last, so that a partly deleted consumer is still listed.
            let mut registry = redis::cmd("HDEL");
            registry.arg(self.shared.keys.consumers(&self.topic));
            c.call(registry.arg(&self.consumer), deadline.remaining())?;
            log::warn!("consumer deleted on request (event=consumer_deleted {self})");
            Ok(found)
        })
    }

    fn run<T>(
        &self,
        operation: &'static str,
        f: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        check_topic(&self.topic)?;
        check_consumer(&self.consumer)?;
        let deadline = Deadline::after(self.timeout);
        let mut connection = self.shared.connect(&self.topic, deadline)?;
        f(&mut connection, deadline).map_err(|e| e.with_operation(operation))
    }

    /// Returns the consumer's stored state and the streams in which it has a group.
    fn inspect(
        &self,
        c: &mut Connection,
        deadline: Deadline,
    ) -> Result<(DeleteConsumerReport, Vec<String>)> {
        let (keys, topic, name) = (&self.shared.keys, &*self.topic, &*self.consumer);
        let all = TopicConsumerState::inspect(&self.shared, c, topic, deadline)?;
        let mut found = DeleteConsumerReport {
            alive: Vec::new(),
            keys: Vec::new(),
            groups: Vec::new(),
            pending: 0,
            scheduled_retries: 0,
            unprocessed: Vec::new(),
            dead_letters: 0,
            registered: all.registry.contains_key(name),
        };
        for (field, value) in live_leases(c, keys, topic, name, deadline)? {
            if field.starts_with(PRESENCE) {
                found.alive.push(value);
            }
        }
        let mut streams = Vec::new();
        for ((p, stream), groups) in all.partitions.iter().zip(all.streams).zip(&all.groups) {
            if let Some(group) = groups.iter().find(|g| g.name == name.as_bytes()) {
                found.groups.push(*p);
                found.pending += group.pending;
                for member in members_of(c, &stream, name, deadline)? {
                    // streamlane members were already detected by their heartbeats.
                    let is_alive =
                        member.idle < MAX_MEMBER_IDLE && !is_streamlane_member(&member.name);
                    if is_alive && !found.alive.contains(&member.name) {
                        found.alive.push(member.name);
                    }
                }
                streams.push(stream);
            }
        }
        let dead_letters = [
            keys.dead_letters(topic, name),
            keys.dead_letters_meta(topic, name),
        ];
        let bucket = keys.retry_queue(topic, name);
        let counted = [cmd("XLEN", &dead_letters[0]), cmd("ZCARD", &bucket)];
        let mut counts = c.pipeline(&counted, deadline.remaining())?.into_iter();
        let mut count = || match counts.next() {
            Some(Ok(Value::Int(n))) => n.unsigned_abs(),
            _ => 0,
        };
        (found.dead_letters, found.scheduled_retries) = (count(), count());
        if found.pending > 0 {
            found
                .unprocessed
                .push(format!("{} pending messages", found.pending));
        }
        found.unprocessed.extend(self.shared.failed_messages(
            c,
            (topic, name),
            self.dead_letters,
            deadline,
        )?);
        let mut own = vec![
            keys.positions(topic, name),
            keys.positions_meta(topic, name),
            keys.ownership(topic, name),
            keys.expiries(topic, name),
            keys.retries(topic, name),
            bucket,
            keys.retry_items(topic, name),
        ];
        if self.dead_letters {
            own.extend(dead_letters);
        }
        let exists: Vec<Cmd> = own.iter().map(|key| cmd("EXISTS", key)).collect();
        for (key, exists) in own
            .into_iter()
            .zip(c.pipeline(&exists, deadline.remaining())?)
        {
            if exists? == Value::Int(1) {
                found.keys.push(key);
            }
        }
        Ok((found, streams))
    }
}

impl fmt::Display for DeleteConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer)
    }
}

impl fmt::Debug for DeleteConsumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeleteConsumer")
            .field("topic", &self.topic)
            .field("consumer", &self.consumer)
            .field("dead_letters", &self.dead_letters)
            .field("force", &self.force)
            .finish_non_exhaustive()
    }
}

fn cmd(name: &str, key: &str) -> Cmd {
    let mut cmd = redis::cmd(name);
    cmd.arg(key);
    cmd
}

/// Destroys a group. Acknowledges its pending entries in chunks first, because freeing them all at
/// once could block the server.
fn destroy_group(c: &mut Connection, stream: &str, group: &str, deadline: Deadline) -> Result<()> {
    loop {
        let mut cmd = redis::cmd("XPENDING");
        cmd.arg(stream).arg(group).arg("-").arg("+").arg(ACK_CHUNK);
        let pending: Vec<Vec<Value>> = match c.query(&cmd, deadline.remaining()) {
            Err(e) if is_group_missing(&e) => return Ok(()),
            pending => pending?,
        };
        let mut ack = redis::cmd("XACK");
        ack.arg(stream).arg(group);
        for entry in &pending {
            if let Some(Value::BulkString(id)) = entry.first() {
                ack.arg(id);
            }
        }
        if !pending.is_empty() {
            c.call(&ack, deadline.remaining())?;
        }
        if pending.len() < ACK_CHUNK {
            break;
        }
    }
    let mut destroy = redis::cmd("XGROUP");
    destroy.arg("DESTROY").arg(stream).arg(group);
    match c.call(&destroy, deadline.remaining()) {
        Err(e) if is_group_missing(&e) => Ok(()),
        done => done.map(drop),
    }
}

fn first_pending(
    c: &mut Connection,
    stream: &str,
    group: &str,
    deadline: Deadline,
) -> Result<Option<StreamId>> {
    match crate::retention::first_pending(
        c,
        stream.as_bytes(),
        group.as_bytes(),
        deadline.remaining(),
    ) {
        Err(e) if is_group_missing(&e) => Ok(None),
        found => found,
    }
}
