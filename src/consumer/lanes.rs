//! The set of lanes of a running consumer.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use parking_lot::Mutex;

use super::FailHook;
use crate::{
    Error, ErrorKind, LaneState, Result, clock,
    consume::{LOST, PAUSE, Plan, RETRIES, Seat, Seats},
    foreign,
    monitor::{Counted, Monitor},
    net::STOP,
    observe::Sight,
    streams::WeakStreams,
};

/// Resources shared by all lanes.
pub(super) struct Outfit {
    pub(super) plan: Arc<Plan>,
    pub(super) on_fail: Option<FailHook>,
    /// Weak, so that a lane does not keep the client alive.
    pub(super) streams: WeakStreams,
    pub(super) seats: Seats,
    /// The key of the retry stream (queue modes only).
    pub(super) retries: Option<String>,
    /// The lag sampling interval.
    pub(super) sample_interval: Duration,
}

impl Outfit {
    /// Returns the spec for a partition's lane or the retry lane.
    fn seat(&self, lane: u32) -> Seat {
        match &self.retries {
            Some(key) if lane == RETRIES => self.seats.seat_at(lane, key, "retries"),
            _ => self.seats.seat(lane),
        }
    }
}

/// A handle to a running or exited lane thread.
pub(super) struct Lane {
    pub(super) seat: Seat,
    /// Lag measurements from the sampler.
    pub(super) sight: Arc<Sight>,
    pub(super) ended: Ended,
    /// Whether the handler was stalled at the last check.
    pub(super) stalls: AtomicBool,
    /// Whether to remove the lane from the set when it exits.
    leaves: AtomicBool,
    /// Why the lane yielded its partition. Such a lane remains visible in status reports.
    stood_down: OnceLock<String>,
    /// The thread has made its final check for dismissal, so a later dismissal must remove the lane
    /// itself.
    through: AtomicBool,
}

/// The current lanes by partition. The lock is never held across a blocking call.
pub(super) struct Lanes(Mutex<State>);

struct State {
    /// `None` once shutdown has started, which prevents new lanes.
    outfit: Option<Arc<Outfit>>,
    /// Whether the whole consumer is paused. New lanes inherit this.
    paused: bool,
    here: BTreeMap<u32, Arc<Lane>>,
    /// The counters of removed lanes.
    before: Totals,
}

/// Counters summed over all lanes since the consumer started.
#[derive(Clone, Copy, Default)]
pub(super) struct Totals {
    pub(super) handled: u64,
    pub(super) skipped: u64,
    pub(super) parked: u64,
    pub(super) filtered: u64,
    pub(super) durations: Counted,
    pub(super) sizes: Counted,
}

impl Totals {
    fn add(self, m: &Monitor) -> Self {
        let of = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Self {
            handled: self.handled + of(&m.handled),
            skipped: self.skipped + of(&m.skipped),
            parked: self.parked + of(&m.parked),
            filtered: self.filtered + of(&m.filtered),
            durations: self.durations.plus(m.durations.look()),
            sizes: self.sizes.plus(m.sizes.look()),
        }
    }
}

impl Lanes {
    pub(super) fn new(outfit: Outfit) -> Self {
        Self(Mutex::new(State {
            outfit: Some(Arc::new(outfit)),
            paused: false,
            here: BTreeMap::new(),
            before: Totals::default(),
        }))
    }

    /// Registers a new lane, replacing an exited one. The caller must be the partition's only
    /// position writer.
    ///
    /// # Errors
    ///
    /// Fails if the consumer is stopping.
    pub(super) fn add(&self, partition: u32, ended: Ended) -> Result<(Arc<Lane>, Arc<Outfit>)> {
        let mut state = self.0.lock();
        let Some(outfit) = state.outfit.clone() else {
            return Err(Error::new(
                ErrorKind::Stopped,
                "start",
                "the consumer is stopping",
            ));
        };
        let lane = Arc::new(Lane {
            seat: outfit.seat(partition),
            sight: Arc::new(Sight::new(outfit.retries.is_some(), outfit.sample_interval)),
            ended,
            stalls: AtomicBool::new(false),
            leaves: AtomicBool::new(false),
            stood_down: OnceLock::new(),
            through: AtomicBool::new(false),
        });
        if state.paused {
            lane.seat.interrupt.set(PAUSE);
        }
        if let Some(gone) = state.here.insert(partition, Arc::clone(&lane)) {
            state.before = state.before.add(&gone.seat.monitor);
        }
        Ok((lane, outfit))
    }

    /// Removes a lane whose thread could not be spawned.
    pub(super) fn withdraw(&self, lane: &Arc<Lane>) {
        self.0.lock().remove(lane);
    }

    /// Returns `None` if the consumer is stopping.
    pub(super) fn outfit(&self) -> Option<Arc<Outfit>> {
        self.0.lock().outfit.clone()
    }

