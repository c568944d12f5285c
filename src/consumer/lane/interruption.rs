//! The events that make a lane abandon its messages or exit.

use std::time::Duration;

use crate::error::{Error, Result};

/// Why a lane exited.
#[derive(Debug)]
pub(crate) enum LaneExit {
    /// A stop was requested.
    Stopped,
    /// The error policy or the handler stopped this partition.
    ByPolicy(String),
    /// A handler failed under `on_error = "fail"`.
    Failed(Error),
}

/// Why a lane or a worker abandons its messages. A lane then exits or rebuilds its source.
pub(crate) enum Interruption {
    /// Another instance may have processed the messages.
    LeaseExpired,
    /// Another thread has found an operator's reset, a failover or a takeover.
    Signalled,
    /// The server has changed in a failover or restart, so the IDs may belong to other messages.
    HistoryChanged,
    /// The stream was replaced by a shorter one while workers had its messages.
    StreamReplaced,
    /// A queue no longer owns one of the messages, because of a reset or another member's claim. Or the next message
    /// was deleted with its external payload after the read, which a worker of an ordered lane passes on as a gap.
    Dropped,
    /// A transactional lane must claim its high-water mark again, because of this error.
    MarkLost(Box<Error>),
    /// Like `MarkLost`, but the same transaction has failed before.
    TransactionFailing(Box<Error>),
    /// A worker leaves a paused lane.
    Paused,
    /// A worker leaves a lane whose server is unreachable.
    Unreachable,
    /// Under `concurrency`, a message waits for this delay without occupying a thread.
    RetryAfter(Duration),
    Exit(LaneExit),
}

/// The result of an operation that can be interrupted.
pub(crate) type Step<T = ()> = Result<T, Interruption>;
