//! `streamlane tail`: prints the messages of a topic.

use std::{collections::BTreeSet, time::Duration};

use streamlane::{
    __private::initial_lengths,
    StreamId,
    admin::{
        Admin,
        entries::{PayloadState, StoredEntry, Tail as TailReader},
        reset::ResetTo,
    },
    message::Text,
};

use crate::{
    args::{GlobalArgs, parse_header, time::parse_position},
    clock::sleep,
    exit::{CliError, Exit, Result},
    output::{Output, entry, format::with_commas, stderr::print_err},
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
///   streamlane tail orders --from start --raw > bodies
///   streamlane tail orders --partition 3 --id 1726000000000-0
///
/// Prints the newest messages by default. With --from, it reads from that
/// position to the current end, or indefinitely with --follow. It does not affect
/// consumers. Messages of a partition are in order, and partitions are merged by
/// timestamp.
///
/// With --from start, it exits with status 2 if messages are deleted before it
/// reads them. It cannot detect that from another position, with --follow, or if
/// --lines ends the output. On a busy topic with when_full = "drop_oldest", even
/// a fast reader can fail, because the oldest messages are deleted first. Pause
/// the publishers during such an export.
///
/// External payloads are fetched. Expired payloads are shown as missing.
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

    /// Maximum number of messages (default: 10, or unlimited with --from)
    #[arg(long, short = 'n', value_name = "N")]
    lines: Option<usize>,

    /// Filter by partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Show only the message with this ID
    #[arg(long, requires = "partition", conflicts_with_all = ["follow", "from", "lines", "key", "message_type", "headers"])]
    id: Option<StreamId>,

    /// Filter by message key
    #[arg(long)]
    key: Option<String>,

    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,

    /// Filter by header (repeatable)
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Print only the raw bodies, each followed by a newline unless --id is set
    #[arg(long, conflicts_with = "json")]
    raw: bool,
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

        let mut left = self.lines.unwrap_or(usize::MAX);
        let mut reader = admin.tail(&self.topic, self.from.unwrap_or(ResetTo::End))?;
        if let Some(partition) = self.partition
            && reader.position(partition).is_none()
        {
            let message = format!("topic {:?} has no partition {partition}", self.topic);
            return Err(CliError::NotFound(message));
        }

        if self.from.is_none() {
            self.recent(&admin, &reader, out)?;
            left = usize::MAX;
        }

        if self.from.is_some() && !self.follow {
            self.show_to_end(&admin, &mut reader, &mut left, out)?;
        }

        while self.follow && left > 0 && !out.is_closed() {
            let entries = self.with_retry(|| reader.next(WAIT))?;
            self.show(&admin, entries, &mut left, out)?;
        }
        Ok(Exit::Success)
    }

    /// Prints up to `left` matching entries before the current end. From the start, fails if any were deleted meanwhile.
    fn show_to_end(
        &self,
        admin: &Admin,
        reader: &mut TailReader,
        left: &mut usize,
        out: &mut Output,
    ) -> Result<()> {
        let is_export = self.from == Some(ResetTo::Start);
        let ends = admin.tail(&self.topic, ResetTo::End)?;
        let last = last_unread(reader, &ends);
        let mut has_more = last.is_some();
        let mut read = 0;
        while has_more && *left > 0 && !out.is_closed() {
            let mut entries = reader.next(Duration::ZERO)?;

            // New messages do not end the listing, because another partition can have IDs in the future.
            has_more = entries.last().is_some_and(|e| Some(e.id()) < last);
            entries.retain(|e| Some(e.id()) <= ends.position(e.partition()));
            entries.retain(|e| self.selects(e.partition()));
            read += entries.len() as u64;

            let without_payload = self.show(admin, entries, left, out)?;
            if is_export {
                read -= self.count_deleted(admin, &without_payload)?;
            }
        }

        if !is_export || *left == 0 || out.is_closed() {
            return Ok(());
        }

        // IDs cannot show whether a trim has deleted only messages that were already read.
        let lengths = (0..).zip(initial_lengths(&ends));
        let stored: u64 = lengths
            .filter(|(p, _)| self.selects(*p))
            .map(|(_, n)| n)
            .sum();
        if read < stored {
            out.flush()?;
            return Err(CliError::failed(format!(
                "the output is incomplete: {} of {} messages were deleted before they were read; \
                 write to a file or pause the publishers, and retry",
                with_commas(stored - read),
                with_commas(stored)
            )));
        }
        Ok(())
    }

    /// Counts the entries that are no longer stored. Their payloads were trimmed with them, and have not just expired.
    fn count_deleted(&self, admin: &Admin, entries: &[StoredEntry]) -> Result<u64> {
        let mut deleted = 0;

        // A trim starts at the oldest entry, so it has not reached the entries after a stored one.
        let mut stored_partitions = BTreeSet::new();
        for entry in entries {
            let partition = entry.partition();
            if stored_partitions.contains(&partition) {
                continue;
            }

            if admin.entry(&self.topic, partition, entry.id())?.is_some() {
                stored_partitions.insert(partition);
            } else {
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    fn show_one(&self, admin: &Admin, partition: u32, id: StreamId, out: &mut Output) -> Result {
        let Some(entry) = admin.entry(&self.topic, partition, id)? else {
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

        recent.truncate(wanted);
        recent.reverse();

        let mut unlimited = usize::MAX;
        self.show(admin, recent, &mut unlimited, out)?;
        Ok(())
    }

    /// Prints up to `left` matching entries, fetching their payloads page by page. Returns those whose payload is missing.
    fn show(
        &self,
        admin: &Admin,
        mut entries: Vec<StoredEntry>,
        left: &mut usize,
        out: &mut Output,
    ) -> Result<Vec<StoredEntry>> {
        entries.retain(|e| self.matches(e));
        entries.truncate(*left);
        *left -= entries.len();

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

        Ok(without_payload)
    }

    fn filters_by_content(&self) -> bool {
        self.key.is_some() || self.message_type.is_some() || !self.headers.is_empty()
    }

    fn selects(&self, partition: u32) -> bool {
        self.partition.is_none_or(|p| p == partition)
    }

    fn matches(&self, e: &StoredEntry) -> bool {
        let same = |wanted: &Option<String>, actual: Text<'_>| {
            wanted.as_deref().is_none_or(|wanted| actual == wanted)
        };
        self.selects(e.partition())
            && same(&self.key, e.key())
            && same(&self.message_type, e.message_type())
            && self.headers.iter().all(|(name, value)| {
                let mut all = e.headers().iter().flatten();
                all.any(|(n, v)| n == name.as_bytes() && v == value.as_bytes())
            })
    }
}

/// Returns the highest position of `ends` that `reader` has not reached.
fn last_unread(reader: &TailReader, ends: &TailReader) -> Option<StreamId> {
    let ranges = (0..u32::MAX).map_while(|p| reader.position(p).zip(ends.position(p)));
    ranges
        .filter_map(|(position, end)| (position < end).then_some(end))
        .max()
}
