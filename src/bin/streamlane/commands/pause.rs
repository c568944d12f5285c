//! `streamlane pause` and `streamlane resume`.

use serde_json::json;
use streamlane::{admin::Admin, health::Cause};

use crate::{
    args::GlobalArgs,
    exit::{Exit, Result},
    output::Output,
};

/// Pause a consumer or one partition in all instances
///
///   streamlane pause orders billing
///   streamlane pause orders billing --partition 3
///
/// Instances start no more handler calls after about a second. Running calls
/// continue, even when `status` shows `paused`, and a batch is one call. To know
/// that work has ended, wait 2 seconds, and then until the consumer's metric
/// `streams_in_flight` is 0 in every instance.
///
/// The pause is stored in Redis and survives restarts. Pausing one partition of a
/// work queue does not pause its retries. RedisEvents services ignore a pause.
///
/// JSON output: one object with "topic", "consumer", "partition", "paused".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Pause {
    #[command(flatten)]
    pub(super) target: Target,
}

/// Resume a paused consumer or partition
///
///   streamlane resume orders billing
///
/// Without --partition, it also resumes individually paused partitions.
///
/// If max_deliveries has stopped a partition, its message gets one more call
/// after the next restart.
///
/// JSON output: as for `pause`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Resume {
    #[command(flatten)]
    pub(super) target: Target,
}

#[derive(Debug, clap::Args)]
pub(super) struct Target {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
}

impl Target {
    pub(super) fn run(&self, paused: bool, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        if paused {
            admin.pause(&self.topic, &self.consumer, self.partition)?;
        } else {
            admin.resume(&self.topic, &self.consumer, self.partition)?;
        }

        let object = json!({
            "topic": self.topic,
            "consumer": self.consumer,
            "partition": self.partition,
            "paused": paused,
        });
        out.show(&object, if paused { "paused" } else { "resumed" })?;
        if !paused {
            self.report_stopped(&admin, out)?;
        }
        Ok(Exit::Success)
    }

    /// Names the partitions that need more than a resume. A failure to find them does not fail the command.
    fn report_stopped(&self, admin: &Admin, out: &mut Output) -> Result<()> {
        let Ok(progress) = admin.progress(&self.topic, &self.consumer) else {
            return Ok(());
        };

        for p in &progress.partitions {
            let number = p.partition;
            if p.causes.contains(&Cause::Stopped) && self.partition.is_none_or(|n| n == number) {
                out.line(format_args!(
                    "partition {number} stays stopped; `status` shows the cause and the remedy"
                ))?;
            }
        }
        Ok(())
    }
}
