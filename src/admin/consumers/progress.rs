//! Computes a consumer's progress from the leases, positions, groups and streams in Redis.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use redis::Value;

use super::{
    Admin, AdminContext, DEFAULT_TIMEOUT, count, groups::groups_of, ownership::live_leases,
};
use crate::{
    assignment::Member,
    commands::{GroupInfo, StreamInfo},
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::Deadline,
    topic::registered,
    wire::{LeaseHolder, Ordinal, PRESENCE, PositionValue, StreamId, check_consumer, check_topic},
};

/// Partitions per round trip. Small because each `XINFO STREAM` reply includes two full entries.
const PIPELINE_SIZE: usize = 32;
/// Limits for counting lag: entries per partition, and total time.
const COUNT_LIMIT: u64 = 10_000;
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// The progress of a consumer, returned by [`Admin::progress`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerProgress {
    /// The topic.
    pub topic: String,
    /// The consumer.
    pub consumer: String,
    /// Whether progress is stored in a consumer group rather than in positions.
    pub is_group: bool,
    /// The server time of the query.
    pub at: SystemTime,
    /// The partitions in ascending order. Empty if the topic does not exist.
    pub partitions: Vec<PartitionProgress>,
    /// The live instances.
    pub members: Vec<Member>,
    /// The number of messages awaiting retry, whether scheduled or due. Consumer groups only.
    pub retries: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
}

/// An empty value dated at the Unix epoch, for use in tests.
impl Default for ConsumerProgress {
    fn default() -> Self {
        Self {
            topic: String::new(),
            consumer: String::new(),
            is_group: false,
            at: SystemTime::UNIX_EPOCH,
            partitions: Vec::new(),
            members: Vec::new(),
            retries: 0,
            dead_letters: 0,
        }
    }
}

/// The progress of a consumer in one partition.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct PartitionProgress {
    /// The partition number.
    pub partition: u32,
    /// The instance that holds the lease.
    pub owner: Option<Member>,
    /// The committed position, or a group's last delivered ID. `None` if no progress is stored.
    pub position: Option<StreamId>,
    /// The ID of the newest entry.
    pub tail: Option<StreamId>,
    /// The stream length.
    pub length: u64,
    /// The number of entries ever added to the stream.
    pub added: u64,
    /// The number of entries after the position, if known.
    pub lag: Option<u64>,
    /// A lower bound for the lag, set if counting stopped early.
    ///
    /// When stored counters cannot provide the lag, as for a group in a trimmed stream, entries are
    /// counted: up to 10,000 per partition, for at most 500 ms in total.
    pub lag_above: Option<u64>,
    /// The number of delivered but unacknowledged entries. Consumer groups only.
    pub pending: Option<u64>,
    /// The oldest unprocessed entry; its [timestamp](StreamId::timestamp) gives its age. `None` if
    /// the consumer is caught up, no progress is stored, or Redis rejects the query.
    pub oldest: Option<StreamId>,
    /// The overall state of the partition.
    pub state: ProgressState,
}

/// The state of a consumer in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[non_exhaustive]
pub enum ProgressState {
    /// The stream was never created or was deleted.
    #[default]
    NoStream,
    /// The position is beyond the stream's last generated ID, so it refers to a different stream.
    Ahead,
    /// Unread entries were trimmed or deleted.
    Gap,
    /// No position is stored: the consumer has not committed yet or does not persist progress.
    NoPosition,
    /// No instance owns the partition, or the consumer group has no live members.
    Unassigned,
    /// The partition has unread or unacknowledged entries.
    Behind,
    /// The partition is fully read, but the consumer has [retries](ConsumerProgress::retries) waiting. Retries are
    /// counted per consumer, so they may come from another partition.
    Retrying,
    /// All entries are processed.
    CaughtUp,
}

impl ProgressState {
    /// Returns `true` if the state needs an operator's attention.
    pub fn needs_attention(self) -> bool {
        matches!(self, Self::Ahead | Self::Gap | Self::Unassigned)
    }
}

