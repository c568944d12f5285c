//! Passes the batches of a work queue's lane to the workers (`concurrency`), which mark the jobs as done.
//!
//! A lane waits for an idle worker, reads, and offers the batch. Workers take its messages one at a time, so a slow
//! job does not delay the rest. The lane reads again when all messages are taken.
//!
//! A lane with a backlog reserves the worker and reads without `BLOCK`. A blocking read reserves nothing, because an
//! empty partition must not keep a worker idle.

use std::sync::Arc;

use super::{
    context::GroupContext,
    deliveries::DeliveryInfo,
    in_flight::InFlight,
    read_limit::ReadLimit,
    tracker::AckTracker,
    waiting::{WaitingJob, WaitingJobs},
};
use crate::{
    base::{clock, lock::Mutex},
    consumer::{
        lane::{
            Control, Dispatcher, FetchedBatch, Interruption, LaneContext, LaneSpec, LaneWork,
            PoolSender, PooledLane, RetryState, Step, WorkerPool, set_counted, wait_until,
        },
        partition::{INTERRUPTS, PAUSE},
    },
    message::IndexEntry,
    metrics::LaneState,
};

/// The state that a lane shares with the workers.
struct Jobs {
    in_flight: Arc<InFlight>,
    read_limit: Arc<ReadLimit>,
    batch: Mutex<OfferedBatch>,
    /// Locked after `batch`.
    waiting: Mutex<WaitingJobs>,
}

impl Jobs {
    /// Offers the waiting jobs, if there are any. Does nothing while `batch` is offered.
    fn offer_waiting(&self, lane: &Arc<PooledLane>, batch: &OfferedBatch) {
        if !batch.is_offered {
            lane.withdraw();
            if let Some(at) = self.waiting.lock().next_try() {
                lane.offer(Some(at));
            }
        }
    }
}

/// A copy of a lane's last read.
#[derive(Default)]
struct OfferedBatch {
    read: u64,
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

/// The lane's side. Dropping it waits for the lane's running handler calls.
pub(super) struct JobSender {
    pub(super) workers: PoolSender,
    pub(super) has_backlog: bool,
    jobs: Arc<Jobs>,
}

impl JobSender {
    pub(super) fn new(
        pool: &Arc<WorkerPool>,
        group: &Arc<GroupContext>,
        spec: &LaneSpec,
        in_flight: &Arc<InFlight>,
        read_limit: &Arc<ReadLimit>,
    ) -> Self {
        let jobs = Arc::new(Jobs {
            in_flight: Arc::clone(in_flight),
            read_limit: Arc::clone(read_limit),
            batch: Mutex::default(),
            waiting: Mutex::new(WaitingJobs::new(&spec.stats)),
        });
        let group = Arc::clone(group);
        let shared = Arc::clone(&jobs);

        let new_work = move || QueueWork {
            jobs: Arc::clone(&shared),
            tracker: AckTracker::new(&group, &shared.in_flight),
            read: None,
        };
        Self {
            workers: PoolSender::new(pool, spec, new_work),
            has_backlog: false,
            jobs,
        }
    }

    /// Blocks until a worker is idle. Returns `false` if the lane must check its signals first.
    pub(super) fn wait_for_worker(&mut self, control: &Control) -> bool {
        self.jobs.in_flight.set_waiting(true);
        let is_ready = self.workers.wait_for_worker(control, self.has_backlog);
        self.jobs.in_flight.set_waiting(false);
        is_ready
    }

    /// Copies the fetched batch for [`offer`](Self::offer).
    pub(super) fn load(&self, fetched: &FetchedBatch, tracker: &AckTracker, control: &Control) {
        let deliveries = &tracker.deliveries;
        let batch = &mut *self.jobs.batch.lock();
        fetched.bytes().clone_into(&mut batch.bytes);
        batch.bytes.shrink_to(2 * control.env().arena_bytes());
        fetched.records().clone_into(&mut batch.records);
        deliveries.batch_info().clone_into(&mut batch.deliveries);
        batch.is_reread = deliveries.is_reread();
        batch.read = tracker.read();
        batch.next = 0;
    }

    /// Blocks until workers have taken the whole batch, or the lane must check its signals. Returns the number of
    /// messages taken so far.
    pub(super) fn offer(&mut self, control: &Control) -> usize {
        let mut batch = self.jobs.batch.lock();
        batch.is_offered = batch.next < batch.records.len();
        if batch.is_offered {
            self.workers.lane.offer(None);
        }

        drop(batch);
        self.workers.release_reservation();
        wait_until(control, || !self.jobs.batch.lock().is_offered);

        let mut batch = self.jobs.batch.lock();
        if batch.is_offered {
            batch.is_offered = false;
            self.jobs.offer_waiting(&self.workers.lane, &batch);
        }
        batch.next
    }
}

impl Drop for JobSender {
    fn drop(&mut self) {
        self.jobs.waiting.lock().clear();
    }
}

/// A worker's side. Each run takes messages from one batch.
struct QueueWork {
    jobs: Arc<Jobs>,
    tracker: AckTracker,
    /// The read that the worker's arena holds.
    read: Option<u64>,
}

impl LaneWork for QueueWork {
    fn run(
        &mut self,
        lane: &Arc<PooledLane>,
        dispatcher: &mut Dispatcher,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) {
        while let Some(mut attempts) = self.take_waiting(lane, batch, cx.control) {
            let result = dispatcher.resume(&mut attempts, &mut self.tracker, cx, batch);
            if let Err(Interruption::RetryAfter(_)) = result {
                self.put_waiting(lane, attempts, batch, cx.control);
                break;
            }
            self.jobs.waiting.lock().finish();
            self.jobs.offer_waiting(lane, &self.jobs.batch.lock());
            if !self.finish(lane, result, cx, batch) {
                return;
            }
        }

        let result = self.deliver(lane, dispatcher, cx, batch);
        self.finish(lane, result, cx, batch);
    }
}

impl QueueWork {
    /// Ends a run, and returns the unprocessed jobs to the lane. Returns `false` if there may be any.
    fn finish(
        &mut self,
        lane: &Arc<PooledLane>,
        result: Step,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
    ) -> bool {
        let control = cx.control;
        let is_processed = result.is_ok() && !control.has_stale_ids();
        if let Err(Interruption::Exit(exit)) = result {
            lane.stop(exit);
        }

        if is_processed {
            control.report_recovery();
        } else {
            if !control.has_stale_ids() {
                self.tracker.return_jobs(cx, batch);
            }
            self.tracker.discard_jobs();
            self.jobs.in_flight.signal_claimed();
            control.stats().set_state(LaneState::Running, "");
        }

        control.stats().set_failed_calls(0);
        self.read = None;
        is_processed
    }

