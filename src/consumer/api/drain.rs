//! Waits until a consumer has processed its backlog.
//!
//! A crashed instance remains a member until its lease expires. Work is therefore left to another member only
//! after that member is seen to renew its lease or make progress.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use crate::{
    base::{Deadline, clock, log},
    client::Context,
    config::Commit,
    consumer::{
        ordered::has_replay,
        queue::{GroupContext, remove_departed_members},
        supervisor::{ConsumerState, LaneHandle},
        transactional::read_mark,
    },
    error::{Error, ErrorKind, Result},
    metrics::{LaneCounter, LaneId, LaneState},
    net::{
        Connection, HistoryId, Interrupt, PooledConnection, RedirectState, STOP,
        commands::{self, first_id, has_reached, is_group_missing, last_id},
        follow_redirects,
        signals::{DRAINED, WAKE},
    },
    topic::{
        LeaseState, Member, Ownership, count_streams,
        delay::{WAKE_INTERVAL, first_due_ms},
        progress::read_positions,
        read_metadata,
    },
    wire::{LeaseHolder, PRESENCE, StreamId, client_name},
};

/// Short, so that a drain returns promptly. It grows by this step if the checks query the server.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest polling interval, for checks that query the server. It limits how late a drain returns.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for the due delayed messages. Drains the current lanes, then those that start while other work is outstanding.
pub(super) fn await_drained(
    context: &Context,
    state: &ConsumerState,
    deadline: Deadline,
) -> Result<()> {
    state.lease.mailbox().watch_members();
    let mut drain = Drain {
        context,
        state,
        deadline,
        request_timeout: state.env.timeout.max(state.env.settings.read_timeout),
        connection: PooledConnection::private(
            &client_name(&["streams-admin", &context.pod]),
            &state.env.target,
        ),
        drained: BTreeSet::new(),
        first_ends: HashMap::new(),
        server: None,
        has_new_server: false,
        grown_to: None,
        retries: None,
        activity: HashMap::new(),
    };
    if state.lanes.resources().is_some() {
        drain.find_new_partitions()?;
    }

    // A consumer can run without access to the delay queues, so a denial must not leave its backlog unprocessed.
    let published = match drain.await_due_messages() {
        Err(e) if !e.is_denied() => return Err(e),
        published => published,
    };

    let mut remaining = None;
    loop {
        let checked = drain.await_tails().and_then(|()| drain.outstanding_work());
        let description = match (checked, remaining) {
            (Ok(None), _) if drain.has_new_server => {
                "the backlog was not checked again after a possible restart or failover".into()
            }
            (Ok(None), _) => break,
            (Ok(Some(description)), _) => description,
            // The deadline passed during a query; report what was left before it.
            (Err(_), Some(description)) if deadline.remaining().is_zero() => description,
            (Err(e), _) => return Err(e),
        };

        if state.lanes.resources().is_none() {
            return Err(Error::new(ErrorKind::Stopped, "drain", description));
        }
        if drain.expires_within(MAX_POLL_INTERVAL) {
            return Err(Error::new(ErrorKind::Timeout, "drain", description));
        }
        remaining = Some(description);
    }

    drain.remove_old_members();

    let owned = state.ownership().owned.len();
    let all = state.partitions.len();
    if owned < all as usize {
        log::info!(
            "drained {owned} of {all} partitions; the others are unassigned or owned by \
             other instances ({state})"
        );
    }

    published
}

/// Waits for the calls of the stopping lanes, until `deadline` or until another thread stops the consumer.
pub(super) fn await_calls(state: &ConsumerState, deadline: Deadline) {
    let is_working = |lane: &Arc<LaneHandle>| {
        let stats = &lane.spec.stats;
        stats.running_calls() > 0 && !stats.has_only_overdue_calls() && !lane.is_lost()
    };
    while state.env.stop_deadline.get().is_none() && !deadline.remaining().is_zero() {
        // Wait first, because a call that has just passed its check of the signals is not counted yet.
        let until = clock::after(MAX_POLL_INTERVAL.min(deadline.remaining()));
        let have_exited = state.lanes.wait_all_exited(until);
        if have_exited || !state.lanes.all().iter().any(is_working) {
            break;
        }
    }
}

