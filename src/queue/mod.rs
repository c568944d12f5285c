//! Work queues, built on Redis consumer groups.
//!
//! Lanes read, deliver and acknowledge entries. An unacknowledged entry stays in its member's
//! pending list. The [`Reclaimer`] claims the pending entries of dead members, and lanes read their
//! own pending entries before new ones.
//!
//! A message to retry waits in a delay queue on the server. When it is due, it moves to the
//! consumer's retry stream, which has its own lane.

mod acks;
mod birth;
mod delivery_count;
mod discovery;
mod group;
mod hand;
mod keeper;
mod look;
mod low_water;
mod origin;
mod plan;
mod reading;
mod scripts;
mod successor;
mod take;
mod told;
mod trim;

pub(crate) use birth::{
    GroupCheckpoint, GroupStart, checkpoint_fields, create_group, is_group_missing,
};
pub(crate) use group::AckTracker;
pub(crate) use keeper::{ReclaimConfig, Reclaimer, is_streamlane_member, member_name};
pub(crate) use low_water::{
    PartitionReader, ReaderProgress, first_pending, groups, readers, slowest,
};
pub(crate) use origin::RetryMetadata;
pub(crate) use plan::{GroupContext, GroupKeys, GroupLanes};
pub(crate) use told::{GroupInfo, MemberInfo, parse_groups, parse_members};
pub(crate) use trim::{TrimOptions, TrimStrategy, trim, trim_oldest};
