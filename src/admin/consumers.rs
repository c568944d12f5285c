//! Lists and deletes the consumers of a topic.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use redis::{Cmd, Value};

use crate::{
    Admin, Error, Member, Result, StreamId, clock,
    clock::parse_moment,
    consume::{Extent, Keeps, registered},
    error::ErrorKind,
    log,
    net::{Connection, Deadline},
    queue::{GroupInfo, groups, is_gone, is_ours},
    wire::{Claimant, Ordinal, PRESENCE, PositionValue, check_consumer, check_topic},
};

use super::{
    Shared, TIMEOUT,
    delete::refuse_unprocessed,
    groups::{MOST_MEMBERS, members_of},
    ownership::claims,
    trim::{discover_or_log, places, strangers},
};

/// A group member that was active within this time is considered alive.
const ALIVE: Duration = Duration::from_mins(1);
/// Pending entries per `XACK`.
const AT_ONCE: usize = 500;

/// How a consumer stores its progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConsumerKind {
    /// In positions. Used by [`Delivery::Ordered`](crate::Delivery::Ordered) and RedisEvents
    /// consumers.
    Positions,
    /// In a Redis consumer group.
    Group,
    /// Progress is not stored ([`Persist::None`](crate::Persist::None)).
    Nothing,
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
    pub finished: Option<StreamId>,
    /// The time between the committed ID and the newest message, maximized over partitions. Zero if
    /// caught up, `None` if a non-empty partition has no stored progress.
    pub behind: Option<Duration>,
    /// The number of unprocessed messages, if known.
    pub unread: Option<u64>,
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
            ConsumerKind::Nothing => "no stored progress",
        };
        write!(f, "{}: {kind}, {} members", self.name, self.members.len())?;
        match self.behind {
            None => write!(f, ", lag unknown")?,
            Some(Duration::ZERO) => write!(f, ", caught up")?,
            Some(behind) => write!(f, ", {behind:?} behind")?,
        }
        if let Some(unread) = self.unread {
            write!(f, ", lag {unread}")?;
        }
        if let Some(seen) = self.last_seen {
            write!(f, ", last seen {}", clock::RoundTrip(seen))?;
        }
        Ok(())
    }
}

/// The topic state needed to describe its consumers.
struct Topic<'a> {
    name: &'a str,
    partitions: Vec<u32>,
    streams: Vec<String>,
    extents: Vec<Extent>,
    /// Indexed like `streams`.
    groups: Vec<Vec<GroupInfo>>,
    register: BTreeMap<String, Keeps>,
    by: Deadline,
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
        let by = Deadline::after(TIMEOUT);
        let c = &mut shared.connect(topic, by)?;
        let found = Topic::look(shared, c, topic, by)?;
        let mut names = discover_or_log(shared, topic, by)?;
        names.extend(found.register.into_keys());
        let mut members = BTreeSet::new();
        for name in names {
            for (field, value) in claims(c, &shared.keys, topic, &name, by)? {
                let member = Claimant::read(value.as_bytes());
                if field.starts_with(PRESENCE) && member.is_foreign() {
                    members.insert(format!("{name}/{}", member.pod()));
                }
            }
        }
        for (stream, groups) in found.streams.iter().zip(&found.groups) {
            for group in groups.iter().filter(|g| g.members <= MOST_MEMBERS) {
                let name = String::from_utf8_lossy(&group.name);
                let all = members_of(c, stream, &name, by)?.into_iter();
                let live = all.filter(|m| m.idle < ALIVE && !is_ours(&m.name));
                members.extend(live.map(|m| format!("{name}/{}", m.name)));
            }
        }
        Ok(members.into_iter().collect())
    }

    fn list(&self, topic: &str, strict: bool) -> Result<Vec<ConsumerInfo>> {
        check_topic(topic)?;
        let by = Deadline::after(TIMEOUT);
        let shared = &*self.shared;
        let work = || {
            let mut c = shared.connect(topic, by)?;
            let topic = Topic::look(shared, &mut c, topic, by)?;
            let mut names: BTreeSet<_> = topic.register.keys().cloned().collect();
            let of_streams = topic.groups.iter().flatten();
            names.extend(of_streams.map(|g| String::from_utf8_lossy(&g.name).into_owned()));
            if strict {
                names.extend(strangers(shared, &mut c, topic.name, by)?);
            } else {
                names.extend(discover_or_log(shared, topic.name, by)?);
            }
            let each = names.into_iter();
            each.map(|name| topic.consumer(shared, &mut c, name))
                .collect::<Result<Vec<_>>>()
        };
        work().map_err(|e: Error| e.during("list consumers"))
    }

    /// Returns a builder that deletes the stored state of an unused consumer.
    ///
    /// Call [`preview`](Forget::preview) or [`apply`](Forget::apply) to run it.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let forget = streams.admin().forget("orders", "old-billing");
    /// println!("{}", forget.preview()?);
    /// forget.apply()?; // the consumer no longer holds back retention
    /// # Ok(()) }
    /// ```
    pub fn forget(&self, topic: impl Into<String>, consumer: impl Into<String>) -> Forget {
        Forget {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            consumer: consumer.into(),
            dead_letters: false,
            force: false,
            timeout: TIMEOUT,
        }
    }
}

