//! Runs one suspected poison message at a time, so that a crash is attributed to the right message.
//!
//! A crash ends the calls of every consumer, so they all share the lock.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::base::{clock, lock::Mutex};

/// How long other suspects wait for the call of a suspect, after up to two, three, and more crashes.
/// It grows so that a slow message can finish before it reaches `max_deliveries`.
const WAIT_SECONDS: [u64; 3] = [10, 80, 640];

/// Contains the current holder, if any.
#[derive(Debug, Default)]
pub(crate) struct IsolationLock(Mutex<Option<IsolatedMessage>>);

#[derive(Clone, Copy, Debug)]
struct IsolatedMessage {
    /// When the lock was taken.
    since: Instant,
    /// The number of deliveries without a result.
    unfinished: u32,
}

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
    /// The wait grows with each further crash of the holder or of the waiting message. A slow message beside a poison
    /// message can therefore finish before it reaches `max_deliveries`.
    pub(crate) fn poll(self: &Arc<Self>, unfinished: u32) -> Isolation {
        let mut held = self.0.lock();
        let Some(holder) = *held else {
            *held = Some(IsolatedMessage {
                since: clock::now(),
                unfinished,
            });
            return Isolation::Acquired(IsolationGuard(Arc::clone(self)));
        };
        if clock::now() < holder.since + max_wait(unfinished.max(holder.unfinished)) {
            Isolation::Waiting
        } else {
            Isolation::TimedOut
        }
    }
}

fn max_wait(unfinished: u32) -> Duration {
    let crashes = unfinished.saturating_sub(2) as usize;
    Duration::from_secs(WAIT_SECONDS[crashes.min(WAIT_SECONDS.len() - 1)])
}

impl Drop for IsolationGuard {
    fn drop(&mut self) {
        let IsolationLock(held) = &*self.0;
        *held.lock() = None;
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn wait_is_bounded_and_grows_with_each_crash_of_either_message() {
        let lock = Arc::<IsolationLock>::default();
        let backdate =
            |seconds| lock.0.lock().as_mut().unwrap().since -= Duration::from_secs(seconds);
        for (unfinished, limit) in [(0, 10), (2, 10), (3, 80), (4, 640), (u32::MAX, 640)] {
            for (holder, waiter) in [(unfinished, 2), (2, unfinished)] {
                let guard = lock.poll(holder);
                assert!(matches!(guard, Isolation::Acquired(_)));
                backdate(limit - 5);
                assert!(matches!(lock.poll(waiter), Isolation::Waiting));
                backdate(5);
                assert!(matches!(lock.poll(waiter), Isolation::TimedOut));
            }
        }
    }
}
