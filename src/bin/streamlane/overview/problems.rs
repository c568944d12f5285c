//! Finds the problems of a topic and its consumers, each with its cause and a command that helps.

use std::{collections::BTreeMap, fmt::Display, time::SystemTime};

use streamlane::{
    StreamId,
    admin::consumers::{
        ConsumerKind, ConsumerProgress, LaneReport, PartitionProgress, ProgressState,
    },
};

use super::TopicStatus;
use crate::{
    args::quote,
    output::format::{format_duration, with_commas},
};

/// Fewer waiting retries are normal.
const MANY_RETRIES: u64 = 10;
/// The kind of a problem that is a failed query of this tool.
const FAILED_QUERY: &str = "query failed";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Severity {
    /// Messages are not processed or accepted until an operator acts.
    Error,
    Warning,
}

/// A problem of a topic, or of one consumer.
#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub(crate) severity: Severity,
    pub(crate) topic: String,
    pub(crate) consumer: Option<String>,
    /// The affected partitions, or empty if all are affected. `cause` and `command` apply to the first.
    pub(crate) partitions: Vec<u32>,
    /// A partition state, or another short name.
    pub(crate) kind: &'static str,
    /// Contains stored text, which is not escaped.
    pub(crate) cause: String,
    /// Fixes the problem or, if no command can, shows more about it. Quoted for a shell.
    pub(crate) command: String,
}

