//! How far a consumer is that may run anywhere, as the server tells: claims, positions or groups, and the ends of
//! the streams.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    time::{Duration, SystemTime},
};

use redis::Value;

use crate::{
    Admin, Error, Member, Result, StreamId,
    consume::{Extent, registered},
    error::ErrorKind,
    net::{Connection, Deadline},
    queue::GroupInfo,
    wire::{Claimant, Ordinal, PRESENCE, PositionValue, check_consumer, check_topic},
};

use super::{Shared, TIMEOUT, groups::groups_of, ownership::claims, stream};

/// So many partitions are asked about by one round trip: each answer holds two whole entries.
const WINDOW: usize = 32;
/// Entries counted of a partition at most, and for how long in all partitions together.
const MOST_COUNTED: u64 = 10_000;
const COUNTING: Duration = Duration::from_millis(500);

/// How far a consumer of a topic is; see [`Admin::progress`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerProgress {
    /// The topic.
    pub topic: String,
    /// The consumer.
    pub consumer: String,
    /// Whether it keeps what is finished in a consumer group; otherwise in positions.
    pub is_group: bool,
    /// When the server was asked, by its own clock.
    pub at: SystemTime,
    /// Each partition, ascending; none where there is no such topic.
    pub partitions: Vec<PartitionProgress>,
    /// The instances that are present.
    pub members: Vec<Member>,
    /// Of a group: how many messages wait to be handed over once more.
    pub retries: u64,
    /// How many dead letters there are.
    pub dead_letters: u64,
}

/// Nothing about nobody, as of 1970: to be filled, in a test of yours.
impl Default for ConsumerProgress {
    fn default() -> Self {
        Self {
            topic: String::new(),
            consumer: String::new(),
            is_group: false,
            at: SystemTime::UNIX_EPOCH,
            partitions: Vec::new(),
            members: Vec::new(),
            retries: 0,
            dead_letters: 0,
        }
    }
}

/// How far it is in one partition.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct PartitionProgress {
    /// Its number.
    pub partition: u32,
    /// Who has a claim on it.
    pub owner: Option<Member>,
    /// Everything up to here is finished; of a group, was given to a member. `None` where nothing is stored.
    pub position: Option<StreamId>,
    /// The last entry that is there.
    pub tail: Option<StreamId>,
    /// How many entries are there.
    pub length: u64,
    /// How many entries were ever added.
    pub added: u64,
    /// How many entries lie behind the position; `None` where that cannot be told.
    pub lag: Option<u64>,
    /// Where that cannot be told because they are too many to be counted: there are more than so many. Of a group that
    /// is in the midst of a stream of which something was trimmed or deleted nobody knows how many it has read, so
    /// what lies behind it is counted: up to 10 000 entries of each partition, for up to half a second in all.
    pub lag_above: Option<u64>,
    /// Of a group: how many entries were given to members and not acknowledged.
    pub pending: Option<u64>,
    /// The oldest entry that is not finished, which has waited since its [time](StreamId::timestamp); `None` where there is
    /// none, where nothing is stored, and where the server does not tell.
    pub oldest: Option<StreamId>,
    /// How things stand.
    pub state: ProgressState,
}

/// How a consumer stands in a partition. The first that is so.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
#[non_exhaustive]
pub enum ProgressState {
    /// There is no stream: nothing was published, or it is gone.
    #[default]
    NoStream,
    /// The position lies ahead of all that the stream ever held: it belongs to another.
    Ahead,
    /// Entries behind the position were trimmed or deleted before they were read.
    Gap,
    /// Nothing is stored: it has not begun, or keeps nothing.
    NoPosition,
    /// There is nobody who would read it. Of a group without members, all partitions are so.
    Unowned,
    /// Something is to be read, or not acknowledged yet.
    Behind,
    /// Everything is finished.
    CaughtUp,
}

impl ProgressState {
    /// Whether somebody should have a look: it will not mend itself.
    pub fn is_wrong(self) -> bool {
        matches!(self, Self::Ahead | Self::Gap | Self::Unowned)
    }
}

