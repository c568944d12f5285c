//! Queue accounting: every accepted message is counted under exactly one outcome.

use std::ops::{AddAssign, Sub};

use crossbeam_channel::Receiver;

use super::queued_message::BoxedMessage;
use crate::error::{Error, Outcome};

/// Message counts by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Totals {
    pub(super) stored: u64,
    pub(super) refused: u64,
    pub(super) unknown: u64,
    pub(super) dropped: u64,
    pub(super) returned: u64,
}

impl Totals {
    pub(super) fn count_failure(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::NotApplied => self.refused += 1,
            Outcome::Applied | Outcome::Unknown => self.unknown += 1,
        }
    }

    /// Returns the later of two snapshots of the same counters.
    pub(super) fn max(self, other: Self) -> Self {
        if other.sum() > self.sum() {
            other
        } else {
            self
        }
    }

    pub(super) fn sum(&self) -> u64 {
        self.stored + self.refused + self.unknown + self.dropped + self.returned
    }

    pub(super) fn lost(&self) -> u64 {
        self.refused + self.unknown + self.dropped
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Self) {
        self.stored += more.stored;
        self.refused += more.refused;
        self.unknown += more.unknown;
        self.dropped += more.dropped;
        self.returned += more.returned;
    }
}

impl Sub for Totals {
    type Output = Self;

    fn sub(self, before: Self) -> Self {
        Self {
            stored: self.stored - before.stored,
            refused: self.refused - before.refused,
            unknown: self.unknown - before.unknown,
            dropped: self.dropped - before.dropped,
            returned: self.returned - before.returned,
        }
    }
}

#[derive(Debug)]
pub(super) struct FlushResult {
    pub(super) totals: Totals,
    /// Messages covered by the flush that are still queued.
    pub(super) queued: u64,
    /// The most recent error that caused message loss.
    pub(super) error: Option<Error>,
    /// The retryable error from the last attempt, if any.
    pub(super) retry_error: Option<Error>,
}

/// A flush that waits for all messages up to a queue offset to complete.
#[derive(Debug)]
struct PendingFlush {
    number: u64,
    /// The value of `taken` at which the flush is complete.
    offset: u64,
    result: Option<FlushResult>,
}

/// The receiving end of the queue and its counters. They share one lock so that queue offsets stay
/// consistent.
#[derive(Debug)]
pub(super) struct Accounting {
    queue: Receiver<BoxedMessage>,
    /// Total number of messages received from the channel.
    taken: u64,
    /// Messages that the sender has taken but not completed.
    in_flight: u64,
    totals: Totals,
    /// The most recent error that caused a rejection or an unknown outcome.
    error: Option<Error>,
    /// The retryable error from the last attempt, if any.
    retry_error: Option<Error>,
    flushes: Vec<PendingFlush>,
    flush_count: u64,
    /// Messages left unsent when the sender exited.
    unsent: Vec<BoxedMessage>,
    /// Whether the final drain has happened.
    sealed: bool,
    /// Uncounted messages that missed the final drain, until their callers withdraw them.
    late: Vec<BoxedMessage>,
    pub(super) sender_exited: bool,
}

impl Accounting {
    pub(super) fn new(queue: Receiver<BoxedMessage>) -> Self {
        Self {
            queue,
            taken: 0,
            in_flight: 0,
            totals: Totals::default(),
            error: None,
            retry_error: None,
            flushes: Vec::new(),
            flush_count: 0,
            unsent: Vec::new(),
            sealed: false,
            late: Vec::new(),
            sender_exited: false,
        }
    }

    /// Returns the number of queued and in-flight messages.
    pub(super) fn queued(&self) -> u64 {
        self.in_flight + self.queue.len() as u64
    }

    /// Fills the batch up to the given size, stopping at the offset of the earliest pending flush.
    pub(super) fn take_into(&mut self, batch: &mut Vec<BoxedMessage>, max: usize) {
        let offsets = self
            .pending_flushes()
            .map(|f| f.offset.saturating_sub(self.taken));
        let max = match offsets.min() {
            Some(n) => max.min(batch.len().saturating_add(n as usize)),
            None => max,
        };
        while batch.len() < max
            && let Ok(message) = self.queue.try_recv()
        {
            batch.push(message);
            self.taken += 1;
            self.in_flight += 1;
        }
    }

    pub(super) fn has_pending_flush(&self) -> bool {
        self.pending_flushes().next().is_some()
    }

    fn pending_flushes(&self) -> impl Iterator<Item = &PendingFlush> {
        self.flushes.iter().filter(|f| f.result.is_none())
    }

