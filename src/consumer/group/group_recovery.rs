//! Creates consumer groups and recreates them after they were lost.

use std::{
    fmt,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{ack_tracker::AckTracker, discovery::Discovery, shared::GroupContext};
use crate::{
    commands,
    commands::StreamInfo,
    config::AckDelete,
    consumer::{
        lane::{Lane, RETRIES},
        ordered::{CommittedPosition, KNOWN_PARTITIONS_FIELD},
    },
    error::{Error, ErrorKind, Outcome, Result},
    net::Connection,
    retention::groups,
    runtime::{clock, log},
    scripts::write_despite_oom,
    wire::StreamId,
};

/// Limits on the number and age of processed IDs remembered after a group is lost. Any redelivery
/// happens soon.
const MAX_REMEMBERED_IDS: usize = 10_000;
pub(super) const REMEMBERED_MS: u64 = 60_000;

/// Where a new group starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupStart {
    /// After the stream's last entry.
    Tail,
    /// After this ID.
    After(StreamId),
    /// At the very beginning. Entries already trimmed count as lost.
    Beginning,
}

impl GroupStart {
    fn text(self) -> String {
        match self {
            Self::Tail => "$".into(),
            Self::After(id) => id.to_string(),
            Self::Beginning => StreamId::MIN.to_string(),
        }
    }
}

/// A checkpoint of a group's progress on one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GroupCheckpoint {
    /// The number of pending entries. Not persisted.
    pub(super) pending_count: u64,
    /// The oldest pending entry.
    pub(super) first_pending: Option<StreamId>,
    /// The group's last delivered ID.
    pub(super) delivered: StreamId,
}

impl GroupCheckpoint {
    /// Parses the format written by [`CHECKPOINT`](crate::scripts::CHECKPOINT).
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let blank = text.iter().position(|b| *b == b' ')?;
        let (pending, delivered) = (&text[..blank], &text[blank + 1..]);
        Some(Self {
            pending_count: 0,
            first_pending: match pending {
                b"" => None,
                id => Some(StreamId::parse(id)?),
            },
            delivered: StreamId::parse(delivered)?,
        })
    }

    /// Returns the checkpoint of a group that starts after `id`.
    pub(crate) fn at(id: StreamId) -> Self {
        Self {
            pending_count: 0,
            first_pending: None,
            delivered: id,
        }
    }

    /// Returns the stored form.
    pub(crate) fn encode(self) -> String {
        let pending = self.first_pending.map(|id| id.to_string());
        format!("{} {}", pending.unwrap_or_default(), self.delivered)
    }

    /// Returns the ID up to which all entries are acknowledged.
    pub(super) fn acked_up_to(self) -> StreamId {
        match self.first_pending {
            Some(first) if first <= self.delivered => first.before(),
            _ => self.delivered,
        }
    }
}

impl fmt::Display for GroupCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.first_pending {
            Some(first) => write!(f, "first_pending={first} last_delivered={}", self.delivered),
            None => write!(f, "first_pending=none last_delivered={}", self.delivered),
        }
    }
}

/// Returns the metadata fields for a lane's [checkpoint](GroupCheckpoint) and for the
/// [ordinal](crate::wire::position_value::Ordinal) of its last delivered entry.
pub(crate) fn checkpoint_fields(lane: u32) -> [String; 2] {
    ["group", "ordinal"].map(|name| field(lane, name))
}

/// Returns the metadata field that counts the lost messages a member has detected on a lane's
/// stream.
pub(super) fn missed_field(lane: u32, member: &str) -> String {
    field(lane, &format!("missed:{member}"))
}

fn field(lane: u32, name: &str) -> String {
    match lane {
        RETRIES => format!("retries:{name}"),
        partition => format!("{partition}:{name}"),
    }
}

/// Creates the group, and the stream if needed. Returns `false` if the group exists. Blocks for one
/// round trip.
pub(crate) fn create_group(
    connection: &mut Connection,
    stream: &[u8],
    group: &str,
    start: GroupStart,
    timeout: Duration,
) -> Result<bool> {
    let cmd = commands::xgroup_create(stream, group, &start.text()).into_cmd();
    match write_despite_oom(connection, stream, &[cmd], timeout) {
        Ok(_) => Ok(true),
        Err(e) if e.server_code() == Some("BUSYGROUP") => Ok(false),
        Err(e) => Err(e
            .with_operation("create the consumer group")
            .with_key(stream)),
    }
}