struct Drain<'a> {
    context: &'a Context,
    state: &'a ConsumerState,
    deadline: Deadline,
    /// Limits each request, so that a silent connection is replaced.
    request_timeout: Duration,
    connection: PooledConnection,
    /// The partitions that have reached their tail.
    drained: BTreeSet<LaneId>,
    /// The first [`Backlog::tail`] and [`Backlog::last_job`] of each lane. If a repeated check used later ones, the drain
    /// of a busy topic might never end.
    first_ends: HashMap<LaneId, (StreamId, StreamId)>,
    /// The server of the last query.
    server: Option<HistoryId>,
    /// Whether a restart or failover may have undone the progress of the `drained` partitions.
    has_new_server: bool,
    /// The partition count, if it was higher than the consumer's when the drain started.
    grown_to: Option<u32>,
    /// The last count of a queue's retries, once its partitions are drained.
    retries: Option<u64>,
    /// The last observation of each other member, by lane.
    activity: HashMap<(Member, LaneId), Activity>,
}

/// IDs that change when a member processes messages.
type Progress = [Option<StreamId>; 2];

struct Activity {
    progress: Progress,
    /// The lease's TTL or expiry time, depending on the server. Only a renewal or a takeover increases it.
    expiry: u64,
    is_active: bool,
}

/// A lane and the end of its backlog.
struct Backlog {
    lane: Arc<LaneHandle>,
    tail: StreamId,
    /// In a queue, pending entries with higher IDs are not awaited.
    last_job: StreamId,
    /// The last entry may be deleted before the lane reaches it. Two more empty reads also prove
    /// completion, because the second one starts after the tail was queried.
    required_empty_reads: u64,
}

fn other_members(ownership: &Ownership) -> impl Iterator<Item = &Member> {
    ownership
        .members
        .iter()
        .filter(|m| Some(*m) != ownership.me.as_ref())
}

fn empty_reads(lane: &LaneHandle) -> u64 {
    lane.spec.stats.get(LaneCounter::EmptyReads)
}

