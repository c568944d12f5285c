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
/// The minimum time between two notices of the same kind.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two progress lines grows to this.
const MAX_LOG_INTERVAL: Duration = Duration::from_mins(1);

/// The first line that is not published yet.
#[derive(Clone, Copy)]
pub(super) struct Next {
    pub(super) line: u64,
    pub(super) due: Duration,
    /// Whether the line was already overdue when it arrived.
    pub(super) was_read_late: bool,
}

/// All times are offsets from the start of the replay.
pub(super) struct Report {
    /// Counts the published messages. It is hidden unless standard error is a terminal.
    bar: ProgressBar,
    /// `None` while the replay waits for input.
    next: Option<Next>,
    /// The original time of the last published message.
    position: Option<Timestamp>,
    max_lateness: Duration,
    late_messages: u64,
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
            next: None,
            position: None,
            max_lateness: Duration::ZERO,
            late_messages: 0,
            next_progress_line: MIN_LOG_INTERVAL,
            next_gap_notice: Duration::ZERO,
            next_late_notice: Duration::ZERO,
            has_logged_gap: false,
        }
    }

    pub(super) fn set_next(&mut self, next: Option<Next>) {
        self.next = next;
    }

    /// Records that the batch from the next line on was confirmed at `now`. `offsets` are its due times, and `position` is
    /// its last original time.
    pub(super) fn record(&mut self, now: Duration, offsets: &[Duration], position: Timestamp) {
        self.warn_if_late(now);

        let lateness = |offset: &Duration| now.saturating_sub(*offset);
        self.position = Some(position);
        self.max_lateness = offsets
            .first()
            .map_or_default(lateness)
            .max(self.max_lateness);
        self.late_messages += offsets.partition_point(|o| lateness(o) > MAX_LATENESS) as u64;
        self.has_logged_gap = false;
    }

    /// Updates the progress bar. Without a terminal, logs a line at intervals, and at the start of a long gap.
    pub(super) fn show(&mut self, now: Duration) {
        let Some(position) = self.position else {
            return;
        };

        self.warn_if_late(now);
        let status = format!(" up to {position:.0} ({})", self.describe_next(now));
        if !self.bar.is_hidden() {
            return self.bar.set_prefix(status);
        }

        let is_long_gap = self
            .next
            .is_some_and(|next| next.due >= now + MIN_LOG_INTERVAL);
        let is_new_gap = is_long_gap && !self.has_logged_gap && now >= self.next_gap_notice;
        if is_new_gap || now >= self.next_progress_line {
            self.has_logged_gap = is_long_gap;
            self.next_gap_notice = now + MIN_LOG_INTERVAL;
            self.next_progress_line = now + now.clamp(MIN_LOG_INTERVAL, MAX_LOG_INTERVAL);
            let published = with_commas(self.bar.position());
            print_err(format_args!("published {published}{status}"));
        }
    }

    fn describe_next(&self, now: Duration) -> String {
        let Some(Next { due, .. }) = self.next else {
            return "waiting for input".into();
        };
        let (wait, lateness) = (due.saturating_sub(now), now.saturating_sub(due));
        if lateness > MAX_LATENESS {
            format!("{} late", format_duration(lateness))
        } else if wait.as_secs() > 0 {
            format!("next in {}", format_duration(wait))
        } else {
            "on time".into()
        }
    }

    fn warn_if_late(&mut self, now: Duration) {
        let Some(next) = self.next else { return };
        let lateness = now.saturating_sub(next.due);
        if lateness <= MAX_LATENESS || now < self.next_late_notice {
            return;
        }

        self.next_late_notice = now + MIN_LOG_INTERVAL;
        let (line, lateness) = (next.line, format_duration(lateness));
        let cause = if next.was_read_late {
            ", because the input is too slow"
        } else {
            ""
        };
        print_err(format_args!(
            "cannot keep up: line {line} is {lateness} late{cause}; overdue lines follow at full speed"
        ));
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
