//! Deletes old messages, and limits the backlog of topics that keep their unprocessed messages.
//!
//! - `backlog`: measures a backlog, and admits or rejects an append.
//! - `keeper`: the background part of that, which also trims processed messages by length.
//!
//! The other modules trim by age. A short-lived lock key elects one trimming process per topic. Two
//! concurrent trimmers are harmless, because decisions depend only on server state. One thread
//! serves all topics of a client and also expires dead letters.
//!
//! - `low_watermark`: finds the readers of a partition and their progress.
//! - `trim_bound`: decides whether unread messages are still protected.
//! - `sweep`: trims one partition. `report_log` logs the result.
//! - `trimmer`: the service that schedules consumer scans and sweeps.

mod backlog;
mod keeper;
mod low_watermark;
mod report_log;
mod sweep;
mod trim_bound;
mod trimmer;

pub(crate) use self::{
    backlog::{FULL_POLL_INTERVAL, Holders, admit, measure, renew_small, trim_processed},
    keeper::BacklogKeeper,
    low_watermark::{LowWatermark, PartitionReader, low_watermark, readers, slowest},
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
    trimmer::Trimmer,
};