impl Drain<'_> {
    /// Requests a topic refresh if partitions were added since the last one.
    fn find_new_partitions(&mut self) -> Result<()> {
        let context = self.context;
        let state = self.state;
        if state.env.topic_settings.has_existing_streams() {
            return Ok(());
        }

        let known = state.partitions.len();
        let count = self.query(|c, timeout| {
            let recorded = read_metadata(&context.keys, &state.env.topic)
                .run(c, timeout)?
                .partitions;
            let key = |p| state.env.stream_key(p);
            count_streams(
                &mut state.env.client(c).with_limit(Deadline::after(timeout)),
                key,
                known.max(recorded.unwrap_or(0)),
            )
        })?;
        if count > known {
            self.grown_to = Some(count);
            state.topic.request_refresh();
        }
        Ok(())
    }

    /// Waits until the delayed messages that are due now have been published.
    fn await_due_messages(&mut self) -> Result<()> {
        let state = self.state;
        if state.env.topic_settings.has_existing_streams() {
            return Ok(());
        }

        // The current lanes are not enough: the partition of a crashed instance is awaited only if it has a backlog.
        let count = self.grown_to.unwrap_or(state.partitions.len());
        let partitions = (0..count).filter(|p| state.lease.is_eligible(*p, count));
        let queues: BTreeSet<_> = partitions
            .filter_map(|p| state.delays_key(p.into()))
            .collect();
        if queues.is_empty() {
            return Ok(());
        }

        let mut due_ms = self.earliest_due_ms(&queues)?;
        if due_ms == u64::MAX {
            return Ok(());
        }

        // The cutoff is fixed, so that a repeating timer cannot prolong the wait. Like due times, it is rounded up.
        let cutoff_ms = self.query(|c, timeout| commands::time().run(c, timeout))? + 1;

        let mut interval = POLL_INTERVAL;
        let mut next_wake = clock::now();
        while due_ms <= cutoff_ms {
            if let Some(summary) = self.describe_first(LaneState::Stopped) {
                return Err(Error::new(ErrorKind::Stopped, "drain", summary));
            }
            if self.expires_within(interval) {
                return Err(self.unpublished_error());
            }

            // The cutoff has passed during the first wait, so the scheduler finds all these messages due.
            if next_wake <= clock::now() {
                self.context.delays.wake();
                next_wake = clock::after(WAKE_INTERVAL);
            }

            interval = (interval + POLL_INTERVAL).min(MAX_POLL_INTERVAL);
            due_ms = match self.earliest_due_ms(&queues) {
                Err(_) if self.deadline.remaining().is_zero() => {
                    return Err(self.unpublished_error());
                }
                due_ms => due_ms?,
            };
        }

        Ok(())
    }

    /// Returns the earliest due time in the delay queues, or `u64::MAX` if they are empty.
    fn earliest_due_ms(&mut self, queues: &BTreeSet<String>) -> Result<u64> {
        let requests = || queues.iter().map(|queue| first_due_ms(queue));
        let times = self.query(|c, timeout| commands::run_all(c, requests(), timeout))?;
        Ok(times.into_iter().fold(u64::MAX, u64::min))
    }

    /// Creates the error for due messages that are still in their delay queue.
    fn unpublished_error(&self) -> Error {
        const LIKELY_CAUSE: &str = "the backlog of this or another consumer may keep the topic full; check `streamlane status`";

        let counts = self
            .context
            .counters
            .published
            .lock()
            .get(&*self.state.env.topic)
            .cloned();
        let failure = counts.and_then(|counts| counts.failure());
        let cause = failure
            .map(|(_, reason)| reason)
            .or_else(|| self.describe_first(LaneState::Blocked));

        let cause = cause.as_deref().unwrap_or(LIKELY_CAUSE);
        let message = format!("due delayed messages were not published in time: {cause}");
        Error::new(ErrorKind::Timeout, "drain", message)
    }

    /// Describes the first lane that is in `state` and was not revoked, if there is one.
    fn describe_first(&self, state: LaneState) -> Option<String> {
        let lanes = &self.state.lanes;
        let is_selected = |lane: &Arc<LaneHandle>| lane.state() == state && lanes.is_active(lane);
        let lane = lanes.all().into_iter().find(is_selected)?;
        Some(self.describe(&lane))
    }

    /// Queries where a lane's backlog ends.
    fn read_backlog(&mut self, lane: Arc<LaneHandle>) -> Result<Backlog> {
        let key = &lane.spec.key;
        let tail = self.query(|c, timeout| last_id(key).run(c, timeout))?;
        let tail = tail.unwrap_or_default();

        let last_job = match (self.state.progress.group(), lane.spec.id) {
            // A job that is in flight may have been trimmed.
            (Some(group), LaneId::Partition(_)) => {
                tail.max(self.query(|c, timeout| group.last_delivered(c, key, timeout))?)
            }
            // The retry of a job of the backlog gets a new ID.
            _ => StreamId::MAX,
        };

        let first_ends = self.first_ends.entry(lane.spec.id);
        let (max_tail, max_job) = *first_ends.or_insert((tail, last_job));
        Ok(Backlog {
            tail: tail.min(max_tail),
            last_job: last_job.min(max_job),
            required_empty_reads: empty_reads(&lane) + 2,
            lane,
        })
    }

    /// Waits until each current lane has reached the end of its backlog or was revoked.
    fn await_tails(&mut self) -> Result<()> {
        if std::mem::take(&mut self.has_new_server) {
            self.drained.clear();
        }

        let state = self.state;
        let mut remaining = Vec::new();
        for lane in state.lanes.all() {
            if !self.drained.contains(&lane.spec.id) {
                remaining.push(self.read_backlog(lane)?);
            }
        }

        // The failures of a backlog that was taken over are not those of later jobs.
        if remaining.iter().any(|b| b.lane.spec.id != LaneId::Retry) {
            self.retries = None;
        }

        let mut interval = POLL_INTERVAL;
        let mut is_repeated = false;
        loop {
            for mut backlog in std::mem::take(&mut remaining) {
                let is_processed = match self.is_processed(&mut backlog) {
                    // The deadline passed during a repeated query; report the lane instead.
                    Err(_) if is_repeated && self.deadline.remaining().is_zero() => false,
                    is_processed => is_processed?,
                };
                if is_processed {
                    self.drained.insert(backlog.lane.spec.id);
                } else {
                    // The lane may have been drained on an earlier server.
                    backlog.lane.spec.interrupt.clear(DRAINED);

                    if empty_reads(&backlog.lane) + 1 == backlog.required_empty_reads {
                        backlog.lane.spec.interrupt.set(WAKE);
                    }
                    remaining.push(backlog);
                }
            }

            is_repeated = true;
            remaining.retain(|backlog| state.lanes.is_active(&backlog.lane));
            let stopped = remaining
                .iter()
                .find(|b| b.lane.state() == LaneState::Stopped);
            let Some(backlog) = stopped.or(remaining.first()) else {
                return Ok(());
            };

            // A lane whose call hangs does not become `Stopped`.
            let stop_deadline = state.env.stop_deadline.get();
            let is_stop_overdue = stop_deadline.is_some_and(|at| *at <= clock::now());
            let summary = self.describe(&backlog.lane);
            if stopped.is_some() || is_stop_overdue {
                return Err(Error::new(ErrorKind::Stopped, "drain", summary));
            }

            // The retries of later jobs can keep the retry lane busy without end.
            if let Some(group) = state.progress.group()
                && remaining.iter().all(|b| b.lane.spec.id == LaneId::Retry)
                && let Err(e) = self.limit_retries(group)
                && !self.deadline.remaining().is_zero()
            {
                return Err(e);
            }

            if state.progress.group().is_some() || backlog.lane.state() == LaneState::Ahead {
                interval = (interval + POLL_INTERVAL).min(MAX_POLL_INTERVAL);
            }

            if self.expires_within(interval) {
                let count = remaining.len();
                let message = format!("{count} partitions were not drained in time: {summary}");
                return Err(Error::new(ErrorKind::Timeout, "drain", message));
            }
        }
    }

    fn describe(&self, lane: &LaneHandle) -> String {
        let status = self.state.status(lane);
        let at = status.held_by.map(|id| format!(" at message {id}"));
        let state = status.state;
        let at = at.unwrap_or_default();
        format!("{status} is {state:?}{at}: {}", status.reason)
    }

    /// Returns an ordered lane's position, or the stored one if the lane will return to it after a failover.
    fn valid_position(&mut self, backlog: &mut Backlog) -> Result<StreamId> {
        let (state, spec) = (self.state, &backlog.lane.spec);
        let load = || state.position(spec.id).id;
        if state.env.settings.commit == Commit::Never || state.env.target.is_cross_slot(&spec.key) {
            return Ok(load());
        }
        if let Some(position) =
            self.query(|c, timeout| spec.partition.history.load_if_valid(c, timeout, load))?
        {
            return Ok(position);
        }

        spec.interrupt.set(WAKE);
        backlog.required_empty_reads = empty_reads(&backlog.lane) + 2;
        let (key, p) = (state.env.keys.positions.as_bytes(), spec.id.number());
        let mut stored = self.query(|c, timeout| read_positions(key, p..p + 1).run(c, timeout))?;
        Ok(stored.pop().flatten().unwrap_or_default())
    }

    fn is_processed(&mut self, backlog: &mut Backlog) -> Result<bool> {
        let position = match self.state.progress.group() {
            None => self.valid_position(backlog)?,
            Some(_) => StreamId::MIN,
        };

        let spec = &backlog.lane.spec;
        // Until the lane reads, the loaded position can be ahead of a transactional handler's mark.
        let resources = self.state.lanes.resources();
        let is_transactional = resources.is_some_and(|r| r.hooks.transactions.is_some());
        let lane_state = backlog.lane.state();
        if is_transactional && !matches!(lane_state, LaneState::Running | LaneState::Paused) {
            return Ok(false);
        }

        let is_read = empty_reads(&backlog.lane) >= backlog.required_empty_reads;
        let end = if is_read { StreamId::MIN } else { backlog.tail };
        let Some(group) = self.state.progress.group() else {
            let is_reached =
                self.query(|c, timeout| has_reached(c, &spec.key, position, end, timeout))?;

            // During a call, a lane does not notice that a restart or failover has lost its effects.
            if is_reached && is_transactional && lane_state == LaneState::Running {
                let env = &self.state.env;
                let key = env.key_names.mark(&env.topic, &env.name, spec.id.number());
                let mark = self.query(|c, timeout| read_mark(&key).run(c, timeout))?;
                return Ok(mark >= end);
            }
            return Ok(is_reached);
        };

        let ownership = self.state.ownership();
        let last_job = backlog.last_job;
        let mut is_drained = self.query(|c, timeout| {
            group.is_drained(c, &spec.key, end, last_job, &ownership.members, timeout)
        })?;
        if is_drained && self.state.env.is_work_queue() {
            for member in other_members(&ownership) {
                let name = format!("{}#{}", member.pod, member.epoch);
                let jobs = StreamId::MIN..=last_job;
                let oldest =
                    commands::xpending(&spec.key, &self.state.env.name, jobs, 1, Some(&name));
                if let Some(entry) = self.query(|c, timeout| oldest.run(c, timeout))?.first() {
                    is_drained &= self.is_active(member, spec.id, [Some(entry.id), None])?;
                }
            }

            // This instance may have claimed the entries in the meantime.
            if is_drained && ownership.members.len() > 1 {
                let members = self.state.ownership().members;
                return self.query(|c, timeout| {
                    group.is_drained(c, &spec.key, end, last_job, &members, timeout)
                });
            }
        }

        Ok(is_drained)
    }

    /// Returns whether `member` has renewed its lease or made progress since the first call for this lane.
    fn is_active(&mut self, member: &Member, lane: LaneId, progress: Progress) -> Result<bool> {
        let state = self.state;
        // Other implementations may hold leases without a heartbeat.
        let field = if member.epoch.is_empty() && lane != LaneId::Retry {
            lane.to_string()
        } else {
            format!("{PRESENCE}{}", member.instance)
        };
        let request = if state.lease.has_field_ttl() {
            commands::hpttl(&state.env.keys.ownership, &field)
        } else {
            commands::zscore(&state.env.keys.expiries, &field)
                .map(|ms| (ms.unwrap_or(0.0) as i64).unsigned_abs())
        };

        let expiry = self.query(|c, timeout| request.run(c, timeout))?;
        let key = (member.clone(), lane);
        let last = self.activity.get(&key);
        let mut is_active = last.is_some_and(|a| a.is_active || a.progress != progress);

        // A takeover extends the same field, and this instance may not have seen its own yet.
        if !is_active && last.is_some_and(|a| a.expiry < expiry) {
            let request = commands::hget::<Vec<u8>>(&state.env.keys.ownership, &field);
            let holder = self.query(|c, timeout| request.run(c, timeout))?;
            is_active = holder.is_some_and(|h| Member::from(&LeaseHolder::read(&h)) == *member);
        }

        self.activity.insert(
            key,
            Activity {
                progress,
                expiry,
                is_active,
            },
        );
        Ok(is_active)
    }

    /// Returns the stored progress of a partition, or `None` if it has no backlog.
    fn backlog_progress(&mut self, partition: u32) -> Result<Option<Progress>> {
        let state = self.state;
        let stream = state.env.stream_key(partition);
        let stream = stream.as_bytes();

        self.query(|c, timeout| {
            let (read, pending) = if state.env.group().is_some() {
                let name = state.env.name.as_bytes();
                let groups = commands::xinfo_groups(stream).run(c, timeout)?;
                let own_group = groups.iter().find(|g| *g.name == *name);
                let pending = commands::xpending_summary(stream, name).run(c, timeout)?;
                (own_group.map(|g| g.delivered), pending.first)
            } else {
                let key = &state.env.keys.positions;
                let positions = read_positions(key.as_bytes(), partition..partition + 1);
                (positions.run(c, timeout)?.pop().flatten(), None)
            };

            // Unlike a query for the last ID, this makes the server copy no entry if the owner is caught up.
            let from = read.map_or(StreamId::MIN, StreamId::next);
            let unread = first_id(stream, from, StreamId::MAX).run(c, timeout)?;
            Ok((unread.is_some() || pending.is_some()).then_some([read, pending]))
        })
    }

    /// Describes a lane of an ordered consumer for which a replayed dead letter is waiting, if there is one.
    fn waiting_replay(&mut self) -> Result<Option<String>> {
        let state = self.state;
        let env = &self.state.env;
        let Some(positions) = state.progress.positions() else {
            return Ok(None);
        };

        if env.is_live()
            || self.query(|c, timeout| commands::xlen(&env.keys.retries).run(c, timeout))? == 0
        {
            return Ok(None);
        }

        positions.replays.raise();
        state.lanes.wake();
        for lane in state.lanes.all() {
            if self.query(|c, timeout| has_replay(c, env, lane.spec.id.number(), timeout))? {
                let description =
                    format!("a replayed message is waiting: {}", self.describe(&lane));
                if lane.state() == LaneState::Stopped && state.lanes.is_active(&lane) {
                    return Err(Error::new(ErrorKind::Stopped, "drain", description));
                }
                return Ok(Some(description));
            }
        }

        Ok(None)
    }

    /// Describes the work outside the `drained` partitions that no other instance is doing, if there is any.
    fn outstanding_work(&mut self) -> Result<Option<String>> {
        if let Some(description) = self.waiting_replay()? {
            return Ok(Some(description));
        }

        let state = self.state;
        let is_leased = !state.env.is_live();
        if !is_leased && self.grown_to.is_none() {
            return Ok(None);
        }

        let ownership = state.ownership();
        if is_leased
            && ownership.lease_state != LeaseState::Held
            && self
                .drained
                .range(..LaneId::Partition(state.partitions.len()))
                .count()
                < state.partitions.len() as usize
        {
            let lease_state = ownership.lease_state;
            return Ok(Some(format!(
                "this instance holds no leases (lease_state={lease_state:?})"
            )));
        }

        let count = self.grown_to.unwrap_or(state.partitions.len());
        let assigned = ownership.owners.len().max(ownership.owned.len()) as u32;
        let mut remaining = ownership.owned.clone();
        remaining.extend(assigned..count);

        let max_partitions = state.env.settings.max_partitions;
        if is_leased && max_partitions.is_none_or(|max| ownership.owned.len() < max as usize) {
            let unread = ownership.orphaned().into_iter().chain(ownership.unowned());
            remaining.extend(unread.filter(|p| state.is_eligible(*p)));
            for (p, owner) in (0..).zip(&ownership.owners) {
                if let Some(owner) = owner
                    && state.is_eligible(p)
                    && !remaining.contains(&p)
                    && let Some(progress) = self.backlog_progress(p)?
                    && !self.is_active(owner, LaneId::Partition(p), progress)?
                {
                    remaining.push(p);
                }
            }

            // The progress may be this instance's own, after a takeover during the queries.
            remaining.extend(state.ownership().owned);
            remaining.sort_unstable();
            remaining.dedup();
        }

        remaining.retain(|p| !self.drained.contains(&LaneId::Partition(*p)));
        if !remaining.is_empty() {
            return Ok(Some(format!(
                "still waiting for leases (partitions={remaining:?}): {ownership}"
            )));
        }

        let Some(group) = state.progress.group().filter(|_| is_leased) else {
            return Ok(None);
        };

        let retries = self.limit_retries(group)?;
        for member in other_members(&ownership) {
            if retries == 0 || self.is_active(member, LaneId::Retry, Progress::default())? {
                return Ok(None);
            }
        }

        let retry_lane = state.lanes.get(LaneId::Retry);
        if let Some(lane) = retry_lane.filter(|l| retries > 0 && l.state() == LaneState::Stopped) {
            return Err(Error::new(
                ErrorKind::Stopped,
                "drain",
                self.describe(&lane),
            ));
        }

        Ok((retries > 0).then(|| format!("retries are still waiting (retries={retries})")))
    }

    /// Counts the retries, and ends the reads of the drained partitions if the count has grown.
    ///
    /// Until then the reads continue, because a retry may succeed only after a later job.
    fn limit_retries(&mut self, group: &GroupContext) -> Result<u64> {
        let (retries, _) = self.query(|c, timeout| group.count_retries(c, timeout))?;
        let has_grown = self.retries.is_some_and(|last| retries > last);
        self.retries = Some(retries);

        if has_grown {
            let partitions = self.drained.iter().filter(|id| **id != LaneId::Retry);
            for lane in partitions.filter_map(|id| self.state.lanes.get(*id)) {
                lane.spec.interrupt.set(DRAINED);
            }
        }
        Ok(retries)
    }

    /// Removes the group members of earlier runs, because a drain can end before the reclaimer's first search.
    fn remove_old_members(&mut self) {
        let state = self.state;
        if state.progress.group().is_none() {
            return;
        }

        let lanes = state.lanes.all();
        let lanes: Vec<_> = lanes.iter().map(|lane| &lane.spec).collect();
        let removed =
            self.query_once(|c, timeout| remove_departed_members(c, &state.env, &lanes, timeout));
        if let Err(e) = removed {
            log::debug!("cannot remove dead group members: {e} ({state})");
        }
    }

    /// Runs a query, and retries temporary errors until the deadline or a stop.
    fn query<T>(&mut self, run: impl Fn(&mut Connection, Duration) -> Result<T>) -> Result<T> {
        let mut backoff = RedirectState::default();
        loop {
            let e = match self.query_once(&run) {
                // The lanes recreate a group that a restart has lost.
                Err(e) if e.is_retryable() || is_group_missing(&e) => e,
                done => return done,
            };
            if e.is_slow_transfer() {
                self.request_timeout = self.request_timeout.saturating_mul(2);
            }

            let is_stopping = self.state.lanes.resources().is_none();
            if is_stopping || self.expires_within(backoff.next_delay_without_deadline(&e)) {
                return Err(e);
            }
        }
    }

    /// Calls `run` with the timeout of a request. All queries share one connection.
    fn query_once<T>(&mut self, run: impl Fn(&mut Connection, Duration) -> Result<T>) -> Result<T> {
        let env = &self.state.env;
        let timeout = || self.request_timeout.min(self.deadline.remaining());
        follow_redirects(&env.target, Deadline::after(timeout()), || {
            let connection = self.connection.get_or_connect(timeout().min(env.timeout))?;
            let result = commands::history_id(connection, timeout()).and_then(|server| {
                let earlier = self.server.replace(server);
                self.has_new_server |= earlier.is_some_and(|earlier| earlier != server);
                run(connection, timeout())
            });
            result.inspect_err(|e| self.connection.on_error(e))
        })
    }

    /// Sleeps for up to `time`, and returns whether the deadline has passed.
    fn expires_within(&self, time: Duration) -> bool {
        Interrupt::default().sleep(time.min(self.deadline.remaining()), STOP);
        self.deadline.remaining().is_zero()
    }
}