#[derive(Clone, Copy, Default, Debug)]
struct StoredProgress {
    position: Option<StreamId>,
    /// The number of entries added up to the position.
    ordinal: Option<u64>,
    /// The group's `entries-read` counter.
    read: Option<u64>,
    pending: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct AssignmentFacts {
    /// Whether each partition is assigned to a single instance.
    exclusive: bool,
    owned: bool,
    members: bool,
}

impl Admin {
    /// Returns the position, lag and owner of each partition of a consumer.
    ///
    /// Reads from Redis, so the consumer need not be running. Blocks for a few round trips, at most
    /// 30 s.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let progress = streams.admin().progress("orders", "billing")?;
    /// for p in &progress.partitions {
    ///     println!("{} {:?} {:?}", p.partition, p.lag, p.state);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, or if Redis is unreachable or returns an error.
    pub fn progress(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
    ) -> Result<ConsumerProgress> {
        let (topic, consumer) = (topic.as_ref(), consumer.as_ref());
        check_topic(topic)?;
        check_consumer(consumer)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let mut c = self.shared.connect(topic, deadline)?;
        let query = ProgressQuery {
            shared: &self.shared,
            topic,
            consumer,
            deadline,
        };
        query
            .run(&mut c)
            .map_err(|e| e.with_operation("read consumer progress"))
    }
}

struct ProgressQuery<'a> {
    shared: &'a AdminContext,
    topic: &'a str,
    consumer: &'a str,
    deadline: Deadline,
}

