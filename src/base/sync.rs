//! Synchronization primitives. In unit tests under `cfg(loom)` they are loom's, so the models check the
//! production code. The cfg alone must change nothing, because other projects set it for their own models.

#[cfg(not(all(test, loom)))]
pub(crate) use super::lock::{Condvar, Mutex, MutexGuard};
#[cfg(not(all(test, loom)))]
pub(crate) use std::sync::{
    OnceLock,
    atomic::{AtomicU32, AtomicU64, Ordering, fence},
};

#[cfg(all(test, loom))]
pub(crate) use loom::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
#[cfg(all(test, loom))]
pub(crate) use modelled::{Condvar, Mutex, MutexGuard, OnceLock};

/// Waits briefly for another thread to finish a few instructions. `attempts` is the number of earlier waits.
///
/// It spins at first, and then sleeps, because the caller may have preempted that thread. A yield would not let a
/// thread with a lower real-time priority run.
#[cfg(not(all(test, loom)))]
pub(crate) fn spin_or_sleep(attempts: u32) {
    const MAX_SPINS: u32 = 100;

    if attempts < MAX_SPINS {
        std::hint::spin_loop();
    } else {
        #[expect(clippy::disallowed_methods, reason = "too short to need an interrupt")]
        std::thread::sleep(std::time::Duration::from_micros(50));
    }
}

#[cfg(all(test, loom))]
pub(crate) fn spin_or_sleep(_attempts: u32) {
    loom::thread::yield_now();
}

/// Loom-backed versions of `Mutex`, `Condvar` and `OnceLock`.
///
/// Waits never time out, so code that relies on a timeout is reported as a deadlock.
#[cfg(all(test, loom))]
mod modelled {
    use std::{
        ops::{Deref, DerefMut},
        sync::OnceLock as Cell,
        time::Instant,
    };

    use loom::sync::{
        self,
        atomic::{AtomicBool, Ordering},
    };

    #[derive(Debug, Default)]
    pub(crate) struct Mutex<T>(sync::Mutex<T>);

    /// Holds `None` only during a `Condvar` wait.
    #[derive(Debug)]
    pub(crate) struct MutexGuard<'a, T>(Option<sync::MutexGuard<'a, T>>);

    #[derive(Debug, Default)]
    pub(crate) struct Condvar(sync::Condvar);

    pub(crate) struct InTime;

    #[derive(Debug)]
    pub(crate) struct OnceLock<T> {
        cell: Cell<T>,
        is_written: AtomicBool,
        writing: Mutex<()>,
    }

    impl<T> OnceLock<T> {
        pub(crate) fn new() -> Self {
            Self {
                cell: Cell::new(),
                is_written: AtomicBool::new(false),
                writing: Mutex::new(()),
            }
        }

        pub(crate) fn get(&self) -> Option<&T> {
            let written = self.is_written.load(Ordering::Acquire);
            self.cell.get().filter(|_| written)
        }

        pub(crate) fn get_or_init(&self, f: impl FnOnce() -> T) -> &T {
            let _writing = self.writing.lock();
            let value = self.cell.get_or_init(f);
            self.is_written.store(true, Ordering::Release);
            value
        }
    }

    impl<T> Mutex<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(sync::Mutex::new(value))
        }

        pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
            MutexGuard(self.0.lock().ok())
        }
    }

    impl<T> Deref for MutexGuard<'_, T> {
        type Target = T;

        fn deref(&self) -> &T {
            self.0.as_ref().expect("the mutex is locked")
        }
    }

    impl<T> DerefMut for MutexGuard<'_, T> {
        fn deref_mut(&mut self) -> &mut T {
            self.0.as_mut().expect("the mutex is locked")
        }
    }

    impl Condvar {
        pub(crate) fn new() -> Self {
            Self::default()
        }

        pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
            let held = guard.0.take().expect("the mutex is locked");
            guard.0 = self.0.wait(held).ok();
        }

        pub(crate) fn wait_until<T>(&self, guard: &mut MutexGuard<'_, T>, _: Instant) -> InTime {
            self.wait(guard);
            InTime
        }

        pub(crate) fn notify_one(&self) {
            self.0.notify_one();
        }

        pub(crate) fn notify_all(&self) {
            self.0.notify_all();
        }
    }

    impl InTime {
        pub(crate) fn timed_out(&self) -> bool {
            false
        }
    }
}
