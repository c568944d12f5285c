//! Remembers why a handler call was cancelled.
//!
//! A handler that has seen a cancellation may have abandoned its work, whatever it returns. The `Ok` of a message
//! handler therefore does not count, unless the handler has never checked. Neither does a mark for a whole batch.

use std::sync::{
    Arc,
    atomic::{
        AtomicU8, AtomicU64,
        Ordering::{Acquire, Relaxed},
    },
};

use crate::error::{Error, ErrorKind};

/// The cause of a cancellation. If several apply, the last one decides what follows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Cancellation {
    /// The call has exceeded `handler_timeout`. Without progress it fails, or it could repeat forever.
    TimedOut = 1,
    /// Another instance may take the partition. The lane repeats the call if a renewal shows that none did.
    Suspended = 2,
    /// The server has changed, so the result would be discarded. The message is redelivered, which uses no attempt.
    Rewound = 3,
    /// The lane is stopping or its fence has expired, so it abandons the batch.
    Interrupted = 4,
}

impl Cancellation {
    #[cold]
    pub(crate) fn to_error(self) -> Error {
        let reason = match self {
            Self::TimedOut => "the call has exceeded handler_timeout",
            Self::Suspended => "the lease was not renewed within takeover_timeout",
            Self::Rewound => "the server changed in a failover or restart",
            Self::Interrupted => "the consumer is stopping, or no longer holds the partition",
        };
        Error::new(ErrorKind::Cancelled, "handle", reason)
    }
}

/// The cancellation that a call has seen. It is atomic, because a handler can lend its messages to other threads.
#[derive(Default, Debug)]
pub(crate) struct SeenCancellation(AtomicU8);

impl SeenCancellation {
    #[inline]
    pub(crate) fn get(&self) -> Option<Cancellation> {
        match self.0.load(Relaxed) {
            0 => None,
            1 => Some(Cancellation::TimedOut),
            2 => Some(Cancellation::Suspended),
            3 => Some(Cancellation::Rewound),
            _ => Some(Cancellation::Interrupted),
        }
    }

    #[inline]
    pub(crate) fn record(&self, cause: Option<Cancellation>) {
        if let Some(cause) = cause {
            self.0.fetch_max(cause as u8, Relaxed);
        }
    }

    #[inline]
    pub(crate) fn clear(&self) {
        self.0.store(0, Relaxed);
    }

    /// Fails if the call has seen a cancellation.
    #[inline]
    pub(crate) fn require_none(&self) -> Result<(), Error> {
        self.get().map_or(Ok(()), |cause| Err(cause.to_error()))
    }
}

/// The history in which the messages of a call were read.
#[derive(Clone, Default, Debug)]
pub(crate) struct Generation {
    pub(crate) number: u64,
    /// The lowest number whose results can still be committed.
    pub(crate) valid_from: Arc<AtomicU64>,
}

impl Generation {
    #[inline]
    pub(super) fn is_rewound(&self) -> bool {
        self.number < self.valid_from.load(Acquire)
    }
}