/// What is stored about one partition.
#[derive(Clone, Copy, Default, Debug)]
struct Stored {
    position: Option<StreamId>,
    /// How many entries were added up to there.
    ordinal: Option<u64>,
    /// Of a group: how many were delivered, as the server counts.
    read: Option<u64>,
    pending: Option<u64>,
}

/// What is known beside that.
#[derive(Clone, Copy, Debug)]
struct Around {
    /// Whether partitions have owners.
    exclusive: bool,
    owned: bool,
    members: bool,
}

impl Admin {
    /// How far a consumer is in each partition, and who owns what, as the server tells. It may run anywhere or not at
    /// all. Changes nothing. Blocks for up to 30 s, usually for a few round trips.
    ///
    /// ```no_run
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let progress = streams.admin().progress("orders", "billing")?;
    /// for p in &progress.partitions {
    ///     println!("{} {:?} {:?}", p.partition, p.lag, p.state);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    ///
    /// A name that no topic or consumer can have; a server that cannot be reached or refuses.
    pub fn progress(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
    ) -> Result<ConsumerProgress> {
        let (topic, consumer) = (topic.as_ref(), consumer.as_ref());
        check_topic(topic)?;
        check_consumer(consumer)?;
        let by = Deadline::after(TIMEOUT);
        let mut c = self.shared.connect(topic, by)?;
        let look = Look {
            shared: &self.shared,
            topic,
            consumer,
            by,
        };
        look.at_all(&mut c)
            .map_err(|e| e.during("look how far a consumer is"))
    }
}

struct Look<'a> {
    shared: &'a Shared,
    topic: &'a str,
    consumer: &'a str,
    by: Deadline,
}

