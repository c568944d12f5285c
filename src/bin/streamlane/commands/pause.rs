//! `streamlane pause` and `streamlane resume`.

use serde_json::json;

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
/// Instances start no more handler calls after about a second; `status` shows when
/// they have paused. The pause is stored in Redis and survives restarts. Pausing
/// one partition of a work queue does not pause its retries. RedisEvents services
/// ignore a pause.
///
/// JSON output: one object with "topic", "consumer", "partition", "paused".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Pause {
    #[command(flatten)]
    target: Target,
}

/// Resume a paused consumer or partition
///
///   streamlane resume orders billing
///
/// Without --partition, it also resumes individually paused partitions.
///
/// JSON output: as for `pause`.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Resume {
    #[command(flatten)]
    target: Target,
}

#[derive(Debug, clap::Args)]
struct Target {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
}

impl Pause {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let target = &self.target;
        global
            .admin()?
            .pause(&target.topic, &target.consumer, target.partition)?;
        target.report(true, out)
    }
}

impl Resume {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let target = &self.target;
        global
            .admin()?
            .resume(&target.topic, &target.consumer, target.partition)?;
        target.report(false, out)
    }
}

impl Target {
    fn report(&self, paused: bool, out: &mut Output) -> Result {
        let object = json!({ "topic": self.topic, "consumer": self.consumer, "partition": self.partition, "paused": paused });
        out.show(&object, if paused { "paused" } else { "resumed" })?;
        Ok(Exit::Success)
    }
}
