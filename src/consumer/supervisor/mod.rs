//! Starts a consumer's threads, applies rebalances to its lanes and runs the shutdown sequence.
//!
//! This file starts threads and handles their exits. `rebalance` and `services` receive the calls of other threads,
//! `flush_task` commits, and `stop` ends the consumer.
//!
//! | The lane of a leased partition | Becomes so when | After its thread exits |
//! |---|---|---|
//! | Running | The lease is acquired | The lane keeps the lease and reports why, or a stop releases it |
//! | Dismissed | The plan revokes the partition | Its position is committed, and the lease is released |
//! | Lost | The lease is gone, or the handler is stalled | Nothing is committed |
//! | Deferred | The lease is acquired while the previous lane still runs | It has no thread until that lane exits |

mod flush_task;
mod rebalance;
mod services;
mod stop;

use std::{
    collections::BTreeSet,
    fmt,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use self::flush_task::FlushTask;
use super::{
    lane::{Lane, LaneExit, LaneId, LaneResources, LaneSpec, WorkerPool, run_worker},
    lane_set::LaneHandle,
    name_guard::NameGuard,
    ordered::{Flusher, PositionTracker, Positions, ReadPosition, run_prober},
    progress::Progress,
    queue::{GroupContext, GroupReader, Reclaimer},
    state::ConsumerState,
};
use crate::{
    background::{ExitGuard, ExitSignal, TaskPool, exit_signal},
    base::{
        clock,
        lock::Mutex,
        log,
        thread::{ThreadRole, spawn},
        unwind,
    },
    config::{Commit, StartFrom},
    consumer::leases::{AssignmentCallbacks, spawn_renewer},
    error::{Error, ErrorKind, Result},
    metrics::LaneState,
    net::{
        Interrupt,
        signals::{CLOSING, FLUSH, LANE_EXITED},
    },
    services::{Context, RunningConsumer, STOP_RETRY_DELAY},
    wire::Position,
};

/// Starts and stops a consumer's threads.
pub(super) struct Supervisor {
    state: ConsumerState,
    /// Set under `concurrency`.
    workers: Option<Arc<WorkerPool>>,
    /// Whether the first lanes have started. Until then, the topic watcher must not start any.
    has_started: AtomicBool,
    /// Whether a caller has waited for the stop, so that progress which is uncommitted now stays so.
    has_stopped: AtomicBool,
    /// Whether a lane was still running at the shutdown timeout.
    has_timed_out: AtomicBool,
    /// Signals the flusher, the reclaimer of a queue, or the prober of a live reader.
    flush_interrupt: Arc<Interrupt>,
    /// Notified when a requested flush completes.
    flushed: Arc<Interrupt>,
    /// Unset if positions are not persisted.
    flusher_exit: OnceLock<ExitSignal>,
    assignment_exit: OnceLock<ExitSignal>,
    /// Newly assigned partitions whose previous lane has not exited yet.
    deferred: Mutex<BTreeSet<u32>>,
    /// May omit threads that have exited.
    threads: Mutex<Vec<JoinHandle<()>>>,
    tasks: Mutex<Vec<ExitSignal>>,
    /// Whether the consumer failed under `on_error = "fail"`.
    failed: AtomicBool,
    /// Released only after all threads have exited, so that two consumers with one name never
    /// overlap.
    name_guard: Mutex<Option<NameGuard>>,
}

impl Supervisor {
    pub(super) fn new(state: ConsumerState, name_guard: NameGuard) -> Arc<Self> {
        Arc::new(Self {
            workers: state.env.settings.concurrency.map(|_| Arc::default()),
            state,
            has_started: AtomicBool::new(false),
            has_stopped: AtomicBool::new(false),
            has_timed_out: AtomicBool::new(false),
            flush_interrupt: Arc::default(),
            flushed: Arc::default(),
            flusher_exit: OnceLock::new(),
            assignment_exit: OnceLock::new(),
            deferred: Mutex::default(),
            threads: Mutex::default(),
            tasks: Mutex::default(),
            failed: AtomicBool::new(false),
            name_guard: Mutex::new(Some(name_guard)),
        })
    }

    pub(super) fn state(&self) -> &ConsumerState {
        &self.state
    }

    /// Returns the partitions whose processed messages the stop has not committed.
    pub(super) fn uncommitted(&self) -> Vec<LaneId> {
        let mut uncommitted = BTreeSet::new();
        if self.has_stopped.load(Ordering::Relaxed) {
            uncommitted = self.pending_commits();
        }
        uncommitted.extend(&*self.state.env.counters.uncommitted.lock());
        uncommitted.into_iter().map(LaneId::from_number).collect()
    }

    /// Returns whether the flusher has to commit a partition's position.
    fn has_pending_commit(&self, partition: u32) -> bool {
        let Progress::Positions(positions) = &self.state.progress else {
            return false;
        };
        let persists = self.flusher_exit.get().is_some() && partition < self.state.table.len();

        // A reset in progress needs no commit, because its marker is stored in Redis.
        persists
            && self.state.table.uncommitted(partition).is_some()
            && !positions.resets.is_in_progress(partition)
    }

    fn pending_commits(&self) -> BTreeSet<u32> {
        let partitions = 0..self.state.table.len();
        partitions.filter(|p| self.has_pending_commit(*p)).collect()
    }

    /// Records that a partition's position will not be committed, unless it needs no commit.
    fn abandon_commit(&self, partition: u32) {
        if self.has_pending_commit(partition) {
            self.state.env.counters.record_uncommitted(partition);
        }
    }

    /// Starts all threads and background tasks. Fails if the client has had more than `earlier_stops` stops.
    pub(super) fn start(self: &Arc<Self>, context: &Context, earlier_stops: u64) -> Result<()> {
        let state = &self.state;
        let timeout = self.state.env.timeout;
        match &state.progress {
            Progress::Positions(_) if state.env.settings.commit == Commit::Never => {}
            Progress::Positions(positions) => self.spawn_flusher(&context.flushers, positions)?,
            Progress::Group(group) => self.spawn_reclaimer(&context.reclaimers, group)?,
        }

        self.spawn_workers()?;
        context.register(self);
        if context.consumers.stops() != earlier_stops {
            let message = format!("Streams::stop was called during the start ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", message));
        }

        match self.start_lanes(2 * timeout) {
            // The first lane can stop the consumer before the last one starts. `wait` or `on_fail` reports the cause.
            Err(e) if e.kind() == ErrorKind::Stopped && state.lanes.resources().is_none() => Ok(()),
            started => started,
        }
    }

    /// Begins the stop that ends a drain. Its `shutdown_timeout` counts from a later `signal_stop`.
    pub(super) fn signal_stop_without_deadline(&self) {
        self.state.env.record_stop_call();
        stop::signal_without_deadline(self);
    }

    /// Starts the assignment task, and the lanes that need no assignment.
    fn start_lanes(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let state = &self.state;
        if !state.env.is_live() {
            self.spawn_assignment(timeout)?;
        }
        if state.env.reads_all_partitions() {
            for partition in 0..state.table.len() {
                self.start_lane(partition)?;
            }
        }
        if let Some(group) = state.progress.group() {
            self.start_group_lane(LaneId::Retry, group)?;
        }

        self.has_started.store(true, Ordering::Release);
        Ok(())
    }

    /// Starts the task that commits positions.
    fn spawn_flusher(self: &Arc<Self>, pool: &Arc<TaskPool>, positions: &Positions) -> Result<()> {
        let flusher = Flusher::new(
            &self.state.env,
            positions,
            Arc::clone(&self.state.table),
            Arc::clone(&self.state.histories),
            pool.connection(&self.state.env.target, &self.flush_interrupt),
            Arc::clone(&self.flushed),
        );

        let (exit_guard, exit) = exit_signal();
        let _ = self.flusher_exit.set(exit);
        let task = FlushTask {
            supervisor: Arc::clone(self),
            flusher,
            exit_guard: Some(exit_guard),
        };
        self.tasks.lock().push(pool.spawn(self, task)?);
        Ok(())
    }

    /// See [`Consumer::current_as_of`](super::handle::Consumer::current_as_of).
    pub(super) fn current_as_of(&self) -> Result<Option<Instant>> {
        let ConsumerState {
            env,
            topic,
            progress,
            ..
        } = &self.state;
        let reader = match progress {
            Progress::Positions(positions) => positions.live.as_ref(),
            Progress::Group(_) => None,
        };
        let Some(reader) = reader.filter(|_| env.settings.start_from == StartFrom::LatestPerKey)
        else {
            let message = "only a live reader of the latest messages has this time; use `StartFrom::LatestPerKey`";
            return Err(Error::new(ErrorKind::Argument, "current_as_of", message));
        };

        reader.current_as_of(|| {
            let (reader, env, topic) = (Arc::clone(reader), Arc::clone(env), Arc::clone(topic));
            let interrupt = Arc::clone(&self.flush_interrupt);
            self.spawn(ThreadRole::Background("prober"), move || {
                run_prober(&reader, &env, &topic, &interrupt);
            })
        })
    }

    /// Starts a lane for a partition. Does not block and may be called from any thread.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Stopped`] if the partition already has a running lane or the consumer
    /// is stopping. Also fails if the thread cannot be spawned.
    fn start_lane(self: &Arc<Self>, partition: u32) -> Result<()> {
        let positions = match &self.state.progress {
            Progress::Positions(positions) => Arc::clone(positions),
            Progress::Group(group) => {
                return self.start_group_lane(LaneId::Partition(partition), group);
            }
        };

        let Some(mut writer) = self.state.table.writer(partition) else {
            let description = format!("partition {partition} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", description));
        };

        let start = match self.state.table.load(partition) {
            Position { version: 0, .. } => positions.start_of(partition),
            // Resume where the previous lane stopped.
            Position { id, ordinal, .. } => ReadPosition { id, ordinal },
        };
        let (exit_guard, exit) = exit_signal();
        let (lane, resources) = self.state.lanes.add(LaneId::Partition(partition), exit)?;

        // If positions are persisted, the lane replaces this with the stored position.
        writer.store_committed(start.id, start.ordinal);

        let pool = self.workers.clone();
        self.spawn_lane(lane, resources, exit_guard, move |resources, spec| {
            let factory = PositionTracker::factory(&resources.env, &positions, spec, writer, pool);
            Lane::run(resources, spec, factory)
        })
    }

    /// [`start_lane`](Self::start_lane) for the queue modes, including the retry lane.
    fn start_group_lane(self: &Arc<Self>, id: LaneId, group: &Arc<GroupContext>) -> Result<()> {
        if self.state.lanes.is_running(id) {
            let description = format!("partition {id} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", description));
        }

        let (exit_guard, exit) = exit_signal();
        let (lane, resources) = self.state.lanes.add(id, exit)?;
        let group = Arc::clone(group);
        let pool = self.workers.clone();

        self.spawn_lane(lane, resources, exit_guard, move |resources, spec| {
            let factory = GroupReader::factory(&group, spec, pool.as_ref());
            Lane::run(resources, spec, factory)
        })
    }

    fn spawn_lane(
        self: &Arc<Self>,
        lane: Arc<LaneHandle>,
        resources: Arc<LaneResources>,
        exit_guard: ExitGuard,
        run: impl FnOnce(&Arc<LaneResources>, &LaneSpec) -> LaneExit + Send + 'static,
    ) -> Result<()> {
        let topic = self.state.env.topic.to_string();
        let consumer = self.state.env.name.to_string();
        let role = match lane.spec.id {
            LaneId::Retry => ThreadRole::Retries { topic, consumer },
            LaneId::Partition(partition) => ThreadRole::Lane {
                topic,
                consumer,
                partition,
            },
        };

        let this = Arc::clone(self);
        let handle = Arc::clone(&lane);
        let started = self.spawn(role, move || {
            let end = run(&resources, &lane.spec);
            let by_worker = this
                .workers
                .as_ref()
                .and_then(|pool| pool.take_exit(lane.spec.id));
            let end = by_worker.unwrap_or(end);
            let is_by_policy = matches!(end, LaneExit::ByPolicy(_));
            this.on_lane_exit(&lane, end, &resources);
            drop(exit_guard);
            this.flush_interrupt.set(LANE_EXITED);

            // Once the lane counts as exited, a rebalance releases its partition without waiting for a commit.
            if is_by_policy && !lane.is_dismissed() {
                let until = clock::now() + this.state.env.settings.shutdown_timeout;
                this.flush_partition(lane.spec.id.number(), until);
            }
            this.release_or_restart(&lane);
        });

        started.inspect_err(|_| {
            self.state.lanes.remove(&handle);
            self.flush_interrupt.set(LANE_EXITED);
        })
    }

    /// Spawns the threads of the worker pool, if there is one.
    fn spawn_workers(self: &Arc<Self>) -> Result<()> {
        let Some(pool) = &self.workers else {
            return Ok(());
        };
        let Some(resources) = self.state.lanes.resources() else {
            return Ok(());
        };

        for index in 0..self.state.env.settings.concurrency.unwrap_or(0) {
            let this = Arc::clone(self);
            let pool = Arc::clone(pool);
            let resources = Arc::clone(&resources);
            let role = ThreadRole::Worker {
                topic: self.state.env.topic.to_string(),
                consumer: self.state.env.name.to_string(),
                index,
            };
            self.spawn(role, move || {
                run_worker(&pool, index, &resources, |e| this.fail(e, &resources));
            })?;
        }
        Ok(())
    }

    /// Starts the task that manages pending entries.
    fn spawn_reclaimer(
        self: &Arc<Self>,
        pool: &Arc<TaskPool>,
        group: &Arc<GroupContext>,
    ) -> Result<()> {
        let state = &self.state;
        let this = Arc::clone(self);
        let reclaimer = Reclaimer::new(
            Arc::clone(group),
            Arc::clone(&state.topic),
            Arc::clone(&state.lease),
            self.workers.clone(),
            pool.connection(&state.env.target, &self.flush_interrupt),
            move || this.is_closing() && this.state.lanes.wait_all_exited(clock::now()),
        );
        self.tasks.lock().push(pool.spawn(self, reclaimer)?);
        Ok(())
    }

    /// Returns the partitions that were added to the topic and are not read yet.
    fn new_partitions(&self) -> Range<u32> {
        if !self.has_started.load(Ordering::Acquire) {
            return 0..0;
        }

        let state = &self.state;
        // Counting the lanes of a live reader retries those that failed to start.
        let known = if state.env.is_live() {
            state.lanes.len() as u32
        } else {
            state.table.len()
        };
        known..state.topic.readable()
    }

    /// Returns the leased partitions whose lane has not exited.
    fn running_partitions(&self) -> BTreeSet<u32> {
        let ConsumerState { env, lanes, .. } = &self.state;
        lanes.partitions_where(|lane| !env.is_work_queue() && !lane.is_lost() && !lane.has_exited())
    }

    fn is_closing(&self) -> bool {
        self.flush_interrupt.bits() & CLOSING != 0
    }

    /// Records why a lane exited and propagates a failure.
    fn on_lane_exit(&self, lane: &Arc<LaneHandle>, end: LaneExit, resources: &LaneResources) {
        let spec = &lane.spec;
        match end {
            LaneExit::Stopped => {
                // A sample in flight would count as unread what the next owner has processed and trimmed.
                spec.stats.set_read_ordinal(None);
                spec.stats.set_state(LaneState::Stopped, "");
            }
            LaneExit::ByPolicy(cause) => {
                spec.stats.stop_after_failure(&cause);
                log::warn!("partition stopped: {cause} (event=partition_stopped {spec})");
            }
            LaneExit::Failed(e) => {
                let cause = unwind::safe_to_string(&e);
                spec.stats.stop_after_failure(&cause);
                self.fail(e, resources);
            }
        }
    }

    /// Stops this consumer and calls its `on_fail` hook, or else stops all consumers.
    fn fail(&self, e: Error, resources: &LaneResources) {
        // The process may exit before the next regular report.
        resources.consumers.report_now();

        // Several lanes and workers can fail before they see the stop signal.
        let has_failed = self.failed.swap(true, Ordering::Relaxed);
        if has_failed {
            return;
        }

        let Some(hook) = &resources.hooks.on_fail else {
            resources.consumers.fail(e);
            return;
        };

        let cause = unwind::safe_to_string(&e);
        log::error!("consumer failed, stopping: {cause} (event=consumer_failed {self})");
        self.signal_stop();
        if let Err(cause) = unwind::catch(|| hook(&e)) {
            log::error!("on_fail hook panicked: {cause} (event=panicked {self})");
        }
    }

    /// Discards the uncommitted position of a partition that this instance no longer owns, even if
    /// its handler is still running.
    fn discard_uncommitted(&self, partition: u32) {
        let position = self.state.table.load(partition);
        self.state.table.mark_committed(partition, position.version);
    }

    /// After a lane exits, releases its partition or starts the next lane for it.
    fn release_or_restart(self: &Arc<Self>, lane: &Arc<LaneHandle>) {
        let dismissed = self.state.lanes.mark_exited(lane);
        let mailbox = self.state.lease.mailbox();
        let LaneId::Partition(p) = lane.spec.id else {
            mailbox.notify();
            return;
        };

        // Hold the lock so that a concurrent revocation either sees the new lane or cancels it.
        let mut deferred = self.deferred.lock();
        let was_deferred = deferred.remove(&p);
        let next = if was_deferred {
            Some(self.start_or_defer(p, &mut deferred))
        } else {
            None
        };
        drop(deferred);

        if let Some(result) = next {
            if !self.check_started(p, &result) {
                mailbox.mark_start_failed(p);
            }
        } else if dismissed && !lane.is_lost() {
            let until = clock::now() + self.state.env.settings.shutdown_timeout;
            let stored = self.flush_partition(p, until);
            // A stop finds the finished partitions itself. Do not release if the lease was reacquired
            // and a new lane exists.
            if (stored || clock::now() >= until) && self.state.lanes.get(lane.spec.id).is_none() {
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
        if self.state.lanes.is_running(LaneId::Partition(partition)) {
            deferred.insert(partition);
            return Ok(());
        }
        // The previous lane may have exited between the two checks.
        self.start_lane(partition)
    }

    /// Reports a failed lane start, unless the consumer is stopping. Returns `true` on success.
    fn check_started(&self, partition: u32, result: &Result<()>) -> bool {
        if let Err(e) = result
            && self.state.lanes.resources().is_some()
        {
            self.state.lease.mailbox().set_start_error(e);
            log::error!(
                "cannot start lane: {e} (event=thread_spawn_failed {self} partition={partition})"
            );
        }
        result.is_ok()
    }

    /// Flushes until the partition's position is committed. Returns `false` on timeout or shutdown.
    fn flush_partition(&self, partition: u32, until: Instant) -> bool {
        let mut next_request = clock::now();
        loop {
            let wakes = self.flushed.wakes();
            if !self.has_pending_commit(partition) {
                return true;
            }

            let now = clock::now();
            if now >= until || self.is_closing() {
                return false;
            }

            // A flush that was already running can end without this position. The requested one follows it.
            if now >= next_request {
                self.flush_interrupt.set(FLUSH);
                next_request = now + STOP_RETRY_DELAY;
            }
            self.flushed.wait(wakes, until.min(next_request));
        }
    }

    /// Starts the assignment task and waits for its first round, which starts the lanes.
    ///
    /// # Errors
    ///
    /// Returns permanent errors only. The task retries transient ones.
    fn spawn_assignment(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let this = Arc::clone(self);
        let (sender, first_result) = crossbeam_channel::bounded(1);
        let task = spawn_renewer(
            &self.state.lease,
            AssignmentCallbacks {
                lanes: Arc::new(this),
                on_started: Some(Box::new(move |result| {
                    let _ = sender.try_send(result);
                })),
            },
        )?;
        let _ = self.assignment_exit.set(task.clone());
        self.tasks.lock().push(task);

        match first_result.recv_timeout(timeout) {
            Ok(Err(e)) if !e.is_retryable() => Err(e),
            _ => Ok(()),
        }
    }

    fn spawn(&self, role: ThreadRole, f: impl FnOnce() + Send + 'static) -> Result<()> {
        let label = format!("{self} thread={role}");
        let thread = spawn(role, move || {
            // Also catches panics from dropping the user closures that `f` owns.
            if let Err(cause) = unwind::catch(f) {
                log::error!("consumer thread panicked: {cause} (event=panicked {label})");
            }
        })?;
        let mut threads = self.threads.lock();

        // Prevents the list from growing with every rebalance.
        threads.retain(|t| !t.is_finished());
        threads.push(thread);
        Ok(())
    }
}

impl fmt::Display for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.state.fmt(f)
    }
}
