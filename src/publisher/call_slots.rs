//! Lets the threads that share a handle make their calls at the same time, up to a limit.

use std::{
    ops::{Deref, DerefMut},
    time::Duration,
};

use crate::{
    base::{
        Deadline,
        fork::Process,
        lock::{Condvar, Mutex},
    },
    error::{Error, ErrorKind, Result},
    net::Dialer,
};

/// The limit is per handle, so that a slow topic cannot starve another.
pub(crate) const MAX_CONCURRENT_CALLS: usize = 64;

/// The state of one call, such as its buffers. It holds a pooled socket only during the call.
pub(crate) trait CallSlot {
    /// Takes a socket from the pool, if it has one.
    fn check_out(&mut self) {}

    /// Returns the socket to the pool. Also called after a panic.
    fn check_in(&mut self) {}
}

impl CallSlot for Dialer {}

/// A bounded number of [`CallSlot`]s, which are created on demand.
pub(crate) struct CallSlots<T> {
    state: Mutex<SlotsState<T>>,
    released: Condvar,
    process: Process,
}

struct SlotsState<T> {
    /// The most recently used is last.
    idle: Vec<Box<T>>,
    /// How many more calls may start.
    free: usize,
    waiting: usize,
}

/// One slot, which makes it a lock with a deadline that may be held during I/O.
impl<T: CallSlot> Default for CallSlots<T> {
    fn default() -> Self {
        Self::new(1)
    }
}

impl<T: CallSlot> CallSlots<T> {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            state: Mutex::new(SlotsState {
                idle: Vec::with_capacity(limit),
                free: limit,
                waiting: 0,
            }),
            released: Condvar::new(),
            process: Process::default(),
        }
    }

    /// Takes a slot for one call. At the limit, waits for whichever call ends first.
    pub(crate) fn acquire(
        &self,
        deadline: Deadline,
        create: impl FnOnce() -> T,
    ) -> Result<SlotGuard<'_, T>> {
        self.process.check()?;
        let mut state = self.state.lock();

        // A new caller leaves the free slots to those that wait, or busy threads could starve them.
        let mut must_wait = state.free <= state.waiting;
        while must_wait {
            if deadline.remaining().is_zero() {
                return Err(timed_out(deadline));
            }
            state.waiting += 1;
            self.released.wait_for(&mut state, deadline.remaining());
            state.waiting -= 1;
            must_wait = state.free == 0;
        }

        state.free -= 1;
        let idle = state.idle.pop();
        drop(state);

        let mut slot = idle.unwrap_or_else(|| Box::new(create()));
        slot.check_out();
        Ok(SlotGuard {
            slots: self,
            slot: Some(slot),
        })
    }
}

impl<T: CallSlot + Default> CallSlots<T> {
    /// Takes a slot if one is free now.
    pub(super) fn try_acquire(&self) -> Option<SlotGuard<'_, T>> {
        self.acquire(Duration::ZERO.into(), T::default).ok()
    }

    /// Like [`Self::acquire`], but the error reports that the call has waited for `holders`.
    pub(super) fn acquire_after(
        &self,
        holders: &str,
        deadline: Deadline,
    ) -> Result<SlotGuard<'_, T>> {
        self.process.check()?;
        self.acquire(deadline, T::default).map_err(|_| {
            let reason = format!("waited {} ms for {holders}", deadline.timeout().as_millis());
            Error::new(ErrorKind::Timeout, "publish", reason)
        })
    }
}

#[cold]
fn timed_out(deadline: Deadline) -> Error {
    let ms = deadline.timeout().as_millis();
    let reason = format!(
        "waited {ms} ms for other callers, which use all connections of this handle; check the \
         server's latency"
    );
    Error::new(ErrorKind::Timeout, "publish", reason)
}

/// A slot that is in use. Dropping it releases the slot and its socket.
pub(crate) struct SlotGuard<'a, T: CallSlot> {
    slots: &'a CallSlots<T>,
    /// `None` only during the drop.
    slot: Option<Box<T>>,
}

impl<T: CallSlot> Deref for SlotGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.slot.as_ref().expect("the slot is held until the drop")
    }
}

impl<T: CallSlot> DerefMut for SlotGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.slot.as_mut().expect("the slot is held until the drop")
    }
}

impl<T: CallSlot> Drop for SlotGuard<'_, T> {
    fn drop(&mut self) {
        self.check_in();

        let mut state = self.slots.state.lock();
        state.idle.extend(self.slot.take());
        state.free += 1;
        drop(state);
        self.slots.released.notify_one();
    }
}
