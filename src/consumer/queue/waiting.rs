//! Keeps the jobs of a worker pool that cannot proceed, so that their workers can take other jobs. Such a job waits for
//! room in the dead letters, or for the call of another suspected poison message.
//!
//! They stay pending, and in the lane's table. Only one of them is tried each second, until one proceeds.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use super::deliveries::DeliveryInfo;
use crate::{
    base::clock,
    consumer::lane::{Control, RETRY_DELAY, RetryState},
    message::IndexEntry,
    metrics::{LaneState, LaneStats},
};

/// Beyond these limits, a job waits on its worker.
const MAX_JOBS: usize = 1000;
const MAX_BYTES: usize = 8 << 20;

pub(super) struct WaitingJob {
    /// The number of the read that returned it.
    pub(super) read: u64,
    /// The entry's fields, and any external payload.
    pub(super) bytes: Vec<u8>,
    pub(super) record: IndexEntry,
    /// Empty for a first delivery.
    pub(super) deliveries: Vec<DeliveryInfo>,
    /// The history generation in which it was read.
    pub(super) generation: u64,
    pub(super) attempts: RetryState,
}

pub(super) struct WaitingJobs {
    jobs: VecDeque<WaitingJob>,
    bytes: usize,
    next_try: Instant,
    /// Reports the lane as blocked while a dead letter does not fit.
    stats: Arc<LaneStats>,
}

impl WaitingJobs {
    pub(super) fn new(lane: &LaneStats) -> Self {
        Self {
            jobs: VecDeque::new(),
            bytes: 0,
            next_try: clock::now(),
            stats: lane.for_waiting_messages(),
        }
    }

    pub(super) fn has_room(&self) -> bool {
        self.jobs.len() < MAX_JOBS && self.bytes < MAX_BYTES
    }

    /// Returns when [`take`](Self::take) has a job.
    pub(super) fn next_try(&self) -> Option<Instant> {
        (!self.jobs.is_empty()).then_some(self.next_try)
    }

    /// Adds a job. If it has failed, takes over the fault that its `worker` reports.
    pub(super) fn push(&mut self, job: WaitingJob, worker: &Control) {
        if job.attempts.is_rejected() {
            self.stats.block(worker.stats().fault());
        }

        self.bytes += job.bytes.len();
        self.jobs.push_back(job);
    }

    /// Takes the next job, if it is due. The caller must [`push`](Self::push) it again or call [`finish`](Self::finish).
    pub(super) fn take(&mut self) -> Option<WaitingJob> {
        if self.next_try()? > clock::now() {
            return None;
        }
        self.next_try = clock::after(RETRY_DELAY);
        let job = self.jobs.pop_front()?;
        self.bytes -= job.bytes.len();
        Some(job)
    }

    /// Records that a taken job no longer waits.
    pub(super) fn finish(&mut self) {
        self.next_try = clock::now();
        if !self.jobs.iter().any(|job| job.attempts.is_rejected()) {
            self.stats.set_state(LaneState::Running, "");
        }
    }

    pub(super) fn clear(&mut self) {
        self.jobs = VecDeque::new();
        self.bytes = 0;
        self.finish();
    }
}
