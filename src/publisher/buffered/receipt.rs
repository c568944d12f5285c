//! Per-message results for buffered publishing.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    wire::StreamId,
};

/// A handle for waiting on the result of an enqueued message. Dropping it does not cancel the
/// message.
#[derive(Debug)]
pub struct Receipt {
    receiver: Receiver<Result<StreamId>>,
    cached: Option<Result<StreamId>>,
}

impl Receipt {
    pub(super) fn new() -> (Sender<Result<StreamId>>, Self) {
        let (sender, receiver) = bounded(1);
        let receipt = Self {
            receiver,
            cached: None,
        };
        (sender, receipt)
    }

    /// Blocks for up to `timeout` and returns the message's stream ID or error.
    ///
    /// Returns `None` if the message is still queued or in flight. May be called repeatedly. After
    /// an error, [`Error::outcome`] indicates whether the message may have been stored.
    pub fn wait(&mut self, timeout: Duration) -> Option<Result<StreamId>> {
        if self.cached.is_none() {
            self.cached = match self.receiver.recv_timeout(timeout) {
                Ok(result) => Some(result),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => {
                    let description = "the publisher stopped without reporting a result";
                    let e = Error::new(ErrorKind::Stopped, "await a message", description);
                    Some(Err(e.with_outcome(Outcome::Unknown)))
                }
            };
        }

        self.cached.clone()
    }
}
