//! One pass of the dispatcher over a batch, and the requests that its steps share.

use std::{ops::Range, time::Duration};

use super::{
    dead_letter::{FailedMessage, StoredDeadLetter},
    failure_log::SharedFailureLog,
    handler_timer::HandlerTimer,
    tracker::{CallPlan, CommitPoint, Tracker, Wait, poll_signals, retry},
};
use crate::{
    base::clock,
    consumer::{
        lane::{
            context::LaneContext,
            control::Control,
            interruption::{Interruption, Step},
            read::{batch::FetchedBatch, payloads::FirstMessage},
        },
        partition::INTERRUPTS,
    },
    error::Outcome,
    message::{BodyLocation, IndexEntry},
    metrics::Cause,
    net::commands::{self, Request},
    topic::MessageRef,
};

/// How often a wait checks for a skip request or a dropped message.
/// Below the second between two reads of the skip requests, so it adds little delay.
const SKIP_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A batch that is being delivered. Indexes refer to [`FetchedBatch::records`].
pub(super) struct Delivery<'a, T> {
    pub(super) tracker: &'a mut T,
    pub(super) cx: LaneContext<'a>,
    pub(super) batch: &'a mut FetchedBatch,
    pub(super) log: &'a SharedFailureLog,
    pub(super) timer: HandlerTimer,
    /// The index of the first unprocessed message.
    pub(super) next: usize,
    /// The messages before this index are delivered one at a time, to find out which of them fail.
    pub(super) split_end: usize,
}

impl<T: Tracker> Delivery<'_, T> {
    #[inline(always)]
    pub(super) fn is_done(&self) -> bool {
        self.next >= self.batch.records().len()
    }

    /// Ends the pass, and leaves the remaining messages unprocessed.
    pub(super) fn leave(&mut self) {
        self.next = self.batch.records().len();
    }

    /// Returns the unprocessed messages.
    #[inline(always)]
    pub(super) fn remaining(&self) -> &[IndexEntry] {
        &self.batch.records()[self.next..]
    }

    /// Describes the next handler call.
    #[inline(always)]
    pub(super) fn plan(&self) -> CallPlan {
        self.tracker
            .plan_call(self.cx.control.settings(), self.next)
    }

    /// Identifies the message at `index` for an operator.
    pub(super) fn message_ref(&self, index: usize) -> MessageRef {
        message_ref(self.tracker, self.batch, self.cx.control, index)
    }

    /// Call before a wait, which must not count as handler time.
    pub(super) fn stop_timer(&mut self) {
        self.timer.stop(self.cx.control.stats(), self.next);
    }

    /// Checks the signals, the fence and for dropped messages. A paused lane blocks, and its workers leave.
    pub(super) fn check_signals(&mut self) -> Step {
        poll_signals(self.tracker, &mut self.cx)?;
        if self.tracker.has_dropped_messages() {
            return Err(Interruption::Dropped);
        }
        self.cx.control.leave_if_paused()
    }

    pub(super) fn fetch_payloads(&mut self) -> Step {
        fetch_payloads(self.tracker, &mut self.cx, self.batch, self.next)
    }

    /// Repeats `request` until it succeeds or the lane is interrupted.
    pub(super) fn request<R: 'static>(&mut self, request: &Request<R>) -> Step<R> {
        let timeout = self.cx.control.env().timeout;
        retry(self.tracker, &mut self.cx, |_, cx| {
            request.run(cx.io.connection("deliver")?, timeout)
        })
    }

    /// Waits, unless the tracker frees the thread. A signal, a dropped message or `is_over` ends the wait early.
    pub(super) fn wait(&mut self, wait: Wait, is_over: impl Fn(&FetchedBatch) -> bool) -> Step {
        let control = self.cx.control;
        let end = clock::after(self.tracker.begin_wait(control, wait)?);
        loop {
            control.sleep(clock::until(end).min(SKIP_POLL_INTERVAL));
            let is_interrupted =
                control.has_signal(INTERRUPTS) || self.tracker.has_dropped_messages();
            if clock::now() >= end || is_interrupted || is_over(self.batch) {
                return Ok(());
            }
        }
    }

    /// Commits a failed message and stores its dead letter or delayed retry. Retries until that succeeds or the delivery
    /// is interrupted. Returns the dead letter, if this thread stored one.
    pub(super) fn reject(&mut self, message: &FailedMessage<'_>) -> Step<Option<StoredDeadLetter>> {
        let (batch, log) = (&*self.batch, self.log);
        let mut may_be_stored = false;

        // The inner error ends the retries, so that a full stream does not occupy a worker.
        let stored = retry(self.tracker, &mut self.cx, |tracker, cx| {
            let e = match tracker.try_reject(cx, batch, message, may_be_stored) {
                Ok(stored) => return Ok(Ok(stored)),
                Err(e) => e,
            };
            may_be_stored |= e.outcome() != Outcome::NotApplied;
            if Cause::of(&e) != Cause::DeadLetters {
                return Err(e);
            }

            if let Err(interruption) = tracker.commit(cx, CommitPoint::BeforeWait) {
                return Ok(Err(interruption));
            }
            match tracker.begin_wait(cx.control, Wait::DeadLetter) {
                Ok(_) => Err(e),
                Err(interruption) => {
                    log.lock().report_no_room(cx.control, &e);
                    Ok(Err(interruption))
                }
            }
        })??;

        self.cx.control.report_recovery();
        Ok(stored)
    }

    /// Records the next `count` messages as processed. The commit of a whole batch is left to the next read.
    #[inline(always)]
    pub(super) fn advance(&mut self, count: usize) -> Step {
        let end = self.next + count;
        self.next = end;
        self.tracker.record_processed(self.batch, end);
        if end < self.batch.records().len() {
            self.tracker
                .commit(&mut self.cx, CommitPoint::BetweenCalls)?;
        }
        Ok(())
    }

    /// Like [`advance`](Self::advance), for messages that will not be retried.
    #[inline(always)]
    pub(super) fn finish(&mut self, count: usize) -> Step {
        self.advance(count)?;
        if self.cx.control.resources().skips.has_any() {
            self.delete_skips(self.next - count..self.next)?;
        }
        Ok(())
    }

    /// Deletes the skip requests of finished messages. They would also apply to a replay, or after a reset.
    #[cold]
    fn delete_skips(&mut self, range: Range<usize>) -> Step {
        for index in range {
            let message = self.message_ref(index);
            if self.cx.control.resources().skips.remove(message) {
                let fields = (message.skip_field(), message.refusal_field());
                self.request(&commands::hdel(&self.cx.control.env().keys.pauses, fields))?;
            }
        }
        Ok(())
    }
}

