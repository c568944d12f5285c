//! The state of lanes as instances store it in Redis for operators, and its stored format.
//!
//! An instance has one field in its consumer's state hash. The value is a JSON object with the server time `at` and
//! the `lanes` that have something to report. Times are in Unix milliseconds. Unknown fields and states are ignored.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::{assignment::Member, runtime::clock, wire::StreamId};

/// An instance rewrites an unchanged report at this interval.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// An older report is stale.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_secs(15);

/// Declares [`ProgressState`] with the name of each variant.
macro_rules! states {
    ($($(#[$attribute:meta])* $state:ident = $name:literal,)+) => {
        /// The state of a consumer in one partition. States are ordered from the most to the least severe.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
        #[non_exhaustive]
        pub enum ProgressState {
            $($(#[$attribute])* $state,)+
        }

        const STATES: &[(ProgressState, &str)] = &[$((ProgressState::$state, $name)),+];
    };
}

states! {
    /// The position is beyond the stream's last generated ID, so it refers to a different stream.
    Ahead = "ahead",
    /// Unread entries were trimmed or deleted.
    Gap = "gap",
    /// No instance owns the partition, or the consumer group has no live members.
    Unassigned = "unassigned",
    /// The owner still has a lease, but has not reported its state for 15 s. It has probably crashed or lost its
    /// connection. In a work queue, this applies to every member.
    Stale = "stale",
    /// The error policy, the handler or an ownership conflict stopped the lane.
    Stopped = "stopped",
    /// The lane cannot read, because of its connection, its lease or an error reply.
    Unreadable = "unreadable",
    /// The lane keeps retrying one message, or waits for room for retries or dead letters.
    Blocked = "blocked",
    /// A handler call has exceeded `degraded_stalled`.
    Stalled = "stalled",
    /// An operator or the application paused the lane.
    Paused = "paused",
    /// At least half of the handler calls of the last 5 s failed, or a message or commit is being retried.
    Failing = "failing",
    /// Messages wait for the consumer's rate limit.
    RateLimited = "rate limit",
    /// The handler is always busy, and needs at least 5 s for the unprocessed messages. Or one message
    /// [holds the position](LaneReport::held_by).
    Slow = "slow",
    /// The stream was never created or was deleted.
    #[default]
    NoStream = "no stream",
    /// The partition has unread or unacknowledged entries.
    Behind = "behind",
    /// The partition is fully read, but the consumer has retries waiting. Retries are counted per consumer, so they
    /// may come from another partition.
    Retrying = "retrying",
    /// No position is stored: the consumer has not committed yet or does not store its progress.
    NoPosition = "new",
    /// All entries are processed.
    CaughtUp = "caught up",
}

impl ProgressState {
    /// Returns `true` if the partition is stuck or has lost messages, so that an operator must act.
    pub fn needs_attention(self) -> bool {
        self <= Self::Stalled
    }

    /// Returns the name that the command-line tool shows.
    pub fn as_str(self) -> &'static str {
        STATES[self as usize].1
    }
}

/// The state of one lane, as its instance reported it. Times are on the server clock.
///
/// The counts start at 0 each time the partition is assigned to the instance.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LaneReport {
    /// The instance.
    pub member: Member,
    /// Whether the instance has left or stopped reporting, so that this is only its last known state.
    pub is_stale: bool,
    /// The state, or `None` if the lane works normally.
    pub state: Option<ProgressState>,
    /// When the lane entered the state.
    pub since: SystemTime,
    /// The cause of the state, if known.
    pub reason: String,
    /// The time and text of the last handler error.
    pub last_error: Option<(SystemTime, String)>,
    /// Messages skipped after a failure.
    pub skipped: u64,
    /// Messages dead-lettered.
    pub dead_lettered: u64,
    /// Messages that were trimmed or deleted before the lane read them.
    pub lost: u64,
    /// The recent time per processed message, if the handler is always busy.
    pub time_per_message: Option<Duration>,
    /// In an ordered consumer with `concurrency`: the message that has kept the position from advancing for 2 s or more.
    pub held_by: Option<StreamId>,
}

impl LaneReport {
    /// Returns a report with nothing to report.
    pub(crate) fn new(member: Member) -> Self {
        Self {
            member,
            is_stale: false,
            state: None,
            since: clock::wall(),
            reason: String::new(),
            last_error: None,
            skipped: 0,
            dead_lettered: 0,
            lost: 0,
            time_per_message: None,
            held_by: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let counts = [self.skipped, self.dead_lettered, self.lost];
        self.state.is_none() && self.last_error.is_none() && counts == [0; 3]
    }
}

/// Encodes the lanes of an instance, converting their times from the local clock to the server's.
pub(crate) fn encode_report(lanes: &[(u32, LaneReport)], server_ms: u64) -> String {
    let local_ms = clock::unix_ms(clock::wall());
    let ms = |time| (clock::unix_ms(time) + server_ms).saturating_sub(local_ms);
    let lanes = lanes.iter().map(|(partition, lane)| {
        json!({
            "partition": partition,
            "state": lane.state.map(ProgressState::as_str),
            "since": ms(lane.since),
            "reason": lane.reason,
            "error": lane.last_error.as_ref().map(|(at, text)| (ms(*at), text)),
            "skipped": lane.skipped,
            "dead_lettered": lane.dead_lettered,
            "lost": lane.lost,
            "held_by": lane.held_by.map(|id| id.to_string()),
            "ns_per_message": lane.time_per_message.map(|time| time.as_nanos() as u64),
        })
    });
    json!({ "at": server_ms, "lanes": lanes.collect::<Value>() }).to_string()
}

/// Returns the time of a report and its lanes by partition, or `None` if it is corrupt.
pub(crate) fn parse_report(
    member: &Member,
    bytes: &[u8],
) -> Option<(SystemTime, Vec<(u32, LaneReport)>)> {
    let report: Value = serde_json::from_slice(bytes).ok()?;
    let time = |ms: &Value| Some(StreamId::new(ms.as_u64()?, 0).timestamp());
    let text = |text: &Value| text.as_str().map(String::from);
    let lanes = report["lanes"].as_array()?.iter().filter_map(|lane| {
        let count = |name: &str| lane[name].as_u64().unwrap_or(0);
        let state = STATES.iter().find(|(_, name)| lane["state"] == *name);
        let report = LaneReport {
            member: member.clone(),
            is_stale: false,
            state: state.map(|(state, _)| *state),
            since: time(&lane["since"])?,
            reason: text(&lane["reason"]).unwrap_or_default(),
            last_error: time(&lane["error"][0]).zip(text(&lane["error"][1])),
            skipped: count("skipped"),
            dead_lettered: count("dead_lettered"),
            lost: count("lost"),
            held_by: lane["held_by"].as_str().and_then(|id| id.parse().ok()),
            time_per_message: lane["ns_per_message"].as_u64().map(Duration::from_nanos),
        };
        Some((u32::try_from(lane["partition"].as_u64()?).ok()?, report))
    });
    Some((time(&report["at"])?, lanes.collect()))
}
