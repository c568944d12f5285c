//! Long waits on a connection whose server is paused or slow.

use std::{io, mem, time::Duration};

use super::Connection;
use crate::{net::socket::SendError, runtime::Deadline};

/// Shorter than both the TCP user timeout and the time for which the gate reports an unanswered call.
const MAX_INTERVAL: Duration = Duration::from_secs(8);

/// Returns false to stop waiting.
type Callback = Box<dyn Fn(&Connection) -> bool + Send + Sync>;

pub(super) struct StallHook {
    interval: Duration,
    callback: Callback,
}

impl Connection {
    /// Calls `callback` at least once per `interval` while `send` or `recv` is blocked. The wait ends with a timeout
    /// if it returns false.
    pub(crate) fn on_stall(&mut self, interval: Duration, callback: Callback) {
        let interval = interval.min(MAX_INTERVAL);
        self.stall_hook = Some(StallHook { interval, callback });
    }

    /// Works around Valkey 9, which after `CLIENT PAUSE` runs only the first 16 KiB of a pipeline until more input
    /// arrives. An empty line has no reply. Other servers do not get one, because a proxy might reject it.
    fn resume_pipeline(&self) {
        let major = |version: &str| version.split('.').next()?.parse::<u32>().ok();
        if self.server_version().and_then(major) >= Some(9) {
            // The next read reports a broken connection.
            let _ = self.socket.send_all(b"\n", Duration::ZERO);
        }
    }
}

impl StallHook {
    pub(super) fn send(
        &self,
        c: &Connection,
        bytes: &[u8],
        timeout: Duration,
    ) -> Result<(), SendError> {
        let mut written = 0;
        let sent = self.retry(c, Deadline::after(timeout), |wait| {
            c.socket.send_all(&bytes[written..], wait).map_err(|e| {
                written += e.written;
                e.source
            })
        });
        sent.map_err(|source| SendError { written, source })
    }

    pub(super) fn recv(&self, c: &Connection, buf: &mut [u8], by: Deadline) -> io::Result<usize> {
        let mut is_retry = false;
        self.retry(c, by, |wait| {
            if mem::replace(&mut is_retry, true) {
                c.resume_pipeline();
            }
            c.read(buf, Duration::ZERO, wait, Deadline::after(wait))
        })
    }

    fn retry<T>(
        &self,
        c: &Connection,
        by: Deadline,
        mut attempt: impl FnMut(Duration) -> io::Result<T>,
    ) -> io::Result<T> {
        // An OS error code means that the kernel has dropped the connection.
        let is_stall =
            |e: &io::Error| e.kind() == io::ErrorKind::TimedOut && e.raw_os_error().is_none();
        let (mut stalled, mut suspended) = (Duration::ZERO, false);
        loop {
            let result = attempt(by.io_timeout().min(self.interval));
            if !result.as_ref().is_err_and(is_stall)
                || by.remaining().is_zero()
                || !(self.callback)(c)
            {
                if suspended {
                    c.socket.restore_user_timeout();
                }
                if result.is_ok() && !stalled.is_zero() {
                    c.breaker.answered();
                }
                return result;
            }
            stalled += self.interval;
            let ms = stalled.as_millis();
            c.breaker
                .on_timeout(format!("{} has not replied for {ms} ms", c.endpoint));
            if !suspended && stalled >= MAX_INTERVAL {
                suspended = c.socket.suspend_user_timeout();
            }
        }
    }
}
