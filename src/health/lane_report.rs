//! The state of lanes as instances store it in Redis for operators, and its stored format.
//!
//! An instance has one field in its consumer's state hash. The value is a JSON object with the server time `at` and
//! the `lanes` that have something to report. A lane has the fields of its first problem, and lists the `others`.
//! An instance with a `filter` also lists its types. The report is stale after `max_age_ms`. Times are in Unix
//! milliseconds. Unknown fields are ignored.

use std::{
    collections::{BTreeMap, BTreeSet},
    iter, mem,
    time::{Duration, SystemTime},
};

use serde_json::{Value, json};

use super::{
    PartitionStatus,
    diagnosis::diagnose,
    report::{Problem, Status},
};
use crate::{base::clock, metrics::Cause, topic::Member, wire::StreamId};

/// An instance rewrites an unchanged report at this interval. It determines how soon operators see a crash.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// The limit for `max_age_ms`, and its default: releases that do not store it write a report every 5 s.
pub(crate) const MAX_REPORT_AGE: Duration = Duration::from_secs(15);
/// Longer reasons and errors are truncated.
const MAX_TEXT_CHARS: usize = 500;

/// The state of one lane, as its instance reported it. Times are on the server clock.
///
/// The counts start at 0 each time the partition is assigned to the instance.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), allow(unreachable_pub))]
pub struct LaneReport {
    /// The instance.
    pub member: Member,
    /// Whether the instance has left or stopped reporting, so that this is only its last known state.
    pub is_stale: bool,
    /// The problems that the instance has found with [`diagnose`], worst first. They have no subject or duration; see
    /// [`since`](Self::since). A cause that only a newer release knows is [`Failing`](Cause::Failing), and its reason
    /// starts with its name.
    pub problems: Vec<Problem>,
    /// When each cause began. A duration would change the report, and cause a write, every second.
    pub(crate) began: BTreeMap<Cause, SystemTime>,
    /// Whether the lane was paused by [`Consumer::pause`](crate::Consumer::pause), which is not a problem.
    pub is_paused_by_application: bool,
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

#[cfg_attr(not(feature = "admin"), allow(dead_code, unreachable_pub))]
impl LaneReport {
    /// Returns a report with nothing to report.
    pub(crate) fn new(member: Member) -> Self {
        Self {
            member,
            is_stale: false,
            problems: Vec::new(),
            began: BTreeMap::new(),
            is_paused_by_application: false,
            last_error: None,
            failures: 0,
            skipped: 0,
            dead_lettered: 0,
            lost: 0,
        }
    }

    /// Returns the cause of the first problem, or [`Cause::Healthy`].
    pub fn cause(&self) -> Cause {
        self.problems.first().map_or(Cause::Healthy, |p| p.cause)
    }

    /// Returns when one of the [`problems`](Self::problems) began.
    pub fn since(&self, problem: &Problem) -> SystemTime {
        let began = self.began.get(&problem.cause);
        began.copied().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::new(self.member.clone())
    }

    /// Applies the lane's current status. A problem that continues keeps its reason until the next refresh, because
    /// a time in the text would otherwise cause a write every second.
    pub(crate) fn update(&mut self, status: &PartitionStatus, is_refresh: bool) {
        let mut previous = mem::take(&mut self.problems);
        let began = mem::take(&mut self.began);
        for problem in diagnose(status) {
            let cause = problem.cause;
            let start = || clock::wall() - problem.duration.unwrap_or_default();
            let since = began.get(&cause).copied().unwrap_or_else(start);
            self.began.entry(cause).or_insert(since);

            let mut new = Problem::new(problem.status, cause, truncate(&problem.reason));
            new.message_id = problem.message_id;
            if let Some(index) = previous.iter().position(|old| old.cause == cause) {
                let old = previous.remove(index);
                if !is_refresh && old.status == new.status && old.message_id == new.message_id {
                    new.reason = old.reason;
                }
            }
            self.problems.push(new);
        }

        // The count is lower if a new lane has replaced the previous one.
        if status.failures != self.failures {
            let error = (clock::wall(), truncate(&status.last_error));
            self.last_error = (status.failures > 0).then_some(error);
        }

        self.is_paused_by_application = status.is_paused_by_application();
        self.failures = status.failures;
        self.skipped = status.skipped;
        self.dead_lettered = status.dead_lettered;
        self.lost = status.lost + status.missing;
    }
}

pub(crate) fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

/// Returns the field of an instance in the state hash.
pub(crate) fn report_field(member: &Member) -> String {
    format!("{}|{}#{}", member.instance, member.pod, member.epoch)
}

/// Returns the age at which a report becomes stale, if it is rewritten every `interval`. One failed write is tolerated.
pub(crate) fn max_report_age(interval: Duration) -> Duration {
    (2 * interval.max(REPORT_INTERVAL) + Duration::from_secs(1)).min(MAX_REPORT_AGE)
}

/// Encodes the lanes of an instance, converting their times from the local clock to the server's.
pub(crate) fn encode_report(
    lanes: &[(u32, LaneReport)],
    filter: &BTreeSet<String>,
    server_ms: u64,
    max_age: Duration,
) -> String {
    let local_ms = clock::unix_ms(clock::wall());
    let ms = |time| (clock::unix_ms(time) + server_ms).saturating_sub(local_ms);
    let encode_problem = |problem: &Problem, since| {
        json!({
            "cause": problem.cause,
            "unhealthy": problem.status == Status::Unhealthy,
            "since": ms(since),
            "reason": problem.reason,
            "message_id": problem.message_id.map(|id| id.to_string()),
        })
    };
    let no_problem = || json!({ "cause": Cause::Healthy, "since": server_ms });

    let lanes = lanes.iter().map(|(partition, lane)| {
        let mut problems = lane
            .problems
            .iter()
            .map(|p| encode_problem(p, lane.since(p)));
        let mut fields = problems.next().unwrap_or_else(no_problem);
        fields["others"] = problems.collect();
        fields["partition"] = json!(partition);
        fields["paused"] = json!(lane.is_paused_by_application);
        fields["error"] = json!(lane.last_error.as_ref().map(|(at, text)| (ms(*at), text)));
        fields["failures"] = json!(lane.failures);
        fields["skipped"] = json!(lane.skipped);
        fields["dead_lettered"] = json!(lane.dead_lettered);
        fields["lost"] = json!(lane.lost);
        fields
    });

    let mut report = json!({
        "at": server_ms,
        "max_age_ms": clock::ceil_ms(max_age),
        "lanes": lanes.collect::<Value>(),
    });
    if !filter.is_empty() {
        report["filter"] = json!(filter);
    }
    report.to_string()
}

/// Returns the types in the filter of a report, or `None` if it is corrupt.
pub(crate) fn parse_filter(bytes: &[u8]) -> Option<BTreeSet<String>> {
    let report: Value = serde_json::from_slice(bytes).ok()?;
    let types = report["filter"].as_array().into_iter().flatten();
    types.map(|t| t.as_str().map(String::from)).collect()
}

/// The report of one instance.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) struct StoredReport {
    pub(crate) at: SystemTime,
    /// The report is stale when it is older.
    pub(crate) max_age: Duration,
    /// By partition.
    pub(crate) lanes: Vec<(u32, LaneReport)>,
}

