//! Whether a topic is ready for publishing, and the attempt that callers wait for if it is not.
//!
//! A call never sets up a topic itself, because its timeout would cancel the work. Creating a handle does, or else the
//! set-up queue after an outage. The result applies to all handles of the topic.

use crate::{
    base::{
        Deadline,
        lock::{Condvar, Mutex},
    },
    error::{Error, ErrorKind, Result},
};

/// Shared by all handles of a topic.
#[derive(Debug, Default)]
pub(crate) struct TopicSetup {
    state: Mutex<SetupState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct SetupState {
    is_done: bool,
    failed_attempts: u64,
    last_error: Option<Error>,
}

impl TopicSetup {
    /// Returns whether the topic was found to exist and to match the settings.
    pub(crate) fn is_done(&self) -> bool {
        self.state.lock().is_done
    }

    pub(crate) fn mark_done(&self) {
        self.state.lock().is_done = true;
        self.changed.notify_all();
    }

    /// Waits for the result of an attempt on another thread, which continues after the deadline. `request` must
    /// cause an attempt that ends with [`Self::mark_done`] or [`Self::mark_failed`].
    pub(crate) fn wait(&self, deadline: Deadline, request: impl FnOnce()) -> Result<()> {
        let mut state = self.state.lock();
        // Holding the lock ensures that the requested attempt cannot fail before `before` is read.
        if !state.is_done {
            request();
        }

        let before = state.failed_attempts;
        while !state.is_done && state.failed_attempts == before && !deadline.remaining().is_zero() {
            self.changed.wait_for(&mut state, deadline.remaining());
        }
        if state.is_done {
            return Ok(());
        }

        // A caller whose timeout is shorter than an attempt gets the cause from the previous one.
        Err(state.last_error.clone().unwrap_or_else(|| {
            let ms = deadline.timeout().as_millis();
            let reason = format!("the topic was not set up within {ms} ms; that continues in the background, so retry");
            Error::new(ErrorKind::Timeout, "publish", reason)
        }))
    }

    pub(crate) fn mark_failed(&self, error: Error) {
        let mut state = self.state.lock();
        state.failed_attempts += 1;
        state.last_error = Some(error);
        self.changed.notify_all();
    }
}
