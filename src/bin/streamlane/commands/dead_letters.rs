//! `streamlane dead-letters`: inspects, replays and deletes dead letters.

use std::time::SystemTime;

use serde::Serialize;
use streamlane::{
    StreamId,
    admin::{
        Admin, DeadLetter, DeadLetterReason, DeadLetters as Letters, ReplayResult, ReplaySummary,
        ReplayTo,
    },
};

use crate::{
    confirm, entry,
    exit::{CliError, Exit, Result},
    global_args::GlobalArgs,
    job::Job,
    out::{Output, Table, escape, truncate},
    text::{Bytes, insert},
    time_args::{format_time, parse_time},
};

const PAGE_LEN: usize = 500;

/// Inspect, replay and delete permanently failed messages
///
///   streamlane dead-letters list orders billing --reason retries
///   streamlane dead-letters show orders billing 1726000000000-0
///   streamlane dead-letters replay orders billing --all --to everyone
///   streamlane dead-letters delete orders billing --all --until 30d --force
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct DeadLetters {
    #[command(subcommand)]
    command: DeadLettersCommand,
}

#[derive(Debug, clap::Subcommand)]
enum DeadLettersCommand {
    List(List),
    Show(Show),
    Replay(ReplayArgs),
    Delete(Delete),
}

#[derive(Debug, clap::Args)]
struct ConsumerArgs {
    /// Topic name
    topic: String,
    /// Consumer name
    consumer: String,
}

impl ConsumerArgs {
    /// Rejects unknown names, so that a typo does not look like an empty dead-letter stream.
    fn check(&self, admin: &Admin) -> Result<()> {
        let Self { topic, consumer } = self;
        let described = admin.describe(topic)?;
        let described = described.ok_or_else(|| CliError::no_topic(topic))?;
        if described.consumers.iter().any(|c| c.name == *consumer) {
            return Ok(());
        }
        Err(CliError::no_consumer(topic, consumer))
    }

    fn letters(&self, admin: &Admin, global: &GlobalArgs) -> Letters {
        let letters = admin.dead_letters(&self.topic, &self.consumer);
        letters.timeout(global.timeout)
    }
}

#[derive(Debug, clap::Args)]
struct FilterArgs {
    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,

    /// Filter by failure reason
    #[arg(long, value_name = "REASON", value_parser = reason)]
    reason: Option<DeadLetterReason>,

    /// Filter by partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Earliest dead-letter time: an RFC 3339 timestamp or an age such as 2h
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<SystemTime>,

    /// Latest dead-letter time, in the same format as --since
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<SystemTime>,

    /// Exclude dead letters that were already replayed
    #[arg(long)]
    unreplayed: bool,
}

impl FilterArgs {
    fn apply(&self, mut letters: Letters) -> Letters {
        if let Some(message_type) = &self.message_type {
            letters = letters.message_type(message_type.as_bytes());
        }
        if let Some(reason) = self.reason {
            letters = letters.reason(reason);
        }
        if let Some(partition) = self.partition {
            letters = letters.partition(partition);
        }
        if let Some(since) = self.since {
            letters = letters.since(since);
        }
        if let Some(until) = self.until {
            letters = letters.until(until);
        }
        if self.unreplayed {
            letters = letters.unreplayed();
        }
        letters
    }

    fn is_empty(&self) -> bool {
        let Self {
            message_type,
            reason,
            partition,
            since,
            until,
            unreplayed,
        } = self;
        message_type.is_none()
            && reason.is_none()
            && partition.is_none()
            && since.is_none()
            && until.is_none()
            && !unreplayed
    }
}

/// List dead letters, oldest first
///
///   streamlane dead-letters list orders billing --since 1d --unreplayed
///
/// JSON output: one line per dead letter with "id", "topic", "consumer",
/// "partition", "first_id", "last_id", "first_failure", "last_failure",
/// "retries", "deliveries", "reason", "error", "type", "key", "headers" (objects
/// with "name" and "value"), "body" ("body_hex" if not UTF-8), "payload" (fetched
/// or missing for an external payload, otherwise null), "replayed" (the new ID,
/// or null).
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct List {
    #[command(flatten)]
    source: ConsumerArgs,
    #[command(flatten)]
    filter: FilterArgs,

    /// Maximum number of dead letters to list
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: usize,

    /// Print only the number of matches
    #[arg(long, conflicts_with = "limit")]
    count: bool,
}