impl ProgressQuery<'_> {
    fn run(&self, c: &mut Connection) -> Result<ConsumerProgress> {
        let Self {
            topic, consumer, ..
        } = *self;
        let keys = &self.shared.keys;
        let mut owners = BTreeMap::new();
        let mut members = Vec::new();
        for (field, value) in live_leases(c, keys, topic, consumer, self.deadline)? {
            let member = Member::from(&LeaseHolder::read(value.as_bytes()));
            if field.starts_with(PRESENCE) {
                members.push(member);
            } else if let Ok(p) = field.parse::<u32>() {
                owners.insert(p, member);
            }
        }
        let streams = self.shared.streams_of(c, topic, self.deadline)?;
        let registered = registered(c, keys, topic, self.deadline.remaining())?;
        let commit_mode = registered.get(consumer);
        let mut is_group = commit_mode.is_some_and(|commit_mode| commit_mode.is_group());
        let (retries, dead_letters, at) = self.counts_and_time(c)?;

        let mut found = Vec::with_capacity(streams.len());
        for (n, window) in streams.chunks(PIPELINE_SIZE).enumerate() {
            let first = (n * PIPELINE_SIZE) as u32;
            let mut stored = if is_group {
                self.groups(c, first, window)?
            } else {
                self.positions(c, first, window.len())?
            };
            // An unregistered consumer may use either positions or a group.
            if commit_mode.is_none() && stored.iter().all(|s| s.position.is_none()) && n == 0 {
                let groups = self.groups(c, first, window)?;
                if groups.iter().any(|g| g.position.is_some()) {
                    (is_group, stored) = (true, groups);
                }
            }
            let extents = StreamInfo::fetch_all(c, window, self.deadline.remaining())?;
            found.extend((first..).zip(stored.into_iter().zip(extents)));
        }
        let assignment = |owned| AssignmentFacts {
            // Work queues have no partition owners.
            exclusive: !is_group || !owners.is_empty(),
            owned,
            members: !members.is_empty(),
        };
        let until = Deadline::after(COUNT_TIMEOUT);
        let mut partitions = Vec::with_capacity(found.len());
        for ((p, (stored, extent)), stream) in found.into_iter().zip(&streams) {
            let owner = owners.get(&p).cloned();
            let assignment = assignment(owner.as_ref().is_some_and(|o| !o.is_gone(&members)));
            let mut progress = progress_of(p, owner, stored, extent.as_ref(), assignment);
            if let (None, Some(after), Some(extent)) = (progress.lag, stored.position, extent) {
                (progress.lag, progress.lag_above) =
                    self.count(c, stream, after, &extent, until)?;
            }
            if retries > 0 && progress.state == ProgressState::CaughtUp {
                progress.state = ProgressState::Retrying;
            }
            partitions.push(progress);
        }
        self.find_oldest(c, &mut partitions, &streams)?;
        Ok(ConsumerProgress {
            topic: topic.into(),
            consumer: consumer.into(),
            is_group,
            at,
            partitions,
            members,
            retries,
            dead_letters,
        })
    }

    /// Fills in the oldest unprocessed entry of each partition. The field is optional, so error
    /// replies are ignored.
    fn find_oldest(
        &self,
        c: &mut Connection,
        partitions: &mut [PartitionProgress],
        streams: &[String],
    ) -> Result<()> {
        let command = |(p, stream): (&PartitionProgress, &String)| {
            let after = p.position?;
            let mut cmd = redis::cmd("XPENDING");
            if p.pending.unwrap_or(0) > 0 {
                cmd.arg(stream).arg(self.consumer).arg("-").arg("+").arg(1);
            } else if p.tail.is_some_and(|tail| after < tail) {
                cmd = redis::cmd("XRANGE");
                cmd.arg(stream).arg(after.next().to_string()).arg("+");
                cmd.arg("COUNT").arg(1);
            } else {
                return None;
            }
            Some((p.partition as usize, cmd))
        };
        let queried = partitions.iter().zip(streams).filter_map(command);
        let (queried, cmds): (Vec<_>, Vec<_>) = queried.unzip();
        for (queried, cmds) in queried
            .chunks(PIPELINE_SIZE)
            .zip(cmds.chunks(PIPELINE_SIZE))
        {
            let replies = c.pipeline(cmds, self.deadline.remaining())?;
            for (p, reply) in queried.iter().zip(replies) {
                partitions[*p].oldest = reply.ok().and_then(|reply| first_id(&reply));
            }
        }
        Ok(())
    }

    /// Counts the entries after an ID. Returns `(exact count, lower bound)`.
    fn count(
        &self,
        c: &mut Connection,
        stream: &str,
        after: StreamId,
        extent: &StreamInfo,
        until: Deadline,
    ) -> Result<(Option<u64>, Option<u64>)> {
        let between = (after, extent.newest.unwrap_or(after));
        let deadlines = [until, self.deadline];
        let counted = count::count(c, stream, between, extent, COUNT_LIMIT, deadlines)?;
        Ok(match counted {
            (n, true) => (Some(n), None),
            (n, false) => (None, Some(n).filter(|n| *n > 0)),
        })
    }

    fn positions(&self, c: &mut Connection, first: u32, n: usize) -> Result<Vec<StoredProgress>> {
        let (topic, keys) = (self.topic, &self.shared.keys);
        let mut positions = redis::cmd("HMGET");
        positions.arg(keys.positions(topic, self.consumer));
        for p in (first..).take(n) {
            positions.arg(p);
        }
        let positions = c.query_fields(&positions, n, self.deadline.remaining())?;
        let both = positions.into_iter().zip(self.ordinals(c, first, n)?);
        Ok(both
            .map(|(position, ordinal)| {
                let position = position.and_then(|v| Some(PositionValue::parse(&v)?.id));
                StoredProgress {
                    position,
                    ordinal: ordinal
                        .filter(|o| Some(o.id) == position)
                        .map(|o| o.entries),
                    ..StoredProgress::default()
                }
            })
            .collect())
    }

    fn groups(
        &self,
        c: &mut Connection,
        first: u32,
        streams: &[String],
    ) -> Result<Vec<StoredProgress>> {
        let all = groups_of(c, streams, self.deadline)?;
        let both = all.iter().zip(self.ordinals(c, first, streams.len())?);
        Ok(both
            .map(|(groups, ordinal)| group_of(groups, self.consumer, ordinal))
            .collect())
    }

    /// Reads the stored ordinals: the number of entries added up to each committed position.
    fn ordinals(&self, c: &mut Connection, first: u32, n: usize) -> Result<Vec<Option<Ordinal>>> {
        let keys = &self.shared.keys;
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(keys.positions_meta(self.topic, self.consumer));
        for p in (first..).take(n) {
            cmd.arg(format!("{p}:ordinal"));
        }
        let ordinals = c.query_fields(&cmd, n, self.deadline.remaining())?;
        let read = |text: Option<Vec<u8>>| Ordinal::parse(&text?);
        Ok(ordinals.into_iter().map(read).collect())
    }

    /// Returns the retry count, the dead-letter count and the server time.
    fn counts_and_time(&self, c: &mut Connection) -> Result<(u64, u64, SystemTime)> {
        let Self {
            topic, consumer, ..
        } = *self;
        let keys = &self.shared.keys;
        let command = |name: &str, key: Option<String>| {
            let mut cmd = redis::cmd(name);
            cmd.arg(key);
            cmd
        };
        let cmds = [
            command("ZCARD", Some(keys.retry_queue(topic, consumer))),
            command("XLEN", Some(keys.retries(topic, consumer))),
            command("XLEN", Some(keys.dead_letters(topic, consumer))),
            command("TIME", None),
        ];
        let mut replies = c.pipeline(&cmds, self.deadline.remaining())?.into_iter();
        let mut number = || -> Result<u64> {
            match replies.next() {
                Some(Ok(Value::Int(n))) => Ok(n.unsigned_abs()),
                Some(Err(e)) => Err(e),
                _ => Err(Error::new(
                    ErrorKind::Protocol,
                    "call",
                    "expected an integer",
                )),
            }
        };
        let (waiting, due, letters) = (number()?, number()?, number()?);
        let time = replies.next().transpose()?.unwrap_or(Value::Nil);
        let (s, us): (u64, u64) = redis::from_redis_value(time)
            .map_err(|e| Error::new(ErrorKind::Protocol, "TIME", e.to_string()))?;
        let at = StreamId::new(s * 1000 + us / 1000, 0).timestamp();
        Ok((waiting + due, letters, at))
    }
}

