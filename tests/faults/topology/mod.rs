//! Clusters, Sentinel and failovers.
//!
//! - `clean_stop`, `cluster`, `cluster_faults`, `spread`: Redis Cluster.
//! - `demotion`: failovers between a consumer's write and its `WAIT`.
//! - `discovery`, `primary_switch`: finding and following the primary.
//! - `failover`, `planned_failover`: failovers that keep all writes.
//! - `lost_history`, `unclean_failover`: failovers that lose writes.
//! - `request_outcomes`: what the callers of a transactional handler learn, compared with its ledger.
//! - `random_faults`: random faults in each kind of deployment.
//! - `replicas_in_sync`: the default wait for replicas, during failovers and replica outages.

mod clean_stop;
mod cluster;
mod cluster_faults;
mod demotion;
mod discovery;
mod failover;
mod lost_history;
mod planned_failover;
mod primary_switch;
#[cfg(feature = "tls")]
mod random_faults;
mod replicas_in_sync;
mod request_outcomes;
mod spread;
mod unclean_failover;

use crate::workload::slots::Slot;

/// These tests mostly wait, but each runs several servers.
const MAX_PARALLEL_TESTS: usize = 8;

fn serial_guard() -> Slot {
    Slot::acquire(module_path!(), MAX_PARALLEL_TESTS)
}
