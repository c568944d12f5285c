//! Admits or rejects appends to a topic that rejects messages when it is full, renews the credit for them, and
//! deletes processed messages by length and memory.

use std::{sync::Arc, time::Duration};

use super::{
    discovery::scan_now,
    low_watermark::{PartitionReader, readers_of, slowest},
    memory::Memory,
    usage::Usage,
};
use crate::{
    base::{Deadline, clock, log},
    config::Trim,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::{Backlog, TrimReason},
    net::{
        Connection, Interrupt,
        commands::{self, StreamInfo, TrimOptions, if_available},
        scripts::TRIM_PROCESSED,
    },
    topic::{PartitionCredit, RetentionLimits, Size, Topic, TopicId},
    wire::StreamId,
};

/// How often a full partition is measured while a message waits for room.
pub(crate) const FULL_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// One credit is at most a backlog limit divided by this.
const CREDIT_DIVISOR: u64 = 32;
const MAX_DELAYED_CREDIT: u64 = 8 << 20;

/// Returns once a message, batch or transaction may be appended to a partition. Without credit, blocks for a
/// measurement of the backlog. A handler also waits for a partition to make room on a full server.
///
/// # Errors
///
/// Fails with [`ErrorKind::TopicFull`], or if the measurement fails.
pub(crate) fn admit(c: &mut Connection, topic: &Topic, partition: u32, by: Deadline) -> Result<()> {
    while let Some(backlog) = check_room(c, topic, partition, by)? {
        // A handler whose output for one message exceeds the reserve would otherwise fail halfway on every attempt.
        let waits = backlog.exceeds_reserve && TopicId::is_handler_thread();
        if !waits || by.remaining() < 2 * FULL_POLL_INTERVAL {
            topic.credit(partition).note_rejection();
            return Err(backlog.to_error());
        }
        Interrupt::default().pause(FULL_POLL_INTERVAL);
    }
    Ok(())
}

/// Like [`admit`], but returns the backlog if the partition is full.
pub(crate) fn check_room(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    by: Deadline,
) -> Result<Option<Backlog>> {
    let credit = topic.credit(partition);
    if credit.is_available() || topic.id.is_handled_by_this_thread() {
        return Ok(None);
    }
    let recent_ms = clock::coarse_ms().saturating_sub(clock::ceil_ms(FULL_POLL_INTERVAL));
    match credit.latest() {
        Some(m) if m.backlog.is_full() && m.at_ms > recent_ms => Ok(Some(m.backlog)),
        _ => make_room(c, topic, partition, by).map_err(|e| e.with_outcome(Outcome::NotApplied)),
    }
}

/// Measures a partition, and does the janitor's work instead of rejecting a message that would then fit. Also does it
/// before the first scan, because a topic whose processes all exit early would otherwise never be trimmed.
fn make_room(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    by: Deadline,
) -> Result<Option<Backlog>> {
    let remaining = renew_small(c, topic, &[partition], by)?;
    if remaining.is_empty() {
        return Ok(None);
    }

    let mut state = Partition::renew(c, topic, partition, by)?;
    let processed = state
        .usage
        .stored
        .messages
        .saturating_sub(state.backlog.messages);
    let is_overdue = topic.scan_expiry().is_none()
        && (state.backlog.is_full() || processed / 2 > state.limits.max_len);
    if is_overdue {
        scan_now(c, topic, by.remaining() / 2)?;
        state = Partition::renew(c, topic, partition, by)?;
    }

    let lacks_memory = state.backlog.is_full() && state.backlog.is_low_on_memory();
    if is_overdue || lacks_memory {
        // Limit the delay of the publish.
        let Partition { usage, limits, .. } = &mut state;
        limits.max_len = limits
            .max_len
            .max(usage.stored.messages.saturating_sub(limits.max_backlog));
        let deleted = if_available(state.trim(c, topic, by.io_timeout()))?;
        if deleted.is_some_and(|count| count > 0) {
            state = Partition::renew(c, topic, partition, by)?;
        }
    }

    if lacks_memory {
        topic.credit(partition).request_renewal(); // The janitor trims the other partitions.
    }
    Ok(Some(state.backlog).filter(Backlog::is_full))
}

