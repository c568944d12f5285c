//! The slot in which a caller waits for a reply or a role.

use std::mem;

use crate::{
    Result, clock,
    net::Deadline,
    sync::{Condvar, Mutex},
};

/// A caller's wait slot, reusable across calls.
pub(in crate::publish) struct Seat<A> {
    word: Mutex<Word<A>>,
    pub(super) bell: Condvar,
}

/// A caller's current activity or assignment. Assigned only under the multiplexer's state lock.
pub(super) enum Word<A> {
    /// Running: reading, writing or checking the state.
    Busy,
    /// Waiting for a reply or a role.
    Parked,
    Write,
    Read,
    Done(Result<A>),
}

impl<A> Default for Seat<A> {
    fn default() -> Self {
        Self {
            word: Mutex::new(Word::Busy),
            bell: Condvar::new(),
        }
    }
}

impl<A> Seat<A> {
    /// Sets the state and returns the previous one.
    pub(super) fn tell(&self, word: Word<A>) -> Word<A> {
        mem::replace(&mut *self.word.lock(), word)
    }

    /// Returns the state and resets it to [`Busy`](Word::Busy).
    pub(super) fn take(&self) -> Word<A> {
        self.tell(Word::Busy)
    }

    pub(super) fn is_told(&self) -> bool {
        matches!(*self.word.lock(), Word::Done(_))
    }

    pub(super) fn is_parked(&self) -> bool {
        matches!(*self.word.lock(), Word::Parked)
    }

    /// Waits for a reply or a role. Returns [`Parked`](Word::Parked) on timeout.
    pub(super) fn wait(&self, by: Deadline) -> Word<A> {
        let mut word = self.word.lock();
        while matches!(*word, Word::Parked) {
            let left = by.left();
            if left.is_zero() {
                // The caller rechecks under the state lock to catch a late assignment.
                return Word::Parked;
            }
            self.bell.wait_until(&mut word, clock::now() + left);
        }
        mem::replace(&mut *word, Word::Busy)
    }
}
