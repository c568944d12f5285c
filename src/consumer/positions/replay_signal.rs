//! Signals the lanes of an ordered consumer that replayed dead letters are waiting.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
};

use crate::{
    client::ConsumerEnv,
    error::Result,
    net::{Connection, commands},
};

/// Makes all lanes of a consumer scan its retry stream.
#[derive(Clone, Default)]
pub(crate) struct ReplaySignal {
    raised: Arc<AtomicU64>,
    is_waiting: Arc<AtomicBool>,
}

impl ReplaySignal {
    /// Creates a signal that is raised if replays are waiting, because a short run ends before the topic watcher polls.
    pub(super) fn load(c: &mut Connection, env: &ConsumerEnv) -> Result<Self> {
        let signal = Self::default();
        if env.is_live() {
            return Ok(signal);
        }

        match commands::xlen(&env.keys.retries).run(c, env.timeout) {
            Ok(1..) => signal.raise(),
            Err(e) if e.is_retryable() => return Err(e),
            // The topic watcher logs a rejection.
            _ => {}
        }
        Ok(signal)
    }

    pub(crate) fn raise(&self) {
        self.raised.fetch_add(1, Relaxed);
    }

    /// Returns how often the signal was raised.
    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.raised.load(Relaxed)
    }

    /// Records whether the retry stream has entries.
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Relaxed);
    }

    /// Returns `true` if the signal will be raised again, because any partition still has replays.
    #[inline]
    pub(crate) fn is_repeating(&self) -> bool {
        self.is_waiting.load(Relaxed)
    }
}
