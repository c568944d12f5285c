//! Reads and parses lines on another thread, so that a due message never waits for a later line.

use std::{
    collections::VecDeque,
    io,
    thread::{self, JoinHandle},
    time::Duration,
};

use crossbeam_channel::{Receiver, Sender, TryRecvError, unbounded};
use jiff::Timestamp;
use serde_json::Value;
use streamlane::Record;

use super::schedule::{Schedule, parse_at};
use crate::{
    input::{LineError, LineReader, Stdin, is_blank},
    output::json,
};

/// The reader pauses while the queued lines exceed this size. It covers about 0.3 s at 50,000 small messages/s.
const MAX_QUEUED_BYTES: usize = 4 << 20;

/// Converts the object of a line to a message. The error completes the sentence "line N".
pub(crate) trait ToRecord:
    Fn(&Value) -> Result<Record<'static>, String> + Send + 'static
{
}
impl<F: Fn(&Value) -> Result<Record<'static>, String> + Send + 'static> ToRecord for F {}

pub(super) struct Line {
    pub(super) number: u64,
    pub(super) record: Record<'static>,
    /// The original time.
    pub(super) at: Timestamp,
    /// The due time, from the start of the replay.
    pub(super) offset: Duration,
    bytes: usize,
}

/// The lines that were read but not yet taken.
pub(super) struct ReadAhead {
    queue: VecDeque<Line>,
    lines: Receiver<Line>,
    taken_bytes: Sender<usize>,
    /// `None` after the end of the input.
    reader: Option<JoinHandle<Result<(), LineError>>>,
}

impl ReadAhead {
    /// Starts to read standard input.
    pub(super) fn start(speed: f64, max_bytes: u32, to_record: impl ToRecord) -> io::Result<Self> {
        let stdin = Stdin::open()?;
        let (sender, lines) = unbounded();
        let (taken_bytes, taken) = unbounded();
        let reader = thread::Builder::new()
            .name("reader".into())
            .spawn(move || {
                let input = LineReader::json(stdin, max_bytes);
                read(input, Schedule::new(speed), to_record, &sender, &taken)
            })?;

        Ok(Self {
            queue: VecDeque::new(),
            lines,
            taken_bytes,
            reader: Some(reader),
        })
    }

    /// Returns the next line, if it has been received.
    pub(super) fn peek(&self) -> Option<&Line> {
        self.queue.front()
    }

    /// Returns whether all lines of the input have been received.
    pub(super) fn has_ended(&self) -> bool {
        self.reader.is_none()
    }

    /// Queues the lines that have been read. Waits up to `timeout` for the first one.
    ///
    /// Fails as soon as the reader has found an invalid line, even if earlier lines are still queued.
    pub(super) fn receive(&mut self, timeout: Duration) -> Result<(), LineError> {
        if !timeout.is_zero() {
            self.queue.extend(self.lines.recv_timeout(timeout));
        }
        loop {
            match self.lines.try_recv() {
                Ok(line) => self.queue.push_back(line),
                Err(TryRecvError::Empty) => return Ok(()),
                Err(TryRecvError::Disconnected) => break,
            }
        }
        let join = |reader: JoinHandle<_>| reader.join().expect("the reader does not panic");
        self.reader.take().map_or(Ok(()), join)
    }

    /// Removes up to `limit` lines that are due at `offset`.
    pub(super) fn take_due(&mut self, offset: Duration, limit: usize) -> Vec<Line> {
        let due = self.queue.partition_point(|line| line.offset <= offset);
        let lines: Vec<_> = self.queue.drain(..due.min(limit)).collect();

        // This fails only after the reader has ended.
        let _ = self.taken_bytes.send(lines.iter().map(|l| l.bytes).sum());
        lines
    }
}

/// Sends the lines of `input`, until it ends or the replay has stopped.
fn read(
    mut input: LineReader,
    mut schedule: Schedule,
    to_record: impl ToRecord,
    lines: &Sender<Line>,
    taken_bytes: &Receiver<usize>,
) -> Result<(), LineError> {
    let mut queued_bytes = 0;
    while let Some(text) = input.read_line()? {
        if is_blank(&text) {
            continue;
        }

        let number = input.number();
        let invalid = |reason| LineError::Invalid(number, reason);
        let object = json::parse_object(&text).map_err(invalid)?;
        let at = parse_at(&object).map_err(invalid)?;
        let line = Line {
            number,
            record: to_record(&object).map_err(invalid)?,
            at,
            offset: schedule.add(at).map_err(invalid)?,
            bytes: text.len(),
        };

        queued_bytes += line.bytes;
        if lines.send(line).is_err() {
            break;
        }

        queued_bytes -= taken_bytes.try_iter().sum::<usize>();
        while queued_bytes > MAX_QUEUED_BYTES {
            let Ok(bytes) = taken_bytes.recv() else {
                return Ok(());
            };
            queued_bytes -= bytes;
        }
    }
    Ok(())
}
