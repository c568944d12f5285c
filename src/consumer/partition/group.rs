//! What a queue knows about its consumer group on one stream.

use std::fmt;

use crate::{metrics::gap::Gap, wire::StreamId};

#[derive(Debug, Default)]
pub(crate) struct GroupState {
    /// The latest checkpoint, from which a lost group is restored.
    pub(crate) checkpoint: Option<GroupCheckpoint>,
    /// The number of lost messages that were already reported.
    pub(crate) reported_losses: u64,
    /// A deletion of the stream that was logged, and not passed to the `on_gap` hook yet.
    pub(crate) deletion: Option<Box<Gap>>,
}

impl GroupState {
    /// Records a checkpoint and the total number of lost messages. Returns the number of new losses.
    pub(crate) fn record_checkpoint(
        &mut self,
        checkpoint: GroupCheckpoint,
        total_lost: u64,
    ) -> u64 {
        self.checkpoint = Some(checkpoint);
        let lost = total_lost.saturating_sub(self.reported_losses);
        self.reported_losses += lost;
        lost
    }

    /// Moves the checkpoint back to `id`, so that a recreated group does not start later.
    pub(crate) fn limit_checkpoint(&mut self, id: StreamId) {
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.delivered = checkpoint.delivered.min(id);
        }
    }

    /// Returns the last known number of pending entries.
    pub(crate) fn pending(&self) -> Option<u64> {
        self.checkpoint.map(|checkpoint| checkpoint.pending_count)
    }

    /// Updates the number of pending entries with a sampled value.
    pub(crate) fn set_pending(&mut self, count: u64) {
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.pending_count = count;
        }
    }
}

/// A checkpoint of a group's progress on one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupCheckpoint {
    /// The number of pending entries. Not persisted.
    pub(crate) pending_count: u64,
    /// The oldest pending entry.
    pub(crate) first_pending: Option<StreamId>,
    /// The group's last delivered ID.
    pub(crate) delivered: StreamId,
}

impl GroupCheckpoint {
    /// Parses the format written by `checkpoint.lua`.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let blank = text.iter().position(|b| *b == b' ')?;
        let pending = &text[..blank];
        let delivered = &text[blank + 1..];
        let first_pending = match pending {
            b"" => None,
            id => Some(StreamId::parse(id)?),
        };
        Some(Self::new(first_pending, StreamId::parse(delivered)?))
    }

    pub(crate) fn new(first_pending: Option<StreamId>, delivered: StreamId) -> Self {
        Self {
            pending_count: 0,
            first_pending,
            delivered,
        }
    }

    /// Returns the stored form.
    pub(crate) fn encode(self) -> String {
        let pending = self.first_pending.map(|id| id.to_string());
        format!("{} {}", pending.unwrap_or_default(), self.delivered)
    }

    /// Returns the ID up to which all entries are acknowledged.
    pub(crate) fn acked_up_to(self) -> StreamId {
        match self.first_pending {
            Some(first) if first <= self.delivered => first.before(),
            _ => self.delivered,
        }
    }
}

impl fmt::Display for GroupCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first_pending {
            Some(first) => write!(f, "first_pending={first} last_delivered={}", self.delivered),
            None => write!(f, "first_pending=none last_delivered={}", self.delivered),
        }
    }
}
