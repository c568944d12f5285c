//! `streamlane delayed` and `streamlane retries`: list, show, run and cancel scheduled messages.

use std::time::SystemTime;

use serde_json::{Value, json};
use streamlane::admin::{
    Admin,
    scheduled::{Schedule, ScheduledEntry},
};

use crate::{
    args::{ConfirmArgs, GlobalArgs, LimitArgs},
    exit::{CliError, Exit, Result},
    output::{
        Output, entry,
        format::{counted, escape, format_time, truncate},
        progress::{self, Job},
        stderr::print_err,
        table::Table,
    },
    overview,
};

/// List, show, run and cancel the delayed messages of a topic
///
///   streamlane delayed list reminders
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum Delayed {
    /// List delayed messages, earliest due time first
    ///
    ///   streamlane delayed list reminders
    ///
    /// JSON output: one line per message with "id", "name", "due", "attempts", and
    /// "message" (as for `tail`). The ID of a named message is its name.
    #[command(verbatim_doc_comment)]
    List(List<TopicArgs>),
    /// Show one message, including its headers and body
    ///
    ///   streamlane delayed show reminders ID
    #[command(verbatim_doc_comment)]
    Show(Show<TopicArgs>),
    /// Make delayed messages due now
    ///
    ///   streamlane delayed run reminders --all
    ///
    /// JSON output: one object with "count", "applied".
    #[command(verbatim_doc_comment)]
    Run(Selection<TopicArgs>),
    /// Permanently discard delayed messages
    ///
    ///   streamlane delayed cancel reminders ID --discard
    ///
    /// --all keeps a named message that gets a new due time after the preview. A name
    /// cancels the message that has it when the command is applied.
    ///
    /// JSON output: one object with "count", "applied".
    #[command(verbatim_doc_comment)]
    Cancel(Cancel<TopicArgs>),
}

impl Delayed {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        match self {
            Self::List(list) => list.run(global, out),
            Self::Show(show) => show.run(global, out),
            Self::Run(selection) => selection.change(Change::Run, global, out),
            Self::Cancel(Cancel { selection, discard }) => {
                selection.change(Change::Cancel { discard: *discard }, global, out)
            }
        }
    }
}

/// List, show, run and cancel the scheduled retries of a queue
///
///   streamlane retries list mails sender
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum Retries {
    /// List retries and replayed dead letters, earliest due time first
    ///
    ///   streamlane retries list mails sender
    ///
    /// Shows the next attempt and the last error of a retry, and the error from before
    /// a replay. One that is already due is no longer scheduled, so `run` and `cancel`
    /// do not change it. An ordered consumer retries in place; its waiting messages
    /// are reported on stderr.
    ///
    /// JSON output: one line per message with "id", "due", "scheduled", "attempts",
    /// "deliveries", "error", and "message" (as for `tail`).
    #[command(verbatim_doc_comment)]
    List(List<QueueArgs>),
    /// Show one message, including its last error, headers and body
    ///
    ///   streamlane retries show mails sender ID
    #[command(verbatim_doc_comment)]
    Show(Show<QueueArgs>),
    /// Make scheduled retries due now
    ///
    ///   streamlane retries run mails sender --all
    ///
    /// JSON output: one object with "count", "applied".
    #[command(verbatim_doc_comment)]
    Run(Selection<QueueArgs>),
    /// Permanently discard scheduled retries
    ///
    ///   streamlane retries cancel mails sender ID --discard
    ///
    /// JSON output: one object with "count", "applied".
    #[command(verbatim_doc_comment)]
    Cancel(Cancel<QueueArgs>),
}

impl Retries {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        match self {
            Self::List(list) => list.run(global, out),
            Self::Show(show) => show.run(global, out),
            Self::Run(selection) => selection.change(Change::Run, global, out),
            Self::Cancel(Cancel { selection, discard }) => {
                selection.change(Change::Cancel { discard: *discard }, global, out)
            }
        }
    }
}

