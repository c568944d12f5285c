//! Lists pending entries and describes consumer groups.

use std::{cmp::Reverse, collections::BTreeMap, fmt, sync::Arc, time::Duration};

use redis::Value;

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT, count,
    groups::{MAX_LISTED_MEMBERS, groups_of, members_of},
    topics::{PIPELINE_SIZE, no_such_partition, topic_not_found},
};
use crate::{
    commands::StreamInfo,
    commands::is_group_missing,
    consumer::RETRIES,
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::Deadline,
    wire::{StreamId, check_consumer, check_topic},
};

/// Entries per `XPENDING`.
const XPENDING_COUNT: usize = 500;
/// Maximum `XPENDING` calls per page.
const MAX_REQUESTS_PER_PAGE: usize = 200;
const MAX_PAGE_LEN: usize = 10_000;
/// Maximum entries to count per partition when computing lag.
const COUNT_LIMIT: u64 = 10_000;

impl Admin {
    /// Returns a query for the delivered but unacknowledged messages of a consumer group.
    ///
    /// By default it covers all partitions and the retry stream.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::Streams;
    /// use streamlane::admin::PendingOrder;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let stuck = streams.admin().pending("mails", "sender").min_idle(Duration::from_secs(60));
    /// let mut page = stuck.page(None, 100)?; // continue with page.next
    /// page.sort_by(PendingOrder::Idle);
    /// for message in &page.messages {
    ///     println!("{message}");
    /// }
    /// # Ok(()) }
    /// ```
    pub fn pending(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
    ) -> PendingMessages {
        PendingMessages {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            consumer: consumer.into(),
            partition: None,
            member: None,
            min_idle: Duration::ZERO,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Describes a consumer group: its members, and the pending count and lag of each partition.
    ///
    /// Returns `None` if no partition has the group. Blocks for a few round trips per partition, at
    /// most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, the topic does not exist, or Redis is unreachable or returns an
    /// error.
    pub fn group(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
    ) -> Result<Option<GroupDescription>> {
        let (topic, consumer) = (topic.as_ref(), consumer.as_ref());
        check_topic(topic)?;
        check_consumer(consumer)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let mut c = self.shared.connect(topic, deadline)?;
        let described = self.shared.group(&mut c, topic, consumer, deadline);
        described.map_err(|e| e.with_operation("describe a group"))
    }
}

/// A query for the pending messages of a group, created by [`Admin::pending`].
///
/// Each call opens its own connection. Each round trip requests at most 500 entries and has its own
/// timeout (default 30 s).
#[derive(Clone)]
#[must_use = "this query does nothing until `page` or `count` is called"]
pub struct PendingMessages {
    shared: Arc<AdminContext>,
    topic: String,
    consumer: String,
    partition: Option<u32>,
    member: Option<String>,
    min_idle: Duration,
    timeout: Duration,
}

/// A message that was delivered to a group member and is not yet acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PendingMessage {
    /// The partition, or [`RETRIES`](crate::health::PartitionStatus::RETRIES) for the retry stream.
    pub partition: u32,
    /// The ID in that stream.
    pub id: StreamId,
    /// The [name](GroupMember::name) of the member that owns the message.
    pub member: String,
    /// The time since the message was delivered or its owner last reset its idle time.
    pub idle: Duration,
    /// The delivery count.
    pub deliveries: u64,
}

impl fmt::Display for PendingMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            RETRIES => f.write_str("retry")?,
            p => write!(f, "p{p}")?,
        }
        let (id, member, idle) = (self.id, &self.member, self.idle);
        let n = self.deliveries;
        write!(f, "  {id}  {member}  idle {idle:.1?}  deliveries {n}")
    }
}

/// A page of pending messages, sorted by partition and then by ID.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PendingPage {
    /// The messages.
    pub messages: Vec<PendingMessage>,
    /// The cursor (partition and ID) of the next page, or `None` on the last page.
    pub next: Option<(u32, StreamId)>,
}

/// A sort order for pending messages.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PendingOrder {
    /// Oldest first.
    Id,
    /// Longest idle time first.
    Idle,
    /// Highest delivery count first.
    Deliveries,
}

impl PendingPage {
    /// Sorts the messages within this page.
    pub fn sort_by(&mut self, order: PendingOrder) {
        let messages = &mut self.messages;
        match order {
            PendingOrder::Id => messages.sort_by_key(|m| (m.id, m.partition)),
            PendingOrder::Idle => messages.sort_by_key(|m| (Reverse(m.idle), m.id)),
            PendingOrder::Deliveries => messages.sort_by_key(|m| (Reverse(m.deliveries), m.id)),
        }
    }
}

