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
    Stopped,
    lanes::{Alive, Ended, Lane, Lanes, Outfit, Totals, alive},
};
use crate::{
    Error, ErrorKind, LaneState, PartitionStatus, Result, clock,
    consume::{
        self, FLUSH, Flusher, LOST, LaneEnd, PAUSE, Plan, Positions, RETRIES, Resets, Rhythm, Seat,
        Stored,
    },
    foreign, log,
    monitor::Meters,
    net::{Connection, Interrupt, STOP, Target, keep_at},
    observe::Subject,
    ownership::{self, Claims, Ownership, ReadFault},
    position::{Snapshot, Table},
    publish::Partitions,
    queue::{Group, GroupPlan, Keeper},
    streams::NameGuard,
};

/// Signals the flusher that the lanes are shutting down.
const CLOSING: u32 = 1 << 2;
/// Stack size of consumer threads, on which handlers run.
const STACK_BYTES: usize = 2 * 1024 * 1024;
/// A requested flush is requested again if it has not completed after this time.
const FLUSH_RETRY: Duration = Duration::from_secs(1);
/// Delay after a flush that left positions uncommitted.
const FLUSH_PAUSE: Duration = Duration::from_millis(50);
/// The time within which lanes with cooperative handlers normally exit.
const PROMPT_EXIT: Duration = Duration::from_millis(10);
/// Extra time beyond the shutdown timeout for background threads to exit.
const GRACE: Duration = Duration::from_millis(500);

/// State shared by a consumer's threads and handles.
pub(crate) struct Running {
    pub(super) topic: Arc<str>,
    pub(super) name: Arc<str>,
    /// The server that stores the topic.
    pub(super) home: Arc<Target>,
    /// The topic's current partition count.
    pub(super) partitions: Arc<Partitions>,
    /// Positions of the partitions known to this consumer.
    pub(super) table: Arc<Table>,
    pub(super) resets: Arc<Resets>,
    pub(super) lanes: Lanes,
    pub(super) shutdown_timeout: Duration,
    /// The time of the first stop request, from which the shutdown timeout counts.
    pub(super) told_to_end: OnceLock<Instant>,
    /// Whether the shutdown timeout warning was logged.
    pub(super) outlived: AtomicBool,
    /// The constant fields of every [status](Self::status).
    pub(super) status: PartitionStatus,
    pub(super) flush_interrupt: Arc<Interrupt>,
    /// Notified when a requested flush completes.
    pub(super) flushed: Arc<Interrupt>,
    /// Start positions for partitions without a stored position.
    pub(super) begins: Mutex<Vec<Stored>>,
    /// Consumer group state (queue modes only).
    pub(super) group: Option<Arc<GroupPlan>>,
    /// Every instance reads every partition, and the lease only records membership.
    pub(super) shares: bool,
    /// Unset if positions are not persisted.
    pub(super) flusher: OnceLock<Ended>,
    /// The partition assignment strategy.
    pub(super) claims: Claims,
    /// Signals the exit of the assignment thread.
    pub(super) claiming: OnceLock<Ended>,
    /// Newly assigned partitions whose previous lane has not exited yet.
    pub(super) awaited: Mutex<BTreeSet<u32>>,
    pub(super) meters: Arc<Meters>,
    pub(super) max_in_flight: Option<u32>,
    pub(super) max_partitions: Option<u32>,
    /// `(modulo, remainder)`: this instance only takes partitions where `p % modulo == remainder`.
    pub(super) share: (u32, u32),
    /// How long a handler call may run before it counts as stalled. Zero disables the check.
    pub(super) stalled: Duration,
    pub(super) hand_over_when_stalled: bool,
    /// May omit threads that have exited.
    pub(super) threads: Mutex<Vec<JoinHandle<()>>>,
    /// Whether the consumer failed under `OnError: Fail`.
    pub(super) failed: AtomicBool,
    /// Partitions whose final position could not be committed.
    pub(super) unsaved: Mutex<Vec<u32>>,
    /// Released only after all threads have exited, so that two consumers with one name never
    /// overlap.
    pub(super) guard: Mutex<Option<NameGuard>>,
}

