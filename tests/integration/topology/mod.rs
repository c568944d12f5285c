//! Tests of the `topology` module.

mod cluster;
mod cluster_faults;
mod failover;
mod primary_switch;
