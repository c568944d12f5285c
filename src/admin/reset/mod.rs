//! Resets the positions of a consumer.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::{
    AdminContext, DEFAULT_TIMEOUT, count, group_reset,
    group_reset::PendingPolicy,
    groups::groups_of,
    ownership::live_leases,
    preview::{PartitionPreview, ResetDirection, ResetPreview},
    topics::{no_such_partition, topic_not_found},
};
use crate::{
    commands::StreamInfo,
    config::StartFrom,
    error::{Error, ErrorKind, Result},
    net::Connection,
    retention::{first_pending, is_any_between},
    runtime::{Deadline, clock, clock::IsoTimestamp, log},
    topic::{CommitMode, register, registered},
    wire::{
        InstanceId, MAX_POSITION_BYTES, PRESENCE, PositionValue, ResetMarker, StreamId,
        check_consumer, check_topic,
    },
};

/// Maximum entries to count per partition when computing a group's `ENTRIESREAD`.
const ORDINAL_COUNT_LIMIT: u64 = 10_000;
/// Default limit on the entries that a preview counts per partition.
const DEFAULT_COUNT_LIMIT: u64 = 250_000;

/// The target of a reset. A reset clamps it to each stream's last generated ID.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum ResetTo {
    /// Reread all retained entries.
    Start,
    /// Skip all existing entries.
    End,
    /// Resume strictly after this ID in each selected partition.
    Id(StreamId),
    /// Resume with the first entry at or after this time, with millisecond precision.
    Date(SystemTime),
}

impl ResetTo {
    /// Returns the ID to resume after, in a stream whose last ID is `last`.
    pub(super) fn in_stream(self, last: StreamId) -> StreamId {
        match self {
            Self::Start => StreamId::MIN,
            Self::End => last,
            Self::Id(id) => id,
            Self::Date(time) => StreamId::starting_at(time).before(),
        }
    }
}

/// A builder that resets a consumer, created by [`Admin::reset`](crate::admin::Admin::reset).
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// use streamlane::Streams;
/// use streamlane::admin::ResetTo;
///
/// let streams = Streams::connect("redis://127.0.0.1:6379")?;
/// let reset = streams.admin().reset("orders", "billing", ResetTo::Start).partition(3);
/// let preview = reset.preview()?;
/// println!("{preview}");
/// if !preview.any_trimmed_away() {
///     reset.apply()?;
/// }
/// # Ok(()) }
/// ```
///
/// A reset atomically writes a position and a reset marker for each partition. A stopped consumer
/// resumes at the marker when it next starts. A running consumer polls for markers every
/// `PersistIntervalMs`. It then discards prefetched messages, completes the current handler call
/// without committing it, and resumes at the target. The marker remains until the new position is
/// committed, so the reset survives a crash.
///
/// A consumer group (see [`Delivery`](crate::config::Delivery)) is moved immediately, one partition at a
/// time, and [`pending`](Self::pending) controls its unacknowledged messages. A consumer with
/// `Persist: None` ignores resets.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct Reset {
    shared: Arc<AdminContext>,
    topic: String,
    consumer: String,
    to: ResetTo,
    partition: Option<u32>,
    when_missing: StartFrom,
    count_limit: u64,
    force: bool,
    create: bool,
    pending: Option<PendingPolicy>,
    timeout: Duration,
}

struct PartitionReset {
    partition: u32,
    key: String,
    current: Option<StreamId>,
    owner: Option<String>,
    /// The number of pending entries, for a consumer group.
    pending: Option<u64>,
    stream: StreamInfo,
    target: StreamId,
}

impl Reset {
    pub(super) fn new(
        shared: Arc<AdminContext>,
        topic: String,
        consumer: String,
        to: ResetTo,
    ) -> Self {
        Self {
            shared,
            topic,
            consumer,
            to,
            partition: None,
            when_missing: StartFrom::Beginning,
            count_limit: DEFAULT_COUNT_LIMIT,
            force: false,
            create: false,
            pending: None,
            timeout: DEFAULT_TIMEOUT,
        }
    }

    /// Resets only this partition. Default: all partitions.
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Where the consumer begins in a partition that has no position stored: `Beginning` (the default) or
    /// `Now`. The preview and the check for skipped messages count from there.
    pub fn when_missing(mut self, from: StartFrom) -> Self {
        self.when_missing = from;
        self
    }

