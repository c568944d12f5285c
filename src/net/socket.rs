//! A TCP or Unix socket. Every blocking call has a timeout and returns when another thread shuts
//! the socket down.

use std::{
    fmt::Write as _,
    io,
    sync::atomic::{AtomicBool, AtomicU64, Ordering},
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
    net::RecvFlags,
};
use socket2::{Domain, SockAddr, TcpKeepalive, Type};

use super::interrupt::Interrupt;
use crate::runtime::{clock, fork::Process, os};

/// How often a pending connect checks for interruption.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for checking that the host of a stalled connection is alive.
const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_COUNT: u32 = 3;

/// A connected stream socket. Reading and writing take `&self`: one thread may read while another
/// writes, and any thread may shut it down.
#[derive(Debug)]
pub(crate) struct Socket {
    inner: socket2::Socket,
    /// Cached `SO_RCVTIMEO` in microseconds, or 0 if unset.
    read_timeout: AtomicU64,
    shut: AtomicBool,
    process: Process,
}

/// A write error and the number of bytes written before it.
#[derive(Debug)]
pub(crate) struct SendError {
    pub(crate) written: usize,
    pub(crate) source: io::Error,
}

impl Socket {
    /// Connects to the first address that accepts. The remaining time is split evenly, so that an
    /// unresponsive address cannot use it all.
    pub(crate) fn connect(
        addresses: &[SockAddr],
        deadline: Instant,
        interrupt: &Interrupt,
    ) -> io::Result<Self> {
        let mut last = io::Error::new(io::ErrorKind::NotFound, "there is no address to connect to");
        let mut failures = String::new();
        for (tried, address) in addresses.iter().enumerate() {
            let now = clock::now();
            let share = deadline.saturating_duration_since(now) / (addresses.len() - tried) as u32;
            match Self::connect_one(address, now + share, interrupt) {
                Ok(socket) => return Ok(socket),
                Err(e) if interrupt.is_aborted() => return Err(e),
                Err(e) => {
                    let comma = if failures.is_empty() { "" } else { ", " };
                    let _ = write!(failures, "{comma}{}: {e}", format_address(address));
                    last = e;
                }
            }
        }
        if addresses.len() > 1 {
            return Err(io::Error::new(last.kind(), failures));
        }
        Err(last)
    }

    fn connect_one(
        address: &SockAddr,
        deadline: Instant,
        interrupt: &Interrupt,
    ) -> io::Result<Self> {
        let inner = socket2::Socket::new(address.domain(), Type::STREAM, None)?;
        inner.set_nonblocking(true)?;
        let is = |e: &io::Error, errno: Errno| e.raw_os_error() == Some(errno.raw_os_error());
        loop {
            match inner.connect(address) {
                Ok(()) => break,
                // The connect continues asynchronously after `EINTR`.
                Err(e) if is(&e, Errno::INPROGRESS) || is(&e, Errno::INTR) => {
                    await_connected(&inner, deadline, interrupt)?;
                    break;
                }
                // The Unix listener's backlog is full, so the connect must be retried.
                Err(e) if is(&e, Errno::AGAIN) => {
                    if clock::now() >= deadline || interrupt.is_aborted() {
                        return Err(e);
                    }
                    interrupt.pause(Duration::from_millis(10));
                }
                Err(e) => return Err(e),
            }
        }
        inner.set_nonblocking(false)?;
        if address.domain() != Domain::UNIX {
            // Reject a TCP self-connect, where the ephemeral port equals the closed target port. It
            // would also prevent the server from rebinding.
            if inner.local_addr()?.as_socket() == inner.peer_addr()?.as_socket() {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            inner.set_tcp_nodelay(true)?;
            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE_IDLE)
                .with_interval(KEEPALIVE_INTERVAL)
                .with_retries(KEEPALIVE_COUNT);
            inner.set_tcp_keepalive(&keepalive)?;
        }
        os::configure_socket(&inner, address.domain())?;
        Ok(Self::new(inner))
    }

