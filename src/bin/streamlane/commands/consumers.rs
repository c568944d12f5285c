//! `streamlane consumers`: lists, copies and deletes consumers.

use std::time::Duration;

use serde_json::json;
use streamlane::admin::{
    Admin,
    consumers::{ConsumerProgress, DeleteConsumer, DeleteConsumerPreview},
};

use super::read_each;
use crate::{
    args::{AllowArgs, BuilderExt, ConfirmArgs, GlobalArgs},
    exit::{Exit, Result},
    output::{
        Output,
        format::{format_dead_letters, format_duration, format_id, format_time, with_commas},
        json, progress,
        stderr::print_err,
        table::Table,
    },
    overview::{Lag, live_members, max_age, mode, total_lag},
};

/// List, copy and delete the consumers of a topic
///
///   streamlane consumers list orders
///   streamlane consumers copy orders old-billing billing
///   streamlane consumers delete orders old-billing
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum Consumers {
    List(List),
    Copy(CopyProgress),
    Delete(Delete),
}

/// List the current and former consumers of a topic
///
///   streamlane consumers list orders
///
/// `committed` is the lowest committed ID of any partition. `behind` is the age of
/// the oldest unfinished message. `lag` counts those after the position. For a
/// queue, `last commit` is the time of its last read.
///
/// `mode` is ordered, work_queue, leased_queue, queue (either kind, while no
/// instance runs), ephemeral (ordered, but never commits) or foreign_group (the
/// consumer group of another client).
///
/// JSON output: one line per consumer with "consumer", "mode", "registered",
/// "members" (live instances), "committed", "behind_ms", "lag" (null if unknown),
/// "lag_above" (a lower bound if only a part was counted), "pending",
/// "last_seen", "dead_letters" (including replayed ones),
/// "unreplayed_dead_letters" (null if unknown).
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct List {
    /// Topic name
    topic: String,

    /// Scan for RedisEvents consumers even if the topic is not shared
    #[arg(long)]
    all: bool,
}

/// Copy the progress of a stopped consumer to a new name
///
///   streamlane consumers copy orders old-billing billing --dry-run
///
/// Shows a preview and prompts for confirmation. The new consumer resumes where
/// the old one stopped, with the same pauses. To finish a rename, delete the old
/// consumer, which still holds back retention.
///
/// The new name must be unused. The old consumer must have no pending messages,
/// retries, waiting replays or unreplayed dead letters.
///
/// JSON output: one object with "positions" (one per partition), "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct CopyProgress {
    /// Topic name
    topic: String,
    /// Name of the stopped consumer
    from: String,
    /// New consumer name
    to: String,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// Delete the positions, leases and groups of an unused consumer
///
///   streamlane consumers delete orders old-billing --dry-run
///
/// Shows a preview and prompts for confirmation. Afterwards the consumer no
/// longer holds back retention, and starts as a new consumer if it runs again.
/// Unprocessed messages require --discard, processed messages that the topic
/// still holds --repeat, and a running consumer --force.
///
/// Exits with status 1 if the consumer has no stored state.
///
/// JSON output: one object with "keys", "groups" (partition numbers), "pending",
/// "scheduled_retries", "dead_letters", the descriptions "discards" and
/// "repeats", "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Delete {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Also delete the consumer's dead letters
    #[arg(long)]
    dead_letters: bool,
    #[command(flatten)]
    allow: AllowArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl Consumers {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        match self {
            Self::List(list) => list.run(&admin, out),
            Self::Copy(copy) => copy.run(&admin, global, out),
            Self::Delete(delete) => delete.run(&admin, global, out),
        }
    }
}

impl List {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let names = if self.all {
            progress::with_spinner("scanning keys", || {
                admin.require_complete_scan().consumers(&self.topic)
            })?
        } else {
            admin.consumers(&self.topic)?
        };

        let (found, exit) = read_each(&names, |name| admin.progress(&self.topic, name));
        for c in &found {
            out.object(&to_json(c))?;
        }

