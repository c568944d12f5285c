//! Joins the [`Core`] and a [`Mode`] into the source and the tracker of an ordered lane.

use std::{cell::Cell, ops::Range, rc::Rc, sync::Arc, time::Duration};

use super::{
    core::{Core, Session},
    mode::Mode,
    replays::{self, Replay, ReplayLane},
    workers::WindowSender,
};
use crate::{
    base::clock,
    client::MAX_BRIEF_BLOCK,
    config::{Commit, ResolvedSettings},
    consumer::{
        lane::{
            CallPlan, CommitPoint, Control, Dispatcher, FailedMessage, FailureReport, FetchResult,
            Fetched, FetchedBatch, Fetcher, Interruption, JoinPolicy, LaneContext, LaneExit,
            LaneResources, LaneSpec, RetryState, Source, Step, StoredDeadLetter, Tracker,
            Transacted, TransactionCall, Transactor, Wait, poll_signals, retry, run_lane,
        },
        partition::ReadPosition,
        positions::{CrashCounts, Offsets, PositionStore, Positions, wait_for_dead_letter},
        transactional::{Origin, Transactions},
    },
    error::{Error, Result},
    handler::HandlerResult,
    message::{IndexEntry, Prefix},
    metrics::LaneState,
    net::signals::LOST,
    wire::StreamId,
};

/// Runs the lane of a partition on this thread. `new_mode` is called at its start, and after each panic.
pub(crate) fn run_ordered_lane(
    resources: &Arc<LaneResources>,
    spec: &LaneSpec,
    positions: &Positions,
    new_mode: &dyn Fn(&mut Core, &Control) -> Box<dyn Mode>,
) -> LaneExit {
    let is_loaded = Rc::<Cell<bool>>::default();
    let crashes = CrashCounts::new(positions.store.clone(), &resources.env.settings);

    spec.partition.resets.join(&spec.interrupt);
    let exit = run_lane(resources, spec, |cx| {
        let mut core = Core {
            offsets: Offsets::new(cx, positions.store.clone()),
            crashes: crashes.clone(),
            replays: positions.replays.clone(),
            is_loaded: Rc::clone(&is_loaded),
            session: Session::default(),
        };
        let mode = new_mode(&mut core, cx.control);
        OrderedSource { mode, core }
    });
    spec.partition.resets.leave();
    exit
}

struct OrderedSource {
    mode: Box<dyn Mode>,
    core: Core,
}

impl OrderedSource {
    /// Returns `true` if workers have messages before the cursor.
    fn has_unprocessed(&self) -> bool {
        self.mode.workers().is_some_and(|w| !w.is_empty())
    }

    /// Returns `true` if a step of the replays should precede the next read.
    #[inline]
    fn has_replays(&self, control: &Control) -> bool {
        let Core {
            session, replays, ..
        } = &self.core;
        let has_room = |w: &WindowSender| w.has_room_for_replays(control.settings());
        session.replays.is_due(replays)
            && session.is_open
            && self.mode.workers().is_none_or(has_room)
    }

    /// Blocks until the mode has room for a read, or replays are due.
    fn wait_for_capacity(&mut self, cx: &mut LaneContext<'_>) -> Step {
        let control = cx.control;
        let interrupt = &control.spec().interrupt;
        loop {
            let wakes = interrupt.wakes();
            self.mode.follow_workers(&mut self.core, control);
            let Some(wait) = self.mode.check_capacity(control)? else {
                return Ok(());
            };

            self.core.session.replays.start_read();
            if self.has_replays(control) {
                return Ok(());
            }
            interrupt.wait(wakes, clock::after(wait));
            poll_signals(self, cx)?;
        }
    }

    /// Starts no more calls on workers, and follows the running ones while `keeps_waiting`. Then runs `then`.
    #[cold]
    fn without_workers(
        &mut self,
        control: &Control,
        keeps_waiting: impl Fn() -> bool,
        then: impl FnOnce(&mut Self),
    ) {
        while let Some(workers) = self.mode.workers() {
            workers.set_suspended(true);
            let is_idle = workers.poll_idle();
            self.mode.follow_workers(&mut self.core, control);
            if is_idle || !keeps_waiting() {
                break;
            }
        }

        then(self);
        if let Some(workers) = self.mode.workers() {
            workers.set_suspended(false);
        }
    }