/// Returns `None` if the report is corrupt.
pub(crate) fn parse_report(member: &Member, bytes: &[u8]) -> Option<StoredReport> {
    let report: Value = serde_json::from_slice(bytes).ok()?;
    let lanes = report["lanes"].as_array()?.iter().filter_map(|lane| {
        let count = |name: &str| lane[name].as_u64().unwrap_or(0);
        let others = lane["others"].as_array().into_iter().flatten();
        let found: Vec<_> = iter::once(lane)
            .chain(others)
            .filter_map(parse_problem)
            .collect();
        let error = &lane["error"];
        let report = LaneReport {
            member: member.clone(),
            is_stale: false,
            began: found.iter().map(|(p, since)| (p.cause, *since)).collect(),
            problems: found.into_iter().map(|(problem, _)| problem).collect(),
            is_paused_by_application: lane["paused"] == true,
            last_error: parse_time(&error[0]).zip(error[1].as_str().map(String::from)),
            failures: count("failures"),
            skipped: count("skipped"),
            dead_lettered: count("dead_lettered"),
            lost: count("lost"),
        };
        Some((u32::try_from(lane["partition"].as_u64()?).ok()?, report))
    });
    let max_age = report["max_age_ms"].as_u64().map(Duration::from_millis);
    Some(StoredReport {
        at: parse_time(&report["at"])?,
        max_age: max_age.map_or(MAX_REPORT_AGE, |age| age.min(MAX_REPORT_AGE)),
        lanes: lanes.collect(),
    })
}

/// Returns a problem and when it began.
fn parse_problem(fields: &Value) -> Option<(Problem, SystemTime)> {
    let name = fields["cause"].as_str()?;
    let reason = fields["reason"].as_str().unwrap_or_default();
    let (cause, reason) = match Cause::ALL.iter().find(|cause| cause.name() == name) {
        Some(Cause::Healthy) => return None,
        Some(cause) => (*cause, reason.to_owned()),
        None => (Cause::Failing, format!("{name}: {reason}")),
    };

    let status = match fields["unhealthy"].as_bool() {
        Some(false) => Status::Degraded,
        Some(true) | None => Status::Unhealthy,
    };
    let mut problem = Problem::new(status, cause, reason);
    problem.message_id = fields["message_id"].as_str().and_then(|id| id.parse().ok());
    Some((problem, parse_time(&fields["since"])?))
}

fn parse_time(ms: &Value) -> Option<SystemTime> {
    Some(StreamId::new(ms.as_u64()?, 0).timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::LaneState;

    fn blocked_after_a_gap(seconds: u64) -> PartitionStatus {
        PartitionStatus {
            state: LaneState::Blocked,
            in_state: Duration::from_secs(301 + seconds),
            since_gap: Some(Duration::from_secs(seconds)),
            ..PartitionStatus::default()
        }
    }

    #[test]
    fn stored_report_has_the_whole_diagnosis() {
        for status in [PartitionStatus::default(), blocked_after_a_gap(1)] {
            let mut report = LaneReport::new(Member::default());
            report.update(&status, false);
            let stored = encode_report(&[(0, report)], &BTreeSet::new(), 1 << 40, MAX_REPORT_AGE);
            let mut report = parse_report(&Member::default(), stored.as_bytes()).unwrap();

            let (_, lane) = report.lanes.remove(0);
            let parsed = lane
                .problems
                .into_iter()
                .map(|p| (p.status, p.cause, p.reason));
            let found = diagnose(&status)
                .into_iter()
                .map(|p| (p.status, p.cause, p.reason));
            assert!(parsed.eq(found), "{stored}");
        }
    }

    #[test]
    fn passing_time_changes_a_report_only_at_a_refresh() {
        let mut first = LaneReport::new(Member::default());
        first.update(&blocked_after_a_gap(1), false);
        for is_refresh in [false, true] {
            let mut later = first.clone();
            later.update(&blocked_after_a_gap(2), is_refresh);
            assert_eq!(later != first, is_refresh);
        }
    }
}
