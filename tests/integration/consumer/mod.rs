//! Tests of the `consumer` module.

mod basics;
mod faults;
mod leases;
mod lifecycle;
mod live;
mod liveness;
mod memory;
mod ordered;
mod polling;
mod queue;
mod rate_limit;
mod reading;
mod rebalance_hooks;
mod sharing;
