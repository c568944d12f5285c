//! Wakes the sender thread when enough messages are queued.

use std::{sync::Arc, time::Duration};

use crate::{
    net::{Interrupt, STOP},
    sync::{AtomicU64, Ordering, fence},
};

/// Interrupt bit that wakes the sender.
const RING: u32 = 1 << 1;

/// The sender is running and needs no wakeup.
const BUSY: u64 = u64::MAX;
/// The sender has exited.
const GONE: u64 = 0;

/// Avoids a wakeup per message: only the message that reaches the threshold wakes the sender.
#[derive(Debug)]
pub(super) struct Bell {
    /// The queue length at which the sender must be woken.
    wanted: AtomicU64,
    interrupt: Arc<Interrupt>,
}

impl Bell {
    pub(super) fn new(interrupt: Arc<Interrupt>) -> Self {
        Self {
            wanted: AtomicU64::new(BUSY),
            interrupt,
        }
    }

    /// Call after enqueueing; `len` returns the queue length. Returns `true` if the sender has
    /// exited.
    #[inline]
    #[must_use]
    pub(super) fn queued(&self, len: impl FnOnce() -> usize) -> bool {
        // Pairs with the fence in `wait`: the sender sees the message, or this thread sees the
        // threshold.
        fence(Ordering::SeqCst);
        let wanted = self.wanted.load(Ordering::Relaxed);
        if wanted == BUSY {
            return false;
        }
        wanted == GONE || self.queued_for(wanted, len() as u64)
    }

    #[cold]
    fn queued_for(&self, wanted: u64, len: u64) -> bool {
        if len < wanted {
            return false;
        }
        let (to, how) = (BUSY, Ordering::Relaxed);
        match self.wanted.compare_exchange(wanted, to, how, how) {
            Ok(_) => self.ring(),
            Err(now) => return now == GONE,
        }
        false
    }

    /// Wakes the sender regardless of the threshold.
    pub(super) fn ring(&self) {
        self.interrupt.set(RING);
    }

    /// Blocks the sender until `n` messages are queued, it is woken, or `time` elapses. May return
    /// spuriously.
    pub(super) fn wait(&self, n: usize, time: Duration, len: impl FnOnce() -> usize) {
        self.wanted.store(n as u64, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if len() < n {
            self.interrupt.sleep(time, RING | STOP);
        }
        self.interrupt.clear(RING);
        self.wanted.store(BUSY, Ordering::Relaxed);
    }

    /// Marks the sender as exited. The sender must drain the queue once more afterwards.
    pub(super) fn leave(&self) {
        self.wanted.store(GONE, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::clock;

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn wakes_only_at_threshold() {
        let interrupt = Arc::<Interrupt>::default();
        let bell = Bell::new(Arc::clone(&interrupt));
        assert!(!bell.queued(|| 1000), "a busy sender needs no wakeup");
        bell.wanted.store(3, Ordering::Relaxed);
        let rung = || interrupt.bits() == RING;
        for n in 1..3 {
            assert!(!bell.queued(|| n) && !rung());
        }
        assert!(!bell.queued(|| 3) && rung());
        interrupt.clear(RING);
        assert!(!bell.queued(|| 4) && !rung(), "should wake only once");
        bell.leave();
        assert!(bell.queued(|| 1));
    }

    #[test]
    fn wait_returns_on_threshold_wakeup_stop_or_timeout() {
        let interrupt = Arc::<Interrupt>::default();
        let bell = Bell::new(Arc::clone(&interrupt));
        let start = clock::now();
        bell.wait(3, LONG, || 3);
        bell.ring();
        bell.wait(3, LONG, || 0);
        bell.wait(3, Duration::from_millis(1), || 2);
        interrupt.cut(STOP);
        bell.wait(3, LONG, || 0);
        assert!(start.elapsed() < LONG);
    }
}

#[cfg(all(test, loom))]
mod model {
    use loom::thread;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    /// Models only the length of the queue.
    #[derive(Debug, Default)]
    struct Queue(AtomicU64);

    impl Queue {
        fn push(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }

        fn len(&self) -> usize {
            self.0.load(Ordering::Relaxed) as usize
        }

        fn take_all(&self) -> u64 {
            self.0.swap(0, Ordering::Relaxed)
        }
    }

    fn of_two() -> Arc<(Bell, Queue)> {
        Arc::new((Bell::new(Arc::default()), Queue::default()))
    }

    /// Waits never time out under loom, so a lost wakeup appears as a deadlock.
    #[test]
    fn sender_wakes_when_threshold_is_reached() {
        loom::model(|| {
            let shared = of_two();
            let other = Arc::clone(&shared);
            let t = thread::spawn(move || {
                for _ in 0..2 {
                    other.1.push();
                    assert!(!other.0.queued(|| other.1.len()));
                }
            });
            while shared.1.len() < 2 {
                shared.0.wait(2, LONG, || shared.1.len());
            }
            t.join().unwrap();
        });
    }

    #[test]
    fn concurrent_enqueues_wake_the_sender() {
        loom::model(|| {
            let shared = of_two();
            let others: Vec<_> = (0..2)
                .map(|_| {
                    let shared = Arc::clone(&shared);
                    thread::spawn(move || {
                        shared.1.push();
                        assert!(!shared.0.queued(|| shared.1.len()));
                    })
                })
                .collect();
            if shared.1.len() < 2 {
                shared.0.wait(2, LONG, || shared.1.len());
            }
            for other in others {
                other.join().unwrap();
            }
        });
    }

    #[test]
    fn no_message_is_stranded_when_sender_exits() {
        loom::model(|| {
            let shared = of_two();
            let other = Arc::clone(&shared);
            let t = thread::spawn(move || {
                other.1.push();
                if other.0.queued(|| other.1.len()) {
                    other.1.take_all();
                }
            });
            shared.0.leave();
            shared.1.take_all();
            t.join().unwrap();
            assert_eq!(shared.1.len(), 0);
        });
    }
}
