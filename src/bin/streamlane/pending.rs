//! `streamlane pending`: lists unacknowledged messages.

use std::time::Duration;

use serde_json::json;
use streamlane::{PartitionStatus, PendingMessage, PendingOrder, PendingPage};

use crate::{
    end::{End, Result},
    open::Global,
    out::{Out, Table, shown},
    place::{duration, span},
};

const PAGE: usize = 1000;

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
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    min_idle: Option<Duration>,

    /// Maximum number of messages to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,

    /// Sort order
    #[arg(long, value_enum, value_name = "ORDER", default_value = "id")]
    by: By,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum By {
    /// Oldest first
    Id,
    /// Longest idle time first
    Idle,
    /// Highest delivery count first
    Deliveries,
}

impl Pending {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let admin = global.admin()?;
        let Some(group) = admin.group(&self.topic, &self.consumer)? else {
            crate::stderr::say(format_args!(
                "topic {} has no consumer group {}",
                self.topic, self.consumer
            ));
            return Ok(End::Wrong);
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
            let had = found.as_ref().map_or(0, |f| f.messages.len());
            let page = pending.page(from, (self.limit - had).clamp(1, PAGE))?;
            from = page.next;
            match &mut found {
                Some(found) => found.messages.extend(page.messages),
                None => found = Some(page),
            }
            let had = found.as_ref().map_or(0, |f| f.messages.len());
            if from.is_none() || had >= self.limit {
                break;
            }
        }
        let mut page = found.unwrap_or_else(|| unreachable!("the loop reads at least one page"));
        page.sort_by(match self.by {
            By::Id => PendingOrder::Id,
            By::Idle => PendingOrder::Idle,
            By::Deliveries => PendingOrder::Deliveries,
        });
        let mut out = Out::of(global);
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
            let waiting = group.waiting;
            out.line(format_args!(
                "{} pending, {waiting} scheduled retries",
                group.pending()
            ))?;
        }
        out.flush()?;
        Ok(End::Done)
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
        shown(m.member.as_bytes()),
        span(m.idle),
        m.deliveries.to_string(),
    ]
}
