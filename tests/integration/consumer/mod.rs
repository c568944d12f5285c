//! Tests of the `consumer` module.

mod basics;
mod faults;
pub(crate) mod group;
mod lifecycle;
mod liveness;
mod memory;
pub(crate) mod ordered;
mod reading;
