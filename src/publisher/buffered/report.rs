//! The outcome of a flush.

use super::{
    accounting::{FlushResult, Totals},
    queue::SharedQueue,
};
use crate::error::{Error, ErrorKind, Outcome, Result};

/// Message outcomes since this handle's last flush, including messages enqueued through other
/// handles.
///
/// Each completed message is counted exactly once across the flushes of a handle that only one thread uses.
#[derive(Debug, Default)]
#[must_use = "messages may have been lost or may still be queued"]
#[non_exhaustive]
pub struct FlushReport {
    /// Number of messages stored.
    pub stored: u64,
    /// Number of messages that failed and were definitely not stored.
    pub refused: u64,
    /// Number of messages that may have been stored when `delivery_timeout` expired or the publisher was closed.
    pub unknown: u64,
    /// Number of messages dropped from a full queue because of `drop_oldest`.
    pub dropped: u64,
    /// Number of messages returned by [`reclaim`](super::BufferedPublisher::reclaim) or
    /// [`close`](super::BufferedPublisher::close).
    pub returned: u64,
    /// Number of messages covered by the flush that are still queued. The publisher keeps retrying
    /// them.
    pub queued: u64,
    /// The most recent error for a rejected, unknown or dropped message. If there are none, the
    /// reason messages are still queued or were returned, if known.
    pub error: Option<Error>,
}

impl FlushReport {
    /// Reports `new`, which is the part of the totals of `result` that the caller has not seen.
    pub(super) fn new(shared: &SharedQueue, result: FlushResult, new: Totals) -> Self {
        let error = if new.refused + new.unknown > 0 {
            result.error
        } else if new.dropped > 0 {
            Some(shared.dropped_error())
        } else if result.queued + new.returned > 0 {
            shared.reason(result.retry_error)
        } else {
            None
        };

        let mut report = Self {
            stored: new.stored,
            refused: new.refused,
            unknown: new.unknown,
            dropped: new.dropped,
            returned: new.returned,
            queued: result.queued,
            error: None,
        };
        report.error = error.map(|e| report.restrict_retry(e));
        report
    }

    /// Another flush covers only the messages that are still queued, so its `Ok` would hide the others.
    fn restrict_retry(&self, error: Error) -> Error {
        if self.lost() + self.returned > 0 {
            return error.into_permanent();
        }
        error
    }

    /// Returns `true` if all messages were stored.
    pub fn is_clean(&self) -> bool {
        self.lost() + self.returned + self.queued == 0
    }

    fn lost(&self) -> u64 {
        self.refused + self.unknown + self.dropped
    }

    /// Returns `Ok` if all messages were stored.
    ///
    /// # Errors
    ///
    /// Returns the most recent error if messages were lost. Otherwise returns
    /// [`ErrorKind::Timeout`] if some are still queued, or [`ErrorKind::Stopped`] if some were
    /// returned unsent. The outcome is [`Outcome::Unknown`] if any are still queued or may have been stored.
    ///
    /// The error is [retryable](Error::is_retryable) only if no message was lost or returned, because another flush
    /// does not send those again.
    pub fn into_result(self) -> Result<()> {
        if self.is_clean() {
            return Ok(());
        }

        let (kind, description) = match self.queued {
            0 => {
                let description = format!("{} message(s) returned unsent", self.returned);
                (ErrorKind::Stopped, description)
            }
            n => (ErrorKind::Timeout, format!("{n} message(s) still queued")),
        };

        let incomplete = self.restrict_retry(Error::new(kind, "flush", description));
        let is_lost = self.lost() > 0;
        let error = match self.error {
            Some(e) if is_lost => e,
            Some(retry_error) => incomplete.with_source(retry_error),
            None => incomplete,
        };

        if self.queued > 0 || self.unknown > 0 {
            return Err(error.with_outcome(Outcome::Unknown));
        }
        Err(error)
    }
}
