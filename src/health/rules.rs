//! Evaluates the health rules as pure functions of status snapshots.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use super::{
    PartitionStatus,
    report::{
        Health, HealthContext, Reason,
        Status::{self, Degraded, Unhealthy},
    },
};
use crate::{
    assignment::{LeaseState, Ownership},
    config::FormattedDuration,
    metrics::{Backlog, Cause, LaneState},
    runtime::Escaped,
};

/// How long a gap, a missing payload or a failed start degrades health.
const EVENT_WINDOW: Duration = Duration::from_mins(10);

/// A problem and its description.
type Finding = (Status, Cause, String);

/// Returns whether `time` exceeds `limit`. A zero limit is disabled.
fn exceeds(time: Option<Duration>, limit: Duration) -> bool {
    !limit.is_zero() && time > Some(limit)
}

pub(super) fn is_stalled(p: &PartitionStatus) -> bool {
    exceeds(p.handler_elapsed, p.thresholds.degraded_stalled)
}

fn is_reading(p: &PartitionStatus) -> bool {
    matches!(p.state, LaneState::Running | LaneState::Starting)
}

fn seconds(time: Option<Duration>) -> String {
    format!("{:.1} s", time.unwrap_or_default().as_secs_f64())
}

/// Returns the problem that the lane itself has reported.
pub(super) fn lane_problem(p: &PartitionStatus) -> Option<Finding> {
    let in_state = |status, cause, state: &str| {
        let time = seconds(Some(p.in_state));
        (
            status,
            cause,
            format!("{p} {state} for {time}: {}", p.reason),
        )
    };
    let reported = Some(p.reported_cause).filter(|cause| *cause != Cause::Healthy);
    Some(match p.state {
        LaneState::Disconnected => in_state(Unhealthy, Cause::Unreachable, "has been disconnected"),
        LaneState::Refused => in_state(Unhealthy, Cause::Refused, "could not be read"),
        LaneState::Ahead => in_state(
            Unhealthy,
            Cause::Stopped,
            "has been beyond the end of its stream",
        ),
        LaneState::LeaseExpired => in_state(
            Unhealthy,
            Cause::Unassigned,
            "has been without a valid lease",
        ),
        LaneState::Blocked => {
            let (cause, limit) = (
                reported.unwrap_or(Cause::Blocked),
                p.thresholds.unhealthy_blocked,
            );
            let (_, _, text) = in_state(Degraded, cause, "has been blocked");
            if p.in_state > limit {
                let limit = FormattedDuration(limit);
                (
                    Unhealthy,
                    cause,
                    format!("{text}; unhealthy_blocked is {limit}"),
                )
            } else if cause == Cause::DeadLetters {
                (Unhealthy, cause, text)
            } else {
                (Degraded, cause, text)
            }
        }
        // The application's own pauses and stops have no reason.
        LaneState::Paused | LaneState::Stopped if p.reason.is_empty() => return None,
        LaneState::Stopped => in_state(Degraded, Cause::Stopped, "has been stopped"),
        LaneState::Paused => (Degraded, Cause::Paused, format!("{p} was {}", p.reason)),
        LaneState::Starting | LaneState::Running => {
            (Degraded, reported?, format!("{p}: {}", p.reason))
        }
    })
}

