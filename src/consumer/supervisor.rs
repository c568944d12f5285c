//! The consumer supervisor: shared state, thread management and shutdown.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    ShutdownReport,
    group::{AckTracker, GroupContext, Reclaimer},
    lane::{LOST, LaneConfig, LaneExit, LaneSpec, PAUSE, RETRIES},
    lanes::{ExitGuard, ExitSignal, LaneHandle, LaneResources, LaneSet, LaneTotals, exit_signal},
    ordered::{CommittedPosition, FLUSH, FlushSchedule, Flusher, PositionTracker, Resets},
};
use crate::{
    assignment::{Assignor, Ownership, ReadFault},
    error::{Error, ErrorKind, Result},
    health::{PartitionStatus, SampleTarget},
    metrics::{ConsumerCounters, LaneState},
    net::{Connection, Interrupt, STOP, Target, supervise},
    position::{Position, PositionTable},
    runtime::{clock, log, thread::spawn_consumer, unwind},
    streams::NameGuard,
    topic::PartitionCount,
};

/// Signals the flusher that the lanes are shutting down.
const CLOSING: u32 = 1 << 2;
/// A requested flush is requested again if it has not completed after this time.
const FLUSH_RETRY: Duration = Duration::from_secs(1);
/// Delay after a flush that left positions uncommitted.
const FLUSH_PAUSE: Duration = Duration::from_millis(50);
/// The time within which lanes with cooperative handlers normally exit.
const PROMPT_EXIT: Duration = Duration::from_millis(10);
/// Extra time beyond the shutdown timeout for background threads to exit.
const GRACE: Duration = Duration::from_millis(500);

/// State shared by a consumer's threads and handles.
pub(crate) struct Supervisor {
    pub(super) topic: Arc<str>,
    pub(super) name: Arc<str>,
    /// The server that stores the topic.
    pub(super) target: Arc<Target>,
    /// The topic's current partition count.
    pub(super) partitions: Arc<PartitionCount>,
    /// Positions of the partitions known to this consumer.
    pub(super) table: Arc<PositionTable>,
    pub(super) resets: Arc<Resets>,
    pub(super) lanes: LaneSet,
    pub(super) shutdown_timeout: Duration,
    /// The time of the first stop request, from which the shutdown timeout counts.
    pub(super) stop_requested_at: OnceLock<Instant>,
    /// Whether the shutdown timeout warning was logged.
    pub(super) timeout_logged: AtomicBool,
    /// The constant fields of every [status](Self::status).
    pub(super) status: PartitionStatus,
    pub(super) flush_interrupt: Arc<Interrupt>,
    /// Notified when a requested flush completes.
    pub(super) flushed: Arc<Interrupt>,
    /// Start positions for partitions without a stored position.
    pub(super) start_positions: Mutex<Vec<CommittedPosition>>,
    /// Consumer group state (queue modes only).
    pub(super) group: Option<Arc<GroupContext>>,
    /// Every instance reads every partition, and the lease only records membership.
    pub(super) is_work_queue: bool,
    /// Unset if positions are not persisted.
    pub(super) flusher: OnceLock<ExitSignal>,
    /// The partition assignment strategy.
    pub(super) assignor: Assignor,
    /// Signals the exit of the assignment thread.
    pub(super) assignor_exit: OnceLock<ExitSignal>,
    /// Newly assigned partitions whose previous lane has not exited yet.
    pub(super) deferred: Mutex<BTreeSet<u32>>,
    pub(super) counters: Arc<ConsumerCounters>,
    pub(super) max_in_flight: Option<u32>,
    pub(super) max_partitions: Option<u32>,
    /// `(modulo, remainder)`: this instance only takes partitions where `p % modulo == remainder`.
    pub(super) partition_filter: (u32, u32),
    /// How long a handler call may run before it counts as stalled. Zero disables the check.
    pub(super) stalled: Duration,
    pub(super) hand_over_when_stalled: bool,
    /// May omit threads that have exited.
    pub(super) threads: Mutex<Vec<JoinHandle<()>>>,
    /// Whether the consumer failed under `OnError: Fail`.
    pub(super) failed: AtomicBool,
    /// Partitions whose final position could not be committed.
    pub(super) uncommitted: Mutex<Vec<u32>>,
    /// Released only after all threads have exited, so that two consumers with one name never
    /// overlap.
    pub(super) guard: Mutex<Option<NameGuard>>,
}

