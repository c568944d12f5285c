//! Opens a TCP or Unix socket to an address.

use std::{
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::{
    event::{PollFd, PollFlags},
    io::Errno,
};
use socket2::{Domain, SockAddr, TcpKeepalive, Type};

use super::{
    interrupt::Interrupt,
    resolver,
    socket::{Socket, poll_any},
};
use crate::{
    base::{clock, os},
    config::Address,
    error::{Error, ErrorKind, Result},
};

/// How long a pending connect delays the next address. RFC 8305 recommends this value.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How often a pending connect checks for interruption. It limits how long the connect delays a stop.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Keepalive detects a dead peer of an idle connection within 25 s. The system default is over two hours.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(10);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_COUNT: u32 = 3;

/// Resolves the address and connects by `deadline`. `timeout` is only for error messages.
pub(in crate::net) fn connect(
    address: &Address,
    interrupt: &Arc<Interrupt>,
    deadline: Instant,
    timeout: Duration,
) -> Result<Socket> {
    let failed = |step: &str, e: io::Error| {
        let ms = clock::ceil_ms(timeout);
        let error = |message| Error::new(ErrorKind::Connect, "connect", message);
        if e.kind() == io::ErrorKind::TimedOut {
            error(format!("{step}: no reply within {ms} ms"))
        } else {
            error(format!("{step} failed")).with_source(e)
        }
    };
    let addresses = match address {
        Address::Unix(path) => {
            vec![SockAddr::unix(&**path).map_err(|e| failed("parsing the socket path", e))?]
        }
        Address::Resolved { socket, .. } => vec![SockAddr::from(*socket)],
        Address::Tcp { host, port } => resolver::resolve(host, *port, deadline, interrupt)
            .map_err(|e| failed("DNS lookup", e))?
            .into_iter()
            .map(SockAddr::from)
            .collect(),
    };

    connect_any(&addresses, deadline, interrupt).map_err(|e| failed("connecting", e))
}

/// Encrypts a new socket and verifies the server by `deadline`.
#[cfg(feature = "tls")]
pub(in crate::net) fn start_tls(
    socket: &Socket,
    address: &Address,
    options: &crate::config::TlsOptions,
    deadline: Instant,
    timeout: Duration,
) -> Result<()> {
    use super::tls::{TlsSession, handshake_error};

    let (Address::Tcp { host, .. } | Address::Resolved { host, .. } | Address::Unix(host)) =
        address;
    // Not a configuration error: the files were valid at startup and may be under renewal.
    let session = TlsSession::new(options, host)
        .map_err(|reason| Error::new(ErrorKind::Connect, "connect", reason))?;
    let started = socket.start_tls(session, deadline);
    started.map_err(|e| handshake_error(e, timeout))
}

/// Connects to the first address that accepts.
///
/// The attempts overlap, as in RFC 8305: each starts when the previous one has failed or taken [`ATTEMPT_DELAY`], and
/// lasts until `deadline`. A silent address therefore costs little, and a slow one still connects. While any attempt is
/// pending, the failed addresses are retried at the same interval.
fn connect_any(
    addresses: &[SockAddr],
    deadline: Instant,
    interrupt: &Interrupt,
) -> io::Result<Socket> {
    // Even a short timeout must reach every address.
    let share = clock::until(deadline) / addresses.len().max(1) as u32;
    let delay = share.min(ATTEMPT_DELAY);

    let mut attempts = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        attempts.push(start_connect(address, deadline, interrupt));

        let until = deadline.min(clock::after(delay));
        if let Some(socket) = await_attempts(&mut attempts, index, until, interrupt)? {
            return Ok(socket);
        }
    }

    while attempts.iter().any(Attempt::is_ok) && clock::now() < deadline {
        let until = deadline.min(clock::after(ATTEMPT_DELAY));
        if let Some(socket) = await_attempts(&mut attempts, 0, until, interrupt)? {
            return Ok(socket);
        }

        // A restarting server refuses connections, and a silent address delays the caller's retry until the deadline.
        // A retry just before the deadline would only replace its error with a timeout.
        if attempts.iter().any(Attempt::is_ok) && clock::until(deadline) > ATTEMPT_DELAY {
            let all = attempts.iter_mut().zip(addresses);
            for (attempt, address) in all.filter(|(attempt, _)| attempt.is_err()) {
                *attempt = start_connect(address, deadline, interrupt);
            }
        }
    }

    Err(combine_errors(addresses, attempts))
}

/// A socket whose connect is pending, or the reason that it failed.
type Attempt = io::Result<socket2::Socket>;