impl Running {
    pub(super) fn spawn_flusher(
        self: &Arc<Self>,
        mut flusher: Flusher,
        rhythm: Rhythm,
    ) -> Result<()> {
        let running = Arc::clone(self);
        let (alive, ended) = alive();
        let _ = self.flusher.set(ended);
        self.spawn("positions".into(), move || {
            let who = format_args!("{running} thread=positions");
            keep_at(who, &running.flush_interrupt, || {
                flusher.run(rhythm, CLOSING)
            });
            // Keep committing at the normal interval while slow handlers finish, because the
            // process may be killed first. Reserve a tenth of the timeout for the final flush.
            let until = clock::now() + running.shutdown_timeout.mul_f64(0.9);
            let interval = rhythm.stores.then_some(rhythm.interval);
            let mut pause = interval.map_or(running.shutdown_timeout, |i| i.min(PROMPT_EXIT));
            while !running.lanes.all_ended(until.min(clock::now() + pause)) && clock::now() < until
            {
                flusher.flush_all();
                pause = interval.unwrap_or(running.shutdown_timeout);
            }
            let unsaved = flusher.flush_all();
            if !unsaved.is_empty() {
                log::warn!(
                    "stopped without committing all positions, some messages will be \
                     redelivered (event=final_commit_failed {running} partitions={unsaved:?})"
                );
            }
            *running.unsaved.lock() = unsaved;
            drop(alive);
            running.claims.desk().hear();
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
            let what = format!("partition {partition} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", what));
        };
        let start = match self.table.load(partition) {
            Snapshot { version: 0, .. } => self.begins.lock().get(partition as usize).copied(),
            // Resume where the previous lane stopped.
            Snapshot { id, ordinal, .. } => Some(Stored { id, ordinal }),
        };
        let (alive, ended) = alive();
        let (lane, outfit) = self.lanes.add(partition, ended)?;
        // If positions are persisted, the lane replaces this with the stored position.
        let start = start.unwrap_or_default();
        writer.begin(start.id, start.ordinal);
        let name = format!("lane{partition}-{}", self.topic);
        self.spawn_lane(name, lane, outfit, alive, |plan, seat| {
            consume::Lane::run(plan, seat, Positions::keep(plan, seat, writer))
        })
    }

    /// [`start_lane`](Self::start_lane) for the queue modes, including the retry lane.
    fn start_group_lane(self: &Arc<Self>, number: u32, group: &Arc<GroupPlan>) -> Result<()> {
        if self.lanes.is_running(number) {
            let what = format!("partition {number} already has a lane ({self})");
            return Err(Error::new(ErrorKind::Stopped, "start", what));
        }
        let (alive, ended) = alive();
        let (lane, outfit) = self.lanes.add(number, ended)?;
        let name = match number {
            RETRIES => format!("retries-{}", self.topic),
            partition => format!("lane{partition}-{}", self.topic),
        };
        let group = Arc::clone(group);
        self.spawn_lane(name, lane, outfit, alive, move |plan, seat| {
            consume::Lane::run(plan, seat, Group::keep(&group, seat))
        })
    }

    fn spawn_lane(
        self: &Arc<Self>,
        name: String,
        lane: Arc<Lane>,
        outfit: Arc<Outfit>,
        alive: Alive,
        run: impl FnOnce(&Arc<Plan>, &Seat) -> LaneEnd + Send + 'static,
    ) -> Result<()> {
        let (running, ours) = (Arc::clone(self), Arc::clone(&lane));
        let started = self.spawn(name, move || {
            let end = run(&outfit.plan, &lane.seat);
            running.lane_ended(&lane, end, &outfit);
            drop(alive);
            running.let_go(&lane);
        });
        started.inspect_err(|_| self.lanes.withdraw(&ours))
    }

    /// Spawns the thread that manages pending entries.
    pub(super) fn spawn_keeper(self: &Arc<Self>, mut keeper: Keeper) -> Result<()> {
        let running = Arc::clone(self);
        self.spawn("claims".into(), move || {
            let told = &running.flush_interrupt;
            let over = || told.bits() & CLOSING != 0 && running.lanes.all_ended(clock::now());
            keep_at(format_args!("{running} thread=claims"), told, || {
                keeper.run(over)
            });
        })
    }

    /// Returns the server that stores the topic.
    pub(crate) fn home(&self) -> &Arc<Target> {
        &self.home
    }