/// Returns the first ID of an `XPENDING` or `XRANGE` reply.
fn first_id(reply: &Value) -> Option<StreamId> {
    let first = |value: &Value| match value {
        Value::Array(values) => values.first().cloned(),
        _ => None,
    };
    match first(&first(reply)?)? {
        Value::BulkString(id) => StreamId::parse(&id),
        _ => None,
    }
}

/// Returns the progress of the named group, or the default if it does not exist.
fn group_of(groups: &[GroupInfo], name: &str, ordinal: Option<Ordinal>) -> StoredProgress {
    let group = groups.iter().find(|g| g.name == name.as_bytes());
    group.map_or_else(StoredProgress::default, |g| StoredProgress {
        position: Some(g.delivered),
        // Trust `entries-read` only if it is consistent with the stored checkpoint.
        ordinal: ordinal.and_then(|o| match o.id.cmp(&g.delivered) {
            Ordering::Less => g.read.filter(|read| *read > o.entries),
            Ordering::Equal => Some(o.entries),
            Ordering::Greater => None,
        }),
        read: g.read,
        pending: Some(g.pending),
    })
}

fn progress_of(
    partition: u32,
    owner: Option<Member>,
    stored: StoredProgress,
    stream: Option<&StreamInfo>,
    assignment: AssignmentFacts,
) -> PartitionProgress {
    let extent = stream.copied().unwrap_or_default();
    PartitionProgress {
        partition,
        owner,
        position: stored.position,
        tail: extent.newest,
        length: extent.length(),
        added: extent.added,
        lag: stored.position.and_then(|id| lag(&extent, id, &stored)),
        lag_above: None,
        pending: stored.pending,
        oldest: None,
        state: state_of(stored, stream, assignment),
    }
}

/// Returns the number of entries after `id`. `entries-read` is reliable only if no entries were
/// removed.
fn lag(stream: &StreamInfo, id: StreamId, stored: &StoredProgress) -> Option<u64> {
    let read = stored.read.filter(|_| stream.removed == 0);
    stream.entries_after(id, stored.ordinal.or(read))
}

