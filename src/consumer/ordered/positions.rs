//! Progress tracking for ordered consumers: all messages up to the position are processed.

use std::{
    cell::Cell,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    commit_scripts::PositionCommit,
    gap_detector::GapDetector,
    poison_detector::PoisonDetector,
    resets::{LaneResets, StoredMarker},
    store::{CommittedPosition, PositionStore},
};
use crate::{
    config::Persist,
    consumer::lane::{
        DeliveryHistory, FailureHistory, FetchResult, Flow, Lane, LaneConfig, LaneSpec, Tracker,
    },
    error::{Error, ErrorKind, Outcome, Result},
    message::IndexEntry,
    metrics::LaneState,
    position::{Position, PositionWriter},
    runtime::log,
    wire::StreamId,
};

/// Tracks and commits the position of one partition.
pub(crate) struct PositionTracker {
    pub(crate) writer: PositionWriter,
    /// The ordinal of the reader's position before the last read.
    pub(crate) base: Option<u64>,
    /// Whether the last fetched batch is in flight and not yet included in `base`.
    in_flight: bool,
    pub(crate) gaps: GapDetector,
    pub(crate) store: PositionStore,
    pub(crate) resets: Arc<LaneResets>,
    /// Whether the stored position has been loaded since the partition was assigned.
    pub(crate) loaded: Rc<Cell<bool>>,
    /// A reset whose position is not committed yet.
    pub(crate) pending_reset: Option<StoredMarker>,
    /// In the sync modes, a position that is not committed yet.
    pending_commit: Option<Position>,
    /// Whether a commit succeeded on this connection, which implies that the script is cached.
    has_committed: bool,
    pub(crate) poison: PoisonDetector,
}

impl PositionTracker {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn factory(
        plan: &LaneConfig,
        spec: &LaneSpec,
        writer: PositionWriter,
    ) -> impl FnMut() -> Option<Self> {
        // Survives restarts, because the in-memory position is newer than the stored one.
        let loaded = Rc::<Cell<bool>>::default();
        let resets = Arc::new(plan.resets.join(spec.partition, &spec.interrupt));
        let store = plan.store.clone();
        let poison_config = plan.poison.clone();
        let table = writer.reacquirer();
        let mut first = Some(writer);
        move || {
            let writer = first.take().or_else(&table)?;
            Some(Self {
                base: writer.load().ordinal,
                in_flight: false,
                writer,
                gaps: GapDetector::default(),
                store: store.clone(),
                pending_reset: resets.applied(),
                resets: Arc::clone(&resets),
                loaded: Rc::clone(&loaded),
                pending_commit: None,
                has_committed: false,
                poison: PoisonDetector::new(poison_config.clone()),
            })
        }
    }
}

impl Tracker for PositionTracker {
    fn start(&self) -> StreamId {
        self.writer.load().id
    }

    fn on_reconnect(&mut self) {
        self.has_committed = false;
        self.gaps.reconnected();
    }

    fn fetch(lane: &mut Lane<Self>) -> Result<FetchResult> {
        lane.connect()?;
        lane.load_position()?;
        lane.commit_reset()?;
        if !lane.tracker.is_fast_path() && !lane.reader.is_outstanding() {
            lane.prepare_poison_check()?;
        }
        let separately = lane.outage.is_some() || !lane.tracker.has_committed;
        if let Some(position) = lane.tracker.pending_commit.filter(|_| separately) {
            // Commit separately, so that a rejection leaves no read outstanding and the connection
            // stays usable.
            lane.try_commit(position)?;
        }
        let mut before = 0;
        if !lane.reader.is_outstanding() {
            lane.check_stream_if_due()?;
            lane.commands.clear();
            if let Some(position) = lane.tracker.pending_commit {
                let position = [(lane.context.partition, position)];
                before = lane.tracker.store.render(&mut lane.commands, &position);
            }
            let brief = lane.stats.state() != LaneState::Running;
            lane.reader.request(&lane.commands, brief)?;
        }
        let (store, partition) = (&lane.tracker.store, lane.context.partition);
        let mut commit_result = PositionCommit::Stored;
        let fetched = lane
            .reader
            .receive(before, Some(store.key()), |nth, reply| {
                if nth > 0 {
                    return Ok(()); // The reply to the diagnostics write.
                }
                store.parse_results(reply, 1, |_, f| commit_result = f)?;
                store.check_conflict(partition, reply);
                match commit_result {
                    PositionCommit::Stored | PositionCommit::Stale => Ok(()),
                    commit_result => Err(commit_error(commit_result)),
                }
            });
        lane.on_commit_result(commit_result);
        if before > 0 && lane.reader.is_confirmed() {
            lane.mark_committed(); // The commit succeeded even if the read failed.
        }
        if !lane.tracker.is_fast_path() {
            lane.count_early(&fetched);
        }
        fetched
    }