impl Problem {
    /// `command` is a template for [`command_line`].
    fn new(
        (topic, consumer): (&str, Option<&str>),
        (severity, kind): (Severity, &'static str),
        cause: String,
        command: &str,
    ) -> Self {
        Self {
            severity,
            topic: topic.into(),
            consumer: consumer.map(String::from),
            partitions: Vec::new(),
            kind,
            cause,
            command: command_line(command, topic, consumer.unwrap_or_default()),
        }
    }

    pub(super) fn unreadable(topic: &str, consumer: Option<&str>, error: &dyn Display) -> Self {
        Self::new(
            (topic, consumer),
            (Severity::Error, FAILED_QUERY),
            error.to_string(),
            "doctor {T}",
        )
    }

    pub(crate) fn is_failed_query(&self) -> bool {
        self.kind == FAILED_QUERY
    }

    /// Returns a string such as `orders[0,3] / billing`.
    pub(crate) fn subject(&self) -> String {
        const MAX_LISTED: usize = 8;
        let listed: Vec<_> = self
            .partitions
            .iter()
            .take(MAX_LISTED)
            .map(u32::to_string)
            .collect();
        let partitions = match self.partitions.len() {
            0 => String::new(),
            1..=MAX_LISTED => format!("[{}]", listed.join(",")),
            n => format!("[{} and {} more]", listed.join(","), n - MAX_LISTED),
        };
        let consumer = self.consumer.as_ref().map(|name| format!(" / {name}"));
        format!("{}{partitions}{}", self.topic, consumer.unwrap_or_default())
    }
}

/// Builds a shell command from a subcommand with the placeholders `{T}` and `{C}`. Options must come last.
pub(crate) fn command_line(template: &str, topic: &str, consumer: &str) -> String {
    let word = |word| match word {
        "{T}" => quote(topic),
        "{C}" => quote(consumer),
        _ => word.to_owned(),
    };
    let mut words: Vec<_> = template.split(' ').collect();
    // A name must not be read as an option.
    if let Some(names) = words.iter().position(|word| *word == "{T}")
        && (topic.starts_with('-') || consumer.starts_with('-'))
    {
        let options = words.iter().position(|word| word.starts_with("--"));
        let count = options.unwrap_or(words.len()) - names;
        words.insert(names, "--");
        words[names..].rotate_left(count + 1);
    }
    let words: Vec<_> = words.into_iter().map(word).collect();
    format!("streamlane {}", words.join(" "))
}

pub(super) fn find(topic: &TopicStatus) -> Vec<Problem> {
    let mut problems = Vec::from_iter(backlog_problem(topic));
    if let Some(late) = topic.consumers.iter().find_map(|c| c.overdue) {
        let cause = format!(
            "delayed messages overdue by {}; they need a running publisher or consumer, and room in the backlog",
            format_duration(late)
        );
        problems.push(Problem::new(
            (&topic.name, None),
            (Severity::Error, "overdue"),
            cause,
            "delayed list {T}",
        ));
    }
    for consumer in &topic.consumers {
        problems.extend(partition_problems(consumer));
        problems.extend(consumer_problems(consumer));
    }
    problems
}

fn backlog_problem(topic: &TopicStatus) -> Option<Problem> {
    let mut high: Vec<_> = topic.backlogs.iter().filter(|b| b.is_high()).collect();
    high.sort_by_key(|b| std::cmp::Reverse(b.percent));
    let (worst, limits) = (high.first()?, topic.description.as_ref()?.limits);
    let (class, effect) = if worst.is_full() {
        ((Severity::Error, "full"), ", so publishes are rejected")
    } else {
        ((Severity::Warning, "almost full"), "")
    };
    let slowest = match &worst.slowest[..] {
        [] => "no consumer stores its progress; start one".into(),
        names => format!(
            "the slowest consumer is {}; let it catch up",
            names.join(", ")
        ),
    };
    let partitions = high.iter().map(|b| b.partition).collect();
    if let Some(used) = worst
        .memory_percent
        .filter(|_| worst.percent < 100 && worst.is_low_on_memory())
    {
        let cause =
            format!("the server uses {used}% of maxmemory{effect}; {slowest}, or raise maxmemory");
        return Some(Problem {
            partitions,
            ..Problem::new((&topic.name, None), class, cause, "doctor")
        });
    }
    let cause = format!(
        "the backlog is {}% full{effect}; {slowest}, or raise the limit",
        worst.percent
    );
    let option = if worst.messages.saturating_mul(100) / limits.max_backlog.max(1) >= worst.percent
    {
        format!(
            "--max-backlog {}",
            worst.messages.max(limits.max_backlog).saturating_mul(2)
        )
    } else {
        format!(
            "--max-backlog-bytes {}",
            worst.bytes.max(limits.max_backlog_bytes).saturating_mul(2)
        )
    };
    Some(Problem {
        partitions,
        ..Problem::new(
            (&topic.name, None),
            class,
            cause,
            &format!("topics alter {{T}} {option}"),
        )
    })
}

/// Returns one problem for each state that partitions or their lanes are in.
fn partition_problems(c: &ConsumerProgress) -> impl Iterator<Item = Problem> {
    let mut by_state = BTreeMap::<_, Vec<_>>::new();
    for p in &c.partitions {
        // A more severe state must not hide what the lanes report, or a pause.
        let lanes = p.lanes.iter().filter(|lane| !lane.is_stale);
        let others = lanes
            .filter_map(|lane| lane.state)
            .chain(p.paused.map(|_| ProgressState::Paused));
        let mut states: Vec<_> = others.chain([p.state]).collect();
        states.sort();
        states.dedup();
        for state in states {
            by_state.entry(state).or_default().push(p);
        }
    }
    by_state.into_iter().filter_map(|(state, partitions)| {
        let (cause, command) = explain(c, partitions[0], state)?;
        Some(Problem {
            partitions: partitions.iter().map(|p| p.partition).collect(),
            ..Problem::new(
                (&c.topic, Some(&c.consumer)),
                class_of(state),
                cause,
                &command,
            )
        })
    })
}

fn class_of(state: ProgressState) -> (Severity, &'static str) {
    let severity = if state.needs_attention() {
        Severity::Error
    } else {
        Severity::Warning
    };
    (severity, state.as_str())
}

/// Returns the cause of a state and a command, or `None` if the state is not a problem.
fn explain(
    c: &ConsumerProgress,
    p: &PartitionProgress,
    state: ProgressState,
) -> Option<(String, String)> {
    let lane = p.lanes.iter().find(|lane| lane.state == Some(state));
    let since = lane.map_or(String::new(), |lane| {
        format!(" for {} on {}", age(c, lane.since), lane.member)
    });
    let reason = lane.map_or("", |lane| &lane.reason);
    let error = lane
        .and_then(|lane| last_error(c, lane.last_error.as_ref()))
        .unwrap_or_default();
    let (partition, is_queue) = (p.partition, c.kind == ConsumerKind::Group);
    // The reason of a blocked or stopped lane names the failing message.
    let failing = reason
        .split_once("message ")
        .and_then(|(_, rest)| rest.split([':', ' ']).next());
    let failing = failing.and_then(|id| id.parse::<StreamId>().ok());
    let show = failing
        .or(lane.and_then(|lane| lane.held_by))
        .or(p.oldest)
        .map_or("status {T} {C} --watch".into(), |id| {
            format!("tail {{T}} --partition {partition} --id {id}")
        });
    Some(match state {
        ProgressState::Ahead => (
            "the position is beyond the end of the stream, so nothing is read; reset it".into(),
            format!("reset {{T}} {{C}} --partition {partition} --to start --force"),
        ),
        ProgressState::Gap => (
            "unread messages were trimmed or deleted; make the topic keep them in future".into(),
            "topics alter {T} --when-full reject".into(),
        ),
        ProgressState::Unassigned if c.members.is_empty() => (
            format!("no instance is running{}; start one, or delete the consumer if it is no longer used", last_report(c, p)),
            "consumers delete {T} {C} --dry-run".into(),
        ),
        ProgressState::Unassigned => (
            "no live instance owns the partition; if that lasts longer than a lease, check the assignment settings".into(),
            "status {T} {C} --watch".into(),
        ),
        ProgressState::Stale => (
            format!("the instance has crashed or cannot reach Redis{}; restart it, or wait for its lease to expire", last_report(c, p)),
            "status {T} {C} --watch".into(),
        ),
        ProgressState::Stopped => (format!("not read{since}: {reason}; fix the cause and restart the instance"), show),
        ProgressState::Unreadable => (format!("cannot read{since}: {reason}"), "doctor {T}".into()),
        // A reset skips only this message if no older one is unprocessed.
        ProgressState::Blocked => match failing {
            Some(id) if !is_queue && p.oldest == failing => (
                format!("retrying{since}: {reason}; fix the cause, or skip the message permanently"),
                format!("reset {{T}} {{C}} --partition {partition} --to {id} --force"),
            ),
            Some(_) => (format!("retrying{since}: {reason}; fix the cause"), show),
            None if reason.contains("retries") => (format!("waiting{since}: {reason}"), "retries list {T} {C}".into()),
            None => (format!("waiting{since}: {reason}"), "dead-letters list {T} {C}".into()),
        },
        ProgressState::Stalled => (format!("a handler call has not returned{since}; restart the instance"), show),
        ProgressState::Paused => match p.paused {
            Some(at) if c.partitions.iter().all(|p| p.paused.is_some()) => {
                (format!("an operator paused the consumer {} ago", age(c, at)), "resume {T} {C}".into())
            }
            Some(at) => (
                format!("an operator paused the partition {} ago", age(c, at)),
                format!("resume {{T}} {{C}} --partition {partition}"),
            ),
            None => (format!("paused by the application{since}"), "status {T} {C} --watch".into()),
        },
        ProgressState::Failing if !reason.is_empty() => (format!("cannot commit{since}: {reason}"), "doctor {T}".into()),
        ProgressState::Failing => (format!("the handler has been failing{since}{error}"), match (c.retries, c.dead_letters) {
            (1.., _) if is_queue => "retries list {T} {C}".into(),
            (_, 1..) => "dead-letters list {T} {C}".into(),
            _ => show,
        }),
        ProgressState::RateLimited => (
            format!("messages have been waiting{since}; raise the consumer's rate_limit if it cannot keep up"),
            "status {T} {C} --watch".into(),
        ),
        ProgressState::Slow if lane?.held_by.is_some() => (
            format!("message {} has held the position{since}{error}", lane?.held_by?),
            show,
        ),
        ProgressState::Slow => match lane?.time_per_message {
            Some(time) => (
                format!("the handler has been busy{since}, at {} per message; speed it up, or add workers or partitions", format_duration(time)),
                "status {T} {C} --watch".into(),
            ),
            None => (format!("the handler has been busy{since}, and has not completed a message recently"), show),
        },
        _ => return None,
    })
}

/// Returns the problems that belong to no single partition.
fn consumer_problems(c: &ConsumerProgress) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |class, cause, command| {
        problems.push(Problem::new(
            (&c.topic, Some(&c.consumer)),
            class,
            cause,
            command,
        ));
    };
    let warning = |kind| (Severity::Warning, kind);
    let lanes = || {
        c.partitions
            .iter()
            .flat_map(|p| &p.lanes)
            .chain(&c.retry_lanes)
    };
    let error = last_error(c, super::last_error(lanes())).unwrap_or_default();
    if let Some(lane) = c.retry_lanes.first().filter(|lane| !lane.is_stale)
        && let Some(state) = lane.state.filter(|state| state.needs_attention())
    {
        let cause = format!(
            "the retry lane of {} has been {} for {}: {}",
            lane.member,
            state.as_str(),
            age(c, lane.since),
            lane.reason
        );
        add(class_of(state), cause, "pending {T} {C}");
    }
    if c.partitions.iter().all(|p| p.state != ProgressState::Stale) {
        for (member, at) in c
            .silent
            .iter()
            .filter(|(member, _)| c.members.contains(member))
        {
            let cause = format!(
                "{member} has not reported for {}; it has crashed or cannot reach Redis",
                age(c, *at)
            );
            add(warning("stale"), cause, "status {T} {C} --watch");
        }
    }
    if c.retries >= MANY_RETRIES && c.kind == ConsumerKind::Group {
        let cause = format!(
            "{} failed messages are waiting for a retry{error}",
            with_commas(c.retries)
        );
        add(warning("retries"), cause, "retries list {T} {C}");
    }
    let count =
        |of: fn(&LaneReport) -> u64, noun: &str| match lanes().map(of).fold(0, u64::saturating_add)
        {
            0 => None,
            1 => Some(format!("1 {noun} was")),
            n => Some(format!("{} {noun}s were", with_commas(n))),
        };
    if let Some(n) = count(|lane| lane.lost, "unread message") {
        let cause = format!("{n} trimmed or deleted");
        add(
            warning("lost"),
            cause,
            "topics alter {T} --when-full reject",
        );
    }
    if let Some(n) = count(|lane| lane.skipped, "failed message") {
        let cause =
            format!("{n} skipped{error}; fix the cause, and reprocess from an earlier time");
        add(warning("skipped"), cause, "reset {T} {C} --to 1h --dry-run");
    }
    let needs_replay = c.dead_letters > 0 && !c.is_fully_replayed;
    if let Some(n) = count(|lane| lane.dead_lettered, "message").filter(|_| needs_replay) {
        let cause = format!("{n} dead-lettered{error}; fix the cause, and replay the dead letters");
        add(
            warning("dead letters"),
            cause,
            "dead-letters replay {T} {C} --all --unreplayed",
        );
    }
    problems
}