/// The arguments that select a schedule.
pub(crate) trait Source: clap::Args {
    /// Also describes the messages that wait without being stored in the schedule.
    fn open(&self, admin: &Admin) -> Result<(Schedule, Vec<String>)>;
    /// Names `count` messages in a sentence.
    fn describe(&self, count: u64) -> String;
}

#[derive(Debug, clap::Args)]
pub(crate) struct TopicArgs {
    /// Topic name
    topic: String,
}

impl Source for TopicArgs {
    fn open(&self, admin: &Admin) -> Result<(Schedule, Vec<String>)> {
        Ok((admin.delayed(&self.topic), Vec::new()))
    }

    fn describe(&self, count: u64) -> String {
        let messages = counted(count, "delayed message", "delayed messages");
        format!("{messages} of topic {}", self.topic)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct QueueArgs {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
}

impl Source for QueueArgs {
    /// Rejects unknown names, so that a typo does not look like an empty schedule.
    fn open(&self, admin: &Admin) -> Result<(Schedule, Vec<String>)> {
        let progress = admin.progress(&self.topic, &self.consumer)?;
        if !progress.registered && progress.retries == 0 && !progress.partitions.is_empty() {
            return Err(CliError::no_consumer(&self.topic, &self.consumer));
        }

        let in_place = overview::retries_in_place(&progress)
            .map(|(partition, p)| format!("partition {partition} retries in place: {}", p.reason));
        Ok((
            admin.retries(&self.topic, &self.consumer),
            in_place.collect(),
        ))
    }

    fn describe(&self, count: u64) -> String {
        let retries = counted(count, "scheduled retry", "scheduled retries");
        format!("{retries} of {} on topic {}", self.consumer, self.topic)
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct List<S: Source> {
    #[command(flatten)]
    source: S,
    #[command(flatten)]
    limit: LimitArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Show<S: Source> {
    #[command(flatten)]
    source: S,
    /// An ID or name from `list`
    id: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Selection<S: Source> {
    #[command(flatten)]
    source: S,
    /// IDs or names from `list`
    #[arg(
        value_name = "ID",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    ids: Vec<String>,
    /// Select all messages
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Cancel<S: Source> {
    #[command(flatten)]
    selection: Selection<S>,
    /// Allow discarding the messages, which no consumer has processed
    #[arg(long)]
    discard: bool,
}

#[derive(Clone, Copy)]
enum Change {
    Run,
    Cancel { discard: bool },
}

/// One line of the table that `list` prints.
struct ListRow {
    id: String,
    due: SystemTime,
    attempt: Option<String>,
    error: Option<String>,
    partition: u32,
    message_type: String,
    key: String,
    body: String,
}

impl<S: Source> List<S> {
    fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let (schedule, in_place) = self.source.open(&global.admin()?)?;
        let mut rows = Vec::new();
        let mut written = Ok(());
        let has_more = list_all(&schedule, self.limit.get(), |entry| {
            written = out.object(&to_json(&entry));

            // Bodies can be large, so only their start is kept.
            let message = &entry.message;
            let shorten = |bytes: &[u8]| truncate(&escape(bytes), 40);
            rows.push(ListRow {
                id: escape(&entry.id),
                due: entry.due,
                attempt: entry::next_attempt(&entry),
                error: entry.error.as_ref().map(|e| truncate(&escape(e), 60)),
                partition: message.partition(),
                message_type: shorten(message.message_type().as_bytes()),
                key: shorten(message.key().as_bytes()),
                body: truncate(&entry::body_text(message), 40),
            });
            written.is_ok() && !out.is_closed()
        })?;
        written?;

        let mut table = Table::new(&rows)
            .left("id", |row| &row.id)
            .left("due", |row| format_time(row.due))
            .optional("next attempt", |row| row.attempt.clone())
            .right("partition", |row| row.partition)
            .left("type", |row| &row.message_type)
            .left("key", |row| &row.key)
            .left("body", |row| &row.body);
        if rows.iter().any(|row| row.error.is_some()) {
            table = table.left("error", |row| row.error.as_deref().unwrap_or("-"));
        }
        out.lines(table)?;
        for text in in_place {
            out.flush()?;
            print_err(format_args!("{}", escape(text)));
        }

        if has_more && rows.len() < self.limit.get() && !out.is_closed() {
            out.flush()?;
            print_err(format_args!(
                "only {} listed, because the others fell due or were deleted before they could be read; \
                 try again later, or closer to the server",
                rows.len()
            ));
            return Ok(Exit::Incomplete);
        }

        if has_more {
            out.report_truncation(&self.limit)?;
        }
        Ok(Exit::Success)
    }
}

/// Like [`Schedule::list`], but starts with the retries that have left the schedule.
fn list_all(
    schedule: &Schedule,
    limit: usize,
    mut visit: impl FnMut(ScheduledEntry) -> bool,
) -> streamlane::Result<bool> {
    let (mut left, mut from) = (limit, None);
    loop {
        let page = schedule.due_page(from, left)?;
        for entry in page.items {
            if left == 0 || !visit(entry) {
                return Ok(true);
            }
            left -= 1;
        }

        from = page.next;
        if from.is_none() {
            return schedule.list(left, visit);
        }
    }
}

impl<S: Source> Show<S> {
    fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let (schedule, _) = self.source.open(&global.admin()?)?;
        let entry = schedule.get(&self.id)?;
        let entry =
            entry.ok_or_else(|| CliError::NotFound(format!("{:?} is not scheduled", self.id)))?;
        let id = escape(&entry.id);
        out.line(format_args!("{id}  due {}", format_time(entry.due)))?;
        if let Some(attempt) = entry::next_attempt(&entry) {
            let error = entry.error.as_deref().unwrap_or("not stored");
            out.line(format_args!("next attempt: {attempt}"))?;
            let label = if entry::is_replay(&entry) {
                "error before the replay"
            } else {
                "last error"
            };
            out.line(format_args!("{label}: {error}"))?;
        }
        out.show(&to_json(&entry), &entry.message)?;
        Ok(Exit::Success)
    }
}

impl<S: Source> Selection<S> {
    fn change(&self, change: Change, global: &GlobalArgs, out: &mut Output) -> Result {
        let job = Job::new()?;
        let (mut schedule, _) = self.source.open(&job.attach(&global.admin()?))?;
        let ids = if self.all {
            schedule = schedule.until_now()?;
            schedule.ids()?
        } else {
            self.ids.clone()
        };
        let selected = ids.len() as u64;
        let what = self.source.describe(selected);
        let action = match change {
            Change::Run => format!("This makes {what} due now."),
            Change::Cancel { discard: false } if !self.confirm.dry_run => {
                return Err(CliError::needs_discard(format_args!("{what}")));
            }
            Change::Cancel { .. } => format!("This permanently discards {what}."),
        };

        if !out.confirm(global, &self.confirm, &action)? {
            out.object(&json!({ "count": selected, "applied": false }))?;
            return Ok(Exit::Success);
        }

        let (count, result) = job.run("changing", selected, "messages", || match change {
            Change::Run => Ok((schedule.run_now(&ids)?, "due now")),
            Change::Cancel { .. } => Ok((schedule.cancel(&ids)?, "cancelled")),
        })?;
        let text = format!("{count} of {selected} {result}");
        out.show(&json!({ "count": count, "applied": true }), text)?;
        out.flush()?;

        let exit = progress::exit_status(Exit::success_if(self.all || count == selected));
        if exit == Exit::Success && count < selected {
            print_err(format_args!(
                "{} message(s) were delivered, cancelled or rescheduled in the meantime; `list` shows those that remain",
                selected - count
            ));
        } else if exit != Exit::Interrupted && count < selected {
            out.line(format_args!("{} not scheduled", selected - count))?;
        }
        Ok(exit)
    }
}

fn to_json(entry: &ScheduledEntry) -> Value {
    json!({
        "id": entry.id,
        "name": entry.name,
        "due": format_time(entry.due),
        "scheduled": entry.is_scheduled,
        "attempts": entry.attempts,
        "deliveries": entry.deliveries,
        "error": entry.error,
        "message": entry::to_json(&entry.message),
    })
}
