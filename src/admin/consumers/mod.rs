//! Lists and deletes the consumers of a topic, and reports their progress.
//!
//! Start with [`Admin::consumers`], [`Admin::progress`] or [`Admin::delete_consumer`].

mod delete;
mod ownership;
mod progress;

use std::{
    collections::BTreeSet,
    fmt,
    time::{Duration, SystemTime},
};

pub use self::{
    delete::{DeleteConsumer, DeleteConsumerReport},
    progress::{ConsumerProgress, PartitionProgress, ProgressState},
};
use super::{
    Admin,
    client::TopicClient,
    consumer_state::{ConsumerLoader, ConsumerState},
    members::{Leases, MAX_LISTED_MEMBERS, active_foreign_members},
    operation::Operation,
};
use crate::{
    assignment::Member,
    commands::{self, StreamInfo},
    error::Result,
    runtime::{
        Escaped,
        clock::{self, parse_timestamp},
    },
    topic::CommitMode,
    wire::StreamId,
};

/// How a consumer stores its progress.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ConsumerKind {
    /// In positions. Used by [`Delivery::Ordered`](crate::config::Delivery::Ordered) and RedisEvents
    /// consumers.
    Positions,
    /// In a Redis consumer group.
    Group,
    /// Progress is not stored ([`Persist::None`](crate::config::Persist::None)).
    Ephemeral,
}

/// A current or former consumer of a topic, returned by [`Admin::consumers`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The consumer name, which is also the name of its consumer group.
    pub name: String,
    /// How the consumer stores its progress.
    pub kind: ConsumerKind,
    /// Whether the consumer is in the topic's consumer registry. All streamlane consumers are.
    pub registered: bool,
    /// Instances with an unexpired heartbeat, including RedisEvents instances that lease
    /// partitions.
    pub members: Vec<Member>,
    /// The lowest committed ID among the non-empty partitions. `None` if one of them has no stored
    /// progress or all partitions are empty.
    pub committed: Option<StreamId>,
    /// The time between the committed ID and the newest message, maximized over partitions. Starts at the
    /// oldest message if that is later. Zero if caught up, `None` if a non-empty partition has no stored progress.
    pub time_lag: Option<Duration>,
    /// The number of unprocessed messages, if known.
    pub lag: Option<u64>,
    /// The number of delivered but unacknowledged messages. Consumer groups only.
    pub pending: u64,
    /// The time of the last position commit or group read.
    pub last_seen: Option<SystemTime>,
    /// The number of dead letters.
    pub dead_letters: u64,
}

impl fmt::Display for ConsumerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            ConsumerKind::Positions => "positions",
            ConsumerKind::Group => "group",
            ConsumerKind::Ephemeral => "no stored progress",
        };
        write!(
            f,
            "{}: {kind}, {} members",
            Escaped(&self.name),
            self.members.len()
        )?;
        match self.time_lag {
            None => write!(f, ", lag unknown")?,
            Some(_) if self.lag == Some(0) => write!(f, ", caught up")?,
            Some(time_lag) => write!(f, ", {time_lag:?} behind")?,
        }
        if let Some(lag) = self.lag {
            write!(f, ", lag {lag}")?;
        }
        if let Some(seen) = self.last_seen {
            write!(f, ", last seen {}", clock::IsoTimestamp(seen))?;
        }
        Ok(())
    }
}

impl Admin {
    /// Lists the consumers of a topic by name: registered consumers, consumer groups, and `RedisEvents` consumers.
    ///
    /// `RedisEvents` consumers are found by a paced `SCAN`. If it is denied or takes more than 15 s, they are
    /// omitted and an error is logged. Changes nothing. Blocks for up to 30 s.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if Redis is unreachable or returns an error.
    pub fn consumers(&self, topic: impl AsRef<str>) -> Result<Vec<ConsumerInfo>> {
        Operation::new(self, topic.as_ref()).run("list consumers", |client| {
            let streams = client.streams()?;
            let infos = client.stream_infos(&streams)?;
            let mut loader = ConsumerLoader::new(client, 0, &streams)?;
            let known = loader.names(client)?;
            let mut names = client.discover_consumers()?;
            names.extend(known);
            let describe = |name: String| {
                let state = loader.load(client, &name)?;
                summarize(client, name, &state, &streams, &infos)
            };
            names.into_iter().map(describe).collect()
        })
    }

    /// Returns an `Admin` whose listings fail if the scan for `RedisEvents` consumers is denied or
    /// takes longer than 30 s, instead of omitting those consumers.
    ///
    /// Applies to [`consumers`](Self::consumers), [`describe`](Self::describe) and
    /// [`foreign_members`](Self::foreign_members).
    #[must_use]
    pub fn require_complete_scan(&self) -> Self {
        self.with(|context| context.require_complete_scan = true)
    }

