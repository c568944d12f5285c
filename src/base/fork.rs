//! Support for `fork`. A child process inherits the memory and sockets of its parent, but not its threads.

use std::{
    mem::ManuallyDrop,
    sync::{
        OnceLock, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::MutexGuard;

use super::clock;
use crate::error::{Error, ErrorKind, Result};

/// Identifies the process that created a value. Checking it is one atomic load.
#[derive(Clone, Debug, Default)]
pub(crate) struct Process(forkguard::Guard);

impl Process {
    /// Returns true if the caller runs in a forked child of this process.
    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        self.0.clone().detected_fork()
    }

    /// Fails in a forked child of this process.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_forked() {
            return Err(inherited());
        }
        Ok(())
    }
}

#[cold]
fn inherited() -> Error {
    let what = "this handle was created before fork (event=used_after_fork); open a new Streams in the \
                child process";
    Error::new(ErrorKind::Stopped, "call", what)
}

/// Leaks a value that refers to threads of the parent. The child must not join or detach them.
pub(crate) fn leak<T>(inherited: T) {
    let _ = ManuallyDrop::new(inherited);
}

/// A lazily initialized static that is initialized again in a forked child.
pub(crate) struct PerProcess<T>(OnceLock<Box<ProcessValue<T>>>);

struct ProcessValue<T> {
    process: Process,
    value: T,
    /// Replaces `value` in a forked child of `process`.
    child: PerProcess<T>,
}

impl<T> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    pub(crate) fn get_or_init(&self, init: fn() -> T) -> &T {
        let current = self.0.get_or_init(|| {
            Box::new(ProcessValue {
                process: Process::default(),
                value: init(),
                child: Self::new(),
            })
        });

        if current.process.is_forked() {
            current.child.get_or_init(init)
        } else {
            &current.value
        }
    }
}

/// A condition variable for `parking_lot` mutexes that has no global state. Wakeups can be spurious.
///
/// `parking_lot::Condvar` links the thread-local storage of waiting threads into a global table. A forked child
/// reuses that storage for its own threads, which corrupts the table.
#[derive(Debug, Default)]
pub(crate) struct Condvar {
    /// Avoids a system call when no thread waits. Only changed under the caller's mutex.
    waiters: AtomicU32,
    /// Held from before the caller's mutex is released until the wait starts, so no notification is missed.
    #[expect(clippy::disallowed_types, reason = "required by the std Condvar")]
    entering: std::sync::Mutex<()>,
    inner: std::sync::Condvar,
}

impl Condvar {
    pub(crate) const fn new() -> Self {
        Self {
            waiters: AtomicU32::new(0),
            #[expect(clippy::disallowed_types, reason = "required by the std Condvar")]
            entering: std::sync::Mutex::new(()),
            inner: std::sync::Condvar::new(),
        }
    }

    pub(crate) fn wait<T>(&self, guard: &mut MutexGuard<'_, T>) {
        self.wait_for(guard, Duration::MAX);
    }

    pub(crate) fn wait_until<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        deadline: Instant,
    ) -> std::sync::WaitTimeoutResult {
        self.wait_for(guard, deadline.saturating_duration_since(clock::now()))
    }

    pub(crate) fn wait_for<T>(
        &self,
        guard: &mut MutexGuard<'_, T>,
        timeout: Duration,
    ) -> std::sync::WaitTimeoutResult {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let entering = self.entering.lock().unwrap_or_else(PoisonError::into_inner);
        let result = MutexGuard::unlocked(guard, || {
            let waited = self.inner.wait_timeout(entering, timeout);
            waited.unwrap_or_else(PoisonError::into_inner).1
        });
        self.waiters.fetch_sub(1, Ordering::Relaxed);
        result
    }

    #[inline]
    pub(crate) fn notify_one(&self) {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            // Wait until a thread that is entering its wait can receive the notification.
            drop(self.entering.lock());
            self.inner.notify_one();
        }
    }

    #[inline]
    pub(crate) fn notify_all(&self) {
        if self.waiters.load(Ordering::Relaxed) > 0 {
            drop(self.entering.lock());
            self.inner.notify_all();
        }
    }
}