impl<'a> Topic<'a> {
    fn look(shared: &Shared, c: &mut Connection, name: &'a str, by: Deadline) -> Result<Self> {
        let (partitions, co_located) = places(shared, c, name, None, by)?;
        let key = |p: &u32| shared.keys.stream(name, *p, co_located);
        let streams: Vec<_> = partitions.iter().map(key).collect();
        let extents = Extent::of_all(c, &streams, by.left())?;
        let mut all = Vec::with_capacity(streams.len());
        for stream in &streams {
            all.push(groups(c, stream.as_bytes(), by.left())?);
        }
        Ok(Self {
            name,
            partitions,
            extents: extents.into_iter().map(Option::unwrap_or_default).collect(),
            groups: all,
            streams,
            register: registered(c, &shared.keys, name, by.left())?,
            by,
        })
    }

    fn has_group(&self, name: &str) -> bool {
        let mut all = self.groups.iter().flatten();
        all.any(|g| g.name == name.as_bytes())
    }

    fn consumer(&self, shared: &Shared, c: &mut Connection, name: String) -> Result<ConsumerInfo> {
        let (keys, by) = (&shared.keys, self.by);
        let kept = self.register.get(&name);
        let kind = match kept {
            Some(Keeps::Nothing) => ConsumerKind::Nothing,
            Some(Keeps::Group | Keeps::DeletingGroup) => ConsumerKind::Group,
            None if self.has_group(&name) => ConsumerKind::Group,
            Some(Keeps::Positions) | None => ConsumerKind::Positions,
        };
        let all = claims(c, keys, self.name, &name, by)?;
        let members = all.iter().filter(|(field, _)| field.starts_with(PRESENCE));
        let members = members.map(|(_, value)| Member::from(&Claimant::read(value.as_bytes())));
        let mut letters = redis::cmd("XLEN");
        letters.arg(keys.dead_letters(self.name, &name));
        let mut info = ConsumerInfo {
            kind,
            registered: kept.is_some(),
            members: members.collect(),
            finished: None,
            behind: None,
            unread: None,
            pending: 0,
            last_seen: None,
            dead_letters: c.ask(&letters, by.left())?,
            name,
        };
        let marks = match kind {
            ConsumerKind::Nothing => return Ok(info),
            ConsumerKind::Positions => self.positions(shared, c, &mut info)?,
            ConsumerKind::Group => self.group(c, &mut info)?,
        };
        let all = marks.iter().zip(&self.extents);
        let with_messages = all.filter(|(_, stream)| stream.newest.is_some());
        info.finished = with_messages.map(|((at, _), _)| *at).min().flatten();
        info.behind = Some(Duration::ZERO);
        info.unread = Some(0);
        for ((at, unread), extent) in marks.into_iter().zip(&self.extents) {
            let Some(newest) = extent.newest else {
                continue; // empty partition
            };
            let is_through = at.is_some_and(|at| at >= newest);
            let behind = at.map(|at| newest.ms().saturating_sub(at.ms()));
            let behind = if is_through { Some(0) } else { behind };
            let behind = behind.map(Duration::from_millis);
            info.behind = info.behind.zip(behind).map(|(a, b)| a.max(b));
            let unread = if is_through { Some(0) } else { unread };
            info.unread = info.unread.zip(unread).map(|(a, b)| a + b);
        }
        Ok(info)
    }

