//! Commits the messages of a queue, by acknowledging them in its consumer group.

use std::{
    mem,
    ops::Range,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    acks::AckBuffer,
    context::GroupContext,
    deliveries::Deliveries,
    reject::{RejectResult, send_reject},
};
use crate::{
    base::log,
    config::ResolvedSettings,
    consumer::lane::{
        CHECK_INTERVAL, CallPlan, Control, FailedMessage, FetchedBatch, INTERRUPTS, Interruption,
        LaneId, LaneIo, PAUSE, RETRY_DELAY, Step, StoredDeadLetter, Tracker, retry,
    },
    error::{Outcome, Result},
    message::IndexEntry,
    metrics::{Cause, ErrorAction, Fault, LaneCounter},
    net::{STOP, commands::is_group_missing},
};

/// Delay between acknowledgement retries while paused.
const ACK_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Acknowledges the entries of one stream, for its lane or for a worker.
pub(super) struct AckTracker {
    group: Arc<GroupContext>,
    lane: LaneId,
    pub(super) acks: AckBuffer,
    pub(super) deliveries: Deliveries,
    /// Whether a wait for room in the dead letters or for another suspect interrupts the delivery, instead of blocking it.
    pub(super) frees_worker: bool,
    has_reconnected: bool,
}

impl AckTracker {
    pub(super) fn new(group: &Arc<GroupContext>, lane: LaneId) -> Self {
        Self {
            group: Arc::clone(group),
            lane,
            acks: AckBuffer::new(Arc::clone(group), lane),
            deliveries: Deliveries::new(Arc::clone(group)),
            frees_worker: false,
            has_reconnected: false,
        }
    }

    /// Returns `true` if the connection is new since the last call.
    pub(super) fn take_reconnected(&mut self) -> bool {
        mem::take(&mut self.has_reconnected)
    }

    /// Sends a worker's acknowledgements, and retries until that succeeds. Returns `false` if the lane stops first,
    /// or if they were discarded after a failover.
    pub(super) fn flush_until_stopped(&mut self, io: &mut LaneIo, control: &Control) -> bool {
        if !control.has_stale_ids() {
            // The server may have closed the connection while the worker was idle, which is not an outage.
            self.acks.try_flush(io, control);
        }

        while !self.acks.is_empty() {
            if control.has_stale_ids() {
                self.acks.take_all();
                return false;
            }
            if control.has_signal(STOP) {
                return false;
            }

            let connected = self.connect(io, control);
            match connected.and_then(|()| self.acks.flush(io, control)) {
                Ok(()) => {}
                // The lane recreates the group, which redelivers the entries.
                Err(e) if is_group_missing(&e) => {
                    self.acks.take_all();
                }
                Err(e) => control.back_off(io, &e, None),
            }
        }

        !control.has_stale_ids()
    }

    /// Acknowledges the processed entries and abandons the others. The stop signal has closed the lane's own connection.
    pub(super) fn on_stop(&mut self, io: &LaneIo, batch: &FetchedBatch, control: &Control) {
        self.acks.flush_on_stop(io, control);
        self.abandon_on_exit(io, batch, control);
    }

    /// Uncounts the delivery of the unprocessed entries, which stay pending for another member.
    pub(super) fn abandon_on_exit(&mut self, io: &LaneIo, batch: &FetchedBatch, control: &Control) {
        self.deliveries.end_batch(batch.records(), control);
        let timeout = control.env().timeout;
        if self.deliveries.has_abandoned()
            && let Err(e) = control
                .dial_separate(io, timeout)
                .and_then(|mut c| self.deliveries.store_abandoned(&mut c, control))
        {
            log::debug!("cannot update delivery counts: {e} ({control})");
            self.deliveries.discard();
        }
    }
}

