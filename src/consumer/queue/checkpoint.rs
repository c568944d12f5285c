//! Where a group starts, and the fields that store its checkpoints.

use crate::{
    config::{ResolvedSettings, StartFrom},
    consumer::lane::LaneId,
    wire::{Ordinal, StreamId},
};

/// Where a new group starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupStart {
    /// After the stream's last entry.
    Tail,
    /// After this ID.
    After(StreamId),
    /// At the very beginning. Entries already trimmed count as lost.
    Beginning,
}

impl GroupStart {
    /// Returns the start that `start_from` selects.
    pub(super) fn from_settings(settings: &ResolvedSettings) -> Self {
        match settings.start_from {
            StartFrom::Now => Self::Tail,
            StartFrom::Timestamp(date) => Self::After(StreamId::starting_at(date).before()),
            // Validation refuses the latest messages for a queue.
            StartFrom::Beginning | StartFrom::LatestPerKey => Self::After(StreamId::MIN),
        }
    }

    pub(super) fn text(self) -> String {
        match self {
            Self::Tail => "$".into(),
            Self::After(id) => id.to_string(),
            Self::Beginning => StreamId::MIN.to_string(),
        }
    }
}

/// Returns the metadata fields for a lane's [checkpoint](crate::consumer::partition::GroupCheckpoint) and for the
/// [ordinal](Ordinal) of its last delivered entry.
pub(crate) fn checkpoint_fields(lane: LaneId) -> [String; 2] {
    ["group", Ordinal::FIELD].map(|name| field(lane, name))
}

/// Returns the metadata field that counts the lost messages a member has detected on a lane's
/// stream.
pub(super) fn missed_field(lane: LaneId, member: &str) -> String {
    field(lane, &format!("missed:{member}"))
}

fn field(lane: LaneId, name: &str) -> String {
    match lane {
        LaneId::Retry => format!("retries:{name}"),
        LaneId::Partition(partition) => format!("{partition}:{name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::partition::GroupCheckpoint;

    #[test]
    fn checkpoint_gives_last_fully_acknowledged_id() {
        let id = StreamId::new;
        for (text, finished) in [
            (&b" 0-0"[..], Some(id(0, 0))),
            (b" 5-3", Some(id(5, 3))),
            (b"4-0 5-3", Some(id(4, 0).before())),
            (b"5-3 5-3", Some(id(5, 2))),
            // A group that was moved back can have pending entries after its last delivered ID.
            (b"9-0 5-3", Some(id(5, 3))),
            (b"5-3", None),
            (b"x 5-3", None),
            (b"4-0 ", None),
            (b"", None),
        ] {
            let checkpoint = GroupCheckpoint::parse(text);
            assert_eq!(
                checkpoint.map(GroupCheckpoint::acked_up_to),
                finished,
                "{}",
                text.escape_ascii()
            );
        }
    }
}
