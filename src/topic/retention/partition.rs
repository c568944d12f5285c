//! Measures the backlog of a partition, grants credit for it, and applies the cuts that `plan` decides.

use std::{collections::BTreeSet, time::Duration};

use super::{
    indexed::read_indexed,
    low_watermark::read_topic,
    payloads::PayloadSweeper,
    plan::{Cut, Facts, Reason, is_final, plan, share_excess},
    trimmer::Trimmer,
    usage::{Purpose, Usage, measure_backlogs},
};
use crate::{
    base::{clock, log},
    config::WhenFull,
    error::{Error, Result},
    metrics::Backlog,
    net::{
        commands::{self, Work},
        scripts::write_despite_oom,
    },
    topic::{RetentionLimits, Size, Topic, TopicClient},
    wire::{PartitionStream, StreamId, topic::field},
};

/// One credit is at most a backlog limit divided by this.
pub(super) const CREDIT_DIVISOR: u64 = 32;
const MAX_DELAYED_CREDIT: u64 = 8 << 20;
/// How many partitions share the round trips of a measurement. The server copies two entries of each.
pub(super) const MAX_MEASURED_PARTITIONS: usize = Work::SCRIPT.per_round_trip();
/// No trim starts from an older measurement, which may have missed a new consumer or a reset.
const MAX_MEASUREMENT_AGE: Duration = Duration::from_millis(500);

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

fn enforced_limits(topic: &Topic) -> RetentionLimits {
    let mut limits = topic.limits.current();
    if topic.settings.has_existing_streams() {
        limits.when_full = WhenFull::DropOldest; // Only `ack_delete` applies to them.
    }
    limits
}

/// Returns the server's time, or this host's if `TIME` is denied. Only `retention` needs that permission.
pub(super) fn server_time(client: &mut TopicClient<'_>) -> Result<u64> {
    match client.run(&commands::time()) {
        Err(e) if e.is_denied() => Ok(clock::unix_ms(clock::wall())),
        time => time,
    }
}

/// A partition whose backlog and readers were just measured.
pub(super) struct Partition {
    pub(super) usage: Usage,
    pub(super) backlog: Backlog,
    /// See [`Facts::low`].
    low: StreamId,
    limits: RetentionLimits,
}

impl Partition {
    pub(super) fn measure(
        client: &mut TopicClient<'_>,
        topic: &Topic,
        partition: u32,
    ) -> Result<Self> {
        Self::measure_all(client, topic, &[partition])?.remove(0)
    }

