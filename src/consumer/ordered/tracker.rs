//! Progress tracking for ordered consumers: all messages up to the position are processed.

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use super::{
    committer::Committer,
    gap_detector::GapDetector,
    poison_detector::{Admission, DeliveryCount, PoisonConfig, PoisonDetector},
    resets::Resets,
    store::{PositionCommit, PositionStore},
};
use crate::{
    config::Persist,
    consumer::lane::{
        Control, Delivery, FailedMessage, FetchResult, Fetched, Fetcher, LaneConfig, LaneEvent,
        LaneSpec, Step, StoredDeadLetter, Tracker, poll_signals, retry,
    },
    error::{Outcome, Result},
    message::IndexEntry,
    metrics::{LaneState, TrimCounters},
    net::STOP,
    position::PositionWriter,
    runtime::{clock, log},
    wire::StreamId,
};

/// Timeout for undoing the count during shutdown.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings and state shared by the lanes of an ordered consumer.
pub(crate) struct OrderedConfig {
    pub(crate) store: PositionStore,
    pub(crate) resets: Arc<Resets>,
    pub(crate) poison: PoisonConfig,
    pub(crate) trims: Arc<TrimCounters>,
}

/// Tracks and commits the position of one partition.
pub(crate) struct PositionTracker {
    committer: Committer,
    gaps: GapDetector,
    poison: PoisonDetector,
    /// Whether the stored position has been loaded since the partition was assigned.
    loaded: Rc<Cell<bool>>,
}