impl Look<'_> {
    fn at_all(&self, c: &mut Connection) -> Result<ConsumerProgress> {
        let Self {
            topic, consumer, ..
        } = *self;
        let keys = &self.shared.keys;
        let mut owners = BTreeMap::new();
        let mut members = Vec::new();
        for (field, value) in claims(c, keys, topic, consumer, self.by)? {
            let member = Member::from(&Claimant::read(value.as_bytes()));
            if field.starts_with(PRESENCE) {
                members.push(member);
            } else if let Ok(p) = field.parse::<u32>() {
                owners.insert(p, member);
            }
        }
        let streams = self.shared.streams_of(c, topic, self.by)?;
        let registered = registered(c, keys, topic, self.by.left())?;
        let keeps = registered.get(consumer);
        let mut is_group = keeps.is_some_and(|keeps| keeps.is_group());
        let (retries, dead_letters, at) = self.beside(c)?;

        let mut found = Vec::with_capacity(streams.len());
        for (n, window) in streams.chunks(WINDOW).enumerate() {
            let first = (n * WINDOW) as u32;
            let mut stored = if is_group {
                self.groups(c, first, window)?
            } else {
                self.positions(c, first, window.len())?
            };
            // One of another implementation is in no list, and may be either.
            if keeps.is_none() && stored.iter().all(|s| s.position.is_none()) && n == 0 {
                let groups = self.groups(c, first, window)?;
                if groups.iter().any(|g| g.position.is_some()) {
                    (is_group, stored) = (true, groups);
                }
            }
            let extents = Extent::of_all(c, window, self.by.left())?;
            found.extend((first..).zip(stored.into_iter().zip(extents)));
        }
        let around = |owned| Around {
            // Nobody owns anything where members share everything.
            exclusive: !is_group || !owners.is_empty(),
            owned,
            members: !members.is_empty(),
        };
        let until = Deadline::after(COUNTING);
        let mut partitions = Vec::with_capacity(found.len());
        for ((p, (stored, extent)), stream) in found.into_iter().zip(&streams) {
            let owner = owners.get(&p).cloned();
            let around = around(owner.is_some());
            let mut progress = progress_of(p, owner, stored, extent.as_ref(), around);
            if let (None, Some(after), Some(extent)) = (progress.lag, stored.position, extent) {
                (progress.lag, progress.lag_above) =
                    self.count(c, stream, after, &extent, until)?;
            }
            partitions.push(progress);
        }
        self.find_oldest(c, &mut partitions, &streams)?;
        Ok(ConsumerProgress {
            topic: topic.into(),
            consumer: consumer.into(),
            is_group,
            at,
            partitions,
            members,
            retries,
            dead_letters,
        })
    }

    /// Finds the oldest entry that is not finished in each partition where there is one. All else is known by now, so
    /// that a refusal only leaves it out.
    fn find_oldest(
        &self,
        c: &mut Connection,
        partitions: &mut [PartitionProgress],
        streams: &[String],
    ) -> Result<()> {
        let question = |(p, stream): (&PartitionProgress, &String)| {
            let after = p.position?;
            let mut cmd = redis::cmd("XPENDING");
            if p.pending.unwrap_or(0) > 0 {
                cmd.arg(stream).arg(self.consumer).arg("-").arg("+").arg(1);
            } else if p.tail.is_some_and(|tail| after < tail) {
                cmd = redis::cmd("XRANGE");
                cmd.arg(stream).arg(after.next().to_string()).arg("+");
                cmd.arg("COUNT").arg(1);
            } else {
                return None;
            }
            Some((p.partition as usize, cmd))
        };
        let asked = partitions.iter().zip(streams).filter_map(question);
        let (asked, cmds): (Vec<_>, Vec<_>) = asked.unzip();
        for (asked, cmds) in asked.chunks(WINDOW).zip(cmds.chunks(WINDOW)) {
            let answers = c.pipeline(cmds, self.by.left())?;
            for (p, answer) in asked.iter().zip(answers) {
                partitions[*p].oldest = answer.ok().and_then(|answer| first_id(&answer));
            }
        }
        Ok(())
    }

    /// Counts what lies behind a place: how many entries that are, or more than how many.
    fn count(
        &self,
        c: &mut Connection,
        stream: &str,
        after: StreamId,
        extent: &Extent,
        until: Deadline,
    ) -> Result<(Option<u64>, Option<u64>)> {
        let between = (after, extent.newest.unwrap_or(after));
        let deadlines = [until, self.by];
        let counted = stream::count(c, stream, between, extent, MOST_COUNTED, deadlines)?;
        Ok(match counted {
            (n, true) => (Some(n), None),
            (n, false) => (None, Some(n).filter(|n| *n > 0)),
        })
    }

    fn positions(&self, c: &mut Connection, first: u32, n: usize) -> Result<Vec<Stored>> {
        let (topic, keys) = (self.topic, &self.shared.keys);
        let mut positions = redis::cmd("HMGET");
        positions.arg(keys.positions(topic, self.consumer));
        for p in (first..).take(n) {
            positions.arg(p);
        }
        let positions = c.ask_fields(&positions, n, self.by.left())?;
        let both = positions.into_iter().zip(self.ordinals(c, first, n)?);
        Ok(both
            .map(|(position, ordinal)| {
                let position = position.and_then(|v| Some(PositionValue::parse(&v)?.id));
                Stored {
                    position,
                    ordinal: ordinal
                        .filter(|o| Some(o.id) == position)
                        .map(|o| o.entries),
                    ..Stored::default()
                }
            })
            .collect())
    }

    fn groups(&self, c: &mut Connection, first: u32, streams: &[String]) -> Result<Vec<Stored>> {
        let all = groups_of(c, streams, self.by)?;
        let both = all.iter().zip(self.ordinals(c, first, streams.len())?);
        Ok(both
            .map(|(groups, ordinal)| group_of(groups, self.consumer, ordinal))
            .collect())
    }

    /// How many entries were added up to where the consumer was when that was written down.
    fn ordinals(&self, c: &mut Connection, first: u32, n: usize) -> Result<Vec<Option<Ordinal>>> {
        let keys = &self.shared.keys;
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(keys.positions_meta(self.topic, self.consumer));
        for p in (first..).take(n) {
            cmd.arg(format!("{p}:ordinal"));
        }
        let ordinals = c.ask_fields(&cmd, n, self.by.left())?;
        let read = |text: Option<Vec<u8>>| Ordinal::parse(&text?);
        Ok(ordinals.into_iter().map(read).collect())
    }

    /// What waits to be handed over once more, the dead letters, and the time.
    fn beside(&self, c: &mut Connection) -> Result<(u64, u64, SystemTime)> {
        let Self {
            topic, consumer, ..
        } = *self;
        let keys = &self.shared.keys;
        let ask = |name: &str, key: Option<String>| {
            let mut cmd = redis::cmd(name);
            cmd.arg(key);
            cmd
        };
        let cmds = [
            ask("ZCARD", Some(keys.retry_bucket(topic, consumer))),
            ask("XLEN", Some(keys.retries(topic, consumer))),
            ask("XLEN", Some(keys.dead_letters(topic, consumer))),
            ask("TIME", None),
        ];
        let mut answers = c.pipeline(&cmds, self.by.left())?.into_iter();
        let mut number = || -> Result<u64> {
            match answers.next() {
                Some(Ok(Value::Int(n))) => Ok(n.unsigned_abs()),
                Some(Err(e)) => Err(e),
                _ => Err(Error::new(ErrorKind::Protocol, "call", "no number")),
            }
        };
        let (waiting, due, letters) = (number()?, number()?, number()?);
        let time = answers.next().transpose()?.unwrap_or(Value::Nil);
        let (s, us): (u64, u64) = redis::from_redis_value(time)
            .map_err(|e| Error::new(ErrorKind::Protocol, "TIME", e.to_string()))?;
        let at = StreamId::new(s * 1000 + us / 1000, 0).timestamp();
        Ok((waiting + due, letters, at))
    }
}

