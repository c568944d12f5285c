//! `streamlane dead-letters`: inspects, replays and deletes dead letters.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use streamlane::{
    __private::REQUEST_HEADER,
    StreamId,
    admin::{
        Admin,
        dead_letters::{DeadLetter, DeadLetterReason, DeadLetters as DeadLetterQuery},
    },
};

use crate::{
    args::{
        BuilderExt, ConfirmArgs, GlobalArgs, LimitArgs,
        id::{check_dead_letter_id, parse_id},
        time::parse_time,
    },
    exit::{CliError, Exit, Result},
    output::{
        Output, entry,
        format::{escape, format_duration, format_time, truncate},
        json,
        progress::{self, Job},
        stderr::print_err,
        table::Table,
    },
};

const PAGE_LEN: usize = 500;
/// Each page opens a connection, and a count prints nothing in between.
const COUNTED_PAGE_LEN: usize = 10_000;

/// Inspect, replay and delete permanently failed messages
///
///   streamlane dead-letters list orders billing --reason retries
///   streamlane dead-letters show orders billing 1726000000000-0
///   streamlane dead-letters replay orders billing --all
///   streamlane dead-letters delete orders billing --all --until 30d --discard
#[derive(Debug, clap::Subcommand)]
#[command(verbatim_doc_comment)]
pub(crate) enum DeadLetters {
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
        if admin.consumers(&self.topic)?.contains(&self.consumer) {
            return Ok(());
        }
        Err(CliError::no_consumer(&self.topic, &self.consumer))
    }

    fn query(&self, admin: &Admin) -> DeadLetterQuery {
        admin.dead_letters(&self.topic, &self.consumer)
    }
}

#[derive(Debug, Default, PartialEq, clap::Args)]
struct FilterArgs {
    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,

    /// Filter by message key
    #[arg(long)]
    key: Option<String>,

    /// Filter by text that the error contains
    #[arg(long, value_name = "TEXT")]
    error: Option<String>,

    /// Filter by failure reason
    #[arg(long, value_name = "REASON")]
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
    fn apply(&self, query: DeadLetterQuery) -> DeadLetterQuery {
        query
            .option(self.message_type.as_deref(), DeadLetterQuery::message_type)
            .option(self.key.as_deref(), DeadLetterQuery::key)
            .option(self.error.as_deref(), DeadLetterQuery::error_contains)
            .option(self.reason, DeadLetterQuery::reason)
            .option(self.partition, DeadLetterQuery::partition)
            .option(self.since, DeadLetterQuery::since)
            .option(self.until, DeadLetterQuery::until)
            .flag(self.unreplayed, DeadLetterQuery::unreplayed)
    }
}

// The dead letters that `replay` or `delete` applies to.
#[derive(Debug, clap::Args)]
struct Selection {
    #[command(flatten)]
    source: ConsumerArgs,
    /// Dead-letter IDs
    #[arg(
        value_name = "ID",
        value_parser = parse_id,
        required_unless_present = "all",
        conflicts_with = "all"
    )]
    ids: Vec<StreamId>,
    /// Select all dead letters that match the filters
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    filter: FilterArgs,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

impl Selection {
    /// Returns `false` for a dry run, after printing the JSON object `counts`.
    fn confirm(
        &self,
        global: &GlobalArgs,
        out: &mut Output,
        mut counts: serde_json::Value,
        action: &str,
    ) -> Result<bool> {
        let is_confirmed = out.confirm(global, &self.confirm, action)?;
        if !is_confirmed {
            counts["applied"] = false.into();
            out.object(&counts)?;
        }
        Ok(is_confirmed)
    }

