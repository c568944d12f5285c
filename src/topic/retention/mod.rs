//! Deletes old messages, and limits the backlog and memory of topics that keep their unprocessed messages.
//!
//! - `janitor`: the only background task that deletes. It also renews credit.
//! - `low_watermark`: finds the readers of a partition and their progress, which bounds every deletion.
//! - `discovery`: scans for the consumers that do not register, and registers them.
//! - `usage`: measures partitions and their server. `memory` has the rules for a nearly full server.
//! - `backlog`: admits or rejects an append, renews credit, and trims by length and memory.
//! - `expiry`: trims by age and acknowledgement, and expires dead letters.
//! - `sweep`: trims one partition by age. `trim_bound` decides how far, and `report_log` logs the result.
//!
//! Every process that uses a topic does all of this. They need no lock, because decisions depend only on server state.

mod backlog;
mod discovery;
mod expiry;
mod janitor;
mod low_watermark;
mod memory;
mod report_log;
mod sweep;
mod trim_bound;
mod usage;

pub(crate) use self::{
    backlog::{FULL_POLL_INTERVAL, admit, admit_delayed, check_room, renew_small, trim_processed},
    expiry::start_deleting_on_ack,
    janitor::{Check, Janitor},
    low_watermark::{PartitionReader, readers, slowest},
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
    usage::measure,
};
