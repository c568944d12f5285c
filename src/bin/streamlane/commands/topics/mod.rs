//! `streamlane topics`: manages topics.

use std::fmt::Write;

use serde_json::json;
use streamlane::{
    admin::{Admin, TopicDescription},
    config::TopicSettings,
};

use crate::{
    alter::Alter,
    confirm,
    demo::text::with_commas,
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    job::Job,
    out::{Output, Table, escape, escape_lines},
    status::id,
    stderr::{print_err, with_progress},
    time_args::format_time,
};

const PAGE_LEN: usize = 1000;

/// List, describe, create, grow and delete topics
///
///   streamlane topics list
///   streamlane topics describe orders
///   streamlane topics create orders --partitions 8 --max-len 1000000
///   streamlane topics alter orders --max-len 50000
///   streamlane topics grow orders 16
///   streamlane topics delete orders
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Topics {
    #[command(subcommand)]
    command: TopicsCommand,
}

#[derive(Debug, clap::Subcommand)]
enum TopicsCommand {
    List(List),
    Describe(Describe),
    Create(Create),
    Alter(Alter),
    Grow(Grow),
    Delete(Delete),
    Adopt(Adopt),
}

/// List topics by name
///
///   streamlane topics list
///
/// Lists the topics that streamlane has used or adopted.
///
/// JSON output: one line per topic with "topic".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct List {}

/// Show the partitions and consumers of a topic
///
///   streamlane topics describe orders
///
/// Exits with status 1 if the topic does not exist.
///
/// JSON output: one object with "topic", "has_metadata", "registered",
/// "co_located", "created", "partitioner", "max_len", "delayed", "entries",
/// "memory", "consumers" (each with "name", "is_group", "registered"),
/// "partitions" (each with "partition", "key", "exists", "length", "first",
/// "last", "added", "groups", "memory").
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Describe {
    /// Topic name
    topic: String,
}

/// Create a topic
///
///   streamlane topics create orders --partitions 8 --max-len 1000000
///
/// If the topic already exists, leaves it unchanged and exits with status 1.
///
/// JSON output: one object with "topic", "created".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Create {
    /// Topic name
    topic: String,
    /// Number of partitions
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65536))]
    partitions: Option<u32>,
    /// Messages to keep per partition
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    max_len: Option<u64>,
}

/// Add partitions to a topic
///
///   streamlane topics grow orders 16
///
/// Keys that move to another partition lose their ordering across the change. The
/// partition count cannot be reduced.
///
/// JSON output: one object with "topic", "before", "partitions".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Grow {
    /// Topic name
    topic: String,
    /// New total number of partitions
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65536))]
    partitions: u32,
}

/// Delete a topic and its consumer state
///
///   streamlane topics delete orders
///
/// Stop all publishers and consumers first. Scans the keyspace, shows a preview
/// and prompts for confirmation.
///
/// JSON output: one object with "topic", "partitions", "entries", "pending",
/// "keys", and the lists "deleted" and "kept" (objects with "kind" and "keys").
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Delete {
    /// Topic name
    topic: String,
    /// Also delete the dead letters of all consumers
    #[arg(long)]
    dead_letters: bool,
    /// Delete it even if it is in use or has unprocessed messages
    #[arg(long)]
    force: bool,
}

/// Scan the keyspace for unregistered topics and register them
///
///   streamlane topics adopt
///
/// Use this for topics created by other clients, such as RedisEvents services.
///
/// JSON output: one line per newly registered topic with "topic".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Adopt {}

