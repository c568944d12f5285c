//! `streamlane status`: prints problems, and the state of each partition.

use std::time::Duration;

use serde_json::{Value, json};
use streamlane::{
    __private::LaneReport,
    admin::consumers::{ConsumerKind, ConsumerProgress, PartitionProgress},
    health::Cause,
};

use crate::{
    args::{GlobalArgs, time::parse_duration},
    clock::{now, sleep},
    exit::{CliError, Result},
    output::{
        Output,
        format::{format_dead_letters, format_duration, format_id, format_time, with_commas},
        json,
        stderr::print_err,
        table::Table,
    },
    overview::{
        Overview, Problem, Severity, TopicStatus, Unassigned, format_memory, lag, lanes,
        last_error, live_members, total_lag,
    },
    suggestion::command_line,
};

/// Show problems, and the state, lag and owner of each partition
///
///   streamlane status
///   streamlane status orders
///   streamlane status orders billing --watch
///
/// Problems come first, each with its cause, its effects and suggested commands.
/// No suggestion can lose a message or repeat an effect. Reads from Redis, so the
/// consumer need not be running. A state is `ok` or one of these causes:
///
///   unreachable   the owner has no connection to the partition's server
///   refused       Redis rejects writes, a read, a commit or the handler's output
///   unassigned    no live instance owns the partition, or a topic has no consumer
///   conflict      another client keeps changing state that the handler reads
///   blocked       the partition waits for a failing or deferred message or batch
///   stopped       the error policy stopped it, or its position is invalid
///   stalled       a handler call or a delayed message is overdue
///   paused        an operator paused it
///   failing       many recent handler calls failed
///   lagging       messages wait longer than the consumer's degraded_lag
///   full          a backlog or the server's memory is at or near its limit
///   lost          unprocessed messages were deleted or skipped
///   dead_letters  dead letters need a replay, or are at their limit
///
/// `oldest age` is the age of the oldest unfinished message, counted from when it
/// was due. It includes retries and delayed messages. `backlog` is the
/// used share of the topic's limit. `skipped`, `dead` (dead-lettered) and `lost`
/// count from when the partition was assigned to its owner. Unless you name a
/// topic, a consumer with nothing to report takes one line.
///
/// Exits with status 1 for an unknown topic or an error, which is a problem that
/// keeps messages from being processed or published. `failing` is also an error,
/// and so is a timed-out handler call for a minute. Warnings exit with 0. Exits
/// with status 2 if a topic or consumer could not be read, after showing the others.
///
/// If a running consumer has a partition without an owner, a sample waits up to
/// 3 s for a new owner, so that a handover is not an error. An instance that has
/// not reported for about 5 s, as after a crash, is silent and not a member.
///
/// JSON output: one line per partition with "topic", "consumer", "partition",
/// "state", "since", "reason", "message_id", "last_error", "last_error_at",
/// "stale", "paused" (when an operator paused it), "paused_by_application",
/// "skipped", "dead_lettered", "lost", "lag" (null if unknown),
/// "lag_above" (a lower bound if counting stopped early), "pending" (queues
/// only), "oldest" (the oldest unprocessed ID), "oldest_age_ms",
/// "backlog_percent", "position", "tail", "length", "owner" (null, or "instance",
/// "pod" and "epoch"), "at" (server time), "problems" (each with "severity",
/// "cause", "subject", "summary", "effects" and "commands"). "members", "retries",
/// "dead_letters" (including replayed ones) and "unreplayed_dead_letters" (null if
/// unknown) apply to the whole consumer, and "overdue_ms" and "memory_percent" (or
/// null) to the whole topic.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Status {
    /// Topic name (default: all topics)
    topic: Option<String>,
    /// Consumer name (default: all consumers of the topic)
    consumer: Option<String>,

    /// Print a new sample at each interval, even after an error
    #[arg(long)]
    watch: bool,

    /// Interval between samples
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration, requires = "watch")]
    every: Duration,

    /// Exit after this many samples, with the status of the last one
    #[arg(long, value_name = "N", requires = "watch")]
    times: Option<u64>,
}

impl Status {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?.for_monitoring();
        let mut unassigned = Unassigned::default();
        let mut gather = || -> Result<Overview> {
            let mut overview =
                Overview::gather(&admin, self.topic.as_deref(), self.consumer.as_deref())?;
            overview.wait_for_handovers(&admin, &unassigned);
            unassigned = Unassigned::of(&overview);
            Ok(overview)
        };
        let is_brief = self.topic.is_none();
        let mut sample = Ok(gather()?);
        for _ in 1..self.times.unwrap_or(if self.watch { u64::MAX } else { 1 }) {
            match &sample {
                Ok(overview) => show(out, overview, is_brief)?,
                Err(e) => print_err(format_args!("{}: {e}", format_time(now()))),
            }
            out.line("")?;
            out.flush()?;
            if out.is_closed() {
                break;
            }

            sleep(self.every);
            sample = gather();
        }

