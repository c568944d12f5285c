//! The time limits of one attempt to write.

use std::time::Duration;

use super::chunk::CHUNK_BYTES;
use crate::base::Deadline;

#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// For a request and its replies.
    pub(super) reply: Deadline,
    /// For the wait for durability, if the server does not reply.
    pub(super) call: Deadline,
    /// For the wait for durability, if the server replies.
    pub(super) max_wait: Duration,
}

impl Timeouts {
    /// Returns the limits for sending `bytes` of messages in a blocking call. Large ones may need all its time.
    #[inline]
    pub(super) fn of_call(bytes: usize, deadline: Deadline) -> Self {
        Self {
            reply: if bytes > 2 * CHUNK_BYTES {
                deadline
            } else {
                deadline.for_attempt()
            },
            call: deadline,
            max_wait: Duration::MAX,
        }
    }

    /// Returns the end of a wait for durability that starts now.
    pub(super) fn start_wait(self) -> Deadline {
        Deadline::after(self.max_wait.min(self.call.remaining()))
    }
}
