//! Tests of the `publisher` module.

mod buffered;
mod claim_check;
mod codecs;
mod dedupe;
mod durability;
mod entry_ids;
mod faults;
mod json;
mod many_topics;
#[cfg(feature = "msgpack")]
mod msgpack;
mod outcomes;
mod partitioning;
mod publisher_contract;
mod publishing;
mod resending;
mod shared;