/// Show one dead letter, including its headers and body
///
///   streamlane dead-letters show orders billing 1726000000000-0
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Show {
    #[command(flatten)]
    source: ConsumerArgs,
    /// Dead-letter ID
    id: StreamId,
}

/// Republish dead letters
///
///   streamlane dead-letters replay orders billing --all --to everyone
///
/// `--to everyone` publishes to the topic, so all consumers receive the message.
/// `--to consumer` redelivers it only to the consumer that failed, which must be
/// a work queue. Each dead letter is replayed at most once.
///
/// JSON output: one object with "replayed", "already_replayed", "malformed",
/// "payload_missing", "not_found".
#[derive(Debug, clap::Args)]
#[command(
    verbatim_doc_comment,
    override_usage = "streamlane dead-letters replay --to <DEST> <TOPIC> <CONSUMER> [ID]..."
)]
struct ReplayArgs {
    #[command(flatten)]
    source: ConsumerArgs,
    /// Dead-letter IDs
    #[arg(
        value_name = "ID",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    ids: Vec<StreamId>,
    /// Select all dead letters that match the filters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    filter: FilterArgs,

    /// Recipients of the replayed messages
    #[arg(long, value_enum, value_name = "DEST")]
    to: Recipient,

    /// Maximum replays per second
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,

    /// Use an empty body if a message's external payload was lost
    #[arg(long)]
    allow_missing_payload: bool,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Recipient {
    /// Every consumer of the topic
    Everyone,
    /// The consumer that failed
    Consumer,
}

/// Permanently delete dead letters
///
///   streamlane dead-letters delete orders billing --all --until 30d --force
///
/// JSON output: one object with "deleted".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
struct Delete {
    #[command(flatten)]
    source: ConsumerArgs,
    /// Dead-letter IDs
    #[arg(
        value_name = "ID",
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    ids: Vec<StreamId>,
    /// Select all dead letters that match the filters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    filter: FilterArgs,
    /// Also delete dead letters that were never replayed
    #[arg(long)]
    force: bool,
}

#[derive(Serialize, Default)]
struct ReplayCounts {
    replayed: u64,
    already_replayed: u64,
    malformed: u64,
    payload_missing: u64,
    not_found: u64,
}

impl DeadLetters {
    pub(crate) fn run(&self, global: &GlobalArgs) -> Result {
        let admin = global.admin()?;
        let mut out = Output::new(global);
        let end = match &self.command {
            DeadLettersCommand::List(list) => list.run(&admin, global, &mut out),
            DeadLettersCommand::Show(show) => show.run(&admin, global, &mut out),
            DeadLettersCommand::Replay(replay) => replay.run(&admin, global, &mut out),
            DeadLettersCommand::Delete(delete) => delete.run(&admin, global, &mut out),
        }?;
        out.flush()?;
        Ok(end)
    }
}

impl List {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let letters = self.filter.apply(self.source.letters(admin, global));
        if self.count {
            let count = letters.count()?;
            if count == 0 {
                self.source.check(admin)?;
            }
            out.object(&serde_json::json!({ "count": count }))?;
            out.line(count)?;
            return Ok(Exit::Success);
        }
        let (mut from, mut left) = (None, self.limit);
        let head = [
            ">partition",
            "id",
            "last failure",
            "reason",
            ">deliveries",
            "type",
            "key",
            "error",
            "replayed",
        ];
        let mut table = Table::new(&head);
        loop {
            let page = letters.page(from, left.min(PAGE_LEN))?;
            left -= page.letters.len().min(left);
            for letter in &page.letters {
                out.object(&json(letter))?;
                table.row(row(letter));
            }
            from = page.next;
            if left == 0 || from.is_none() {
                break;
            }
        }
        // Check the names only now: dead letters can outlive their topic and consumer.
        if table.is_empty() {
            self.source.check(admin)?;
        }
        if !out.is_json() {
            out.raw(table.to_string().as_bytes())?;
        }
        if from.is_some() {
            out.line(format_args!(
                "output truncated; raise --limit, or pass --count for the total"
            ))?;
        }
        Ok(Exit::Success)
    }
}

impl Show {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let Some(letter) = self.source.letters(admin, global).show(self.id)? else {
            report_not_found(self.id);
            return Ok(Exit::CheckFailed);
        };
        out.object(&json(&letter))?;
        for (name, value) in details(&letter) {
            out.line(format_args!("{name:14} {value}"))?;
        }
        Ok(Exit::Success)
    }
}

