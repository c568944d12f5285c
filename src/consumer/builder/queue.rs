//! Builder options for queue consumers.

use std::time::Duration;

use super::ConsumerBuilder;
use crate::config::{AckDelete, Delivery, OnError};

/// Work queue options.
impl<H> ConsumerBuilder<H> {
    setters! {
        /// Sets how messages are distributed to the consumer's instances. Default:
        /// [`Delivery::Ordered`].
        pub fn delivery(delivery: Delivery);

        /// Sets the maximum random increase of each retry delay, in percent. Default: 25.
        pub fn retry_jitter(percent: u32);

        /// Sets the number of waiting retries at which the consumer stops reading new messages (queue
        /// modes). Default: 100,000.
        pub fn retry_max_waiting(retries: u64);

        /// Sets how long a pending message must be idle before another member claims it (queue modes).
        /// A message is not idle while its handler runs. Default: 5 min.
        pub fn claim_idle(idle: Duration);

        /// Sets how often to check for idle pending messages (queue modes). Default: 30 s.
        pub fn claim_interval(interval: Duration);

        /// Runs the handler on a pool of `workers` threads (1 to 1024), which all partitions and retries share.
        /// Requires [`Delivery::WorkQueue`]. Default: no pool, and one handler call at a time per partition.
        ///
        /// Each worker has its own Redis connection, and calls a handler factory for each partition that it
        /// serves. See the [guide](crate::guide::work_queues#worker-pool).
        pub fn concurrency(workers: u32);

        /// Limits the consumer's concurrent handler calls in this process. Default: one per partition,
        /// plus one for retries in the queue modes.
        pub fn max_in_flight(calls: u32);

        /// Sets whether acknowledged messages are deleted (queue modes). Default: [`AckDelete::None`].
        pub fn ack_delete(policy: AckDelete);
    }

    /// Selects [`OnError::Retry`]: retries a failed message out of order up to `attempts` times
    /// with backoff, then dead-letters it (queue modes).
    pub fn retry(self, attempts: u32) -> Self {
        self.with(move |s| s.on_error(OnError::Retry).retry_attempts(attempts))
    }

    /// Sets the initial and maximum retry delay. The delay doubles on each retry. Default: 1 s and
    /// 1 min.
    pub fn retry_delays(self, initial: Duration, max: Duration) -> Self {
        self.with(move |s| s.retry_backoff_base(initial).retry_backoff_max(max))
    }

    /// Sets a custom backoff function; see [`dead_letter_backoff`](Self::dead_letter_backoff).
    pub fn retry_backoff(self, backoff: impl Fn(u32) -> Duration + Send + Sync + 'static) -> Self {
        self.dead_letter_backoff(backoff)
    }
}
