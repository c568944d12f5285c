//! Tests of the `assignment` module.

pub(crate) mod lease_faults;
mod lease_lifecycle;
pub(crate) mod leases;
mod static_assignment;