impl Topics {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let admin = global.admin()?;
        let mut out = Output::new(global);
        let end = match &self.command {
            TopicsCommand::List(_) => {
                for topic in all(&admin)? {
                    name(&mut out, &topic)?;
                }
                Ok(Exit::Success)
            }
            TopicsCommand::Describe(describe) => describe.run(&admin, &mut out),
            TopicsCommand::Create(create) => create.run(&admin, &mut out),
            TopicsCommand::Alter(alter) => alter.run(&admin, global, &mut out),
            TopicsCommand::Grow(grow) => grow.run(&admin, &mut out),
            TopicsCommand::Delete(delete) => delete.run(&admin, global, &mut out),
            TopicsCommand::Adopt(_) => {
                let found = with_progress(|| "scanning keys".to_owned(), || admin.adopt())?;
                for topic in found? {
                    name(&mut out, &topic)?;
                }
                Ok(Exit::Success)
            }
        }?;
        out.flush()?;
        Ok(end)
    }
}

/// Returns the names of all registered topics.
pub(crate) fn all(admin: &Admin) -> Result<Vec<String>> {
    let (mut topics, mut after) = (Vec::new(), None);
    loop {
        let page = admin.topics(after.as_deref(), PAGE_LEN)?;
        topics.extend(page.topics);
        after = page.next;
        if after.is_none() {
            return Ok(topics);
        }
    }
}

fn name(out: &mut Output, topic: &str) -> Result<()> {
    out.object(&json!({ "topic": topic }))?;
    out.line(escape(topic.as_bytes()))
}

impl Describe {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let Some(topic) = admin.describe(&self.topic)? else {
            print_err(format_args!("topic {:?} does not exist", self.topic));
            return Ok(Exit::CheckFailed);
        };
        out.object(&object(&topic))?;
        if !out.is_json() {
            out.raw(text(&topic).as_bytes())?;
        }
        Ok(Exit::Success)
    }
}

impl Create {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let mut settings = TopicSettings::default();
        if let Some(n) = self.partitions {
            settings = settings.partitions(n);
        }
        if let Some(n) = self.max_len {
            settings = settings.max_len(n);
        }
        let created = admin.create(&self.topic, settings)?;
        out.object(&json!({ "topic": self.topic, "created": created }))?;
        out.line(if created {
            "created"
        } else {
            "topic already exists and was not changed"
        })?;
        Ok(Exit::success_if(created))
    }
}

impl Grow {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let before = admin.grow(&self.topic, self.partitions)?;
        let now = self.partitions;
        // With --verbose, the library has already logged this warning.
        if log::max_level() < log::Level::Warn {
            // The topic has grown, so a failed lookup must not fail the command.
            let members = admin.foreign_members(&self.topic);
            let members = members.map_or_else(|_| "unknown".into(), |all| all.join(","));
            if !members.is_empty() {
                print_err(format_args!(
                    "warning: RedisEvents services do not read new partitions until they restart \
                     (event=grow_with_foreign_members topic={} members={}); restart them with Partitions set to {now}",
                    self.topic,
                    escape(members.as_bytes())
                ));
            }
        }
        out.object(&json!({ "topic": self.topic, "before": before, "partitions": now }))?;
        out.line(format_args!("partitions: {before} -> {now}"))?;
        Ok(Exit::Success)
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let job = Job::new()?;
        let delete = job.watch(admin).delete(&self.topic);
        let mut delete = delete.timeout(global.timeout);
        if self.dead_letters {
            delete = delete.dead_letters();
        }
        if self.force {
            delete = delete.force();
        }
        let progress = || "scanning keys".to_owned();
        let preview = with_progress(progress, || delete.preview())??;
        if preview.partitions == 0 && preview.keys() == 0 {
            print_err(format_args!("topic {:?} does not exist", self.topic));
            return Ok(Exit::CheckFailed);
        }
        out.line(escape_lines(&preview.to_string()))?;
        if !self.force && !preview.alive.is_empty() {
            out.flush()?;
            return Err(CliError::failed(format!(
                "topic {} is in use; stop its consumers, or pass --force",
                self.topic
            )));
        }
        out.flush()?;
        if !self.force && !preview.unprocessed.is_empty() {
            return Err(CliError::needs_force(preview.unprocessed.join(", ")));
        }
        confirm::require(
            global,
            &format!(
                "This permanently deletes topic {} with {} entries.",
                self.topic,
                with_commas(preview.entries)
            ),
        )?;
        let keys = job.run("deleting", (preview.keys(), "keys"), || delete.apply())?;
        let kinds = |all: &[(String, u64)]| -> Vec<_> {
            let kind = |(kind, n): &(String, u64)| json!({ "kind": kind, "keys": n });
            all.iter().map(kind).collect()
        };
        out.object(&json!({
            "topic": preview.topic,
            "partitions": preview.partitions,
            "entries": preview.entries,
            "pending": preview.pending,
            "keys": keys,
            "deleted": kinds(&preview.deleted),
            "kept": kinds(&preview.kept),
        }))?;
        out.line(format_args!("{keys} keys were deleted"))?;
        Ok(job.end(Exit::Success))
    }
}