/// Returns the problems of a partition. It has none if it was stopped on request.
fn partition_problems(p: &PartitionStatus) -> Vec<Finding> {
    if p.was_stopped_on_request() {
        return Vec::new();
    }
    let (limits, mut found) = (&p.thresholds, Vec::from_iter(lane_problem(p)));
    if is_reading(p)
        && !limits.unhealthy_behind.is_zero()
        && p.behind_for >= Some(limits.unhealthy_behind)
    {
        let (time, limit) = (
            seconds(p.behind_for),
            FormattedDuration(limits.unhealthy_behind),
        );
        let (position, tail) = (p.position.id, p.tail.unwrap_or_default());
        let text = format!(
            "{p} has been behind the tail for {time} without progress, past unhealthy_behind of {limit}: \
             position {position}, tail {tail}"
        );
        found.push((Unhealthy, Cause::Stalled, text));
    }
    let mut degrade = |cause, text: String| found.push((Degraded, cause, format!("{p}: {text}")));
    if let Some(error) = &p.commit_error {
        degrade(
            Cause::Refused,
            format!("cannot commit the position: {error}"),
        );
    }
    if is_stalled(p) {
        let (time, limit) = (
            seconds(p.handler_elapsed),
            FormattedDuration(limits.degraded_stalled),
        );
        let text = format!("the handler has not returned for {time}; degraded_stalled is {limit}");
        degrade(Cause::Stalled, text);
    }
    let is_paused = p.state == LaneState::Paused;
    if p.sample_is_fresh && !is_paused && exceeds(p.oldest_idle, limits.degraded_pending) {
        let (time, limit) = (
            seconds(p.oldest_idle),
            FormattedDuration(limits.degraded_pending),
        );
        let text = format!("a pending message has been idle for {time}; the limit is {limit}");
        degrade(Cause::Stalled, text);
    }
    let reached = |count: Option<u64>, limit| count.filter(|n| limit > 0 && *n >= limit);
    if let Some(n) =
        reached(p.max_deliveries, limits.degraded_deliveries).filter(|_| p.sample_is_fresh)
    {
        degrade(
            Cause::Failing,
            format!("a pending message was delivered {n} times"),
        );
    }
    if (is_reading(p) || is_paused) && p.lag > Some(limits.degraded_lag) && p.lag_entries != Some(0)
    {
        let count = p
            .lag_entries
            .map_or("an unknown number of".into(), |n| n.to_string());
        let (time, limit) = (seconds(p.lag), FormattedDuration(limits.degraded_lag));
        let text = format!(
            "{count} messages waiting, the oldest for up to {time}; degraded_lag is {limit}"
        );
        degrade(Cause::Lagging, text);
    }
    let is_recent = |since: Option<Duration>| since.is_some_and(|time| time <= EVENT_WINDOW);
    let (missing, lost, gaps) = (p.missing, p.lost, p.gaps);
    if missing > 0 {
        let text = format!(
            "{missing} unread messages were trimmed; {lost} others are known to be lost since start"
        );
        degrade(Cause::Lost, text);
    } else if is_recent(p.since_gap) {
        let time = seconds(p.since_gap);
        let text = format!(
            "found a gap {time} ago; {lost} messages are known to be lost since start, in {gaps} gaps"
        );
        degrade(Cause::Lost, text);
    }
    if is_recent(p.since_payload_missing) {
        let time = seconds(p.since_payload_missing);
        let text = format!(
            "an external payload was missing {time} ago; check claim_check_ttl and maxmemory-policy"
        );
        degrade(Cause::Lost, text);
    }
    if let Some(n) = reached(Some(p.recent_dead_letters), limits.degraded_dead_letters) {
        degrade(
            Cause::DeadLetters,
            format!("{n} messages became dead letters within 10 minutes"),
        );
    }
    if let Some(n) = reached(p.dead_letters, limits.degraded_stored_dead_letters) {
        let text = format!("the consumer has {n} dead letters, and blocks at dead_letters_max_len");
        degrade(Cause::DeadLetters, text);
    }
    found
}

/// Returns the status of one partition and the cause of its first problem, without I/O.
///
/// ```
/// use std::time::Duration;
/// use streamlane::consumer::LaneState;
/// use streamlane::health::{Cause, PartitionStatus, Status, evaluate_partition};
///
/// let mut partition = PartitionStatus::default();
/// partition.state = LaneState::Blocked;
/// partition.in_state = Duration::from_secs(301); // unhealthy_blocked is 5 minutes
/// assert_eq!(evaluate_partition(&partition), (Status::Unhealthy, Cause::Blocked));
/// ```
pub fn evaluate_partition(partition: &PartitionStatus) -> (Status, Cause) {
    let found = partition_problems(partition).into_iter();
    let first = found.min_by_key(|(status, cause, _)| (Reverse(*status), *cause));
    first.map_or((Status::Healthy, Cause::Healthy), |(status, cause, _)| {
        (status, cause)
    })
}

/// A caught-up consumer that has received no messages for longer than `limit`.
#[derive(Debug)]
struct IdleConsumer {
    topic: Arc<str>,
    consumer: Arc<str>,
    /// The time since any of its partitions made progress.
    idle_for: Duration,
    limit: Duration,
}

