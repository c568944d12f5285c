//! `streamlane trim`: deletes the oldest messages of a topic.

use std::time::Duration;

use serde_json::json;
use streamlane::admin::trim::{PartitionTrim, TrimTo, TrimTopic};

use crate::{
    args::{BuilderExt, ConfirmArgs, GlobalArgs, time::parse_duration},
    exit::{CliError, Exit, Result},
    output::{
        Output,
        format::{counted, with_commas},
        progress::{self, Job},
        stderr::print_err,
    },
};

/// Delete the oldest messages of a topic
///
///   streamlane trim orders --older-than 7d
///   streamlane trim orders --max-len 100000 --partition 3
///
/// Scans the keyspace for consumers, shows a preview and prompts for
/// confirmation. Unread messages are kept unless --discard is passed.
///
/// A topic with keep_latest keeps the latest message of each key, and needs no
/// --discard if it has no consumer. To purge the latest messages too, pass
/// --max-len 0 --discard --delete-latest.
///
/// JSON output: one line per partition with "partition", "length" (before
/// trimming), "trimmed", "exact", "committed" (the slowest consumer's position),
/// "held_by", "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Trim {
    /// Topic name
    topic: String,

    /// Keep the newest N messages of each partition
    #[arg(
        long,
        value_name = "N",
        required_unless_present = "older_than",
        conflicts_with = "older_than"
    )]
    max_len: Option<u64>,

    /// Delete messages older than this, such as 7d
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    older_than: Option<Duration>,

    /// Trim only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Also delete unread messages
    #[arg(long)]
    discard: bool,

    /// Also delete the latest message of each key
    #[arg(long, requires = "discard", conflicts_with_all = ["partition", "older_than"])]
    delete_latest: bool,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl Trim {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let to = match (self.older_than, self.max_len) {
            (Some(age), _) => TrimTo::Age(age),
            (None, n) => TrimTo::Length(n.unwrap_or(u64::MAX)),
        };
        let job = Job::new()?;
        let trim = job
            .attach(&global.admin()?)
            .trim(&self.topic, to)
            .option(self.partition, TrimTopic::partition)
            .flag(self.discard, TrimTopic::discard)
            .flag(self.delete_latest, TrimTopic::delete_latest);
        let preview = progress::with_spinner("counting", || trim.preview())?;
        let trim = trim.limit_to(&preview);
        for p in &preview.partitions {
            out.line(p)?;
        }
        if let Some(keys) = preview.latest_keys {
            let verb = if self.delete_latest {
                "deletes"
            } else {
                "keeps"
            };
            out.line(format_args!(
                "{verb} the latest messages of {}",
                counted(keys, "key", "keys")
            ))?;
        }

        let is_untracked = |p: &PartitionTrim| p.trimmed > 0 && p.committed.is_none();
        let needs_discard = !self.discard && preview.partitions.iter().any(is_untracked);
        if needs_discard && !self.confirm.dry_run {
            return Err(CliError::needs_discard(
                "messages for which no consumer stores progress",
            ));
        }

        let total: u64 = preview.partitions.iter().map(|p| p.trimmed).sum();
        let least = if preview.partitions.iter().all(|p| p.exact) {
            ""
        } else {
            "at least "
        };

        let suffix = if self.delete_latest {
            ", including unread messages, and the latest message of each key"
        } else if self.discard {
            ", including unread messages"
        } else if needs_discard {
            ", and needs --discard because no consumer stores progress"
        } else {
            ""
        };

        let action = format!(
            "This permanently deletes {least}{} of topic {}{suffix}.",
            counted(total, "message", "messages"),
            self.topic
        );
        if !out.confirm(global, &self.confirm, &action)? {
            for p in &preview.partitions {
                out.object(&to_json(p, false))?;
            }
            return Ok(Exit::Success);
        }

        let done = job.run("deleting", total, "messages", || trim.apply())?;
        for p in &done.partitions {
            out.object(&to_json(p, true))?;
        }
        let deleted = done.partitions.iter().map(|p| p.trimmed).sum();
        out.line(format_args!(
            "{} deleted",
            counted(deleted, "message was", "messages were")
        ))?;
        out.flush()?;

        let exit = progress::exit_status(Exit::Success);
        if exit == Exit::Success && deleted < total {
            print_err(format_args!(
                "{} of the previewed messages were kept or already gone; --dry-run shows those that remain",
                with_commas(total - deleted)
            ));
        }
        Ok(exit)
    }
}

fn to_json(p: &PartitionTrim, applied: bool) -> serde_json::Value {
    json!({
        "partition": p.partition,
        "length": p.length,
        "trimmed": p.trimmed,
        "exact": p.exact,
        "committed": p.committed,
        "held_by": p.held_by,
        "applied": applied,
    })
}
