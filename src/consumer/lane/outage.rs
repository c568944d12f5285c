//! Reports a lane's failed requests and its recovery, and computes the backoff.

use std::{cell::RefCell, time::Duration};

use super::{read::payloads::Oversized, spec::LaneSpec};
use crate::{
    base::{OutageLog, clock, jittered, log},
    client::ConsumerEnv,
    error::{Error, ErrorKind},
    metrics::{Cause, ErrorAction, Fault, LaneState},
    net::RedirectState,
};

/// Delay before a retry, unless the cause is an outage.
/// Such errors rarely end at once, so faster retries would mostly add load.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Consecutive failed requests.
struct Failures {
    /// The time of the first, on the coarse clock.
    since_ms: u64,
    backoff: RedirectState,
}

/// The failures since a lane's last successful request.
#[derive(Default)]
pub(super) struct Outage {
    log: RefCell<OutageLog>,
    failures: RefCell<Option<Failures>>,
}

impl Outage {
    pub(super) fn is_ongoing(&self) -> bool {
        self.failures.borrow().is_some() || self.log.borrow().is_failing()
    }

    /// Reports that the lane runs.
    #[inline]
    pub(super) fn end(&self, spec: &LaneSpec) {
        spec.stats.set_state(LaneState::Running, "");
        self.failures.take();
        let ended = self.log.borrow_mut().end();
        if let Some(outage) = ended {
            log::log!(
                outage.recovery_level(),
                "reading resumed after {outage} ({spec})"
            );
        }
    }

    /// Reports a failed request and returns the delay before its retry. `state` overrides the state that the error
    /// implies.
    pub(super) fn on_failure(
        &self,
        env: &ConsumerEnv,
        spec: &LaneSpec,
        e: &Error,
        state: Option<LaneState>,
    ) -> Duration {
        let is_first = !self.is_ongoing();
        let mut failures = self.failures.take().unwrap_or_else(|| Failures {
            since_ms: clock::coarse_ms(),
            backoff: RedirectState::default(),
        });
        // A new primary lacks the scripts. The read that follows the script is outstanding, so the lane reconnects.
        let is_outage = e.is_outage() || e.server_code() == Some("NOSCRIPT");

        // A single redirect does not affect health.
        if !(is_outage && is_first && e.kind() == ErrorKind::Server) {
            record_failure(env, spec, e, state);
        }

        // An outage is logged once it has lasted as long as a timeout, so a planned failover is not.
        let lasted = Duration::from_millis(clock::coarse_ms().saturating_sub(failures.since_ms));
        if is_outage && e.kind() != ErrorKind::Timeout && lasted < env.settings.read_timeout {
            log::debug!("request failed, retrying: {e} ({spec})");
        } else {
            self.log_failure(spec, e);
        }

        let delay = match e.kind() {
            // The circuit breaker already delays failed connects.
            ErrorKind::Connect if !e.is_node_failure() => Duration::ZERO,
            _ if is_outage => failures.backoff.next_delay_without_deadline(e),
            _ => jittered(RETRY_DELAY),
        };
        self.failures.replace(Some(failures));
        delay
    }

    /// Reports a failed request that does not extend the backoff.
    pub(super) fn report(&self, env: &ConsumerEnv, spec: &LaneSpec, e: &Error) {
        record_failure(env, spec, e, None);
        self.log_failure(spec, e);
    }

    fn log_failure(&self, spec: &LaneSpec, e: &Error) {
        log::error_throttled!(
            self.log.borrow_mut(),
            "request failed, retrying: {e} (event=read_failed {spec}){suppressed}"
        );
    }
}

/// Counts a failed request. Reports `state`, or else the state that the error implies.
fn record_failure(env: &ConsumerEnv, spec: &LaneSpec, e: &Error, state: Option<LaneState>) {
    let cause = Cause::of(e);
    let state = state.unwrap_or(match cause {
        Cause::Unreachable => LaneState::Disconnected,
        // The primary works, so the process stays ready.
        Cause::DeadLetters | Cause::Unreplicated => LaneState::Blocked,
        _ => LaneState::Refused,
    });
    if let Some(Oversized { message, .. }) = e.details::<Oversized>() {
        let fault = Fault::new(Cause::Blocked, Some(message.id), e);
        spec.stats
            .enter(state, fault.in_partition(message.partition));
    } else if state == LaneState::Blocked || cause == Cause::Migrating {
        spec.stats.enter(state, Fault::new(cause, None, e));
    } else {
        spec.stats.set_state(state, &e.to_string());
    }

    let errors = &env.counters.errors;
    errors.count(ErrorAction::Transport, e.kind().name());
}
