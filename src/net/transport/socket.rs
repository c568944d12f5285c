//! A TCP, TLS or Unix socket. Every blocking call has a timeout and returns when another thread
//! shuts the socket down.

use std::{
    io::{
        self,
        ErrorKind::{Interrupted, TimedOut, WouldBlock},
    },
    net::IpAddr,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::RecvFlags,
};

#[cfg(feature = "tls")]
use super::tls::TlsSession;
use crate::base::{Deadline, MIN_SILENCE, clock, fork::Process, os};

/// A connected stream socket. Reading and writing take `&self`: one thread may read while another
/// writes, and any thread may shut it down.
#[derive(Debug)]
pub(crate) struct Socket {
    inner: socket2::Socket,
    /// Cached `SO_RCVTIMEO` in microseconds, or 0 if unset.
    read_timeout: AtomicU64,
    /// The coarse time at which bytes last arrived or a blocked write continued, or 0 if there is none.
    progress_ms: AtomicU64,
    shut_down: AtomicBool,
    retired: AtomicBool,
    process: Process,
    #[cfg(feature = "tls")]
    tls: std::sync::OnceLock<Box<TlsSession>>,
}

/// A write error and the number of bytes written before it. With TLS, only the plaintext of
/// complete records counts.
#[derive(Debug)]
pub(crate) struct SendError {
    pub(crate) written: usize,
    pub(crate) source: io::Error,
}

impl Socket {
    pub(super) fn new(inner: socket2::Socket) -> Self {
        Self {
            inner,
            read_timeout: AtomicU64::new(0),
            progress_ms: AtomicU64::new(0),
            shut_down: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            process: Process::default(),
            #[cfg(feature = "tls")]
            tls: std::sync::OnceLock::new(),
        }
    }

    /// Runs the TLS handshake. All later reads and writes are encrypted.
    #[cfg(feature = "tls")]
    pub(super) fn start_tls(&self, mut session: TlsSession, deadline: Instant) -> io::Result<()> {
        session.handshake(
            |bytes| {
                self.send_all(bytes, clock::until(deadline))
                    .map_err(|e| e.source)
            },
            |buf| self.recv_until(buf, deadline),
        )?;
        self.tls.get_or_init(|| Box::new(session));
        Ok(())
    }

    /// Returns `None` for a Unix socket.
    pub(in crate::net) fn peer_ip(&self) -> io::Result<Option<IpAddr>> {
        let peer = self.inner.peer_addr()?.as_socket();
        Ok(peer.map(|peer| peer.ip().to_canonical()))
    }

    #[cfg(test)]
    pub(super) fn inner(&self) -> &socket2::Socket {
        &self.inner
    }

    #[cfg(test)]
    pub(crate) fn pair() -> (Self, Self) {
        let (a, b) = std::os::unix::net::UnixStream::pair().unwrap();
        (Self::new(a.into()), Self::new(b.into()))
    }

    /// Reads into the non-empty `buf`, blocking for up to `timeout`. Takes one system call if the
    /// timeout is unchanged, or two if it is short.
    ///
    /// Fails with `UnexpectedEof` if either side closed the connection, or with `TimedOut`. Fails with
    /// `Interrupted` after a signal, a partial TLS record or most of a long timeout, because only the caller
    /// knows the deadline.
    pub(crate) fn recv(&self, buf: &mut [u8], timeout: Duration) -> io::Result<usize> {
        // The kernel extends a socket's timeout by two ticks, or by up to an eighth. `poll` is precise.
        if timeout < MIN_SILENCE {
            return self.recv_until(buf, clock::after(timeout));
        }

        self.set_read_timeout(timeout)?;
        match self.recv_with(buf, RecvFlags::empty()) {
            Err(e) if e.kind() == WouldBlock => Err(Interrupted.into()),
            result => result,
        }
    }

