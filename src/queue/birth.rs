//! Creates consumer groups and recreates them after they were lost.

use std::{fmt, sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use crate::{
    AckDelete, Result, StreamId, clock,
    consume::{Extent, KNOWN, Lane, RETRIES, Stored},
    error::{Error, ErrorKind, Outcome},
    log,
    net::{Connection, script::write_despite_oom},
};

use super::{discovery::Discovery, group::Group, low_water::groups, plan::GroupPlan};

/// Limits on the number and age of processed IDs remembered after a group is lost. Any redelivery
/// happens soon.
const MOST_FINISHED: usize = 10_000;
pub(super) const REMEMBERED_MS: u64 = 60_000;

/// Where a new group starts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Birth {
    /// After the stream's last entry.
    Tail,
    /// After this ID.
    After(StreamId),
    /// At the very beginning. Entries already trimmed count as lost.
    Whole,
}

impl Birth {
    fn text(self) -> String {
        match self {
            Self::Tail => "$".into(),
            Self::After(id) => id.to_string(),
            Self::Whole => StreamId::MIN.to_string(),
        }
    }
}

/// A checkpoint of a group's progress on one stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Mark {
    /// The number of pending entries. Not persisted.
    pub(super) many: u64,
    /// The oldest pending entry.
    pub(super) pending: Option<StreamId>,
    /// The group's last delivered ID.
    pub(super) delivered: StreamId,
}

impl Mark {
    /// Parses the format written by [`MARK`](super::scripts::MARK).
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let blank = text.iter().position(|b| *b == b' ')?;
        let (pending, delivered) = (&text[..blank], &text[blank + 1..]);
        Some(Self {
            many: 0,
            pending: match pending {
                b"" => None,
                id => Some(StreamId::parse(id)?),
            },
            delivered: StreamId::parse(delivered)?,
        })
    }

    /// Returns the checkpoint of a group that starts after `id`.
    pub(crate) fn at(id: StreamId) -> Self {
        Self {
            many: 0,
            pending: None,
            delivered: id,
        }
    }

    /// Returns the stored form.
    pub(crate) fn stored(self) -> String {
        let pending = self.pending.map(|id| id.to_string());
        format!("{} {}", pending.unwrap_or_default(), self.delivered)
    }

    /// Returns the ID up to which all entries are acknowledged.
    pub(super) fn finished(self) -> StreamId {
        match self.pending {
            Some(first) if first <= self.delivered => first.before(),
            _ => self.delivered,
        }
    }
}

impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pending {
            Some(first) => write!(f, "first_pending={first} last_delivered={}", self.delivered),
            None => write!(f, "first_pending=none last_delivered={}", self.delivered),
        }
    }
}

/// Returns the metadata fields for a lane's [checkpoint](Mark) and for the
/// [ordinal](crate::wire::Ordinal) of its last delivered entry.
pub(crate) fn mark_fields(lane: u32) -> [String; 2] {
    ["group", "ordinal"].map(|what| field(lane, what))
}

/// Returns the metadata field that counts the lost messages a member has detected on a lane's
/// stream.
pub(super) fn missed_field(lane: u32, member: &str) -> String {
    field(lane, &format!("missed:{member}"))
}

fn field(lane: u32, what: &str) -> String {
    match lane {
        RETRIES => format!("retries:{what}"),
        partition => format!("{partition}:{what}"),
    }
}

/// Creates the group, and the stream if needed. Returns `false` if the group exists. Blocks for one
/// round trip.
pub(crate) fn found(
    connection: &mut Connection,
    stream: &[u8],
    group: &str,
    birth: Birth,
    timeout: Duration,
) -> Result<bool> {
    let mut cmd = redis::cmd("XGROUP");
    cmd.arg("CREATE")
        .arg(stream)
        .arg(group)
        .arg(birth.text())
        .arg("MKSTREAM");
    match write_despite_oom(connection, stream, &[cmd], timeout) {
        Ok(_) => Ok(true),
        Err(e) if e.server_code() == Some("BUSYGROUP") => Ok(false),
        Err(e) => Err(e.during("create the consumer group").on_key(stream)),
    }
}

