//! Assigns a consumer's worker threads (`concurrency`) to the lanes that have messages for them.
//!
//! A lane keeps its messages, and only *offers* them here. An idle worker checks out the first lane whose offer is
//! due, and runs that lane's [`LaneWork`], which takes the messages.
//!
//! Lock order: a lane's messages, then the pool.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use crate::{
    base::{
        clock,
        lock::{Condvar, Mutex},
        unwind,
    },
    consumer::{
        lane::{
            context::LaneContext,
            control::Control,
            deliver::{dispatcher::Dispatcher, failure_log::SharedFailureLog},
            interruption::LaneExit,
            read::batch::FetchedBatch,
            spec::LaneSpec,
        },
        partition::CHECK_INTERVAL,
    },
    error::Error,
    metrics::{Cause, Fault, LaneId},
    net::{Interrupt, STOP},
};

/// Processes the messages of one lane on one worker.
pub(crate) trait LaneWork {
    /// Takes messages from the lane, if it still has any, and delivers them.
    fn run(
        &mut self,
        lane: &Arc<PooledLane>,
        dispatcher: &mut Dispatcher,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    );
}

/// The state that a consumer's lanes and workers share.
#[derive(Default)]
pub(crate) struct WorkerPool {
    state: Mutex<PoolState>,
    offered: Condvar,
    checkout_ended: Condvar,
}

#[derive(Default)]
struct PoolState {
    idle_workers: usize,
    reserved_workers: usize,
    /// When a worker last became busy, on the coarse clock.
    checkout_ms: u64,
    lanes: usize,
    /// The lanes that wait for an idle worker, in order of arrival.
    waiting: VecDeque<Arc<Interrupt>>,
    /// The lanes that have messages to take, oldest first, and the time before which they have none.
    offers: VecDeque<(Arc<PooledLane>, Option<Instant>)>,
    /// The lanes that a worker's error policy has stopped.
    exits: BTreeMap<LaneId, LaneExit>,
    is_closed: bool,
}

impl PoolState {
    fn available_workers(&self) -> usize {
        let offers = self.offers.iter().filter(|(_, at)| at.is_none());
        self.idle_workers
            .saturating_sub(self.reserved_workers + offers.count())
    }

    fn wake_next_lane(&self) {
        if let Some(lane) = self.waiting.front()
            && self.available_workers() > 0
        {
            lane.wake();
        }
    }

    fn remove_offer(&mut self, lane: &Arc<PooledLane>) {
        self.offers.retain(|(offer, _)| !Arc::ptr_eq(offer, lane));
    }
}

impl WorkerPool {
    /// Makes the workers exit when they are idle.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.offered.notify_all();
    }

    /// Returns the reason if a worker has stopped the lane.
    pub(crate) fn take_exit(&self, lane: LaneId) -> Option<LaneExit> {
        self.state.lock().exits.remove(&lane)
    }

    /// Returns the error if a worker has stopped the lane under `on_error = "fail"`.
    pub(super) fn failure(&self, lane: LaneId) -> Option<Error> {
        match self.state.lock().exits.get(&lane) {
            Some(LaneExit::Failed(e)) => Some(e.clone()),
            _ => None,
        }
    }

    /// Returns `true` if no worker has been idle for `time`.
    pub(crate) fn is_busy_for(&self, time: Duration) -> bool {
        let state = self.state.lock();
        state.idle_workers == 0 && clock::coarse_ms() >= state.checkout_ms + clock::ceil_ms(time)
    }

    /// Blocks until an offer is due or the pool is closed.
    pub(crate) fn checkout(&self) -> Option<Checkout> {
        let mut state = self.state.lock();
        state.idle_workers += 1;
        while !state.is_closed {
            let mut next = None;
            let due = state.offers.iter().find(|(_, at)| {
                let later = at.filter(|at| *at > clock::now());
                next = next.into_iter().chain(later).min();
                later.is_none()
            });
            if let Some((lane, _)) = due {
                let lane = Arc::clone(lane);
                lane.checkouts.fetch_add(1, SeqCst);
                state.idle_workers -= 1;
                state.checkout_ms = clock::coarse_ms();
                return Some(Checkout(lane));
            }

            state.wake_next_lane();
            match next {
                Some(at) => {
                    self.offered.wait_until(&mut state, at);
                }
                None => self.offered.wait(&mut state),
            }
        }

        state.idle_workers -= 1;
        None
    }
}

/// The parts of a lane that workers use.
pub(crate) struct PooledLane {
    pool: Arc<WorkerPool>,
    pub(crate) spec: LaneSpec,
    pub(crate) failure_log: SharedFailureLog,
    pub(crate) new_work: Box<dyn Fn() -> Box<dyn LaneWork> + Send + Sync>,
    /// The number of workers with a [`Checkout`] of this lane. Only changed under the pool's lock.
    checkouts: AtomicUsize,
}

impl PooledLane {
    /// Offers messages now, or from the time `at`. Replaces the lane's offer, and places it after all others.
    pub(crate) fn offer(self: &Arc<Self>, at: Option<Instant>) {
        let mut state = self.pool.state.lock();
        state.remove_offer(self);
        state.offers.push_back((Arc::clone(self), at));
        drop(state);
        self.pool.offered.notify_one();
    }

