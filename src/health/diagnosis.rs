//! Decides the problems of a partition. Health and the metrics show them, and `lane_report` stores them for operators.
//!
//! One pure function decides, so that these cannot disagree. `admin` adds only what no owner can report, such as a
//! missing or silent owner. The tool only groups the problems and suggests commands.

use std::{cmp::Reverse, time::Duration};

use super::{
    PartitionStatus,
    report::{
        Problem,
        Status::{Degraded, Unhealthy},
        seconds,
    },
};
use crate::{
    base::counted,
    config::FormattedDuration,
    metrics::{Cause, LaneState},
};

/// How long a loss or a failed start degrades health. It must span several scrapes, or monitoring could miss the event.
pub(crate) const EVENT_WINDOW: Duration = Duration::from_mins(10);
/// One message that takes this long explains a lag. This changes only the description.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// Returns the problems of a partition, by descending status and then by cause. Performs no I/O.
///
/// Health, the metrics, `streamlane status` and the dashboard all show this result. A partition that was stopped on
/// request has no problems.
///
/// ```
/// use std::time::Duration;
/// use streamlane::consumer::LaneState;
/// use streamlane::health::{Cause, PartitionStatus, Status, diagnose};
///
/// let mut partition = PartitionStatus::default();
/// partition.state = LaneState::Blocked;
/// partition.in_state = Duration::from_secs(301); // unhealthy_blocked is 5 minutes
///
/// let problems = diagnose(&partition);
/// assert_eq!((problems[0].status, problems[0].cause), (Status::Unhealthy, Cause::Blocked));
/// ```
pub fn diagnose(partition: &PartitionStatus) -> Vec<Problem> {
    let mut found = Vec::new();
    if partition.was_stopped_on_request() {
        return found;
    }

    found.extend(check_state(partition));
    found.extend(check_progress(partition));
    found.extend(check_lag(partition));

    let mut degrade = |cause, reason| found.push(Problem::new(Degraded, cause, reason));
    check_stalls(partition, &mut degrade);
    check_failures(partition, &mut degrade);
    if let Some(requests) = partition.unanswered {
        degrade(Cause::Unanswered, format!("in this instance, {requests}"));
    }
    check_losses(partition, &mut degrade);
    check_dead_letters(partition, &mut degrade);
    if let Some(difference) = &partition.filter_difference {
        degrade(Cause::Misconfigured, difference.clone());
    }

    for problem in &mut found {
        problem.subject = partition.to_string();
    }
    found.sort_by_key(|problem| (Reverse(problem.status), problem.cause));
    found
}

/// Returns the problem that the lane itself has reported.
fn check_state(p: &PartitionStatus) -> Option<Problem> {
    let reported = Some(p.reported_cause).filter(|cause| *cause != Cause::Healthy);
    let (status, cause) = match p.state {
        LaneState::Disconnected => (Unhealthy, Cause::Unreachable),
        LaneState::Refused => (Unhealthy, reported.unwrap_or(Cause::Refused)),
        LaneState::Ahead => (Unhealthy, Cause::Stopped),
        LaneState::LeaseExpired => (Unhealthy, reported.unwrap_or(Cause::Unassigned)),
        LaneState::Blocked if reported == Some(Cause::DeadLetters) => {
            (Unhealthy, Cause::DeadLetters)
        }
        LaneState::Blocked => (Degraded, reported.unwrap_or(Cause::Blocked)),
        LaneState::Stopped => (Degraded, Cause::Stopped),
        LaneState::Paused if p.is_paused_by_application() => return None,
        LaneState::Paused => (Degraded, Cause::Paused),
        LaneState::Starting | LaneState::Running => (Degraded, reported?),
    };

    let mut problem = Problem::new(status, cause, p.reason.clone());
    problem.message_id = p.message_id;
    // A pause is reported before the lane enters that state.
    if !is_reading(p) && p.state != LaneState::Paused {
        problem.duration = Some(p.in_state);
    }

    let limit = p.thresholds.unhealthy_blocked;
    if p.state == LaneState::Blocked && exceeds(Some(p.in_state), limit) {
        problem.status = Unhealthy;
        problem.reason = format!(
            "{}; unhealthy_blocked is {}",
            p.reason,
            FormattedDuration(limit)
        );
    }
    Some(problem)
}

