//! Reports the progress and the lateness of a replay on standard error.

use std::time::Duration;

use indicatif::ProgressBar;
use jiff::Timestamp;

use crate::output::{
    format::{counted, format_duration, with_commas},
    stderr::print_err,
};

/// A message that is confirmed later than this after its due time counts as late.
pub(super) const MAX_LATENESS: Duration = Duration::from_millis(100);
/// The minimum time between two updates of the progress bar.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum time between two notices of the same kind.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two progress lines grows to this.
const MAX_LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The next step of a replay.
#[derive(Clone, Copy)]
pub(super) enum Next {
    /// The next line is due after this time.
    Line(Duration),
    Input,
}

/// All times are offsets from the start of the replay.
pub(super) struct Report {
    /// Counts the published messages. It is hidden unless standard error is a terminal.
    bar: ProgressBar,
    /// The original time of the last published message.
    position: Option<Timestamp>,
    /// The lateness of the last batch.
    lateness: Duration,
    max_lateness: Duration,
    late_messages: u64,
    next_update: Duration,
    next_progress_line: Duration,
    next_gap_notice: Duration,
    next_late_notice: Duration,
    /// Whether the current gap has been logged.
    has_logged_gap: bool,
}

impl Report {
    pub(super) fn new(bar: ProgressBar) -> Self {
        Self {
            bar,
            position: None,
            lateness: Duration::ZERO,
            max_lateness: Duration::ZERO,
            late_messages: 0,
            next_update: Duration::ZERO,
            next_progress_line: MIN_LOG_INTERVAL,
            next_gap_notice: Duration::ZERO,
            next_late_notice: Duration::ZERO,
            has_logged_gap: false,
        }
    }

    /// Records a batch that was confirmed at `now`. `offsets` are its due times, and `position` is its last original time.
    pub(super) fn record(&mut self, now: Duration, offsets: &[Duration], position: Timestamp) {
        let lateness = |offset: &Duration| now.saturating_sub(*offset);
        self.position = Some(position);
        self.lateness = offsets.first().map_or_default(lateness);
        self.max_lateness = self.max_lateness.max(self.lateness);
        self.late_messages += offsets.partition_point(|o| lateness(o) > MAX_LATENESS) as u64;
        self.has_logged_gap = false;
    }

    /// Prints a notice if the last batch, which started at `line`, was late.
    pub(super) fn warn_if_late(&mut self, now: Duration, line: u64, was_read_late: bool) {
        if self.lateness <= MAX_LATENESS || now < self.next_late_notice {
            return;
        }

        self.next_late_notice = now + MIN_LOG_INTERVAL;
        let lateness = format_duration(self.lateness);
        let cause = if was_read_late {
            ", because the input is too slow"
        } else {
            ""
        };
        print_err(format_args!(
            "cannot keep up: line {line} was {lateness} late{cause}; overdue lines follow at full speed"
        ));
    }

    /// Updates the progress bar. Without a terminal, logs a line at intervals, and at the start of a long gap.
    pub(super) fn show_progress(&mut self, now: Duration, next: Next) {
        if !self.bar.is_hidden() {
            if now >= self.next_update {
                self.next_update = now + UPDATE_INTERVAL;
                self.bar.set_message(self.status(next));
            }
            return;
        }

        let is_long_gap = matches!(next, Next::Line(wait) if wait >= MIN_LOG_INTERVAL);
        let is_new_gap = is_long_gap && !self.has_logged_gap && now >= self.next_gap_notice;
        if is_new_gap || now >= self.next_progress_line {
            self.has_logged_gap = is_long_gap;
            self.next_gap_notice = now + MIN_LOG_INTERVAL;
            self.next_progress_line = now + now.clamp(MIN_LOG_INTERVAL, MAX_LOG_INTERVAL);
            let published = with_commas(self.bar.position());
            print_err(format_args!("published {published} {}", self.status(next)));
        }
    }

    fn status(&self, next: Next) -> String {
        let position = self.position.map_or_default(|at| format!("up to {at:.0}"));
        let note = match next {
            Next::Input => "waiting for input".into(),
            Next::Line(wait) if wait.as_secs() > 0 => format!("next in {}", format_duration(wait)),
            Next::Line(wait) if wait.is_zero() && self.lateness > MAX_LATENESS => {
                format!("{} late", format_duration(self.lateness))
            }
            Next::Line(_) => "on time".into(),
        };
        format!("{position} ({note})")
    }

    /// Prints the summary, unless nothing was published.
    pub(super) fn finish(&self, now: Duration) {
        self.bar.finish_and_clear();
        if self.position.is_none() {
            return;
        }

        let messages = counted(self.bar.position(), "message", "messages");
        let (elapsed, max) = (format_duration(now), format_duration(self.max_lateness));
        print_err(format_args!(
            "replayed {messages} in {elapsed}, at most {max} late"
        ));
        if self.late_messages > 0 {
            let late = counted(self.late_messages, "message was", "messages were");
            let limit = format_duration(MAX_LATENESS);
            print_err(format_args!(
                "could not keep up: {late} more than {limit} late"
            ));
        }
    }
}
