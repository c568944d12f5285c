//! A lane's cursor and position: moves them in memory, and commits the position on the lane's own connection.

use std::{mem, sync::Arc};

use super::{
    copy::PositionCopy,
    store::{
        LoadedPosition, LoadedPositions, MARK_FIELD, MarkChange, PositionCommit, PositionStore,
    },
};
use crate::{
    base::log,
    config::{Commit, Durability},
    consumer::{
        lane::{
            Control, Cursor, FetchResult, FetchedBatch, Fetcher, LaneContext, PendingDeadLetter,
            REQUEST_BYTES, StoredDeadLetter, commit_on_exit,
        },
        partition::{Partition, ProcessedRanges, ReadPosition, StoredMarker},
    },
    error::{Error, ErrorKind, Outcome, Result},
    message::IndexEntry,
    net::{HistoryId, scripts::EvalMode, signals::BY_OPERATOR},
    publisher::{DurableWait, replicas_of_node},
    wire::{Position, StreamId},
};

/// The cursor, up to which a lane has read, and the position, up to which it has processed. In the asynchronous modes,
/// the flusher does most commits.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct Offsets {
    persist: Commit,
    partition: Arc<Partition>,
    pub(crate) fetcher: Fetcher,
    store: PositionStore,
    /// A buffer for the commands that precede a read.
    commands: Vec<u8>,
    /// A reset whose position is not committed yet.
    pending_reset: Option<StoredMarker>,
    /// Whether the reset of the last load keeps the progress beyond its target.
    is_forward_reset: bool,
    /// This lane's position when a reset interrupted it, until that reset is committed.
    before_reset: Option<ReadPosition>,
    /// In the sync modes, a position that is not committed yet.
    pending_commit: Option<Position>,
    /// Whether a commit succeeded on this connection, which implies that the script is cached.
    has_committed: bool,
    /// The limit for the next loaded position, after a failover that did not roll it back.
    max_loaded: Option<StreamId>,
    /// The history changed on an open connection, so invalid positions may have been committed.
    has_unverified_commits: bool,
    /// Set if the position and the stream are in different cluster slots.
    copy: Option<PositionCopy>,
    /// Whether a high-water mark takes precedence over the stored position.
    has_mark: bool,
}

impl Offsets {
    pub(crate) fn new(cx: &LaneContext<'_>, store: PositionStore) -> Self {
        let partition = &cx.control.spec().partition;
        Self {
            persist: cx.control.settings().commit,
            partition: Arc::clone(partition),
            fetcher: Fetcher::for_lane(cx),
            store,
            commands: Vec::with_capacity(REQUEST_BYTES),
            pending_reset: partition.resets.applied(),
            is_forward_reset: false,
            before_reset: None,
            pending_commit: None,
            has_committed: false,
            max_loaded: None,
            has_unverified_commits: false,
            copy: None,
            has_mark: false,
        }
    }

    pub(crate) fn position(&self) -> Position {
        self.partition.position.load()
    }

    #[inline]
    pub(crate) fn cursor(&self) -> &Cursor {
        &self.fetcher.cursor
    }

    pub(crate) fn store(&mut self) -> &mut PositionStore {
        &mut self.store
    }

    pub(crate) fn has_pending_commit(&self) -> bool {
        self.pending_commit.is_some()
    }

    pub(crate) fn on_reconnect(&mut self) {
        self.has_committed = false;
    }

    /// Moves the cursor, or only sets its ordinal.
    pub(crate) fn set_cursor(&mut self, control: &Control, to: ReadPosition) {
        self.fetcher.cursor.move_to(to);
        self.report_base(control);
    }

    /// Lets the sampler count the unread entries that were trimmed.
    pub(crate) fn report_base(&self, control: &Control) {
        control.stats().set_read_ordinal(self.cursor().base());
        control.stats().set_reset_ordinal(None);
    }

