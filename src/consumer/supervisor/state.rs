//! The parts of a running consumer, and the status reports derived from them.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    lane_set::{LaneHandle, LaneSet},
    progress::Progress,
};
use crate::{
    base::{Escaped, clock, log},
    client::ConsumerEnv,
    consumer::{
        leases::Lease,
        observe::SampleTarget,
        partition::{PAUSE, Partitions},
        queue::checkpoint_fields,
        transactional::Reservations,
    },
    error::{Error, ErrorKind},
    health::{PartitionStatus, Problem, RetryAges, Status, Thresholds},
    metrics::{
        Cause, ConsumerSnapshot, Fault, LaneCounter, LaneEvents, LaneId, LaneSnapshot, LaneState,
        ReplyCounts, RequestTotals, StateSnapshot,
    },
    net::{
        Target,
        signals::{DRAINED, STORED_PAUSE},
    },
    topic::{LeaseState, Ownership, Topic},
    wire::Position,
};

/// The reason that a lane reports while the fence is suspended.
const SUSPENDED: &str =
    "the lease was not renewed within takeover_timeout, so no call starts until the next renewal";

/// The parts that a consumer's threads and its handle share. Each part synchronizes itself.
pub(crate) struct ConsumerState {
    pub(crate) env: Arc<ConsumerEnv>,
    pub(crate) topic: Arc<Topic>,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) lanes: LaneSet,
    pub(crate) reservations: Arc<Reservations>,
    pub(crate) progress: Progress,
    pub(crate) lease: Arc<Lease>,
}

impl ConsumerState {
    /// Returns whether the settings allow this instance to own a partition.
    pub(crate) fn is_eligible(&self, partition: u32) -> bool {
        self.lease.is_eligible(partition, self.partitions.len())
    }

    pub(crate) fn is_stalled(&self, lane: &LaneHandle) -> bool {
        let limit = self.env.settings.degraded_stalled.as_millis() as u64;
        limit > 0 && lane.spec.stats.in_call_ms().is_some_and(|ms| ms > limit)
    }

    /// Returns the in-memory position, which is the default in the queue modes.
    pub(crate) fn position(&self, lane: LaneId) -> Position {
        self.partitions.get(lane).position.load()
    }

    /// Returns whether only a paused lane's last request shows an error. The lane sends no request that could end it.
    fn is_outdated_error(&self, lane: &LaneHandle, reported: &StateSnapshot) -> bool {
        use LaneState::{Disconnected, LeaseExpired, Refused};

        // The error of a message, such as its size, does not end with an outage.
        matches!(reported.state, Disconnected | Refused | LeaseExpired)
            && reported.fault.message_id.is_none()
            && self.lease.fence().allows_calls()
            && self.env.target.for_key(&lane.spec.key).outage().is_none()
    }

    /// Returns the state to report for a lane, which includes the changes that the lane has not seen yet.
    fn current_state(&self, lane: &LaneHandle) -> StateSnapshot {
        use LaneState::{Blocked, Paused, Refused, Running, Starting};

        let spec = &lane.spec;
        let stats = &spec.stats;
        let failing_worker = stats.failing_worker();
        let reported = failing_worker.as_ref().unwrap_or(stats).read_state();

        // A lane only sees a pause when its read or backoff ends.
        let signals = spec.interrupt.bits();
        let described = |reason: &str| Fault::new(Cause::Healthy, None, reason);
        let suspended_for = self.lease.fence().suspended_for();
        let pause = || match signals & STORED_PAUSE {
            0 => Fault::default(),
            _ => Fault::new(Cause::Paused, None, "paused by an operator"),
        };
        let mut in_state = reported.elapsed;
        let (state, mut fault) = match reported.state {
            Starting | Running | Paused | Blocked if signals & STORED_PAUSE != 0 => {
                (Paused, pause())
            }
            Starting | Running if signals & PAUSE != 0 => (Paused, pause()),
            _ if signals & PAUSE != 0
                && failing_worker.is_none()
                && self.is_outdated_error(lane, &reported) =>
            {
                (Paused, pause())
            }
            Starting | Running if suspended_for.is_some() => {
                in_state = suspended_for.unwrap_or_default();
                (LaneState::LeaseExpired, described(SUSPENDED))
            }
            Running => match self.topic.mismatch() {
                Some(reason) => (Refused, described(&reason)),
                None => (Running, stats.current_note()),
            },
            Starting => (Starting, stats.current_note()),
            state => (state, reported.fault),
        };

        // Operators see only the reports of lanes, so these must name a migration that prevents the renewal.
        if state == LaneState::LeaseExpired
            && let Some((Cause::Migrating, error)) =
                self.lease.mailbox().ownership().renewal_rejection
        {
            fault = Fault::new(Cause::Migrating, None, error);
        }

        StateSnapshot {
            state,
            fault,
            elapsed: in_state,
        }
    }

