//! Measures the backlog of a partition, grants credit for it, and applies the cuts that `plan` decides.

use std::time::{Duration, Instant};

use super::{
    low_watermark::{readers_of, slowest},
    plan::{Cut, Expiry, Facts, Reason, is_final, plan},
    usage::Usage,
};
use crate::{
    base::{Deadline, clock, log},
    config::{Trim, WhenFull},
    error::Result,
    metrics::{Backlog, TrimReason},
    net::{
        Connection,
        commands::{self, StreamInfo, TrimOptions, TrimStrategy},
        scripts::TRIM_PROCESSED,
    },
    topic::{RetentionLimits, Size, Topic},
    wire::StreamId,
};

/// One credit is at most a backlog limit divided by this.
const CREDIT_DIVISOR: u64 = 32;
const MAX_DELAYED_CREDIT: u64 = 8 << 20;

/// Renews the credit of a partition that is [small](Usage::is_small) even with its processed messages. Returns `false`
/// for any other partition.
pub(super) fn grant_if_small(topic: &Topic, usage: &Usage) -> bool {
    let limits = topic.limits.current();
    let is_small = usage.is_small(&limits);
    if is_small {
        let backlog = usage.describe(&topic.name, usage.stored, &[], &limits);
        grant(topic, usage, backlog, &limits);
    }
    is_small
}

fn grant(topic: &Topic, usage: &Usage, backlog: Backlog, limits: &RetentionLimits) {
    let room = |used, limit: u64| {
        limit
            .saturating_sub(used)
            .min(limit.div_ceil(CREDIT_DIVISOR))
    };
    let memory_for = |held| usage.memory.map_or(u64::MAX, |m| m.credit(held));

    let delayed = memory_for(usage.delayed_bytes).min(MAX_DELAYED_CREDIT);
    let queue = topic.delay_queue_credit(usage.partition);
    queue.delayed.renew(usage.debited_delayed, delayed);

    let amount = Size {
        messages: room(backlog.messages, limits.max_backlog),
        bytes: room(backlog.bytes, limits.max_backlog_bytes).min(memory_for(usage.stored.bytes)),
    };
    let credit = topic.credit(usage.partition);
    credit.renew(usage.debited, amount, backlog, delayed == 0);
}

/// A partition whose backlog and readers were just measured.
pub(super) struct Partition {
    usage: Usage,
    pub(super) backlog: Backlog,
    /// The low watermark. It is 0-0 if no consumer stores its progress, or if that is unknown.
    pub(super) low: StreamId,
    limits: RetentionLimits,
}

impl Partition {
    pub(super) fn measure(
        c: &mut Connection,
        topic: &Topic,
        partition: u32,
        by: Deadline,
    ) -> Result<Self> {
        let usage = Usage::read(c, topic, &[partition], by)?.remove(0)?;
        Self::with_usage(c, topic, usage, by.io_timeout())
    }

    /// Completes a measurement with the progress of the readers.
    pub(super) fn with_usage(
        c: &mut Connection,
        topic: &Topic,
        usage: Usage,
        timeout: Duration,
    ) -> Result<Self> {
        let mut limits = topic.limits.current();
        if topic.settings.has_existing_streams() {
            limits.when_full = WhenFull::DropOldest; // Only `ack_delete` applies to them.
        }

        // The positions can be unreadable while the stream is not, for example on another cluster node.
        let (readers, error) = match readers_of(c, topic, usage.partition, timeout) {
            Err(e) if e.is_connection_reusable() && !e.is_permanent_rejection() => {
                (Vec::new(), Some(e))
            }
            readers => (readers?, None),
        };

        let low = slowest(&readers).map_or(StreamId::MIN, |(low, _)| low);
        let mut backlog = usage.describe(&topic.name, usage.stored, &readers, &limits);

        // Far from the limits, this upper bound is precise enough.
        if backlog.percent >= 50 || backlog.is_high() || usage.is_processed(low) {
            let stream = topic.stream(usage.partition);
            let unprocessed = usage.unprocessed(c, stream.as_bytes(), &readers, timeout)?;
            backlog = usage.describe(&topic.name, unprocessed, &readers, &limits);
        }

        match error {
            Some(e) if backlog.is_full() => Err(e),
            _ => Ok(Self {
                usage,
                backlog,
                low,
                limits,
            }),
        }
    }

    /// Renews the credit, unless that would reject messages for which a trim may make room.
    pub(super) fn grant_before_trim(&self, topic: &Topic) {
        if !self.lacks_memory() {
            self.grant(topic);
        }
    }

    fn grant(&self, topic: &Topic) {
        grant(topic, &self.usage, self.backlog.clone(), &self.limits);
    }

    fn lacks_memory(&self) -> bool {
        self.limits.rejects() && self.backlog.is_full() && !self.backlog.is_at_limit()
    }

