//! Partition assignment, by leases or by static instance index.

mod claims;
mod contest;
mod desk;
mod faults;
mod fixed;
mod grace;
mod holding;
mod lease;
mod map;
mod register;
mod renewal;
mod renewer;
mod roll;
mod script;
mod share;
mod terms;

pub(crate) use claims::Assignor;
pub(crate) use contest::ConflictingWriters;
pub(crate) use desk::{Mailbox, RebalanceListener};
pub(crate) use faults::ReadFault;
pub(crate) use fixed::InstanceSlot;
pub(crate) use lease::Lease;
pub use map::{LeaseState, Member, Ownership};
pub(crate) use roll::{ConflictConfig, StaticAssignor};
pub(crate) use script::owner_of;
pub(crate) use terms::AssignmentConfig;
