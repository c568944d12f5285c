//! `streamlane pending`: lists unacknowledged messages.

use std::time::Duration;

use serde_json::json;
use streamlane::{
    admin::{PendingMessage, PendingOrder, PendingPage},
    health::PartitionStatus,
};

use crate::{
    exit::{Exit, Result},
    global_args::GlobalArgs,
    out::{Output, Table, escape},
    time_args::{format_duration, parse_duration},
};

const PAGE_LEN: usize = 1000;

/// List the delivered but unacknowledged messages of a consumer group
///
///   streamlane pending mails sender
///   streamlane pending mails sender --min-idle 5m --by idle
///
/// `idle` is the time since delivery. Members periodically reset it for messages
/// that they are still processing. Partition `retry` is the retry stream.
///
/// Exits with status 1 if the group does not exist.
///
/// JSON output: one line per message with "partition" (a number or "retry"),
/// "id", "member", "idle_ms", "deliveries".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Pending {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,

    /// Filter by partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Filter by group member
    #[arg(long, value_name = "NAME")]
    member: Option<String>,

    /// Minimum idle time, such as 5m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    min_idle: Option<Duration>,

    /// Maximum number of messages to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,

    /// Sort order
    #[arg(long, value_enum, value_name = "ORDER", default_value = "id")]
    by: SortBy,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SortBy {
    /// Oldest first
    Id,
    /// Longest idle time first
    Idle,
    /// Highest delivery count first
    Deliveries,
}

impl Pending {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let admin = global.admin()?;
        let Some(group) = admin.group(&self.topic, &self.consumer)? else {
            crate::stderr::print_err(format_args!(
                "topic {} has no consumer group {}",
                self.topic, self.consumer
            ));
            return Ok(Exit::CheckFailed);
        };
        let mut pending = admin
            .pending(&self.topic, &self.consumer)
            .timeout(global.timeout);
        if let Some(partition) = self.partition {
            pending = pending.partition(partition);
        }
        if let Some(member) = &self.member {
            pending = pending.member(member);
        }
        if let Some(idle) = self.min_idle {
            pending = pending.min_idle(idle);
        }
        let mut found: Option<PendingPage> = None;
        let mut from = None;
        loop {
            let fetched = found.as_ref().map_or(0, |f| f.messages.len());
            let page = pending.page(from, (self.limit - fetched).clamp(1, PAGE_LEN))?;
            from = page.next;
            match &mut found {
                Some(found) => found.messages.extend(page.messages),
                None => found = Some(page),
            }
            let fetched = found.as_ref().map_or(0, |f| f.messages.len());
            if from.is_none() || fetched >= self.limit {
                break;
            }
        }
        let mut page = found.unwrap_or_else(|| unreachable!("the loop reads at least one page"));
        page.sort_by(match self.by {
            SortBy::Id => PendingOrder::Id,
            SortBy::Idle => PendingOrder::Idle,
            SortBy::Deliveries => PendingOrder::Deliveries,
        });
        let mut out = Output::new(global);
        for m in &page.messages {
            out.object(&json!({
                "partition": if m.partition == PartitionStatus::RETRIES { json!("retry") } else { json!(m.partition) },
                "id": m.id.to_string(),
                "member": m.member,
                "idle_ms": u64::try_from(m.idle.as_millis()).unwrap_or(u64::MAX),
                "deliveries": m.deliveries,
            }))?;
        }
        if !out.is_json() {
            let rows = page.messages.iter().map(row);
            let table = Table::rows(
                &[">partition", "id", "member", ">idle", ">deliveries"],
                rows,
            );
            out.raw(table.to_string().as_bytes())?;
            if from.is_some() {
                out.line("output truncated; raise --limit to see more")?;
            }
            let scheduled = group.scheduled_retries;
            out.line(format_args!(
                "{} pending, {scheduled} scheduled retries",
                group.pending()
            ))?;
        }
        out.flush()?;
        Ok(Exit::Success)
    }
}

fn row(m: &PendingMessage) -> Vec<String> {
    let partition = match m.partition {
        PartitionStatus::RETRIES => "retry".into(),
        p => p.to_string(),
    };
    vec![
        partition,
        m.id.to_string(),
        escape(m.member.as_bytes()),
        format_duration(m.idle),
        m.deliveries.to_string(),
    ]
}
