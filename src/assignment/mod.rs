//! Partition assignment, by leases or by static instance index.

mod assignor;
mod config;
mod conflict;
mod faults;
mod grace;
mod lease;
mod mailbox;
mod map;
mod owner_store;
mod range_assignor;
mod rebalance;
mod renewal;
mod renewer;
mod static_heartbeat;
mod static_state;
#[cfg(all(test, not(loom)))]
mod tests;

pub use self::map::{LeaseState, Member, Ownership};
pub(crate) use self::{
    assignor::Assignor,
    config::AssignmentConfig,
    conflict::ConflictingWriters,
    faults::ReadFault,
    fence::Fence,
    lease::Lease,
    mailbox::RebalanceListener,
    range_assignor::InstanceSlot,
    static_heartbeat::{ConflictConfig, StaticAssignor},
};
use crate::runtime::fence;
