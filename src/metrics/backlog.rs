//! The measured backlog of a partition, and the memory of its server.

use std::fmt;

use crate::{
    base::Escaped,
    error::{Error, ErrorKind},
};

/// The memory of a Redis server, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ServerMemory {
    /// The used memory that counts towards the limit.
    pub used: u64,
    /// `maxmemory`, if it is set.
    pub limit: Option<u64>,
}

impl ServerMemory {
    /// Returns the used share of the limit.
    pub fn percent(self) -> Option<u64> {
        self.used.saturating_mul(100).checked_div(self.limit?)
    }

    /// Returns `true` if health checks warn: from 70% of the limit.
    pub fn is_high(self) -> bool {
        self.percent() >= Some(Backlog::HIGH_MEMORY_PERCENT)
    }

    /// Describes the used share, its effects and the remedy. `trims` is whether any topic deletes its processed
    /// messages to free memory.
    #[doc(hidden)]
    pub fn describe(self, trims: bool) -> String {
        let used = self.percent().unwrap_or_default();
        let full = Backlog::FULL_MEMORY_PERCENT;
        let deletion = if trims {
            let from = Backlog::TRIM_MEMORY_PERCENT;
            format!("processed messages are deleted early from {from}%, and ")
        } else {
            String::new()
        };
        format!(
            "{used}% of maxmemory is used; {deletion}publishes can fail from {full}%; raise maxmemory"
        )
    }
}

/// The backlog of one partition of a topic that [rejects](crate::config::WhenFull::Reject) messages when it is full.
///
/// The backlog starts at the oldest message that a consumer has not processed, except for the
/// [catch-up range](crate::guide::retention#the-backlog) of a new or reset consumer. Without a consumer, it is every
/// message, or none with `keep_latest`. Displays as one line with remedies.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct Backlog {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The number of messages.
    pub messages: u64,
    /// Their approximate size in bytes, including external payloads (`claim_check_above`).
    pub bytes: u64,
    /// The used share of `max_backlog` or `max_backlog_bytes`, whichever is higher. Can exceed 100.
    pub percent: u64,
    /// The consumers that are furthest behind. Empty if no consumer stores its progress.
    pub slowest: Vec<String>,
    /// The memory of the partition's server, if it has `maxmemory`.
    pub server_memory: Option<ServerMemory>,
    /// Whether the partition, including its processed messages, has used up the
    /// [reserve](crate::guide::retention#server-memory) that it may fill on a nearly full server.
    pub exceeds_reserve: bool,
    /// Whether the topic has `trim = "none"`, so that processing its messages frees no memory.
    pub keeps_processed: bool,
    /// Whether the partition is full and has rejected a publish by this process.
    pub has_rejected: bool,
    /// Whether a consumer has yet to process messages from before the backlog, so that they cannot be deleted.
    pub(crate) is_catching_up: bool,
}

impl Backlog {
    /// From this share of its limit, a backlog is a problem.
    pub const HIGH_PERCENT: u64 = 80;
    /// From this share of `maxmemory`, the server's memory is a problem.
    pub const HIGH_MEMORY_PERCENT: u64 = 70;
    /// From this share of `maxmemory`, processed messages are deleted before `max_len`.
    pub const TRIM_MEMORY_PERCENT: u64 = 75;
    /// From this share of `maxmemory`, a partition may only fill its reserve.
    pub const FULL_MEMORY_PERCENT: u64 = 80;

    /// Returns the used share of the server's `maxmemory`, if it has that limit.
    pub fn memory_percent(&self) -> Option<u64> {
        self.server_memory?.percent()
    }

    /// Returns `true` if the backlog is less than 1% of the server's used memory, so that it does not explain a full
    /// server.
    #[doc(hidden)]
    pub fn is_negligible(&self) -> bool {
        let is_small = |memory: ServerMemory| self.bytes < memory.used / 100;
        self.server_memory.is_some_and(is_small) && !self.is_catching_up
    }

    /// Returns `true` if health checks warn: from 80% of the backlog limit, or if the server
    /// [is low on memory](Self::is_low_on_memory).
    pub fn is_high(&self) -> bool {
        self.percent >= Self::HIGH_PERCENT || self.is_low_on_memory()
    }

    /// Returns `true` if the server uses 75% of `maxmemory`, and the partition has used up its reserve.
    pub fn is_low_on_memory(&self) -> bool {
        self.exceeds_reserve && self.memory_percent() >= Some(Self::TRIM_MEMORY_PERCENT)
    }

    /// Returns `true` if publishing to the partition fails with [`ErrorKind::TopicFull`].
    pub fn is_full(&self) -> bool {
        self.is_at_limit()
            || self.exceeds_reserve && self.memory_percent() >= Some(Self::FULL_MEMORY_PERCENT)
    }

    /// Returns `true` if the backlog has reached `max_backlog` or `max_backlog_bytes`.
    pub(crate) fn is_at_limit(&self) -> bool {
        self.percent >= 100
    }

    /// Returns the error for a message that does not fit.
    #[cold]
    pub(crate) fn to_error(&self) -> Error {
        Error::new(ErrorKind::TopicFull, "publish", self.to_string())
    }
}

impl fmt::Display for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            topic,
            partition,
            messages,
            bytes,
            percent,
            slowest,
            ..
        } = self;
        let memory = self
            .memory_percent()
            .filter(|_| self.is_low_on_memory() && !self.is_at_limit());
        let limit = if let Some(memory) = memory {
            let full = Self::FULL_MEMORY_PERCENT;
            write!(
                f,
                "the server uses {memory}% of maxmemory, and publishing fails from {full}%; {topic}[{partition}] has "
            )?;
            if self.keeps_processed {
                return f.write_str(
                    "to keep its processed messages because trim is none, so raise maxmemory",
                );
            }
            if self.is_negligible() {
                return write!(
                    f,
                    "a backlog of only {bytes} bytes, so other topics or keys, such as dedupe IDs and state, use \
                     the memory; raise maxmemory (see `streamlane status`)"
                );
            }
            f.write_str("a backlog")?;
            "maxmemory"
        } else {
            write!(f, "the backlog of {topic}[{partition}] is {percent}% full")?;
            "the topic's backlog limit"
        };

        write!(f, " ({messages} messages, {bytes} bytes) and ")?;
        match slowest.join(", ").as_str() {
            "" => f.write_str(
                "no consumer stores its progress; start one, set when_full = \"drop_oldest\" if the topic has only \
                 live readers")?,
            names => write!(
                f,
                "the slowest consumer is {}; let it catch up",
                Escaped(names)
            )?,
        }

        write!(f, ", or raise {limit} (see `streamlane status`)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_server_blames_a_consumer_only_if_its_backlog_matters() {
        for (bytes, blames) in [(0, false), (529, false), (900_000, true)] {
            let backlog = Backlog {
                bytes,
                slowest: vec!["billing".into()],
                server_memory: Some(ServerMemory {
                    used: 90_000_000,
                    limit: Some(100_000_000),
                }),
                exceeds_reserve: true,
                ..Backlog::default()
            };
            assert_eq!(backlog.to_string().contains("billing"), blames, "{backlog}");
        }
    }
}