impl Supervisor {
    pub(super) fn spawn_flusher(
        self: &Arc<Self>,
        mut flusher: Flusher,
        schedule: FlushSchedule,
    ) -> Result<()> {
        let running = Arc::clone(self);
        let (exit_guard, exit) = exit_signal();
        let _ = self.flusher.set(exit);
        self.spawn("positions".into(), move || {
            let label = format_args!("{running} thread=positions");
            supervise(label, &running.flush_interrupt, || {
                flusher.run(schedule, CLOSING)
            });
            // Keep committing at the normal interval while slow handlers finish, because the
            // process may be killed first. Reserve a tenth of the timeout for the final flush.
            let until = clock::now() + running.shutdown_timeout.mul_f64(0.9);
            let interval = schedule.commits.then_some(schedule.interval);
            let mut pause = interval.map_or(running.shutdown_timeout, |i| i.min(PROMPT_EXIT));
            while !running
                .lanes
                .wait_all_exited(until.min(clock::now() + pause))
                && clock::now() < until
            {
                flusher.flush_all();
                pause = interval.unwrap_or(running.shutdown_timeout);
            }
            let uncommitted = flusher.flush_all();
            if !uncommitted.is_empty() {
                log::warn!(
                    "stopped without committing all positions, some messages will be \
                     redelivered (event=final_commit_failed {running} partitions={uncommitted:?})"
                );
            }
            *running.uncommitted.lock() = uncommitted;
            drop(exit_guard);
            running.assignor.mailbox().notify();
        })
    }