        // Only the last sample determines the exit status.
        let overview = sample?;
        show(out, &overview, is_brief)?;
        Ok(overview.exit_status())
    }
}

/// Prints the problems and a table per consumer, or one JSON object per partition.
///
/// Brief output has one line instead of the table of a consumer with nothing to report.
fn show(out: &mut Output, overview: &Overview, is_brief: bool) -> Result<()> {
    if overview.topics.is_empty() {
        let adopt = command_line("topics adopt", "", "");
        out.line(format_args!(
            "no registered topics; run `{adopt}` to find topics created by other clients"
        ))?;
    } else if overview.problems.is_empty() {
        out.line("no problems")?;
    }

    for problem in &overview.problems {
        out.line(headline(problem))?;
        for effect in &problem.effects {
            out.line(format_args!("  effect: {effect}"))?;
        }

        for command in problem.commands() {
            out.line(format_args!("  $ {command}"))?;
        }

        // These may belong to no line of the JSON output.
        let is_listed = overview
            .consumers()
            .any(|c| problem.affects(&c.topic, Some(&c.consumer), None));
        if out.is_json() && (problem.is_failed_query || !is_listed) {
            print_err(format_args!("{}", headline(problem)));
        }
    }

    let mut brief_lines = Vec::new();
    for topic in overview.topics.iter().filter(|t| t.description.is_some()) {
        if topic.consumers.is_empty() {
            brief_lines.push(format!("{}: no consumers", topic.name));
        }

        for progress in &topic.consumers {
            for p in &progress.partitions {
                out.object(&to_json(&overview.problems, topic, progress, p))?;
            }

            let consumer = &*progress.consumer;
            let affects = |problem: &Problem| problem.affects(&topic.name, Some(consumer), None);
            let has_details =
                overview.problems.iter().any(affects) || lanes(progress).next().is_some();
            if is_brief && !has_details {
                brief_lines.push(format!(
                    "{} / {consumer}: {}",
                    topic.name,
                    summary(progress)
                ));
            } else {
                out.line("")?;
                show_consumer(out, topic, progress)?;
            }
        }
    }

    if !brief_lines.is_empty() {
        out.line("")?;
    }
    for line in brief_lines {
        out.line(line)?;
    }

    if let Some(memory) = overview.server_memory() {
        out.line("")?;
        out.line(format_args!("server memory: {}", format_memory(memory)))?;
    }
    Ok(())
}

fn headline(problem: &Problem) -> String {
    format!("{}: {problem}", severity_name(problem.severity))
}

fn severity_name(severity: Severity) -> &'static str {
    match severity {
        Severity::Error => "error",
        Severity::Warning => "warning",
    }
}

fn show_consumer(out: &mut Output, topic: &TopicStatus, progress: &ConsumerProgress) -> Result<()> {
    out.line(format_args!("{} / {}", topic.name, progress.consumer))?;
    let counted = |of| move |p| Some(count(p, of)).filter(|n| *n > 0).map(with_commas);
    let table = Table::new(&progress.partitions)
        .right("partition", |p| p.partition)
        .left("state", PartitionProgress::cause)
        .optional("paused by", |p| {
            is_paused_by_application(p).then(|| "application".to_owned())
        })
        .right("lag", lag)
        .optional("pending", |p| p.pending.map(with_commas))
        .optional("oldest age", |p| {
            p.oldest_age(progress.at).map(format_duration)
        })
        .optional("backlog", |p| {
            backlog_percent(topic, p).map(|n| format!("{n}%"))
        })
        .optional("skipped", counted(|lane| lane.skipped))
        .optional("dead", counted(|lane| lane.dead_lettered))
        .optional("lost", counted(|lane| lane.lost))
        .left("position", |p| format_id(p.position))
        .left("owner", owner);
    out.lines(table)?;
    if is_unknown_consumer(progress) {
        return out.line(CliError::no_consumer(&progress.topic, &progress.consumer));
    }

    out.line(summary(progress))?;
    let members = live_members(progress);
    if !members.is_empty() {
        let names: Vec<_> = members.iter().map(ToString::to_string).collect();
        out.line(format_args!("members: {}", names.join(", ")))?;
    }

    match last_error(lanes(progress)) {
        Some((at, error)) => out.line(format_args!("last error, at {}: {error}", format_time(*at))),
        None => Ok(()),
    }
}

