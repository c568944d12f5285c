//! Decides how a transactional lane reacts to conflicts. Performs no I/O.
//!
//! Each conflict halves the number of messages per transaction. Otherwise a backlog would fill all transactions, and their
//! conflicts would keep it from shrinking. Each success adds one plus an eighth, so that rare conflicts cost little.
//!
//! A lane with repeated conflicts takes the consumer's *priority lock*, which blocks the commits of all other partitions.
//! It also reserves the keys that it reads, which delays their writers in the client's other consumers.
//!
//! A lane whose commit is refused by that lock waits for its release, and does not count the first few of these conflicts.
//! Otherwise all lanes would soon need the lock, and keep each other needing it.

use std::time::Duration;

use crate::state::conflict_backoff;

/// A transaction is committed early once it has this age.
/// A longer one delays its effects and repeats more work after a conflict.
const MAX_OPEN_MS: u64 = 100;
/// Replaces that age and the adaptive size in the first attempt with the priority lock. Partitions that share a key must
/// take turns, and turns of one message would be slow. Longer turns would hold up partitions that share none.
const LOCKED_OPEN_MS: u64 = 25;
/// The time that Redis needs for `WATCH` grows with the square of the number of keys.
const MAX_MESSAGES: usize = 1000;
pub(super) const CONFLICTS_BEFORE_LOCK: u32 = 3;
/// Further lockouts count as conflicts, because a slow handler may never finish while the lock is free.
const UNCOUNTED_LOCKOUTS: u32 = 3;
/// After this many conflicts, a reservation only delays the other consumers, so the lane releases it.
const MAX_CONFLICTS_WITH_RESERVATION: u32 = 10;
/// After this many conflicts, the cause is a writer that ignores the lock. The lane releases it and reports the message.
const MAX_CONFLICTS: u32 = 20;
/// The priority lock and the reservation last this long, plus twice the duration of the last attempt.
/// It is short because a stalled holder blocks other commits until they expire.
const MIN_LOCK_TTL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug)]
pub(super) enum AttemptResult {
    /// The attempt committed a message, or ended without a conflict.
    Settled,
    /// A value changed before any message was committed.
    Conflict,
    /// Another lane held the priority lock, and no message was committed.
    LockedOut,
}

/// The recent conflicts of one lane.
pub(super) struct Contention {
    /// The number of messages that the next transaction may have.
    limit: usize,
    /// Consecutive attempts that ended in a conflict.
    conflicts: u32,
    /// The conflicts among those attempts that were not counted, because another lane held the priority lock.
    lockouts: u32,
    last_attempt: Duration,
}

impl Contention {
    pub(super) fn new() -> Self {
        Self {
            limit: MAX_MESSAGES,
            conflicts: 0,
            lockouts: 0,
            last_attempt: Duration::ZERO,
        }
    }

    pub(super) fn needs_lock(&self) -> bool {
        self.conflicts >= CONFLICTS_BEFORE_LOCK
    }

    pub(super) fn needs_reservation(&self) -> bool {
        self.needs_lock() && self.conflicts < MAX_CONFLICTS_WITH_RESERVATION
    }

    pub(super) fn priority_ttl(&self) -> Duration {
        MIN_LOCK_TTL + 2 * self.last_attempt
    }

    /// Returns the most messages and milliseconds of the next attempt.
    pub(super) fn limits(&self) -> (usize, u64) {
        match self.conflicts {
            CONFLICTS_BEFORE_LOCK => (MAX_MESSAGES, LOCKED_OPEN_MS),
            _ => (self.limit, MAX_OPEN_MS),
        }
    }

    /// Returns the delay before the next attempt.
    pub(super) fn backoff(&self) -> Option<Duration> {
        (self.conflicts > 0).then(|| conflict_backoff(self.conflicts))
    }

    /// Counts an attempt. Returns `true` if its message has had too many conflicts and must block.
    pub(super) fn record(&mut self, result: AttemptResult, elapsed: Duration) -> bool {
        self.last_attempt = elapsed;
        match result {
            AttemptResult::Settled => {
                self.conflicts = 0;
                self.lockouts = 0;
            }
            AttemptResult::LockedOut
                if !self.needs_lock() && self.lockouts < UNCOUNTED_LOCKOUTS =>
            {
                self.lockouts += 1;
            }
            AttemptResult::LockedOut | AttemptResult::Conflict => self.conflicts += 1,
        }

        let must_block = self.conflicts == MAX_CONFLICTS;
        if must_block {
            self.conflicts = 0;
        }
        must_block
    }

    /// Call after an attempt whose commits have all succeeded.
    pub(super) fn grow(&mut self) {
        self.limit = MAX_MESSAGES.min(self.limit + 1 + self.limit / 8);
    }

    /// Call after Redis has refused a transaction with this number of messages.
    pub(super) fn shrink(&mut self, messages: usize) {
        self.limit = (messages / 2).max(1);
    }
}

#[cfg(test)]
mod tests {
    use super::{AttemptResult::*, *};

    #[test]
    fn size_halves_after_a_conflict_and_grows_by_one_plus_an_eighth() {
        for (refused, commits, expected) in [
            (1, 0, 1),
            (100, 0, 50),
            (1, 7, 8),
            (1, 8, 10),
            (160, 1, 91),
            (1, 50, MAX_MESSAGES),
            (MAX_MESSAGES, 6, MAX_MESSAGES),
        ] {
            let mut contention = Contention::new();
            contention.shrink(refused);
            for _ in 0..commits {
                contention.grow();
            }
            assert_eq!(contention.limits().0, expected, "{refused}, {commits}");
        }
    }

    #[test]
    fn remedies_follow_the_consecutive_conflicts() {
        for (attempts, expected) in [
            (&[(Settled, 1)][..], ""),
            (&[(Conflict, 2)], "backoff"),
            (&[(Conflict, 3)], "backoff lock reserve turn"),
            (&[(Conflict, 9)], "backoff lock reserve"),
            (&[(Conflict, 10)], "backoff lock"),
            (&[(Conflict, 20)], "block"),
            (&[(Conflict, 21)], "backoff"),
            (&[(Conflict, 19), (Settled, 1)], ""),
            (&[(LockedOut, 3)], ""),
            (&[(LockedOut, 6)], "backoff lock reserve turn"),
            (&[(LockedOut, 23)], "block"),
            (&[(LockedOut, 3), (Settled, 1), (LockedOut, 3)], ""),
            (&[(Conflict, 3), (LockedOut, 1)], "backoff lock reserve"),
        ] {
            let mut contention = Contention::new();
            let mut must_block = false;
            for &(result, count) in attempts {
                for _ in 0..count {
                    must_block = contention.record(result, Duration::from_millis(30));
                }
            }

            let remedies = [
                contention.backoff().map(|_| "backoff"),
                contention.needs_lock().then_some("lock"),
                contention.needs_reservation().then_some("reserve"),
                (contention.limits().1 == LOCKED_OPEN_MS).then_some("turn"),
                must_block.then_some("block"),
            ];
            let remedies: Vec<_> = remedies.into_iter().flatten().collect();
            assert_eq!(remedies.join(" "), expected, "{attempts:?}");
            assert_eq!(contention.priority_ttl(), Duration::from_millis(160));
        }
    }
}
