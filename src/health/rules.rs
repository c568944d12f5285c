//! Evaluates the health rules as pure functions of status snapshots.

use std::{sync::Arc, time::Duration};

use super::{
    PartitionStatus,
    report::{Health, HealthContext, HealthData, Reason, Rule},
};
use crate::{
    assignment::{LeaseState, Ownership},
    config::FormattedDuration,
    metrics::LaneState,
    runtime::Escaped,
};

/// How long a gap, a missing payload or a failed start degrades health.
const EVENT_WINDOW: Duration = Duration::from_mins(10);

/// Whether a rule applies to a partition.
type Applies = fn(&PartitionStatus) -> bool;

/// The per-partition rules, in priority order.
const PARTITION_RULES: [(Rule, Applies); 19] = [
    (Rule::ConnectionDown, |p| p.state == LaneState::Disconnected),
    (Rule::Refused, |p| p.state == LaneState::Refused),
    (Rule::PositionAhead, |p| p.state == LaneState::Ahead),
    (Rule::LeaseExpired, |p| p.state == LaneState::LeaseExpired),
    (Rule::DeadLettersFull, |p| p.dead_letters_full),
    (Rule::BlockedTooLong, blocked_too_long),
    (Rule::BehindTail, |p| {
        let limit = p.thresholds.unhealthy_behind;
        is_reading(p) && !limit.is_zero() && p.behind_for >= Some(limit)
    }),
    (Rule::Blocked, |p| {
        p.state == LaneState::Blocked && !blocked_too_long(p)
    }),
    (Rule::Stopped, |p| p.state == LaneState::Stopped),
    (Rule::Stalled, is_stalled),
    (Rule::Paused, |p| {
        p.state == LaneState::Paused && !p.reason.is_empty()
    }),
    (Rule::Lagging, |p| {
        let may_wait = is_reading(p) || p.state == LaneState::Paused;
        may_wait && p.lag > Some(p.thresholds.degraded_lag) && p.lag_entries != Some(0)
    }),
    (Rule::Gap, |p| {
        p.missing > 0 || p.since_gap.is_some_and(|t| t <= EVENT_WINDOW)
    }),
    (Rule::PayloadMissing, |p| {
        p.since_payload_missing.is_some_and(|t| t <= EVENT_WINDOW)
    }),
    (Rule::PendingTooLong, |p| {
        let is_active = p.state != LaneState::Paused;
        p.sample_is_fresh && is_active && exceeds(p.oldest_idle, p.thresholds.degraded_pending)
    }),
    (Rule::DeliveredTooOften, |p| {
        let limit = p.thresholds.degraded_deliveries;
        p.sample_is_fresh && limit > 0 && p.max_deliveries >= Some(limit)
    }),
    (Rule::CommitFailing, |p| p.commit_error.is_some()),
    (Rule::DeadLetters, |p| {
        let limit = p.thresholds.degraded_dead_letters;
        limit > 0 && p.recent_dead_letters >= limit
    }),
    (Rule::DeadLettersHalfFull, |p| {
        let limit = p.thresholds.degraded_stored_dead_letters;
        limit > 0 && p.dead_letters >= Some(limit)
    }),
];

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

fn blocked_too_long(p: &PartitionStatus) -> bool {
    p.state == LaneState::Blocked && p.in_state > p.thresholds.unhealthy_blocked
}

/// Returns the rules that match a partition. None match if it was stopped on request.
fn matching_rules(p: &PartitionStatus) -> impl Iterator<Item = Rule> {
    let active = PARTITION_RULES
        .iter()
        .filter(|_| !p.was_stopped_on_request());
    active
        .filter(|(_, applies)| applies(p))
        .map(|(rule, _)| *rule)
}