    /// Signals a lane with `bits` and marks it for removal. Returns `false` if there is no lane, or
    /// if it had already [exited](Self::is_through) and was removed by this call.
    pub(super) fn dismiss(&self, partition: u32, bits: u32) -> bool {
        let mut state = self.0.lock();
        let Some(lane) = state.here.get(&partition).cloned() else {
            return false;
        };
        lane.leaves.store(true, Ordering::Relaxed);
        lane.seat.interrupt.cut(bits);
        let through = lane.through.load(Ordering::Relaxed);
        if through {
            state.remove(&lane);
        }
        !through
    }

    /// Stops a lane whose partition is yielded to another instance, and records the reason.
    pub(super) fn stand_down(&self, partition: u32, why: String) {
        if let Some(lane) = self.get(partition) {
            let _ = lane.stood_down.set(why); // Keep the first reason.
            lane.seat.interrupt.cut(STOP | LOST);
        }
    }

    pub(super) fn is_running(&self, partition: u32) -> bool {
        self.get(partition).is_some_and(|lane| !lane.has_ended())
    }

    /// Returns the partitions whose lanes match the predicate.
    pub(super) fn those(&self, like: impl Fn(&Arc<Lane>) -> bool) -> BTreeSet<u32> {
        let state = self.0.lock();
        let those = state.here.values().filter(|lane| like(lane));
        those.map(|lane| lane.seat.partition).collect()
    }

    /// Called once by an exiting lane. If it was dismissed, removes it and returns `true`.
    pub(super) fn is_through(&self, lane: &Arc<Lane>) -> bool {
        let mut state = self.0.lock();
        lane.through.store(true, Ordering::Relaxed);
        let leaves = lane.leaves();
        if leaves {
            state.remove(lane);
        }
        leaves
    }

    /// Returns `true` if the lane has not been dismissed, removed or replaced.
    pub(super) fn keeps(&self, lane: &Arc<Lane>) -> bool {
        !lane.leaves() && self.0.lock().has(lane)
    }

    /// Signals all lanes to stop and prevents new ones.
    pub(super) fn end_all(&self) {
        let outfit = {
            let mut state = self.0.lock();
            for lane in state.here.values() {
                lane.seat.interrupt.cut(STOP);
            }
            state.outfit.take()
        };
        let _ = foreign::call(|| drop(outfit)); // Drops user closures, which may hold a consumer handle.
    }

    /// Waits for all lanes to exit. Returns `false` on timeout.
    pub(super) fn all_ended(&self, until: Instant) -> bool {
        self.all().iter().all(|lane| lane.ended.by(until))
    }

    pub(super) fn pause(&self) {
        let mut state = self.0.lock();
        state.paused = true;
        state.each(|seat| seat.interrupt.set(PAUSE));
    }

    pub(super) fn resume(&self) {
        let mut state = self.0.lock();
        state.paused = false;
        state.each(|seat| seat.interrupt.clear(PAUSE));
    }

    pub(super) fn get(&self, partition: u32) -> Option<Arc<Lane>> {
        self.0.lock().here.get(&partition).cloned()
    }

    /// Returns all lanes in partition order.
    pub(super) fn all(&self) -> Vec<Arc<Lane>> {
        self.0.lock().here.values().cloned().collect()
    }

    pub(super) fn len(&self) -> usize {
        self.0.lock().here.len()
    }

    pub(super) fn totals(&self) -> Totals {
        let state = self.0.lock();
        let each = state.here.values();
        each.fold(state.before, |sum, lane| sum.add(&lane.seat.monitor))
    }
}

impl State {
    fn has(&self, lane: &Arc<Lane>) -> bool {
        let here = self.here.get(&lane.seat.partition);
        here.is_some_and(|l| Arc::ptr_eq(l, lane))
    }

    fn remove(&mut self, lane: &Arc<Lane>) {
        if self.has(lane) {
            self.here.remove(&lane.seat.partition);
            self.before = self.before.add(&lane.seat.monitor);
        }
    }

    fn each(&self, f: impl Fn(&Seat)) {
        self.here.values().for_each(|lane| f(&lane.seat));
    }
}

impl Lane {
    pub(super) fn state(&self) -> LaneState {
        self.seat.monitor.state()
    }

    /// Returns why the partition was yielded to another instance, if it was.
    pub(super) fn stood_down(&self) -> Option<&str> {
        self.stood_down.get().map(String::as_str)
    }

    fn leaves(&self) -> bool {
        self.leaves.load(Ordering::Relaxed)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.by(clock::now())
    }
}

/// Owned by a thread; dropping it signals that the thread has exited.
pub(super) struct Alive(
    #[expect(dead_code, reason = "only dropped, to disconnect the channel")] Sender<Infallible>,
);

/// Detects a thread's exit, even by panic: the channel disconnects when the thread drops its
/// [`Alive`].
#[derive(Clone)]
pub(super) struct Ended(Receiver<Infallible>);

pub(super) fn alive() -> (Alive, Ended) {
    let (sender, receiver) = bounded(0);
    (Alive(sender), Ended(receiver))
}

impl Ended {
    /// Waits for the thread to exit. Returns `false` on timeout.
    pub(super) fn by(&self, until: Instant) -> bool {
        matches!(
            self.0.recv_deadline(until),
            Err(RecvTimeoutError::Disconnected)
        )
    }
}
