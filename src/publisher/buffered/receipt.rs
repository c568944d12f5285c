//! Per-message results for buffered publishing.

use std::{
    sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel},
    time::Duration,
};

use crate::{
    base::lock::Mutex,
    error::{Error, ErrorKind, Outcome, Result},
    wire::StreamId,
};

/// A handle for waiting on the result of an enqueued message. Dropping it does not cancel the
/// message.
#[derive(Debug)]
#[must_use = "the message may not be stored; call `wait`"]
pub struct Receipt {
    /// Unlike crossbeam's, this channel does not yield before it sleeps. The mutex only keeps the receipt `Sync`.
    receiver: Mutex<Receiver<Result<StreamId>>>,
    cached: Option<Result<StreamId>>,
}

impl Receipt {
    pub(super) fn new() -> (SyncSender<Result<StreamId>>, Self) {
        let (sender, receiver) = sync_channel(1);
        let receipt = Self {
            receiver: Mutex::new(receiver),
            cached: None,
        };
        (sender, receipt)
    }

    #[cfg(feature = "testing")]
    pub(crate) fn completed(result: Result<StreamId>) -> Self {
        let (sender, receipt) = Self::new();
        let _ = sender.send(result); // The receipt is alive, and has room for one result.
        receipt
    }

    /// Blocks for up to `timeout` until the message is stored, and returns its stream ID. May be called repeatedly.
    ///
    /// Unlike a flush, this does not shorten `linger`.
    ///
    /// # Errors
    ///
    /// Returns the error of a failed message, whose [`outcome`](Error::outcome) indicates whether it may have been stored.
    /// Returns [`ErrorKind::Timeout`] with [`Outcome::Unknown`] if it is still queued or in flight.
    /// [`is_final`](Self::is_final) distinguishes the two.
    pub fn wait(&mut self, timeout: Duration) -> Result<StreamId> {
        if self.cached.is_none() {
            self.cached = match self.receiver.get_mut().recv_timeout(timeout) {
                Ok(result) => Some(result),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => {
                    let description = "the publisher stopped without reporting a result";
                    let e = Error::new(ErrorKind::Stopped, "await a message", description);
                    Some(Err(e.with_outcome(Outcome::Unknown)))
                }
            };
        }

        // An `Option` could be ignored without a warning, and `None` mistaken for success.
        self.cached.clone().unwrap_or_else(|| {
            let description = "the message is still queued, and can be stored later";
            let e = Error::new(ErrorKind::Timeout, "await a message", description);
            Err(e.with_outcome(Outcome::Unknown))
        })
    }

    /// Returns `true` if the last [`wait`](Self::wait) has returned the message's final result, and `false` if it has timed
    /// out or there was none.
    pub fn is_final(&self) -> bool {
        self.cached.is_some()
    }
}
