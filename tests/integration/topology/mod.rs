//! Tests of the `topology` module.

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
