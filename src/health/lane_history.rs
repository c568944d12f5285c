//! Derives the [`LaneReport`] of a lane from its status over the last few seconds.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{
    PartitionStatus,
    lane_report::LaneReport,
    rules::{Finding, is_stalled, lane_problem},
};
use crate::{
    base::clock,
    metrics::{Cause, Fault, LaneState},
    topic::Member,
    wire::StreamId,
};

/// Rates are measured over this many samples, which are about a second apart.
const WINDOW: usize = 6;
/// A handler is always busy if it was running at this many consecutive samples.
const BUSY_SAMPLES: u32 = 3;
/// A lane with fewer recent failures is not failing.
const MIN_FAILURES: u64 = 10;
/// A call that runs for this long explains a lag better than the rate limit does.
const LONG_CALL: Duration = Duration::from_secs(5);
/// Longer reasons and errors are truncated.
const MAX_TEXT_CHARS: usize = 500;
const HUNG: &str = "a handler call has not returned";

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    handled: u64,
    failures: u64,
    held_by: Option<StreamId>,
}

/// The recent samples of one lane, and its current report. The report changes only if the lane does.
pub(crate) struct LaneHistory {
    /// Oldest first. Never empty.
    samples: VecDeque<Sample>,
    busy_samples: u32,
    report: LaneReport,
}

impl LaneHistory {
    pub(crate) fn new(member: Member) -> Self {
        let start = Sample {
            at: clock::now(),
            handled: 0,
            failures: 0,
            held_by: None,
        };

        Self {
            samples: [start].into(),
            busy_samples: 0,
            report: LaneReport::new(member),
        }
    }

    /// Adds a sample and returns the report.
    pub(crate) fn update(&mut self, status: &PartitionStatus) -> &LaneReport {
        let last = self.samples[self.samples.len() - 1];
        if status.handled < last.handled || status.failures < last.failures {
            // A new lane has replaced the previous one.
            *self = Self::new(self.report.member.clone());
            return self.update(status);
        }

        if status.failures > last.failures {
            self.report.last_error = Some((clock::wall(), String::new()));
        }
        if let Some((_, text)) = &mut self.report.last_error {
            *text = truncate(&status.last_error);
        }
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }

        self.samples.push_back(Sample {
            at: clock::now(),
            handled: status.handled,
            failures: status.failures,
            held_by: status.held_by,
        });

        self.busy_samples = match status.handler_elapsed {
            Some(_) => self.busy_samples.saturating_add(1),
            None => 0,
        };

        let (fault, age) = self.classify(status).unwrap_or_default();
        let report = &mut self.report;
        if fault.cause != report.cause {
            report.cause = fault.cause;
            report.since = clock::wall() - age;
        }

        report.reason = truncate(&fault.reason);
        report.message_id = fault.message_id;
        report.skipped = status.skipped;
        report.dead_lettered = status.dead_lettered;
        report.failures = status.failures;
        report.lost = status.lost + status.missing;
        report
    }

    /// Returns the lane's first problem, and how long it is known to have lasted.
    fn classify(&self, status: &PartitionStatus) -> Option<(Fault, Duration)> {
        let found = |cause, id, reason: &str, age| Some((Fault::new(cause, id, reason), age));
        let call = status.handler_elapsed.unwrap_or_default();
        let zero = Duration::ZERO;
        let is_running = matches!(status.state, LaneState::Running | LaneState::Starting);

        if status.was_stopped_on_request() {
            return None;
        }
        if let Some(Finding { cause, .. }) = lane_problem(status)
            && (cause <= Cause::Stalled || !is_stalled(status))
        {
            let has_age = !is_running && cause != Cause::Paused;
            let age = if has_age { status.in_state } else { zero };
            return found(cause, status.message_id, &status.reason, age);
        }
        if is_stalled(status) {
            return found(Cause::Stalled, None, HUNG, call);
        }
        if !is_running {
            return found(Cause::Paused, None, "", zero);
        }

        if let Some(error) = &status.commit_error {
            let reason = format!("cannot commit: {error}");
            return found(Cause::Refused, None, &reason, zero);
        }

        let first = self.samples[0];
        let handled = status.handled - first.handled;
        let failures = status.failures - first.failures;
        if failures >= handled.max(MIN_FAILURES) {
            return found(Cause::Failing, None, "most handler calls fail", zero);
        }

        let is_held = self.samples.len() == WINDOW
            && self.samples.iter().all(|s| s.held_by == status.held_by);
        let held_by = status.held_by.filter(|_| is_held);
        let is_waiting = handled == 0 && self.busy_samples == 0 && !status.is_rate_limited;

        // `Lagging` only explains why messages could wait. The reader of the report checks whether they do.
        let (reason, age) = match held_by {
            Some(id) if is_waiting && status.failures > 0 => {
                let reason = format!(
                    "message {id} waits for its next attempt: {}",
                    status.last_error
                );
                return found(Cause::Blocked, held_by, &reason, first.at.elapsed());
            }
            Some(id) => (format!("message {id} holds the position"), call),
            None if call >= LONG_CALL => (HUNG.into(), call),
            None if status.is_rate_limited => ("messages wait for the rate_limit".into(), zero),
            None if self.busy_samples >= BUSY_SAMPLES => {
                ("the handler is always busy".into(), call)
            }
            None => return None,
        };

        found(Cause::Lagging, held_by, &reason, age)
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