/// The id in the first line of an answer that has one in each.
fn first_id(answer: &Value) -> Option<StreamId> {
    let first = |value: &Value| match value {
        Value::Array(values) => values.first().cloned(),
        _ => None,
    };
    match first(&first(answer)?)? {
        Value::BulkString(id) => StreamId::parse(&id),
        _ => None,
    }
}

/// How far the group of this name is; nothing where there is none.
fn group_of(groups: &[GroupInfo], name: &str, ordinal: Option<Ordinal>) -> Stored {
    let group = groups.iter().find(|g| g.name == name.as_bytes());
    group.map_or_else(Stored::default, |g| Stored {
        position: Some(g.delivered),
        // What the server counts is right where it goes on from what a member has written down.
        ordinal: ordinal.and_then(|o| match o.id.cmp(&g.delivered) {
            Ordering::Less => g.read.filter(|read| *read > o.entries),
            Ordering::Equal => Some(o.entries),
            Ordering::Greater => None,
        }),
        read: g.read,
        pending: Some(g.pending),
    })
}

fn progress_of(
    partition: u32,
    owner: Option<Member>,
    stored: Stored,
    stream: Option<&Extent>,
    around: Around,
) -> PartitionProgress {
    let extent = stream.copied().unwrap_or_default();
    PartitionProgress {
        partition,
        owner,
        position: stored.position,
        tail: extent.newest,
        length: extent.length(),
        added: extent.added,
        lag: stored.position.and_then(|id| lag(&extent, id, &stored)),
        lag_above: None,
        pending: stored.pending,
        oldest: None,
        state: state_of(stored, stream, around),
    }
}

/// How many entries lie behind a place. What the server counts of a group is right while nothing was removed.
fn lag(stream: &Extent, id: StreamId, stored: &Stored) -> Option<u64> {
    let read = stored.read.filter(|_| stream.removed == 0);
    stream.behind(id, stored.ordinal.or(read))
}

