//! Progress tracking for ordered consumers: all messages up to the position are processed.

use std::{cell::Cell, ops::Range, rc::Rc, sync::Arc, time::Duration};

use super::{
    committer::{Committer, wait_for_dead_letter},
    concurrent::WindowSender,
    gap_check::ReadPosition,
    gap_detector::GapDetector,
    mark::MarkStore,
    poison_detector::{Admission, DeliveryCount, PoisonDetector},
    replays::{ReplayLane, ReplayScan},
    start::Positions,
    store::PositionCommit,
    transactions::{Source, Transactions},
};
use crate::{
    config::{Commit, ConsumerSettings},
    consumer::lane::{
        CHECK_INTERVAL, CallPlan, Control, Dispatcher, FailedMessage, FetchResult, Fetched,
        FetchedBatch, Fetcher, INTERRUPTS, Interruption, LOST, LaneEvent, LaneExit, LaneIo,
        LaneSpec, PAUSE, Reader, Step, StoredDeadLetter, Tracker, TransactionCall, WorkerPool,
        poll_signals, retry,
    },
    consumer_env::{ConsumerEnv, MAX_BRIEF_BLOCK},
    error::{Outcome, Result},
    handler::HandlerResult,
    message::IndexEntry,
    metrics::LaneState,
    net::STOP,
    position::PositionWriter,
    runtime::{clock, log},
    wire::StreamId,
};

/// Timeout for undoing the count during shutdown.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks and commits the position of one partition.
pub(crate) struct PositionTracker {
    /// Set if workers process the messages. Dropped first, so that their calls end before another lane can start.
    window: Option<WindowSender>,
    committer: Committer,
    gaps: GapDetector,
    poison: PoisonDetector,
    replays: ReplayScan,
    /// Set if the handler is transactional.
    transactions: Option<Box<Transactions>>,
    /// Whether the stored position has been loaded since the partition was assigned.
    loaded: Rc<Cell<bool>>,
}

impl PositionTracker {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn factory(
        env: &Arc<ConsumerEnv>,
        positions: &Positions,
        spec: &LaneSpec,
        writer: PositionWriter,
        pool: Option<Arc<WorkerPool>>,
    ) -> impl FnMut() -> Option<Self> {
        // Survives restarts, because the in-memory position is newer than the stored one.
        let loaded = Rc::<Cell<bool>>::default();
        let resets = Arc::new(positions.resets.join(spec.id.number(), &spec.interrupt));
        let reacquire = writer.reacquirer();
        let mut first = Some(writer);
        move || {
            let (writer, store) = (first.take().or_else(&reacquire)?, positions.store.clone());
            Some(Self {
                window: (pool.as_ref()).map(|pool| WindowSender::new(pool, spec, &store)),
                committer: Committer::new(writer, store, Arc::clone(&resets), env.settings.commit),
                gaps: GapDetector::new(),
                poison: PoisonDetector::new(Arc::clone(env)),
                replays: ReplayScan::new(positions.replays.clone()),
                transactions: None,
                loaded: Rc::clone(&loaded),
            })
        }
    }

    /// Moves the position to `id`, the `nth` entry of the last read.
    #[inline(always)]
    fn advance_to(&mut self, id: StreamId, nth: u32) {
        self.committer.advance(id, self.committer.ordinal(nth));
        if self.poison.needs_sync_commit() {
            self.committer.require_commit();
        }
    }