impl GroupContext {
    /// Creates the group on all partitions and the retry stream, restoring lost groups from their
    /// checkpoints. Blocks for a few round trips per stream.
    pub(crate) fn create_groups(
        &self,
        connection: &mut Connection,
        streams: &[Box<[u8]>],
    ) -> Result<Vec<CommittedPosition>> {
        if self.ack_delete == AckDelete::Immediate {
            self.reject_other_groups(connection, streams)?;
            // If one step is not enough or SCAN is denied, the keeper continues and reports it.
            let mut discovery = Discovery::new(self);
            let is_alone = match discovery.step(connection, self) {
                Err(e) if e.is_connection_reusable() => false,
                complete => complete? && discovery.consumers.is_empty(),
            };
            self.deletes_on_ack.store(is_alone, Relaxed);
        }
        let known = self.known_partitions(connection)?;
        // An earlier run of this consumer in this process already reported its losses.
        let lanes = (0..streams.len() as u32).chain([RETRIES]);
        let fields = Vec::from_iter(lanes.map(|lane| missed_field(lane, &self.member.name)));
        commands::hdel(&self.keys.meta, fields).run(connection, self.timeout)?;
        let all = (0..).zip(streams.iter().map(|s| &**s));
        for (lane, stream) in all.chain([(RETRIES, self.keys.retries.as_bytes())]) {
            let info = StreamInfo::without_bodies(connection, stream, self.timeout)?;
            if let Some(RecreatedGroup {
                after,
                reason: why,
                checkpoint: Some(checkpoint),
            }) = recreate_group(connection, self, (lane, stream, &info), known)?
            {
                log::error!(
                    "consumer group was lost while no member was running and was recreated \
                     after {after}, {why} (event=group_lost key={} group={:?} {checkpoint})",
                    stream.escape_ascii(),
                    self.member.group,
                );
            }
        }
        let partitions = streams.len() as u32;
        if known.is_none_or(|known| known < partitions) {
            let meta = self.keys.meta.as_bytes();
            let update = commands::hset(meta, (KNOWN_PARTITIONS_FIELD, partitions));
            write_despite_oom(connection, meta, &[update.into_cmd()], self.timeout)?;
        }
        Ok(vec![CommittedPosition::default(); streams.len()])
    }

    /// Loads the number of partitions the consumer has seen; `None` before its first start.
    fn known_partitions(&self, connection: &mut Connection) -> Result<Option<u32>> {
        let known = commands::hget(&self.keys.meta, KNOWN_PARTITIONS_FIELD);
        let known: Option<Vec<u8>> = known.run(connection, self.timeout)?;
        Ok(known.and_then(|n| str::from_utf8(&n).ok()?.parse().ok()))
    }

    /// Fails if another group reads these streams, because deleting on acknowledgement would lose
    /// its messages.
    fn reject_other_groups(
        &self,
        connection: &mut Connection,
        streams: &[Box<[u8]>],
    ) -> Result<()> {
        for stream in streams {
            let groups = groups(connection, stream, self.timeout)?;
            let other = groups
                .iter()
                .find(|g| *g.name != *self.member.group.as_bytes());
            if let Some(other) = other {
                let description = format!(
                    "AckDelete Immediate would delete messages before consumer group {:?} \
                     reads them from {}; set AckDelete AllGroups or None, or run XGROUP \
                     DESTROY if that group is no longer in use",
                    String::from_utf8_lossy(&other.name),
                    stream.escape_ascii()
                );
                return Err(Error::new(ErrorKind::Config, "start", description));
            }
        }
        Ok(())
    }

    /// Creates the group on newly added partitions.
    pub(crate) fn create_groups_for_added(
        &self,
        connection: &mut Connection,
        added: impl Iterator<Item = (u32, Box<[u8]>)>,
    ) -> Result<()> {
        for (partition, stream) in added {
            self.create_group(connection, (partition, &stream), GroupStart::Beginning)?;
        }
        Ok(())
    }

