//! Distributes the batches of a work queue's lanes to its worker threads (`concurrency`).
//!
//! A lane waits for an idle worker, reads, and offers the batch. Workers take its messages one at a time, so a slow
//! job does not delay the rest. The lane reads again when all messages are taken.
//!
//! A lane with a backlog reserves the worker and reads without `BLOCK`. A blocking read reserves nothing, because an
//! empty partition must not keep a worker idle.
//!
//! Lock order: a lane's batch, then the pool.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    deliveries::{Deliveries, DeliveryInfo},
    in_flight::InFlight,
    read_limit::ReadLimit,
};
use crate::{
    consumer::lane::{
        Control, FetchedBatch, INTERRUPTS, LaneExit, LaneId, LaneSpec, PAUSE, SharedFailureLog,
    },
    message::IndexEntry,
    net::{Interrupt, STOP},
    runtime::{clock, fork::Condvar},
    wire::StreamId,
};

/// How often a waiting lane checks for a pause or an expired lease.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The state that a consumer's lanes and workers share.
pub(crate) struct WorkerPool {
    state: Mutex<PoolState>,
    offered: Condvar,
    checkout_ended: Condvar,
}

#[derive(Default)]
struct PoolState {
    idle_workers: usize,
    reserved_workers: usize,
    lanes: usize,
    /// The lanes that wait for an idle worker, in order of arrival.
    waiting: VecDeque<Arc<Interrupt>>,
    /// The lanes that have messages to take, oldest first.
    offers: VecDeque<Arc<PooledLane>>,
    /// The lanes that a worker's error policy has stopped.
    exits: BTreeMap<LaneId, LaneExit>,
    is_closed: bool,
}

impl PoolState {
    fn available_workers(&self) -> usize {
        self.idle_workers
            .saturating_sub(self.reserved_workers + self.offers.len())
    }

    fn wake_next_lane(&self) {
        if let Some(lane) = self
            .waiting
            .front()
            .filter(|_| self.available_workers() > 0)
        {
            lane.wake();
        }
    }

    fn withdraw(&mut self, lane: &Arc<PooledLane>) {
        self.offers.retain(|offer| !Arc::ptr_eq(offer, lane));
        self.wake_next_lane();
    }
}

impl WorkerPool {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::default(),
            offered: Condvar::new(),
            checkout_ended: Condvar::new(),
        })
    }

    /// Makes the workers exit when they are idle.
    pub(crate) fn close(&self) {
        self.state.lock().is_closed = true;
        self.offered.notify_all();
    }

    /// Returns the reason if a worker has stopped the lane.
    pub(crate) fn take_exit(&self, lane: LaneId) -> Option<LaneExit> {
        self.state.lock().exits.remove(&lane)
    }

    /// Stops a lane because of the error policy. It exits when its other handler calls have returned.
    pub(super) fn stop_lane(&self, lane: &LaneSpec, exit: LaneExit) {
        match exit {
            LaneExit::Stopped => return,
            LaneExit::ByPolicy(_) => {
                self.state.lock().exits.entry(lane.id).or_insert(exit);
            }
            LaneExit::Failed(_) => {
                // Drop a replaced error outside the lock, because that runs user code.
                let _replaced = self.state.lock().exits.insert(lane.id, exit);
                self.close();
            }
        }
        lane.interrupt.abort(STOP);
    }

    /// Blocks until a lane offers a batch or the pool is closed. `ids` is a reusable buffer.
    pub(super) fn checkout<'a>(&'a self, ids: &'a mut Vec<StreamId>) -> Option<Checkout<'a>> {
        let mut state = self.state.lock();
        state.idle_workers += 1;
        while state.offers.is_empty() && !state.is_closed {
            state.wake_next_lane();
            self.offered.wait(&mut state);
        }
        state.idle_workers -= 1;
        let lane = Arc::clone(state.offers.front().filter(|_| !state.is_closed)?);
        lane.checkouts.fetch_add(1, SeqCst);
        ids.clear();
        Some(Checkout {
            pool: self,
            lane,
            sequence: None,
            ids,
            is_processed: false,
        })
    }
}

