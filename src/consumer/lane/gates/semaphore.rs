//! A semaphore that limits a consumer's concurrent handler calls (`max_in_flight`).
//!
//! It is eventually fair, because a strict queue would cost a thread switch per message. Time is divided into turns.
//! Within a turn, a lane can retake the permit that it has just returned. A call that outlasts its turn passes its permit
//! to the lane that has waited longest.

use std::{
    collections::VecDeque,
    sync::Arc,
    thread::{self, Thread},
    time::Duration,
};

use crate::{
    base::{
        clock,
        lock::{Mutex, MutexGuard},
    },
    net::Interrupt,
};

/// The length of a turn. Fairness costs at most one thread switch per permit and turn, however many lanes wait.
const TURN_MS: u64 = 10;

/// How often a waiting lane checks for interrupts. A dropped permit wakes a lane directly.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct Semaphore {
    max: u32,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    used: u32,
    /// The waiting lanes, oldest first. To pass a permit to a lane, another lane removes it.
    queue: VecDeque<Thread>,
}

/// Allows one handler call. Released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    semaphore: Arc<Semaphore>,
    turn: u64,
    will_be_retaken: bool,
}

impl Semaphore {
    pub(crate) fn new(max: u32) -> Self {
        Self {
            max,
            state: Mutex::default(),
        }
    }

    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let mut state = self.state.lock();
        if state.used >= self.max {
            return None;
        }
        state.used += 1;
        Some(self.permit())
    }

    /// Waits for a permit. Returns `None` if a bit of `wake_on` is set while waiting.
    pub(crate) fn acquire(self: &Arc<Self>, interrupt: &Interrupt, wake_on: u32) -> Option<Permit> {
        let id = thread::current().id();
        let mut state = self.state.lock();
        state.queue.push_back(thread::current());

        while let Some(index) = state.queue.iter().position(|lane| lane.id() == id) {
            if state.used < self.max {
                state.used += 1;
                state.queue.remove(index);
                break;
            }
            if interrupt.bits() & wake_on != 0 {
                state.queue.remove(index);
                return None;
            }
            MutexGuard::unlocked(&mut state, || thread::park_timeout(POLL_INTERVAL));
        }

        // Several returned permits may have woken only this lane.
        self.wake_if_free(state);
        Some(self.permit())
    }

    /// Creates a permit that `used` already counts.
    fn permit(self: &Arc<Self>) -> Permit {
        Permit {
            semaphore: Arc::clone(self),
            turn: current_turn(),
            will_be_retaken: false,
        }
    }

    /// Wakes the first waiting lane if a permit is free.
    fn wake_if_free(&self, state: MutexGuard<'_, State>) {
        if state.used < self.max
            && let Some(first) = state.queue.front().cloned()
        {
            drop(state);
            first.unpark();
        }
    }

    #[cfg(all(test, not(loom)))]
    fn used(&self) -> u32 {
        self.state.lock().used
    }
}

impl Permit {
    /// Releases the permit without waking a waiting lane, because this lane is about to retake it. If it does not, they
    /// find the permit within [`POLL_INTERVAL`].
    pub(crate) fn release_to_retake(mut self) {
        self.will_be_retaken = true;
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.semaphore.state.lock();
        if self.will_be_retaken {
            state.used -= 1;
        } else if let Some(next) = state.queue.pop_front_if(|_| current_turn() != self.turn) {
            drop(state);
            next.unpark();
        } else {
            state.used -= 1;
            self.semaphore.wake_if_free(state);
        }
    }
}

fn current_turn() -> u64 {
    clock::coarse_ms() / TURN_MS
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering::SeqCst},
        thread,
    };

    use super::*;
    use crate::{net::STOP, testing::eventually};

    const TIMEOUT: Duration = Duration::from_secs(30);

    #[test]
    fn permit_count_is_exact_under_contention_and_interrupts() {
        let permits = Arc::new(Semaphore::new(3));
        let now = AtomicU32::new(0);
        let max = AtomicU32::new(0);
        let stop = Interrupt::default();
        thread::scope(|s| {
            for _ in 0..8 {
                s.spawn(|| {
                    for _ in 0..200 {
                        let Some(_permit) = permits.acquire(&stop, STOP) else {
                            return;
                        };
                        max.fetch_max(now.fetch_add(1, SeqCst) + 1, SeqCst);
                        thread::yield_now();
                        now.fetch_sub(1, SeqCst);
                    }
                });
            }
        });
        assert!(max.load(SeqCst) <= 3);
        assert_eq!(permits.used(), 0);

        let all: Vec<_> = (0..3)
            .map(|_| permits.acquire(&stop, STOP).unwrap())
            .collect();
        thread::scope(|s| {
            let waits = s.spawn(|| permits.acquire(&stop, STOP).is_none());
            stop.set(STOP);
            assert!(
                waits.join().unwrap(),
                "an interrupted wait must not get a permit"
            );
        });
        assert_eq!(permits.used(), 3, "the permit count changed");

        drop(all);
        assert_eq!(permits.used(), 0);
    }

    #[test]
    fn queued_lanes_get_the_permit_in_order_unless_interrupted() {
        let permits = &Arc::new(Semaphore::new(1));
        let interrupts: [Interrupt; 4] = Default::default();
        let order = &Mutex::new(Vec::new());
        let finish_turn = || {
            let turn = current_turn();
            assert!(eventually(TIMEOUT, || current_turn() != turn));
        };
        let wait_for_queue = |len| {
            let has_len = || permits.state.lock().queue.len() == len;
            assert!(eventually(TIMEOUT, has_len));
        };

        thread::scope(|s| {
            let held = permits.try_acquire();
            for (lane, interrupt) in interrupts.iter().enumerate() {
                s.spawn(move || {
                    if let Some(_permit) = permits.acquire(interrupt, STOP) {
                        order.lock().push(lane);
                        finish_turn();
                    }
                });
                wait_for_queue(lane + 1);
            }

            interrupts[1].set(STOP);
            wait_for_queue(3);

            finish_turn();
            drop(held);
            let _again = permits.acquire(&Interrupt::default(), STOP);
            assert_eq!(*order.lock(), [0, 2, 3]);
        });
        assert_eq!(permits.used(), 0);
    }
}