    /// Loads the position and claims the high-water mark, each if needed. Returns `false` if the partition must stop.
    fn prepare_position(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<bool> {
        if let Some(marks) = self.marks().filter(|marks| !marks.is_claimed()) {
            fetcher.io.cancel_read();
            marks.take_error().map_or(Ok(()), Err)?;
            self.loaded.set(false);
        }
        self.connect(&mut fetcher.io, control)?;
        let must_load = !self.loaded.get() && control.settings().commit != Commit::Never;
        if must_load {
            if self.committer.load(fetcher, control)? {
                self.poison.reset();
            } else {
                self.poison.invalidate();
            }
            self.gaps.invalidate();
            if self.transactions.is_none() && self.committer.has_mark() {
                (self.committer).store_has_mark(&mut fetcher.io, control, false)?;
            }
            self.loaded.set(true);
        }
        if let Some(t) = &mut self.transactions
            && (must_load || self.committer.pending_reset().is_some())
        {
            t.marks.claim(fetcher, control, &mut self.committer)?;
            return Ok(t.marks.is_claimed());
        }
        Ok(true)
    }

    fn marks(&mut self) -> Option<&mut MarkStore> {
        self.transactions.as_mut().map(|t| &mut t.marks)
    }

    /// See [`MarkStore::follow`].
    fn update_mark(&mut self, is_rewound: bool) -> Result<()> {
        let Some(t) = &mut self.transactions else {
            return Ok(());
        };
        t.marks.follow(&self.committer, is_rewound)
    }

    /// Loads the stored count if needed and sets the fetch size. No read may be outstanding. Blocks
    /// for at most one round trip.
    fn prepare_poison_check(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        if self.poison.needs_load() {
            let (p, slack) = (control.partition(), control.settings().read_timeout);
            let connection = fetcher.io.connection("count a delivery")?;
            let stored = self
                .committer
                .store()
                .load_delivery_count(connection, p, slack)?;
            self.poison.on_loaded(stored);
            if let Some(t) = stored.filter(|_| self.poison.is_isolating()) {
                log::warn!(
                    "lanes started {} times at the same message without getting past it, \
                     temporarily reading one message at a time (event=poison_suspected \
                     {control} id={})",
                    t.count,
                    t.message
                );
            }
        }

        self.poison.before_read(clock::now());
        fetcher.set_max_count(if self.poison.is_isolating() {
            1
        } else if self.poison.needs_sync_commit() {
            control.settings().batch_size // The next isolation must cover a whole read, even of packed entries.
        } else {
            u32::MAX
        });
        Ok(())
    }

    /// Undoes the count of a message that is unprocessed although its handler returned. If the
    /// write fails, the delivery counts as a crash.
    ///
    /// Blocks for one round trip, with a one-second timeout during shutdown.
    fn undo_delivery_count(&mut self, io: &mut LaneIo, control: &Control) {
        let position = self.committer.position().id;
        let Some(before) = self.poison.undo_count(position) else {
            return;
        };
        let written = if control.has_signal(STOP) {
            // The stop signal has closed the lane's own connection.
            let (store, timeout) = (self.committer.store(), SHUTDOWN_WRITE_TIMEOUT);
            control.dial_separate(io, timeout).and_then(|mut c| {
                store.store_delivery_count(&mut c, control.partition(), before, timeout)
            })
        } else {
            self.write_delivery_count(io, control, before)
        };
        match written {
            Ok(PositionCommit::Stored) => {}
            Ok(commit_result) => log::debug!(
                "cannot undo the delivery count: {} ({control})",
                commit_result.description()
            ),
            Err(e) => log::debug!("cannot undo the delivery count: {e} ({control})"),
        }
    }

    /// Counts the lane's first message right after the read, so that prefetching can start. On failure,
    /// [`admit`](Self::admit) retries.
    fn count_early(
        &mut self,
        fetcher: &mut Fetcher,
        batch: &FetchedBatch,
        control: &Control,
        fetched: FetchResult,
    ) {
        if fetched == FetchResult::Empty {
            self.poison.on_caught_up();
            fetcher.set_max_count(u32::MAX);
        } else if let Some(first) = batch.records().first()
            && self.poison.counts_only_first()
            && let Admission::CountAndDeliver(count) = self.poison.admit(first.id)
        {
            let _ = self.count_delivery(&mut fetcher.io, control, count);
        }
    }

    /// Stores the count of a message that is about to be delivered.
    fn count_delivery(
        &mut self,
        io: &mut LaneIo,
        control: &Control,
        count: DeliveryCount,
    ) -> Result<PositionCommit> {
        let result = self.write_delivery_count(io, control, count);
        let outcome = match &result {
            Ok(PositionCommit::Stored) => Outcome::Applied,
            Err(e) if !e.is_connection_reusable() => Outcome::Unknown,
            _ => Outcome::NotApplied,
        };
        self.poison.on_count_written(count, outcome);
        result
    }

    /// Writes the count. Disconnects if an error leaves the connection unusable.
    fn write_delivery_count(
        &mut self,
        io: &mut LaneIo,
        control: &Control,
        count: DeliveryCount,
    ) -> Result<PositionCommit> {
        io.cancel_read();
        self.connect(io, control)?;
        let (store, slack) = (self.committer.store(), control.settings().read_timeout);
        let connection = io.connection("count a delivery")?;
        store
            .store_delivery_count(connection, control.partition(), count, slack)
            .inspect_err(|e| io.disconnect_if_broken(e))
            .map_err(|e| control.error_at(store.meta_key(), e.with_operation("count a delivery")))
    }
}

// With workers, the position follows the window.
impl PositionTracker {
    /// Returns `true` if workers have messages before the cursor.
    #[inline]
    fn has_unprocessed(&self) -> bool {
        self.window.as_ref().is_some_and(|w| !w.is_empty())
    }

