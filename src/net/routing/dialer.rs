//! Connects on another thread, so that an attempt can outlast the caller that started it.
//!
//! Otherwise a timeout shorter than a handshake would never connect, and each attempt would count as an outage.
//! The next call continues the attempt.

use std::{
    fmt,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use crate::{
    base::{
        MIN_SILENCE, clock,
        lock::{Condvar, Mutex},
        thread::{ThreadRole, spawn},
    },
    error::{Error, ErrorKind, Result},
    net::connection::Connection,
};

/// How long the attempts continue after the last call. A caller therefore starts at most one thread in this time, and
/// an unused handle soon stops connecting.
const LINGER: Duration = MIN_SILENCE;

/// Makes one attempt.
pub(super) type Connect = Arc<dyn Fn() -> Result<Connection> + Send + Sync>;

/// Holds connection attempts between calls. Keep it beside the connection that it replaces.
#[derive(Default)]
pub(crate) struct Dialer {
    attempts: Option<Arc<Attempts>>,
}

#[derive(Default)]
struct Attempts {
    state: Mutex<AttemptState>,
    finished: Condvar,
}

#[derive(Default)]
struct AttemptState {
    /// The function and time of the last call. The calls of a spread topic can choose different servers.
    last_call: Option<(Connect, Instant)>,
    /// The number of the latest thread. Earlier ones exit after their attempt.
    latest: u64,
    /// When another thread takes over, because an attempt can hang after the server is back. `None` if no thread is
    /// retrying.
    replace_at: Option<Instant>,
    connection: Option<Connection>,
    failures: u64,
    last_error: Option<Error>,
}

impl Dialer {
    /// For the next [`LINGER`], the thread calls `connect` after each failure. That must limit its own rate.
    pub(super) fn keep_retrying(&mut self, connect: &Connect) {
        let attempts = self.attempts.get_or_insert_default();
        attempts.state.lock().last_call = Some((Arc::clone(connect), clock::now()));
    }

    /// Waits up to `time` for the result of an attempt, and returns `None` if the attempts continue.
    ///
    /// With `fails_fast`, waits only if no thread was retrying, because the server may then be back unnoticed.
    pub(super) fn wait(
        &mut self,
        time: Duration,
        fails_fast: bool,
        connect: &Connect,
    ) -> Option<Result<Connection>> {
        let deadline = clock::after(time);
        let attempts = Arc::clone(self.attempts.get_or_insert_default());
        let mut state = attempts.state.lock();
        let earlier_failures = state.failures;
        let may_wait = !fails_fast || state.replace_at.is_none();

        loop {
            let now = clock::now();

            // After its deadline, the caller could not use a connection. Leave it for the next call.
            if now >= deadline && state.connection.is_some() {
                return None;
            }

            // The server may have closed a connection that was opened for an earlier call.
            if let Some(mut connection) = state.connection.take()
                && connection.check_idle().is_ok()
            {
                self.clear();
                return Some(Ok(connection));
            }

            if state.failures > earlier_failures {
                return state.last_error.clone().map(Err);
            }

            let replace_at = match state.start_if_due(&attempts, connect) {
                Ok(at) => at,
                Err(e) => return Some(Err(e)),
            };
            if !may_wait || now >= deadline {
                return None;
            }
            attempts
                .finished
                .wait_until(&mut state, deadline.min(replace_at));
        }
    }

    /// Returns the latest failure since the last connection.
    pub(super) fn last_error(&self) -> Option<Error> {
        self.attempts.as_ref()?.state.lock().last_error.clone()
    }

    /// Ends the attempts and discards their results, because no connection is needed any more.
    pub(crate) fn clear(&mut self) {
        self.attempts = None;
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

impl AttemptState {
    /// Starts a thread unless one is making progress, and returns when to check again.
    fn start_if_due(&mut self, attempts: &Arc<Attempts>, connect: &Connect) -> Result<Instant> {
        if let Some(at) = self.replace_at.filter(|at| clock::now() < *at) {
            return Ok(at);
        }

        let number = self.latest + 1;
        let attempts = Arc::downgrade(attempts);
        let connect = Arc::clone(connect);
        let run = move || retry(&attempts, number, connect);
        spawn(ThreadRole::Background("connect"), run)?;

        self.latest = number;
        Ok(*self.replace_at.insert(clock::after(MIN_SILENCE)))
    }

    /// Records a result of thread `number`, and returns its next attempt if it should make one.
    fn finish(&mut self, number: u64, result: Result<Connection>) -> Option<Connect> {
        let may_retry = result.as_ref().is_err_and(is_worth_retrying);
        match result {
            Ok(connection) => self.connection = Some(connection),
            Err(e) => {
                self.failures += 1;
                self.last_error = Some(e);
            }
        }
        if number != self.latest {
            return None;
        }

        self.replace_at = None;
        let (connect, called_at) = self.last_call.clone()?;
        let continues = may_retry && self.connection.is_none() && clock::now() < called_at + LINGER;
        self.replace_at = continues.then(|| clock::after(MIN_SILENCE));
        continues.then_some(connect)
    }
}

/// The work of thread `number`.
fn retry(attempts: &Weak<Attempts>, number: u64, first: Connect) {
    let mut next = Some(first);
    while let Some(connect) = next {
        let result = connect();
        let Some(attempts) = attempts.upgrade() else {
            return;
        };

        next = attempts.state.lock().finish(number, result);
        attempts.finished.notify_one();
    }
}

/// Returns whether the failure of an attempt can end without a change of the settings.
pub(super) fn is_worth_retrying(e: &Error) -> bool {
    e.kind() == ErrorKind::Connect && e.is_retryable()
}

/// Returns the error of a call with `timeout` whose attempt continues.
pub(super) fn still_connecting(timeout: Duration) -> Error {
    let ms = clock::ceil_ms(timeout);
    let message = format!(
        "not connected in time for a reply within {ms} ms; the attempt continues, so retry"
    );
    Error::new(ErrorKind::Connect, "connect", message)
}
