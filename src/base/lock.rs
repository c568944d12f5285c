//! The standard mutex and condition variable, without poisoning.
//!
//! A contended `parking_lot` mutex yields up to seven times before it sleeps, and beside a busy thread each yield costs
//! a time slice. Its waiting threads are also linked into a global table, which a forked child corrupts.
#![expect(clippy::disallowed_types, reason = "this module removes the poisoning")]

use std::{
    ops::{Deref, DerefMut},
    sync::{
        self, PoisonError, WaitTimeoutResult,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use super::clock;

/// For a lock that is held during a request or a handler call. It is fair and has a timed wait, but it yields.
pub(crate) type SlowMutex<T> = parking_lot::FairMutex<T>;
pub(crate) type SlowMutexGuard<'a, T> = parking_lot::FairMutexGuard<'a, T>;

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(sync::Mutex::new(value))
    }

    #[inline]
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let held = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        MutexGuard {
            mutex: self,
            held: Some(held),
        }
    }

    pub(crate) fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> From<T> for Mutex<T> {
    fn from(value: T) -> Self {
        Self::new(value)
    }
}

#[must_use]
pub(crate) struct MutexGuard<'a, T> {
    mutex: &'a Mutex<T>,
    /// `None` only while a function of this module has released the lock.
    held: Option<sync::MutexGuard<'a, T>>,
}

impl<T> MutexGuard<'_, T> {
    /// Releases the lock while `f` runs.
    pub(crate) fn unlocked<R>(guard: &mut Self, f: impl FnOnce() -> R) -> R {
        guard.held = None;
        let result = f();
        *guard = guard.mutex.lock();
        result
    }

    /// Returns a guard for a part of the value. Each access calls one of the two functions.
    pub(crate) fn map<U>(
        guard: Self,
        get: impl Fn(&T) -> &U,
        get_mut: impl Fn(&mut T) -> &mut U,
    ) -> impl DerefMut<Target = U> {
        MappedGuard {
            guard,
            get,
            get_mut,
        }
    }
}

impl<T> Deref for MutexGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.held.as_ref().expect("the mutex is locked")
    }
}

impl<T> DerefMut for MutexGuard<'_, T> {
    fn deref_mut(&mut self) -> &mut T {
        self.held.as_mut().expect("the mutex is locked")
    }
}

struct MappedGuard<'a, T, G, M> {
    guard: MutexGuard<'a, T>,
    get: G,
    get_mut: M,
}

impl<T, U, G: Fn(&T) -> &U, M> Deref for MappedGuard<'_, T, G, M> {
    type Target = U;

    fn deref(&self) -> &U {
        (self.get)(&self.guard)
    }
}

impl<T, U, G: Fn(&T) -> &U, M: Fn(&mut T) -> &mut U> DerefMut for MappedGuard<'_, T, G, M> {
    fn deref_mut(&mut self) -> &mut U {
        (self.get_mut)(&mut self.guard)
    }
}

/// Wakeups can be spurious.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    /// Avoids a system call when no thread waits. Only changed under the caller's mutex.
    waiters: AtomicU32,
    inner: sync::Condvar,
}

impl Condvar {
    pub(crate) const fn new() -> Self {
        Self {
            waiters: AtomicU32::new(0),
            inner: sync::Condvar::new(),
        }
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    pub(crate) fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> WaitTimeoutResult {
        self.wait_for(guard, clock::until(deadline))
    }

    pub(crate) fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> WaitTimeoutResult {
        let held = guard.held.take().expect("the mutex is locked");
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let waited = self.inner.wait_timeout(held, timeout);
        self.waiters.fetch_sub(1, Ordering::Relaxed);

        let (held, result) = waited.unwrap_or_else(PoisonError::into_inner);
        guard.held = Some(held);
        result
    }

    #[inline]
    pub(crate) fn notify_one(&self) {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            self.inner.notify_one();
        }
    }

    #[inline]
    pub(crate) fn notify_all(&self) {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            self.inner.notify_all();
        }
    }
}
