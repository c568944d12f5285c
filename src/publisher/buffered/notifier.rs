//! Wakes the sender thread when enough messages are queued.

use std::{sync::Arc, time::Duration};

use crate::{
    base::sync::{AtomicU64, Ordering, fence},
    net::{Interrupt, STOP, signals::WAKE},
};

/// The sender is running and needs no wakeup.
const BUSY: u64 = u64::MAX;
/// The sender has exited.
const EXITED: u64 = 0;

/// Avoids a wakeup per message: only the message that reaches the threshold wakes the sender.
#[derive(Debug)]
pub(super) struct Notifier {
    /// The queue length at which the sender must be woken.
    threshold: AtomicU64,
    interrupt: Arc<Interrupt>,
}

impl Notifier {
    pub(super) fn new(interrupt: Arc<Interrupt>) -> Self {
        Self {
            threshold: AtomicU64::new(BUSY),
            interrupt,
        }
    }

    /// Call after enqueueing; `len` returns the queue length. Returns `true` if the sender has
    /// exited.
    #[inline]
    #[must_use]
    pub(super) fn on_enqueue(&self, len: impl FnOnce() -> usize) -> bool {
        // Pairs with the fence in `wait`: the sender sees the message, or this thread sees the
        // threshold.
        fence(Ordering::SeqCst);
        let threshold = self.threshold.load(Ordering::Relaxed);
        if threshold == BUSY {
            return false;
        }
        if threshold == EXITED {
            return true;
        }
        self.wake_at_threshold(threshold, len() as u64)
    }

    #[cold]
    fn wake_at_threshold(&self, threshold: u64, len: u64) -> bool {
        if len < threshold {
            return false;
        }

        match self
            .threshold
            .compare_exchange(threshold, BUSY, Ordering::Relaxed, Ordering::Relaxed)
        {
            Ok(_) => {
                self.wake();
                false
            }
            Err(current) => current == EXITED,
        }
    }

    /// Wakes the sender regardless of the threshold.
    pub(super) fn wake(&self) {
        self.interrupt.set(WAKE);
    }

    /// Blocks the sender until `n` messages are queued, it is woken, or `time` elapses. May return
    /// spuriously.
    pub(super) fn wait(&self, n: usize, time: Duration, len: impl FnOnce() -> usize) {
        self.threshold.store(n as u64, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if len() < n {
            self.interrupt.sleep(time, WAKE | STOP);
        }
        self.interrupt.clear(WAKE);
        self.threshold.store(BUSY, Ordering::Relaxed);
    }

    /// Marks the sender as exited. The sender must drain the queue once more afterwards.
    pub(super) fn mark_exited(&self) {
        self.threshold.store(EXITED, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::base::clock;

    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn wakes_only_at_threshold() {
        let interrupt = Arc::<Interrupt>::default();
        let notifier = Notifier::new(Arc::clone(&interrupt));
        assert!(
            !notifier.on_enqueue(|| 1000),
            "a busy sender needs no wakeup"
        );

        notifier.threshold.store(3, Ordering::Relaxed);
        let woken = || interrupt.bits() == WAKE;
        for n in 1..3 {
            assert!(!notifier.on_enqueue(|| n) && !woken());
        }
        assert!(!notifier.on_enqueue(|| 3) && woken());

        interrupt.clear(WAKE);
        assert!(
            !notifier.on_enqueue(|| 4) && !woken(),
            "should wake only once"
        );

        notifier.mark_exited();
        assert!(notifier.on_enqueue(|| 1));
    }

    #[test]
    fn wait_returns_on_threshold_wakeup_stop_or_timeout() {
        let interrupt = Arc::<Interrupt>::default();
        let notifier = Notifier::new(Arc::clone(&interrupt));
        let start = clock::now();
        notifier.wait(3, LONG, || 3);
        notifier.wake();
        notifier.wait(3, LONG, || 0);
        notifier.wait(3, Duration::from_millis(1), || 2);
        interrupt.abort(STOP);
        notifier.wait(3, LONG, || 0);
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

    struct Fixture {
        notifier: Notifier,
        queue: Queue,
    }

    fn fixture() -> Arc<Fixture> {
        Arc::new(Fixture {
            notifier: Notifier::new(Arc::default()),
            queue: Queue::default(),
        })
    }

    /// Waits never time out under loom, so a lost wakeup appears as a deadlock.
    #[test]
    fn sender_wakes_when_threshold_is_reached() {
        loom::model(|| {
            let shared = fixture();
            let other = Arc::clone(&shared);
            let t = thread::spawn(move || {
                for _ in 0..2 {
                    other.queue.push();
                    assert!(!other.notifier.on_enqueue(|| other.queue.len()));
                }
            });

            while shared.queue.len() < 2 {
                shared.notifier.wait(2, LONG, || shared.queue.len());
            }
            t.join().unwrap();
        });
    }

    #[test]
    fn concurrent_enqueues_wake_the_sender() {
        loom::model(|| {
            let shared = fixture();
            let others: Vec<_> = (0..2)
                .map(|_| {
                    let shared = Arc::clone(&shared);
                    thread::spawn(move || {
                        shared.queue.push();
                        assert!(!shared.notifier.on_enqueue(|| shared.queue.len()));
                    })
                })
                .collect();
            if shared.queue.len() < 2 {
                shared.notifier.wait(2, LONG, || shared.queue.len());
            }

            for other in others {
                other.join().unwrap();
            }
        });
    }

    #[test]
    fn no_message_is_stranded_when_sender_exits() {
        loom::model(|| {
            let shared = fixture();
            let other = Arc::clone(&shared);
            let t = thread::spawn(move || {
                other.queue.push();
                if other.notifier.on_enqueue(|| other.queue.len()) {
                    other.queue.take_all();
                }
            });

            shared.notifier.mark_exited();
            shared.queue.take_all();
            t.join().unwrap();
            assert_eq!(shared.queue.len(), 0);
        });
    }
}
