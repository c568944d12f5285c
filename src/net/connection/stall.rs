//! Long waits on a connection whose server is paused or slow.

use std::{
    cell::Cell,
    io, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    config::Address,
    net::{
        handshake::server_bugs,
        transport::{CircuitBreaker, SendError, Socket, dial},
    },
    runtime::{Deadline, clock},
};

/// Shorter than both the TCP user timeout and the circuit breaker's timeout penalty.
const MAX_INTERVAL: Duration = Duration::from_secs(8);

/// Receives the server's address and the start of the silence. Returns false to stop waiting.
pub(super) type Callback = Box<dyn Fn(&Address, Instant) -> bool + Send + Sync>;

pub(super) struct StallHook {
    interval: Duration,
    callback: Callback,
    address: Address,
    breaker: Arc<CircuitBreaker>,
    needs_wakeup: bool,
}

impl StallHook {
    pub(super) fn new(
        interval: Duration,
        callback: Callback,
        address: Address,
        breaker: Arc<CircuitBreaker>,
        server_version: Option<&str>,
    ) -> Self {
        Self {
            interval: interval.min(MAX_INTERVAL),
            callback,
            address,
            breaker,
            needs_wakeup: server_version.is_some_and(server_bugs::stalls_after_pause),
        }
    }

    pub(super) fn send(
        &self,
        socket: &Socket,
        bytes: &[u8],
        timeout: Duration,
    ) -> Result<(), SendError> {
        let (mut written, silent_since) = (0, Cell::new(None));
        let sent = self.retry(socket, Deadline::after(timeout), &silent_since, |wait| {
            socket.send_all(&bytes[written..], wait).map_err(|e| {
                if e.written > 0 {
                    silent_since.set(None); // The connection is only slow.
                }
                written += e.written;
                e.source
            })
        });
        sent.map_err(|source| SendError { written, source })
    }

    pub(super) fn recv(&self, socket: &Socket, buf: &mut [u8], by: Deadline) -> io::Result<usize> {
        let mut is_retry = false;
        self.retry(socket, by, &Cell::new(None), |wait| {
            if mem::replace(&mut is_retry, true) && self.needs_wakeup {
                // An empty line has no reply. Other servers do not get one, because a proxy might
                // reject it. If the write fails, the read reports the broken connection.
                socket.try_send_newline();
            }
            socket.recv_by(buf, Duration::ZERO, wait, Deadline::after(wait))
        })
    }

    fn retry<T>(
        &self,
        socket: &Socket,
        by: Deadline,
        silent_since: &Cell<Option<Instant>>,
        mut attempt: impl FnMut(Duration) -> io::Result<T>,
    ) -> io::Result<T> {
        // An OS error code means that the kernel has dropped the connection.
        let is_stall =
            |e: &io::Error| e.kind() == io::ErrorKind::TimedOut && e.raw_os_error().is_none();
        let (mut stalled, mut suspended) = (Duration::ZERO, false);
        let since = || {
            let now = clock::now();
            let first = now.checked_sub(self.interval).unwrap_or(now);
            let since = silent_since.get().unwrap_or(first);
            silent_since.set(Some(since));
            since
        };
        loop {
            let result = attempt(by.io_timeout().min(self.interval));
            if !result.as_ref().is_err_and(is_stall)
                || by.remaining().is_zero()
                || !(self.callback)(&self.address, since())
            {
                if suspended {
                    socket.enable_user_timeout(true);
                }
                if result.is_ok() && !stalled.is_zero() {
                    self.breaker.on_late_reply();
                }
                return result;
            }
            stalled += self.interval;
            let ms = stalled.as_millis();
            self.breaker
                .on_stall(format!("{} has not replied for {ms} ms", self.address));
            // Linux also applies the user timeout to a live peer whose receive buffer is full, such as
            // a stopped server. The callback must then detect a connection that is dead.
            if !suspended && stalled >= MAX_INTERVAL && dial::is_peer_alive(socket) {
                socket.enable_user_timeout(false);
                suspended = true;
            }
        }
    }
}