    /// Sets the in-memory position and leaves the commit to the flusher.
    #[inline]
    pub(crate) fn set(&mut self, id: StreamId, ordinal: Option<u64>) {
        self.partition.position.store(id, ordinal);
    }

    /// Sets the in-memory position. In the sync modes, it must be committed before the next delivery.
    #[inline]
    pub(crate) fn advance(&mut self, id: StreamId, ordinal: Option<u64>) {
        self.partition.position.store(id, ordinal);
        if self.persist.is_sync() {
            self.pending_commit = Some(self.partition.position.load());
        }
    }

    /// Requires a commit before the next delivery in the asynchronous modes too.
    #[cold]
    pub(crate) fn require_commit(&mut self) {
        if !self.persist.is_sync() {
            let position = self.partition.position.load();
            self.partition.resets.record_commit(position.id);
            self.pending_commit = Some(position);
        }
    }

    pub(crate) fn discard_uncommitted(&mut self) {
        self.pending_commit = None;
        self.pending_reset = None;
        self.partition.position.discard_uncommitted();
    }

    /// Discards the cursor and uncommitted progress. Moves the in-memory position back to `common` after a failover, and to the target
    /// of a pending reset. `is_loaded` is whether that position is at least as new as the stored one.
    pub(crate) fn rebuild(
        &mut self,
        cx: &LaneContext<'_>,
        common: Option<StreamId>,
        in_flight: &[IndexEntry],
        is_loaded: bool,
    ) {
        let control = cx.control;
        self.discard_uncommitted();
        if let Some(common) = common {
            control.stats().set_read_ordinal(None);
            control.stats().set_reset_ordinal(None);
            self.before_reset = None;
            let is_unverified = std::mem::take(&mut self.has_unverified_commits);
            let is_behind = common < self.position().id;
            if is_behind {
                self.partition.position.store_committed(common, None);
            }
            if is_unverified || is_behind && !self.shares_history(control) {
                self.max_loaded = Some(common);
            }
        }

        if let Some(marker) = self.partition.resets.take() {
            let from = self.position().id;
            let to = marker.start().id;
            if is_loaded && common.is_none() {
                let ordinal = self.position().ordinal;
                self.before_reset = Some(ReadPosition { id: from, ordinal });
            }

            // A reset that skips a blocked message keeps its ordinal, so that a gap behind it is counted.
            let target = in_flight.iter().find(|record| record.id == to);
            let ordinal = target.and_then(|record| self.cursor().ordinal(record.nth));
            self.partition.position.store_committed(to, ordinal);

            // A paused lane opens no session, so the sampler would keep counting from the old cursor.
            let kept = self
                .before_reset
                .filter(|reached| marker.is_known_forward && reached.id > to);
            let start = kept.unwrap_or(marker.start());
            control
                .stats()
                .set_reset_ordinal(start.ordinal.filter(|_| common.is_none()));
            control.stats().set_read_ordinal(None);
            log::warn!("position reset (event=position_reset {control} from={from} to={to})");
        }
        self.fetcher = Fetcher::for_lane(cx);
    }

    /// Moves the cursor to the position.
    pub(crate) fn seek(&mut self) {
        let position = self.position();
        self.fetcher.cursor.move_to(position.into());
        self.partition.history.record_seek(position.id);
    }

    /// Returns whether a failover rolls back the stored position together with the stream.
    fn shares_history(&self, control: &Control) -> bool {
        self.store
            .shares_history(&control.env().target, control.key())
    }

    /// Disconnects from a server whose data was replaced while the connection stayed open, and returns the error.
    #[cold]
    pub(crate) fn leave_demoted_server(&mut self, cx: &mut LaneContext<'_>) -> Error {
        self.has_unverified_commits = true;
        cx.io.disconnect();
        let e = Error::new(
            ErrorKind::Connect,
            "check the stream",
            "the server changed in a failover",
        );
        cx.control.error_at(cx.control.key(), e)
    }