fn state_of(
    stored: StoredProgress,
    stream: Option<&StreamInfo>,
    assignment: AssignmentFacts,
) -> ProgressState {
    let Some(stream) = stream else {
        return ProgressState::NoStream;
    };
    let unassigned = !(if assignment.exclusive {
        assignment.owned
    } else {
        assignment.members
    });
    let Some(id) = stored.position else {
        return if unassigned {
            ProgressState::Unassigned
        } else {
            ProgressState::NoPosition
        };
    };
    // A position derived from a timestamp may be beyond the end of the stream.
    if id > stream.last && !id.is_time_boundary() {
        return ProgressState::Ahead;
    }
    let unread = stream.first.is_some_and(|first| id < first);
    let lost = stored.ordinal.is_some_and(|n| n < stream.removed);
    if unread && lost {
        return ProgressState::Gap;
    }
    if unassigned {
        return ProgressState::Unassigned;
    }
    let finished = id >= stream.newest.unwrap_or(stream.last) && stored.pending.unwrap_or(0) == 0;
    if finished {
        ProgressState::CaughtUp
    } else {
        ProgressState::Behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u64) -> StreamId {
        StreamId::new(n, 0)
    }

    /// A stream with the IDs `from..=to` whose earlier entries were trimmed.
    fn stream(from: u64, to: u64) -> StreamInfo {
        let is_empty = to < from;
        StreamInfo {
            first: (!is_empty).then_some(id(from)),
            newest: (!is_empty).then_some(id(to)),
            last: id(to.max(from - 1)),
            added: to,
            removed: if is_empty { to } else { from - 1 },
            deleted: None,
        }
    }

    fn at(n: u64, ordinal: impl Into<Option<u64>>) -> StoredProgress {
        StoredProgress {
            position: Some(id(n)),
            ordinal: ordinal.into(),
            read: None,
            pending: None,
        }
    }

    const OWNED: AssignmentFacts = AssignmentFacts {
        exclusive: true,
        owned: true,
        members: true,
    };

    #[test]
    fn most_severe_state_is_reported() {
        use ProgressState::*;
        let unassigned = AssignmentFacts {
            owned: false,
            ..OWNED
        };
        let shared = AssignmentFacts {
            exclusive: false,
            owned: false,
            members: true,
        };
        let no_members = AssignmentFacts {
            members: false,
            ..shared
        };
        let pending = |n, pending| StoredProgress {
            pending: Some(pending),
            ..at(n, n)
        };
        let read = |n| StoredProgress {
            read: Some(n),
            pending: Some(0),
            ..at(n, None)
        };
        for (stored, stream, assignment, state, lag) in [
            (at(5, 5), Some(stream(1, 5)), OWNED, CaughtUp, Some(0)),
            (at(4, 4), Some(stream(1, 5)), OWNED, Behind, Some(1)),
            (at(3, None), Some(stream(1, 5)), OWNED, Behind, None),
            (at(0, 0), Some(stream(1, 5)), OWNED, Behind, Some(5)),
            (at(2, 2), Some(stream(3, 5)), OWNED, Behind, Some(3)),
            (at(1, 1), Some(stream(3, 5)), OWNED, Gap, Some(3)),
            (at(1, 1), Some(stream(3, 5)), unassigned, Gap, Some(3)),
            (at(1, None), Some(stream(3, 5)), OWNED, Behind, Some(3)),
            (at(6, 6), Some(stream(1, 5)), OWNED, Ahead, Some(0)),
            (at(5, 5), Some(stream(6, 5)), OWNED, CaughtUp, Some(0)),
            (
                at(5, 5),
                Some(stream(1, 5)),
                unassigned,
                Unassigned,
                Some(0),
            ),
            (
                StoredProgress::default(),
                Some(stream(1, 5)),
                OWNED,
                NoPosition,
                None,
            ),
            (
                StoredProgress::default(),
                Some(stream(1, 5)),
                unassigned,
                Unassigned,
                None,
            ),
            (StoredProgress::default(), None, OWNED, NoStream, None),
            (pending(5, 0), Some(stream(1, 5)), shared, CaughtUp, Some(0)),
            (pending(5, 2), Some(stream(1, 5)), shared, Behind, Some(0)),
            (
                pending(5, 0),
                Some(stream(1, 5)),
                no_members,
                Unassigned,
                Some(0),
            ),
            (pending(4, 0), Some(stream(1, 5)), shared, Behind, Some(1)),
            (pending(2, 0), Some(stream(3, 5)), shared, Behind, Some(3)),
            (pending(1, 0), Some(stream(3, 5)), no_members, Gap, Some(3)),
            (read(4), Some(stream(1, 5)), shared, Behind, Some(1)),
            (read(4), Some(stream(3, 5)), shared, Behind, None),
        ] {
            let p = progress_of(0, None, stored, stream.as_ref(), assignment);
            assert_eq!(
                (p.state, p.lag),
                (state, lag),
                "{stored:?} {stream:?} {assignment:?}"
            );
        }
        let moment = StoredProgress {
            position: Some(id(9).before()),
            ..StoredProgress::default()
        };
        let p = progress_of(0, None, moment, Some(&stream(1, 5)), OWNED);
        assert_eq!(p.state, CaughtUp);
    }

    #[test]
    fn ahead_gap_and_unassigned_need_attention() {
        use ProgressState::*;
        let wrong = [Ahead, Gap, Unassigned];
        for state in [
            NoStream, Ahead, Gap, NoPosition, Unassigned, Behind, CaughtUp,
        ] {
            assert_eq!(state.needs_attention(), wrong.contains(&state), "{state:?}");
        }
    }
}
