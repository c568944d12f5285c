//! `streamlane pending`: lists unacknowledged messages.

use std::{cmp::Reverse, time::Duration};

use serde_json::json;
use streamlane::admin::{consumers::ConsumerKind, groups::PendingMessages};

use crate::{
    args::{BuilderExt, GlobalArgs, LimitArgs, time::parse_duration},
    exit::{Exit, Result},
    output::{
        Output,
        format::{counted, format_duration},
        json,
        stderr::print_err,
        table::Table,
    },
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

    #[command(flatten)]
    limit: LimitArgs,

    /// Sort order, applied before --limit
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
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        let all = admin.pending(&self.topic, &self.consumer);
        let total = all.count()?;
        let group = admin.progress(&self.topic, &self.consumer)?;
        if group.kind != ConsumerKind::Group {
            print_err(format_args!(
                "topic {} has no consumer group {}",
                self.topic, self.consumer
            ));
            return Ok(Exit::CheckFailed);
        }

        let pending = all
            .option(self.partition, PendingMessages::partition)
            .option(self.member.as_deref(), PendingMessages::member)
            .option(self.min_idle, PendingMessages::min_idle);

        // Redis lists by partition and ID, so the top entries can be on any page.
        let mut page = pending.page(None, PAGE_LEN)?;
        let mut is_truncated = false;
        loop {
            match self.by {
                SortBy::Id => page.items.sort_by_key(|m| (m.id, m.partition)),
                SortBy::Idle => page.items.sort_by_key(|m| (Reverse(m.idle), m.id)),
                SortBy::Deliveries => page.items.sort_by_key(|m| (Reverse(m.deliveries), m.id)),
            }

            is_truncated |= page.items.len() > self.limit.get();
            page.items.truncate(self.limit.get());
            if page.next.is_none() {
                break;
            }

            let next = pending.page(page.next, PAGE_LEN)?;
            page.items.extend(next.items);
            page.next = next.next;
        }

        for m in &page.items {
            out.object(&json!({
                "partition": m.partition.partition().map_or(json!("retry"), |n| json!(n)),
                "id": m.id.to_string(),
                "member": m.member,
                "idle_ms": json::millis(m.idle),
                "deliveries": m.deliveries,
            }))?;
        }

        let table = Table::new(&page.items)
            .right("partition", |m| m.partition)
            .left("id", |m| m.id)
            .left("member", |m| &m.member)
            .right("idle", |m| format_duration(m.idle))
            .right("deliveries", |m| m.deliveries);
        out.lines(table)?;
        if is_truncated {
            out.report_truncation(&self.limit)?;
        }

        let retries = counted(
            group.scheduled_retries,
            "scheduled retry",
            "scheduled retries",
        );
        out.line(format_args!("{total} pending, {retries}"))?;
        Ok(Exit::Success)
    }
}