fn age(c: &ConsumerProgress, time: SystemTime) -> String {
    format_duration(c.at.duration_since(time).unwrap_or_default())
}

/// Describes a handler error as a suffix of a sentence.
fn last_error(c: &ConsumerProgress, error: Option<&(SystemTime, String)>) -> Option<String> {
    let (at, error) = error?;
    Some(format!(" (last error, {} ago: {error})", age(c, *at)))
}

/// Describes the last report about a partition from an instance that no longer reports, as a suffix of a sentence.
/// The instance may have crashed or stopped gracefully.
fn last_report(c: &ConsumerProgress, p: &PartitionProgress) -> String {
    let is_owner = |(member, _): &&(_, _)| p.owner.as_ref().is_none_or(|owner| owner == member);
    let Some((member, at)) = c.silent.iter().find(is_owner) else {
        return String::new();
    };
    let lane = p.lanes.iter().find(|lane| lane.member == *member);
    let state = lane.and_then(|lane| Some(format!(": {} {}", lane.state?.as_str(), lane.reason)));
    let state = state.unwrap_or_default();
    format!(
        " (last report from {member}, {} ago{})",
        age(c, *at),
        state.trim_end()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_commands_are_quoted_and_never_options() {
        for (topic, consumer, expected) in [
            (
                "a.b",
                "it's {T}; rm",
                r"streamlane reset a.b 'it'\''s {T}; rm' --to end",
            ),
            ("t", "--yes", "streamlane reset --to end -- t --yes"),
        ] {
            assert_eq!(
                command_line("reset {T} {C} --to end", topic, consumer),
                expected
            );
        }
    }
}