fn object(t: &TopicDescription) -> serde_json::Value {
    let text = |id: Option<streamlane::StreamId>| id.map(|id| id.to_string());
    let partition = |p: &streamlane::admin::PartitionDescription| {
        json!({
            "partition": p.partition,
            "key": p.key,
            "exists": p.exists,
            "length": p.length,
            "first": text(p.first),
            "last": text(p.last),
            "added": p.added,
            "groups": p.groups,
            "memory": p.memory,
        })
    };
    let consumer = |c: &streamlane::admin::TopicConsumer| json!({ "name": c.name, "is_group": c.is_group, "registered": c.registered });
    json!({
        "topic": t.topic,
        "has_metadata": t.has_metadata,
        "registered": t.listed,
        "co_located": t.co_located,
        "created": t.created.map(format_time),
        "partitioner": t.partitioner,
        "max_len": t.max_len,
        "delayed": t.delayed,
        "entries": t.entries(),
        "memory": t.memory(),
        "consumers": t.consumers.iter().map(consumer).collect::<Vec<_>>(),
        "partitions": t.partitions.iter().map(partition).collect::<Vec<_>>(),
    })
}

fn text(t: &TopicDescription) -> String {
    let unknown = || "?".to_owned();
    let mut lines = format!(
        "{}: {} partitions, {} entries, {} bytes of memory, {} delayed\n",
        escape(t.topic.as_bytes()),
        t.partitions.len(),
        with_commas(t.entries()),
        t.memory().map_or_else(unknown, with_commas),
        with_commas(t.delayed),
    );
    let _ = writeln!(
        lines,
        "created {}, max length {}, partitioner {}{}{}",
        t.created.map_or_else(unknown, format_time),
        t.max_len.map_or_else(unknown, with_commas),
        t.partitioner.as_deref().unwrap_or("xxh3"),
        if t.has_metadata {
            ""
        } else {
            ", metadata missing"
        },
        if t.listed {
            ""
        } else {
            ", not registered (run `topics adopt`)"
        },
    );
    let consumers: Vec<_> = (t.consumers.iter())
        .map(|c| {
            format!(
                "{}{}",
                escape(c.name.as_bytes()),
                if c.is_group { " (group)" } else { "" }
            )
        })
        .collect();
    let _ = writeln!(
        lines,
        "consumers: {}",
        if consumers.is_empty() {
            "none".into()
        } else {
            consumers.join(", ")
        }
    );
    let rows = t.partitions.iter().map(|p| {
        vec![
            p.partition.to_string(),
            if p.exists {
                with_commas(p.length)
            } else {
                "no stream".into()
            },
            with_commas(p.added),
            id(p.first),
            id(p.last),
            p.groups.to_string(),
            p.memory.map_or_else(unknown, with_commas),
        ]
    });
    let head = [
        ">partition",
        ">length",
        ">added",
        "first",
        "last",
        ">groups",
        ">memory",
    ];
    lines + &Table::rows(&head, rows).to_string()
}
