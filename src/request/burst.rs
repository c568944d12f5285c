//! The replies that a lane has written without waiting for their acknowledgements.
//!
//! Each reply is written at once, so none waits for a later call. The lane reads the acknowledgements after its batch.

use std::time::Duration;

use super::answers::RequestKey;
use crate::{
    base::{Deadline, MIN_SILENCE, clock},
    error::Outcome,
    net::{Connection, RunId},
    publisher::release_if_large,
};

/// After a longer pause, the connection must be checked again, because the server may have been replaced.
pub(super) const MAX_PAUSE: Duration = Duration::from_millis(1);
/// Keeps the replies and their acknowledgements within the buffers of a socket.
const MAX_BYTES: usize = 64 * 1024;

pub(super) struct Burst {
    /// `None` while no acknowledgement is outstanding.
    connection: Option<Connection>,
    /// The server that the calls have started on.
    server: Option<RunId>,
    commands: Vec<u8>,
    /// The request of each command, and where the command ends.
    requests: Vec<(RequestKey, usize)>,
    written_us: u64,
    /// The longest time that a caller had left.
    pub(super) time_left: Duration,
}

/// A reply without an acknowledgement.
pub(super) struct Unacknowledged<'a> {
    pub(super) request: RequestKey,
    pub(super) command: &'a [u8],
    pub(super) server: Option<RunId>,
    pub(super) may_be_stored: bool,
}

impl Default for Burst {
    /// Reserves room for a usual batch, because the first one can come at any time.
    fn default() -> Self {
        Self {
            connection: None,
            server: None,
            commands: Vec::with_capacity(MAX_BYTES / 4),
            requests: Vec::with_capacity(100),
            written_us: 0,
            time_left: Duration::ZERO,
        }
    }
}

impl Burst {
    pub(super) fn is_open(&self) -> bool {
        self.connection.is_some()
    }

    pub(super) fn len(&self) -> usize {
        self.requests.len()
    }

    /// `connection` must lead to `server`.
    pub(super) fn open(&mut self, connection: Connection, server: Option<RunId>) {
        self.connection = Some(connection);
        self.server = server;
        self.commands.clear();
        release_if_large(&mut self.commands);
        self.requests.clear();
        self.written_us = clock::boot_us();
        self.time_left = Duration::ZERO;
    }

    /// Writes the command of `encode`, and returns `true`, unless the burst must be finished first.
    pub(super) fn write(
        &mut self,
        request: RequestKey,
        server: Option<RunId>,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let now_us = clock::boot_us();
        let start = self.commands.len();
        let is_recent = Duration::from_micros(now_us - self.written_us) <= MAX_PAUSE;
        let is_usable = is_recent && start < MAX_BYTES && server == self.server;
        let Some(connection) = self.connection.as_mut().filter(|_| is_usable) else {
            return false;
        };

        if start > 0 {
            connection.defer_reauthentication();
        }
        encode(&mut self.commands);
        // Redis never executes a partially written command.
        if connection
            .send(&self.commands[start..], MIN_SILENCE)
            .is_err()
        {
            self.commands.truncate(start);
            return false;
        }

        self.requests.push((request, self.commands.len()));
        self.written_us = now_us;
        true
    }

    /// Reads the acknowledgements, blocking for up to a second. Returns the connection unless it has failed, and the
    /// replies to send again.
    pub(super) fn finish(&mut self) -> (Option<Connection>, Vec<Unacknowledged<'_>>) {
        let mut connection = self.connection.take();
        let deadline = Deadline::after(MIN_SILENCE);
        let mut failed = Vec::new();
        let mut start = 0;

        for &(request, end) in &self.requests {
            let read = connection
                .as_mut()
                .and_then(|c| Some(c.read_reply(deadline).ok()?.check()));
            if read.is_none() {
                connection = None;
            }
            if !matches!(read, Some(Ok(()))) {
                failed.push(Unacknowledged {
                    request,
                    command: &self.commands[start..end],
                    server: self.server,
                    may_be_stored: !matches!(read, Some(Err(e)) if e.outcome() == Outcome::NotApplied),
                });
            }
            start = end;
        }
        (connection, failed)
    }
}
