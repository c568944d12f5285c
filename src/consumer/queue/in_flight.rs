//! In-flight entries of a lane. The reclaimer resets their idle time so that other members do not
//! claim them.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
};

use parking_lot::Mutex;

use super::checkpoint::{checkpoint_fields, missed_field};
use crate::{
    base::clock,
    consumer::lane::{Gap, LaneId, LaneSpec, PAUSE, ReadHistory, WAKE},
    metrics::{LaneState, Loss, report_loss},
    net::STOP,
    wire::StreamId,
};

/// The entries a lane is processing, shared with the [`Reclaimer`](super::reclaimer::Reclaimer).
#[derive(Debug)]
pub(crate) struct InFlight {
    spec: LaneSpec,
    /// The metadata fields for the checkpoint, the ordinal and this member's loss counter.
    fields: [String; 3],
    entries: Mutex<InFlightEntries>,
    /// Entries were claimed for this member and the lane has not read them yet.
    has_claimed: AtomicBool,
    /// A partition that this instance owns has pending entries that its lane has not received.
    strays: AtomicBool,
    /// A gap is waiting to be passed to the `on_gap` hook.
    has_missed: AtomicBool,
    missed: Mutex<Option<Gap>>,
    /// The group's last delivered ID, if the last check found it beyond the end of the stream.
    ahead: Mutex<Option<StreamId>>,
    /// The number of checkpoints still to write for the latest activity.
    checkpoints_due: AtomicU8,
}

/// No entries are claimed for a lane that has been busy with one batch for this long.
const BUSY_MS: u64 = 2000;

/// Checkpoint up to twice, because acknowledgements reach the server after the in-flight set changes.
const CHECKPOINTS_PER_CHANGE: u8 = 2;

#[derive(Debug, Default)]
struct InFlightEntries {
    ids: Vec<StreamId>,
    /// Entries that workers have taken and not acknowledged yet, in any order.
    checked_out: Vec<StreamId>,
    /// Whether the lane waits for an idle worker.
    is_waiting: bool,
    /// When the entries were fetched, on the coarse clock. `refreshed_ms` is when their idle time was
    /// last reset.
    since_ms: u64,
    refreshed_ms: u64,
}

impl InFlightEntries {
    fn is_busy(&self) -> bool {
        self.is_waiting || !self.ids.is_empty()
    }
}

impl InFlight {
    pub(super) fn new(spec: &LaneSpec, member: &str) -> Self {
        let [checkpoint, ordinal] = checkpoint_fields(spec.id);
        Self {
            spec: spec.clone(),
            fields: [checkpoint, ordinal, missed_field(spec.id, member)],
            entries: Mutex::default(),
            has_claimed: AtomicBool::default(),
            strays: AtomicBool::default(),
            has_missed: AtomicBool::default(),
            missed: Mutex::default(),
            ahead: Mutex::default(),
            checkpoints_due: AtomicU8::default(),
        }
    }

    pub(super) fn lane(&self) -> LaneId {
        self.spec.id
    }

    pub(super) fn stream(&self) -> &[u8] {
        &self.spec.key
    }

    pub(super) fn history(&self) -> &ReadHistory {
        &self.spec.history
    }

    pub(super) fn checkpoints_key(&self) -> &str {
        &self.spec.checkpoints_key
    }

    pub(super) fn fields(&self) -> &[String; 3] {
        &self.fields
    }

    pub(super) fn can_read(&self) -> bool {
        !self.spec.stats.cannot_read()
    }

    /// Returns `true` if the lane could process claimed entries now. Otherwise they are left for other members.
    pub(super) fn can_take_more(&self) -> bool {
        if self.spec.interrupt.bits() & (PAUSE | STOP) != 0 || !self.can_read() {
            return false;
        }
        let entries = self.entries.lock();
        !entries.is_busy() || clock::coarse_ms().saturating_sub(entries.since_ms) < BUSY_MS
    }

    /// Replaces the in-flight set with newly fetched entries.
    pub(super) fn set(&self, ids: impl Iterator<Item = StreamId>) {
        let mut entries = self.entries.lock();
        entries.ids.clear();
        entries.ids.extend(ids);
        entries.since_ms = clock::coarse_ms();
        if entries.checked_out.is_empty() {
            entries.refreshed_ms = entries.since_ms;
        }
        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
    }

    pub(super) fn set_waiting(&self, is_waiting: bool) {
        self.entries.lock().is_waiting = is_waiting;
    }

    /// Returns whether the lane has started a batch and not finished it.
    pub(super) fn has_batch(&self) -> bool {
        !self.entries.lock().ids.is_empty()
    }

