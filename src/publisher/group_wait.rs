//! The `WAIT` that follows each group of writes on a multiplexed connection, and the replies that a requester has read.

use std::time::Duration;

use super::durability::{FIRST_WAIT, MAX_WAIT, STALLED_WAIT, encode_wait, missing_replicas};
use crate::{
    base::lock::Mutex,
    error::{Error, Result},
    net::ReplicaSet,
    wire::{decimal, resp::Reply},
};

/// The waits of one connection. Each method takes the replicas that are in sync with its server.
pub(crate) struct GroupWait {
    /// `None` for the replicas in sync.
    replicas: Option<u32>,
    /// Set while the waits end with too few acknowledgements.
    shortfall: Mutex<Option<Shortfall>>,
}

#[derive(Clone, Copy)]
struct Shortfall {
    acknowledged: u64,
    next_part: Duration,
}

impl GroupWait {
    pub(crate) fn new(replicas: Option<u32>) -> Self {
        Self {
            replicas,
            shortfall: Mutex::default(),
        }
    }

    #[inline]
    pub(crate) fn required(&self, in_sync: Option<&ReplicaSet>) -> u32 {
        self.replicas
            .unwrap_or_else(|| in_sync.map_or(0, ReplicaSet::required))
    }

    /// Appends the next part of the wait, and returns its length. That does not depend on the callers' timeouts.
    pub(crate) fn encode(&self, in_sync: Option<&ReplicaSet>, out: &mut Vec<u8>) -> Duration {
        let time = match *self.shortfall.lock() {
            _ if self.replicas.is_none() && in_sync.is_some_and(ReplicaSet::is_stalled) => {
                STALLED_WAIT
            }
            Some(shortfall) => shortfall.next_part,
            None => FIRST_WAIT,
        };
        encode_wait(out, self.required(in_sync), time);
        time
    }

    /// Returns whether `reply` confirms the writes so far.
    pub(crate) fn parse(&self, in_sync: Option<&ReplicaSet>, reply: Reply<'_>) -> Result<bool> {
        let count = reply.text().map(|text| decimal::parse(text).unwrap_or(0));
        let acknowledged = match (in_sync, self.replicas) {
            (Some(set), None) => set.count_acknowledgements(count)?,
            (Some(set), Some(n)) => count.inspect(|count| set.on_wait_reply(*count >= n.into()))?,
            (None, _) => count?,
        };

        let is_confirmed = acknowledged >= self.required(in_sync).into();
        let mut shortfall = self.shortfall.lock();
        let part = shortfall.map_or(FIRST_WAIT, |earlier| earlier.next_part);
        *shortfall = (!is_confirmed).then(|| Shortfall {
            acknowledged,
            next_part: MAX_WAIT.min(2 * part),
        });
        Ok(is_confirmed)
    }

    /// See [`missing_replicas`].
    #[cold]
    pub(super) fn missing_replicas(
        &self,
        in_sync: Option<&ReplicaSet>,
        timeout: Duration,
    ) -> Error {
        let acknowledged = self.shortfall.lock().map(|s| s.acknowledged);
        let required = self.required(in_sync).into();
        missing_replicas(acknowledged, required, timeout, &mut in_sync.into_iter())
    }
}
