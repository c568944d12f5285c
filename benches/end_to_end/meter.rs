//! Measures consumer throughput. To exclude warm-up, timing starts when the first lane has handled
//! 10% of its messages. It ends when all lanes are done.
#![allow(clippy::disallowed_types, reason = "this process does not fork")]

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use crossbeam_utils::CachePadded;
use parking_lot::{Condvar, Mutex};

use crate::{Bench, BenchResult, machine::ClockSample};

const TIMEOUT: Duration = Duration::from_mins(5);

#[derive(Clone)]
pub(crate) struct Meter(Arc<Shared>);

struct Shared {
    lanes: Vec<CachePadded<AtomicU64>>,
    sum: AtomicU64,
    /// The number of messages per lane.
    per_lane: u64,
    running: AtomicUsize,
    server_pid: u32,
    marks: Mutex<Marks>,
    ended: Condvar,
}

/// The message counts and clock readings at the start and end of the measurement.
#[derive(Default)]
struct Marks {
    first: Option<(u64, ClockSample)>,
    last: Option<(u64, ClockSample)>,
}

impl Meter {
    pub(crate) fn new(bench: &Bench, lanes: u32, per_lane: u64) -> BenchResult<Self> {
        Ok(Self(Arc::new(Shared {
            lanes: (0..lanes).map(|_| CachePadded::default()).collect(),
            sum: AtomicU64::new(0),
            per_lane,
            running: AtomicUsize::new(lanes as usize),
            server_pid: bench.server_pid()?,
            marks: Mutex::default(),
            ended: Condvar::new(),
        })))
    }

    /// Returns the counter for one lane.
    pub(crate) fn lane(&self, lane: u32) -> LaneMeter {
        LaneMeter {
            meter: self.clone(),
            lane: lane as usize,
            seen: 0,
            sum: 0,
            next: self.0.per_lane / 10,
        }
    }

    /// Waits until all lanes are done.
    pub(crate) fn wait(&self) -> BenchResult<()> {
        let mut marks = self.0.marks.lock();
        while marks.last.is_none() {
            if self.0.ended.wait_for(&mut marks, TIMEOUT).timed_out() {
                return Err("timed out waiting for messages".into());
            }
        }
        Ok(())
    }

    /// Verifies the total body size. Returns thousands of messages per second, and the client and
    /// server CPU nanoseconds per message.
    pub(crate) fn results(&self, body: usize) -> BenchResult<Vec<f64>> {
        let all = self.0.per_lane * self.0.lanes.len() as u64;
        self.results_with_checksum(all * body as u64)
    }

    /// Like [`results`](Self::results), but verifies an arbitrary checksum.
    pub(crate) fn results_with_checksum(&self, sum: u64) -> BenchResult<Vec<f64>> {
        if self.0.sum.load(Relaxed) != sum {
            return Err("checksum mismatch: messages were lost or duplicated".into());
        }

        let marks = self.0.marks.lock();
        let incomplete = "the measurement is incomplete";
        let (from, before) = marks.first.ok_or(incomplete)?;
        let (to, after) = marks.last.ok_or(incomplete)?;

        let n = (to - from) as f64;
        Ok(vec![
            n * 1e6 / (after.at - before.at) as f64,
            (after.client - before.client) as f64 / n,
            (after.server - before.server) as f64 / n,
        ])
    }

    /// Returns the total message count and the current clock readings.
    fn snapshot(&self) -> (u64, ClockSample) {
        let seen = self.0.lanes.iter().map(|n| n.load(Relaxed)).sum();
        (seen, ClockSample::now(self.0.server_pid))
    }
}

pub(crate) struct LaneMeter {
    meter: Meter,
    lane: usize,
    seen: u64,
    sum: u64,
    next: u64,
}

impl LaneMeter {
    pub(crate) fn is_running(&self) -> bool {
        self.seen < self.meter.0.per_lane
    }

    /// Counts messages and adds their size or checksum to the total.
    #[inline]
    pub(crate) fn add(&mut self, messages: usize, sum: usize) {
        self.seen += messages as u64;
        self.sum = self.sum.wrapping_add(sum as u64);
        self.meter.0.lanes[self.lane].store(self.seen, Relaxed);
        if self.seen >= self.next {
            self.mark();
        }
    }

    #[cold]
    fn mark(&mut self) {
        let shared = &self.meter.0;
        self.next = if self.is_running() {
            shared.per_lane
        } else {
            u64::MAX
        };

        let mut marks = shared.marks.lock();
        if marks.first.is_none() {
            marks.first = Some(self.meter.snapshot());
        }

        if self.seen >= shared.per_lane {
            shared.sum.fetch_add(self.sum, Relaxed);
            if shared.running.fetch_sub(1, Relaxed) == 1 {
                marks.last = Some(self.meter.snapshot());
                shared.ended.notify_all();
            }
        }
    }
}