    pub(crate) fn status(&self, lane: &LaneHandle) -> PartitionStatus {
        use LaneState::{Paused, Stopped};

        let spec = &lane.spec;
        let stats = &spec.stats;
        let StateSnapshot {
            state,
            fault,
            elapsed: in_state,
        } = self.current_state(lane);

        let mut status = PartitionStatus {
            state,
            is_state_requested: matches!(state, Paused | Stopped) && fault.cause == Cause::Healthy,
            reason: fault.reason,
            reported_cause: fault.cause,
            message_id: fault.message_id,
            message_partition: fault.partition,
            in_state,
            position: self.position(spec.id),
            held_by: stats.held_by(),
            is_rate_limited: stats.is_rate_limited(),
            handled: stats.get(LaneCounter::Handled),
            dead_letters: lane.dead_letters(),
            retried: stats.get(LaneCounter::Retried),
            late: stats.get(LaneCounter::LateAcks),
            pending: spec.partition.group.lock().pending(),
            failures: stats.get(LaneCounter::Failures),
            last_error: stats.last_error(),
            is_failing: spec.is_failing(),
            unanswered: self.check_answers(),
            filtered: stats.get(LaneCounter::Filtered),
            connects: stats.get(LaneCounter::Connects),
            filter_difference: self.env.filter_difference.lock().clone(),
            handler_elapsed: stats.in_call_ms().map(Duration::from_millis),
            attempt: stats.attempt(),
            thresholds: Thresholds::new(&self.env.settings),
            ..self.event_status(spec.id, &LaneEvents::default().plus(stats))
        };

        // All instances share the retry stream, and a drained lane leaves its jobs on purpose.
        if spec.id == LaneId::Retry || spec.interrupt.bits() & DRAINED != 0 {
            status.thresholds.unhealthy_behind = Duration::ZERO;
        }

        if spec.partition.position.uncommitted().is_some() {
            let error = self.env.counters.commit_error();
            status.commit_cause = error.as_ref().map_or_default(Cause::of);
            status.commit_error = error.map(|e| Escaped(e).to_string());
        }

        // The position of a lost lane no longer moves, and the new owner reports the lag.
        if !lane.is_lost() {
            lane.lag.fill_status(stats, &mut status);
        }
        if status.state == LaneState::Running {
            // Exclude time in which the lane could not advance, such as a pause.
            let limit = status.in_state.min(stats.max_stall());
            status.behind_for = status.behind_for.map(|t| t.min(limit));
        }

        // In a shared stream, every pending message may be in a long call on another member.
        if self.env.is_work_queue() || spec.id == LaneId::Retry {
            status.pending_lag = self.progress.group().and_then(|g| g.waiting_for(spec.id));
        }
        status.lag = status.lag.max(status.other_lag());
        status
    }

    /// Returns the recent requests if most have timed out or failed.
    fn check_answers(&self) -> Option<RequestTotals> {
        self.env.counters.replies.get()?.check_answers()
    }

    /// Returns a status that has only the names and `events`.
    fn event_status(&self, partition: LaneId, events: &LaneEvents) -> PartitionStatus {
        PartitionStatus {
            topic: Arc::clone(&self.env.topic),
            consumer: Arc::clone(&self.env.name),
            is_live_reader: self.env.is_live(),
            partition,
            skipped: events.skipped,
            dead_lettered: events.dead_lettered,
            gaps: events.gaps,
            lost: events.lost,
            since_gap: events.since_gap(),
            since_payload_missing: events.since_payload_missing(),
            since_skip: events.since_skip(),
            ..PartitionStatus::default()
        }
    }

    /// Returns whether the lane's messages can be in the retry stream or its schedule.
    fn may_have_retries(&self, id: LaneId) -> bool {
        match &self.progress {
            Progress::Positions(positions) => positions.replays.is_repeating(),
            Progress::Live(..) => false,
            Progress::Group(_) => id == LaneId::Retry,
        }
    }