    pub(super) fn add_checked_out(&self, ids: &[StreamId]) {
        self.entries.lock().checked_out.extend_from_slice(ids);
    }

    /// `ids` must be ascending.
    pub(super) fn remove_checked_out(&self, ids: &[StreamId]) {
        let mut entries = self.entries.lock();
        entries
            .checked_out
            .retain(|id| ids.binary_search(id).is_err());
        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
    }

    /// Returns the entries that workers are processing.
    pub(super) fn checked_out(&self) -> BTreeSet<StreamId> {
        self.entries.lock().checked_out.iter().copied().collect()
    }

    pub(super) fn clear(&self) {
        self.entries.lock().ids.clear();
        self.checkpoints_due.store(CHECKPOINTS_PER_CHANGE, Relaxed);
    }

    /// Returns `true` if the lane is waiting for new entries, and so cannot miss any.
    pub(super) fn is_idle(&self) -> bool {
        self.spec.stats.state() == LaneState::Running && !self.entries.lock().is_busy()
    }

    /// Returns the in-flight IDs if their idle time has not been reset for `ms`.
    pub(super) fn older_than(&self, ms: u64) -> Vec<StreamId> {
        let entries = self.entries.lock();
        match clock::coarse_ms().saturating_sub(entries.refreshed_ms) {
            age if age >= ms => {
                let mut ids = [&entries.ids[..], &entries.checked_out].concat();
                ids.sort_unstable(); // The keep-alive script requires ascending IDs.
                ids.dedup();
                ids
            }
            _ => Vec::new(),
        }
    }

    /// Records that the idle time was reset at `at_ms` on the coarse clock.
    pub(super) fn mark_refreshed(&self, at_ms: u64) {
        let mut entries = self.entries.lock();
        entries.refreshed_ms = entries.refreshed_ms.max(at_ms);
    }

    pub(super) fn ahead(&self) -> Option<StreamId> {
        *self.ahead.lock()
    }

    pub(super) fn set_ahead(&self, delivered: Option<StreamId>) {
        *self.ahead.lock() = delivered;
        if delivered.is_some() {
            self.wake();
        }
    }

    /// Ends the lane's idle read.
    pub(super) fn wake(&self) {
        self.spec.interrupt.set(WAKE);
    }

    /// Returns and clears the number of checkpoints to write. Later activity sets it again.
    pub(super) fn take_due_checkpoints(&self) -> u8 {
        self.checkpoints_due.swap(0, Relaxed)
    }

    /// Keeps at least `count` checkpoints due.
    pub(super) fn require_checkpoints(&self, count: u8) {
        self.checkpoints_due.fetch_max(count, Relaxed);
    }

    /// Makes the lane read its pending entries before new ones.
    pub(super) fn signal_claimed(&self) {
        self.has_claimed.store(true, Relaxed);
        self.wake();
    }

    /// Counts and logs a loss in the lane's stream.
    pub(super) fn report_loss(&self, loss: Loss<'_>) {
        report_loss(loss, Some(&self.spec.stats), &self.spec);
    }

    /// Counts and logs messages trimmed before delivery, even while the lane is busy.
    #[cold]
    pub(super) fn record_gap(&self, gap: Gap) {
        self.report_loss(Loss::Gap(&gap));
        let mut missed = self.missed.lock();
        // Merge gaps that the busy lane has not collected yet.
        let earlier = missed.take();
        *missed = Some(earlier.map_or(gap.clone(), |earlier| earlier.merge(gap)));
        self.has_missed.store(true, Relaxed);
        self.wake();
    }

    /// Takes the gap to pass to the `on_gap` hook.
    pub(super) fn take_gap(&self) -> Option<Gap> {
        if !self.has_missed.load(Relaxed) || !self.has_missed.swap(false, Relaxed) {
            return None;
        }
        self.missed.lock().take()
    }

    /// Returns and clears the flag set by [`signal_claimed`](Self::signal_claimed).
    pub(super) fn take_claimed(&self) -> bool {
        self.has_claimed.load(Relaxed) && self.has_claimed.swap(false, Relaxed)
    }

    /// Makes the lane claim other members' pending entries in its partition, and reread its own.
    pub(super) fn signal_strays(&self) {
        self.strays.store(true, Relaxed);
        self.wake();
    }

    /// Returns and clears the flag set by [`signal_strays`](Self::signal_strays).
    pub(super) fn take_strays(&self) -> bool {
        self.strays.load(Relaxed) && self.strays.swap(false, Relaxed)
    }
}
