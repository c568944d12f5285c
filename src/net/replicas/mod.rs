//! Tracks the replicas that are in sync with each primary. A write is acknowledged once they all have it.
//!
//! - `report` parses the replication state of a server, and `listing` decides which of its clients are replicas.
//! - `membership` decides which replicas join and leave, without I/O.
//! - `set` shares the result with the connections to one server process.
//! - `registry` finds the set of a new connection.
//! - `peers` checks whether a cluster's primary is cut off from the other primaries.
//! - `wait` repeats a wait and judges its replies, without I/O.
//! - `late_waits` ends a wait whose acknowledgement is held back, at the times that `barrier_schedule` decides.
//! - `named_server` moves all connections when one name has moved to a promoted replica.
//!
//! `server/replica_watch.rs` polls the servers.

mod barrier_schedule;
mod late_waits;
mod listing;
mod membership;
mod named_server;
mod peers;
mod registry;
mod report;
mod set;
mod wait;

pub(super) use self::barrier_schedule::WaitStart;
pub(crate) use self::{
    late_waits::encode_barrier,
    membership::{Evidence, REPLICA_POLL_INTERVAL},
    named_server::NamedServer,
    peers::PeerList,
    registry::ReplicaSets,
    report::ReplicationReport,
    set::{Refusal, ReplicaSet},
    wait::{FIRST_WAIT, Wait, WaitCommand, WaitReply, WaitStep},
};
pub use self::{listing::Replicas, set::ReplicaStatus};
