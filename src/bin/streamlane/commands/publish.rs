//! `streamlane publish`: publishes messages from arguments or stdin.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    os::fd::AsFd,
    time::Duration,
};

use serde_json::json;
use streamlane::{Outcome, Publisher, Record, publisher::DeliveryTime};

use crate::{
    args::{
        BuilderExt, GlobalArgs,
        message::{MessageArgs, TopicArgs},
        time::parse_duration,
    },
    exit::{CliError, Exit, Result},
    interrupt,
    output::{
        Output, entry,
        format::{escape, format_time, truncate},
        progress,
        stderr::print_err,
    },
};

/// Lines per batch. It has several chunks, so that one is encoded while the server stores another. A partition can exceed
/// its backlog limit by one batch.
const BATCH_LINES: usize = 2048;
const INPUT_BUFFER_BYTES: usize = 1 << 20;

/// Publish one message, or one per line of standard input
///
/// The body is the BODY argument or all of standard input. With --lines or
/// --keyed, each input line is a message. Prints the ID of each message.
/// Messages without a key are spread across the partitions and are not ordered.
///
///   streamlane publish orders --type OrderPlaced --key customer-7 '{"id":1}'
///   streamlane publish orders --type OrderPlaced < order.json
///   streamlane publish ticks --type Tick --keyed < ticks.tsv
///   streamlane publish orders --type Reminder --delay 10m '{"id":1}'
///   streamlane publish prices --key sku-7 --delete
///   streamlane tail a --from start --json | streamlane publish b --from-json
///
/// A copy is incomplete if `tail` fails, so run that pipe with `set -o pipefail`.
/// If `a` was trimmed, pass --allow-trimmed on the first run, because a second
/// run would copy the messages again.
///
/// JSON output: one line per message with "id", or with "delayed" and "due" if
/// --delay is set.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Publish {
    /// Message type
    #[arg(
        long = "type",
        value_name = "TYPE",
        required_unless_present_any = ["from_json", "delete"]
    )]
    message_type: Option<String>,

    #[command(flatten)]
    message: MessageArgs,

    /// Publish a deletion of --key, for a topic with `keep_latest`
    #[arg(long, requires = "key", conflicts_with_all = ["body", "message_type", "lines", "keyed", "from_json"])]
    delete: bool,

    /// Read one body per line
    #[arg(long, conflicts_with = "body")]
    lines: bool,

    /// Read one tab-separated key and body per line
    #[arg(long, conflicts_with_all = ["body", "lines", "key"])]
    keyed: bool,

    /// Read one message per line, as `tail --json` prints them; they get new IDs and are routed by key
    #[arg(long, conflicts_with_all = ["body", "message_type", "key", "headers", "correlation_id", "lines", "keyed", "delay"])]
    from_json: bool,

    /// Delay delivery by this duration, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with_all = ["lines", "keyed"])]
    delay: Option<Duration>,

    #[command(flatten)]
    topic: TopicArgs,
}

impl Publish {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let publisher = self.topic.open(global)?.publisher(&self.topic.name)?;
        if self.lines || self.keyed || self.from_json {
            return self.publish_lines(&publisher, out);
        }

