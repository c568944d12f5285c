//! The set of lanes of a running consumer.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{Arc, atomic::AtomicBool},
    time::{Duration, Instant},
};

use super::life::{Dismissal, LastStep, Life};
use crate::{
    background::{ExitGuard, ExitSignal, exit_signal},
    base::{clock, lock::Mutex, unwind},
    consumer::{
        lane::{LaneResources, LaneSpec},
        observe::LagTracker,
        partition::{Counters, Partition, Partitions},
    },
    error::{Error, ErrorKind, Result},
    metrics::{LaneEvents, LaneId, LaneState},
    net::{
        STOP, Target,
        signals::{LOCAL_PAUSE, LOST, STORED_PAUSE, WAKE},
    },
    topic::Pauses,
};

/// Spreads the reconnects of many lanes, because their server may be overloaded.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);

/// A handle to a running or exited lane thread.
pub(crate) struct LaneHandle {
    pub(crate) spec: LaneSpec,
    /// Lag measurements from the sampler.
    pub(crate) lag: Arc<LagTracker>,
    pub(crate) exit: ExitSignal,
    /// Whether the handler was stalled at the last check.
    pub(crate) stalled: AtomicBool,
    life: Mutex<Life>,
}

/// A lane that is in the set, and needs a thread.
pub(super) struct NewLane {
    pub(super) handle: Arc<LaneHandle>,
    pub(super) resources: Arc<LaneResources>,
    pub(super) exit_guard: ExitGuard,
}

/// The current lanes by partition. The lock is never held across a blocking call.
pub(crate) struct LaneSet(Mutex<LaneSetState>);

struct LaneSetState {
    /// `None` once shutdown has started, which prevents new lanes.
    resources: Option<Arc<LaneResources>>,
    partitions: Arc<Partitions>,
    /// Whether the whole consumer is paused. New lanes inherit this.
    paused: bool,
    /// The pauses that operators have stored. New lanes inherit these too.
    stored_pauses: Pauses,
    lanes: BTreeMap<LaneId, Arc<LaneHandle>>,
}

impl LaneSet {
    pub(crate) fn new(resources: LaneResources, mut stored_pauses: Pauses) -> Self {
        resources.skips.set(mem::take(&mut stored_pauses.skips));
        Self(Mutex::new(LaneSetState {
            partitions: Arc::clone(&resources.partitions),
            resources: Some(Arc::new(resources)),
            paused: false,
            stored_pauses,
            lanes: BTreeMap::new(),
        }))
    }

    /// Adds a lane, which replaces one that has exited. Returns `None` while the previous lane runs, so that a partition
    /// never has two. If that one was dismissed, its thread starts the next.
    ///
    /// # Errors
    ///
    /// Fails if the consumer is stopping.
    pub(super) fn add(&self, id: LaneId) -> Result<Option<NewLane>> {
        let mut state = self.0.lock();
        match state.lanes.get(&id).filter(|lane| !lane.has_exited()) {
            Some(previous) => {
                previous.update_life(Life::assigned);
                Ok(None)
            }
            None => state.add(id).map(Some),
        }
    }

    /// Removes a lane whose thread could not be spawned.
    pub(crate) fn remove(&self, lane: &Arc<LaneHandle>) {
        self.0.lock().remove(lane);
    }

    /// Returns `None` if the consumer is stopping.
    pub(crate) fn resources(&self) -> Option<Arc<LaneResources>> {
        self.0.lock().resources.clone()
    }

    /// Signals the lane of a partition to stop. Returns `false` if there is no thread that has yet to [`end`](Self::end).
    pub(super) fn dismiss(&self, partition: u32, dismissal: Dismissal) -> bool {
        let mut state = self.0.lock();
        let Some(lane) = state.lanes.get(&LaneId::Partition(partition)).cloned() else {
            return false;
        };

        let has_ended = lane.update_life(|life| life.dismissed(dismissal)) == Life::Ended;
        lane.spec.interrupt.abort(match dismissal {
            Dismissal::Revoked => STOP,
            Dismissal::Lost => STOP | LOST,
        });
        if has_ended {
            state.remove(&lane);
        }
        !has_ended
    }

