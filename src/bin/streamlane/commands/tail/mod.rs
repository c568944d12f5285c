//! `streamlane tail`: prints the messages of a topic.

mod losses;

use std::time::Duration;

use streamlane::{
    StreamId,
    admin::{
        Admin,
        entries::{PayloadState, StoredEntry, Tail as TailReader},
        reset::ResetTo,
    },
    message::Text,
};

use self::losses::{
    count_deleted, describe_loss, describe_range, describe_share, describe_trimmed_start,
    incomplete, lost_range,
};
use crate::{
    args::{
        GlobalArgs,
        id::{check_id, check_position, parse_id},
        parse_header,
        time::parse_position,
    },
    clock::sleep,
    exit::{CliError, Exit, Result},
    output::{Output, entry, format::with_commas, stderr::print_err},
    suggestion::command_line,
};

/// The `BLOCK` timeout of each read. It is also the retry delay, so it limits how often an outage prints an error.
const WAIT: Duration = Duration::from_secs(1);
/// The most entries that are read without `--from`, which is the limit of [`TailReader::recent`].
const MAX_RECENT: usize = 1000;

/// Print the messages of a topic
///
///   streamlane tail orders
///   streamlane tail orders --follow --type OrderPlaced
///   streamlane tail orders --from 2h --key customer-7 --json
///   streamlane tail orders --from 2h --until 1h --correlation-id order-7
///   streamlane tail orders --from start --allow-trimmed --raw > bodies
///   streamlane tail orders --partition 3 --id 1726000000000-0
///
/// Prints the newest messages by default. With --from, it reads from that
/// position to the current end, or indefinitely with --follow. It does not affect
/// consumers. Messages of a partition are in order, and partitions are merged by
/// timestamp.
///
/// --until ends where --from would start: before a time, or after an ID. Adjacent
/// ranges therefore have each message once. An end in the future needs --follow,
/// which exits once the server's clock has passed it. Without --from, it prints
/// the newest messages before the end.
///
/// If messages after --from were trimmed or deleted, it prints the others, reports
/// that on stderr and exits with status 2. Redis does not record which IDs it has
/// trimmed, so a position before the oldest message of a trimmed partition counts
/// too. With --allow-trimmed, it exports the retained messages with status 0.
/// Those can lack keys of a topic with keep_latest, so export that with `latest`.
///
/// It also exits with status 2 if messages are deleted while it runs, before it
/// reads them. On a busy topic with when_full = "drop_oldest", even a fast reader
/// can fail, because the oldest messages are deleted first. Pause the publishers
/// during such an export. With --follow, it reports each gap and continues.
///
/// External payloads are fetched. Expired payloads are shown as missing. With
/// --from, they also cause status 2, unless --allow-trimmed is set.
///
/// --id shows one message in detail, and exits with status 1 if it or its payload
/// is missing.
///
/// JSON output: one line per message with "topic", "partition", "id", "at",
/// "type", "key", "correlation_id", "traceparent", "headers" (objects with "name"
/// and "value"), "body", "external", "payload" (fetched or missing for an external
/// payload, otherwise null). With --id, and for existing streams, "fields" has all
/// raw fields in the same form as headers. Values that are not UTF-8 are
/// hex-encoded, as in "body_hex". `publish --from-json` reads this format.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Tail {
    /// Topic name
    topic: String,

    /// Keep printing new messages
    #[arg(long, short)]
    follow: bool,

    /// Start position: start, end, an ID (exclusive), a timestamp or an age
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    from: Option<ResetTo>,

    /// End position: end, an ID (inclusive), a timestamp or an age (exclusive)
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    until: Option<ResetTo>,

    /// Exit with status 0 even if messages after --from were already trimmed, or their payloads have expired
    #[arg(long, requires = "from")]
    allow_trimmed: bool,

    /// Maximum number of messages (default: 10, or unlimited with --from)
    #[arg(long, short = 'n', value_name = "N")]
    lines: Option<usize>,

    /// Filter by partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Show only the message with this ID
    #[arg(long, value_parser = parse_id, requires = "partition", conflicts_with_all = ["follow", "from", "until", "lines", "key", "message_type", "correlation_id", "headers"])]
    id: Option<StreamId>,

    /// Filter by message key
    #[arg(long)]
    key: Option<String>,

    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,

    /// Filter by correlation ID
    #[arg(long, value_name = "ID")]
    correlation_id: Option<String>,

    /// Filter by header (repeatable)
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Print only the raw bodies, each followed by a newline unless --id is set
    #[arg(long, conflicts_with = "json")]
    raw: bool,
}

