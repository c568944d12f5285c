//! Retention by age: deletes expired messages unless a consumer has yet to read them.
//!
//! A short-lived lock key elects one trimming process per topic. Two concurrent trimmers are
//! harmless, because decisions depend only on server state. One thread serves all topics of a
//! client and also expires dead letters.
//!
//! - `low_watermark`: finds the readers of a partition and their progress.
//! - `trim_bound`: decides whether unread messages are still protected.
//! - `sweep`: trims one partition. `report_log` logs the result.
//! - `trimmer`: the service that schedules consumer scans and sweeps.

mod low_watermark;
mod report_log;
mod sweep;
mod trim_bound;
mod trimmer;

pub use self::sweep::RetentionReport;
pub(crate) use self::{
    low_watermark::{LowWatermark, PartitionReader, low_watermark, readers, slowest},
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
    trimmer::Trimmer,
};