    /// Returns the partitions whose lanes match the predicate.
    pub(crate) fn partitions_where(
        &self,
        predicate: impl Fn(&Arc<LaneHandle>) -> bool,
    ) -> BTreeSet<u32> {
        let state = self.0.lock();
        let matching = state.lanes.values().filter(|lane| predicate(lane));
        matching
            .filter_map(|lane| lane.spec.id.partition())
            .collect()
    }

    /// Called once by the thread of a lane that has exited. With [`LastStep::Restart`], also returns the next lane.
    pub(super) fn end(&self, lane: &Arc<LaneHandle>) -> (LastStep, Option<Result<NewLane>>) {
        let mut state = self.0.lock();
        let step = lane.life().last_step();
        match step {
            LastStep::Keep => _ = lane.update_life(|_| Life::Ended),
            LastStep::Release | LastStep::Forget | LastStep::Restart => state.remove(lane),
        }

        // Under the same lock, so that a revocation either cancels the successor or finds it.
        let next = (step == LastStep::Restart).then(|| state.add(lane.spec.id));
        (step, next)
    }

    /// Returns `true` if the lane has not been dismissed, removed or replaced.
    pub(crate) fn is_active(&self, lane: &Arc<LaneHandle>) -> bool {
        !lane.is_dismissed() && self.0.lock().has(lane)
    }

    /// Signals all lanes to stop and prevents new ones.
    pub(crate) fn stop_all(&self) {
        let resources = {
            let mut state = self.0.lock();
            for lane in state.lanes.values() {
                lane.spec.interrupt.abort(STOP);
            }
            state.resources.take()
        };
        let _ = unwind::catch(|| drop(resources)); // Drops user closures, which may hold a consumer handle.
    }

    /// Waits for all lanes to exit. Returns `false` on timeout.
    pub(crate) fn wait_all_exited(&self, until: Instant) -> bool {
        self.all().iter().all(|lane| lane.exit.wait_until(until))
    }

    /// Ends the idle reads of all lanes.
    pub(crate) fn wake(&self) {
        self.0.lock().each(|spec| spec.interrupt.set(WAKE));
    }

    /// Ends the idle reads on `server`, and sleeps for [`WAKE_INTERVAL`] after each lane.
    pub(crate) fn wake_gradually(&self, server: &Target) {
        for lane in self.all() {
            if server.for_key(&lane.spec.key).same_node(server) {
                lane.spec.interrupt.set(WAKE);
                lane.spec.interrupt.sleep(WAKE_INTERVAL, STOP);
            }
        }
    }

    pub(crate) fn pause(&self) {
        let mut state = self.0.lock();
        state.paused = true;
        state.each(|spec| spec.interrupt.set(LOCAL_PAUSE));
    }

    pub(crate) fn resume(&self) {
        let mut state = self.0.lock();
        state.paused = false;
        state.each(|spec| spec.interrupt.clear(LOCAL_PAUSE));
    }

    /// Returns `true` if the pauses have changed.
    pub(crate) fn set_stored_pauses(&self, mut pauses: Pauses) -> bool {
        let mut state = self.0.lock();
        let skips = mem::take(&mut pauses.skips);
        if let Some(resources) = &state.resources {
            let has_new_skips = resources.skips.set(skips);
            if has_new_skips {
                state.each(|spec| spec.interrupt.wake());
            }
        }

        let has_changed = !state.stored_pauses.has_same_pauses(&pauses);
        if has_changed {
            state.stored_pauses = pauses;
            state.each(|spec| state.apply_stored_pauses(spec));
        }
        has_changed
    }

    pub(crate) fn get(&self, id: LaneId) -> Option<Arc<LaneHandle>> {
        self.0.lock().lanes.get(&id).cloned()
    }

    /// Returns all lanes in partition order.
    pub(crate) fn all(&self) -> Vec<Arc<LaneHandle>> {
        self.0.lock().lanes.values().cloned().collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.0.lock().lanes.len()
    }

