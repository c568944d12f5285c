//! The lane's side of the window.

use std::sync::Arc;

use super::{shared::Shared, window::Window, work::KeyedWork};
use crate::{
    base::{clock, lock::Mutex},
    config::ResolvedSettings,
    consumer::{
        lane::{
            Control, Cursor, FetchedBatch, Gap, Interruption, LaneContext, LaneSpec, PoolSender,
            Step, WorkerPool,
        },
        partition::{CHECK_INTERVAL, ProcessedRanges, RangeAnchor, ReadPosition},
        positions::{CrashCounts, Offsets, PositionStore},
    },
    error::Result,
    message::IndexEntry,
    net::commands::{Presence, find_entry, fingerprint},
    wire::StreamId,
};

/// The look-ahead, in full reads.
const LOOK_AHEAD_READS: usize = 32;

/// Keeps the window within the address space. Only a 32-bit target reaches it.
const MAX_LOOK_AHEAD_BYTES: usize = usize::MAX / 8;

/// The minimum look-ahead, in messages per worker.
const LOOK_AHEAD_PER_WORKER: usize = 4;

fn has_room(window: &Window, settings: &ResolvedSettings) -> bool {
    let (messages, bytes) = window.size();
    let min = LOOK_AHEAD_PER_WORKER * settings.concurrency.unwrap_or(0) as usize;
    let max_bytes = LOOK_AHEAD_READS.saturating_mul(settings.batch_bytes as usize);
    messages < min.max(LOOK_AHEAD_READS * settings.batch_size as usize)
        && bytes < max_bytes.min(MAX_LOOK_AHEAD_BYTES)
}

/// The lane's side. Dropping it waits for the lane's running handler calls.
pub(crate) struct WindowSender {
    workers: PoolSender,
    shared: Arc<Mutex<Shared>>,
}

impl WindowSender {
    pub(crate) fn new(
        pool: &Arc<WorkerPool>,
        spec: &LaneSpec,
        store: &PositionStore,
        crashes: &CrashCounts,
    ) -> Self {
        let shared = Arc::new(Mutex::new(Shared {
            stats: spec.stats.for_waiting_messages(),
            ..Shared::default()
        }));
        let of_workers = Arc::clone(&shared);
        let store = store.clone();
        let crashes = crashes.clone();
        let new_work = move || KeyedWork::new(&of_workers, &store, &crashes);
        Self {
            workers: PoolSender::new(pool, spec, new_work),
            shared,
        }
    }

    /// Starts a session at the cursor. Skips the `earlier` ranges if the stream has their anchor.
    pub(crate) fn open(
        &self,
        cx: &mut LaneContext<'_>,
        offsets: &Offsets,
        mut earlier: ProcessedRanges,
    ) -> Result<()> {
        let control = cx.control;
        let c = cx.io.connection("load position")?;
        let timeout = control.env().timeout;
        let anchor = &earlier.anchor;
        if !earlier.ranges.is_empty()
            && find_entry(
                c,
                control.key(),
                anchor.id,
                Some(anchor.fingerprint),
                true,
                timeout,
            )? == Presence::Identical
        {
            // A failover that loses it invalidates the ranges.
            control
                .history()
                .record_entry(earlier.anchor.id, Some(earlier.anchor.fingerprint));
        } else {
            earlier = ProcessedRanges::default();
        }

        *control.spec().partition.processed.lock() = Some(earlier.clone());
        let start = offsets.cursor().position();
        self.shared.lock().messages.stream.start(start, earlier);
        Ok(())
    }

    /// See [`Window::is_empty`].
    pub(crate) fn is_empty(&self) -> bool {
        self.shared.lock().messages.stream.is_empty()
    }

    /// Returns `true` if the workers may have replays that are still in the retry stream.
    pub(crate) fn has_replays(&self) -> bool {
        !self.shared.lock().messages.replays.is_empty()
    }

    pub(crate) fn has_room_for_replays(&self, settings: &ResolvedSettings) -> bool {
        has_room(&self.shared.lock().messages.replays, settings)
    }

