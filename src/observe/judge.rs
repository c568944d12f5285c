//! Evaluates the health rules as pure functions of status snapshots.

use std::time::Duration;

use crate::{Instances, LaneState, Ownership, Standing};

use super::{Grade, Health, HealthContext, HealthData, PartitionStatus, Reason, Rule, Silence};

/// How long a gap keeps a partition degraded.
const GAP_SHOWS: Duration = Duration::from_mins(10);

/// Whether a rule applies to a partition.
type Applies = fn(&PartitionStatus) -> bool;

/// The per-partition rules, in priority order.
const OF_PARTITIONS: [(Rule, Applies); 16] = [
    (Rule::ConnectionDown, |p| p.state == LaneState::Disconnected),
    (Rule::Refused, |p| p.state == LaneState::Refused),
    (Rule::PositionAhead, |p| p.state == LaneState::Ahead),
    (Rule::ClaimsLapsed, |p| p.state == LaneState::Lapsed),
    (Rule::BlockedTooLong, blocked_too_long),
    (Rule::StoppedTooLong, stopped_too_long),
    (Rule::BehindTail, |p| {
        let limit = p.unhealthy_behind;
        is_read(p) && !limit.is_zero() && p.behind_for >= Some(limit)
    }),
    (Rule::Blocked, |p| {
        p.state == LaneState::Blocked && !blocked_too_long(p)
    }),
    (Rule::Stopped, |p| {
        p.state == LaneState::Stopped && !stopped_too_long(p)
    }),
    (Rule::Stalled, |p| past(p.handler_for, p.stalled_after)),
    (Rule::Lagging, |p| {
        let may_wait = is_read(p) || p.state == LaneState::Paused;
        may_wait && p.lag > Some(p.unhealthy_lag) && p.lag_entries != Some(0)
    }),
    (Rule::Gap, |p| {
        p.missing > 0 || p.since_gap.is_some_and(|t| t <= GAP_SHOWS)
    }),
    (Rule::PendingTooLong, |p| {
        let is_meant = p.state != LaneState::Paused;
        p.sample_is_fresh && is_meant && past(p.oldest_idle, p.degraded_pending)
    }),
    (Rule::DeliveredTooOften, |p| {
        let limit = Some(p.degraded_deliveries).filter(|n| *n > 0);
        p.sample_is_fresh && limit.is_some() && p.most_deliveries >= limit
    }),
    (Rule::CommitFailing, |p| p.commit_error.is_some()),
    (Rule::DeadLetters, |p| {
        p.degraded_dead_letters > 0 && p.parked_lately >= p.degraded_dead_letters
    }),
];

/// Returns whether `time` exceeds `limit`. A zero limit is disabled.
fn past(time: Option<Duration>, limit: Duration) -> bool {
    !limit.is_zero() && time > Some(limit)
}

fn is_read(p: &PartitionStatus) -> bool {
    matches!(p.state, LaneState::Running | LaneState::Starting)
}

fn blocked_too_long(p: &PartitionStatus) -> bool {
    p.state == LaneState::Blocked && p.in_state > p.unhealthy_block
}

fn stopped_too_long(p: &PartitionStatus) -> bool {
    let waits = p.lag_entries.is_some_and(|n| n > 0);
    p.state == LaneState::Stopped && p.escalates && waits && p.in_state > p.unhealthy_stopped
}

/// Returns the rules that match a partition. None match if it was stopped on request.
fn rules_of(p: &PartitionStatus) -> impl Iterator<Item = Rule> {
    let judged = OF_PARTITIONS.iter().filter(|_| !p.was_dismissed());
    judged
        .filter(|(_, applies)| applies(p))
        .map(|(rule, _)| *rule)
}

/// Evaluates the health of one partition, without I/O.
///
/// ```
/// use std::time::Duration;
/// use streamlane::{LaneState, PartitionStatus, Rule, Status, grade};
///
/// let mut partition = PartitionStatus::default();
/// partition.state = LaneState::Blocked;
/// partition.in_state = Duration::from_secs(301); // UnhealthyBlockSeconds is 300
/// let grade = grade(&partition);
/// assert_eq!((grade.status, grade.rule), (Status::Unhealthy, Rule::BlockedTooLong));
/// ```
pub fn grade(partition: &PartitionStatus) -> Grade {
    Grade::by(rules_of(partition).next().unwrap_or(Rule::Fine))
}

