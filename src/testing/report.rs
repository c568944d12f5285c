//! The results of a delivery to a [`TestConsumer`](super::TestConsumer).

use std::time::Duration;

/// The result of delivering one message to a [`TestConsumer`](super::TestConsumer).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[must_use = "the handler may have failed or panicked"]
#[non_exhaustive]
pub struct DeliveryReport {
    /// The final state of the message.
    pub disposition: Disposition,
    /// The error of each failed attempt, with its causes.
    pub errors: Vec<String>,
    /// The delay before each retry, including jitter.
    pub retry_delays: Vec<Duration>,
}

/// The final state of a message in a [`TestConsumer`](super::TestConsumer).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
#[non_exhaustive]
pub enum Disposition {
    /// The handler succeeded, possibly after retries.
    Processed,
    /// The message type does not match the filter.
    Filtered,
    /// The message is a request whose timeout passed before a call of the handler.
    Expired,
    /// The message failed and was skipped.
    Skipped,
    /// The message failed and was dead-lettered.
    DeadLettered,
    /// The message was still blocked or deferred after 10 calls. A real consumer would keep retrying.
    Blocked,
    /// The message failed and stopped its partition.
    PartitionStopped,
    /// The message failed and stopped the consumer (`on_error = "fail"`).
    ConsumerFailed,
    /// The message is unprocessed, because another message blocked or stopped the delivery.
    #[default]
    Pending,
}