    /// Returns the filtered query and the number of selected dead letters.
    fn resolve(&self, admin: &Admin) -> Result<(DeadLetterQuery, u64)> {
        if !self.all && self.filter != FilterArgs::default() {
            return Err(CliError::usage(
                "filters require --all and cannot be combined with IDs",
            ));
        }

        let query = self.filter.apply(self.source.query(admin)).until_now()?;
        for id in &self.ids {
            check_dead_letter_id(&query, *id)?;
        }

        let count = if self.all {
            query.count()?
        } else {
            self.ids.len() as u64
        };
        if count == 0 {
            self.source.check(admin)?;
        }
        Ok((query, count))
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
/// or null). For an existing stream or an entry without a body, "fields" has all
/// raw fields in the same form as headers.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct List {
    #[command(flatten)]
    source: ConsumerArgs,
    #[command(flatten)]
    filter: FilterArgs,

    #[command(flatten)]
    limit: LimitArgs,

    /// Print only the number of matches
    #[arg(long, conflicts_with = "limit")]
    count: bool,
}

/// Show one dead letter, including its headers and body
///
///   streamlane dead-letters show orders billing 1726000000000-0
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Show {
    #[command(flatten)]
    source: ConsumerArgs,
    /// Dead-letter ID
    #[arg(value_parser = parse_id)]
    id: StreamId,
}

/// Redeliver dead letters
///
///   streamlane dead-letters replay orders billing --all
///
/// By default, only the consumer that failed receives the message again.
/// `--to everyone` publishes it to the topic, so consumers that have already
/// processed it receive it too. That requires --repeat if one of them is
/// transactional or uses a forwarder. Each dead letter is replayed at most once.
/// `skip` withdraws a replay that keeps failing.
///
/// `--to everyone` fails if the partition's backlog is full or, in a topic that
/// drops its oldest messages, once it reaches half of the length limit. Repeat the
/// command after the consumers have caught up.
///
/// An expired request stays unreplayed, because a reply handler would skip it.
/// The other dead letters are replayed, and the exit status is not 0. Before you
/// pass --without-deadline, check that its caller has not sent it again, or
/// reported it as not executed.
///
/// JSON output: one object with "replayed", "already_replayed", "malformed",
/// "payload_missing", "expired", "not_found", "applied". A dry run has "count",
/// "expired" and "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct ReplayArgs {
    #[command(flatten)]
    selection: Selection,

    /// Recipients of the replayed messages
    #[arg(long, value_enum, value_name = "DEST", default_value = "consumer")]
    to: Recipient,

    /// Maximum replays per second, with --all
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,

    /// Use an empty body if a message's external payload was lost
    #[arg(long)]
    allow_missing_payload: bool,

    /// Allow transactional and forwarding consumers to apply a message again
    #[arg(long)]
    repeat: bool,

    /// Replay requests as ordinary messages, which reply handlers execute at any time
    #[arg(long)]
    without_deadline: bool,
}

/// What a replay would do with the selected dead letters.
#[derive(Default)]
struct ReplayPreview {
    replayable: u64,
    /// The requests among the replayable ones.
    requests: u64,
    /// The requests that are skipped.
    expired: u64,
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
///   streamlane dead-letters delete orders billing --all --until 30d --discard
///
/// JSON output: one object with "deleted", "applied". A dry run has "count" and
/// "applied".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Delete {
    #[command(flatten)]
    selection: Selection,
    /// Also delete dead letters that were never replayed
    #[arg(long)]
    discard: bool,
}

impl DeadLetters {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?;
        match self {
            Self::List(list) => list.run(&admin, out),
            Self::Show(show) => show.run(&admin, out),
            Self::Replay(replay) => replay.run(&admin, global, out),
            Self::Delete(delete) => delete.run(&admin, global, out),
        }
    }
}

impl List {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let query = self.filter.apply(self.source.query(admin));
        if self.count {
            let count = query.count()?;
            if count == 0 {
                self.source.check(admin)?;
            }
            out.show(&serde_json::json!({ "count": count }), count)?;
            return Ok(Exit::Success);
        }

        let mut from = None;
        let mut left = self.limit.get();
        let mut is_empty = true;
        let mut rows = Vec::new();
        loop {
            let page = query.page(from, left.min(PAGE_LEN))?;
            left -= page.items.len().min(left);
            is_empty &= page.items.is_empty();
            for mut letter in page.items {
                if out.is_json() {
                    out.object(&to_json(&letter))?;
                    continue;
                }

                // Keep only the fields of the table, because bodies can be large.
                // Existing streams have their own field names, so compare the values.
                let shown = [letter.message_type(), letter.key()].map(|v| v.map(<[u8]>::to_vec));
                letter
                    .fields
                    .retain(|(_, value)| shown.iter().flatten().any(|v| v == value));
                rows.push(letter);
            }

            from = page.next;
            if left == 0 || from.is_none() || out.is_closed() {
                break;
            }
        }

        // Check the names only now: dead letters can outlive their topic and consumer.
        if is_empty {
            self.source.check(admin)?;
        }

        out.lines(table(&rows))?;
        if from.is_some() {
            out.report_truncation(&self.limit)?;
        }
        Ok(Exit::Success)
    }
}

impl Show {
    fn run(&self, admin: &Admin, out: &mut Output) -> Result {
        let query = self.source.query(admin);
        check_dead_letter_id(&query, self.id)?;
        let Some(letter) = query.get(self.id)? else {
            report_not_found(self.id);
            return Ok(Exit::CheckFailed);
        };
        out.object(&to_json(&letter))?;
        for (name, value) in details(&letter) {
            out.line(format_args!("{name:14} {value}"))?;
        }
        Ok(Exit::Success)
    }
}

