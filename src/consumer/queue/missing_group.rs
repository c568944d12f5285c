//! Decides where a missing consumer group is created, and which losses that reveals. Performs no I/O.

use super::checkpoint::GroupStart;
use crate::{
    consumer::{lane::LaneId, partition::GroupCheckpoint},
    net::commands::StreamInfo,
    wire::StreamId,
};

/// The facts about a stream whose group is new or was lost.
#[derive(Clone, Copy, Debug)]
pub(super) struct MissingGroup {
    pub(super) lane: LaneId,
    pub(super) stream: StreamInfo,
    pub(super) checkpoint: Option<GroupCheckpoint>,
    /// The start that the settings select.
    pub(super) start_from: GroupStart,
    /// The partition count at the consumer's last start.
    pub(super) known_partitions: Option<u32>,
    /// Set for a running lane.
    pub(super) last_read: Option<StreamId>,
}

impl MissingGroup {
    /// Returns the start of the group, and its reason for the log. Messages may be redelivered, but are not skipped.
    pub(super) fn start(&self) -> (GroupStart, &'static str) {
        let first = GroupStart::After(StreamId::MIN);
        if let Some(acked) = self.checkpoint.map(GroupCheckpoint::acked_up_to) {
            // A group beyond the end of its stream would skip the next entries.
            if acked > self.stream.last {
                return (first, "at the beginning, because the stream was recreated");
            }
            return (GroupStart::After(acked), "at its last checkpoint");
        }

        let start = match self.lane {
            // The retry stream holds only unprocessed entries.
            LaneId::Retry => first,
            // The partition was added while the consumer was not running, so all its entries are newer than the start.
            LaneId::Partition(p) if self.known_partitions.is_some_and(|known| p >= known) => {
                GroupStart::Beginning
            }
            LaneId::Partition(_) => self.start_from,
        };
        (
            start,
            "according to start_from, because no checkpoint exists",
        )
    }

    /// Returns the furthest position that the group had reached, if the stream was deleted since.
    pub(super) fn position_before_deletion(&self) -> Option<StreamId> {
        let position = self.last_read.max(self.checkpoint.map(|c| c.delivered))?;
        let stream = &self.stream;

        // Unless entries were removed, the stream still has the last entry that was read.
        let is_entry = position > StreamId::MIN && !position.is_time_boundary();
        let is_missing =
            position > stream.last || stream.removed == 0 && stream.first > Some(position);

        // A running lane has lost its group, and the stream is new. The old one may have had unread entries.
        let is_replaced = self.last_read.is_some() && stream.added == 0;
        (is_entry && is_missing || is_replaced).then_some(position)
    }

    /// Returns `true` if a new consumer begins at the oldest entry, but earlier ones were already trimmed.
    pub(super) fn was_trimmed_before(&self, start: GroupStart) -> bool {
        let is_first_start = self.checkpoint.is_none();
        is_first_start && start == GroupStart::After(StreamId::MIN) && self.stream.removed > 0
    }
}

#[cfg(test)]
mod tests {
    use super::{
        GroupStart::{After, Beginning, Tail},
        *,
    };

    fn id(ms: u64) -> StreamId {
        StreamId::new(ms, 0)
    }

    /// Partition 1, whose stream has the entries from 10 to 20.
    fn group() -> MissingGroup {
        MissingGroup {
            lane: LaneId::Partition(1),
            stream: StreamInfo {
                first: Some(id(10)),
                last: id(20),
                added: 11,
                ..StreamInfo::default()
            },
            checkpoint: None,
            start_from: Tail,
            known_partitions: None,
            last_read: None,
        }
    }

    #[test]
    fn group_starts_at_its_checkpoint_or_else_where_it_skips_nothing_new() {
        let partition = LaneId::Partition(1);
        for (lane, known_partitions, checkpoint, expected) in [
            // Without a checkpoint, `start_from` applies only to the partitions of the first start.
            (partition, None, None, Tail),
            (partition, Some(2), None, Tail),
            (partition, Some(1), None, Beginning),
            (LaneId::Retry, None, None, After(id(0))),
            // A checkpoint takes precedence, and its pending entries are redelivered.
            (partition, Some(1), Some((None, 15)), After(id(15))),
            (LaneId::Retry, None, Some((None, 20)), After(id(20))),
            (
                partition,
                None,
                Some((Some(12), 15)),
                After(id(12).before()),
            ),
            (
                partition,
                None,
                Some((Some(12), 30)),
                After(id(12).before()),
            ),
            // The checkpoint belongs to an earlier stream.
            (partition, None, Some((None, 21)), After(id(0))),
        ] {
            let parse =
                |(pending, last): (Option<_>, _)| GroupCheckpoint::new(pending.map(id), id(last));
            let group = MissingGroup {
                lane,
                known_partitions,
                checkpoint: checkpoint.map(parse),
                ..group()
            };
            assert_eq!(group.start().0, expected, "{group:?}");
        }
    }

    #[test]
    fn deletion_is_reported_only_if_trimming_cannot_explain_the_stream() {
        let whole = group().stream;
        let trimmed = StreamInfo {
            removed: 1,
            ..whole
        };
        let new = StreamInfo::default();
        let date = id(30).before();
        for (stream, delivered, last_read, expected) in [
            // The consumer has no progress, or the stream still has it.
            (new, None, None, None),
            (whole, Some(id(10)), Some(id(20)), None),
            // The further of the two positions is after the end.
            (whole, Some(id(21)), Some(id(15)), Some(id(21))),
            (trimmed, Some(id(15)), Some(id(21)), Some(id(21))),
            // The position is before the first entry.
            (whole, Some(id(9)), None, Some(id(9))),
            (trimmed, Some(id(9)), None, None),
            // These positions were never entries.
            (whole, Some(id(0)), None, None),
            (whole, Some(date), None, None),
            (new, Some(id(0)), None, None),
            // A running lane finds a new stream.
            (new, None, Some(id(0)), Some(id(0))),
            (whole, None, Some(id(0)), None),
        ] {
            let group = MissingGroup {
                stream,
                checkpoint: delivered.map(|id| GroupCheckpoint::new(None, id)),
                last_read,
                ..group()
            };
            assert_eq!(group.position_before_deletion(), expected, "{group:?}");
        }
    }

    #[test]
    fn earlier_trimming_is_reported_only_for_a_first_start_at_the_oldest_entry() {
        let checkpoint = Some(GroupCheckpoint::new(None, id(0)));
        for (checkpoint, start, removed, expected) in [
            (None, After(id(0)), 1, true),
            (None, After(id(0)), 0, false),
            (None, Tail, 1, false),
            // The gap check reports these as lost messages.
            (None, Beginning, 1, false),
            (checkpoint, After(id(0)), 1, false),
        ] {
            let mut group = group();
            group.checkpoint = checkpoint;
            group.stream.removed = removed;
            assert_eq!(group.was_trimmed_before(start), expected, "{group:?}");
        }
    }
}