    /// Records completed messages, the error of those that failed, and the error of those that will
    /// be retried.
    pub(super) fn complete(
        &mut self,
        totals: Totals,
        error: Option<Error>,
        retry_error: Option<Error>,
    ) {
        self.in_flight -= totals.sum();
        // Keep the previous error if no send was attempted, as on close.
        if retry_error.is_some() || totals.stored > 0 {
            self.retry_error = retry_error;
        }
        self.record_outcomes(totals, error);
    }

    pub(super) fn drop_oldest(&mut self) -> Option<BoxedMessage> {
        let oldest = self.queue.try_recv().ok()?;
        if self.sealed {
            self.late.push(oldest);
            return None;
        }

        self.taken += 1;
        let dropped = Totals {
            dropped: 1,
            ..Totals::default()
        };
        self.record_outcomes(dropped, None);
        Some(oldest)
    }

    /// Drains the queue and counts the messages as returned.
    pub(super) fn drain(&mut self) -> Vec<BoxedMessage> {
        let messages: Vec<_> = self.queue.try_iter().collect();
        self.taken += messages.len() as u64;
        let returned = Totals {
            returned: messages.len() as u64,
            ..Totals::default()
        };
        self.record_outcomes(returned, None);
        messages
    }

    /// Stores unsent messages for `close` to return.
    pub(super) fn store_unsent(&mut self, messages: impl IntoIterator<Item = BoxedMessage>) {
        self.unsent.extend(messages);
    }

    /// Drains the queue for the last time. Later messages must be [withdrawn](Self::withdraw).
    pub(super) fn seal(&mut self) -> Vec<BoxedMessage> {
        self.sealed = true;
        self.drain()
    }

    /// Removes the calling thread's message if it was enqueued after the final drain.
    ///
    /// Only that message will do: the caller's own may already have been stored or returned.
    pub(super) fn withdraw(&mut self) -> Option<BoxedMessage> {
        if !self.sealed {
            return None;
        }
        self.late.extend(self.queue.try_iter());
        let own = self.late.iter().position(|m| m.is_from_current_thread())?;
        Some(self.late.swap_remove(own))
    }

    pub(super) fn take_unsent(&mut self) -> Vec<BoxedMessage> {
        std::mem::take(&mut self.unsent)
    }

    /// Updates the totals and completes the flushes whose offset was reached.
    fn record_outcomes(&mut self, totals: Totals, error: Option<Error>) {
        self.totals += totals;
        if error.is_some() {
            self.error = error;
        }
        if self.in_flight > 0 {
            return;
        }

        let reached = |f: &&mut PendingFlush| f.result.is_none() && f.offset <= self.taken;
        for flush in self.flushes.iter_mut().filter(reached) {
            flush.result = Some(FlushResult {
                totals: self.totals,
                queued: 0,
                error: self.error.clone(),
                retry_error: self.retry_error.clone(),
            });
        }
    }

    /// Starts a flush of all queued messages and returns its number for [`Self::finish_flush`].
    pub(super) fn flush(&mut self) -> u64 {
        self.flush_count += 1;
        self.flushes.push(PendingFlush {
            number: self.flush_count,
            offset: self.taken + self.queue.len() as u64,
            result: None,
        });
        self.record_outcomes(Totals::default(), None);
        self.flush_count
    }

    pub(super) fn is_flush_complete(&self, number: u64) -> bool {
        self.flushes
            .iter()
            .any(|f| f.number == number && f.result.is_some())
    }

    /// Removes a flush and returns its result, or the current state if it is incomplete.
    pub(super) fn finish_flush(&mut self, number: u64) -> FlushResult {
        let Some(index) = self.flushes.iter().position(|f| f.number == number) else {
            return self.snapshot(0);
        };
        let flush = self.flushes.swap_remove(index);
        match flush.result {
            Some(result) => result,
            None => self.snapshot(self.in_flight + flush.offset.saturating_sub(self.taken)),
        }
    }