impl GroupPlan {
    /// Creates the group on all partitions and the retry stream, restoring lost groups from their
    /// checkpoints. Blocks for a few round trips per stream.
    pub(crate) fn found_all(
        &self,
        connection: &mut Connection,
        streams: &[Box<[u8]>],
    ) -> Result<Vec<Stored>> {
        if self.ack_delete == AckDelete::Immediate {
            self.refuse_others(connection, streams)?;
            // If one step is not enough or SCAN is denied, the keeper continues and reports it.
            let mut discovery = Discovery::new(self);
            let is_alone = match discovery.step(connection, self) {
                Err(e) if e.keeps_connection() => false,
                complete => complete? && discovery.consumers.is_empty(),
            };
            self.deletes_on_ack.store(is_alone, Relaxed);
        }
        let known = self.known(connection)?;
        // An earlier run of this consumer in this process already reported its losses.
        let lanes = (0..streams.len() as u32).chain([RETRIES]);
        let mut forget = redis::cmd("HDEL");
        forget.arg(&self.keys.meta);
        for lane in lanes {
            forget.arg(missed_field(lane, &self.member.name));
        }
        connection.call(&forget, self.timeout)?;
        let all = (0..).zip(streams.iter().map(|s| &**s));
        for (lane, stream) in all.chain([(RETRIES, self.keys.retries.as_bytes())]) {
            let there = Extent::without_bodies(connection, stream, self.timeout)?;
            if let Some(Reborn {
                after,
                why,
                mark: Some(mark),
            }) = again(connection, self, (lane, stream, &there), known)?
            {
                log::error!(
                    "consumer group was lost while no member was running and was recreated \
                     after {after}, {why} (event=group_lost key={} group={:?} {mark})",
                    stream.escape_ascii(),
                    self.member.group,
                );
            }
        }
        let partitions = streams.len() as u32;
        if known.is_none_or(|known| known < partitions) {
            let mut know = redis::cmd("HSET");
            know.arg(&self.keys.meta).arg(KNOWN).arg(partitions);
            write_despite_oom(connection, self.keys.meta.as_bytes(), &[know], self.timeout)?;
        }
        Ok(vec![Stored::default(); streams.len()])
    }

    /// Loads the number of partitions the consumer has seen; `None` before its first start.
    fn known(&self, connection: &mut Connection) -> Result<Option<u32>> {
        let mut known = redis::cmd("HGET");
        known.arg(&self.keys.meta).arg(KNOWN);
        let known: Option<Vec<u8>> = connection.ask(&known, self.timeout)?;
        Ok(known.and_then(|n| str::from_utf8(&n).ok()?.parse().ok()))
    }

    /// Fails if another group reads these streams, because deleting on acknowledgement would lose
    /// its messages.
    fn refuse_others(&self, connection: &mut Connection, streams: &[Box<[u8]>]) -> Result<()> {
        for stream in streams {
            let groups = groups(connection, stream, self.timeout)?;
            let other = groups
                .iter()
                .find(|g| *g.name != *self.member.group.as_bytes());
            if let Some(other) = other {
                let what = format!(
                    "AckDelete Immediate would delete messages before consumer group {:?} \
                     reads them from {}; set AckDelete AllGroups or None, or run XGROUP \
                     DESTROY if that group is no longer in use",
                    String::from_utf8_lossy(&other.name),
                    stream.escape_ascii()
                );
                return Err(Error::new(ErrorKind::Config, "start", what));
            }
        }
        Ok(())
    }

    /// Creates the group on newly added partitions.
    pub(crate) fn found_added(
        &self,
        connection: &mut Connection,
        added: impl Iterator<Item = (u32, Box<[u8]>)>,
    ) -> Result<()> {
        for (partition, stream) in added {
            self.found(connection, (partition, &stream), Birth::Whole)?;
        }
        Ok(())
    }

    /// Creates the group on a lane's stream. Returns `false` if it exists.
    fn found(
        &self,
        connection: &mut Connection,
        (lane, stream): (u32, &[u8]),
        birth: Birth,
    ) -> Result<bool> {
        let made = found(connection, stream, &self.member.group, birth, self.timeout)?;
        if made && birth == Birth::Whole {
            let [_, count] = mark_fields(lane);
            let mut mark = redis::cmd("HSET");
            mark.arg(&self.keys.meta).arg(count);
            mark.arg(format!("{} 0", StreamId::MIN));
            write_despite_oom(connection, self.keys.meta.as_bytes(), &[mark], self.timeout)?;
        }
        Ok(made)
    }
}

pub(super) struct Reborn {
    /// Delivery resumes after this ID.
    pub(super) after: String,
    pub(super) why: &'static str,
    /// The checkpoint used, if any.
    pub(super) mark: Option<Mark>,
}

/// Creates a missing group at the older of the stored and in-memory checkpoints, so that messages
/// may be redelivered but are not skipped.
///
/// `known` is the partition count at the consumer's last start. Returns `None` if the group exists.
/// Blocks for two round trips.
fn again(
    connection: &mut Connection,
    plan: &GroupPlan,
    (lane, stream, there): (u32, &[u8], &Extent),
    known: Option<u32>,
) -> Result<Option<Reborn>> {
    let mut stored = redis::cmd("HGET");
    stored.arg(&plan.keys.meta).arg(&mark_fields(lane)[0]);
    let stored: Option<Vec<u8>> = connection.ask(&stored, plan.timeout)?;
    if stored.is_none() {
        // The whole hash may be gone, including this member's loss counter.
        plan.missed.lock().remove(&lane);
    }
    let stored = stored.and_then(|text| Mark::parse(&text));
    let seen = plan.marks.lock().get(&lane).copied();
    let mark = [stored, seen]
        .into_iter()
        .flatten()
        .min_by_key(|m| m.finished());
    let fresh = match lane {
        RETRIES => Birth::After(StreamId::MIN),
        // The partition was added while the consumer was not running.
        _ if known.is_some_and(|known| lane >= known) => Birth::Whole,
        _ => plan.birth,
    };
    let (mut birth, mut why) = match mark {
        Some(mark) => (Birth::After(mark.finished()), "at its last checkpoint"),
        None => (
            fresh,
            "according to StartFrom, because no checkpoint exists",
        ),
    };
    if mark.is_some_and(|mark| mark.finished() > there.last) {
        birth = Birth::After(StreamId::MIN);
        why = "at the beginning, because the stream was recreated";
    }
    let made = plan.found(connection, (lane, stream), birth)?;
    let is_first_start = made && mark.is_none() && lane != RETRIES;
    if is_first_start && birth == Birth::After(StreamId::MIN) && there.removed > 0 {
        plan.trims
            .report_trimmed_before_start((&plan.topic, lane, &plan.member.group), there.removed);
    }
    Ok(made.then(|| Reborn {
        after: birth.text(),
        why,
        mark,
    }))
}

