//! Limits the `COUNT` of a work queue's reads, so that a slow handler leaves jobs to other members.

use std::time::Duration;

use crate::base::lock::Mutex;

/// The handler time that one read should provide.
/// Less needs more round trips, and more holds jobs that idle members could run.
const TARGET_WORK: Duration = Duration::from_millis(100);
/// Caps the estimate, so that the limit recovers within about ten reads after a very slow job.
const MAX_JOB_TIME: Duration = Duration::from_secs(1);

/// Derives the size of the next read from the recent handler time per message.
#[derive(Debug, Default)]
pub(super) struct ReadLimit(Mutex<Estimate>);

#[derive(Debug, Default)]
struct Estimate {
    /// Rises immediately and falls gradually, because fast and slow jobs may alternate.
    job_time: Option<Duration>,
    /// Twice the largest read so far. A few fast jobs do not justify a large read.
    window: u32,
    has_backlog: bool,
    is_disabled: bool,
}

impl ReadLimit {
    /// Returns the limit. It is 1 after the lane has caught up, because the next jobs may be slower than the last.
    pub(super) fn get(&self) -> u32 {
        let estimate = self.0.lock();
        match estimate.job_time {
            _ if estimate.is_disabled => u32::MAX,
            Some(time) if estimate.has_backlog => {
                let fits = TARGET_WORK.as_nanos() / time.as_nanos().max(1);
                (fits as u32).min(estimate.window).max(1)
            }
            _ => 1,
        }
    }

    /// Removes the limit. A batch handler's time is often per call, so smaller batches would only slow it down.
    pub(super) fn disable(&self) {
        self.0.lock().is_disabled = true;
    }

    pub(super) fn record_read(&self, entries: u32, is_full: bool) {
        let mut estimate = self.0.lock();
        estimate.has_backlog = is_full;
        estimate.window = estimate.window.max(entries.saturating_mul(2));
    }

    /// Records that processing `entries` entries took `elapsed`.
    pub(super) fn record_work(&self, entries: u32, elapsed: Duration) {
        if let Some(time) = elapsed.checked_div(entries) {
            let mut estimate = self.0.lock();
            let previous = estimate.job_time.unwrap_or_default() * 3 / 4;
            estimate.job_time = Some(time.min(MAX_JOB_TIME).max(previous));
        }
    }
}
