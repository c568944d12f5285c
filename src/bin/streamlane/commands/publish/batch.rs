//! Publishes batches of numbered lines, waits while the topic is full, and reports which lines were published.

use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::json;
use streamlane::{Error, ErrorKind, Outcome, Publisher, Record, publisher::PublishAck};

use crate::{
    clock::{elapsed, now_ns, sleep},
    exit::{CliError, Result},
    interrupt,
    output::{
        Output,
        format::{counted, escape, format_duration},
        progress,
        stderr::print_err,
    },
};

/// The backoff while the topic is full. The publisher rejects most attempts without a request.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two notices of a wait.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);

type SendResult = streamlane::Result<PublishAck>;

pub(super) struct BatchSender<'a> {
    publisher: &'a Publisher,
    /// How long the topic may accept no message.
    max_wait: Duration,
    /// Counts the published messages.
    progress: ProgressBar,
    /// The last line of the last batch that was published completely.
    last_line: u64,
    last_notice_ns: Option<u64>,
}

impl<'a> BatchSender<'a> {
    pub(super) fn new(publisher: &'a Publisher, max_wait: Duration) -> Self {
        Self {
            publisher,
            max_wait,
            progress: progress::counter("published"),
            last_line: 0,
            last_notice_ns: None,
        }
    }

    pub(super) fn progress(&self) -> &ProgressBar {
        &self.progress
    }

    /// Describes the effect so far, if no batch has failed.
    pub(super) fn summary(&self) -> String {
        match self.last_line {
            0 => "nothing was published".into(),
            1 => "only the first line was published".into(),
            n => format!("only the first {n} lines were published"),
        }
    }

    /// Publishes `records`, which are from the lines `numbers`, and prints their IDs in that order.
    ///
    /// A full partition rejects all its messages of an attempt, so a retry of the rejected ones keeps their order.
    pub(super) fn send(
        &mut self,
        numbers: &[u64],
        mut records: Vec<Record<'_>>,
        out: &mut Output,
    ) -> Result<()> {
        let mut results = self.attempt(&records);
        // The index in `results` of each of `records`.
        let mut waiting: Vec<_> = (0..records.len()).collect();
        let mut printed = 0;
        let mut last_progress_ns = now_ns();
        let mut has_timed_out = false;

        while let Some(reason) = reason_to_wait(&results) {
            let attempted = waiting.len();
            let mut is_rejected = waiting.iter().map(|i| results[*i].is_err());
            records.retain(|_| is_rejected.next() == Some(true));
            waiting.retain(|i| results[*i].is_err());
            if waiting.len() < attempted {
                last_progress_ns = now_ns();
            }

            print_ids(&results[printed..waiting[0]], out)?;
            printed = waiting[0];
            has_timed_out = elapsed(last_progress_ns) >= self.max_wait;
            if has_timed_out {
                break;
            }

            self.report_wait(reason);
            sleep(RETRY_INTERVAL);
            if interrupt::is_received() {
                break;
            }
            for (i, result) in waiting.iter().zip(self.attempt(&records)) {
                results[*i] = result;
            }
        }

        self.progress.set_message("");
        print_ids(&results[printed..], out)?;
        self.finish(numbers, &results, has_timed_out)
    }

    fn attempt(&self, records: &[Record<'_>]) -> Vec<SendResult> {
        let results = self.publisher.send_batch(records);
        self.progress.inc(results.iter().flatten().count() as u64);
        results
    }

    fn report_wait(&mut self, reason: &Error) {
        self.progress.set_message("(waiting: the topic is full)");
        let is_due = |last| elapsed(last) >= NOTICE_INTERVAL;
        if self.last_notice_ns.is_none_or(is_due) {
            self.last_notice_ns = Some(now_ns());
            let published = counted(self.progress.position(), "message", "messages");
            print_err(format_args!("waiting after {published}: {reason}"));
        }
    }

    /// Records a complete batch, or fails with the exact lines that are missing.
    fn finish(
        &mut self,
        numbers: &[u64],
        results: &[SendResult],
        has_timed_out: bool,
    ) -> Result<()> {
        let last_line = numbers.last().copied().unwrap_or(self.last_line);
        let errors = numbers.iter().zip(results);
        let errors = errors.filter_map(|(n, result)| Some((n, result.as_ref().err()?)));

        // A full topic is the cause only if there is no other error.
        let Some((line, cause)) = errors.min_by_key(|(_, e)| is_full(e)) else {
            self.last_line = last_line;
            return Ok(());
        };

        let mut report = vec![if is_full(cause) && !has_timed_out {
            "interrupted while the topic was full".into()
        } else {
            format!("line {line}: {}", escape(cause.to_string()))
        }];
        if has_timed_out {
            let waited = format_duration(self.max_wait);
            report.push(format!("the topic stayed full for {waited} (--max-wait)"));
        }

        let is_unknown = |e: &Error| e.outcome() != Outcome::NotApplied;
        let missing = format_lines(numbers, results, |e| !is_unknown(e));
        let unknown = format_lines(numbers, results, is_unknown);
        if self.progress.position() == 0 && unknown.is_none() {
            report.push(self.summary());
        } else {
            report.extend(missing.map(|lines| format!("not published: lines {lines}")));
            report.extend(unknown.map(|lines| format!("possibly published: lines {lines}")));
            report.push(format!(
                "the other lines up to {last_line} were published, and later lines were not"
            ));
        }

        let report = report.join("\n");
        Err(match CliError::from_argument(cause.clone()) {
            CliError::Usage(_) => CliError::Usage(report),
            _ => CliError::Failed(report),
        })
    }
}

/// Returns whether a full topic has rejected the message, and no earlier attempt may have stored it.
fn is_full(e: &Error) -> bool {
    e.kind() == ErrorKind::TopicFull && e.outcome() == Outcome::NotApplied
}

/// Returns the first error, if a full topic has caused all errors.
fn reason_to_wait(results: &[SendResult]) -> Option<&Error> {
    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    errors.next().filter(|e| is_full(e) && errors.all(is_full))
}

fn print_ids(results: &[SendResult], out: &mut Output) -> Result<()> {
    progress::while_printing(|| {
        for ack in results.iter().flatten() {
            if out.is_json() {
                out.object(&json!({ "id": ack.id.to_string() }))?;
            } else {
                out.line(ack.id)?;
            }
        }
        out.flush()
    })
}

/// Lists the lines with a matching error, as in `3, 7-9`. A range can include blank lines.
fn format_lines(
    numbers: &[u64],
    results: &[SendResult],
    matches: impl Fn(&Error) -> bool,
) -> Option<String> {
    let indexes = (0..results.len()).filter(|i| results[*i].as_ref().is_err_and(&matches));
    let indexes: Vec<_> = indexes.collect();
    let ranges = indexes.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{}-{}", numbers[*first], numbers[*last]),
        _ => numbers[run[0]].to_string(),
    });
    (!indexes.is_empty()).then(|| ranges.collect::<Vec<_>>().join(", "))
}
