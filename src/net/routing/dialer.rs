//! Connects on another thread, so that an attempt can outlast the caller that started it.
//!
//! Otherwise a timeout shorter than a handshake would never connect, and each attempt would count as an outage.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};

use crate::{
    base::{
        clock,
        thread::{self, ThreadRole},
    },
    error::{Error, ErrorKind, Result},
    net::connection::Connection,
};

/// Holds a connection attempt between calls. Keep it beside the connection that it replaces.
#[derive(Debug, Default)]
pub(crate) struct Dialer {
    attempt: Option<Receiver<Result<Connection>>>,
}

impl Dialer {
    /// Waits up to `time` for the attempt of an earlier call, or for a new one that runs `connect`.
    /// Returns `None` if the attempt continues.
    pub(super) fn wait(
        &mut self,
        time: Duration,
        connect: impl FnOnce() -> Result<Connection> + Send + 'static,
    ) -> Option<Result<Connection>> {
        let deadline = clock::after(time);

        // The result of an earlier attempt may be outdated.
        if self.attempt.is_some()
            && let Ok(mut connection) = self.receive(time)?
            && connection.check_idle().is_ok()
        {
            return Some(Ok(connection));
        }

        let (sender, receiver) = crossbeam_channel::bounded(1);
        let run = move || drop(sender.send(connect()));
        if let Err(e) = thread::spawn(ThreadRole::Background("connect"), run) {
            return Some(Err(Error::io("connect", e)));
        }

        self.attempt = Some(receiver);
        self.receive(clock::until(deadline))
    }

    /// Discards the result of the current attempt, because its connection is no longer needed.
    pub(crate) fn clear(&mut self) {
        self.attempt = None;
    }

    fn receive(&mut self, time: Duration) -> Option<Result<Connection>> {
        // A caller without time could not use the connection.
        if time.is_zero() {
            return None;
        }

        let result = match self.attempt.as_ref()?.recv_timeout(time) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => return None,
            Err(RecvTimeoutError::Disconnected) => Err(Error::new(
                ErrorKind::Connect,
                "connect",
                "the attempt panicked",
            )),
        };
        self.clear();
        Some(result)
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
