//! `streamlane publish`: publishes messages from arguments or stdin.

mod batch;
mod replay;

use std::time::Duration;

use serde_json::{Value, json};
use streamlane::{Publisher, Record, publisher::DeliveryTime};

use self::{batch::BatchSender, replay::parse_speed};
use crate::{
    args::{
        BuilderExt, GlobalArgs,
        message::{MessageArgs, TopicArgs},
        time::parse_duration,
    },
    exit::{CliError, Exit, Result},
    input::{LineError, LineReader, Stdin, is_blank},
    interrupt,
    output::{
        Output,
        entry::{self, OnRequest},
        format::{escape, format_time, truncate},
        json,
        stderr::print_err,
    },
};

/// Messages per batch. It has several chunks, so that one is encoded while the server stores another. A partition can exceed
/// its backlog limit by one batch.
const BATCH_LINES: usize = 2048;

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
///   streamlane latest prices | streamlane publish copy --from-json
///   streamlane publish test --from-json --speed 10 < hour.jsonl > /dev/null
///
/// Lines end in LF or CR LF. Blank lines are skipped, even if they have spaces or
/// tabs. With --keyed, a key and a tab publish an empty body. A byte order mark is
/// removed, and UTF-16 that has one is converted to UTF-8. A single body is
/// published unchanged. No message can exceed max_message_bytes.
///
/// While the topic is full, lines wait and keep their order per key. After an
/// error or Ctrl-C, standard error shows which lines were published.
///
/// A copy is incomplete if `tail` or `latest` fails, so run the pipe with
/// `set -o pipefail`. Copy a topic with keep_latest with `latest`, because `tail`
/// lacks the keys whose messages were trimmed. If another topic was trimmed, pass
/// --allow-trimmed on the first run, because a second run would copy the messages
/// again.
///
/// --from-json stops at a request, because reply handlers skip it after its
/// deadline. If the input can have requests, pass --without-deadline or
/// --keep-deadline on the first run.
///
/// --speed keeps the gaps between the "at" times of the lines, divided by FACTOR.
/// Each line is due relative to the first, so after a delay, the overdue lines are
/// published at full speed. Standard error shows the progress and a summary, and
/// reports messages that are over 100 ms late. They do not change the exit status.
/// Lines are sent in input order. If "at" is missing or goes back by over 1 s, as
/// in the output of `latest`, the line is invalid. An invalid line stops the
/// replay when it is read, which can be before earlier lines are due.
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
    #[arg(long, group = "by_line", conflicts_with = "body")]
    lines: bool,

    /// Read one tab-separated key and body per line; quotes are kept
    #[arg(long, group = "by_line", conflicts_with_all = ["body", "key"])]
    keyed: bool,

    /// Read one message per line, as `tail --json` and `latest` print them; they get new IDs and are routed by key
    #[arg(long, group = "by_line", conflicts_with_all = ["body", "message_type", "key", "headers", "correlation_id", "delay"])]
    from_json: bool,

    /// Keep the original gaps between messages, at this multiple of their speed: 1 is the original, 10 is faster, 0.5 is slower
    #[arg(long, value_name = "FACTOR", value_parser = parse_speed, requires = "from_json", conflicts_with_all = ["message_type", "delete", "body", "delay"])]
    speed: Option<f64>,

    /// Copy requests as ordinary messages, which reply handlers execute at any time
    #[arg(long, requires = "from_json", conflicts_with_all = ["message_type", "delete", "keep_deadline"])]
    without_deadline: bool,

    /// Copy requests unchanged, so that reply handlers skip the expired ones
    #[arg(long, requires = "from_json", conflicts_with_all = ["message_type", "delete"])]
    keep_deadline: bool,

    /// Stop if a full topic accepts no line for this long
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration, requires = "by_line", conflicts_with_all = ["body", "delete"])]
    max_wait: Duration,

    /// Delay delivery by this duration, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with_all = ["lines", "keyed"])]
    delay: Option<Duration>,

    #[command(flatten)]
    topic: TopicArgs,
}

