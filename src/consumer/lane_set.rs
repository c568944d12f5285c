//! The set of lanes of a running consumer.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use super::lane::{LOCAL_PAUSE, LOST, LaneId, LaneResources, LaneSpec, STORED_PAUSE, WAKE};
use crate::{
    background::ExitSignal,
    base::{clock, lock::Mutex, unwind},
    error::{Error, ErrorKind, Result},
    health::LagTracker,
    metrics::{HistogramSnapshot, LaneCounter, LaneEvents, LaneState, LaneStats},
    net::{STOP, Target},
    topic::Pauses,
};

/// Spreads the reconnects of many lanes, because their server may be overloaded.
const WAKE_INTERVAL: Duration = Duration::from_millis(2);

/// A handle to a running or exited lane thread.
pub(super) struct LaneHandle {
    pub(super) spec: LaneSpec,
    /// Lag measurements from the sampler.
    pub(super) lag: Arc<LagTracker>,
    pub(super) exit: ExitSignal,
    /// Whether the handler was stalled at the last check.
    pub(super) stalled: AtomicBool,
    /// Whether to remove the lane from the set when it exits.
    dismissed: AtomicBool,
    /// The thread has made its final check for dismissal, so a later dismissal must remove the lane
    /// itself.
    exited: AtomicBool,
}

/// The current lanes by partition. The lock is never held across a blocking call.
pub(super) struct LaneSet(Mutex<LaneSetState>);

struct LaneSetState {
    /// `None` once shutdown has started, which prevents new lanes.
    resources: Option<Arc<LaneResources>>,
    /// Whether the whole consumer is paused. New lanes inherit this.
    paused: bool,
    /// The pauses that operators have stored. New lanes inherit these too.
    stored_pauses: Pauses,
    lanes: BTreeMap<LaneId, Arc<LaneHandle>>,
    /// The counters of removed lanes.
    removed_totals: LaneTotals,
    removed_events: BTreeMap<LaneId, LaneEvents>,
}

/// Counters summed over all lanes since the consumer started.
#[derive(Clone, Copy, Default)]
pub(super) struct LaneTotals {
    pub(super) handled: u64,
    pub(super) skipped: u64,
    pub(super) dead_lettered: u64,
    pub(super) filtered: u64,
    pub(super) durations: HistogramSnapshot,
    pub(super) sizes: HistogramSnapshot,
    pub(super) ages: HistogramSnapshot,
}

impl LaneTotals {
    fn add(self, m: &LaneStats) -> Self {
        Self {
            handled: self.handled + m.get(LaneCounter::Handled),
            skipped: self.skipped + m.get(LaneCounter::Skipped),
            dead_lettered: self.dead_lettered + m.get(LaneCounter::DeadLettered),
            filtered: self.filtered + m.get(LaneCounter::Filtered),
            durations: m.fold(self.durations, |sum, m| sum.plus(m.durations.snapshot())),
            sizes: m.fold(self.sizes, |sum, m| sum.plus(m.sizes.snapshot())),
            ages: m.fold(self.ages, |sum, m| sum.plus(m.ages.snapshot())),
        }
    }
}

impl LaneSet {
    pub(super) fn new(resources: LaneResources, mut stored_pauses: Pauses) -> Self {
        resources.skips.set(mem::take(&mut stored_pauses.skips));
        Self(Mutex::new(LaneSetState {
            resources: Some(Arc::new(resources)),
            paused: false,
            stored_pauses,
            lanes: BTreeMap::new(),
            removed_totals: LaneTotals::default(),
            removed_events: BTreeMap::new(),
        }))
    }

    /// Registers a new lane, replacing an exited one. The caller must be the partition's only
    /// position writer.
    ///
    /// # Errors
    ///
    /// Fails if the consumer is stopping.
    pub(super) fn add(
        &self,
        id: LaneId,
        exit: ExitSignal,
    ) -> Result<(Arc<LaneHandle>, Arc<LaneResources>)> {
        let mut state = self.0.lock();
        let Some(resources) = state.resources.clone() else {
            return Err(Error::new(
                ErrorKind::Stopped,
                "start",
                "the consumer is stopping",
            ));
        };

        let lane = Arc::new(LaneHandle {
            spec: LaneSpec::new(&resources.env, &resources.histories, id),
            lag: Arc::new(LagTracker::new(
                resources.env.group().is_some(),
                resources.env.sample_interval,
            )),
            exit,
            stalled: AtomicBool::new(false),
            dismissed: AtomicBool::new(false),
            exited: AtomicBool::new(false),
        });
        if state.paused {
            lane.spec.interrupt.set(LOCAL_PAUSE);
        }

        state.apply_stored_pauses(&lane.spec);
        if let Some(replaced) = state.lanes.insert(id, Arc::clone(&lane)) {
            state.keep_counters(&replaced.spec);
        }
        Ok((lane, resources))
    }

    /// Removes a lane whose thread could not be spawned.
    pub(super) fn remove(&self, lane: &Arc<LaneHandle>) {
        self.0.lock().remove(lane);
    }

    /// Returns `None` if the consumer is stopping.
    pub(super) fn resources(&self) -> Option<Arc<LaneResources>> {
        self.0.lock().resources.clone()
    }