    fn needs_copy(&self, control: &Control) -> bool {
        self.persist != Commit::Never && !self.shares_history(control)
    }

    /// Returns `true` if [`save_copy`](Self::save_copy) has yet to succeed on this server.
    pub(crate) fn lacks_copy(&self, control: &Control, server: Option<HistoryId>) -> bool {
        let copy = self.copy.as_ref();
        self.needs_copy(control) && !copy.is_some_and(|c| c.is_saved_on(server))
    }

    pub(crate) fn copy(&mut self) -> Option<&mut PositionCopy> {
        self.copy.as_mut()
    }

    /// Copies the position to the stream's node, if another cluster node may store it.
    pub(crate) fn save_copy(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        if !self.needs_copy(control) {
            return Ok(());
        }

        let connection = cx.io.connection("copy the position")?;
        let copy = self
            .copy
            .get_or_insert_with(|| PositionCopy::new(control.partition()));
        match copy.save(
            connection,
            control,
            &self.store,
            self.partition.position.load().id,
        ) {
            // An outdated copy of the position only causes more duplicates.
            Err(e) if e.is_connection_reusable() && e.is_retryable() => Ok(()),
            saved => saved,
        }
    }

    /// Reads the partition's stored progress. Blocks for one round trip.
    pub(crate) fn load(&self, cx: &mut LaneContext<'_>) -> Result<LoadedPositions> {
        let p = cx.control.partition();
        let connection = cx.io.connection("load position")?;
        self.store
            .load(connection, p..p + 1, cx.control.settings().read_timeout)
    }

    /// Moves the cursor to the `loaded` position, which another instance may have advanced. A reset marker takes
    /// precedence, and is committed before the next read. Usually takes no round trip.
    ///
    /// Returns the processed ranges, unless a reset or a failover may have invalidated them.
    pub(crate) fn resume(
        &mut self,
        cx: &mut LaneContext<'_>,
        loaded: LoadedPositions,
    ) -> Result<ProcessedRanges> {
        let control = cx.control;
        let p = control.partition();
        let slack = control.settings().read_timeout;
        let connection = cx.io.connection("load position")?;
        self.has_mark = loaded.has_mark;
        self.pending_reset = loaded.marker;
        let was_applied = self.partition.resets.applied().is_some();
        self.partition.resets.init(self.pending_reset.as_ref());
        self.copy = None; // Another owner may have overwritten it.

        self.is_forward_reset = match &self.pending_reset {
            Some(marker) if self.max_loaded.is_none() => {
                self.store.is_forward(connection, p, marker, slack)?
            }
            _ => false,
        };
        if !self.is_forward_reset {
            self.before_reset = None;
        }

        match (&self.pending_reset, loaded.positions[0]) {
            (Some(marker), stored) => {
                let reset = marker.reset;
                let start = marker.start();
                if !was_applied {
                    log::warn!(
                        "the position was reset, so reading starts after {} (event=reset_found_at_start {control})",
                        reset.target
                    );
                }
                let known = Some(self.position()).filter(|p| was_applied && p.id == start.id);
                self.set(start.id, start.ordinal.or(known.and_then(|p| p.ordinal)));
                if self.is_forward_reset {
                    self.keep_progress(stored);
                }
            }
            (None, LoadedPosition::At(stored)) => {
                if self.max_loaded.is_none() && !self.shares_history(control) {
                    self.max_loaded = PositionCopy::new(p).load_if_needed(
                        connection,
                        control,
                        &self.store,
                        stored,
                    )?;
                }

                match self.max_loaded.filter(|id| *id < stored.id) {
                    Some(id) => {
                        self.rewind(cx, ReadPosition { id, ordinal: None })?;
                    }
                    None => self
                        .partition
                        .position
                        .store_committed(stored.id, stored.ordinal),
                }
            }
            (None, LoadedPosition::Lost | LoadedPosition::Never) => {
                let known = self.position();
                log::error!(
                    "stored position has disappeared, messages may be redelivered or missed \
                     (event=position_lost {control} start={})",
                    known.id
                );
                self.set(known.id, known.ordinal);
            }
        }

        let is_rewound = self.pending_reset.is_some() && !self.is_forward_reset;
        let is_valid = !is_rewound && self.max_loaded.is_none();
        self.pending_commit = None;
        self.max_loaded = None;
        self.seek();
        Ok(loaded.processed.filter(|_| is_valid).unwrap_or_default())
    }

