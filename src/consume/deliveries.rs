//! Detects poison messages, which crash the process or hang the handler.
//!
//! A lane stores the ID of the first message it delivers and how many lanes have started with that
//! message. Normally nothing else is stored.
//!
//! After repeated starts at the same message, the lane *isolates* messages: it fetches one at a
//! time, counts each in Redis before delivery and commits after it. A crash is then attributed to
//! the right message. The count is undone if the handler returns, even with an error.
//!
//! After one batch's worth of messages, the lane fetches batches again. For a while it commits
//! after each one, so that every restart makes progress.

mod admission;

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use crate::{ConsumerSettings, Persist, StreamId};

/// A lane isolates messages on this many consecutive starts at the same message.
const SUSPECT: u32 = 3;
/// After isolation, commit every batch for this many flush intervals. A crashed lane was at most
/// one interval ahead of its committed position.
const CAREFUL_INTERVALS: u32 = 10;

/// The stored delivery count of a partition: a message ID and how many lanes started with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Tally {
    pub(crate) message: StreamId,
    pub(crate) times: u32,
}

impl Tally {
    /// Returns `None` for an invalid value, which is treated as no deliveries.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (message, times) = std::str::from_utf8(text).ok()?.split_once(' ')?;
        Some(Self {
            message: StreamId::parse(message.as_bytes())?,
            times: times.parse().ok()?,
        })
    }

    fn without_one(self) -> Self {
        let times = self.times.saturating_sub(1);
        Self { times, ..self }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.message, self.times)
    }
}

/// Poison detection settings, shared by a consumer's lanes.
#[derive(Clone)]
pub(crate) struct Suspicion {
    /// `MaxDeliveries`; 0 disables detection.
    most: u32,
    /// The number of messages to isolate.
    batch: u32,
    careful: Duration,
    /// Allows one isolated message in flight at a time. Otherwise a crash would be attributed to
    /// all of them.
    turn: Arc<AtomicBool>,
}

impl Suspicion {
    pub(crate) fn of(settings: &ConsumerSettings) -> Self {
        let keeps = settings.persist != Persist::None;
        Self {
            most: if keeps { settings.max_deliveries } else { 0 },
            batch: settings.batch_size,
            careful: settings.persist_interval * CAREFUL_INTERVALS,
            turn: Arc::default(),
        }
    }

    fn is_suspect(&self, times: u32) -> bool {
        times >= SUSPECT.min(self.most)
    }
}

/// The detector's current phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pace {
    /// The stored count has not been loaded.
    Unknown,
    /// Only the first message is counted.
    First,
    /// Messages are fetched one at a time; holds the number remaining.
    Wary(u32),
    /// Every batch is committed until this time.
    Careful(Instant),
    /// Normal operation, with no counting.
    Calm,
}

/// The decision for the next message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Next {
    Hand,
    /// Store this count, then deliver.
    HandUnder(Tally),
    /// Do not deliver: the message already had this many deliveries without a result.
    Refuse(u32),
}

/// The poison detection state of one lane.
pub(super) struct Deliveries {
    suspicion: Suspicion,
    pace: Pace,
    /// The count stored by earlier lanes.
    found: Option<Tally>,
    /// The count this lane stored and has not undone. Its message is in flight or processed.
    charged: Option<Tally>,
    /// A count that may have been stored, because the reply to the write was lost.
    doubtful: Option<Tally>,
    /// Deliveries of the next message by earlier lanes.
    before: u32,
    turn: Option<Turn>,
    /// Whether the lane still waits for the isolation lock. Cleared after one timeout.
    patient: bool,
}

impl Deliveries {
    pub(super) fn new(suspicion: Suspicion) -> Self {
        let pace = match suspicion.most {
            0 => Pace::Calm,
            _ => Pace::Unknown,
        };
        Self {
            suspicion,
            pace,
            found: None,
            charged: None,
            doubtful: None,
            before: 0,
            turn: None,
            patient: true,
        }
    }

    /// Returns `true` if deliveries need no counting.
    #[inline]
    pub(super) fn is_calm(&self) -> bool {
        self.pace == Pace::Calm
    }

    /// Returns how often earlier lanes delivered the next message without a result.
    #[cold]
    pub(super) fn before(&self) -> u32 {
        self.before
    }

    /// Returns how often earlier lanes delivered `message` without a result.
    pub(super) fn of(&self, message: StreamId) -> u32 {
        let on_record = self.charged.map(Tally::without_one).or(self.found);
        let its = on_record.filter(|t| t.message == message);
        its.map_or(0, |t| t.times)
    }

