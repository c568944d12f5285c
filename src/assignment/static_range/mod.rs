//! Static assignment: each instance owns a range of partitions determined by its index.
//!
//! - `instance_slot`: resolves the index and computes the range.
//! - `heartbeat`: starts lanes, sends heartbeats and logs misconfiguration.
//! - `state`: tracks the held partitions. `owner_store` writes them to Redis.
//! - `conflict`: decides which instance yields a partition that two of them process.

mod conflict;
mod heartbeat;
mod instance_slot;
mod owner_store;
mod state;

pub(crate) use self::{
    conflict::ConflictingWriters, heartbeat::StaticAssignor, instance_slot::InstanceSlot,
};