    /// Moves the position from the target of a forward reset to the real progress, if that is further.
    fn keep_progress(&mut self, stored: LoadedPosition) {
        let stored = match stored {
            LoadedPosition::At(position) => Some(position),
            LoadedPosition::Lost | LoadedPosition::Never => None,
        };
        for reached in stored.into_iter().chain(self.before_reset) {
            if reached.id > self.position().id {
                self.set(reached.id, reached.ordinal);
            }
        }
    }

    pub(crate) fn is_forward_reset(&self) -> bool {
        self.is_forward_reset
    }

    /// Returns `true` if the last load has kept the progress that this lane had in memory.
    pub(crate) fn has_kept_progress(&self) -> bool {
        self.before_reset.is_some()
    }

    pub(crate) fn has_mark(&self) -> bool {
        self.has_mark
    }

    /// Records whether the partition has a high-water mark. Fails unless this instance holds the lease.
    pub(crate) fn store_has_mark(
        &mut self,
        cx: &mut LaneContext<'_>,
        has_mark: bool,
    ) -> Result<()> {
        let control = cx.control;
        let c = cx.io.connection("load position")?;
        let timeout = control.env().timeout;
        let result = self.store.store_as_owner(
            c,
            control.partition(),
            MARK_FIELD,
            if has_mark { "1" } else { "0" },
            timeout,
        )?;
        self.check_result(control, result)?;
        self.has_mark = has_mark;
        Ok(())
    }

    /// Moves the position and the cursor to a high-water mark.
    pub(crate) fn resume_at(&mut self, cx: &mut LaneContext<'_>, to: ReadPosition) -> Result<()> {
        if to.id < self.position().id && self.pending_reset.is_none() {
            self.rewind(cx, to)?;
        }
        self.set(to.id, to.ordinal);
        self.seek();
        Ok(())
    }

    pub(crate) fn pending_reset(&self) -> Option<&StoredMarker> {
        self.pending_reset.as_ref()
    }

    /// Commits the applied reset, if any, and deletes its marker.
    pub(crate) fn commit_reset(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let Some(marker) = &self.pending_reset else {
            return Ok(());
        };

        let position = self.position();
        if self.force_commit(cx, Some(marker), position.id)? {
            self.partition.position.set_committed(position.version);
            log::info!(
                "reset committed and marker cleared ({control} \
                 position={})",
                position.id
            );
        } else {
            log::info!("a newer reset is pending and will be applied next ({control})");
        }

        self.pending_reset = None;
        self.before_reset = None;
        self.partition.resets.set_committed();
        Ok(())
    }

    /// Commits the progress of a lane that stops during a reset, which the flusher does not. Redis accepts it only
    /// beyond the target of a forward reset. `is_loaded` is as for [`rebuild`](Self::rebuild).
    pub(crate) fn commit_during_reset(
        &mut self,
        cx: &LaneContext<'_>,
        is_loaded: bool,
    ) -> Result<()> {
        let position = match self.before_reset {
            Some(ReadPosition { id, ordinal }) => Position {
                id,
                ordinal,
                version: 0,
            },
            None if is_loaded && cx.control.has_signal(BY_OPERATOR) => self.position(),
            None => return Ok(()),
        };

        let positions = [(cx.control.partition(), position)];
        commit_on_exit(cx, |connection, timeout| {
            self.store
                .commit(connection, &positions, timeout, |_, _| {})
        })
    }