    /// Limits how many entries the preview counts per partition before it reports a lower bound.
    ///
    /// Counting transfers the entries from Redis. The default is 250,000; 0 selects the default.
    pub fn count_limit(mut self, entries: u64) -> Self {
        self.count_limit = if entries == 0 {
            DEFAULT_COUNT_LIMIT
        } else {
            entries
        };
        self
    }

    /// Creates the consumer if it does not exist, as an ordered consumer. By default an unknown name fails with
    /// [`ErrorKind::NotFound`].
    pub fn create(mut self) -> Self {
        self.create = true;
        self
    }

    /// Applies the reset even if it skips or drops unprocessed messages, or if an instance owns a partition.
    /// The owner takes the reset while it runs.
    pub fn force(mut self) -> Self {
        self.force = true;
        self
    }

    /// Sets how to treat the pending messages of a consumer group (see
    /// [`Delivery`](crate::config::Delivery)).
    ///
    /// Required if any messages are pending; the preview reports how many. Scheduled retries are
    /// not affected.
    pub fn pending(mut self, policy: PendingPolicy) -> Self {
        self.pending = Some(policy);
        self
    }

    /// Sets the timeout of [`preview`](Self::preview) and [`apply`](Self::apply). Default: 30 s. A
    /// preview stops counting entries after half of this time.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Reports the effect of the reset without applying it. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// An unknown consumer without [`create`](Self::create), or one with `Persist: None`.
    /// Fails if the topic or partition does not exist, `when_missing` is neither `Beginning` nor
    /// `Now`, or Redis is unreachable or returns an error.
    pub fn preview(&self) -> Result<ResetPreview> {
        self.run("preview a reset", |connection, deadline| {
            let half = Deadline::after(self.timeout / 2);
            let (resets, _) = self.plan(connection, deadline)?;
            let partitions = resets
                .into_iter()
                .map(|reset| self.preview_of(connection, reset, [half, deadline]));
            Ok(ResetPreview {
                topic: self.topic.clone(),
                consumer: self.consumer.clone(),
                to: self.to,
                partitions: partitions.collect::<Result<_>>()?,
            })
        })
    }

    /// Applies the reset and returns the new position of each affected partition.
    ///
    /// Positions are reset atomically. Consumer groups are reset one partition at a time, and an
    /// error lists the partitions already moved. Blocks for at most the timeout.
    ///
    /// # Errors
    ///
    /// As [`preview`](Self::preview); [`ErrorKind::Argument`] under a live owner, or if unprocessed
    /// messages would be skipped or dropped, unless forced. After
    /// [`Outcome::Unknown`](crate::Outcome::Unknown) it may be applied again, to the same effect.
    pub fn apply(&self) -> Result<Vec<(u32, StreamId)>> {
        self.run("reset", |connection, deadline| {
            let (mut resets, is_new) = self.plan(connection, deadline)?;
            if !self.force {
                self.require_no_owners(&resets)?;
                if !is_new {
                    self.refuse_discarding(connection, &resets, deadline)?;
                }
            }
            if resets.iter().any(|p| p.pending.is_some()) {
                self.require_pending_policy(&resets)?;
                let moved = self.reset_groups(connection, &resets, deadline)?;
                resets.truncate(moved);
            } else if self.shared.report_progress(0) {
                if is_new {
                    let names = (&*self.topic, &*self.consumer);
                    register(
                        connection,
                        &self.shared.keys,
                        names,
                        CommitMode::Positions,
                        deadline.remaining(),
                    )?;
                }
                self.write(connection, &resets, deadline)?;
            } else {
                resets.clear();
            }
            let moved: Vec<_> = resets.iter().map(|p| (p.partition, p.target)).collect();
            log::warn!(
                "consumer reset requested (event=reset_requested {self} positions={moved:?})"
            );
            Ok(moved)
        })
    }

    fn run<T>(
        &self,
        operation: &'static str,
        f: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        check_topic(&self.topic)?;
        check_consumer(&self.consumer)?;
        if !matches!(self.when_missing, StartFrom::Beginning | StartFrom::Now) {
            let message = "when_missing must be Beginning or Now";
            return Err(Error::new(ErrorKind::Argument, operation, message));
        }
        let deadline = Deadline::after(self.timeout);
        let mut connection = self.shared.connect(&self.topic, deadline)?;
        f(&mut connection, deadline).map_err(|e| e.with_operation(operation))
    }

