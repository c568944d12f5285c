//! Reads the ages of a consumer's unfinished retries and replays, for the sampler and for `admin`.
//!
//! An age counts from when a retry was due, and continues if that retry is deferred. So a message that was deferred once, or
//! is retried on schedule, is not late.

use std::time::Duration;

use redis::{FromRedisValue, ParsingError, Value};

use crate::{
    metrics::LaneId,
    net::{
        commands::{self, Request},
        scripts::scripts,
    },
    wire::{ConsumerKeys, topic::parse_partition},
};

scripts! {
    RETRY_AGES = "retry_ages", "no-writes", [clock, work, "../net/commands/prelude/range"];
}

/// The partitions that have a retry or replay that was due, each with its highest age in milliseconds.
pub(crate) struct RetryAges(Vec<(Vec<u8>, u64)>);

impl RetryAges {
    /// Builds a request that checks a bounded number of messages, and transfers no bodies.
    pub(crate) fn read(keys: &ConsumerKeys) -> Request<Self> {
        commands::eval((RETRY_AGES.text, 2, &keys.retry_queue, &keys.retries))
    }

    /// Returns the highest age in a partition, or in all partitions for the retry lane.
    pub(crate) fn of(&self, lane: LaneId) -> Option<Duration> {
        let is_in_lane =
            |text: &[u8]| lane == LaneId::Retry || parse_partition(text) == lane.partition();
        let ages = self.0.iter().filter(|(partition, _)| is_in_lane(partition));
        ages.map(|(_, ms)| Duration::from_millis(*ms)).max()
    }
}

impl FromRedisValue for RetryAges {
    fn from_redis_value(reply: Value) -> Result<Self, ParsingError> {
        redis::from_redis_value(reply).map(Self)
    }
}
