//! Detects failures that require a process restart.

use std::time::Duration;

use crate::LaneState;

/// The state of a thread that should be running.
#[derive(Clone, Debug)]
pub(crate) struct Life {
    /// The display name.
    pub(crate) name: String,
    pub(crate) has_ended: bool,
    /// Set only for lane threads.
    pub(crate) state: Option<LaneState>,
    /// The duration of the current handler call.
    pub(crate) handler_for: Option<Duration>,
    /// The stall threshold. Zero disables it.
    pub(crate) stalled_after: Duration,
}

/// Describes the threads that exited unexpectedly or are stuck in a handler. Outages, lag and
/// blocked or stopped partitions are excluded, because a restart does not fix them.
pub(crate) fn deaths(lives: impl Iterator<Item = Life>) -> Vec<String> {
    lives.filter_map(|life| death(&life)).collect()
}

fn death(life: &Life) -> Option<String> {
    let name = &life.name;
    if life.has_ended {
        // A lane sets `Stopped` before any intentional exit.
        let said_so = life.state == Some(LaneState::Stopped);
        return (!said_so).then(|| format!("{name}: thread exited unexpectedly"));
    }
    let limit = Some(life.stalled_after).filter(|limit| !limit.is_zero())?;
    let since = life.handler_for.filter(|since| *since > limit)?;
    Some(format!(
        "{name}: the handler has not returned for {:.1} s; StalledSeconds is {}",
        since.as_secs_f64(),
        limit.as_secs()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_exited_or_stalled_threads_fail_liveness() {
        use LaneState::{
            Ahead, Blocked, Disconnected, Lapsed, Paused, Refused, Running, Starting, Stopped,
        };
        let limit = Duration::from_mins(5);
        let all = [
            Starting,
            Running,
            Blocked,
            Disconnected,
            Refused,
            Ahead,
            Lapsed,
            Paused,
            Stopped,
        ];
        let lives = |has_ended, state, handler_for, stalled_after| {
            let name = "orders[3]/billing".into();
            death(&Life {
                name,
                has_ended,
                state,
                handler_for,
                stalled_after,
            })
            .is_none()
        };
        let second = Duration::from_secs(1);
        for state in all.map(Some).into_iter().chain([None]) {
            assert!(lives(false, state, None, limit), "{state:?}");
            assert_eq!(
                lives(true, state, None, limit),
                state == Some(Stopped),
                "{state:?}"
            );
            assert!(lives(false, state, Some(limit), limit), "{state:?}");
            assert!(
                !lives(false, state, Some(limit + second), limit),
                "{state:?}"
            );
            assert!(
                lives(false, state, Some(limit * 9), Duration::ZERO),
                "a zero threshold disables the check"
            );
        }
    }
}
