//! Commits the messages of a queue, by acknowledging them in its consumer group.

use std::{
    cell::Cell,
    mem,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    acks::AckSender,
    context::GroupContext,
    deliveries::Deliveries,
    in_flight::InFlight,
    jobs::JobKey,
    reject::{RejectResult, send_reject},
};
use crate::{
    base::log,
    config::ResolvedSettings,
    consumer::lane::{
        CallPlan, CommitPoint, Control, FailedMessage, FailureReport, FetchedBatch, Interruption,
        LaneContext, LaneId, RETRY_DELAY, Step, StoredDeadLetter, Tracker, Transactor, Wait,
        connect, dial_separate,
    },
    error::Result,
    message::IndexEntry,
    metrics::{LaneCounter, LaneState},
    wire::StreamId,
};

/// Records the results of one thread's batch in the lane's [table](super::jobs).
pub(super) struct AckTracker {
    group: Arc<GroupContext>,
    lane: LaneId,
    in_flight: Arc<InFlight>,
    /// Unused by a worker, whose connection is not checked against the lane's history.
    pub(super) acks: AckSender,
    pub(super) deliveries: Deliveries,
    /// The read that the batch is from.
    read: u64,
    /// For each record: its ID in the pending list, and its number in the read.
    entries: Vec<(StreamId, u32)>,
    /// The lane's number of dropped jobs when this batch was last found to have none.
    checked_drops: Cell<u64>,
    /// Whether a wait for room in the dead letters or for another suspect interrupts the delivery, instead of blocking it.
    pub(super) frees_worker: bool,
    has_reconnected: bool,
}

impl AckTracker {
    pub(super) fn new(group: &Arc<GroupContext>, in_flight: &Arc<InFlight>) -> Self {
        Self {
            group: Arc::clone(group),
            lane: in_flight.lane(),
            in_flight: Arc::clone(in_flight),
            acks: AckSender::new(group, in_flight),
            deliveries: Deliveries::new(Arc::clone(group)),
            read: 0,
            entries: Vec::new(),
            checked_drops: Cell::default(),
            frees_worker: false,
            has_reconnected: false,
        }
    }

    /// Returns `true` if the connection is new since the last call.
    pub(super) fn take_reconnected(&mut self) -> bool {
        mem::take(&mut self.has_reconnected)
    }

    /// Takes over the registered jobs of `records`, whose deliveries must be loaded.
    pub(super) fn start_batch(&mut self, read: u64, records: &[IndexEntry]) {
        let entry = |i: usize| (self.deliveries.entry_id(records, i), records[i].nth);
        self.entries.clear();
        self.entries.extend((0..records.len()).map(entry));
        self.read = read;
        // One of these jobs may have been dropped since its read, so any earlier drop must cause a check.
        self.checked_drops.set(0);
    }

    /// Copies the earlier deliveries of a reread batch to the table, where a failover needs them.
    #[cold]
    pub(super) fn record_prior_deliveries(&self) {
        let mut jobs = self.in_flight.jobs();
        for (index, info) in self.deliveries.batch_info().iter().enumerate() {
            jobs.set_prior_deliveries(self.job(index), info.prior_deliveries);
        }
    }

    pub(super) fn read(&self) -> u64 {
        self.read
    }

    #[inline]
    fn job(&self, index: usize) -> JobKey {
        JobKey {
            id: self.entries[index].0,
            read: self.read,
        }
    }

    #[inline]
    fn finish_jobs(&mut self, end: usize) {
        let finished = self.deliveries.advance(end);
        let mut jobs = self.in_flight.jobs();
        for index in finished {
            jobs.record_done(self.job(index));
        }
    }

    #[cold]
    fn find_dropped_job(&self) -> Option<JobKey> {
        let mut jobs = self.in_flight.jobs();
        let mut unprocessed = self.deliveries.unprocessed().map(|index| self.job(index));
        unprocessed.find(|job| !jobs.is_open(*job))
    }

    fn release(&self, indexes: Range<usize>) {
        if !indexes.is_empty() {
            self.in_flight.release(indexes.map(|index| self.job(index)));
        }
    }

    /// Ends the batch, and returns the indexes of its unprocessed jobs. They are still in the table.
    fn abandon(&mut self, batch: &FetchedBatch, control: &Control) -> Range<usize> {
        let unprocessed = self.deliveries.unprocessed();
        let is_owned = |index: usize| {
            let job = JobKey {
                id: self.entries[index].0,
                read: self.read,
            };
            let is_open = self.in_flight.jobs().is_open(job);
            if !is_open {
                self.in_flight.report_dropped(job.id);
            }
            is_open
        };
        self.deliveries
            .end_batch(batch.records(), control, is_owned);
        unprocessed
    }

    /// Removes the jobs from index `len` on from a lane's batch that has not started. They stay pending, as in
    /// [`end_batch`](Self::end_batch).
    pub(super) fn abandon_from(&mut self, records: &[IndexEntry], len: usize) {
        self.deliveries.abandon_from(records, len);
        self.release(len..records.len());
        self.entries.truncate(len);
    }

    /// Ends a lane's batch. Its unprocessed jobs stay pending, and the lane uncounts their delivery before its next read.
    pub(super) fn end_batch(&mut self, batch: &FetchedBatch, control: &Control) {
        let unprocessed = self.abandon(batch, control);
        self.release(unprocessed);
    }

