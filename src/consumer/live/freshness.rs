//! The time up to which a reader has handled every message.
//!
//! A *probe* is the end of a stream, with the local time before it was requested. Once the lane has handled that entry,
//! it has handled everything that was published before that time. The lane's own count of entries must equal the server's
//! there, because it may have read past a gap that no check has found yet.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{
    base::{clock, lock::Mutex},
    message::IndexEntry,
    topic::latest::IndexHead,
    wire::StreamId,
};

/// A lane can read this many entries beyond an end before its probe arrives.
const MAX_RECENT_IDS: usize = 4096;

/// A lane that is further behind gets its later probes at longer intervals.
const MAX_PROBES: usize = 64;

#[derive(Clone, Copy)]
pub(super) struct Probe {
    /// On the boot clock, in microseconds.
    pub(super) time: u64,
    pub(super) last: StreamId,
    pub(super) ordinal: u64,
    pub(super) epoch: u64,
}

/// The position of a lane that knows of nothing to reload.
#[derive(Clone, Copy)]
pub(super) struct Handled {
    pub(super) id: StreamId,
    pub(super) ordinal: u64,
    /// As of the last load.
    pub(super) head: IndexHead,
}

#[derive(Default)]
pub(super) struct Freshness {
    /// Whether the application has asked, so that there are probes.
    is_active: AtomicBool,
    partitions: Mutex<Vec<Arc<Mutex<PartitionFreshness>>>>,
    /// Like [`Probe::time`], or 0.
    time: AtomicU64,
}

impl Freshness {
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns the previous value.
    pub(super) fn set_active(&self, is_active: bool) -> bool {
        self.is_active.swap(is_active, Ordering::Relaxed)
    }

    pub(super) fn partition(&self, partition: u32) -> Arc<Mutex<PartitionFreshness>> {
        let mut partitions = self.partitions.lock();
        let len = partitions.len().max(partition as usize + 1);
        partitions.resize_with(len, Arc::default);
        Arc::clone(&partitions[partition as usize])
    }

    /// Adds one probe for each partition of the topic. Returns the time that all of them have reached, or 0.
    pub(super) fn add_probes(&self, probes: impl IntoIterator<Item = Probe>) -> u64 {
        let add = |(partition, probe)| self.partition(partition).lock().add_probe(probe);
        (0..).zip(probes).map(add).min().unwrap_or(0)
    }

    pub(super) fn advance(&self, time: u64) {
        self.time.fetch_max(time, Ordering::Release);
    }

    /// An `Instant` alone would not age while the machine is suspended.
    pub(super) fn get(&self) -> Option<Instant> {
        let time = Some(self.time.load(Ordering::Acquire)).filter(|time| *time > 0)?;
        let now = clock::now();
        now.checked_sub(Duration::from_micros(clock::boot_us().saturating_sub(time)))
    }
}

#[derive(Default)]
pub(super) struct PartitionFreshness {
    /// Those that the lane has not reached, in ascending order.
    probes: VecDeque<Probe>,
    /// The IDs of the last entries that the lane has read, and the ordinal that it has counted for the last.
    recent: VecDeque<StreamId>,
    recent_end: u64,
    handled: Option<Handled>,
    time: u64,
}

impl PartitionFreshness {
    /// Records all entries of a read. `base` is the lane's ordinal before it.
    pub(super) fn record_read(&mut self, base: u64, records: &[IndexEntry]) {
        let kept = if base == self.recent_end {
            MAX_RECENT_IDS
        } else {
            0
        };
        self.recent.drain(..self.recent.len().saturating_sub(kept));
        self.recent.extend(records.iter().map(|record| record.id));
        self.recent_end = base + records.len() as u64;
    }

    pub(super) fn set_handled(&mut self, handled: Option<Handled>) {
        self.handled = handled;
        self.pass_probes();
    }

    fn add_probe(&mut self, probe: Probe) -> u64 {
        self.probes
            .retain(|earlier| earlier.ordinal < probe.ordinal);
        self.probes.truncate(MAX_PROBES - 1);
        self.probes.push_back(probe);
        self.pass_probes();
        self.time
    }

    fn pass_probes(&mut self) {
        let Some(Handled { id, ordinal, head }) = self.handled else {
            return;
        };

        while let Some(probe) = self.probes.pop_front_if(|probe| probe.ordinal <= ordinal) {
            let counted = if probe.ordinal == ordinal {
                Some(id)
            } else {
                self.recent_id(probe.ordinal)
            };
            let mut probed = head;
            probed.epoch = probe.epoch;
            if counted == Some(probe.last) && !probed.has_restarted_since(head) {
                self.time = probe.time;
            }
        }
    }

    fn recent_id(&self, ordinal: u64) -> Option<StreamId> {
        let later = self.recent_end.checked_sub(ordinal)?;
        self.recent.iter().nth_back(later as usize).copied()
    }
}
