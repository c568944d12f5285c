//! Assigns a consumer's partitions to its instances.
//!
//! - `leased`: the default strategy, in which instances acquire expiring leases.
//! - `static_range`: the strategy in which the instance index determines a range of partitions.
//! - `assignor`: the consumer's handle to either strategy. `driver` is their shared task.
//! - `mailbox`: callbacks to the consumer, and events from it.
//! - `ownership`: the ownership hash and its public view.
//! - `context`: the consumer and server probes.

mod assignor;
mod context;
mod driver;
mod leased;
mod mailbox;
mod ownership;
mod static_range;

pub use self::ownership::{LeaseState, Member, Ownership};
pub(crate) use self::{
    assignor::Assignor,
    context::AssignmentContext,
    driver::AssignmentCallbacks,
    leased::Lease,
    mailbox::{ReadFault, RebalanceListener},
    ownership::OwnerEntries,
    static_range::{ConflictingWriters, InstanceSlot, StaticAssignor},
};
