//! The consumer builder and the handle to a running consumer.

mod builder;
mod drain;
mod group;
pub(crate) mod handle;
pub(crate) mod lane;
mod lane_set;
mod name_guard;
mod ordered;
mod startup;
mod state;
mod supervisor;

pub use self::{
    builder::{ConsumerBuilder, HasHandler, NoHandler},
    handle::ShutdownReport,
    lane::{Gap, GapCause},
};
pub(crate) use self::{
    group::{
        GroupCheckpoint, GroupStart, RetryMetadata, checkpoint_fields, create_group,
        is_streamlane_member,
    },
    lane::RETRIES,
};
pub use crate::{
    assignment::{LeaseState, Member, Ownership},
    metrics::lane_stats::LaneState,
    position::Position,
};
