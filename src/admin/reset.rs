//! Resets the positions of a consumer.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{
    Error, Result, StartFrom, StreamId,
    clock::{self, RoundTrip},
    consume::{Extent, Keeps, register, registered},
    error::ErrorKind,
    log,
    net::{Connection, Deadline},
    queue::first_pending,
    retention::is_any_between,
    wire::{
        InstanceId, POSITION_MAX, PRESENCE, PositionValue, ResetMarker, check_consumer, check_topic,
    },
};

use super::{
    Shared, TIMEOUT,
    groups::groups_of,
    ownership::claims,
    preview::{PartitionPreview, ResetDirection, ResetPreview},
    regroup::{self, Pending},
    stream,
    topics::{never_created, no_such_partition},
};

/// Maximum entries to count per partition when computing a group's `ENTRIESREAD`.
const MOST_RANKED: u64 = 10_000;
/// Default limit on the entries that a preview counts per partition.
const MOST_COUNTED: u64 = 250_000;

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
            Self::Date(moment) => StreamId::starting_at(moment).before(),
        }
    }
}

/// A builder that resets a consumer, created by [`Admin::reset`](super::Admin::reset).
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// use streamlane::{ResetTo, Streams};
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
/// A consumer group (see [`Delivery`](crate::Delivery)) is moved immediately, one partition at a
/// time, and [`pending`](Self::pending) controls its unacknowledged messages. A consumer with
/// `Persist: None` ignores resets.
#[derive(Clone)]
#[must_use = "this builder does nothing until `preview` or `apply` is called"]
pub struct Reset {
    shared: Arc<Shared>,
    topic: String,
    consumer: String,
    to: ResetTo,
    partition: Option<u32>,
    when_missing: StartFrom,
    most_counted: u64,
    force: bool,
    create: bool,
    pending: Option<Pending>,
    timeout: Duration,
}

struct Place {
    partition: u32,
    key: String,
    current: Option<StreamId>,
    owner: Option<String>,
    /// The number of pending entries, for a consumer group.
    pending: Option<u64>,
    stream: Extent,
    target: StreamId,
}