    /// Returns the position and lag of each partition, if known.
    fn positions(
        &self,
        shared: &Shared,
        c: &mut Connection,
        info: &mut ConsumerInfo,
    ) -> Result<Vec<(Option<StreamId>, Option<u64>)>> {
        let n = self.partitions.len();
        let mut positions = redis::cmd("HMGET");
        positions.arg(shared.keys.positions(self.name, &info.name));
        positions.arg(&self.partitions);
        let positions = c.ask_fields(&positions, n, self.by.left())?;
        let mut meta = redis::cmd("HMGET");
        meta.arg(shared.keys.positions_meta(self.name, &info.name));
        for p in &self.partitions {
            meta.arg(format!("{p}:ordinal"))
                .arg(format!("{p}:updatedUtc"));
        }
        let meta = c.ask_fields(&meta, 2 * n, self.by.left())?;
        let mut marks = Vec::with_capacity(n);
        for ((position, meta), extent) in positions.iter().zip(meta.chunks(2)).zip(&self.extents) {
            let updated = meta[1].as_deref().and_then(|t| str::from_utf8(t).ok());
            let updated = updated.and_then(|text| parse_moment(text).ok());
            info.last_seen = info.last_seen.max(updated);
            let at = position.as_deref().and_then(PositionValue::parse);
            let at = at.map(|position| position.id);
            let ordinal = meta[0].as_deref().and_then(Ordinal::parse);
            let counted = ordinal.filter(|ordinal| at == Some(ordinal.id));
            let unread = counted.map(|ordinal| extent.added.saturating_sub(ordinal.entries));
            // Trimmed entries do not count as lag.
            marks.push((at, unread.map(|unread| unread.min(extent.length()))));
        }
        Ok(marks)
    }

    /// Like [`positions`](Self::positions), for a consumer group.
    fn group(
        &self,
        c: &mut Connection,
        info: &mut ConsumerInfo,
    ) -> Result<Vec<(Option<StreamId>, Option<u64>)>> {
        let now = clock::wall();
        let mut marks = Vec::with_capacity(self.streams.len());
        for (stream, groups) in self.streams.iter().zip(&self.groups) {
            let Some(group) = groups.iter().find(|g| g.name == info.name.as_bytes()) else {
                marks.push((None, None));
                continue;
            };
            info.pending += group.pending;
            for member in members_of(c, stream, &info.name, self.by)? {
                info.last_seen = info.last_seen.max(now.checked_sub(member.idle));
            }
            let mut at = group.delivered;
            if group.pending > 0 {
                let first = first_pending(c, stream, &info.name, self.by)?;
                at = at.min(first.map_or(at, StreamId::before));
            }
            marks.push((Some(at), None));
        }
        Ok(marks)
    }
}

/// A builder that deletes a consumer, created by [`Admin::forget`].
///
/// Deletes the consumer's positions and their metadata, leases, consumer groups with their pending
/// entries, scheduled retries and registry entry. Dead letters are kept unless
/// [`with_dead_letters`](Self::with_dead_letters) is set. A consumer that later uses the same name
/// starts as a new consumer.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct Forget {
    shared: Arc<Shared>,
    topic: String,
    consumer: String,
    dead_letters: bool,
    force: bool,
    timeout: Duration,
}

/// The state that deleting a consumer removes, or would remove.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Forgotten {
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
    pub waiting: u64,
    /// The number of dead letters. They are kept by default.
    pub dead_letters: u64,
    /// Describes the unprocessed messages that are discarded: pending messages, retries, and dead letters that were
    /// never replayed. Any of them requires [`force`](Forget::force). Unread messages stay in the topic.
    pub unprocessed: Vec<String>,
    /// Whether the consumer is in the topic's consumer registry.
    pub registered: bool,
}

impl Forgotten {
    /// Returns `true` if there is nothing to delete.
    pub fn is_nothing(&self) -> bool {
        self.keys.is_empty() && self.groups.is_empty() && !self.registered
    }
}