    /// Creates the group on a lane's stream. Returns `false` if it exists.
    fn create_group(
        &self,
        connection: &mut Connection,
        (lane, stream): (u32, &[u8]),
        start: GroupStart,
    ) -> Result<bool> {
        let created = create_group(connection, stream, &self.member.group, start, self.timeout)?;
        if created && start == GroupStart::Beginning {
            let [_, count] = checkpoint_fields(lane);
            let meta = self.keys.meta.as_bytes();
            let checkpoint = commands::hset(meta, (count, format!("{} 0", StreamId::MIN)));
            write_despite_oom(connection, meta, &[checkpoint.into_cmd()], self.timeout)?;
        }
        Ok(created)
    }
}

pub(super) struct RecreatedGroup {
    /// Delivery resumes after this ID.
    pub(super) after: String,
    pub(super) reason: &'static str,
    /// The checkpoint used, if any.
    pub(super) checkpoint: Option<GroupCheckpoint>,
}

/// Creates a missing group at the older of the stored and in-memory checkpoints, so that messages
/// may be redelivered but are not skipped.
///
/// `known` is the partition count at the consumer's last start. Returns `None` if the group exists.
/// Blocks for two round trips.
fn recreate_group(
    connection: &mut Connection,
    plan: &GroupContext,
    (lane, stream, info): (u32, &[u8], &StreamInfo),
    known: Option<u32>,
) -> Result<Option<RecreatedGroup>> {
    let stored = commands::hget(&plan.keys.meta, &checkpoint_fields(lane)[0]);
    let stored: Option<Vec<u8>> = stored.run(connection, plan.timeout)?;
    if stored.is_none() {
        // The whole hash may be gone, including this member's loss counter.
        plan.missed.lock().remove(&lane);
    }
    let stored = stored.and_then(|text| GroupCheckpoint::parse(&text));
    let seen = plan.checkpoints.lock().get(&lane).copied();
    let checkpoint = [stored, seen]
        .into_iter()
        .flatten()
        .min_by_key(|m| m.acked_up_to());
    let fresh = match lane {
        RETRIES => GroupStart::After(StreamId::MIN),
        // The partition was added while the consumer was not running.
        _ if known.is_some_and(|known| lane >= known) => GroupStart::Beginning,
        _ => plan.start,
    };
    let (mut start, mut reason) = match checkpoint {
        Some(checkpoint) => (
            GroupStart::After(checkpoint.acked_up_to()),
            "at its last checkpoint",
        ),
        None => (
            fresh,
            "according to StartFrom, because no checkpoint exists",
        ),
    };
    if checkpoint.is_some_and(|checkpoint| checkpoint.acked_up_to() > info.last) {
        start = GroupStart::After(StreamId::MIN);
        reason = "at the beginning, because the stream was recreated";
    }
    let created = plan.create_group(connection, (lane, stream), start)?;
    let is_first_start = created && checkpoint.is_none() && lane != RETRIES;
    if is_first_start && start == GroupStart::After(StreamId::MIN) && info.removed > 0 {
        plan.trims
            .report_trimmed_before_start((&plan.topic, lane, &plan.member.group), info.removed);
    }
    Ok(created.then(|| RecreatedGroup {
        after: start.text(),
        reason,
        checkpoint,
    }))
}

