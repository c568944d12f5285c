//! `streamlane status`: shows consumer progress.

use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use streamlane::admin::consumers::{
    ConsumerKind, ConsumerProgress, PartitionProgress, ProgressState,
};

use super::topics;
use crate::{
    args::GlobalArgs,
    exit::{CliError, Exit, Result},
    output::{
        Output,
        format::{format_count, format_duration, format_id, format_time, with_commas},
        json,
        stderr::print_err,
        table::Table,
    },
};

/// Show the state, lag and owner of each partition of a consumer
///
///   streamlane status
///   streamlane status orders
///   streamlane status orders billing
///
/// Reads from Redis, so the consumer need not be running. States:
///
///   no stream   the partition's stream does not exist
///   ahead       the position is beyond the end of the stream
///   gap         unread entries were trimmed
///   unassigned  no instance is reading the partition
///   new         no position is stored yet
///   behind      some entries are unprocessed
///   retrying    all entries are read, but retries are waiting
///   caught up   all entries are processed
///
/// `oldest age` is the age of the oldest unprocessed entry. If it keeps growing,
/// check the consumer's log and its /status endpoint.
///
/// Exits with status 1 if the topic does not exist, any state is `ahead`, `gap`
/// or `unassigned`, a backlog is full, or a delayed message is overdue by 10 s.
/// Warns of a backlog from 80% of its limit. Delayed messages
/// need a running streamlane publisher or consumer of the topic.
///
/// JSON output: one line per partition with "topic", "consumer", "partition",
/// "state", "lag" (entries, or null if unknown), "lag_above" (a lower bound if
/// counting stopped early), "pending" (groups only), "oldest" (the oldest
/// unprocessed ID), "oldest_age_ms", "position", "tail", "length", "owner" (as
/// for `ownership`), "at" (server time). "retries" and "dead_letters" apply to
/// the whole consumer, and "overdue_ms" (or null) to the whole topic.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Status {
    /// Topic name (default: all topics)
    topic: Option<String>,
    /// Consumer name (default: all consumers of the topic)
    consumer: Option<String>,
}

fn to_json(progress: &ConsumerProgress, p: &PartitionProgress) -> Value {
    json!({
        "topic": progress.topic,
        "consumer": progress.consumer,
        "partition": p.partition,
        "state": state_name(p.state),
        "lag": p.lag,
        "lag_above": p.lag_above,
        "pending": p.pending,
        "retries": progress.retries,
        "dead_letters": progress.dead_letters,
        "overdue_ms": progress.overdue.map(json::millis),
        "oldest": json::id(p.oldest),
        "oldest_age_ms": oldest_age(p, progress.at).map(json::millis),
        "position": json::id(p.position),
        "tail": json::id(p.tail),
        "length": p.length,
        "owner": p.owner.as_ref().map(json::member),
        "at": format_time(progress.at),
    })
}

impl Status {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        let mut healthy = true;
        let topics = match &self.topic {
            Some(topic) => vec![topic.clone()],
            None => topics::list_names(&admin)?,
        };
        if topics.is_empty() {
            out.line(
                "no registered topics; run `streamlane topics adopt` to find topics created \
                 by other clients",
            )?;
        }
        for topic in topics {
            let consumers = match &self.consumer {
                Some(consumer) => vec![consumer.clone()],
                None => admin.consumers(&topic)?,
            };
            if consumers.is_empty() {
                out.line(format_args!("{topic}: no consumers"))?;
            }
            for backlog in admin.backlogs(&topic)?.iter().filter(|b| b.is_high()) {
                if out.is_json() {
                    print_err(format_args!("warning: {backlog}"));
                }
                out.line(format_args!("warning: {backlog}"))?;
                healthy &= !backlog.is_full();
            }
            for consumer in consumers {
                let progress = admin.progress(&topic, &consumer)?;
                if self.consumer.is_none() {
                    out.line(format_args!("{topic} / {consumer}"))?;
                }
                show(out, &progress)?;
                healthy &= is_healthy(&progress);
            }
        }
        Ok(Exit::success_if(healthy))
    }
}

pub(super) fn is_healthy(progress: &ConsumerProgress) -> bool {
    !progress.partitions.is_empty()
        && progress.overdue.is_none()
        && !progress
            .partitions
            .iter()
            .any(|p| p.state.needs_attention())
}

