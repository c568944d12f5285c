//! Clusters, Sentinel and failovers.

mod cluster;
mod cluster_faults;
mod discovery;
mod failover;
mod lost_history;
mod planned_failover;
mod primary_switch;
#[cfg(feature = "tls")]
mod random_faults;
mod spread;
mod unclean_failover;

use crate::workload::slots::Slot;

/// These tests mostly wait, so only the number of test threads limits them.
const MAX_PARALLEL_TESTS: usize = usize::MAX;

fn serial_guard() -> Slot {
    Slot::acquire(module_path!(), MAX_PARALLEL_TESTS)
}
