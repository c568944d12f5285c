//! Retries commands after cluster redirects such as `MOVED` and `ASK`, and after other temporary errors.

use std::time::Duration;

use super::target::Target;
use crate::{
    base::{Deadline, exponential, jittered},
    error::{Error, ErrorKind, Outcome, Result},
    net::transport::Interrupt,
};

/// Backoff while a slot is migrating or has no primary.
/// It starts low because keys usually migrate quickly. The maximum equals the poll interval of the slot map.
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);
/// After this many backoffs, which take about 3 s, an operation without a deadline uses [`SLOW_BACKOFF`].
const MAX_QUICK_BACKOFFS: u32 = 16;
/// Limits each lane to about one reconnect per second in a long outage.
const SLOW_BACKOFF: Duration = Duration::from_secs(1);
/// `MOVED` replies beyond this number are delayed, in case two nodes redirect to each other.
const MAX_IMMEDIATE_REDIRECTS: u32 = 4;

/// Runs `f`, retrying on cluster redirects until the deadline.
pub(crate) fn follow_redirects<T>(
    target: &Target,
    deadline: Deadline,
    mut f: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut redirects = RedirectState::default();
    loop {
        let e = match f() {
            Err(e) => e,
            done => return done,
        };
        if let Some(e) = redirects.on_error(e, target, deadline) {
            return Err(e);
        }
    }
}

/// Like [`follow_redirects`], but also retries while the primary has too few replicas, as it does after a failover.
pub(crate) fn retry_write<T>(
    target: &Target,
    deadline: Deadline,
    mut write: impl FnMut() -> Result<T>,
) -> Result<T> {
    let is_refused_briefly = |e: &Error| {
        (e.server_code() == Some("NOREPLICAS") || e.is_outgrown())
            && e.outcome() == Outcome::NotApplied
    };
    let attempt = || follow_redirects(target, deadline, &mut write);
    retry_until(deadline, is_refused_briefly, |_, later| later, attempt)
}

/// Retries `attempt` with backoff while `may_retry` accepts its error, until the deadline. `merge` combines the error
/// of the earlier attempts with that of a later one.
#[inline]
pub(crate) fn retry_until<T>(
    deadline: Deadline,
    may_retry: impl Fn(&Error) -> bool,
    merge: impl Fn(Error, Error) -> Error,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut retries = RedirectState::default();
    let mut earlier = None;
    loop {
        let e = match attempt() {
            Err(e) => e,
            done => return done,
        };
        let is_over = !may_retry(&e) || !retries.back_off(&e, deadline);
        let e = match earlier {
            Some(earlier) => merge(earlier, e),
            None => e,
        };
        if is_over {
            return Err(e);
        }
        earlier = Some(e);
    }
}

/// Returns whether the error is a redirect or temporary cluster error, and the command was not
/// executed.
pub(crate) fn is_redirect(e: &Error) -> bool {
    const CODES: [&str; 5] = ["MOVED", "ASK", "TRYAGAIN", "READONLY", "CLUSTERDOWN"];
    e.outcome() == Outcome::NotApplied && e.server_code().is_some_and(|code| CODES.contains(&code))
}

/// Tracks the redirects of one call.
#[derive(Debug, Default)]
pub(crate) struct RedirectState {
    last_redirect: Option<Error>,
    /// `MOVED` replies since the slot was last seen migrating.
    moves: u32,
    backoffs: u32,
}

impl RedirectState {
    /// Returns `None` if the call should be retried, or the final error. May sleep with exponential
    /// backoff before a retry.
    #[cold]
    pub(crate) fn on_error(
        &mut self,
        e: Error,
        target: &Target,
        deadline: Deadline,
    ) -> Option<Error> {
        target.update_slot_map(&e);
        if e.outcome() != Outcome::NotApplied || !target.can_redirect() {
            return Some(e);
        }
        if deadline.remaining().is_zero() {
            // Prefer the redirect error, which is more informative than a timeout.
            return Some(self.last_redirect.take().unwrap_or(e));
        }
        if !is_redirect(&e) && !e.is_node_failure() {
            return Some(e);
        }
        if !self.back_off(&e, deadline) {
            return Some(e);
        }

        self.last_redirect = Some(e);
        None
    }

