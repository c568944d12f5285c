//! In-flight entries of a lane. The reclaimer resets their idle time so that other members do not
//! claim them.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
};

use parking_lot::Mutex;

use crate::{
    Gap, LaneState, StreamId, clock,
    consume::{PAUSE, Seat},
    log,
    monitor::Monitor,
    net::Interrupt,
    quiet::{MoreLost, Quiet},
};

use super::birth::{mark_fields, missed_field};

/// The entries a lane is processing, shared with the [`Keeper`](super::Keeper).
#[derive(Debug)]
pub(crate) struct Hand {
    whose: Whose,
    held: Mutex<Held>,
    /// Entries were claimed for this member and the lane has not read them yet.
    more: AtomicBool,
    /// Another member has pending entries in a partition that this instance owns.
    strays: AtomicBool,
    /// A gap is waiting to be passed to the `on_gap` hook.
    has_missed: AtomicBool,
    missed: Mutex<Missed>,
    /// The number of checkpoints still to write for the latest activity.
    moved: AtomicU8,
}

/// The parts of a lane that survive a restart.
#[derive(Clone, Debug)]
pub(super) struct Whose {
    name: Arc<str>,
    interrupt: Arc<Interrupt>,
    monitor: Arc<Monitor>,
    /// The metadata fields for the checkpoint, the ordinal and this member's loss counter.
    fields: Arc<[String; 3]>,
}

impl Whose {
    pub(super) fn of(seat: &Seat, member: &str) -> Self {
        let [mark, count] = mark_fields(seat.partition);
        Self {
            name: seat.to_string().into(),
            interrupt: Arc::clone(&seat.interrupt),
            monitor: Arc::clone(&seat.monitor),
            fields: [mark, count, missed_field(seat.partition, member)].into(),
        }
    }
}

#[derive(Debug, Default)]
struct Missed {
    gap: Option<Gap>,
    quiet: Quiet,
}

/// Checkpoint twice, because acknowledgements reach the server after the in-flight set changes.
const MARKS: u8 = 2;

#[derive(Debug, Default)]
struct Held {
    /// Ascending.
    ids: Vec<StreamId>,
    /// When the entries were fetched, on the coarse clock. `alive_ms` is when their idle time was
    /// last reset.
    since_ms: u64,
    alive_ms: u64,
}

impl Hand {
    pub(super) fn new(whose: Whose) -> Self {
        Self {
            whose,
            held: Mutex::default(),
            more: AtomicBool::default(),
            strays: AtomicBool::default(),
            has_missed: AtomicBool::default(),
            missed: Mutex::default(),
            moved: AtomicU8::default(),
        }
    }

    pub(super) fn fields(&self) -> &[String; 3] {
        &self.whose.fields
    }

    pub(super) fn is_paused(&self) -> bool {
        self.whose.interrupt.bits() & PAUSE != 0
    }

    /// See [`Monitor::cannot_read`].
    pub(super) fn cannot_read(&self) -> bool {
        self.whose.monitor.cannot_read()
    }

    /// Replaces the in-flight set with newly fetched entries.
    pub(super) fn take(&self, ids: impl Iterator<Item = StreamId>) {
        let mut held = self.held.lock();
        held.ids.clear();
        held.ids.extend(ids);
        held.ids.sort_unstable(); // The keep-alive script requires ascending IDs.
        held.since_ms = clock::coarse_ms();
        held.alive_ms = held.since_ms;
        self.moved.store(MARKS, Relaxed);
    }

    pub(super) fn open(&self) {
        self.held.lock().ids.clear();
        self.moved.store(MARKS, Relaxed);
    }

    /// Returns `true` if the lane is waiting for new entries, and so cannot miss any.
    pub(super) fn waits(&self) -> bool {
        self.whose.monitor.state() == LaneState::Running && self.held.lock().ids.is_empty()
    }

    /// Returns the in-flight IDs if their idle time has not been reset for `ms`.
    pub(super) fn older_than(&self, ms: u64) -> Vec<StreamId> {
        let held = self.held.lock();
        match clock::coarse_ms().saturating_sub(held.alive_ms) {
            age if age >= ms => held.ids.clone(),
            _ => Vec::new(),
        }
    }

    /// Records that the idle time was reset at `at_ms` on the coarse clock.
    pub(super) fn kept(&self, at_ms: u64) {
        let mut held = self.held.lock();
        held.alive_ms = held.alive_ms.max(at_ms);
    }

    /// Returns `true` if the same entries have been in flight for at least `ms`.
    pub(super) fn is_busy_for(&self, ms: u64) -> bool {
        let held = self.held.lock();
        !held.ids.is_empty() && clock::coarse_ms().saturating_sub(held.since_ms) >= ms
    }

    pub(super) fn has_moved(&self) -> bool {
        self.moved.load(Relaxed) > 0
    }

    pub(super) fn marked(&self) {
        let less = |n: u8| n.checked_sub(1);
        let _ = self.moved.fetch_update(Relaxed, Relaxed, less);
    }

    /// Makes the lane read its pending entries before new ones.
    pub(super) fn add(&self) {
        self.more.store(true, Relaxed);
    }

    /// Counts pending entries that were deleted from the stream.
    pub(super) fn lose(&self, entries: u64) {
        self.whose.monitor.note_gap(Some(entries), true);
    }

    /// Counts and logs messages trimmed before delivery, even while the lane is busy.
    #[cold]
    pub(super) fn miss(&self, gap: Gap) {
        self.whose.monitor.note_gap(gap.lost, true);
        let mut missed = self.missed.lock();
        let permit = missed.quiet.permit_of(gap.lost.unwrap_or(1));
        let line = permit.map(|more| {
            let (lane, more, remedy) = (&self.whose.name, MoreLost(more), gap.cause.advice());
            format!("{gap} (event=gap_detected {lane}){more}{remedy}")
        });
        // Merge gaps that the busy lane has not collected yet.
        let untold = missed.gap.take();
        missed.gap = Some(untold.map_or(gap.clone(), |untold| untold.and(gap)));
        drop(missed);
        self.has_missed.store(true, Relaxed);
        if let Some(line) = line {
            log::error!("{line}");
        }
    }

    /// Takes the gap to pass to the `on_gap` hook.
    pub(super) fn missed(&self) -> Option<Gap> {
        if !self.has_missed.load(Relaxed) || !self.has_missed.swap(false, Relaxed) {
            return None;
        }
        self.missed.lock().gap.take()
    }

    /// Returns and clears the flag set by [`add`](Self::add).
    pub(super) fn has_more(&self) -> bool {
        self.more.load(Relaxed) && self.more.swap(false, Relaxed)
    }

    /// Makes the lane claim other members' pending entries in its partition.
    pub(super) fn stray(&self) {
        self.strays.store(true, Relaxed);
    }

    /// Returns and clears the flag set by [`stray`](Self::stray).
    pub(super) fn has_strays(&self) -> bool {
        self.strays.load(Relaxed) && self.strays.swap(false, Relaxed)
    }
}