fn state_of(stored: Stored, stream: Option<&Extent>, around: Around) -> ProgressState {
    let Some(stream) = stream else {
        return ProgressState::NoStream;
    };
    let nobody = !(if around.exclusive {
        around.owned
    } else {
        around.members
    });
    let Some(id) = stored.position else {
        return if nobody {
            ProgressState::Unowned
        } else {
            ProgressState::NoPosition
        };
    };
    // A place of a moment may lie ahead of what there is.
    if id > stream.last && !id.is_moment() {
        return ProgressState::Ahead;
    }
    let unread = stream.first.is_some_and(|first| id < first);
    let lost = stored.ordinal.is_some_and(|n| n < stream.removed);
    if unread && lost {
        return ProgressState::Gap;
    }
    if nobody {
        return ProgressState::Unowned;
    }
    let finished = id >= stream.newest.unwrap_or(stream.last) && stored.pending.unwrap_or(0) == 0;
    if finished {
        ProgressState::CaughtUp
    } else {
        ProgressState::Behind
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u64) -> StreamId {
        StreamId::new(n, 0)
    }

    /// Entries `from` to `to`, of which each number is an id, after `removed` others.
    fn stream(from: u64, to: u64) -> Extent {
        let is_empty = to < from;
        Extent {
            first: (!is_empty).then_some(id(from)),
            newest: (!is_empty).then_some(id(to)),
            last: id(to.max(from - 1)),
            added: to,
            removed: if is_empty { to } else { from - 1 },
            deleted: None,
        }
    }

    fn at(n: u64, ordinal: impl Into<Option<u64>>) -> Stored {
        Stored {
            position: Some(id(n)),
            ordinal: ordinal.into(),
            read: None,
            pending: None,
        }
    }

    const OWNED: Around = Around {
        exclusive: true,
        owned: true,
        members: true,
    };

    #[test]
    fn how_things_stand_is_told_by_what_is_worst() {
        use ProgressState::*;
        let nobody = Around {
            owned: false,
            ..OWNED
        };
        let shared = Around {
            exclusive: false,
            owned: false,
            members: true,
        };
        let deserted = Around {
            members: false,
            ..shared
        };
        let pending = |n, pending| Stored {
            pending: Some(pending),
            ..at(n, n)
        };
        let read = |n| Stored {
            read: Some(n),
            pending: Some(0),
            ..at(n, None)
        };
        for (stored, stream, around, state, lag) in [
            (at(5, 5), Some(stream(1, 5)), OWNED, CaughtUp, Some(0)),
            (at(4, 4), Some(stream(1, 5)), OWNED, Behind, Some(1)),
            (at(3, None), Some(stream(1, 5)), OWNED, Behind, None),
            (at(0, 0), Some(stream(1, 5)), OWNED, Behind, Some(5)),
            (at(2, 2), Some(stream(3, 5)), OWNED, Behind, Some(3)),
            (at(1, 1), Some(stream(3, 5)), OWNED, Gap, Some(3)),
            (at(1, 1), Some(stream(3, 5)), nobody, Gap, Some(3)),
            (at(1, None), Some(stream(3, 5)), OWNED, Behind, Some(3)),
            (at(6, 6), Some(stream(1, 5)), OWNED, Ahead, Some(0)),
            (at(5, 5), Some(stream(6, 5)), OWNED, CaughtUp, Some(0)),
            (at(5, 5), Some(stream(1, 5)), nobody, Unowned, Some(0)),
            (
                Stored::default(),
                Some(stream(1, 5)),
                OWNED,
                NoPosition,
                None,
            ),
            (Stored::default(), Some(stream(1, 5)), nobody, Unowned, None),
            (Stored::default(), None, OWNED, NoStream, None),
            (pending(5, 0), Some(stream(1, 5)), shared, CaughtUp, Some(0)),
            (pending(5, 2), Some(stream(1, 5)), shared, Behind, Some(0)),
            (
                pending(5, 0),
                Some(stream(1, 5)),
                deserted,
                Unowned,
                Some(0),
            ),
            (pending(4, 0), Some(stream(1, 5)), shared, Behind, Some(1)),
            (pending(2, 0), Some(stream(3, 5)), shared, Behind, Some(3)),
            (pending(1, 0), Some(stream(3, 5)), deserted, Gap, Some(3)),
            (read(4), Some(stream(1, 5)), shared, Behind, Some(1)),
            (read(4), Some(stream(3, 5)), shared, Behind, None),
        ] {
            let p = progress_of(0, None, stored, stream.as_ref(), around);
            assert_eq!(
                (p.state, p.lag),
                (state, lag),
                "{stored:?} {stream:?} {around:?}"
            );
        }
        let moment = Stored {
            position: Some(id(9).before()),
            ..Stored::default()
        };
        let p = progress_of(0, None, moment, Some(&stream(1, 5)), OWNED);
        assert_eq!(p.state, CaughtUp);
    }

    #[test]
    fn what_needs_a_person_is_wrong() {
        use ProgressState::*;
        let wrong = [Ahead, Gap, Unowned];
        for state in [NoStream, Ahead, Gap, NoPosition, Unowned, Behind, CaughtUp] {
            assert_eq!(state.is_wrong(), wrong.contains(&state), "{state:?}");
        }
    }
}
