//! Assigns a consumer's partitions to its instances, with leases that expire.
//!
//! `renew.lua` decides which instance gets which partition.
//!
//! - `lease`: the state that lanes use to fence their writes.
//! - `driver`: the background task that runs the renewer.
//! - `renewer`: renews and releases leases. `renew` parses the reply.
//! - `rebalance`: turns a renewal into lane starts and stops.
//! - `mailbox`: callbacks to the consumer, and events from it.
//! - `member_list`: remembers the members that a renewal does not list.
//! - `instance_slot`: the range of partitions that a static instance leases.
//! - `faults`: gives up partitions that this instance cannot read.
//! - `local_members`: detects members on this host whose process has exited.
//! - `stamps`: detects members that have been silent for their takeover timeout.
//! - `takeover_delay`: waits for RedisEvents members to finish a released partition.

mod change_poll;
mod client;
mod driver;
mod faults;
#[cfg(fuzzing)]
pub(crate) mod fuzzing;
mod instance_slot;
mod lease;
mod lease_log;
mod live_members;
mod local_members;
mod mailbox;
mod member_list;
mod rebalance;
mod release;
mod renew;
mod renewer;
mod stamps;
mod takeover;
mod takeover_delay;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use self::{
    driver::{AssignmentCallbacks, spawn_renewer},
    instance_slot::InstanceSlot,
    lease::Lease,
    live_members::read_live_members,
    mailbox::{ReadFault, RebalanceListener},
};