impl ReplayArgs {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let job = Job::new()?;
        let (mut query, n) = self.selection.resolve(&job.attach(admin))?;
        if self.allow_missing_payload {
            query = query.allow_missing_payload();
        }

        let (query, recipients) = match self.to {
            Recipient::Everyone => (query.to_all_consumers(), "to every consumer of the topic"),
            Recipient::Consumer => {
                self.selection.source.check(admin)?;
                (query, "to this consumer only")
            }
        };

        let query = query
            .flag(self.repeat, DeadLetterQuery::repeat)
            .flag(self.without_deadline, DeadLetterQuery::without_deadline);
        let is_dry_run = self.selection.confirm.dry_run;
        if !is_dry_run {
            query.check_replay()?;
        }

        let preview = self.preview(&query)?;
        if !is_dry_run && preview.replayable == 0 && preview.expired > 0 {
            let reason = describe_expired(preview.expired);
            return Err(CliError::failed(format!(
                "nothing was changed, because reply handlers would skip {reason}"
            )));
        }

        let action = self.describe(&preview, n, recipients);
        let counts = serde_json::json!({ "count": preview.replayable, "expired": preview.expired });
        if !self.selection.confirm(global, out, counts, &action)? {
            return Ok(Exit::Success);
        }

        let done = job.run("replaying", n, "dead letters", || {
            if self.selection.all {
                query.replay_all(self.rate)
            } else {
                query.replay(&self.selection.ids)
            }
        })?;
        for id in &done.not_found {
            report_not_found(*id);
        }
        if done.expired > 0 {
            let reason = describe_expired(done.expired);
            print_err(format_args!("did not replay {reason}"));
        }

        let not_found = done.not_found.len() as u64;
        let text = format!(
            "replayed {}, already replayed {}, malformed {}, payload missing {}, expired {}, not found {not_found}",
            done.replayed,
            done.already_replayed,
            done.malformed,
            done.payload_missing,
            done.expired
        );

        let object = serde_json::json!({
            "replayed": done.replayed,
            "already_replayed": done.already_replayed,
            "malformed": done.malformed,
            "payload_missing": done.payload_missing,
            "expired": done.expired,
            "not_found": not_found,
            "applied": true,
        });
        out.show(&object, text)?;
        let succeeded = done.malformed + done.payload_missing + done.expired + not_found == 0;
        Ok(progress::exit_status(Exit::success_if(succeeded)))
    }

    fn preview(&self, query: &DeadLetterQuery) -> streamlane::Result<ReplayPreview> {
        let mut preview = ReplayPreview::default();
        let mut add = |letter: &DeadLetter| {
            if query.is_replayable(letter) {
                let is_request = matches!(letter.headers().get(REQUEST_HEADER), Ok(Some(_)));
                preview.replayable += 1;
                preview.requests += u64::from(is_request);
            } else if letter.replayed.is_none() && !self.without_deadline {
                preview.expired += u64::from(letter.is_expired_request());
            }
        };

        for id in BTreeSet::from_iter(&self.selection.ids) {
            query.get(*id)?.iter().for_each(&mut add);
        }

        let mut from = self.selection.all.then_some(StreamId::MIN);
        while from.is_some() {
            let page = query.page(from, COUNTED_PAGE_LEN)?;
            page.items.iter().for_each(&mut add);
            from = page.next;
        }
        Ok(preview)
    }

    /// Describes a replay of some of the `selected` dead letters.
    fn describe(&self, preview: &ReplayPreview, selected: u64, recipients: &str) -> String {
        let count = preview.replayable;
        let ConsumerArgs { topic, consumer } = &self.selection.source;
        let mut sentences = vec![format!(
            "This replays {count} dead letter(s) of {consumer} on topic {topic} {recipients}."
        )];

        if self.without_deadline && preview.requests > 0 {
            sentences.push(format!(
                "Reply handlers execute the {} request(s) among them, also if they have already done so, and no \
                 caller receives a reply.",
                preview.requests
            ));
        }
        if preview.expired > 0 {
            sentences.push(format!("It skips {}.", describe_expired(preview.expired)));
        }

        let skipped = selected.saturating_sub(count + preview.expired);
        if skipped > 0 {
            sentences.push(format!(
                "It skips {skipped} (already replayed, unreadable or not found)."
            ));
        }
        if self.selection.all && count > 1 {
            let rate = self.rate;
            let time = format_duration(Duration::from_secs(count - 1) / rate);
            sentences.push(format!(
                "It takes at least {time} at {rate} per second (--rate)."
            ));
        }
        sentences.join(" ")
    }
}

