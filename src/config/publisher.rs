//! The settings of one buffered publisher.

use std::time::Duration;

use super::codec::{DAY, FLAG, HOUR, MILLISECOND, Opt, SECOND, SettingCodec, duration, integer};

section! {
    /// Settings for the [buffered publisher](crate::Streams::buffered) of one topic. An entry of
    /// `buffered_publishers`.
    pub struct BufferedPublisherSettings in "buffered_publishers.<topic>." {
        /// Maximum number of messages per batch.
        batch_size: u32 = 500, integer(1, 100_000);
        /// Maximum time a message waits for its batch to fill. If unset or 0, a message is sent at once, and those that
        /// arrive during a write form the next batch.
        linger: Option<Duration> = None, Opt(duration(Duration::ZERO, HOUR)),
            set(time: Duration) Some(time);
        /// Maximum number of messages queued in memory, including their bodies. The sender holds up to `batch_size` more.
        /// Under a backlog, it holds up to eight batches, if they fit into a tenth of this number or it waits for replicas.
        /// While a partition is full or its cluster node is unreachable, up to about twice this number are held.
        buffer_size: u32 = 100_000, integer(1, 10_000_000);
        /// The action when the buffer is full. If true, the oldest queued message is dropped. If
        /// false, the caller blocks for up to `publish_timeout`.
        drop_oldest: bool = false, FLAG;
        /// How long, from enqueueing, to retry a message. Every message is attempted at least once. Unset: until the
        /// publisher is closed.
        delivery_timeout: Option<Duration> = None, Opt(duration(Duration::ZERO, DAY)),
            set(time: Duration) Some(time);
    }
    internal {
        /// How long `Streams::stop`, dropping the last handle and the exit of the process wait for queued messages.
        shutdown_timeout: Duration = 5 * SECOND, duration(Duration::ZERO, DAY);
    }
    plus {}
}

impl BufferedPublisherSettings {
    /// Fills in the defaults that depend on other settings.
    pub(super) fn resolved(mut self, has_redis_events_defaults: bool) -> Self {
        if has_redis_events_defaults {
            self.linger.get_or_insert(20 * MILLISECOND);
        }
        self
    }
}
