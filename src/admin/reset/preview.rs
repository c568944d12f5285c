//! The result of a reset dry run.

use std::{cmp::Ordering, fmt};

use super::ResetTo;
use crate::{
    base::{Escaped, clock::DisplayTime},
    wire::StreamId,
};

/// The expected effect of a [`Reset`](crate::admin::reset::Reset). Displays as one line per partition.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct ResetPreview {
    /// The topic.
    pub topic: String,
    /// The consumer to reset.
    pub consumer: String,
    /// The reset target.
    pub to: ResetTo,
    /// Whether a [transactional handler](crate::guide::state#transactional-handlers) has processed these partitions. A reset does not
    /// change its state.
    pub is_transactional: bool,
    /// The unreplayed dead letters of a transactional consumer, and 0 for other consumers. A message that is both
    /// reprocessed and replayed takes effect twice. Includes the replayed ones if they are too many to count.
    pub dead_letters: u64,
    /// The replays that a transactional consumer has yet to process, and 0 for other consumers.
    pub replays: u64,
    /// The affected partitions, in ascending order.
    pub partitions: Vec<PartitionPreview>,
}

/// The expected effect of a reset on one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionPreview {
    /// The partition number.
    pub partition: u32,
    /// The stored position, or `None` if it is missing or invalid.
    pub current: Option<StreamId>,
    /// The position that the reset moves from. This is an assumed position if none is stored, or if the stored one
    /// is beyond the end of the stream.
    pub from: StreamId,
    /// The new position. The consumer resumes after this ID.
    pub target: StreamId,
    /// The number of entries that would be reprocessed (if `target` is before `from`) or skipped.
    pub entries: u64,
    /// Whether `entries` is exact rather than a lower bound.
    pub exact: bool,
    /// The ID of the oldest entry in the stream.
    pub oldest: Option<StreamId>,
    /// The ID of the newest entry in the stream.
    pub newest: Option<StreamId>,
    /// The stream length.
    pub length: u64,
    /// Whether entries after the target may be missing: the target precedes the oldest entry, and
    /// entries were trimmed or deleted.
    pub target_trimmed: bool,
    /// The number of pending entries, for a consumer group. If nonzero, the reset requires
    /// [`keep_pending`](crate::admin::reset::Reset::keep_pending) or
    /// [`drop_pending`](crate::admin::reset::Reset::drop_pending).
    pub pending: Option<u64>,
    /// The lease holder or a live group member, as `<instance>|<pod>`. If set, the reset requires
    /// [`force`](crate::admin::reset::Reset::force).
    pub owner: Option<String>,
    /// The ID of the first message after the target.
    pub(super) next: Option<StreamId>,
}

impl ResetPreview {
    /// Returns the total number of entries to reprocess. This is a lower bound if any count is
    /// inexact.
    pub fn total_to_reprocess(&self) -> u64 {
        self.total(|p| p.target < p.from)
    }

    /// Returns the total number of entries to skip. This is a lower bound if any count is inexact.
    pub fn total_to_skip(&self) -> u64 {
        self.total(|p| p.target > p.from)
    }

    /// Returns `true` if entries after the target may be missing in any partition.
    pub fn any_target_trimmed(&self) -> bool {
        self.partitions.iter().any(|p| p.target_trimmed)
    }

    fn total(&self, select: impl Fn(&&PartitionPreview) -> bool) -> u64 {
        let matching = self.partitions.iter().filter(select);
        matching.map(|p| p.entries).sum()
    }
}

