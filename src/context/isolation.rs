//! Runs one suspected poison message at a time, so that a crash is attributed to the right message.
//!
//! A crash ends the calls of every consumer, so they all share the lock.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::runtime::clock;

/// A message with this many deliveries without a result is a suspected poison message.
pub(crate) const ISOLATION_THRESHOLD: u32 = 3;

/// How long a message at the threshold waits for the lock.
const MIN_WAIT: Duration = Duration::from_secs(10);
const MAX_DOUBLINGS: u32 = 6;

/// Holds the time at which the lock was taken.
#[derive(Debug, Default)]
pub(crate) struct IsolationLock(Mutex<Option<Instant>>);

/// Releases the lock when dropped.
pub(crate) struct IsolationGuard(Arc<IsolationLock>);

/// The result of [`IsolationLock::poll`].
pub(crate) enum Isolation {
    Acquired(IsolationGuard),
    Waiting,
    /// The message must run beside the holder, which may never return.
    TimedOut,
}

impl IsolationLock {
    /// Tries to take the lock for a message that has `unfinished` deliveries and has been waiting `since`.
    ///
    /// The timeout doubles with each further crash. A slow message beside a poison message therefore gets the time to
    /// finish before it reaches `max_deliveries`.
    pub(crate) fn poll(self: &Arc<Self>, unfinished: u32, since: Instant) -> Isolation {
        let mut held = self.0.lock();
        let Some(held_since) = *held else {
            *held = Some(clock::now());
            return Isolation::Acquired(IsolationGuard(Arc::clone(self)));
        };
        let doublings = unfinished.saturating_sub(ISOLATION_THRESHOLD);
        if since.min(held_since).elapsed() < MIN_WAIT * (1 << doublings.min(MAX_DOUBLINGS)) {
            Isolation::Waiting
        } else {
            Isolation::TimedOut
        }
    }
}

impl Drop for IsolationGuard {
    fn drop(&mut self) {
        *self.0.0.lock() = None;
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn wait_is_bounded_and_grows_with_each_crash() {
        let lock = Arc::<IsolationLock>::default();
        let ago = |seconds| clock::now().checked_sub(Duration::from_secs(seconds));
        let guard = lock.poll(3, clock::now());
        assert!(matches!(guard, Isolation::Acquired(_)));
        for (unfinished, limit) in [(0, 10), (3, 10), (4, 20), (9, 640), (u32::MAX, 640)] {
            let poll = |seconds| lock.poll(unfinished, ago(seconds).unwrap());
            assert!(matches!(poll(limit - 5), Isolation::Waiting));
            assert!(matches!(poll(limit), Isolation::TimedOut));
        }
        // Later messages do not wait again for a holder that hangs.
        *lock.0.lock() = ago(10);
        assert!(matches!(lock.poll(3, clock::now()), Isolation::TimedOut));
        drop(guard);
        assert!(matches!(lock.poll(3, clock::now()), Isolation::Acquired(_)));
    }
}
