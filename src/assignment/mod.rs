//! Assigns a consumer's partitions to its instances.
//!
//! - `leased`: instances acquire expiring leases. `driver` is the task that renews them.
//! - `instance_slot`: the range of partitions that a static instance leases.
//! - `mailbox`: callbacks to the consumer, and events from it.
//! - `ownership`: the ownership hash and its public view.

mod driver;
mod instance_slot;
mod leased;
mod mailbox;
mod ownership;

pub use self::ownership::{LeaseState, Member, Ownership};
pub(crate) use self::{
    driver::{AssignmentCallbacks, spawn_renewer},
    instance_slot::InstanceSlot,
    leased::Lease,
    mailbox::{ReadFault, RebalanceListener},
    ownership::{OwnerEntries, Ranges},
};
