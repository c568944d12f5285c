//! Detects failures that require a process restart.

use std::time::Duration;

use crate::{config::FormattedDuration, metrics::LaneState};

/// The state of a thread that should be running.
#[derive(Default)]
pub(crate) struct ThreadStatus {
    /// The display name.
    pub(crate) name: String,
    pub(crate) has_exited: bool,
    /// Set only for lane threads.
    pub(crate) state: Option<LaneState>,
    /// The duration of the current handler call.
    pub(crate) handler_elapsed: Option<Duration>,
    /// The stall threshold. Zero disables it.
    pub(crate) degraded_stalled: Duration,
    /// For a worker pool: its abandoned calls, if they have reached the limit.
    pub(crate) hung_calls: Option<u32>,
}

/// Describes a thread that exited unexpectedly or is stuck in a handler. Outages, lag and blocked
/// or stopped partitions are excluded, because a restart does not fix them.
pub(crate) fn liveness_failure(thread: &ThreadStatus) -> Option<String> {
    let name = &thread.name;
    if let Some(calls) = thread.hung_calls {
        return Some(format!(
            "{name}: {calls} calls have exceeded handler_timeout and not returned"
        ));
    }
    if thread.has_exited {
        // A lane sets `Stopped` before any intentional exit.
        let stopped_cleanly = thread.state == Some(LaneState::Stopped);
        return (!stopped_cleanly).then(|| format!("{name}: thread exited unexpectedly"));
    }
    let limit = Some(thread.degraded_stalled).filter(|limit| !limit.is_zero())?;
    let since = thread.handler_elapsed.filter(|since| *since > limit)?;
    Some(format!(
        "{name}: the handler has not returned for {:.1} s; degraded_stalled is {}",
        since.as_secs_f64(),
        FormattedDuration(limit)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exited_or_stalled_threads_fail_liveness() {
        use LaneState::{
            Ahead, Blocked, Disconnected, LeaseExpired, Paused, Refused, Running, Starting, Stopped,
        };
        let limit = Duration::from_mins(5);
        let all = [
            Starting,
            Running,
            Blocked,
            Disconnected,
            Refused,
            Ahead,
            LeaseExpired,
            Paused,
            Stopped,
        ];
        let is_live = |has_exited, state, handler_elapsed, degraded_stalled| {
            let name = "orders[3]/billing".into();
            liveness_failure(&ThreadStatus {
                name,
                has_exited,
                state,
                handler_elapsed,
                degraded_stalled,
                hung_calls: None,
            })
            .is_none()
        };
        let second = Duration::from_secs(1);
        for state in all.map(Some).into_iter().chain([None]) {
            assert!(is_live(false, state, None, limit), "{state:?}");
            assert_eq!(
                is_live(true, state, None, limit),
                state == Some(Stopped),
                "{state:?}"
            );
            assert!(is_live(false, state, Some(limit), limit), "{state:?}");
            assert!(
                !is_live(false, state, Some(limit + second), limit),
                "{state:?}"
            );
            assert!(
                is_live(false, state, Some(limit * 9), Duration::ZERO),
                "a zero threshold disables the check"
            );
        }
    }
}