    /// See [`Window::push_replay`]. The next [`advance`](Self::advance) offers it.
    pub(crate) fn push_replay(&self, reply: &[u8], record: &IndexEntry, entry: StreamId) {
        let window = &mut self.shared.lock().messages.replays;
        window.push_replay(reply, record, entry);
    }

    /// Returns `true` if the lane may read. Fails if it must reload its position.
    pub(crate) fn has_room(&self, settings: &ResolvedSettings) -> Step<bool> {
        let shared = self.shared.lock();
        if shared.has_expired {
            return Err(Interruption::LeaseExpired);
        }
        Ok(has_room(&shared.messages.stream, settings))
    }

    /// Adds the messages of a read. The next [`advance`](Self::advance) offers them.
    pub(crate) fn push(&self, batch: &FetchedBatch, cursor: &Cursor) {
        let window = &mut self.shared.lock().messages.stream;
        for record in batch.records() {
            window.push(batch.bytes(), record, cursor.ordinal(record.nth));
        }

        if let Some(id) = batch.index().last() {
            let ordinal = cursor.ordinal(batch.index().read());
            let last = batch.index().last_fields(batch.bytes()).map(|f| (id, f));
            let unfiltered = || {
                batch
                    .records()
                    .last()
                    .map(|r| (r.id, r.extract(batch.bytes()).1))
            };
            let anchor = last.or_else(unfiltered).map(|(id, fields)| RangeAnchor {
                id,
                fingerprint: fingerprint(fields),
            });
            window.end_read(ReadPosition { id, ordinal }, anchor);
        }
    }

    /// Records that the cursor has moved without a read.
    pub(crate) fn set_end(&self, end: ReadPosition) {
        self.shared.lock().messages.stream.set_end(end);
    }

    /// Offers the messages that are ready, and moves the position past the processed ones. Returns the messages that
    /// were trimmed in the window, which the caller must report.
    pub(crate) fn advance(&self, control: &Control, offsets: &mut Offsets) -> Option<Gap> {
        let shared = &mut *self.shared.lock();
        let skips = &control.resources().skips;
        if skips.has_any() {
            let is_skipped = |r| skips.find(control.partition(), &[r]).is_some();
            shared.messages.stream.end_delays(is_skipped);
            shared.messages.replays.end_delays(is_skipped);
        }

        shared.offer(&self.workers.lane, control);
        let is_valid = !shared.has_expired && control.resources().fence.is_valid_strict();
        if !is_valid || control.discards_results() {
            return None;
        }

        shared.messages.replays.advance(0);
        let window = &mut shared.messages.stream;
        let now = clock::now();
        let has_changed = window.advance(control.env().arena_bytes());
        if has_changed {
            shared.list_at.get_or_insert(now + CHECK_INTERVAL);
        }

        let due = shared
            .list_at
            .take_if(|at| shared.is_suspended || *at <= now);
        if due.is_some() {
            let mut processed = control.spec().partition.processed.lock();
            window.list_processed(processed.get_or_insert_default());
        }
        if has_changed || due.is_some() && window.oldest().is_some() {
            // An unchanged position is committed again, with the new ranges.
            offsets.advance(window.position().id, window.position().ordinal);
        }
        control.stats().set_held_by(window.oldest());
        shared.trimmed.take()
    }

    /// While suspended, workers take no messages.
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.shared.lock().is_suspended = is_suspended;
    }

    /// Returns `true` if no call is running. Otherwise waits briefly for one to end.
    pub(crate) fn poll_idle(&self) -> bool {
        self.workers.poll_idle()
    }

    /// Discards all messages. No call may be running.
    pub(crate) fn clear(&self, control: &Control) {
        let mut shared = self.shared.lock();
        shared.messages.clear();
        shared.blocked.clear();
        shared.trimmed = None; // The position is still before them.
        shared.clear_report();
        shared.has_expired = false;
        shared.list_at = None;
        control.stats().set_held_by(None);
    }
}

impl Drop for WindowSender {
    fn drop(&mut self) {
        // After a panic, the window still has messages. Idle workers keep it alive.
        let mut shared = self.shared.lock();
        shared.messages.clear();
        shared.clear_report();
    }
}
