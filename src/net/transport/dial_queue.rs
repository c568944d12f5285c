//! Limits the number of simultaneous connection attempts.
//!
//! A TLS handshake takes milliseconds of the server's only thread. If hundreds start at once, they and the requests on
//! open connections time out behind each other, and each timeout causes another handshake.
//!
//! Every attempt with TLS passes the queue of its server. Lanes first pass a narrower queue of their own, so that
//! publishers and leases wait for few of them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::interrupt::Interrupt;
use crate::base::{MIN_SILENCE, clock, sync::Mutex};

/// An attempt that takes longer continues, but no longer counts, because it may hang until its timeout.
const MAX_TURN: Duration = MIN_SILENCE;

/// Gives turns to connection attempts in the order of their arrival.
#[derive(Debug)]
pub(in crate::net) struct DialQueue {
    /// The number of simultaneous turns.
    width: usize,
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Oldest first. The first `width` entries may connect.
    entries: Vec<Entry>,
    last_id: u64,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    interrupt: Arc<Interrupt>,
    /// `None` until the turn starts.
    turn_ends_at: Option<Instant>,
}

impl DialQueue {
    /// Returns a queue for all attempts of this process to one server.
    pub(in crate::net) fn for_server() -> Arc<Self> {
        Self::new(4)
    }

    /// Returns a queue for the lanes of one client on one server.
    pub(in crate::net) fn for_lanes() -> Arc<Self> {
        Self::new(2)
    }

    fn new(width: usize) -> Arc<Self> {
        let state = Mutex::new(QueueState::default());
        Arc::new(Self { width, state })
    }

    /// Takes the last place in the queue.
    pub(in crate::net) fn join(self: &Arc<Self>, interrupt: &Arc<Interrupt>) -> DialTicket {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.entries.push(Entry {
            id,
            interrupt: Arc::clone(interrupt),
            turn_ends_at: None,
        });

        DialTicket {
            queue: Arc::clone(self),
            interrupt: Arc::clone(interrupt),
            id,
        }
    }

    /// Starts the turn of an entry, or returns the time to check again.
    fn try_start(&self, id: u64, now: Instant) -> Result<(), Instant> {
        let entries = &mut self.state.lock().entries;
        entries.retain(|entry| entry.turn_ends_at.is_none_or(|end| now < end));

        let mut next_check = now + MAX_TURN;
        for entry in entries.iter_mut().take(self.width) {
            if entry.id == id {
                entry.turn_ends_at = Some(now + MAX_TURN);
                return Ok(());
            }
            next_check = next_check.min(entry.turn_ends_at.unwrap_or(next_check));
        }
        Err(next_check)
    }

    fn leave(&self, id: u64) {
        let mut state = self.state.lock();
        state.entries.retain(|entry| entry.id != id);
        let first = state.entries.iter().take(self.width);
        let waiting = first.filter(|entry| entry.turn_ends_at.is_none());
        let next: Vec<_> = waiting.map(|entry| Arc::clone(&entry.interrupt)).collect();
        drop(state);

        for interrupt in next {
            interrupt.wake();
        }
    }
}

/// A place in a [`DialQueue`]. Drop it when the attempt has ended.
#[derive(Debug)]
#[must_use]
pub(crate) struct DialTicket {
    queue: Arc<DialQueue>,
    interrupt: Arc<Interrupt>,
    id: u64,
}

impl DialTicket {
    /// Waits for the turn. Returns `false` at `deadline` or if interrupted, and keeps the place.
    pub(in crate::net) fn wait(&self, deadline: Instant) -> bool {
        loop {
            let seen = self.interrupt.wakes();
            if self.interrupt.is_aborted() {
                return false;
            }

            let now = clock::now();
            match self.queue.try_start(self.id, now) {
                Ok(()) => return true,
                Err(_) if now >= deadline => return false,
                Err(next_check) => self.interrupt.wait(seen, next_check.min(deadline)),
            }
        }
    }
}

impl Drop for DialTicket {
    fn drop(&mut self) {
        self.queue.leave(self.id);
    }
}
