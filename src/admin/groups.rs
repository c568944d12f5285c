//! Lists pending entries and describes consumer groups.
//!
//! Only queue consumers have a group. Start with [`Admin::group`] or [`Admin::pending`].

use std::{cmp::Reverse, collections::BTreeMap, fmt, time::Duration};

use super::{Admin, client::TopicClient, members::MAX_LISTED_MEMBERS, operation::Operation};
use crate::{commands, error::Result, health::PartitionStatus, runtime::Escaped, wire::StreamId};

const RETRIES: u32 = PartitionStatus::RETRIES;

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
    /// use streamlane::admin::groups::PendingOrder;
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
        let operation = Operation::new(self, topic).with_consumer(consumer);
        PendingMessages {
            operation: operation.per_round_trip(),
            partition: None,
            member: None,
            min_idle: Duration::ZERO,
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
        let operation = Operation::new(self, topic.as_ref()).with_consumer(consumer.as_ref());
        operation.run("describe a group", |client| {
            describe_group(client, consumer.as_ref())
        })
    }
}

/// A query for the pending messages of a group, created by [`Admin::pending`].
///
/// Each call opens its own connection. Each round trip requests at most 500 entries and has its own
/// timeout (default 30 s).
#[derive(Clone, Debug)]
#[must_use = "this query does nothing until `page` or `count` is called"]
pub struct PendingMessages {
    operation: Operation,
    partition: Option<u32>,
    member: Option<String>,
    min_idle: Duration,
}

/// A message that was delivered to a group member and is not yet acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PendingMessage {
    /// The partition, or [`RETRIES`](crate::health::PartitionStatus::RETRIES) for the retry stream.
    pub partition: u32,
    /// The ID in that stream.
    pub id: StreamId,
    /// The [name](GroupMember::name) of the member that owns the message. Empty if another client released
    /// the message with `XNACK`.
    pub member: String,
    /// The time since the message was delivered or its owner last reset its idle time. Zero if it has no owner.
    pub idle: Duration,
    /// The delivery count.
    pub deliveries: u64,
}

impl PendingMessage {
    fn new(partition: u32, entry: commands::PendingEntry) -> Self {
        Self {
            partition,
            id: entry.id,
            member: entry.member,
            idle: entry.idle,
            deliveries: entry.deliveries,
        }
    }
}

impl fmt::Display for PendingMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            RETRIES => f.write_str("retry")?,
            p => write!(f, "p{p}")?,
        }
        let (id, member, idle) = (self.id, Escaped(&self.member), self.idle);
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
        self.operation.timeout = timeout;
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
        self.operation.run("list pending messages", |client| {
            self.read(client, from, limit.clamp(1, MAX_PAGE_LEN))
        })
    }

    /// Counts the pending messages, ignoring [`member`](Self::member) and
    /// [`min_idle`](Self::min_idle). Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn count(&self) -> Result<u64> {
        self.operation.run("count pending messages", |client| {
            let consumer = self.operation.consumer();
            let (_, streams) = group_streams(client, consumer, self.partition)?;
            let groups = client.group(&streams, consumer)?;
            Ok(groups.iter().flatten().map(|g| g.pending).sum())
        })
    }

    fn read(
        &self,
        client: &mut TopicClient<'_>,
        from: Option<(u32, StreamId)>,
        limit: usize,
    ) -> Result<PendingPage> {
        let (consumer, member) = (self.operation.consumer(), self.member.as_deref());
        let (numbers, streams) = group_streams(client, consumer, self.partition)?;
        let (partition, mut at) = from.unwrap_or((0, StreamId::MIN));
        let mut messages = Vec::new();
        let mut requests = 0;
        for (p, stream) in numbers
            .iter()
            .zip(&streams)
            .filter(|(p, _)| **p >= partition)
        {
            if *p != partition {
                at = StreamId::MIN;
            }
            loop {
                if messages.len() == limit || requests == MAX_REQUESTS_PER_PAGE {
                    let next = Some((*p, at));
                    return Ok(PendingPage { messages, next });
                }
                requests += 1;
                // Avoid the IDLE option: it can scan the whole pending entries list in one call.
                let range = (at, StreamId::MAX);
                let request = commands::xpending(stream, consumer, range, XPENDING_COUNT, member);
                let found = client.run(&request.allow_missing())?;
                let is_last = found.len() < XPENDING_COUNT;
                at = found.last().map_or(at, |m| m.id.next());

                for m in found.into_iter().filter(|m| m.idle >= self.min_idle) {
                    if messages.len() == limit {
                        let next = Some((*p, m.id));
                        return Ok(PendingPage { messages, next });
                    }
                    messages.push(PendingMessage::new(*p, m));
                }
                if is_last {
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

/// Returns the numbers and keys of the partitions followed by the retry stream, or of only one.
fn group_streams(
    client: &mut TopicClient<'_>,
    consumer: &str,
    only: Option<u32>,
) -> Result<(Vec<u32>, Vec<String>)> {
    let layout = client.layout()?;
    client.select(layout.partitions, only.filter(|p| *p != RETRIES))?;
    let retries = (RETRIES, client.keys.retries(client.topic, consumer));
    let all = (0..).zip(layout.streams).chain([retries]);
    Ok(all
        .filter(|(p, _)| only.is_none_or(|only| only == *p))
        .unzip())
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
#[derive(Clone, PartialEq, Eq, Default, Debug)]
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

fn describe_group(
    client: &mut TopicClient<'_>,
    consumer: &str,
) -> Result<Option<GroupDescription>> {
    let (numbers, streams) = group_streams(client, consumer, None)?;
    let groups = client.group(&streams, consumer)?;
    if groups.iter().all(Option::is_none) {
        return Ok(None);
    }
    let (mut partitions, mut members) = (Vec::new(), Some(BTreeMap::new()));
    for ((partition, key), group) in numbers.into_iter().zip(&streams).zip(groups) {
        let Some(group) = group else {
            if partition != RETRIES {
                partitions.push(GroupPartition {
                    partition,
                    ..GroupPartition::default()
                });
            }
            continue;
        };
        let info = client.stream_info(key)?;
        let unread = (group.delivered, info.last);
        let (lag, lag_exact) = client.count(key, unread, &info, COUNT_LIMIT, client.deadline())?;
        let mut oldest = None;
        if group.pending > 0 {
            let first = commands::xpending(key, consumer, (StreamId::MIN, StreamId::MAX), 1, None);
            oldest = client.run(&first.allow_missing())?.pop();
        }
        if group.members > MAX_LISTED_MEMBERS {
            members = None;
        } else if let Some(members) = &mut members {
            for m in client.run(&commands::xinfo_consumers(key, consumer))? {
                let total = members.entry(m.name.clone()).or_insert(GroupMember {
                    name: m.name,
                    pending: 0,
                    idle: m.idle,
                });
                total.pending += m.pending;
                total.idle = total.idle.min(m.idle);
            }
        }
        partitions.push(GroupPartition {
            partition,
            delivered: Some(group.delivered),
            lag,
            lag_exact,
            pending: group.pending,
            oldest: oldest.map(|entry| PendingMessage::new(partition, entry)),
            members: group.members,
        });
    }
    let (scheduled_retries, dead_letters) = client.pipeline((
        commands::zcard(client.keys.retry_queue(client.topic, consumer)),
        commands::xlen(client.keys.dead_letters(client.topic, consumer)),
    ))?;
    Ok(Some(GroupDescription {
        topic: client.topic.into(),
        consumer: consumer.into(),
        partitions,
        members: members.map(|members| members.into_values().collect()),
        scheduled_retries,
        dead_letters,
    }))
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
