//! What a lane has in its hands, for the thread that keeps it alive.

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

/// What one lane has been given and is at. Shared with the [`Keeper`](super::Keeper).
#[derive(Debug)]
pub(crate) struct Hand {
    whose: Whose,
    held: Mutex<Held>,
    /// More has become pending under our name than the lane has read.
    more: AtomicBool,
    /// Something of a partition that is ours is pending under the name of another.
    strays: AtomicBool,
    /// Something was trimmed that nobody had been given, of which the lane has yet to tell.
    has_missed: AtomicBool,
    missed: Mutex<Missed>,
    /// How often it is yet worth writing down how far the group is.
    moved: AtomicU8,
}

/// What a lane has, however often it begins anew.
#[derive(Clone, Debug)]
pub(super) struct Whose {
    name: Arc<str>,
    interrupt: Arc<Interrupt>,
    monitor: Arc<Monitor>,
    /// Where it is written down how far the group is, and what this member has found missing.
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

/// Acknowledgements follow what the hand shows.
const MARKS: u8 = 2;

#[derive(Debug, Default)]
struct Held {
    /// Ascending.
    ids: Vec<StreamId>,
    /// On the coarse clock: when they came, and when they were last known to be alive.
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

    /// Where it is written down how far the group is, and what this member has found missing.
    pub(super) fn fields(&self) -> &[String; 3] {
        &self.whose.fields
    }

    /// Whether the lane is paused: it would begin with nothing.
    pub(super) fn is_paused(&self) -> bool {
        self.whose.interrupt.bits() & PAUSE != 0
    }

    /// See [`Monitor::cannot_read`].
    pub(super) fn cannot_read(&self) -> bool {
        self.whose.monitor.cannot_read()
    }

    /// The lane begins with these, which it has just been given.
    pub(super) fn take(&self, ids: impl Iterator<Item = StreamId>) {
        let mut held = self.held.lock();
        held.ids.clear();
        held.ids.extend(ids);
        held.ids.sort_unstable(); // as they mostly are
        held.since_ms = clock::coarse_ms();
        held.alive_ms = held.since_ms;
        self.moved.store(MARKS, Relaxed);
    }

    /// The lane is through with all of them.
    pub(super) fn open(&self) {
        self.held.lock().ids.clear();
        self.moved.store(MARKS, Relaxed);
    }

    /// Whether the lane waits for what is new, and misses nothing.
    pub(super) fn waits(&self) -> bool {
        self.whose.monitor.state() == LaneState::Running && self.held.lock().ids.is_empty()
    }

    /// What the lane is at, where it has had that for so long without a sign of life.
    pub(super) fn older_than(&self, ms: u64) -> Vec<StreamId> {
        let held = self.held.lock();
        match clock::coarse_ms().saturating_sub(held.alive_ms) {
            age if age >= ms => held.ids.clone(),
            _ => Vec::new(),
        }
    }

    /// What the lane was at before that moment of the coarse clock was kept alive then.
    pub(super) fn kept(&self, at_ms: u64) {
        let mut held = self.held.lock();
        held.alive_ms = held.alive_ms.max(at_ms);
    }

    /// Whether the lane has been at the same for so long: it could not begin with anything else.
    pub(super) fn is_busy_for(&self, ms: u64) -> bool {
        let held = self.held.lock();
        !held.ids.is_empty() && clock::coarse_ms().saturating_sub(held.since_ms) >= ms
    }

    /// Whether it is worth writing down how far the group is.
    pub(super) fn has_moved(&self) -> bool {
        self.moved.load(Relaxed) > 0
    }

    /// That was done.
    pub(super) fn marked(&self) {
        let less = |n: u8| n.checked_sub(1);
        let _ = self.moved.fetch_update(Relaxed, Relaxed, less);
    }

    /// More is pending under our name: the lane is to read it before anything new.
    pub(super) fn add(&self) {
        self.more.store(true, Relaxed);
    }

    /// So many entries under our name were found to be gone from the stream.
    pub(super) fn lose(&self, entries: u64) {
        self.whose.monitor.note_gap(Some(entries), true);
    }

    /// Messages were trimmed that nobody had been given. Counts and logs them at once, whatever the lane is at.
    #[cold]
    pub(super) fn miss(&self, gap: Gap) {
        self.whose.monitor.note_gap(gap.lost, true);
        let mut missed = self.missed.lock();
        let permit = missed.quiet.permit_of(gap.lost.unwrap_or(1));
        let line = permit.map(|more| format!("GAP: {gap}{}{}", gap.cause.advice(), MoreLost(more)));
        // Those of a lane that is busy for long become one.
        let untold = missed.gap.take();
        missed.gap = Some(untold.map_or(gap.clone(), |untold| untold.and(gap)));
        drop(missed);
        self.has_missed.store(true, Relaxed);
        if let Some(line) = line {
            log::error!("{}: {line}", self.whose.name);
        }
    }

    /// Asked by the lane: what it has yet to tell.
    pub(super) fn missed(&self) -> Option<Gap> {
        if !self.has_missed.load(Relaxed) || !self.has_missed.swap(false, Relaxed) {
            return None;
        }
        self.missed.lock().gap.take()
    }

    /// Asked by the lane, once for each [`add`](Self::add).
    pub(super) fn has_more(&self) -> bool {
        self.more.load(Relaxed) && self.more.swap(false, Relaxed)
    }

    /// Something of a partition that is ours is pending under the name of another: the lane is to take it over.
    pub(super) fn stray(&self) {
        self.strays.store(true, Relaxed);
    }

    /// Asked by the lane, once for each [`stray`](Self::stray).
    pub(super) fn has_strays(&self) -> bool {
        self.strays.load(Relaxed) && self.strays.swap(false, Relaxed)
    }
}