    fn may_read_ahead(&self) -> bool {
        // A gap check needs a connection with no outstanding read.
        (self.is_fast_path() || self.poison.is_first_counted()) && !self.gaps.is_due()
    }

    fn on_fetched(lane: &mut Lane<Self>) {
        if let Some(first) = lane.reader.records().first().filter(|r| r.nth == 1) {
            lane.tracker.gaps.record_first_id(first.id);
        }
        let read = u64::from(lane.reader.index().read());
        lane.stats
            .set_read_ordinal(lane.tracker.base.map(|n| n + read));
        lane.tracker.in_flight = true;
        lane.tracker.poison.on_fetched();
    }

    fn on_batch_done(lane: &mut Lane<Self>) {
        let read = u64::from(lane.reader.index().read());
        lane.tracker.base = lane.tracker.base.map(|n| n + read);
        lane.tracker.in_flight = false;
        lane.tracker.poison.on_batch_done();
    }

    fn max_per_call(&self, plan: &LaneConfig, _: usize, records: usize) -> usize {
        if plan.persist == Persist::SyncMessage {
            return 1; // Each message is committed before the next is delivered.
        }
        records
    }

    #[inline]
    fn history(&self, _: usize) -> DeliveryHistory {
        if self.is_fast_path() {
            return DeliveryHistory::default(); // Fast path.
        }
        DeliveryHistory {
            deliveries: self.poison.prior_deliveries(),
            attempts: 0,
        }
    }

    #[inline]
    fn set_context(lane: &mut Lane<Self>, _: usize, attempt: u32) {
        lane.context.attempt.store(attempt, Relaxed);
    }

    #[inline]
    fn is_fast_path(&self) -> bool {
        self.poison.is_normal()
    }

    fn admit(lane: &mut Lane<Self>, start: usize) -> Flow {
        lane.admit_message(start)
    }

    fn on_long_delay(lane: &mut Lane<Self>) {
        lane.undo_delivery_count();
    }

    #[inline]
    fn mark_done(&mut self, record: &IndexEntry) {
        let ordinal = self.base.map(|n| n + u64::from(record.nth));
        self.writer.store(record.id, ordinal);
    }

    #[inline]
    fn mark_processed(lane: &mut Lane<Self>, end: usize, total: usize) -> Flow {
        lane.move_position(end);
        if !lane.tracker.is_fast_path() {
            lane.tracker.poison.release_lock();
        }
        if end < total && lane.config.persist == Persist::SyncMessage {
            return lane.commit();
        }
        Flow::Continue
    }

    fn mark_processed_on_exit(lane: &mut Lane<Self>, end: usize) {
        lane.move_position(end);
    }

    fn mark_all_processed(lane: &mut Lane<Self>) {
        if let Some(last) = lane.reader.index().last() {
            let read = lane.reader.index().read();
            lane.advance_to(last, read);
        }
    }

    fn dead_letter(lane: &mut Lane<Self>, index: usize, failures: &FailureHistory<'_>) -> Flow {
        lane.dead_letter(index, failures)
    }

    /// Ordered consumers never retry out of order. If this is called anyway, dead-letter the
    /// message so that it is not lost.
    fn retry_later(
        lane: &mut Lane<Self>,
        index: usize,
        _: Duration,
        failures: &FailureHistory<'_>,
    ) -> Flow {
        lane.dead_letter(index, failures)
    }

    fn apply_reset(lane: &mut Lane<Self>) {
        lane.apply_reset();
    }

    fn wait_for_lease(lane: &mut Lane<Self>) {
        lane.wait_for_lease();
    }

    fn has_pending_commit(&self) -> bool {
        self.pending_commit.is_some()
    }

    fn needs_operator(&self) -> bool {
        self.gaps.is_ahead()
    }

    fn discard_uncommitted(&mut self) {
        (self.pending_commit, self.pending_reset) = (None, None);
        self.writer.mark_committed(self.writer.load().version);
    }

    /// The flusher commits the final position.
    fn on_exit(lane: &mut Lane<Self>) {
        lane.undo_delivery_count();
    }
}

impl Lane<PositionTracker> {
    /// Moves the position past the messages before `end`.
    fn move_position(&mut self, end: usize) {
        let Some(last) = end.checked_sub(1) else {
            return;
        };
        let records = self.reader.records();
        if end == records.len() {
            // Also advance past filtered entries that follow the last message.
            return PositionTracker::mark_all_processed(self);
        }
        let last = records[last];
        self.advance_to(last.id, last.nth);
    }

