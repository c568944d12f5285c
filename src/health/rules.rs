//! Evaluates the health of a process: the diagnosis of its partitions, and the rules that concern no single partition.

use std::{cmp::Reverse, collections::BTreeMap};

use super::{
    PartitionStatus,
    diagnosis::{EVENT_WINDOW, describe_stall, diagnose, exceeds, overrun},
    report::{
        Health, HealthContext, Problem,
        Status::{self, Degraded, Unhealthy},
    },
};
use crate::{
    base::Escaped,
    metrics::{Cause, LaneId, LaneState},
    topic::{LeaseState, Ownership},
};

/// Describes a lane that exited unexpectedly or is stuck in a handler. Outages, lag and blocked
/// or stopped partitions are excluded, because a restart does not fix them.
pub(crate) fn liveness_failure(p: &PartitionStatus, has_exited: bool) -> Option<String> {
    if has_exited {
        // A lane sets `Stopped` before any intentional exit.
        return (p.state != LaneState::Stopped).then(|| format!("{p}: thread exited unexpectedly"));
    }
    Some(format!("{p}: {}", describe_stall(p)?))
}

/// Returns the recent losses in `totals`, which covers all lanes that a partition has had in this process. Returns none if
/// its current lane is among `partitions` and reports a loss itself.
pub(crate) fn earlier_losses(
    totals: &PartitionStatus,
    partitions: &[PartitionStatus],
) -> Vec<Problem> {
    let is_loss = |problem: &Problem| problem.cause == Cause::Lost;
    let is_current = |p: &&PartitionStatus| {
        p.partition == totals.partition && p.topic == totals.topic && p.consumer == totals.consumer
    };
    let mut reported = partitions.iter().filter(is_current).flat_map(diagnose);
    if reported.any(|problem| is_loss(&problem)) {
        return Vec::new();
    }

    let losses = diagnose(totals).into_iter().filter(is_loss);
    losses.map(name_subject).collect()
}

/// Starts the reason of a partition's problem with its subject.
fn name_subject(problem: Problem) -> Problem {
    let reason = format!("{}: {}", problem.subject, problem.reason);
    Problem { reason, ..problem }
}

