//! `streamlane consumers`: lists and deletes consumers.

use serde_json::json;
use streamlane::admin::{Admin, ConsumerInfo, ConsumerKind, DeleteConsumerReport};

use crate::{
    confirm,
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    out::{Output, Table, escape, escape_lines},
    status::{id, number},
    stderr::{print_err, with_progress},
    time_args::{format_duration, format_time},
};

/// List and delete the consumers of a topic
///
///   streamlane consumers list orders
///   streamlane consumers delete orders old-billing
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Consumers {
    #[command(subcommand)]
    command: ConsumersCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ConsumersCommand {
    List(List),
    #[command(name = "delete", alias = "forget")]
    Delete(Delete),
}

/// List the current and former consumers of a topic
///
///   streamlane consumers list orders
///
/// `committed` is the lowest committed ID of any partition. `behind` is the
/// largest time difference between a committed ID and the newest message. `lag`
/// is the number of unprocessed messages.
///
/// JSON output: one line per consumer with "consumer", "kind" (positions, group
/// or ephemeral), "registered", "members" (live instances), "committed",
/// "behind_ms", "lag", "pending", "last_seen", "dead_letters".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct List {
    /// Topic name
    topic: String,

    /// Fail if the scan for consumers of other libraries is incomplete
    #[arg(long)]
    all: bool,
}

/// Delete the positions, leases and groups of an unused consumer
///
///   streamlane consumers delete orders old-billing
///
/// Shows a preview and prompts for confirmation. Afterwards the consumer no
/// longer holds back retention. Deleting a running consumer requires --force.
///
/// Exits with status 1 if the consumer has no stored state.
///
/// JSON output: one object with "keys", "groups" (partition numbers), "pending",
/// "scheduled_retries", "dead_letters".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Delete {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
    /// Also delete the consumer's dead letters
    #[arg(long)]
    dead_letters: bool,
    /// Proceed even if it is running, or if pending messages, retries or unreplayed dead letters are discarded
    #[arg(long)]
    force: bool,
}

impl Consumers {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let admin = global.admin()?;
        let mut out = Output::new(global);
        let end = match &self.command {
            ConsumersCommand::List(list) => list.run(&admin, &mut out),
            ConsumersCommand::Delete(delete) => delete.run(&admin, global, &mut out),
        }?;
        out.flush()?;
        Ok(end)
    }
}

impl List {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let found = if self.all {
            let progress = || "scanning keys".to_owned();
            with_progress(progress, || admin.find_consumers(&self.topic))??
        } else {
            admin.consumers(&self.topic)?
        };
        for c in &found {
            out.object(&object(c))?;
        }
        if !out.is_json() {
            let head = [
                "consumer",
                "kind",
                ">members",
                "committed",
                ">behind",
                ">lag",
                ">pending",
                ">dead letters",
                "last seen",
            ];
            out.raw(
                Table::rows(&head, found.iter().map(row))
                    .to_string()
                    .as_bytes(),
            )?;
        }
        Ok(Exit::Success)
    }
}

fn kind_name(kind: ConsumerKind) -> &'static str {
    match kind {
        ConsumerKind::Positions => "positions",
        ConsumerKind::Group => "group",
        _ => "ephemeral",
    }
}

fn object(c: &ConsumerInfo) -> serde_json::Value {
    let ms = |d: std::time::Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    json!({
        "consumer": c.name,
        "kind": kind_name(c.kind),
        "registered": c.registered,
        "members": c.members.len(),
        "committed": c.committed.map(|id| id.to_string()),
        "behind_ms": c.time_lag.map(ms),
        "lag": c.lag,
        "pending": c.pending,
        "last_seen": c.last_seen.map(format_time),
        "dead_letters": c.dead_letters,
    })
}

fn row(c: &ConsumerInfo) -> Vec<String> {
    vec![
        escape(c.name.as_bytes()),
        kind_name(c.kind).into(),
        c.members.len().to_string(),
        id(c.committed),
        c.time_lag.map_or("?".into(), format_duration),
        number(c.lag),
        c.pending.to_string(),
        c.dead_letters.to_string(),
        c.last_seen.map_or("?".into(), format_time),
    ]
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let mut delete = admin
            .delete_consumer(&self.topic, &self.consumer)
            .timeout(global.timeout);
        if self.dead_letters {
            delete = delete.with_dead_letters();
        }
        if self.force {
            delete = delete.force();
        }
        let preview = delete.preview()?;
        let Self {
            topic, consumer, ..
        } = self;
        if preview.is_empty() {
            print_err(format_args!(
                "consumer {consumer} has no stored state on topic {topic}"
            ));
            return Ok(Exit::CheckFailed);
        }
        out.line(escape_lines(&preview.to_string()))?;
        out.flush()?;
        if !self.force && !preview.alive.is_empty() {
            return Err(CliError::failed(format!(
                "consumer {consumer} is running; stop it first, or pass --force"
            )));
        }
        if !self.force && !preview.unprocessed.is_empty() {
            return Err(CliError::needs_force(preview.unprocessed.join(", ")));
        }
        confirm::require(
            global,
            &format!("This permanently deletes consumer {consumer} of topic {topic}."),
        )?;
        let done = delete.apply()?;
        out.object(&report_json(&done))?;
        out.line("deleted")?;
        Ok(Exit::Success)
    }
}

fn report_json(f: &DeleteConsumerReport) -> serde_json::Value {
    json!({
        "keys": f.keys,
        "groups": f.groups,
        "pending": f.pending,
        "scheduled_retries": f.scheduled_retries,
        "dead_letters": f.dead_letters,
    })
}