    /// Reads once. After an interruption, waits only for the time left until `by`.
    #[inline]
    pub(in crate::net) fn recv_by(
        &self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
        by: Deadline,
    ) -> io::Result<usize> {
        let got = if spin.is_zero() {
            self.recv(buf, timeout)
        } else {
            self.recv_spin(buf, spin, timeout)
        };
        match got {
            Err(e) if e.kind() == Interrupted => self.recv_until(buf, clock::after(by.remaining())),
            got => got,
        }
    }

    /// Like [`Self::recv`], but busy-polls for up to `spin` first, trading CPU time for latency.
    fn recv_spin(&self, buf: &mut [u8], spin: Duration, timeout: Duration) -> io::Result<usize> {
        let until = clock::after(spin.min(timeout));
        loop {
            match self.recv_with(buf, RecvFlags::DONTWAIT) {
                Err(e) if is_pending(&e) && clock::now() < until => std::hint::spin_loop(),
                Err(e) if is_pending(&e) => {
                    return self.recv(buf, timeout.saturating_sub(spin));
                }
                r => return r,
            }
        }
    }

    /// Like [`Self::recv`], but with a deadline that several reads can share. Takes two system
    /// calls.
    pub(crate) fn recv_until(&self, buf: &mut [u8], deadline: Instant) -> io::Result<usize> {
        // `poll` does not report data that the session has buffered.
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls.get() {
            match tls.read(buf, |_| Err(WouldBlock.into())) {
                Err(e) if is_pending(&e) => {}
                r => return r,
            }
        }

        loop {
            self.poll_until(PollFlags::IN, deadline)?;
            match self.recv_with(buf, RecvFlags::DONTWAIT) {
                Err(e) if is_pending(&e) => {}
                r => return r,
            }
        }
    }

    /// Blocks until a read would return data or fail. Returns `false` if the deadline comes first.
    pub(in crate::net) fn wait_for_data(&self, deadline: Instant) -> bool {
        #[cfg(feature = "tls")]
        if self.tls.get().is_some_and(|tls| tls.has_buffered_data()) {
            return true;
        }

        let polled = self.poll_until(PollFlags::IN, deadline);
        !polled.is_err_and(|e| e.kind() == TimedOut)
    }

