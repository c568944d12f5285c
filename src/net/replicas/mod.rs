//! Tracks the replicas that are in sync with each primary. A write is acknowledged once they all have it.
//!
//! - `report` parses the replication state of a server.
//! - `membership` decides which replicas join and leave, without I/O.
//! - `set` shares the result with the connections to one server process.
//! - `registry` finds the set of a new connection.
//!
//! `services/replica_watch.rs` polls the servers.

mod membership;
mod registry;
mod report;
mod set;

pub use self::set::ReplicaStatus;
pub(crate) use self::{
    membership::{Evidence, REPLICA_POLL_INTERVAL},
    registry::ReplicaSets,
    report::ReplicationReport,
    set::{Refusal, ReplicaSet},
};