        let table = Table::new(&found)
            .left("consumer", |c| &c.consumer)
            .left("mode", |c| mode(c))
            .right("members", |c| live_members(c).len())
            .left("committed", format_committed)
            .right("behind", |c| behind(c).map_or("?".into(), format_duration))
            .right("lag", total_lag)
            .right("pending", |c| with_commas(c.pending()))
            .right("dead letters", |c| format_dead_letters(&[c]))
            .left("last commit", |c| {
                c.last_seen.map_or("?".into(), format_time)
            });
        out.lines(table)?;
        Ok(exit)
    }
}

/// Returns the age of the oldest unprocessed message, unless the progress of a partition is unknown.
fn behind(c: &ConsumerProgress) -> Option<Duration> {
    c.time_lag().and(max_age(c))
}

/// Names the next message if the position is only its predecessor, such as `4-9223372036854775807` for `5-0`.
fn format_committed(c: &ConsumerProgress) -> String {
    match c.committed() {
        Some(id) if id.seq() == i64::MAX.unsigned_abs() => {
            format!("before {}-0", id.ms().saturating_add(1))
        }
        id => format_id(id),
    }
}

fn to_json(c: &ConsumerProgress) -> serde_json::Value {
    json!({
        "consumer": c.consumer,
        "mode": mode(c),
        "registered": c.registered,
        "members": live_members(c).len(),
        "committed": c.committed(),
        "behind_ms": behind(c).map(json::millis),
        "lag": c.lag(),
        "lag_above": Lag::of(c).counted.filter(|_| c.lag().is_none()),
        "pending": c.pending(),
        "last_seen": c.last_seen.map(format_time),
        "dead_letters": c.dead_letters,
        "unreplayed_dead_letters": c.unreplayed_dead_letters,
    })
}

impl CopyProgress {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let topic = &self.topic;
        let from = &self.from;
        let to = &self.to;
        let copy = admin.copy_consumer(topic, from, to);
        let mut report = copy.preview()?;
        out.lines(&report)?;

        let action = format!("This creates consumer {to} of topic {topic} as a copy of {from}.");
        let applied = out.confirm(global, &self.confirm, &action)?;
        if applied {
            report = copy.apply()?;
            out.line(format_args!(
                "copied; {from} holds back retention until it is deleted"
            ))?;
        }

        out.object(&json!({ "positions": report.positions, "applied": applied }))?;
        Ok(Exit::Success)
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let delete = admin
            .delete_consumer(&self.topic, &self.consumer)
            .flag(self.dead_letters, DeleteConsumer::dead_letters)
            .flag(self.allow.discard, DeleteConsumer::discard)
            .flag(self.allow.repeat, DeleteConsumer::repeat)
            .flag(self.allow.force, DeleteConsumer::force);

        let preview = delete.preview()?;
        let topic = &self.topic;
        let consumer = &self.consumer;
        if preview.is_empty() {
            print_err(format_args!(
                "consumer {consumer} has no stored state on topic {topic}"
            ));
            return Ok(Exit::CheckFailed);
        }

        out.lines(&preview)?;
        if !self.confirm.dry_run {
            delete.check(&preview)?;
        }

        let action = format!("This permanently deletes consumer {consumer} of topic {topic}.");
        if out.confirm(global, &self.confirm, &action)? {
            let report = delete.limit_to(&preview).apply()?;
            out.show(&report_json(&report, true), "deleted")?;
        } else {
            out.object(&report_json(&preview, false))?;
        }
        Ok(Exit::Success)
    }
}

fn report_json(report: &DeleteConsumerPreview, applied: bool) -> serde_json::Value {
    json!({
        "keys": report.keys,
        "groups": report.groups,
        "pending": report.pending,
        "scheduled_retries": report.scheduled_retries,
        "dead_letters": report.dead_letters,
        "discards": report.unprocessed,
        "repeats": report.repeated,
        "applied": applied,
    })
}
