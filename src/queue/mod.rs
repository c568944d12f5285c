//! Work queues, built on Redis consumer groups.
//!
//! Lanes read, deliver and acknowledge entries. An unacknowledged entry stays in its member's
//! pending list. The [`Keeper`] claims the pending entries of dead members, and lanes read their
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

pub(crate) use birth::{Birth, Mark, found, is_gone, mark_fields};
pub(crate) use group::Group;
pub(crate) use keeper::{Keeper, Terms, is_ours, member_of};
pub(crate) use low_water::{Reader, Standing, first_pending, groups, lowest, readers};
pub(crate) use origin::Origin;
pub(crate) use plan::{GroupKeys, GroupPlan, Lanes};
pub(crate) use told::{GroupInfo, MemberInfo, groups_in, members_in};
pub(crate) use trim::{How, Leave, trim, trim_oldest};
