//! Starts a consumer's threads, applies rebalances to its lanes and runs the shutdown sequence.
//!
//! This file starts threads and handles their exits. `lane_set` has the current lanes, each at a point of its `life`, and
//! `progress` chooses their mode. `rebalance` and `requests` receive the calls of other threads, `flush_task` commits, and
//! `stop` ends the consumer. `state` reports its status, and `name_guard` keeps its name unique in the process.

mod flush_task;
mod lane_set;
mod life;
mod name_guard;
mod progress;
mod rebalance;
pub(crate) mod requests;
mod state;
mod stop;

pub(crate) use self::{
    lane_set::{LaneHandle, LaneSet},
    name_guard::NameGuard,
    progress::Progress,
    state::ConsumerState,
};

use std::{
    collections::BTreeSet,
    fmt,
    ops::Range,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use self::{flush_task::FlushTask, lane_set::NewLane, life::LastStep};
use super::{
    lane::{LaneExit, LaneId, LaneResources, WorkerPool, run_worker},
    queue::{GroupContext, Reclaimer},
};
use crate::{
    background::{ExitSignal, TaskPool, exit_signal},
    base::{
        clock,
        lock::Mutex,
        log,
        thread::{ThreadRole, spawn},
        unwind,
    },
    client::STOP_RETRY_DELAY,
    config::{Commit, StartFrom},
    consumer::{
        lane::is_call_thread,
        leases::{AssignmentCallbacks, spawn_renewer},
        live::run_prober,
        positions::{Flusher, Positions},
    },
    error::{Error, ErrorKind, Result},
    health::liveness_failure,
    metrics::LaneState,
    net::{
        Interrupt,
        signals::{CLOSING, FLUSH, LANE_EXITED, WAKE},
    },
};

/// Starts and stops a consumer's threads.
pub(crate) struct Supervisor {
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
    /// May omit threads that have exited.
    threads: Mutex<Vec<JoinHandle<()>>>,
    tasks: Mutex<Vec<ExitSignal>>,
    /// Whether the consumer failed under `on_error = "fail"`.
    failed: AtomicBool,
    /// Wakes the service that stores the state of lanes.
    reporter: Arc<Interrupt>,
    /// Stops all consumers of the client after such a failure, if there is no `on_fail` hook.
    stop_all: Box<dyn Fn(Error) + Send + Sync>,
    /// Released only after all threads have exited, so that two consumers with one name never
    /// overlap.
    name_guard: Mutex<Option<NameGuard>>,
}

impl Supervisor {
    pub(super) fn new(
        state: ConsumerState,
        name_guard: NameGuard,
        reporter: &Arc<Interrupt>,
        stop_all: Box<dyn Fn(Error) + Send + Sync>,
    ) -> Arc<Self> {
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
            threads: Mutex::default(),
            tasks: Mutex::default(),
            failed: AtomicBool::new(false),
            reporter: Arc::clone(reporter),
            stop_all,
            name_guard: Mutex::new(Some(name_guard)),
        })
    }

    pub(crate) fn state(&self) -> &ConsumerState {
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
        let partition = self.state.partitions.find(partition);
        self.flusher_exit.get().is_some() && partition.is_some_and(|p| p.pending_commit().is_some())
    }

    fn pending_commits(&self) -> BTreeSet<u32> {
        let partitions = 0..self.state.partitions.len();
        partitions.filter(|p| self.has_pending_commit(*p)).collect()
    }

    /// Records that a partition's position will not be committed, unless it needs no commit.
    fn abandon_commit(&self, partition: u32) {
        if self.has_pending_commit(partition) {
            self.state.env.counters.record_uncommitted(partition);
        }
    }

    /// Starts the task that commits, and the workers.
    pub(super) fn start_helpers(
        self: &Arc<Self>,
        flushers: &Arc<TaskPool>,
        reclaimers: &Arc<TaskPool>,
    ) -> Result<()> {
        match &self.state.progress {
            Progress::Positions(positions) if self.state.env.settings.commit != Commit::Never => {
                self.spawn_flusher(flushers, positions)?;
            }
            Progress::Positions(_) | Progress::Live(..) => {}
            Progress::Group(group) => self.spawn_reclaimer(reclaimers, group)?,
        }
        self.spawn_workers()
    }

    /// Starts the assignment task, and the lanes that need no assignment.
    pub(super) fn start_lanes(self: &Arc<Self>) -> Result<()> {
        match self.try_start_lanes() {
            // The first lane can stop the consumer before the last one starts. `wait` or `on_fail` reports the cause.
            Err(e) if e.kind() == ErrorKind::Stopped && self.state.lanes.resources().is_none() => {
                Ok(())
            }
            started => started,
        }
    }

    /// Signals all threads to stop. Does not block.
    pub(crate) fn signal_stop(&self) {
        stop::signal(self);
    }

    /// Waits for the signalled threads for the rest of the shutdown timeout. Does not wait if called
    /// from one of those threads. Returns `true` if the lanes have exited and nothing is left to wait for.
    pub(crate) fn wait_stopped(&self) -> bool {
        let me = thread::current().id();
        let is_own_thread = TaskPool::is_pool_thread()
            || is_call_thread(&self.state.env)
            || self.threads.lock().iter().any(|t| t.thread().id() == me);
        if is_own_thread || self.state.env.target.process().is_forked() {
            return false;
        }
        stop::join(self, self.state.env.begin_stop())
    }

    /// Returns an error if the stop has timed out, or has abandoned a commit or a lease. Call it after `wait_stopped`.
    pub(crate) fn shutdown_error(&self) -> Option<Error> {
        stop::error(self)
    }

    /// Describes the failures of threads that require a process restart.
    pub(crate) fn liveness_failures(&self) -> Vec<String> {
        let env = &self.state.env;
        let mut failures = Vec::new();
        let name = format!("{}/{}", env.topic, env.name);
        for lane in self.state.lanes.all() {
            // Check this first: a lane sets its final state before it exits.
            let has_exited = lane.has_exited();
            failures.extend(liveness_failure(&self.state.status(&lane), has_exited));
        }

        for (thread, ended) in [
            ("positions", &self.flusher_exit),
            ("leases", &self.assignment_exit),
        ] {
            let ended = ended.get().is_some_and(|e| e.wait_until(clock::now()));
            if ended && self.state.lanes.resources().is_some() {
                failures.push(format!("{name}: {thread}: thread exited unexpectedly"));
            }
        }

        let calls = env.counters.abandoned_calls.load(Ordering::Relaxed);
        if calls >= env.max_abandoned_calls() {
            failures.push(format!(
                "{name}: {calls} calls have exceeded handler_timeout and not returned"
            ));
        }
        failures
    }

    /// Stops the consumer at the request of the application, and waits for it.
    pub(super) fn stop(&self) {
        self.state.env.record_stop_call();
        self.signal_stop();
        self.wait_stopped();
    }

    /// Begins the stop that ends a drain. Its `shutdown_timeout` counts from a later `signal_stop`.
    pub(super) fn signal_stop_without_deadline(&self) {
        self.state.env.record_stop_call();
        stop::signal_without_deadline(self);
    }

    fn try_start_lanes(self: &Arc<Self>) -> Result<()> {
        let state = &self.state;
        if !state.env.is_live() {
            self.spawn_assignment(2 * state.env.timeout)?;
        }
        if state.env.reads_all_partitions() {
            for partition in 0..state.partitions.len() {
                self.start_lane(partition.into())?;
            }
        }
        if state.progress.group().is_some() {
            self.start_lane(LaneId::Retry)?;
        }

        self.has_started.store(true, Ordering::Release);
        Ok(())
    }

    /// Starts the task that commits positions.
    fn spawn_flusher(
        self: &Arc<Self>,
        pool: &Arc<TaskPool>,
        positions: &Arc<Positions>,
    ) -> Result<()> {
        let flusher = Flusher::new(
            &self.state.env,
            positions,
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

    /// See [`Consumer::current_as_of`](crate::Consumer::current_as_of).
    pub(super) fn current_as_of(&self) -> Result<Option<Instant>> {
        let ConsumerState {
            env,
            topic,
            progress,
            ..
        } = &self.state;
        let reader = progress.live_reader();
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

    /// Starts a lane, or defers it until the previous one has exited. Does not block and may be called from any thread.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Stopped`] if the consumer is stopping. Also fails if the thread cannot be spawned.
    fn start_lane(self: &Arc<Self>, id: LaneId) -> Result<()> {
        let lane = self.state.lanes.add(id)?;
        lane.map_or(Ok(()), |lane| self.spawn_lane(lane))
    }

    fn spawn_lane(self: &Arc<Self>, new: NewLane) -> Result<()> {
        let NewLane {
            handle: lane,
            resources,
            exit_guard,
        } = new;
        if self.state.progress.positions().is_some() {
            lane.spec.partition.prepare_position();
        }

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
            let ConsumerState {
                progress,
                reservations,
                ..
            } = &this.state;
            let end =
                progress.run_lane(&resources, &lane.spec, this.workers.as_ref(), reservations);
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
    pub(super) fn new_partitions(&self) -> Range<u32> {
        if !self.has_started.load(Ordering::Acquire) {
            return 0..0;
        }

        let state = &self.state;
        // Counting the lanes of a live reader retries those that failed to start.
        let known = if state.env.is_live() {
            state.lanes.len() as u32
        } else {
            state.partitions.len()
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
        self.reporter.set(WAKE);

        // Several lanes and workers can fail before they see the stop signal.
        let has_failed = self.failed.swap(true, Ordering::Relaxed);
        if has_failed {
            return;
        }

        let Some(hook) = &resources.hooks.on_fail else {
            (self.stop_all)(e);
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
        self.state
            .partitions
            .get(partition)
            .position
            .discard_uncommitted();
    }

    /// After a lane exits, releases its partition or starts the next lane for it.
    fn release_or_restart(self: &Arc<Self>, lane: &Arc<LaneHandle>) {
        let mailbox = self.state.lease.mailbox();
        let partition = lane.spec.id.number();
        let (step, next) = self.state.lanes.end(lane);
        if let Some(next) = next {
            let started = next.and_then(|next| self.spawn_lane(next));
            if !self.check_started(partition, &started) {
                mailbox.report_start_failure(partition);
            }
        } else if step == LastStep::Release {
            let until = clock::now() + self.state.env.settings.shutdown_timeout;
            let stored = self.flush_partition(partition, until);
            // A stop finds the finished partitions itself. Do not release if the lease was reacquired
            // and a new lane exists.
            if (stored || clock::now() >= until) && self.state.lanes.get(lane.spec.id).is_none() {
                // The next owner redelivers anything that was not committed in time.
                self.discard_uncommitted(partition);
                mailbox.report_releasable(partition);
            }
        }
        mailbox.notify();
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