impl PendingMessages {
    /// Filters by partition. [`RETRIES`](crate::health::PartitionStatus::RETRIES) selects the retry stream.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Filters by group member.
    pub fn member(mut self, member: impl Into<String>) -> Self {
        self.member = Some(member.into());
        self
    }

    /// Selects messages that have been idle for at least this long.
    pub fn min_idle(mut self, idle: Duration) -> Self {
        self.min_idle = idle;
        self
    }

    /// Sets the timeout of each round trip. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns up to `limit` matching messages.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. `limit` is clamped to
    /// `1..=10_000`. Blocks for one round trip per 500 entries examined and stops after 200 round
    /// trips, so a short or empty page may still have a `next`.
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, the topic or partition does not exist, or Redis is unreachable
    /// or returns an error.
    pub fn page(&self, from: Option<(u32, StreamId)>, limit: usize) -> Result<PendingPage> {
        let page = self.connect().and_then(|mut c| {
            let streams = self.streams(&mut c)?;
            self.read(&mut c, &streams, from, limit.clamp(1, MAX_PAGE_LEN))
        });
        page.map_err(|e| e.with_operation("list pending messages"))
    }

    /// Counts the pending messages, ignoring [`member`](Self::member) and
    /// [`min_idle`](Self::min_idle). Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn count(&self) -> Result<u64> {
        let count = self.connect().and_then(|mut c| {
            let deadline = || Deadline::after(self.timeout);
            let streams: Vec<_> = self.streams(&mut c)?.into_iter().map(|(_, s)| s).collect();
            let mut n = 0;
            for window in streams.chunks(PIPELINE_SIZE) {
                let groups = groups_of(&mut c, window, deadline())?.into_iter().flatten();
                let ours = groups.filter(|g| g.name == self.consumer.as_bytes());
                n += ours.map(|g| g.pending).sum::<u64>();
            }
            Ok(n)
        });
        count.map_err(|e| e.with_operation("count pending messages"))
    }

    fn connect(&self) -> Result<Connection> {
        check_topic(&self.topic)?;
        check_consumer(&self.consumer)?;
        self.shared
            .connect(&self.topic, Deadline::after(self.timeout))
    }

    /// Returns the selected streams in paging order.
    fn streams(&self, c: &mut Connection) -> Result<Vec<(u32, String)>> {
        let deadline = Deadline::after(self.timeout);
        let mut all = group_streams(&self.shared, c, &self.topic, &self.consumer, deadline)?;
        if let Some(p) = self.partition {
            let partitions = all.len() as u32 - 1; // exclude the retry stream
            all.retain(|(partition, _)| *partition == p);
            if all.is_empty() {
                return Err(no_such_partition(&self.topic, p, partitions));
            }
        }
        Ok(all)
    }

    fn read(
        &self,
        c: &mut Connection,
        streams: &[(u32, String)],
        from: Option<(u32, StreamId)>,
        limit: usize,
    ) -> Result<PendingPage> {
        let (partition, mut at) = from.unwrap_or((0, StreamId::MIN));
        let mut messages = Vec::new();
        let mut steps = 0;
        for (p, stream) in streams.iter().filter(|(p, _)| *p >= partition) {
            if *p != partition {
                at = StreamId::MIN;
            }
            loop {
                if messages.len() == limit || steps == MAX_REQUESTS_PER_PAGE {
                    let next = Some((*p, at));
                    return Ok(PendingPage { messages, next });
                }
                steps += 1;
                let source = (
                    stream.as_str(),
                    self.consumer.as_str(),
                    self.member.as_deref(),
                );
                let found = pending_from(c, source, *p, at, XPENDING_COUNT, self.timeout)?;
                let is_last = found.len() < XPENDING_COUNT;
                let Some(last) = found.last().map(|m| m.id) else {
                    break;
                };
                at = last.next();
                let mut is_full = false;
                for m in found.into_iter().filter(|m| m.idle >= self.min_idle) {
                    if messages.len() == limit {
                        (at, is_full) = (m.id, true);
                        break;
                    }
                    messages.push(m);
                }
                if is_last && !is_full {
                    break;
                }
            }
        }
        Ok(PendingPage {
            messages,
            next: None,
        })
    }
}

impl fmt::Debug for PendingMessages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingMessages")
            .field("topic", &self.topic)
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}