    /// Moves the position past the messages that the workers have processed.
    fn follow_workers(&mut self, control: &Control) {
        if let Some(to) = self.window.as_ref().and_then(|w| w.advance(control)) {
            self.committer.advance(to.id, to.ordinal);
            self.poison.on_position_moved(to.id);
            if self.poison.needs_sync_commit() {
                self.committer.require_commit();
            }
        }
    }

    /// Blocks until the window has room for a read.
    #[inline(never)]
    fn wait_for_room(&mut self, io: &mut LaneIo, control: &Control) -> Step {
        let interrupt = &control.spec().interrupt;
        loop {
            let wakes = interrupt.wakes();
            self.follow_workers(control);
            match &self.window {
                Some(window) if !window.has_room(control.settings())? => {}
                _ => return Ok(()),
            }
            interrupt.wait(wakes, clock::after(CHECK_INTERVAL));
            poll_signals(self, io, control)?;
        }
    }

    /// Starts no more calls on workers, and waits for the running ones while `keeps_waiting`. Then runs `f`.
    #[cold]
    fn without_workers<T>(
        &mut self,
        control: &Control,
        keeps_waiting: impl Fn() -> bool,
        f: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.window.iter().for_each(|w| w.set_suspended(true));
        loop {
            let is_idle = self.window.as_ref().is_none_or(WindowSender::poll_idle);
            self.follow_workers(control);
            if is_idle || !keeps_waiting() {
                break;
            }
        }
        let result = f(self);
        self.window.iter().for_each(|w| w.set_suspended(false));
        result
    }

    /// Waits for the running calls, discards the window and moves the cursor back to the position.
    #[cold]
    fn discard_window(&mut self, fetcher: &mut Fetcher, control: &Control) {
        let clear = |this: &mut Self| this.window.iter().for_each(|w| w.clear(control));
        self.without_workers(control, || true, clear);
        let position = self.committer.position();
        fetcher.seek(position.id);
        self.committer.set_base(control, position.ordinal);
    }
}

impl Reader for PositionTracker {
    fn tracker(&mut self) -> &mut impl Tracker {
        self
    }

    fn wait_for_capacity(&mut self, io: &mut LaneIo, control: &Control, _: bool) -> Step {
        if self.window.is_some() {
            return self.wait_for_room(io, control);
        }
        match self.marks().and_then(|marks| marks.stop_reason()) {
            Some(reason) => Err(Interruption::Exit(LaneExit::ByPolicy(reason.into()))),
            None => Ok(()),
        }
    }