    /// Checks an idle connection without blocking. Fails with `UnexpectedEof` if it is closed, or
    /// `InvalidData` if it has unread data.
    pub(crate) fn check_idle(&self) -> io::Result<()> {
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        loop {
            return match self.recv_with(&mut [0], flags) {
                // A TLS session ticket or key update may precede the end of the stream.
                Err(e) if e.kind() == Interrupted => continue,
                Err(e) if e.kind() == WouldBlock => Ok(()),
                Err(e) => Err(e),
                Ok(_) => Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    "the server sent unsolicited data",
                )),
            };
        }
    }

    /// With TLS, `PEEK` has no effect.
    #[inline]
    fn recv_with(&self, buf: &mut [u8], flags: RecvFlags) -> io::Result<usize> {
        debug_assert!(
            !buf.is_empty(),
            "an empty read is indistinguishable from EOF"
        );

        let recv = |buf: &mut [u8], flags| match rustix::net::recv(&self.inner, buf, flags)? {
            (_, 0) => Err(io::ErrorKind::UnexpectedEof.into()),
            (_, n) => {
                self.record_progress();
                Ok(n)
            }
        };
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls.get() {
            return tls.read(buf, |buf| recv(buf, flags - RecvFlags::PEEK));
        }
        recv(buf, flags)
    }

    /// Writes all of `bytes` within `timeout`. After an error the peer may have a partial command,
    /// so the caller must either send the unwritten bytes next or close the connection.
    pub(crate) fn send_all(&self, bytes: &[u8], timeout: Duration) -> Result<(), SendError> {
        let mut written = 0;
        let mut deadline = None;
        while written < bytes.len() {
            let source = match self.send_some(&bytes[written..]) {
                Ok(n) => {
                    written += n;
                    continue;
                }
                Err(e) if e.kind() == Interrupted => continue,
                Err(e) if e.kind() == WouldBlock => {
                    let deadline = *deadline.get_or_insert_with(|| clock::after(timeout));
                    match self.poll_until(PollFlags::OUT, deadline) {
                        Ok(()) => {
                            self.record_progress();
                            continue;
                        }
                        Err(e) => e,
                    }
                }
                Err(e) => e,
            };
            return Err(SendError { written, source });
        }

        Ok(())
    }

    #[inline]
    fn send_some(&self, bytes: &[u8]) -> io::Result<usize> {
        let send = |bytes: &[u8]| Ok(rustix::net::send(&self.inner, bytes, os::SEND_FLAGS)?);
        #[cfg(feature = "tls")]
        if let Some(tls) = self.tls.get() {
            return tls.write(bytes, send);
        }
        send(bytes)
    }

    #[inline]
    fn record_progress(&self) {
        self.progress_ms
            .store(clock::coarse_ms(), Ordering::Relaxed);
    }

    /// Starts to measure the progress of a new request.
    #[inline]
    pub(in crate::net) fn reset_progress(&self) {
        self.progress_ms.store(0, Ordering::Relaxed);
    }

    /// Returns the time since bytes last arrived or a blocked write continued, if either has happened.
    pub(in crate::net) fn since_progress(&self) -> Option<Duration> {
        let at_ms = self.progress_ms.load(Ordering::Relaxed);
        let elapsed_ms = clock::coarse_ms().saturating_sub(at_ms);
        (at_ms != 0).then_some(Duration::from_millis(elapsed_ms))
    }

    /// Shuts down both directions and unblocks all I/O. The descriptor is closed on drop.
    pub(crate) fn shutdown(&self) {
        if self.process.is_forked() {
            return; // The parent still uses the connection.
        }
        self.shut_down.store(true, Ordering::Release);
        // Fails only if the peer has already disconnected.
        let _ = self.inner.shutdown(std::net::Shutdown::Both);
    }

    /// Like [`Self::shutdown`], but dropping the socket then discards unsent data. Until the drop, that data can
    /// still arrive, even after data from a newer connection.
    pub(crate) fn abort(&self) {
        let _ = self.inner.set_linger(Some(Duration::ZERO));
        self.shutdown();
    }

    /// Like [`Self::abort`], and records that the peer is no longer the primary.
    pub(in crate::net) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
        self.abort();
    }

    pub(in crate::net) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// Returns whether this process shut the socket down.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.shut_down.load(Ordering::Acquire)
    }

    /// Makes a read block for seven eighths of `timeout`, because the kernel can add an eighth. Costs a system call
    /// only when the value changes.
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        let micros = timeout.as_micros().min(1 << 50) as u64 / 8 * 7;
        if self.read_timeout.load(Ordering::Relaxed) != micros {
            self.inner
                .set_read_timeout(Some(Duration::from_micros(micros)))?;
            self.read_timeout.store(micros, Ordering::Relaxed);
        }
        Ok(())
    }

    fn poll_until(&self, flags: PollFlags, deadline: Instant) -> io::Result<()> {
        loop {
            let left = clock::until(deadline);
            if poll_for(&self.inner, flags, left)? {
                return Ok(());
            }
            if left.is_zero() {
                return Err(TimedOut.into());
            }
        }
    }
}

#[cfg(feature = "tls")]
impl Drop for Socket {
    /// Ends the TLS session, because servers and proxies log an abrupt close as an error.
    fn drop(&mut self) {
        if !self.process.is_forked()
            && let Some(alert) = self.tls.get_mut().and_then(|tls| tls.close_notify())
        {
            let _ = rustix::net::send(&self.inner, alert, os::SEND_FLAGS);
        }
    }
}

/// Returns whether a read found no data yet.
fn is_pending(e: &io::Error) -> bool {
    matches!(e.kind(), WouldBlock | Interrupted)
}

