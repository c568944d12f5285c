//! `publish --from-json --speed`: publishes each line when it is due.
//!
//! `schedule` computes the due times, `read_ahead` supplies the lines, and `report` shows the progress.

mod read_ahead;
mod report;
mod schedule;

use std::time::Duration;

pub(super) use self::schedule::parse_speed;
use self::{
    read_ahead::{Line, ReadAhead, ToRecord},
    report::{MAX_LATENESS, Next, Report},
};
use super::{BATCH_LINES, batch::BatchSender};
use crate::{
    clock::{elapsed, now_ns, sleep},
    exit::Result,
    interrupt,
    output::Output,
};

/// A wait checks for Ctrl-C and updates the progress at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the reader can run ahead before the first line is published.
const HEAD_START: Duration = Duration::from_millis(200);

pub(super) struct Replay<'a, 'p> {
    sender: &'a mut BatchSender<'p>,
    input: ReadAhead,
    report: Report,
    /// When the first batch was confirmed. A slow first publish therefore does not shorten the first gaps.
    start_ns: Option<u64>,
}

impl<'a, 'p> Replay<'a, 'p> {
    pub(super) fn new(
        sender: &'a mut BatchSender<'p>,
        speed: f64,
        max_bytes: u32,
        to_record: impl ToRecord,
    ) -> Result<Self> {
        Ok(Self {
            input: ReadAhead::start(speed, max_bytes, to_record)?,
            report: Report::new(sender.progress().clone()),
            sender,
            start_ns: None,
        })
    }

    /// Publishes standard input, until its end or Ctrl-C, and prints the summary.
    pub(super) fn run(mut self, out: &mut Output) -> Result<()> {
        let result = self.fill().and_then(|()| self.publish_all(out));
        self.report.finish(self.now());
        result
    }

    /// Returns the time since the start.
    fn now(&self) -> Duration {
        self.start_ns.map_or_default(elapsed)
    }

    /// Waits for the first line, and then for the head start.
    fn fill(&mut self) -> Result<()> {
        let mut first_line_ns = None;
        while !self.input.has_ended() && !interrupt::is_received() {
            self.receive(POLL_INTERVAL)?;
            if self.input.peek().is_some()
                && elapsed(*first_line_ns.get_or_insert_with(now_ns)) >= HEAD_START
            {
                break;
            }
        }
        Ok(())
    }

    fn publish_all(&mut self, out: &mut Output) -> Result<()> {
        loop {
            self.receive(Duration::ZERO)?;
            let is_starved = self.input.peek().is_none();
            if is_starved {
                self.receive(POLL_INTERVAL)?;
            }
            if interrupt::is_received() {
                return Ok(());
            }

            let now = self.now();
            let Some(due) = self.input.peek().map(|line| line.offset) else {
                if self.input.has_ended() {
                    return Ok(());
                }
                self.report.show_progress(now, Next::Input);
                continue;
            };

            let wait = due.saturating_sub(now);
            self.report.show_progress(now, Next::Line(wait));
            if wait.is_zero() {
                let was_read_late = is_starved && now.saturating_sub(due) > MAX_LATENESS / 2;
                let lines = self.input.take_due(now, BATCH_LINES);
                self.publish(lines, was_read_late, out)?;
            } else {
                sleep(due.saturating_sub(self.now()).min(POLL_INTERVAL));
            }
        }
    }

    fn receive(&mut self, timeout: Duration) -> Result<()> {
        match self.input.receive(timeout) {
            // Ctrl-C also ends the writer of a pipe, possibly within a line.
            Err(e) if !interrupt::is_received() => Err(e.with_effect(self.sender.summary())),
            _ => Ok(()),
        }
    }

    /// Publishes `lines`, which must not be empty.
    fn publish(&mut self, lines: Vec<Line>, was_read_late: bool, out: &mut Output) -> Result<()> {
        let position = lines[lines.len() - 1].at;
        let split = |line: Line| (line.number, line.offset, line.record);
        let (numbers, offsets, records): (Vec<_>, Vec<_>, _) =
            lines.into_iter().map(split).collect();
        self.sender.send(&numbers, records, out)?;

        self.start_ns.get_or_insert_with(now_ns);
        let now = self.now();
        self.report.record(now, &offsets, position);
        self.report.warn_if_late(now, numbers[0], was_read_late);
        Ok(())
    }
}