/// Returns once a delayed message of `bytes` may be scheduled. A delay queue has a reserve like a partition.
pub(crate) fn admit_delayed(
    c: &mut Connection,
    topic: &Topic,
    partition: u32,
    bytes: usize,
    by: Deadline,
) -> Result<()> {
    let is_shared = topic.settings.co_locate_partitions;
    let credit = delay_queue_credit(topic, partition);
    let is_limited = topic.limits.current().rejects() && !topic.id.is_handled_by_this_thread();
    if !credit.delayed.is_available() && is_limited {
        let stream = topic.stream(partition);
        let key = topic
            .keys
            .delay_items(if is_shared { &topic.name } else { &stream });
        let debited = credit.delayed.debited();

        let mut amount = MAX_DELAYED_CREDIT;
        let not_applied = |e: Error| e.with_outcome(Outcome::NotApplied);
        let memory = Memory::read(c, key.as_bytes(), topic.partitions_in_use(), by);
        if let Some(memory) = memory.map_err(not_applied)? {
            let held = if_available(commands::sampled_memory_usage(&key).run(c, by));
            amount = amount.min(memory.credit(held.map_err(not_applied)?.unwrap_or(u64::MAX)));
            if amount == 0 {
                credit.request_renewal();
                let message = format!(
                    "the server uses {}% of maxmemory, and the delayed messages of {} have used up their reserve; \
                     wait until they are due and the consumers catch up, or raise maxmemory",
                    memory.percent(),
                    topic.name
                );
                return Err(Error::new(ErrorKind::TopicFull, "publish", message));
            }
        }
        credit.delayed.renew(debited, amount);
    }

    credit.delayed.debit(Size::of_messages(1, bytes).bytes);
    Ok(())
}

/// Returns the credit that covers the partition's delay queue. Co-located partitions share one queue.
fn delay_queue_credit(topic: &Topic, partition: u32) -> Arc<PartitionCredit> {
    let is_shared = topic.settings.co_locate_partitions;
    topic.credit(if is_shared { 0 } else { partition })
}

/// Renews the credit of the partitions that are [small](Usage::is_small) even with their processed messages, and
/// returns the other partitions.
pub(crate) fn renew_small(
    c: &mut Connection,
    topic: &Topic,
    partitions: &[u32],
    by: Deadline,
) -> Result<Vec<u32>> {
    let limits = topic.limits.current();
    let mut rest = Vec::new();
    if !limits.rejects() {
        return Ok(rest);
    }

    let usages = Usage::read(c, topic, partitions, by)?;
    for (partition, usage) in partitions.iter().zip(usages) {
        match usage {
            Ok(usage) if usage.is_small(&limits) => {
                let backlog = usage.describe(&topic.name, usage.stored, &[], &limits);
                grant_credit(topic, &usage, backlog, &limits);
            }
            _ => rest.push(*partition),
        }
    }

    Ok(rest)
}

fn grant_credit(topic: &Topic, usage: &Usage, backlog: Backlog, limits: &RetentionLimits) {
    let room = |used, limit: u64| {
        limit
            .saturating_sub(used)
            .min(limit.div_ceil(CREDIT_DIVISOR))
    };

    let memory = usage
        .memory
        .map_or(u64::MAX, |m| m.credit(usage.stored.bytes));
    let amount = Size {
        messages: room(backlog.messages, limits.max_backlog),
        bytes: room(backlog.bytes, limits.max_backlog_bytes).min(memory),
    };
    topic
        .credit(usage.partition)
        .renew(usage.debited, amount, backlog);

    if usage.scarce_memory().is_some() {
        let credit = delay_queue_credit(topic, usage.partition);
        credit.delayed.renew(credit.delayed.debited(), 0); // It may date from when more memory was free.
    }
}

/// A partition whose backlog and readers were just measured.
pub(super) struct Partition {
    pub(super) usage: Usage,
    backlog: Backlog,
    /// The low watermark. It is 0-0 if no consumer stores its progress, or if that is unknown.
    low: StreamId,
    limits: RetentionLimits,
}