/// Returns the partition streams followed by the retry stream.
fn group_streams(
    shared: &AdminContext,
    c: &mut Connection,
    topic: &str,
    consumer: &str,
    deadline: Deadline,
) -> Result<Vec<(u32, String)>> {
    let layout = shared.layout(c, topic, deadline)?;
    if layout.partitions == 0 {
        return Err(topic_not_found(topic));
    }
    let mut all: Vec<_> = (0..).zip(shared.streams(topic, &layout)).collect();
    all.push((RETRIES, shared.keys.retries(topic, consumer)));
    Ok(all)
}

/// Runs `XPENDING` starting at `from`. Returns no entries if the group does not exist.
fn pending_from(
    c: &mut Connection,
    (stream, group, member): (&str, &str, Option<&str>),
    partition: u32,
    from: StreamId,
    limit: usize,
    timeout: Duration,
) -> Result<Vec<PendingMessage>> {
    // Avoid the IDLE option: it can scan the whole pending entries list in one call.
    let mut cmd = redis::cmd("XPENDING");
    cmd.arg(stream).arg(group);
    cmd.arg(from.to_string()).arg("+").arg(limit);
    if let Some(member) = member {
        cmd.arg(member);
    }
    let found: Vec<(Vec<u8>, Vec<u8>, u64, u64)> = match c.query(&cmd, timeout) {
        Ok(found) => found,
        Err(e) if is_group_missing(&e) => return Ok(Vec::new()),
        Err(e) => return Err(e),
    };
    let read = |(id, member, idle, deliveries): (Vec<u8>, Vec<u8>, u64, u64)| {
        Some(PendingMessage {
            partition,
            id: StreamId::parse(&id)?,
            member: String::from_utf8_lossy(&member).into(),
            idle: Duration::from_millis(idle),
            deliveries,
        })
    };
    let n = found.len();
    let read: Vec<_> = found.into_iter().map_while(read).collect();
    if read.len() < n {
        let message = "the reply contains an invalid entry ID";
        return Err(Error::new(ErrorKind::Protocol, "XPENDING", message).with_key(stream));
    }
    Ok(read)
}

/// The state of a consumer group, returned by [`Admin::group`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The topic.
    pub topic: String,
    /// The consumer name, which is also the group name.
    pub consumer: String,
    /// The partitions in ascending order, followed by [`RETRIES`](crate::health::PartitionStatus::RETRIES)
    /// if the retry stream exists.
    pub partitions: Vec<GroupPartition>,
    /// The members, sorted by name, with totals over all partitions. `None` if a partition has more
    /// than 10,000 members.
    pub members: Option<Vec<GroupMember>>,
    /// The number of scheduled retries that are not yet due.
    pub scheduled_retries: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
}

/// The state of a consumer group in one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupPartition {
    /// The partition, or [`RETRIES`](crate::health::PartitionStatus::RETRIES).
    pub partition: u32,
    /// The last delivered ID, or `None` if the group does not exist.
    pub delivered: Option<StreamId>,
    /// The number of entries after the last delivered ID. See [`lag_exact`](Self::lag_exact).
    pub lag: u64,
    /// Whether the lag is exact rather than a lower bound. Up to 10,000 entries are counted with
    /// `XRANGE`, because the lag that Redis reports is unreliable after deletions.
    pub lag_exact: bool,
    /// The number of delivered but unacknowledged entries.
    pub pending: u64,
    /// The oldest pending entry.
    pub oldest: Option<PendingMessage>,
    /// The number of group members.
    pub members: u64,
}

/// A member of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct GroupMember {
    /// The member name. streamlane uses the pod name, `#`, and a suffix that is unique to each
    /// start.
    pub name: String,
    /// The number of messages delivered to this member and not yet acknowledged.
    pub pending: u64,
    /// The time since the member's last request in any partition.
    pub idle: Duration,
}

impl GroupDescription {
    /// Returns the number of pending messages in all partitions.
    pub fn pending(&self) -> u64 {
        self.partitions.iter().map(|p| p.pending).sum()
    }
}