/// Waits for any attempt to connect. Returns `None` at `until`, or once all attempts from the index `first` have failed.
fn await_attempts(
    attempts: &mut Vec<Attempt>,
    first: usize,
    until: Instant,
    interrupt: &Interrupt,
) -> io::Result<Option<Socket>> {
    while attempts[first..].iter().any(Attempt::is_ok) {
        if interrupt.is_aborted() {
            return Err(io::Error::other("interrupted"));
        }

        let left = clock::until(until);
        let socket = poll_attempts(attempts, left.min(INTERRUPT_POLL_INTERVAL))?;
        if socket.is_some() || left.is_zero() {
            return Ok(socket);
        }
    }
    Ok(None)
}

/// Waits up to `time` for a pending attempt to end. Records its error, or removes and returns its socket.
fn poll_attempts(attempts: &mut Vec<Attempt>, time: Duration) -> io::Result<Option<Socket>> {
    let indexed = attempts.iter().enumerate();
    let pending = indexed.filter_map(|(index, attempt)| Some((index, attempt.as_ref().ok()?)));
    let mut fds: Vec<_> = pending
        .clone()
        .map(|(_, socket)| PollFd::new(socket, PollFlags::OUT))
        .collect();
    poll_any(&mut fds, time)?;

    let ended = pending.zip(&fds).find(|(_, fd)| !fd.revents().is_empty());
    let Some(((index, socket), _)) = ended else {
        return Ok(None);
    };
    if let Err(e) = finish_connect(socket) {
        attempts[index] = Err(e);
        return Ok(None);
    }
    attempts.remove(index).map(Socket::new).map(Some)
}

/// Returns an error that lists each address, and has the kind of the last. Pending attempts have timed out.
fn combine_errors(addresses: &[SockAddr], attempts: Vec<Attempt>) -> io::Error {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "there is no address to connect to");
    let mut failures = Vec::new();
    for (address, attempt) in addresses.iter().zip(attempts) {
        last = attempt.err().unwrap_or(io::ErrorKind::TimedOut.into());
        failures.push(format!("{}: {last}", format_address(address)));
    }

    if addresses.len() > 1 {
        return io::Error::new(last.kind(), failures.join(", "));
    }
    last
}

