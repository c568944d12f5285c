//! Trims one partition by age. `plan` and `forced` decide the cuts.

use std::collections::BTreeSet;

use super::{
    forced::forced_cuts,
    low_watermark::{read_topic, slowest},
    plan::{Cut, Reason, age_cut},
    trimmer::Trimmer,
};
use crate::{
    error::Result,
    metrics::PartitionTrims,
    net::commands,
    topic::{RetentionLimits, TopicClient},
    wire::{PartitionStream, StreamId},
};

/// The result of applying retention to one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct RetentionReport {
    /// The partition.
    pub(super) partition: u32,
    /// How many messages were deleted.
    pub(super) trimmed: u64,
    /// How many of the deleted messages a consumer had not read.
    pub(super) unread: u64,
    /// How many messages remain.
    pub(super) length: u64,
    /// The ID up to which all consumers have processed; `None` if none stores its progress.
    pub(super) low_watermark: Option<StreamId>,
    /// The slowest consumers, if they had unread expired messages; otherwise empty.
    pub(super) held_by: Vec<String>,
    /// Whether `clamp_release_threshold` was reached, so that unread messages were not protected.
    pub(super) released: bool,
}

/// A stream that is being trimmed.
pub(super) struct TrimJob<'a> {
    pub(super) partition: u32,
    pub(super) stream: &'a [u8],
    /// With `keep_latest`, the last entry that the index has. Not even a forced trim deletes a later one.
    pub(super) indexed: Option<StreamId>,
    pub(super) counts: &'a PartitionTrims,
}

/// Deletes the messages before `cutoff`. After an error, some entries may have been deleted.
///
/// `should_continue` is called between the steps of the first cut. A forced trim always runs to its end, because it
/// would not resume below its threshold.
pub(super) fn sweep(
    client: &mut TopicClient<'_>,
    job: &TrimJob<'_>,
    limits: &RetentionLimits,
    cutoff: StreamId,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<RetentionReport> {
    let stream = job.stream;
    let location = PartitionStream {
        topic: client.topic,
        partition: job.partition,
        key: stream,
    };
    let keeps_latest = job.indexed.is_some();
    let read = read_topic(client, &[location], &BTreeSet::new(), keeps_latest)?.remove(0);

    let (low_watermark, names) = slowest(&read.readers).unzip();
    let low = match low_watermark {
        Some(low) => low,
        // Only a `reject` topic keeps messages for a consumer that has yet to start.
        None if limits.rejects() => read.low_watermark(&[]),
        None => StreamId::MAX,
    };
    let trimmer = Trimmer {
        stream,
        is_packed: read.info.is_packed,
        trim: limits.trim,
        counts: job.counts,
    };
    let first_kept = job.indexed.map_or(StreamId::MAX, StreamId::next);
    let bound = |cut: Cut| Cut {
        before: cut.before.min(first_kept),
        ..cut
    };
    let by_age = bound(age_cut(low, read.newest(), cutoff));
    let mut trimmed = trimmer.apply(client, by_age, should_continue)?;

    // A position before the cutoff holds nothing back, unless an expired message follows it.
    let first_held = commands::first_id(stream, low.next(), cutoff.before());
    let is_held = low < cutoff && client.run(&first_held)?.is_some();
    let length = commands::length(stream, read.info.is_packed);
    let mut forced = Vec::new();
    if is_held && !forced_cuts(limits, client.run(&length)?, cutoff).is_empty() {
        // Only unprocessed messages count towards the threshold.
        let processed = Cut {
            before: low.next(),
            keep: 0,
            reason: Reason::BeforeForced,
        };
        trimmed += trimmer.apply(client, bound(processed), &mut |_| true)?;
        forced = forced_cuts(limits, client.run(&length)?, cutoff);
    }

    let mut unread = 0;
    for cut in &forced {
        let deleted = trimmer.apply(client, bound(*cut), &mut |_| true)?;
        job.counts.add_unread(deleted);
        unread += deleted;
    }

    let holders = names.filter(|_| is_held).unwrap_or_default();
    Ok(RetentionReport {
        partition: job.partition,
        length: client.run(&length)?,
        trimmed: trimmed + unread,
        unread,
        low_watermark,
        held_by: holders.into_iter().map(String::from).collect(),
        released: !forced.is_empty(),
    })
}
