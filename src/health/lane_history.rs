//! Derives the [`LaneReport`] of a lane from its status over the last few seconds.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::{
    PartitionStatus,
    lane_report::{LaneReport, ProgressState},
    rules::is_stalled,
};
use crate::{assignment::Member, metrics::LaneState, runtime::clock, wire::StreamId};

/// Rates are measured over this many samples, which are about a second apart.
const WINDOW: usize = 6;
/// A handler is always busy if it was running at this many consecutive samples.
const BUSY_SAMPLES: u32 = 3;
/// A lane that has recovered from fewer recent failures is not failing.
const MIN_FAILURES: u64 = 10;
/// Longer reasons and errors are truncated.
const MAX_TEXT_CHARS: usize = 500;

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
    pub(crate) fn update(&mut self, p: &PartitionStatus) -> &LaneReport {
        let last = self.samples[self.samples.len() - 1];
        if p.handled < last.handled || p.failures < last.failures {
            // A new lane has replaced the previous one.
            *self = Self::new(self.report.member.clone());
            return self.update(p);
        }
        if p.failures > last.failures {
            self.report.last_error = Some((clock::wall(), String::new()));
        }
        if let Some((_, text)) = &mut self.report.last_error {
            *text = truncate(&p.last_error);
        }
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            at: clock::now(),
            handled: p.handled,
            failures: p.failures,
            held_by: p.held_by,
        });
        let recent = self.samples.iter().rev().take(BUSY_SAMPLES as usize);
        let is_held = recent.filter(|s| s.held_by == p.held_by).count() == BUSY_SAMPLES as usize;
        self.report.held_by = p.held_by.filter(|_| is_held);
        self.busy_samples = p
            .handler_elapsed
            .map_or(0, |_| self.busy_samples.saturating_add(1));
        self.report.time_per_message = None;
        let (state, age, reason) = self
            .classify(p)
            .map_or((None, Duration::ZERO, ""), |(state, age, reason)| {
                (Some(state), age, reason)
            });
        let report = &mut self.report;
        if state != report.state {
            (report.state, report.since) = (state, clock::wall() - age);
        }
        report.reason = truncate(reason);
        (report.skipped, report.dead_lettered) = (p.skipped, p.dead_lettered);
        report.lost = p.lost + p.missing;
        report
    }

    /// Returns the state, how long it is known to have lasted, and its cause. `None` if the lane works normally.
    fn classify<'a>(
        &mut self,
        p: &'a PartitionStatus,
    ) -> Option<(ProgressState, Duration, &'a str)> {
        let in_state = |state| Some((state, p.in_state, &*p.reason));
        let call = p.handler_elapsed.unwrap_or_default();
        match p.state {
            LaneState::Stopped if p.was_stopped_on_request() => return None,
            LaneState::Stopped => return in_state(ProgressState::Stopped),
            LaneState::Ahead => return in_state(ProgressState::Ahead),
            LaneState::Blocked => return in_state(ProgressState::Blocked),
            LaneState::Disconnected | LaneState::Refused | LaneState::LeaseExpired => {
                return in_state(ProgressState::Unreadable);
            }
            _ if is_stalled(p) => return Some((ProgressState::Stalled, call, "")),
            LaneState::Paused => return Some((ProgressState::Paused, Duration::ZERO, &p.reason)),
            LaneState::Starting | LaneState::Running => {}
        }
        let first = self.samples[0];
        let (handled, failures) = (p.handled - first.handled, p.failures - first.failures);
        // A few failures count only while a message is still in flight.
        let min_failures = if p.attempt > 0 { 1 } else { MIN_FAILURES };
        let is_retrying = p.attempt > 1 && p.failures > 0;
        if failures >= handled.max(min_failures) || is_retrying || p.commit_error.is_some() {
            let reason = p.commit_error.as_deref().unwrap_or_default();
            return Some((ProgressState::Failing, Duration::ZERO, reason));
        }
        if p.is_rate_limited {
            return Some((ProgressState::RateLimited, Duration::ZERO, ""));
        }
        if self.report.held_by.is_some() {
            return Some((ProgressState::Slow, call, ""));
        }
        if self.busy_samples < BUSY_SAMPLES {
            return None;
        }
        // Only the samples since the handler became busy show its speed.
        let busy = self.samples.len().min(self.busy_samples as usize);
        let first = self.samples[self.samples.len() - busy];
        let (elapsed, handled) = (first.at.elapsed(), p.handled - first.handled);
        self.report.time_per_message = elapsed.checked_div(handled.try_into().unwrap_or(u32::MAX));
        Some((ProgressState::Slow, call.max(elapsed), ""))
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}