impl ReplayArgs {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        reject_filters_with_ids(&self.ids, &self.filter)?;
        let job = Job::new()?;
        let mut letters = self
            .filter
            .apply(self.source.letters(&job.watch(admin), global));
        if self.allow_missing_payload {
            letters = letters.allow_missing_payload();
        }
        let (to, recipients) = match self.to {
            Recipient::Everyone => (
                ReplayTo::EveryConsumerOfTheTopic,
                "to every consumer of the topic",
            ),
            Recipient::Consumer => (ReplayTo::ThisConsumer, "to this consumer only"),
        };
        let n = if self.all {
            letters.count()?
        } else {
            self.ids.len() as u64
        };
        if n == 0 {
            self.source.check(admin)?;
        }
        let ConsumerArgs { topic, consumer } = &self.source;
        confirm::require(
            global,
            &format!(
                "This replays {n} dead letter(s) of {consumer} on topic {topic} {recipients}."
            ),
        )?;
        let done = job.run("replaying", (n, "dead letters"), || {
            if self.all {
                letters.replay_all(to, self.rate).map(ReplayCounts::from)
            } else {
                self.replay_each(&letters, to, &job)
            }
        })?;
        out.show(&done, |d| {
            format!(
                "replayed {}, already replayed {}, malformed {}, payload missing {}, not \
                 found {}",
                d.replayed, d.already_replayed, d.malformed, d.payload_missing, d.not_found
            )
        })?;
        let succeeded = done.malformed + done.payload_missing + done.not_found == 0;
        Ok(job.end(Exit::success_if(succeeded)))
    }
}

impl ReplayArgs {
    fn replay_each(
        &self,
        letters: &Letters,
        to: ReplayTo,
        job: &Job,
    ) -> streamlane::Result<ReplayCounts> {
        let mut done = ReplayCounts::default();
        for (n, id) in (0..).zip(&self.ids) {
            if !job.report_progress(n) {
                break;
            }
            match letters.replay(*id, to)? {
                ReplayResult::Replayed(_) => done.replayed += 1,
                ReplayResult::AlreadyReplayed(_) => done.already_replayed += 1,
                ReplayResult::Malformed => done.malformed += 1,
                ReplayResult::PayloadMissing => done.payload_missing += 1,
                _ => {
                    done.not_found += 1;
                    report_not_found(*id);
                }
            }
        }
        Ok(done)
    }
}

impl From<ReplaySummary> for ReplayCounts {
    fn from(all: ReplaySummary) -> Self {
        Self {
            replayed: all.replayed,
            already_replayed: all.already_replayed,
            malformed: all.malformed,
            payload_missing: all.payload_missing,
            not_found: 0,
        }
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        reject_filters_with_ids(&self.ids, &self.filter)?;
        let job = Job::new()?;
        let letters = self
            .filter
            .apply(self.source.letters(&job.watch(admin), global));
        let n = if self.all {
            letters.count()?
        } else {
            self.ids.len() as u64
        };
        if n == 0 {
            self.source.check(admin)?;
        }
        if !self.force {
            self.refuse_unreplayed(&letters)?;
        }
        let ConsumerArgs { topic, consumer } = &self.source;
        confirm::require(
            global,
            &format!("This permanently deletes {n} dead letter(s) of {consumer} on topic {topic}."),
        )?;
        let deleted = if self.all {
            job.run("deleting", (n, "dead letters"), || letters.delete_all())?
        } else {
            self.delete_each(&letters)?
        };
        out.object(&serde_json::json!({ "deleted": deleted }))?;
        out.line(format_args!("deleted {deleted}"))?;
        Ok(job.end(Exit::success_if(self.all || deleted == n)))
    }
}

impl Delete {
    fn refuse_unreplayed(&self, letters: &Letters) -> Result<()> {
        let mut count = if self.all {
            letters.clone().unreplayed().count()?
        } else {
            0
        };
        for id in &self.ids {
            count += u64::from(letters.show(*id)?.is_some_and(|l| l.replayed.is_none()));
        }
        if count == 0 {
            return Ok(());
        }
        Err(CliError::needs_force(format_args!(
            "{count} unreplayed dead letters"
        )))
    }