/// Reports a position that does not move although messages wait.
fn check_progress(p: &PartitionStatus) -> Option<Problem> {
    let limit = p.thresholds.unhealthy_behind;
    if !is_reading(p) || limit.is_zero() || p.behind_for < Some(limit) {
        return None;
    }

    let time = seconds(p.behind_for);
    let limit = FormattedDuration(limit);
    let position = p.position.id;
    let tail = p.tail.unwrap_or_default();
    let reason = format!(
        "behind the tail for {time} without progress, past unhealthy_behind of {limit}: \
         position {position}, tail {tail}"
    );
    Some(Problem::new(Unhealthy, Cause::Stalled, reason))
}

/// Reports messages that have waited for longer than `degraded_lag`, and what they wait for.
fn check_lag(p: &PartitionStatus) -> Option<Problem> {
    let limit = p.thresholds.degraded_lag;
    let is_paused = p.state == LaneState::Paused;
    let unread_lag = p.lag.filter(|_| p.lag_entries != Some(0));
    let oldest = unread_lag.max(p.other_lag());
    if !(is_reading(p) || is_paused) || !exceeds(oldest, limit) {
        return None;
    }

    let overdue = |subject: &str| overrun(subject, oldest, "degraded_lag", limit);
    if oldest == p.retry_lag {
        let lag = overdue("a retry or replay has been unfinished for");
        return Some(Problem::new(Degraded, Cause::Lagging, lag + &last_error(p)));
    }
    if oldest == p.delayed_lag {
        let lag = overdue("a delayed message has been due for");
        return Some(Problem::new(Degraded, Cause::Lagging, lag));
    }

    let pending = p.pending_lag.and(p.pending).unwrap_or(0);
    let count = p
        .lag_entries
        .map_or("an unknown number of messages".into(), |n| {
            counted(n + pending, "message", "messages")
        });
    let subject = format!("{count} waiting, the oldest for up to");
    let lag = overdue(&subject);

    let held_by = p
        .held_by
        .filter(|_| p.position_unchanged >= Some(LONG_WAIT));
    let reason = match (held_by, p.handler_elapsed) {
        _ if is_paused => format!("the partition is paused; {lag}"),
        (Some(id), _) => format!("message {id} holds the position; {lag}{}", last_error(p)),
        (_, Some(call)) if call >= LONG_WAIT => format!("a handler call has not returned; {lag}"),
        _ if p.is_rate_limited => format!("messages wait for the rate_limit; {lag}"),
        (_, Some(_)) => format!("the handler is busy; {lag}"),
        (None, None) => lag,
    };
    Some(Problem {
        message_id: held_by,
        ..Problem::new(Degraded, Cause::Lagging, reason)
    })
}

/// Reports a handler call or a pending message that takes too long.
fn check_stalls(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    if let Some(reason) = describe_stall(p) {
        degrade(Cause::Stalled, reason);
    }

    let limit = p.thresholds.degraded_pending;
    if p.sample_is_fresh && p.state != LaneState::Paused && exceeds(p.oldest_idle, limit) {
        let subject = "a pending message has been idle for";
        let reason = overrun(subject, p.oldest_idle, "the limit", limit);
        degrade(Cause::Stalled, reason);
    }
}

/// Reports commits, handler calls and deliveries that keep failing.
fn check_failures(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    if let Some(error) = &p.commit_error {
        let reason = format!("cannot commit the position: {error}");
        let cause = match p.commit_cause {
            Cause::Unreachable | Cause::Migrating => p.commit_cause,
            _ => Cause::Refused,
        };
        degrade(cause, reason);
    }

    if p.is_failing && is_reading(p) {
        let reason = format!("many handler calls fail{}", last_error(p));
        degrade(Cause::Failing, reason);
    }

    if p.sample_is_fresh
        && let Some(n) = reached(p.max_deliveries, p.thresholds.degraded_deliveries)
    {
        let reason = format!("a pending message was delivered {n} times");
        degrade(Cause::Failing, reason);
    }
}

