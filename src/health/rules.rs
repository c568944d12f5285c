//! Evaluates the health rules as pure functions of status snapshots.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use super::{
    PartitionStatus,
    report::{
        Health, HealthContext, Reason,
        Status::{self, Degraded, Unhealthy},
    },
};
use crate::{
    base::Escaped,
    config::FormattedDuration,
    metrics::{Backlog, Cause, LaneState},
    topic::{LeaseState, Ownership},
};

/// How long a gap, a missing payload or a failed start degrades health.
const EVENT_WINDOW: Duration = Duration::from_mins(10);

/// A problem and its description.
pub(super) struct Finding {
    status: Status,
    pub(super) cause: Cause,
    message: String,
}

impl Finding {
    fn new(status: Status, cause: Cause, message: String) -> Self {
        Self {
            status,
            cause,
            message,
        }
    }
}

/// Returns whether `time` exceeds `limit`. A zero limit is disabled.
fn exceeds(time: Option<Duration>, limit: Duration) -> bool {
    !limit.is_zero() && time > Some(limit)
}

/// Returns `count` if it has reached `limit`. A zero limit is disabled.
fn reached(count: Option<u64>, limit: u64) -> Option<u64> {
    count.filter(|n| limit > 0 && *n >= limit)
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

/// Describes a `time` that exceeds the setting `name`.
fn overrun(subject: &str, time: Option<Duration>, name: &str, limit: Duration) -> String {
    let time = seconds(time);
    let limit = FormattedDuration(limit);
    format!("{subject} {time}; {name} is {limit}")
}

fn describe_stall(p: &PartitionStatus) -> Option<String> {
    let subject = "the handler has not returned for";
    let limit = p.thresholds.degraded_stalled;
    is_stalled(p).then(|| overrun(subject, p.handler_elapsed, "degraded_stalled", limit))
}

/// Describes a lane that exited unexpectedly or is stuck in a handler. Outages, lag and blocked
/// or stopped partitions are excluded, because a restart does not fix them.
pub(crate) fn liveness_failure(p: &PartitionStatus, has_exited: bool) -> Option<String> {
    if has_exited {
        // A lane sets `Stopped` before any intentional exit.
        return (p.state != LaneState::Stopped).then(|| format!("{p}: thread exited unexpectedly"));
    }
    Some(format!("{p}: {}", describe_stall(p)?))
}

/// Returns the problem that the lane itself has reported.
pub(super) fn lane_problem(p: &PartitionStatus) -> Option<Finding> {
    let reported = Some(p.reported_cause).filter(|cause| *cause != Cause::Healthy);
    let (status, cause, state) = match p.state {
        LaneState::Disconnected => (Unhealthy, Cause::Unreachable, "disconnected"),
        LaneState::Refused => (Unhealthy, Cause::Refused, "unreadable"),
        LaneState::Ahead => (Unhealthy, Cause::Stopped, "beyond the end of its stream"),
        LaneState::LeaseExpired => (Unhealthy, Cause::Unassigned, "without a valid lease"),
        LaneState::Blocked if reported == Some(Cause::DeadLetters) => {
            (Unhealthy, Cause::DeadLetters, "blocked")
        }
        LaneState::Blocked => (Degraded, reported.unwrap_or(Cause::Blocked), "blocked"),
        // The application's own pauses and stops have no reason.
        LaneState::Paused | LaneState::Stopped if p.reason.is_empty() => return None,
        LaneState::Stopped => (Degraded, Cause::Stopped, "stopped"),
        LaneState::Paused => {
            return Some(Finding::new(
                Degraded,
                Cause::Paused,
                format!("{p} was {}", p.reason),
            ));
        }
        LaneState::Starting | LaneState::Running => {
            return Some(Finding::new(
                Degraded,
                reported?,
                format!("{p}: {}", p.reason),
            ));
        }
    };

    let time = seconds(Some(p.in_state));
    let limit = p.thresholds.unhealthy_blocked;
    let text = format!("{p} has been {state} for {time}: {}", p.reason);
    if p.state == LaneState::Blocked && p.in_state > limit {
        let text = format!("{text}; unhealthy_blocked is {}", FormattedDuration(limit));
        return Some(Finding::new(Unhealthy, cause, text));
    }
    Some(Finding::new(status, cause, text))
}

/// Returns the problems of a partition. It has none if it was stopped on request.
fn partition_problems(p: &PartitionStatus) -> Vec<Finding> {
    if p.was_stopped_on_request() {
        return Vec::new();
    }

    let limits = &p.thresholds;
    let mut found = Vec::from_iter(lane_problem(p));
    if is_reading(p)
        && !limits.unhealthy_behind.is_zero()
        && p.behind_for >= Some(limits.unhealthy_behind)
    {
        let time = seconds(p.behind_for);
        let limit = FormattedDuration(limits.unhealthy_behind);
        let position = p.position.id;
        let tail = p.tail.unwrap_or_default();
        let text = format!(
            "{p} has been behind the tail for {time} without progress, past unhealthy_behind of {limit}: \
             position {position}, tail {tail}"
        );
        found.push(Finding::new(Unhealthy, Cause::Stalled, text));
    }

    let mut degrade =
        |cause, text: String| found.push(Finding::new(Degraded, cause, format!("{p}: {text}")));
    if let Some(error) = &p.commit_error {
        degrade(
            Cause::Refused,
            format!("cannot commit the position: {error}"),
        );
    }

    if let Some(text) = describe_stall(p) {
        degrade(Cause::Stalled, text);
    }

    let is_paused = p.state == LaneState::Paused;
    if p.sample_is_fresh && !is_paused && exceeds(p.oldest_idle, limits.degraded_pending) {
        let subject = "a pending message has been idle for";
        let text = overrun(subject, p.oldest_idle, "the limit", limits.degraded_pending);
        degrade(Cause::Stalled, text);
    }

    if p.sample_is_fresh
        && let Some(n) = reached(p.max_deliveries, limits.degraded_deliveries)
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
        let subject = format!("{count} messages waiting, the oldest for up to");
        let text = overrun(&subject, p.lag, "degraded_lag", limits.degraded_lag);
        degrade(Cause::Lagging, text);
    }

    check_losses(p, &mut degrade);
    check_dead_letters(p, &mut degrade);
    found
}