    /// Lists the live consumer instances of other libraries, such as `RedisEvents`, as `consumer/pod`.
    ///
    /// They read the partition count only at start, so restart them after [`grow`](Self::grow). An instance is
    /// live if it has a heartbeat or used its consumer group in the last minute. Blocks for up to 30 s.
    ///
    /// # Errors
    ///
    /// The same as [`consumers`](Self::consumers).
    pub fn foreign_members(&self, topic: impl AsRef<str>) -> Result<Vec<String>> {
        Operation::new(self, topic.as_ref()).run("list foreign members", |client| {
            let streams = client.streams()?;
            let mut names = client.discover_consumers()?;
            names.extend(client.registered()?.into_keys());
            let mut members = BTreeSet::new();
            for name in names {
                let leases = Leases::load(client, &name)?;
                let foreign = leases.members.iter().filter(|m| m.is_foreign());
                members.extend(foreign.map(|m| format!("{name}/{}", m.pod())));
            }
            let groups = client.run_all(&streams, commands::xinfo_groups)?;
            for (stream, groups) in streams.iter().zip(groups) {
                for group in groups.iter().filter(|g| g.members <= MAX_LISTED_MEMBERS) {
                    let name = group.display_name();
                    let active = active_foreign_members(client, stream, &name)?;
                    members.extend(active.iter().map(|member| format!("{name}/{member}")));
                }
            }
            Ok(members.into_iter().collect())
        })
    }
}

/// Sums up a consumer's state over the partitions, without counting entries.
fn summarize(
    client: &mut TopicClient<'_>,
    name: String,
    state: &ConsumerState,
    streams: &[String],
    infos: &[Option<StreamInfo>],
) -> Result<ConsumerInfo> {
    let dead_letters = commands::xlen(client.keys.dead_letters(client.topic, &name));
    let mut info = ConsumerInfo {
        kind: match state.mode {
            CommitMode::Untracked => ConsumerKind::Ephemeral,
            CommitMode::Group | CommitMode::DeletingGroup => ConsumerKind::Group,
            CommitMode::Positions => ConsumerKind::Positions,
        },
        registered: state.is_registered,
        members: state.leases.members.iter().map(Member::from).collect(),
        committed: None,
        time_lag: None,
        lag: None,
        pending: state.partitions.iter().filter_map(|p| p.pending).sum(),
        last_seen: None,
        dead_letters: client.run(&dead_letters)?,
        name,
    };
    if info.kind == ConsumerKind::Ephemeral {
        return Ok(info);
    }
    info.last_seen = last_seen(client, &info.name, state, streams)?;
    (info.time_lag, info.lag) = (Some(Duration::ZERO), Some(0));
    let mut committed = Vec::new();
    for ((stored, key), stream) in state.partitions.iter().zip(streams).zip(infos) {
        let stream = stream.unwrap_or_default();
        let Some(newest) = stream.newest else {
            continue; // empty partition
        };
        let mut position = stored.position;
        if stored.pending > Some(0) {
            let summary = commands::xpending_summary(key, &info.name).allow_missing();
            let first_pending = client.run(&summary)?.first;
            position = position.min(first_pending.map(StreamId::before).or(position));
        }
        committed.push(position);
        if position < Some(newest) {
            let from = position.map(|id| id.max(stream.first.unwrap_or(id)));
            let time_lag = from.map(|id| Duration::from_millis(newest.ms() - id.ms()));
            let time_lag = time_lag.filter(|_| newest.checked_timestamp().is_some());
            info.time_lag = info.time_lag.zip(time_lag).map(|(a, b)| a.max(b));
            // A group's ordinal also counts its pending entries. Trimmed entries do not count as lag.
            let ordinal = stored.ordinal.filter(|_| !state.mode.is_group());
            let lag = ordinal.map(|n| stream.added.saturating_sub(n).min(stream.length()));
            info.lag = info.lag.zip(lag).map(|(a, b)| a + b);
        }
    }
    info.committed = committed.into_iter().min().flatten();
    Ok(info)
}

/// Returns the time of a consumer's last position commit or group read.
fn last_seen(
    client: &mut TopicClient<'_>,
    name: &str,
    state: &ConsumerState,
    streams: &[String],
) -> Result<Option<SystemTime>> {
    if state.mode.is_group() {
        let members = client.run_all(streams, |key| commands::xinfo_consumers(key, name))?;
        let idle = members.iter().flatten().map(|member| member.idle).min();
        return Ok(idle.and_then(|idle| clock::wall().checked_sub(idle)));
    }
    let parse = |text: &[u8]| parse_timestamp(str::from_utf8(text).ok()?).ok();
    let updated = client.position_metadata(name, 0..streams.len() as u32, "updatedUtc", parse)?;
    Ok(updated.into_iter().flatten().max())
}
