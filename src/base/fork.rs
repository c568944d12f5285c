//! Support for `fork`. A child process inherits the memory and sockets of its parent, but not its threads.

use std::{mem::ManuallyDrop, sync::OnceLock};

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

    /// Returns the value if this process has initialized it. Never blocks.
    pub(crate) fn get(&self) -> Option<&T> {
        let current = self.0.get()?;
        if current.process.is_forked() {
            current.child.get()
        } else {
            Some(&current.value)
        }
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
