//! The deadline of a handler call under `handler_timeout`.
//!
//! No thread waits for the deadline. `is_cancelled` compares it with the clock, and so does the sampler once a second.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use super::LaneStats;
use crate::{
    metrics::{Cause, Fault},
    runtime::{clock, log},
    wire::StreamId,
};

/// How long a timeout is reported after its call has ended.
const REPORT_TIME: Duration = Duration::from_mins(1);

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

impl LaneStats {
    pub(crate) fn start_timeout(&self, id: StreamId, timeout: Duration) {
        *self.timed_call.lock() = Some(TimedCall {
            deadline: clock::after(timeout),
            id,
            done: None,
            is_logged: false,
        });
    }

    /// Records that a batch handler has processed `done` messages, and continues with `next`.
    pub(crate) fn set_call_progress(&self, done: usize, next: Option<StreamId>) {
        if let Some(call) = &mut *self.timed_call.lock() {
            (call.done, call.id) = (Some(done), next.unwrap_or(call.id));
        }
    }

    /// Returns the running call if it has exceeded its timeout.
    pub(crate) fn overdue_call(&self) -> Option<TimedCall> {
        (self.timed_call.lock()).filter(|call| clock::now() >= call.deadline)
    }

    /// Reports an overdue call, and forgets any call that `has_returned`. `lane` is the log context.
    pub(crate) fn check_timeout(&self, has_returned: bool, lane: impl Display) {
        let mut running = self.timed_call.lock();
        let overdue = running.as_mut().filter(|c| clock::now() >= c.deadline);
        let overdue = overdue.map(|c| (c.id, std::mem::replace(&mut c.is_logged, true)));
        running.take_if(|_| has_returned);
        drop(running);
        let Some((id, is_logged)) = overdue else {
            return;
        };
        let reason = format!("the call for message {id} has exceeded handler_timeout");
        if !is_logged {
            log::error_throttled!(
                self.timeout_throttle.lock(),
                "{reason}, and is cancelled (event=handler_timed_out {lane} id={id}){suppressed}"
            );
        }
        self.note(Fault::new(Cause::Stalled, Some(id), reason), REPORT_TIME);
    }
}
