//! `streamlane status`: shows consumer progress.

use std::time::SystemTime;

use serde::Serialize;
use streamlane::{Admin, ConsumerProgress, PartitionProgress, ProgressState, StreamId};

use crate::{
    demo::grouped,
    end::{End, Failure, Result},
    open::Global,
    out::{Out, Table, shown},
    place::{date, span},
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
pub(crate) struct Line<'a> {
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

impl<'a> Line<'a> {
    fn of(all: &'a ConsumerProgress, p: &PartitionProgress) -> Self {
        Self {
            topic: &all.topic,
            consumer: &all.consumer,
            partition: p.partition,
            state: word(p.state),
            lag: p.lag,
            lag_above: p.lag_above,
            pending: p.pending,
            retries: all.retries,
            dead_letters: all.dead_letters,
            oldest: p.oldest.map(|id| id.to_string()),
            position: p.position.map(|id| id.to_string()),
            tail: p.tail.map(|id| id.to_string()),
            length: p.length,
            owner: p
                .owner
                .as_ref()
                .map(|o| format!("{}|{}", o.instance, o.pod)),
            at: date(all.at),
        }
    }
}

impl Status {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let admin = global.admin()?;
        let mut out = Out::of(global);
        let mut well = true;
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
                out.line(format_args!("{}: no consumers", shown(topic.as_bytes())))?;
            }
            for consumer in consumers {
                let all = admin.progress(&topic, &consumer)?;
                if self.consumer.is_none() {
                    let names = [&topic, &consumer].map(|name| shown(name.as_bytes()));
                    out.line(names.join(" / "))?;
                }
                show(&mut out, &all)?;
                well &= is_well(&all);
            }
        }
        out.flush()?;
        Ok(End::well(well))
    }
}

fn consumers(admin: &Admin, topic: &str) -> Result<Vec<String>> {
    let described = admin.describe(topic)?;
    let found = described.ok_or_else(|| Failure::no_topic(topic))?;
    Ok(found.consumers.into_iter().map(|c| c.name).collect())
}

pub(crate) fn is_well(all: &ConsumerProgress) -> bool {
    !all.partitions.is_empty() && !all.partitions.iter().any(|p| p.state.is_wrong())
}

/// Prints a table with a summary line, or one JSON object per partition.
pub(crate) fn show(out: &mut Out, all: &ConsumerProgress) -> Result<()> {
    for p in &all.partitions {
        out.object(&Line::of(all, p))?;
    }
    if out.is_json() {
        return Ok(());
    }
    if all.partitions.is_empty() {
        return out.line(format_args!("topic {:?} does not exist", all.topic));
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
    let rows = all.partitions.iter().map(|p| row(p, all.at));
    out.raw(Table::rows(&head, rows).to_string().as_bytes())?;
    if is_unheard_of(all) {
        return out.line(Failure::no_consumer(&all.topic, &all.consumer));
    }
    out.line(summary(all))
}

/// Returns `true` if the consumer has no stored state, which suggests a misspelled name.
fn is_unheard_of(all: &ConsumerProgress) -> bool {
    let is_blank = |p: &PartitionProgress| p.position.is_none() && p.owner.is_none();
    let beside = all.members.len() as u64 + all.retries + all.dead_letters;
    beside == 0 && all.partitions.iter().all(is_blank)
}

pub(crate) fn word(state: ProgressState) -> &'static str {
    match state {
        ProgressState::NoStream => "no stream",
        ProgressState::Ahead => "ahead",
        ProgressState::Gap => "gap",
        ProgressState::NoPosition => "new",
        ProgressState::Unowned => "unassigned",
        ProgressState::Behind => "behind",
        ProgressState::Retrying => "retrying",
        ProgressState::CaughtUp => "caught up",
        _ => "?",
    }
}

/// Formats the totals of all partitions.
pub(crate) fn summary(all: &ConsumerProgress) -> String {
    let known = all.partitions.iter().filter_map(|p| p.lag.or(p.lag_above));
    let known: u64 = known.sum();
    let unknown = all.partitions.iter().any(|p| p.lag.is_none());
    let least = if unknown { "at least " } else { "" };
    let mut text = format!(
        "{} instance(s), lag {least}{}, dead letters {}",
        all.members.len(),
        grouped(known),
        grouped(all.dead_letters)
    );
    if all.is_group {
        let pending: u64 = all.partitions.iter().filter_map(|p| p.pending).sum();
        let more = format!(
            ", pending {}, awaiting retry {}",
            grouped(pending),
            grouped(all.retries)
        );
        text += &more;
    }
    text
}

pub(crate) fn owner(p: &PartitionProgress) -> String {
    p.owner
        .as_ref()
        .map_or(String::new(), |o| shown(o.to_string().as_bytes()))
}

/// Formats the lag as an exact value, a lower bound or `?`.
pub(crate) fn lag(p: &PartitionProgress) -> String {
    match (p.lag, p.lag_above) {
        (None, Some(n)) => format!(">{}", grouped(n)),
        (lag, _) => number(lag),
    }
}

pub(crate) fn number(n: Option<u64>) -> String {
    n.map_or("?".into(), grouped)
}

pub(crate) fn id(id: Option<StreamId>) -> String {
    id.map_or("-".into(), |id| id.to_string())
}

fn row(p: &PartitionProgress, now: SystemTime) -> Vec<String> {
    let waits = |id: StreamId| now.duration_since(id.timestamp()).unwrap_or_default();
    vec![
        p.partition.to_string(),
        word(p.state).into(),
        lag(p),
        p.pending.map_or(String::new(), grouped),
        p.oldest.map_or(String::new(), |id| span(waits(id))),
        id(p.position),
        id(p.tail),
        grouped(p.length),
        owner(p),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lag_is_not_shown_as_zero() {
        let mut all = ConsumerProgress::default();
        for (known, above, text) in [
            (Some(1_234), None, "1,234"),
            (None, Some(10_000), ">10,000"),
            (None, None, "?"),
        ] {
            let mut p = PartitionProgress::default();
            (p.lag, p.lag_above) = (known, above);
            assert_eq!(lag(&p), text);
            all.partitions.push(p);
        }
        assert!(summary(&all).contains("lag at least 11,234,"));
    }
}