    fn fetch(
        &mut self,
        fetcher: &mut Fetcher,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Result<Fetched> {
        if !self.prepare_position(fetcher, control)? {
            return Ok(Fetched::Empty { caught_up: false });
        }
        self.committer.commit_reset(&mut fetcher.io, control)?;
        if !self.poison.is_normal() && !fetcher.io.is_outstanding() {
            self.prepare_poison_check(fetcher, control)?;
        }
        if self.committer.needs_separate_commit(control) {
            self.committer.commit(&mut fetcher.io, control)?;
        }
        let has_unprocessed = self.has_unprocessed();
        if !fetcher.io.is_outstanding() && self.gaps.is_due() {
            let cursor = fetcher.cursor();
            self.gaps.has_unprocessed = has_unprocessed;
            let checked = self.gaps.check(fetcher, control, &mut self.committer);
            if let Some(window) = &self.window {
                let (id, ordinal) = (fetcher.cursor(), self.committer.base());
                window.set_end(ReadPosition { id, ordinal });
            }
            checked?;
            self.update_mark(fetcher.cursor() < cursor)?;
            self.committer.save_checkpoint(&mut fetcher.io, control)?;
            if fetcher.cursor() != cursor && self.poison.needs_sync_commit() {
                self.committer.require_commit();
            }
        }

        self.update_mark(false)?;
        fetcher.set_max_block(if has_unprocessed {
            CHECK_INTERVAL // The position moves only between reads.
        } else if self.replays.is_repeating() || self.transactions.is_some() {
            // Each replay signal would cancel an idle read. A mark is checked between reads, which keeps its connection open.
            MAX_BRIEF_BLOCK
        } else {
            Duration::MAX
        });
        let fetched = self.committer.commit_and_read(fetcher, batch, control)?;
        if !self.poison.is_normal() && !has_unprocessed {
            self.count_early(fetcher, batch, control, fetched);
        }
        let FetchResult::Entries { full } = fetched else {
            return Ok(Fetched::Empty {
                caught_up: !has_unprocessed,
            });
        };
        // Delivery counts and gap checks need a connection with no outstanding read.
        let prefetch = full
            && control.settings().reads_ahead()
            && (self.poison.is_normal() || self.poison.is_first_counted())
            && !self.gaps.is_due()
            && !self.replays.is_due();
        Ok(Fetched::Batch { prefetch })
    }

    #[inline]
    fn has_replays(&self) -> bool {
        self.replays.is_due() && (self.transactions.as_ref()).is_none_or(|t| t.marks.is_claimed())
    }

    #[cold]
    fn deliver_replay(
        &mut self,
        dispatcher: &mut Dispatcher,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Step {
        let found = retry(self, io, control, |tracker, io| {
            tracker.committer.commit(io, control)?; // No read will carry it.
            let (env, connection) = (control.env(), io.connection("read replayed messages")?);
            (tracker.replays.step(connection, env, control.partition()))
                .map_err(|e| control.error_at(env.keys.retries.as_bytes(), e))
        })?;
        let Some(replay) = found else { return Ok(()) };
        control.stats().mark_behind(); // New messages wait for the replay.
        let (token, mode) = self.committer.store().lease_args();
        let token = token.to_owned();
        // A worker may have a message with the same key.
        let deliver = |this: &mut Self| match &this.window {
            Some(window) if !window.poll_idle() => Ok(()), // The next scan finds the replay again.
            _ => replay.deliver(this, (&token, mode), dispatcher, io, batch, control),
        };
        self.without_workers(control, || control.may_deliver(), deliver)
    }

    #[inline]
    fn offer_to_workers(
        &mut self,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
    ) -> Step<bool> {
        // The lane delivers suspected poison messages itself, one at a time. The window is then empty.
        if self.window.is_none() || self.poison.is_isolating() {
            return Ok(false);
        }
        if !self.has_unprocessed() {
            if batch.records().is_empty() {
                return Ok(false); // All entries were filtered out.
            }
            if self.needs_admission() {
                self.admit(io, batch, control, 0)?;
            }
        }
        self.window
            .iter()
            .for_each(|w| w.push(batch, &self.committer));
        Ok(true)
    }

    #[inline]
    fn on_event(
        &mut self,
        fetcher: &mut Fetcher,
        batch: &mut FetchedBatch,
        control: &Control,
        event: LaneEvent,
    ) {
        use LaneEvent::{LeaseExpired, Lost, Reset, Stopped};
        if matches!(event, Reset | LeaseExpired | Lost | Stopped) && self.window.is_some() {
            self.discard_window(fetcher, control);
        }
        match event {
            LaneEvent::Started => {
                let scope = control.resources().hooks.transactions.as_ref();
                self.transactions = scope.map(|scope| Box::new(Transactions::new(scope, control)));
                let id = self.committer.position().id;
                fetcher.move_to(id);
                control.spec().history.record_seek(id);
            }
            LaneEvent::BatchStarted => {
                if let Some(first) = batch.records().first().filter(|r| r.nth == 1) {
                    self.gaps.record_first_id(first.id);
                }
                self.committer.start_batch(control, batch.index().read());
                self.poison.on_fetched();
            }
            LaneEvent::BatchDone => {
                self.committer.end_batch(batch.index().read());
                if !self.has_unprocessed() {
                    self.poison.on_batch_done();
                }
            }
            // After a stop, the flusher commits the final position.
            LaneEvent::Stopped => {
                let _ = self.update_mark(false); // Otherwise the next owner skips the same messages again.
                self.undo_delivery_count(&mut fetcher.io, control);
            }
            LaneEvent::Paused => self.on_pause(&mut fetcher.io, control),
            LaneEvent::Reset => {
                if self.committer.apply_reset(fetcher, batch, control) {
                    self.poison.reset();
                    self.gaps.invalidate();
                }
            }
            LaneEvent::LeaseExpired => {
                fetcher.seek(self.committer.position().id);
                self.committer.discard_uncommitted();
                self.loaded.set(false);
            }
            LaneEvent::HistoryChanged(common) => {
                self.committer.roll_back(fetcher, control, common);
                self.gaps.forget_stream();
                self.replays.restart();
                self.loaded.set(false);
            }
            LaneEvent::Lost => self.committer.discard_uncommitted(),
        }
    }

    fn fetch_error_state(&self) -> Option<LaneState> {
        self.error_state()
    }
}

impl ReplayLane for PositionTracker {
    fn transactions(&mut self) -> Option<&mut Transactions> {
        self.transactions.as_deref_mut()
    }
}

impl Tracker for PositionTracker {
    fn connect(&mut self, io: &mut LaneIo, control: &Control) -> Result<()> {
        if control.connect(io)? {
            self.committer.on_reconnect();
            self.gaps.on_reconnect();
        }
        Ok(())
    }

    #[inline]
    fn needs_admission(&self) -> bool {
        !self.poison.is_normal()
    }

    fn suspicion(&self, batch: &FetchedBatch, _: &ConsumerSettings, index: usize) -> Option<u32> {
        let unfinished = || self.poison.deliveries_of(batch.records()[index].id);
        self.poison.is_isolating().then(unfinished)
    }

    #[cold]
    fn admit(
        &mut self,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        index: usize,
    ) -> Step {
        let id = batch.records()[index].id;
        while let Admission::CountAndDeliver(count) = self.poison.admit(id) {
            match self.count_delivery(io, control, count) {
                Ok(PositionCommit::Stored) if control.has_outage() => control.mark_recovered(),
                Ok(PositionCommit::Stored) => {}
                Ok(result) => {
                    let e = self.committer.commit_rejected(control, result);
                    let e = e.with_operation("count a delivery");
                    control.back_off(io, &e, self.error_state());
                }
                Err(e) if e.is_connection_reusable() => {
                    // A rejected count must not block delivery.
                    log::debug!(
                        "cannot store the delivery count, delivering anyway: {e} ({control})"
                    );
                    self.poison.skip_count();
                    break;
                }
                Err(e) => control.back_off(io, &e, self.error_state()),
            }
            poll_signals(self, io, control)?;
        }
        Ok(())
    }

    fn uncount(&mut self, io: &mut LaneIo, _: &FetchedBatch, control: &Control) {
        self.undo_delivery_count(io, control);
    }

    #[inline]
    fn plan_call(&self, settings: &ConsumerSettings, _: usize) -> CallPlan {
        let mut plan = CallPlan::FIRST;
        plan.max_messages = match settings.commit {
            Commit::Message => 1, // Each message is committed before the next is delivered.
            _ => settings.batch_size as usize, // A read of packed entries can have more.
        };
        if !self.poison.is_normal() {
            plan.unfinished = self.poison.prior_deliveries();
        }
        plan
    }

    #[inline]
    fn mark_done(&mut self, record: &IndexEntry) {
        self.committer
            .set(record.id, self.committer.ordinal(record.nth));
    }

    fn transact(
        &mut self,
        batch: &FetchedBatch,
        range: Range<usize>,
        control: &Control,
        call: &mut TransactionCall<'_>,
    ) -> (usize, HandlerResult) {
        let (source, start) = (Source::Stream(self.committer.base()), range.start);
        let transactions = self
            .transactions
            .as_mut()
            .expect("set when the lane starts");
        let (done, result) = transactions.run(source, batch, range, control, call);
        if done > 0 && !control.has_signal(LOST) {
            self.mark_done(&batch.records()[start + done - 1]); // Also if the partition stops.
        }
        (done, result)
    }

    #[inline(always)]
    fn mark_processed(&mut self, batch: &FetchedBatch, end: usize) {
        if let Some((id, nth)) = batch.last_before(end) {
            self.advance_to(id, nth);
        }
    }

    #[inline(always)]
    fn commit(&mut self, io: &mut LaneIo, control: &Control) -> Step {
        if control.settings().commit == Commit::Message && self.committer.has_pending_commit() {
            retry(self, io, control, |tracker, io| {
                tracker.committer.commit(io, control)
            })?;
            control.mark_recovered();
        }
        Ok(())
    }

    fn reject(
        &mut self,
        io: &mut LaneIo,
        _: &FetchedBatch,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        let record = &message.record;
        let stored = retry(self, io, control, |tracker, io| {
            let mut letter = message.dead_letter(control);
            let earlier = tracker.poison.deliveries_of(record.id);
            letter.metadata.deliveries = letter.metadata.deliveries.saturating_add(earlier);
            if let Some(marks) = tracker.marks() {
                marks.confirm(control, Some(record.id))?;
            }
            let stored = (tracker.committer).dead_letter(io, control, record, &letter)?;
            wait_for_dead_letter(io, control)?;
            Ok(stored)
        })?;
        self.advance_to(record.id, record.nth);
        self.committer.mark_committed(); // The script committed the position.
        if let (Err(e), Some(marks)) = (self.update_mark(false), self.marks()) {
            marks.interrupt(control, &e);
        }
        control.mark_recovered();
        Ok(stored)
    }

    /// Moves the position past the calls that are still running.
    fn on_pause(&mut self, _: &mut LaneIo, control: &Control) {
        if self.has_unprocessed() {
            let is_paused = || control.has_signal(PAUSE) && !control.has_signal(INTERRUPTS);
            self.without_workers(control, is_paused, |_| {});
        }
    }

    fn error_state(&self) -> Option<LaneState> {
        if self.gaps.is_ahead() {
            return Some(LaneState::Ahead);
        }
        self.committer
            .has_pending_commit()
            .then_some(LaneState::Blocked)
    }
}