    pub(crate) fn is_outgrown(&self) -> bool {
        self.table.len() < self.partitions.readable()
    }

    /// Adds the topic's new partitions, which are read from the beginning. Blocks for a few round
    /// trips.
    ///
    /// # Errors
    ///
    /// Fails on a Redis error or if a thread cannot be spawned. The caller should retry.
    pub(crate) fn keep_up(
        self: &Arc<Self>,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<()> {
        let added = self.table.len()..self.partitions.readable();
        let Some(outfit) = self.lanes.outfit().filter(|_| !added.is_empty()) else {
            return Ok(());
        };
        let starts = if let Some(group) = &self.group {
            let seats = added.clone().map(|p| (p, outfit.seats.seat(p).key));
            group.found_added(connection, seats)?;
            vec![Stored::default(); added.len()]
        } else if self.flusher.get().is_some() {
            consume::extend(connection, &outfit.plan.store, added.clone(), timeout)?
        } else {
            vec![Stored::default(); added.len()]
        };
        if self.shares {
            // Start the lanes before growing the table, so that a failed start is retried.
            let missing = added.clone().filter(|p| !self.lanes.is_running(*p));
            missing.into_iter().try_for_each(|p| self.start_lane(p))?;
        }
        log::info!(
            "the topic has grown, reading new partitions from the beginning \
             (event=partitions_added {self} partitions={added:?})"
        );
        self.begins.lock().extend(starts);
        self.table.grow(added.end);
        self.claims.desk().look_again();
        Ok(())
    }

    /// Records why a lane exited and propagates a failure.
    fn lane_ended(&self, lane: &Arc<Lane>, end: LaneEnd, outfit: &Outfit) {
        let seat = &lane.seat;
        match end {
            LaneEnd::Stopped => {
                let why = lane.stood_down().unwrap_or_default();
                seat.monitor.enter(LaneState::Stopped, why);
            }
            LaneEnd::ByPolicy(why) => {
                seat.monitor.enter(LaneState::Stopped, &why);
                log::warn!("partition stopped: {why} (event=partition_stopped {seat})");
            }
            LaneEnd::Failed(e) => {
                seat.monitor.enter(LaneState::Stopped, &foreign::text(&e));
                match &outfit.on_fail {
                    None => outfit.streams.fail(e),
                    // Several lanes can fail before they see the stop signal. Call the hook only
                    // once.
                    Some(hook) if !self.failed.swap(true, Ordering::Relaxed) => {
                        log::error!(
                            "consumer failed, stopping: {e} (event=consumer_failed {self})"
                        );
                        self.signal_stop();
                        if let Err(why) = foreign::call(|| hook(&e)) {
                            log::error!(
                                "on_fail hook panicked: {why} (event=on_fail_panicked {self})"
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
    fn forget(&self, partition: u32) {
        let position = self.table.load(partition);
        self.table.stored(partition, position.version);
    }

    /// After a lane exits, releases its partition or starts the next lane for it.
    fn let_go(self: &Arc<Self>, lane: &Arc<Lane>) {
        let leaves = self.lanes.is_through(lane);
        let (desk, p) = (self.claims.desk(), lane.seat.partition);
        // Hold the lock so that a concurrent revocation either sees the new lane or cancels it.
        let mut awaited = self.awaited.lock();
        let next = awaited.remove(&p).then(|| self.begin(p, &mut awaited));
        drop(awaited);
        if let Some(begun) = next {
            if !self.told_of(p, &begun) {
                desk.unread(p);
            }
        } else if leaves && lane.seat.interrupt.bits() & LOST == 0 {
            let until = clock::now() + self.shutdown_timeout;
            let stored = self.is_stored(p, until);
            // Do not release during shutdown, which releases everything after the final flush. Do
            // not release if the lease was reacquired and a new lane exists.
            if (stored || clock::now() >= until) && self.lanes.get(p).is_none() {
                // The next owner redelivers anything that was not committed in time.
                self.forget(p);
                desk.left(p);
            }
        }
        desk.hear();
    }

    /// Starts a lane for an assigned partition, or defers it until the previous lane exits.
    fn begin(self: &Arc<Self>, partition: u32, awaited: &mut BTreeSet<u32>) -> Result<()> {
        if self.start_lane(partition).is_ok() {
            return Ok(());
        }
        if self.lanes.is_running(partition) {
            awaited.insert(partition);
            return Ok(());
        }
        // The previous lane may have exited between the two checks.
        self.start_lane(partition)
    }

    /// Logs a failed lane start, unless the consumer is stopping. Returns `true` on success.
    fn told_of(&self, partition: u32, begun: &Result<()>) -> bool {
        if let Err(e) = begun
            && self.lanes.outfit().is_some()
        {
            log::error!(
                "cannot start lane: {e} (event=lane_start_failed {self} partition={partition})"
            );
        }
        begun.is_ok()
    }

    /// Flushes until the partition's position is committed. Returns `false` on timeout or shutdown.
    fn is_stored(&self, partition: u32, until: Instant) -> bool {
        let keeps = self.flusher.get().is_some() && partition < self.table.len();
        // A reset in progress needs no commit, because its marker is stored in Redis.
        let unstored =
            || self.table.unstored(partition).is_some() && !self.resets.is_under_way(partition);
        let closing = || self.flush_interrupt.bits() & CLOSING != 0;
        while keeps && unstored() {
            if clock::now() >= until || closing() {
                return false;
            }
            let seen = self.flushed.wakes();
            self.flush_interrupt.set(FLUSH);
            self.flushed
                .wait(seen, until.min(clock::now() + FLUSH_RETRY));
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
    pub(super) fn spawn_claiming(self: &Arc<Self>, patience: Duration) -> Result<()> {
        let running = Arc::clone(self);
        let (alive, ended) = alive();
        let (tell, told) = crossbeam_channel::bounded(1);
        let _ = self.claiming.set(ended);
        self.spawn("leases".into(), move || {
            let lanes: &dyn ownership::Lanes = &running;
            let mut alive = Some(alive);
            // Only the first result is received.
            running.claims.run(
                lanes,
                |begun| drop(tell.try_send(begun)),
                || drop(alive.take()),
            );
        })?;
        match told.recv_timeout(patience) {
            Ok(Err(e)) if !e.is_retryable() => Err(e),
            _ => Ok(()),
        }
    }

    fn spawn(&self, name: String, f: impl FnOnce() + Send + 'static) -> Result<()> {
        let who = format!("{self} thread={name}");
        let builder = thread::Builder::new().name(name).stack_size(STACK_BYTES);
        let thread = builder.spawn(move || {
            // Also catches panics from dropping the user closures that `f` owns.
            if let Err(why) = foreign::call(f) {
                log::error!(
                    "consumer thread panicked: {why} (event=consumer_thread_panicked {who})"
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
        if self.home().process().is_forked() {
            return;
        }
        self.told_to_end.get_or_init(clock::now);
        self.lanes.end_all();
        self.flush_interrupt.set(CLOSING);
        self.claims.desk().close();
    }

    /// Stops all threads and waits for up to the shutdown timeout. Does not wait if called from one
    /// of those threads.
    pub(crate) fn stop(&self) -> Stopped {
        self.signal_stop();
        self.stopped()
    }

    /// Waits for the signalled threads for the rest of the shutdown timeout.
    pub(crate) fn stopped(&self) -> Stopped {
        let me = thread::current().id();
        let ours = self.threads.lock().iter().any(|t| t.thread().id() == me);
        if !ours && !self.home().process().is_forked() {
            let told = *self.told_to_end.get_or_init(clock::now);
            self.join(told + self.shutdown_timeout);
        }
        Stopped {
            positions: (0..self.table.len())
                .map(|p| self.table.load(p).id)
                .collect(),
            unsaved: self.unsaved.lock().clone(),
            still_running: self
                .lanes
                .all()
                .iter()
                .filter(|lane| lane.state() != LaneState::Stopped)
                .map(|lane| lane.seat.partition)
                .collect(),
        }
    }

    fn join(&self, until: Instant) {
        let lanes_ended = self.lanes.all_ended(until);
        if let Some(flusher) = self.flusher.get().filter(|f| !f.by(until)) {
            // The flusher may be blocked on an unresponsive server.
            self.flush_interrupt.cut(STOP);
            flusher.by(clock::now() + GRACE);
        }
        if self.group.is_some() {
            // Stops the reclaimer; no in-flight entries need refreshing any more.
            self.flush_interrupt.cut(STOP);
        }
        let release = clock::now() + GRACE;
        if let Some(claiming) = self.claiming.get().filter(|c| !c.by(release)) {
            // The server is unresponsive. Let the leases expire instead.
            self.claims.desk().abandon();
            claiming.by(clock::now() + GRACE);
        }
        if lanes_ended {
            // Join outside the lock: an exiting lane may drop a consumer handle, which takes it.
            let threads = std::mem::take(&mut *self.threads.lock());
            if !threads.is_empty() {
                let Totals {
                    handled,
                    skipped,
                    parked,
                    ..
                } = self.lanes.totals();
                log::info!(
                    "consumer stopped (event=consumer_stopped {self} handled={handled} \
                     skipped={skipped} dead_letters={parked})"
                );
            }
            for thread in threads {
                let _ = thread.join(); // Panics were logged where they were caught.
            }
            drop(self.guard.lock().take());
            return;
        }
        if self.outlived.swap(true, Ordering::Relaxed) {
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
        let mut seen = self.claims.desk().ownership();
        if self.shares {
            seen.owned = (0..self.table.len()).collect(); // Every member reads every partition.
        }
        seen
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = PartitionStatus> {
        self.lanes.all().into_iter().map(|lane| self.status(&lane))
    }

    fn stalls(&self, lane: &Lane) -> bool {
        let limit = self.stalled.as_millis() as u64;
        limit > 0 && lane.seat.monitor.in_call_ms().is_some_and(|ms| ms > limit)
    }

    /// Returns the in-memory position, or the default in the queue modes.
    pub(super) fn position(&self, partition: u32) -> Snapshot {
        match &self.group {
            None => self.table.load(partition),
            Some(_) => Snapshot::default(),
        }
    }

    /// Samples each lane's progress and logs stalled handlers, once per stall.
    pub(crate) fn note(&self) {
        for lane in self.lanes.all() {
            let seat = &lane.seat;
            let stalls = self.stalls(&lane);
            if !lane.stalls.swap(stalls, Ordering::Relaxed) && stalls {
                log::error!(
                    "handler has not returned for {} s (StalledSeconds) and blocks its \
                     partition (event=handler_stalled {seat})",
                    self.stalled.as_secs()
                );
            }
            let parked = seat.monitor.parked.load(Ordering::Relaxed);
            lane.sight.note(self.position(seat.partition), parked);
        }
    }

    /// Returns the streams that the lag sampler should query.
    pub(crate) fn subjects(&self) -> Vec<Subject> {
        let outfit = self.lanes.outfit();
        let mut letters = outfit.map(|o| o.plan.store.letters_key().into());
        let of = |lane: &Arc<Lane>| {
            let seat = &lane.seat;
            Subject {
                letters: letters.take(),
                topic: Arc::clone(&self.topic),
                consumer: Arc::clone(&self.name),
                partition: seat.partition,
                key: seat.key.clone(),
                home: Arc::clone(&self.home),
                group: self.group.clone(),
                position: self.position(seat.partition),
                monitor: Arc::clone(&seat.monitor),
                sight: Arc::clone(&lane.sight),
            }
        };
        self.lanes.all().iter().map(of).collect()
    }

    /// Returns `false` after a requested stop. A consumer stopped by its error policy still counts
    /// as started.
    pub(crate) fn is_started(&self) -> bool {
        let failed = |lane: &Arc<Lane>| !lane.seat.monitor.reason().is_empty();
        self.lanes.outfit().is_some() || self.lanes.all().iter().any(failed)
    }

    pub(super) fn status(&self, lane: &Lane) -> PartitionStatus {
        let seat = &lane.seat;
        let m = &seat.monitor;
        // A lane in a blocking read only sees the pause when the read returns.
        let paused = seat.interrupt.bits() & PAUSE != 0 && m.state() == LaneState::Running;
        let mut status = PartitionStatus {
            partition: seat.partition,
            state: if paused { LaneState::Paused } else { m.state() },
            reason: m.reason(),
            in_state: Duration::from_millis(m.in_state_ms()),
            escalates: m.state() == LaneState::Stopped && lane.stood_down().is_some(),
            position: self.position(seat.partition),
            handled: m.handled.load(Ordering::Relaxed),
            skipped: m.skipped.load(Ordering::Relaxed),
            parked: m.parked.load(Ordering::Relaxed),
            displaced: m.displaced.load(Ordering::Relaxed),
            retried: m.retried.load(Ordering::Relaxed),
            late: m.late.load(Ordering::Relaxed),
            pending: self.group.as_ref().and_then(|g| g.pending(seat.partition)),
            failures: m.failures.load(Ordering::Relaxed),
            filtered: m.filtered.load(Ordering::Relaxed),
            connects: m.connects.load(Ordering::Relaxed),
            gaps: m.gaps.load(Ordering::Relaxed),
            lost: m.lost.load(Ordering::Relaxed),
            untold_gaps: m.untold_gaps.load(Ordering::Relaxed),
            since_gap: m.since_gap_ms().map(Duration::from_millis),
            handler_for: m.in_call_ms().map(Duration::from_millis),
            attempt: m.attempt(),
            ..self.status.clone()
        };
        if seat.partition == RETRIES {
            status.unhealthy_behind = Duration::ZERO; // All instances share the retry stream.
        }
        if self.group.is_none() && self.table.unstored(seat.partition).is_some() {
            status
                .commit_error
                .clone_from(&self.meters.commit_error.lock());
        }
        lane.sight.tell(m, &mut status);
        if status.state == LaneState::Running {
            // Exclude time in which the lane could not advance, such as a pause.
            status.behind_for = status.behind_for.map(|t| t.min(status.in_state));
        }
        status
    }
}

impl ownership::Lanes for Arc<Running> {
    fn partitions(&self) -> u32 {
        if self.shares { 0 } else { self.table.len() }
    }

    fn take(&self, partition: u32) -> bool {
        // Holds the lock so that a lane exiting concurrently is not missed.
        let begun = self.begin(partition, &mut self.awaited.lock());
        self.told_of(partition, &begun)
    }

    fn give_up(&self, partition: u32) -> bool {
        let awaited = self.awaited.lock().remove(&partition);
        let runs = self.lanes.dismiss(partition, STOP);
        runs && !awaited
    }

    fn cut(&self, partition: u32) {
        self.awaited.lock().remove(&partition);
        self.lanes.dismiss(partition, STOP | LOST);
        self.forget(partition);
    }

    fn stand_down(&self, partition: u32, why: String) {
        self.awaited.lock().remove(&partition);
        self.lanes.stand_down(partition, why);
        self.forget(partition);
    }

    fn stalled(&self) -> BTreeSet<u32> {
        let on = self.hand_over_when_stalled;
        self.lanes.those(|lane| on && self.stalls(lane))
    }

    fn faults(&self) -> BTreeMap<u32, ReadFault> {
        let failing = self.lanes.those(|lane| {
            let seat = &lane.seat;
            let is_leased = !self.shares && seat.partition != RETRIES;
            // A paused or ended lane does not retry, so its state may be outdated.
            is_leased
                && seat.monitor.cannot_read()
                && seat.interrupt.bits() & PAUSE == 0
                && !lane.has_ended()
        });
        let fault = |p| {
            let lane = self.lanes.get(p)?;
            if lane.seat.monitor.is_connecting.load(Ordering::Relaxed) {
                Some((p, ReadFault::Connect))
            } else {
                Some((p, ReadFault::Other))
            }
        };
        failing.into_iter().filter_map(fault).collect()
    }

    fn running(&self) -> BTreeSet<u32> {
        let is_claimed = |lane: &Arc<Lane>| !self.shares && lane.seat.partition != RETRIES;
        self.lanes
            .those(|lane| is_claimed(lane) && !lane.has_ended())
    }

    fn occupied(&self) -> BTreeSet<u32> {
        self.lanes
            .those(|lane| lane.seat.interrupt.bits() & LOST != 0 && !lane.has_ended())
    }

    fn all_done(&self) -> bool {
        let now = clock::now();
        self.lanes.all_ended(now) && self.flusher.get().is_none_or(|f| f.by(now))
    }
}

impl fmt::Display for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.name)
    }
}