impl Delete {
    fn run(&self, admin: &Admin, global: &GlobalArgs, out: &mut Output) -> Result {
        let job = Job::new()?;
        let (query, n) = self.selection.resolve(&job.attach(admin))?;
        if !self.discard && !self.selection.confirm.dry_run {
            self.refuse_unreplayed(&query)?;
        }

        let ConsumerArgs { topic, consumer } = &self.selection.source;
        let action =
            format!("This permanently deletes {n} dead letter(s) of {consumer} on topic {topic}.");
        let counts = serde_json::json!({ "count": n });
        if !self.selection.confirm(global, out, counts, &action)? {
            return Ok(Exit::Success);
        }

        let deleted = if self.selection.all {
            job.run("deleting", n, "dead letters", || query.delete_all())?
        } else {
            self.delete_each(&query)?
        };
        out.object(&serde_json::json!({ "deleted": deleted, "applied": true }))?;
        out.line(format_args!("deleted {deleted}"))?;
        let succeeded = self.selection.all || deleted == n;
        Ok(progress::exit_status(Exit::success_if(succeeded)))
    }

    fn refuse_unreplayed(&self, query: &DeadLetterQuery) -> Result<()> {
        let mut count = if self.selection.all {
            query.clone().unreplayed().count()?
        } else {
            0
        };
        for id in &self.selection.ids {
            if query
                .get(*id)?
                .is_some_and(|letter| letter.replayed.is_none())
            {
                count += 1;
            }
        }

        if count == 0 {
            return Ok(());
        }

        Err(CliError::needs_discard(format_args!(
            "{count} unreplayed dead letters"
        )))
    }

    /// Deletes the IDs individually, so that missing ones can be reported.
    fn delete_each(&self, query: &DeadLetterQuery) -> streamlane::Result<u64> {
        let mut deleted = 0;
        for id in &self.selection.ids {
            match query.delete(&[*id])? {
                0 => report_not_found(*id),
                n => deleted += n,
            }
        }
        Ok(deleted)
    }
}

/// Names the skipped requests and the remedy.
fn describe_expired(count: u64) -> String {
    format!(
        "{count} expired request(s); if this consumer must still handle them, and their callers have neither sent them \
         again nor reported them as not executed, pass --without-deadline, and not --to everyone"
    )
}

fn report_not_found(id: StreamId) {
    print_err(format_args!("dead letter {id} not found"));
}

fn table(letters: &[DeadLetter]) -> Table<'_, DeadLetter> {
    let text = |bytes: Option<&[u8]>| truncate(&escape(bytes.unwrap_or_default()), 24);
    let replayed = |l: &DeadLetter| l.replayed.map_or(String::new(), |r| r.to_string());
    Table::new(letters)
        .right("partition", |l| l.partition)
        .left("id", |l| l.id)
        .left("last failure", |l| format_time(l.last_failure))
        .left("reason", |l| l.reason.map_or("?", DeadLetterReason::as_str))
        .right("deliveries", |l| l.deliveries)
        .left("type", |l| text(l.message_type()))
        .left("key", |l| text(l.key()))
        .left("replayed", replayed)
        .left("error", |l| &l.error) // Not shortened, because the cause can be anywhere in it.
}

fn details(letter: &DeadLetter) -> Vec<(&'static str, String)> {
    let text = |bytes: Option<&[u8]>| bytes.map_or("(none)".into(), escape);
    let mut details = vec![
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
        ("error", letter.error.clone()),
        ("type", text(letter.message_type())),
        ("key", text(letter.key())),
        ("headers", headers(letter)),
        (
            "replayed",
            letter.replayed.map_or("no".into(), |r| {
                format!("{r} {}", format_time(r.timestamp()))
            }),
        ),
        (
            "body",
            match letter.payload() {
                Some(payload) if letter.body().is_none() => payload.to_string(),
                _ => text(letter.body()),
            },
        ),
    ];

    if let Some(fields) = entry::raw_fields(letter) {
        details.push(("fields", entry::fields_text(fields)));
    }
    details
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

fn to_json(letter: &DeadLetter) -> serde_json::Value {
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
        "replayed": letter.replayed.map(|r| r.to_string()),
        "payload": entry::payload(letter.payload()),
        "headers": entry::headers_json(letter.headers()),
    });
    json::insert(&mut object, "type", letter.message_type());
    json::insert(&mut object, "key", letter.key());
    json::insert(&mut object, "body", letter.body());
    if let Some(fields) = entry::raw_fields(letter) {
        object["fields"] = fields.map(|(n, v)| entry::pair(n, v)).collect();
    }
    object
}