    /// Searches for replayed dead letters of this lane, and delivers one or passes them to the workers. No read may be
    /// outstanding.
    #[cold]
    fn deliver_replay(&mut self, cx: &mut LaneContext<'_>, dispatcher: &mut Dispatcher) -> Step {
        let has_queued = self.mode.workers().is_some_and(WindowSender::has_replays);
        let (mut batch, mut found) = retry(self, cx, |Self { core, .. }, cx| {
            core.offsets.commit(cx)?; // The next read would delay it.
            core.session.replays.step(&core.replays, has_queued, cx)
        })?;
        if self.mode.workers().is_none() {
            found.truncate(1); // The turn can end after each call.
        }

        for Replay { entry, record } in found {
            if let (Some(workers), Some(record)) = (self.mode.workers(), &record) {
                workers.push_replay(batch.bytes(), record, entry);
                continue;
            }

            batch.load_records(record.as_slice());
            let attempts = &mut RetryState::default();
            let result = replays::deliver(self, entry, attempts, dispatcher, cx, &mut batch);
            attempts.clear_note(cx.control);
            result?;
        }

        self.core.session.replays.end_step();
        Ok(())
    }

    /// Checks the stream for lost entries, and copies the position. No read may be outstanding.
    fn check_stream(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let before = self.core.offsets.cursor().id();
        let has_unprocessed = self.has_unprocessed();
        let Core {
            offsets, session, ..
        } = &mut self.core;
        let checked = session.gaps.check(cx, offsets, has_unprocessed);

        self.update_window_end();
        checked?;
        let is_rewound = self.core.offsets.cursor().id() < before;
        self.mode
            .follow_position(&mut self.core, cx.control, is_rewound)?;
        self.core.offsets.save_copy(cx)
    }

    /// Passes the cursor to the workers, after a check may have changed it.
    fn update_window_end(&self) {
        if let Some(workers) = self.mode.workers() {
            workers.set_end(self.core.offsets.cursor().position());
        }
    }

    /// Reads, with the pending commit and any check that is due in the same write. Returns `None` if the check has
    /// cancelled the read.
    fn read(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Result<Option<FetchResult>> {
        let control = cx.control;
        let mut check = None;
        let gaps = &self.core.session.gaps;
        if !cx.io.is_outstanding() && gaps.is_due() {
            check = gaps.plan_with_read(cx, &self.core.offsets)?;
            if check.is_none() {
                self.check_stream(cx)?;
            }
        }
        self.mode.follow_position(&mut self.core, control, false)?;

        let max_block = self.max_block(control);
        let offsets = &mut self.core.offsets;
        offsets.fetcher.set_max_block(max_block);
        let commits = offsets.request_read(cx, |out, offsets| {
            if let Some(check) = &mut check {
                check.encode(out, control, offsets);
            }
        })?;

        if let Some(check) = &check {
            let has_unprocessed = self.has_unprocessed();
            let Core {
                offsets, session, ..
            } = &mut self.core;
            if !session.gaps.receive(check, cx, offsets, has_unprocessed)? {
                return Ok(None);
            }
            self.update_window_end();
        }

        let from = self.core.offsets.cursor().position();
        let fetched = self.core.offsets.receive_read(cx, batch, commits)?;
        Ok(Some(self.mode.on_fetched(
            &mut self.core,
            cx,
            batch,
            from,
            fetched,
        )))
    }

    /// Limits `BLOCK` if the lane has other work between its reads.
    fn max_block(&self, control: &Control) -> Duration {
        if self.has_replays(control) {
            Duration::ZERO
        } else if self.core.replays.is_repeating() {
            self.mode.max_block().min(MAX_BRIEF_BLOCK) // Each replay signal would cancel an idle read.
        } else {
            self.mode.max_block()
        }
    }

    #[cold]
    fn commit_now(&mut self, cx: &mut LaneContext<'_>) -> Step {
        retry(self, cx, |source, cx| source.core.offsets.commit(cx))?;
        cx.control.report_recovery();
        Ok(())
    }
}

impl Source for OrderedSource {
    fn tracker(&mut self) -> &mut impl Tracker {
        self
    }

    fn fetcher(&mut self) -> &mut Fetcher {
        &mut self.core.offsets.fetcher
    }

    fn prepare(&mut self, cx: &mut LaneContext<'_>, dispatcher: &mut Dispatcher) -> Step<bool> {
        self.wait_for_capacity(cx)?;
        let is_turn_of_replays = self.has_replays(cx.control) && !cx.io.is_outstanding();
        if is_turn_of_replays {
            self.deliver_replay(cx, dispatcher)?;
        }
        Ok(!is_turn_of_replays)
    }

