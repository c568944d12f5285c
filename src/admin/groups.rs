//! Lists the pending messages of consumer groups.
//!
//! Only queue consumers have a group. Start with [`Admin::pending`].

use std::{fmt, time::Duration};

use super::{Admin, Page, client::AdminClient, operation::Operation};
use crate::{
    base::Escaped,
    error::Result,
    metrics::LaneId,
    net::commands::{self, Work},
    wire::StreamId,
};

/// Entries per `XPENDING`.
const XPENDING_COUNT: usize = Work::COMMAND.per_round_trip();
/// Maximum `XPENDING` calls per page.
const MAX_REQUESTS_PER_PAGE: usize = 400;
const MAX_PAGE_LEN: usize = 10_000;

impl Admin {
    /// Returns a query for the delivered but unacknowledged messages of a consumer group.
    ///
    /// By default it covers all partitions and the retry stream.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let stuck = streams.admin().pending("mails", "sender").min_idle(Duration::from_secs(60));
    /// let page = stuck.page(None, 100)?; // continue with page.next
    /// for message in &page.items {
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
}

/// A query for the pending messages of a group, created by [`Admin::pending`].
///
/// Each call opens its own connection. Each round trip requests at most 250 entries and has its own
/// [timeout](Admin::with_timeout).
#[derive(Clone, Debug)]
#[must_use = "this query does nothing until `page` or `count` is called"]
pub struct PendingMessages {
    operation: Operation,
    partition: Option<LaneId>,
    member: Option<String>,
    min_idle: Duration,
}

/// A message that was delivered to a group member and is not yet acknowledged.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PendingMessage {
    /// The partition, or [`LaneId::Retry`] for the retry stream.
    pub partition: LaneId,
    /// The ID in that stream.
    pub id: StreamId,
    /// The member that owns the message: an instance name, `#` and a suffix that is unique to each start.
    /// Empty if another client released the message with `XNACK`.
    pub member: String,
    /// The time since the message was delivered or its owner last reset its idle time. Zero if it has no owner.
    pub idle: Duration,
    /// The delivery count.
    pub deliveries: u64,
}

impl PendingMessage {
    fn new(partition: LaneId, entry: commands::PendingEntry) -> Self {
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
            LaneId::Retry => f.write_str("retry")?,
            LaneId::Partition(p) => write!(f, "p{p}")?,
        }
        let id = self.id;
        let member = Escaped(&self.member);
        let idle = self.idle;
        let n = self.deliveries;
        write!(f, "  {id}  {member}  idle {idle:.1?}  deliveries {n}")
    }
}

impl PendingMessages {
    /// Filters by partition. [`LaneId::Retry`] selects the retry stream.
    pub fn partition(mut self, partition: impl Into<LaneId>) -> Self {
        self.partition = Some(partition.into());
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

    /// Returns up to `limit` matching messages, sorted by partition and then by ID.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. `limit` is clamped to
    /// `1..=10_000`. Blocks for one round trip per 250 entries examined and stops after 400 round
    /// trips, so a short or empty page may still have a `next`.
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, the topic or partition does not exist, or Redis is unreachable
    /// or returns an error.
    pub fn page(
        &self,
        from: Option<(LaneId, StreamId)>,
        limit: usize,
    ) -> Result<Page<PendingMessage, (LaneId, StreamId)>> {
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
        client: &mut AdminClient<'_>,
        from: Option<(LaneId, StreamId)>,
        limit: usize,
    ) -> Result<Page<PendingMessage, (LaneId, StreamId)>> {
        let consumer = self.operation.consumer();
        let member = self.member.as_deref();
        let (lanes, streams) = group_streams(client, consumer, self.partition)?;
        let (first_partition, mut at) = from.unwrap_or((LaneId::Partition(0), StreamId::MIN));
        let mut messages = Vec::new();
        let mut requests = 0;
        for (&partition, stream) in lanes.iter().zip(&streams) {
            if partition < first_partition {
                continue;
            }
            if partition > first_partition {
                at = StreamId::MIN;
            }

            loop {
                if messages.len() == limit || requests == MAX_REQUESTS_PER_PAGE {
                    let next = Some((partition, at));
                    return Ok(Page {
                        items: messages,
                        next,
                    });
                }
                requests += 1;

                // Avoid the IDLE option: it can scan the whole pending entries list in one call.
                let range = at..=StreamId::MAX;
                let request = commands::xpending(stream, consumer, range, XPENDING_COUNT, member);
                let found = client.run(&request.allow_missing())?;
                let is_last = found.len() < XPENDING_COUNT;
                at = found.last().map_or(at, |entry| entry.id.next());

                for entry in found
                    .into_iter()
                    .filter(|entry| entry.idle >= self.min_idle)
                {
                    if messages.len() == limit {
                        let next = Some((partition, entry.id));
                        return Ok(Page {
                            items: messages,
                            next,
                        });
                    }
                    messages.push(PendingMessage::new(partition, entry));
                }

                if is_last {
                    break;
                }
            }
        }

        Ok(Page {
            items: messages,
            next: None,
        })
    }
}

/// Returns the lanes and keys of the partitions followed by the retry stream, or of only one.
fn group_streams(
    client: &mut AdminClient<'_>,
    consumer: &str,
    only: Option<LaneId>,
) -> Result<(Vec<LaneId>, Vec<String>)> {
    let layout = client.layout()?;
    client.select(layout.partitions, only.and_then(LaneId::partition))?;
    let retries = (LaneId::Retry, client.keys.retries(client.topic, consumer));
    let all = (0..)
        .map(LaneId::Partition)
        .zip(layout.streams)
        .chain([retries]);
    Ok(all
        .filter(|(p, _)| only.is_none_or(|only| only == *p))
        .unzip())
}