/// Blocks only for a Unix socket, which is never one of several addresses.
fn start_connect(address: &SockAddr, deadline: Instant, interrupt: &Interrupt) -> Attempt {
    let inner = socket2::Socket::new(address.domain(), Type::STREAM, None)?;
    inner.set_nonblocking(true)?;
    let is = |e: &io::Error, errno: Errno| e.raw_os_error() == Some(errno.raw_os_error());
    loop {
        match inner.connect(address) {
            Ok(()) => return Ok(inner),
            // The connect continues asynchronously after `EINTR`.
            Err(e) if is(&e, Errno::INPROGRESS) || is(&e, Errno::INTR) => return Ok(inner),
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
}

/// Checks the result of a connect that has ended, and configures its socket.
fn finish_connect(inner: &socket2::Socket) -> io::Result<()> {
    if let Some(e) = inner.take_error()? {
        return Err(e);
    }

    inner.set_nonblocking(false)?;
    let local = inner.local_addr()?;
    if local.domain() != Domain::UNIX {
        // Reject a TCP self-connect, where the ephemeral port equals the closed target port. It
        // would also prevent the server from rebinding.
        if local.as_socket() == inner.peer_addr()?.as_socket() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        inner.set_tcp_nodelay(true)?;
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_IDLE)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(KEEPALIVE_COUNT);
        inner.set_tcp_keepalive(&keepalive)?;
    }

    os::configure_socket(inner, local.domain())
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
        net::{TcpListener, TcpStream},
        thread,
    };

    use super::*;
    use crate::net::transport::{STOP, socket::poll_for};

    const LONG: Duration = Duration::from_secs(20);
    const SHORT: Duration = Duration::from_millis(30);

    fn connected() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().into();
        let ours = connect_any(&[address], clock::now() + LONG, &Interrupt::default());
        (ours.unwrap(), listener.accept().unwrap().0)
    }

    /// Returns the address of a closed port. A dropped listener can stay open in a process that
    /// another test is spawning.
    fn dead_address() -> SockAddr {
        std::net::SocketAddr::from(([127, 0, 0, 1], 1)).into()
    }

    /// A listener whose backlog is full. Linux drops the packets of further connects until it accepts.
    struct Silent {
        listener: socket2::Socket,
        address: SockAddr,
        _queued: TcpStream,
    }

    impl Silent {
        fn new() -> Self {
            let listener = socket2::Socket::from(TcpListener::bind("127.0.0.1:0").unwrap());
            listener.listen(0).unwrap();
            let address = listener.local_addr().unwrap();
            let queued = TcpStream::connect(address.as_socket().unwrap()).unwrap();
            assert!(poll_for(&listener, PollFlags::IN, LONG).unwrap());
            Self {
                listener,
                address,
                _queued: queued,
            }
        }
    }

    fn reached(addresses: &[&SockAddr], timeout: Duration) -> io::Result<SockAddr> {
        let addresses: Vec<_> = addresses.iter().copied().cloned().collect();
        let socket = connect_any(&addresses, clock::after(timeout), &Interrupt::default())?;
        socket.inner().peer_addr()
    }

    #[test]
    fn silent_address_does_not_hold_up_the_next() {
        let silent = &Silent::new().address;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = &listener.local_addr().unwrap().into();
        for (addresses, timeout) in [
            (&[silent, good][..], 3 * LONG),
            (&[silent, silent, good], 3 * LONG),
            (&[silent, &dead_address(), good], 3 * LONG),
            (&[silent, good], Duration::from_millis(200)),
        ] {
            let started = clock::now();
            assert_eq!(reached(addresses, timeout).unwrap(), *good);
            assert!(started.elapsed() < LONG);
        }
    }

    #[test]
    fn slow_address_connects_after_the_next_has_started() {
        let silent = Silent::new();
        for next in [&silent.address, &dead_address()] {
            let slow = Silent::new();
            thread::scope(|s| {
                let dialler = s.spawn(|| reached(&[&slow.address, next], LONG));
                Interrupt::default().pause(2 * ATTEMPT_DELAY);
                slow.listener.accept().unwrap();
                assert_eq!(dialler.join().unwrap().unwrap(), slow.address);
            });
        }
    }

    #[test]
    fn restarting_server_is_reached_beside_a_silent_address() {
        let silent = &Silent::new().address;
        for position in [0, 1] {
            // It refuses connections until it listens.
            let server = socket2::Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
            let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
            server.bind(&any_port.into()).unwrap();
            let address = server.local_addr().unwrap();
            let mut addresses = vec![silent];
            addresses.insert(position, &address);

            thread::scope(|s| {
                let dialler = s.spawn(|| reached(&addresses, LONG));
                Interrupt::default().pause(3 * ATTEMPT_DELAY);
                server.listen(1).unwrap();
                assert_eq!(dialler.join().unwrap().unwrap(), address);
            });
        }
    }

    #[test]
    fn next_address_is_not_dialled_if_the_first_accepts() {
        let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [first, next] = listeners.each_ref().map(|l| l.local_addr().unwrap().into());
        assert_eq!(reached(&[&first, &next], LONG).unwrap(), first);

        listeners[1].set_nonblocking(true).unwrap();
        listeners[1].accept().unwrap_err();
    }

    #[test]
    fn silent_addresses_fail_on_deadline_or_stop() {
        let silent = &Silent::new().address;
        for (addresses, kind) in [
            (&[silent][..], io::ErrorKind::TimedOut),
            (&[silent, silent], io::ErrorKind::TimedOut),
            (&[silent, &dead_address()], io::ErrorKind::ConnectionRefused),
        ] {
            assert_eq!(reached(addresses, SHORT).unwrap_err().kind(), kind);
        }

        let addresses = [silent.clone(), silent.clone()];
        let interrupt = Interrupt::default();
        thread::scope(|s| {
            let dialler = s.spawn(|| connect_any(&addresses, clock::after(LONG), &interrupt));
            interrupt.pause(ATTEMPT_DELAY + SHORT);
            interrupt.set(STOP);
            let e = dialler.join().unwrap().unwrap_err();
            assert_eq!(e.to_string(), "interrupted");
        });
    }

    #[test]
    fn nodelay_and_keepalive_are_enabled() {
        let (s, _peer) = connected();
        assert!(s.inner().tcp_nodelay().unwrap());
        assert!(s.inner().keepalive().unwrap());
        assert_eq!(s.inner().tcp_keepalive_time().unwrap(), KEEPALIVE_IDLE);
        assert_eq!(
            s.inner().tcp_keepalive_interval().unwrap(),
            KEEPALIVE_INTERVAL
        );
        assert_eq!(s.inner().tcp_keepalive_retries().unwrap(), KEEPALIVE_COUNT);

        #[cfg(target_os = "linux")]
        assert_eq!(
            s.inner().tcp_user_timeout().unwrap(),
            Some(Duration::from_secs(20))
        );
        assert!(!s.inner().nonblocking().unwrap());
    }

    #[test]
    fn all_addresses_are_tried_and_reported() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = listener.local_addr().unwrap().into();
        let bad = dead_address();
        let worse = SockAddr::unix("/nonexistent/sock").unwrap();
        let go = |all: &[SockAddr]| connect_any(all, clock::now() + LONG, &Interrupt::default());
        go(&[bad.clone(), worse.clone(), good]).unwrap();

        let started = clock::now();
        let e = go(&[bad.clone(), worse]).unwrap_err().to_string();
        assert!(started.elapsed() < LONG / 2, "the addresses were retried");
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
            connect_any(std::slice::from_ref(&address), clock::now() + time, i)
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
}
