//! Opens a TCP or Unix socket to an address.

use std::{
    fmt::Write as _,
    io,
    sync::Arc,
    time::{Duration, Instant},
};

use rustix::{event::PollFlags, io::Errno};
use socket2::{Domain, SockAddr, TcpKeepalive, Type};

use super::{
    interrupt::Interrupt,
    resolver,
    socket::{Socket, poll_for},
};
use crate::{
    base::{clock, os},
    config::Address,
    error::{Error, ErrorKind, Result},
};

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

/// Connects to the first address that accepts. The remaining time is split evenly, so that an
/// unresponsive address cannot use it all.
fn connect_any(
    addresses: &[SockAddr],
    deadline: Instant,
    interrupt: &Interrupt,
) -> io::Result<Socket> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "there is no address to connect to");
    let mut failures = String::new();
    for (tried, address) in addresses.iter().enumerate() {
        let now = clock::now();
        let share = deadline.saturating_duration_since(now) / (addresses.len() - tried) as u32;
        match connect_one(address, now + share, interrupt) {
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

fn connect_one(address: &SockAddr, deadline: Instant, interrupt: &Interrupt) -> io::Result<Socket> {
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
    Ok(Socket::new(inner))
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
        let left = clock::until(deadline);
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
        net::{TcpListener, TcpStream},
        thread,
    };

    use super::*;
    use crate::net::transport::STOP;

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
