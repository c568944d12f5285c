//! Computes a consumer's progress from the leases, positions, groups and streams in Redis.

use std::{
    cmp::Reverse,
    time::{Duration, SystemTime},
};

use crate::{
    admin::{
        Admin,
        client::{AdminClient, StoredLayout},
        consumer_state::{ConsumerLoader, ConsumerState},
        members::{MAX_LISTED_MEMBERS, MAX_MEMBER_IDLE},
        operation::Operation,
        unprocessed,
    },
    base::{
        Deadline,
        clock::{self, parse_timestamp},
    },
    consumer::PartialCommit,
    error::Result,
    health::{
        Cause, RetryAges, Thresholds,
        lane_report::{LaneReport, StoredReport, parse_report},
    },
    metrics::LaneId,
    net::commands::{self, StreamInfo},
    topic::{CommitMode, Member, Pauses, Registry, progress::StoredProgress},
    wire::{LeaseHolder, StreamId},
};

/// Limits for counting: entries per key, and total time.
const COUNT_LIMIT: u64 = 10_000;
/// Shared by the lag counts of all partitions, so that a large backlog gives a lower bound instead of a slow reply.
const COUNT_TIMEOUT: Duration = Duration::from_millis(500);
/// Longer than another process needs to take over from a crashed scheduler.
const MIN_OVERDUE: Duration = Duration::from_secs(10);

/// How a consumer stores its progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConsumerKind {
    /// In positions. Used by [`Delivery::Ordered`](crate::config::Delivery::Ordered) and RedisEvents
    /// consumers.
    Positions,
    /// In a Redis consumer group.
    Group,
    /// Progress is not stored ([`Commit::Never`](crate::config::Commit::Never)).
    Ephemeral,
}

/// The progress of a consumer, returned by [`Admin::progress`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerProgress {
    /// The topic.
    pub topic: String,
    /// The consumer.
    pub consumer: String,
    /// How the consumer stores its progress.
    pub kind: ConsumerKind,
    /// Whether the consumer is in the topic's consumer registry. All streamlane consumers are.
    pub registered: bool,
    /// The time of the last position commit or group read.
    pub last_seen: Option<SystemTime>,
    /// The server time of the query.
    pub at: SystemTime,
    /// The partitions in ascending order. Empty if the topic does not exist.
    pub partitions: Vec<PartitionProgress>,
    /// The instances that have a heartbeat. A crashed instance stays listed until it is replaced or its `lease_ttl`
    /// has passed, but is also [`silent`](Self::silent) after about 5 s.
    pub members: Vec<Member>,
    /// The instances that have stopped reporting their state, with the time of their last report. An instance
    /// without a heartbeat is listed only while the consumer has no live instance.
    pub silent: Vec<(Member, SystemTime)>,
    /// The time until the next instance becomes [`silent`](Self::silent), unless it reports again.
    #[doc(hidden)]
    pub until_silent: Option<Duration>,
    /// The reports of a queue's retry lanes. While one waits for a message, its report is in that message's
    /// [partition](PartitionProgress::lanes).
    #[doc(hidden)]
    pub retry_lanes: Vec<LaneReport>,
    /// The number of messages awaiting retry, whether scheduled or due, including replayed dead letters.
    pub retries: u64,
    /// How many of the [`retries`](Self::retries) are not yet due.
    pub scheduled_retries: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// How many of the dead letters have not been replayed. `None` if counting is not permitted, or would read more than
    /// 10,000 records.
    pub unreplayed_dead_letters: Option<u64>,
    /// How long the topic's earliest delayed message has been due, if for at least 10 s. Delayed
    /// messages are published only while a streamlane publisher or consumer of the topic is running.
    pub overdue: Option<Duration>,
}

impl ConsumerProgress {
    /// Returns the number of unread messages in all partitions, if known.
    pub fn lag(&self) -> Option<u64> {
        self.non_empty().map(|p| p.lag).sum()
    }

    /// Returns the number of delivered but unacknowledged messages in all partitions. Consumer groups only.
    pub fn pending(&self) -> u64 {
        self.partitions.iter().filter_map(|p| p.pending).sum()
    }

    /// Returns the lowest committed ID among the non-empty partitions. `None` if one of them has no stored progress
    /// or all partitions are empty.
    pub fn committed(&self) -> Option<StreamId> {
        let committed = |p: &PartitionProgress| match p.oldest {
            Some(oldest) if p.pending > Some(0) => Some(oldest.before()),
            _ => p.position,
        };
        self.non_empty().map(committed).min().flatten()
    }