    /// Like [`end_batch`](Self::end_batch), but uncounts the deliveries now, on a connection that signals do not close.
    pub(super) fn return_jobs(&mut self, cx: &LaneContext<'_>, batch: &FetchedBatch) {
        let control = cx.control;
        let unprocessed = self.abandon(batch, control);
        let timeout = control.env().timeout;
        if self.deliveries.has_abandoned()
            && let Err(e) = dial_separate(cx, timeout)
                .and_then(|mut c| self.deliveries.store_abandoned(&mut c, control))
        {
            log::debug!("cannot update delivery counts: {e} ({control})");
            // After a failover, the lane stores them once it has accepted the new server.
            if control.is_worker() || control.history().divergence().is_none() {
                self.deliveries.discard();
            }
        }

        // From now on the lane can reread the jobs, and count them again.
        self.release(unprocessed);
    }

    /// Like [`end_batch`](Self::end_batch), but does not update Redis.
    pub(super) fn discard_jobs(&mut self) {
        self.release(self.deliveries.unprocessed());
        self.deliveries.discard();
    }
}

impl Tracker for AckTracker {
    fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        if connect(cx)? {
            self.has_reconnected = true;
            self.acks.on_reconnect();
        }
        Ok(())
    }

    #[inline]
    fn unfinished(&self, _: &FetchedBatch, index: usize) -> Option<u32> {
        self.deliveries.unfinished(index)
    }

    fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        self.deliveries.set_counted(cx, batch, range, is_counted)
    }

    fn begin_wait(&mut self, _: &Control, wait: Wait) -> Step<Duration> {
        match wait {
            Wait::Suspect | Wait::DeadLetter if self.frees_worker => {
                Err(Interruption::RetryAfter(RETRY_DELAY))
            }
            Wait::Retry(_) | Wait::Suspect | Wait::DeadLetter => Ok(wait.delay()),
        }
    }

    #[inline]
    fn plan_call(&self, _: &ResolvedSettings, index: usize) -> CallPlan {
        self.deliveries.plan_call(index)
    }

    fn retry_id(&self, index: usize) -> Option<StreamId> {
        (self.lane == LaneId::Retry).then(|| self.entries[index].0)
    }

    fn reports_trimmed(&self) -> bool {
        self.lane != LaneId::Retry
    }

    #[inline]
    fn has_dropped_messages(&self) -> bool {
        let drops = self.in_flight.drops();
        if drops != self.checked_drops.get() {
            if self.find_dropped_job().is_some() {
                return true;
            }
            self.checked_drops.set(drops);
        }
        false
    }

    #[inline]
    fn record_done(&mut self, record: &IndexEntry) {
        let unprocessed = self.deliveries.unprocessed();
        let entries = self.entries[unprocessed.clone()].iter();
        let done = entries.take_while(|(_, nth)| *nth <= record.nth).count();
        self.finish_jobs(unprocessed.start + done);
    }

    #[inline]
    fn record_processed(&mut self, _: &FetchedBatch, end: usize) {
        self.finish_jobs(end);
    }

    /// The reclaimer acknowledges during a batch.
    #[inline]
    fn commit(&mut self, _: &mut LaneContext<'_>, _: CommitPoint) -> Step {
        Ok(())
    }

    /// The reclaimer also acknowledges during a pause.
    fn on_pause(&mut self, _: &mut LaneContext<'_>) {}

    fn error_state(&self) -> Option<LaneState> {
        None
    }

    fn transactor(&mut self) -> Option<&mut dyn Transactor> {
        None
    }

    fn on_failure(&mut self, _: &FetchedBatch, _: &FailureReport<'_>) {}

    fn remove_obsolete(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
        _: Range<usize>,
    ) -> bool {
        false
    }

    fn try_reject(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        message: &FailedMessage<'_>,
        may_be_stored: bool,
    ) -> Result<Option<StoredDeadLetter>> {
        let control = cx.control;
        self.record_processed(batch, message.index);

        // After a server restart, unsent acknowledgements are valid only if the last entry still exists.
        let must_flush = !control.is_worker()
            && self.group.deletes_from(self.lane)
            && message.index + 1 == batch.records().len();
        if must_flush
            && let Err(e) = self.acks.flush(cx)
            && !e.is_connection_reusable()
        {
            return Err(e);
        }

        let info = self.deliveries.info(self.lane, message);
        let result = send_reject(&self.group, cx, message, &info)?;

        // In a spread topic, the script has only stored the copy.
        let needs_ack = matches!(result, RejectResult::Done(_)) && self.group.is_spread(self.lane);
        if needs_ack {
            self.finish_jobs(message.index + 1);
        } else {
            let rejected = self.deliveries.advance(message.index + 1);
            self.release(rejected);
        }

        match result {
            RejectResult::Done(stored) => {
                if !needs_ack {
                    self.in_flight.count_acked(&self.group.env, 1);
                }

                if message.retry_after.is_some() {
                    control.stats().add(LaneCounter::Retried, 1);
                    self.group.scheduled_retries.fetch_add(1, Relaxed);
                }
                return Ok(stored);
            }
            RejectResult::NotOwner if may_be_stored => log::info!(
                "reply lost: the failed message was either stored as a retry or dead letter, or \
                 claimed by another member ({control})"
            ),
            RejectResult::NotOwner => self.in_flight.report_late(1, Some(message.record.id)),
            RejectResult::GroupMissing => {}
        }

        Ok(None)
    }
}
