//! Tests of the `assignment` module.

mod fast_restart;
mod lease_faults;
mod lease_lifecycle;
mod lease_release;
mod leases;
mod rollback;
mod static_assignment;
