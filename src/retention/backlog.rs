//! Measures the backlog of a topic that rejects messages when it is full, renews the credit for appending,
//! and deletes processed messages.

use std::{collections::BTreeSet, time::Duration};

use super::low_watermark::{PartitionReader, readers, slowest};
use crate::{
    commands::{self, StreamInfo, if_available, run_each},
    config::Trim,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::Backlog,
    net::Connection,
    runtime::{Deadline, clock},
    scripts::TRIM_PROCESSED,
    topic::{BacklogMeter, ConsumerScan, PartitionCredit, Price, RetentionLimits, Size, Topic},
    wire::{Keys, PartitionStream, StreamId},
};

/// How often a full partition is measured while a message waits for room.
pub(crate) const FULL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns once a message, batch or transaction may be appended to a partition. Without credit, blocks for a
/// measurement of the backlog.
///
/// # Errors
///
/// Fails with [`ErrorKind::TopicFull`], or if the measurement fails.
pub(crate) fn admit(c: &mut Connection, topic: &Topic, partition: u32, by: Deadline) -> Result<()> {
    let credit = topic.credit(partition);
    if credit.balance() > 0 || topic.id.is_handled_by_this_thread() {
        return Ok(());
    }
    let recent_ms = clock::coarse_ms().saturating_sub(clock::ceil_ms(FULL_POLL_INTERVAL));
    let backlog = match credit.latest() {
        Some(latest) if latest.backlog.is_full() && latest.at_ms > recent_ms => latest.backlog,
        _ => {
            let measured =
                renew_small(c, topic, &[partition], by).and_then(|rest| match rest[..] {
                    [] => Ok(Backlog::default()),
                    _ if topic.has_started_consumer_scan() => Ok(renew(c, topic, partition, by)?.0),
                    _ => renew_before_first_scan(c, topic, partition, by),
                });
            measured.map_err(|e| e.with_outcome(Outcome::NotApplied))?
        }
    };
    if !backlog.is_full() {
        return Ok(());
    }
    credit.note_rejection();
    Err(backlog.to_error())
}

/// Like [`renew`], but also does the keeper's work if it is overdue, because a process can exit before its first
/// refresh. A topic with only such processes would never be trimmed, and would not find its unregistered consumers.
fn renew_before_first_scan(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    by: Deadline,
) -> Result<Backlog> {
    let mut limits = topic.limits.current();
    let length = topic.length(partition).run(c, by)?;
    let (backlog, _) = renew(c, topic, partition, by)?;
    let processed = length.saturating_sub(backlog.messages);
    let is_untrimmed = limits.trim != Trim::None && processed / 2 > limits.max_len;
    let lacks_consumers = backlog.is_full() && backlog.slowest.is_empty();
    if !is_untrimmed && !lacks_consumers {
        return Ok(backlog);
    }
    let mut scan = ConsumerScan::new(&topic.keys, Some(&topic.name));
    let mut is_denied = false;
    while !scan.done && !is_denied && by.remaining() > by.timeout() / 2 {
        let found = if_available(scan.step(c, &topic.keys, by.io_timeout()))?;
        is_denied = found.is_none();
        topic.add_unregistered_consumers(&found.unwrap_or_default());
    }
    let (backlog, low) = renew(c, topic, partition, by)?;
    if let Some(low) = low.filter(|_| scan.done) {
        // Limit the delay of the publish.
        limits.max_len = (limits.max_len).max(length.saturating_sub(limits.max_backlog));
        let (stream, is_packed) = (topic.stream(partition), topic.is_packed());
        let trimmed = trim_processed(
            c,
            (stream.as_bytes(), is_packed),
            low,
            &limits,
            by.io_timeout(),
        );
        if_available(trimmed)?;
    }
    Ok(backlog)
}

/// Renews the credit of the partitions that are [small](Size::is_small) even with their processed messages, and
/// returns the other partitions. Blocks for two round trips.
pub(crate) fn renew_small(
    c: &mut Connection,
    topic: &Topic,
    partitions: &[u32],
    by: Deadline,
) -> Result<Vec<u32>> {
    let limits = topic.limits.current();
    let Some(price) = Price::new(&limits) else {
        return Ok(Vec::new());
    };
    let credits: Vec<_> = partitions.iter().map(|p| topic.credit(*p)).collect();
    // A measurement in progress renews the credit anyway.
    let lock = |credit| lock_meter(credit, Deadline::after(Duration::ZERO)).ok();
    let locked = credits.iter().map(|c| Some((lock(c)?, c.balance())));
    let locked: Vec<_> = locked.collect();
    let lengths = run_each(c, partitions.iter().map(|p| topic.length(*p)), by)?;

    let (mut short, mut rest) = (Vec::new(), Vec::new());
    for (i, length) in lengths.into_iter().enumerate() {
        match (
            length.map(|messages| Size { messages, bytes: 0 }),
            &locked[i],
        ) {
            (Ok(size), Some((_, before))) if size.is_small(&limits) => {
                short.push((partitions[i], &credits[i], *before, size));
            }
            _ => rest.push(partitions[i]),
        }
    }
    let used = short.iter().filter(|(.., size)| size.messages > 0);
    let requests = used.map(|(p, ..)| commands::exact_memory_usage(topic.stream(*p)));
    let mut usages = run_each(c, requests, by)?.into_iter();
    for (partition, credit, before, mut size) in short {
        if size.messages > 0 {
            size.bytes = usages.next().and_then(Result::ok).unwrap_or(u64::MAX);
        }
        if size.is_small(&limits) {
            let backlog = describe(&topic.name, partition, size, &limits);
            credit.renew(price, before, backlog);
        } else {
            rest.push(partition);
        }
    }
    Ok(rest)
}