/// Returns the consumers that have been idle for longer than `DegradedSilenceSeconds`.
///
/// A consumer is idle if each of its partitions in the slice is running, is caught up according to
/// a fresh sample, and has not advanced for that long. Performs no I/O.
pub fn find_silent(partitions: &[PartitionStatus]) -> Vec<Silence> {
    let mut found: Vec<(Silence, bool)> = Vec::new();
    for p in partitions {
        if p.was_dismissed() || p.partition == PartitionStatus::RETRIES {
            continue;
        }
        let limit = p.degraded_silence;
        let still = p.position_unchanged.unwrap_or_default();
        let at_its_end = p.sample_is_fresh && p.tail.is_some() && p.behind_for.is_none();
        let here = p.state == LaneState::Running && at_its_end;
        let is_silent = here && past(Some(still), limit);
        let known = found
            .iter_mut()
            .find(|(s, _)| s.topic == p.topic && s.consumer == p.consumer);
        if let Some((silence, all)) = known {
            silence.lasts = silence.lasts.min(still);
            *all &= is_silent;
            continue;
        }
        let silence = Silence {
            topic: p.topic.clone(),
            consumer: p.consumer.clone(),
            lasts: still,
            limit,
        };
        found.push((silence, is_silent));
    }
    let silent = found.into_iter().filter(|(_, all)| *all);
    silent.map(|(silence, _)| silence).collect()
}

/// Evaluates the health of a process, without I/O.
///
/// The highest-priority matching [rule](Rule) determines the status, which is never better than the
/// worst [`grade`] of a partition. Partitions that were stopped on request are ignored.
pub fn evaluate(partitions: &[PartitionStatus], context: &HealthContext) -> Health {
    let judged = partitions.iter().filter(|p| !p.was_dismissed());
    let judged: Vec<&PartitionStatus> = judged.collect();
    let silent = find_silent(partitions);
    let mut reasons = Vec::new();
    let mut add = |rule, subject: String, what: String| {
        reasons.push(Reason {
            rule,
            subject,
            what,
        });
    };
    if let Some(why) = &context.down {
        add(Rule::ConnectionDown, String::new(), why.clone());
    }
    for p in &judged {
        for rule in rules_of(p) {
            add(rule, p.to_string(), told(rule, p));
        }
    }
    for o in &context.ownership {
        for (rule, what) in divided(o) {
            add(rule, format!("{}/{}", o.topic, o.consumer), what);
        }
    }
    for (rule, what) in together(&judged, context) {
        add(rule, String::new(), what);
    }
    for (topic, error) in &context.publish_failures {
        add(
            Rule::PublishFailing,
            topic.clone(),
            format!("publishing to {topic} is failing: {error}"),
        );
    }
    for s in &silent {
        let of = format!("{}/{}", s.topic, s.consumer);
        let (lasts, limit) = (s.lasts.as_secs_f64(), s.limit.as_secs());
        let what = format!(
            "{of} has received no messages for {lasts:.1} s; DegradedSilenceSeconds is \
             {limit}"
        );
        add(Rule::Silent, of, what);
    }
    reasons.sort_by_key(|r| r.rule);
    let rule = reasons.first().map_or(Rule::Fine, |r| r.rule);
    let mut deaths = context.deaths.clone();
    if context.down.is_none() {
        let frozen = reasons.iter().filter(|r| r.rule == Rule::BehindTail);
        deaths.extend(frozen.map(|r| r.what.clone()));
    }
    Health {
        status: rule.status(),
        rule,
        description: describe(&reasons),
        deaths,
        data: data(&judged, context, &reasons),
        reasons,
    }
}

