//! Rebalancing between processes that join, leave, crash or freeze. Each partition must have one
//! owner at a time, no message may be lost, and stale owners must be fenced.
//!
//! Each test starts its own server (`STREAMLANE_TEST_SERVER` selects the binary) and prints its
//! random seed. The interoperability test needs
//! python3 and a server with `HEXPIRE`.
//!
//! - Tests: `handover`, `churn`, `races`, `static_assignment` and `interop`.
//! - Fixture: `fleet` runs the processes, `leases` reads their leases and `aof` their past writes.
//! - Checks: `exclusive_ownership` and `allowed_duplicates`.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `STREAMLANE_CLUSTER_STEPS` | number of random membership changes, after seven fixed ones | 8 |
//! | `STREAMLANE_LOAD_FACTOR` | multiplies the publish rate | 1 |
//! | `STREAMLANE_SEED` | random seed, to reproduce a run | current time, or 1 in `.ci/test` |

mod allowed_duplicates;
mod aof;
mod churn;
mod exclusive_ownership;
mod fleet;
mod handover;
mod interop;
mod leases;
mod races;
mod static_assignment;

use crate::workload::slots::Slot;

const PARTITIONS: u32 = 8;
const MAX_PARALLEL_TESTS: usize = 2;

fn serial_guard() -> Slot {
    Slot::acquire(module_path!(), MAX_PARALLEL_TESTS)
}
