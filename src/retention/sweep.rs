//! Applies the retention policy to one partition.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use crate::{
    Result, RetentionLimits, StreamId, Trim, TrimReason,
    net::Connection,
    queue::{How, Leave, Reader, Standing, lowest, readers, trim},
    trims::PartitionTrims,
    wire::Keys,
};

use super::clamp::{Sight, Terms, Verdict, decide};

/// A placeholder reader that protects unread entries until the consumer scan completes.
const UNKNOWN: &str = "(consumer scan in progress)";

/// A topic's retention policy.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    pub(crate) age: Duration,
    pub(crate) terms: Terms,
    pub(crate) exact: bool,
}

impl Policy {
    /// Returns `None` if the topic has no age limit.
    pub(crate) fn of(limits: RetentionLimits) -> Option<Self> {
        Some(Self {
            age: limits.retention.filter(|_| limits.trim != Trim::None)?,
            terms: Terms {
                max_len: limits.max_len,
                threshold: limits.clamp_release_threshold,
            },
            exact: limits.trim == Trim::Exact,
        })
    }

    /// Returns the ID before which entries are expired at the given server time.
    pub(crate) fn cutoff(&self, server_ms: u64) -> StreamId {
        let age = u64::try_from(self.age.as_millis()).unwrap_or(u64::MAX);
        StreamId::new(server_ms.saturating_sub(age), 0)
    }
}

pub(crate) struct Place<'a> {
    pub(crate) keys: &'a Keys,
    pub(crate) topic: &'a str,
    pub(crate) partition: u32,
    pub(crate) stream: &'a [u8],
}

/// Consumers that have position keys but may not be registered.
#[derive(Clone, Copy)]
pub(crate) struct Strangers<'a> {
    pub(crate) names: &'a BTreeSet<String>,
    /// Whether the scan has completed.
    pub(crate) complete: bool,
}

/// The result of applying retention to one partition.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionSweep {
    /// The partition.
    pub partition: u32,
    /// Messages before this ID are older than the retention period.
    pub cutoff: StreamId,
    /// How many messages were deleted.
    pub trimmed: u64,
    /// How many of the deleted messages a consumer had not read.
    pub unread: u64,
    /// How many messages remain.
    pub length: u64,
    /// The ID up to which all consumers have processed; `None` if none stores its progress.
    pub finished: Option<StreamId>,
    /// The slowest consumers, if they had unread expired messages; otherwise empty.
    pub held_by: Vec<String>,
    /// Whether `ClampReleaseThreshold` was reached, so that unread messages were not protected.
    pub released: bool,
}

/// Returns all readers that limit how far a partition can be trimmed.
pub(crate) fn everybody(
    connection: &mut Connection,
    place: &Place<'_>,
    strangers: Strangers<'_>,
    timeout: Duration,
) -> Result<Vec<Reader>> {
    let of = (place.topic, place.partition, place.stream);
    let mut all = readers(connection, place.keys, of, strangers.names, timeout)?;
    if !strangers.complete {
        all.push(Reader {
            name: UNKNOWN.into(),
            standing: Standing::NoPosition,
        });
    }
    Ok(all)
}

/// A stream that is being trimmed.
pub(crate) struct Cut<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) stream: &'a [u8],
    pub(crate) counts: &'a PartitionTrims,
    /// The timeout of one request.
    pub(crate) timeout: Duration,
    /// Called between steps; returns whether to continue.
    pub(crate) goes_on: &'a mut dyn FnMut(u64) -> bool,
    /// The number of entries deleted so far.
    pub(crate) trimmed: u64,
}

impl Cut<'_> {
    pub(crate) fn to(&mut self, leave: Leave, exact: bool, reason: TrimReason) -> Result<u64> {
        let timeout = self.timeout;
        let how = How { exact, timeout };
        let n = trim(self.connection, self.stream, leave, how, self.goes_on)?;
        self.counts.add(reason, n);
        self.trimmed += n;
        Ok(n)
    }

    fn length(&mut self) -> Result<u64> {
        length(self.connection, self.stream, self.timeout)
    }
}

/// Trims one partition. After an error, some entries may have been deleted.
pub(crate) fn sweep(
    mut cut: Cut<'_>,
    place: &Place<'_>,
    (policy, cutoff): (&Policy, StreamId),
    strangers: Strangers<'_>,
) -> Result<PartitionSweep> {
    let readers = everybody(cut.connection, place, strangers, cut.timeout)?;
    let lowest = lowest(&readers);
    let low = lowest.as_ref().map(|(low, _)| *low);
    let mut sight = Sight {
        cutoff,
        length: 0,
        low,
        unread: false,
    };
    let (exact, mut unread) = (policy.exact, 0);
    let mut verdict = Verdict::Free;
    if let Some(low) = low.filter(|low| *low < cutoff) {
        let between = (low, cutoff);
        sight.unread = is_any_between(cut.connection, cut.stream, between, cut.timeout)?;
        if sight.unread {
            // Always trim the entries that all readers have processed, except the last one.
            cut.to(Leave::From(low), exact, TrimReason::MinId)?;
            sight.length = cut.length()?;
            verdict = decide(&sight, &policy.terms);
        }
        if matches!(verdict, Verdict::Released(_)) {
            // Trim exactly, so that every later deletion counts as unread.
            cut.to(Leave::From(low.next()), true, TrimReason::MinId)?;
            sight.length = cut.length()?;
            verdict = decide(&sight, &policy.terms);
        }
    }
    match verdict {
        Verdict::Held => {}
        Verdict::Free => {
            cut.to(Leave::From(cutoff), exact, TrimReason::Age)?;
        }
        Verdict::Released(target) => {
            unread += cut.to(Leave::From(cutoff), exact, TrimReason::Age)?;
            if let Some(target) = target {
                unread += cut.to(Leave::Newest(target), exact, TrimReason::MaxLen)?;
            }
            cut.counts.add_unread(unread);
        }
    }
    let holders = lowest.filter(|_| verdict != Verdict::Free);
    let holders = holders.map_or(Vec::new(), |(_, names)| names);
    Ok(PartitionSweep {
        partition: place.partition,
        cutoff,
        length: cut.length()?,
        trimmed: cut.trimmed,
        unread,
        finished: low,
        held_by: holders.into_iter().map(String::from).collect(),
        released: matches!(verdict, Verdict::Released(_)),
    })
}

fn length(connection: &mut Connection, stream: &[u8], timeout: Duration) -> Result<u64> {
    let mut cmd = redis::cmd("XLEN");
    cmd.arg(stream);
    connection.ask(&cmd, timeout)
}

/// Returns `true` if an entry lies strictly between `after` and `before`.
pub(crate) fn is_any_between(
    connection: &mut Connection,
    stream: &[u8],
    (after, before): (StreamId, StreamId),
    timeout: Duration,
) -> Result<bool> {
    let mut cmd = redis::cmd("XRANGE");
    cmd.arg(stream).arg(after.next().to_string());
    cmd.arg(before.before().to_string()).arg("COUNT").arg(1);
    let found: Vec<Value> = connection.ask(&cmd, timeout)?;
    Ok(!found.is_empty())
}