    /// Deletes the IDs individually, so that missing ones can be reported.
    fn delete_each(&self, letters: &Letters) -> streamlane::Result<u64> {
        let mut deleted = 0;
        for id in &self.ids {
            match letters.delete(&[*id])? {
                0 => report_not_found(*id),
                n => deleted += n,
            }
        }
        Ok(deleted)
    }
}

fn report_not_found(id: StreamId) {
    crate::stderr::print_err(format_args!("dead letter {id} not found"));
}

/// Filters do not apply to explicit IDs, so reject the combination instead of ignoring them.
fn reject_filters_with_ids(ids: &[StreamId], filter: &FilterArgs) -> Result<()> {
    if ids.is_empty() || filter.is_empty() {
        return Ok(());
    }
    Err(CliError::usage(
        "filters require --all and cannot be combined with IDs",
    ))
}

fn row(letter: &DeadLetter) -> Vec<String> {
    let text = |bytes: Option<&[u8]>| bytes.map_or(String::new(), |b| truncate(&escape(b), 24));
    vec![
        letter.partition.to_string(),
        letter.id.to_string(),
        format_time(letter.last_failure),
        letter.reason.map_or("?", DeadLetterReason::as_str).into(),
        letter.deliveries.to_string(),
        text(letter.message_type()),
        text(letter.key()),
        truncate(&escape(letter.error.as_bytes()), 60),
        letter.replayed.map_or(String::new(), |r| r.id.to_string()),
    ]
}

fn details(letter: &DeadLetter) -> Vec<(&'static str, String)> {
    let text = |bytes: Option<&[u8]>| bytes.map_or("(none)".into(), escape);
    vec![
        ("id", letter.id.to_string()),
        ("partition", letter.partition.to_string()),
        ("first id", letter.first_id.to_string()),
        ("last id", letter.last_id.to_string()),
        ("first failure", format_time(letter.first_failure)),
        ("last failure", format_time(letter.last_failure)),
        ("deliveries", letter.deliveries.to_string()),
        ("retries", letter.attempts.to_string()),
        (
            "reason",
            letter.reason.map_or("?", DeadLetterReason::as_str).into(),
        ),
        ("error", escape(letter.error.as_bytes())),
        ("type", text(letter.message_type())),
        ("key", text(letter.key())),
        ("headers", headers(letter)),
        (
            "replayed",
            letter
                .replayed
                .map_or("no".into(), |r| format!("{} {}", r.id, format_time(r.at))),
        ),
        (
            "body",
            match letter.payload() {
                Some(payload) if letter.body().is_none() => payload.to_string(),
                _ => text(letter.body()),
            },
        ),
    ]
}

fn headers(letter: &DeadLetter) -> String {
    let headers = letter.headers().iter().map(|header| match header {
        Ok((name, value)) => format!("{}={}", escape(name), escape(value)),
        Err(_) => "(malformed)".into(),
    });
    let headers: Vec<_> = headers.collect();
    if headers.is_empty() {
        return "(none)".into();
    }
    headers.join("; ")
}

fn json(letter: &DeadLetter) -> serde_json::Value {
    let mut object = serde_json::json!({
        "id": letter.id.to_string(),
        "topic": letter.topic,
        "consumer": letter.consumer,
        "partition": letter.partition,
        "first_id": letter.first_id.to_string(),
        "last_id": letter.last_id.to_string(),
        "first_failure": format_time(letter.first_failure),
        "last_failure": format_time(letter.last_failure),
        "retries": letter.attempts,
        "deliveries": letter.deliveries,
        "reason": letter.reason.map(DeadLetterReason::as_str),
        "error": letter.error,
        "replayed": letter.replayed.map(|r| r.id.to_string()),
        "payload": entry::payload(letter.payload()),
        "headers": entry::headers_json(letter.headers()),
    });
    for (name, value) in [
        ("type", letter.message_type()),
        ("key", letter.key()),
        ("body", letter.body()),
    ] {
        insert(&mut object, name, value.map(Bytes));
    }
    object
}

fn reason(text: &str) -> std::result::Result<DeadLetterReason, String> {
    use DeadLetterReason::{Deliveries, Handler, Malformed, PayloadMissing, Retries};
    let all = [Retries, Deliveries, Handler, Malformed, PayloadMissing];
    let found = all.into_iter().find(|r| r.as_str() == text);
    found.ok_or_else(|| {
        format!(
            "expected one of: {}",
            all.map(DeadLetterReason::as_str).join(", ")
        )
    })
}
