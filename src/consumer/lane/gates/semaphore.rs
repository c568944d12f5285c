//! A semaphore that limits a consumer's concurrent handler calls (`max_in_flight`).

use std::{sync::Arc, time::Duration};

use crate::{
    base::lock::{Condvar, Mutex},
    net::Interrupt,
};

#[derive(Debug)]
pub(crate) struct Semaphore {
    max: u32,
    used: Mutex<u32>,
    returned: Condvar,
}

/// Allows one handler call. Released on drop.
#[derive(Debug)]
pub(crate) struct Permit(Arc<Semaphore>);

/// How often a waiting lane checks for interrupts.
/// A returned permit wakes a lane directly, so this delays only interrupts.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Semaphore {
    pub(crate) fn new(max: u32) -> Self {
        Self {
            max,
            used: Mutex::new(0),
            returned: Condvar::new(),
        }
    }

    pub(crate) fn try_acquire(self: &Arc<Self>) -> Option<Permit> {
        let mut used = self.used.lock();
        if *used >= self.max {
            return None;
        }
        *used += 1;
        Some(Permit(Arc::clone(self)))
    }

    /// Waits for a permit. Returns `None` if a bit of `wake_on` is set while waiting.
    pub(crate) fn acquire(self: &Arc<Self>, interrupt: &Interrupt, wake_on: u32) -> Option<Permit> {
        let mut used = self.used.lock();
        while *used >= self.max {
            if interrupt.bits() & wake_on != 0 {
                return None;
            }
            self.returned.wait_for(&mut used, POLL_INTERVAL);
        }
        *used += 1;
        Some(Permit(Arc::clone(self)))
    }

    #[cfg(all(test, not(loom)))]
    fn used(&self) -> u32 {
        *self.used.lock()
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        *self.0.used.lock() -= 1;
        self.0.returned.notify_one();
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::{
        sync::atomic::{AtomicU32, Ordering::SeqCst},
        thread,
    };

    use super::*;
    use crate::net::STOP;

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
}