/// The parts of a lane that workers use.
pub(super) struct PooledLane {
    spec: LaneSpec,
    in_flight: Arc<InFlight>,
    read_limit: Arc<ReadLimit>,
    failure_log: SharedFailureLog,
    batch: Mutex<OfferedBatch>,
    /// The number of workers with a [`Checkout`] of this lane. Only changed under the pool's lock.
    checkouts: AtomicUsize,
}

impl PooledLane {
    pub(super) fn spec(&self) -> &LaneSpec {
        &self.spec
    }

    pub(super) fn read_limit(&self) -> &ReadLimit {
        &self.read_limit
    }

    pub(super) fn failure_log(&self) -> SharedFailureLog {
        Arc::clone(&self.failure_log)
    }
}

/// A copy of a lane's last read.
#[derive(Default)]
struct OfferedBatch {
    sequence: u64,
    bytes: Vec<u8>,
    records: Vec<IndexEntry>,
    /// Empty for first deliveries.
    deliveries: Vec<DeliveryInfo>,
    is_reread: bool,
    /// The index of the first message that no worker has taken.
    next: usize,
    /// Whether the lane is in the pool's offers.
    is_offered: bool,
}

/// A lane's access to the pool. Dropping it waits for the lane's running handler calls.
pub(super) struct PoolSender {
    pool: Arc<WorkerPool>,
    lane: Arc<PooledLane>,
    has_backlog: bool,
    has_reservation: bool,
    worker_share: u32,
}

impl PoolSender {
    pub(super) fn new(
        pool: &Arc<WorkerPool>,
        spec: &LaneSpec,
        in_flight: &Arc<InFlight>,
        read_limit: &Arc<ReadLimit>,
    ) -> Self {
        pool.state.lock().lanes += 1;
        Self {
            pool: Arc::clone(pool),
            lane: Arc::new(PooledLane {
                spec: spec.clone(),
                in_flight: Arc::clone(in_flight),
                read_limit: Arc::clone(read_limit),
                failure_log: SharedFailureLog::default(),
                batch: Mutex::default(),
                checkouts: AtomicUsize::new(0),
            }),
            has_backlog: false,
            has_reservation: false,
            worker_share: 0,
        }
    }

    /// Returns this lane's share of the workers that were idle before the read.
    pub(super) fn share(&self) -> u32 {
        self.worker_share
    }

    pub(super) fn has_reservation(&self) -> bool {
        self.has_reservation
    }

    pub(super) fn set_backlog(&mut self, has_backlog: bool) {
        self.has_backlog = has_backlog;
    }

    /// Blocks until a worker is idle. Returns `false` if the lane must check its signals first.
    pub(super) fn wait_for_worker(&mut self, control: &Control) -> bool {
        let interrupt = &control.spec().interrupt;
        self.pool
            .state
            .lock()
            .waiting
            .push_back(Arc::clone(interrupt));
        self.lane.in_flight.set_waiting(true);
        let is_ready = wait_until(control, || {
            let state = self.pool.state.lock();
            let is_first = state
                .waiting
                .front()
                .is_some_and(|w| Arc::ptr_eq(w, interrupt));
            is_first && state.available_workers() > 0
        });
        self.lane.in_flight.set_waiting(false);
        let mut state = self.pool.state.lock();
        state.waiting.retain(|w| !Arc::ptr_eq(w, interrupt));
        self.worker_share = (state.available_workers() / state.lanes) as u32;
        if is_ready && self.has_backlog && !self.has_reservation {
            self.has_reservation = true;
            state.reserved_workers += 1;
        }
        state.wake_next_lane();
        is_ready
    }

    pub(super) fn release_reservation(&mut self) {
        if std::mem::take(&mut self.has_reservation) {
            let mut state = self.pool.state.lock();
            state.reserved_workers -= 1;
            state.wake_next_lane();
        }
    }

    /// Copies the fetched batch for [`offer`](Self::offer).
    pub(super) fn load(&self, fetched: &FetchedBatch, deliveries: &Deliveries, control: &Control) {
        let batch = &mut *self.lane.batch.lock();
        fetched.bytes().clone_into(&mut batch.bytes);
        batch.bytes.shrink_to(2 * control.env().arena_bytes());
        fetched.records().clone_into(&mut batch.records);
        deliveries.batch_info().clone_into(&mut batch.deliveries);
        batch.is_reread = deliveries.is_reread();
        batch.sequence += 1;
        batch.next = 0;
    }