    fn deliver(
        &mut self,
        lane: &Arc<PooledLane>,
        dispatcher: &mut Dispatcher,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Step {
        let takes_batches = dispatcher.takes_batches();
        if takes_batches {
            self.jobs.read_limit.disable();
        }

        let max = if takes_batches { usize::MAX } else { 1 };
        let started = clock::now();
        let mut calls = 0;
        while self.take(lane, max, batch, cx.control) {
            self.tracker.frees_worker =
                batch.records().len() == 1 && self.jobs.waiting.lock().has_room();
            let mut attempts = RetryState::default();
            let result = dispatcher.resume(&mut attempts, &mut self.tracker, cx, batch);
            if let Err(Interruption::RetryAfter(_)) = result {
                // A stop during the wait must not count as the job's crash.
                set_counted(&mut self.tracker, cx, batch, 0..1, false);
                self.put_waiting(lane, attempts, batch, cx.control);
                return Ok(());
            }

            result?;
            calls += 1;
        }

        self.jobs.read_limit.record_work(calls, started.elapsed());
        Ok(())
    }

    /// Loads up to `max` more messages into `fetched` and the tracker. Returns `false` if there are none.
    fn take(
        &mut self,
        lane: &Arc<PooledLane>,
        max: usize,
        fetched: &mut FetchedBatch,
        control: &Control,
    ) -> bool {
        let mut batch = self.jobs.batch.lock();
        if !batch.is_offered || self.read.is_some_and(|held| held != batch.read) {
            return false;
        }

        let is_first = self.read.is_none();
        let is_signalled = control.has_signal(INTERRUPTS | PAUSE);
        if !is_signalled {
            let range = batch.next..batch.records.len().min(batch.next.saturating_add(max));
            batch.next = range.end;
            let records = &batch.records[range.clone()];
            if is_first {
                self.read = Some(batch.read);
                fetched.copy_reply(&batch.bytes);
                // The lane cannot start a new generation while it offers a batch.
                control.set_worker_generation(control.history().generation());
            }

            fetched.load_records(records);
            self.tracker.deliveries.load(
                records.len(),
                batch.deliveries.get(range).unwrap_or_default(),
                batch.is_reread,
            );
            self.tracker.start_batch(batch.read, records);
        }

        if is_signalled || batch.next == batch.records.len() {
            batch.is_offered = false;
            self.jobs.offer_waiting(lane, &batch);
            drop(batch);
            control.spec().interrupt.wake();
        }

        // Each worker wakes one more. Fast jobs are processed before many workers have copied the batch.
        if is_first {
            lane.wake_next_worker();
        }
        !is_signalled
    }

    /// Loads a waiting job that is to be tried again, and returns its attempts.
    fn take_waiting(
        &mut self,
        lane: &Arc<PooledLane>,
        fetched: &mut FetchedBatch,
        control: &Control,
    ) -> Option<RetryState> {
        let job = self.jobs.waiting.lock().take()?;
        self.jobs.offer_waiting(lane, &self.jobs.batch.lock());
        lane.wake_next_worker();
        fetched.copy_reply(&job.bytes);
        fetched.load_records(&[job.record]);
        control.set_worker_generation(job.generation);
        self.tracker.deliveries.load(1, &job.deliveries, true);
        self.tracker.frees_worker = true;
        self.tracker.start_batch(job.read, &[job.record]);
        Some(job.attempts)
    }

    /// Leaves the last taken job to wait for room in the dead letters, or for another suspect.
    #[cold]
    fn put_waiting(
        &mut self,
        lane: &Arc<PooledLane>,
        attempts: RetryState,
        fetched: &FetchedBatch,
        control: &Control,
    ) {
        self.tracker.deliveries.advance(1);
        let original = fetched.records()[0];
        let (mut record, fields) = original.extract(fetched.bytes());
        let mut bytes = fields.to_vec();
        if record.body.at as usize >= fields.len() {
            record.body.at = fields.len() as u32; // An external payload, which can expire in Redis.
            bytes.extend_from_slice(original.body.of(fetched.bytes()));
        }

        let job = WaitingJob {
            read: self.tracker.read(),
            bytes,
            record,
            deliveries: self.tracker.deliveries.batch_info().to_vec(),
            generation: control.generation(),
            attempts,
        };
        self.jobs.waiting.lock().push(job, control);
        self.jobs.offer_waiting(lane, &self.jobs.batch.lock());
        control.stats().set_state(LaneState::Running, "");
    }
}

impl Drop for QueueWork {
    /// Returns the jobs of a worker that has panicked.
    fn drop(&mut self) {
        if !self.tracker.deliveries.unprocessed().is_empty() {
            self.tracker.discard_jobs();
            self.jobs.in_flight.signal_claimed();
        }
    }
}
