//! `streamlane status`: shows consumer progress.

use std::time::SystemTime;

use serde::Serialize;
use streamlane::{
    StreamId,
    admin::{Admin, ConsumerProgress, PartitionProgress, ProgressState},
};

use crate::{
    demo::text::with_commas,
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    out::{Output, Table, escape},
    time_args::{format_duration, format_time},
    topics,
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
///   caught up   all entries are processed
///
/// `oldest age` is the age of the oldest unprocessed entry. If it keeps growing,
/// check the consumer's log and its /status endpoint.
///
/// Exits with status 1 if the topic does not exist or any state is `ahead`,
/// `gap` or `unassigned`.
///
/// JSON output: one line per partition with "topic", "consumer", "partition",
/// "state", "lag" (entries, or null if unknown), "lag_above" (a lower bound if
/// counting stopped early), "pending" (groups only), "oldest" (the oldest
/// unprocessed ID), "position", "tail", "length", "owner", "at" (server time).
///
/// The state is `retrying` instead of `caught up` while retries are waiting. The
/// JSON fields "retries" and "dead_letters" are totals for the whole consumer.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Status {
    /// Topic name (default: all topics)
    topic: Option<String>,
    /// Consumer name (default: all consumers of the topic)
    consumer: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct StatusJson<'a> {
    topic: &'a str,
    consumer: &'a str,
    partition: u32,
    state: &'static str,
    lag: Option<u64>,
    lag_above: Option<u64>,
    pending: Option<u64>,
    retries: u64,
    dead_letters: u64,
    oldest: Option<String>,
    position: Option<String>,
    tail: Option<String>,
    length: u64,
    owner: Option<String>,
    at: String,
}

impl<'a> StatusJson<'a> {
    fn of(progress: &'a ConsumerProgress, p: &PartitionProgress) -> Self {
        Self {
            topic: &progress.topic,
            consumer: &progress.consumer,
            partition: p.partition,
            state: state_name(p.state),
            lag: p.lag,
            lag_above: p.lag_above,
            pending: p.pending,
            retries: progress.retries,
            dead_letters: progress.dead_letters,
            oldest: p.oldest.map(|id| id.to_string()),
            position: p.position.map(|id| id.to_string()),
            tail: p.tail.map(|id| id.to_string()),
            length: p.length,
            owner: p
                .owner
                .as_ref()
                .map(|o| format!("{}|{}", o.instance, o.pod)),
            at: format_time(progress.at),
        }
    }
}

impl Status {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let admin = global.admin()?;
        let mut out = Output::new(global);
        let mut healthy = true;
        let topics = match &self.topic {
            Some(topic) => vec![topic.clone()],
            None => topics::all(&admin)?,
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
                None => consumers(&admin, &topic)?,
            };
            if consumers.is_empty() {
                out.line(format_args!("{}: no consumers", escape(topic.as_bytes())))?;
            }
            for consumer in consumers {
                let progress = admin.progress(&topic, &consumer)?;
                if self.consumer.is_none() {
                    let names = [&topic, &consumer].map(|name| escape(name.as_bytes()));
                    out.line(names.join(" / "))?;
                }
                show(&mut out, &progress)?;
                healthy &= is_healthy(&progress);
            }
        }
        out.flush()?;
        Ok(Exit::success_if(healthy))
    }
}

fn consumers(admin: &Admin, topic: &str) -> Result<Vec<String>> {
    let described = admin.describe(topic)?;
    let found = described.ok_or_else(|| CliError::no_topic(topic))?;
    Ok(found.consumers.into_iter().map(|c| c.name).collect())
}

pub(crate) fn is_healthy(progress: &ConsumerProgress) -> bool {
    !progress.partitions.is_empty()
        && !progress
            .partitions
            .iter()
            .any(|p| p.state.needs_attention())
}

/// Prints a table with a summary line, or one JSON object per partition.
pub(crate) fn show(out: &mut Output, progress: &ConsumerProgress) -> Result<()> {
    for p in &progress.partitions {
        out.object(&StatusJson::of(progress, p))?;
    }
    if out.is_json() {
        return Ok(());
    }
    if progress.partitions.is_empty() {
        return out.line(format_args!("topic {:?} does not exist", progress.topic));
    }
    let head = [
        ">partition",
        "state",
        ">lag",
        ">pending",
        ">oldest age",
        "position",
        "tail",
        ">length",
        "owner",
    ];
    let rows = progress.partitions.iter().map(|p| row(p, progress.at));
    out.raw(Table::rows(&head, rows).to_string().as_bytes())?;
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

pub(crate) fn state_name(state: ProgressState) -> &'static str {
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
pub(crate) fn summary(progress: &ConsumerProgress) -> String {
    let known = progress
        .partitions
        .iter()
        .filter_map(|p| p.lag.or(p.lag_above));
    let known: u64 = known.sum();
    let unknown = progress.partitions.iter().any(|p| p.lag.is_none());
    let least = if unknown { "at least " } else { "" };
    let mut text = format!(
        "{} instance(s), lag {least}{}, dead letters {}",
        progress.members.len(),
        with_commas(known),
        with_commas(progress.dead_letters)
    );
    if progress.is_group {
        let pending: u64 = progress.partitions.iter().filter_map(|p| p.pending).sum();
        let more = format!(
            ", pending {}, awaiting retry {}",
            with_commas(pending),
            with_commas(progress.retries)
        );
        text += &more;
    }
    text
}

pub(crate) fn owner(p: &PartitionProgress) -> String {
    p.owner
        .as_ref()
        .map_or(String::new(), |o| escape(o.to_string().as_bytes()))
}

/// Formats the lag as an exact value, a lower bound or `?`.
pub(crate) fn lag(p: &PartitionProgress) -> String {
    match (p.lag, p.lag_above) {
        (None, Some(n)) => format!(">{}", with_commas(n)),
        (lag, _) => number(lag),
    }
}

pub(crate) fn number(n: Option<u64>) -> String {
    n.map_or("?".into(), with_commas)
}

pub(crate) fn id(id: Option<StreamId>) -> String {
    id.map_or("-".into(), |id| id.to_string())
}

fn row(p: &PartitionProgress, now: SystemTime) -> Vec<String> {
    let age = |id: StreamId| now.duration_since(id.timestamp()).unwrap_or_default();
    vec![
        p.partition.to_string(),
        state_name(p.state).into(),
        lag(p),
        p.pending.map_or(String::new(), with_commas),
        p.oldest
            .map_or(String::new(), |id| format_duration(age(id))),
        id(p.position),
        id(p.tail),
        with_commas(p.length),
        owner(p),
    ]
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