    /// Moves the position backwards and commits it.
    pub(crate) fn rewind(&mut self, cx: &mut LaneContext<'_>, to: ReadPosition) -> Result<()> {
        // Update memory first, or the flusher could overwrite the move with the old position.
        self.partition.position.store_committed(to.id, to.ordinal);
        cx.control.history().truncate(to.id);
        self.force_commit(cx, None, to.id)?;
        Ok(())
    }

    /// Overwrites the stored position and deletes `marker`. Returns `false` if a different marker
    /// is present.
    fn force_commit(
        &self,
        cx: &mut LaneContext<'_>,
        marker: Option<&StoredMarker>,
        to: StreamId,
    ) -> Result<bool> {
        let control = cx.control;
        if self.persist == Commit::Never {
            return Ok(true);
        }

        let partition = control.partition();
        let slack = control.settings().read_timeout;
        let connection = cx.io.connection("move the position")?;
        let result = self
            .store
            .force_commit(connection, partition, marker, to, slack)?;
        match result {
            PositionCommit::Stored => Ok(true),
            PositionCommit::ResetPending => Ok(false),
            result => Err(self.commit_rejected(control, result)),
        }
    }

    /// Returns `true` if the pending commit may be rejected. Sending it separately leaves no read outstanding, so the
    /// connection stays usable.
    pub(crate) fn needs_separate_commit(&self, control: &Control) -> bool {
        self.has_pending_commit() && (control.has_outage() || !self.has_committed)
    }

    /// Commits the pending position, if any, in its own round trip.
    pub(crate) fn commit(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let Some(position) = self.pending_commit else {
            return Ok(());
        };

        let connection = cx.io.connection("store position")?;
        let timeout = control.env().reply_timeout();
        let positions = [(control.partition(), position)];
        let mut result = PositionCommit::Stored;
        self.store
            .commit(connection, &positions, timeout, |_, r| result = r)
            .map_err(|e| control.error_at(self.store.key(), e.with_operation("store position")))?;
        self.has_committed = true;
        self.check_result(control, result)?;
        self.set_committed();
        Ok(())
    }

    /// Commits the position in its own round trip. Before the first message of a read, it gets the ordinal of that
    /// read's start, which includes the gaps reported since.
    #[cold]
    pub(crate) fn commit_with_base(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let position = self.position();
        self.advance(position.id, position.ordinal.max(self.cursor().base()));
        if self.persist == Commit::Never {
            return Ok(());
        }

        self.require_commit();
        self.commit(cx)
    }

    /// Sends the commands of `first`, the pending commit and the next read in one write, unless a prefetch is
    /// outstanding. Returns the number of replies to the commit.
    #[inline]
    pub(crate) fn request_read(
        &mut self,
        cx: &mut LaneContext<'_>,
        first: impl FnOnce(&mut Vec<u8>, &mut Self),
    ) -> Result<usize> {
        let mut replies = 0;
        if !cx.io.is_outstanding() {
            // The commands need the other fields.
            let mut before = mem::take(&mut self.commands);
            before.clear();
            first(&mut before, self);
            if let Some(position) = self.pending_commit {
                let positions = [(self.partition.id.number(), position)];
                replies = self
                    .store
                    .encode_commit(EvalMode::EvalSha, &mut before, &positions);
            }

            self.commands = before;
            let is_brief = !cx.control.has_just_caught_up();
            self.fetcher
                .request(cx.io, is_brief, |out| out.extend_from_slice(&self.commands))?;
        }
        Ok(replies)
    }

