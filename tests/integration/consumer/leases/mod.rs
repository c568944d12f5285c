//! Tests of the `consumer::leases` module.

mod basics;
mod fast_restart;
mod lease_faults;
mod lease_lifecycle;
mod lease_release;
mod rollback;
mod static_assignment;