/// Returns the consumers that have been idle for longer than `degraded_silence`.
///
/// A consumer is idle if each of its partitions in the slice is running, is caught up according to
/// a fresh sample, and has not advanced for that long. Performs no I/O.
fn find_idle(partitions: &[PartitionStatus]) -> Vec<IdleConsumer> {
    let mut found: Vec<(IdleConsumer, bool)> = Vec::new();
    for p in partitions {
        if p.was_stopped_on_request() || p.partition == PartitionStatus::RETRIES {
            continue;
        }
        let limit = p.thresholds.degraded_silence;
        let unchanged = p.position_unchanged.unwrap_or_default();
        let at_tail = p.sample_is_fresh && p.tail.is_some() && p.behind_for.is_none();
        let caught_up = p.state == LaneState::Running && at_tail;
        let is_idle = caught_up && exceeds(Some(unchanged), limit);
        let known = found
            .iter_mut()
            .find(|(s, _)| s.topic == p.topic && s.consumer == p.consumer);
        if let Some((consumer, all)) = known {
            consumer.idle_for = consumer.idle_for.min(unchanged);
            *all &= is_idle;
            continue;
        }
        let consumer = IdleConsumer {
            topic: p.topic.clone(),
            consumer: p.consumer.clone(),
            idle_for: unchanged,
            limit,
        };
        found.push((consumer, is_idle));
    }
    let idle = found.into_iter().filter(|(_, all)| *all);
    idle.map(|(consumer, _)| consumer).collect()
}

/// Evaluates the health of a process, without I/O.
///
/// The status is that of the worst problem, so it is never better than the [`evaluate_partition`] of a partition.
/// Partitions that were stopped on request are ignored.
pub fn evaluate(partitions: &[PartitionStatus], context: &HealthContext) -> Health {
    let active = partitions.iter().filter(|p| !p.was_stopped_on_request());
    let active: Vec<&PartitionStatus> = active.collect();
    let mut reasons = Vec::new();
    let mut add = |subject: &str, (status, cause, message): Finding| {
        reasons.push(Reason {
            status,
            cause,
            subject: subject.into(),
            message: Escaped(message).to_string(),
        });
    };
    for problem in process_problems(&active, context) {
        add("", problem);
    }
    for p in &active {
        for problem in partition_problems(p) {
            add(&p.to_string(), problem);
        }
    }
    for o in &context.ownership {
        for problem in assignment_problems(o) {
            add(&format!("{}/{}", o.topic, o.consumer), problem);
        }
    }
    for name in &context.starting {
        add(
            name,
            (Degraded, Cause::Starting, format!("{name} is starting")),
        );
    }
    for (name, error, age) in &context.failed_starts {
        let message = format!("{name} failed to start: {error}");
        if context.consumers_started == 0 {
            add(name, (Unhealthy, Cause::Stopped, message));
        } else if *age <= EVENT_WINDOW {
            add(name, (Degraded, Cause::Stopped, message));
        }
    }
    for (topic, error) in &context.publish_failures {
        let message = format!("publishing to {topic} is failing: {error}");
        add(topic, (Degraded, Cause::Failing, message));
    }
    for (b, has_rejected) in context.backlogs.iter().filter(|(b, _)| b.is_high()) {
        let status = if *has_rejected { Unhealthy } else { Degraded };
        let subject = format!("{}[{}]", b.topic, b.partition);
        add(&subject, (status, Cause::Full, b.to_string()));
    }
    let memory = context
        .backlogs
        .iter()
        .filter_map(|(b, _)| b.memory_percent);
    if let Some(used) = memory.max().filter(|n| *n >= Backlog::HIGH_MEMORY_PERCENT) {
        let message = format!("the server uses {used}% of maxmemory");
        add("", (Degraded, Cause::Full, message));
    }
    for (topic, loss) in &context.lost_tails {
        add(topic, (Degraded, Cause::Lost, loss.clone()));
    }
    for s in find_idle(partitions) {
        let subject = format!("{}/{}", s.topic, s.consumer);
        let (time, limit) = (seconds(Some(s.idle_for)), FormattedDuration(s.limit));
        let message =
            format!("{subject} has received no messages for {time}; degraded_silence is {limit}");
        add(&subject, (Degraded, Cause::Idle, message));
    }
    reasons.sort_by_key(|r| (Reverse(r.status), r.cause));
    let failures = context.liveness_failures.iter();
    let mut liveness_failures: Vec<_> = failures.map(|f| Escaped(f).to_string()).collect();
    let unhealthy = |cause| {
        reasons
            .iter()
            .filter(move |r| (r.status, r.cause) == (Unhealthy, cause))
    };
    if unhealthy(Cause::Unreachable).next().is_none() {
        liveness_failures.extend(unhealthy(Cause::Stalled).map(|r| r.message.clone()));
    }
    Health {
        status: reasons.first().map_or(Status::Healthy, |r| r.status),
        cause: reasons.first().map_or(Cause::Healthy, |r| r.cause),
        description: describe(&reasons),
        liveness_failures,
        reasons,
    }
}