/// Returns whether the socket became ready within `time`. Returns `false` on `EINTR`.
pub(super) fn poll_for(
    socket: &socket2::Socket,
    flags: PollFlags,
    time: Duration,
) -> io::Result<bool> {
    poll_any(&mut [PollFd::new(socket, flags)], time)
}

/// Like [`poll_for`], for any of several sockets.
pub(super) fn poll_any(fds: &mut [PollFd<'_>], time: Duration) -> io::Result<bool> {
    let time = Timespec::try_from(time).ok();
    match poll(fds, time.as_ref()) {
        Ok(n) => Ok(n > 0),
        Err(Errno::INTR) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        net::{TcpListener, TcpStream},
        thread,
    };

    use super::*;
    use crate::net::Interrupt;

    const LONG: Duration = Duration::from_secs(20);
    const SHORT: Duration = Duration::from_millis(30);

    fn connected() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let ours = TcpStream::connect(listener.local_addr().unwrap())
            .unwrap()
            .into();
        os::configure_socket(&ours, socket2::Domain::IPV4).unwrap();
        (Socket::new(ours), listener.accept().unwrap().0)
    }

    #[test]
    fn all_read_methods_time_out() {
        let (s, mut peer) = connected();
        let mut buf = [0; 8];
        for timeout in [SHORT, SHORT, Duration::ZERO] {
            let started = clock::now();
            let e = s.recv(&mut buf, timeout).unwrap_err();
            assert_eq!(e.kind(), io::ErrorKind::TimedOut);
            assert!(started.elapsed() >= timeout / 2);
        }

        let e = s.recv_until(&mut buf, clock::now() + SHORT).unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::TimedOut);
        let e = s.recv_spin(&mut buf, SHORT, SHORT).unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::TimedOut);
        s.check_idle().unwrap();

        peer.write_all(b"abc").unwrap();
        assert_eq!(s.recv_spin(&mut buf[..1], LONG, LONG).unwrap(), 1);
        let e = s.check_idle().unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::InvalidData);
        assert_eq!(s.recv(&mut buf[..1], LONG).unwrap(), 1);
        assert_eq!(s.recv_until(&mut buf, clock::now() + LONG).unwrap(), 1);

        drop(peer);
        let e = s.recv(&mut buf, LONG).unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::UnexpectedEof);
        let e = s.check_idle().unwrap_err();
        assert_eq!(e.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn write_timeout_reports_bytes_written() {
        let (s, mut peer) = connected();
        let big = vec![7; 32 << 20];
        let e = s.send_all(&big, SHORT).unwrap_err();
        assert_eq!(e.source.kind(), io::ErrorKind::TimedOut);
        assert!(e.written > 0 && e.written < big.len());

        s.shutdown();
        let mut got = Vec::new();
        peer.read_to_end(&mut got).unwrap();
        assert_eq!(got.len(), e.written);
        let e = s.send_all(b"x", SHORT).unwrap_err();
        assert_eq!(e.written, 0);
    }

    #[test]
    fn progress_does_not_extend_the_timeout_of_a_write() {
        let (s, peer) = Socket::pair();
        let big = vec![0; 64 << 20];
        thread::scope(|scope| {
            // Each pause is shorter than the timeout, but their sum is far longer.
            scope.spawn(|| {
                let mut buf = vec![0; 256 << 10];
                while peer.recv_until(&mut buf, clock::after(LONG)).is_ok() {
                    Interrupt::default().pause(SHORT);
                }
            });

            let sent = s.send_all(&big, 10 * SHORT);
            s.shutdown();
            assert_eq!(sent.unwrap_err().source.kind(), io::ErrorKind::TimedOut);
        });
    }

    #[test]
    fn large_write_completes_as_peer_reads() {
        let (s, mut peer) = connected();
        let big = vec![7; 8 << 20];
        thread::scope(|scope| {
            scope.spawn(|| {
                s.send_all(&big, LONG).unwrap();
                s.shutdown();
            });
            let mut got = Vec::new();
            peer.read_to_end(&mut got).unwrap();
            assert_eq!(got.len(), big.len());
        });
    }
}
