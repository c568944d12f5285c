//! `streamlane publish`: publishes messages from arguments or stdin.

use std::{
    io::{self, BufRead, Read},
    time::Duration,
};

use serde_json::json;
use streamlane::{Publisher, Record, Streams, producer::DeliveryTime};

use crate::{
    args::{BuilderExt, GlobalArgs, parse_header, time::parse_duration},
    exit::{CliError, Exit, Result},
    output::{
        Output,
        format::{escape, format_time, truncate},
        progress,
    },
    topic_keys,
};

/// Lines published per round trip.
const BATCH_LINES: usize = 512;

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
///
/// JSON output: one line per message with "id", or with "delayed" and "due" if
/// --delay is set.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
#[allow(clippy::struct_excessive_bools, reason = "independent flags")]
pub(crate) struct Publish {
    /// Topic name
    topic: String,

    /// Message body (default: standard input)
    #[arg(conflicts_with_all = ["lines", "keyed"])]
    body: Option<String>,

    /// Message type
    #[arg(long = "type", value_name = "TYPE")]
    message_type: String,

    /// Message key; messages with the same key are handled in order
    #[arg(long)]
    key: Option<String>,

    /// Add a header (repeatable)
    #[arg(long = "header", value_name = "NAME=VALUE", value_parser = parse_header)]
    headers: Vec<(String, String)>,

    /// Correlation ID that links related messages
    #[arg(long, value_name = "ID")]
    correlation_id: Option<String>,

    /// Publish to this partition instead of routing by key
    #[arg(long, value_name = "N")]
    partition: Option<u32>,

    /// Read one body per line
    #[arg(long)]
    lines: bool,

    /// Read one tab-separated key and body per line
    #[arg(long, conflicts_with_all = ["lines", "key"])]
    keyed: bool,

    /// Delay delivery by this duration, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with_all = ["lines", "keyed"])]
    delay: Option<Duration>,

    /// Wait until this many replicas have each message
    #[arg(long, value_name = "N")]
    wait_for_replicas: Option<u32>,

    /// Wait until each message is flushed to disk (Redis 7.2 or later)
    #[arg(long)]
    wait_for_fsync: bool,

    /// Create the topic if it does not exist
    #[arg(long)]
    create: bool,
}

impl Publish {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let publisher = self.publisher(global)?;
        if self.lines || self.keyed {
            self.publish_lines(&publisher, out)?;
        } else {
            self.publish_one(&publisher, out)?;
        }
        Ok(Exit::Success)
    }

    /// Creates a publisher whose settings match the stored topic.
    fn publisher(&self, global: &GlobalArgs) -> Result<Publisher> {
        let mut streams = global.open()?;
        let recorded = topic_keys::read(&streams, &self.topic, global.timeout)?;
        if !self.create && !recorded.exists {
            let error = CliError::no_topic(&self.topic);
            return Err(CliError::NotFound(format!(
                "{error}; pass --create to create it"
            )));
        }
        let settings = streams.settings().clone();
        let mut topic = settings.topic(&self.topic);
        topic.wait_for_replicas = self.wait_for_replicas.unwrap_or(topic.wait_for_replicas);
        topic.wait_for_fsync |= self.wait_for_fsync;
        topic.co_locate_partitions &= !recorded.is_spread;
        // The name of a custom partitioner is enough for keyless messages and explicit partitions.
        topic.partitioner_name = recorded.partitioner.unwrap_or(topic.partitioner_name);
        if topic != settings.topic(&self.topic) {
            streams = Streams::open(settings.with_topic(&self.topic, topic))?;
        }
        Ok(streams.publisher(&self.topic)?)
    }

    fn publish_one(&self, publisher: &Publisher, out: &mut Output) -> Result<()> {
        let mut body = Vec::new();
        if let Some(text) = &self.body {
            body.extend_from_slice(text.as_bytes());
        } else {
            io::stdin().lock().read_to_end(&mut body)?;
        }
        let message = self.message(&body, self.key.as_deref().unwrap_or_default().as_bytes());
        let Some(delay) = self.delay else {
            let id = publisher.send(&message)?.id;
            return out.show(&json!({ "id": id.to_string() }), id);
        };
        let delayed = publisher.schedule(&message, DeliveryTime::After(delay))?;
        let due = format_time(delayed.due());
        let object = json!({ "delayed": delayed.to_string(), "due": due });
        out.show(&object, format_args!("{delayed}  due {due}"))
    }

    fn message<'a>(&'a self, body: &'a [u8], key: &'a [u8]) -> Record<'a> {
        let mut message = Record::new(&*self.message_type, body)
            .flag(!key.is_empty(), |m| m.key(key))
            .option(self.correlation_id.as_ref(), Record::correlation_id)
            .option(self.partition, Record::partition);
        for (name, value) in &self.headers {
            message = message.header(name, value);
        }
        message
    }

    fn publish_lines(&self, publisher: &Publisher, out: &mut Output) -> Result<()> {
        let (published, mut line) = (progress::counter("published"), 0);
        let mut input = io::stdin().lock();

        loop {
            let lines = read_lines(&mut input)?;
            if lines.is_empty() {
                return Ok(());
            }
            let messages = (line + 1..)
                .zip(&lines)
                .map(|(n, text)| self.parse_line(n, text));
            let messages = messages.collect::<Result<Vec<_>>>()?;
            for result in publisher.send_batch(&messages) {
                line += 1;
                let id = result
                    .map_err(|e| {
                        CliError::failed(format!(
                            "line {line}: {e}; {} earlier lines were published, and lines up \
                             to {} may also have been published",
                            published.position(),
                            line + lines.len() as u64 - 1,
                        ))
                    })?
                    .id;
                published.inc(1);
                out.show(&json!({ "id": id.to_string() }), id)?;
            }
        }
    }

    fn parse_line<'a>(&'a self, n: u64, line: &'a [u8]) -> Result<Record<'a>> {
        if !self.keyed {
            let key = self.key.as_deref().unwrap_or_default();
            return Ok(self.message(line, key.as_bytes()));
        }
        let Some(tab) = line.iter().position(|b| *b == b'\t') else {
            let text = truncate(&escape(line), 40);
            return Err(CliError::usage(format!(
                "line {n} has no tab after its key: {text}"
            )));
        };
        Ok(self.message(&line[tab + 1..], &line[..tab]))
    }
}

/// Reads the next batch of lines without their line endings. Empty at end of input.
fn read_lines(input: &mut impl BufRead) -> io::Result<Vec<Vec<u8>>> {
    let lines = input.split(b'\n').take(BATCH_LINES);
    let mut lines = lines.collect::<io::Result<Vec<_>>>()?;
    for line in &mut lines {
        line.pop_if(|last| *last == b'\r');
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_line_endings_are_stripped() {
        let mut input = &b"a\n\n b \r\nlast"[..];
        let lines = read_lines(&mut input).unwrap();
        assert_eq!(lines, [&b"a"[..], b"", b" b ", b"last"]);
        assert!(read_lines(&mut input).unwrap().is_empty());
        let many = "x\n".repeat(BATCH_LINES + 1);
        let mut input = many.as_bytes();
        assert_eq!(read_lines(&mut input).unwrap().len(), BATCH_LINES);
        assert_eq!(read_lines(&mut input).unwrap().len(), 1);
        assert_eq!(parse_header("a=b=c"), Ok(("a".into(), "b=c".into())));
        assert!(parse_header("a").is_err());
    }
}
