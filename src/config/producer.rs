//! Per-topic publisher settings.

use std::time::Duration;

use super::codec::{FLAG, Integer, Opt, STRING, SettingCodec, millis, seconds};

/// A day, in seconds.
const DAY: u64 = 86_400;

section! {
    /// Settings for publishing to one topic. An entry of `Producers`.
    pub struct ProducerSettings in Producers {
        /// The topic. Required.
        topic: String = String::new(), "Topic", STRING, set(topic: impl Into<String>) topic.into();
        /// Whether messages are queued in memory and sent in batches by a background thread. If
        /// set, creating the other kind of publisher fails. If unset, both kinds are allowed.
        buffered: Option<bool> = None, "Buffered", Opt(FLAG), set(yes: bool) Some(yes);
        /// Maximum number of messages per batch.
        max_batch: u32 = 500, "MaxBatch", Integer("messages", 1, 100_000);
        /// Maximum time a message waits for its batch to fill. With 0, messages are sent
        /// immediately.
        max_wait: Duration = Duration::from_millis(20), "MaxWaitMs", millis(0, 3_600_000);
        /// Maximum number of messages queued in memory, including their bodies. The current batch
        /// holds up to `MaxBatch` more.
        max_queue: u32 = 100_000, "MaxQueue", Integer("messages", 1, 10_000_000);
        /// The action when the queue is full. If true, the oldest queued message is dropped. If
        /// false, the caller blocks for up to `PublishTimeoutMs`.
        drop_oldest: bool = false, "DropOldest", FLAG;
        /// How long, from enqueueing, to retry a message that was definitely not stored, and to wait for a reply.
        /// Every message is attempted at least once. Unset: a message is retried until the publisher is closed, and a
        /// reply may take 2 minutes.
        retry_for: Option<Duration> = None, "RetryForMs", Opt(millis(0, DAY * 1000)),
            set(time: Duration) Some(time);
        /// How long dropping the last handle waits for queued messages to be stored. Any that
        /// remain are discarded.
        shutdown_timeout: Duration = Duration::from_secs(5), "ShutdownTimeoutSeconds",
            seconds(0, DAY);
    }
}

impl ProducerSettings {
    /// Creates default settings for publishing to `topic`.
    pub fn new(topic: impl Into<String>) -> Self {
        Self::default().topic(topic)
    }

    /// The keys that apply only to buffered publishers.
    pub(super) const BUFFER_KEYS: [&str; 6] = [
        "MaxBatch",
        "MaxWaitMs",
        "MaxQueue",
        "DropOldest",
        "RetryForMs",
        "ShutdownTimeoutSeconds",
    ];
}