/// Returns the highest-priority rule that matches one partition, without I/O.
///
/// ```
/// use std::time::Duration;
/// use streamlane::consumer::LaneState;
/// use streamlane::health::{PartitionStatus, Rule, Status, evaluate_partition};
///
/// let mut partition = PartitionStatus::default();
/// partition.state = LaneState::Blocked;
/// partition.in_state = Duration::from_secs(301); // unhealthy_blocked is 5 minutes
/// let rule = evaluate_partition(&partition);
/// assert_eq!((rule.status(), rule), (Status::Unhealthy, Rule::BlockedTooLong));
/// ```
pub fn evaluate_partition(partition: &PartitionStatus) -> Rule {
    matching_rules(partition).next().unwrap_or(Rule::Healthy)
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
/// The highest-priority matching [rule](Rule) determines the status, which is never better than the
/// worst [`evaluate_partition`] of a partition. Partitions that were stopped on request are ignored.
pub fn evaluate(partitions: &[PartitionStatus], context: &HealthContext) -> Health {
    let active = partitions.iter().filter(|p| !p.was_stopped_on_request());
    let active: Vec<&PartitionStatus> = active.collect();
    let idle = find_idle(partitions);
    let mut reasons = Vec::new();
    let mut add = |rule, subject: String, message: String| {
        reasons.push(Reason {
            rule,
            subject,
            message: Escaped(message).to_string(),
        });
    };
    for (rule, reason) in [
        (Rule::ConnectionDown, &context.connection_error),
        (Rule::MultiplePrimaries, &context.primary_conflict),
        (Rule::SentinelsDown, &context.sentinel_error),
    ] {
        if let Some(reason) = reason {
            add(rule, String::new(), reason.clone());
        }
    }
    for p in &active {
        for rule in matching_rules(p) {
            add(rule, p.to_string(), describe_match(rule, p));
        }
    }
    for o in &context.ownership {
        for (rule, message) in assignment_problems(o) {
            add(rule, format!("{}/{}", o.topic, o.consumer), message);
        }
    }
    for (rule, message) in process_problems(&active, context) {
        add(rule, String::new(), message);
    }
    for name in &context.starting {
        add(Rule::Starting, name.clone(), format!("{name} is starting"));
    }
    for (name, error, age) in &context.failed_starts {
        let message = format!("{name} failed to start: {error}");
        if context.consumers_started == 0 {
            add(Rule::NoConsumerStarted, name.clone(), message);
        } else if *age <= EVENT_WINDOW {
            add(Rule::StartFailed, name.clone(), message);
        }
    }
    for (topic, error) in &context.publish_failures {
        let message = format!("publishing to {topic} is failing: {error}");
        add(Rule::PublishFailing, topic.clone(), message);
    }
    for (backlog, has_rejected) in context.backlogs.iter().filter(|(b, _)| b.is_high()) {
        let rule = if *has_rejected {
            Rule::TopicFull
        } else {
            Rule::BacklogHigh
        };
        add(
            rule,
            format!("{}[{}]", backlog.topic, backlog.partition),
            backlog.to_string(),
        );
    }
    for (topic, loss) in &context.lost_tails {
        add(Rule::TailLost, topic.clone(), loss.clone());
    }
    for s in &idle {
        let subject = format!("{}/{}", s.topic, s.consumer);
        let (idle_for, limit) = (s.idle_for.as_secs_f64(), FormattedDuration(s.limit));
        let message = format!(
            "{subject} has received no messages for {idle_for:.1} s; degraded_silence is \
             {limit}"
        );
        add(Rule::Idle, subject, message);
    }
    reasons.sort_by_key(|r| r.rule);
    let rule = reasons.first().map_or(Rule::Healthy, |r| r.rule);
    let failures = context.liveness_failures.iter();
    let mut liveness_failures: Vec<_> = failures.map(|f| Escaped(f).to_string()).collect();
    if !reasons.iter().any(|r| r.rule == Rule::ConnectionDown) {
        let behind = reasons.iter().filter(|r| r.rule == Rule::BehindTail);
        liveness_failures.extend(behind.map(|r| r.message.clone()));
    }
    Health {
        status: rule.status(),
        rule,
        description: describe(&reasons),
        liveness_failures,
        data: data(&active, context, &reasons),
        reasons,
    }
}

/// Summarizes the reasons with one clause per rule.
fn describe(reasons: &[Reason]) -> String {
    let by_rule = reasons.chunk_by(|a, b| a.rule == b.rule);
    let sentences = by_rule.map(|group| match group.len() - 1 {
        0 => group[0].message.clone(),
        others => format!("{} (and {others} more)", group[0].message),
    });
    sentences.collect::<Vec<_>>().join("; ")
}

/// Describes why a rule matches a partition.
fn describe_match(rule: Rule, p: &PartitionStatus) -> String {
    let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
    let in_state = |message: &str| {
        let reason = Some(&p.reason).filter(|reason| !reason.is_empty());
        let reason = reason.map_or(String::new(), |reason| format!(": {reason}"));
        format!("{p} {message} for {}{reason}", seconds(p.in_state))
    };
    match rule {
        Rule::ConnectionDown => in_state("has been disconnected"),
        Rule::Refused => in_state("could not be read"),
        Rule::PositionAhead => in_state("has had a position beyond the end of its stream"),
        Rule::LeaseExpired => in_state("has been without a valid lease"),
        Rule::BlockedTooLong => {
            let limit = FormattedDuration(p.thresholds.unhealthy_blocked);
            let blocked = in_state("has been blocked");
            format!("{blocked}; unhealthy_blocked is {limit}")
        }
        Rule::BehindTail => format!(
            "{p} has been behind the tail for {} without progress, past \
             unhealthy_behind of {}: position {}, tail {}",
            seconds(p.behind_for.unwrap_or_default()),
            FormattedDuration(p.thresholds.unhealthy_behind),
            p.position.id,
            p.tail.unwrap_or_default(),
        ),
        Rule::Blocked | Rule::DeadLettersFull => in_state("has been blocked"),
        Rule::Stopped => in_state("has been stopped"),
        Rule::Stalled => format!(
            "{p}: the handler has not returned for {}; degraded_stalled is {}",
            seconds(p.handler_elapsed.unwrap_or_default()),
            FormattedDuration(p.thresholds.degraded_stalled)
        ),
        Rule::Paused => format!("{p} was {}", p.reason),
        Rule::Lagging => {
            let count = p.lag_entries.map_or_else(
                || "an unknown number of messages".into(),
                |n| format!("{n} messages"),
            );
            format!(
                "{p}: {count} waiting, the oldest for up to {}; degraded_lag is {}",
                seconds(p.lag.unwrap_or_default()),
                FormattedDuration(p.thresholds.degraded_lag)
            )
        }
        Rule::Gap if p.missing > 0 => format!(
            "{p}: {} unread messages were trimmed; {} others are known to be lost since start",
            p.missing, p.lost
        ),
        Rule::Gap => format!(
            "{p} found a gap {} ago: {} messages are known to be lost since start, in {} gaps",
            seconds(p.since_gap.unwrap_or_default()),
            p.lost,
            p.gaps,
        ),
        Rule::PayloadMissing => format!(
            "{p}: an external payload was missing {} ago; check claim_check_ttl and maxmemory-policy",
            seconds(p.since_payload_missing.unwrap_or_default())
        ),
        Rule::PendingTooLong => format!(
            "{p}: a pending message has been idle for {}; the limit is {}",
            seconds(p.oldest_idle.unwrap_or_default()),
            FormattedDuration(p.thresholds.degraded_pending)
        ),
        Rule::DeliveredTooOften => format!(
            "{p}: a pending message was delivered {} times; the limit is {}",
            p.max_deliveries.unwrap_or_default(),
            p.thresholds.degraded_deliveries
        ),
        Rule::CommitFailing => format!(
            "{p}: cannot commit the position: {}",
            p.commit_error.as_deref().unwrap_or_default()
        ),
        Rule::DeadLetters => format!(
            "{p}: {} messages became dead letters within 10 minutes; the limit is {}",
            p.recent_dead_letters, p.thresholds.degraded_dead_letters
        ),
        Rule::DeadLettersHalfFull => format!(
            "{}/{} has {} dead letters and blocks at dead_letters_max_len; replay and delete them",
            p.topic,
            p.consumer,
            p.dead_letters.unwrap_or_default()
        ),
        _ => p.to_string(), // not a per-partition rule
    }
}

/// Evaluates the process-wide rules.
fn process_problems(active: &[&PartitionStatus], context: &HealthContext) -> Vec<(Rule, String)> {
    let mut found = Vec::new();
    let consumers = context.consumers;
    if consumers > 0 && context.consumers_started == 0 {
        let message = format!("all {consumers} consumers were stopped");
        found.push((Rule::NoConsumerStarted, message));
    }
    // Every instance has a retry lane, so it does not count as a running partition.
    let mut partitions = active.iter();
    let first = partitions.find(|p| p.partition != PartitionStatus::RETRIES);
    let is_stopped = |p: &&&PartitionStatus| p.state == LaneState::Stopped;
    if let Some(first) = first.filter(is_stopped)
        && partitions.all(|p| is_stopped(&p) || p.partition == PartitionStatus::RETRIES)
    {
        let message = format!(
            "all partitions are stopped; {}",
            describe_match(Rule::Stopped, first)
        );
        found.push((Rule::AllPartitionsStopped, message));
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
        found.push((Rule::Starting, message));
    }
    found
}

/// Evaluates the partition assignment rules.
fn assignment_problems(o: &Ownership) -> Vec<(Rule, String)> {
    let subject = format!("{}/{}", o.topic, o.consumer);
    let mut found = Vec::new();
    match o.lease_state {
        LeaseState::Superseded => {
            let me = o.me.as_ref().map_or("(unknown)", |me| &*me.pod);
            let message =
                format!("{subject}: superseded by a newer process with instance name {me}");
            found.push((Rule::Superseded, message));
        }
        LeaseState::LeaseExpired => {
            let message = format!("{subject}: the leases were not renewed in time");
            found.push((Rule::LeaseExpired, message));
        }
        LeaseState::Joining if o.me.is_some() && o.members.is_empty() => {
            let message = format!("{subject}: waiting for the first lease renewal");
            found.push((Rule::Starting, message));
        }
        LeaseState::Held => found.extend(orphan_reason(o)),
        LeaseState::Joining => {}
    }
    if o.unowned_for > Some(o.unowned_threshold) {
        let message = format!("{subject}: partitions {:?} are unassigned", o.unowned());
        found.push((Rule::Unassigned, message));
    }
    found
}

/// Reports partitions that are leased to a process that is gone. Only that process's successor becomes unready.
fn orphan_reason(o: &Ownership) -> Option<(Rule, String)> {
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
    let rule = if predecessor.is_some() && o.owned.is_empty() {
        Rule::Starting
    } else {
        Rule::Unassigned
    };
    let message = format!(
        "{}/{}: partitions {orphaned:?} are not read until the leases of a previous process of {owner} expire",
        o.topic, o.consumer
    );
    Some((rule, message))
}

fn data(active: &[&PartitionStatus], context: &HealthContext, reasons: &[Reason]) -> HealthData {
    let count = |state| active.iter().filter(|p| p.state == state).count();
    let first_match = |rule| reasons.iter().find(move |r: &&Reason| r.rule == rule);
    let known = active.iter().filter(|p| p.lag.is_some());
    let worst = known.max_by_key(|p| p.lag);
    let behind = first_match(Rule::BehindTail);
    let behind = behind.and_then(|r| active.iter().find(|p| p.to_string() == r.subject));
    HealthData {
        consumers: context.consumers,
        consumers_started: context.consumers_started,
        partitions: active.len(),
        partitions_blocked: count(LaneState::Blocked),
        partitions_stopped: count(LaneState::Stopped),
        partitions_starting: count(LaneState::Starting),
        partitions_behind: active.iter().filter(|p| p.behind_for.is_some()).count(),
        worst_lag: worst.and_then(|p| Some((p.to_string(), p.lag?))),
        worst_lag_entries: worst.and_then(|p| p.lag_entries),
        connection: first_match(Rule::ConnectionDown).map(|r| r.message.clone()),
        behind: behind.and_then(|p| Some((p.to_string(), p.behind_for?))),
        ownership_degraded: first_match(Rule::Unassigned).is_some(),
        idle_consumer: first_match(Rule::Idle).map(|r| r.subject.clone()),
    }
}

#[cfg(test)]
mod tests;