    /// Blocks until workers have taken the whole batch, or the lane must check its signals. Returns the number of
    /// messages taken so far.
    pub(super) fn offer(&mut self, control: &Control) -> usize {
        let mut batch = self.lane.batch.lock();
        batch.is_offered = batch.next < batch.records.len();
        if batch.is_offered {
            self.pool
                .state
                .lock()
                .offers
                .push_back(Arc::clone(&self.lane));
        }
        drop(batch);
        self.pool.offered.notify_one();
        self.release_reservation();
        wait_until(control, || !self.lane.batch.lock().is_offered);
        let mut batch = self.lane.batch.lock();
        if std::mem::take(&mut batch.is_offered) {
            self.pool.state.lock().withdraw(&self.lane);
        }
        batch.next
    }
}

impl Drop for PoolSender {
    fn drop(&mut self) {
        self.release_reservation();
        let mut state = self.pool.state.lock();
        state.lanes -= 1;
        // As with a handler on the lane's own thread, the supervisor applies the shutdown timeout.
        while self.lane.checkouts.load(SeqCst) > 0 {
            self.pool.checkout_ended.wait(&mut state);
        }
    }
}

/// Blocks a lane until `is_done`. Returns `false` if it is signalled or its lease expires first.
fn wait_until(control: &Control, is_done: impl Fn() -> bool) -> bool {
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

/// The messages that one worker takes from one batch. Unless it is [finished](Self::finish), the lane rereads those
/// that are still pending when it is dropped.
pub(super) struct Checkout<'a> {
    pool: &'a WorkerPool,
    lane: Arc<PooledLane>,
    /// The batch that the worker's arena holds.
    sequence: Option<u64>,
    /// The taken entries, in ascending order.
    ids: &'a mut Vec<StreamId>,
    is_processed: bool,
}

impl Checkout<'_> {
    pub(super) fn lane(&self) -> &Arc<PooledLane> {
        &self.lane
    }

    /// Loads up to `max` more messages into `fetched` and `deliveries`. Returns `false` if there are none.
    pub(super) fn take(
        &mut self,
        max: usize,
        fetched: &mut FetchedBatch,
        deliveries: &mut Deliveries,
        control: &Control,
    ) -> bool {
        let (lane, mut batch) = (&self.lane, self.lane.batch.lock());
        if !batch.is_offered || self.sequence.is_some_and(|held| held != batch.sequence) {
            return false;
        }
        let is_first = self.sequence.replace(batch.sequence).is_none();
        let is_signalled = lane.spec.interrupt.bits() & (INTERRUPTS | PAUSE) != 0;
        if !is_signalled {
            let range = batch.next..batch.records.len().min(batch.next.saturating_add(max));
            batch.next = range.end;
            let records = &batch.records[range.clone()];
            if is_first {
                fetched.copy_reply(&batch.bytes);
                // The lane cannot start a new generation while it offers a batch.
                control.set_worker_generation(lane.spec.history.generation());
            }
            fetched.load_records(records);
            deliveries.load(
                records.len(),
                batch.deliveries.get(range).unwrap_or_default(),
                batch.is_reread,
            );
            let taken = self.ids.len();
            self.ids
                .extend((0..records.len()).map(|i| deliveries.entry_id(records, i)));
            lane.in_flight.add_checked_out(&self.ids[taken..]);
        }
        if is_signalled || batch.next == batch.records.len() {
            batch.is_offered = false;
            self.pool.state.lock().withdraw(lane);
            drop(batch);
            lane.spec.interrupt.wake();
        }
        // Each worker wakes one more. Fast jobs are processed before many workers have copied the batch.
        if is_first && !self.pool.state.lock().offers.is_empty() {
            self.pool.offered.notify_one();
        }
        !is_signalled
    }

    /// Records that all taken messages are acknowledged.
    pub(super) fn finish(&mut self) {
        self.is_processed = true;
    }
}

impl Drop for Checkout<'_> {
    fn drop(&mut self) {
        self.lane.in_flight.remove_checked_out(self.ids);
        if !self.is_processed && !self.ids.is_empty() {
            self.lane.in_flight.signal_claimed();
        }
        let _state = self.pool.state.lock();
        self.lane.checkouts.fetch_sub(1, SeqCst);
        self.pool.checkout_ended.notify_all();
    }
}
