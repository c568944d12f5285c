//! `streamlane tail`: prints the messages of a topic.

use std::time::Duration;

use streamlane::{Admin, Follow, ResetTo, StoredEntry};

use crate::{
    end::{End, Failure, Result},
    entry,
    open::Global,
    out::Out,
    place::{Place, wait},
    publish::pair,
    stderr::say,
};

/// The `BLOCK` timeout of each read.
const WAIT: Duration = Duration::from_secs(1);
/// The number of recent entries searched when filtering without `--from`.
const MOST_RECENT: usize = 1000;

/// Print the messages of a topic
///
///   streamlane tail orders
///   streamlane tail orders --follow --type OrderPlaced
///   streamlane tail orders --from 2h --key customer-7 --json
///   streamlane tail orders --from start --raw > bodies
///
/// Prints the newest messages by default. With --from, it reads from that
/// position to the current end, or indefinitely with --follow. It does not affect
/// consumers. Messages of a partition are in order, and partitions are merged by
/// timestamp.
///
/// External payloads (ClaimCheck) are fetched up to 1 MiB; use `entry` for larger
/// ones. Expired payloads are shown as missing.
///
/// JSON output: one line per message, as for `entry` but without "fields".
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub(crate) struct Tail {
    /// Topic name
    topic: String,

    /// Keep printing new messages
    #[arg(long, short)]
    follow: bool,

    /// Start position: start, end, an ID (exclusive), a timestamp or an age
    #[arg(long, value_name = "POSITION")]
    from: Option<Place>,

    /// Maximum number of messages (default: 10, or unlimited with --from)
    #[arg(long, short = 'n', value_name = "N")]
    lines: Option<usize>,

    /// Filter by partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Filter by message key
    #[arg(long)]
    key: Option<String>,

    /// Filter by message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: Option<String>,

    /// Filter by header (repeatable)
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = pair)]
    headers: Vec<(String, String)>,

    /// Print only the raw bodies, each followed by a newline
    #[arg(long, conflicts_with = "json")]
    raw: bool,
}

impl Tail {
    pub(crate) fn run(&self, global: &Global) -> Result {
        let admin = global.admin()?.without_payloads();
        let mut out = Out::of(global);
        if self.follow {
            out = out.at_once();
        }
        let mut left = self.lines.unwrap_or(usize::MAX);
        let mut follow =
            admin.follow(&self.topic, self.from.map_or(ResetTo::End, ResetTo::from))?;
        if let Some(partition) = self.partition
            && follow.position(partition).is_none()
        {
            let what = format!("topic {:?} has no partition {partition}", self.topic);
            return Err(Failure::NotThere(what));
        }
        if self.from.is_none() {
            self.recent(&admin, &follow, &mut out)?;
            left = usize::MAX;
        }
        if self.from.is_some() && !self.follow {
            self.up_to_now(&admin, &mut follow, &mut left, &mut out)?;
        }
        while self.follow && left > 0 {
            let entries = self.patiently(|| follow.next(WAIT))?;
            self.show(&admin, entries, &mut left, &mut out)?;
        }
        out.flush()?;
        Ok(End::Done)
    }

    /// Runs `call`. With `--follow`, retries transient errors indefinitely.
    fn patiently<T>(&self, mut call: impl FnMut() -> streamlane::Result<T>) -> Result<T> {
        loop {
            match call() {
                Err(e) if self.follow && e.is_retryable() => {
                    say(format_args!("{e}; retrying"));
                    wait(WAIT);
                }
                done => return Ok(done?),
            }
        }
    }

    /// Prints the newest entries before the tail position.
    fn recent(&self, admin: &Admin, follow: &Follow, out: &mut Out) -> Result<()> {
        let wanted = self.lines.unwrap_or(10);
        let mut recent = admin.recent(
            &self.topic,
            if self.is_filtered() {
                MOST_RECENT
            } else {
                wanted
            },
        )?;
        recent.retain(|e| Some(e.id) <= follow.position(e.partition) && self.wants(e));
        recent.truncate(wanted);
        recent.reverse();
        self.show(admin, recent, &mut usize::MAX.clone(), out)
    }

    /// Prints entries up to the current end of the topic.
    fn up_to_now(
        &self,
        admin: &Admin,
        follow: &mut Follow,
        left: &mut usize,
        out: &mut Out,
    ) -> Result<()> {
        let ends = admin.follow(&self.topic, ResetTo::End)?;
        while *left > 0 {
            let mut entries = follow.next(Duration::ZERO)?;
            if entries.is_empty() {
                break;
            }
            entries.retain(|e| Some(e.id) <= ends.position(e.partition));
            if entries.is_empty() {
                break;
            }
            self.show(admin, entries, left, out)?;
        }
        Ok(())
    }

    /// Prints up to `left` matching entries, fetching their payloads page by page.
    fn show(
        &self,
        admin: &Admin,
        mut entries: Vec<StoredEntry>,
        left: &mut usize,
        out: &mut Out,
    ) -> Result<()> {
        entries.retain(|e| self.wants(e));
        entries.truncate(*left);
        *left -= entries.len();
        while !entries.is_empty() {
            let page = self.patiently(|| admin.fetch_payloads(&mut entries))?;
            for entry in entries.drain(..page) {
                if self.raw {
                    entry::body(&entry, out)?;
                    out.raw(b"\n")?;
                } else if out.is_json() {
                    out.object(&entry::object(&entry))?;
                } else {
                    out.line(entry::line(&entry))?;
                }
            }
        }
        Ok(())
    }

    fn is_filtered(&self) -> bool {
        self.partition.is_some()
            || self.key.is_some()
            || self.message_type.is_some()
            || !self.headers.is_empty()
    }

    fn wants(&self, e: &StoredEntry) -> bool {
        let same = |wanted: &Option<String>, there: Option<&[u8]>| {
            wanted
                .as_ref()
                .is_none_or(|w| there == Some(w.as_bytes()) || w.is_empty() && there.is_none())
        };
        self.partition.is_none_or(|p| p == e.partition)
            && same(&self.key, e.key())
            && same(&self.message_type, e.message_type())
            && self.headers.iter().all(|(name, value)| {
                let mut all = e.headers().iter().flatten();
                all.any(|(n, v)| n == name.as_bytes() && v == value.as_bytes())
            })
    }
}
