//! Tests of the `consumer::leases` module.
//!
//! - `basics`, `handover`, `lease_lifecycle`, `lease_release`, `shares`, `static_assignment`: assignment and handover.
//! - `lease_faults`, `rollback`, `fast_restart`: outages, failovers and restarts.
//! - `fencing`: the defences against two owners of a partition.

mod basics;
mod fast_restart;
mod fencing;
mod handover;
mod lease_faults;
mod lease_lifecycle;
mod lease_release;
mod rollback;
mod shares;
mod static_assignment;
