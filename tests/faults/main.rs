//! Fault tests: crashes, rebalancing, and changes of the server topology.
//!
//! Every test calls the `serial_guard` of its suite, so that only one suite runs at a time.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::too_many_lines,
    clippy::unwrap_used,
    unreachable_pub
)]

mod crash;
mod rebalance;
mod topology;

#[path = "../support/mod.rs"]
mod support;
#[path = "../support/workload/mod.rs"]
mod workload;