/// Prints a table with a summary line, or one JSON object per partition.
pub(super) fn show(out: &mut Output, progress: &ConsumerProgress) -> Result<()> {
    for p in &progress.partitions {
        out.object(&to_json(progress, p))?;
    }
    if progress.partitions.is_empty() {
        return out.line(format_args!("topic {:?} does not exist", progress.topic));
    }
    let age = |p| oldest_age(p, progress.at).map_or(String::new(), format_duration);
    let table = Table::new(&progress.partitions)
        .right("partition", |p| p.partition)
        .left("state", |p| state_name(p.state))
        .right("lag", lag)
        .right("pending", |p| p.pending.map_or(String::new(), with_commas))
        .right("oldest age", age)
        .left("position", |p| format_id(p.position))
        .left("tail", |p| format_id(p.tail))
        .right("length", |p| with_commas(p.length))
        .left("owner", owner);
    out.lines(table)?;
    if is_unknown_consumer(progress) {
        return out.line(CliError::no_consumer(&progress.topic, &progress.consumer));
    }
    out.line(summary(progress))
}

/// Returns `true` if the consumer has no stored state, which suggests a misspelled name.
fn is_unknown_consumer(progress: &ConsumerProgress) -> bool {
    let is_blank = |p: &PartitionProgress| p.position.is_none() && p.owner.is_none();
    let other_state = progress.members.len() as u64 + progress.retries + progress.dead_letters;
    other_state == 0 && progress.partitions.iter().all(is_blank)
}

pub(super) fn state_name(state: ProgressState) -> &'static str {
    match state {
        ProgressState::NoStream => "no stream",
        ProgressState::Ahead => "ahead",
        ProgressState::Gap => "gap",
        ProgressState::NoPosition => "new",
        ProgressState::Unassigned => "unassigned",
        ProgressState::Behind => "behind",
        ProgressState::Retrying => "retrying",
        ProgressState::CaughtUp => "caught up",
        _ => "?",
    }
}

/// Formats the totals of all partitions.
pub(super) fn summary(progress: &ConsumerProgress) -> String {
    let known = progress
        .partitions
        .iter()
        .filter_map(|p| p.lag.or(p.lag_above));
    let known: u64 = known.sum();
    let unknown = progress.partitions.iter().any(|p| p.lag.is_none());
    let least = if unknown { "at least " } else { "" };
    let mut text = format!(
        "{} member(s), lag {least}{}, dead letters {}",
        progress.members.len(),
        with_commas(known),
        with_commas(progress.dead_letters)
    );
    if progress.kind == ConsumerKind::Group {
        let more = format!(
            ", pending {}, retries {}",
            with_commas(progress.pending()),
            with_commas(progress.retries)
        );
        text += &more;
    }
    if let Some(overdue) = progress.overdue {
        text += ", delayed messages overdue by ";
        text += &format_duration(overdue);
    }
    text
}

pub(super) fn owner(p: &PartitionProgress) -> String {
    p.owner.as_ref().map_or(String::new(), ToString::to_string)
}

/// Formats the lag as an exact value, a lower bound or `?`.
pub(super) fn lag(p: &PartitionProgress) -> String {
    match (p.lag, p.lag_above) {
        (None, Some(n)) => format!(">{}", with_commas(n)),
        (lag, _) => format_count(lag),
    }
}

fn oldest_age(p: &PartitionProgress, now: SystemTime) -> Option<Duration> {
    match (p.oldest, p.state) {
        (Some(id), _) => Some(
            now.duration_since(id.checked_timestamp()?)
                .unwrap_or_default(),
        ),
        (None, ProgressState::CaughtUp) => Some(Duration::ZERO),
        (None, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lag_is_not_shown_as_zero() {
        let mut progress = ConsumerProgress::default();
        for (known, above, text) in [
            (Some(1_234), None, "1,234"),
            (None, Some(10_000), ">10,000"),
            (None, None, "?"),
        ] {
            let mut p = PartitionProgress::default();
            (p.lag, p.lag_above) = (known, above);
            assert_eq!(lag(&p), text);
            progress.partitions.push(p);
        }
        assert!(summary(&progress).contains("lag at least 11,234,"));
    }
}