    /// Returns the longest time between the oldest unprocessed message and the newest message of a partition.
    /// `None` if a non-empty partition has no stored progress, or IDs that are not times.
    pub fn time_lag(&self) -> Option<Duration> {
        self.non_empty().try_fold(Duration::ZERO, |longest, p| {
            p.position?;
            let Some(oldest) = p.oldest else {
                return (p.position >= p.tail).then_some(longest);
            };
            let newest = p.tail?.checked_timestamp()?;
            let lag = newest.duration_since(oldest.timestamp());
            Some(longest.max(lag.unwrap_or_default()))
        })
    }

    fn non_empty(&self) -> impl Iterator<Item = &PartitionProgress> {
        self.partitions.iter().filter(|p| p.tail.is_some())
    }
}

/// An empty value dated at the Unix epoch, for use in tests.
impl Default for ConsumerProgress {
    fn default() -> Self {
        Self {
            topic: String::new(),
            consumer: String::new(),
            kind: ConsumerKind::Positions,
            registered: false,
            last_seen: None,
            at: SystemTime::UNIX_EPOCH,
            partitions: Vec::new(),
            members: Vec::new(),
            silent: Vec::new(),
            until_silent: None,
            retry_lanes: Vec::new(),
            retries: 0,
            scheduled_retries: 0,
            dead_letters: 0,
            unreplayed_dead_letters: None,
            overdue: None,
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
    /// The oldest unprocessed entry; its [timestamp](StreamId::checked_timestamp) gives its age. `None` if
    /// the consumer is caught up, no progress is stored, or Redis rejects the query.
    pub oldest: Option<StreamId>,
    /// The age of the oldest unfinished retry, replay or delayed message, counted from when it was due. Partitions
    /// that are co-located share their delayed messages.
    pub overdue: Option<Duration>,
    /// The causes of the partition's problems, sorted. Empty if it has none.
    pub causes: Vec<Cause>,
    /// Whether the position is beyond the end of the stream, which is a case of [`Cause::Stopped`].
    pub is_ahead: bool,
    /// Whether the messages that follow the position were deleted, which is a case of [`Cause::Lost`]. It is `false`
    /// while a running instance reports no problem, because that instance can be ahead of the position.
    pub has_gap: bool,
    /// The reports of the partition's lanes, sorted by cause. A work queue has a lane in each instance. A former
    /// owner is listed while its handler call is stalled.
    ///
    /// Instances report a change within about a second. Lanes that work normally and have had no failures or losses
    /// are omitted, as are those of other libraries.
    #[doc(hidden)]
    pub lanes: Vec<LaneReport>,
    /// When an operator [paused](Admin::pause) the partition or its consumer.
    pub paused: Option<SystemTime>,
    /// The commit that has stopped the partition, if Redis has rejected a part of it.
    #[doc(hidden)]
    pub partial_commit: Option<PartialCommit>,
}

impl PartitionProgress {
    /// Returns the age of the [oldest](Self::oldest) entry or of the [overdue](Self::overdue) work, whichever is
    /// higher, if it is known. `now` should be the [time of the query](ConsumerProgress::at).
    pub fn oldest_age(&self, now: SystemTime) -> Option<Duration> {
        let in_stream = match self.oldest {
            Some(id) => id
                .checked_timestamp()
                .map(|at| now.duration_since(at).unwrap_or_default()),
            None => self.is_caught_up().then_some(Duration::ZERO),
        };
        in_stream.max(self.overdue)
    }

    /// Returns the first cause, or [`Cause::Healthy`].
    pub fn cause(&self) -> Cause {
        self.causes.first().copied().unwrap_or_default()
    }

    /// Returns `true` if no entry is unread or unacknowledged. Retries may still be waiting.
    pub fn is_caught_up(&self) -> bool {
        self.position >= self.tail && self.pending.unwrap_or(0) == 0
    }
}

impl Admin {
    /// Returns the state, position, lag and owner of each partition of a consumer.
    ///
    /// Reads from Redis, so the consumer need not be running. Blocks for a few round trips, at most
    /// the [timeout](Admin::with_timeout).
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let progress = streams.admin().progress("orders", "billing")?;
    /// for p in &progress.partitions {
    ///     println!("{} {:?} {:?}", p.partition, p.lag, p.cause());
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
        let operation = Operation::new(self, topic.as_ref()).with_consumer(consumer.as_ref());
        operation.run("read consumer progress", |client| {
            let layout = client.layout()?;
            let registry = client.registry()?;
            load_progress(client, consumer.as_ref(), &layout, &registry)
        })
    }
}

pub(in crate::admin) fn load_progress(
    client: &mut AdminClient<'_>,
    consumer: &str,
    layout: &StoredLayout,
    registry: &Registry,
) -> Result<ConsumerProgress> {
    let keys = client.keys;
    let topic = client.topic;
    let first_due = unprocessed::first_due_ms(client, layout)?;
    let streams = &layout.streams;
    let mut loader = ConsumerLoader::with_registry(registry.modes.clone(), 0, streams);
    let state = loader.load(client, consumer)?;

    // After the partitions, so that a message that fails in between is not missed in both places.
    let (scheduled, due, dead_letters, now) = client.pipeline((
        commands::zcard(keys.retry_queue(topic, consumer)),
        commands::xlen(keys.retries(topic, consumer)),
        commands::xlen(keys.dead_letters(topic, consumer)),
        commands::time(),
    ))?;
    let retries = scheduled + due;
    let last_seen = last_seen(client, consumer, &state, streams)?;
    let kind = match state.mode {
        CommitMode::Untracked => ConsumerKind::Ephemeral,
        CommitMode::Group | CommitMode::DeletingGroup => ConsumerKind::Group,
        CommitMode::Positions => ConsumerKind::Positions,
    };

    let is_group = state.mode.is_group();
    let leases = state.leases;
    let stored = state.partitions;
    let members: Vec<_> = leases.members.iter().map(Member::from).collect();

    let infos = client.stream_infos(streams)?;
    let mut partitions = Vec::with_capacity(streams.len());
    for ((p, stored), info) in (0..).zip(stored).zip(&infos) {
        let owner = leases.owners.get(&p).map(Member::from);
        let is_assigned = if !is_group || !leases.owners.is_empty() {
            owner.as_ref().is_some_and(|o| !o.is_gone(&members))
        } else {
            !members.is_empty() || !state.is_registered
        };
        partitions.push(progress_of(p, owner, stored, info.as_ref(), is_assigned));
    }
    count_lags(client, &mut partitions, streams, &infos)?;
    find_oldest(client, consumer, &mut partitions, streams)?;
    let since = |due: &Option<u64>| Some(Duration::from_millis(now.checked_sub((*due)?)?));
    let delayed: Vec<_> = first_due.iter().map(since).collect();
    find_overdue(client, consumer, &mut partitions, &delayed, retries)?;

    // Other libraries have no heartbeats, and Redis 7.0 does not count an empty read as activity.
    let is_recent =
        |at: Option<SystemTime>| at.is_some_and(|at| at + MAX_MEMBER_IDLE > clock::wall());
    if is_group && members.is_empty() && !is_recent(last_seen) {
        for p in partitions.iter_mut().filter(|p| p.position < p.tail) {
            let is_new = is_recent(p.oldest.and_then(StreamId::checked_timestamp));
            if !is_new {
                p.causes.push(Cause::Unassigned);
            }
        }
    }

    let unreplayed = commands::if_available(count_unreplayed(client, consumer, dead_letters))?;
    let mut progress = ConsumerProgress {
        topic: topic.into(),
        consumer: consumer.into(),
        kind,
        registered: state.is_registered,
        last_seen,
        at: StreamId::new(now, 0).timestamp(),
        partitions,
        members,
        retries,
        scheduled_retries: scheduled,
        dead_letters,
        unreplayed_dead_letters: unreplayed.flatten(),
        overdue: delayed
            .into_iter()
            .flatten()
            .max()
            .filter(|late| *late >= MIN_OVERDUE),
        ..ConsumerProgress::default()
    };
    add_reports(client, &mut progress)?;
    add_partial_commits(client, &mut progress)?;
    Ok(progress)
}

/// Counts the lags that the stored counters do not give. Each partition gets an equal share of the remaining time.
fn count_lags(
    client: &mut AdminClient<'_>,
    partitions: &mut [PartitionProgress],
    streams: &[String],
    infos: &[Option<StreamInfo>],
) -> Result<()> {
    let unknown: Vec<_> = partitions
        .iter_mut()
        .zip(infos)
        .filter(|(p, _)| p.lag.is_none())
        .filter_map(|(p, info)| Some((p.position?, info.as_ref()?, p)))
        .collect();

    let end = Deadline::after(COUNT_TIMEOUT);
    let shares = (1..=unknown.len() as u32).rev();
    for ((after, info, p), shares) in unknown.into_iter().zip(shares) {
        let stream = &streams[p.partition as usize];
        let upto = info.newest.unwrap_or(after);
        let until = Deadline::after(end.remaining() / shares);
        match client.count(stream, after, upto, info, COUNT_LIMIT, until)? {
            (n, true) => p.lag = Some(n),
            // The newest entry is unread, or the lag would be known.
            (n, false) => p.lag_above = Some(n.max(1)),
        }
    }

    Ok(())
}

/// Returns how many of `count` dead letters have no replay record. Avoids reading their bodies, which can be large.
pub(in crate::admin) fn count_unreplayed(
    client: &mut AdminClient<'_>,
    consumer: &str,
    count: u64,
) -> Result<Option<u64>> {
    if count == 0 {
        return Ok(Some(0));
    }

    let records = client.keys.dead_letters_meta(client.topic, consumer);
    match client.run(&commands::hlen(&records))? {
        0 => return Ok(Some(count)),
        1..=COUNT_LIMIT => {}
        _ => return Ok(None),
    }

    let stream = client.keys.dead_letters(client.topic, consumer);
    let (first, fields) = client.pipeline((
        commands::first_id(stream, StreamId::MIN, StreamId::MAX),
        commands::hkeys(records),
    ))?;

    // A record can outlive a dead letter that was trimmed.
    let ids = fields.iter().filter_map(|field| StreamId::parse(field));
    let replayed = ids.filter(|id| Some(*id) >= first).count();
    Ok(Some(count.saturating_sub(replayed as u64)))
}

/// Returns the time of a consumer's last position commit or group read.
fn last_seen(
    client: &mut AdminClient<'_>,
    name: &str,
    state: &ConsumerState,
    streams: &[String],
) -> Result<Option<SystemTime>> {
    if streams.is_empty() {
        return Ok(None);
    }

    if state.mode.is_group() {
        // A group with very many members would block the server.
        let streams: Vec<_> = streams
            .iter()
            .zip(&state.partitions)
            .filter(|(_, stored)| stored.members <= MAX_LISTED_MEMBERS)
            .map(|(key, _)| key)
            .collect();
        let members = client.run_all(
            streams
                .iter()
                .map(|key| commands::xinfo_consumers(key, name)),
        )?;
        let idle = members.iter().flatten().map(|member| member.idle).min();
        return Ok(idle.and_then(|idle| clock::wall().checked_sub(idle)));
    }

    let parse = |text: &[u8]| parse_timestamp(str::from_utf8(text).ok()?).ok();
    let updated = client.position_metadata(name, 0..streams.len() as u32, "updatedUtc", parse)?;
    Ok(updated.into_iter().flatten().max())
}

/// Adds the pauses and the reports of the instances, and completes the causes of each partition.
fn add_reports(client: &mut AdminClient<'_>, progress: &mut ConsumerProgress) -> Result<()> {
    let keys = client.keys;
    let topic = client.topic;
    let consumer = &progress.consumer;
    let (reports, pauses): (Vec<(Vec<u8>, Vec<u8>)>, _) = client.pipeline((
        commands::hgetall(keys.states(topic, consumer)),
        Pauses::read(&keys.pauses(topic, consumer)),
    ))?;
    let mut reporters = Vec::new();
    for (holder, report) in reports {
        let member = Member::from(&LeaseHolder::read(&holder));
        let is_live = progress.members.contains(&member);
        let Some(StoredReport { at, max_age, lanes }) = parse_report(&member, &report) else {
            continue;
        };
        if !is_live && !progress.members.is_empty() {
            continue;
        }

        let age = progress.at.duration_since(at).unwrap_or_default();
        let time_left = max_age.checked_sub(age).filter(|_| is_live);
        progress.until_silent = progress.until_silent.into_iter().chain(time_left).min();

        let is_stale = time_left.is_none();
        for (partition, lane) in lanes {
            let lane = LaneReport { is_stale, ..lane };
            match progress.partitions.get_mut(partition as usize) {
                Some(p) if p.owner.as_ref().is_none_or(|owner| *owner == member) => {
                    p.lanes.push(lane);
                }
                Some(p) => p.lanes.extend(stalls_of(lane)),
                None if partition == LaneId::Retry.number() => progress.retry_lanes.push(lane),
                None => {}
            }
        }
        if is_stale {
            progress.silent.push((member, at));
        } else {
            reporters.push(member);
        }
    }
    progress.silent.sort_by_key(|(_, at)| Reverse(*at));

    complete_causes(progress, &pauses, &reporters);
    Ok(())
}

fn add_partial_commits(
    client: &mut AdminClient<'_>,
    progress: &mut ConsumerProgress,
) -> Result<()> {
    let is_stopped = |p: &&mut PartitionProgress| p.causes.contains(&Cause::Stopped);
    for p in progress.partitions.iter_mut().filter(is_stopped) {
        let key = client
            .keys
            .mark(client.topic, &progress.consumer, p.partition);
        p.partial_commit =
            commands::if_available(client.run(&PartialCommit::read(&key)))?.flatten();
    }

    Ok(())
}

/// Reduces the report of a former owner to its stalls, because a handler call can outlast the lease.
fn stalls_of(mut lane: LaneReport) -> Option<LaneReport> {
    lane.problems
        .retain(|problem| problem.cause == Cause::Stalled);
    if lane.is_stale || lane.problems.is_empty() {
        return None;
    }

    Some(LaneReport {
        problems: lane.problems,
        began: lane.began,
        ..LaneReport::new(lane.member)
    })
}

/// Adds the causes that the instances have reported, and those that no instance can report. `reporters` are the
/// instances that have a current report.
fn complete_causes(progress: &mut ConsumerProgress, pauses: &Pauses, reporters: &[Member]) {
    let is_silent = |member: &Member| progress.silent.iter().any(|(silent, _)| silent == member);
    let are_all_silent = progress.members.iter().all(is_silent);
    let is_foreign_group = progress.kind == ConsumerKind::Group && !progress.registered;
    let by_cause = |lane: &LaneReport| (lane.is_stale, lane.cause());
    progress.retry_lanes.sort_by_key(by_cause);

    for p in &mut progress.partitions {
        p.lanes.sort_by_key(by_cause);
        for lane in p.lanes.iter().filter(|lane| !lane.is_stale) {
            p.causes
                .extend(lane.problems.iter().map(|problem| problem.cause));
        }

        p.paused = pauses.since(Some(p.partition));
        if p.paused.is_some() {
            p.causes.push(Cause::Paused);
        }

        let owner = p.owner.as_ref();
        let has_silent_owner =
            !progress.members.is_empty() && owner.map_or(are_all_silent, is_silent);
        let lacks_group = is_foreign_group && p.position.is_none() && p.tail.is_some();
        if has_silent_owner || lacks_group {
            p.causes.push(Cause::Unassigned);
        }

        let is_reported = owner.map_or(!reporters.is_empty(), |owner| reporters.contains(owner));

        // A working lane is ahead of its stored position, so it may have processed the deleted messages. It reports a
        // real loss itself, which adds a second cause here.
        if is_reported && p.has_gap && p.causes == [Cause::Lost] {
            p.has_gap = false;
            p.causes.clear();
        }

        // Other libraries store no reports, so the default limit applies to them.
        let age = p.oldest_age(progress.at);
        if !is_reported && p.causes.is_empty() && age > Some(Thresholds::default().degraded_lag) {
            p.causes.push(Cause::Lagging);
        }

        p.causes.sort();
        p.causes.dedup();
    }
}

/// Fills in the oldest unprocessed entry of each partition. The field is optional, so error replies
/// are ignored.
fn find_oldest(
    client: &mut AdminClient<'_>,
    consumer: &str,
    partitions: &mut [PartitionProgress],
    streams: &[String],
) -> Result<()> {
    let is_behind = |p: &&mut PartitionProgress| {
        p.position.is_some() && (p.pending > Some(0) || p.position < p.tail)
    };
    let behind: Vec<_> = partitions.iter_mut().filter(is_behind).collect();
    let replies = client.run_each(behind.iter().map(|p| {
        let stream = &streams[p.partition as usize];
        if p.pending > Some(0) {
            commands::xpending(stream, consumer, StreamId::MIN..=StreamId::MAX, 1, None)
                .map(|pending| Some(pending.first()?.id))
        } else {
            commands::first_id(stream, p.position.unwrap_or_default().next(), StreamId::MAX)
        }
    }))?;
    for (partition, reply) in behind.into_iter().zip(replies) {
        partition.oldest = reply.ok().flatten();
    }

    Ok(())
}

/// Fills in the age of each partition's overdue work. `delayed` has the age in each delay queue.
fn find_overdue(
    client: &mut AdminClient<'_>,
    consumer: &str,
    partitions: &mut [PartitionProgress],
    delayed: &[Option<Duration>],
    retries: u64,
) -> Result<()> {
    let mut ages = None;
    if retries > 0 {
        let request = RetryAges::read(&client.keys.consumer(client.topic, consumer));
        ages = commands::if_available(client.run(&request))?;
    }

    // There is one delay queue per partition, or one for all.
    for (p, delayed) in partitions.iter_mut().zip(delayed.iter().cycle()) {
        let lane = LaneId::Partition(p.partition);
        p.overdue = ages.as_ref().and_then(|ages| ages.of(lane)).max(*delayed);
    }
    Ok(())
}

fn progress_of(
    partition: u32,
    owner: Option<Member>,
    stored: StoredProgress,
    stream: Option<&StreamInfo>,
    is_assigned: bool,
) -> PartitionProgress {
    let info = stream.copied().unwrap_or_default();
    let is_ahead = stream
        .zip(stored.position)
        .is_some_and(|(stream, id)| !stream.is_valid_position(id));
    let has_gap = stored.position < info.first && stored.ordinal.is_some_and(|n| n < info.removed);

    let mut causes = Vec::new();
    if stream.is_some() && !is_assigned {
        causes.push(Cause::Unassigned);
    }
    if is_ahead {
        causes.push(Cause::Stopped);
    }
    if has_gap {
        causes.push(Cause::Lost);
    }

    PartitionProgress {
        partition,
        owner,
        position: stored.position,
        tail: info.newest,
        length: info.length(),
        added: info.added,
        lag: stored.lag(&info),
        pending: stored.pending(),
        causes,
        is_ahead,
        has_gap,
        ..PartitionProgress::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topic::progress::GroupSample;

    fn id(n: u64) -> StreamId {
        StreamId::new(n, 0)
    }

    /// A stream with the IDs `from..=to` whose earlier entries were trimmed.
    fn stream(from: u64, to: u64) -> StreamInfo {
        let is_empty = to < from;
        StreamInfo {
            is_packed: false,
            entries: 0,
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
            ..StoredProgress::default()
        }
    }

    #[test]
    fn stored_progress_determines_the_causes_and_the_lag() {
        use Cause::{Lost, Stopped, Unassigned};

        let pending = |n, pending| StoredProgress {
            group: Some(GroupSample::new(id(n), pending, None)),
            ..at(n, n)
        };
        let read = |n| StoredProgress {
            group: Some(GroupSample::new(id(n), 0, Some(n))),
            ..at(n, None)
        };

        let none = StoredProgress::default();
        let moment = Some(id(9).before());
        let moment = StoredProgress {
            position: moment,
            ..none
        };
        for (stored, (from, to), is_assigned, causes, is_caught_up, lag) in [
            (at(5, 5), (1, 5), true, &[][..], true, Some(0)),
            (at(4, 4), (1, 5), true, &[], false, Some(1)),
            (at(3, None), (1, 5), true, &[], false, None),
            (at(0, 0), (1, 5), true, &[], false, Some(5)),
            (at(2, 2), (3, 5), true, &[], false, Some(3)),
            (at(1, 1), (3, 5), true, &[Lost], false, Some(3)),
            (at(1, 1), (3, 5), false, &[Unassigned, Lost], false, Some(3)),
            (at(1, None), (3, 5), true, &[], false, Some(3)),
            (at(6, 6), (1, 5), true, &[Stopped], true, Some(0)),
            (at(5, 5), (6, 5), true, &[], true, Some(0)),
            (at(5, 5), (1, 5), false, &[Unassigned], true, Some(0)),
            (none, (1, 5), true, &[], false, None),
            (none, (1, 5), false, &[Unassigned], false, None),
            (moment, (1, 5), true, &[], true, Some(0)),
            (pending(5, 0), (1, 5), true, &[], true, Some(0)),
            (pending(5, 2), (1, 5), true, &[], false, Some(0)),
            (pending(4, 0), (1, 5), true, &[], false, Some(1)),
            (pending(2, 0), (3, 5), true, &[], false, Some(3)),
            (pending(1, 0), (3, 5), true, &[Lost], false, Some(3)),
            (read(4), (1, 5), true, &[], false, Some(1)),
            (read(4), (3, 5), true, &[], false, None),
        ] {
            let p = progress_of(0, None, stored, Some(&stream(from, to)), is_assigned);
            let found = (&p.causes[..], p.is_caught_up(), p.lag);
            assert_eq!(found, (causes, is_caught_up, lag), "{stored:?} {from} {to}");
        }
        assert_eq!(progress_of(0, None, none, None, false).causes, []);
    }
}