    /// Reads the current state and computes the target of each selected partition.
    /// Also returns whether the consumer has to be created.
    fn plan(&self, c: &mut Connection, deadline: Deadline) -> Result<(Vec<PartitionReset>, bool)> {
        let AdminContext { keys, settings, .. } = &*self.shared;
        let partitions = self.partitions(c, deadline)?;
        let co_located = match settings.topics.get(&self.topic) {
            Some(topic) => topic.co_locate_partitions,
            None => self.shared.is_co_located(c, &self.topic, deadline)?,
        };
        let stream_keys: Vec<_> = partitions
            .iter()
            .map(|p| keys.stream(&self.topic, *p, co_located))
            .collect();

        let mut positions = redis::cmd("HMGET");
        let positions_key = keys.positions(&self.topic, &self.consumer);
        positions.arg(positions_key).arg(&partitions);
        let positions = c.query_fields(&positions, partitions.len(), deadline.remaining())?;
        let mut owners = live_leases(c, keys, &self.topic, &self.consumer, deadline)?;
        let kind = self.consumer_kind(c, &stream_keys, !owners.is_empty(), deadline)?;
        let is_group = kind.is_some_and(CommitMode::is_group);
        let streams = StreamInfo::fetch_all(c, &stream_keys, deadline.remaining())?;

        let mut resets = Vec::with_capacity(partitions.len());
        for (((partition, key), position), stream) in partitions
            .into_iter()
            .zip(stream_keys)
            .zip(positions)
            .zip(streams)
        {
            if stream.is_none() && self.to == ResetTo::End {
                let message = format!(
                    "cannot reset to the end: partition {partition} has no stream {key}; \
                     start a publisher or consumer to create it, or reset to the start"
                );
                return Err(Error::config(message));
            }
            let stream = stream.unwrap_or_default();
            let mut owner = owners.remove(&partition.to_string());
            let mut current = position.and_then(|v| Some(PositionValue::parse(&v)?.id));
            let mut pending = None;
            if is_group {
                let group = group_reset::group_position(c, &key, &self.consumer, deadline)?;
                (current, pending) = (group.delivered, Some(group.pending));
                let member = || owners.iter().find(|(field, _)| field.starts_with(PRESENCE));
                owner = owner.or_else(|| Some(member()?.1.clone()));
            }
            resets.push(PartitionReset {
                partition,
                key,
                current,
                owner,
                pending,
                target: target(self.to, &stream),
                stream,
            });
        }
        Ok((resets, kind.is_none()))
    }

    /// Returns how the consumer stores its progress, or `None` if it is to be created. Consumers of other
    /// implementations are not registered; they are recognized by their group, positions or leases.
    fn consumer_kind(
        &self,
        c: &mut Connection,
        streams: &[String],
        has_leases: bool,
        deadline: Deadline,
    ) -> Result<Option<CommitMode>> {
        let (keys, topic, consumer) = (&self.shared.keys, &self.topic, &self.consumer);
        match registered(c, keys, topic, deadline.remaining())?.remove(consumer) {
            Some(CommitMode::Untracked) => {
                let message = format!(
                    "the consumer has Persist: None and would ignore a reset (topic={topic} consumer={consumer}); \
                     restart it with another StartFrom"
                );
                return Err(Error::new(ErrorKind::Argument, "reset", message));
            }
            Some(kind) => return Ok(Some(kind)),
            None => {}
        }
        let groups = groups_of(c, streams, deadline)?;
        if groups
            .iter()
            .flatten()
            .any(|g| g.name == consumer.as_bytes())
        {
            return Ok(Some(CommitMode::Group));
        }
        let positions = keys.positions(topic, consumer);
        if has_leases || c.query(redis::cmd("EXISTS").arg(positions), deadline.remaining())? {
            return Ok(Some(CommitMode::Positions));
        }
        if self.create {
            return Ok(None);
        }
        let message = format!(
            "unknown consumer (topic={topic} consumer={consumer}); check the name, or create it with --create \
             (Reset::create)"
        );
        Err(Error::new(ErrorKind::NotFound, "reset", message))
    }