impl fmt::Display for ResetPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "reset {} / {}", self.topic, self.consumer)?;
        if let ResetTo::Date(time) = self.to {
            write!(f, "  from {}", DisplayTime(time))?;
        }

        for p in &self.partitions {
            write!(f, "\n{p}")?;
        }

        if self.is_transactional && self.partitions.iter().any(|p| p.target < p.from) {
            f.write_str(
                "\nWarning: the consumer is transactional. Its state would count each reprocessed message \
                 twice, and the outputs would be published again. To rebuild the state, also delete its tables",
            )?;

            for (count, kind) in [
                (self.dead_letters, "dead letter"),
                (self.replays, "waiting replay"),
            ] {
                if count > 0 {
                    write!(
                        f,
                        "\nWarning: the consumer has {count} {kind}(s). A message that is both reprocessed and \
                         replayed counts twice; see \"Rebuild state\" in the guide"
                    )?;
                }
            }
        } else if self.is_transactional {
            f.write_str(
                "\nNote: the consumer is transactional. The reset does not change its state",
            )?;
        }

        if self.any_target_trimmed() {
            f.write_str(
                "\nWarning: the history is incomplete. Trimmed messages cannot be replayed, so state \
                 that is rebuilt from this reset will be wrong",
            )?;
        }

        for p in &self.partitions {
            if let Some(owner) = &p.owner {
                let n = p.partition;
                write!(
                    f,
                    "\nWarning: partition {n} has a live owner, {}",
                    Escaped(owner)
                )?;
            }
        }

        Ok(())
    }
}

impl fmt::Display for PartitionPreview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "  p{}  current ", self.partition)?;
        match self.current {
            Some(id) => write!(f, "{id}")?,
            None => write!(f, "(none, assuming {})", self.from)?,
        }

        let at_least = if self.exact { "" } else { "at least " };
        let target = self.target;
        let entries = self.entries;
        let length = self.length;
        write!(f, " -> {target}  ")?;
        match target.cmp(&self.from) {
            Ordering::Equal => f.write_str("unchanged")?,
            Ordering::Less => write!(f, "rewind {at_least}{entries} of {length}")?,
            Ordering::Greater => write!(f, "skip {at_least}{entries} of {length}")?,
        }

        f.write_str("  oldest ")?;
        match self.oldest {
            Some(id) => write!(f, "{id}")?,
            None => f.write_str("(empty)")?,
        }

        if let Some(pending) = self.pending {
            write!(f, "  pending {pending}")?;
        }
        if self.target_trimmed {
            f.write_str("  (target precedes the oldest entry; earlier entries were trimmed)")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::clock::parse_timestamp;

    #[test]
    fn preview_displays_one_line_per_partition() {
        let id = |ms| StreamId::new(ms, 0);
        let first = PartitionPreview {
            partition: 0,
            current: Some(id(90)),
            target: id(30),
            from: id(90),
            entries: 250_000,
            exact: false,
            oldest: Some(id(40)),
            newest: Some(id(90)),
            length: 400_000,
            target_trimmed: true,
            pending: None,
            owner: Some("1b3a|svc-0".into()),
            next: Some(id(40)),
        };

        let second = PartitionPreview {
            partition: 1,
            current: None,
            from: StreamId::MIN,
            entries: 2,
            exact: true,
            target_trimmed: false,
            owner: None,
            ..first.clone()
        };
        let third = PartitionPreview {
            partition: 2,
            current: Some(id(30)),
            from: id(30),
            entries: 0,
            oldest: None,
            length: 0,
            pending: Some(5),
            ..second.clone()
        };
        let preview = ResetPreview {
            topic: "orders".into(),
            consumer: "billing".into(),
            to: ResetTo::Date(parse_timestamp("2026-01-31T08:00:00Z").unwrap()),
            is_transactional: false,
            dead_letters: 0,
            replays: 0,
            partitions: vec![first, second, third],
        };

        assert_eq!(
            preview.to_string(),
            "reset orders / billing  from 2026-01-31T08:00:00.000Z\n\
             \x20 p0  current 90-0 -> 30-0  rewind at least 250000 of 400000  oldest 40-0  (target precedes \
             the oldest entry; earlier entries were trimmed)\n\
             \x20 p1  current (none, assuming 0-0) -> 30-0  skip 2 of 400000  oldest 40-0\n\
             \x20 p2  current 30-0 -> 30-0  unchanged  oldest (empty)  pending 5\n\
             Warning: the history is incomplete. Trimmed messages cannot be replayed, so state that \
             is rebuilt from this reset will be wrong\n\
             Warning: partition 0 has a live owner, 1b3a|svc-0"
        );
        assert_eq!(preview.total_to_reprocess(), 250_000);
        assert_eq!(
            (preview.total_to_skip(), preview.any_target_trimmed()),
            (2, true)
        );
    }
}
