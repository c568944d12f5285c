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

use std::{fmt, sync::Arc, time::Instant};

use crate::{
    consumer_env::ConsumerEnv, context::ISOLATION_THRESHOLD, error::Outcome, wire::StreamId,
};

/// After isolation, commit every batch for this many flush intervals. A crashed lane was at most
/// one interval ahead of its committed position.
const SYNC_COMMIT_INTERVALS: u32 = 10;

/// The stored delivery count of a partition: a message ID and how many lanes started with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DeliveryCount {
    pub(crate) message: StreamId,
    pub(crate) count: u32,
}

impl DeliveryCount {
    /// Returns `None` for an invalid value, which is treated as no deliveries.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (message, count) = std::str::from_utf8(text).ok()?.split_once(' ')?;
        Some(Self {
            message: StreamId::parse(message.as_bytes())?,
            count: count.parse().ok()?,
        })
    }

    fn decremented(self) -> Self {
        let count = self.count.saturating_sub(1);
        Self { count, ..self }
    }
}

impl fmt::Display for DeliveryCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.message, self.count)
    }
}

/// The detector's current phase.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PoisonPhase {
    /// The stored count has not been loaded.
    Unknown,
    /// Only the first message is counted.
    First,
    /// Messages are fetched one at a time; holds the number remaining.
    Isolating(u32),
    /// Every batch is committed until this time.
    SyncCommit(Instant),
    /// Normal operation, with no counting.
    Normal,
}

/// The decision for the next message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Admission {
    Deliver,
    /// Store this count, then deliver.
    CountAndDeliver(DeliveryCount),
    /// Do not deliver: the message already had this many deliveries without a result.
    Reject(u32),
}

/// The poison detection state of one lane.
pub(crate) struct PoisonDetector {
    env: Arc<ConsumerEnv>,
    phase: PoisonPhase,
    /// The count stored by earlier lanes.
    loaded: Option<DeliveryCount>,
    /// The count this lane stored and has not undone. Its message is in flight or processed.
    written: Option<DeliveryCount>,
    /// A count that may have been stored, because the reply to the write was lost.
    maybe_written: Option<DeliveryCount>,
    /// Deliveries of the next message by earlier lanes.
    prior_deliveries: u32,
}

impl PoisonDetector {
    pub(crate) fn new(env: Arc<ConsumerEnv>) -> Self {
        let phase = match env.settings.max_deliveries {
            0 => PoisonPhase::Normal,
            _ => PoisonPhase::Unknown,
        };
        Self {
            env,
            phase,
            loaded: None,
            written: None,
            maybe_written: None,
            prior_deliveries: 0,
        }
    }

    /// Returns `true` if deliveries need no counting.
    #[inline]
    pub(crate) fn is_normal(&self) -> bool {
        self.phase == PoisonPhase::Normal
    }

    /// Returns how often earlier lanes delivered the next message without a result.
    #[cold]
    pub(crate) fn prior_deliveries(&self) -> u32 {
        self.prior_deliveries
    }

    /// Returns how often earlier lanes delivered `message` without a result.
    pub(crate) fn deliveries_of(&self, message: StreamId) -> u32 {
        let stored = self.written.map(DeliveryCount::decremented).or(self.loaded);
        let matching = stored.filter(|t| t.message == message);
        matching.map_or(0, |t| t.count)
    }

    /// Returns `true` if the position must be committed before the next delivery.
    #[inline]
    pub(crate) fn needs_sync_commit(&self) -> bool {
        matches!(
            self.phase,
            PoisonPhase::Isolating(_) | PoisonPhase::SyncCommit(_)
        )
    }

    /// Forces a reload of the stored count. Call when the partition is acquired.
    pub(crate) fn invalidate(&mut self) {
        if self.env.settings.max_deliveries > 0 {
            self.phase = PoisonPhase::Unknown;
        }
    }

    /// Ignores the stored count. Call after an operator's reset.
    pub(crate) fn reset(&mut self) {
        self.invalidate();
        (self.loaded, self.written, self.maybe_written) = (None, None, None);
        if self.env.settings.max_deliveries > 0 {
            self.phase = self.initial_phase();
        }
    }

    /// Applies the count loaded from Redis.
    pub(super) fn on_loaded(&mut self, mut stored: Option<DeliveryCount>) {
        let own = self.written.or(self.maybe_written);
        if own.is_some() && own == stored {
            // This lane wrote the count and did not crash, so that delivery does not count.
            stored = stored.map(DeliveryCount::decremented);
        }
        (self.loaded, self.written, self.maybe_written) = (stored, None, None);
        self.phase = self.initial_phase();
    }