    /// Fails if the reset skips undelivered messages, or drops pending ones that it does not redeliver.
    fn refuse_discarding(
        &self,
        c: &mut Connection,
        resets: &[PartitionReset],
        deadline: Deadline,
    ) -> Result<()> {
        for reset in resets {
            let (key, target) = (reset.key.as_bytes(), reset.target);
            let current = reset.current.unwrap_or(match self.when_missing {
                StartFrom::Now => reset.stream.last,
                _ => StreamId::MIN,
            });
            let skips = current < target
                && is_any_between(c, key, (current, target.next()), deadline.remaining())?;
            let drops = self.pending == Some(PendingPolicy::Drop)
                && reset.pending > Some(0)
                && first_pending(c, key, self.consumer.as_bytes(), deadline.remaining())?
                    .is_some_and(|id| id <= target);
            if skips || drops {
                let message = format!(
                    "the reset would discard unprocessed messages (topic={} partition={} consumer={}); nothing was \
                     changed, use --force (Reset::force) to proceed",
                    self.topic, reset.partition, self.consumer
                );
                return Err(Error::new(ErrorKind::Argument, "reset", message));
            }
        }
        Ok(())
    }

    fn partitions(&self, c: &mut Connection, deadline: Deadline) -> Result<Vec<u32>> {
        let topic = &self.topic;
        let found = Some(self.shared.layout(c, topic, deadline)?.partitions).filter(|n| *n > 0);
        let Some(n) = found.or(self.shared.settings.topic(topic).partitions) else {
            return Err(topic_not_found(topic));
        };
        match self.partition {
            None => Ok((0..n).collect()),
            Some(p) if p < n => Ok(vec![p]),
            Some(p) => Err(no_such_partition(topic, p, n)),
        }
    }

    fn preview_of(
        &self,
        c: &mut Connection,
        reset: PartitionReset,
        deadlines: [Deadline; 2],
    ) -> Result<PartitionPreview> {
        let PartitionReset {
            partition,
            key,
            current,
            owner,
            pending,
            stream,
            target,
        } = reset;
        let assumed = match self.when_missing {
            StartFrom::Now => stream.last,
            _ => StreamId::MIN,
        };
        let baseline = current.unwrap_or(assumed);
        let between = (baseline.min(target), baseline.max(target));
        let (entries, exact) =
            count::count(c, &key, between, &stream, self.count_limit, deadlines)?;
        Ok(PartitionPreview {
            partition,
            current,
            assumed: current.is_none().then_some(assumed),
            target,
            direction: ResetDirection::from_to(baseline, target),
            entries,
            exact,
            oldest: stream.first,
            newest: stream.newest,
            length: stream.length(),
            trimmed_away: stream.first.is_some_and(|id| target < id.before()) && stream.removed > 0,
            pending,
            owner,
        })
    }

    fn require_no_owners(&self, resets: &[PartitionReset]) -> Result<()> {
        let owned: Vec<_> = resets
            .iter()
            .filter_map(|p| {
                Some(format!(
                    "partition {} is owned by {}",
                    p.partition,
                    p.owner.as_ref()?
                ))
            })
            .collect();
        if owned.is_empty() {
            return Ok(());
        }
        let message = format!(
            "consumer is running: {} ({self}); stop it and retry after its leases expire, or \
             use `force` to reset it while it runs",
            owned.join(", ")
        );
        Err(Error::new(ErrorKind::Argument, "reset", message))
    }

    fn require_pending_policy(&self, resets: &[PartitionReset]) -> Result<()> {
        let pending: u64 = resets.iter().filter_map(|p| p.pending).sum();
        if pending == 0 || self.pending.is_some() {
            return Ok(());
        }
        let message = format!(
            "the consumer group has {pending} pending messages ({self}); use \
             `PendingPolicy::Keep` to process them or `PendingPolicy::Drop` to discard them"
        );
        Err(Error::new(ErrorKind::Argument, "reset", message))
    }