    /// Returns the counters of all lanes since the consumer started.
    pub(crate) fn totals(&self) -> Counters {
        self.counters()
            .into_values()
            .fold(Counters::default(), Counters::merge)
    }

    /// Returns the events of each partition that has had a lane.
    pub(crate) fn events(&self) -> BTreeMap<LaneId, LaneEvents> {
        let all = self.counters().into_iter();
        all.map(|(id, counters)| (id, counters.events)).collect()
    }

    /// Holds the lock, so that a lane that is being removed counts once.
    fn counters(&self) -> BTreeMap<LaneId, Counters> {
        let state = self.0.lock();
        let earlier = |p: &Arc<Partition>| Some((p.id, **p.counters.lock().as_ref()?));
        let mut all: BTreeMap<_, _> = state.partitions.iter().filter_map(earlier).collect();
        for (id, lane) in &state.lanes {
            let counters = all.entry(*id).or_default();
            *counters = counters.plus(&lane.spec.stats);
        }
        all
    }
}

impl LaneSetState {
    fn add(&mut self, id: LaneId) -> Result<NewLane> {
        let stopping = || Error::new(ErrorKind::Stopped, "start", "the consumer is stopping");
        let resources = self.resources.clone().ok_or_else(stopping)?;
        let env = &resources.env;
        let (exit_guard, exit) = exit_signal();
        let handle = Arc::new(LaneHandle {
            spec: LaneSpec::new(env, self.partitions.get(id)),
            lag: Arc::new(LagTracker::new(env.group().is_some(), env.sample_interval)),
            exit,
            stalled: AtomicBool::new(false),
            life: Mutex::new(Life::Running),
        });
        if self.paused {
            handle.spec.interrupt.set(LOCAL_PAUSE);
        }

        self.apply_stored_pauses(&handle.spec);
        if let Some(replaced) = self.lanes.insert(id, Arc::clone(&handle)) {
            replaced.keep_counters();
        }
        Ok(NewLane {
            handle,
            resources,
            exit_guard,
        })
    }

    fn has(&self, lane: &Arc<LaneHandle>) -> bool {
        self.lanes
            .get(&lane.spec.id)
            .is_some_and(|l| Arc::ptr_eq(l, lane))
    }

    fn remove(&mut self, lane: &Arc<LaneHandle>) {
        if self.has(lane) {
            self.lanes.remove(&lane.spec.id);
            lane.keep_counters();
        }
    }

    fn apply_stored_pauses(&self, spec: &LaneSpec) {
        match self.stored_pauses.since(spec.id.partition()) {
            Some(_) => spec.interrupt.set(STORED_PAUSE),
            None => spec.interrupt.clear(STORED_PAUSE),
        }
    }

    fn each(&self, f: impl Fn(&LaneSpec)) {
        self.lanes.values().for_each(|lane| f(&lane.spec));
    }
}

impl LaneHandle {
    fn life(&self) -> Life {
        *self.life.lock()
    }

    /// Returns the previous value.
    fn update_life(&self, update: impl FnOnce(Life) -> Life) -> Life {
        let life = &mut *self.life.lock();
        mem::replace(life, update(*life))
    }

    /// Adds the counters of a removed lane to those of its partition.
    fn keep_counters(&self) {
        let mut earlier = self.spec.partition.counters.lock();
        let earlier = earlier.get_or_insert_default();
        **earlier = earlier.plus(&self.spec.stats);
    }

    pub(crate) fn state(&self) -> LaneState {
        self.spec.stats.state()
    }

    pub(crate) fn is_dismissed(&self) -> bool {
        matches!(self.life(), Life::Revoked { .. } | Life::Lost { .. })
    }

    /// Returns `true` if the lane was stopped because this instance no longer has its lease.
    pub(crate) fn is_lost(&self) -> bool {
        matches!(self.life(), Life::Lost { .. })
    }

    /// Returns the consumer's dead-letter count, if it is sampled with this lane. A lost lane is not sampled.
    pub(crate) fn dead_letters(&self) -> Option<u64> {
        self.lag.dead_letters().filter(|_| !self.is_lost())
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.exit.wait_until(clock::now())
    }
}