/// The progress of the output.
struct Printed {
    /// How many more messages may be printed.
    left: usize,
    last: Option<StreamId>,
    /// Whether the limit has excluded a matching message.
    is_cut_off: bool,
    /// The number of printed messages whose payload is missing.
    without_payload: u64,
}

impl Printed {
    fn up_to(lines: Option<usize>) -> Self {
        Self {
            left: lines.unwrap_or(usize::MAX),
            last: None,
            is_cut_off: false,
            without_payload: 0,
        }
    }

    fn wants_more(&self, out: &Output) -> bool {
        self.left > 0 && !out.is_closed()
    }

    /// Returns whether the output lacks messages after `id`, as opposed to ending before them.
    fn covers(&self, id: StreamId, out: &Output) -> bool {
        self.wants_more(out) || Some(id) < self.last
    }
}

impl Tail {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let admin = global.admin()?.without_payloads();
        if let Some((partition, id)) = self.partition.zip(self.id) {
            return self.show_one(&admin, partition, id, out);
        }
        if self.follow {
            out.disable_buffering();
        }

        let mut reader = self.open(&admin)?;
        let trimmed = reader.take_gaps();
        let is_start_missing = !trimmed.is_empty() && !self.allow_trimmed;
        if !trimmed.is_empty() {
            print_err(format_args!("{}", describe_trimmed_start(&trimmed)));
            self.suggest_latest(&reader);
        }

        let mut printed = Printed::up_to(self.from.and(self.lines));
        if self.from.is_none() {
            self.recent(&admin, &reader, out)?;
        }

        let mut is_complete = true;
        if self.follow {
            is_complete = self.show_new(&admin, &mut reader, &mut printed, out)?;
        } else if self.from.is_some() {
            self.show_to_end(&admin, &mut reader, &mut printed, out)?;
        }

        let is_cut_off = printed.is_cut_off || printed.left == 0 && !reader.is_finished();
        if self.until.is_some() && self.from.is_some() && is_cut_off {
            out.flush()?;
            print_err(format_args!(
                "the output ends before --until, because of --lines"
            ));
        }