    fn initial_phase(&self) -> PoisonPhase {
        let count = self.loaded.map_or(0, |t| t.count);
        if count.saturating_add(1) >= ISOLATION_THRESHOLD.min(self.env.settings.max_deliveries) {
            PoisonPhase::Isolating(self.env.settings.batch_size)
        } else {
            PoisonPhase::First
        }
    }

    /// Advances the phase before a read.
    pub(super) fn before_read(&mut self, now: Instant) {
        self.phase = match self.phase {
            PoisonPhase::Isolating(0) => PoisonPhase::SyncCommit(
                now + self.env.settings.commit_interval * SYNC_COMMIT_INTERVALS,
            ),
            PoisonPhase::SyncCommit(until) if now >= until => PoisonPhase::Normal,
            phase => phase,
        };
        if self.is_normal() {
            self.enter_normal();
        }
    }

    fn enter_normal(&mut self) {
        self.phase = PoisonPhase::Normal;
        (self.loaded, self.written, self.prior_deliveries) = (None, None, 0);
        self.maybe_written = None;
    }

    pub(crate) fn on_fetched(&mut self) {
        if let PoisonPhase::Isolating(more) = &mut self.phase {
            *more = more.saturating_sub(1);
        }
    }

    pub(crate) fn on_batch_done(&mut self) {
        if self.is_first_counted() {
            self.enter_normal();
        }
    }

    /// Like [`on_batch_done`](Self::on_batch_done), if workers process the messages.
    pub(crate) fn on_position_moved(&mut self, position: StreamId) {
        if self.written.is_some_and(|t| t.message <= position) {
            self.on_batch_done();
        }
    }

    /// Returns to normal operation after an empty read, unless the first message is still to be
    /// counted.
    pub(crate) fn on_caught_up(&mut self) {
        let began = self.written.is_some() || self.phase != PoisonPhase::First;
        if began && self.phase != PoisonPhase::Unknown {
            self.enter_normal();
        }
    }

    pub(super) fn admit(&mut self, message: StreamId) -> Admission {
        if self.written.is_some_and(|t| t.message == message) {
            return Admission::Deliver;
        }
        self.prior_deliveries = 0;
        if self.written.take().is_some() {
            self.loaded = None; // The counted message was processed.
            if self.phase == PoisonPhase::First {
                self.enter_normal();
            }
        }
        if !matches!(self.phase, PoisonPhase::First | PoisonPhase::Isolating(_)) {
            return Admission::Deliver;
        }
        self.prior_deliveries = self.deliveries_of(message);
        if self.prior_deliveries >= self.env.settings.max_deliveries {
            return Admission::Reject(self.prior_deliveries);
        }
        Admission::CountAndDeliver(DeliveryCount {
            message,
            count: self.prior_deliveries + 1,
        })
    }

    /// Skips counting the first message, after the server rejected the write.
    pub(super) fn skip_count(&mut self) {
        if self.phase == PoisonPhase::First {
            self.enter_normal();
        }
    }

    /// Call when no message is in flight. If the counted message is after `position`, returns the
    /// decremented count to store.
    pub(super) fn undo_count(&mut self, position: StreamId) -> Option<DeliveryCount> {
        let own = self.written.or(self.maybe_written);
        let unfinished = own.filter(|t| t.message > position)?;
        (self.loaded, self.written, self.maybe_written) =
            (Some(unfinished.decremented()), None, None);
        self.loaded
    }

    /// Returns `true` if the lane's first message has been counted.
    pub(crate) fn is_first_counted(&self) -> bool {
        self.phase == PoisonPhase::First && self.written.is_some()
    }

    /// Returns `true` if the stored count must be loaded before the next read.
    pub(super) fn needs_load(&self) -> bool {
        self.phase == PoisonPhase::Unknown
    }

    pub(super) fn counts_only_first(&self) -> bool {
        self.phase == PoisonPhase::First
    }

    pub(super) fn is_isolating(&self) -> bool {
        matches!(self.phase, PoisonPhase::Isolating(_))
    }

    /// Records an attempt to store `count`.
    pub(super) fn on_count_written(&mut self, count: DeliveryCount, outcome: Outcome) {
        if outcome == Outcome::Applied {
            self.written = Some(count);
        }
        self.maybe_written = (outcome == Outcome::Unknown).then_some(count);
    }
}

#[cfg(test)]
mod tests;