    /// Receives the replies to the commit, of which there are `before`, and to the read.
    pub(crate) fn receive_read(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        before: usize,
    ) -> Result<FetchResult> {
        let store = &self.store;
        let mut result = PositionCommit::Stored;
        let fetched =
            self.fetcher
                .receive(cx.io, batch, before, Some(store.key()), |nth, reply| {
                    if nth > 0 {
                        return Ok(()); // The reply to the diagnostics write.
                    }
                    PositionStore::parse_results(reply, 1, |_, f| result = f)?;
                    match result {
                        PositionCommit::Stored | PositionCommit::Stale => Ok(()),
                        result => Err(commit_error(result)),
                    }
                });

        self.on_commit_result(cx.control, result);
        if before > 0 && self.fetcher.has_committed() {
            self.set_committed(); // The commit succeeded even if the read failed.
        }
        fetched
    }

    /// Stores the dead letter of `record`, and commits its position and `mark`. Returns `None` if another writer has already
    /// committed past it. Call [`wait_for_dead_letter`] next.
    pub(crate) fn dead_letter(
        &mut self,
        cx: &mut LaneContext<'_>,
        record: &IndexEntry,
        letter: &PendingDeadLetter<'_>,
        mark: Option<&MarkChange>,
    ) -> Result<Option<StoredDeadLetter>> {
        const OPERATION: &str = "store a dead letter";

        let control = cx.control;
        let id = record.id;
        let ordinal = self.cursor().ordinal(record.nth);
        let position = (self.persist != Commit::Never).then_some(Position {
            id,
            ordinal,
            version: 0,
        });

        let store = &self.store;
        let timeout = control.env().reply_timeout();
        let connection = cx.io.connection(OPERATION)?;
        self.partition.resets.record_commit(id);

        let (result, stored) = store
            .dead_letter(connection, letter, position, mark, timeout)
            .map_err(|e| control.error_at(store.dead_letters_key(), e.with_operation(OPERATION)))?;
        self.check_result(control, result)?;
        Ok(stored)
    }

    /// Fails unless the stored position has reached the committed one.
    fn check_result(&self, control: &Control, result: PositionCommit) -> Result<()> {
        if !matches!(result, PositionCommit::Stored | PositionCommit::Stale) {
            return Err(self.commit_rejected(control, result));
        }
        self.on_commit_result(control, result);
        Ok(())
    }

    /// Triggers a lease renewal or logs a warning, if the commit result calls for it.
    fn on_commit_result(&self, control: &Control, result: PositionCommit) {
        match result {
            PositionCommit::NoLease | PositionCommit::NotOwner => {
                self.store.lease().mailbox().request_renewal();
            }
            PositionCommit::Stale => log::warn!(
                "commit skipped: {}, moved by another writer (event=commit_stale {control})",
                result.description()
            ),
            _ => {}
        }
    }

    /// Handles a rejected commit and converts it to an error.
    pub(crate) fn commit_rejected(&self, control: &Control, result: PositionCommit) -> Error {
        self.on_commit_result(control, result);
        control.error_at(self.store.key(), commit_error(result))
    }

    /// Marks the pending position as committed.
    pub(crate) fn set_committed(&mut self) {
        if let Some(position) = self.pending_commit.take() {
            self.partition.position.set_committed(position.version);
        }
    }
}

pub(crate) fn commit_error(result: PositionCommit) -> Error {
    Error::new(ErrorKind::Server, "store position", result.description())
        .with_outcome(Outcome::NotApplied)
}

/// Waits until the replicas have the latest dead letter, if it can be on another cluster node than the stream. The lane
/// would not notice a failover of that node, and its next commit would pass the message.
pub(crate) fn wait_for_dead_letter(cx: &mut LaneContext<'_>) -> Result<()> {
    let control = cx.control;
    let env = control.env();
    let key = &control.env().keys.dead_letters;
    if !env.target.is_cross_slot(control.key()) {
        return Ok(());
    }

    let connection = cx.io.connection("store a dead letter")?;
    let replicas = replicas_of_node(
        connection,
        key,
        env.topic_settings.durability(),
        env.timeout,
    )?;
    DurableWait::new(Durability::of_replicas(replicas), connection).run(env.timeout.into())
}
