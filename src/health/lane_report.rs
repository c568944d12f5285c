//! The state of lanes as instances store it in Redis for operators, and its stored format.
//!
//! An instance has one field in its consumer's state hash. The value is a JSON object with the server time `at` and
//! the `lanes` that have something to report. Times are in Unix milliseconds. Unknown fields and causes are ignored.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use crate::{base::clock, metrics::Cause, topic::Member, wire::StreamId};

/// An instance rewrites an unchanged report at this interval.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// An older report is stale.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_secs(15);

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
    /// The lane's problem, or [`Healthy`](Cause::Healthy).
    pub cause: Cause,
    /// When the problem began.
    pub since: SystemTime,
    /// A description of the problem, only for display.
    pub reason: String,
    /// The affected message, if known.
    pub message_id: Option<StreamId>,
    /// The time and text of the last handler error.
    pub last_error: Option<(SystemTime, String)>,
    /// Failed handler calls, including each retry.
    pub failures: u64,
    /// Messages skipped after a failure.
    pub skipped: u64,
    /// Messages dead-lettered.
    pub dead_lettered: u64,
    /// Messages that were trimmed or deleted before the lane read them.
    pub lost: u64,
}

impl LaneReport {
    /// Returns a report with nothing to report.
    pub(crate) fn new(member: Member) -> Self {
        Self {
            member,
            is_stale: false,
            cause: Cause::Healthy,
            since: clock::wall(),
            reason: String::new(),
            last_error: None,
            failures: 0,
            skipped: 0,
            dead_lettered: 0,
            lost: 0,
            message_id: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        let counts = [self.skipped, self.dead_lettered, self.lost];
        self.cause == Cause::Healthy && self.last_error.is_none() && counts == [0; 3]
    }
}

/// Encodes the lanes of an instance, converting their times from the local clock to the server's.
pub(crate) fn encode_report(lanes: &[(u32, LaneReport)], server_ms: u64) -> String {
    let local_ms = clock::unix_ms(clock::wall());
    let ms = |time| (clock::unix_ms(time) + server_ms).saturating_sub(local_ms);
    let lanes = lanes.iter().map(|(partition, lane)| {
        json!({
            "partition": partition,
            "cause": lane.cause,
            "since": ms(lane.since),
            "reason": lane.reason,
            "error": lane.last_error.as_ref().map(|(at, text)| (ms(*at), text)),
            "failures": lane.failures,
            "skipped": lane.skipped,
            "dead_lettered": lane.dead_lettered,
            "lost": lane.lost,
            "message_id": lane.message_id.map(|id| id.to_string()),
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
        let cause = Cause::ALL
            .iter()
            .find(|cause| lane["cause"] == cause.name());
        let report = LaneReport {
            member: member.clone(),
            is_stale: false,
            cause: cause.copied().unwrap_or_default(),
            since: time(&lane["since"])?,
            reason: text(&lane["reason"]).unwrap_or_default(),
            last_error: time(&lane["error"][0]).zip(text(&lane["error"][1])),
            failures: count("failures"),
            skipped: count("skipped"),
            dead_lettered: count("dead_lettered"),
            lost: count("lost"),
            message_id: lane["message_id"].as_str().and_then(|id| id.parse().ok()),
        };
        Some((u32::try_from(lane["partition"].as_u64()?).ok()?, report))
    });
    Some((time(&report["at"])?, lanes.collect()))
}
