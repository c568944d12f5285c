//! Describes messages that left a stream before a lane could read them.

use std::{fmt, sync::Arc};

use super::lane_id::LaneId;
use crate::wire::StreamId;

/// Messages that disappeared from a stream before the consumer read them.
///
/// Passed to the [`on_gap`](crate::consumer::ConsumerBuilder::on_gap) hook.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Gap {
    /// The topic.
    pub topic: Arc<str>,
    /// The consumer's name.
    pub consumer: Arc<str>,
    /// The partition, or [`LaneId::Retry`] for the retry stream of a queue.
    pub partition: LaneId,
    /// The last ID read when the gap was detected. If `first` is `None` and `resumes_after` is this ID, the missing
    /// messages can be before it. Otherwise they follow it.
    pub position: StreamId,
    /// The first remaining message after the gap. `None` if there is none, or if the gap was
    /// detected after the consumer had read past it.
    pub first: Option<StreamId>,
    /// The exact number of missing messages, or `None` if unknown.
    pub lost: Option<u64>,
    /// Why the messages are missing.
    pub cause: GapCause,
    /// Reading resumes after this ID. For [`GapCause::Failover`], this is an ID before the lost messages, and
    /// reading resumes from the progress that the new primary has stored.
    pub resumes_after: StreamId,
}

/// The cause of a [`Gap`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum GapCause {
    /// The messages were trimmed or deleted before they were read.
    Removed,
    /// Messages were removed, but possibly all of them had been read: the position has no entry
    /// count to compare with. This does not affect health.
    Uncounted,
    /// The server lost its most recent messages, for example in a failover or a restore. The
    /// remaining messages were already processed and are not redelivered.
    TailLost,
    /// The stream was deleted or flushed and then recreated. It is read from the beginning, except
    /// for entries that were already read.
    Recreated,
    /// The consumer group was ahead of a queue's retry stream, which is therefore read from the beginning.
    Ahead,
    /// After a failover or restart, Redis lacks messages that this consumer had read. Later messages may have been
    /// lost unread. All messages that the new primary holds are delivered, some of them again.
    Failover,
}

impl Gap {
    /// Returns whether messages that were read may be gone too.
    pub(crate) fn is_rollback(&self) -> bool {
        !matches!(self.cause, GapCause::Removed | GapCause::Uncounted)
    }

    /// Merges this gap with one that was detected later. A possible loss does not hide a certain one.
    pub(crate) fn merge(self, other: Self) -> Self {
        let sum = self.lost.zip(other.lost);
        let cause = match other.cause {
            GapCause::Uncounted => self.cause,
            cause => cause,
        };

        Self {
            cause,
            lost: sum.map(|(one, more)| one + more),
            position: self.position,
            ..other
        }
    }
}

impl fmt::Display for Gap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position, .. } = self;
        match self.lost {
            Some(1) => f.write_str("1 message")?,
            Some(n) => write!(f, "{n} messages")?,
            None => f.write_str("an unknown number of messages")?,
        }

        let (are, were, they) = match self.lost {
            Some(1) => ("is", "was", "it"),
            _ => ("are", "were", "they"),
        };
        match self.cause {
            // The consumer may have read past the gap.
            GapCause::Removed if self.first.is_none() && self.resumes_after == *position => {
                write!(f, " {were} trimmed or deleted before {they} {were} read")?;
            }
            GapCause::Removed => write!(
                f,
                " after {position} {were} trimmed or deleted before {they} {were} read"
            )?,
            GapCause::Uncounted => write!(
                f,
                " after {position} {were} trimmed or deleted, and may or may not have been read"
            )?,
            GapCause::TailLost => write!(
                f,
                " {are} missing: the server lost the end of the stream, which had been read up \
                 to {position}"
            )?,
            GapCause::Recreated => write!(
                f,
                " may be missing: the stream was deleted and recreated after being read up \
                 to {position}"
            )?,
            GapCause::Failover => {
                return write!(
                    f,
                    " {were} lost in a failover or restart of Redis, after {} and including {position}",
                    self.resumes_after
                );
            }
            GapCause::Ahead => write!(
                f,
                " may be missing: the stored position {position} was ahead of the stream"
            )?,
        }

        match self.first {
            Some(first) => write!(f, "; the first message after the gap is {first}"),
            None => write!(f, "; reading resumes after {}", self.resumes_after),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_keeps_the_cause_of_a_certain_loss() {
        use GapCause::{Recreated, Removed, Uncounted};
        let gap = |cause| Gap {
            topic: "t".into(),
            consumer: "c".into(),
            partition: LaneId::Partition(0),
            position: StreamId::MIN,
            first: None,
            lost: None,
            cause,
            resumes_after: StreamId::MIN,
        };

        for (earlier, later, merged) in [
            (Removed, Uncounted, Removed),
            (Uncounted, Removed, Removed),
            (Uncounted, Uncounted, Uncounted),
            (Removed, Recreated, Recreated),
        ] {
            assert_eq!(gap(earlier).merge(gap(later)), gap(merged));
        }
    }
}