    /// Starts a lane for a partition. Does not block and may be called from any thread.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Stopped`] if the partition already has a running lane or the consumer
    /// is stopping. Also fails if the thread cannot be spawned.
    pub(crate) fn start_lane(self: &Arc<Self>, partition: u32) -> Result<()> {
        if let Some(group) = &self.group {
            return self.start_group_lane(partition, group);
        }
        let Some(mut writer) = self.table.writer(partition) else {
            let description = format!("partition {partition} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", description));
        };
        let start = match self.table.load(partition) {
            Position { version: 0, .. } => {
                self.start_positions.lock().get(partition as usize).copied()
            }
            // Resume where the previous lane stopped.
            Position { id, ordinal, .. } => Some(CommittedPosition { id, ordinal }),
        };
        let (exit_guard, exit) = exit_signal();
        let (lane, resources) = self.lanes.add(partition, exit)?;
        // If positions are persisted, the lane replaces this with the stored position.
        let start = start.unwrap_or_default();
        writer.store_committed(start.id, start.ordinal);
        let name = format!("lane{partition}-{}", self.topic);
        self.spawn_lane(name, lane, resources, exit_guard, |plan, spec| {
            super::lane::Lane::run(plan, spec, PositionTracker::factory(plan, spec, writer))
        })
    }

    /// [`start_lane`](Self::start_lane) for the queue modes, including the retry lane.
    fn start_group_lane(self: &Arc<Self>, number: u32, group: &Arc<GroupContext>) -> Result<()> {
        if self.lanes.is_running(number) {
            let description = format!("partition {number} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", description));
        }
        let (exit_guard, exit) = exit_signal();
        let (lane, resources) = self.lanes.add(number, exit)?;
        let name = match number {
            RETRIES => format!("retries-{}", self.topic),
            partition => format!("lane{partition}-{}", self.topic),
        };
        let group = Arc::clone(group);
        self.spawn_lane(name, lane, resources, exit_guard, move |plan, spec| {
            super::lane::Lane::run(plan, spec, AckTracker::factory(&group, spec))
        })
    }

    fn spawn_lane(
        self: &Arc<Self>,
        name: String,
        lane: Arc<LaneHandle>,
        resources: Arc<LaneResources>,
        exit_guard: ExitGuard,
        run: impl FnOnce(&Arc<LaneConfig>, &LaneSpec) -> LaneExit + Send + 'static,
    ) -> Result<()> {
        let (running, handle) = (Arc::clone(self), Arc::clone(&lane));
        let started = self.spawn(name, move || {
            let end = run(&resources.config, &lane.spec);
            running.on_lane_exit(&lane, end, &resources);
            drop(exit_guard);
            running.release_or_restart(&lane);
        });
        started.inspect_err(|_| self.lanes.remove(&handle))
    }

    /// Spawns the thread that manages pending entries.
    pub(super) fn spawn_reclaimer(self: &Arc<Self>, mut reclaimer: Reclaimer) -> Result<()> {
        let running = Arc::clone(self);
        self.spawn("claims".into(), move || {
            let interrupt = &running.flush_interrupt;
            let is_done =
                || interrupt.bits() & CLOSING != 0 && running.lanes.wait_all_exited(clock::now());
            supervise(format_args!("{running} thread=claims"), interrupt, || {
                reclaimer.run(is_done)
            });
        })
    }

    /// Returns the server that stores the topic.
    pub(crate) fn target(&self) -> &Arc<Target> {
        &self.target
    }

    pub(crate) fn has_new_partitions(&self) -> bool {
        self.table.len() < self.partitions.readable()
    }

    /// Adds the topic's new partitions, which are read from the beginning. Blocks for a few round
    /// trips.
    ///
    /// # Errors
    ///
    /// Fails on a Redis error or if a thread cannot be spawned. The caller should retry.
    pub(crate) fn add_partitions(
        self: &Arc<Self>,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<()> {
        let added = self.table.len()..self.partitions.readable();
        let Some(resources) = self.lanes.resources().filter(|_| !added.is_empty()) else {
            return Ok(());
        };
        let starts = if let Some(group) = &self.group {
            let seats = added
                .clone()
                .map(|p| (p, resources.specs.for_partition(p).key));
            group.create_groups_for_added(connection, seats)?;
            vec![CommittedPosition::default(); added.len()]
        } else if self.flusher.get().is_some() {
            super::ordered::extend(connection, &resources.config.store, added.clone(), timeout)?
        } else {
            vec![CommittedPosition::default(); added.len()]
        };
        if self.is_work_queue {
            // Start the lanes before growing the table, so that a failed start is retried.
            let missing = added.clone().filter(|p| !self.lanes.is_running(*p));
            missing.into_iter().try_for_each(|p| self.start_lane(p))?;
        }
        log::info!(
            "the topic has grown, reading new partitions from the beginning \
             (event=partitions_added {self} partitions={added:?})"
        );
        self.start_positions.lock().extend(starts);
        self.table.grow(added.end);
        self.assignor.mailbox().request_renewal();
        Ok(())
    }

    /// Records why a lane exited and propagates a failure.
    fn on_lane_exit(&self, lane: &Arc<LaneHandle>, end: LaneExit, resources: &LaneResources) {
        let spec = &lane.spec;
        match end {
            LaneExit::Stopped => {
                let cause = lane.yield_reason().unwrap_or_default();
                spec.stats.set_state(LaneState::Stopped, cause);
            }
            LaneExit::ByPolicy(cause) => {
                spec.stats.set_state(LaneState::Stopped, &cause);
                log::warn!("partition stopped: {cause} (event=partition_stopped {spec})");
            }
            LaneExit::Failed(e) => {
                spec.stats
                    .set_state(LaneState::Stopped, &unwind::safe_to_string(&e));
                match &resources.on_fail {
                    None => resources.streams.fail(e),
                    // Several lanes can fail before they see the stop signal. Call the hook only
                    // once.
                    Some(hook) if !self.failed.swap(true, Ordering::Relaxed) => {
                        log::error!(
                            "consumer failed, stopping: {e} (event=consumer_failed {self})"
                        );
                        self.signal_stop();
                        if let Err(cause) = unwind::catch(|| hook(&e)) {
                            log::error!(
                                "on_fail hook panicked: {cause} (event=on_fail_panicked {self})"
                            );
                        }
                    }
                    Some(_) => {}
                }
            }
        }
    }

    /// Discards the uncommitted position of a partition that this instance no longer owns, even if
    /// its handler is still running.
    fn discard_uncommitted(&self, partition: u32) {
        let position = self.table.load(partition);
        self.table.mark_committed(partition, position.version);
    }

    /// After a lane exits, releases its partition or starts the next lane for it.
    fn release_or_restart(self: &Arc<Self>, lane: &Arc<LaneHandle>) {
        let dismissed = self.lanes.mark_exited(lane);
        let (mailbox, p) = (self.assignor.mailbox(), lane.spec.partition);
        // Hold the lock so that a concurrent revocation either sees the new lane or cancels it.
        let mut deferred = self.deferred.lock();
        let next = deferred
            .remove(&p)
            .then(|| self.start_or_defer(p, &mut deferred));
        drop(deferred);
        if let Some(result) = next {
            if !self.check_started(p, &result) {
                mailbox.mark_start_failed(p);
            }
        } else if dismissed && lane.spec.interrupt.bits() & LOST == 0 {
            let until = clock::now() + self.shutdown_timeout;
            let stored = self.flush_partition(p, until);
            // Do not release during shutdown, which releases everything after the final flush. Do
            // not release if the lease was reacquired and a new lane exists.
            if (stored || clock::now() >= until) && self.lanes.get(p).is_none() {
                // The next owner redelivers anything that was not committed in time.
                self.discard_uncommitted(p);
                mailbox.mark_releasable(p);
            }
        }
        mailbox.notify();
    }

    /// Starts a lane for an assigned partition, or defers it until the previous lane exits.
    fn start_or_defer(
        self: &Arc<Self>,
        partition: u32,
        deferred: &mut BTreeSet<u32>,
    ) -> Result<()> {
        if self.start_lane(partition).is_ok() {
            return Ok(());
        }
        if self.lanes.is_running(partition) {
            deferred.insert(partition);
            return Ok(());
        }
        // The previous lane may have exited between the two checks.
        self.start_lane(partition)
    }

    /// Logs a failed lane start, unless the consumer is stopping. Returns `true` on success.
    fn check_started(&self, partition: u32, result: &Result<()>) -> bool {
        if let Err(e) = result
            && self.lanes.resources().is_some()
        {
            log::error!(
                "cannot start lane: {e} (event=lane_start_failed {self} partition={partition})"
            );
        }
        result.is_ok()
    }

    /// Flushes until the partition's position is committed. Returns `false` on timeout or shutdown.
    fn flush_partition(&self, partition: u32, until: Instant) -> bool {
        let persists = self.flusher.get().is_some() && partition < self.table.len();
        // A reset in progress needs no commit, because its marker is stored in Redis.
        let unstored = || {
            self.table.uncommitted(partition).is_some() && !self.resets.is_in_progress(partition)
        };
        let closing = || self.flush_interrupt.bits() & CLOSING != 0;
        while persists && unstored() {
            if clock::now() >= until || closing() {
                return false;
            }
            let ownership = self.flushed.wakes();
            self.flush_interrupt.set(FLUSH);
            self.flushed
                .wait(ownership, until.min(clock::now() + FLUSH_RETRY));
            if unstored() {
                self.flushed.pause(FLUSH_PAUSE);
            }
        }
        true
    }

    /// Spawns the assignment thread and waits for its first round, which starts the lanes.
    ///
    /// # Errors
    ///
    /// Returns permanent errors only. The thread retries transient ones.
    pub(super) fn spawn_assignor(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let running = Arc::clone(self);
        let (exit_guard, exit) = exit_signal();
        let (sender, first_result) = crossbeam_channel::bounded(1);
        let _ = self.assignor_exit.set(exit);
        self.spawn("leases".into(), move || {
            let lanes: &dyn crate::assignment::RebalanceListener = &running;
            let mut exit_guard = Some(exit_guard);
            // Only the first result is received.
            running.assignor.run(
                lanes,
                |result| drop(sender.try_send(result)),
                || drop(exit_guard.take()),
            );
        })?;
        match first_result.recv_timeout(timeout) {
            Ok(Err(e)) if !e.is_retryable() => Err(e),
            _ => Ok(()),
        }
    }

    fn spawn(&self, name: String, f: impl FnOnce() + Send + 'static) -> Result<()> {
        let label = format!("{self} thread={name}");
        let thread = spawn_consumer(name, move || {
            // Also catches panics from dropping the user closures that `f` owns.
            if let Err(cause) = unwind::catch(f) {
                log::error!(
                    "consumer thread panicked: {cause} (event=consumer_thread_panicked {label})"
                );
            }
        });
        let thread = thread.map_err(|e| Error::io("start a thread", e))?;
        let mut threads = self.threads.lock();
        // Prevents the list from growing with every rebalance.
        threads.retain(|t| !t.is_finished());
        threads.push(thread);
        Ok(())
    }

    /// Signals all threads to stop. Does not block.
    pub(crate) fn signal_stop(&self) {
        if self.target().process().is_forked() {
            return;
        }
        self.stop_requested_at.get_or_init(clock::now);
        self.lanes.stop_all();
        self.flush_interrupt.set(CLOSING);
        self.assignor.mailbox().close();
    }

    /// Stops all threads and waits for up to the shutdown timeout. Does not wait if called from one
    /// of those threads.
    pub(crate) fn stop(&self) -> ShutdownReport {
        self.signal_stop();
        self.wait_stopped()
    }

    /// Waits for the signalled threads for the rest of the shutdown timeout.
    pub(crate) fn wait_stopped(&self) -> ShutdownReport {
        let me = thread::current().id();
        let is_own_thread = self.threads.lock().iter().any(|t| t.thread().id() == me);
        if !is_own_thread && !self.target().process().is_forked() {
            let requested_at = *self.stop_requested_at.get_or_init(clock::now);
            self.join(requested_at + self.shutdown_timeout);
        }
        ShutdownReport {
            positions: (0..self.table.len())
                .map(|p| self.table.load(p).id)
                .collect(),
            uncommitted: self.uncommitted.lock().clone(),
            still_running: self
                .lanes
                .all()
                .iter()
                .filter(|lane| lane.state() != LaneState::Stopped)
                .map(|lane| lane.spec.partition)
                .collect(),
        }
    }

    fn join(&self, until: Instant) {
        let lanes_ended = self.lanes.wait_all_exited(until);
        if let Some(flusher) = self.flusher.get().filter(|f| !f.wait_until(until)) {
            // The flusher may be blocked on an unresponsive server.
            self.flush_interrupt.abort(STOP);
            flusher.wait_until(clock::now() + GRACE);
        }
        if self.group.is_some() {
            // Stops the reclaimer; no in-flight entries need refreshing any more.
            self.flush_interrupt.abort(STOP);
        }
        let release = clock::now() + GRACE;
        if let Some(assignor_exit) = self.assignor_exit.get().filter(|c| !c.wait_until(release)) {
            // The server is unresponsive. Let the leases expire instead.
            self.assignor.mailbox().abort();
            assignor_exit.wait_until(clock::now() + GRACE);
        }
        if lanes_ended {
            // Join outside the lock: an exiting lane may drop a consumer handle, which takes it.
            let threads = std::mem::take(&mut *self.threads.lock());
            if !threads.is_empty() {
                let LaneTotals {
                    handled,
                    skipped,
                    dead_lettered,
                    ..
                } = self.lanes.totals();
                log::info!(
                    "consumer stopped (event=consumer_stopped {self} handled={handled} \
                     skipped={skipped} dead_letters={dead_lettered})"
                );
            }
            for thread in threads {
                let _ = thread.join(); // Panics were logged where they were caught.
            }
            drop(self.guard.lock().take());
            return;
        }
        if self.timeout_logged.swap(true, Ordering::Relaxed) {
            return;
        }
        let threads = self.threads.lock();
        let stuck: Vec<_> = threads
            .iter()
            .filter(|t| !t.is_finished())
            .filter_map(|t| t.thread().name())
            .collect();
        log::warn!(
            "stopped after {:.1} s with handlers still running, their messages will be \
             redelivered (event=shutdown_timed_out {self} threads={stuck:?})",
            self.shutdown_timeout.as_secs_f64()
        );
    }

    /// Returns the partition owners as of the last renewal.
    pub(crate) fn ownership(&self) -> Ownership {
        let mut ownership = self.assignor.mailbox().ownership();
        if self.is_work_queue {
            ownership.owned = (0..self.table.len()).collect(); // Every member reads every partition.
        }
        ownership
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = PartitionStatus> {
        self.lanes.all().into_iter().map(|lane| self.status(&lane))
    }

    fn is_stalled(&self, lane: &LaneHandle) -> bool {
        let limit = self.stalled.as_millis() as u64;
        limit > 0 && lane.spec.stats.in_call_ms().is_some_and(|ms| ms > limit)
    }

    /// Returns the in-memory position, or the default in the queue modes.
    pub(super) fn position(&self, partition: u32) -> Position {
        match &self.group {
            None => self.table.load(partition),
            Some(_) => Position::default(),
        }
    }

    /// Samples each lane's progress and logs stalled handlers, once per stall.
    pub(crate) fn sample_progress(&self) {
        for lane in self.lanes.all() {
            let spec = &lane.spec;
            let is_stalled = self.is_stalled(&lane);
            if !lane.stalled.swap(is_stalled, Ordering::Relaxed) && is_stalled {
                log::error!(
                    "handler has not returned for {} s (StalledSeconds) and blocks its \
                     partition (event=handler_stalled {spec})",
                    self.stalled.as_secs()
                );
            }
            let dead_lettered = spec.stats.dead_lettered.load(Ordering::Relaxed);
            lane.lag
                .record_progress(self.position(spec.partition), dead_lettered);
        }
    }

    /// Returns the streams that the lag sampler should query.
    pub(crate) fn sample_targets(&self) -> Vec<SampleTarget> {
        let resources = self.lanes.resources();
        let mut dead_letter_key = resources.map(|o| o.config.store.dead_letters_key().into());
        let to_target = |lane: &Arc<LaneHandle>| {
            let spec = &lane.spec;
            SampleTarget {
                dead_letters: dead_letter_key.take(),
                topic: Arc::clone(&self.topic),
                consumer: Arc::clone(&self.name),
                partition: spec.partition,
                key: spec.key.clone(),
                node: Arc::clone(&self.target),
                group: self.group.clone(),
                position: self.position(spec.partition),
                monitor: Arc::clone(&spec.stats),
                lag_tracker: Arc::clone(&lane.lag),
            }
        };
        self.lanes.all().iter().map(to_target).collect()
    }

    /// Returns `false` after a requested stop. A consumer stopped by its error policy still counts
    /// as started.
    pub(crate) fn is_started(&self) -> bool {
        let failed = |lane: &Arc<LaneHandle>| !lane.spec.stats.reason().is_empty();
        self.lanes.resources().is_some() || self.lanes.all().iter().any(failed)
    }

    pub(super) fn status(&self, lane: &LaneHandle) -> PartitionStatus {
        let spec = &lane.spec;
        let m = &spec.stats;
        // A lane in a blocking read only sees the pause when the read returns.
        let paused = spec.interrupt.bits() & PAUSE != 0 && m.state() == LaneState::Running;
        let mut status = PartitionStatus {
            partition: spec.partition,
            state: if paused { LaneState::Paused } else { m.state() },
            reason: m.reason(),
            in_state: Duration::from_millis(m.in_state_ms()),
            stopped_by_conflict: m.state() == LaneState::Stopped && lane.yield_reason().is_some(),
            position: self.position(spec.partition),
            handled: m.handled.load(Ordering::Relaxed),
            skipped: m.skipped.load(Ordering::Relaxed),
            dead_lettered: m.dead_lettered.load(Ordering::Relaxed),
            dead_letters_trimmed: m.dead_letters_evicted.load(Ordering::Relaxed),
            retried: m.retried.load(Ordering::Relaxed),
            late: m.late_acks.load(Ordering::Relaxed),
            pending: self.group.as_ref().and_then(|g| g.pending(spec.partition)),
            failures: m.failures.load(Ordering::Relaxed),
            filtered: m.filtered.load(Ordering::Relaxed),
            connects: m.connects.load(Ordering::Relaxed),
            gaps: m.gaps.load(Ordering::Relaxed),
            lost: m.lost.load(Ordering::Relaxed),
            unknown_gaps: m.unsized_gaps.load(Ordering::Relaxed),
            since_gap: m.since_gap_ms().map(Duration::from_millis),
            handler_elapsed: m.in_call_ms().map(Duration::from_millis),
            attempt: m.attempt(),
            ..self.status.clone()
        };
        if spec.partition == RETRIES {
            status.unhealthy_behind = Duration::ZERO; // All instances share the retry stream.
        }
        if self.group.is_none() && self.table.uncommitted(spec.partition).is_some() {
            status
                .commit_error
                .clone_from(&self.counters.commit_error.lock());
        }
        lane.lag.fill_status(m, &mut status);
        if status.state == LaneState::Running {
            // Exclude time in which the lane could not advance, such as a pause.
            status.behind_for = status.behind_for.map(|t| t.min(status.in_state));
        }
        status
    }
}

impl crate::assignment::RebalanceListener for Arc<Supervisor> {
    fn partitions(&self) -> u32 {
        if self.is_work_queue {
            0
        } else {
            self.table.len()
        }
    }

    fn on_assigned(&self, partition: u32) -> bool {
        // Holds the lock so that a lane exiting concurrently is not missed.
        let result = self.start_or_defer(partition, &mut self.deferred.lock());
        self.check_started(partition, &result)
    }

    fn on_revoked(&self, partition: u32) -> bool {
        let deferred = self.deferred.lock().remove(&partition);
        let runs = self.lanes.dismiss(partition, STOP);
        runs && !deferred
    }

    fn on_lost(&self, partition: u32) {
        self.deferred.lock().remove(&partition);
        self.lanes.dismiss(partition, STOP | LOST);
        self.discard_uncommitted(partition);
    }

    fn on_yielded(&self, partition: u32, cause: String) {
        self.deferred.lock().remove(&partition);
        self.lanes.yield_partition(partition, cause);
        self.discard_uncommitted(partition);
    }

    fn stalled(&self) -> BTreeSet<u32> {
        let on = self.hand_over_when_stalled;
        self.lanes
            .partitions_where(|lane| on && self.is_stalled(lane))
    }

    fn faults(&self) -> BTreeMap<u32, ReadFault> {
        let failing = self.lanes.partitions_where(|lane| {
            let spec = &lane.spec;
            let is_leased = !self.is_work_queue && spec.partition != RETRIES;
            // A paused or ended lane does not retry, so its state may be outdated.
            is_leased
                && spec.stats.cannot_read()
                && spec.interrupt.bits() & PAUSE == 0
                && !lane.has_exited()
        });
        let fault = |p| {
            let lane = self.lanes.get(p)?;
            if lane.spec.stats.is_connecting.load(Ordering::Relaxed) {
                Some((p, ReadFault::Connect))
            } else {
                Some((p, ReadFault::Other))
            }
        };
        failing.into_iter().filter_map(fault).collect()
    }

    fn running(&self) -> BTreeSet<u32> {
        let is_leased =
            |lane: &Arc<LaneHandle>| !self.is_work_queue && lane.spec.partition != RETRIES;
        self.lanes
            .partitions_where(|lane| is_leased(lane) && !lane.has_exited())
    }

    fn lost_but_running(&self) -> BTreeSet<u32> {
        self.lanes
            .partitions_where(|lane| lane.spec.interrupt.bits() & LOST != 0 && !lane.has_exited())
    }

    fn all_done(&self) -> bool {
        let now = clock::now();
        self.lanes.wait_all_exited(now) && self.flusher.get().is_none_or(|f| f.wait_until(now))
    }
}

impl fmt::Display for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.name)
    }
}