/// Summarizes the reasons with one clause per status and cause.
fn describe(reasons: &[Reason]) -> String {
    let groups = reasons.chunk_by(|a, b| (a.status, a.cause) == (b.status, b.cause));
    let sentences = groups.map(|group| match group.len() - 1 {
        0 => group[0].message.clone(),
        others => format!("{} (and {others} more)", group[0].message),
    });
    sentences.collect::<Vec<_>>().join("; ")
}

/// Evaluates the process-wide rules.
fn process_problems(active: &[&PartitionStatus], context: &HealthContext) -> Vec<Finding> {
    let mut found = Vec::new();
    for (status, error) in [
        (Unhealthy, &context.connection_error),
        (Unhealthy, &context.primary_conflict),
        (Degraded, &context.sentinel_error),
    ] {
        found.extend(error.clone().map(|e| (status, Cause::Unreachable, e)));
    }
    let consumers = context.consumers;
    if consumers > 0 && context.consumers_started == 0 {
        let message = format!("all {consumers} consumers were stopped");
        found.push((Unhealthy, Cause::Stopped, message));
    }
    // Every instance has a retry lane, so it does not count as a running partition.
    let mut partitions = active.iter();
    let first = partitions.find(|p| p.partition != PartitionStatus::RETRIES);
    let is_stopped = |p: &&&PartitionStatus| p.state == LaneState::Stopped;
    if first.is_some_and(|p| is_stopped(&p))
        && partitions.all(|p| is_stopped(&p) || p.partition == PartitionStatus::RETRIES)
    {
        found.push((
            Unhealthy,
            Cause::Stopped,
            "all partitions are stopped".into(),
        ));
    }
    let reads = |p: &&PartitionStatus| {
        matches!(
            p.state,
            LaneState::Running | LaneState::Paused | LaneState::Blocked
        )
    };
    let starts = |p: &&PartitionStatus| p.state == LaneState::Starting;
    if active.iter().any(starts) && !active.iter().any(reads) {
        let message = "no partition has completed its first read".to_owned();
        found.push((Degraded, Cause::Starting, message));
    }
    found
}

/// Evaluates the partition assignment rules.
fn assignment_problems(o: &Ownership) -> Vec<Finding> {
    let subject = format!("{}/{}", o.topic, o.consumer);
    let mut found = Vec::new();
    match o.lease_state {
        LeaseState::Superseded => {
            let me = o.me.as_ref().map_or("(unknown)", |me| &*me.pod);
            let message =
                format!("{subject}: superseded by a newer process with instance name {me}");
            found.push((Unhealthy, Cause::Stopped, message));
        }
        LeaseState::LeaseExpired => {
            let message = format!("{subject}: the leases were not renewed in time");
            found.push((Unhealthy, Cause::Unassigned, message));
        }
        LeaseState::Joining if o.me.is_some() && o.members.is_empty() => {
            let message = format!("{subject}: waiting for the first lease renewal");
            found.push((Degraded, Cause::Starting, message));
        }
        LeaseState::Held => found.extend(orphan_reason(o)),
        LeaseState::Joining => {}
    }
    if o.unowned_for > Some(o.unowned_threshold) {
        let message = format!("{subject}: partitions {:?} are unassigned", o.unowned());
        found.push((Degraded, Cause::Unassigned, message));
    }
    found
}

/// Reports partitions that are leased to a process that is gone. Only that process's successor becomes unready.
fn orphan_reason(o: &Ownership) -> Option<Finding> {
    let orphaned = o.orphaned();
    let owners = || {
        orphaned
            .iter()
            .filter_map(|p| o.owners[*p as usize].as_ref())
    };
    let predecessor =
        o.me.as_ref()
            .and_then(|me| owners().find(|owner| owner.instance == me.instance));
    let owner = predecessor.or_else(|| owners().next())?;
    let cause = if predecessor.is_some() && o.owned.is_empty() {
        Cause::Starting
    } else {
        Cause::Unassigned
    };
    let message = format!(
        "{}/{}: partitions {orphaned:?} are not read until the leases of a previous process of {owner} expire",
        o.topic, o.consumer
    );
    Some((Degraded, cause, message))
}

#[cfg(test)]
mod tests;