impl PositionTracker {
    /// Returns a factory that creates the tracker at lane start and after each panic.
    pub(crate) fn factory(
        config: &OrderedConfig,
        persist: Persist,
        spec: &LaneSpec,
        writer: PositionWriter,
    ) -> impl FnMut() -> Option<Self> {
        // Survives restarts, because the in-memory position is newer than the stored one.
        let loaded = Rc::<Cell<bool>>::default();
        let resets = Arc::new(config.resets.join(spec.id.number(), &spec.interrupt));
        let reacquire = writer.reacquirer();
        let mut first = Some(writer);
        move || {
            let (writer, store) = (first.take().or_else(&reacquire)?, config.store.clone());
            Some(Self {
                committer: Committer::new(writer, store, Arc::clone(&resets), persist),
                gaps: GapDetector::new(Arc::clone(&config.trims)),
                poison: PoisonDetector::new(config.poison.clone()),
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

    /// Loads the stored count if needed and sets the fetch size. No read may be outstanding. Blocks
    /// for at most one round trip.
    fn prepare_poison_check(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        if self.poison.needs_load() {
            let (p, slack) = (control.partition(), control.config().read.slack);
            let connection = fetcher.connection("count a delivery")?;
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
        let one_by_one = self.poison.is_isolating();
        fetcher.set_max_count(if one_by_one { 1 } else { u32::MAX });
        Ok(())
    }

    /// Undoes the count of a message that is unprocessed although its handler returned. If the
    /// write fails, the delivery counts as a crash.
    ///
    /// Blocks for one round trip, with a one-second timeout during shutdown.
    fn undo_delivery_count(&mut self, fetcher: &mut Fetcher, control: &Control) {
        let position = self.committer.position().id;
        let Some(before) = self.poison.undo_count(position) else {
            return;
        };
        let written = if control.has_signal(STOP) {
            // The stop signal has closed the lane's own connection.
            let (store, timeout) = (self.committer.store(), SHUTDOWN_WRITE_TIMEOUT);
            control.dial_separate(fetcher, timeout).and_then(|mut c| {
                store.store_delivery_count(&mut c, control.partition(), before, timeout)
            })
        } else {
            self.write_delivery_count(fetcher, control, before)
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
    fn count_early(&mut self, fetcher: &mut Fetcher, control: &Control, fetched: FetchResult) {
        if fetched == FetchResult::Empty {
            self.poison.on_caught_up();
            fetcher.set_max_count(u32::MAX);
        } else if let Some(first) = fetcher.records().first()
            && self.poison.counts_only_first()
            && let Admission::CountAndDeliver(count) = self.poison.admit(first.id)
        {
            let _ = self.count_delivery(fetcher, control, count);
        }
    }

    /// Stores the count of a message that is about to be delivered.
    fn count_delivery(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        count: DeliveryCount,
    ) -> Result<PositionCommit> {
        let result = self.write_delivery_count(fetcher, control, count);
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
        fetcher: &mut Fetcher,
        control: &Control,
        count: DeliveryCount,
    ) -> Result<PositionCommit> {
        fetcher.cancel_read();
        self.connect(fetcher, control)?;
        let (store, slack) = (self.committer.store(), control.config().read.slack);
        let connection = fetcher.connection("count a delivery")?;
        store
            .store_delivery_count(connection, control.partition(), count, slack)
            .inspect_err(|e| fetcher.disconnect_if_broken(e))
            .map_err(|e| control.error_at(store.meta_key(), e.with_operation("count a delivery")))
    }
}

impl Tracker for PositionTracker {
    fn connect(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()> {
        if control.connect(fetcher)? {
            self.committer.on_reconnect();
            self.gaps.on_reconnect();
        }
        Ok(())
    }

    fn fetch(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<Fetched> {
        self.connect(fetcher, control)?;
        if !self.loaded.get() && control.config().persist != Persist::None {
            if self.committer.load(fetcher, control)? {
                self.poison.reset();
            } else {
                self.poison.invalidate();
            }
            self.gaps.invalidate();
            self.loaded.set(true);
        }
        self.committer.commit_reset(fetcher, control)?;
        if !self.poison.is_normal() && !fetcher.is_outstanding() {
            self.prepare_poison_check(fetcher, control)?;
        }
        if self.committer.needs_separate_commit(control) {
            self.committer.commit(fetcher, control)?;
        }
        if !fetcher.is_outstanding() && self.gaps.is_due() {
            let cursor = fetcher.cursor();
            self.gaps.check(fetcher, control, &mut self.committer)?;
            self.committer.save_checkpoint(fetcher, control)?;
            if fetcher.cursor() != cursor && self.poison.needs_sync_commit() {
                self.committer.require_commit();
            }
        }

        let fetched = self.committer.commit_and_read(fetcher, control)?;
        if !self.poison.is_normal() {
            self.count_early(fetcher, control, fetched);
        }
        let FetchResult::Entries { full } = fetched else {
            return Ok(Fetched::Empty { caught_up: true });
        };
        // Delivery counts and gap checks need a connection with no outstanding read.
        let prefetch = full
            && control.config().read_ahead
            && (self.poison.is_normal() || self.poison.is_first_counted())
            && !self.gaps.is_due();
        Ok(Fetched::Batch { prefetch })
    }

    #[inline]
    fn needs_admission(&self) -> bool {
        !self.poison.is_normal()
    }

    fn suspicion(&self, fetcher: &Fetcher, _: &LaneConfig, index: usize) -> Option<u32> {
        let unfinished = || self.poison.deliveries_of(fetcher.records()[index].id);
        self.poison.is_isolating().then(unfinished)
    }

    #[cold]
    fn admit(&mut self, fetcher: &mut Fetcher, control: &Control, index: usize) -> Step {
        let id = fetcher.records()[index].id;
        while let Admission::CountAndDeliver(count) = self.poison.admit(id) {
            match self.count_delivery(fetcher, control, count) {
                Ok(PositionCommit::Stored) if control.has_outage() => control.mark_recovered(),
                Ok(PositionCommit::Stored) => {}
                Ok(result) => {
                    let e = self.committer.commit_rejected(control, result);
                    let e = e.with_operation("count a delivery");
                    control.back_off(fetcher, &e, self.error_state());
                }
                Err(e) if e.is_connection_reusable() => {
                    // A rejected count must not block delivery.
                    log::debug!(
                        "cannot store the delivery count, delivering anyway: {e} ({control})"
                    );
                    self.poison.skip_count();
                    break;
                }
                Err(e) => control.back_off(fetcher, &e, self.error_state()),
            }
            poll_signals(self, fetcher, control)?;
        }
        Ok(())
    }

    #[inline]
    fn delivery(&self, config: &LaneConfig, _: usize) -> Delivery {
        let mut delivery = Delivery::FIRST;
        if config.persist == Persist::SyncMessage {
            delivery.max_messages = 1; // Each message is committed before the next is delivered.
        }
        if !self.poison.is_normal() {
            delivery.unfinished = self.poison.prior_deliveries();
        }
        delivery
    }

    #[inline]
    fn mark_done(&mut self, record: &IndexEntry) {
        self.committer
            .set(record.id, self.committer.ordinal(record.nth));
    }

    #[inline(always)]
    fn mark_processed(&mut self, fetcher: &Fetcher, end: usize) {
        let (records, index) = (fetcher.records(), fetcher.index());
        let last = if end < records.len() {
            records[..end].last().map(|r| (r.id, r.nth))
        } else {
            index.last().map(|id| (id, index.read()))
        };
        if let Some((id, nth)) = last {
            self.advance_to(id, nth);
        }
    }

    #[inline(always)]
    fn commit(&mut self, fetcher: &mut Fetcher, control: &Control) -> Step {
        if control.config().persist == Persist::SyncMessage && self.committer.has_pending_commit() {
            retry(self, fetcher, control, |tracker, fetcher| {
                tracker.committer.commit(fetcher, control)
            })?;
            control.mark_recovered();
        }
        Ok(())
    }

    fn reject(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        let record = &message.record;
        let stored = retry(self, fetcher, control, |tracker, fetcher| {
            let mut letter = message.dead_letter(control);
            let earlier = tracker.poison.deliveries_of(record.id);
            letter.metadata.deliveries = letter.metadata.deliveries.saturating_add(earlier);
            tracker
                .committer
                .dead_letter(fetcher, control, record, &letter)
        })?;
        self.advance_to(record.id, record.nth);
        self.committer.mark_committed(); // The script committed the position.
        control.mark_recovered();
        Ok(stored)
    }

    #[inline]
    fn on_event(&mut self, fetcher: &mut Fetcher, control: &Control, event: LaneEvent) {
        match event {
            LaneEvent::Started => {
                let id = self.committer.position().id;
                fetcher.move_to(id);
                control.spec().history.record_seek(id);
            }
            LaneEvent::BatchStarted => {
                if let Some(first) = fetcher.records().first().filter(|r| r.nth == 1) {
                    self.gaps.record_first_id(first.id);
                }
                self.committer.start_batch(control, fetcher.index().read());
                self.poison.on_fetched();
            }
            LaneEvent::BatchDone => {
                self.committer.end_batch(fetcher.index().read());
                self.poison.on_batch_done();
            }
            // After a stop, the flusher commits the final position.
            LaneEvent::LongDelay | LaneEvent::Stopped => self.undo_delivery_count(fetcher, control),
            LaneEvent::Paused => {}
            LaneEvent::Reset => {
                if self.committer.apply_reset(fetcher, control) {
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
                self.loaded.set(false);
            }
            LaneEvent::Lost => self.committer.discard_uncommitted(),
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
