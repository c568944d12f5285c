//! Connects on another thread, so that an attempt can outlast the caller that started it.
//!
//! Otherwise a timeout shorter than a handshake would never connect, and each attempt would count as an outage.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender};

use crate::{
    base::{
        MIN_SILENCE, clock,
        thread::{ThreadRole, spawn},
    },
    error::{Error, ErrorKind, Result},
    net::connection::Connection,
};

/// Holds connection attempts between calls. Keep it beside the connection that it replaces.
#[derive(Debug, Default)]
pub(crate) struct Dialer {
    attempts: Option<Box<Attempts>>,
}

#[derive(Debug)]
struct Attempts {
    sender: Sender<FinishedAttempt>,
    finished: Receiver<FinishedAttempt>,
    /// The number of the latest attempt.
    latest: u64,
    /// When the next attempt starts, even if the latest is still running. An attempt can hang after the server is back.
    next_start: Instant,
    last_error: Option<Error>,
}

struct FinishedAttempt {
    number: u64,
    result: Result<Connection>,
}

impl Dialer {
    /// Waits up to `time` for the attempt of an earlier call, or for a new one that runs `connect`.
    /// Returns `None` if the attempt continues.
    pub(super) fn wait(
        &mut self,
        time: Duration,
        connect: &(impl FnOnce() -> Result<Connection> + Clone + Send + 'static),
    ) -> Option<Result<Connection>> {
        let deadline = clock::after(time);
        let attempts = self
            .attempts
            .get_or_insert_with(|| Box::new(Attempts::new()));
        let inherited = attempts.latest;
        loop {
            if let Err(e) = attempts.start_if_due(connect.clone()) {
                return Some(Err(e));
            }

            // After its deadline, the caller could not use a connection. Leave any result for the next call.
            if clock::now() >= deadline {
                return None;
            }
            let Ok(attempt) = attempts
                .finished
                .recv_deadline(deadline.min(attempts.next_start))
            else {
                continue;
            };
            if attempt.number == attempts.latest {
                attempts.next_start = clock::now();
            }

            // The result of an earlier call's attempt may be outdated.
            let is_own = attempt.number > inherited;
            match attempt.result {
                Ok(mut connection) => {
                    if is_own || connection.check_idle().is_ok() {
                        self.clear();
                        return Some(Ok(connection));
                    }
                }
                Err(e) => {
                    attempts.last_error = Some(e.clone());
                    if is_own {
                        return Some(Err(e));
                    }
                }
            }
        }
    }

    /// Returns the latest failure since the last connection.
    pub(super) fn last_error(&self) -> Option<Error> {
        self.attempts.as_ref()?.last_error.clone()
    }

    /// Discards the results of the current attempts, because no connection is needed any more.
    pub(crate) fn clear(&mut self) {
        self.attempts = None;
    }
}

impl Attempts {
    fn new() -> Self {
        let (sender, finished) = crossbeam_channel::unbounded();
        Self {
            sender,
            finished,
            latest: 0,
            last_error: None,
            next_start: clock::now(),
        }
    }

    fn start_if_due(
        &mut self,
        connect: impl FnOnce() -> Result<Connection> + Send + 'static,
    ) -> Result<()> {
        if clock::now() < self.next_start || !self.finished.is_empty() {
            return Ok(());
        }

        let number = self.latest + 1;
        let sender = self.sender.clone();
        let run = move || {
            let result = connect();
            let _ = sender.send(FinishedAttempt { number, result });
        };
        spawn(ThreadRole::Background("connect"), run).map_err(|e| Error::io("connect", e))?;

        self.latest = number;
        self.next_start = clock::after(MIN_SILENCE);
        Ok(())
    }
}

/// Returns the error of a call with `timeout` whose attempt continues.
pub(super) fn still_connecting(timeout: Duration) -> Error {
    let ms = clock::ceil_ms(timeout);
    let message = format!(
        "not connected in time for a reply within {ms} ms; the attempt continues, so retry"
    );
    Error::new(ErrorKind::Connect, "connect", message)
}