    /// Applies the cuts of `plan`, stopping at `until`, and renews the credit. Returns whether the partition needs no
    /// more work until it grows.
    pub(super) fn trim_and_grant(
        &self,
        c: &mut Connection,
        topic: &Topic,
        expiry: Expiry,
        until: Option<Instant>,
        timeout: Duration,
    ) -> Result<bool> {
        self.grant_before_trim(topic);

        let now_ms = match commands::time().run(c, timeout) {
            // The permission is optional without `retention`.
            Err(e) if e.is_denied() && !expiry.by_age => clock::unix_ms(clock::wall()),
            time => time?,
        };
        let facts = Facts {
            usage: self.usage,
            limits: self.limits,
            low: self.low,
            now_ms,
            scan: topic.scan_state(),
            expiry,
        };
        let cuts = plan(&facts);
        let mut deleted = 0;
        for cut in &cuts {
            deleted += self.apply(c, topic, *cut, until, timeout)?;
        }

        if self.lacks_memory() {
            match cuts.last() {
                Some(cut) => self.grant_after_trim(c, topic, *cut, deleted, timeout)?,
                None => self.grant(topic),
            }
        }

        Ok(deleted == 0 && is_final(&facts))
    }

    /// Renews the credit of a partition that had used up its reserve, unless the trim has to continue.
    fn grant_after_trim(
        &self,
        c: &mut Connection,
        topic: &Topic,
        last_cut: Cut,
        deleted: u64,
        timeout: Duration,
    ) -> Result<()> {
        let partition = self.usage.partition;

        // Another thread or process may have made the cuts first.
        let has_shrunk =
            |after: &Self| deleted > 0 || after.usage.stored.messages < self.usage.stored.messages;
        let mut after = Self::measure(c, topic, partition, timeout.into())?;

        if last_cut.reason == Reason::Memory && after.is_full_of_history() && !has_shrunk(&after) {
            // The kept messages are larger than the average, and would block the partition forever.
            let all_processed = Cut {
                keep: 0,
                ..last_cut
            };
            self.apply(c, topic, all_processed, None, timeout)?;
            after = Self::measure(c, topic, partition, timeout.into())?;
        }

        if after.is_full_of_history() && has_shrunk(&after) {
            topic.credit(partition).request_renewal(); // It continues the trim.
        } else {
            after.grant(topic);
        }
        Ok(())
    }

    /// Returns whether the partition has used up its reserve, although its backlog alone would fit.
    fn is_full_of_history(&self) -> bool {
        let memory = self.usage.memory;
        self.lacks_memory() && memory.is_some_and(|m| self.backlog.bytes < m.reserve())
    }

    /// Applies one cut, and returns the number of deleted messages.
    fn apply(
        &self,
        c: &mut Connection,
        topic: &Topic,
        cut: Cut,
        until: Option<Instant>,
        timeout: Duration,
    ) -> Result<u64> {
        let key = topic.stream(self.usage.partition);
        let stream = key.as_bytes();
        let is_packed = topic.is_packed();
        let should_continue = &mut |_| until.is_none_or(|until| clock::now() < until);
        let (exact, counted_as) = match cut.reason {
            Reason::Ack => (true, TrimReason::Ack),
            Reason::Age => (self.limits.trim != Trim::Approx, TrimReason::Age),
            Reason::Length => (self.limits.trim == Trim::Exact, TrimReason::MinId),
            Reason::Memory => (false, TrimReason::MinId),
        };

        let options = TrimOptions { exact, timeout };
        let deleted = if cut.keep == 0 && !is_packed {
            commands::trim(
                c,
                stream,
                TrimStrategy::MinId(cut.before),
                options,
                should_continue,
            )?
        } else {
            trim_processed(
                c,
                stream,
                is_packed,
                cut.before,
                cut.keep,
                options,
                should_continue,
            )?
        };

        topic.trims(self.usage.partition).add(counted_as, deleted);
        if cut.reason == Reason::Memory && deleted > 0 {
            log::warn_throttled!(
                topic.memory_log.lock(),
                "deleted processed messages before max_len, because the server uses {}% of maxmemory \
                 (event=memory_trimmed topic={} count={deleted}); to keep them, raise maxmemory{suppressed}",
                self.backlog.memory_percent().unwrap_or_default(),
                topic.name
            );
        }
        Ok(deleted)
    }
}

/// Deletes the messages before `low`, but keeps at least `keep`. Returns their number. The timeout is for each round
/// trip, and `should_continue` is called between them.
pub(crate) fn trim_processed(
    c: &mut Connection,
    stream: &[u8],
    is_packed: bool,
    low: StreamId,
    keep: u64,
    options: TrimOptions,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    let TrimOptions { mut exact, timeout } = options;
    if low == StreamId::MIN {
        return Ok(0);
    }
    if is_packed {
        return commands::trim_packed(c, stream, low, keep, timeout, should_continue);
    }
    if exact {
        // Trimming within a node that has deleted entries can corrupt it; see `commands::trim`.
        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        exact = info.deleted < info.first;
    }

    let mut deleted = 0;
    loop {
        let args = (low.to_string(), keep, if exact { "=" } else { "~" });
        let step: u64 = TRIM_PROCESSED.invoke(c, stream, args, timeout)?;
        deleted += step;
        if step == 0 || !should_continue(deleted) {
            return Ok(deleted);
        }
    }
}
