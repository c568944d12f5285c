//! Crash tests: killing processes or servers must lose no messages, cause only bounded duplicates,
//! and be followed by prompt recovery.
//!
//! Each test starts its own servers (`STREAMLANE_TEST_SERVER` selects the binary) and prints its
//! random seed.
//!
//! - `consumer_kills`, `shutdown`, `dead_letters`, `poison_messages`: killed ordered consumers.
//! - `queues`, `soak`: killed and frozen members of a queue.
//! - `publishers`: publish outcomes, for each API in `publish_apis`.
//! - `delays`, `forwarder`, `idempotency`: killed processes that use these features.
//! - `server_kills`: a consumer that outlives its server.
//! - `lossless`: back pressure in a pipeline.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `STREAMLANE_CRASH_KILLS` | process kills per test | 5 to 20 |
//! | `STREAMLANE_CRASH_OUTAGES` | server kills or network faults per test | 3 to 12 |
//! | `STREAMLANE_LOAD_FACTOR` | multiplies the publish rate | 1 |
//! | `STREAMLANE_SOAK_SECONDS` | minimum duration of the soak test | 4 |
//! | `STREAMLANE_SEED` | random seed, to reproduce a run | current time, or 1 in `.ci/test` |
//!
//! A kill takes about 0.5 s and an outage about 3 s. For a long run:
//!
//! ```sh
//! STREAMLANE_CRASH_KILLS=2000 STREAMLANE_CRASH_OUTAGES=500 cargo test --test faults crash:: -- --nocapture
//! ```

mod consumer_kills;
mod dead_letters;
mod delays;
mod forwarder;
mod idempotency;
mod lossless;
mod poison_messages;
mod publish_apis;
mod publishers;
mod queues;
mod server_kills;
mod shutdown;
mod soak;

use crate::workload::slots::Slot;

const PARTITIONS: u32 = 4;
const MAX_PARALLEL_TESTS: usize = 4;

fn serial_guard() -> Slot {
    Slot::acquire(module_path!(), MAX_PARALLEL_TESTS)
}
