//! Tests of the `admin` module.
//!
//! `topics`, `consumers`, `dead_letters`, `reset`, `tail` and `trim` test those operations.
//! `inspection` and `payload_inspection` read entries. `cancellation`, `large_topic` and
//! `server_load` test long operations and their cost. `stored_progress` tests which counters give a lag.

mod cancellation;
mod consumers;
mod dead_letters;
mod inspection;
#[cfg(feature = "slow-tests")]
mod large_topic;
mod payload_inspection;
mod reset;
mod server_load;
mod stored_progress;
mod tail;
mod topics;
mod trim;
