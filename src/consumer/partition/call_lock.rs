//! Lets the retry lane of a leased queue call the handler for the partitions that this instance owns.
//!
//! A partition has a lock from its `on_assigned` hook until its `on_revoked` hook. Its own lane and the retry lane hold
//! the lock during each handler call, so the partition has one call at a time.

use std::{fmt, sync::Arc, time::Duration};

use super::signals::{INTERRUPTS, PAUSE};
use crate::{
    base::lock::{Mutex, SlowMutex, SlowMutexGuard},
    net::Interrupt,
};

/// Limits how long a slow call in one partition delays the retries of the others.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Holds the lock while the partition is assigned.
#[derive(Default)]
pub(crate) struct CallSlot(Mutex<Option<Arc<CallLock>>>);

pub(crate) struct CallLock {
    /// The signals of the partition's lane, which also apply to its retries.
    interrupt: Arc<Interrupt>,
    is_assigned: SlowMutex<bool>,
}

/// Allows one handler call.
pub(crate) type CallGuard<'a> = SlowMutexGuard<'a, bool>;

impl CallSlot {
    pub(crate) fn assign(&self, interrupt: &Arc<Interrupt>) {
        let lock = CallLock {
            interrupt: Arc::clone(interrupt),
            is_assigned: SlowMutex::new(true),
        };
        *self.0.lock() = Some(Arc::new(lock));
    }

    /// Blocks while a retry of the partition is running. The supervisor applies the shutdown timeout.
    pub(crate) fn revoke(&self) {
        let lock = self.0.lock().take();
        if let Some(lock) = lock {
            *lock.is_assigned.lock() = false;
        }
    }

    /// Returns `None` if the partition is not assigned.
    pub(crate) fn get(&self) -> Option<Arc<CallLock>> {
        self.0.lock().clone()
    }

    /// Returns `true` if the partition is assigned, and is neither paused nor stopping.
    pub(super) fn is_available(&self) -> bool {
        self.0
            .lock()
            .as_ref()
            .is_some_and(|lock| lock.is_available())
    }
}

impl fmt::Debug for CallSlot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CallSlot").finish_non_exhaustive()
    }
}

impl CallLock {
    pub(crate) fn interrupt(&self) -> &Arc<Interrupt> {
        &self.interrupt
    }

    pub(crate) fn is_available(&self) -> bool {
        self.interrupt.bits() & (INTERRUPTS | PAUSE) == 0
    }

    /// Calls `before_wait` if the lock is held. Returns `None` after a timeout, or if the partition has become
    /// unavailable.
    pub(crate) fn acquire(&self, before_wait: impl FnOnce()) -> Option<CallGuard<'_>> {
        let guard = self.is_assigned.try_lock().or_else(|| {
            before_wait();
            self.is_assigned.try_lock_for(LOCK_TIMEOUT)
        });
        guard.filter(|is_assigned| **is_assigned && self.is_available())
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
        thread,
    };

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the sleep is a handler call")]
    fn a_busy_lane_does_not_starve_the_retry_lane() {
        const RETRIES: usize = 20;

        let slot = CallSlot::default();
        slot.assign(&Arc::default());
        let lock = slot.get().unwrap();
        let (calls, is_done) = (AtomicU32::new(0), AtomicBool::new(false));

        let retries = thread::scope(|scope| {
            scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    let _call = lock.acquire(|| {});
                    calls.fetch_add(1, Relaxed);
                    thread::sleep(Duration::from_millis(20));
                }
            });

            let retry = |_: &usize| {
                let before = calls.load(Relaxed);
                while calls.load(Relaxed) == before {
                    thread::sleep(Duration::from_millis(1));
                }
                lock.acquire(|| {}).is_some()
            };
            let retries = (0..RETRIES).take_while(retry).count();
            is_done.store(true, Relaxed);
            retries
        });

        assert_eq!(retries, RETRIES);
    }
}