/// Measures the backlog of a partition and renews its credit. Also returns the low watermark, if it is known.
pub(super) fn renew(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    by: Deadline,
) -> Result<(Backlog, Option<StreamId>)> {
    let (credit, limits) = (topic.credit(partition), topic.limits.current());
    let Some(price) = Price::new(&limits) else {
        return Ok((Backlog::default(), None));
    };
    let mut meter = lock_meter(&credit, by)?;
    let (before, stream) = (credit.balance(), topic.stream(partition));
    let location = PartitionStream {
        topic: &topic.name,
        partition,
        key: stream.as_bytes(),
    };
    let (unregistered, timeout) = (topic.unregistered_consumers(), by.io_timeout());
    // The positions can be unreadable while the stream is not, for example on another cluster node.
    let holders = match Holders::read(c, &topic.keys, location, &unregistered, timeout) {
        Err(e) if !e.is_connection_reusable() => return Err(e),
        holders => holders,
    };
    let known = holders.as_ref().ok().map(|holders| holders.low);
    let low = known.unwrap_or_else(|| meter.low_watermark());
    let size = meter.measure(c, location.key, low, Some(&limits), timeout)?;
    let mut backlog = describe(&topic.name, partition, size, &limits);
    match holders {
        Ok(holders) => backlog.slowest = holders.names,
        Err(e) if backlog.is_full() || e.is_permanent_rejection() => return Err(e),
        Err(_) => {}
    }
    credit.renew(price, before, backlog.clone());
    Ok((backlog, known))
}

/// Measures the backlog of a partition without estimates. `timeout` is for each round trip.
pub(crate) fn measure(
    c: &mut Connection,
    location: PartitionStream<'_>,
    holders: Holders,
    limits: &RetentionLimits,
    timeout: Duration,
) -> Result<Backlog> {
    let size = BacklogMeter::default().measure(c, location.key, holders.low, None, timeout)?;
    let mut backlog = describe(location.topic, location.partition, size, limits);
    backlog.slowest = holders.names;
    Ok(backlog)
}

/// The slowest consumers of a partition.
pub(crate) struct Holders {
    /// Their position. If no consumer stores its progress, every message is unprocessed.
    pub(crate) low: StreamId,
    names: Vec<String>,
}

impl Holders {
    fn read(
        c: &mut Connection,
        keys: &Keys,
        location: PartitionStream<'_>,
        unregistered: &BTreeSet<String>,
        timeout: Duration,
    ) -> Result<Self> {
        Ok(Self::of(&readers(
            c,
            keys,
            location,
            unregistered,
            timeout,
        )?))
    }

    pub(crate) fn of(readers: &[PartitionReader]) -> Self {
        let (low, names) = slowest(readers).unwrap_or((StreamId::MIN, Vec::new()));
        let names = names.into_iter().map(String::from).collect();
        Self { low, names }
    }
}

fn describe(topic: &str, partition: u32, size: Size, limits: &RetentionLimits) -> Backlog {
    Backlog {
        topic: topic.to_owned(),
        partition,
        messages: size.messages,
        bytes: size.bytes,
        percent: size.percent(limits),
        slowest: Vec::new(),
    }
}

fn lock_meter(
    credit: &PartitionCredit,
    by: Deadline,
) -> Result<parking_lot::MutexGuard<'_, BacklogMeter>> {
    credit.meter.try_lock_for(by.remaining()).ok_or_else(|| {
        let reason = "timed out waiting for another thread to measure the backlog";
        Error::new(ErrorKind::Timeout, "publish", reason)
    })
}

/// Deletes the messages before `low` that exceed the length limit, and returns their number. `timeout` is for each
/// round trip.
pub(crate) fn trim_processed(
    c: &mut Connection,
    (stream, is_packed): (&[u8], bool),
    low: StreamId,
    limits: &RetentionLimits,
    timeout: Duration,
) -> Result<u64> {
    let operator = match limits.trim {
        _ if low == StreamId::MIN => return Ok(0),
        Trim::None => return Ok(0),
        _ if is_packed => {
            let bounds = (low, limits.max_len);
            return commands::trim_packed(c, stream, bounds, timeout, &mut |_| true);
        }
        Trim::Approx => "~",
        Trim::Exact => {
            // Trimming within a node that has deleted entries can corrupt it; see `has_holes`.
            let info = StreamInfo::without_bodies(c, stream, timeout)?;
            if info.deleted >= info.first { "~" } else { "=" }
        }
    };
    let mut deleted = 0;
    loop {
        let args = (low.to_string(), limits.max_len, operator);
        match TRIM_PROCESSED.invoke::<u64>(c, stream, args, timeout)? {
            0 => return Ok(deleted),
            n => deleted += n,
        }
    }
}