/// Returns `true` if an error reply means that the group or its stream no longer exists.
pub(crate) fn is_gone(e: &Error) -> bool {
    matches!(e.server_code(), Some("NOGROUP" | "UNBLOCKED"))
        || e.server_code() == Some("ERR")
            && ["no such key", "requires the key"]
                .iter()
                .any(|text| e.message().contains(text))
}

impl Group {
    /// Recreates the lost group and logs the consequences.
    pub(super) fn heal(lane: &mut Lane<Self>, e: &Error) -> Result<()> {
        if lane.reader.is_outstanding() || !e.keeps_connection() {
            lane.reader.disconnect();
        }
        lane.connect()?;
        let (plan, n, key) = (
            Arc::clone(&lane.progress.plan),
            lane.progress.lane,
            lane.reader.key().to_vec(),
        );
        let Some(connection) = lane.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "recreate the consumer group",
                "not connected",
            ));
        };
        let there = Extent::without_bodies(connection, &key, plan.timeout)?;
        let known = plan.known(connection)?;
        let reborn = again(connection, &plan, (n, &key, &there), known);
        let progress = &mut lane.progress;
        let owed = progress.debts.forget();
        progress.finished.extend(owed);
        if may_be_another(&there, &progress.finished) {
            progress.finished.clear(); // Prefer duplicates to skipping a new message with a reused ID.
        }
        let surplus = progress.finished.len().saturating_sub(MOST_FINISHED);
        progress.finished.drain(..surplus);
        progress.finished_until_ms = clock::coarse_ms() + REMEMBERED_MS;
        progress.behind = true;
        let Some(Reborn { after, why, mark }) = reborn.inspect_err(|made| {
            if made.outcome() == Outcome::NotApplied {
                return; // The caller retries.
            }
            // Report now: if the group was created, the retry will not notice the loss.
            lane.monitor.note_gap(None, true);
            log::error!(
                "consumer group was lost and may have been recreated: {made} \
                 (event=group_lost {lane} group={:?} key={} code={})",
                plan.member.group,
                key.escape_ascii(),
                e.server_code().unwrap_or("none"),
            );
        })?
        else {
            return Ok(()); // Another member recreated the group and logged it.
        };
        lane.monitor.note_gap(None, true);
        let was = mark.map_or("last_delivered=unknown".into(), |mark| mark.to_string());
        log::error!(
            "consumer group was lost and was recreated after {after}, {why}; messages may be \
             redelivered, or lost if the stream was deleted (event=group_lost {lane} \
             group={:?} key={} code={} {was})",
            plan.member.group,
            key.escape_ascii(),
            e.server_code().unwrap_or("none"),
        );
        Ok(())
    }
}

/// Returns `true` if the stream may have been recreated and reused these IDs: it shows no sign of
/// an entry older than the earliest of them.
fn may_be_another(there: &Extent, finished: &[StreamId]) -> bool {
    let earliest = finished.iter().min();
    earliest.is_some_and(|earliest| {
        there
            .first
            .is_none_or(|first| there.removed == 0 && first >= *earliest)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processed_ids_are_trusted_only_in_same_stream() {
        let id = StreamId::new;
        let holds = |first: Option<StreamId>, removed| Extent {
            first,
            removed,
            ..Extent::default()
        };
        let finished = [id(7, 0), id(5, 1), id(9, 0)];
        for (there, another) in [
            (holds(None, 0), true),
            (holds(None, 3), true),
            (holds(Some(id(5, 0)), 0), false),
            (holds(Some(id(5, 1)), 0), true),
            (holds(Some(id(9, 0)), 0), true),
            (holds(Some(id(9, 0)), 1), false),
        ] {
            assert_eq!(may_be_another(&there, &finished), another, "{there:?}");
        }
        assert!(!may_be_another(&Extent::default(), &[]));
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
            let mark = Mark::parse(text);
            assert_eq!(
                mark.map(Mark::finished),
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
                is_gone(&Error::server("read", text.as_bytes())),
                gone,
                "{text}"
            );
        }
    }
}