fn message_ref(
    tracker: &impl Tracker,
    batch: &FetchedBatch,
    control: &Control,
    index: usize,
) -> MessageRef {
    let plan = tracker.plan_call(control.settings(), index);
    MessageRef {
        partition: plan.partition.unwrap_or(control.partition()),
        id: batch.records()[index].id,
    }
}

/// Fetches external payloads starting at message `start`. Retries until it succeeds or is interrupted.
///
/// If that message was trimmed since the read, the batch is dropped, and the lane reports the loss like any other.
/// Otherwise a consumer that lags behind a `drop_oldest` topic would fill its dead letters with empty messages.
#[cold]
pub(crate) fn fetch_payloads(
    tracker: &mut impl Tracker,
    cx: &mut LaneContext<'_>,
    batch: &mut FetchedBatch,
    start: usize,
) -> Step {
    let control = cx.control;
    let message = message_ref(tracker, batch, control, start);
    let skips = &control.resources().skips;
    retry(tracker, cx, |_, cx| {
        let first = FirstMessage {
            index: start,
            partition: message.partition,
            is_skipped: skips.has_any() && skips.contains(message),
        };
        let fetched = batch.fetch_payloads(cx.io, &control.spec().payload_prefix, first);
        fetched.map_err(|e| control.error_at(control.key(), e))
    })?;
    if control.has_outage() {
        control.report_recovery();
    }

    // A packed message has no entry under its own ID.
    let is_missing = batch.records()[start].location == BodyLocation::Missing;
    if is_missing && tracker.reports_trimmed() && !batch.index().has_packed() {
        let find = commands::xrange(control.key(), message.id, message.id, 1);
        let entries = retry(tracker, cx, |_, cx| {
            find.run(cx.io.connection("fetch")?, control.env().timeout)
        })?;
        if entries.is_empty() {
            return Err(Interruption::Dropped);
        }
    }
    Ok(())
}