    fn fetch(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) -> Result<Fetched> {
        let control = cx.control;
        self.core.session.replays.start_read();
        if !self.core.session.is_open {
            self.mode.open(&mut self.core, cx)?;
        }
        self.core.commit_before_read(cx)?;

        self.core.session.has_page = self.mode.prepare_read(&mut self.core, cx, batch)?;
        if self.core.session.has_page {
            return Ok(Fetched::Batch { prefetch: false });
        }

        let Some(fetched) = self.read(cx, batch)? else {
            return self.fetch(cx, batch); // Repeats the check alone, on a new connection.
        };
        let FetchResult::Entries { full } = fetched else {
            let has_unprocessed = self.has_unprocessed();
            self.core.update_probation(cx, fetched, has_unprocessed);
            self.mode.end_fetch(&mut self.core, control);
            return Ok(Fetched::Empty {
                is_caught_up: !has_unprocessed,
                is_busy: self.has_replays(control),
            });
        };

        self.core.update_probation(cx, fetched, true);
        let Core {
            offsets, session, ..
        } = &mut self.core;
        session.gaps.on_read(batch.index(), control, offsets);

        // A prefetch carries no check, and the other requests need a connection with no outstanding read.
        let prefetch = self.mode.end_fetch(&mut self.core, control)
            && full
            && control.settings().reads_ahead()
            && !self.core.follows_crash()
            && !self.core.session.gaps.is_due()
            && !self.has_replays(control);
        Ok(Fetched::Batch { prefetch })
    }

    fn on_fetch_error(&mut self, control: &Control, error: &Error) -> Option<LaneState> {
        self.mode.on_fetch_error(control, error);
        self.core.error_state()
    }

    fn on_read(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) {
        if !self.core.session.has_page {
            self.mode.filter(&self.core, cx.control, batch);
        }
    }

    fn shorten_batch(&mut self, batch: &mut FetchedBatch, kept: Prefix) {
        batch.truncate(kept);
        self.core.offsets.fetcher.cursor.shorten(kept);
    }

    fn deliver(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        dispatcher: &mut Dispatcher,
    ) -> Step {
        let Core {
            offsets, session, ..
        } = &mut self.core;
        let cursor = offsets.cursor();
        if !session.has_page {
            let first = batch.records().first().filter(|r| r.nth == 1).map(|r| r.id);
            session.gaps.record_first_id(first, cursor.base());
            session.is_delivering = true;
            cx.control
                .stats()
                .set_read_ordinal(cursor.position().ordinal);
        }

        match self.mode.workers() {
            Some(workers) => workers.push(batch, cursor),
            None => dispatcher.deliver(self, cx, batch)?,
        }

        let session = &mut self.core.session;
        session.is_delivering = false;
        session.has_page = false;
        session.has_failure = false;
        self.mode.end_batch(&mut self.core, cx.control, batch);
        Ok(())
    }

    fn before_pause(&mut self, cx: &mut LaneContext<'_>) {
        self.on_pause(cx);
    }

    fn close(&mut self, cx: &mut LaneContext<'_>, _: &FetchedBatch, cause: &Interruption) {
        let control = cx.control;
        self.without_workers(
            control,
            || true,
            |Self { mode, core }| mode.close(core, control, cause),
        );
        self.core.close(cx, cause);
    }

    fn rebuild(&mut self, cx: &LaneContext<'_>, batch: &FetchedBatch, common: Option<StreamId>) {
        self.core.rebuild(cx, batch, common);
    }

    /// The flusher commits the final position.
    fn close_rebuilt(&mut self, _: &LaneContext<'_>, _: &FetchedBatch) {}
}

impl ReplayLane for OrderedSource {
    fn store(&mut self) -> &PositionStore {
        self.core.offsets.store()
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        self.mode.transactions()
    }
}

impl Tracker for OrderedSource {
    fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        self.core.connect(cx)
    }

    fn error_state(&self) -> Option<LaneState> {
        self.core.error_state()
    }

    #[inline]
    fn plan_call(&self, settings: &ResolvedSettings, _: usize) -> CallPlan {
        let mut plan = CallPlan::FIRST;
        plan.max_messages = match settings.commit {
            Commit::Message => 1, // Each message is committed before the next is delivered.
            _ => settings.batch_size as usize, // A read of packed entries can have more.
        };
        plan
    }

