//! Limits the number of simultaneous connection attempts.
//!
//! A TLS handshake takes milliseconds of the server's only thread. If hundreds start at once, they and the requests on
//! open connections time out behind each other, and each timeout causes another handshake.
//!
//! Every attempt with TLS passes the queue of its server. Lanes first pass a queue of their own, so that publishers and
//! leases wait for few of them. A lane that waits there keeps its lease while the server accepts connections.
//!
//! A turn lasts as long as its attempt, at most `connect_timeout`. A slow handshake cannot be distinguished from one that
//! hangs, and starting another beside it would slow the server further.

use std::{sync::Arc, time::Instant};

use super::interrupt::Interrupt;
use crate::base::{clock, sync::Mutex};

/// The number of simultaneous turns. With one, a single hanging attempt would block all others. With more, a smaller
/// fleet would overload its server. Lanes have as many turns as the server's queue, so that they can use all of it.
const WIDTH: usize = 2;

/// Gives turns to connection attempts in the order of their arrival.
#[derive(Debug, Default)]
pub(in crate::net) struct DialQueue {
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    /// Oldest first. The first [`WIDTH`] entries may connect.
    entries: Vec<Entry>,
    last_id: u64,
}

#[derive(Debug)]
struct Entry {
    id: u64,
    interrupt: Arc<Interrupt>,
}

impl DialQueue {
    /// Takes the last place in the queue.
    pub(in crate::net) fn join(self: &Arc<Self>, interrupt: &Arc<Interrupt>) -> DialTicket {
        let mut state = self.state.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.entries.push(Entry {
            id,
            interrupt: Arc::clone(interrupt),
        });

        DialTicket {
            queue: Arc::clone(self),
            interrupt: Arc::clone(interrupt),
            id,
        }
    }

    fn has_turn(&self, id: u64) -> bool {
        let state = self.state.lock();
        state.entries.iter().take(WIDTH).any(|entry| entry.id == id)
    }

    fn leave(&self, id: u64) {
        let mut state = self.state.lock();
        let first_waiting = state.entries.get(WIDTH);
        let first_waiting = first_waiting.map(|entry| Arc::clone(&entry.interrupt));
        state.entries.retain(|entry| entry.id != id);
        drop(state);

        if let Some(interrupt) = first_waiting {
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

            if self.queue.has_turn(self.id) {
                return true;
            }
            if clock::now() >= deadline {
                return false;
            }
            self.interrupt.wait(seen, deadline);
        }
    }
}

impl Drop for DialTicket {
    fn drop(&mut self) {
        self.queue.leave(self.id);
    }
}