impl Reset {
    pub(super) fn new(shared: Arc<Shared>, topic: String, consumer: String, to: ResetTo) -> Self {
        Self {
            shared,
            topic,
            consumer,
            to,
            partition: None,
            when_missing: StartFrom::Beginning,
            most_counted: MOST_COUNTED,
            force: false,
            create: false,
            pending: None,
            timeout: TIMEOUT,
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
    pub fn most_counted(mut self, entries: u64) -> Self {
        self.most_counted = if entries == 0 { MOST_COUNTED } else { entries };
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
    /// [`Delivery`](crate::Delivery)).
    ///
    /// Required if any messages are pending; the preview reports how many. Scheduled retries are
    /// not affected.
    pub fn pending(mut self, what: Pending) -> Self {
        self.pending = Some(what);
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
        self.run("preview a reset", |connection, by| {
            let half = Deadline::after(self.timeout / 2);
            let (places, _) = self.look(connection, by)?;
            let partitions = places
                .into_iter()
                .map(|place| self.preview_of(connection, place, [half, by]));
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
        self.run("reset", |connection, by| {
            let (mut places, is_new) = self.look(connection, by)?;
            if !self.force {
                self.refuse_owners(&places)?;
                if !is_new {
                    self.refuse_discarding(connection, &places, by)?;
                }
            }
            if places.iter().any(|p| p.pending.is_some()) {
                self.refuse_silence(&places)?;
                let moved = self.regroup(connection, &places, by)?;
                places.truncate(moved);
            } else if self.shared.goes_on(0) {
                if is_new {
                    let names = (&*self.topic, &*self.consumer);
                    register(
                        connection,
                        &self.shared.keys,
                        names,
                        Keeps::Positions,
                        by.left(),
                    )?;
                }
                self.write(connection, &places, by)?;
            } else {
                places.clear();
            }
            let moved: Vec<_> = places.iter().map(|p| (p.partition, p.target)).collect();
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
            let what = "when_missing must be Beginning or Now";
            return Err(Error::new(ErrorKind::Argument, operation, what));
        }
        let by = Deadline::after(self.timeout);
        let mut connection = self.shared.connect(&self.topic, by)?;
        f(&mut connection, by).map_err(|e| e.during(operation))
    }

    /// Reads the current state and computes the target of each selected partition.
    /// Also returns whether the consumer has to be created.
    fn look(&self, c: &mut Connection, by: Deadline) -> Result<(Vec<Place>, bool)> {
        let Shared { keys, settings, .. } = &*self.shared;
        let partitions = self.partitions(c, by)?;
        let co_located = match settings.topics.get(&self.topic) {
            Some(topic) => topic.co_locate_partitions,
            None => self.shared.is_co_located(c, &self.topic, by)?,
        };
        let stream_keys: Vec<_> = partitions
            .iter()
            .map(|p| keys.stream(&self.topic, *p, co_located))
            .collect();

        let mut positions = redis::cmd("HMGET");
        let positions_key = keys.positions(&self.topic, &self.consumer);
        positions.arg(positions_key).arg(&partitions);
        let positions = c.ask_fields(&positions, partitions.len(), by.left())?;
        let mut owners = claims(c, keys, &self.topic, &self.consumer, by)?;
        let kind = self.consumer_kind(c, &stream_keys, !owners.is_empty(), by)?;
        let is_group = kind.is_some_and(Keeps::is_group);
        let streams = Extent::of_all(c, &stream_keys, by.left())?;

        let mut places = Vec::with_capacity(partitions.len());
        for (((partition, key), position), stream) in partitions
            .into_iter()
            .zip(stream_keys)
            .zip(positions)
            .zip(streams)
        {
            if stream.is_none() && self.to == ResetTo::End {
                let what = format!(
                    "cannot reset to the end: partition {partition} has no stream {key}; \
                     start a publisher or consumer to create it, or reset to the start"
                );
                return Err(Error::config(what));
            }
            let stream = stream.unwrap_or_default();
            let mut owner = owners.remove(&partition.to_string());
            let mut current = position.and_then(|v| Some(PositionValue::parse(&v)?.id));
            let mut pending = None;
            if is_group {
                let standing = regroup::standing(c, &key, &self.consumer, by)?;
                (current, pending) = (standing.delivered, Some(standing.pending));
                let member = || owners.iter().find(|(field, _)| field.starts_with(PRESENCE));
                owner = owner.or_else(|| Some(member()?.1.clone()));
            }
            places.push(Place {
                partition,
                key,
                current,
                owner,
                pending,
                target: target(self.to, &stream),
                stream,
            });
        }
        Ok((places, kind.is_none()))
    }

    /// Returns how the consumer stores its progress, or `None` if it is to be created. Consumers of other
    /// implementations are not registered; they are recognized by their group, positions or leases.
    fn consumer_kind(
        &self,
        c: &mut Connection,
        streams: &[String],
        has_leases: bool,
        by: Deadline,
    ) -> Result<Option<Keeps>> {
        let (keys, topic, consumer) = (&self.shared.keys, &self.topic, &self.consumer);
        match registered(c, keys, topic, by.left())?.remove(consumer) {
            Some(Keeps::Nothing) => {
                let what = format!(
                    "the consumer has Persist: None and would ignore a reset (topic={topic} consumer={consumer}); \
                     restart it with another StartFrom"
                );
                return Err(Error::new(ErrorKind::Argument, "reset", what));
            }
            Some(kind) => return Ok(Some(kind)),
            None => {}
        }
        let groups = groups_of(c, streams, by)?;
        if groups
            .iter()
            .flatten()
            .any(|g| g.name == consumer.as_bytes())
        {
            return Ok(Some(Keeps::Group));
        }
        let positions = keys.positions(topic, consumer);
        if has_leases || c.ask(redis::cmd("EXISTS").arg(positions), by.left())? {
            return Ok(Some(Keeps::Positions));
        }
        if self.create {
            return Ok(None);
        }
        let what = format!(
            "unknown consumer (topic={topic} consumer={consumer}); check the name, or create it with --create \
             (Reset::create)"
        );
        Err(Error::new(ErrorKind::NotFound, "reset", what))
    }

    /// Fails if the reset skips undelivered messages, or drops pending ones that it does not redeliver.
    fn refuse_discarding(&self, c: &mut Connection, places: &[Place], by: Deadline) -> Result<()> {
        for place in places {
            let (key, target) = (place.key.as_bytes(), place.target);
            let current = place.current.unwrap_or(match self.when_missing {
                StartFrom::Now => place.stream.last,
                _ => StreamId::MIN,
            });
            let skips =
                current < target && is_any_between(c, key, (current, target.next()), by.left())?;
            let drops = self.pending == Some(Pending::Drop)
                && place.pending > Some(0)
                && first_pending(c, key, self.consumer.as_bytes(), by.left())?
                    .is_some_and(|id| id <= target);
            if skips || drops {
                let what = format!(
                    "the reset would discard unprocessed messages (topic={} partition={} consumer={}); nothing was \
                     changed, use --force (Reset::force) to proceed",
                    self.topic, place.partition, self.consumer
                );
                return Err(Error::new(ErrorKind::Argument, "reset", what));
            }
        }
        Ok(())
    }

    fn partitions(&self, c: &mut Connection, by: Deadline) -> Result<Vec<u32>> {
        let topic = &self.topic;
        let found = Some(self.shared.layout(c, topic, by)?.partitions).filter(|n| *n > 0);
        let Some(n) = found.or(self.shared.settings.topic(topic).partitions) else {
            return Err(never_created(topic));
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
        place: Place,
        deadlines: [Deadline; 2],
    ) -> Result<PartitionPreview> {
        let Place {
            partition,
            key,
            current,
            owner,
            pending,
            stream,
            target,
        } = place;
        let assumed = match self.when_missing {
            StartFrom::Now => stream.last,
            _ => StreamId::MIN,
        };
        let baseline = current.unwrap_or(assumed);
        let between = (baseline.min(target), baseline.max(target));
        let (entries, exact) =
            stream::count(c, &key, between, &stream, self.most_counted, deadlines)?;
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

    fn refuse_owners(&self, places: &[Place]) -> Result<()> {
        let owned: Vec<_> = places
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
        let what = format!(
            "consumer is running: {} ({self}); stop it and retry after its leases expire, or \
             use `force` to reset it while it runs",
            owned.join(", ")
        );
        Err(Error::new(ErrorKind::Argument, "reset", what))
    }

    fn refuse_silence(&self, places: &[Place]) -> Result<()> {
        let pending: u64 = places.iter().filter_map(|p| p.pending).sum();
        if pending == 0 || self.pending.is_some() {
            return Ok(());
        }
        let what = format!(
            "the consumer group has {pending} pending messages ({self}); use \
             `PendingPolicy::Keep` to process them or `PendingPolicy::Drop` to discard them"
        );
        Err(Error::new(ErrorKind::Argument, "reset", what))
    }

    /// Resets the group in each partition in turn and returns the number of partitions moved.
    fn regroup(&self, c: &mut Connection, places: &[Place], by: Deadline) -> Result<usize> {
        let meta = self.shared.keys.positions_meta(&self.topic, &self.consumer);
        for (i, place) in places.iter().enumerate() {
            if !self.shared.goes_on(i as u64) {
                return Ok(i);
            }
            let at = (&*place.key, &*meta, place.partition);
            let set = ordinal(c, place, by).and_then(|ordinal| {
                let id = place.target;
                let to = regroup::Target { id, ordinal };
                regroup::set(c, at, &self.consumer, to, self.pending, by)
            });
            set.map_err(|e| {
                let moved: Vec<_> = places[..i].iter().map(|p| p.partition).collect();
                let text = format!(
                    "failed to reset partition {} after resetting partitions {moved:?}: {}",
                    place.partition,
                    e.message()
                );
                e.saying(text)
            })?;
        }
        Ok(places.len())
    }

    /// Writes markers and positions with one `HSET`, so that they become visible together.
    fn write(&self, c: &mut Connection, places: &[Place], by: Deadline) -> Result<()> {
        let keys = &self.shared.keys;
        let now = clock::wall();
        let mut positions = redis::cmd("HSET");
        positions.arg(keys.positions(&self.topic, &self.consumer));
        let mut meta = redis::cmd("HSET");
        let meta_key = keys.positions_meta(&self.topic, &self.consumer);
        meta.arg(&meta_key);
        for Place {
            partition, target, ..
        } in places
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
                .arg(position.encode(&mut [0; POSITION_MAX]));
            meta.arg(format!("{partition}:updatedUtc"))
                .arg(RoundTrip(now).to_string())
                .arg(format!("{partition}:instanceId"))
                .arg(InstanceId::ADMIN.to_string());
        }
        c.call(&positions, by.left())?;
        // The metadata is only diagnostic, so a failure here does not fail the reset.
        if let Err(e) = c.call(&meta, by.left()) {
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
fn target(to: ResetTo, stream: &Extent) -> StreamId {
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
fn ordinal(c: &mut Connection, place: &Place, by: Deadline) -> Result<Option<u64>> {
    let (stream, behind) = (&place.stream, (place.target, place.stream.last));
    let half = Deadline::after(by.left() / 2);
    let (left, exact) = stream::count(c, &place.key, behind, stream, MOST_RANKED, [half, by])?;
    Ok(exact.then(|| stream.added - left))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn target_is_clamped_to_last_generated_id() {
        let stream = Extent {
            last: StreamId::new(50, 3),
            ..Extent::default()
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
            assert_eq!(target(to, &Extent::default()), StreamId::MIN, "empty");
        }
    }
}