/// Summarizes the reasons with one clause per rule.
fn describe(reasons: &[Reason]) -> String {
    let by_rule = reasons.chunk_by(|a, b| a.rule == b.rule);
    let sentences: Vec<String> = by_rule
        .map(|those| match those {
            [first] => first.what.clone(),
            [first, others @ ..] => format!("{} (and {} more)", first.what, others.len()),
            [] => String::new(),
        })
        .collect();
    sentences.join("; ")
}

/// Describes why a rule matches a partition.
fn told(rule: Rule, p: &PartitionStatus) -> String {
    let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
    let in_state = |what: &str| {
        let why = Some(&p.reason).filter(|why| !why.is_empty());
        let why = why.map_or(String::new(), |why| format!(": {why}"));
        format!("{p} {what} for {}{why}", seconds(p.in_state))
    };
    match rule {
        Rule::ConnectionDown => in_state("has been disconnected"),
        Rule::Refused => in_state("could not be read"),
        Rule::PositionAhead => in_state("has had a position beyond the end of its stream"),
        Rule::ClaimsLapsed => in_state("has been without a valid lease"),
        Rule::BlockedTooLong => {
            let limit = p.unhealthy_block.as_secs();
            let blocked = in_state("has been blocked");
            format!("{blocked}; UnhealthyBlockSeconds is {limit}")
        }
        Rule::StoppedTooLong => format!(
            "{p} was stopped by an ownership conflict {} ago and is {} entries behind, past \
             UnhealthyStoppedSeconds of {}: {}",
            seconds(p.in_state),
            p.lag_entries.unwrap_or_default(),
            p.unhealthy_stopped.as_secs(),
            p.reason,
        ),
        Rule::BehindTail => format!(
            "{p} has been behind the tail for {} without progress, past \
             UnhealthyBehindSeconds of {}: position {}, tail {}",
            seconds(p.behind_for.unwrap_or_default()),
            p.unhealthy_behind.as_secs(),
            p.position.id,
            p.tail.unwrap_or_default(),
        ),
        Rule::Blocked => in_state("has been blocked"),
        Rule::Stopped => in_state("has been stopped"),
        Rule::Stalled => format!(
            "{p}: the handler has not returned for {}; StalledSeconds is {}",
            seconds(p.handler_for.unwrap_or_default()),
            p.stalled_after.as_secs()
        ),
        Rule::Lagging => {
            let many = p.lag_entries.map_or_else(
                || "an unknown number of messages".into(),
                |n| format!("{n} messages"),
            );
            format!(
                "{p}: {many} waiting, the oldest for up to {}; UnhealthyLagMs is {}",
                seconds(p.lag.unwrap_or_default()),
                p.unhealthy_lag.as_millis()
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
        Rule::PendingTooLong => format!(
            "{p}: a pending message has been idle for {}; DegradedPendingSeconds is {}",
            seconds(p.oldest_idle.unwrap_or_default()),
            p.degraded_pending.as_secs()
        ),
        Rule::DeliveredTooOften => format!(
            "{p}: a pending message was delivered {} times; DegradedDeliveries is {}",
            p.most_deliveries.unwrap_or_default(),
            p.degraded_deliveries
        ),
        Rule::CommitFailing => format!(
            "{p}: cannot commit the position: {}",
            p.commit_error.as_deref().unwrap_or_default()
        ),
        Rule::DeadLetters => format!(
            "{p}: {} messages became dead letters within 10 minutes; DegradedDeadLetters is {}",
            p.parked_lately, p.degraded_dead_letters
        ),
        _ => p.to_string(), // not a per-partition rule
    }
}

/// Evaluates the process-wide rules.
fn together(judged: &[&PartitionStatus], context: &HealthContext) -> Vec<(Rule, String)> {
    let mut found = Vec::new();
    let HealthContext {
        consumers,
        consumers_started,
        ..
    } = *context;
    if consumers > 0 && consumers_started == 0 {
        let what = format!("all {consumers} consumers were stopped");
        found.push((Rule::NoConsumerStarted, what));
    }
    // Every instance has a retry lane, so it does not count as a running partition.
    let mut partitions = judged.iter();
    let first = partitions.find(|p| p.partition != PartitionStatus::RETRIES);
    let is_stopped = |p: &&&PartitionStatus| p.state == LaneState::Stopped;
    if let Some(first) = first.filter(is_stopped)
        && partitions.all(|p| is_stopped(&p) || p.partition == PartitionStatus::RETRIES)
    {
        let what = format!("all partitions are stopped; {}", told(Rule::Stopped, first));
        found.push((Rule::AllPartitionsStopped, what));
    }
    let reads = |p: &&PartitionStatus| {
        matches!(
            p.state,
            LaneState::Running | LaneState::Paused | LaneState::Blocked
        )
    };
    let starts = |p: &&PartitionStatus| p.state == LaneState::Starting;
    if judged.iter().any(starts) && !judged.iter().any(reads) {
        let what = "no partition has completed its first read".to_owned();
        found.push((Rule::NotReadingYet, what));
    }
    found
}

/// Evaluates the partition assignment rules.
fn divided(o: &Ownership) -> Vec<(Rule, String)> {
    let of = format!("{}/{}", o.topic, o.consumer);
    let mut found = Vec::new();
    match o.standing {
        Standing::Superseded => {
            let me = o.me.as_ref().map_or("(unknown)", |me| &*me.pod);
            let what = format!("{of}: superseded by a newer process with pod name {me}");
            found.push((Rule::Superseded, what));
        }
        Standing::Lapsed => {
            let what = format!("{of}: the leases were not renewed in time");
            found.push((Rule::ClaimsLapsed, what));
        }
        Standing::Joining
            if o.me.is_some() && o.members.is_empty() && o.mode == Instances::Lease =>
        {
            let what = format!("{of}: waiting for the first lease renewal");
            found.push((Rule::NotReadingYet, what));
        }
        Standing::Holding => found.extend(orphan_reason(o)),
        Standing::Joining => {}
    }
    if o.unowned_for > Some(o.unowned_alarm) {
        let what = format!("{of}: partitions {:?} are unassigned", o.unowned());
        found.push((Rule::Unowned, what));
    }
    if let Some((p, by)) = o.contested.first() {
        let what = format!("{of}: ownership conflict with {by} on partition {p}");
        found.push((Rule::Contested, what));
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
        Rule::NotReadingYet
    } else {
        Rule::Unowned
    };
    let what = format!(
        "{}/{}: partitions {orphaned:?} are not read until the leases of a previous process of {owner} expire",
        o.topic, o.consumer
    );
    Some((rule, what))
}

fn data(judged: &[&PartitionStatus], context: &HealthContext, reasons: &[Reason]) -> HealthData {
    let many = |state| judged.iter().filter(|p| p.state == state).count();
    let of = |rule| reasons.iter().find(move |r: &&Reason| r.rule == rule);
    let known = judged.iter().filter(|p| p.lag.is_some());
    let worst = known.max_by_key(|p| p.lag);
    let behind = of(Rule::BehindTail);
    let behind = behind.and_then(|r| judged.iter().find(|p| p.to_string() == r.subject));
    HealthData {
        consumers: context.consumers,
        consumers_started: context.consumers_started,
        partitions: judged.len(),
        partitions_blocked: many(LaneState::Blocked),
        partitions_stopped: many(LaneState::Stopped),
        partitions_starting: many(LaneState::Starting),
        partitions_behind: judged.iter().filter(|p| p.behind_for.is_some()).count(),
        worst_lag: worst.and_then(|p| Some((p.to_string(), p.lag?))),
        worst_lag_entries: worst.and_then(|p| p.lag_entries),
        connection: of(Rule::ConnectionDown).map(|r| r.what.clone()),
        behind: behind.and_then(|p| Some((p.to_string(), p.behind_for?))),
        ownership_degraded: of(Rule::Unowned).or(of(Rule::Contested)).is_some(),
        silent: of(Rule::Silent).map(|r| r.subject.clone()),
    }
}

#[cfg(test)]
#[path = "judge_tests.rs"]
mod tests;