fn to_json(
    problems: &[Problem],
    topic: &TopicStatus,
    progress: &ConsumerProgress,
    p: &PartitionProgress,
) -> Value {
    let affects = |problem: &&Problem| {
        problem.affects(&topic.name, Some(&progress.consumer), Some(p.partition))
    };
    let problems = problems.iter().filter(affects).map(|problem| {
        json!({
            "severity": severity_name(problem.severity),
            "cause": problem.cause,
            "subject": problem.subject(),
            "summary": problem.summary,
            "effects": problem.effects.iter().map(ToString::to_string).collect::<Value>(),
            "commands": problem.commands(),
        })
    });
    let lane = p.lanes.first();
    let reported = lane.and_then(|lane| lane.problems.first());
    let error = last_error(&p.lanes);

    json!({
        "topic": progress.topic,
        "consumer": progress.consumer,
        "partition": p.partition,
        "state": p.cause(),
        "since": lane.zip(reported).map(|(lane, problem)| format_time(lane.since(problem))),
        "reason": reported.map(|problem| &problem.reason),
        "last_error": error.map(|(_, error)| error),
        "last_error_at": error.map(|(at, _)| format_time(*at)),
        "stale": p.causes.contains(&Cause::Unassigned) && !progress.silent.is_empty(),
        "message_id": reported.and_then(|problem| problem.message_id),
        "paused": p.paused.map(format_time),
        "paused_by_application": is_paused_by_application(p),
        "skipped": count(p, |lane| lane.skipped),
        "dead_lettered": count(p, |lane| lane.dead_lettered),
        "lost": count(p, |lane| lane.lost),
        "lag": p.lag,
        "lag_above": p.lag_above,
        "pending": p.pending,
        "retries": progress.retries,
        "dead_letters": progress.dead_letters,
        "unreplayed_dead_letters": progress.unreplayed_dead_letters,
        "overdue_ms": progress.overdue.map(json::millis),
        "oldest": p.oldest,
        "oldest_age_ms": p.oldest_age(progress.at).map(json::millis),
        "backlog_percent": backlog_percent(topic, p),
        "memory_percent": topic.description.as_ref().and_then(|d| d.server_memory?.percent()),
        "position": p.position,
        "tail": p.tail,
        "length": p.length,
        "owner": p.owner,
        "members": live_members(progress),
        "problems": problems.collect::<Value>(),
        "at": format_time(progress.at),
    })
}

fn count(p: &PartitionProgress, of: fn(&LaneReport) -> u64) -> u64 {
    p.lanes.iter().map(of).fold(0, u64::saturating_add)
}

fn is_paused_by_application(p: &PartitionProgress) -> bool {
    p.lanes
        .iter()
        .any(|lane| lane.is_paused_by_application && !lane.is_stale)
}

fn backlog_percent(topic: &TopicStatus, p: &PartitionProgress) -> Option<u64> {
    Some(topic.backlogs.get(p.partition as usize)?.percent)
}

/// Returns `true` if the consumer has no stored state, which suggests a misspelled name.
fn is_unknown_consumer(progress: &ConsumerProgress) -> bool {
    let is_blank = |p: &PartitionProgress| p.position.is_none() && p.owner.is_none();
    let other_state = progress.members.len() as u64 + progress.retries + progress.dead_letters;
    !progress.registered && other_state == 0 && progress.partitions.iter().all(is_blank)
}

/// Formats the totals of all partitions.
pub(super) fn summary(progress: &ConsumerProgress) -> String {
    let live = live_members(progress).len();
    let silent = match progress.members.len() - live {
        0 => String::new(),
        count => format!(", {count} silent"),
    };
    let mut text = format!(
        "{live} member(s){silent}, lag {}, dead letters {}",
        total_lag(progress),
        format_dead_letters(&[progress])
    );
    if progress.kind == ConsumerKind::Group {
        let more = format!(
            ", pending {}, retries {}",
            with_commas(progress.pending()),
            with_commas(progress.retries)
        );
        text += &more;
    }

    text
}

pub(super) fn owner(p: &PartitionProgress) -> String {
    p.owner.as_ref().map_or(String::new(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lag_is_not_shown_as_zero() {
        let mut progress = ConsumerProgress::default();
        for (known, above, text) in [
            (Some(1_234), None, "1,234"),
            (None, Some(10_000), "at least 10,000"),
            (None, None, "?"),
        ] {
            let mut p = PartitionProgress::default();
            p.lag = known;
            p.lag_above = above;
            p.tail = Some(streamlane::StreamId::MAX);
            assert_eq!(lag(&p), text);
            progress.partitions.push(p);
        }
        assert!(summary(&progress).contains("lag at least 11,234,"));
    }
}