    /// Returns the key of the queue that holds the delayed messages of a partition. A live reader uses none.
    pub(crate) fn delays_key(&self, lane: LaneId) -> Option<String> {
        let partition = lane.partition()?;
        if self.env.is_live() {
            return None;
        }

        let keys = &self.env.key_names;
        if self.env.topic_settings.co_locate_partitions {
            return Some(keys.delays(&self.env.topic));
        }
        Some(keys.delays(&self.env.stream_key(partition)))
    }
}

// The reports for health and metrics, which need no I/O.
impl ConsumerState {
    /// Returns the topic's server and, in a cluster, the servers of the lanes' streams. May repeat a server.
    pub(crate) fn servers(&self) -> Vec<Arc<Target>> {
        let target = &self.env.target;
        let lanes = self.lanes.all();
        lanes
            .iter()
            .map(|lane| &lane.spec.key)
            .filter(|key| target.is_cross_slot(key))
            .map(|key| target.for_key(key))
            .chain([Arc::clone(target)])
            .collect()
    }

    /// Returns `false` after a requested stop. A consumer stopped by its error policy still counts
    /// as started.
    pub(crate) fn is_started(&self) -> bool {
        let failed = |lane: &Arc<LaneHandle>| {
            let stats = &lane.spec.stats;
            stats.fault().cause != Cause::Healthy || stats.current_note().cause == Cause::Stopped
        };
        self.lanes.resources().is_some() || self.lanes.all().iter().any(failed)
    }

    /// Returns `true` until a stop was requested, and either all lanes have exited or the instance has left without them.
    pub(crate) fn is_active(&self) -> bool {
        if self.lanes.resources().is_some() {
            return true;
        }

        let has_left = self.lease.mailbox().ownership().lease_state == LeaseState::Joining;
        !has_left && !self.lanes.wait_all_exited(clock::now())
    }

    /// Returns the consumer's description, or `None` once it is stopping and for a live reader.
    pub(crate) fn env_if_running(&self) -> Option<Arc<ConsumerEnv>> {
        (self.lanes.resources().is_some() && !self.env.is_live()).then(|| Arc::clone(&self.env))
    }

    /// Returns the error if positions are uncommitted because the last commit timed out.
    pub(crate) fn commit_timeout(&self) -> Option<Error> {
        let e = self.env.counters.commit_error()?;
        (e.kind() == ErrorKind::Timeout && self.is_started() && self.partitions.has_uncommitted())
            .then_some(e)
    }

    /// Returns why a running live reader keeps the process from being ready.
    pub(crate) fn load_problem(&self) -> Option<Problem> {
        if !self.env.settings.delays_readiness || !self.is_started() {
            return None;
        }

        let subject = format!("{}/{}", self.env.topic, self.env.name);
        let load = &self.progress.live_reader()?.status;
        let (status, reason) = match load.check() {
            Ok(true) => return None,
            Ok(false) => match load.describe_held() {
                Some(held) => (Status::Degraded, format!("{subject} is not loaded: {held}")),
                None => (Status::Degraded, format!("{subject} is loading")),
            },
            Err(e) => (
                Status::Unhealthy,
                format!("{subject} is not loaded: {}", e.message()),
            ),
        };
        Some(Problem::new(status, Cause::Starting, reason).with_subject(&subject))
    }

    /// Returns the partition owners as of the last lease renewal.
    pub(crate) fn ownership(&self) -> Ownership {
        let mut ownership = self.lease.mailbox().ownership();
        if self.env.reads_all_partitions() {
            ownership.owned = (0..self.partitions.len()).collect(); // Every member reads every partition.
        }
        if self.env.is_live() {
            ownership.lease_state = LeaseState::Held; // It needs no lease to deliver.
        }
        ownership
    }

    pub(crate) fn partitions(&self) -> Vec<PartitionStatus> {
        self.lanes.all().iter().map(|l| self.status(l)).collect()
    }

    /// Returns the losses and dead letters of each partition that has had any since the consumer started, even if it has
    /// moved. The other fields have their default values.
    pub(crate) fn event_totals(&self) -> Vec<PartitionStatus> {
        let all = self.lanes.events();
        all.iter()
            .filter(|(_, events)| **events != LaneEvents::default())
            .map(|(id, events)| self.event_status(*id, events))
            .collect()
    }