impl AckTracker {
    /// Recreates the lost group and logs the consequences.
    pub(super) fn recover_group(lane: &mut Lane<Self>, e: &Error) -> Result<()> {
        if lane.reader.is_outstanding() || !e.is_connection_reusable() {
            lane.reader.disconnect();
        }
        lane.connect()?;
        let (plan, n, key) = (
            Arc::clone(&lane.tracker.shared),
            lane.tracker.lane,
            lane.reader.key().to_vec(),
        );
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "recreate the consumer group",
                "not connected",
            ));
        };
        let info = StreamInfo::without_bodies(connection, &key, plan.timeout)?;
        let known = plan.known_partitions(connection)?;
        let recreated = recreate_group(connection, &plan, (n, &key, &info), known);
        let tracker = &mut lane.tracker;
        let unacked = tracker.acks.take_all();
        tracker.processed.extend(unacked);
        if may_be_recreated(&info, &tracker.processed) {
            tracker.processed.clear(); // Prefer duplicates to skipping a new message with a reused ID.
        }
        let surplus = tracker.processed.len().saturating_sub(MAX_REMEMBERED_IDS);
        tracker.processed.drain(..surplus);
        tracker.processed_until_ms = clock::coarse_ms() + REMEMBERED_MS;
        tracker.must_read_pending = true;
        let Some(RecreatedGroup {
            after,
            reason: why,
            checkpoint: mark,
        }) = recreated.inspect_err(|error| {
            if error.outcome() == Outcome::NotApplied {
                return; // The caller retries.
            }
            // Report now: if the group was created, the retry will not notice the loss.
            lane.stats.record_gap(None, true);
            log::error!(
                "consumer group was lost and may have been recreated: {error} \
                 (event=group_lost {lane} group={:?} key={} code={})",
                plan.member.group,
                key.escape_ascii(),
                e.server_code().unwrap_or("none"),
            );
        })?
        else {
            return Ok(()); // Another member recreated the group and logged it.
        };
        lane.stats.record_gap(None, true);
        let progress_text = mark.map_or("last_delivered=unknown".into(), |checkpoint| {
            checkpoint.to_string()
        });
        log::error!(
            "consumer group was lost and was recreated after {after}, {why}; messages may be \
             redelivered, or lost if the stream was deleted (event=group_lost {lane} \
             group={:?} key={} code={} {progress_text})",
            plan.member.group,
            key.escape_ascii(),
            e.server_code().unwrap_or("none"),
        );
        Ok(())
    }
}

/// Returns `true` if the stream may have been recreated and reused these IDs: it shows no sign of
/// an entry older than the earliest of them.
fn may_be_recreated(info: &StreamInfo, finished: &[StreamId]) -> bool {
    let earliest = finished.iter().min();
    earliest.is_some_and(|earliest| {
        info.first
            .is_none_or(|first| info.removed == 0 && first >= *earliest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::is_group_missing;

    #[test]
    fn processed_ids_are_trusted_only_in_same_stream() {
        let id = StreamId::new;
        let holds = |first: Option<StreamId>, removed| StreamInfo {
            first,
            removed,
            ..StreamInfo::default()
        };
        let finished = [id(7, 0), id(5, 1), id(9, 0)];
        for (info, another) in [
            (holds(None, 0), true),
            (holds(None, 3), true),
            (holds(Some(id(5, 0)), 0), false),
            (holds(Some(id(5, 1)), 0), true),
            (holds(Some(id(9, 0)), 0), true),
            (holds(Some(id(9, 0)), 1), false),
        ] {
            assert_eq!(may_be_recreated(&info, &finished), another, "{info:?}");
        }
        assert!(!may_be_recreated(&StreamInfo::default(), &[]));
    }

    #[test]
    fn checkpoint_gives_last_fully_acknowledged_id() {
        let id = StreamId::new;
        for (text, finished) in [
            (&b" 0-0"[..], Some(id(0, 0))),
            (b" 5-3", Some(id(5, 3))),
            (b"4-0 5-3", Some(id(4, 0).before())),
            (b"5-3 5-3", Some(id(5, 2))),
            // A group that was moved back can have pending entries after its last delivered ID.
            (b"9-0 5-3", Some(id(5, 3))),
            (b"5-3", None),
            (b"x 5-3", None),
            (b"4-0 ", None),
            (b"", None),
        ] {
            let checkpoint = GroupCheckpoint::parse(text);
            assert_eq!(
                checkpoint.map(GroupCheckpoint::acked_up_to),
                finished,
                "{}",
                text.escape_ascii()
            );
        }
    }

    #[test]
    fn recognizes_all_missing_group_errors() {
        for (text, gone) in [
            ("NOGROUP No such key 's' or consumer group 'g'", true),
            ("UNBLOCKED the stream key no longer exists", true),
            ("ERR no such key", true),
            ("WRONGTYPE Operation against a key", false),
            ("ERR syntax error", false),
            ("LOADING", false),
        ] {
            assert_eq!(
                is_group_missing(&Error::server("read", text.as_bytes())),
                gone,
                "{text}"
            );
        }
    }
}