impl AdminContext {
    fn group(
        &self,
        c: &mut Connection,
        topic: &str,
        consumer: &str,
        deadline: Deadline,
    ) -> Result<Option<GroupDescription>> {
        let group_streams = group_streams(self, c, topic, consumer, deadline)?;
        let mut partitions = Vec::with_capacity(group_streams.len());
        let mut members: Option<BTreeMap<String, GroupMember>> = Some(BTreeMap::new());
        let (numbers, keys): (Vec<u32>, Vec<String>) = group_streams.into_iter().unzip();
        let streams = numbers
            .chunks(PIPELINE_SIZE)
            .zip(keys.chunks(PIPELINE_SIZE));
        for (numbers, keys) in streams {
            let groups = groups_of(c, keys, deadline)?;
            for ((partition, key), groups) in numbers.iter().zip(keys).zip(groups) {
                let group = groups.into_iter().find(|g| g.name == consumer.as_bytes());
                let Some(group) = group else {
                    if *partition != RETRIES {
                        partitions.push(GroupPartition::missing(*partition));
                    }
                    continue;
                };
                let (lag, lag_exact) = count_lag(c, key, group.delivered, deadline)?;
                let mut oldest = Vec::new();
                if group.pending > 0 {
                    let source = (key.as_str(), consumer, None);
                    oldest = pending_from(
                        c,
                        source,
                        *partition,
                        StreamId::MIN,
                        1,
                        deadline.remaining(),
                    )?;
                }
                if group.members > MAX_LISTED_MEMBERS {
                    members = None;
                } else if let Some(members) = &mut members {
                    for m in members_of(c, key, consumer, deadline)? {
                        let all = members.entry(m.name.clone()).or_insert(GroupMember {
                            name: m.name,
                            pending: 0,
                            idle: m.idle,
                        });
                        all.pending += m.pending;
                        all.idle = all.idle.min(m.idle);
                    }
                }
                partitions.push(GroupPartition {
                    partition: *partition,
                    delivered: Some(group.delivered),
                    lag,
                    lag_exact,
                    pending: group.pending,
                    oldest: oldest.pop(),
                    members: group.members,
                });
            }
        }
        if partitions.iter().all(|p| p.delivered.is_none()) {
            return Ok(None);
        }
        let mut sizes = [redis::cmd("ZCARD"), redis::cmd("XLEN")];
        sizes[0].arg(self.keys.retry_queue(topic, consumer));
        sizes[1].arg(self.keys.dead_letters(topic, consumer));
        let mut counted = [0; 2];
        for (n, reply) in counted
            .iter_mut()
            .zip(c.pipeline(&sizes, deadline.remaining())?)
        {
            if let Value::Int(found) = reply? {
                *n = u64::try_from(found).unwrap_or(0);
            }
        }
        let [scheduled_retries, dead_letters] = counted;
        Ok(Some(GroupDescription {
            topic: topic.into(),
            consumer: consumer.into(),
            partitions,
            members: members.map(|members| members.into_values().collect()),
            scheduled_retries,
            dead_letters,
        }))
    }
}

/// Returns the number of entries after an ID, and whether that count is exact.
fn count_lag(
    c: &mut Connection,
    stream: &str,
    after: StreamId,
    deadline: Deadline,
) -> Result<(u64, bool)> {
    let extent = StreamInfo::fetch(c, stream.as_bytes(), deadline.remaining())?;
    let between = (after, extent.last);
    count::count(
        c,
        stream,
        between,
        &extent,
        COUNT_LIMIT,
        [deadline, deadline],
    )
}

impl GroupPartition {
    fn missing(partition: u32) -> Self {
        Self {
            partition,
            delivered: None,
            lag: 0,
            lag_exact: false,
            pending: 0,
            oldest: None,
            members: 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_sorts_by_id_idle_time_or_deliveries() {
        let message = |partition, ms, idle, deliveries| PendingMessage {
            partition,
            id: StreamId::new(ms, 0),
            member: "svc-0#00ff00ff".into(),
            idle: Duration::from_secs(idle),
            deliveries,
        };
        let mut page = PendingPage {
            messages: vec![
                message(0, 3, 10, 1),
                message(1, 1, 30, 2),
                message(1, 2, 20, 9),
            ],
            next: None,
        };
        for (order, ids) in [
            (PendingOrder::Id, [1, 2, 3]),
            (PendingOrder::Idle, [1, 2, 3]),
            (PendingOrder::Deliveries, [2, 1, 3]),
        ] {
            page.sort_by(order);
            let now: Vec<_> = page.messages.iter().map(|m| m.id.ms()).collect();
            assert_eq!(now, ids, "{order:?}");
        }
        assert_eq!(
            page.messages[0].to_string(),
            "p1  2-0  svc-0#00ff00ff  idle 20.0s  deliveries 9"
        );
        let retried = message(RETRIES, 1, 0, 1).to_string();
        assert!(retried.starts_with("retry  1-0  "), "{retried}");
    }
}