    fn retry_id(&self, _: usize) -> Option<StreamId> {
        None
    }

    /// A signal reports the loss of the partition.
    #[inline]
    fn has_dropped_messages(&self) -> bool {
        false
    }

    /// Workers report their own messages.
    fn reports_trimmed(&self) -> bool {
        self.mode.workers().is_none() && !self.core.session.has_page
    }

    #[inline]
    fn unfinished(&self, batch: &FetchedBatch, index: usize) -> Option<u32> {
        if !self.core.follows_crash() {
            return None;
        }
        self.core.crashes.counted(batch.records()[index].id)
    }

    fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        self.core
            .crashes
            .count_call(cx, &batch.records()[range], is_counted)
    }

    fn transactor(&mut self) -> Option<&mut dyn Transactor> {
        self.mode.transactions()?;
        Some(self)
    }

    #[inline]
    fn record_done(&mut self, record: &IndexEntry) {
        self.core.record_done(record);
    }

    #[inline(always)]
    fn record_processed(&mut self, batch: &FetchedBatch, end: usize) {
        if let Some((id, nth)) = batch.last_before(end) {
            self.core.advance_to(id, nth);
        }
        if self.core.session.has_failure {
            self.mode.on_progress(end);
        }
    }

    #[inline(always)]
    fn commit(&mut self, cx: &mut LaneContext<'_>, point: CommitPoint) -> Step {
        let is_due =
            point == CommitPoint::BeforeWait || cx.control.settings().commit == Commit::Message;
        if is_due && self.core.offsets.has_pending_commit() {
            self.commit_now(cx)?;
        }
        Ok(())
    }

    fn on_pause(&mut self, cx: &mut LaneContext<'_>) {
        let control = cx.control;
        if self.has_unprocessed() {
            self.without_workers(control, || control.is_paused(), |_| {});
        }
        self.core.commit_in_pause(cx);
    }

    fn on_failure(&mut self, batch: &FetchedBatch, report: &FailureReport<'_>) {
        self.core.session.has_failure = true;
        self.mode.on_failure(batch, report);
    }

    /// Later messages must not overtake the one that waits.
    fn begin_wait(&mut self, _: &Control, wait: Wait) -> Step<Duration> {
        Ok(wait.delay())
    }

    fn remove_obsolete(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> bool {
        self.mode.remove_obsolete(&mut self.core, cx, batch, range)
    }

    fn try_reject(
        &mut self,
        cx: &mut LaneContext<'_>,
        _: &FetchedBatch,
        message: &FailedMessage<'_>,
        _: bool,
    ) -> Result<Option<StoredDeadLetter>> {
        let control = cx.control;
        let record = &message.record;
        let Core {
            offsets, crashes, ..
        } = &mut self.core;
        let letter = message
            .dead_letter(control)
            .after_crashes(crashes.unfinished(record.id));
        let stored = match self.mode.transactions() {
            Some(transactions) => {
                let position = ReadPosition {
                    id: record.id,
                    ordinal: offsets.cursor().ordinal(record.nth),
                };
                let store = |mark: &_| offsets.dead_letter(cx, record, &letter, Some(mark));
                transactions.marks.move_with(control, position, store)?
            }
            None => offsets.dead_letter(cx, record, &letter, None)?,
        };
        wait_for_dead_letter(cx)?;

        self.core.advance_to(record.id, record.nth);
        self.core.offsets.set_committed(); // The script committed the position.
        Ok(stored)
    }
}

impl Transactor for OrderedSource {
    fn transact(
        &mut self,
        range: Range<usize>,
        call: &mut TransactionCall<'_>,
        policy: &JoinPolicy<'_>,
    ) -> (Transacted, HandlerResult) {
        let JoinPolicy { batch, control, .. } = *policy;
        let origin = Origin::Stream {
            base: self.core.offsets.cursor().base(),
            policy,
            crashes: &self.core.crashes,
        };

        let start = range.start;
        let transactions = self.mode.transactions().expect("checked by `transactor`");
        let (done, result) = transactions.run(origin, batch, range, control, call);
        if done.messages > 0 && !control.has_signal(LOST) {
            self.core
                .record_done(&batch.records()[start + done.messages - 1]); // Also if the partition stops.
        }
        (done, result)
    }

    fn has_priority(&mut self) -> bool {
        self.mode.transactions().is_some_and(|t| t.has_priority())
    }
}
