//! Tests of the `consumer::leases` module.
//!
//! - `basics`, `lease_lifecycle`, `lease_release`, `static_assignment`: assignment and handover.
//! - `lease_faults`, `rollback`, `fast_restart`: outages, failovers and restarts.

mod basics;
mod fast_restart;
mod lease_faults;
mod lease_lifecycle;
mod lease_release;
mod rollback;
mod static_assignment;
