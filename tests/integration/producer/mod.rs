//! Tests of the `producer` module.

mod buffered;
mod claim_check;
mod dedupe;
mod durability;
mod entry_ids;
mod faults;
mod json;
mod outcomes;
mod partitioning;
mod publisher_contract;
mod publishing;
mod shared;
