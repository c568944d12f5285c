//! Trims one partition by age.

use std::{collections::BTreeSet, time::Duration};

use super::{
    low_watermark::{readers, slowest},
    plan::expiry_cutoff,
    trim_bound::{TrimDecision, TrimLimits},
};
use crate::{
    config::Trim,
    error::Result,
    metrics::{PartitionTrims, TrimReason},
    net::{
        Connection,
        commands::{self, StreamInfo, TrimOptions, TrimStrategy, trim},
    },
    topic::{RetentionLimits, require_time_ids},
    wire::{Keys, PartitionStream, StreamId},
};

/// A topic's retention policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RetentionPolicy {
    pub(crate) age: Duration,
    pub(crate) limits: TrimLimits,
    pub(crate) exact: bool,
}

impl RetentionPolicy {
    /// Returns `None` if the topic has no age limit.
    pub(crate) fn from_settings(limits: RetentionLimits) -> Option<Self> {
        Some(Self {
            age: limits
                .retention
                .filter(|_| limits.rejects() || limits.trim != Trim::None)?,
            limits: TrimLimits {
                max_len: limits.max_len,
                threshold: (!limits.rejects()).then_some(limits.clamp_release_threshold),
            },
            exact: limits.trim != Trim::Approx,
        })
    }

    /// Returns the ID before which entries are expired at the given server time.
    pub(crate) fn cutoff(&self, server_ms: u64) -> StreamId {
        expiry_cutoff(server_ms, self.age)
    }
}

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

/// Trims one partition. After an error, some entries may have been deleted.
pub(crate) fn sweep(
    job: &mut TrimJob<'_>,
    policy: &RetentionPolicy,
    cutoff: StreamId,
) -> Result<RetentionReport> {
    let c = &mut *job.connection;
    let stream = job.stream;
    let timeout = job.timeout;
    let info = StreamInfo::without_bodies(c, stream, timeout)?;
    if job.keys.is_existing(stream) {
        require_time_ids(job.keys, stream, &info)?;
    }

    let location = PartitionStream {
        topic: job.topic,
        partition: job.partition,
        key: stream,
    };
    let readers = readers(c, job.keys, location, job.unregistered, timeout)?;
    let length = commands::length(stream, info.is_packed);

    let mut trimmed = 0;
    let mut trim_to = |c: &mut Connection, strategy, exact, reason| -> Result<u64> {
        let n = if info.is_packed {
            let (before, keep) = match strategy {
                TrimStrategy::MinId(id) => (id, 0),
                TrimStrategy::MaxLen(n) => (StreamId::MAX, n),
            };
            commands::trim_packed(c, stream, before, keep, timeout, job.should_continue)?
        } else {
            let options = TrimOptions { exact, timeout };
            trim(c, stream, strategy, options, job.should_continue)?
        };

        job.counts.add(reason, n);
        trimmed += n;
        Ok(n)
    };

    let lowest = slowest(&readers);
    let low = lowest.as_ref().map(|(low, _)| *low);

    let exact = policy.exact;
    let mut unread = 0;
    let mut decision = TrimDecision::TrimExpired;
    let protected = policy.limits.protected_after(low);
    if let Some(low) = protected.filter(|low| *low < cutoff) {
        let first_unread = commands::first_id(stream, low.next(), cutoff.before());
        if first_unread.run(c, timeout)?.is_some() {
            // Always trim the entries that all readers have processed, except the last one.
            trim_to(c, TrimStrategy::MinId(low), exact, TrimReason::MinId)?;
            decision = policy.limits.decide(length.run(c, timeout)?);
        }

        if matches!(decision, TrimDecision::ForceTrim(_)) {
            // Trim exactly, so that every later deletion counts as unread.
            trim_to(c, TrimStrategy::MinId(low.next()), true, TrimReason::MinId)?;
            decision = policy.limits.decide(length.run(c, timeout)?);
        }
    }

    match decision {
        TrimDecision::KeepUnread => {}
        TrimDecision::TrimExpired => {
            trim_to(c, TrimStrategy::MinId(cutoff), exact, TrimReason::Age)?;
        }
        TrimDecision::ForceTrim(max_len) => {
            unread += trim_to(c, TrimStrategy::MinId(cutoff), exact, TrimReason::Age)?;
            if let Some(max_len) = max_len {
                unread += trim_to(c, TrimStrategy::MaxLen(max_len), exact, TrimReason::MaxLen)?;
            }
            job.counts.add_unread(unread);
        }
    }

    let holders = match lowest {
        Some((_, names)) if decision != TrimDecision::TrimExpired => names,
        _ => Vec::new(),
    };
    Ok(RetentionReport {
        partition: job.partition,
        length: length.run(c, timeout)?,
        trimmed,
        unread,
        low_watermark: low,
        held_by: holders.into_iter().map(String::from).collect(),
        released: matches!(decision, TrimDecision::ForceTrim(_)),
    })
}