/// Reports trimmed messages, recent gaps and missing payloads.
fn check_losses(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    let is_recent = |since: Option<Duration>| since.is_some_and(|time| time <= EVENT_WINDOW);
    let missing = p.missing;
    let lost = p.lost;
    let gaps = p.gaps;
    if missing > 0 {
        let text = format!(
            "{missing} unread messages were trimmed; {lost} others are known to be lost since start"
        );
        degrade(Cause::Lost, text);
    } else if is_recent(p.since_gap) {
        let time = seconds(p.since_gap);
        let text = format!(
            "found a gap {time} ago; {gaps} gaps since start lost {lost} messages, plus any that cannot be counted"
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
}

/// Reports too many recent or stored dead letters.
fn check_dead_letters(p: &PartitionStatus, degrade: &mut impl FnMut(Cause, String)) {
    let limits = &p.thresholds;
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
    let problems = partition_problems(partition);
    match problems.iter().min_by_key(|p| (Reverse(p.status), p.cause)) {
        Some(first) => (first.status, first.cause),
        None => (Status::Healthy, Cause::Healthy),
    }
}

/// Returns the most recently active partition of each consumer that has been idle for longer than `degraded_silence`.
///
/// A consumer is idle if each of its partitions in the slice is running, is caught up according to
/// a fresh sample, and has not advanced for that long.
fn find_idle(partitions: &[PartitionStatus]) -> Vec<&PartitionStatus> {
    let mut consumers = BTreeMap::<_, Vec<_>>::new();
    for p in partitions {
        if !p.was_stopped_on_request() && p.partition != PartitionStatus::RETRIES {
            consumers
                .entry((&p.topic, &p.consumer))
                .or_default()
                .push(p);
        }
    }

    let is_idle = |p: &&PartitionStatus| {
        let at_tail = p.sample_is_fresh && p.tail.is_some() && p.behind_for.is_none();
        let is_silent = exceeds(p.position_unchanged, p.thresholds.degraded_silence);
        p.state == LaneState::Running && at_tail && is_silent
    };
    consumers
        .into_values()
        .filter(|all| all.iter().all(is_idle))
        .filter_map(|all| all.into_iter().min_by_key(|p| p.position_unchanged))
        .collect()
}

/// Evaluates the health of a process, without I/O.
///
/// The status is that of the worst problem, so it is never better than the [`evaluate_partition`] of a partition.
/// Partitions that were stopped on request are ignored.
pub fn evaluate(partitions: &[PartitionStatus], context: &HealthContext) -> Health {
    let mut reasons = find_reasons(partitions, context);
    reasons.sort_by_key(|r| (Reverse(r.status), r.cause));

    let mut liveness_failures: Vec<_> = context
        .liveness_failures
        .iter()
        .map(|f| Escaped(f).to_string())
        .collect();
    let unhealthy = |cause| {
        reasons
            .iter()
            .filter(move |r| (r.status, r.cause) == (Unhealthy, cause))
    };
    // A restart does not fix a stall while Redis is unreachable.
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

/// Applies every rule. The result is not sorted.
fn find_reasons(partitions: &[PartitionStatus], context: &HealthContext) -> Vec<Reason> {
    let active: Vec<_> = partitions
        .iter()
        .filter(|p| !p.was_stopped_on_request())
        .collect();
    let mut reasons = Vec::new();
    let mut add = |subject: &str, finding: Finding| {
        let Finding {
            status,
            cause,
            message,
        } = finding;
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

    for ownership in &context.ownership {
        for problem in assignment_problems(ownership) {
            add(
                &format!("{}/{}", ownership.topic, ownership.consumer),
                problem,
            );
        }
    }

    for name in &context.starting {
        add(
            name,
            Finding::new(Degraded, Cause::Starting, format!("{name} is starting")),
        );
    }

    for (name, error, age) in &context.failed_starts {
        let message = format!("{name} failed to start: {error}");
        if context.consumers_started == 0 {
            add(name, Finding::new(Unhealthy, Cause::Stopped, message));
        } else if *age <= EVENT_WINDOW {
            add(name, Finding::new(Degraded, Cause::Stopped, message));
        }
    }

    for (topic, error) in &context.publish_failures {
        let message = format!("publishing to {topic} is failing: {error}");
        add(topic, Finding::new(Degraded, Cause::Failing, message));
    }

    for (b, has_rejected) in context.backlogs.iter().filter(|(b, _)| b.is_high()) {
        let status = if *has_rejected { Unhealthy } else { Degraded };
        let subject = format!("{}[{}]", b.topic, b.partition);
        add(&subject, Finding::new(status, Cause::Full, b.to_string()));
    }

    let memory = context
        .backlogs
        .iter()
        .filter_map(|(b, _)| b.memory_percent);
    if let Some(used) = memory.max().filter(|n| *n >= Backlog::HIGH_MEMORY_PERCENT) {
        let trim = Backlog::TRIM_MEMORY_PERCENT;
        let message = format!(
            "the server uses {used}% of maxmemory, and processed messages are deleted early from {trim}%"
        );
        add("", Finding::new(Degraded, Cause::Full, message));
    }

    for (topic, loss) in &context.lost_tails {
        add(topic, Finding::new(Degraded, Cause::Lost, loss.clone()));
    }

    for p in find_idle(partitions) {
        let subject = format!("{}/{}", p.topic, p.consumer);
        let text = format!("{subject} has received no messages for");
        let limit = p.thresholds.degraded_silence;
        let message = overrun(&text, p.position_unchanged, "degraded_silence", limit);
        add(&subject, Finding::new(Degraded, Cause::Idle, message));
    }

    reasons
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
        if let Some(error) = error {
            found.push(Finding::new(status, Cause::Unreachable, error.clone()));
        }
    }

    let consumers = context.consumers;
    if consumers > 0 && context.consumers_started == 0 {
        let message = format!("all {consumers} consumers were stopped");
        found.push(Finding::new(Unhealthy, Cause::Stopped, message));
    }

    // Every instance has a retry lane, so it does not count as a running partition.
    let partitions = || {
        active
            .iter()
            .filter(|p| p.partition != PartitionStatus::RETRIES)
    };
    if partitions().count() > 0 && partitions().all(|p| p.state == LaneState::Stopped) {
        let message = "all partitions are stopped".to_owned();
        found.push(Finding::new(Unhealthy, Cause::Stopped, message));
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
        found.push(Finding::new(Degraded, Cause::Starting, message));
    }
    found
}

/// Evaluates the partition assignment rules.
fn assignment_problems(ownership: &Ownership) -> Vec<Finding> {
    let subject = format!("{}/{}", ownership.topic, ownership.consumer);
    let mut found = Vec::new();
    match ownership.lease_state {
        LeaseState::Superseded => {
            let me = ownership.me.as_ref().map_or("(unknown)", |me| &*me.pod);
            let message =
                format!("{subject}: superseded by a newer process with instance name {me}");
            found.push(Finding::new(Unhealthy, Cause::Stopped, message));
        }
        LeaseState::LeaseExpired => {
            let message = format!("{subject}: the leases were not renewed in time");
            found.push(Finding::new(Unhealthy, Cause::Unassigned, message));
        }
        LeaseState::Joining if ownership.me.is_some() && ownership.members.is_empty() => {
            let message = format!("{subject}: waiting for the first lease renewal");
            found.push(Finding::new(Degraded, Cause::Starting, message));
        }
        LeaseState::Held => found.extend(orphan_reason(ownership)),
        LeaseState::Joining => {}
    }

    if ownership.unowned_for > Some(ownership.unowned_threshold) {
        let message = format!(
            "{subject}: partitions {:?} are unassigned",
            ownership.unowned()
        );
        found.push(Finding::new(Degraded, Cause::Unassigned, message));
    }
    found
}

/// Reports partitions that are leased to a process that is gone. Only that process's successor becomes unready.
fn orphan_reason(ownership: &Ownership) -> Option<Finding> {
    let orphaned = ownership.orphaned();
    let owners = || {
        orphaned
            .iter()
            .filter_map(|p| ownership.owners[*p as usize].as_ref())
    };
    let predecessor = ownership
        .me
        .as_ref()
        .and_then(|me| owners().find(|owner| owner.instance == me.instance));
    let owner = predecessor.or_else(|| owners().next())?;
    let cause = if predecessor.is_some() && ownership.owned.is_empty() {
        Cause::Starting
    } else {
        Cause::Unassigned
    };

    let message = format!(
        "{}/{}: partitions {orphaned:?} are not read until the leases of a previous process of {owner} expire",
        ownership.topic, ownership.consumer
    );
    Some(Finding::new(Degraded, cause, message))
}

#[cfg(test)]
mod tests;
