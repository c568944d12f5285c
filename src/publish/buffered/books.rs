//! Queue accounting: every accepted message is counted under exactly one outcome.

use std::ops::{AddAssign, Sub};

use crossbeam_channel::Receiver;

use crate::error::{Error, Outcome};

use super::parcel::{BoxedParcel, Undelivered};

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
    pub(super) fn failed(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::NotApplied => self.refused += 1,
            Outcome::Applied | Outcome::Unknown => self.unknown += 1,
        }
    }

    /// Returns the later of two snapshots of the same counters.
    pub(super) fn max(self, other: Self) -> Self {
        if other.all() > self.all() {
            other
        } else {
            self
        }
    }

    pub(super) fn all(&self) -> u64 {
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
pub(super) struct Told {
    pub(super) totals: Totals,
    /// Messages covered by the flush that are still queued.
    pub(super) queued: u64,
    /// The most recent error that caused message loss.
    pub(super) error: Option<Error>,
    /// The retryable error from the last attempt, if any.
    pub(super) trouble: Option<Error>,
}

/// A flush that waits for all messages up to a queue offset to complete.
#[derive(Debug)]
struct Flush {
    number: u64,
    /// The value of `taken` at which the flush is complete.
    place: u64,
    told: Option<Told>,
}

/// The receiving end of the queue and its counters. They share one lock so that queue offsets stay
/// consistent.
#[derive(Debug)]
pub(super) struct Books {
    queue: Receiver<BoxedParcel>,
    /// Total number of messages received from the channel.
    taken: u64,
    /// Messages that the sender has taken but not completed.
    in_hand: u64,
    totals: Totals,
    /// The most recent error that caused a rejection or an unknown outcome.
    error: Option<Error>,
    /// The retryable error from the last attempt, if any.
    trouble: Option<Error>,
    flushes: Vec<Flush>,
    flushes_ever: u64,
    /// Messages left unsent when the sender exited.
    left: Vec<Undelivered>,
    pub(super) ended: bool,
}

impl Books {
    pub(super) fn new(queue: Receiver<BoxedParcel>) -> Self {
        Self {
            queue,
            taken: 0,
            in_hand: 0,
            totals: Totals::default(),
            error: None,
            trouble: None,
            flushes: Vec::new(),
            flushes_ever: 0,
            left: Vec::new(),
            ended: false,
        }
    }

    /// Returns the number of queued and in-flight messages.
    pub(super) fn queued(&self) -> u64 {
        self.in_hand + self.queue.len() as u64
    }

    /// Fills the batch up to the given size, stopping at the offset of the earliest pending flush.
    pub(super) fn take_into(&mut self, hand: &mut Vec<BoxedParcel>, most: usize) {
        let places = self.open().map(|f| f.place.saturating_sub(self.taken));
        let most = match places.min() {
            Some(n) => most.min(hand.len().saturating_add(n as usize)),
            None => most,
        };
        while hand.len() < most
            && let Ok(parcel) = self.queue.try_recv()
        {
            hand.push(parcel);
            self.taken += 1;
            self.in_hand += 1;
        }
    }

    pub(super) fn is_hurried(&self) -> bool {
        self.open().next().is_some()
    }

    fn open(&self) -> impl Iterator<Item = &Flush> {
        self.flushes.iter().filter(|f| f.told.is_none())
    }

    /// Records completed messages, the error of those that failed, and the error of those that will
    /// be retried.
    pub(super) fn settle(&mut self, totals: Totals, error: Option<Error>, trouble: Option<Error>) {
        self.in_hand -= totals.all();
        // Keep the previous error if no send was attempted, as on close.
        if trouble.is_some() || totals.stored > 0 {
            self.trouble = trouble;
        }
        self.left_as(totals, error);
    }

    pub(super) fn drop_oldest(&mut self) -> Option<BoxedParcel> {
        let oldest = self.queue.try_recv().ok()?;
        self.taken += 1;
        let dropped = Totals {
            dropped: 1,
            ..Totals::default()
        };
        self.left_as(dropped, None);
        Some(oldest)
    }

    /// Drains the queue and counts the messages as returned.
    pub(super) fn take_back(&mut self) -> Vec<Undelivered> {
        let back: Vec<_> = self.queue.try_iter().map(Undelivered).collect();
        self.taken += back.len() as u64;
        let returned = Totals {
            returned: back.len() as u64,
            ..Totals::default()
        };
        self.left_as(returned, None);
        back
    }

    /// Stores unsent messages for `close` to return.
    pub(super) fn keep(&mut self, parcels: impl IntoIterator<Item = Undelivered>) {
        self.left.extend(parcels);
    }

    /// Removes one uncounted message that was enqueued after the final drain. Every late caller
    /// removes one, so it need not be the caller's own.
    pub(super) fn take_late(&mut self) -> Option<BoxedParcel> {
        if self.ended {
            self.queue.try_recv().ok()
        } else {
            None
        }
    }

    pub(super) fn take_left(&mut self) -> Vec<Undelivered> {
        std::mem::take(&mut self.left)
    }

    /// Updates the totals and completes the flushes whose offset was reached.
    fn left_as(&mut self, totals: Totals, error: Option<Error>) {
        self.totals += totals;
        if error.is_some() {
            self.error = error;
        }
        if self.in_hand > 0 {
            return;
        }
        let reached = |f: &&mut Flush| f.told.is_none() && f.place <= self.taken;
        for flush in self.flushes.iter_mut().filter(reached) {
            flush.told = Some(Told {
                totals: self.totals,
                queued: 0,
                error: self.error.as_ref().map(Error::again),
                trouble: self.trouble.as_ref().map(Error::again),
            });
        }
    }

    /// Starts a flush of all queued messages and returns its number for [`told`](Self::told).
    pub(super) fn flush(&mut self) -> u64 {
        self.flushes_ever += 1;
        self.flushes.push(Flush {
            number: self.flushes_ever,
            place: self.taken + self.queue.len() as u64,
            told: None,
        });
        self.left_as(Totals::default(), None);
        self.flushes_ever
    }

    pub(super) fn is_told(&self, number: u64) -> bool {
        let mut flushes = self.flushes.iter();
        flushes.any(|f| f.number == number && f.told.is_some())
    }

    /// Removes a flush and returns its result, or the current state if it is incomplete.
    pub(super) fn told(&mut self, number: u64) -> Told {
        let at = self.flushes.iter().position(|f| f.number == number);
        let Some(flush) = at.map(|at| self.flushes.swap_remove(at)) else {
            return self.now(0);
        };
        match flush.told {
            Some(told) => told,
            None => self.now(self.in_hand + flush.place.saturating_sub(self.taken)),
        }
    }

    pub(super) fn now(&self, queued: u64) -> Told {
        Told {
            totals: self.totals,
            queued,
            error: self.error.as_ref().map(Error::again),
            trouble: self.trouble.as_ref().map(Error::again),
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use crossbeam_channel::{Sender, bounded};

    use super::*;
    use crate::{error::ErrorKind, publish::buffered::parcel::Parcel};

    fn books() -> (Sender<BoxedParcel>, Books) {
        let (queue, messages) = bounded(100);
        (queue, Books::new(messages))
    }

    fn put(queue: &Sender<BoxedParcel>, n: usize) {
        (0..n).for_each(|_| {
            queue
                .try_send(Parcel::new())
                .expect("queue should have capacity")
        });
    }

    fn stored(n: u64) -> Totals {
        Totals {
            stored: n,
            ..Totals::default()
        }
    }

    fn gone() -> Error {
        Error::new(ErrorKind::Io, "publish", "gone")
    }

    #[test]
    fn flush_reports_only_earlier_messages() {
        let (queue, mut books) = books();
        let mut hand = Vec::new();
        put(&queue, 3);
        let first = books.flush();
        put(&queue, 2);
        let second = books.flush();
        put(&queue, 1);
        assert!(books.is_hurried() && books.queued() == 6);
        books.take_into(&mut hand, 100);
        assert_eq!(hand.len(), 3, "the batch should end at the first flush");
        books.take_into(&mut hand, 100);
        assert_eq!(hand.len(), 3);
        assert!(!books.is_told(first));
        hand.clear();
        books.settle(stored(3), None, None);
        assert!(books.is_told(first) && !books.is_told(second));
        books.take_into(&mut hand, 1);
        books.take_into(&mut hand, 100);
        assert_eq!(hand.len(), 2);
        let mut lost = stored(1);
        lost.failed(Outcome::NotApplied);
        books.settle(lost, Some(gone()), None);
        let told = books.told(first);
        assert!(told.totals == stored(3) && told.error.is_none() && told.queued == 0);
        let told = books.told(second);
        assert_eq!((told.totals.stored, told.totals.refused), (4, 1));
        assert!(told.error.is_some());
        assert!(!books.is_hurried() && books.queued() == 1);
    }

    #[test]
    fn incomplete_flush_reports_remaining_messages() {
        let (queue, mut books) = books();
        let mut hand = Vec::new();
        put(&queue, 5);
        let number = books.flush();
        put(&queue, 9);
        books.take_into(&mut hand, 3);
        assert_eq!(books.told(number).queued, 5);
        books.settle(stored(1), None, None);
        let number = books.flush();
        assert_eq!(books.told(number).queued, 13);
        assert!(!books.is_hurried(), "no flush should be pending");
        let number = books.flush();
        books.settle(stored(2), None, None);
        assert!(!books.is_told(number));
        assert_eq!(books.take_back().len(), 11);
        assert!(
            books.is_told(number),
            "draining the queue should complete the flush"
        );
        assert_eq!(books.told(number).totals.returned, 11);
    }

    #[test]
    fn flush_waits_for_in_flight_messages_after_drops() {
        let (queue, mut books) = books();
        let mut hand = Vec::new();
        put(&queue, 4);
        books.take_into(&mut hand, 2);
        let number = books.flush();
        assert!(books.drop_oldest().is_some() && books.drop_oldest().is_some());
        assert!(books.drop_oldest().is_none());
        assert!(!books.is_told(number), "two messages are still in flight");
        books.settle(stored(2), None, None);
        let told = books.told(number);
        assert_eq!((told.totals.stored, told.totals.dropped), (2, 2));
        let empty = books.flush();
        assert!(
            books.is_told(empty),
            "an empty flush should complete immediately"
        );
    }

    #[test]
    fn totals_arithmetic() {
        let mut t = stored(5);
        t.failed(Outcome::NotApplied);
        t.failed(Outcome::Unknown);
        let mut more = t;
        more += t;
        assert_eq!((more.all(), more.lost(), (more - t).all()), (14, 4, 7));
        assert_eq!(t.max(more), more);
        assert_eq!(more.max(t), more);
    }
}
