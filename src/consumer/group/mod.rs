//! Work queues, built on Redis consumer groups.
//!
//! Lanes read, deliver and acknowledge entries. An unacknowledged entry stays in its member's
//! pending list. The [`Reclaimer`] claims the pending entries of dead members, and lanes read their
//! own pending entries before new ones.
//!
//! A message to retry waits in a delay queue on the server. When it is due, it moves to the
//! consumer's retry stream, which has its own lane.

mod ack_tracker;
mod acks;
mod checkpoint;
mod delivery_count;
mod discovery;
mod fetch;
mod group_recovery;
mod in_flight;
mod reclaimer;
mod reject;
mod retry_metadata;
mod shared;
mod xclaim;

pub(crate) use self::{
    ack_tracker::AckTracker,
    group_recovery::{GroupCheckpoint, GroupStart, checkpoint_fields, create_group},
    reclaimer::{ReclaimConfig, Reclaimer, is_streamlane_member, member_name},
    retry_metadata::RetryMetadata,
    shared::{GroupContext, GroupKeys, GroupLanes},
};