impl fmt::Display for Forgotten {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_nothing() {
            return f.write_str("no stored state");
        }
        let Self {
            pending,
            waiting,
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

impl Forget {
    /// Also deletes the consumer's dead letters.
    pub fn with_dead_letters(mut self) -> Self {
        self.dead_letters = true;
        self
    }

    /// Proceeds even if the consumer is running or [unprocessed](Forgotten::unprocessed) messages are discarded.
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
    pub fn preview(&self) -> Result<Forgotten> {
        self.run("preview consumer deletion", |c, by| Ok(self.look(c, by)?.0))
    }

    /// Deletes the consumer and reports the deleted state. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// As [`preview`](Self::preview); [`ErrorKind::Argument`] while it lives or has
    /// [unprocessed](Forgotten::unprocessed) messages, unless forced. After any other error some may be deleted:
    /// it may be done again.
    pub fn apply(&self) -> Result<Forgotten> {
        self.run("delete consumer", |c, by| {
            let (found, streams) = self.look(c, by)?;
            if !self.force && !found.alive.is_empty() {
                let what = format!(
                    "consumer has active members: {} ({self}); stop them and retry after \
                     their leases expire, or use `force`",
                    found.alive.join(", ")
                );
                return Err(Error::new(ErrorKind::Argument, "delete consumer", what));
            }
            if !self.force {
                refuse_unprocessed("forget", &self.topic, &found.unprocessed)?;
            }
            for stream in &streams {
                disband(c, stream, &self.consumer, by)?;
            }
            if !found.keys.is_empty() {
                let mut unlink = redis::cmd("UNLINK");
                unlink.arg(&found.keys);
                c.call(&unlink, by.left())?;
            }
            // Unregister last, so that a partly deleted consumer is still listed.
            let mut register = redis::cmd("HDEL");
            register.arg(self.shared.keys.consumers(&self.topic));
            c.call(register.arg(&self.consumer), by.left())?;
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
        let by = Deadline::after(self.timeout);
        let mut connection = self.shared.connect(&self.topic, by)?;
        f(&mut connection, by).map_err(|e| e.during(operation))
    }

    /// Returns the consumer's stored state and the streams in which it has a group.
    fn look(&self, c: &mut Connection, by: Deadline) -> Result<(Forgotten, Vec<String>)> {
        let (keys, topic, name) = (&self.shared.keys, &*self.topic, &*self.consumer);
        let all = Topic::look(&self.shared, c, topic, by)?;
        let mut found = Forgotten {
            alive: Vec::new(),
            keys: Vec::new(),
            groups: Vec::new(),
            pending: 0,
            waiting: 0,
            unprocessed: Vec::new(),
            dead_letters: 0,
            registered: all.register.contains_key(name),
        };
        for (field, value) in claims(c, keys, topic, name, by)? {
            if field.starts_with(PRESENCE) {
                found.alive.push(value);
            }
        }
        let mut streams = Vec::new();
        for ((p, stream), groups) in all.partitions.iter().zip(all.streams).zip(&all.groups) {
            if let Some(group) = groups.iter().find(|g| g.name == name.as_bytes()) {
                found.groups.push(*p);
                found.pending += group.pending;
                for member in members_of(c, &stream, name, by)? {
                    // streamlane members were already detected by their heartbeats.
                    let lives = member.idle < ALIVE && !is_ours(&member.name);
                    if lives && !found.alive.contains(&member.name) {
                        found.alive.push(member.name);
                    }
                }
                streams.push(stream);
            }
        }
        let letters = [
            keys.dead_letters(topic, name),
            keys.dead_letters_meta(topic, name),
        ];
        let bucket = keys.retry_bucket(topic, name);
        let counted = [cmd("XLEN", &letters[0]), cmd("ZCARD", &bucket)];
        let mut counts = c.pipeline(&counted, by.left())?.into_iter();
        let mut count = || match counts.next() {
            Some(Ok(Value::Int(n))) => n.unsigned_abs(),
            _ => 0,
        };
        (found.dead_letters, found.waiting) = (count(), count());
        if found.pending > 0 {
            found
                .unprocessed
                .push(format!("{} pending messages", found.pending));
        }
        found.unprocessed.extend(self.shared.failed_messages(
            c,
            (topic, name),
            self.dead_letters,
            by,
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
            own.extend(letters);
        }
        let there: Vec<Cmd> = own.iter().map(|key| cmd("EXISTS", key)).collect();
        for (key, there) in own.into_iter().zip(c.pipeline(&there, by.left())?) {
            if there? == Value::Int(1) {
                found.keys.push(key);
            }
        }
        Ok((found, streams))
    }
}

impl fmt::Display for Forget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer)
    }
}

impl fmt::Debug for Forget {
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
fn disband(c: &mut Connection, stream: &str, group: &str, by: Deadline) -> Result<()> {
    loop {
        let mut cmd = redis::cmd("XPENDING");
        cmd.arg(stream).arg(group).arg("-").arg("+").arg(AT_ONCE);
        let pending: Vec<Vec<Value>> = match c.ask(&cmd, by.left()) {
            Err(e) if is_gone(&e) => return Ok(()),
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
            c.call(&ack, by.left())?;
        }
        if pending.len() < AT_ONCE {
            break;
        }
    }
    let mut destroy = redis::cmd("XGROUP");
    destroy.arg("DESTROY").arg(stream).arg(group);
    match c.call(&destroy, by.left()) {
        Err(e) if is_gone(&e) => Ok(()),
        done => done.map(drop),
    }
}

fn first_pending(
    c: &mut Connection,
    stream: &str,
    group: &str,
    by: Deadline,
) -> Result<Option<StreamId>> {
    match crate::queue::first_pending(c, stream.as_bytes(), group.as_bytes(), by.left()) {
        Err(e) if is_gone(&e) => Ok(None),
        found => found,
    }
}