    /// Moves the position to `id`, the `nth` entry of the last read.
    pub(crate) fn advance_to(&mut self, id: StreamId, nth: u32) {
        let ordinal = self.tracker.base.map(|n| n + u64::from(nth));
        self.tracker.writer.store(id, ordinal);
        if self.config.persist.is_sync() {
            self.require_commit(self.tracker.writer.load());
        } else if !self.tracker.is_fast_path() {
            self.commit_if_suspect(id);
        }
    }

    /// Requests a synchronous commit if poison detection needs one.
    #[cold]
    fn commit_if_suspect(&mut self, id: StreamId) {
        if self.tracker.poison.needs_sync_commit() {
            self.tracker.resets.record_commit(id);
            self.require_commit(self.tracker.writer.load());
        }
    }

    /// Requires `position` to be committed before the next delivery.
    pub(crate) fn require_commit(&mut self, position: Position) {
        self.tracker.pending_commit = Some(position);
    }

    /// Overwrites the in-memory position without committing it.
    pub(crate) fn overwrite_position(&mut self, start: CommittedPosition) {
        self.tracker.writer.store(start.id, start.ordinal);
        self.resume_from(start);
    }

    /// Resets the tracking state to continue from `start`.
    pub(crate) fn resume_from(&mut self, start: CommittedPosition) {
        self.set_base(start.ordinal);
        self.tracker.gaps.invalidate();
        self.tracker.pending_commit = None;
    }

    /// Sets the number of entries ever added up to the cursor.
    pub(crate) fn set_base(&mut self, ordinal: Option<u64>) {
        self.tracker.base = ordinal;
        self.tracker.in_flight = false;
        self.stats.set_read_ordinal(ordinal);
    }

    /// Returns the ordinal of an in-flight message.
    pub(crate) fn ordinal_of(&self, id: StreamId) -> Option<u64> {
        let records = Some(self.reader.records()).filter(|_| self.tracker.in_flight)?;
        let record = records.iter().find(|record| record.id == id)?;
        self.tracker.base.map(|n| n + u64::from(record.nth))
    }

    /// Commits the pending position. Retries until it succeeds or is interrupted.
    pub(crate) fn commit(&mut self) -> Flow {
        while let Some(position) = self.tracker.pending_commit {
            match self.poll_signals() {
                Flow::Continue => {}
                other => return other,
            }
            match self.try_commit(position) {
                Ok(()) => self.mark_recovered(),
                Err(e) => self.back_off(&e),
            }
        }
        Flow::Continue
    }

    fn try_commit(&mut self, position: Position) -> Result<()> {
        self.connect()?;
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(ErrorKind::Io, "store position", "not connected"));
        };
        let timeout = self.config.read.reply_timeout();
        let (buffers, mut commit_result) = (
            (&mut self.commands, &mut self.replies),
            PositionCommit::Stored,
        );
        let position = [(self.context.partition, position)];
        let saved = self
            .tracker
            .store
            .store(connection, buffers, &position, timeout, |_, f| {
                commit_result = f
            });
        saved.map_err(|e| {
            let e = e.with_operation("store position");
            let e = e.with_key(self.tracker.store.key());
            self.config.target.add_context(e)
        })?;
        self.tracker.has_committed = true;
        match commit_result {
            PositionCommit::Stored | PositionCommit::Stale => {
                self.on_commit_result(commit_result);
                self.mark_committed();
                Ok(())
            }
            commit_result => Err(self.commit_rejected(commit_result)),
        }
    }

    /// Triggers a lease renewal or logs a warning, if the commit result calls for it.
    pub(crate) fn on_commit_result(&self, commit_result: PositionCommit) {
        match (commit_result, self.tracker.store.lease()) {
            (PositionCommit::NoLease | PositionCommit::NotOwner, Some(lease)) => {
                lease.mailbox().request_renewal()
            }
            (PositionCommit::Stale, _) => log::warn!(
                "commit skipped: {}, moved by another writer (event=commit_stale {self})",
                commit_result.description()
            ),
            _ => {}
        }
    }

    /// Handles a rejected commit and converts it to an error.
    pub(crate) fn commit_rejected(&self, commit_result: PositionCommit) -> Error {
        self.on_commit_result(commit_result);
        let e = commit_error(commit_result).with_key(self.tracker.store.key());
        self.config.target.add_context(e)
    }

    /// Marks the pending position as committed.
    pub(crate) fn mark_committed(&mut self) {
        if let Some(position) = self.tracker.pending_commit.take() {
            self.tracker.writer.mark_committed(position.version);
        }
    }
}

fn commit_error(commit_result: PositionCommit) -> Error {
    Error::new(
        ErrorKind::Server,
        "store position",
        commit_result.description(),
    )
    .with_outcome(Outcome::NotApplied)
}
