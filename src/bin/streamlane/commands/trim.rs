//! `streamlane trim`: deletes the oldest messages of a topic.

use std::time::Duration;

use serde_json::json;
use streamlane::admin::{PartitionTrim, TrimTo};

use crate::{
    confirm,
    demo::text::with_commas,
    exit::{Exit, Result},
    global_args::GlobalArgs,
    job::Job,
    out::{Output, escape},
    stderr::with_progress,
    time_args::parse_duration,
};

/// Delete the oldest messages of a topic
///
///   streamlane trim orders --older-than 7d
///   streamlane trim orders --max-len 100000 --partition 3
///
/// Scans the keyspace for consumers, shows a preview and prompts for
/// confirmation. Unread messages are kept unless --force is passed.
///
/// JSON output: one line per partition with "partition", "length" (before
/// trimming), "trimmed", "exact", "committed" (the slowest consumer's position),
/// "held_by".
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
    force: bool,
}

impl Trim {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let to = match (self.older_than, self.max_len) {
            (Some(age), _) => TrimTo::Age(age),
            (None, n) => TrimTo::Length(n.unwrap_or(u64::MAX)),
        };
        let job = Job::new()?;
        let mut trim = job
            .watch(&global.admin()?)
            .trim(&self.topic, to)
            .timeout(global.timeout);
        if let Some(partition) = self.partition {
            trim = trim.partition(partition);
        }
        if self.force {
            trim = trim.force();
        }
        let mut out = Output::new(global);
        let preview = with_progress(|| "counting".to_owned(), || trim.preview())??;
        for p in &preview {
            out.line(escape(p.to_string().as_bytes()))?;
        }
        out.flush()?;
        let all: u64 = preview.iter().map(|p| p.trimmed).sum();
        let least = if preview.iter().all(|p| p.exact) {
            ""
        } else {
            "at least "
        };
        let suffix = if self.force {
            ", including unread messages"
        } else {
            ""
        };
        confirm::require(
            global,
            &format!(
                "This permanently deletes {least}{} messages of topic {}{suffix}.",
                with_commas(all),
                self.topic
            ),
        )?;
        let done = job.run("deleting", (all, "messages"), || trim.apply())?;
        for p in &done {
            out.object(&object(p))?;
        }
        let all = done.iter().map(|p| p.trimmed).sum();
        out.line(format_args!("{} messages were deleted", with_commas(all)))?;
        out.flush()?;
        Ok(job.end(Exit::Success))
    }
}

fn object(p: &PartitionTrim) -> serde_json::Value {
    json!({
        "partition": p.partition,
        "length": p.length,
        "trimmed": p.trimmed,
        "exact": p.exact,
        "committed": p.committed.map(|id| id.to_string()),
        "held_by": p.held_by,
    })
}