    /// Sleeps before the attempt that follows `e`. Returns `false` if there is no time for it.
    #[cold]
    pub(crate) fn back_off(&mut self, e: &Error, deadline: Deadline) -> bool {
        // `Target::dial` has already waited for as long as a short call should.
        if deadline.is_short() && e.kind() == ErrorKind::Connect && !e.is_node_failure() {
            return false;
        }

        let mut remaining = deadline.remaining();
        let Some(delay) = self.next_delay(e) else {
            return !remaining.is_zero();
        };
        if e.outcome() == Outcome::NotApplied {
            // A command sent later could time out with an unknown outcome.
            remaining = remaining.saturating_sub(deadline.reply_reserve());
        }
        Interrupt::default().pause(delay.min(remaining));
        delay < remaining
    }

    /// Returns the backoff of an operation that is retried until it succeeds. It slows down in a long outage, because
    /// each lane may reconnect for every attempt.
    pub(crate) fn next_delay_without_deadline(&mut self, e: &Error) -> Duration {
        let delay = self.next_delay(e).unwrap_or_default();
        if self.backoffs > MAX_QUICK_BACKOFFS {
            return jittered(SLOW_BACKOFF);
        }
        delay
    }

    /// Returns the backoff before the next attempt, or `None` to retry immediately.
    ///
    /// `MOVED` ends a migration, so it must not inherit the backoff that grew during the migration.
    fn next_delay(&mut self, redirect: &Error) -> Option<Duration> {
        match redirect.server_code() {
            Some("MOVED") if self.moves < MAX_IMMEDIATE_REDIRECTS => {
                self.moves += 1;
                self.backoffs = 0;
                return None;
            }
            Some("ASK" | "TRYAGAIN") => self.moves = 0,
            _ => {}
        }

        self.backoffs += 1;
        Some(exponential(self.backoffs, MIN_BACKOFF, MAX_BACKOFF, 25))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn delay(state: &mut RedirectState, code: &str) -> Option<Duration> {
        state.next_delay(&Error::server("call", format!("{code} 7 a:1").as_bytes()))
    }

    #[test]
    fn moved_is_followed_immediately_after_each_long_migration() {
        let mut state = RedirectState::default();
        for _ in 0..10 {
            assert!(delay(&mut state, "ASK").unwrap() < 2 * MIN_BACKOFF);
            for _ in 0..10 {
                delay(&mut state, "TRYAGAIN");
            }
            assert!(delay(&mut state, "ASK").unwrap() >= MAX_BACKOFF);
            assert_eq!(delay(&mut state, "MOVED"), None);
        }
    }

    #[test]
    fn backoff_without_deadline_slows_down_only_in_a_long_outage() {
        let mut state = RedirectState::default();
        let mut next = |reply| state.next_delay_without_deadline(&Error::server("read", reply));
        for _ in 0..MAX_QUICK_BACKOFFS {
            assert!(next(b"CLUSTERDOWN") <= MAX_BACKOFF.mul_f64(1.25));
        }
        assert!(next(b"CLUSTERDOWN") >= SLOW_BACKOFF);
        assert_eq!(next(b"MOVED 7 a:1"), Duration::ZERO);
    }

    #[test]
    fn redirect_loop_backs_off() {
        let mut state = RedirectState::default();
        let delays: Vec<_> = (0..12).map(|_| delay(&mut state, "MOVED")).collect();
        assert_eq!(delays[..4], [None; 4]);
        assert!(delays[4].is_some() && delays[11] >= Some(MAX_BACKOFF));
    }
}
