//! Deletes old messages, and limits the backlog and memory of topics that keep their unprocessed messages.
//!
//! - `plan`: the rule that decides each cut of processed messages. `forced` decides when a `drop_oldest` topic deletes
//!   others. `trimmer` applies the cuts of both.
//! - `partition`: measures partitions, trims them and grants credit.
//! - `low_watermark`: finds the readers of a partition and their progress, which bounds every deletion.
//! - `usage`: measures partitions and their server, with `sizes`. `memory` has the thresholds of a nearly full server.
//! - `admission`: admits or rejects an append without credit. `renewal` renews credit in the background.
//! - `janitor`: schedules trims and scans. `discovery` scans for the consumers that do not register.
//! - `expiry`: loads age limits, expires dead letters, and decides whether a consumer may delete as it acknowledges.
//! - `payloads`: deletes the external payloads whose entry was deleted.
//! - `sweep`: trims by age. `report_log` logs the result.
//!
//! Several processes can trim one partition. They need no lock, because decisions depend only on server state.

mod admission;
mod discovery;
mod expiry;
mod forced;
mod janitor;
mod low_watermark;
mod memory;
mod partition;
mod payloads;
mod plan;
mod renewal;
mod report_log;
mod sizes;
mod sweep;
mod trimmer;
mod usage;

pub(crate) use self::{
    admission::{FULL_POLL_INTERVAL, admit, admit_delayed, is_at_limit},
    expiry::start_deleting_on_ack,
    janitor::{Check, Janitor, OwnedPartitions},
    renewal::grant_first_credit,
};
#[cfg(feature = "admin")]
pub(crate) use self::{
    forced::deletable_by_age,
    low_watermark::{PartitionReader, read_partitions, readers, slowest},
    payloads::PayloadSweeper,
    plan::expiry_cutoff,
    trimmer::{trim_packed, trim_processed},
    usage::{measure, with_payload_bytes},
};
