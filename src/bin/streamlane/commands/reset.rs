//! `streamlane reset`: resets the positions of a consumer.

use serde::Serialize;
use streamlane::{
    admin::{Admin, PartitionPreview, PendingPolicy, ResetDirection, ResetPreview},
    config::StartFrom,
};

use crate::{
    confirm,
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    job::Job,
    out::{Output, escape},
    stderr::with_progress,
    time_args::PositionArg,
};

/// Reset the positions of a consumer
///
/// Shows a preview unless --apply is passed. The target is `start`, `end`, an ID
/// to resume after, an RFC 3339 timestamp, or an age:
///
///   streamlane reset orders billing --to 2h
///   streamlane reset orders billing --to 2026-01-31T08:00:00Z --apply
///   streamlane reset orders billing --to end --partition 3 --apply --force
///
/// Resetting a running consumer requires --force. A consumer group with
/// unacknowledged messages requires --pending.
///
/// JSON output: one line per partition with "partition", "current", "assumed",
/// "target", "direction" (none, rewind or skip), "entries", "exact", "oldest",
/// "newest", "length", "trimmed_away", "pending", "owner", "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Reset {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,

    /// Target: start, end, an ID, a timestamp or an age
    #[arg(long, value_name = "POSITION")]
    to: PositionArg,

    /// Reset only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Apply the reset instead of previewing it
    #[arg(long)]
    apply: bool,

    /// Create the consumer if it does not exist, as an ordered consumer
    #[arg(long)]
    create: bool,

    /// Allow skipping unprocessed messages, and resetting a running consumer
    #[arg(long)]
    force: bool,

    /// How to treat the unacknowledged messages of a consumer group
    #[arg(long, value_enum, value_name = "POLICY")]
    pending: Option<PendingArg>,

    /// Position that the preview assumes if none is stored
    #[arg(long, value_enum, value_name = "START", default_value = "beginning")]
    when_missing: WhenMissing,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum PendingArg {
    /// Keep them pending, so that they are still processed
    Keep,
    /// Acknowledge them without processing
    Drop,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum WhenMissing {
    Beginning,
    Now,
}

#[derive(Serialize)]
struct ResetJson {
    partition: u32,
    current: Option<String>,
    assumed: Option<String>,
    target: String,
    direction: &'static str,
    entries: u64,
    exact: bool,
    oldest: Option<String>,
    newest: Option<String>,
    length: u64,
    trimmed_away: bool,
    pending: Option<u64>,
    owner: Option<String>,
    applied: bool,
}

impl ResetJson {
    fn of(p: &PartitionPreview, applied: bool) -> Self {
        let text = |id: Option<streamlane::StreamId>| id.map(|id| id.to_string());
        Self {
            partition: p.partition,
            current: text(p.current),
            assumed: text(p.assumed),
            target: p.target.to_string(),
            direction: match p.direction {
                ResetDirection::Rewind => "rewind",
                ResetDirection::Skip => "skip",
                _ => "none",
            },
            entries: p.entries,
            exact: p.exact,
            oldest: text(p.oldest),
            newest: text(p.newest),
            length: p.length,
            trimmed_away: p.trimmed_away,
            pending: p.pending,
            owner: p.owner.clone(),
            applied,
        }
    }
}

impl Reset {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let job = Job::new()?;
        let reset = self.build(&job.watch(&global.admin()?), global);
        let preview = with_progress(|| "counting".to_owned(), || reset.preview())??;
        let mut out = Output::new(global);
        out.line(crate::out::escape_lines(&preview.to_string()))?;
        let mut moved = Vec::new();
        if self.apply {
            self.require_no_owners(&preview)?;
            if !self.force && !self.create && preview.total_to_skip() > 0 {
                out.flush()?;
                return Err(CliError::needs_force(format_args!(
                    "{} unprocessed messages",
                    preview.total_to_skip()
                )));
            }
            confirm::require(global, &prompt(&preview))?;
            let all = preview.partitions.len() as u64;
            moved = job.run("resetting", (all, "partitions"), || reset.apply())?;
            for (partition, target) in &moved {
                out.line(format_args!("partition {partition} resumes after {target}"))?;
            }
        } else {
            out.line("Preview only; pass --apply to reset")?;
        }
        for p in &preview.partitions {
            let applied = moved.iter().any(|(partition, _)| *partition == p.partition);
            out.object(&ResetJson::of(p, applied))?;
        }
        out.flush()?;
        Ok(job.end(Exit::Success))
    }

    /// Fails before the confirmation prompt if the reset would be rejected anyway.
    fn require_no_owners(&self, preview: &ResetPreview) -> Result<()> {
        let is_owned = |p: &PartitionPreview| p.owner.is_some();
        if self.force || !preview.partitions.iter().any(is_owned) {
            return Ok(());
        }
        Err(CliError::failed(format!(
            "consumer {} is running; stop it and retry after its leases expire, or pass \
             --force",
            escape(preview.consumer.as_bytes())
        )))
    }

    fn build(&self, admin: &Admin, global: &GlobalArgs) -> streamlane::admin::Reset {
        let mut reset = admin
            .reset(&self.topic, &self.consumer, self.to.into())
            .timeout(global.timeout)
            .when_missing(match self.when_missing {
                WhenMissing::Beginning => StartFrom::Beginning,
                WhenMissing::Now => StartFrom::Now,
            });
        if let Some(partition) = self.partition {
            reset = reset.partition(partition);
        }
        if self.force {
            reset = reset.force();
        }
        if self.create {
            reset = reset.create();
        }
        match self.pending {
            Some(PendingArg::Keep) => reset = reset.pending(PendingPolicy::Keep),
            Some(PendingArg::Drop) => reset = reset.pending(PendingPolicy::Drop),
            None => {}
        }
        reset
    }
}

fn prompt(preview: &ResetPreview) -> String {
    let least = if preview.partitions.iter().all(|p| p.exact) {
        ""
    } else {
        "at least "
    };
    format!(
        "This resets {} on topic {} in {} partition(s): {least}{} entries will be \
         reprocessed and {} skipped.",
        preview.consumer,
        preview.topic,
        preview.partitions.len(),
        preview.total_to_reprocess(),
        preview.total_to_skip(),
    )
}