impl Partition {
    /// Measures a partition and renews its credit.
    pub(super) fn renew(
        c: &mut Connection,
        topic: &Topic,
        partition: u32,
        by: Deadline,
    ) -> Result<Self> {
        let limits = topic.limits.current();
        let timeout = by.io_timeout();
        let usage = Usage::read(c, topic, &[partition], by)?.remove(0)?;

        // The positions can be unreadable while the stream is not, for example on another cluster node.
        let (readers, error): (Vec<PartitionReader>, _) =
            match readers_of(c, topic, partition, timeout) {
                Err(e) if e.is_connection_reusable() && !e.is_permanent_rejection() => {
                    (Vec::new(), Some(e))
                }
                readers => (readers?, None),
            };

        let low = slowest(&readers).map_or(StreamId::MIN, |(low, _)| low);
        let mut backlog = usage.describe(&topic.name, usage.stored, &readers, &limits);

        // Far from the limits, this upper bound is precise enough.
        if backlog.percent >= 50 || backlog.is_high() || usage.is_processed(low) {
            let unprocessed =
                usage.unprocessed(c, topic.stream(partition).as_bytes(), &readers, timeout)?;
            backlog = usage.describe(&topic.name, unprocessed, &readers, &limits);
        }

        if let Some(e) = error
            && backlog.is_full()
        {
            return Err(e);
        }

        grant_credit(topic, &usage, backlog.clone(), &limits);
        Ok(Self {
            usage,
            backlog,
            low,
            limits,
        })
    }

    /// Returns whether nothing can be trimmed until the partition grows.
    pub(super) fn is_settled(&self) -> bool {
        self.usage.is_processed(self.low) && self.usage.scarce_memory().is_none()
    }

    /// Deletes the processed messages that exceed `max_len` or the server's memory, and returns their number.
    pub(super) fn trim(&self, c: &mut Connection, topic: &Topic, timeout: Duration) -> Result<u64> {
        let Self {
            usage, limits, low, ..
        } = self;
        let key = topic.stream(usage.partition);
        if *low == StreamId::MIN {
            return Ok(0);
        }

        let stream = key.as_bytes();
        let is_packed = topic.is_packed();
        let stored = usage.stored;
        let mut deleted = 0;
        if limits.trim != Trim::None && stored.messages > limits.max_len {
            let exact = limits.trim == Trim::Exact;
            deleted = trim_processed(
                c,
                stream,
                is_packed,
                *low,
                limits.max_len,
                TrimOptions { exact, timeout },
            )?;
        }

        // A RedisEvents consumer that is not registered yet relies on `max_len`.
        let has_scanned = topic
            .scan_expiry()
            .is_some_and(|expiry| expiry > clock::now());
        if let Some(memory) = usage.scarce_memory()
            && has_scanned
        {
            let kept_bytes = stored
                .bytes
                .saturating_sub(memory.excess())
                .max(memory.kept());
            let options = TrimOptions {
                exact: false,
                timeout,
            };
            let mut trim = |keep| trim_processed(c, stream, is_packed, low.next(), keep, options);
            let mut freed = trim(kept_bytes / stored.mean())?;
            if deleted + freed == 0 && self.backlog.exceeds_reserve && memory.is_full() {
                freed = trim(0)?; // The kept messages are larger than the average, and would block the partition.
            }

            if freed > 0 {
                log::warn_throttled!(
                    topic.memory_log.lock(),
                    "deleted processed messages before max_len, because the server uses {}% of maxmemory \
                     (event=memory_trimmed topic={} count={freed}); to keep them, raise maxmemory{suppressed}",
                    memory.percent(),
                    topic.name
                );
            }
            deleted += freed;
        }

        topic.trims(usage.partition).add(TrimReason::MinId, deleted);
        Ok(deleted)
    }
}

/// Deletes the messages before `low`, but keeps at least `keep`. Returns their number. The timeout is for each round trip.
pub(crate) fn trim_processed(
    c: &mut Connection,
    stream: &[u8],
    is_packed: bool,
    low: StreamId,
    keep: u64,
    options: TrimOptions,
) -> Result<u64> {
    let TrimOptions { mut exact, timeout } = options;
    if low == StreamId::MIN {
        return Ok(0);
    }
    if is_packed {
        return commands::trim_packed(c, stream, low, keep, timeout, &mut |_| true);
    }
    if exact {
        // Trimming within a node that has deleted entries can corrupt it; see `commands::trim`.
        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        exact = info.deleted < info.first;
    }

    let mut deleted = 0;
    loop {
        let args = (low.to_string(), keep, if exact { "=" } else { "~" });
        match TRIM_PROCESSED.invoke::<u64>(c, stream, args, timeout)? {
            0 => return Ok(deleted),
            n => deleted += n,
        }
    }
}