    pub(crate) fn withdraw(self: &Arc<Self>) {
        let mut state = self.pool.state.lock();
        state.remove_offer(self);
        state.wake_next_lane();
    }

    /// Wakes another worker if any lane has an offer. A worker calls this after it has taken messages.
    pub(crate) fn wake_next_worker(&self) {
        if !self.pool.state.lock().offers.is_empty() {
            self.pool.offered.notify_one();
        }
    }

    /// Stops the lane because of the error policy. It exits when its other handler calls have returned.
    pub(crate) fn stop(&self, exit: LaneExit) {
        let pool = &self.pool;
        let id = self.spec.id;

        // The other calls can take long, so health must not wait for the exit.
        let report = |reason: &str| {
            let fault = Fault::new(Cause::Stopped, None, reason);
            self.spec.stats.note(fault, Duration::MAX);
        };
        match &exit {
            LaneExit::Stopped => return,
            LaneExit::ByPolicy(reason) => {
                report(reason);
                pool.state.lock().exits.entry(id).or_insert(exit);
            }
            LaneExit::Failed(e) => {
                report(&unwind::safe_to_string(e));

                // Drop a replaced error outside the lock, because that runs user code.
                let _replaced = pool.state.lock().exits.insert(id, exit);
                pool.close();
            }
        }
        self.spec.interrupt.abort(STOP);
    }
}

/// A lane's access to the pool. Dropping it waits for the lane's running handler calls.
pub(crate) struct PoolSender {
    pub(crate) lane: Arc<PooledLane>,
    has_reservation: bool,
    worker_share: u32,
}

impl PoolSender {
    pub(crate) fn new<T: LaneWork + 'static>(
        pool: &Arc<WorkerPool>,
        spec: &LaneSpec,
        new_work: impl Fn() -> T + Send + Sync + 'static,
    ) -> Self {
        pool.state.lock().lanes += 1;
        Self {
            lane: Arc::new(PooledLane {
                pool: Arc::clone(pool),
                spec: spec.clone(),
                failure_log: SharedFailureLog::default(),
                new_work: Box::new(move || Box::new(new_work())),
                checkouts: AtomicUsize::new(0),
            }),
            has_reservation: false,
            worker_share: 0,
        }
    }

    /// Returns this lane's share of the workers that were idle before the read.
    pub(crate) fn share(&self) -> u32 {
        self.worker_share
    }

    pub(crate) fn has_reservation(&self) -> bool {
        self.has_reservation
    }

    /// Blocks until a worker is idle, and may reserve it. Returns `false` if the lane must check its signals first.
    pub(crate) fn wait_for_worker(&mut self, control: &Control, reserves: bool) -> bool {
        let pool = &self.lane.pool;
        let interrupt = &control.spec().interrupt;
        pool.state.lock().waiting.push_back(Arc::clone(interrupt));
        let is_ready = wait_until(control, || {
            let state = pool.state.lock();
            let is_first = state
                .waiting
                .front()
                .is_some_and(|w| Arc::ptr_eq(w, interrupt));
            is_first && state.available_workers() > 0
        });

        let mut state = pool.state.lock();
        state.waiting.retain(|w| !Arc::ptr_eq(w, interrupt));
        self.worker_share = (state.available_workers() / state.lanes) as u32;
        if is_ready && reserves && !self.has_reservation {
            self.has_reservation = true;
            state.reserved_workers += 1;
        }

        state.wake_next_lane();
        is_ready
    }

    pub(crate) fn release_reservation(&mut self) {
        if self.has_reservation {
            self.has_reservation = false;
            let mut state = self.lane.pool.state.lock();
            state.reserved_workers -= 1;
            state.wake_next_lane();
        }
    }

    fn is_idle(&self) -> bool {
        self.lane.checkouts.load(SeqCst) == 0
    }

    /// Returns `true` if no worker runs for this lane. Otherwise waits briefly for a worker to finish.
    pub(crate) fn poll_idle(&self) -> bool {
        let pool = &self.lane.pool;
        let mut state = self.lane.pool.state.lock();
        let is_idle = self.is_idle();
        if !is_idle {
            pool.checkout_ended.wait_for(&mut state, CHECK_INTERVAL);
        }
        is_idle
    }
}

impl Drop for PoolSender {
    fn drop(&mut self) {
        self.release_reservation();
        self.lane.pool.state.lock().lanes -= 1;
        self.lane.withdraw();
        // As with a handler on the lane's own thread, the supervisor applies the shutdown timeout.
        while !self.poll_idle() {}
    }
}

/// Blocks a lane until `is_done`. Returns `false` if it is signalled or the fence ends first.
pub(crate) fn wait_until(control: &Control, mut is_done: impl FnMut() -> bool) -> bool {
    let interrupt = &control.spec().interrupt;
    loop {
        let wakes = interrupt.wakes();
        if !control.may_deliver() {
            return false;
        }
        if is_done() {
            return true;
        }
        interrupt.wait(wakes, clock::after(CHECK_INTERVAL));
    }
}

/// Keeps a lane from exiting while a worker runs for it.
pub(crate) struct Checkout(pub(crate) Arc<PooledLane>);

impl Drop for Checkout {
    fn drop(&mut self) {
        let state = self.0.pool.state.lock();
        self.0.checkouts.fetch_sub(1, SeqCst);
        drop(state);
        self.0.pool.checkout_ended.notify_all();
    }
}
