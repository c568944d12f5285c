//! Decides when a repeated failure and its recovery are logged.

use std::{
    fmt,
    time::{Duration, Instant},
};

use super::{LogThrottle, clock, log::Level};

/// The end of a longer outage is always logged. A flapping server thus causes at most one such record per second.
const MAX_UNLOGGED: Duration = Duration::from_secs(1);

/// Tracks the failures of one recurring operation.
///
/// Log each failure by passing this to `log::warn_throttled!` or `log::error_throttled!`, and call
/// [`end`](Self::end) after each success.
#[derive(Debug, Default)]
pub(crate) struct OutageLog {
    /// Not reset on recovery, or a flapping server would flood the log.
    throttle: LogThrottle,
    current: Option<Outage>,
}

/// A series of failures. Displays as the time since the first, such as `1.5 s`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outage {
    since: Instant,
    was_logged: bool,
}

impl OutageLog {
    /// Records a failure. If it may be logged, returns the number of failures suppressed before it.
    pub(crate) fn permit(&mut self) -> Option<u64> {
        let permit = self.throttle.permit();
        let outage = self.current.get_or_insert_with(|| Outage {
            since: clock::now(),
            was_logged: false,
        });
        outage.was_logged |= permit.is_some();
        permit
    }

    /// Returns `true` if the last attempt failed.
    pub(crate) fn is_failing(&self) -> bool {
        self.current.is_some()
    }

    /// Records a success, and returns the outage that it ends.
    #[inline]
    pub(crate) fn end(&mut self) -> Option<Outage> {
        self.current.take()
    }
}

impl Outage {
    /// Returns whether to log the recovery. The throttle can hide all failures of an outage that follows another.
    pub(crate) fn is_notable(self, downtime: Duration) -> bool {
        self.was_logged || downtime > MAX_UNLOGGED
    }

    /// Returns the level of the recovery record.
    pub(crate) fn recovery_level(self) -> Level {
        if self.is_notable(self.since.elapsed()) {
            Level::Info
        } else {
            Level::Debug
        }
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.1} s", self.since.elapsed().as_secs_f64())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flapping_logs_one_failure_and_one_recovery() {
        let mut log = OutageLog::default();
        assert!(log.end().is_none());
        for (permit, level) in [(Some(0), Level::Info), (None, Level::Debug)] {
            assert_eq!((log.permit(), log.permit()), (permit, None));
            assert!(log.is_failing());
            assert_eq!(log.end().map(Outage::recovery_level), Some(level));
            assert!(!log.is_failing());
        }
    }
}