    pub(crate) fn metrics(&self) -> ConsumerSnapshot {
        let lanes = self.lanes.all();
        let ownership = self.ownership();
        let totals = self.lanes.totals();
        let eligible = (0..self.partitions.len()).filter(|p| self.is_eligible(*p));

        ConsumerSnapshot {
            is_queue: self.progress.group().is_some(),
            lanes: lanes
                .iter()
                .map(|lane| LaneSnapshot {
                    status: self.status(lane),
                    acked: lane.spec.stats.get(LaneCounter::Acked),
                    running_calls: lane.spec.stats.running_calls() as u64,
                })
                .collect(),
            events: self.lanes.events(),
            owned: ownership.owned.len(),
            unowned: ownership.unowned().len(),
            eligible: eligible.count() as u64,
            max_partitions: self.env.settings.max_partitions,
            max_in_flight: self
                .env
                .settings
                .max_in_flight
                .or(self.env.settings.concurrency),
            filtered: totals.filtered,
            durations: totals.durations,
            sizes: totals.sizes,
            ages: totals.ages,
            errors: self.env.counters.errors.snapshot(),
            flush_failures: self.env.counters.flush_failures(),
            permit_waits: self.env.counters.permit_wait.snapshot(),
            dead_letters: lanes.iter().find_map(|lane| lane.dead_letters()),
            replies: self.env.counters.replies.get().map(ReplyCounts::snapshot),
            topic: self.env.topic.clone(),
            name: self.env.name.clone(),
        }
    }

    /// Records each lane's progress, logs stalled handlers and returns the streams that the lag
    /// sampler should query.
    pub(crate) fn sample(&self) -> Vec<SampleTarget> {
        let resources = self.lanes.resources().filter(|_| !self.env.is_live());
        let mut dead_letter_key = resources.map(|r| r.env.keys.dead_letters.as_bytes().into());
        let lanes = self.lanes.all();
        let handled = |lane: &Arc<LaneHandle>| lane.spec.stats.get(LaneCounter::Handled);
        let handled_by_consumer = lanes.iter().map(handled).sum();
        self.check_answers();

        let mut targets = Vec::new();
        let mut previous_delays = None;
        for lane in lanes {
            let spec = &lane.spec;
            spec.failure_rate.record_progress(handled_by_consumer);
            spec.stats.fold((), |(), s| s.check_timeout(false, spec));
            let is_stalled = self.is_stalled(&lane);
            let was_stalled = lane.stalled.swap(is_stalled, Relaxed);
            if is_stalled && !was_stalled {
                log::error!(
                    "handler has not returned for {} s (degraded_stalled) and blocks its \
                     partition (event=handler_stalled {spec})",
                    self.env.settings.degraded_stalled.as_secs()
                );
            }

            if lane.is_lost() {
                continue;
            }

            let id = spec.id;
            let position = self.position(spec.id);
            let dead_lettered = spec.stats.get(LaneCounter::DeadLettered);
            lane.lag.record_progress(position, dead_lettered);
            let queue = self.progress.group().map(|_| Arc::clone(&spec.partition));
            let delays = self.delays_key(lane.spec.id);
            let is_repeated = delays == previous_delays;
            previous_delays.clone_from(&delays);

            targets.push(SampleTarget {
                dead_letters: dead_letter_key.take(),
                retry_ages: self
                    .may_have_retries(id)
                    .then(|| RetryAges::read(&self.env.keys)),
                delays: delays.filter(|_| !is_repeated),
                topic: Arc::clone(&self.env.topic),
                consumer: Arc::clone(&self.env.name),
                partition: id,
                key: spec.key.clone(),
                node: self.env.target.for_key(&spec.key),
                ordinal: queue.is_some().then(|| {
                    let [_, field] = checkpoint_fields(id);
                    (Arc::clone(&spec.checkpoints_key), field)
                }),
                on_pending: queue.map(|p| Box::new(move |n| p.group.lock().set_pending(n)) as _),
                position,
                stats: Arc::clone(&spec.stats),
                lag_tracker: Arc::clone(&lane.lag),
            });
        }

        targets
    }
}

impl fmt::Display for ConsumerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.env.fmt(f)
    }
}
