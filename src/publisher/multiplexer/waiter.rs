//! The slot in which a caller waits for a reply or a role.

use std::mem;

use crate::{
    base::{
        Deadline, clock,
        sync::{Condvar, Mutex},
    },
    error::Result,
};

/// A caller's wait slot, reusable across calls.
pub(crate) struct Waiter<A> {
    state: Mutex<WaiterState<A>>,
    pub(super) condvar: Condvar,
    /// The reply of a call that no wait has confirmed yet.
    unconfirmed: Mutex<Option<A>>,
}

/// A caller's current activity or assignment. Assigned only under the multiplexer's state lock.
pub(super) enum WaiterState<A> {
    /// Running: reading, writing or checking the state.
    Busy,
    /// Waiting for a reply or a role.
    Parked,
    Write,
    Read,
    Done(Result<A>),
}

impl<A> Default for Waiter<A> {
    fn default() -> Self {
        Self {
            state: Mutex::new(WaiterState::Busy),
            condvar: Condvar::new(),
            unconfirmed: Mutex::new(None),
        }
    }
}

impl<A> Waiter<A> {
    /// Sets the state and returns the previous one.
    pub(super) fn set(&self, state: WaiterState<A>) -> WaiterState<A> {
        mem::replace(&mut *self.state.lock(), state)
    }

    /// Returns the state and resets it to [`Busy`](WaiterState::Busy).
    pub(super) fn take(&self) -> WaiterState<A> {
        self.set(WaiterState::Busy)
    }

    pub(super) fn set_unconfirmed(&self, reply: A) {
        *self.unconfirmed.lock() = Some(reply);
    }

    /// Returns the reply of a call that has failed during its wait. Call this after each error.
    pub(crate) fn take_unconfirmed(&self) -> Option<A> {
        self.unconfirmed.lock().take()
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(*self.state.lock(), WaiterState::Done(_))
    }

    pub(super) fn is_parked(&self) -> bool {
        matches!(*self.state.lock(), WaiterState::Parked)
    }

    /// Waits for a reply or a role. Returns [`Parked`](WaiterState::Parked) on timeout.
    pub(super) fn wait(&self, deadline: Deadline) -> WaiterState<A> {
        let mut state = self.state.lock();
        while matches!(*state, WaiterState::Parked) {
            let left = deadline.remaining();
            if left.is_zero() {
                // The caller rechecks under the state lock to catch a late assignment.
                return WaiterState::Parked;
            }
            self.condvar.wait_until(&mut state, clock::now() + left);
        }
        mem::replace(&mut *state, WaiterState::Busy)
    }
}
