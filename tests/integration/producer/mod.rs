//! Tests of the `producer` module.

mod buffered;
pub(crate) mod claim_check;
mod dedupe;
mod entry_ids;
mod faults;
mod json;
mod outcomes;
mod partitioning;
pub(crate) mod publisher_contract;
pub(crate) mod publishing;
mod shared;
