//! `publish --from-json --speed`: publishes each line when it is due.
//!
//! `schedule` computes the due times, `read_ahead` supplies the lines, and `report` shows the progress.

mod read_ahead;
mod report;
mod schedule;

use std::{sync::OnceLock, thread, time::Duration};

use crossbeam_channel::{RecvTimeoutError, bounded};
use parking_lot::Mutex;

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

/// The interval of the checks for Ctrl-C, and of the progress updates.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the reader can run ahead before the first line is published.
const HEAD_START: Duration = Duration::from_millis(200);

/// Publishes standard input, until its end or Ctrl-C, and prints the summary.
pub(super) fn run(
    sender: &mut BatchSender<'_>,
    speed: f64,
    max_bytes: u32,
    to_record: impl ToRecord,
    out: &mut Output,
) -> Result<()> {
    let clock = &Clock::default();
    let report = &Mutex::new(Report::new(sender.progress().clone()));
    let mut replay = Replay {
        input: ReadAhead::start(speed, max_bytes, to_record)?,
        sender,
        clock,
        report,
    };

    let result = thread::scope(|scope| {
        // This thread also reports while a publish is blocked. It ends when `_running` is dropped.
        let (_running, ended) = bounded::<()>(0);
        let reporter = thread::Builder::new().name("reporter".into());
        reporter.spawn_scoped(scope, move || {
            while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                report.lock().show(clock.now());
            }
        })?;

        replay.fill()?;
        replay.publish_all(out)
    });
    report.lock().finish(clock.now());
    result
}

/// The time since the first batch was confirmed. A slow first publish therefore does not shorten the first gaps.
#[derive(Default)]
struct Clock {
    start_ns: OnceLock<u64>,
}

impl Clock {
    /// Does nothing after the first call.
    fn start(&self) {
        self.start_ns.get_or_init(now_ns);
    }

    fn now(&self) -> Duration {
        self.start_ns.get().copied().map_or_default(elapsed)
    }
}

struct Replay<'a, 'p> {
    sender: &'a mut BatchSender<'p>,
    input: ReadAhead,
    clock: &'a Clock,
    report: &'a Mutex<Report>,
}

impl Replay<'_, '_> {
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
                self.report.lock().set_next(None);
                self.receive(POLL_INTERVAL)?;
            }
            if interrupt::is_received() {
                return Ok(());
            }

            let now = self.clock.now();
            let next = self.input.peek().map(|line| Next {
                line: line.number,
                due: line.offset,
                was_read_late: is_starved && now.saturating_sub(line.offset) > MAX_LATENESS / 2,
            });
            self.report.lock().set_next(next);
            match next {
                None if self.input.has_ended() => return Ok(()),
                None => {}
                Some(Next { due, .. }) if due > now => {
                    sleep(due.saturating_sub(self.clock.now()).min(POLL_INTERVAL));
                }
                Some(_) => {
                    let lines = self.input.take_due(now, BATCH_LINES);
                    self.publish(lines, out)?;
                }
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
    fn publish(&mut self, lines: Vec<Line>, out: &mut Output) -> Result<()> {
        let position = lines[lines.len() - 1].at;
        let split = |line: Line| (line.number, line.offset, line.record);
        let (numbers, offsets, records): (Vec<_>, Vec<_>, _) =
            lines.into_iter().map(split).collect();
        self.sender.send(&numbers, records, out)?;

        self.clock.start();
        self.report
            .lock()
            .record(self.clock.now(), &offsets, position);
        Ok(())
    }
}