    /// Resets the group in each partition in turn and returns the number of partitions moved.
    fn reset_groups(
        &self,
        c: &mut Connection,
        resets: &[PartitionReset],
        deadline: Deadline,
    ) -> Result<usize> {
        let meta = self.shared.keys.positions_meta(&self.topic, &self.consumer);
        for (i, reset) in resets.iter().enumerate() {
            if !self.shared.report_progress(i as u64) {
                return Ok(i);
            }
            let at = (&*reset.key, &*meta, reset.partition);
            let set = ordinal(c, reset, deadline).and_then(|ordinal| {
                let id = reset.target;
                let to = group_reset::GroupResetTarget { id, ordinal };
                group_reset::set(c, at, &self.consumer, to, self.pending, deadline)
            });
            set.map_err(|e| {
                let moved: Vec<_> = resets[..i].iter().map(|p| p.partition).collect();
                let text = format!(
                    "failed to reset partition {} after resetting partitions {moved:?}: {}",
                    reset.partition,
                    e.message()
                );
                e.with_message(text)
            })?;
        }
        Ok(resets.len())
    }

    /// Writes markers and positions with one `HSET`, so that they become visible together.
    fn write(
        &self,
        c: &mut Connection,
        resets: &[PartitionReset],
        deadline: Deadline,
    ) -> Result<()> {
        let keys = &self.shared.keys;
        let now = clock::wall();
        let mut positions = redis::cmd("HSET");
        positions.arg(keys.positions(&self.topic, &self.consumer));
        let mut meta = redis::cmd("HSET");
        let meta_key = keys.positions_meta(&self.topic, &self.consumer);
        meta.arg(&meta_key);
        for PartitionReset {
            partition, target, ..
        } in resets
        {
            let marker = ResetMarker {
                target: *target,
                issued: Some(now),
            };
            let position = PositionValue {
                id: *target,
                writer: InstanceId::ADMIN,
            };
            positions
                .arg(format!("{}{partition}", ResetMarker::FIELD))
                .arg(marker.to_string())
                .arg(*partition)
                .arg(position.encode(&mut [0; MAX_POSITION_BYTES]));
            meta.arg(format!("{partition}:updatedUtc"))
                .arg(IsoTimestamp(now).to_string())
                .arg(format!("{partition}:instanceId"))
                .arg(InstanceId::ADMIN.to_string());
        }
        c.call(&positions, deadline.remaining())?;
        // The metadata is only diagnostic, so a failure here does not fail the reset.
        if let Err(e) = c.call(&meta, deadline.remaining()) {
            log::warn!(
                "reset applied, but writing its metadata failed: {e} \
             (event=reset_metadata_failed {self})"
            );
        }
        Ok(())
    }
}

/// Clamps the target to the last generated ID. A higher position could skip future entries and
/// would look like it came from a different stream.
fn target(to: ResetTo, stream: &StreamInfo) -> StreamId {
    to.in_stream(stream.last).min(stream.last)
}

impl fmt::Display for Reset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic={} consumer={}", self.topic, self.consumer)
    }
}

impl fmt::Debug for Reset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reset")
            .field("topic", &self.topic)
            .field("consumer", &self.consumer)
            .field("to", &self.to)
            .field("partition", &self.partition)
            .field("force", &self.force)
            .finish_non_exhaustive()
    }
}

/// Returns the number of entries added up to the target, or `None` if there are too many to count.
fn ordinal(c: &mut Connection, reset: &PartitionReset, deadline: Deadline) -> Result<Option<u64>> {
    let (stream, behind) = (&reset.stream, (reset.target, reset.stream.last));
    let half = Deadline::after(deadline.remaining() / 2);
    let (left, exact) = count::count(
        c,
        &reset.key,
        behind,
        stream,
        ORDINAL_COUNT_LIMIT,
        [half, deadline],
    )?;
    Ok(exact.then(|| stream.added - left))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn target_is_clamped_to_last_generated_id() {
        let stream = StreamInfo {
            last: StreamId::new(50, 3),
            ..StreamInfo::default()
        };
        let date = |ms| ResetTo::Date(UNIX_EPOCH + Duration::from_millis(ms));
        for (to, expected) in [
            (ResetTo::Start, StreamId::MIN),
            (ResetTo::End, stream.last),
            (ResetTo::Id(StreamId::new(50, 2)), StreamId::new(50, 2)),
            (ResetTo::Id(StreamId::MAX), stream.last),
            (date(50), StreamId::new(49, i64::MAX as u64)),
            (date(0), StreamId::MIN),
            (date(60), stream.last),
        ] {
            assert_eq!(target(to, &stream), expected, "{to:?}");
            assert_eq!(target(to, &StreamInfo::default()), StreamId::MIN, "empty");
        }
    }
}