    fn new(inner: socket2::Socket) -> Self {
        Self {
            inner,
            read_timeout: AtomicU64::new(0),
            shut: AtomicBool::new(false),
            process: Process::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn pair() -> (Self, Self) {
        let (a, b) = socket2::Socket::pair(Domain::UNIX, Type::STREAM, None).unwrap();
        (Self::new(a), Self::new(b))
    }

    /// Reads into the non-empty `buf`, blocking for up to `timeout`. Takes one system call if the
    /// timeout is unchanged.
    ///
    /// Fails with `UnexpectedEof` when the peer, or [`Self::shutdown`], has closed the connection,
    /// and with `TimedOut`. Fails with `Interrupted` after a signal, because only the caller knows the deadline.
    pub(crate) fn recv(&self, buf: &mut [u8], timeout: Duration) -> io::Result<usize> {
        self.set_read_timeout(timeout)?;
        map_read_result(self.recv_with(buf, RecvFlags::empty()))
    }

    /// Like [`Self::recv`], but busy-polls for up to `spin` first, trading CPU time for latency.
    pub(crate) fn recv_spin(
        &self,
        buf: &mut [u8],
        spin: Duration,
        timeout: Duration,
    ) -> io::Result<usize> {
        let until = super::after(spin.min(timeout));
        loop {
            match self.recv_with(buf, RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN | Errno::INTR) if clock::now() < until => std::hint::spin_loop(),
                Err(Errno::AGAIN | Errno::INTR) => {
                    return self.recv(buf, timeout.saturating_sub(spin));
                }
                r => return map_read_result(r),
            }
        }
    }

    /// Like [`Self::recv`], but with a deadline that several reads can share. Takes two system
    /// calls.
    pub(crate) fn recv_until(&self, buf: &mut [u8], deadline: Instant) -> io::Result<usize> {
        loop {
            self.poll_until(PollFlags::IN, deadline)?;
            match self.recv_with(buf, RecvFlags::DONTWAIT) {
                Err(Errno::AGAIN | Errno::INTR) => {}
                r => return map_read_result(r),
            }
        }
    }

    /// Checks an idle connection without blocking. Fails with `UnexpectedEof` if it is closed, or
    /// `InvalidData` if it has unread data.
    pub(crate) fn check_idle(&self) -> io::Result<()> {
        let flags = RecvFlags::DONTWAIT | RecvFlags::PEEK;
        match self.recv_with(&mut [0], flags) {
            Err(Errno::AGAIN | Errno::INTR) => Ok(()),
            Ok(n) if n > 0 => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the server sent unsolicited data",
            )),
            r => map_read_result(r).map(|_| ()),
        }
    }

    fn recv_with(&self, buf: &mut [u8], flags: RecvFlags) -> Result<usize, Errno> {
        debug_assert!(
            !buf.is_empty(),
            "an empty read is indistinguishable from EOF"
        );
        rustix::net::recv(&self.inner, buf, flags).map(|(_, n)| n)
    }

    /// Writes all of `bytes` within `timeout`. After an error the peer may have a partial command,
    /// so the connection is unusable.
    pub(crate) fn send_all(&self, bytes: &[u8], timeout: Duration) -> Result<(), SendError> {
        let mut written = 0;
        let mut deadline = None;
        while written < bytes.len() {
            let source = match rustix::net::send(&self.inner, &bytes[written..], os::SEND_FLAGS) {
                Ok(n) => {
                    written += n;
                    continue;
                }
                Err(Errno::INTR) => continue,
                Err(Errno::AGAIN) => {
                    let deadline = *deadline.get_or_insert_with(|| super::after(timeout));
                    match self.poll_until(PollFlags::OUT, deadline) {
                        Ok(()) => continue,
                        Err(e) => e,
                    }
                }
                Err(e) => e.into(),
            };
            return Err(SendError { written, source });
        }
        Ok(())
    }

    /// Shuts down both directions and unblocks all I/O. The descriptor is closed on drop.
    pub(crate) fn shutdown(&self) {
        if self.process.is_forked() {
            return; // The parent still uses the connection.
        }
        self.shut.store(true, Ordering::Release);
        // Fails only if the peer has already disconnected.
        let _ = self.inner.shutdown(std::net::Shutdown::Both);
    }

    /// Like [`Self::shutdown`], but discards unsent data, which could otherwise arrive after data
    /// from a newer connection.
    pub(crate) fn abort(&self) {
        let _ = self.inner.set_linger(Some(Duration::ZERO));
        self.shutdown();
    }

    /// Returns whether this process shut the socket down.
    pub(crate) fn is_shut_down(&self) -> bool {
        self.shut.load(Ordering::Acquire)
    }

    /// Costs a system call only when the value changes.
    fn set_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        // The kernel treats 0 as no timeout.
        let micros = timeout.as_micros().clamp(1, 1 << 50) as u64;
        if self.read_timeout.load(Ordering::Relaxed) != micros {
            self.inner
                .set_read_timeout(Some(Duration::from_micros(micros)))?;
            self.read_timeout.store(micros, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Disables the TCP user timeout if the peer's host still accepts connections. Returns whether it does.
    ///
    /// Linux also applies that timeout to a live peer whose receive buffer is full, such as a stopped server.
    pub(super) fn suspend_user_timeout(&self) -> bool {
        let probe =
            |peer| Self::connect_one(&peer, super::after(PROBE_TIMEOUT), &Interrupt::default());
        let is_alive = self.inner.peer_addr().and_then(probe).is_ok();
        if is_alive {
            os::enable_user_timeout(&self.inner, false);
        }
        is_alive
    }

    pub(super) fn restore_user_timeout(&self) {
        os::enable_user_timeout(&self.inner, true);
    }

    fn poll_until(&self, flags: PollFlags, deadline: Instant) -> io::Result<()> {
        loop {
            let left = deadline.saturating_duration_since(clock::now());
            if poll_for(&self.inner, flags, left)? {
                return Ok(());
            }
            if left.is_zero() {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }
}

fn map_read_result(read: Result<usize, Errno>) -> io::Result<usize> {
    match read {
        Ok(0) => Err(io::ErrorKind::UnexpectedEof.into()),
        Ok(n) => Ok(n),
        Err(Errno::AGAIN) => Err(io::ErrorKind::TimedOut.into()),
        Err(e) => Err(e.into()),
    }
}

/// Returns whether the socket became ready within `time`. Returns `false` on `EINTR`.
fn poll_for(socket: &socket2::Socket, flags: PollFlags, time: Duration) -> io::Result<bool> {
    let time = Timespec::try_from(time).ok();
    match poll(&mut [PollFd::new(socket, flags)], time.as_ref()) {
        Ok(n) => Ok(n > 0),
        Err(Errno::INTR) => Ok(false),
        Err(e) => Err(e.into()),
    }
}

fn await_connected(
    socket: &socket2::Socket,
    deadline: Instant,
    interrupt: &Interrupt,
) -> io::Result<()> {
    loop {
        if interrupt.is_aborted() {
            return Err(io::Error::other("interrupted"));
        }
        let left = deadline.saturating_duration_since(clock::now());
        if poll_for(socket, PollFlags::OUT, left.min(INTERRUPT_POLL_INTERVAL))? {
            return socket.take_error()?.map_or(Ok(()), Err);
        }
        if left.is_zero() {
            return Err(io::ErrorKind::TimedOut.into());
        }
    }
}

fn format_address(address: &SockAddr) -> String {
    match (address.as_socket(), address.as_pathname()) {
        (Some(ip), _) => ip.to_string(),
        (_, Some(path)) => path.display().to_string(),
        _ => "?".to_owned(),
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
    use crate::net::interrupt::STOP;

    const LONG: Duration = Duration::from_secs(20);
    const SHORT: Duration = Duration::from_millis(30);

    fn connected() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().into();
        let ours = Socket::connect(&[address], clock::now() + LONG, &Interrupt::default());
        (ours.unwrap(), listener.accept().unwrap().0)
    }

    /// Returns the address of a closed port.
    fn dead_address() -> SockAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.local_addr().unwrap().into()
    }

    #[test]
    fn nodelay_and_keepalive_are_enabled() {
        let (s, _peer) = connected();
        assert!(s.inner.tcp_nodelay().unwrap());
        assert!(s.inner.keepalive().unwrap());
        assert_eq!(s.inner.tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(
            s.inner.tcp_keepalive_interval().unwrap(),
            KEEPALIVE_INTERVAL
        );
        assert_eq!(s.inner.tcp_keepalive_retries().unwrap(), KEEPALIVE_COUNT);
        #[cfg(target_os = "linux")]
        assert_eq!(
            s.inner.tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(20))
        );
        assert!(!s.inner.nonblocking().unwrap());
    }

    #[test]
    fn all_addresses_are_tried_and_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = listener.local_addr().unwrap().into();
        let (bad, worse) = (dead_address(), SockAddr::unix("/nonexistent/sock").unwrap());
        let go =
            |all: &[SockAddr]| Socket::connect(all, clock::now() + LONG, &Interrupt::default());
        go(&[bad.clone(), worse.clone(), good]).unwrap();
        let e = go(&[bad.clone(), worse]).unwrap_err().to_string();
        assert!(
            e.contains(&format_address(&bad)) && e.contains("/nonexistent/sock: "),
            "{e}"
        );
        assert_eq!(
            go(&[bad]).unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
        assert_eq!(go(&[]).unwrap_err().kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn hanging_connect_returns_on_deadline_or_stop() {
        // A full Unix listen backlog simulates an unresponsive network.
        let dir = tempfile::tempdir().unwrap();
        let address = SockAddr::unix(dir.path().join("s")).unwrap();
        let listener = socket2::Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&address).unwrap();
        listener.listen(0).unwrap();
        let dial = |time, i: &Interrupt| {
            Socket::connect(std::slice::from_ref(&address), clock::now() + time, i)
        };
        let idle = Interrupt::default();
        let mut held = Vec::new();
        let refused = loop {
            match dial(SHORT, &idle) {
                Ok(s) => held.push(s),
                Err(e) => break e,
            }
        };
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);

        let interrupt = Interrupt::default();
        let started = clock::now();
        thread::scope(|s| {
            let dialler = s.spawn(|| dial(LONG, &interrupt));
            interrupt.set(STOP);
            dialler.join().unwrap().unwrap_err();
        });
        assert!(started.elapsed() < LONG);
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