        self.publish_one(&publisher, out)?;
        Ok(Exit::Success)
    }

    fn publish_one(&self, publisher: &Publisher, out: &mut Output) -> Result<()> {
        let body = if self.delete {
            Vec::new()
        } else {
            self.message.read_body()?
        };

        let message = self.record(&body, self.message.key());
        let Some(delay) = self.delay else {
            let id = publisher.send(&message)?.id;
            return out.show(&json!({ "id": id.to_string() }), id);
        };

        let delayed = publisher.schedule(&message, DeliveryTime::After(delay))?;
        let due = format_time(delayed.due());
        let object = json!({ "delayed": delayed.to_string(), "due": due });
        out.show(&object, format_args!("{delayed}  due {due}"))
    }

    fn record<'a>(&'a self, body: &'a [u8], key: &'a [u8]) -> Record<'a> {
        let record = if self.delete {
            Record::deletion(key)
        } else {
            Record::new(self.message_type.as_deref().unwrap_or_default(), body)
        };
        self.message.apply(record, key)
    }

    fn publish_lines(&self, publisher: &Publisher, out: &mut Output) -> Result {
        interrupt::install_handler()?;
        let published = progress::counter("published");
        let mut input = BufReader::with_capacity(INPUT_BUFFER_BYTES, io::stdin());
        let is_file = is_stdin_a_file();

        while interrupt::defer() {
            // Ctrl-C ends a wait for input at once, because all IDs have been printed.
            let may_wait = !is_file && !input.buffer().contains(&b'\n');
            if may_wait && !interrupt::allow_exit() {
                break;
            }

            let lines = read_lines(&mut input)?;
            if !interrupt::defer() {
                break;
            }

            let done = published.position();
            if lines.is_empty() {
                return Ok(Exit::Success);
            }

            let parse = |(n, text): (u64, _)| {
                self.parse_line(text).map_err(|reason| {
                    CliError::usage(format!(
                        "line {n} {reason}; only the first {done} lines were published"
                    ))
                })
            };
            let messages = (done + 1..)
                .zip(lines.iter().map(Vec::as_slice))
                .map(parse)
                .collect::<Result<Vec<_>>>()?;

            let results = publisher.send_batch(&messages);
            let mut failed = Vec::new();
            for (n, result) in (done + 1..).zip(results) {
                match result {
                    Ok(ack) => out.show(&json!({ "id": ack.id.to_string() }), ack.id)?,
                    Err(e) => failed.push((n, e)),
                }
            }

            published.inc(lines.len() as u64);
            out.flush()?;
            if !failed.is_empty() {
                return Err(describe_failures(&failed, published.position()));
            }
        }

        let done = published.position();
        print_err(format_args!(
            "interrupted: only the first {done} lines were published"
        ));
        Ok(Exit::Interrupted)
    }

    /// The error completes the sentence "line N".
    fn parse_line<'a>(&'a self, line: &'a [u8]) -> std::result::Result<Record<'a>, String> {
        if self.from_json {
            return Ok(entry::from_json(line)?.option(self.message.partition, Record::partition));
        }
        if !self.keyed {
            return Ok(self.record(line, self.message.key()));
        }

        let Some(tab) = line.iter().position(|b| *b == b'\t') else {
            return Err(format!(
                "has no tab after its key: {}",
                truncate(&escape(line), 40)
            ));
        };

        Ok(self.record(&line[tab + 1..], &line[..tab]))
    }
}

/// Lists exactly which of the first `sent` lines failed. `failed` is not empty.
fn describe_failures(failed: &[(u64, streamlane::Error)], sent: u64) -> CliError {
    let (first_line, first_error) = &failed[0];
    let mut text = format!("line {first_line}: {}", escape(first_error.to_string()));
    for (is_unknown, outcome) in [(false, "not published"), (true, "possibly published")] {
        let matching = failed
            .iter()
            .filter(|(_, e)| (e.outcome() != Outcome::NotApplied) == is_unknown);
        let lines: Vec<_> = matching.map(|(n, _)| *n).collect();
        let ranges = lines.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        });
        if !lines.is_empty() {
            let ranges = ranges.collect::<Vec<_>>().join(", ");
            text = format!("{text}\n{outcome}: lines {ranges}");
        }
    }

    CliError::failed(format!(
        "{text}\nthe other lines up to {sent} were published, and later lines were not"
    ))
}

/// Returns whether stdin is a regular file, whose reads never wait for input.
fn is_stdin_a_file() -> bool {
    let file = io::stdin().as_fd().try_clone_to_owned().map(File::from);
    let metadata = file.and_then(|file| file.metadata());
    metadata.is_ok_and(|metadata| metadata.is_file())
}

/// Reads the next batch of lines without their line endings. Empty at end of input.
///
/// A batch ends when no complete line is buffered, so that a slow pipe is not held back.
fn read_lines(input: &mut BufReader<impl Read>) -> io::Result<Vec<Vec<u8>>> {
    let mut lines = Vec::new();
    while lines.is_empty() || lines.len() < BATCH_LINES && input.buffer().contains(&b'\n') {
        let Some(mut line) = input.split(b'\n').next().transpose()? else {
            break;
        };
        line.pop_if(|last| *last == b'\r');
        lines.push(line);
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::parse_header;

    #[test]
    fn only_line_endings_are_stripped() {
        let mut input = BufReader::new(&b"a\n\n b \r\nlast"[..]);
        let lines = read_lines(&mut input).unwrap();
        assert_eq!(lines, [&b"a"[..], b"", b" b "]);
        assert_eq!(read_lines(&mut input).unwrap(), [b"last"]);
        assert!(read_lines(&mut input).unwrap().is_empty());
        let many = "x\n".repeat(BATCH_LINES + 1);
        let mut input = BufReader::new(many.as_bytes());
        assert_eq!(read_lines(&mut input).unwrap().len(), BATCH_LINES);
        assert_eq!(read_lines(&mut input).unwrap().len(), 1);
        assert_eq!(parse_header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(parse_header("a").is_err());
    }
}
