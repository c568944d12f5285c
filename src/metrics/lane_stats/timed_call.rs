//! The deadline of a handler call under `handler_timeout`.
//!
//! No thread waits for the deadline. `check_cancelled` compares it with the clock, and so does the sampler once a second.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use crate::{
    base::{LogThrottle, clock, lock::Mutex, log},
    metrics::{Cause, Fault},
    wire::StreamId,
};

/// A running handler call that has a timeout.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimedCall {
    deadline: Instant,
    /// The first unprocessed message.
    id: StreamId,
    /// The number of messages that a batch handler has marked as done.
    pub(crate) done: Option<usize>,
    is_logged: bool,
}

/// The timed call of one thread.
#[derive(Default, Debug)]
pub(crate) struct CallTimer {
    call: Mutex<Option<TimedCall>>,
    throttle: Mutex<LogThrottle>,
}

impl CallTimer {
    pub(crate) fn start(&self, id: StreamId, timeout: Duration) {
        *self.call.lock() = Some(TimedCall {
            deadline: clock::after(timeout),
            id,
            done: None,
            is_logged: false,
        });
    }

    /// Records that a batch handler has processed `done` messages, and continues with `next`.
    pub(crate) fn set_progress(&self, done: usize, next: Option<StreamId>) {
        if let Some(call) = &mut *self.call.lock() {
            call.done = Some(done);
            call.id = next.unwrap_or(call.id);
        }
    }

    /// Returns the running call if it has exceeded its timeout.
    pub(crate) fn overdue_call(&self) -> Option<TimedCall> {
        self.call
            .lock()
            .filter(|call| clock::now() >= call.deadline)
    }

    /// Logs and returns an overdue call, and forgets any call that `has_returned`. `lane` is the log context.
    pub(super) fn check(&self, has_returned: bool, lane: impl Display) -> Option<Fault> {
        let mut running = self.call.lock();
        let mut overdue = None;
        if let Some(call) = &mut *running
            && clock::now() >= call.deadline
        {
            overdue = Some(*call);
            call.is_logged = true;
        }
        if has_returned {
            *running = None;
        }
        drop(running);

        let TimedCall { id, is_logged, .. } = overdue?;
        let reason = format!("the call for message {id} has exceeded handler_timeout");
        if !is_logged {
            log::error_throttled!(
                self.throttle.lock(),
                "{reason}, and is cancelled; if a service is overloaded, set or lower rate_limit \
                 (event=handler_timed_out {lane} id={id}){suppressed}"
            );
        }

        Some(Fault::new(Cause::Stalled, Some(id), reason))
    }
}
