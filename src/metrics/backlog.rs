//! The measured backlog of a partition.

use std::fmt;

use crate::{
    base::Escaped,
    error::{Error, ErrorKind},
};

/// The backlog of one partition of a topic that [rejects](crate::config::WhenFull::Reject) messages when it is full.
///
/// The backlog starts at the oldest message that a consumer has not processed. Displays as one line with remedies.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct Backlog {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The number of messages.
    pub messages: u64,
    /// Their approximate size in bytes, without claim-check bodies.
    pub bytes: u64,
    /// The used share of `max_backlog` or `max_backlog_bytes`, whichever is higher. Can exceed 100.
    pub percent: u64,
    /// The consumers that are furthest behind. Empty if no consumer stores its progress.
    pub slowest: Vec<String>,
    /// The used share of the server's `maxmemory`, if it has that limit.
    pub memory_percent: Option<u64>,
    /// Whether the partition, including its processed messages, has used up the
    /// [reserve](crate::guide::retention#server-memory) that it may fill on a nearly full server.
    pub exceeds_reserve: bool,
    /// Whether the topic has `trim = "none"`, so that processing its messages frees no memory.
    pub keeps_processed: bool,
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

    /// Returns `true` if health checks warn: from 80% of the backlog limit, or if the server
    /// [is low on memory](Self::is_low_on_memory).
    pub fn is_high(&self) -> bool {
        self.percent >= Self::HIGH_PERCENT || self.is_low_on_memory()
    }

    /// Returns `true` if the server uses 75% of `maxmemory`, and the partition has used up its reserve.
    pub fn is_low_on_memory(&self) -> bool {
        self.exceeds_reserve && self.memory_percent >= Some(Self::TRIM_MEMORY_PERCENT)
    }

    /// Returns `true` if publishing to the partition fails with [`ErrorKind::TopicFull`].
    pub fn is_full(&self) -> bool {
        self.is_at_limit()
            || self.exceeds_reserve && self.memory_percent >= Some(Self::FULL_MEMORY_PERCENT)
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
            .memory_percent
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
            if *messages == 0 {
                return f.write_str("no backlog, so raise maxmemory");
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
    fn full_server_blames_a_consumer_only_if_it_has_a_backlog() {
        for (messages, blames) in [(0, false), (1, true)] {
            let backlog = Backlog {
                messages,
                slowest: vec!["billing".into()],
                memory_percent: Some(90),
                exceeds_reserve: true,
                ..Backlog::default()
            };
            assert_eq!(backlog.to_string().contains("billing"), blames, "{backlog}");
        }
    }
}
