//! The default wait for the replicas in sync. The failovers are in `tests/faults/topology/replicas_in_sync`.
//!
//! The only replica of a primary stays in sync for 30 s while its link is stalled. The tests end their stalls sooner.

mod backlog;
mod cluster;
mod fixtures;
mod follower;
mod late_waits;
mod membership;
mod refusals;
mod shared_connection;
mod stalled_link;
mod writes;

const TOPIC: &str = "t";