    /// Measures several partitions at a time, and passes the result of each to `f`, which may trim it. Fails if `f` does,
    /// or if the connection becomes unusable.
    pub(super) fn measure_each(
        client: &mut TopicClient<'_>,
        topic: &Topic,
        mut partitions: &[u32],
        mut f: impl FnMut(&mut TopicClient<'_>, u32, Result<Self>) -> Result<()>,
    ) -> Result<()> {
        while let Some(chunk) = partitions.chunks(MAX_MEASURED_PARTITIONS).next() {
            let all = Self::measure_all(client, topic, chunk)?;
            let outdated = clock::after(MAX_MEASUREMENT_AGE);

            // No publisher waits for the trim of another partition.
            for measured in all.iter().flatten() {
                measured.grant_before_trim(topic);
            }

            for (&partition, measured) in chunk.iter().zip(all) {
                f(client, partition, measured)?;
                partitions = &partitions[1..];
                // The outer loop measures the remaining partitions again. Checking after `f` guarantees progress.
                if clock::now() >= outdated {
                    break;
                }
            }
        }
        Ok(())
    }

    /// The partitions share most round trips. The outer error is a connection failure.
    fn measure_all(
        client: &mut TopicClient<'_>,
        topic: &Topic,
        partitions: &[u32],
    ) -> Result<Vec<Result<Self>>> {
        let usages = Usage::read(client, topic, partitions)?;
        let readable = usages.iter().flatten().copied().collect();
        let mut completed = match Self::with_readers(
            &mut client.with_limit(client.deadline().io_timeout()),
            topic,
            readable,
        ) {
            Err(e) if !e.is_connection_reusable() => return Err(e),
            completed => completed.map(Vec::into_iter),
        };

        let complete = |usage: Result<Usage>| match (usage, &mut completed) {
            (Err(e), _) => Some(Err(e)),
            (Ok(_), Ok(all)) => all.next().map(Ok),
            (Ok(usage), Err(e)) => Some(Self::without_readers(topic, usage, e)),
        };
        Ok(usages.into_iter().filter_map(complete).collect())
    }

    /// Completes measurements with the progress of the readers.
    fn with_readers(
        client: &mut TopicClient<'_>,
        topic: &Topic,
        mut usages: Vec<Usage>,
    ) -> Result<Vec<Self>> {
        let streams: Vec<_> = usages.iter().map(|u| topic.stream(u.partition)).collect();
        let mut locations = Vec::new();
        for (usage, stream) in usages.iter().zip(&streams) {
            locations.push(PartitionStream {
                topic: &topic.name,
                partition: usage.partition,
                key: stream.as_bytes(),
            });
        }

        let indexed = read_indexed(client, topic, usages.iter().map(|u| u.partition))?;
        let keeps_latest = indexed.is_some();
        let read = read_topic(client, &locations, &BTreeSet::new(), keeps_latest)?;
        for (usage, partition) in usages.iter_mut().zip(&read) {
            usage.newest = Some(partition.newest());
        }

        let limits = enforced_limits(topic);
        let backlogs = measure_backlogs(client, &read, &usages, &limits, Purpose::Credit)?;
        share_excess(&mut usages, &backlogs, &limits);

        let mut indexed = indexed.into_iter().flatten();
        let mut all = Vec::new();
        for ((usage, backlog), partition) in usages.into_iter().zip(backlogs).zip(&read) {
            let low = partition.low_watermark(&partition.readers);
            all.push(Self {
                usage,
                backlog,
                low: indexed.next().map_or(low, |last| low.min(last)),
                limits,
            });
        }
        Ok(all)
    }

    /// The positions can be unreadable while the stream is not, for example on another cluster node. All messages then
    /// count as unprocessed, unless that would report a full partition instead of the cause.
    fn without_readers(topic: &Topic, usage: Usage, cause: &Error) -> Result<Self> {
        let limits = enforced_limits(topic);
        let backlog = usage.describe(&topic.name, usage.stored, &[], &limits);
        if cause.is_permanent_rejection() || backlog.is_full() {
            return Err(cause.clone());
        }

        Ok(Self {
            usage,
            backlog,
            low: StreamId::MIN,
            limits,
        })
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

    /// Applies the cuts of `plan`, and renews the credit if that depends on them. `now_ms` is the [`server_time`], and
    /// `should_continue` is called between the steps of a cut. Returns whether the partition needs no more work until it
    /// grows.
    pub(super) fn trim_and_grant(
        &self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        by_ack: bool,
        now_ms: u64,
        should_continue: &mut dyn FnMut(u64) -> bool,
    ) -> Result<bool> {
        let facts = Facts {
            usage: self.usage,
            limits: self.limits,
            low: self.low,
            now_ms,
            knows_consumers: topic.knows_consumers(),
            by_ack,
        };
        let cuts = plan(&facts);
        let mut deleted = 0;
        for cut in &cuts {
            deleted += self.apply(client, topic, *cut, should_continue)?;
        }

        if self.lacks_memory() {
            let has_payloads = self.free_payloads(client, topic)?;
            match cuts.last() {
                Some(cut) => self.grant_after_trim(client, topic, *cut, deleted)?,
                None if has_payloads => {
                    Self::measure(&mut client.for_one_call(), topic, self.usage.partition)?
                        .grant(topic);
                }
                None => self.grant(topic),
            }
        }

        Ok(deleted == 0 && is_final(&facts))
    }

    /// Deletes unused payloads without waiting for the janitor, because they count towards the reserve. Returns `false`
    /// if the partition has no payloads.
    fn free_payloads(&self, client: &mut TopicClient<'_>, topic: &Topic) -> Result<bool> {
        if self.usage.payload_bytes == 0 {
            return Ok(false);
        }

        let mut sweeper = PayloadSweeper::new(topic.payload_keys(self.usage.partition));
        sweeper.sweep(client, client.deadline())?;
        Ok(true)
    }

    /// Renews the credit of a partition that had used up its reserve, unless the trim has to continue.
    fn grant_after_trim(
        &self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        last_cut: Cut,
        deleted: u64,
    ) -> Result<()> {
        let partition = self.usage.partition;

        // Another thread or process may have made the cuts first.
        let has_shrunk =
            |after: &Self| deleted > 0 || after.usage.stored.messages < self.usage.stored.messages;
        let mut after = Self::measure(&mut client.for_one_call(), topic, partition)?;

        if last_cut.reason == Reason::Memory && after.is_full_of_processed() && !has_shrunk(&after)
        {
            // The kept messages are larger than the average, and would block the partition forever.
            let all_processed = Cut {
                keep: 0,
                ..last_cut
            };
            self.apply(client, topic, all_processed, &mut |_| true)?;
            self.free_payloads(client, topic)?;
            after = Self::measure(&mut client.for_one_call(), topic, partition)?;
        }

        if after.is_full_of_processed() && has_shrunk(&after) {
            topic.credit(partition).request_renewal(); // It continues the trim.
        } else {
            after.grant(topic);
        }
        Ok(())
    }

    /// Returns whether the partition has used up its reserve, although its backlog alone would fit.
    fn is_full_of_processed(&self) -> bool {
        let memory = self.usage.memory;
        let fits = memory.is_some_and(|m| self.backlog.bytes < m.reserve());
        self.lacks_memory() && fits && !self.backlog.is_catching_up
    }

    /// Applies one cut, and returns the number of deleted messages.
    fn apply(
        &self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        cut: Cut,
        should_continue: &mut dyn FnMut(u64) -> bool,
    ) -> Result<u64> {
        let key = topic.stream(self.usage.partition);
        let trimmer = Trimmer {
            stream: key.as_bytes(),
            is_packed: topic.is_packed(),
            trim: self.limits.effective_trim(topic.has_payloads()),
            counts: &topic.trims(self.usage.partition),
        };

        let deleted = trimmer.apply(client, cut, should_continue)?;
        if cut.reason == Reason::Memory && deleted > 0 {
            log::warn_throttled!(
                topic.memory_log.lock(),
                "deleted processed messages before max_len, because the server uses {}% of maxmemory \
                 (event=memory_trimmed topic={} count={deleted}); to keep them, raise maxmemory{suppressed}",
                self.backlog.memory_percent().unwrap_or_default(),
                topic.name
            );
            record_memory_trim(client, topic)?;
        }
        Ok(deleted)
    }
}

/// Stores the time of a trim for memory. The trim ends the shortage, so operators would otherwise see no sign of it.
fn record_memory_trim(client: &mut TopicClient<'_>, topic: &Topic) -> Result<()> {
    let meta = topic.keys.topic_meta(&topic.name);
    let now = clock::unix_ms(clock::wall());
    let write = commands::hset(&meta, (field::MEMORY_TRIMMED, now)).into_cmd();
    match write_despite_oom(
        client.connection,
        meta.as_bytes(),
        &[write],
        client.timeout(),
    ) {
        // Publishers wait for the trim, so a rejection of this note must not fail it.
        Err(e) if e.is_connection_reusable() => Ok(()),
        written => written.map(drop),
    }
}