    pub(super) fn snapshot(&self, queued: u64) -> FlushResult {
        FlushResult {
            totals: self.totals,
            queued,
            error: self.error.clone(),
            retry_error: self.retry_error.clone(),
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crossbeam_channel::{Sender, bounded};

    use super::*;
    use crate::error::ErrorKind;

    fn accounting() -> (Sender<BoxedMessage>, Accounting) {
        let (queue, messages) = bounded(100);
        (queue, Accounting::new(messages))
    }

    fn put(queue: &Sender<BoxedMessage>, n: usize) {
        for _ in 0..n {
            queue
                .try_send(BoxedMessage::default())
                .expect("queue should have capacity");
        }
    }

    fn stored(n: u64) -> Totals {
        Totals {
            stored: n,
            ..Totals::default()
        }
    }

    fn io_error() -> Error {
        Error::new(ErrorKind::Io, "publish", "gone")
    }

    #[test]
    fn flush_reports_only_earlier_messages() {
        let (queue, mut accounting) = accounting();
        let mut batch = Vec::new();
        put(&queue, 3);
        let first = accounting.flush();
        put(&queue, 2);
        let second = accounting.flush();
        put(&queue, 1);
        assert!(accounting.has_pending_flush() && accounting.queued() == 6);

        accounting.take_into(&mut batch, 100);
        assert_eq!(batch.len(), 3, "the batch should end at the first flush");
        accounting.take_into(&mut batch, 100);
        assert_eq!(batch.len(), 3);
        assert!(!accounting.is_flush_complete(first));

        batch.clear();
        accounting.complete(stored(3), None, None);
        assert!(accounting.is_flush_complete(first) && !accounting.is_flush_complete(second));

        accounting.take_into(&mut batch, 1);
        accounting.take_into(&mut batch, 100);
        assert_eq!(batch.len(), 2);

        let mut lost = stored(1);
        lost.count_failure(Outcome::NotApplied);
        accounting.complete(lost, Some(io_error()), None);
        let result = accounting.finish_flush(first);
        assert!(result.totals == stored(3) && result.error.is_none() && result.queued == 0);
        let result = accounting.finish_flush(second);
        assert_eq!((result.totals.stored, result.totals.refused), (4, 1));
        assert!(result.error.is_some());
        assert!(!accounting.has_pending_flush() && accounting.queued() == 1);
    }

    #[test]
    fn incomplete_flush_reports_remaining_messages() {
        let (queue, mut accounting) = accounting();
        let mut batch = Vec::new();
        put(&queue, 5);
        let number = accounting.flush();
        put(&queue, 9);
        accounting.take_into(&mut batch, 3);
        assert_eq!(accounting.finish_flush(number).queued, 5);

        accounting.complete(stored(1), None, None);
        let number = accounting.flush();
        assert_eq!(accounting.finish_flush(number).queued, 13);
        assert!(
            !accounting.has_pending_flush(),
            "no flush should be pending"
        );

        let number = accounting.flush();
        accounting.complete(stored(2), None, None);
        assert!(!accounting.is_flush_complete(number));
        assert_eq!(accounting.drain().len(), 11);
        assert!(
            accounting.is_flush_complete(number),
            "draining the queue should complete the flush"
        );
        assert_eq!(accounting.finish_flush(number).totals.returned, 11);
    }

    #[test]
    fn flush_waits_for_in_flight_messages_after_drops() {
        let (queue, mut accounting) = accounting();
        let mut batch = Vec::new();
        put(&queue, 4);
        accounting.take_into(&mut batch, 2);
        let number = accounting.flush();
        assert!(accounting.drop_oldest().is_some() && accounting.drop_oldest().is_some());
        assert!(accounting.drop_oldest().is_none());
        assert!(
            !accounting.is_flush_complete(number),
            "two messages are still in flight"
        );

        accounting.complete(stored(2), None, None);
        let result = accounting.finish_flush(number);
        assert_eq!((result.totals.stored, result.totals.dropped), (2, 2));
        let empty = accounting.flush();
        assert!(
            accounting.is_flush_complete(empty),
            "an empty flush should complete immediately"
        );
    }

    #[test]
    fn flush_neither_waits_for_dropped_messages_nor_for_their_replacements() {
        let (queue, mut accounting) = accounting();
        let mut batch = Vec::new();
        put(&queue, 5);
        accounting.take_into(&mut batch, 1);
        let timed_out = accounting.flush();
        let completed = accounting.flush();
        for _ in 0..3 {
            accounting.drop_oldest().expect("a queued message");
            put(&queue, 1);
        }

        let result = accounting.finish_flush(timed_out);
        assert_eq!((result.totals.dropped, result.queued), (3, 2));

        accounting.take_into(&mut batch, 100);
        assert_eq!(batch.len(), 2, "the batch should end at the flush");
        accounting.complete(stored(2), None, None);
        assert!(accounting.is_flush_complete(completed));

        let FlushResult { totals, queued, .. } = accounting.finish_flush(completed);
        assert_eq!((totals.stored, totals.dropped, queued), (2, 3, 0));
        assert_eq!(accounting.queued(), 3);
    }

    #[test]
    fn totals_arithmetic() {
        let mut t = stored(5);
        t.count_failure(Outcome::NotApplied);
        t.count_failure(Outcome::Unknown);
        let mut more = t;
        more += t;
        assert_eq!((more.sum(), more.lost(), (more - t).sum()), (14, 4, 7));
        assert_eq!(t.max(more), more);
        assert_eq!(more.max(t), more);
    }
}
