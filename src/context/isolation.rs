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
pub(crate) const ISOLATION_THRESHOLD: u32 = 2;

/// How long other suspects wait for the call of a suspect, by its number of crashes above the threshold.
const WAIT_SECONDS: [u64; 3] = [10, 80, 640];

/// Holds the time until which other suspects wait for the holder.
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
    /// Tries to take the lock for a message that has `unfinished` deliveries.
    ///
    /// The holder gets more time after each further crash. A slow message beside a poison message can therefore finish
    /// before it reaches `max_deliveries`.
    pub(crate) fn poll(self: &Arc<Self>, unfinished: u32) -> Isolation {
        let mut held = self.0.lock();
        match *held {
            Some(until) if clock::now() < until => Isolation::Waiting,
            Some(_) => Isolation::TimedOut,
            None => {
                let crashes = unfinished.saturating_sub(ISOLATION_THRESHOLD) as usize;
                let seconds = WAIT_SECONDS[crashes.min(WAIT_SECONDS.len() - 1)];
                *held = Some(clock::after(Duration::from_secs(seconds)));
                Isolation::Acquired(IsolationGuard(Arc::clone(self)))
            }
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
        for (unfinished, limit) in [(0, 10), (2, 10), (3, 80), (4, 640), (u32::MAX, 640)] {
            let guard = lock.poll(unfinished);
            assert!(matches!(guard, Isolation::Acquired(_)));
            assert!(matches!(lock.poll(2), Isolation::Waiting));
            let wait = clock::until(lock.0.lock().unwrap()).as_secs();
            assert!((limit - 5..=limit).contains(&wait), "{wait}");
            *lock.0.lock() = Some(clock::now());
            assert!(matches!(lock.poll(2), Isolation::TimedOut));
        }
    }
}
