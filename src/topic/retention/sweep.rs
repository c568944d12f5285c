//! Trims one partition by age, for the janitor and on request. `plan` and `forced` decide the cuts.

use std::{collections::BTreeSet, time::Duration};

use super::{
    forced::forced_cuts,
    low_watermark::{read_topic, slowest},
    plan::{Cut, Reason, age_cut},
    trimmer::Trimmer,
};
use crate::{
    error::Result,
    metrics::PartitionTrims,
    net::{Connection, commands},
    topic::{RetentionLimits, require_time_ids},
    wire::{Keys, PartitionStream, StreamId},
};

/// The result of applying retention to one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct RetentionReport {
    /// The partition.
    pub(crate) partition: u32,
    /// How many messages were deleted.
    pub(crate) trimmed: u64,
    /// How many of the deleted messages a consumer had not read.
    pub(crate) unread: u64,
    /// How many messages remain.
    pub(crate) length: u64,
    /// The ID up to which all consumers have processed; `None` if none stores its progress.
    pub(crate) low_watermark: Option<StreamId>,
    /// The slowest consumers, if they had unread expired messages; otherwise empty.
    pub(crate) held_by: Vec<String>,
    /// Whether `clamp_release_threshold` was reached, so that unread messages were not protected.
    pub(crate) released: bool,
}

/// A stream that is being trimmed.
pub(crate) struct TrimJob<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) keys: &'a Keys,
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) stream: &'a [u8],
    /// Consumers that have position keys but may not be registered.
    pub(crate) unregistered: &'a BTreeSet<String>,
    pub(crate) counts: &'a PartitionTrims,
    /// The timeout of one request.
    pub(crate) timeout: Duration,
    /// Called between steps; returns whether to continue.
    pub(crate) should_continue: &'a mut dyn FnMut(u64) -> bool,
}

/// Deletes the messages before `cutoff`. After an error, some entries may have been deleted.
pub(crate) fn sweep(
    job: &mut TrimJob<'_>,
    limits: &RetentionLimits,
    cutoff: StreamId,
) -> Result<RetentionReport> {
    let c = &mut *job.connection;
    let stream = job.stream;
    let timeout = job.timeout;
    let location = PartitionStream {
        topic: job.topic,
        partition: job.partition,
        key: stream,
    };
    let read = read_topic(c, job.keys, &[location], job.unregistered, timeout)?.remove(0);
    if job.keys.is_existing(stream) {
        require_time_ids(job.keys, stream, &read.info)?;
    }

    let (low_watermark, names) = slowest(&read.readers).unzip();
    let low = match low_watermark {
        Some(low) => low,
        // Only a `reject` topic keeps messages for a consumer that has yet to start.
        None if limits.rejects() => StreamId::MIN,
        None => StreamId::MAX,
    };
    let mut trimmer = Trimmer {
        stream,
        is_packed: read.info.is_packed,
        trim: limits.trim,
        counts: job.counts,
        timeout,
        should_continue: job.should_continue,
    };
    let mut trimmed = trimmer.apply(c, age_cut(low, read.newest(), cutoff))?;

    // A position before the cutoff holds nothing back, unless an expired message follows it.
    let first_held = commands::first_id(stream, low.next(), cutoff.before());
    let is_held = low < cutoff && first_held.run(c, timeout)?.is_some();
    let length = commands::length(stream, read.info.is_packed);
    let mut forced = Vec::new();
    if is_held && !forced_cuts(limits, length.run(c, timeout)?, cutoff).is_empty() {
        // Only unprocessed messages count towards the threshold.
        let processed = Cut {
            before: low.next(),
            keep: 0,
            reason: Reason::BeforeForced,
        };
        trimmed += trimmer.apply(c, processed)?;
        forced = forced_cuts(limits, length.run(c, timeout)?, cutoff);
    }

    let mut unread = 0;
    for cut in &forced {
        let deleted = trimmer.apply(c, *cut)?;
        job.counts.add_unread(deleted);
        unread += deleted;
    }

    let holders = names.filter(|_| is_held).unwrap_or_default();
    Ok(RetentionReport {
        partition: job.partition,
        length: length.run(c, timeout)?,
        trimmed: trimmed + unread,
        unread,
        low_watermark,
        held_by: holders.into_iter().map(String::from).collect(),
        released: !forced.is_empty(),
    })
}
