//! Whether a topic is ready for publishing, and the attempt that callers wait for if it is not.

use parking_lot::Mutex;

use crate::{
    base::{Deadline, fork::Condvar},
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
    is_attempt_running: bool,
    ended_attempts: u64,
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

    /// Waits for the result of an attempt. If none is running, calls `start`, which must start a thread that calls
    /// [`Self::end_attempt`]. The attempt continues after the deadline.
    pub(crate) fn wait(
        &self,
        deadline: Deadline,
        start: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut state = self.state.lock();
        if !state.is_done && !state.is_attempt_running {
            start()?;
            state.is_attempt_running = true;
        }

        let before = state.ended_attempts;
        while !state.is_done && state.ended_attempts == before && !deadline.remaining().is_zero() {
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

    pub(crate) fn end_attempt(&self, error: Option<Error>) {
        let mut state = self.state.lock();
        state.is_attempt_running = false;
        state.ended_attempts += 1;
        state.last_error = error;
        self.changed.notify_all();
    }
}
