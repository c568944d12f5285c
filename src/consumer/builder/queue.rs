//! Builder options and startup for queue consumers.

use std::{sync::Arc, time::Duration};

use super::{super::running::Running, ConsumerBuilder};
use crate::{
    AckDelete, ConsumerSettings, Delivery, OnError, Result,
    consume::RETRIES,
    net::Target,
    queue::{GroupPlan, Keeper, Terms},
};

/// Work queue options.
impl<H> ConsumerBuilder<H> {
    /// Sets how messages are distributed to the consumer's instances. Default:
    /// [`Delivery::Ordered`].
    pub fn delivery(self, delivery: Delivery) -> Self {
        self.with(move |s| s.delivery(delivery))
    }

    /// Selects [`OnError::Retry`]: retries a failed message out of order up to `attempts` times
    /// with backoff, then dead-letters it (queue modes).
    pub fn retry(self, attempts: u32) -> Self {
        self.with(move |s| s.on_error(OnError::Retry).retry_attempts(attempts))
    }

    /// Sets the initial and maximum retry delay. The delay doubles on each retry. Default: 1 s and
    /// 1 min.
    pub fn retry_pauses(self, first: Duration, longest: Duration) -> Self {
        self.with(move |s| s.retry_backoff_base(first).retry_backoff_max(longest))
    }

    /// Sets the maximum random increase of each retry delay, in percent. Default: 25.
    pub fn retry_jitter(self, percent: u32) -> Self {
        self.with(move |s| s.retry_jitter(percent))
    }

    /// Sets a custom backoff function; see [`park_backoff`](Self::park_backoff).
    pub fn retry_backoff(self, pause: impl Fn(u32) -> Duration + Send + Sync + 'static) -> Self {
        self.park_backoff(pause)
    }

    /// Sets how long a pending message must be idle before another member claims it (queue modes).
    /// A message is not idle while its handler runs. Default: 5 min.
    pub fn claim_idle(self, idle: Duration) -> Self {
        self.with(move |s| s.claim_idle(idle))
    }

    /// Sets how often to check for idle pending messages (queue modes). Default: 30 s.
    pub fn claim_interval(self, interval: Duration) -> Self {
        self.with(move |s| s.claim_interval(interval))
    }

    /// Limits the consumer's concurrent handler calls in this process. Default: one per partition,
    /// plus one for retries in the queue modes.
    pub fn max_in_flight(self, calls: u32) -> Self {
        self.with(move |s| s.max_in_flight(calls))
    }

    /// Sets whether acknowledged messages are deleted (queue modes). Default: [`AckDelete::None`].
    pub fn ack_delete(self, policy: AckDelete) -> Self {
        self.with(move |s| s.ack_delete(policy))
    }
}

/// Starts the retry lane and, for a work queue, a lane for every partition.
pub(super) fn start(running: &Arc<Running>) -> Result<()> {
    let all = if running.shares {
        running.table.len()
    } else {
        0
    };
    (0..all)
        .chain([RETRIES])
        .try_for_each(|lane| running.start_lane(lane))
}

/// Creates the reclaimer, which manages the group's pending entries.
pub(super) fn keeper(
    running: &Arc<Running>,
    group: &Arc<GroupPlan>,
    settings: &ConsumerSettings,
    (target, client_name): (Arc<Target>, String),
) -> Keeper {
    let terms = Terms {
        idle: settings.claim_idle,
        interval: settings.claim_interval,
        ttl: settings.ttl(),
        shares: running.shares,
    };
    Keeper::new(
        running.to_string(),
        Arc::clone(group),
        terms,
        running.claims.fence(),
        (target, client_name),
        Arc::clone(&running.flush_interrupt),
    )
}