    /// Returns `true` if the position must be committed before the next delivery.
    #[inline]
    pub(super) fn is_careful(&self) -> bool {
        matches!(self.pace, Pace::Wary(_) | Pace::Careful(_))
    }

    /// Forces a reload of the stored count. Call when the partition is acquired.
    pub(super) fn begin_anew(&mut self) {
        self.turn = None;
        if self.suspicion.most > 0 {
            self.pace = Pace::Unknown;
        }
    }

    /// Ignores the stored count. Call after an operator's reset.
    pub(super) fn forgive(&mut self) {
        self.begin_anew();
        (self.found, self.charged, self.doubtful) = (None, None, None);
        if self.suspicion.most > 0 {
            self.pace = self.first();
        }
    }

    /// Applies the count loaded from Redis.
    fn looked_up(&mut self, mut on_record: Option<Tally>) {
        let ours = self.charged.or(self.doubtful);
        if ours.is_some() && ours == on_record {
            // This lane wrote the count and did not crash, so that delivery does not count.
            on_record = on_record.map(Tally::without_one);
        }
        (self.found, self.charged, self.doubtful) = (on_record, None, None);
        self.pace = self.first();
    }

    fn first(&self) -> Pace {
        let times = self.found.map_or(0, |t| t.times);
        if self.suspicion.is_suspect(times.saturating_add(1)) {
            Pace::Wary(self.suspicion.batch)
        } else {
            Pace::First
        }
    }

    /// Advances the phase before a read.
    fn before_read(&mut self, now: Instant) {
        self.pace = match self.pace {
            Pace::Wary(0) => Pace::Careful(now + self.suspicion.careful),
            Pace::Careful(until) if now >= until => Pace::Calm,
            pace => pace,
        };
        if self.is_calm() {
            self.calm_down();
        }
    }

    fn calm_down(&mut self) {
        self.pace = Pace::Calm;
        (self.found, self.charged, self.before) = (None, None, 0);
        self.doubtful = None;
    }

    pub(super) fn arrived(&mut self) {
        if let Pace::Wary(more) = &mut self.pace {
            *more = more.saturating_sub(1);
        }
    }

    pub(super) fn passed(&mut self) {
        if self.is_on_record() {
            self.calm_down();
        }
    }

    /// Returns to normal operation after an empty read, unless the first message is still to be
    /// counted.
    pub(super) fn caught_up(&mut self) {
        let began = self.charged.is_some() || self.pace != Pace::First;
        if began && self.pace != Pace::Unknown {
            self.calm_down();
        }
    }

    fn next(&mut self, message: StreamId) -> Next {
        if self.charged.is_some_and(|t| t.message == message) {
            return Next::Hand;
        }
        self.before = 0;
        if self.charged.take().is_some() {
            self.found = None; // The counted message was processed.
            if self.pace == Pace::First {
                self.calm_down();
            }
        }
        if !matches!(self.pace, Pace::First | Pace::Wary(_)) {
            return Next::Hand;
        }
        self.before = self.of(message);
        if self.before >= self.suspicion.most {
            return Next::Refuse(self.before);
        }
        Next::HandUnder(Tally {
            message,
            times: self.before + 1,
        })
    }

    /// Skips counting the first message, after the server rejected the write.
    fn give_up(&mut self) {
        if self.pace == Pace::First {
            self.calm_down();
        }
    }

    /// Call when no message is in flight. If the counted message is after `position`, returns the
    /// decremented count to store.
    fn came_back(&mut self, position: StreamId) -> Option<Tally> {
        self.turn = None;
        let ours = self.charged.or(self.doubtful);
        let unfinished = ours.filter(|t| t.message > position)?;
        (self.found, self.charged, self.doubtful) = (Some(unfinished.without_one()), None, None);
        self.found
    }

    /// Returns `true` if the lane's first message has been counted.
    pub(super) fn is_on_record(&self) -> bool {
        self.pace == Pace::First && self.charged.is_some()
    }

    /// Releases the isolation lock.
    #[cold]
    pub(super) fn over(&mut self) {
        self.turn = None;
    }
}

/// Holds the isolation lock until dropped.
struct Turn(Arc<AtomicBool>);

impl Turn {
    fn take(turn: &Arc<AtomicBool>) -> Option<Self> {
        // Relaxed is enough because the lock protects no data.
        let taken = turn.swap(true, Ordering::Relaxed);
        (!taken).then(|| Self(Arc::clone(turn)))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