impl Publish {
    pub(super) fn run(&self, global: &GlobalArgs, out: &mut Output) -> Result {
        let streams = self.topic.open(global)?;
        let max_bytes = streams.settings().max_message_bytes;
        let publisher = streams.publisher(&self.topic.name)?;
        if self.lines || self.keyed || self.from_json {
            return self.publish_lines(&publisher, max_bytes, out);
        }

        self.publish_one(&publisher, max_bytes, out)?;
        Ok(Exit::Success)
    }

    fn publish_one(&self, publisher: &Publisher, max_bytes: u32, out: &mut Output) -> Result<()> {
        let body = if self.delete {
            Vec::new()
        } else {
            let remedy = "pass --lines to publish one message per line";
            self.message.read_body(max_bytes, remedy)?
        };

        let message = self.record(&body, self.message.key());
        let Some(delay) = self.delay else {
            let id = publisher
                .send(&message)
                .map_err(CliError::from_argument)?
                .id;
            return out.show(&json!({ "id": id.to_string() }), id);
        };

        let delayed = publisher.schedule(&message, DeliveryTime::After(delay));
        let delayed = delayed.map_err(CliError::from_argument)?;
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

    fn publish_lines(&self, publisher: &Publisher, max_bytes: u32, out: &mut Output) -> Result {
        interrupt::install_handler()?;
        interrupt::defer();
        let mut sender = BatchSender::new(publisher, self.max_wait);
        match self.speed {
            Some(speed) => replay::run(&mut sender, speed, max_bytes, self.json_converter(), out)?,
            None => self.publish_at_once(&mut sender, max_bytes, out)?,
        }

        if !interrupt::is_received() {
            return Ok(Exit::Success);
        }
        print_err(format_args!("interrupted: {}", sender.summary()));
        Ok(Exit::Interrupted)
    }

    /// Publishes standard input at full speed, until its end or Ctrl-C.
    fn publish_at_once(
        &self,
        sender: &mut BatchSender<'_>,
        max_bytes: u32,
        out: &mut Output,
    ) -> Result<()> {
        let mut input = if self.from_json {
            LineReader::json(Stdin::open()?, max_bytes)
        } else {
            LineReader::plain(Stdin::open()?, max_bytes)
        };

        while !interrupt::is_received() {
            let batch = Self::read_batch(&mut input);
            // Ctrl-C also ends the writer of a pipe, possibly within a line.
            if interrupt::is_received() {
                break;
            }

            let (numbers, lines) = batch.map_err(|e| e.with_effect(sender.summary()))?;
            if lines.is_empty() {
                break;
            }

            let records = numbers.iter().zip(&lines).map(|(n, line)| {
                self.parse_line(line)
                    .map_err(|reason| LineError::Invalid(*n, reason).with_effect(sender.summary()))
            });
            let records = records.collect::<Result<_>>()?;
            sender.send(&numbers, records, out)?;
        }
        Ok(())
    }

    /// Returns the numbers and the text of the next lines that are not blank. They are empty at the end of the input.
    ///
    /// A batch ends when no complete line is buffered, so that a slow pipe is not held back.
    fn read_batch(
        input: &mut LineReader,
    ) -> std::result::Result<(Vec<u64>, Vec<Vec<u8>>), LineError> {
        let (mut numbers, mut lines) = (Vec::new(), Vec::new());
        while lines.is_empty() || lines.len() < BATCH_LINES && input.has_buffered_line() {
            let Some(line) = input.read_line()? else {
                break;
            };
            if !is_blank(&line) {
                numbers.push(input.number());
                lines.push(line);
            }
        }
        Ok((numbers, lines))
    }

    /// Returns the function that converts the object of a line to a message.
    fn json_converter(
        &self,
    ) -> impl Fn(&Value) -> std::result::Result<Record<'static>, String> + use<> {
        let partition = self.message.partition;
        let on_request = match (self.without_deadline, self.keep_deadline) {
            (true, _) => OnRequest::RemoveDeadline,
            (_, true) => OnRequest::KeepDeadline,
            _ => OnRequest::Refuse,
        };
        move |object| Ok(entry::from_json(object, on_request)?.option(partition, Record::partition))
    }

    /// The error completes the sentence "line N".
    fn parse_line<'a>(&'a self, line: &'a [u8]) -> std::result::Result<Record<'a>, String> {
        if self.from_json {
            return self.json_converter()(&json::parse_object(line)?);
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