/// Returns the most recently active partition of each consumer that has been idle for longer than `degraded_silence`.
///
/// A consumer is idle if each of its partitions in the slice is running, is caught up according to
/// a fresh sample, and has not advanced for that long.
fn find_idle(partitions: &[PartitionStatus]) -> Vec<&PartitionStatus> {
    let mut consumers = BTreeMap::<_, Vec<_>>::new();
    for p in partitions {
        if !p.was_stopped_on_request() && p.partition != LaneId::Retry {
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
/// The status is that of the worst problem, so it is never better than any that [`diagnose`] finds in a partition.
/// Partitions that were stopped on request are ignored.
pub fn evaluate(partitions: &[PartitionStatus], context: &HealthContext) -> Health {
    let mut problems = find_problems(partitions, context);
    problems.sort_by_key(|p| (Reverse(p.status), p.cause));
    let status = problems.first().map_or(Status::Healthy, |p| p.status);
    if problems.first().is_some_and(|p| p.cause == Cause::Full)
        && let Some(cause) = cause_of_rejections(partitions, context)
    {
        problems.sort_by_key(|p| p.cause != cause);
    }

    let mut liveness_failures: Vec<_> = context
        .liveness_failures
        .iter()
        .map(|f| Escaped(f).to_string())
        .collect();
    let unhealthy = |cause| {
        problems
            .iter()
            .filter(move |p| (p.status, p.cause) == (Unhealthy, cause))
    };
    // A restart does not fix a stall while Redis is unreachable or rejects all writes.
    if unhealthy(Cause::Unreachable).next().is_none() && context.write_rejection.is_none() {
        liveness_failures.extend(unhealthy(Cause::Stalled).map(Problem::to_string));
    }

    Health {
        status,
        cause: problems.first().map_or(Cause::Healthy, |p| p.cause),
        description: describe(&problems),
        is_ready: can_use_redis(partitions, context) && has_started(&problems, context),
        liveness_failures,
        replicas: context.replicas.clone(),
        problems,
    }
}

/// Returns the first cause that delays the slowest consumer of a backlog that has reached its limit.
fn cause_of_rejections(partitions: &[PartitionStatus], context: &HealthContext) -> Option<Cause> {
    let is_slowest = |p: &&PartitionStatus| {
        context.backlogs.iter().any(|backlog| {
            backlog.is_at_limit()
                && *backlog.topic == *p.topic
                && backlog.slowest.iter().any(|name| **name == *p.consumer)
        })
    };

    let problems = partitions.iter().filter(is_slowest).flat_map(diagnose);
    let first = problems.map(|problem| problem.cause).min();
    first.filter(|cause| *cause < Cause::Full)
}

/// Returns whether Redis replies, and accepts the reads and lease renewals of this process.
///
/// The error of a handler does not count, whatever its cause: it usually affects all instances at once.
fn can_use_redis(partitions: &[PartitionStatus], context: &HealthContext) -> bool {
    use LaneState::{Disconnected, LeaseExpired, Refused};

    let cannot_read =
        |p: &PartitionStatus| matches!(p.state, Disconnected | Refused | LeaseExpired);
    let cannot_renew = |o: &Ownership| o.lease_state == LeaseState::LeaseExpired;
    context.connection_error.is_none()
        && context.primary_conflict.is_none()
        && context.write_rejection.is_none()
        && !partitions.iter().any(cannot_read)
        && !context.ownership.iter().any(cannot_renew)
}

/// Returns whether no start is in progress, and a process that has consumers has started one.
fn has_started(problems: &[Problem], context: &HealthContext) -> bool {
    let has_failed = context.failed_starts.iter().any(|s| !s.is_live_reader);
    let has_consumers = context.consumers > 0 || has_failed;
    let is_starting = problems.iter().any(|p| p.cause == Cause::Starting);
    !is_starting && (context.consumers_started > 0 || !has_consumers)
}

/// Applies every rule. The result is not sorted.
fn find_problems(partitions: &[PartitionStatus], context: &HealthContext) -> Vec<Problem> {
    let active: Vec<_> = partitions
        .iter()
        .filter(|p| !p.was_stopped_on_request())
        .collect();
    let mut problems = Vec::new();
    let mut add = |subject: &str, problem: Problem| {
        problems.push(Problem {
            subject: subject.into(),
            reason: Escaped(&problem.reason).to_string(),
            ..problem
        });
    };
    for problem in process_problems(&active, context) {
        add("", problem);
    }

    for p in &active {
        for problem in diagnose(p) {
            add(&p.to_string(), name_subject(problem));
        }
    }

    for ownership in &context.ownership {
        let rejection = check_renewal(ownership, &active);
        for problem in rejection.into_iter().chain(assignment_problems(ownership)) {
            add(
                &format!("{}/{}", ownership.topic, ownership.consumer),
                problem,
            );
        }
    }

    for name in &context.starting {
        add(
            name,
            Problem::new(Degraded, Cause::Starting, format!("{name} is starting")),
        );
    }

    for start in &context.failed_starts {
        let name = &start.subject;
        let message = format!("{name} failed to start: {}", start.error);
        if context.consumers_started == 0 && !start.is_live_reader {
            add(name, Problem::new(Unhealthy, Cause::Stopped, message));
        } else if start.age <= EVENT_WINDOW {
            add(name, Problem::new(Degraded, Cause::Stopped, message));
        }
    }

    for problem in &context.problems {
        add(&problem.subject, problem.clone());
    }

    for b in context.backlogs.iter().filter(|b| b.is_high()) {
        let status = if b.has_rejected { Unhealthy } else { Degraded };
        let subject = format!("{}[{}]", b.topic, b.partition);
        add(&subject, Problem::new(status, Cause::Full, b.to_string()));
    }

    let servers = context.backlogs.iter().filter_map(|b| b.server_memory);
    if let Some(memory) = servers.filter(|m| m.is_high()).max_by_key(|m| m.percent()) {
        let trims = context.backlogs.iter().any(|b| !b.keeps_processed);
        add(
            "",
            Problem::new(Degraded, Cause::Full, memory.describe(trims)),
        );
    }

    for p in find_idle(partitions) {
        let subject = format!("{}/{}", p.topic, p.consumer);
        let text = format!("{subject} has received no messages for");
        let limit = p.thresholds.degraded_silence;
        let message = overrun(&text, p.position_unchanged, "degraded_silence", limit);
        add(&subject, Problem::new(Degraded, Cause::Idle, message));
    }

    problems
}

/// Summarizes the problems with one clause per status and cause.
fn describe(problems: &[Problem]) -> String {
    let groups = problems.chunk_by(|a, b| (a.status, a.cause) == (b.status, b.cause));
    let sentences = groups.map(|group| match group.len() - 1 {
        0 => group[0].to_string(),
        others => format!("{} (and {others} more)", group[0]),
    });
    sentences.collect::<Vec<_>>().join("; ")
}

/// Evaluates the process-wide rules.
fn process_problems(active: &[&PartitionStatus], context: &HealthContext) -> Vec<Problem> {
    let mut found = Vec::new();
    for (status, error) in [
        (Unhealthy, &context.connection_error),
        (Unhealthy, &context.primary_conflict),
        (Degraded, &context.sentinel_error),
    ] {
        if let Some(error) = error {
            found.push(Problem::new(status, Cause::Unreachable, error.clone()));
        }
    }

    if let Some(error) = &context.write_rejection {
        found.push(Problem::new(Unhealthy, Cause::Refused, error.clone()));
    }

    let consumers = context.consumers;
    if consumers > 0 && context.consumers_started == 0 {
        let message = format!("all {consumers} consumers were stopped");
        found.push(Problem::new(Unhealthy, Cause::Stopped, message));
    }

    // Every instance has a retry lane, so it does not count as a running partition.
    let partitions = || active.iter().filter(|p| p.partition != LaneId::Retry);
    if partitions().count() > 0 && partitions().all(|p| p.state == LaneState::Stopped) {
        let message = "all partitions are stopped".to_owned();
        found.push(Problem::new(Unhealthy, Cause::Stopped, message));
    }

    let reads = |p: &&PartitionStatus| {
        matches!(
            p.state,
            LaneState::Running | LaneState::Paused | LaneState::Blocked
        )
    };

    let starts = |p: &&PartitionStatus| p.state == LaneState::Starting;
    let of_consumers = || active.iter().filter(|p| !p.is_live_reader);
    if of_consumers().any(starts) && !of_consumers().any(reads) {
        let message = "no partition has completed its first read".to_owned();
        found.push(Problem::new(Degraded, Cause::Starting, message));
    }
    found
}

/// Reports a rejected lease renewal. It has the status of the expiry that follows, so that it sorts before that effect.
fn check_renewal(ownership: &Ownership, active: &[&PartitionStatus]) -> Option<Problem> {
    let (cause, error) = ownership.renewal_rejection.as_ref()?;

    // A work queue holds no leases, so only its lanes show the expiry.
    let has_expired = |p: &&PartitionStatus| {
        p.state == LaneState::LeaseExpired
            && p.topic == ownership.topic
            && p.consumer == ownership.consumer
    };
    let status = match ownership.lease_state {
        LeaseState::Joining | LeaseState::Superseded => return None,
        LeaseState::LeaseExpired => Unhealthy,
        LeaseState::Held if active.iter().any(has_expired) => Unhealthy,
        LeaseState::Held => Degraded,
    };

    let message = format!("{}/{}: {error}", ownership.topic, ownership.consumer);
    let cause = match cause {
        Cause::Migrating => Cause::Migrating,
        _ => Cause::Refused,
    };
    Some(Problem::new(status, cause, message))
}

/// Evaluates the partition assignment rules.
fn assignment_problems(ownership: &Ownership) -> Vec<Problem> {
    let subject = format!("{}/{}", ownership.topic, ownership.consumer);
    let mut found = Vec::new();
    match ownership.lease_state {
        LeaseState::Superseded => {
            let me = ownership.me.as_ref().map_or("(unknown)", |me| &*me.pod);
            let message =
                format!("{subject}: superseded by a newer process with instance name {me}");
            found.push(Problem::new(Unhealthy, Cause::Stopped, message));
        }
        LeaseState::LeaseExpired => {
            let message = format!("{subject}: the leases were not renewed in time");
            found.push(Problem::new(Unhealthy, Cause::Unassigned, message));
        }
        LeaseState::Joining if ownership.me.is_some() && ownership.members.is_empty() => {
            let message = format!("{subject}: waiting for the first lease renewal");
            found.push(Problem::new(Degraded, Cause::Starting, message));
        }
        LeaseState::Held => found.extend(orphan_reason(ownership)),
        LeaseState::Joining => {}
    }

    if let Some(error) = &ownership.start_error {
        let message = format!("{subject}: a partition is not read: {error}");
        found.push(Problem::new(Degraded, Cause::Unassigned, message));
    } else if ownership.unowned_for > Some(ownership.unowned_threshold) {
        let message = format!(
            "{subject}: partitions {:?} are unassigned",
            ownership.unowned()
        );
        found.push(Problem::new(Degraded, Cause::Unassigned, message));
    }
    found
}

/// Reports partitions that are leased to a process that is gone. Only that process's successor becomes unready.
fn orphan_reason(ownership: &Ownership) -> Option<Problem> {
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
    Some(Problem::new(Degraded, cause, message))
}

#[cfg(test)]
mod tests;