    /// Signals a lane with `bits` and marks it for removal. Returns `false` if there is no lane, or
    /// if it had already [exited](Self::mark_exited) and was removed by this call.
    pub(super) fn dismiss(&self, partition: u32, bits: u32) -> bool {
        let mut state = self.0.lock();
        let Some(lane) = state.lanes.get(&LaneId::Partition(partition)).cloned() else {
            return false;
        };

        lane.dismissed.store(true, Ordering::Relaxed);
        lane.spec.interrupt.abort(bits);
        let exited = lane.exited.load(Ordering::Relaxed);
        if exited {
            state.remove(&lane);
        }
        !exited
    }

    pub(super) fn is_running(&self, id: LaneId) -> bool {
        self.get(id).is_some_and(|lane| !lane.has_exited())
    }

    /// Returns the partitions whose lanes match the predicate.
    pub(super) fn partitions_where(
        &self,
        predicate: impl Fn(&Arc<LaneHandle>) -> bool,
    ) -> BTreeSet<u32> {
        let state = self.0.lock();
        let matching = state.lanes.values().filter(|lane| predicate(lane));
        matching
            .filter_map(|lane| lane.spec.id.partition())
            .collect()
    }

    /// Called once by an exiting lane. If it was dismissed, removes it and returns `true`.
    pub(super) fn mark_exited(&self, lane: &Arc<LaneHandle>) -> bool {
        let mut state = self.0.lock();
        lane.exited.store(true, Ordering::Relaxed);
        let dismissed = lane.is_dismissed();
        if dismissed {
            state.remove(lane);
        }
        dismissed
    }

    /// Returns `true` if the lane has not been dismissed, removed or replaced.
    pub(super) fn is_active(&self, lane: &Arc<LaneHandle>) -> bool {
        !lane.is_dismissed() && self.0.lock().has(lane)
    }

    /// Signals all lanes to stop and prevents new ones.
    pub(super) fn stop_all(&self) {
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
    pub(super) fn wait_all_exited(&self, until: Instant) -> bool {
        self.all().iter().all(|lane| lane.exit.wait_until(until))
    }

    /// Ends the idle reads of all lanes.
    pub(super) fn wake(&self) {
        self.0.lock().each(|spec| spec.interrupt.set(WAKE));
    }

    /// Ends the idle reads on `server`, and sleeps for [`WAKE_INTERVAL`] after each lane.
    pub(super) fn wake_gradually(&self, server: &Target) {
        for lane in self.all() {
            if server.for_key(&lane.spec.key).same_node(server) {
                lane.spec.interrupt.set(WAKE);
                lane.spec.interrupt.sleep(WAKE_INTERVAL, STOP);
            }
        }
    }

    pub(super) fn pause(&self) {
        let mut state = self.0.lock();
        state.paused = true;
        state.each(|spec| spec.interrupt.set(LOCAL_PAUSE));
    }

    pub(super) fn resume(&self) {
        let mut state = self.0.lock();
        state.paused = false;
        state.each(|spec| spec.interrupt.clear(LOCAL_PAUSE));
    }

    /// Returns `true` if the pauses have changed.
    pub(super) fn set_stored_pauses(&self, mut pauses: Pauses) -> bool {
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

    pub(super) fn get(&self, id: LaneId) -> Option<Arc<LaneHandle>> {
        self.0.lock().lanes.get(&id).cloned()
    }

    /// Returns all lanes in partition order.
    pub(super) fn all(&self) -> Vec<Arc<LaneHandle>> {
        self.0.lock().lanes.values().cloned().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().lanes.len()
    }

    pub(super) fn totals(&self) -> LaneTotals {
        let state = self.0.lock();
        state
            .lanes
            .values()
            .fold(state.removed_totals, |sum, lane| sum.add(&lane.spec.stats))
    }

    /// Returns the events of each partition since the consumer started, including those of removed lanes.
    pub(super) fn events(&self) -> BTreeMap<LaneId, LaneEvents> {
        let state = self.0.lock();
        let mut all = state.removed_events.clone();
        for (id, lane) in &state.lanes {
            let events = all.entry(*id).or_default();
            *events = events.plus(&lane.spec.stats);
        }
        all
    }
}

impl LaneSetState {
    fn has(&self, lane: &Arc<LaneHandle>) -> bool {
        self.lanes
            .get(&lane.spec.id)
            .is_some_and(|l| Arc::ptr_eq(l, lane))
    }

    fn remove(&mut self, lane: &Arc<LaneHandle>) {
        if self.has(lane) {
            self.lanes.remove(&lane.spec.id);
            self.keep_counters(&lane.spec);
        }
    }

    fn keep_counters(&mut self, removed: &LaneSpec) {
        self.removed_totals = self.removed_totals.add(&removed.stats);

        let events = self.removed_events.entry(removed.id).or_default();
        *events = events.plus(&removed.stats);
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
    pub(super) fn state(&self) -> LaneState {
        self.spec.stats.state()
    }

    pub(super) fn is_dismissed(&self) -> bool {
        self.dismissed.load(Ordering::Relaxed)
    }

    /// Returns `true` if the lane was stopped because this instance no longer has its lease.
    pub(super) fn is_lost(&self) -> bool {
        self.spec.interrupt.bits() & LOST != 0
    }

    /// Returns the consumer's dead-letter count, if it is sampled with this lane. A lost lane is not sampled.
    pub(super) fn dead_letters(&self) -> Option<u64> {
        self.lag.dead_letters().filter(|_| !self.is_lost())
    }

    pub(super) fn has_exited(&self) -> bool {
        self.exit.wait_until(clock::now())
    }
}