/// Reports trimmed messages, and recent gaps, missing payloads and skipped messages.
fn check_losses(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    let is_recent = |since: Option<Duration>| since.is_some_and(|time| time <= EVENT_WINDOW);
    let missing = p.missing;
    let lost = p.lost;
    let gaps = counted(p.gaps, "gap", "gaps");
    if missing > 0 {
        let reason = format!(
            "{} trimmed; {} known to be lost since start",
            counted(missing, "unread message was", "unread messages were"),
            counted(lost, "other is", "others are")
        );
        degrade(Cause::Lost, reason);
    } else if is_recent(p.since_gap) {
        let time = seconds(p.since_gap);
        let loss = match lost {
            0 => "an unknown number of messages".to_owned(),
            _ => format!(
                "{}, plus any that cannot be counted",
                counted(lost, "message", "messages")
            ),
        };
        let reason = format!("found a gap {time} ago; {gaps} since start lost {loss}");
        degrade(Cause::Lost, reason);
    }

    if is_recent(p.since_payload_missing) {
        let time = seconds(p.since_payload_missing);
        let reason = format!(
            "an external payload was missing {time} ago; check claim_check_ttl and maxmemory-policy"
        );
        degrade(Cause::Lost, reason);
    }

    if is_recent(p.since_skip) {
        let time = seconds(p.since_skip);
        let count = p.skipped;
        let error = last_error(p);
        let reason = format!("skipped a failed message {time} ago, {count} since start{error}");
        degrade(Cause::Lost, reason);
    }
}

/// Reports too many recent or stored dead letters.
fn check_dead_letters(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    let limits = &p.thresholds;
    if let Some(n) = reached(Some(p.recent_dead_letters), limits.degraded_dead_letters) {
        let count = counted(
            n,
            "message became a dead letter",
            "messages became dead letters",
        );
        let reason = format!("{count} within 10 minutes");
        degrade(Cause::DeadLetters, reason);
    }

    if let Some(n) = reached(p.dead_letters, limits.degraded_stored_dead_letters) {
        let reason = format!(
            "the consumer has {}, and blocks at dead_letters_max_len",
            counted(n, "dead letter", "dead letters")
        );
        degrade(Cause::DeadLetters, reason);
    }
}

/// Describes a handler call that has exceeded `degraded_stalled`.
pub(super) fn describe_stall(p: &PartitionStatus) -> Option<String> {
    let subject = "the handler has not returned for";
    let call = p.handler_elapsed;
    let limit = p.thresholds.degraded_stalled;
    exceeds(call, limit).then(|| overrun(subject, call, "degraded_stalled", limit))
}

fn is_reading(p: &PartitionStatus) -> bool {
    matches!(p.state, LaneState::Running | LaneState::Starting)
}

/// Returns whether `time` exceeds `limit`. A zero limit is disabled.
pub(super) fn exceeds(time: Option<Duration>, limit: Duration) -> bool {
    !limit.is_zero() && time > Some(limit)
}

/// Returns `count` if it has reached `limit`. A zero limit is disabled.
fn reached(count: Option<u64>, limit: u64) -> Option<u64> {
    count.filter(|n| limit > 0 && *n >= limit)
}

/// Describes a `time` that exceeds the setting `name`.
pub(super) fn overrun(
    subject: &str,
    time: Option<Duration>,
    name: &str,
    limit: Duration,
) -> String {
    let time = seconds(time);
    let limit = FormattedDuration(limit);
    format!("{subject} {time}; {name} is {limit}")
}

/// Describes the last handler error, if there is one, as the end of a sentence.
fn last_error(p: &PartitionStatus) -> String {
    match p.last_error.as_str() {
        "" => String::new(),
        error => format!("; last error: {error}"),
    }
}