impl Tracker for AckTracker {
    fn connect(&mut self, io: &mut LaneIo, control: &Control) -> Result<()> {
        if control.connect(io)? {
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
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        self.deliveries
            .set_counted(io, batch, control, range, is_counted)
    }

    fn wait_for_suspect(&mut self, control: &Control) -> Step {
        if self.frees_worker {
            return Err(Interruption::RetryAfter(RETRY_DELAY));
        }
        control.sleep(CHECK_INTERVAL);
        Ok(())
    }

    #[inline]
    fn plan_call(&self, _: &ResolvedSettings, index: usize) -> CallPlan {
        self.deliveries.plan_call(index)
    }

    /// Does nothing: entries are acknowledged after the call, to save round trips.
    fn mark_done(&mut self, _: &IndexEntry) {}

    #[inline]
    fn mark_processed(&mut self, batch: &FetchedBatch, end: usize) {
        let records = batch.records();
        for index in self.deliveries.mark_acked(end) {
            self.acks.add(self.deliveries.entry_id(records, index));
        }
    }

    #[inline]
    fn commit(&mut self, io: &mut LaneIo, control: &Control) -> Step {
        if self.acks.is_due() {
            self.acks.try_flush(io, control);
        }
        Ok(())
    }

    fn reject(
        &mut self,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        self.mark_processed(batch, message.index);
        let info = self.deliveries.info(self.lane, message);
        let mut maybe_applied = false;

        // After a server restart, buffered acknowledgements are valid only if the last entry still exists.
        let must_flush =
            self.group.deletes_from(self.lane) && message.index + 1 == batch.records().len();
        let result = retry(self, io, control, |tracker, io| {
            if must_flush
                && let Err(e) = tracker.acks.flush(io, control)
                && !e.is_connection_reusable()
            {
                return Err(e);
            }

            let result = send_reject(&tracker.group, io, control, message, &info)
                .inspect_err(|e| maybe_applied |= e.outcome() != Outcome::NotApplied);
            match result {
                Err(e) if tracker.frees_worker && Cause::of(&e) == Cause::DeadLetters => Ok(Err(e)),
                result => result.map(Ok),
            }
        })?;
        let result = result.map_err(|e| {
            let errors = &control.env().counters.errors;
            errors.count(ErrorAction::Transport, e.kind().name());
            control.stats().block(Fault::new(Cause::of(&e), None, e));
            Interruption::RetryAfter(RETRY_DELAY)
        })?;

        self.deliveries.mark_acked(message.index + 1);
        if !matches!(result, RejectResult::GroupMissing) {
            control.mark_recovered();
        }

        match result {
            RejectResult::Done(stored) => {
                if self.group.is_spread(self.lane) {
                    self.acks.add(info.entry);
                    self.acks.try_flush(io, control);
                } else {
                    self.acks.count(control, 1);
                }

                if message.retry_after.is_some() {
                    control.stats().add(LaneCounter::Retried, 1);
                    self.group.scheduled_retries.fetch_add(1, Relaxed);
                }
                return Ok(stored);
            }
            RejectResult::NotOwner if maybe_applied => log::info!(
                "reply lost: the failed message was either stored as a retry or dead letter, or \
                 claimed by another member ({control})"
            ),
            RejectResult::NotOwner => self.acks.report_late(control, 1, Some(message.record.id)),
            RejectResult::GroupMissing => {}
        }

        Ok(None)
    }

    /// Flushes acknowledgements. No read will carry them during the pause, and another member would claim the idle
    /// entries.
    #[cold]
    fn on_pause(&mut self, io: &mut LaneIo, control: &Control) {
        while !self.acks.is_empty()
            && control.has_signal(PAUSE)
            && !control.has_signal(INTERRUPTS)
            && control.resources().fence.is_valid_strict()
        {
            if self.connect(io, control).is_ok() {
                self.acks.try_flush(io, control);
            }
            if !self.acks.is_empty() {
                control.sleep(ACK_RETRY_DELAY);
            }
        }
    }
}