        // A closed output is the usual end of --follow.
        if self.follow && out.is_closed() {
            return Ok(Exit::Success);
        }
        if is_start_missing {
            out.flush()?;
            return Err(CliError::failed(
                "the output has only the retained messages; add --allow-trimmed to accept that",
            ));
        }
        if self.from.is_some()
            && printed.without_payload > 0
            && !self.allow_trimmed
            && !out.is_closed()
        {
            out.flush()?;
            return Err(CliError::failed(format!(
                "the output is incomplete: the payloads of {} of its messages have expired or were deleted; \
                 add --allow-trimmed to accept that",
                with_commas(printed.without_payload)
            )));
        }
        Ok(if is_complete {
            Exit::Success
        } else {
            Exit::Incomplete
        })
    }

    /// Starts to read the selected range and partitions.
    fn open(&self, admin: &Admin) -> Result<TailReader> {
        let from = self.from.unwrap_or(ResetTo::End);
        let until = self.until.or((!self.follow).then_some(ResetTo::End));
        check_position(admin, &self.topic, from)?;
        let mut reader = match until {
            Some(until) => {
                check_position(admin, &self.topic, until)?;
                let reader = admin.tail_until(&self.topic, from, until);
                reader.map_err(CliError::from_argument)?
            }
            None => admin.tail(&self.topic, from)?,
        };

        if let Some(partition) = self.partition {
            if reader.position(partition).is_none() {
                let message = format!("topic {:?} has no partition {partition}", self.topic);
                return Err(CliError::NotFound(message));
            }
            reader = reader.only_partition(partition);
        }

        if self.from.is_some() && !self.follow && reader.is_live() {
            return Err(CliError::usage(
                "--until has not passed on the server yet, so the output would be incomplete; add --follow to wait for it",
            ));
        }
        Ok(reader)
    }

    fn suggest_latest(&self, reader: &TailReader) {
        if reader.may_lack_keys() {
            print_err(format_args!(
                "the topic was trimmed, so keys can be missing here; to print or copy the latest message of every key, \
                 run `{}`",
                command_line("latest {T}", &self.topic, "")
            ));
        }
    }

    /// Prints matching entries as they arrive, and reports gaps. Returns whether the output has none.
    fn show_new(
        &self,
        admin: &Admin,
        reader: &mut TailReader,
        printed: &mut Printed,
        out: &mut Output,
    ) -> Result<bool> {
        let mut first_gap = None;
        while !reader.is_finished() && printed.wants_more(out) {
            let entries = self.with_retry(|| reader.next(WAIT));
            let entries = match self.until {
                Some(_) => entries.map_err(incomplete)?,
                None => entries?,
            };
            for gap in reader.take_gaps() {
                first_gap = Some(gap.after.min(first_gap.unwrap_or(StreamId::MAX)));
                print_err(format_args!(
                    "{} deleted before being read (partition={} after={})",
                    describe_loss(&[gap]),
                    gap.partition,
                    gap.after
                ));
            }
            self.show(admin, entries, printed, out)?;
        }
        Ok(first_gap.is_none_or(|id| !printed.covers(id, out)))
    }

    /// Prints the matching entries up to the end. Fails if any were deleted meanwhile.
    fn show_to_end(
        &self,
        admin: &Admin,
        reader: &mut TailReader,
        printed: &mut Printed,
        out: &mut Output,
    ) -> Result<()> {
        let mut read = 0;
        let mut without_body = 0;
        let mut gaps = Vec::new();
        let mut show_page = |reader: &mut TailReader, printed: &mut Printed, out: &mut Output| {
            let entries = reader.next(Duration::ZERO)?;
            gaps.extend(reader.take_gaps());
            read += entries.len() as u64;

            let without_payload = self.show(admin, entries, printed, out)?;
            count_deleted(admin, &without_payload).map(|deleted| without_body += deleted)
        };
        while !reader.is_finished() && printed.wants_more(out) {
            show_page(reader, printed, out).map_err(incomplete)?;
        }

        gaps.retain(|gap| printed.covers(gap.after, out));
        if gaps.is_empty() && without_body == 0 || out.is_closed() {
            return Ok(());
        }

        let (min, max) = lost_range(&gaps);
        let loss = if min == max && printed.left > 0 {
            describe_share(min + without_body, min + read)
        } else {
            describe_range(min + without_body, max + without_body)
        };
        let verb = if min + without_body > 0 {
            "is"
        } else {
            "may be"
        };
        out.flush()?;
        Err(CliError::failed(format!(
            "the output {verb} incomplete: {loss} deleted before being read; \
             write to a file or pause the publishers, and retry"
        )))
    }

    fn show_one(&self, admin: &Admin, partition: u32, id: StreamId, out: &mut Output) -> Result {
        let Some(entry) = admin.entry(&self.topic, partition, id)? else {
            check_id(admin, &self.topic, id)?;
            let message = format!(
                "entry not found (topic={} partition={partition} id={id})",
                self.topic
            );
            return Err(CliError::NotFound(message));
        };

        if self.raw {
            out.raw(entry::raw_body(&entry))?;
        } else {
            let mut object = entry::to_json(&entry);
            object["fields"] = entry.fields().map(|(n, v)| entry::pair(n, v)).collect();
            out.show(&object, &entry)?;
        }

        Ok(Exit::success_if(
            entry.has_body() || entry.payload().is_none(),
        ))
    }

    /// Runs `call`. With `--follow`, retries transient errors indefinitely.
    fn with_retry<T>(&self, mut call: impl FnMut() -> streamlane::Result<T>) -> Result<T> {
        loop {
            match call() {
                Err(e) if self.follow && e.is_retryable() => {
                    print_err(format_args!("{e}; retrying"));
                    sleep(WAIT);
                }
                done => return Ok(done?),
            }
        }
    }

    /// Prints the newest entries before the tail position.
    fn recent(&self, admin: &Admin, reader: &TailReader, out: &mut Output) -> Result<()> {
        let wanted = self.lines.unwrap_or(10);
        let searched = if self.filters_by_content() {
            MAX_RECENT
        } else {
            wanted
        };
        let (mut recent, is_cut_off) = reader.recent(self.partition, searched)?;
        let read = recent.len();
        recent.retain(|e| self.matches(e));

        // On a busy topic, these messages cover only seconds, so a short result does not show that there are no others.
        if is_cut_off && recent.len() < wanted {
            print_err(format_args!(
                "only the newest {read} messages were read; use --from to read more"
            ));
        }

        if recent.len() < wanted && (self.key.is_none() || recent.is_empty()) {
            self.suggest_latest(reader);
        }

        recent.truncate(wanted);
        recent.reverse();

        self.show(admin, recent, &mut Printed::up_to(None), out)?;
        Ok(())
    }

    /// Prints the matching entries up to the limit, fetching their payloads page by page. Returns those whose payload is missing.
    fn show(
        &self,
        admin: &Admin,
        mut entries: Vec<StoredEntry>,
        printed: &mut Printed,
        out: &mut Output,
    ) -> Result<Vec<StoredEntry>> {
        entries.retain(|e| self.matches(e));
        printed.is_cut_off |= entries.len() > printed.left;
        entries.truncate(printed.left);
        printed.left -= entries.len();
        printed.last = printed.last.max(entries.last().map(StoredEntry::id));

        let mut without_payload = Vec::new();
        while !entries.is_empty() && !out.is_closed() {
            let page = self.with_retry(|| admin.fetch_payloads(&mut entries))?;
            for entry in entries.drain(..page) {
                if self.raw {
                    out.raw(entry::raw_body(&entry))?;
                    out.raw(b"\n")?;
                } else if out.is_json() {
                    out.object(&entry::to_json(&entry))?;
                } else {
                    out.line(entry::line(&entry))?;
                }

                if matches!(entry.payload(), Some(PayloadState::Missing(_))) {
                    without_payload.push(entry);
                }
            }
        }

        printed.without_payload += without_payload.len() as u64;
        Ok(without_payload)
    }

    fn filters_by_content(&self) -> bool {
        self.key.is_some()
            || self.message_type.is_some()
            || self.correlation_id.is_some()
            || !self.headers.is_empty()
    }

    fn matches(&self, e: &StoredEntry) -> bool {
        let same = |wanted: &Option<String>, actual: Text<'_>| {
            wanted.as_deref().is_none_or(|wanted| actual == wanted)
        };
        same(&self.key, e.key())
            && same(&self.correlation_id, e.correlation_id())
            && same(&self.message_type, e.message_type())
            && self.headers.iter().all(|(name, value)| {
                let mut all = e.headers().iter().flatten();
                all.any(|(n, v)| n == name.as_bytes() && v == value.as_bytes())
            })
    }
}
